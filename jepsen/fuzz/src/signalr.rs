//! SignalR: hub messages of both protocols, values, a client's session, and REST calls.

use bytes::Bytes;
use fleetline_realtime_protocol::handshake::HandshakeReader;
use fleetline_realtime_protocol::negotiate::{NegotiateRequest, Transport};
use fleetline_realtime_protocol::rest::{RestMessage, RestRequest};
use fleetline_realtime_protocol::session::{Options, Output, Session, StatefulReconnect};
use fleetline_realtime_protocol::{Decoder, Limits, Message, Protocol, Value, query, upstream};

use crate::{Seen, Target};

pub(crate) const MESSAGES: Target = Target {
    name: "signalr-message",
    about: "hub messages come in any pieces, and are written and read to the same again",
    run: messages,
    seeds: message_seeds,
    len_max: 1024,
    quick: 400_000,
};

pub(crate) const VALUES: Target = Target {
    name: "signalr-value",
    about: "JSON and MessagePack are what other libraries take them for",
    run: values,
    seeds: value_seeds,
    len_max: 512,
    quick: 500_000,
};

pub(crate) const SESSION: Target = Target {
    name: "signalr-session",
    about: "whatever a client sends, its session answers in whole messages and ends once",
    run: session,
    seeds: session_seeds,
    len_max: 1024,
    quick: 250_000,
};

pub(crate) const REST: Target = Target {
    name: "signalr-rest",
    about: "paths, queries and bodies of REST calls and upstreams",
    run: rest,
    seeds: rest_seeds,
    len_max: 512,
    quick: 400_000,
};

fn protocol(mode: u8) -> Protocol {
    if mode & 1 == 0 { Protocol::Json } else { Protocol::MessagePack }
}

/// Everything that a decoder finds when the bytes come in two pieces; an error ends it and stays.
fn decode(protocol: Protocol, bytes: &[u8], cut: usize) -> (Vec<Message>, Option<String>) {
    let mut decoder = Decoder::new(protocol, Limits::default());
    let mut found = Vec::new();
    let cut = cut.min(bytes.len());
    for piece in [&bytes[..cut], &bytes[cut..]] {
        decoder.feed(Bytes::copy_from_slice(piece));
        loop {
            match decoder.next() {
                Ok(Some(message)) => found.push(message),
                Ok(None) => break,
                Err(error) => {
                    assert_eq!(decoder.next().as_ref(), Err(&error), "an error doesn't stay");
                    return (found, Some(format!("{error:?}")));
                }
            }
        }
    }
    (found, None)
}

fn messages(data: &[u8], seen: &mut Seen) {
    let Some((mode, bytes)) = data.split_first() else { return };
    let protocol = protocol(*mode);
    let whole = decode(protocol, bytes, bytes.len());
    let parts = decode(protocol, bytes, usize::from(*mode) * bytes.len() / 256);
    // Where an error comes to light may depend on the pieces, what came before it doesn't.
    assert_eq!(parts.0, whole.0);
    assert_eq!(parts.1.is_some(), whole.1.is_some(), "{parts:?} and {whole:?}");
    if let Some(error) = &whole.1 {
        seen.note("error", &format_args!("{error}"));
    }
    for message in whole.0 {
        seen.note("message", &message);
        let again = message.to_bytes(protocol).unwrap();
        let (found, error) = decode(protocol, &again, 0);
        assert_eq!((found, error), (vec![message], None), "written as {again:02x?}");
    }
}

const TEXTS: [&str; 9] = [
    r#"{"type":1,"target":"t","arguments":[1,"a",{"b":null}]}"#,
    r#"{"type":1,"invocationId":"1","target":"t","arguments":[],"streamIds":["2"]}"#,
    r#"{"type":2,"invocationId":"1","item":[1.5e3]}"#,
    r#"{"type":3,"invocationId":"1","result":{}}"#,
    r#"{"type":3,"invocationId":"1","error":"no"}"#,
    r#"{"type":4,"invocationId":"1","target":"t","arguments":[true]}"#,
    r#"{"type":5,"invocationId":"1"}"#,
    r#"{"type":7,"error":"bye","allowReconnect":true}"#,
    r#"{"type":9,"sequenceId":5}"#,
];

fn message_seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for text in TEXTS {
        let json = format!("{text}\x1e");
        for message in decode(Protocol::Json, json.as_bytes(), 0).0 {
            seeds.push([&[1], &message.to_bytes(Protocol::MessagePack).unwrap()[..]].concat());
        }
        seeds.push([&[0], json.as_bytes()].concat());
    }
    seeds
}

