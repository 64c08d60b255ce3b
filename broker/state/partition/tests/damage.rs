//! Readers of a replica whose disk has lost entries: they get all that another replica has, and not much later.
//! Workflow runs on a replica whose disk is full.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
use fleetline_env::memory::{ManualClock, MemDisk};
use fleetline_log::NodeLog;
use fleetline_log::memory::MemLog;
use fleetline_native::HubError;
use fleetline_partition::{HubTime, Partition, PartitionMachine, PartitionParts};
use fleetline_raft_driver::{Driver, DriverOptions};
use fleetline_raft_group::{Blocking, GroupConfig, SnapshotStore};
use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
use fleetline_raft_transport::{PeerAddress, PeerTransport};
use fleetline_runs::{Question, RunCommit, RunFilter, RunHead, RunId, RunRequest, RunStatus, Turn};
use fleetline_snapshot::{SnapshotDir, SnapshotOptions};
use fleetline_state::StateStore;
use fleetline_state::memory::MemState;
use fleetline_streams::StreamLimits;
use fleetline_types::{GroupId, LogIndex, NodeId, Offset, PartitionId, Term, TimestampMs};
use tokio::time::Instant;

const P: PartitionId = PartitionId(0);

struct Replica {
    log: Arc<MemLog>,
    partition: Arc<Partition>,
    _driver: Arc<Driver>,
}

async fn replica(network: &MemNetwork, node: NodeId) -> Replica {
    let log = Arc::new(MemLog::new());
    let store = Arc::new(MemState::new());
    let (own, store): (_, Arc<dyn StateStore>) = (log.clone(), store);
    let log: Arc<dyn NodeLog> = log;
    let config = GroupConfig::default();
    let parts = (log.clone(), store.clone());
    let options = DriverOptions { node, config, log: parts.0, store: parts.1 };
    let driver = Driver::start(options, async |handler| {
        Ok::<_, std::convert::Infallible>(network.endpoint(node, handler) as Arc<dyn PeerTransport>)
    });
    let driver = driver.await.unwrap_or_else(|never| match never {});
    for peer in [1, 2].map(NodeId).into_iter().filter(|peer| *peer != node) {
        driver.transport().set_peer(peer, PeerAddress { address: peer.to_string() });
    }
    let group = GroupId::of_partition(P);
    let snapshots = SnapshotDir::open(Arc::new(MemDisk::new()), SnapshotOptions::new("snap")).unwrap();
    let snapshots = SnapshotStore::new(group, snapshots, log.clone(), store.clone(), Blocking::Inline);
    let (machine, published) = PartitionMachine::new(P, 1, StreamLimits::default(), store.clone());
    let group = driver.start_group(group, Box::new(machine), Arc::new(snapshots)).await.unwrap();
    let clock = Arc::new(ManualClock::new(TimestampMs(1)));
    let clock = Arc::new(HubTime::of_node(clock, store.as_ref(), 1));
    let blocking = Blocking::Inline;
    let parts = PartitionParts { partition: P, partitions: 1, group, log, store, clock, published, blocking };
    Replica { log: own, partition: Partition::new(parts), _driver: driver }
}

/// The leader's disk has lost all entries of a long stream. Each is fetched from the other replica when a reader comes
/// to it; a pause for each of them would make the stream as good as unreadable.
#[tokio::test(start_paused = true)]
async fn a_lost_log_is_read_at_a_good_pace() {
    const BATCHES: u64 = 1000;
    let network = MemNetwork::new(MemOptions::default());
    let replicas = [replica(&network, NodeId(1)).await, replica(&network, NodeId(2)).await];
    let voters = BTreeSet::from([NodeId(1), NodeId(2)]);
    replicas[0].partition.group().initialize(&voters).await.unwrap();
    let led = || replicas.iter().position(|replica| replica.partition.group().is_leader());
    while led().is_none() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let leader = &replicas[led().unwrap()];
    for _ in 0..BATCHES {
        let mut builder = BatchBuilder::default();
        builder.push(&RecordRef { device: b"d", body: b"x", ..RecordRef::default() }).unwrap();
        let batch = builder.finish(Producer::default(), Compression::None).unwrap();
        leader.partition.append(batch).await.unwrap();
    }
    while replicas.iter().any(|replica| replica.partition.head().next.0 < BATCHES) {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let group = GroupId::of_partition(P);
    let last = leader.log.state(group).last.unwrap().index;
    (1..=last.0).for_each(|index| leader.log.damage(group, LogIndex(index)));
    let begun = Instant::now();
    let mut next = Offset(0);
    while next.0 < BATCHES {
        let reply = leader.partition.read(next, 1 << 20, Duration::from_secs(10)).await.unwrap();
        assert!(reply.next > next, "nothing was given at {next}");
        next = reply.next;
    }
    let took = begun.elapsed();
    assert!(took < Duration::from_secs(10), "{BATCHES} batches took {took:?}");
}

/// A refused turn doesn't use up its commit's number.
#[tokio::test(start_paused = true)]
async fn a_full_disk_refuses_turns_but_lets_history_be_deleted() {
    let network = MemNetwork::new(MemOptions::default());
    let Replica { log, partition, _driver } = replica(&network, NodeId(1)).await;
    partition.group().initialize(&BTreeSet::from([NodeId(1)])).await.unwrap();
    while partition.read_barrier().await.is_err() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    partition.follow_level(3).await.unwrap();
    let claim = RunCommit::claim(Term(1));
    let first = |epoch| RunCommit { epoch, number: 1, ..RunCommit::default() };
    let run = |epoch| {
        let head =
            RunHead { id: RunId::new(P, epoch, 0), status: RunStatus::Failed.into(), ..RunHead::default() };
        RunCommit { turns: vec![Turn { head, ..Turn::default() }], ..first(epoch) }
    };
    let list = RunRequest { question: Some(Question::List(RunFilter::default())), local: false };
    partition.commit_runs(&claim).await.unwrap();
    partition.commit_runs(&run(1)).await.unwrap();

    log.set_full(true);
    partition.commit_runs(&claim).await.unwrap();
    assert!(matches!(partition.commit_runs(&run(2)).await, Err(HubError::DiskFull(_))));
    let drops = vec![partition.ask_runs(list.clone()).await.unwrap().heads[0].id];
    partition.commit_runs(&RunCommit { drops, ..first(2) }).await.unwrap();
    assert!(partition.ask_runs(list).await.unwrap().heads.is_empty());
}
