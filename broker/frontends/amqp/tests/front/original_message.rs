//! Events of producers come to consumers as they were sent, whatever they are made of; others see texts.

use fleetline_amqp::message::{
    FORMAT_BATCH, Header, Message, MessageWriter, Properties, SectionKind, sections,
};
use fleetline_amqp::value::Value;
use fleetline_iothub::bag::SystemProperty;

use crate::integration::client::{data, message, written};
use crate::integration::world::World;

/// A value that .NET describes by a name of its own.
fn described(name: &str, write: impl FnOnce(&mut fleetline_amqp::Writer<'_>)) -> Vec<u8> {
    [vec![0x00], written(|w| w.symbol(name)), written(write)].concat()
}

fn entry(w: &mut fleetline_amqp::Writer<'_>, name: &str) {
    w.symbol(name);
    w.null();
}

/// Properties of all types, as .NET, Java and Go send them.
fn typed(w: &mut MessageWriter<'_>) {
    w.application_properties(|w| {
        w.string("int");
        w.int(42);
        w.string("long");
        w.long(1 << 40);
        w.string("bool");
        w.bool(true);
        w.string("double");
        w.value(&Value::Double(0.5));
        w.string("decimal");
        w.value(&Value::Decimal(&[0x0c, 0x3c, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x04, 0xe2]));
        w.string("guid");
        w.uuid(&[7; 16]);
        w.string("time");
        w.timestamp(1000);
        w.string("at");
        w.raw(&described("com.microsoft:datetime-offset", |w| w.long(621_355_968_010_000_000)));
        w.string("uri");
        w.raw(&described("com.microsoft:uri", |w| w.string("https://a.example")));
        w.string("bytes");
        w.binary(&[0xff, 0]);
        w.string("none");
        w.null();
        w.string("text");
        w.string("7");
    });
}

/// The message without its annotations, which the hub adds to, and without empty sections.
fn without_annotations(payload: &[u8]) -> Vec<Vec<u8>> {
    let own = [SectionKind::DeliveryAnnotations, SectionKind::MessageAnnotations];
    let is_empty = |value| match value {
        Value::List(list) => list.is_empty(),
        Value::Map(map) => map.is_empty(),
        _ => false,
    };
    let rest = sections(payload).filter(|section| !own.contains(&section.kind) && !is_empty(section.value));
    rest.map(|section| section.raw.to_vec()).collect()
}

/// Each section of each message comes back byte by byte, alone and in a batch.
#[tokio::test(start_paused = true)]
async fn as_they_were_sent() {
    let all_properties = Properties {
        message_id: Value::Uuid([1; 16]),
        user_id: Some(&[0xff, 1]),
        to: Some("there"),
        subject: Some("s"),
        reply_to: Some("here"),
        correlation_id: Value::Ulong(7),
        content_type: Some("application/json"),
        content_encoding: Some("utf-8"),
        absolute_expiry_time: Some(253_402_300_799_999),
        creation_time: Some(5),
        group_id: Some("g"),
        group_sequence: Some(3),
        reply_to_group_id: Some("r"),
    };
    let sequence = |value: i32| [vec![0x00, 0x53, 0x76], written(|w| w.list(|w| w.int(value)))].concat();
    let footer = [vec![0x00, 0x53, 0x78], written(|w| w.map(|w| entry(w, "f")))].concat();
    let rows: Vec<(Vec<u8>, Vec<u8>)> = vec![
        (data("plain"), b"plain".to_vec()),
        (
            message(|w| {
                typed(w);
                w.data(b"typed");
            }),
            b"typed".to_vec(),
        ),
        (
            message(|w| {
                w.properties(&all_properties).data(b"p");
            }),
            b"p".to_vec(),
        ),
        (
            message(|w| {
                let path = Properties { message_id: Value::String("a/b c"), ..Properties::default() };
                w.header(&Header { durable: true, ttl: Some(9), delivery_count: 0 })
                    .properties(&path)
                    .data(b"h");
            }),
            b"h".to_vec(),
        ),
        (
            message(|w| {
                w.data(b"two ").data(&[9; 300]);
            }),
            [&b"two "[..], &[9; 300]].concat(),
        ),
        (
            message(|w| {
                w.value(|w| w.string("text"));
            }),
            b"text".to_vec(),
        ),
        (
            message(|w| {
                w.value(|w| w.int(-5));
            }),
            b"-5".to_vec(),
        ),
        (
            message(|w| {
                w.value(|w| w.map(|w| (w.string("k"), w.null()).0));
            }),
            br#"{"k":null}"#.to_vec(),
        ),
        ([sequence(1), sequence(2)].concat(), b"[[1],[2]]".to_vec()),
        (sequence(3), b"[3]".to_vec()),
        ([data("signed"), footer].concat(), b"signed".to_vec()),
    ];
    let world = World::new().await;
    let mut client = world.service().await;
    let sender = client.sender("telemetry/Partitions/1").await;
    for (sent, _) in &rows {
        assert_eq!(client.deliver(sender, sent).await, "accepted", "{sent:02x?}");
    }
    let batch = message(|w| {
        for (sent, _) in &rows {
            w.data(sent);
        }
    });
    let id = client.give(0, sender, FORMAT_BATCH, false, &batch).await;
    assert_eq!(client.outcome(id).await, "accepted");
    let reader = client.receiver("telemetry/ConsumerGroups/g/Partitions/1", 100).await;
    let records = world.hub.records();
    for (at, (sent, text)) in rows.iter().chain(&rows).enumerate() {
        let (_, _, payload) = client.delivery(reader).await;
        Message::parse(&payload).unwrap();
        assert_eq!(without_annotations(&payload), without_annotations(sent), "{at}");
        // The body as functions, browsers and other protocols see it.
        assert_eq!(records[at].body, text, "{at}");
    }
    let texts: Vec<String> = records[1]
        .properties()
        .map(|(name, value)| {
            format!("{}={}", String::from_utf8_lossy(&name), String::from_utf8_lossy(&value))
        })
        .collect();
    let guid = "guid=07070707-0707-0707-0707-070707070707";
    let time = "1970-01-01T00:00:01.0000000Z";
    assert_eq!(texts[..4], ["int=42", "long=1099511627776", "bool=true", "double=0.5"]);
    assert_eq!(texts[4..8], ["decimal=12.50", guid, &format!("time={time}"), &format!("at={time}")]);
    assert_eq!(texts[8..], ["uri=https://a.example", "bytes=ff00", "none=", "text=7"]);
    // A plain event takes no more room than it did.
    assert_eq!(records[0].system().count(), 0);
}

/// Annotations of the sender's own are there beside the hub's; nobody passes for the hub.
#[tokio::test(start_paused = true)]
async fn annotations() {
    let world = World::new().await;
    let mut client = world.service().await;
    let sender = client.sender("telemetry/Partitions/1").await;
    let sent = message(|w| {
        w.message_annotations(|w| {
            for name in ["own", "x-opt-offset", "iothub-connection-device-id", "x-opt-partition-key"] {
                w.symbol(name);
                w.string(name);
            }
            w.symbol("number");
            w.int(5);
        })
        .application_properties(|w| {
            for name in ["own", "iothub-connection-device-id"] {
                w.string(name);
                w.int(1);
            }
        })
        .data(b"x");
    });
    assert_eq!(client.deliver(sender, &sent).await, "accepted");
    let reader = client.receiver("telemetry/ConsumerGroups/g/Partitions/1", 100).await;
    let (_, _, payload) = client.delivery(reader).await;
    let event = Message::parse(&payload).unwrap();
    let annotation = |name: &str| event.message_annotations.get(name);
    assert_eq!((annotation("own"), annotation("number")), (Some(Value::String("own")), Some(Value::Int(5))));
    assert_eq!(annotation("x-opt-offset"), Some(Value::String("0")));
    assert_eq!(annotation("x-opt-partition-key"), Some(Value::String("x-opt-partition-key")));
    assert_eq!(annotation("iothub-connection-device-id"), None);
    assert_eq!(event.message_annotations.len(), 6);
    assert_eq!(event.application_properties.get("own"), Some(Value::Int(1)));
    assert_eq!(event.application_properties.len(), 1);
}

/// More than one property of a record can hold, and a structure whose text would be too long.
#[tokio::test(start_paused = true)]
async fn large() {
    let world = World::new().await;
    let mut client = world.service().await;
    let sender = client.sender("telemetry/Partitions/1").await;
    let text = "x".repeat(60_000);
    let properties = message(|w| {
        w.application_properties(|w| {
            for at in 0..10 {
                w.string(&at.to_string());
                w.string(&text);
            }
            w.string("n");
            w.int(1);
        })
        .data(b"");
    });
    let structure = message(|w| {
        w.value(|w| w.list(|w| (0..100_000).for_each(|at| w.int(at))));
    });
    let reader = client.receiver("telemetry/ConsumerGroups/g/Partitions/1", 100).await;
    for sent in [properties, structure] {
        assert_eq!(client.deliver(sender, &sent).await, "accepted");
        let (_, _, payload) = client.delivery(reader).await;
        assert!(without_annotations(&payload) == without_annotations(&sent));
    }
    let kept =
        world.hub.records()[0].system().filter(|(id, _)| *id == SystemProperty::Original.number()).count();
    assert_eq!(kept, 10);
}
