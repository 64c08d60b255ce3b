//! The state of a restored hub: offsets and versions, MQTT sessions, and the pause of outbound activity.

use std::io::ErrorKind;
use std::net::TcpListener;
use std::ops::Range;

use fleetline_client::{Offset, PartitionId, RecordCounter};
use fleetline_local_cluster::{ClusterOptions, LocalCluster};
use fleetline_types::Gaps;
use rumqttc::{Client, Connection, Event, MqttOptions, Outgoing, Packet, QoS};
use serde_json::{Value, json};

pub const PASSWORD: &str = "a secret";

/// Changes the desired properties of the device `pump` through one node, and gives their new version.
pub fn next_desired_version(cluster: &mut LocalCluster, place: usize) -> u64 {
    let https = cluster.node(place).addresses().https.to_string();
    let twin = cluster
        .fleetline(&["device", "twin", "pump", "--desired", r#"{"on": true}"#, "--https", &https])
        .unwrap();
    serde_json::from_str::<Value>(&twin).unwrap()["properties"]["desired"]["$version"].as_u64().unwrap()
}

/// Each partition with its start and its end.
fn ranges(cluster: &LocalCluster) -> Vec<(PartitionId, Range<u64>)> {
    let status: Value =
        serde_json::from_str(&cluster.fleetline(&["cluster", "status", "--json"]).unwrap()).unwrap();
    let range = |partition: &Value| {
        let [id, start, end] = ["partition", "start", "end"].map(|name| partition[name].as_u64().unwrap());
        (PartitionId(id as u32), start..end)
    };
    status["partitions"].as_array().unwrap().iter().map(range).collect()
}

/// The start and the end of each partition.
pub fn offsets(cluster: &LocalCluster) -> Vec<(u64, u64)> {
    ranges(cluster).into_iter().map(|(_, range)| (range.start, range.end)).collect()
}

/// The number of offsets in a range that are not in a gap.
fn count(cluster: &LocalCluster, partition: PartitionId, range: Range<u64>) -> u64 {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = crate::account::connect(&cluster.context()).await;
        RecordCounter::new(&client.admin())
            .count(partition, Offset(range.start)..Offset(range.end))
            .await
            .unwrap()
    })
}

/// The number of records in all partitions, including the hub's own events.
pub fn held(cluster: &LocalCluster) -> u64 {
    ranges(cluster).into_iter().map(|(partition, range)| count(cluster, partition, range)).sum()
}

/// Each partition continues far above its former end, at a number that a double holds exactly. Only the partitions of MQTT
/// topics have a new start.
pub fn assert_offsets_continue_above(cluster: &LocalCluster, before: &[(u64, u64)]) {
    let after = ranges(cluster);
    assert_eq!(before.len(), after.len());
    for (&(former_start, former_end), (partition, range)) in before.iter().zip(&after) {
        let has_jumped = if partition.number_of_topics().is_some() {
            range.start > former_end
        } else {
            // A few events of the hub may have followed the former end.
            let far = (former_end + 1_000_000).max(Gaps::LOWEST_END.0);
            range.start == former_start && count(cluster, *partition, former_end..far) < 10
        };
        assert!(has_jumped && range.end < 1 << 53, "{before:?} became {after:?}");
    }
}

/// Replaces the only node by one that is restored from `place`. Gives what `restore` printed.
fn restore(cluster: &mut LocalCluster, place: &str) -> String {
    let folder = cluster.node(0).folder().to_owned();
    std::fs::remove_dir_all(&folder).unwrap();
    let printed = cluster.fleetline(&["restore", place, "--data", folder.to_str().unwrap()]).unwrap();
    cluster.node(0).start(&[]).unwrap();
    cluster.node(0).wait_ready().unwrap();
    printed
}

