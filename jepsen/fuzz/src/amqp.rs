//! AMQP 1.0: values, performatives, messages, and the engine of a connection.

use fleetline_amqp::frame::{FrameType, Protocol, begin_frame, finish_frame, read_frame};
use fleetline_amqp::message::{Body, Message, MessageWriter, Properties, batch_messages};
use fleetline_amqp::performative::{
    Attach, Begin, Close, Detach, Disposition, End, Flow, Open, Performative, Role, Transfer,
};
use fleetline_amqp::sasl::{self, Sasl, SaslCode, SaslInit};
use fleetline_amqp::terminus::{Source, Target as Address, Terminus};
use fleetline_amqp::value::Value;
use fleetline_amqp::{
    Accept, DeliveryState, Engine as Connection, EngineOptions, Event, Limits, Outcome, Send, Writer,
};

use crate::input::{Input, plans};
use crate::{Seen, Target};

pub(crate) const VALUE: Target = Target {
    name: "amqp-value",
    about: "what is read is written in one form",
    run: value,
    seeds: value_seeds,
    len_max: 1024,
    quick: 1_200_000,
};

pub(crate) const PERFORMATIVE: Target = Target {
    name: "amqp-performative",
    about: "performatives and SASL frames are written and read to the same again",
    run: performative,
    seeds: performative_seeds,
    len_max: 1024,
    quick: 800_000,
};

pub(crate) const MESSAGE: Target = Target {
    name: "amqp-message",
    about: "sections of messages and batches can be walked",
    run: message,
    seeds: message_seeds,
    len_max: 2048,
    quick: 800_000,
};

pub(crate) const ENGINE: Target = Target {
    name: "amqp-engine",
    about: "a connection survives any frames in any order, however they are cut, and leaves nothing behind",
    run: engine,
    seeds: plans,
    len_max: 1024,
    quick: 60_000,
};

fn written(value: &Value<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    Writer::new(&mut out).value(value);
    out
}

fn value(data: &[u8], seen: &mut Seen) {
    match Value::read_all(data) {
        Ok(value) => {
            seen.note("value", &value);
            let once = written(&value);
            let twice = written(&Value::read_all(&once).unwrap());
            assert_eq!(once, twice, "two forms of one value");
            if let Ok(terminus) = Terminus::of(value) {
                seen.note("terminus", &terminus);
            }
        }
        Err(error) => seen.note("error", &error),
    }
}

fn value_seeds() -> Vec<Vec<u8>> {
    let one = |fill: &dyn Fn(&mut Writer<'_>)| {
        let mut out = Vec::new();
        fill(&mut Writer::new(&mut out));
        out
    };
    let mut source = Vec::new();
    let mut target = Vec::new();
    Source { address: Some("from"), ..Source::default() }.write(&mut source);
    Address { address: Some("to"), ..Address::default() }.write(&mut target);
    vec![
        one(&|w| w.list(|w| [1, 300, 70_000].into_iter().for_each(|number| w.uint(number)))),
        one(&|w| {
            w.map(|w| {
                w.symbol("x-opt-offset");
                w.string("12");
                w.symbol("at");
                w.timestamp(-5);
            });
        }),
        one(&|w| w.symbols(&["a", "longer"])),
        one(&|w| w.described(0x24, |w| w.list(|w| w.binary(&[7; 300])))),
        one(&|w| w.uuid(&[3; 16])),
        one(&|w| w.value(&Value::Double(1.5))),
        source,
        target,
    ]
}

fn performative(data: &[u8], seen: &mut Seen) {
    let mut body = data;
    match Performative::read(&mut body) {
        Ok(performative) => {
            seen.note("performative", &performative);
            let mut again = Vec::new();
            performative.write(&mut again);
            let mut input = &again[..];
            let found = Performative::read(&mut input).unwrap();
            assert_eq!(format!("{found:?}"), format!("{performative:?}"), "written as {again:02x?}");
            assert!(input.is_empty(), "something is left behind {found:?}");
        }
        Err(error) => seen.note("error", &error),
    }
    match Sasl::read(data) {
        Ok(Sasl::Init(init)) => {
            seen.note("sasl", &init);
            let mut again = Vec::new();
            sasl::write_init(&mut again, &init);
            assert_eq!(Sasl::read(read_frame(&again).unwrap().body), Ok(Sasl::Init(init)));
            let _ = init.initial_response.and_then(sasl::plain);
        }
        Ok(other) => seen.note("sasl", &other),
        Err(error) => seen.note("sasl error", &error),
    }
}

