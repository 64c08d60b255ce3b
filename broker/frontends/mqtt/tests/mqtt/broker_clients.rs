//! Standard MQTT clients: the messages in flight when a connection ends or begins.

use std::time::Duration;

use fleetline_hub::memory::Fate;
use fleetline_mqtt::{Connect, Publish, QoS, Version, Will, encode};
use fleetline_topics::message::LONG_TOPIC_BYTES_MAX;
use fleetline_topics::partitioning::PARTITIONS_SETTING;
use fleetline_topics_service::clients::ClientRow;
use fleetline_topics_service::{Topics, TopicsOptions};
use fleetline_types::PartitionId;

use crate::integration::client::{Client, id, settle};
use crate::integration::world::World;

/// A hub with one login, which may publish anything and subscribe to `site/1/#`.
pub async fn world() -> World {
    world_with_topics().await.0
}

pub async fn world_with_topics() -> (World, std::sync::Arc<Topics>) {
    let world = World::new().await;
    world.hub.put(PARTITIONS_SETTING, "1");
    let topics = Topics::new(world.hub.node(1), world.connections.clone(), TopicsOptions::default());
    let clients = &topics.opened().unwrap().clients;
    let publish = vec!["#".to_owned()];
    let subscribe = vec!["site/1/#".to_owned()];
    let row = ClientRow { password: clients.hash(b"secret"), publish, subscribe, ..ClientRow::default() };
    clients.put("plant", Some(&row)).await.unwrap();
    world.context.serve_topics(topics.clone());
    (world, topics)
}

/// Sends a CONNECT for a persistent session.
pub async fn send_connect(world: &World, client_id: &str, will: Option<Will<'_>>) -> Client {
    let mut client = world.open();
    let username = Some("plant");
    let password = Some(&b"secret"[..]);
    let connect =
        Connect { username, password, will, clean_start: false, ..Connect::new(Version::V311, client_id) };
    client.connect(&connect).await;
    client
}

pub async fn connect_accepted(world: &World, client_id: &str, filter: Option<&str>) -> Client {
    let mut client = send_connect(world, client_id, None).await;
    assert!(client.next().await.starts_with("connack 0x00"));
    if let Some(filter) = filter {
        assert_eq!(client.subscribe(1, &[(filter, QoS::AtLeastOnce)]).await, "suback 1 [01]");
    }
    client
}

pub async fn publish(world: &World, topics: &[&str]) {
    let mut client = connect_accepted(world, "publisher", None).await;
    for topic in topics {
        client.publish(topic, b"x", 1).await;
        assert_eq!(client.next().await, "puback 1");
    }
}

/// [MQTT-4.4.0-1], whether or not the node has noticed that the previous connection has ended.
#[tokio::test(start_paused = true)]
async fn an_unacknowledged_message_is_resent_with_its_packet_id() {
    for is_noticed in [true, false] {
        let world = world().await;
        let mut first = connect_accepted(&world, "reader", Some("site/1/+")).await;
        publish(&world, &["site/1/a", "site/1/b", "site/1/c"]).await;
        first.take(3).await;
        first.puback(1).await;
        first.puback(3).await;
        let _stands = (!is_noticed).then_some(first);
        settle().await;
        let mut second = connect_accepted(&world, "reader", None).await;
        publish(&world, &["site/1/d"]).await;
        assert_eq!(second.take(2).await, ["publish 2 site/1/b x again", "publish 1 site/1/d x"]);
    }
}

/// [MQTT-3.10.4-3], whether or not another subscription reads that partition.
#[tokio::test(start_paused = true)]
async fn a_delivery_outlives_its_subscription() {
    for other in [None, Some("site/1/b")] {
        let world = world().await;
        let mut first = connect_accepted(&world, "reader", other).await;
        first.subscribe(2, &[("site/1/a", QoS::AtLeastOnce)]).await;
        publish(&world, &["site/1/a"]).await;
        assert_eq!(first.next().await, "publish 1 site/1/a x");
        first.unsubscribe(3, &["site/1/a"]).await;
        drop(first);
        assert_eq!(connect_accepted(&world, "reader", None).await.next().await, "publish 1 site/1/a x again");
    }
}

