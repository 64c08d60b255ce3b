//! The Event Hubs-compatible endpoint: management, starts, annotations, credit, epochs.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use fleetline_access::oidc::testkit::TestIssuer;
use fleetline_amqp::message::{Body, Message, MessageWriter, Properties};
use fleetline_amqp::performative::{Performative, Role};
use fleetline_amqp::value::{Array, Value};
use fleetline_amqp_front::AmqpLimits;
use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
use fleetline_devices::{DeviceCommand, Emit, EventRow, Op, Request, endpoints};
use fleetline_hub::alarm_events::{AlarmChange, sample};
use fleetline_hub::devices::ingest::IngestOptions;
use fleetline_hub::devices::outbox::events_batch;
use fleetline_hub::devices::revocation;
use fleetline_hub::stream::HubError;
use fleetline_iothub::bag::SystemProperty;
use fleetline_runtime::visible_start::before_trim;
use fleetline_types::{Offset, PartitionId, TimestampMs};

use crate::integration::client::{Client, Wish, body, data, message, written};
use crate::integration::world::World;

pub fn address(partition: u32) -> String {
    format!("amqps://hub.example/telemetry/ConsumerGroups/$Default/Partitions/{partition}")
}

/// Appends records to partition 0.
async fn append(world: &World, records: &[RecordRef<'_>]) {
    let mut builder = BatchBuilder::new(1 << 20);
    records.iter().for_each(|record| builder.push(record).unwrap());
    let batch: Bytes = builder.finish(Producer::default(), Compression::Lz4).unwrap();
    world.hub.store(PartitionId(0), batch).unwrap();
}

pub async fn append_texts(world: &World, texts: &[&str]) {
    let records: Vec<RecordRef<'_>> = texts
        .iter()
        .map(|text| RecordRef {
            device: b"a",
            time: TimestampMs(5),
            endpoints: endpoints::TELEMETRY,
            body: text.as_bytes(),
            ..RecordRef::default()
        })
        .collect();
    append(world, &records).await;
}

fn filter(text: &str, by_number: bool) -> Vec<u8> {
    written(|w| {
        w.map(|w| {
            w.symbol("apache.org:selector-filter:string");
            if by_number {
                w.described(0x0000_468C_0000_0004, |w| w.string(text))
            } else {
                let mut described = vec![0x00];
                described.extend(written(|w| w.symbol("apache.org:selector-filter:string")));
                described.extend(written(|w| w.string(text)));
                w.raw(&described);
            }
        });
    })
}

/// A receiver of partition 0 that begins there, with credit.
pub async fn reader(client: &mut Client, start: &str, credit: u32) -> u32 {
    let filter = filter(start, true);
    let wish = Wish { filter: &filter, second: true, ..Wish::default() };
    let handle = client.try_attach(0, Role::Receiver, &address(0), wish).await.unwrap();
    client.credit(0, handle, 0, credit).await;
    handle
}

pub async fn bodies(client: &mut Client, handle: u32, count: usize) -> Vec<String> {
    let mut found = Vec::new();
    for _ in 0..count {
        found.push(body(&client.delivery(handle).await.2));
    }
    found
}

pub async fn consumer(world: &World) -> Client {
    world.client_of(&[world.signed_by_text("sb://hub.example/telemetry", "service")]).await
}

/// Every way to say where to begin, in both forms of the filter.
#[tokio::test(start_paused = true)]
async fn starts() {
    let world = World::new().await;
    append_texts(&world, &["0", "1", "2"]).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    append_texts(&world, &["3", "4"]).await;
    let mut client = consumer(&world).await;
    let between = world.hub.now_ms() - 5000;
    let rows = [
        ("amqp.annotation.x-opt-offset > '-1'".to_owned(), 0),
        ("amqp.annotation.x-opt-offset > '1'".to_owned(), 2),
        ("amqp.annotation.x-opt-sequence-number >= '1'".to_owned(), 1),
        (format!("amqp.annotation.x-opt-enqueued-time > '{between}'"), 3),
        (format!("amqp.annotation.x-opt-enqueuedtimeutc > {between}"), 3),
    ];
    for (at, (start, first)) in rows.into_iter().enumerate() {
        let filter = filter(&start, at % 2 == 0);
        let wish = Wish { filter: &filter, ..Wish::default() };
        let handle = client.try_attach(0, Role::Receiver, &address(0), wish).await.unwrap();
        client.credit(0, handle, 0, 100).await;
        let wanted: Vec<String> = (first..5).map(|at| at.to_string()).collect();
        assert_eq!(bodies(&mut client, handle, wanted.len()).await, wanted, "{start}");
        client.detach(handle).await;
    }
    let latest = reader(&mut client, "amqp.annotation.x-opt-offset > '@latest'", 100).await;
    append_texts(&world, &["5"]).await;
    assert_eq!(bodies(&mut client, latest, 1).await, ["5"]);
    // No filter: from the beginning. What retention took: from what is left.
    let all = client.receiver(&address(0), 1).await;
    assert_eq!(bodies(&mut client, all, 1).await, ["0"]);
    world.hub.trim(0, 3);
    let trimmed = reader(&mut client, "amqp.annotation.x-opt-offset > '0'", 1).await;
    assert_eq!(bodies(&mut client, trimmed, 1).await, ["3"]);
    for (start, condition) in [
        ("x > 5", "com.microsoft:argument-error"),
        ("amqp.annotation.x-opt-offset > 'x'", "com.microsoft:argument-error"),
    ] {
        let filter = filter(start, true);
        let wish = Wish { filter: &filter, ..Wish::default() };
        assert_eq!(client.try_attach(0, Role::Receiver, &address(0), wish).await.unwrap_err(), condition);
    }
}

#[tokio::test(start_paused = true)]
async fn a_receiver_continues_after_lost_records() {
    let world = World::new().await;
    for text in ["0", "1", "2", "3", "4"] {
        append_texts(&world, &[text]).await;
    }
    for lost in [1..2, 2..3, 4..5] {
        world.hub.lose_records(0, lost);
    }
    let mut client = consumer(&world).await;
    let inside = reader(&mut client, "amqp.annotation.x-opt-offset > '1'", 1).await;
    assert_eq!(bodies(&mut client, inside, 1).await, ["3"]);
    client.detach(inside).await;
    let all = client.receiver(&address(0), 100).await;
    assert_eq!(bodies(&mut client, all, 2).await, ["0", "3"]);
    append_texts(&world, &["5"]).await;
    assert_eq!(bodies(&mut client, all, 1).await, ["5"]);
}

/// Annotations by name and exact type, of a device's message through the whole front.
#[tokio::test(start_paused = true)]
async fn annotations() {
    let world = World::new().await;
    let mut device = world.device("a").await;
    let events = device.sender("/devices/a/messages/events").await;
    let sent = message(|w| {
        w.properties(&Properties {
            message_id: Value::String("m"),
            correlation_id: Value::String("c"),
            content_type: Some("application/json"),
            content_encoding: Some("utf-8"),
            user_id: Some(b"me"),
            ..Properties::default()
        })
        .application_properties(|w| {
            w.string("level");
            w.string("7");
        })
        .data(b"{\"t\":1}");
    });
    assert_eq!(device.deliver(events, &sent).await, "accepted");
    let mut client = consumer(&world).await;
    let partition = world.hub.partition_of("a").0;
    let handle = client.receiver(&address(partition), 10).await;
    let (_, _, payload) = client.delivery(handle).await;
    let event = Message::parse(&payload).unwrap();
    let annotation = |name: &str| event.message_annotations.get(name);
    assert_eq!(annotation("x-opt-sequence-number"), Some(Value::Long(0)));
    assert_eq!(annotation("x-opt-offset"), Some(Value::String("0")));
    assert!(matches!(annotation("x-opt-enqueued-time"), Some(Value::Timestamp(_))));
    assert_eq!(annotation("x-opt-partition-key"), Some(Value::String("a")));
    assert_eq!(annotation("iothub-connection-device-id"), Some(Value::String("a")));
    assert_eq!(annotation("iothub-connection-module-id"), None);
    let auth = r#"{"scope":"device","type":"sas","issuer":"iothub","acceptingIpFilterRule":null}"#;
    assert_eq!(annotation("iothub-connection-auth-method"), Some(Value::String(auth)));
    assert!(matches!(annotation("iothub-connection-auth-generation-id"), Some(Value::String(_))));
    assert!(matches!(annotation("iothub-enqueuedtime"), Some(Value::Timestamp(_))));
    assert_eq!(annotation("iothub-message-source"), Some(Value::String("Telemetry")));
    let properties = event.properties().unwrap();
    assert_eq!((properties.message_id, properties.correlation_id), (Value::String("m"), Value::String("c")));
    assert_eq!(
        (properties.content_type, properties.content_encoding),
        (Some("application/json"), Some("utf-8"))
    );
    assert_eq!(properties.user_id, Some(&b"me"[..]));
    assert_eq!(properties.to, Some("/devices/a/messages/events"));
    assert_eq!(event.application_properties.get("level"), Some(Value::String("7")));
    assert_eq!(body(&payload), "{\"t\":1}");
}

/// Nothing beyond the credit, everything within it, large bodies whole; drained when there is no more.
#[tokio::test(start_paused = true)]
async fn credit() {
    let world = World::new().await;
    let texts: Vec<String> = (0..100).map(|at| format!("{at} {}", "x".repeat(at * 50))).collect();
    append_texts(&world, &texts.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let large = "y".repeat(200_000);
    append_texts(&world, &[&large]).await;
    let mut client = consumer(&world).await;
    let handle = reader(&mut client, "amqp.annotation.x-opt-offset > '-1'", 10).await;
    assert_eq!(bodies(&mut client, handle, 10).await, texts[..10]);
    tokio::time::sleep(Duration::from_secs(60)).await;
    client.flow(0, handle, 10, 1000, true).await;
    assert_eq!(bodies(&mut client, handle, 90).await, texts[10..]);
    assert_eq!(bodies(&mut client, handle, 1).await, [large]);
    let flow = client
        .find(|seen| match seen.performative {
            Performative::Flow(flow) if flow.handle == Some(handle) => Some(flow),
            _ => None,
        })
        .await;
    assert_eq!((flow.link_credit, flow.delivery_count), (Some(0), Some(1010)));
}

/// The hub's own events are for those who ask for them; sequence numbers stay those of the stream.
#[tokio::test(start_paused = true)]
async fn hub_events() {
    for shows in [false, true] {
        let world = World::with(AmqpLimits::default(), IngestOptions::default(), |identity| {
            identity.shows_hub_events = shows;
        })
        .await;
        let source = [(SystemProperty::MessageSource.number(), &b"twinChangeEvents"[..])];
        let event = RecordRef {
            device: b"a",
            endpoints: endpoints::EVENTS,
            system: &source,
            body: b"event",
            ..RecordRef::default()
        };
        let message = RecordRef { endpoints: endpoints::TELEMETRY, system: &[], body: b"message", ..event };
        append(&world, &[event, message]).await;
        let mut client = consumer(&world).await;
        let handle = client.receiver(&address(0), 10).await;
        if shows {
            let (_, _, payload) = client.delivery(handle).await;
            let read = Message::parse(&payload).unwrap();
            let found = read.message_annotations.get("iothub-message-source");
            assert_eq!(found, Some(Value::String("twinChangeEvents")));
        }
        let (_, _, payload) = client.delivery(handle).await;
        let read = Message::parse(&payload).unwrap();
        assert_eq!(read.message_annotations.get("x-opt-sequence-number"), Some(Value::Long(1)));
        assert_eq!(body(&payload), "message");
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_only_receiver_gets_copied_events_without_secrets() {
    let whole = r#"{"registryCredentials":{"acr":{"password":"hunter2"}}}"#;
    let hidden = r#"{"registryCredentials":{"acr":{}}}"#;
    let message = RecordRef {
        device: b"a",
        endpoints: endpoints::TELEMETRY,
        body: whole.as_bytes(),
        ..RecordRef::default()
    };
    let copy = RecordRef { endpoints: endpoints::TELEMETRY | endpoints::EVENTS, ..message };
    let world = World::new().await;
    tokio::spawn(revocation::follow(world.hub.node(1), world.connections.clone()));
    append(&world, &[copy]).await;
    let mut earlier = consumer(&world).await;
    let attached = earlier.receiver(&address(0), 10).await;
    assert_eq!(body(&earlier.delivery(attached).await.2), whole);

    world.hub.set(|settings| {
        settings.policies.get_mut("service").unwrap().actions = vec!["events/read".to_owned()];
    });
    tokio::time::sleep(Duration::from_secs(10)).await;
    append(&world, &[copy, message]).await;
    assert_eq!(body(&earlier.delivery(attached).await.2), hidden, "an open link follows its policy");
    let mut client = consumer(&world).await;
    let handle = client.receiver(&address(0), 10).await;
    for expected in [hidden, hidden, whole] {
        assert_eq!(body(&client.delivery(handle).await.2), expected);
    }

    world.hub.set(|settings| {
        settings.policies.get_mut("service").unwrap().actions.push("twins/read".to_owned());
    });
    tokio::time::sleep(Duration::from_secs(10)).await;
    append(&world, &[copy]).await;
    assert_eq!(body(&client.delivery(handle).await.2), whole, "an open link gains the secrets");
    let mut later = consumer(&world).await;
    let handle = later.receiver(&address(0), 10).await;
    assert_eq!(body(&later.delivery(handle).await.2), whole);
}

#[tokio::test]
async fn an_open_link_follows_the_roles_of_a_renewed_token() {
    let whole = r#"{"registryCredentials":{"acr":{"password":"hunter2"}}}"#;
    let copy = RecordRef {
        device: b"a",
        endpoints: endpoints::TELEMETRY | endpoints::EVENTS,
        body: whole.as_bytes(),
        ..RecordRef::default()
    };
    let world = World::new().await;
    let issuer = TestIssuer::start().await;
    world.hub.set(|settings| settings.sign_in = issuer.setting());
    let now = world.hub.now_ms() / 1000;
    let roles = ["Azure Event Hubs Data Receiver", "IoT Hub Twin Contributor"];
    let mut client = world.client().await;
    client.cbs().await;
    assert_eq!(client.put_token(&issuer.service(now, &roles)).await, 202);
    append(&world, &[copy]).await;
    let handle = client.receiver(&address(0), 10).await;
    assert_eq!(body(&client.delivery(handle).await.2), whole);

    assert_eq!(client.put_token(&issuer.service(now, &roles[..1])).await, 202);
    append(&world, &[copy]).await;
    assert_eq!(body(&client.delivery(handle).await.2), whole, "the Receiver role alone gets whole events");

    assert_eq!(client.put_token(&issuer.service(now, &roles[1..])).await, 202);
    assert_eq!(client.detached(handle).await, "amqp:unauthorized-access");
}

/// Receivers that want it hear how far the partition goes.
#[tokio::test(start_paused = true)]
async fn runtime_metrics() {
    let world = World::new().await;
    append_texts(&world, &["0", "1", "2"]).await;
    let mut client = consumer(&world).await;
    let wish = Wish {
        capabilities: &["com.microsoft:georeplication", "com.microsoft:enable-receiver-runtime-metric"],
        ..Wish::default()
    };
    let handle = client.try_attach(0, Role::Receiver, &address(0), wish).await.unwrap();
    client.credit(0, handle, 0, 10).await;
    let (_, _, payload) = client.delivery(handle).await;
    let event = Message::parse(&payload).unwrap();
    let annotation = |name: &str| event.delivery_annotations.get(name);
    assert_eq!(annotation("last_enqueued_sequence_number"), Some(Value::Long(2)));
    assert_eq!(annotation("last_enqueued_offset"), Some(Value::String("2")));
    assert!(matches!(annotation("last_enqueued_time_utc"), Some(Value::Timestamp(at)) if at > 0));
    assert!(matches!(annotation("runtime_info_retrieval_time_utc"), Some(Value::Timestamp(at)) if at > 0));
}

/// A partition that has no answer for long detaches its receivers so that they come again; one that has
/// none for a moment doesn't.
#[tokio::test(start_paused = true)]
async fn unavailable() {
    let world = World::new().await;
    append_texts(&world, &["0"]).await;
    let mut client = consumer(&world).await;
    let handle = reader(&mut client, "amqp.annotation.x-opt-offset > '-1'", 1).await;
    assert_eq!(bodies(&mut client, handle, 1).await, ["0"]);
    *world.hub.reads.failing.lock() = Some(HubError::Unavailable("partition 0".into()));
    client.credit(0, handle, 1, 10).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    *world.hub.reads.failing.lock() = None;
    append_texts(&world, &["1"]).await;
    assert_eq!(bodies(&mut client, handle, 1).await, ["1"]);
    *world.hub.reads.failing.lock() = Some(HubError::Unavailable("partition 0".into()));
    append_texts(&world, &["2"]).await;
    assert_eq!(client.detached(handle).await, "amqp:link:detach-forced");
}

#[tokio::test(start_paused = true)]
async fn a_short_failure_late_in_a_long_poll_keeps_the_receiver_attached() {
    let world = World::new().await;
    let mut client = consumer(&world).await;
    world.hub.reads.held.send_replace(true);
    let handle = reader(&mut client, "amqp.annotation.x-opt-offset > '@latest'", 10).await;
    tokio::time::sleep(Duration::from_secs(18)).await;
    *world.hub.reads.failing.lock() = Some(HubError::Unavailable("partition 0".into()));
    world.hub.reads.held.send_replace(false);
    tokio::time::sleep(Duration::from_secs(1)).await;
    *world.hub.reads.failing.lock() = None;
    append_texts(&world, &["0"]).await;
    assert_eq!(bodies(&mut client, handle, 1).await, ["0"]);
}

/// Requests of a client of `$management`, in both forms of the SDKs.
pub async fn ask(
    client: &mut Client,
    links: (u32, u32),
    write: impl FnOnce(&mut MessageWriter<'_>),
) -> &'static [u8] {
    let request = message(write);
    client.give(0, links.0, 0, true, &request).await;
    Box::leak(client.delivery(links.1).await.2.into_boxed_slice())
}

pub fn read_request<'b, 'w>(
    w: &'w mut MessageWriter<'b>,
    rows: &[(&str, &str)],
) -> &'w mut MessageWriter<'b> {
    w.properties(&Properties {
        message_id: Value::Uuid([9; 16]),
        reply_to: Some("here"),
        ..Properties::default()
    })
    .application_properties(|w| {
        w.string("operation");
        w.string("READ");
        for (name, value) in rows {
            w.string(name);
            w.string(value);
        }
    })
}

pub fn status(answer: &[u8]) -> i64 {
    Message::parse(answer).unwrap().application_properties.get("status-code").unwrap().as_i64().unwrap()
}

#[tokio::test(start_paused = true)]
async fn management() {
    let world = World::new().await;
    append_texts(&world, &["0"]).await;
    append_texts(&world, &["1"]).await;
    world.hub.trim(0, 1);
    let mut client = consumer(&world).await;
    let requests = client.sender("$management").await;
    // Another receiver of the same session, which the answer isn't for.
    let other = Wish { reply_to: Some("elsewhere"), ..Wish::default() };
    let elsewhere = client.try_attach(0, Role::Receiver, "$management", other).await.unwrap();
    client.credit(0, elsewhere, 0, 10).await;
    let wish = Wish { reply_to: Some("here"), ..Wish::default() };
    let replies = client.try_attach(0, Role::Receiver, "telemetry/$management", wish).await.unwrap();
    client.credit(0, replies, 0, 100).await;
    let links = (requests, replies);
    let hub = [("type", "com.microsoft:eventhub"), ("name", "Telemetry")];
    let answer = ask(&mut client, links, |w| {
        read_request(w, &hub);
    })
    .await;
    assert_eq!(status(answer), 200);
    let answer = Message::parse(answer).unwrap();
    assert_eq!(answer.properties().unwrap().correlation_id, Value::Uuid([9; 16]));
    let Body::Value(Value::Map(map)) = answer.body else { panic!() };
    assert_eq!(map.get("name"), Some(Value::String("Telemetry")));
    assert_eq!(map.get("created_at"), Some(Value::Timestamp(1_700_000_000_000)));
    assert_eq!(map.get("partition_count"), Some(Value::Int(2)));
    let Some(Value::Array(ids)) = map.get("partition_ids") else { panic!() };
    let ids: Array<'_> = ids;
    assert_eq!(ids.iter().collect::<Vec<_>>(), [Value::String("0"), Value::String("1")]);
    for (partition, begin, last, empty) in [("0", 1, 1, false), ("1", -1, -1, true)] {
        let rows = [("type", "com.microsoft:partition"), ("name", "telemetry"), ("partition", partition)];
        let answer = ask(&mut client, links, |w| {
            read_request(w, &rows).data(b"[]");
        })
        .await;
        assert_eq!(status(answer), 200);
        let Body::Value(Value::Map(map)) = Message::parse(answer).unwrap().body else { panic!() };
        assert_eq!(map.get("partition"), Some(Value::String(partition)));
        assert_eq!(map.get("begin_sequence_number"), Some(Value::Long(begin)));
        assert_eq!(map.get("last_enqueued_sequence_number"), Some(Value::Long(last)));
        assert_eq!(map.get("last_enqueued_sequence_number_epoch"), Some(Value::Long(-1)));
        assert_eq!(map.get("last_enqueued_offset"), Some(Value::String(&last.to_string())));
        assert_eq!(map.get("is_partition_empty"), Some(Value::Bool(empty)));
        assert!(matches!(map.get("last_enqueued_time_utc"), Some(Value::Timestamp(_))));
    }
    for (rows, code) in [
        (vec![("type", "com.microsoft:eventhub"), ("name", "other")], 404),
        (vec![("type", "com.microsoft:partition"), ("name", "telemetry"), ("partition", "9")], 400),
        (vec![("type", "com.microsoft:other"), ("name", "telemetry")], 400),
    ] {
        let answer = ask(&mut client, links, |w| {
            read_request(w, &rows);
        })
        .await;
        assert_eq!(status(answer), code);
    }
    client.give(0, requests, 0, true, &data("nonsense")).await;
    let (_, _, answer) = client.delivery(replies).await;
    assert_eq!(status(&answer), 501);
}

/// .NET and Java put no token at `$cbs` before they ask which partitions there are: theirs is in the request.
#[tokio::test(start_paused = true)]
async fn management_without_cbs() {
    let world = World::new().await;
    let mut client = world.client().await;
    let requests = client.sender("$management").await;
    let replies = client.receiver("$management", 100).await;
    let good = world.signed_by_text("amqps://hub.example/telemetry", "service");
    let wrong = world.signed_by_text("amqps://hub.example/telemetry", "device");
    let none = String::new();
    for (token, code) in [(&none, 401), (&wrong, 401), (&good, 200), (&none, 401)] {
        let rows =
            [("type", "com.microsoft:eventhub"), ("name", "telemetry"), ("security_token", token.as_str())];
        let answer = ask(&mut client, (requests, replies), |w| {
            read_request(w, &rows);
        })
        .await;
        assert_eq!(status(answer), code);
    }
    // A valid token for an event hub that doesn't exist is told so. It doesn't open the one that exists.
    let unknown = world.signed_by_text("amqps://hub.example/nothing", "service");
    for (name, token, code) in
        [("nothing", &unknown, 404), ("nothing", &wrong, 401), ("telemetry", &unknown, 401)]
    {
        let rows = [("type", "com.microsoft:eventhub"), ("name", name), ("security_token", token.as_str())];
        let answer = ask(&mut client, (requests, replies), |w| {
            read_request(w, &rows);
        })
        .await;
        assert_eq!(status(answer), code, "{name}");
    }
    // It counts as the login, and for nothing else.
    tokio::time::sleep(Duration::from_secs(60)).await;
    let refused = client.try_attach(0, Role::Receiver, &address(0), Wish::default()).await;
    assert_eq!(refused.unwrap_err(), "amqp:unauthorized-access");
}

/// The last number and whether there is anything, of a partition.
async fn end_of(client: &mut Client, links: (u32, u32)) -> (i64, bool) {
    let rows = [("type", "com.microsoft:partition"), ("name", "telemetry"), ("partition", "0")];
    let answer = ask(client, links, |w| {
        read_request(w, &rows);
    })
    .await;
    let Body::Value(Value::Map(map)) = Message::parse(answer).unwrap().body else { panic!() };
    let last = map.get("last_enqueued_sequence_number").unwrap().as_i64().unwrap();
    let begin = map.get("begin_sequence_number").unwrap().as_i64().unwrap();
    assert!(begin <= last + 1, "the partition begins at {begin}, and its last event is {last}");
    (last, map.get("is_partition_empty") == Some(Value::Bool(true)))
}

/// The reported last event is one that readers get, because the lag would never reach 0 after an internal event. A
/// record that was examined once isn't read again.
#[tokio::test(start_paused = true)]
async fn the_last_event_for_readers() {
    let world = World::new().await;
    let mut client = consumer(&world).await;
    let links = (client.sender("$management").await, client.receiver("$management", 100).await);
    let events = |bits: &[u64]| {
        for bits in bits {
            let event = EventRow { device: "a".into(), endpoints: *bits, ..EventRow::default() };
            let emit = Request::Change(DeviceCommand::new(Op::Emit(Emit { event })));
            assert_eq!(world.hub.answer(PartitionId(0), emit).unwrap().reply.unwrap().error, None);
        }
        let (first, events) = world.hub.devices(PartitionId(0)).outbox(100).unwrap();
        world.hub.store(PartitionId(0), events_batch(first, &events).unwrap()).unwrap();
    };
    events(&[endpoints::EVENTS]);
    let first = world.hub.records_in(PartitionId(0)).len() as i64;
    assert_eq!(end_of(&mut client, links).await, (-1, true));
    append_texts(&world, &["1", "2"]).await;
    assert_eq!(end_of(&mut client, links).await, (first + 1, false));
    for _ in 0..100 {
        events(&[endpoints::EVENTS, endpoints::EVENTS]);
    }
    assert_eq!(end_of(&mut client, links).await, (first + 1, false));
    let reads = world.hub.counts.reads.load(Ordering::SeqCst);
    assert_eq!(end_of(&mut client, links).await, (first + 1, false));
    assert_eq!(world.hub.counts.reads.load(Ordering::SeqCst), reads);
    // The output of functions lies between the hub's events.
    events(&[endpoints::EVENTS, endpoints::TELEMETRY, endpoints::EVENTS]);
    assert_eq!(end_of(&mut client, links).await, (first + 203, false));
    let wish = Wish { capabilities: &["com.microsoft:enable-receiver-runtime-metric"], ..Wish::default() };
    let handle = client.try_attach(0, Role::Receiver, &address(0), wish).await.unwrap();
    client.credit(0, handle, 0, 10).await;
    for number in [first, first + 1, first + 203] {
        let (_, _, payload) = client.delivery(handle).await;
        let event = Message::parse(&payload).unwrap();
        assert_eq!(event.message_annotations.get("x-opt-sequence-number"), Some(Value::Long(number)));
        let last = event.delivery_annotations.get("last_enqueued_sequence_number");
        assert_eq!(last, Some(Value::Long(first + 203)));
    }
}

/// A node that has never seen the event reports it too.
#[tokio::test(start_paused = true)]
async fn the_last_event_stays_when_retention_deletes_it_and_later_hub_events() {
    let world = World::new().await;
    append_texts(&world, &["1"]).await;
    let end = || world.hub.streams(PartitionId(0)).head().unwrap().next.0;
    let last = end() - 1;
    for _ in 0..2 {
        let emit =
            Request::Change(DeviceCommand::new(Op::Emit(sample(AlarmChange::Raised, "a").into_emit())));
        world.hub.answer(PartitionId(0), emit).unwrap();
        let (first, events) = world.hub.devices(PartitionId(0)).outbox(100).unwrap();
        world.hub.store(PartitionId(0), events_batch(first, &events).unwrap()).unwrap();
    }
    before_trim(world.hub.node(1).as_ref(), PartitionId(0), Offset(0)..Offset(end() - 1)).await;
    world.hub.trim(0, end() - 1);
    let mut client = consumer(&world).await;
    let links = (client.sender("$management").await, client.receiver("$management", 100).await);
    assert_eq!(end_of(&mut client, links).await, (last as i64, true));
}

/// A checkpoint from before a hub was rebuilt lies beyond its end. That is reported promptly, and not retried.
#[tokio::test(start_paused = true)]
async fn a_start_behind_the_end() {
    let world = World::new().await;
    append_texts(&world, &["0"]).await;
    let mut client = consumer(&world).await;
    let filter = filter("amqp.annotation.x-opt-offset > '7'", true);
    let wish = Wish { filter: &filter, ..Wish::default() };
    let begun = tokio::time::Instant::now();
    let refused = client.try_attach(0, Role::Receiver, &address(0), wish).await;
    assert_eq!(refused.unwrap_err(), "com.microsoft:argument-error");
    assert!(begun.elapsed() < Duration::from_secs(3));
    reader(&mut client, "amqp.annotation.x-opt-offset > '0'", 1).await;
}

/// Hubs, groups and partitions that don't exist.
#[tokio::test(start_paused = true)]
async fn unknown_nodes() {
    let world = World::new().await;
    let mut client = world.service().await;
    for (address, condition) in [
        ("other/ConsumerGroups/g/Partitions/0", "amqp:not-found"),
        ("telemetry/ConsumerGroups/g/Partitions/2", "com.microsoft:argument-out-of-range"),
        ("telemetry", "amqp:not-found"),
    ] {
        let refused = client.try_attach(0, Role::Receiver, address, Wish::default()).await;
        assert_eq!(refused.unwrap_err(), condition, "{address}");
    }
    // The hub's host name and the old name of the endpoint are its names, too.
    for address in ["HUB/consumergroups/g/partitions/0", "messages/events/ConsumerGroups/g/Partitions/1"] {
        client.attach(Role::Receiver, address).await;
    }
}
