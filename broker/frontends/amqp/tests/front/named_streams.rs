//! Named streams as event hubs.

use fleetline_amqp::message::{Body, Message};
use fleetline_amqp::performative::Role;
use fleetline_amqp::value::Value;
use fleetline_hub::named_streams::{self, NamedStream, StreamRetention};
use serde_json::json;

use crate::integration::client::{Client, Wish, data, message};
use crate::integration::consumers::{append_texts, ask, bodies, read_request, status};
use crate::integration::senders::keyed;
use crate::integration::world::{POLICY_KEY, World};

/// A stream with four partitions. The device stream has two.
async fn create(world: &World, name: &str) -> NamedStream {
    named_streams::create(world.hub.node(1).as_ref(), name, 4, StreamRetention::default()).await.unwrap()
}

async fn refusal(client: &mut Client, role: Role, address: &str) -> String {
    client.try_attach(0, role, address, Wish::default()).await.unwrap_err()
}

/// The status of a management request, and the value of one field of the answer.
async fn describe(client: &mut Client, rows: &[(&str, &str)], field: &str) -> (i64, Option<i64>) {
    let links = (client.sender("$management").await, client.receiver("$management", 1).await);
    let answer = ask(client, links, |w| {
        read_request(w, rows);
    })
    .await;
    client.detach(links.0).await;
    client.detach(links.1).await;
    let value = match Message::parse(answer).unwrap().body {
        Body::Value(Value::Map(map)) => map.get(field).and_then(|value| value.as_i64()),
        _ => None,
    };
    (status(answer), value)
}

async fn partition_count(client: &mut Client, name: &str) -> (i64, Option<i64>) {
    describe(client, &[("type", "com.microsoft:eventhub"), ("name", name)], "partition_count").await
}