/// Permissions apply both to live messages and to messages that are read from the log.
#[tokio::test(start_paused = true)]
async fn a_wide_filter_delivers_only_permitted_topics() {
    let world = world().await;
    let mut there = connect_accepted(&world, "there", Some("#")).await;
    drop(connect_accepted(&world, "away", Some("+/+/a")).await);
    let refused = ["site/2/#", "$SYS/#", "$share/all/#"].map(|filter| (filter, QoS::AtLeastOnce));
    assert_eq!(there.subscribe(2, &refused).await, "suback 2 [80, 80, 80]");
    publish(&world, &["site/2/a", "site/1/a"]).await;
    assert_eq!(there.next().await, "publish 1 site/1/a x");
    assert_eq!(connect_accepted(&world, "away", None).await.next().await, "publish 1 site/1/a x");
}

#[tokio::test(start_paused = true)]
async fn a_will_follows_the_messages_of_its_connection() {
    let world = world().await;
    let mut reader = connect_accepted(&world, "reader", Some("site/1/a")).await;
    let will = Will { topic: "site/1/a", payload: b"offline", qos: QoS::AtLeastOnce, ..Will::default() };
    let mut pump = send_connect(&world, "pump", Some(will)).await;
    pump.next().await;
    let held = world.hub.appends.hold(Fate::done());
    pump.publish("site/1/a", b"online", 1).await;
    drop(pump);
    settle().await;
    drop(held);
    assert_eq!(reader.take(2).await, ["publish 1 site/1/a online", "publish 2 site/1/a offline"]);
}

/// One PUBLISH for each of these QoS levels. The payloads count from 0.
pub fn burst(topic: &str, levels: &[QoS], retain: bool) -> Vec<u8> {
    let mut packets = Vec::new();
    for (number, qos) in (0..).zip(levels.iter().copied()) {
        let payload = format!("{number}");
        let packet_id = (qos != QoS::AtMostOnce).then(|| id(number + 1));
        let publish =
            Publish { topic, payload: payload.as_bytes(), qos, retain, packet_id, ..Publish::default() };
        encode::publish(&mut packets, Version::V311, &publish).unwrap();
    }
    packets
}

pub async fn payloads(reader: &mut Client, count: usize) -> Vec<String> {
    reader.take(count).await.iter().map(|line| line.rsplit(' ').next().unwrap().to_owned()).collect()
}

/// P23 and P24 for every sequence of three QoS levels, whichever path into the log is slower.
#[tokio::test(start_paused = true)]
async fn order_holds_across_qos() {
    let all = [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce];
    let world = world().await;
    for case in 0..27 * 4 {
        let levels = [all[case % 3], all[case / 3 % 3], all[case / 9 % 3]];
        let retain = case / 27 % 2 == 0;
        let is_ingest_slow = case / 54 == 0;
        let topic = format!("site/1/{case}");
        let mut reader = connect_accepted(&world, &format!("reader{case}"), Some(&topic)).await;
        let mut publisher = connect_accepted(&world, &format!("publisher{case}"), None).await;
        let slow = if is_ingest_slow { &world.hub.appends } else { &world.hub.asks };
        slow.held.send_replace(true);
        publisher.send(&burst(&topic, &levels, retain)).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        slow.held.send_replace(false);
        assert_eq!(payloads(&mut reader, 3).await, ["0", "1", "2"], "{levels:?} in case {case}");
        if retain {
            let mut late = connect_accepted(&world, &format!("late{case}"), Some(&topic)).await;
            assert_eq!(payloads(&mut late, 1).await, ["2"], "{levels:?} in case {case}");
        }
    }
}

/// A message that waits for an earlier message doesn't block deliveries to its client.
#[tokio::test(start_paused = true)]
async fn a_waiting_publisher_still_receives() {
    let world = world().await;
    let mut both = connect_accepted(&world, "both", Some("site/1/b")).await;
    let _held = world.hub.asks.hold(Fate::done());
    both.send(&burst("site/1/a", &[QoS::ExactlyOnce, QoS::AtLeastOnce], false)).await;
    settle().await;
    publish(&world, &["site/1/b"]).await;
    assert_eq!(both.next().await, "publish 1 site/1/b x");
}

/// The certificate of a birth takes the other path, and is published once although the birth waits for it.
#[tokio::test(start_paused = true)]
async fn a_sparkplug_birth_with_qos_2() {
    let world = world().await;
    let mut edge = connect_accepted(&world, "edge", None).await;
    edge.send(&burst("spBv1.0/plant/NBIRTH/edge", &[QoS::ExactlyOnce; 2], false)).await;
    edge.take(2).await;
    let records = world.hub.records_in(PartitionId::of_topics(0));
    let are_certificates: Vec<bool> = records.iter().map(|record| record.device.starts_with(b"$")).collect();
    assert_eq!(are_certificates, [true, false, true, false]);
}

