//! Clients of free topics, where it matters what is on its way when a connection ends or begins.

use fleetline_hub::memory::Fate;
use fleetline_mqtt::{Connect, QoS, Version, Will};
use fleetline_topics::place::PARTITIONS_SETTING;
use fleetline_topics_tier::clients::ClientRow;
use fleetline_topics_tier::{Topics, TopicsOptions};

use crate::client::{Client, settle};
use crate::world::World;

/// A hub with one login, which may publish anything and have `site/1/#`.
async fn world() -> World {
    let world = World::new().await;
    world.hub.put(PARTITIONS_SETTING, "1");
    let topics = Topics::new(world.hub.node(1), world.connections.clone(), TopicsOptions::default());
    let clients = &topics.opened().unwrap().clients;
    let (publish, subscribe) = (vec!["#".to_owned()], vec!["site/1/#".to_owned()]);
    let row = ClientRow { password: clients.hash(b"secret"), publish, subscribe, ..ClientRow::default() };
    clients.put("plant", Some(&row)).await.unwrap();
    world.context.serve_topics(topics);
    world
}

/// Says CONNECT for a session that is kept.
async fn knock(world: &World, client_id: &str, will: Option<Will<'_>>) -> Client {
    let mut client = world.open();
    let (username, password) = (Some("plant"), Some(&b"secret"[..]));
    let connect =
        Connect { username, password, will, clean_start: false, ..Connect::new(Version::V311, client_id) };
    client.connect(&connect).await;
    client
}

async fn come(world: &World, client_id: &str, filter: Option<&str>) -> Client {
    let mut client = knock(world, client_id, None).await;
    assert!(client.next().await.starts_with("connack 0x00"));
    if let Some(filter) = filter {
        assert_eq!(client.subscribe(1, &[(filter, QoS::AtLeastOnce)]).await, "suback 1 [01]");
    }
    client
}

async fn publish(world: &World, topics: &[&str]) {
    let mut client = come(world, "publisher", None).await;
    for topic in topics {
        client.publish(topic, b"x", 1).await;
        assert_eq!(client.next().await, "puback 1");
    }
}

/// [MQTT-4.4.0-1], whether or not the node has noticed that the last connection is over.
#[tokio::test(start_paused = true)]
async fn what_is_not_acknowledged_comes_again_under_its_id() {
    for is_noticed in [true, false] {
        let world = world().await;
        let mut first = come(&world, "reader", Some("site/1/+")).await;
        publish(&world, &["site/1/a", "site/1/b", "site/1/c"]).await;
        first.take(3).await;
        first.puback(1).await;
        first.puback(3).await;
        let _stands = (!is_noticed).then_some(first);
        settle().await;
        let mut second = come(&world, "reader", None).await;
        publish(&world, &["site/1/d"]).await;
        assert_eq!(second.take(2).await, ["publish 2 site/1/b x again", "publish 1 site/1/d x"]);
    }
}

/// [MQTT-3.10.4-3], whether or not another subscription reads that partition.
#[tokio::test(start_paused = true)]
async fn a_delivery_outlives_its_subscription() {
    for other in [None, Some("site/1/b")] {
        let world = world().await;
        let mut first = come(&world, "reader", other).await;
        first.subscribe(2, &[("site/1/a", QoS::AtLeastOnce)]).await;
        publish(&world, &["site/1/a"]).await;
        assert_eq!(first.next().await, "publish 1 site/1/a x");
        first.unsubscribe(3, &["site/1/a"]).await;
        drop(first);
        assert_eq!(come(&world, "reader", None).await.next().await, "publish 1 site/1/a x again");
    }
}

/// Whether messages come as they are published, or out of the log.
#[tokio::test(start_paused = true)]
async fn a_wide_filter_gives_what_its_client_may_have() {
    let world = world().await;
    let mut there = come(&world, "there", Some("#")).await;
    drop(come(&world, "away", Some("+/+/a")).await);
    let refused = ["site/2/#", "$SYS/#", "$share/all/#"].map(|filter| (filter, QoS::AtLeastOnce));
    assert_eq!(there.subscribe(2, &refused).await, "suback 2 [80, 80, 80]");
    publish(&world, &["site/2/a", "site/1/a"]).await;
    assert_eq!(there.next().await, "publish 1 site/1/a x");
    assert_eq!(come(&world, "away", None).await.next().await, "publish 1 site/1/a x");
}

#[tokio::test(start_paused = true)]
async fn a_will_is_the_last_word() {
    let world = world().await;
    let mut reader = come(&world, "reader", Some("site/1/a")).await;
    let will = Will { topic: "site/1/a", payload: b"offline", qos: QoS::AtLeastOnce, ..Will::default() };
    let mut pump = knock(&world, "pump", Some(will)).await;
    pump.next().await;
    let held = world.hub.appends.hold(Fate::done());
    pump.publish("site/1/a", b"online", 1).await;
    drop(pump);
    settle().await;
    drop(held);
    assert_eq!(reader.take(2).await, ["publish 1 site/1/a online", "publish 2 site/1/a offline"]);
}

#[tokio::test(start_paused = true)]
async fn beyond_the_bound_of_logins_clients_hear_to_come_later() {
    let world = world().await;
    let _known = come(&world, "first", None).await;
    world.hub.asks.held.send_replace(true);
    let mut waiting = Vec::new();
    for number in 0..2000 {
        waiting.push(knock(&world, &number.to_string(), None).await);
    }
    settle().await;
    assert_eq!(knock(&world, "late", None).await.next().await, "connack 0x03 present=false");
    world.hub.asks.held.send_replace(false);
    for client in &mut waiting {
        assert_eq!(client.next().await, "connack 0x00 present=false");
    }
    come(&world, "late", None).await;
}
