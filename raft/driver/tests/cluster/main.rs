//! Whole groups on several drivers over the network in memory, on virtual time: elections,
//! proposals, a dead leader, membership by learner, a new replica by snapshot, damage and repair.
#![allow(clippy::unwrap_used)]

mod batching;
mod calls;
mod catch_up;
mod fast_failover;
mod forced_recovery;
mod lost_log;
mod openraft_faults;
mod quiesce;
mod quiet_load;
mod sharing;
mod slow_disks;
mod slow_links;
mod torn_write;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_env::memory::MemDisk;
use fleetline_log::NodeLog;
use fleetline_log::memory::MemLog;
use fleetline_raft_driver::{Driver, DriverOptions};
use fleetline_raft_group::{
    Blocking, Command, Group, GroupConfig, GroupError, Machine, MachineError, ProposeError, Reply,
    SnapshotStore,
};
use fleetline_raft_transport::memory::{LinkFaults, MemNetwork, MemOptions};
use fleetline_raft_transport::{PeerAddress, PeerTransport};
use fleetline_snapshot::{SnapshotDir, SnapshotOptions};
use fleetline_state::memory::MemState;
use fleetline_state::{KeyKind, StateBatch, StateStore};
use fleetline_types::{GroupId, LogId, LogIndex, NodeId};

const GROUP: GroupId = GroupId(1);

/// Keeps the last value of each key; answers with the index of the entry.
struct Register(GroupId);

impl Machine for Register {
    fn load(&mut self, _store: &dyn StateStore) -> Result<(), MachineError> {
        Ok(())
    }

    fn apply(&mut self, id: LogId, command: &Command, out: &mut StateBatch) -> Result<Reply, MachineError> {
        if command.head.starts_with(b"later version") {
            return Err(MachineError::UnknownEntry { id, reason: "version 9".to_owned() });
        }
        out.put(self.0, KeyKind::Setting, command.head.clone(), command.body.clone());
        Ok(Reply(Bytes::copy_from_slice(&id.index.0.to_be_bytes())))
    }

    fn end_of_round(&mut self, _out: &mut StateBatch) -> Result<(), MachineError> {
        Ok(())
    }

    fn published(&mut self, _id: LogId) {}
}

struct TestNode {
    driver: Arc<Driver>,
    log: Arc<MemLog>,
    store: Arc<MemState>,
    /// Holds the snapshots.
    disk: MemDisk,
    snapshots: SnapshotDir,
}

impl TestNode {
    async fn start(network: &MemNetwork, id: u64) -> TestNode {
        TestNode::start_on(network, id, MemLog::new()).await
    }

    async fn start_on(network: &MemNetwork, id: u64, log: MemLog) -> TestNode {
        TestNode::start_with(network, id, log, GroupConfig::default()).await
    }

    async fn start_with(network: &MemNetwork, id: u64, log: MemLog, config: GroupConfig) -> TestNode {
        let log = Arc::new(log);
        let store = Arc::new(MemState::new());
        let disk = MemDisk::new();
        let snapshots =
            SnapshotDir::open(Arc::new(disk.clone()), SnapshotOptions::new(Path::new("snapshots"))).unwrap();
        let options = DriverOptions { node: NodeId(id), config, log: log.clone(), store: store.clone() };
        let connect = async |handler| -> Result<Arc<dyn PeerTransport>, std::convert::Infallible> {
            Ok(network.endpoint(NodeId(id), handler) as Arc<dyn PeerTransport>)
        };
        let driver = Driver::start(options, connect).await.unwrap();
        for peer in (1..=5).filter(|peer| *peer != id) {
            let address = PeerAddress { address: format!("n{peer}") };
            driver.transport().set_peer(NodeId(peer), address);
        }
        TestNode { driver, log, store, disk, snapshots }
    }

    async fn start_group(&self) -> Group {
        self.try_start_group().await.unwrap()
    }

    async fn try_start_group(&self) -> Result<Group, GroupError> {
        let log = self.log.clone();
        let store = self.store.clone();
        let snapshots = SnapshotStore::new(GROUP, self.snapshots.clone(), log, store, Blocking::Inline);
        self.driver.start_group(GROUP, Box::new(Register(GROUP)), Arc::new(snapshots)).await
    }