#[tokio::test(start_paused = true)]
async fn a_will_follows_messages_of_qos_2() {
    let world = world().await;
    let mut reader = connect_accepted(&world, "reader", Some("site/1/a")).await;
    let will = Will { topic: "site/1/a", payload: b"offline", qos: QoS::AtLeastOnce, ..Will::default() };
    let mut pump = send_connect(&world, "pump", Some(will)).await;
    pump.next().await;
    let held = world.hub.asks.hold(Fate::done());
    pump.send(&burst("site/1/a", &[QoS::ExactlyOnce], false)).await;
    drop(pump);
    settle().await;
    drop(held);
    assert_eq!(payloads(&mut reader, 2).await, ["0", "offline"]);
}

/// The client has closed its socket when the first acknowledgement is written, and its DISCONNECT is still in the input.
#[tokio::test(start_paused = true)]
async fn a_disconnect_behind_waiting_messages_cancels_the_will() {
    let world = world().await;
    let mut reader = connect_accepted(&world, "reader", Some("site/1/a")).await;
    let will = Will { topic: "site/1/a", payload: b"offline", qos: QoS::AtLeastOnce, ..Will::default() };
    let mut pump = send_connect(&world, "pump", Some(will)).await;
    pump.next().await;
    world.hub.appends.held.send_replace(true);
    let messages = burst("site/1/a", &[QoS::ExactlyOnce, QoS::AtLeastOnce].repeat(2), false);
    let disconnect = [0xe0, 0];
    pump.send(&[&messages[..], &disconnect].concat()).await;
    drop(pump);
    tokio::time::sleep(Duration::from_secs(1)).await;
    world.hub.appends.held.send_replace(false);
    tokio::time::sleep(Duration::from_secs(1)).await;
    publish(&world, &["site/1/a"]).await;
    assert_eq!(payloads(&mut reader, 5).await, ["0", "1", "2", "3", "x"]);
}

/// An MQTT 5 client sends no PUBREL after a refusal, and uses the packet id again.
#[tokio::test(start_paused = true)]
async fn a_refused_duplicate_frees_its_packet_id() {
    let world = world().await;
    let mut reader = connect_accepted(&world, "reader", Some("site/1/a")).await;
    let mut connect = Connect::new(Version::V5, "pump");
    (connect.username, connect.password) = (Some("plant"), Some(&b"secret"[..]));
    (connect.clean_start, connect.properties.session_expiry) = (false, 3600);
    let refused = "x".repeat(LONG_TOPIC_BYTES_MAX + 1);
    for (topic, payload, dup) in
        [("site/1/a", "old", false), (&refused, "old", true), ("site/1/a", "new", false)]
    {
        let mut pump = world.open();
        pump.connect(&connect).await;
        pump.next().await;
        let qos = QoS::ExactlyOnce;
        let packet_id = Some(id(1));
        let payload = payload.as_bytes();
        let mut packet = Vec::new();
        let publish = Publish { qos, packet_id, dup, topic, payload, ..Publish::default() };
        encode::publish(&mut packet, Version::V5, &publish).unwrap();
        pump.send(&packet).await;
        assert!(pump.next().await.starts_with("PubRec"));
    }
    assert_eq!(payloads(&mut reader, 2).await, ["old", "new"]);
}

#[tokio::test(start_paused = true)]
async fn joining_a_share_outlasts_an_election() {
    let world = world().await;
    let mut member = connect_accepted(&world, "member", None).await;
    world.hub.lead(PartitionId::of_topics(0), None);
    member.send_subscribe(1, &[("$share/all/site/1/#", QoS::AtLeastOnce)]).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    world.hub.lead(PartitionId::of_topics(0), Some(1));
    assert_eq!(member.next().await, "suback 1 [01]");
}

#[tokio::test(start_paused = true)]
async fn logins_beyond_the_limit_are_closed_without_a_refusal() {
    let world = world().await;
    let _known = connect_accepted(&world, "first", None).await;
    world.hub.asks.held.send_replace(true);
    let mut waiting = Vec::new();
    for number in 0..2000 {
        waiting.push(send_connect(&world, &number.to_string(), None).await);
    }
    settle().await;
    assert_eq!(send_connect(&world, "late", None).await.next().await, "end");
    world.hub.asks.held.send_replace(false);
    for client in &mut waiting {
        assert_eq!(client.next().await, "connack 0x00 present=false");
    }
    connect_accepted(&world, "late", None).await;
}
