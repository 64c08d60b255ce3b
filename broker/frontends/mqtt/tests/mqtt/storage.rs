//! The limits for retained messages and a changing topic rule, as publishers see them.

use std::time::Duration;

use fleetline_mqtt::{Connect, Publish, QoS, Version, encode, reason};

use crate::integration::broker_clients::world_with_topics;
use crate::integration::client::{Client, id};
use crate::integration::world::World;

async fn connect_accepted(world: &World, version: Version, client_id: &str) -> Client {
    let mut client = world.open();
    let username = Some("plant");
    let password = Some(&b"secret"[..]);
    client.connect(&Connect { username, password, ..Connect::new(version, client_id) }).await;
    assert!(client.next().await.starts_with("connack 0x00"));
    client
}

async fn retain(client: &mut Client, qos: QoS, payload: &[u8]) {
    let publish = Publish {
        topic: "site/1/a",
        qos,
        retain: true,
        packet_id: Some(id(1)),
        payload,
        ..Publish::default()
    };
    let mut bytes = Vec::new();
    encode::publish(&mut bytes, client.version, &publish).unwrap();
    client.send(&bytes).await;
}

#[tokio::test(start_paused = true)]
async fn mqtt_5_reports_that_a_message_has_no_room() {
    let (world, _) = world_with_topics().await;
    world.hub.put("mqtt", r#"{"maxRetainedBytes":1000}"#);
    let mut pump = connect_accepted(&world, Version::V5, "pump").await;
    let mut reader = connect_accepted(&world, Version::V5, "reader").await;
    reader.subscribe(1, &[("site/1/#", QoS::AtLeastOnce)]).await;
    retain(&mut pump, QoS::ExactlyOnce, &[b'x'; 1000]).await;
    let refusal = pump.next().await;
    assert!(
        refusal.starts_with("PubRec") && refusal.contains(&reason::QUOTA_EXCEEDED.to_string()),
        "{refusal}"
    );
    retain(&mut pump, QoS::AtLeastOnce, b"small").await;
    assert_eq!(reader.next().await, "publish 1 site/1/a small", "the refused message isn't delivered");
    retain(&mut pump, QoS::AtLeastOnce, &[b'x'; 1000]).await;
    assert!(reader.next().await.starts_with("publish 2 site/1/a xxx"), "a replacement may exceed the limit");
}

#[tokio::test(start_paused = true)]
async fn a_publisher_waits_while_its_rule_changes() {
    let (world, _) = world_with_topics().await;
    let mut pump = connect_accepted(&world, Version::V311, "pump").await;
    world.hub.put("topic-placement", r#"{"change":{"prefix":"site/1","levels":3}}"#);
    tokio::time::sleep(Duration::from_secs(1)).await;
    pump.publish("site/1/a", b"x", 1).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(world.hub.records_in(fleetline_types::PartitionId::of_topics(0)).is_empty());
    world.hub.put("topic-placement", r#"{"rules":{"site/1":3}}"#);
    assert_eq!(pump.next().await, "puback 1");
}
