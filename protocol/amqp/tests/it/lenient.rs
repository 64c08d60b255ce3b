//! Frames that break the standard but have an obvious meaning, and the record of what is refused.

use fleetline_amqp::performative::{Begin, Detach, End, Open, Performative, Role};
use fleetline_amqp::terminus::Target;
use fleetline_amqp::{DecodeError, Error, Outcome, Writer, condition};

use crate::integration::kit::{World, delivery, leak};

fn read(code: u64, fields: impl FnOnce(&mut Writer<'_>)) -> Result<Performative<'static>, DecodeError> {
    let mut out = Vec::new();
    Writer::new(&mut out).described_list(code, fields);
    Performative::read(&mut leak(out))
}

#[test]
fn fields_of_other_types() {
    let open = read(0x10, |w| {
        w.null();
        w.symbol("hub");
        w.long(4096);
        w.uint(7);
    });
    let expected =
        Open { hostname: Some("hub"), max_frame_size: Some(4096), channel_max: Some(7), ..Open::default() };
    assert_eq!(open, Ok(Performative::Open(expected)));
    for out_of_range in [-1, 1 << 32] {
        assert_eq!(read(0x16, |w| w.long(out_of_range)), Err(DecodeError::WrongType { field: "handle" }));
    }
}

#[test]
fn missing_and_extra_fields() {
    let begin = read(0x11, |w| {
        (0..2).for_each(|_| w.null());
        w.uint(5);
        (0..5).for_each(|_| w.null());
        w.string("a ninth field");
    });
    assert_eq!(begin, Ok(Performative::Begin(Begin { incoming_window: 5, ..Begin::default() })));
    assert_eq!(read(0x11, |_| {}), Err(DecodeError::MissingField { field: "incoming-window" }));
}

#[test]
fn capabilities_as_strings_and_unused_fields_of_any_type() {
    let mut target = Vec::new();
    Writer::new(&mut target).described_list(0x29, |w| {
        w.string("to");
        w.bool(false);
        w.int(0);
    });
    let attach = read(0x12, |w| {
        w.string("link");
        w.uint(0);
        w.bool(false);
        (0..3).for_each(|_| w.null());
        w.raw(&target);
        (0..5).for_each(|_| w.null());
        w.strings(&["wanted"]);
    });
    let Ok(Performative::Attach(attach)) = attach else { panic!("{attach:?}") };
    let expected = Target { address: Some("to"), ..Target::default() };
    assert_eq!(attach.target, Some(fleetline_amqp::terminus::Terminus::Target(expected)));
    assert!(attach.desired_capabilities.contains("wanted"));
}

/// The caller can log each error that the peer is told, whether it concerns a delivery, a link, a session or the connection.
#[test]
fn refusals_are_recorded() {
    let mut world = World::open();
    world.incoming(0, 0, 5);
    let events = world.transfer(0, delivery(0, 0), b"x");
    let [fleetline_amqp::Event::Received(received)] = &events[..] else { panic!() };
    world.engine.settle(received.receipt, &Outcome::Rejected(Error::new(condition::DECODE_ERROR, "")));
    let link = world.attach(0, 1, Role::Sender);
    world.engine.refuse(link, &Error::new(condition::NOT_FOUND, ""));
    world.transfer(0, delivery(9, 1), b"x");
    world.bytes(&[0; 4]);
    let refusals = world.engine.take_refusals();
    let found: Vec<_> = refusals.iter().map(|one| (&*one.error.condition, one.address.as_deref())).collect();
    let expected = [
        (condition::DECODE_ERROR, None),
        (condition::NOT_FOUND, Some("to")),
        (condition::UNATTACHED_HANDLE, None),
        (condition::FRAMING_ERROR, None),
    ];
    assert_eq!(found, expected);
    assert!(world.engine.take_refusals().is_empty());
}

/// Microsoft's Python SDK closes a client in this order. The connection stays open, and no error is logged.
#[test]
fn detach_after_the_end_of_its_session() {
    let mut world = World::open();
    world.outgoing(0, 0, 1);
    world.send(0, Performative::End(End { error: None }));
    world.sent();
    let events = world.send(0, Performative::Detach(Detach { handle: 0, closed: false, error: None }));
    assert!(events.is_empty(), "{events:?}");
    assert!(world.engine.output().is_empty());
    assert!(world.engine.take_refusals().is_empty());
}