fn performative_seeds() -> Vec<Vec<u8>> {
    let mut attach = Attach::new("link", 3, Role::Sender);
    let mut source = Vec::new();
    Source { address: Some("from"), ..Source::default() }.write(&mut source);
    attach.source_raw = &source;
    let all = [
        Performative::Open(Open {
            container_id: "c",
            hostname: Some("h"),
            idle_time_out: Some(9),
            ..Open::default()
        }),
        Performative::Begin(Begin { incoming_window: 10, outgoing_window: 10, ..Begin::default() }),
        Performative::Attach(Box::new(attach)),
        Performative::Flow(Flow { handle: Some(1), link_credit: Some(300), ..Flow::default() }),
        Performative::Transfer(Transfer {
            delivery_id: Some(1),
            delivery_tag: Some(b"t"),
            ..Transfer::default()
        }),
        Performative::Disposition(Disposition {
            role: Role::Receiver,
            first: 0,
            last: Some(3),
            settled: true,
            state: Some(DeliveryState::Accepted),
        }),
        Performative::Detach(Detach { handle: 1, closed: true, error: None }),
        Performative::End(End::default()),
        Performative::Close(Close::default()),
    ];
    let mut seeds: Vec<Vec<u8>> = Vec::new();
    for performative in all {
        let mut out = Vec::new();
        performative.write(&mut out);
        seeds.push(out);
    }
    let mut init = Vec::new();
    let response = b"\0user\0word";
    sasl::write_init(
        &mut init,
        &SaslInit { mechanism: "PLAIN", initial_response: Some(response), hostname: Some("h") },
    );
    seeds.push(init.split_off(8));
    seeds
}

fn message(data: &[u8], seen: &mut Seen) {
    let message = match Message::parse(data) {
        Ok(message) => message,
        Err(error) => return seen.note("error", &error),
    };
    seen.note("header", &message.header().map(|header| header.durable));
    seen.note("properties", &message.properties().map(|properties| properties.message_id));
    for (key, value) in message.application_properties.iter().chain(message.message_annotations.iter()) {
        let _ = (key.as_text(), value.as_i64());
    }
    match message.body {
        Body::Data(body) => {
            let len: usize = body.sections().map(<[u8]>::len).sum();
            assert_eq!(len, body.joined().len());
            assert!(len <= data.len());
            assert_eq!(message.data(), body.joined());
        }
        other => seen.note("body", &other),
    }
    if let Ok(messages) = batch_messages(&message) {
        seen.count("batch", messages.count());
    }
}

fn message_seeds() -> Vec<Vec<u8>> {
    let mut one = Vec::new();
    let properties =
        Properties { message_id: Value::String("id"), to: Some("/devices/d"), ..Properties::default() };
    MessageWriter::new(&mut one)
        .header(&fleetline_amqp::message::Header { durable: true, ttl: Some(5), delivery_count: 2 })
        .message_annotations(|w| {
            w.symbol("x-opt-sequence-number");
            w.long(5);
        })
        .properties(&properties)
        .application_properties(|w| {
            w.string("k");
            w.string("v");
        })
        .data(b"{\"t\":1}");
    let mut batch = Vec::new();
    MessageWriter::new(&mut batch).data(&one).data(&one);
    vec![one, batch]
}

