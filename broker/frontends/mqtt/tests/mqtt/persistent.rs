//! Persistent sessions of MQTT clients: many subscriptions, unacknowledged messages, and requests of operators.

use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::memory::Fate;
use fleetline_hub::stream::HubError;
use fleetline_mqtt::{Connect, ConnectProperties, QoS, Version, Will, encode};
use fleetline_settings::definitions::mqtt::MQTT;
use fleetline_topics::message::Outgoing;
use fleetline_topics_service::Topics;
use fleetline_topics_service::clients::ClientRow;
use fleetline_types::PartitionId;
use tokio::time::Instant;

use crate::integration::broker_clients::world_with_topics;
use crate::integration::client::{Client, id, settle};
use crate::integration::world::World;

const PARTITION: PartitionId = PartitionId(PartitionId::TOPICS);

struct Hub {
    world: World,
    topics: Arc<Topics>,
}

fn lamps(numbers: std::ops::Range<usize>) -> Vec<String> {
    numbers.map(|number| format!("site/1/lamp {number}/state")).collect()
}

/// Subscribes in packets of 500 filters. Returns how many were granted.
async fn subscribe(client: &mut Client, filters: &[String]) -> usize {
    let mut granted = 0;
    for packet in filters.chunks(500) {
        let packet: Vec<_> = packet.iter().map(|filter| (filter.as_str(), QoS::ExactlyOnce)).collect();
        granted += client.subscribe(1, &packet).await.matches("02").count();
    }
    granted
}

/// Receives a message of QoS 2 and completes it.
async fn complete(client: &mut Client) {
    let line = client.next().await;
    let packet = id(line.split(' ').nth(1).unwrap().parse().unwrap());
    let mut received = Vec::new();
    let mut completed = Vec::new();
    encode::pubrec(&mut received, client.version, packet, 0);
    encode::pubcomp(&mut completed, client.version, packet, 0);
    client.send(&received).await;
    assert!(client.next().await.starts_with("PubRel"));
    client.send(&completed).await;
}

impl Hub {
    async fn new() -> Hub {
        let (world, topics) = world_with_topics().await;
        Hub { world, topics }
    }

    /// Connects with a persistent session. Returns whether the session was present.
    async fn connect(&self, client_id: &str, will: Option<Will<'_>>) -> (Client, bool) {
        let mut client = self.world.open();
        let connect = Connect {
            username: Some("plant"),
            password: Some(b"secret"),
            will,
            clean_start: false,
            properties: ConnectProperties { session_expiry: 30 * 86_400, ..ConnectProperties::default() },
            ..Connect::new(Version::V5, client_id)
        };
        client.connect(&connect).await;
        let answer = client.next().await;
        assert!(answer.starts_with("connack 0x00"), "{answer}");
        (client, answer.ends_with("true"))
    }

    async fn connect_accepted(&self) -> Client {
        self.connect("home", None).await.0
    }

    async fn connect_with_will(&self) -> (Client, bool) {
        let will = Will { topic: "status", payload: b"offline", qos: QoS::AtLeastOnce, ..Will::default() };
        self.connect("home", Some(will)).await
    }

    async fn publish(&self, topic: &str, qos: u8, retain: bool) {
        let message = Outgoing { topic, qos, retain, payload: b"x", ..Outgoing::default() };
        self.topics.publish("", &message).await.unwrap();
    }

    fn stored(&self) -> usize {
        self.world.hub.records_in(PARTITION).len()
    }

    /// The version and the size of each document with this prefix.
    fn documents(&self, prefix: &str) -> Vec<(u64, usize)> {
        let found = self.world.hub.devices(PARTITION).documents(prefix, "", 10_000).unwrap();
        found.into_iter().map(|(_, row)| (row.version, row.value.len())).collect()
    }

    /// Bytes of the documents that `work` leaves changed.
    async fn written_by(&self, work: impl Future<Output = ()>) -> usize {
        let newest = self.documents("mqtt/").into_iter().map(|(version, _)| version).max().unwrap();
        work.await;
        self.documents("mqtt/")
            .into_iter()
            .filter(|(version, _)| *version > newest)
            .map(|(_, size)| size)
            .sum()
    }
}

#[tokio::test(start_paused = true)]
async fn twenty_thousand_subscriptions_are_saved_once() {
    let hub = Hub::new().await;
    let mut home = hub.connect_accepted().await;
    assert_eq!(subscribe(&mut home, &lamps(0..19_999)).await, 19_999);
    drop(home);
    hub.publish("site/1/lamp 7/state", 2, false).await;
    hub.publish("site/1/other", 2, false).await;
    let mut home = hub.connect_accepted().await;
    complete(&mut home).await;
    let one_more =
        async { assert_eq!(subscribe(&mut home, &lamps(19_999..20_001)).await, 1, "up to the limit") };
    assert!((1..2000).contains(&hub.written_by(one_more).await));
    hub.publish("site/1/lamp 19999/state", 2, false).await;
    assert!((1..2000).contains(&hub.written_by(complete(&mut home)).await));
    assert_eq!(home.now().await, None);
}

