//! In-memory replicas for nodes 1 to 3, for tests.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use fleetline_cluster::{ControlCommand, ControlState, Placement};
use fleetline_env::memory::MemDisk;
use fleetline_env::real::RealClock;
use fleetline_log::memory::MemLog;
use fleetline_raft_driver::{Driver, DriverOptions};
use fleetline_raft_group::{Group, GroupConfig};
use fleetline_raft_transport::memory::MemNetwork;
use fleetline_raft_transport::{PeerAddress, PeerTransport};
use fleetline_snapshot::{SnapshotDir, SnapshotOptions};
use fleetline_state::memory::MemState;
use fleetline_types::{NodeId, PartitionId};

use super::LocalReplicas;
use crate::control_group::Control;

/// The Raft driver of a test node.
pub(crate) fn driver_of(hosting: &LocalReplicas) -> Arc<Driver> {
    hosting.driver.clone()
}

/// A node of a hub with two partitions, and its log.
pub(crate) async fn start(network: &MemNetwork, id: u64) -> (Arc<LocalReplicas>, Arc<MemLog>) {
    let log = Arc::new(MemLog::new());
    let options = DriverOptions {
        node: NodeId(id),
        config: GroupConfig::default(),
        log: log.clone(),
        store: Arc::new(MemState::new()),
    };
    let connect = async |handler| -> Result<Arc<dyn PeerTransport>, std::convert::Infallible> {
        Ok(network.endpoint(NodeId(id), handler) as Arc<dyn PeerTransport>)
    };
    let driver = Driver::start(options, connect).await.unwrap();
    for peer in [1, 2, 3].into_iter().filter(|peer| *peer != id) {
        driver.transport().set_peer(NodeId(peer), PeerAddress { address: format!("n{peer}") });
    }
    let options = SnapshotOptions::new(Path::new("snapshots"));
    let snapshots = SnapshotDir::open(Arc::new(MemDisk::new()), options).unwrap();
    let spares = fleetline_raft_group::SpareEntries::new(Arc::new(MemDisk::new()), "spares".into(), None);
    (LocalReplicas::new(driver, snapshots, Arc::new(spares), Arc::new(RealClock::new()), 2, 1 << 30), log)
}

/// The partition of [`three_voters`].
pub(crate) const PARTITION: PartitionId = PartitionId(0);

/// Three voters of one partition. The first node leads. The others campaign only when they are asked to, like
/// overloaded nodes whose election timers are stretched.
pub(crate) async fn three_voters(network: &MemNetwork) -> (Vec<Arc<LocalReplicas>>, Vec<Group>) {
    let all = [1, 2, 3].map(NodeId);
    let mut nodes = Vec::new();
    let mut groups = Vec::new();
    for id in 1..=3 {
        let hosting = start(network, id).await.0;
        let placement = Placement { replicas: all.to_vec(), leaving: Vec::new(), epoch: 1, reached: 0 };
        let state = ControlState { placements: [(PARTITION, placement)].into(), ..ControlState::default() };
        hosting.follow(&state, &mut BTreeSet::new()).await.unwrap();
        groups.push(hosting.partition(PARTITION).unwrap().group().clone());
        nodes.push(hosting);
    }
    let leader = &groups[0];
    leader.applied().wait_for(|applied| leader.is_leader() && applied.is_some()).await.unwrap();
    for node in &all[1..] {
        leader.add_learner(*node).await.unwrap();
    }
    leader.change_voters(&all.into()).await.unwrap();
    for node in &all[1..] {
        while !driver_of(&nodes[0]).votes(*node, leader.id(), Duration::from_millis(500)).await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    groups[1..].iter().for_each(|group| group.may_campaign(false));
    (nodes, groups)
}

/// Starts the control group of a cluster that has just been created, with this node as its only voter.
pub(crate) async fn new_control(hosting: &LocalReplicas) -> Control {
    let (control, group) = Control::start(driver_of(hosting), hosting).await.unwrap();
    group.initialize(&[NodeId(1)].into()).await.unwrap();
    let bootstrap = ControlCommand::Bootstrap {
        cluster: "c".to_owned(),
        partitions: 1,
        replicas: 1,
        authority_pem: String::new(),
        authority_key_pem: String::new(),
    };
    control.propose(&bootstrap).await.unwrap();
    control
}

/// Like [`new_control`], and raises it to `level`. Nodes 1 and 2 are members, and have registered with that level.
pub(crate) async fn control_at_level(hosting: &LocalReplicas, level: u32) -> Control {
    let control = new_control(hosting).await;
    let add = |disk: &str| ControlCommand::AddNode {
        disk_id: disk.to_owned(),
        client_address: String::new(),
        peer_address: String::new(),
        zone: String::new(),
        feature_level: level,
    };
    for command in [add("a"), add("b"), ControlCommand::RaiseFeatureLevel { to: level }] {
        control.propose(&command).await.unwrap();
    }
    control
}