/// The input is a client's bytes, and the ends of the pieces in which they arrive.
fn engine(data: &[u8], seen: &mut Seen) {
    let mut input = Input::new(data);
    let pieces: Vec<usize> = (0..input.below(6)).map(|_| 1 + input.below(256) * input.below(8)).collect();
    let bytes = frames(&mut input);
    let whole = converse(&bytes, &[]);
    let parts = converse(&bytes, &pieces);
    assert_eq!(whole, parts, "in pieces of {pieces:?}");
    for event in &whole.0 {
        seen.note("event", &format_args!("{event}"));
    }
}

/// The events and the answer of a connection to these bytes.
fn converse(bytes: &[u8], pieces: &[usize]) -> (Vec<String>, Vec<u8>) {
    let options = EngineOptions {
        container_id: "server".into(),
        mechanisms: vec!["PLAIN", "ANONYMOUS"],
        // Small enough that a few frames reach them.
        limits: Limits {
            frame_bytes_max: 2048,
            sent_frame_bytes_max: 1024,
            channel_max: 5,
            links_max: 6,
            handle_max: 7,
            incoming_window: 4,
            partial_bytes_max: 3000,
            unsettled_max: 5,
            ..Limits::default()
        },
    };
    let mut connection = Connection::new(options, 0);
    let mut events = Vec::new();
    let mut kept = Vec::new();
    let mut from = 0;
    for piece in pieces.iter().copied().chain([usize::MAX]) {
        let to = from + piece.min(bytes.len() - from);
        kept.extend_from_slice(&bytes[from..to]);
        from = to;
        let mut input = &kept[..];
        answer(&mut connection, &mut input, &mut events);
        kept = input.to_vec();
    }
    // The peer is silent from now on.
    connection.tick(u64::MAX / 2);
    answer(&mut connection, &mut &[][..], &mut events);
    assert!(connection.is_over(), "a silent peer is kept");
    assert_eq!((connection.links(), connection.unsettled()), (0, 0), "left behind");
    let output = std::mem::take(connection.output());
    check_output(&output);
    (events, output)
}

/// A server that says yes to most, settles what comes and sends while it may.
fn answer(connection: &mut Connection, input: &mut &[u8], events: &mut Vec<String>) {
    while let Some(event) = connection.next(1, input) {
        events.push(format!("{event:?}"));
        match event {
            Event::Sasl(init) => {
                let code = if init.mechanism == "PLAIN" { SaslCode::Ok } else { SaslCode::Auth };
                connection.sasl_outcome(code);
            }
            Event::Opened(_) => connection.authenticated(),
            Event::Attach(link, attach) if attach.name.is_empty() => {
                connection.refuse(link, &fleetline_amqp::Error::new("amqp:not-found", "no name"));
            }
            Event::Attach(link, _) => {
                let accept = Accept {
                    window: 3,
                    message_bytes_max: 2000,
                    settled: false,
                    second: true,
                    capabilities: &[],
                };
                connection.accept(link, &accept);
            }
            Event::Received(received) => connection.settle(received.receipt, &Outcome::Accepted),
            Event::Credit(link) => {
                let send = Send { tag: b"t", format: 0, settled: false, parts: &[&[1; 700], &[2; 600]] };
                while connection.can_send(link).is_ok() && connection.send(link, &send).is_ok() {}
                if connection.drains(link) {
                    connection.drained(link);
                }
            }
            Event::Outcome { id, settled: false, .. } => connection.settle_sent(id, &Outcome::Accepted),
            _ => {}
        }
    }
}

/// The output consists of whole frames that the peer can read.
fn check_output(mut output: &[u8]) {
    while !output.is_empty() {
        if output.starts_with(b"AMQP") {
            output = &output[8..];
            continue;
        }
        let len = u32::from_be_bytes(output[..4].try_into().unwrap()) as usize;
        assert!(len <= 1024, "a frame of {len} bytes");
        let frame = read_frame(&output[..len]).unwrap();
        let mut body = frame.body;
        if frame.kind == FrameType::Amqp && !body.is_empty() {
            Performative::read(&mut body).unwrap();
        }
        output = &output[len..];
    }
}

