//! The rounds that the groups of a node share, and the task that the futures of a replica share.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_env::Entropy;
use fleetline_env::memory::SeededEntropy;
use fleetline_raft_group::{
    Blocking, Command, Group, Machine, MachineError, ProposeError, Reply, SnapshotStore,
};
use fleetline_raft_transport::memory::{LinkFaults, MemNetwork, MemOptions};
use fleetline_state::{KeyKind, StateBatch, StateStore};
use fleetline_types::{GroupId, LogId, NodeId};
use tokio::sync::oneshot;
use tokio::task::{self, JoinHandle};
use tokio::time::{sleep, timeout};

use super::{GROUP, Register, TestCluster, TestNode, on_virtual_time};

/// A proposal's group, key and outcome.
type Proposal = (GroupId, Bytes, JoinHandle<Result<Reply, ProposeError>>);

/// Far more groups than sharing needs.
fn groups() -> impl Iterator<Item = GroupId> {
    (1..=16).map(GroupId)
}

/// Fails a test that is stuck, which heartbeats would keep running.
fn run(test: impl Future<Output = ()>) {
    on_virtual_time(async { timeout(Duration::from_secs(300), test).await.expect("everything finishes") });
}

fn index_of(reply: &Reply) -> u64 {
    u64::from_be_bytes(reply.0.as_ref().try_into().unwrap())
}

pub(super) async fn start_group(node: &TestNode, id: GroupId, machine: impl Machine) -> Group {
    let snapshots = SnapshotStore::new(
        id,
        node.snapshots.clone(),
        node.log.clone(),
        node.store.clone(),
        Blocking::Inline,
    );
    node.driver.start_group(id, Box::new(machine), Arc::new(snapshots)).await.unwrap()
}

/// Three nodes, of which the first leads all groups.
async fn start() -> TestCluster {
    let cluster = TestCluster::start(3).await;
    for id in groups().filter(|id| *id != GROUP) {
        for node in cluster.nodes.values() {
            start_group(node, id, Register(id)).await;
        }
        let first = cluster.nodes[&NodeId(1)].driver.group(id).unwrap();
        first.initialize(&cluster.nodes.keys().copied().collect()).await.unwrap();
    }
    cluster
}

/// The leader of each group, once all replicas have applied a new entry from it.
async fn settled_leaders(cluster: &TestCluster) -> Vec<Group> {
    let settle = |id: GroupId| async move {
        let replicas: Vec<Group> =
            cluster.nodes.values().map(|node| node.driver.group(id).unwrap()).collect();
        loop {
            if let Some(leader) = replicas.iter().find(|replica| replica.is_leader())
                && let Ok(reply) = leader.propose(Command::default()).await
            {
                let index = index_of(&reply);
                for replica in &replicas {
                    replica
                        .applied()
                        .wait_for(|last| last.is_some_and(|last| last.index.0 >= index))
                        .await
                        .unwrap();
                }
                return leader.clone();
            }
            sleep(Duration::from_millis(20)).await;
        }
    };
    futures::future::join_all(groups().map(settle)).await
}

/// Poisson-like load: in each millisecond, each group gets a proposal with a probability of a half. Nobody waits for a reply.
async fn load(leaders: &[Group], millis: Range<u64>, as_records: bool) -> Vec<Proposal> {
    let random = SeededEntropy::new(millis.start);
    let mut proposals = Vec::new();
    for now in millis {
        for (id, leader) in groups().zip(leaders).filter(|_| random.next_u64() < u64::MAX / 2) {
            let (leader, key) = (leader.clone(), Bytes::from(now.to_string()));
            let command = Command { head: key.clone(), body: key.clone() };
            let outcome = tokio::spawn(async move {
                if as_records { leader.propose_records(command).await } else { leader.propose(command).await }
            });
            proposals.push((id, key, outcome));
        }
        sleep(Duration::from_millis(1)).await;
    }
    proposals
}

/// Virtual time has no busy CPU. Commits that become much slower than they were look the same to a leader.
async fn congested_leaders(cluster: &TestCluster) -> Vec<Group> {
    let leaders = settled_leaders(cluster).await;
    leaders[0].propose_records(Command::default()).await.unwrap();
    let [delay_min, delay_max] = [3, 4].map(Duration::from_millis);
    cluster.network.set_all_faults(LinkFaults { delay_min, delay_max, ..LinkFaults::default() });
    leaders
}

