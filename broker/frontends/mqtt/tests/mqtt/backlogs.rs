//! Clients that return after retention has deleted their messages from the log.

use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_iothub::bag::SystemProperty;
use fleetline_mqtt::{Connect, QoS, Version, encode};
use fleetline_topics::message::Outgoing;
use fleetline_topics_service::Topics;
use fleetline_topics_service::clients::ClientRow;
use fleetline_types::{Offset, PartitionId, TimestampMs, partition_of_key};

use crate::integration::broker_clients::world_with_topics;
use crate::integration::client::{Client, id, settle};
use crate::integration::counts::Counts;
use crate::integration::world::World;

const PARTITION: PartitionId = PartitionId(PartitionId::TOPICS);

struct Hub {
    world: World,
    topics: Arc<Topics>,
}

impl Hub {
    async fn new() -> Hub {
        let (world, topics) = world_with_topics().await;
        Hub { world, topics }
    }

    async fn connect_accepted(&self) -> Client {
        let mut connect = Connect::new(Version::V311, "pump");
        (connect.username, connect.password) = (Some("plant"), Some(&b"secret"[..]));
        connect.clean_start = false;
        let mut client = self.world.open();
        client.connect(&connect).await;
        assert!(client.next().await.starts_with("connack 0x00"));
        client
    }

    async fn publish(&self, topic: &str, qos: u8, payload: &str) {
        let message = Outgoing { topic, qos, payload: payload.as_bytes(), ..Outgoing::default() };
        self.topics.publish("", &message).await.unwrap();
    }

    /// Deletes all messages so far from the log, as a node's retention does.
    async fn trim(&self) {
        self.publish("camera", 1, "picture").await;
        let head = self.world.hub.streams(PARTITION).head().unwrap();
        let last = head.next.0 - 1;
        assert_eq!(self.topics.before_trim(&[(PARTITION, head.start..Offset(last))]).await, [PARTITION]);
        self.world.hub.trim(self.world.hub.node(1).partitions(), last);
    }
}

async fn leave(mut client: Client) {
    client.disconnect(0).await;
    client.until_end().await;
    settle().await;
}

/// Acknowledges the next QoS 1 messages, and returns their payloads.
async fn finish(client: &mut Client, count: usize) -> Vec<String> {
    let mut payloads = Vec::new();
    for _ in 0..count {
        let line = client.next().await;
        let words: Vec<&str> = line.split(' ').collect();
        client.puback(words[1].parse().unwrap()).await;
        payloads.push(words[3].to_owned());
    }
    payloads
}

#[tokio::test(start_paused = true)]
async fn waiting_messages_outlast_retention_in_order() {
    for filter in ["site/1/#", "$share/pumps/site/1/#"] {
        let hub = Hub::new().await;
        let mut pump = hub.connect_accepted().await;
        assert_eq!(pump.subscribe(1, &[(filter, QoS::AtLeastOnce)]).await, "suback 1 [01]");
        leave(pump).await;
        // By then, a shared subscription has left the memory.
        tokio::time::sleep(Duration::from_secs(90)).await;
        let orders: Vec<String> = (0..45).map(|number| number.to_string()).collect();
        for (number, order) in orders.iter().enumerate() {
            hub.publish("site/1/order", 1, order).await;
            if number % 20 == 19 {
                hub.trim().await;
            }
        }
        let mut pump = hub.connect_accepted().await;
        assert_eq!(finish(&mut pump, orders.len()).await, orders, "{filter}");
        leave(pump).await;
        hub.trim().await;
        assert_eq!(hub.connect_accepted().await.now().await, None, "{filter}");
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_telemetry_outlasts_retention_in_order() {
    for filter in ["$hub/devices/#", "$share/archives/$hub/devices/meter/messages"] {
        let hub = Hub::new().await;
        let clients = &hub.topics.opened().unwrap().clients;
        let subscribe = vec!["$hub/devices/#".to_owned()];
        let login = ClientRow { password: clients.hash(b"secret"), subscribe, ..ClientRow::default() };
        clients.put("plant", Some(&login)).await.unwrap();
        settle().await;
        let mut archive = hub.connect_accepted().await;
        assert_eq!(archive.subscribe(1, &[(filter, QoS::AtLeastOnce)]).await, "suback 1 [01]");
        leave(archive).await;
        // By then, a shared subscription has left the memory.
        tokio::time::sleep(Duration::from_secs(90)).await;
        let partition = partition_of_key(b"meter", hub.world.hub.node(1).partitions());
        let system: [(u8, &[u8]); 1] = [(SystemProperty::ConnectionDeviceId.number(), b"meter")];
        for payload in [b"a", b"b", b"c"] {
            // The flag of QoS 1 is also that of telemetry.
            let record = Outgoing { topic: "meter", qos: 1, system: &system, payload, ..Outgoing::default() };
            hub.world.hub.store(partition, record.batch(TimestampMs(1)).unwrap()).unwrap();
        }
        let head = hub.world.hub.streams(partition).head().unwrap();
        let last = Offset(head.next.0 - 1);
        assert!(hub.topics.may_telemetry_wait(partition, last).await, "{filter}");
        assert_eq!(hub.topics.before_telemetry_trim(&[(partition, head.start..last)]).await, [partition]);
        hub.world.hub.trim(partition.0, last.0);
        assert_eq!(finish(&mut hub.connect_accepted().await, 3).await, ["a", "b", "c"], "{filter}");
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_messages_of_forbidden_topics_are_counted() {
    let counts = Counts::default();
    let _guard = metrics::set_default_local_recorder(&counts);
    let hub = Hub::new().await;
    let mut pump = hub.connect_accepted().await;
    // The login may receive only `site/1/#`.
    assert_eq!(pump.subscribe(1, &[("site/#", QoS::AtLeastOnce)]).await, "suback 1 [01]");
    leave(pump).await;
    hub.publish("site/2/order", 1, "trimmed").await;
    hub.publish("site/1/order", 1, "a").await;
    hub.trim().await;
    assert_eq!(counts.of("fleetline_topics_forbidden_total"), 1);
    hub.publish("site/2/order", 1, "logged").await;
    hub.publish("site/1/order", 1, "b").await;
    let mut pump = hub.connect_accepted().await;
    assert_eq!(finish(&mut pump, 2).await, ["a", "b"]);
    assert_eq!(counts.of("fleetline_topics_forbidden_total"), 2);
}

/// The message that the client has received isn't sent again. The other message keeps its packet ID.
#[tokio::test(start_paused = true)]
async fn a_qos_2_exchange_resumes_after_retention() {
    let hub = Hub::new().await;
    let mut pump = hub.connect_accepted().await;
    pump.subscribe(1, &[("site/1/order", QoS::ExactlyOnce)]).await;
    hub.publish("site/1/order", 2, "a").await;
    hub.publish("site/1/order", 2, "b").await;
    assert_eq!(pump.take(2).await, ["publish 1 site/1/order a", "publish 2 site/1/order b"]);
    let mut received = Vec::new();
    encode::pubrec(&mut received, pump.version, id(1), 0);
    pump.send(&received).await;
    assert!(pump.next().await.starts_with("PubRel"));
    leave(pump).await;
    hub.publish("site/1/order", 2, "c").await;
    hub.trim().await;
    let mut pump = hub.connect_accepted().await;
    assert!(pump.next().await.starts_with("PubRel"));
    assert_eq!(pump.next().await, "publish 2 site/1/order b again");
    assert!(pump.next().await.ends_with(" site/1/order c"));
    assert_eq!(pump.now().await, None);
}