/// Frames as the plan wants them: mostly well formed, in any order, with any numbers in them.
fn frames(input: &mut Input<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    match input.below(8) {
        0 => {}
        1 => {
            out.extend(Protocol::Sasl.header());
            let mechanism = input.pick(&["PLAIN", "ANONYMOUS", "X"]);
            sasl::write_init(
                &mut out,
                &SaslInit { mechanism, initial_response: Some(b"\0u\0p"), hostname: None },
            );
            out.extend(Protocol::Amqp.header());
        }
        _ => out.extend(Protocol::Amqp.header()),
    }
    let open = Performative::Open(Open { container_id: "c", max_frame_size: Some(1024), ..Open::default() });
    if input.below(8) != 0 {
        put(&mut out, 0, &open, &[]);
    }
    if input.below(8) != 0 {
        let begin = Begin { incoming_window: 9, outgoing_window: 9, handle_max: Some(7), ..Begin::default() };
        put(&mut out, 0, &Performative::Begin(begin), &[]);
    }
    while !input.is_empty() {
        let channel = if input.below(4) == 0 { input.number() as u16 } else { 0 };
        let payload: &[u8] = if input.flag() { &[9; 900] } else { b"short" };
        match input.below(12) {
            0 => put(&mut out, channel, &open, &[]),
            1 => {
                let begin = Begin {
                    next_outgoing_id: input.number() as u32,
                    incoming_window: input.number() as u32,
                    outgoing_window: input.number() as u32,
                    ..Begin::default()
                };
                put(&mut out, channel, &Performative::Begin(begin), &[]);
            }
            2 | 3 => {
                let role = if input.flag() { Role::Sender } else { Role::Receiver };
                let attach = Attach::new(input.pick(&["a", "b", ""]), input.number() as u32, role);
                put(&mut out, channel, &Performative::Attach(Box::new(attach)), &[]);
            }
            4 | 5 => {
                let flow = Flow {
                    next_incoming_id: optional(input.number() as u32, input.flag()),
                    incoming_window: input.number() as u32,
                    next_outgoing_id: input.number() as u32,
                    outgoing_window: input.number() as u32,
                    handle: optional(input.number() as u32, input.below(4) != 0),
                    delivery_count: optional(input.number() as u32, input.flag()),
                    link_credit: optional(input.number() as u32, input.below(4) != 0),
                    drain: input.flag(),
                    echo: input.flag(),
                    ..Flow::default()
                };
                put(&mut out, channel, &Performative::Flow(flow), &[]);
            }
            6 | 7 => {
                let transfer = Transfer {
                    handle: input.number() as u32,
                    delivery_id: optional(input.number() as u32, input.below(4) != 0),
                    delivery_tag: optional(&b"tag"[..], input.below(4) != 0),
                    settled: optional(input.flag(), input.flag()),
                    more: input.below(3) == 0,
                    aborted: input.below(8) == 0,
                    ..Transfer::default()
                };
                put(&mut out, channel, &Performative::Transfer(transfer), payload);
            }
            8 => {
                let disposition = Disposition {
                    role: if input.flag() { Role::Receiver } else { Role::Sender },
                    first: input.number() as u32,
                    last: optional(input.number() as u32, input.flag()),
                    settled: input.flag(),
                    state: optional(DeliveryState::Accepted, input.flag()),
                };
                put(&mut out, channel, &Performative::Disposition(disposition), &[]);
            }
            9 => {
                let detach = Detach { handle: input.number() as u32, closed: input.flag(), error: None };
                put(&mut out, channel, &Performative::Detach(detach), &[]);
            }
            10 => put(&mut out, channel, &Performative::End(End::default()), &[]),
            _ => out.extend_from_slice(input.bytes(40)),
        }
    }
    out
}

fn put(out: &mut Vec<u8>, channel: u16, performative: &Performative<'_>, payload: &[u8]) {
    let start = begin_frame(out, FrameType::Amqp, channel);
    performative.write(out);
    out.extend_from_slice(payload);
    finish_frame(out, start);
}

/// A field that may be absent. The corpus has the bytes of the value before those that decide about it.
fn optional<T>(value: T, is_present: bool) -> Option<T> {
    is_present.then_some(value)
}
