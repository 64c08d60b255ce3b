//! Shared subscriptions: which member gets a message, and how long a membership lasts.

use std::collections::BTreeSet;
use std::time::Duration;

use fleetline_mqtt::{Connect, QoS, Version};
use fleetline_settings::definitions::mqtt::MQTT;
use fleetline_topics::partitioning::PARTITIONS_SETTING;
use fleetline_topics_service::clients::ClientRow;
use fleetline_topics_service::{Topics, TopicsOptions};
use tokio::time::sleep;

use crate::integration::client::{Client, settle};
use crate::integration::world::World;

const SHARE: &str = "$share/workers/jobs/#";

async fn world(mode: &str) -> World {
    let world = World::new().await;
    world.hub.put(PARTITIONS_SETTING, "1");
    world.hub.put(MQTT.name, format!(r#"{{"sharedSubscriptions":"{mode}"}}"#));
    let topics = Topics::new(world.hub.node(1), world.connections.clone(), TopicsOptions::default());
    let clients = &topics.opened().unwrap().clients;
    let publish = vec!["#".to_owned()];
    let subscribe = vec!["#".to_owned()];
    let row = ClientRow { password: clients.hash(b"secret"), publish, subscribe, ..ClientRow::default() };
    clients.put("plant", Some(&row)).await.unwrap();
    world.context.serve_topics(topics);
    world
}

/// Connects with MQTT 5. The session is kept for `expiry` seconds; with 0 the start is clean.
async fn connect(world: &World, client_id: &str, expiry: u32, receive_maximum: u16) -> Client {
    let mut connect = Connect::new(Version::V5, client_id);
    (connect.username, connect.password) = (Some("plant"), Some(&b"secret"[..]));
    (connect.clean_start, connect.keep_alive) = (expiry == 0, 1000);
    (connect.properties.session_expiry, connect.properties.receive_maximum) = (expiry, receive_maximum);
    let mut client = world.open();
    client.connect(&connect).await;
    assert!(client.next().await.starts_with("connack 0x00"));
    client
}

async fn join(world: &World, client_id: &str, expiry: u32, receive_maximum: u16) -> Client {
    let mut client = connect(world, client_id, expiry, receive_maximum).await;
    assert_eq!(client.subscribe(1, &[(SHARE, QoS::AtLeastOnce)]).await, "suback 1 [01]", "{client_id}");
    client
}

async fn leave(mut client: Client) {
    client.disconnect(0).await;
    client.until_end().await;
}

async fn publish(world: &World, topic: &str, payloads: impl IntoIterator<Item = impl ToString>) {
    let mut client = connect(world, "publisher", 0, 1).await;
    for payload in payloads {
        client.publish(topic, payload.to_string().as_bytes(), 1).await;
        assert!(client.next().await.starts_with("puback 1"));
    }
}

/// The packet id and the payload of the next message.
async fn receive(client: &mut Client) -> (u16, String) {
    let line = client.next().await;
    let words: Vec<&str> = line.split(' ').collect();
    assert_eq!(words[0], "publish", "{line}");
    (words[1].parse().unwrap(), words[3].to_owned())
}

async fn finish(client: &mut Client) -> String {
    let (id, payload) = receive(client).await;
    client.puback(id).await;
    payload
}

#[tokio::test(start_paused = true)]
async fn the_setting_decides_how_many_members_work_on_a_topic() {
    for (mode, expected) in [("workQueue", 3), ("orderPerTopic", 1)] {
        let world = world(mode).await;
        let mut workers = Vec::new();
        for name in ["a", "b", "c"] {
            workers.push(join(&world, name, 0, 1).await);
        }
        publish(&world, "jobs/all", 0..10).await;
        sleep(Duration::from_secs(1)).await;
        let mut jobs = BTreeSet::new();
        for worker in &mut workers {
            jobs.extend(worker.now().await);
        }
        assert_eq!(jobs.len(), expected, "{mode}: {jobs:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_does_not_acknowledge_holds_up_no_other_topic() {
    let world = world("orderPerTopic").await;
    let mut stuck = join(&world, "stuck", 0, 1).await;
    publish(&world, "jobs/stuck", 0..1500).await;
    let (id, first) = receive(&mut stuck).await;
    let mut free = join(&world, "free", 0, 1).await;
    publish(&world, "jobs/other", ["other"]).await;
    assert_eq!((first.as_str(), finish(&mut free).await.as_str()), ("0", "other"));
    leave(free).await;
    stuck.puback(id).await;
    for number in 1..1500 {
        assert_eq!(finish(&mut stuck).await, number.to_string());
    }
}

#[tokio::test(start_paused = true)]
async fn absent_members_do_not_fill_a_share() {
    let world = world("workQueue").await;
    for number in 0..230 {
        leave(join(&world, &format!("pod-{number}"), 86_400, 1).await).await;
    }
    publish(&world, "jobs/all", ["waited"]).await;
    assert_eq!(finish(&mut connect(&world, "pod-0", 86_400, 1).await).await, "waited");
}

#[tokio::test(start_paused = true)]
async fn a_client_joins_many_shares_together_up_to_its_limit() {
    let world = world("workQueue").await;
    let mut client = connect(&world, "many", 0, 1).await;
    let filters: Vec<String> = (0..1001).map(|number| format!("$share/g/{number}")).collect();
    let filters: Vec<_> = filters.iter().map(|filter| (filter.as_str(), QoS::AtLeastOnce)).collect();
    *world.hub.asks.delay_max.lock() = Duration::from_millis(50);
    let start = tokio::time::Instant::now();
    let answer = client.subscribe(1, &filters).await;
    assert!(answer.ends_with("01, 97]") && answer.matches("01").count() == 1000, "{answer}");
    assert!(start.elapsed() < Duration::from_secs(10), "{:?} of virtual time", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_member_that_made_room_loses_nothing() {
    let world = world("workQueue").await;
    leave(join(&world, "worker", 86_400, 1).await).await;
    let mut visitors = Vec::new();
    for number in 0..200 {
        visitors.push(join(&world, &format!("visitor-{number}"), 0, 1).await);
    }
    for visitor in visitors {
        leave(visitor).await;
    }
    sleep(Duration::from_secs(70)).await;
    publish(&world, "jobs/all", ["waited"]).await;
    assert_eq!(finish(&mut connect(&world, "worker", 86_400, 1).await).await, "waited");
}

#[tokio::test(start_paused = true)]
async fn a_share_ends_with_the_session_of_its_last_member() {
    let world = world("workQueue").await;
    leave(join(&world, "old", 86_400, 1).await).await;
    leave(connect(&world, "old", 0, 1).await).await;
    publish(&world, "jobs/all", ["for nobody"]).await;
    sleep(Duration::from_secs(70)).await;
    let mut new = join(&world, "new", 0, 1).await;
    publish(&world, "jobs/all", ["new"]).await;
    assert_eq!(finish(&mut new).await, "new");
}

#[tokio::test(start_paused = true)]
async fn a_share_lives_as_long_as_a_disconnect_keeps_the_session() {
    let world = world("workQueue").await;
    let mut member = join(&world, "member", 1, 1).await;
    // DISCONNECT with a session expiry interval of an hour.
    member.send(&[0xE0, 7, 0, 5, 0x11, 0, 0, 0x0E, 0x10]).await;
    member.until_end().await;
    settle().await;
    publish(&world, "jobs/all", ["waited"]).await;
    sleep(Duration::from_secs(600)).await;
    world.hub.advance(600_000);
    assert_eq!(finish(&mut connect(&world, "member", 1, 1).await).await, "waited");
}

#[tokio::test(start_paused = true)]
async fn the_queue_prefix_makes_a_shared_subscription() {
    let world = world("workQueue").await;
    let mut short = connect(&world, "short", 0, 1).await;
    let filters = [("$queue/jobs/#", QoS::AtLeastOnce), ("$queue/", QoS::AtLeastOnce)];
    assert_eq!(short.subscribe(1, &filters).await, "suback 1 [01, 8f]");
    let mut long = connect(&world, "long", 0, 1).await;
    assert_eq!(long.subscribe(1, &[("$share/$queue/jobs/#", QoS::AtLeastOnce)]).await, "suback 1 [01]");
    publish(&world, "jobs/all", 0..2).await;
    let jobs = BTreeSet::from([receive(&mut short).await.1, receive(&mut long).await.1]);
    assert_eq!(Vec::from_iter(jobs), ["0", "1"], "each member gets one of the two messages");
}

/// The share's coordinator may still be running when the member returns, or may start again.
#[tokio::test(start_paused = true)]
async fn qos_0_does_not_wait_for_an_offline_member() {
    for offline_secs in [1, 600] {
        let world = world("workQueue").await;
        leave(join(&world, "worker", 3600, 10).await).await;
        let mut sensor = connect(&world, "sensor", 0, 1).await;
        sensor.publish("jobs/a", b"stale", 0).await;
        publish(&world, "jobs/a", ["kept"]).await;
        sleep(Duration::from_secs(offline_secs)).await;
        let mut worker = connect(&world, "worker", 3600, 10).await;
        sensor.publish("jobs/a", b"fresh", 0).await;
        assert_eq!([receive(&mut worker).await.1, receive(&mut worker).await.1], ["kept", "fresh"]);
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_waits_for_an_offline_member_with_qos_0() {
    for offline_secs in [0, 600] {
        let world = world("workQueue").await;
        let mut worker = connect(&world, "worker", 3600, 10).await;
        assert_eq!(worker.subscribe(1, &[(SHARE, QoS::AtMostOnce)]).await, "suback 1 [00]");
        leave(worker).await;
        publish(&world, "jobs/a", ["stale"]).await;
        sleep(Duration::from_secs(offline_secs)).await;
        let mut worker = connect(&world, "worker", 3600, 10).await;
        publish(&world, "jobs/a", ["fresh"]).await;
        assert_eq!(receive(&mut worker).await.1, "fresh");
    }
}