#[tokio::test(start_paused = true)]
async fn the_setting_limits_subscriptions() {
    let hub = Hub::new().await;
    let mut home = hub.connect_accepted().await;
    hub.world.hub.put(MQTT.name, r#"{"maxSubscriptions":1200}"#);
    assert_eq!(subscribe(&mut home, &lamps(0..1500)).await, 1200);
    drop(home);
    hub.publish("site/1/lamp 0/state", 1, false).await;
    assert_eq!(hub.connect_accepted().await.next().await, "publish 1 site/1/lamp 0/state x");
}

/// Each connection replaces a third of the subscriptions, so the journal is rewritten now and then.
#[tokio::test(start_paused = true)]
async fn changes_of_subscriptions_survive_and_leave_no_growing_journal() {
    let hub = Hub::new().await;
    let mut home = hub.connect_accepted().await;
    subscribe(&mut home, &lamps(0..90)).await;
    let size = || hub.documents("mqtt/subscriptions/").iter().map(|(_, size)| size).sum::<usize>();
    let first_size = size();
    for round in 1..20 {
        let first = round * 30;
        let end = round * 30 + 90;
        for filter in lamps(first - 30..first) {
            assert_eq!(home.unsubscribe(2, &[&filter]).await, "unsuback 2 [00]");
        }
        subscribe(&mut home, &lamps(end - 30..end)).await;
        drop(home);
        settle().await;
        for topic in lamps(0..end) {
            hub.publish(&topic, 1, false).await;
        }
        home = hub.connect_accepted().await;
        for (packet, topic) in (1..).zip(lamps(first..end)) {
            assert_eq!(home.next().await, format!("publish {packet} {topic} x"));
            home.puback(packet).await;
        }
        assert!(size() < 5 * first_size, "{} bytes in round {round}, {first_size} at first", size());
    }
}

#[tokio::test(start_paused = true)]
async fn retained_messages_of_many_filters_are_looked_up_together() {
    let hub = Hub::new().await;
    let mut retained: Vec<String> = lamps(0..500).into_iter().step_by(2).collect();
    for topic in &retained {
        hub.publish(topic, 0, true).await;
    }
    let mut home = hub.connect_accepted().await;
    let round_trip = Duration::from_millis(100);
    *hub.world.hub.questions.delay_max.lock() = round_trip;
    let started = Instant::now();
    subscribe(&mut home, &lamps(0..500)).await;
    let mut got = home.take(retained.len()).await;
    assert!(started.elapsed() < 50 * round_trip, "{:?} of virtual time", started.elapsed());
    retained.iter_mut().for_each(|topic| *topic = format!("publish 0 {topic} x"));
    retained.sort();
    got.sort();
    assert_eq!(got, retained);
}

#[tokio::test(start_paused = true)]
async fn completed_messages_after_an_unacknowledged_message_are_not_resent() {
    let hub = Hub::new().await;
    let mut home = hub.connect_accepted().await;
    subscribe(&mut home, &["site/1/#".to_owned()]).await;
    hub.publish("site/1/job", 1, false).await;
    assert_eq!(home.next().await, "publish 1 site/1/job x");
    for _ in 0..2 {
        for _ in 0..1100 {
            hub.publish("site/1/meter", 2, false).await;
            complete(&mut home).await;
        }
        drop(home);
        settle().await;
        home = hub.connect_accepted().await;
        assert_eq!(home.next().await, "publish 1 site/1/job x again");
        assert_eq!(home.now().await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_retained_message_that_is_older_than_the_log_is_resent() {
    let hub = Hub::new().await;
    hub.publish("site/1/mode", 1, true).await;
    hub.publish("other", 1, false).await;
    hub.world.hub.trim(hub.world.hub.node(1).partitions(), 1);
    let mut home = hub.connect_accepted().await;
    subscribe(&mut home, &["site/1/+".to_owned()]).await;
    assert_eq!(home.next().await, "publish 1 site/1/mode x");
    for _ in 0..2 {
        drop(home);
        settle().await;
        home = hub.connect_accepted().await;
        assert_eq!(home.next().await, "publish 1 site/1/mode x again");
    }
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_publish_of_qos_2_is_remembered_as_long_as_its_session() {
    let hub = Hub::new().await;
    tokio::spawn(hub.topics.clone().run());
    let publish = fleetline_mqtt::Publish {
        topic: "meter",
        qos: QoS::ExactlyOnce,
        packet_id: Some(id(7)),
        ..Default::default()
    };
    let mut packet = Vec::new();
    encode::publish(&mut packet, Version::V5, &publish).unwrap();
    let pass_days = async |days: u64| {
        settle().await;
        hub.world.hub.advance(days * 86_400_000);
        tokio::time::sleep(Duration::from_secs(30)).await;
    };
    for _ in 0..2 {
        let mut home = hub.connect_accepted().await;
        home.send(&packet).await;
        assert!(home.next().await.starts_with("PubRec"));
        drop(home);
        pass_days(3).await;
    }
    assert_eq!(hub.stored(), 1);
    pass_days(30).await;
    assert_eq!(hub.documents("mqtt/once/"), []);
}

#[tokio::test(start_paused = true)]
async fn an_operator_disconnects_a_client_and_deletes_its_session() {
    let hub = Hub::new().await;
    let sessions = &hub.topics.opened().unwrap().sessions;
    let (mut home, _) = hub.connect_with_will().await;
    assert!(sessions.disconnect("home").await.unwrap());
    assert_eq!((home.until_end().await, hub.stored()), (vec!["disconnect 0x98".to_owned()], 1));
    assert!(!sessions.disconnect("home").await.unwrap());
    let (mut home, present) = hub.connect_with_will().await;
    assert!(present && sessions.delete("home").await.unwrap());
    assert_eq!((home.until_end().await, hub.stored()), (vec!["disconnect 0x98".to_owned()], 2));
    assert!(!sessions.delete("home").await.unwrap() && !hub.connect_with_will().await.1);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_loses_its_permissions_leaves_no_will() {
    let hub = Hub::new().await;
    let clients = &hub.topics.opened().unwrap().clients;
    let (mut home, _) = hub.connect_with_will().await;
    let mut login = clients.find("plant").await.unwrap().unwrap();
    login.publish.clear();
    clients.put("plant", Some(&login)).await.unwrap();
    clients.review("plant").await.unwrap();
    assert_eq!(home.until_end().await, ["disconnect 0x87"]);
    settle().await;
    assert_eq!(hub.stored(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_will_waits_while_its_changed_login_cannot_be_read() {
    for (has_new_password, published) in [(false, 1), (true, 0)] {
        let hub = Hub::new().await;
        let clients = &hub.topics.opened().unwrap().clients;
        let (mut home, _) = hub.connect_with_will().await;
        let mut login = clients.find("plant").await.unwrap().unwrap();
        login.subscribe.clear();
        if has_new_password {
            login.password = clients.hash(b"another");
        }
        clients.put("plant", Some(&login)).await.unwrap();
        clients.review("plant").await.unwrap();
        *hub.world.hub.questions.failing.lock() = Some(HubError::Unavailable("the partition".to_owned()));
        assert_eq!(home.until_end().await, ["disconnect 0x87"]);
        settle().await;
        assert_eq!(hub.stored(), 0);

        *hub.world.hub.questions.failing.lock() = None;
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(hub.stored(), published);
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_will_stays_cancelled_after_a_long_outage() {
    let hub = Hub::new().await;
    let (mut home, _) = hub.connect_with_will().await;
    settle().await;
    *hub.world.hub.asks.failing.lock() = Some(HubError::Unavailable("the partition".to_owned()));
    home.disconnect(0).await;
    tokio::time::sleep(Duration::from_secs(120)).await;
    *hub.world.hub.asks.failing.lock() = None;
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(!hub.topics.opened().unwrap().sessions.disconnect("home").await.unwrap());
    assert_eq!(hub.stored(), 0);
}

/// The old password returns before the session ends, so only the connection knows of the revocation.
#[tokio::test(start_paused = true)]
async fn a_withdrawn_will_is_not_published_before_the_save() {
    for is_revoked in [false, true] {
        for end in ["takeover", "disconnect", "delete"] {
            let hub = Hub::new().await;
            let broker = hub.topics.opened().unwrap();
            let (mut home, _) = hub.connect_with_will().await;
            settle().await;
            let login = broker.clients.find("plant").await.unwrap().unwrap();
            if is_revoked {
                let changed = ClientRow { password: broker.clients.hash(b"another"), ..login.clone() };
                broker.clients.put("plant", Some(&changed)).await.unwrap();
                broker.clients.review("plant").await.unwrap();
            }
            let held_save = hub.world.hub.asks.hold(Fate::done());
            if !is_revoked {
                home.disconnect(0).await;
            }
            settle().await;
            broker.clients.put("plant", Some(&login)).await.unwrap();
            match end {
                "takeover" => drop(hub.connect_accepted().await),
                "disconnect" => assert!(broker.sessions.disconnect("home").await.unwrap()),
                _ => assert!(broker.sessions.delete("home").await.unwrap()),
            }
            drop(held_save);
            settle().await;
            assert_eq!(hub.stored(), 0, "{end}, revoked: {is_revoked}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_will_outlasts_changes_that_keep_its_credential_and_its_topic() {
    let hub = Hub::new().await;
    let clients = &hub.topics.opened().unwrap().clients;
    let mut login = clients.find("plant").await.unwrap().unwrap();
    let change = async |login: &ClientRow| {
        clients.put("plant", Some(login)).await.unwrap();
        clients.review("plant").await.unwrap();
        settle().await;
    };
    let (mut home, _) = hub.connect_with_will().await;
    login.attributes = r#"{"site":17}"#.to_owned();
    change(&login).await;
    assert_eq!(home.ping().await, "pingresp");

    login.subscribe.clear();
    change(&login).await;
    assert_eq!((home.until_end().await, hub.stored()), (vec!["disconnect 0x87".to_owned()], 1));

    let (mut home, _) = hub.connect_with_will().await;
    login.password = clients.hash(b"another");
    change(&login).await;
    assert_eq!((home.until_end().await, hub.stored()), (vec!["disconnect 0x87".to_owned()], 1));
}
