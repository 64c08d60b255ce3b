//! The control group: members, placements, tokens, settings.

use bytes::Bytes;
use fleetline_cluster::ControlCommand;
use fleetline_types::streams::{CATALOG_SETTING, StreamCatalog, StreamRetention};
use fleetline_types::{FEATURE_LEVEL, Feature, LEVEL_MIN, NodeId, PartitionId, TimestampMs};

use super::{START, Script};
use crate::node::PARTITIONS;
use crate::samples;

fn add(disk: &str, feature_level: u32) -> ControlCommand {
    ControlCommand::AddNode {
        disk_id: disk.to_owned(),
        client_address: format!("{disk}.example:4433"),
        peer_address: format!("{disk}.example:4434"),
        zone: format!("zone-{disk}"),
        feature_level,
    }
}

fn place(partition: u32, nodes: &[u64], expected_epoch: u64) -> ControlCommand {
    let replicas = nodes.iter().copied().map(NodeId).collect();
    ControlCommand::SetPlacement { partition: PartitionId(partition), replicas, expected_epoch }
}

fn reached(partition: u32, epoch: u64) -> ControlCommand {
    ControlCommand::PlacementReached { partition: PartitionId(partition), epoch }
}

fn setting(name: &str, value: &'static [u8], expected_version: u64) -> ControlCommand {
    let value = Bytes::from_static(value);
    ControlCommand::PutHubSetting { name: name.to_owned(), value, expected_version }
}

fn token(id: &str, expires: u64, now: u64) -> ControlCommand {
    let secret_hash = Bytes::from_static(&[7; 32]);
    let expires = TimestampMs(START + expires);
    let now = TimestampMs(START + now);
    ControlCommand::CreateToken { id: id.to_owned(), secret_hash, expires, now }
}

/// Upgrades the remaining nodes, raises the feature level, and stores the settings of fleet management.
pub(super) async fn of_level_3(script: &mut Script<'_>) {
    for disk in ["a", "c", "e", "f"] {
        script.control(add(disk, Feature::Fleet.level()), true).await;
    }
    script.control(ControlCommand::RaiseFeatureLevel { to: Feature::Fleet.level() }, true).await;
    for (name, value) in samples::settings() {
        script.control(setting(name, value.as_bytes(), 0), true).await;
    }
    named_streams(script).await;
}

/// Upgrades all nodes again, raises the feature level, and uses the commands of level 4.
pub(super) async fn of_level_4(script: &mut Script<'_>) {
    for disk in ["a", "c", "e", "f"] {
        script.control(add(disk, Feature::FirstVoters.level()), true).await;
    }
    script.control(ControlCommand::RaiseFeatureLevel { to: Feature::FirstVoters.level() }, true).await;
    script.control(ControlCommand::SetReplicas { replicas: 5 }, true).await;
    script.control(ControlCommand::SetReplicas { replicas: 2 }, false).await;
    // Node 3 is draining already.
    script.control(ControlCommand::Drain { node: NodeId(3), fewer_replicas: true }, true).await;
    script.control(ControlCommand::Drain { node: NodeId(99), fewer_replicas: false }, false).await;
    let (_, mut catalog) = catalogs();
    catalog.set_configs("kept", [("cleanup.policy".to_owned(), "compact".to_owned())].into()).unwrap();
    script.control(put_catalog(&catalog, 2), true).await;
}

/// Upgrades all nodes to this release, and raises the feature level with each of the two commands.
pub(super) async fn of_current_level(script: &mut Script<'_>) {
    for disk in ["a", "c", "e", "f"] {
        script.control(add(disk, FEATURE_LEVEL), true).await;
    }
    script.control(ControlCommand::RaiseWithoutRouting { to: LEVEL_MIN }, true).await;
    script.control(ControlCommand::RaiseFeatureLevel { to: FEATURE_LEVEL }, true).await;
}

fn put_catalog(catalog: &StreamCatalog, expected_version: u64) -> ControlCommand {
    let value = catalog.encode().into();
    ControlCommand::PutHubSetting { name: CATALOG_SETTING.to_owned(), value, expected_version }
}

/// A catalog with two streams, and that catalog without the first.
fn catalogs() -> (StreamCatalog, StreamCatalog) {
    let mut created = StreamCatalog::default();
    created.add("deleted", 1, StreamRetention::default()).unwrap();
    let retention = StreamRetention { time_ms: Some(60_000), bytes: Some(1 << 20), keep_all: true };
    created.add("kept", 1, retention).unwrap();
    let mut remaining = created.clone();
    remaining.remove("deleted").unwrap();
    (created, remaining)
}

/// Creates and places two streams, and deletes the first.
async fn named_streams(script: &mut Script<'_>) {
    let (created, remaining) = catalogs();
    script.control(put_catalog(&created, 0), true).await;
    for partition in created.partitions() {
        script.control(place(partition.0, &[1], 0), true).await;
    }
    script.control(put_catalog(&remaining, 1), true).await;
    script.control(put_catalog(&created, 2), false).await;
}

pub(super) async fn run(script: &mut Script<'_>) {
    let bootstrap = ControlCommand::Bootstrap {
        cluster: "kept".to_owned(),
        partitions: PARTITIONS,
        replicas: 3,
        authority_pem: "a certificate".to_owned(),
        authority_key_pem: "a key".to_owned(),
    };
    let remove = |node, force| ControlCommand::RemoveNode { node: NodeId(node), force };
    let commands = [
        (bootstrap.clone(), true),
        (bootstrap, false),
        (add("a", 1), true),
        (add("b", 1), true),
        (add("c", 1), true),
        (add("d", 2), true),
        (add("b", 1), true),
        (add("old", 0), false),
        (place(0, &[1], 0), true),
        (place(0, &[2], 1), false),
        (reached(0, 1), true),
        (place(0, &[2, 3, 1], 1), true),
        (reached(0, 1), false),
        (reached(0, 2), true),
        (place(1, &[4], 0), true),
        (reached(1, 1), true),
        (remove(4, true), false),
        (place(1, &[4, 2, 3], 1), true),
        (reached(1, 2), true),
        (place(1, &[4, 2, 1], 2), true),
        (ControlCommand::SetDraining { node: NodeId(3), draining: true }, true),
        (remove(3, false), false),
        (ControlCommand::ReplaceNode { old: NodeId(4), new: NodeId(3) }, false),
        (add("e", 1), true),
        (ControlCommand::ReplaceNode { old: NodeId(4), new: NodeId(5) }, true),
        (remove(2, true), true),
        (add("f", 1), true),
        (token("first", 10, 0), true),
        (token("second", 100_000, 0), true),
        (token("third", 100_000, 11), true),
        (ControlCommand::RaiseFeatureLevel { to: 1 }, true),
        (ControlCommand::RaiseFeatureLevel { to: 99 }, false),
        (ControlCommand::SetRetention { time_ms: 3_600_000, bytes: 1 << 30 }, true),
        (ControlCommand::SetRetention { time_ms: 1, bytes: 1 }, false),
        (setting("policies", b"{\"owner\":1}", 0), true),
        (setting("policies", b"{\"owner\":2}", 0), false),
        (setting("policies", b"{\"owner\":2}", 1), true),
        (setting("realtime/hub", b"{}", 0), true),
        (setting("realtime/hub", b"", 1), true),
    ];
    for (command, good) in commands {
        script.control(command, good).await;
    }
}
