//! Standard MQTT clients that return: after a DISCONNECT, with a backlog, and after a temporary failure.

use std::time::Duration;

use fleetline_hub::devices::connections::Link;
use fleetline_hub::devices::hub::LeaseState;
use fleetline_mqtt::{Connect, QoS, Version, Will};
use fleetline_topics_service::Topics;
use fleetline_types::PartitionId;
use tokio::time::{Instant, sleep};

use crate::integration::broker_clients::{burst, connect_accepted, payloads, publish, send_connect, world};
use crate::integration::client::{Client, publish_with, settle};
use crate::integration::world::World;

const DISCONNECT: [u8; 2] = [0xe0, 0];

fn will(topic: &str, retain: bool) -> Option<Will<'_>> {
    Some(Will { topic, payload: b"offline", qos: QoS::AtLeastOnce, retain, ..Will::default() })
}

async fn retain(client: &mut Client, topic: &str, payload: &str) {
    client
        .send(&publish_with(client.version, topic, payload.as_bytes(), 1, |publish| publish.retain = true))
        .await;
    assert_eq!(client.next().await, "puback 1");
}

/// The new connection arrives while the old connection still has many reads of input before its DISCONNECT.
#[tokio::test(start_paused = true)]
async fn a_client_that_reconnects_after_each_disconnect_is_not_delayed_and_leaves_no_will() {
    let world = world().await;
    let mut reader = connect_accepted(&world, "reader", Some("site/1/a")).await;
    let long = publish_with(Version::V311, "site/2/a", &[0; 10_000], 0, |_| {});
    let input =
        [burst("site/2/a", &[QoS::ExactlyOnce, QoS::AtLeastOnce], false), long.repeat(20), DISCONNECT.into()];
    let began = Instant::now();
    let mut old = Vec::new();
    for _ in 0..12 {
        let mut script = send_connect(&world, "script", will("site/1/a", false)).await;
        settle().await;
        world.hub.appends.held.send_replace(false);
        assert!(script.next().await.starts_with("connack 0x00"));
        world.hub.appends.held.send_replace(true);
        script.send(&input.concat()).await;
        old.push(script);
    }
    world.hub.appends.held.send_replace(false);
    assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
    publish(&world, &["site/1/a"]).await;
    assert_eq!(payloads(&mut reader, 1).await, ["x"]);
}

#[tokio::test(start_paused = true)]
async fn a_repeated_subscription_gets_the_retained_value_after_its_backlog() {
    let world = world().await;
    drop(connect_accepted(&world, "panel", Some("site/1/#")).await);
    let mut house = connect_accepted(&world, "house", None).await;
    retain(&mut house, "site/1/lock", "open").await;
    retain(&mut house, "site/1/lock", "closed").await;
    publish(&world, &["site/1/meter"]).await;
    let mut panel = send_connect(&world, "panel", None).await;
    panel.send_subscribe(1, &[("site/1/#", QoS::AtLeastOnce)]).await;
    assert_eq!(panel.take(2).await, ["connack 0x00 present=true", "suback 1 [01]"]);
    assert_eq!(payloads(&mut panel, 4).await, ["open", "closed", "x", "closed"]);
}

async fn connect_v5(world: &World) -> Client {
    let mut connect = Connect::new(Version::V5, "pump");
    (connect.username, connect.password) = (Some("plant"), Some(&b"secret"[..]));
    let mut client = world.open();
    client.connect(&connect).await;
    client
}

/// MQTT.js and libmosquitto would give up after a CONNACK or a DISCONNECT, and no client repeats a refused subscription.
#[tokio::test(start_paused = true)]
async fn a_temporary_failure_only_closes_the_connection() {
    let world = world().await;
    let mut stopped = connect_v5(&world).await;
    stopped.next().await;
    world.connections.set_all(Link::SHUTDOWN);
    assert_eq!(stopped.next().await, "end");

    let mut subscriber = connect_v5(&world).await;
    assert!(subscriber.next().await.starts_with("connack 0x00"));
    world.hub.lead(PartitionId::of_topics(0), None);
    assert_eq!(subscriber.subscribe(1, &[("site/1/a", QoS::AtLeastOnce)]).await, "end");
    assert_eq!(connect_v5(&world).await.next().await, "end");
}

/// Both connections belong to a node that has failed. Only the first device returns.
#[tokio::test(start_paused = true)]
async fn the_will_of_a_failed_node_spares_a_device_that_has_returned_under_another_client_id() {
    let (mut world, topics) = crate::integration::broker_clients::world_with_topics().await;
    let online = async |world: &World, client: &str, topic: &str| {
        let mut device = send_connect(world, client, will(topic, true)).await;
        device.next().await;
        retain(&mut device, topic, "online").await;
        device
    };
    let _lost = [online(&world, "a1", "site/1/a").await, online(&world, "b1", "site/1/b").await];
    topics.stop();
    world.restart(false).await;
    let topics = Topics::new(world.hub.node(1), world.connections.clone(), Default::default());
    tokio::spawn(topics.clone().run());
    world.context.serve_topics(topics);
    let _returned = online(&world, "a2", "site/1/a").await;
    sleep(Duration::from_secs(30)).await;
    let mut reader = connect_accepted(&world, "reader", Some("site/1/+")).await;
    assert_eq!(payloads(&mut reader, 2).await, ["online", "offline"]);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_may_have_missed_the_first_client_does_not_call_its_password_wrong() {
    let world = World::new().await;
    world.context.serve_topics(Topics::new(world.hub.node(1), world.connections.clone(), Default::default()));
    assert_eq!(connect_v5(&world).await.next().await, "connack 0x86 present=false");
    world.node.set_lease(LeaseState::Lost);
    assert_eq!(connect_v5(&world).await.next().await, "end");
}

#[tokio::test(start_paused = true)]
async fn a_disconnect_that_is_read_just_after_the_new_connect_cancels_the_will() {
    let world = world().await;
    let mut reader = connect_accepted(&world, "reader", Some("site/1/a")).await;
    let mut old = send_connect(&world, "script", will("site/1/a", false)).await;
    old.next().await;
    let mut new = send_connect(&world, "script", None).await;
    settle().await;
    old.send_some(&DISCONNECT).await;
    new.next().await;
    publish(&world, &["site/1/a"]).await;
    assert_eq!(payloads(&mut reader, 1).await, ["x"]);
}
