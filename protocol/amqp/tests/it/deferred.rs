//! Answers to detach, end and close that wait for the caller.

use fleetline_amqp::performative::{Close, Detach, End, Performative, Role};
use fleetline_amqp::{Error, condition};

use crate::integration::kit::{World, accept, begin};

fn deferring() -> World {
    let mut world = World::open();
    world.engine.defer_answers(1000);
    world
}

fn detach(handle: u32) -> Performative<'static> {
    Performative::Detach(Detach { handle, closed: true, error: None })
}

/// The names of the performatives that the engine has sent since the last call.
fn sent(world: &mut World) -> Vec<String> {
    let name = |text: String| text.split('(').next().unwrap().to_owned();
    world.sent().iter().map(|sent| name(format!("{:?}", sent.performative))).collect()
}

#[test]
fn end_follows_the_confirmations_of_all_links() {
    let mut world = deferring();
    let first = world.incoming(0, 0, 5);
    let second = world.incoming(0, 1, 5);
    world.send(0, detach(0));
    world.send(0, Performative::End(End::default()));
    assert!(sent(&mut world).is_empty());
    world.engine.confirm_detach(first);
    assert_eq!(sent(&mut world), ["Detach"]);
    world.engine.confirm_detach(second);
    assert_eq!(sent(&mut world), ["End"]);
    world.engine.confirm_detach(second);
    assert!(sent(&mut world).is_empty());
}

#[test]
fn close_comes_after_all_other_answers() {
    let mut world = deferring();
    world.incoming(0, 0, 5);
    world.send(0, detach(0));
    world.send(0, Performative::End(End::default()));
    world.send(0, Performative::Close(Close::default()));
    assert!(sent(&mut world).is_empty() && world.engine.is_close_unanswered());
    world.engine.confirm_close();
    assert_eq!(sent(&mut world), ["Detach", "End", "Close"]);
}

#[test]
fn a_reused_handle_or_channel_gets_its_answer_first() {
    let mut world = deferring();
    let old = world.outgoing(0, 0, 5);
    world.send(0, detach(0));
    let new = world.attach(0, 0, Role::Receiver);
    assert!(world.engine.accept(new, &accept()));
    world.engine.confirm_detach(old);
    assert_eq!(sent(&mut world), ["Detach", "Attach"]);
    world.send(0, Performative::End(End::default()));
    world.send(0, Performative::Begin(begin()));
    world.engine.confirm_detach(new);
    assert_eq!(sent(&mut world), ["End", "Begin"]);
}

#[test]
fn an_answer_waits_for_a_limited_time() {
    let mut world = deferring();
    for (handle, now) in [(0, 0), (1, 400)] {
        world.now = now;
        world.incoming(0, handle, 5);
        world.send(0, detach(handle));
    }
    for due in [1000, 1400] {
        assert_eq!(world.engine.deadline(), Some(due));
        world.engine.tick(due);
        assert_eq!(sent(&mut world), ["Detach"]);
    }
}

/// The error arrives even if the peer detaches the refused link first.
#[test]
fn a_delayed_refusal() {
    let mut world = deferring();
    let link = world.attach(0, 0, Role::Receiver);
    world.engine.refuse_after(link, Error::new(condition::LINK_REDIRECT, "elsewhere"), 100);
    world.send(0, detach(0));
    assert_eq!(sent(&mut world), ["Attach"]);
    world.engine.tick(100);
    assert_eq!(world.last_error(), "detach amqp:link:redirect");
}