fn values(data: &[u8], seen: &mut Seen) {
    let bytes = Bytes::copy_from_slice(data);
    let json = Value::json(bytes.clone());
    if let Ok(text) = std::str::from_utf8(data) {
        let theirs = serde_json::from_str::<serde_json::Value>(text);
        // The other one stops at 128 levels and at numbers beyond a double; both are no matter of form.
        let form = theirs.as_ref().err().is_none_or(|error| {
            let why = error.to_string();
            !why.contains("recursion") && !why.contains("out of range")
        });
        assert!(!form || json.is_ok() == theirs.is_ok(), "{json:?} and {theirs:?}");
    }
    if let Ok(value) = &json {
        seen.note("json", value);
        if let Ok(packed) = value.to_msgpack() {
            assert!(Value::msgpack(packed).is_ok());
        }
    }
    let packed = Value::msgpack(bytes);
    let mut rest = data;
    let theirs = rmpv::decode::read_value(&mut rest);
    let is_theirs = theirs.as_ref().is_ok_and(|value| rest.is_empty() && is_ours(value));
    // A marker that isn't in use reads as nil there.
    if !data.contains(&0xc1) && depth(theirs.as_ref().ok()) < 60 {
        assert_eq!(packed.is_ok(), is_theirs, "{packed:?} and {theirs:?}");
    }
    if let Ok(json) = packed.as_ref().map_err(|_| ()).and_then(|value| value.to_json().map_err(|_| ())) {
        seen.note("msgpack", &theirs);
        serde_json::from_slice::<serde_json::Value>(&json).unwrap();
    }
}

/// Whether the other library's strings are UTF-8, which we demand.
fn is_ours(value: &rmpv::Value) -> bool {
    match value {
        rmpv::Value::String(text) => text.is_str(),
        rmpv::Value::Array(values) => values.iter().all(is_ours),
        rmpv::Value::Map(entries) => entries.iter().all(|(key, value)| is_ours(key) && is_ours(value)),
        _ => true,
    }
}

fn depth(value: Option<&rmpv::Value>) -> usize {
    match value {
        Some(rmpv::Value::Array(values)) => 1 + values.iter().map(|v| depth(Some(v))).max().unwrap_or(0),
        Some(rmpv::Value::Map(entries)) => {
            1 + entries.iter().map(|(k, v)| depth(Some(k)).max(depth(Some(v)))).max().unwrap_or(0)
        }
        _ => 0,
    }
}

fn value_seeds() -> Vec<Vec<u8>> {
    let json = [r#"{"a":[1,-2.5e-3,"\u00e4\n",null,true],"b":{}}"#, "[[[[]]]]", "\"text\"", "-0.0"];
    let packed = json.iter().map(|text| {
        let value = Value::json(Bytes::copy_from_slice(text.as_bytes())).unwrap();
        value.to_msgpack().unwrap().to_vec()
    });
    packed.chain(json.iter().map(|text| text.as_bytes().to_vec())).collect()
}

fn session(data: &[u8], seen: &mut Seen) {
    let Some((mode, bytes)) = data.split_first() else { return };
    let protocol = protocol(*mode);
    let reconnect = if mode & 2 == 0 { StatefulReconnect::Off } else { StatefulReconnect::Negotiated };
    let mut session = Session::new(Options::default(), Transport::WebSockets, reconnect, 0);
    let hello = format!("{{\"protocol\":\"{}\",\"version\":2}}\x1e", protocol.name());
    let cut = usize::from(*mode) * bytes.len() / 256;
    let mut sent = Vec::new();
    let mut closes = 0;
    for piece in [hello.as_bytes(), &bytes[..cut], &bytes[cut..]] {
        session.receive(1, Bytes::copy_from_slice(piece));
        while let Some(output) = session.poll(1) {
            assert_eq!(closes, 0, "something behind the end");
            match output {
                Output::Send(bytes) => sent.push(bytes),
                Output::Close(reason) => {
                    seen.note("close", &reason);
                    closes += 1;
                }
                Output::Event(event) => seen.note("event", &event),
            }
        }
    }
    assert_eq!(closes == 1, session.is_closed());
    let (_, error) = decode(protocol, &sent[1..].concat(), 0);
    assert_eq!(error, None, "an answer that is no message");
}

fn session_seeds() -> Vec<Vec<u8>> {
    let mut all = vec![Vec::new(), vec![1]];
    for seed in message_seeds() {
        let place = usize::from(seed[0]);
        let from = usize::from(!all[place].is_empty());
        all[place].extend_from_slice(&seed[from..]);
        all.push(seed);
    }
    all
}

fn rest(data: &[u8], seen: &mut Seen) {
    let bytes = Bytes::copy_from_slice(data);
    let _ = HandshakeReader::default().feed(bytes.clone());
    seen.note("message", &RestMessage::parse(&bytes).map(|_| ()));
    seen.note("packed", &RestMessage::packed(&bytes).map(|_| ()));
    seen.note("upstream", &upstream::outcome(Protocol::Json, "1", 200, bytes));
    let Ok(text) = std::str::from_utf8(data) else { return };
    let (target, raw) = text.split_once('?').unwrap_or((text, ""));
    for method in ["GET", "PUT", "POST", "DELETE", "HEAD"] {
        let call = RestRequest::parse(method, target, raw);
        seen.note(method, &call);
        seen.mark("status", call.map_or(0, |call| call.success_status().into()));
    }
    seen.count("pairs", query::pairs(raw).count());
    let _ = NegotiateRequest::parse(raw);
}

fn rest_seeds() -> Vec<Vec<u8>> {
    let texts = [
        "/api/hubs/chat/:send?api-version=2022-06-01&excluded=a&excluded=b",
        "/api/hubs/chat/groups/g/connections/c?api-version=2022-06-01",
        "/api/hubs/chat/users/u/groups/g?api-version=2022-06-01&ttl=5",
        "/api/v1/hubs/chat/groups/g",
        "/client/negotiate?hub=chat&asrs.op=%2Fx&negotiateVersion=1",
        r#"{"target":"t","arguments":[1,{"a":2}]}"#,
    ];
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}