    fn group(&self) -> Group {
        self.driver.group(GROUP).unwrap()
    }

    fn value(&self, key: &str) -> Option<Bytes> {
        self.store.get(GROUP, KeyKind::Setting, key.as_bytes()).unwrap()
    }
}

struct TestCluster {
    network: MemNetwork,
    nodes: BTreeMap<NodeId, TestNode>,
}

impl TestCluster {
    async fn start(count: u64) -> TestCluster {
        TestCluster::start_with(
            count,
            &GroupConfig::default(),
            MemOptions { seed: 7, ..MemOptions::default() },
        )
        .await
    }

    async fn start_with(count: u64, config: &GroupConfig, links: MemOptions) -> TestCluster {
        fleetline_raft_group::seed_this_thread(Some(links.seed));
        let network = MemNetwork::new(links);
        let mut nodes = BTreeMap::new();
        for id in 1..=count {
            let node = TestNode::start_with(&network, id, MemLog::new(), config.clone()).await;
            node.start_group().await;
            nodes.insert(NodeId(id), node);
        }
        let voters: BTreeSet<NodeId> = nodes.keys().copied().collect();
        nodes[&NodeId(1)].group().initialize(&voters).await.unwrap();
        TestCluster { network, nodes }
    }

    /// The leader that a majority agrees on; waits for one.
    async fn leader(&self) -> NodeId {
        loop {
            let mut votes: BTreeMap<NodeId, usize> = BTreeMap::new();
            for node in self.nodes.values() {
                if let Some(leader) = node.group().status().leader {
                    *votes.entry(leader).or_default() += 1;
                }
            }
            let agreed = votes.iter().find(|(id, count)| {
                **count * 2 > self.nodes.len() && self.nodes.get(id).is_some_and(|n| n.group().is_leader())
            });
            if let Some((leader, _)) = agreed {
                return *leader;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn put(&self, key: &str, value: &str) -> u64 {
        loop {
            let leader = self.leader().await;
            let command = Command {
                head: Bytes::copy_from_slice(key.as_bytes()),
                body: Bytes::copy_from_slice(value.as_bytes()),
            };
            match self.nodes[&leader].group().propose(command).await {
                Ok(reply) => return u64::from_be_bytes(reply.0.as_ref().try_into().unwrap()),
                Err(ProposeError::NotLeader { .. } | ProposeError::Unknown { .. }) => {}
                Err(error) => panic!("{error}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn wait_value(&self, node: NodeId, key: &str, value: &str) {
        while self.nodes[&node].value(key).as_deref() != Some(value.as_bytes()) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// Runs a test on one thread and virtual time.
fn on_virtual_time(test: impl Future<Output = ()>) {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(test);
}

/// Acknowledged entries are on every replica, in the same order.
#[test]
fn replicates() {
    on_virtual_time(async {
        let cluster = TestCluster::start(3).await;
        let first = cluster.put("a", "1").await;
        let second = cluster.put("a", "2").await;
        assert!(first < second);
        for node in cluster.nodes.keys() {
            cluster.wait_value(*node, "a", "2").await;
        }
    });
}

/// A proposal that a cut-off leader took is unknown or refused, never acknowledged; the majority goes on.
#[test]
fn a_leader_without_a_majority_acknowledges_nothing() {
    on_virtual_time(async {
        let cluster = TestCluster::start(3).await;
        cluster.put("a", "1").await;
        let old = cluster.leader().await;
        cluster.network.isolate(old);
        let orphan = cluster.nodes[&old].group();
        let command = Command { head: Bytes::from_static(b"lost"), body: Bytes::from_static(b"x") };
        let lonely = tokio::spawn(async move { orphan.propose(command).await });
        let new = loop {
            let others = cluster.nodes.iter().filter(|(id, _)| **id != old);
            if let Some((id, _)) = others.into_iter().find(|(_, n)| n.group().is_leader()) {
                break *id;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        };
        let command = Command { head: Bytes::from_static(b"b"), body: Bytes::from_static(b"2") };
        cluster.nodes[&new].group().propose(command).await.unwrap();
        cluster.network.heal_all();
        cluster.wait_value(old, "b", "2").await;
        assert!(lonely.await.unwrap().is_err());
        assert!(cluster.nodes.values().all(|node| node.value("lost").is_none()));
    });
}

/// Membership by learner first; the new replica is filled from the log, and the old one forgotten.
#[test]
fn replaces_a_replica() {
    on_virtual_time(async {
        let mut cluster = TestCluster::start(3).await;
        cluster.put("a", "1").await;
        let node = TestNode::start(&cluster.network, 4).await;
        node.start_group().await;
        cluster.nodes.insert(NodeId(4), node);
        let leader = cluster.leader().await;
        let leaving = *cluster.nodes.keys().find(|id| **id != leader && id.0 != 4).unwrap();
        let group = cluster.nodes[&leader].group();
        group.add_learner(NodeId(4)).await.unwrap();
        cluster.wait_value(NodeId(4), "a", "1").await;
        let voters: BTreeSet<NodeId> = cluster.nodes.keys().copied().filter(|id| *id != leaving).collect();
        group.change_voters(&voters).await.unwrap();
        let status = group.status();
        assert_eq!((status.voters, status.learners, status.joint), (voters, BTreeSet::new(), false));
        cluster.put("a", "2").await;
        cluster.wait_value(NodeId(4), "a", "2").await;
    });
}

/// A replica that the log alone can't fill any more gets a snapshot: rows, log range, membership.
#[test]
fn fills_a_replica_by_snapshot() {
    on_virtual_time(async {
        let mut cluster = TestCluster::start(1).await;
        for i in 0..50 {
            cluster.put(&format!("k{i}"), "v").await;
        }
        let leader = &cluster.nodes[&NodeId(1)];
        let group = leader.group();
        group.compact(LogIndex(30), Duration::from_secs(60)).await.unwrap();
        leader.log.retain_from(GROUP, LogIndex(20)).unwrap();
        let node = TestNode::start(&cluster.network, 2).await;
        node.start_group().await;
        cluster.nodes.insert(NodeId(2), node);
        group.add_learner(NodeId(2)).await.unwrap();
        cluster.wait_value(NodeId(2), "k49", "v").await;
        let new = &cluster.nodes[&NodeId(2)];
        assert_eq!(new.value("k0").as_deref(), Some(b"v".as_slice()));
        assert_eq!(new.log.state(GROUP).first_retained, LogIndex(20));
        let history = new.log.read(GROUP, LogIndex(20)..LogIndex(30), u64::MAX).unwrap();
        assert_eq!(history.len(), 10);
    });
}

/// The pieces of a long snapshot are in flight together: it takes fewer round trips than it has pieces. Operators may
/// limit how many go in a second.
#[test]
fn how_long_a_long_snapshot_takes() {
    const PIECES: u32 = 24;
    let way = Duration::from_millis(100);
    let fill = |rate| fills_a_replica(PIECES, way, rate);
    on_virtual_time(async move {
        let free = fill(0).await;
        assert!(free < 2 * way * PIECES, "{free:?}");
        let bound = fill(2 << 20).await;
        assert!(bound > Duration::from_secs(11), "{bound:?}");
    });
}

/// How long a replica takes to get so many MiB over a network with this delay, at so many bytes a second.
async fn fills_a_replica(pieces: u32, way: Duration, rate: u64) -> Duration {
    let mut cluster = TestCluster::start(1).await;
    let value = "v".repeat(1 << 20);
    for i in 0..pieces {
        cluster.put(&format!("k{i}"), &value).await;
    }
    let leader = &cluster.nodes[&NodeId(1)];
    let group = leader.group();
    let last = group.applied().borrow().unwrap().index;
    group.compact(last, Duration::from_secs(60)).await.unwrap();
    leader.log.retain_from(GROUP, last).unwrap();
    leader.driver.fill_replicas_at(rate);
    cluster.network.set_all_faults(LinkFaults { delay_min: way, delay_max: way, ..LinkFaults::default() });
    let node = TestNode::start(&cluster.network, 2).await;
    node.start_group().await;
    cluster.nodes.insert(NodeId(2), node);
    let began = tokio::time::Instant::now();
    group.add_learner(NodeId(2)).await.unwrap();
    cluster.wait_value(NodeId(2), "k0", &value).await;
    began.elapsed()
}

/// Entries that are damaged on a leader's disk are fetched from a follower, so that a replica can still be filled.
#[test]
fn fills_a_replica_although_the_leader_has_damage() {
    on_virtual_time(async {
        let (mut cluster, away, _) = without_a_follower(50).await;
        let leader = cluster.leader().await;
        let group = cluster.nodes[&leader].group();
        group.compact(LogIndex(30), Duration::from_secs(60)).await.unwrap();
        let log = &cluster.nodes[&leader].log;
        (5..10).for_each(|index| log.damage(GROUP, LogIndex(index)));
        rejoins(&mut cluster, away, MemLog::new()).await;
        assert!(cluster.nodes[&leader].log.damaged(GROUP, 10).is_empty());
        let whole = cluster.nodes[&away].log.read(GROUP, LogIndex(1)..LogIndex(30), u64::MAX).unwrap();
        assert_eq!(whole.len(), 29);
    });
}

/// An entry that the only disk with it has damaged stops nothing: a new replica gets all others, and the state that came
/// of it.
#[test]
fn fills_a_replica_although_an_entry_is_lost() {
    on_virtual_time(async {
        let mut cluster = TestCluster::start(1).await;
        for i in 0..50 {
            cluster.put(&format!("k{i}"), "v").await;
        }
        let first = &cluster.nodes[&NodeId(1)];
        let lost = LogIndex(20);
        first.log.damage(GROUP, lost);
        let group = first.group();
        let flushing = first.driver.clone();
        tokio::spawn(async move {
            loop {
                flushing.flush_state().await.unwrap();
                tokio::time::sleep(Duration::from_secs(5)).await;
            }
        });
        let node = TestNode::start(&cluster.network, 2).await;
        node.start_group().await;
        cluster.nodes.insert(NodeId(2), node);
        group.add_learner(NodeId(2)).await.unwrap();
        cluster.wait_value(NodeId(2), "k49", "v").await;
        group.change_voters(&BTreeSet::from([NodeId(1), NodeId(2)])).await.unwrap();
        cluster.put("k0", "w").await;
        cluster.wait_value(NodeId(2), "k0", "w").await;
        assert_eq!(group.why_stopped(), None);
        let log = &cluster.nodes[&NodeId(2)].log;
        let missing: Vec<LogIndex> = log.damaged(GROUP, 10).into_iter().map(|id| id.index).collect();
        assert_eq!(missing, [lost]);
        assert_eq!(log.read(GROUP, LogIndex(1)..lost, u64::MAX).unwrap().len(), 19);
    });
}

/// A full disk stops no replica: the log can still be purged, which is the way out, and snapshots can still be sent.
#[test]
fn a_full_disk_stops_no_replica() {
    on_virtual_time(async {
        let mut cluster = TestCluster::start(1).await;
        for i in 0..50 {
            cluster.put(&format!("k{i}"), "v").await;
        }
        let disk = cluster.nodes[&NodeId(1)].disk.clone();
        disk.set_capacity(Some(0));
        let group = cluster.nodes[&NodeId(1)].group();
        group.compact(LogIndex(30), Duration::from_secs(60)).await.unwrap();
        cluster.nodes[&NodeId(1)].log.retain_from(GROUP, LogIndex(20)).unwrap();
        let node = TestNode::start(&cluster.network, 2).await;
        node.start_group().await;
        cluster.nodes.insert(NodeId(2), node);
        group.add_learner(NodeId(2)).await.unwrap();
        for i in 0..50 {
            cluster.put(&format!("k{i}"), "w").await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(group.why_stopped(), None);
        cluster.wait_value(NodeId(2), "k49", "w").await;
        assert_eq!(cluster.nodes[&NodeId(2)].value("k0").as_deref(), Some(b"w".as_slice()));
    });
}

/// On a full disk a replica that needs a snapshot lets go of what the leader no longer has: it can't hear of a
/// trim by the log any more, so nothing else would ever make room.
#[test]
fn a_full_replica_makes_room_for_a_snapshot() {
    on_virtual_time(async {
        let cluster = TestCluster::start(3).await;
        for i in 0..30 {
            cluster.put(&format!("k{i}"), "v").await;
        }
        let leader = cluster.leader().await;
        let (id, full) = cluster.nodes.iter().find(|(id, _)| **id != leader).unwrap();
        cluster.wait_value(*id, "k29", "v").await;
        full.driver.flush_state().await.unwrap();
        full.disk.set_capacity(Some(0));
        cluster.network.isolate(*id);
        for i in 30..60 {
            cluster.put(&format!("k{i}"), "v").await;
        }
        for (_, node) in cluster.nodes.iter().filter(|(other, _)| *other != id) {
            node.group().compact(LogIndex(50), Duration::from_secs(60)).await.unwrap();
            node.log.retain_from(GROUP, LogIndex(50)).unwrap();
        }
        // Otherwise the appends that wait in the connection would arrive, and the replica would need no snapshot.
        cluster.network.break_connections(leader, *id);
        cluster.network.heal_all();
        // Flushed entries can be deleted; the last of them records where the log ends.
        while full.log.state(GROUP).first_retained < LogIndex(30) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!((full.group().why_stopped(), full.value("k59")), (None, None));
        full.disk.set_capacity(None);
        cluster.wait_value(*id, "k59", "v").await;
    });
}

/// A cluster that is missing a follower, with a copy of the follower's log. Its state was never flushed, so it
/// must read all of its log to start.
async fn without_a_follower(entries: usize) -> (TestCluster, NodeId, MemLog) {
    let cluster = TestCluster::start(3).await;
    for i in 0..entries {
        cluster.put(&format!("k{i}"), "v").await;
    }
    take_a_follower(cluster, &format!("k{}", entries - 1)).await
}

/// As [`without_a_follower`], once all have the key `last`.
async fn take_a_follower(mut cluster: TestCluster, last: &str) -> (TestCluster, NodeId, MemLog) {
    for node in cluster.nodes.keys() {
        cluster.wait_value(*node, last, "v").await;
    }
    let leader = cluster.leader().await;
    let follower = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    cluster.network.kill(follower);
    let old = cluster.nodes.remove(&follower).unwrap();
    old.driver.shutdown().await;
    let log = MemLog::new();
    let entries = old.log.read(GROUP, LogIndex(0)..LogIndex(u64::MAX), u64::MAX).unwrap();
    log.save_vote(GROUP, old.log.state(GROUP).vote.unwrap(), Box::new(|_| ())).unwrap();
    log.append(GROUP, entries, Box::new(|_| ())).unwrap();
    (cluster, follower, log)
}

/// Starts the follower again and waits until it has what is written from now on.
async fn rejoins(cluster: &mut TestCluster, follower: NodeId, log: MemLog) {
    let node = TestNode::start_on(&cluster.network, follower.0, log).await;
    node.start_group().await;
    assert!(node.log.damaged(GROUP, 10).is_empty());
    cluster.nodes.insert(follower, node);
    cluster.put("k0", "w").await;
    cluster.wait_value(follower, "k0", "w").await;
}

/// A replica whose disk has damaged what it must read to start gets that from its peers, whom it doesn't know
/// as members yet.
#[test]
fn a_starting_replica_fetches_what_is_damaged() {
    on_virtual_time(async {
        let (mut cluster, follower, log) = without_a_follower(10).await;
        log.damage(GROUP, LogIndex(5));
        rejoins(&mut cluster, follower, log).await;
        assert_eq!(cluster.nodes[&follower].value("k3").as_deref(), Some(b"v".as_slice()));
    });
}

/// At its start consensus reads back to the last two changes of members, no further. Damage before those is found all
/// the same, while the replica can still wait for peers: at apply it would stop.
#[test]
fn damage_that_nobody_has_noticed_is_settled_before_the_start() {
    on_virtual_time(async {
        let cluster = TestCluster::start(3).await;
        for i in 0..100 {
            cluster.put(&format!("k{i}"), "v").await;
        }
        let leader = cluster.nodes[&cluster.leader().await].group();
        leader.add_learner(NodeId(4)).await.unwrap();
        leader.remove_learners(&[NodeId(4)].into()).await.unwrap();
        cluster.put("last", "v").await;
        let (mut cluster, follower, log) = take_a_follower(cluster, "last").await;
        log.damage_unnoticed(GROUP, LogIndex(5));
        let node = TestNode::start_on(&cluster.network, follower.0, log).await;
        cluster.network.isolate(follower);
        assert!(node.try_start_group().await.is_err_and(|refused| refused.waits_for_peers()));
        cluster.network.heal_all();
        node.start_group().await;
        cluster.nodes.insert(follower, node);
        cluster.wait_value(follower, "k3", "v").await;
    });
}

/// Its peers may keep only what came of the entry: then it is rebuilt, from a snapshot.
#[test]
fn a_starting_replica_is_refilled_when_the_damaged_is_compacted() {
    on_virtual_time(async {
        let (mut cluster, follower, log) = without_a_follower(50).await;
        log.damage(GROUP, LogIndex(5));
        for node in cluster.nodes.values() {
            node.group().compact(LogIndex(30), Duration::from_secs(60)).await.unwrap();
            node.log.retain_from(GROUP, LogIndex(20)).unwrap();
        }
        rejoins(&mut cluster, follower, log).await;
        let node = &cluster.nodes[&follower];
        assert_eq!(node.value("k3").as_deref(), Some(b"v".as_slice()));
        assert_eq!(
            (node.log.state(GROUP).first_retained, node.log.state(GROUP).amnesia),
            (LogIndex(20), false)
        );
    });
}

/// Damage may take the terms of entries with their bytes. A replica that leads by a log with wrong terms would
/// stop, or confuse its followers.
#[test]
fn a_replica_that_has_lost_terms_can_lead() {
    on_virtual_time(async {
        let cluster = TestCluster::start(3).await;
        for i in 0..10 {
            cluster.put(&format!("k{i}"), "v").await;
        }
        let leader = cluster.leader().await;
        let successor = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
        cluster.wait_value(successor, "k9", "v").await;
        let node = &cluster.nodes[&successor];
        node.driver.stop_group(GROUP).await;
        (3..9).for_each(|index| node.log.damage_with_term(GROUP, LogIndex(index)));
        node.start_group().await;
        let state = node.log.state(GROUP);
        assert_eq!((state.purged, state.first_retained), (state.last, LogIndex(0)));
        cluster.put("a", "1").await;
        cluster.wait_value(successor, "a", "1").await;
        cluster.nodes[&leader].group().transfer_leader(successor).await.unwrap();
        cluster.nodes[&successor]
            .group()
            .raft()
            .wait(None)
            .current_leader(successor.0, "it leads")
            .await
            .unwrap();
        cluster.put("b", "2").await;
        cluster.wait_value(leader, "b", "2").await;
    });
}

/// An entry that was never committed is in nobody's log, and isn't missed.
#[test]
fn a_starting_replica_drops_what_is_damaged_and_was_never_committed() {
    on_virtual_time(async {
        let (mut cluster, follower, log) = without_a_follower(10).await;
        let mut entry = log.read(GROUP, LogIndex(5)..LogIndex(6), u64::MAX).unwrap().remove(0);
        let last = log.state(GROUP).last.unwrap();
        entry.id = LogId { index: LogIndex(last.index.0 + 1), ..last };
        log.append(GROUP, vec![entry], Box::new(|_| ())).unwrap();
        log.damage(GROUP, LogIndex(last.index.0 + 1));
        rejoins(&mut cluster, follower, log).await;
    });
}

/// An entry whose bytes are damaged on the leader's disk is fetched from a peer when it is needed.
#[test]
fn repairs_a_damaged_entry() {
    on_virtual_time(async {
        let mut cluster = TestCluster::start(3).await;
        for i in 0..10 {
            cluster.put(&format!("k{i}"), "v").await;
        }
        for node in cluster.nodes.keys() {
            cluster.wait_value(*node, "k9", "v").await;
        }
        let leader = cluster.leader().await;
        let damaged = LogIndex(5);
        cluster.nodes[&leader].log.damage(GROUP, damaged);
        let node = TestNode::start(&cluster.network, 4).await;
        node.start_group().await;
        cluster.nodes.insert(NodeId(4), node);
        cluster.nodes[&leader].group().add_learner(NodeId(4)).await.unwrap();
        cluster.wait_value(NodeId(4), "k9", "v").await;
        assert!(cluster.nodes[&leader].log.damaged(GROUP, 10).is_empty());
    });
}

/// A replica that has forgotten doesn't vote, and votes again once a leader has refilled it.
#[test]
fn an_amnesiac_votes_only_when_refilled() {
    on_virtual_time(async {
        let mut cluster = TestCluster::start(3).await;
        cluster.put("a", "1").await;
        let leader = cluster.leader().await;
        let amnesiac = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
        cluster.network.kill(amnesiac);
        let old = cluster.nodes.remove(&amnesiac).unwrap();
        old.driver.shutdown().await;
        let node = TestNode::start(&cluster.network, amnesiac.0).await;
        node.log.set_amnesia(GROUP);
        let group = node.start_group().await;
        cluster.nodes.insert(amnesiac, node);
        while cluster.nodes[&amnesiac].log.state(GROUP).amnesia {
            cluster.put("b", "2").await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(cluster.nodes[&amnesiac].value("a").as_deref(), Some(b"1".as_slice()));
        assert!(group.status().leader.is_some());
    });
}

/// A group that this disk may have forgotten isn't recreated; one that can't have been here is.
#[test]
fn a_forgotten_group_is_not_made_anew() {
    on_virtual_time(async {
        let node = TestNode::start(&MemNetwork::new(MemOptions::default()), 1).await;
        node.log.set_doubt();
        let voters = BTreeSet::from([NodeId(1)]);
        let done = Box::new(|_| ());
        node.start_group().await.initialize(&voters).await.unwrap();
        assert_eq!(node.log.state(GROUP).last, None);
        node.driver.stop_group(GROUP).await;
        node.log.trust_unknown_groups(&[GROUP], done.clone()).unwrap();
        node.start_group().await.initialize(&voters).await.unwrap();
        tokio::time::sleep(Duration::from_secs(30)).await;
        assert!(node.log.state(GROUP).last.is_none() && !node.group().is_leader());

        let node = TestNode::start(&MemNetwork::new(MemOptions::default()), 1).await;
        node.log.set_doubt();
        node.log.trust_unknown_groups(&[], done).unwrap();
        let group = node.start_group().await;
        group.initialize(&voters).await.unwrap();
        group.applied().wait_for(|applied| applied.is_some()).await.unwrap();
        assert!(group.is_leader());
    });
}

/// A cluster whose node that was asked for left the group, and was told so; gives the leader and it.
async fn with_a_leaver(isolated: bool) -> (TestCluster, NodeId, NodeId) {
    let mut cluster = TestCluster::start(3).await;
    cluster.put("a", "1").await;
    let leader = cluster.leader().await;
    for node in cluster.nodes.keys() {
        cluster.wait_value(*node, "a", "1").await;
    }
    let node = TestNode::start(&cluster.network, 4).await;
    node.start_group().await;
    cluster.nodes.insert(NodeId(4), node);
    let followers: Vec<NodeId> =
        cluster.nodes.keys().copied().filter(|id| *id != leader && id.0 != 4).collect();
    if isolated {
        cluster.network.isolate(followers[1]);
    }
    let group = cluster.nodes[&leader].group();
    group.add_learner(NodeId(4)).await.unwrap();
    cluster.wait_value(NodeId(4), "a", "1").await;
    let others: BTreeSet<NodeId> = cluster.nodes.keys().copied().collect();
    let leaving = &cluster.nodes[&followers[0]].driver;
    let confirmed = leaving.confirm(GROUP, &others, Duration::from_secs(5)).await.unwrap();
    assert!(confirmed.has_member(followers[0]) && confirmed.has_member(NodeId(4)));
    group.change_voters(&BTreeSet::from([leader, NodeId(4)])).await.unwrap();
    leaving.stop_group(GROUP).await;
    let confirmed = leaving.confirm(GROUP, &others, Duration::from_secs(5)).await.unwrap();
    assert!(!confirmed.has_member(followers[0]) && confirmed.has_member(leader));
    (cluster, leader, followers[0])
}

/// A replica that was removed leaves nothing behind but its vote, also when its rows outlived a crash; should it be
/// placed here again, it is filled again and votes again.
#[test]
fn a_removed_replica_can_come_back() {
    on_virtual_time(async {
        let (cluster, leader, left) = with_a_leaver(false).await;
        let node = &cluster.nodes[&left];
        let mut last = 0;
        for _ in 0..1000 {
            let reply = cluster.nodes[&leader].group().propose(Command::default()).await.unwrap();
            last = u64::from_be_bytes(reply.0.as_ref().try_into().unwrap());
        }
        // As after a crash between the removal from the log and that of the rows.
        node.log.remove_group(GROUP, Box::new(|_| ())).unwrap();
        assert!(node.value("a").is_some() && node.log.state(GROUP).removed);
        let group = node.start_group().await;
        assert!(node.value("a").is_none());
        cluster.nodes[&leader].group().add_learner(left).await.unwrap();
        while node.log.state(GROUP).amnesia {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        // Everything that the leader had, though its term began long before.
        assert!(node.group().applied().borrow().unwrap().index >= LogIndex(last));
        assert!(!node.log.state(GROUP).removed && node.value("a").is_some());
        node.driver.stop_group(GROUP).await;
        group.remove().await.unwrap();
        let state = node.log.state(GROUP);
        assert_eq!((state.last, state.removed, node.value("a")), (None, true, None));
        assert!(state.vote.is_some() && node.log.groups().is_empty());
    });
}

/// A former member that missed the change of members, and one that was removed and is back empty, are a
/// majority of the old members: they must not elect a leader beside the real group.
#[test]
fn a_removed_replica_elects_nobody() {
    on_virtual_time(async {
        let (cluster, leader, left) = with_a_leaver(true).await;
        let stale = *cluster.nodes.keys().find(|id| ![leader, left, NodeId(4)].contains(id)).unwrap();
        cluster.nodes[&left].log.remove_group(GROUP, Box::new(|_| ())).unwrap();
        cluster.nodes[&left].start_group().await;
        cluster.network.kill(leader);
        cluster.network.kill(NodeId(4));
        cluster.network.heal_all();
        for _ in 0..200 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            assert!(!cluster.nodes[&stale].group().is_leader());
        }
        assert!(cluster.nodes[&stale].group().status().voters.contains(&left));
    });
}

/// A command whose head the log can't hold is refused, and harms nobody; the largest that it can goes.
#[test]
fn a_head_that_is_too_long_is_refused() {
    on_virtual_time(async {
        let cluster = TestCluster::start(1).await;
        cluster.put("a", "1").await;
        let group = cluster.nodes[&NodeId(1)].group();
        let command = |len: usize| Command { head: Bytes::from(vec![b'h'; len]), body: Bytes::new() };
        assert!(matches!(group.propose(command(65_536)).await, Err(ProposeError::Refused { .. })));
        group.propose(command(65_535)).await.unwrap();
    });
}

/// An entry of a later version stops the replica; it is not skipped.
#[test]
fn an_unknown_entry_stops_the_replica() {
    on_virtual_time(async {
        let cluster = TestCluster::start(1).await;
        let command = Command { head: Bytes::from_static(b"later version"), body: Bytes::new() };
        let group = cluster.nodes[&NodeId(1)].group();
        assert!(matches!(group.propose(command).await, Err(ProposeError::Unknown { .. })));
        while group.status().stopped.is_none() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let command = Command { head: Bytes::from_static(b"a"), body: Bytes::new() };
        assert!(group.propose(command).await.is_err());
    });
}

/// A log that isn't written holds up the end of a node for ten seconds, not for ever: a replica waits for its
/// vote to be durable.
#[test]
fn a_stuck_log_does_not_keep_the_process() {
    on_virtual_time(async {
        let network = MemNetwork::new(MemOptions::default());
        let node = TestNode::start_on(&network, 1, MemLog::manual()).await;
        let group = node.start_group().await;
        let initializing = tokio::spawn(async move { group.initialize(&BTreeSet::from([NodeId(1)])).await });
        while node.log.state(GROUP).vote.is_none() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let started = tokio::time::Instant::now();
        let stopped = tokio::time::timeout(Duration::from_secs(60), node.driver.shutdown()).await;
        assert_eq!((stopped, started.elapsed().as_secs()), (Ok(()), 10));
        assert!(node.driver.groups().is_empty());
        initializing.abort();
    });
}
