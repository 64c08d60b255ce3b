//! Senders to the stream.

use fleetline_amqp::message::{FORMAT_BATCH, Message, MessageWriter};
use fleetline_amqp::performative::Role;
use fleetline_amqp::value::Value;
use fleetline_amqp_front::AmqpLimits;
use fleetline_hub::devices::ingest::IngestOptions;
use fleetline_types::partition_of_key;

use crate::integration::client::{Client, Wish, data, message};
use crate::integration::world::World;

pub fn keyed(key: &str, body: &str) -> Vec<u8> {
    message(|w| {
        w.message_annotations(|w| {
            w.symbol("x-opt-partition-key");
            w.string(key);
        })
        .data(body.as_bytes());
    })
}

pub fn batch(key: Option<&str>, messages: &[Vec<u8>]) -> Vec<u8> {
    message(|w: &mut MessageWriter<'_>| {
        if let Some(key) = key {
            w.message_annotations(|w| {
                w.symbol("x-opt-partition-key");
                w.string(key);
            });
        }
        for message in messages {
            w.data(message);
        }
    })
}

/// Which partition holds a body.
async fn partition_with(world: &World, wanted: &str) -> usize {
    let mut client: Client = world.service().await;
    for partition in 0..2 {
        let address = format!("telemetry/ConsumerGroups/g/Partitions/{partition}");
        let handle = client.attach(Role::Receiver, &address).await;
        client.flow(0, handle, 0, 100, true).await;
        loop {
            let found = client
                .find(|seen| match &seen.performative {
                    fleetline_amqp::performative::Performative::Transfer(transfer)
                        if transfer.handle == handle =>
                    {
                        Some(Some(crate::integration::client::body(&seen.payload)))
                    }
                    fleetline_amqp::performative::Performative::Flow(flow) if flow.handle == Some(handle) => {
                        Some(None)
                    }
                    _ => None,
                })
                .await;
            match found {
                Some(body) if body == wanted => return partition,
                Some(_) => {}
                None => break,
            }
        }
    }
    panic!("{wanted} is nowhere")
}

/// By key, by partition, by turn; single messages and batches; accepted when stored.
#[tokio::test(start_paused = true)]
async fn sending() {
    let world = World::new().await;
    let mut client = world.service().await;
    let sender = client.sender("amqps://hub.example/telemetry").await;
    let first = client.sender("telemetry/Partitions/1").await;
    for key in ["k1", "k2", "k3", "k4"] {
        assert_eq!(client.deliver(sender, &keyed(key, key)).await, "accepted");
        assert_eq!(partition_with(&world, key).await, partition_of_key(key.as_bytes(), 2).0 as usize);
    }
    assert_eq!(client.deliver(first, &data("there")).await, "accepted");
    assert_eq!(partition_with(&world, "there").await, 1);
    let id =
        client.give(0, sender, FORMAT_BATCH, false, &batch(Some("k1"), &[data("x"), keyed("k1", "y")])).await;
    assert_eq!(client.outcome(id).await, "accepted");
    let bodies = world.bodies();
    let at = bodies.iter().position(|body| body == "x").unwrap();
    assert_eq!(bodies[at + 1], "y");
    assert_eq!(world.hub.records()[at].device.as_ref(), b"k1");
    // All that waits behind an append goes together, in order.
    world.hub.appends.held.send_replace(true);
    let mut ids = Vec::new();
    for at in 0..20 {
        ids.push(client.give(0, first, 0, false, &data(&format!("n{at}"))).await);
    }
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    world.hub.appends.held.send_replace(false);
    for id in ids {
        assert_eq!(client.outcome(id).await, "accepted");
    }
    let found: Vec<String> = world.bodies().into_iter().filter(|body| body.starts_with('n')).collect();
    assert_eq!(found, (0..20).map(|at| format!("n{at}")).collect::<Vec<_>>());
}

/// Events that wait for a partition have a limit in bytes: nothing is read beyond, and nothing is lost.
#[tokio::test(start_paused = true)]
async fn waiting_bytes() {
    let limits = AmqpLimits { waiting_bytes_max: 20_000, ..AmqpLimits::default() };
    let world = World::with(limits, IngestOptions::default(), |_| {}).await;
    let mut client = world.service().await;
    let sender = client.sender("telemetry/Partitions/1").await;
    world.hub.appends.held.send_replace(true);
    let payload = data(&"x".repeat(20_000));
    {
        // More than the pipe and the limit hold, and within the credit.
        let sending = async {
            for _ in 0..40 {
                client.give(0, sender, 0, false, &payload).await;
            }
        };
        tokio::pin!(sending);
        let wait = std::time::Duration::from_secs(1000);
        assert!(tokio::time::timeout(wait, &mut sending).await.is_err());
        world.hub.appends.held.send_replace(false);
        sending.await;
    }
    for _ in 0..40 {
        assert_eq!(client.deliver(sender, &payload).await, "accepted");
    }
    assert_eq!(world.bodies().len(), 80);
}