/// Checks that all proposals finish, and that the acknowledged proposals are in order and on every node. Returns the
/// positions of those that failed.
async fn check(cluster: &TestCluster, proposals: Vec<Proposal>) -> Vec<usize> {
    let (mut acknowledged, mut failed) = (Vec::new(), Vec::new());
    for (position, (id, key, outcome)) in proposals.into_iter().enumerate() {
        match outcome.await.unwrap() {
            Ok(reply) => acknowledged.push((id, key, index_of(&reply))),
            Err(_) => failed.push(position),
        }
    }
    settled_leaders(cluster).await;
    let mut last = BTreeMap::new();
    for (id, key, index) in acknowledged {
        assert!(last.insert(id, index) < Some(index), "{key:?} of {id} is out of order");
        for node in cluster.nodes.values() {
            assert_eq!(node.store.get(id, KeyKind::Setting, &key).unwrap(), Some(key.clone()), "{id}");
        }
    }
    failed
}

#[test]
fn records_of_many_groups_need_fewer_requests_and_keep_their_order() {
    let [separate, shared] = [false, true].map(|as_records| {
        let mut requests = 0;
        run(async {
            let cluster = start().await;
            let leaders = congested_leaders(&cluster).await;
            let before = cluster.network.counters().requests;
            // For about a second, separate rounds wait too, until they have learned that these senders keep their own pace.
            let proposals = load(&leaders, 0..2400, as_records).await;
            requests = cluster.network.counters().requests - before;
            assert_eq!(check(&cluster, proposals).await, Vec::<usize>::new());
        });
        requests
    });
    assert!(shared < separate * 9 / 10, "{shared} requests with shared rounds, {separate} without");
}

#[test]
fn records_finish_and_keep_their_order_across_a_crash_of_the_leader() {
    run(async {
        let mut cluster = start().await;
        let mut proposals = load(&congested_leaders(&cluster).await, 0..100, true).await;
        let before_crash = proposals.len();
        cluster.network.kill(NodeId(1));
        cluster.nodes.remove(&NodeId(1)).unwrap().driver.shutdown().await;
        proposals.extend(load(&settled_leaders(&cluster).await, 100..200, true).await);
        let failed = check(&cluster, proposals).await;
        assert!((1..before_crash).contains(&failed.len()), "the crash interrupts some proposals: {failed:?}");
        assert!(failed.iter().all(|position| *position < before_crash), "{failed:?}");
    });
}

/// Replies with the ID of the tokio task that applies the entry.
struct TaskReporter;

impl Machine for TaskReporter {
    fn load(&mut self, _store: &dyn StateStore) -> Result<(), MachineError> {
        Ok(())
    }

    fn apply(
        &mut self,
        _id: LogId,
        _command: &Command,
        _out: &mut StateBatch,
    ) -> Result<Reply, MachineError> {
        Ok(Reply(task::id().to_string().into()))
    }

    fn end_of_round(&mut self, _out: &mut StateBatch) -> Result<(), MachineError> {
        Ok(())
    }

    fn published(&mut self, _id: LogId) {}
}

/// The runtime recognizes openraft's state machine worker by its type name, which an upgrade can change.
#[test]
fn entries_are_applied_outside_the_shared_task() {
    run(async {
        let network = MemNetwork::new(MemOptions::default());
        let node = TestNode::start(&network, 1).await;
        let group = start_group(&node, GROUP, TaskReporter).await;
        group.initialize(&[NodeId(1)].into()).await.unwrap();
        group.applied().wait_for(|applied| applied.is_some()).await.unwrap();
        let (sender, shared) = oneshot::channel();
        group.spawn(async move { sender.send(task::id()).unwrap() });
        let shared = shared.await.unwrap();
        assert_eq!(
            group.raft().with_raft_state(|_| task::id()).await.unwrap(),
            shared,
            "consensus runs there"
        );
        assert_ne!(group.propose(Command::default()).await.unwrap().0, shared.to_string());
    });
}
