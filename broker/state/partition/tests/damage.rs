//! Readers of a replica whose disk has lost entries: they get all that another replica has, and not much later.
//! Records that no replica has, and the recovery of a log with damaged entries. Workflow runs on a replica whose disk is full.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
use fleetline_devices::{
    Bulk, BulkItem, CommandRow, Condition, DeleteDevice, DeviceCommand, DeviceKey, DeviceQuery, DeviceState,
    LockCommand, Op, PutDevice, SendCommand,
};
use fleetline_env::memory::{ManualClock, MemDisk};
use fleetline_log::NodeLog;
use fleetline_log::memory::MemLog;
use fleetline_native::HubError;
use fleetline_partition::{HubTime, Partition, PartitionMachine, PartitionParts, Replayed, Salvage};
use fleetline_raft_driver::{Driver, DriverOptions};
use fleetline_raft_group::{Blocking, Command, GroupConfig, SnapshotStore};
use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
use fleetline_raft_transport::{PeerAddress, PeerTransport};
use fleetline_runs::{Question, RunCommit, RunFilter, RunHead, RunId, RunRequest, RunStatus, Turn};
use fleetline_snapshot::{SnapshotDir, SnapshotOptions};
use fleetline_state::memory::MemState;
use fleetline_state::{StateBatch, StateStore};
use fleetline_streams::{StreamCommand, StreamLimits, StreamQuery};
use fleetline_types::{
    GroupId, LEVEL_MIN, LogId, LogIndex, MemberId, NodeId, Offset, PartitionId, ProducerId, Term, TimestampMs,
};
use tokio::time::Instant;

const P: PartitionId = PartitionId(0);

pub(super) struct Replica {
    pub(super) log: Arc<MemLog>,
    pub(super) partition: Arc<Partition>,
    pub(super) driver: Arc<Driver>,
}

pub(super) async fn replica(network: &MemNetwork, node: NodeId) -> Replica {
    replica_on(network, node, Arc::new(MemLog::new()), Arc::new(MemState::new())).await
}