/// The number of service links is limited, whatever their purpose. A link that ends makes room.
#[tokio::test(start_paused = true)]
async fn number_of_links() {
    // Fewer than there are partitions count for nothing.
    let limits = AmqpLimits { services_max: 1, readers_max: 1, ..AmqpLimits::default() };
    let world = World::with(limits, IngestOptions::default(), |_| {}).await;
    let mut client = world.service().await;
    let events = client.sender("telemetry").await;
    client.sender("/messages/devicebound").await;
    for address in ["telemetry", "/messages/devicebound"] {
        let refused = client.try_attach(0, Role::Sender, address, Wish::default()).await;
        assert_eq!(refused.unwrap_err(), "amqp:resource-limit-exceeded");
    }
    client.detach(events).await;
    client.sender("telemetry").await;
    for partition in 0..2 {
        client.attach(Role::Receiver, &format!("telemetry/ConsumerGroups/g/Partitions/{partition}")).await;
    }
    let third =
        client.try_attach(0, Role::Receiver, "telemetry/ConsumerGroups/h/Partitions/0", Wish::default());
    assert_eq!(third.await.unwrap_err(), "amqp:resource-limit-exceeded");
}

/// Java's buffered producer chooses the partition from the key itself, and sends both: the partition counts, and each
/// event keeps its key.
#[tokio::test(start_paused = true)]
async fn a_key_beside_a_partition() {
    let world = World::new().await;
    let mut client = world.service().await;
    let sender = client.sender("telemetry/Partitions/1").await;
    let mixed = batch(None, &[keyed("a", "1"), keyed("b", "2"), data("3")]);
    let id = client.give(0, sender, FORMAT_BATCH, false, &mixed).await;
    assert_eq!(client.outcome(id).await, "accepted");
    assert_eq!(partition_with(&world, "2").await, 1);
    let keys: Vec<_> = world.hub.records().iter().map(|record| record.device.clone()).collect();
    assert_eq!(keys, ["a", "b", ""]);
}

/// Refused messages don't end the link.
#[tokio::test(start_paused = true)]
async fn refused() {
    let world = World::new().await;
    let mut client = world.service().await;
    let sender = client.sender("telemetry").await;
    let mixed = batch(None, &[keyed("a", ""), keyed("b", "")]);
    for (handle, format, payload, condition) in [
        (sender, FORMAT_BATCH, mixed, "com.microsoft:argument-error"),
        (sender, FORMAT_BATCH, Vec::new(), "amqp:decode-error"),
        (sender, 0, keyed(&"k".repeat(200), ""), "com.microsoft:argument-out-of-range"),
        (sender, 0, vec![0x40], "amqp:decode-error"),
    ] {
        let id = client.give(0, handle, format, false, &payload).await;
        assert_eq!(client.outcome(id).await, condition);
    }
    assert_eq!(client.deliver(sender, &data("fine")).await, "accepted");
    for (address, condition) in [
        ("other", "amqp:not-found"),
        ("telemetry/Partitions/7", "com.microsoft:argument-out-of-range"),
        ("telemetry/Partitions/XYZ", "com.microsoft:argument-out-of-range"),
        ("telemetry/Partitions/-1", "com.microsoft:argument-out-of-range"),
    ] {
        let refused = client.try_attach(0, Role::Sender, address, Wish::default()).await;
        assert_eq!(refused.unwrap_err(), condition);
    }
}

/// The setting applies to links that are already open. The partitions are those of .NET's buffered producer.
#[tokio::test(start_paused = true)]
async fn keys_hashed_like_azure() {
    let world = World::new().await;
    let mut client = world.service().await;
    let sender = client.sender("telemetry").await;
    world.hub.put("event-hubs", r#"{"partitionKeyHash":"azure"}"#);
    for (number, partition) in [(0, 0), (3, 0), (9, 0), (12, 0), (1, 1), (6, 1), (2, 1), (4, 1)] {
        let key = format!("machine-{number}");
        assert_eq!(client.deliver(sender, &keyed(&key, &key)).await, "accepted");
        let records = world.hub.records_in(fleetline_types::PartitionId(partition));
        assert_eq!(records.last().unwrap().body, key);
    }
}

/// Every message within the size that the attach announces is stored, and consumers get it whole.
#[tokio::test(start_paused = true)]
async fn everything_within_the_announced_size() {
    let world = World::new().await;
    let mut client = world.service().await;
    let sender = client.sender("telemetry/Partitions/1").await;
    let reader = client.receiver("telemetry/ConsumerGroups/g/Partitions/1", 3).await;
    assert_eq!(client.deliver(sender, &keyed(&"😀".repeat(128), "")).await, "accepted");
    client.delivery(reader).await;

    let long = "s".repeat(100_000);
    // An array of 256 times `false` takes ten bytes, and 1.5 kB as a text.
    let flags = [0xf0, 0, 0, 0, 5, 0, 0, 1, 0, 0x42];
    for (value, count) in [(Value::String(&long), 1), (Value::read_all(&flags).unwrap(), 5000)] {
        let event = message(|w| {
            w.application_properties(|w| {
                w.string("value");
                w.value(&value);
            })
            .data(b"x");
        });
        let id = client.give(0, sender, FORMAT_BATCH, false, &batch(None, &vec![event; count])).await;
        assert_eq!(client.outcome(id).await, "accepted");
        let (_, _, read) = client.delivery(reader).await;
        assert_eq!(Message::parse(&read).unwrap().application_properties.get("value"), Some(value));
    }
}