/// The second restore can't know how far the first one got.
#[test]
fn the_same_backup_twice_issues_no_number_twice() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 1, partitions: 2 }).unwrap();
    cluster.fleetline(&["device", "create", "pump"]).unwrap();
    let place = cluster.root().join("backups").to_str().unwrap().to_owned();
    cluster.fleetline(&["backup", "create", &place]).unwrap();
    for _ in 0..2 {
        cluster.fleetline(&["stream", "produce", "--count", "100"]).unwrap();
        let version = next_desired_version(&mut cluster, 0);
        let before = offsets(&cluster);
        cluster.node(0).kill().unwrap();
        restore(&mut cluster, &place);
        assert_offsets_continue_above(&cluster, &before);
        let next = next_desired_version(&mut cluster, 0);
        assert!(next > version && i32::try_from(next).is_ok(), "{next} follows {version}");
    }
}

/// Connects the MQTT client `valve` with its persistent session.
pub fn connect(cluster: &mut LocalCluster) -> (Client, Connection) {
    let address = cluster.node(0).addresses().mqtt;
    let mut options = MqttOptions::new("valve", address.ip().to_string(), address.port());
    options.set_credentials("valve", PASSWORD).set_clean_session(false);
    Client::new(options, 10)
}

/// Drives the connection until `wanted` gives something for an event.
pub fn until<T>(connection: &mut Connection, wanted: impl Fn(Event) -> Option<T>) -> T {
    connection.iter().find_map(|event| wanted(event.unwrap())).unwrap()
}

/// A persistent session and a shared subscription get only what waited for them. The bridge waits for the operator.
#[test]
fn sessions_continue_and_bridges_wait() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 1, partitions: 1 }).unwrap();
    let publish = |cluster: &LocalCluster, text: &str| {
        for topic in ["plant/own", "plant/shared"] {
            cluster.fleetline(&["mqtt", "publish", topic, text]).unwrap();
        }
    };
    cluster
        .fleetline(&["mqtt", "client", "create", "valve", "--subscribe", "plant/#", "--password", PASSWORD])
        .unwrap();
    publish(&cluster, "before the subscription");
    let (client, mut connection) = connect(&mut cluster);
    for filter in ["plant/own", "$share/valves/plant/shared"] {
        client.subscribe(filter, QoS::AtLeastOnce).unwrap();
        until(&mut connection, |event| matches!(event, Event::Incoming(Packet::SubAck(_))).then_some(()));
    }
    client.disconnect().unwrap();
    until(&mut connection, |event| matches!(event, Event::Outgoing(Outgoing::Disconnect)).then_some(()));
    drop((client, connection));
    publish(&cluster, "waits");

    let other_broker = TcpListener::bind("127.0.0.1:0").unwrap();
    let bridge = json!({ "address": format!("mqtt://{}", other_broker.local_addr().unwrap()), "from": [{ "filter": "in/#" }] });
    let file = cluster.root().join("bridges.json");
    std::fs::write(&file, json!({ "edge": bridge }).to_string()).unwrap();
    cluster.fleetline(&["hub", "settings", "set", "mqtt-bridges", file.to_str().unwrap()]).unwrap();
    let place = cluster.root().join("backups").to_str().unwrap().to_owned();
    cluster.fleetline(&["backup", "create", &place]).unwrap();
    cluster.node(0).kill().unwrap();
    other_broker.set_nonblocking(true).unwrap();
    while other_broker.accept().is_ok() {}

    assert!(restore(&mut cluster, &place).contains("`fleetline cluster resume`"));
    let (_client, mut connection) = connect(&mut cluster);
    for _ in 0..2 {
        let payload = until(&mut connection, |event| match event {
            Event::Incoming(Packet::Publish(message)) => Some(message.payload),
            _ => None,
        });
        assert_eq!(payload, "waits");
    }
    let health = |cluster: &LocalCluster| {
        cluster.fleetline(&["cluster", "health", "--json"]).unwrap_or_else(|error| error.to_string())
    };
    assert!(health(&cluster).contains("outbound-paused"));
    assert_eq!(other_broker.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
    cluster.fleetline(&["cluster", "resume"]).unwrap();
    other_broker.set_nonblocking(false).unwrap();
    other_broker.accept().unwrap();
    assert!(!health(&cluster).contains("outbound-paused"));
}