pub(super) async fn replica_on(
    network: &MemNetwork,
    node: NodeId,
    log: Arc<MemLog>,
    store: Arc<MemState>,
) -> Replica {
    let (own, store): (_, Arc<dyn StateStore>) = (log.clone(), store);
    let log: Arc<dyn NodeLog> = log;
    let config = GroupConfig::default();
    let parts = (log.clone(), store.clone());
    let options = DriverOptions { node, config, log: parts.0, store: parts.1 };
    let driver = Driver::start(options, async |handler| {
        Ok::<_, std::convert::Infallible>(network.endpoint(node, handler) as Arc<dyn PeerTransport>)
    });
    let driver = driver.await.unwrap_or_else(|never| match never {});
    for peer in [1, 2, 3].map(NodeId).into_iter().filter(|peer| *peer != node) {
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
    Replica { log: own, partition: Partition::new(parts), driver }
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
    let Replica { log, partition, driver: _driver } = replica(&network, NodeId(1)).await;
    partition.group().initialize(&BTreeSet::from([NodeId(1)])).await.unwrap();
    while partition.read_barrier().await.is_err() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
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

pub(super) fn batch_of(sequence: u64) -> Bytes {
    let mut builder = BatchBuilder::default();
    builder.push(&RecordRef { device: b"d", body: &[sequence as u8], ..RecordRef::default() }).unwrap();
    builder
        .finish(Producer { id: ProducerId(7), epoch: 1, first_sequence: sequence }, Compression::None)
        .unwrap()
}

/// Makes the first replica the leader of a new partition, which is at level 1.
pub(super) async fn elect(replicas: &[Replica]) {
    let voters = (1..=replicas.len() as u64).map(NodeId).collect();
    replicas[0].partition.group().initialize(&voters).await.unwrap();
    while replicas[0].partition.read_barrier().await.is_err() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Proposes an entry without the partition's level guard, as releases before 0.6.0 did.
pub(super) async fn propose_unguarded(partition: &Partition, (head, body): (Bytes, Bytes)) {
    partition.group().propose(Command { head, body }).await.unwrap();
}

pub(super) fn raise(to: u32) -> (Bytes, Bytes) {
    (StreamCommand::RaiseLevel { to }.encode(), Bytes::new())
}

/// Appends the batches 0 to `count` of one producer on the leader. Returns the index of the first batch's entry.
async fn fill(replicas: &[Replica], count: u64) -> u64 {
    elect(replicas).await;
    replicas[0].partition.follow_level(LEVEL_MIN).await.unwrap();
    let first = replicas[0].log.state(GroupId::of_partition(P)).last.unwrap().index.0 + 1;
    for sequence in 0..count {
        replicas[0].partition.append(batch_of(sequence)).await.unwrap();
    }
    while replicas.iter().any(|replica| replica.partition.head().next.0 < count) {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    first
}

#[tokio::test(start_paused = true)]
async fn a_group_of_reads_equals_single_reads_and_skips_nothing() {
    let network = MemNetwork::new(MemOptions::default());
    let replicas = [replica(&network, NodeId(1)).await];
    let first = fill(&replicas, 6).await;
    let Replica { log, partition, .. } = &replicas[0];
    log.damage(GroupId::of_partition(P), LogIndex(first + 2));
    for (offsets, max_bytes, count) in
        [([5, 3, 0], u64::MAX, 3), ([0, 1, 3], 1, 1), ([1, 2, 3], u64::MAX, 1), ([4, 6, 5], u64::MAX, 1)]
    {
        let offsets = offsets.map(Offset);
        let mut expected = Vec::new();
        for offset in &offsets[..count] {
            expected.push(partition.read(*offset, 1, Duration::ZERO).await.unwrap());
        }
        assert_eq!(partition.read_each(offsets.to_vec(), max_bytes).await, expected);
    }
}

/// Readers are told where the stream continues, but only after every replica has lost the records.
#[tokio::test(start_paused = true)]
async fn readers_continue_after_records_that_no_replica_has() {
    for count in [1, 2] {
        let network = MemNetwork::new(MemOptions::default());
        let mut replicas = Vec::new();
        for node in 1..=count {
            replicas.push(replica(&network, NodeId(node)).await);
        }
        let first = fill(&replicas, 6).await;
        let group = GroupId::of_partition(P);
        for replica in &replicas {
            [2, 3].into_iter().for_each(|offset| replica.log.damage(group, LogIndex(first + offset)));
        }
        replicas[0].log.damage(group, LogIndex(first + 4));
        let partition = &replicas[0].partition;
        let (mut next, mut read, mut lost) = (Offset(0), Vec::new(), Vec::new());
        while next.0 < 6 {
            match partition.read(next, 1 << 20, Duration::from_secs(60)).await {
                Ok(reply) => read.extend(std::mem::replace(&mut next, reply.next).0..reply.next.0),
                Err(HubError::OffsetGone { start, .. }) => {
                    lost.extend(std::mem::replace(&mut next, start).0..start.0)
                }
                Err(error) => panic!("{error}"),
            }
        }
        let expected =
            if count == 1 { (vec![0, 1, 5], vec![2, 3, 4]) } else { (vec![0, 1, 4, 5], vec![2, 3]) };
        assert_eq!(partition.lost_entries(), expected.1.len());
        assert_eq!((read, lost), expected);
    }
}

/// A replica that is down may still have the record.
#[tokio::test(start_paused = true)]
async fn a_record_is_not_given_up_while_a_replica_is_silent() {
    let network = MemNetwork::new(MemOptions::default());
    let replicas = [replica(&network, NodeId(1)).await, replica(&network, NodeId(2)).await];
    let first = fill(&replicas, 2).await;
    network.kill(NodeId(2));
    replicas[0].log.damage(GroupId::of_partition(P), LogIndex(first));
    let read = replicas[0].partition.read(Offset(0), 1 << 20, Duration::from_secs(600)).await;
    assert!(matches!(read, Err(HubError::Damaged(_))), "{read:?}");
}

/// The other replica has the record again when its disk is back.
#[tokio::test(start_paused = true)]
async fn a_read_error_of_a_peer_is_no_denial() {
    let network = MemNetwork::new(MemOptions::default());
    let replicas = [replica(&network, NodeId(1)).await, replica(&network, NodeId(2)).await];
    let first = LogIndex(fill(&replicas, 2).await);
    replicas.iter().for_each(|replica| replica.log.damage(GroupId::of_partition(P), first));
    replicas[1].log.set_outage(true);
    assert!(replicas[0].partition.group().is_whole(first).await.is_err());
    replicas[1].log.set_outage(false);
    assert!(!replicas[0].partition.group().is_whole(first).await.unwrap());
}

/// Only the first node has asked while all nodes were up.
#[tokio::test(start_paused = true)]
async fn a_record_that_all_replicas_have_denied_stays_lost_while_one_is_down() {
    let network = MemNetwork::new(MemOptions::default());
    let mut replicas = Vec::new();
    for node in 1..=3 {
        replicas.push(replica(&network, NodeId(node)).await);
    }
    let first = LogIndex(fill(&replicas, 2).await);
    replicas.iter().for_each(|replica| replica.log.damage(GroupId::of_partition(P), first));
    assert!(!replicas[0].partition.group().is_whole(first).await.unwrap());
    network.kill(NodeId(3));
    for replica in &replicas[..2] {
        assert!(!replica.partition.group().is_whole(first).await.unwrap());
    }
}

/// The batches after a lost batch are kept although their sequence has a gap, and a resent batch is still recognized. A
/// checkpoint in the old numbering would skip a record, so it moves back.
#[tokio::test(start_paused = true)]
async fn a_recovery_keeps_the_batches_after_a_damaged_batch() {
    let network = MemNetwork::new(MemOptions::default());
    let replicas = [replica(&network, NodeId(1)).await];
    let first = fill(&replicas, 5).await;
    let Replica { log, partition, .. } = &replicas[0];
    partition.append(batch_of(4)).await.unwrap();
    let commands = [
        StreamCommand::Claim { group: "g".into(), member: MemberId(1), epoch: 1 },
        StreamCommand::Checkpoint { group: "g".into(), epoch: 1, next: Offset(3) },
    ];
    for command in commands {
        partition.group().propose(Command { head: command.encode(), body: Bytes::new() }).await.unwrap();
    }
    let group = GroupId::of_partition(P);
    log.damage(group, LogIndex(first + 1));

    let store = Arc::new(MemState::new());
    let last = log.state(group).last;
    let salvage = Salvage {
        log: log.as_ref(),
        store: store.clone(),
        partition: P,
        partitions: 1,
        last,
        spares: Default::default(),
        cluster_level: LEVEL_MIN,
    };
    assert_eq!(salvage.apply_intact().unwrap(), Replayed::UpToDamage(Offset(1)));
    for _ in 0..2 {
        assert_eq!(salvage.apply_after_loss(Offset(1)).unwrap(), Offset(0)..Offset(4));
        let query = StreamQuery::new(store.as_ref(), P);
        let places = query.locate_up_to(Offset(0), u64::MAX).unwrap();
        assert_eq!(places.iter().map(|place| place.entry.0 - first).collect::<Vec<_>>(), [0, 2, 3, 4]);
        assert_eq!(query.checkpoint("g").unwrap().next, Some(Offset(1)));
    }
}

/// The lost tail includes an election, so the state's last entry has a later term than the log's.
#[tokio::test(start_paused = true)]
async fn an_only_voter_keeps_the_records_before_a_lost_tail() {
    let (log, store) = (Arc::new(MemLog::new()), Arc::new(MemState::new()));
    let start = async || {
        replica_on(&MemNetwork::new(MemOptions::default()), NodeId(1), log.clone(), store.clone()).await
    };
    let group = GroupId::of_partition(P);
    let mut ends = Vec::new();
    for sequence in 0..2 {
        let Replica { partition, driver, .. } = start().await;
        if sequence == 0 {
            partition.group().initialize(&BTreeSet::from([NodeId(1)])).await.unwrap();
        }
        while partition.read_barrier().await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        partition.append(batch_of(sequence)).await.unwrap();
        driver.shutdown().await;
        ends.push(log.state(group).last.unwrap());
    }
    assert!(ends[0].term < ends[1].term);
    log.truncate_after(group, Some(ends[0].index), Box::new(drop)).unwrap();

    let replica = start().await;
    let reply = replica.partition.read(Offset(0), 1, Duration::ZERO).await.unwrap();
    assert_eq!(reply.batches[0].batch, batch_of(0));
}

pub(super) fn create(device: &str, edge: bool) -> DeviceCommand {
    let mut put = PutDevice { key: DeviceKey::device(device), ..PutDevice::default() };
    put.spec.edge = edge;
    DeviceCommand::new(Op::PutDevice(put))
}

/// From level 3 on, the two system modules of an edge device have lifecycle events.
#[tokio::test(start_paused = true)]
async fn a_lost_raise_of_the_level_drops_no_events() {
    // The level of the lost entry, that of a later readable entry, and the events of the device between them.
    for (lost, later, events) in [(3, None, 3), (3, Some(4), 3), (2, Some(3), 1)] {
        let network = MemNetwork::new(MemOptions::default());
        let replicas = [replica(&network, NodeId(1)).await];
        elect(&replicas).await;
        let Replica { log, partition, .. } = &replicas[0];
        propose_unguarded(partition, (StreamCommand::Append { time: TimestampMs(1) }.encode(), batch_of(0)))
            .await;
        let first = log.state(GroupId::of_partition(P)).last.unwrap().index.0;
        propose_unguarded(partition, raise(lost)).await;
        propose_unguarded(partition, create("edge", true).encode_entry()).await;
        let cluster_level = later.unwrap_or(lost);
        if let Some(later) = later {
            propose_unguarded(partition, raise(later)).await;
        }
        let group = GroupId::of_partition(P);
        log.damage(group, LogIndex(first + 1));

        let store = Arc::new(MemState::new());
        let salvage = Salvage {
            log: log.as_ref(),
            store: store.clone(),
            partition: P,
            partitions: 1,
            last: log.state(group).last,
            spares: Default::default(),
            cluster_level,
        };
        assert_eq!(salvage.apply_intact().unwrap(), Replayed::UpToDamage(Offset(1)));
        salvage.apply_after_loss(Offset(1)).unwrap();
        assert_eq!(DeviceQuery::new(store.as_ref(), P).head().unwrap().outbox_next, events);
        assert_eq!(StreamQuery::new(store.as_ref(), P).level().unwrap(), cluster_level);
    }
}

/// A recovery has left a queue that is too long, and a deletion below level 4 removes only its front.
#[tokio::test(start_paused = true)]
async fn a_new_device_gets_no_message_of_a_deleted_device() {
    let key = DeviceKey::device("d");
    let send = |id: &str| {
        let command = CommandRow { message_id: id.to_owned(), ..CommandRow::default() };
        DeviceCommand::new(Op::SendCommand(SendCommand { key: key.clone(), command }))
    };
    let store = Arc::new(MemState::new());
    let mut recovered = DeviceState::load(store.clone(), P).unwrap();
    recovered.entries_lost(LogIndex(0)..LogIndex(1));
    // The messages share an entry, so that their numbers are below those of the replica's entries.
    let sends = (0..52).map(|_| send("old"));
    let ops =
        [create("d", false)].into_iter().chain(sends).map(|command| BulkItem { op: command.op }).collect();
    let mut out = StateBatch::default();
    recovered.apply(LogId::new(1, 0), &DeviceCommand::new(Op::Bulk(Bulk { ops })), &mut out).unwrap();
    recovered.end_of_round(&mut out);
    store.write(out).unwrap();

    let network = MemNetwork::new(MemOptions::default());
    let replicas = [replica_on(&network, NodeId(1), Arc::new(MemLog::new()), store).await];
    elect(&replicas).await;
    let partition = &replicas[0].partition;
    let delete = Op::DeleteDevice(DeleteDevice { key: key.clone(), condition: Condition::any() });
    propose_unguarded(partition, DeviceCommand::new(delete).encode_entry()).await;
    for command in [create("d", false), send("new")] {
        assert_eq!(partition.change_devices(command).await.unwrap().error, None);
    }
    assert_eq!(partition.devices().command_count(&key).unwrap(), 3);
    let pushed = partition.devices().commands(&key, 0, 1, 50).unwrap();
    assert_eq!(pushed.iter().map(|row| row.message_id.as_str()).collect::<Vec<_>>(), ["new"]);

    let auth_version = partition.devices().device(&key).unwrap().unwrap().auth_version;
    let lock = LockCommand { key: key.clone(), auth_version, token: "t".to_owned(), lock_ms: 60_000 };
    let reply = partition.change_devices(DeviceCommand::new(Op::LockCommand(lock))).await.unwrap();
    assert_eq!(reply.command.unwrap().message_id, "new");
    assert_eq!(partition.devices().command_count(&key).unwrap(), 1);
}