#[tokio::test(start_paused = true)]
async fn a_stream_has_its_own_partitions() {
    let world = World::new().await;
    let stream = create(&world, "Alarms").await;
    append_texts(&world, &["telemetry"]).await;
    let mut client = world.client_of(&[world.signed_by_text("sb://hub.example/alarms", "service")]).await;
    let sender = client.sender("alarms").await;
    let direct = client.sender("ALARMS/Partitions/3").await;
    // The buffered producers of Azure's SDKs choose these partitions.
    for key in ["machine-0", "machine-2"] {
        assert_eq!(client.deliver(sender, &keyed(key, key)).await, "accepted");
    }
    assert_eq!(client.deliver(direct, &data("direct")).await, "accepted");
    let first = client.receiver("alarms/ConsumerGroups/$Default/Partitions/0", 10).await;
    assert_eq!(bodies(&mut client, first, 1).await, ["machine-0"]);
    let last = client.receiver("alarms/ConsumerGroups/$Default/Partitions/3", 10).await;
    assert_eq!(bodies(&mut client, last, 2).await, ["machine-2", "direct"]);
    assert_eq!(world.hub.records_in(stream.partition(3).unwrap()).len(), 2);

    assert_eq!(partition_count(&mut client, "alarms").await, (200, Some(4)));
    let rows = [("type", "com.microsoft:partition"), ("name", "alarms"), ("partition", "3")];
    assert_eq!(describe(&mut client, &rows, "last_enqueued_sequence_number").await, (200, Some(1)));
    let beyond = refusal(&mut client, Role::Sender, "alarms/Partitions/4").await;
    assert_eq!(beyond, "com.microsoft:argument-out-of-range");

    named_streams::delete(world.hub.node(1).as_ref(), "alarms").await.unwrap();
    assert_eq!(client.deliver(direct, &data("late")).await, "amqp:not-found");
    assert_eq!(refusal(&mut client, Role::Sender, "alarms").await, "amqp:not-found");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_behind_finds_a_new_stream() {
    let world = World::new().await;
    let mut client = world.service().await;
    world.node.fall_behind();
    create(&world, "alarms").await;
    assert_eq!(partition_count(&mut client, "alarms").await, (200, Some(4)));

    world.node.fall_behind();
    create(&world, "orders").await;
    let token = world.signed_by_text("sb://hub.example/orders", "service");
    assert_eq!(client.put_token_for("sb://hub.example/orders/Partitions/0", &token).await, 202);
    let sender = client.sender("orders/Partitions/0").await;
    assert_eq!(client.deliver(sender, &data("first")).await, "accepted");
}

#[tokio::test(start_paused = true)]
async fn only_named_streams_keep_properties_with_the_names_of_stamps() {
    const NAME: &str = "iothub-connection-device-id";
    let world = World::new().await;
    create(&world, "alarms").await;
    let mut client = world.service().await;
    for (entity, expected) in [("alarms", Some(Value::String("pump"))), ("telemetry", None)] {
        let sender = client.sender(&format!("{entity}/Partitions/1")).await;
        let reader = client.receiver(&format!("{entity}/ConsumerGroups/g/Partitions/1"), 10).await;
        // An event with a typed property is stored in its original form too.
        for other in [Value::String("text"), Value::Int(7)] {
            let event = message(|w| {
                w.application_properties(|w| {
                    w.string(NAME);
                    w.string("pump");
                    w.string("other");
                    w.value(&other);
                })
                .data(b"x");
            });
            assert_eq!(client.deliver(sender, &event).await, "accepted");
            let (_, _, read) = client.delivery(reader).await;
            let read = Message::parse(&read).unwrap();
            assert_eq!(read.application_properties.get(NAME), expected, "{entity}");
            assert_eq!(read.message_annotations.get(NAME), None, "{entity}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_policy_for_one_stream_opens_nothing_else() {
    const DENIED: &str = "amqp:unauthorized-access";
    let world = World::new().await;
    create(&world, "alarms").await;
    create(&world, "orders").await;
    let restrict = |stream: &str| {
        let app = json!({
            "rights": ["serviceConnect"], "primaryKey": POLICY_KEY, "secondaryKey": POLICY_KEY, "streams": [stream],
        });
        world.hub.put("policies", json!({ "app": app }).to_string());
    };
    tokio::spawn(fleetline_hub::devices::revocation::follow(world.hub.node(1), world.connections.clone()));
    restrict("alarms");
    let mut client = world.client_of(&[world.signed_by_text("sb://hub.example", "app")]).await;
    let sender = client.sender("alarms").await;
    assert_eq!(partition_count(&mut client, "alarms").await.0, 200);
    for other in ["orders", "telemetry"] {
        assert_eq!(refusal(&mut client, Role::Sender, other).await, DENIED);
        let partition = format!("{other}/ConsumerGroups/g/Partitions/0");
        assert_eq!(refusal(&mut client, Role::Receiver, &partition).await, DENIED);
        assert_eq!(partition_count(&mut client, other).await.0, 401);
    }
    assert_eq!(refusal(&mut client, Role::Sender, "/messages/devicebound").await, DENIED);
    restrict("orders");
    assert_eq!(client.detached(sender).await, DENIED);
}

#[tokio::test(start_paused = true)]
async fn the_routed_built_in_endpoint_is_the_stream_events() {
    let world = World::new().await;
    append_texts(&world, &["telemetry"]).await;
    create(&world, "events").await;
    world.hub.put("routing", r#"{"builtIn":"routed"}"#);
    let mut client = world.service().await;
    let sender = client.sender("events/Partitions/0").await;
    assert_eq!(client.deliver(sender, &data("routed")).await, "accepted");
    for name in ["telemetry", "messages/events"] {
        let reader = client.receiver(&format!("{name}/ConsumerGroups/g/Partitions/0"), 10).await;
        assert_eq!(bodies(&mut client, reader, 1).await, ["routed"]);
    }
    assert_eq!(partition_count(&mut client, "telemetry").await, (200, Some(4)));
}
