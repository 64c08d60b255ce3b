//! A partition on one node. Its clock is wrong: nothing is deleted, and stamps come back. Retention counts
//! entries that hold no records.

mod compaction;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
use fleetline_devices::{
    CloseSession, Condition, ConnectionPlace, DeviceCommand, DeviceKey, DeviceReply, Op, OpenSession,
    PutDevice, PutDocument,
};
use fleetline_env::memory::{ManualClock, MemDisk};
use fleetline_log::{LogOptions, NodeLog, SegLog, WriterMode};
use fleetline_native::model::Appended;
use fleetline_partition::{HubTime, Partition, PartitionMachine, PartitionParts, RetentionPolicy};
use fleetline_raft_driver::{Driver, DriverOptions};
use fleetline_raft_group::{Blocking, GroupConfig, SnapshotStore};
use fleetline_raft_transport::PeerTransport;
use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
use fleetline_snapshot::{SnapshotDir, SnapshotOptions};
use fleetline_state::StateStore;
use fleetline_state::memory::MemState;
use fleetline_streams::StreamLimits;
use fleetline_types::{GroupId, LogIndex, MemberId, NodeId, Offset, PartitionId, TimestampMs};

const START: u64 = 1_800_000_000_000;
const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const P: PartitionId = PartitionId(0);

/// A node with one partition.
struct World {
    clock: ManualClock,
    disk: MemDisk,
    store: Arc<MemState>,
    network: MemNetwork,
    log: Option<Arc<dyn NodeLog>>,
    running: Option<(Arc<Driver>, Arc<Partition>, tokio::task::AbortHandle)>,
}

impl World {
    async fn new() -> World {
        let clock = ManualClock::new(TimestampMs(START));
        let network = MemNetwork::new(MemOptions::default());
        let disk = MemDisk::default();
        let store = Arc::new(MemState::new());
        let mut world = World { clock, disk, store, network, log: None, running: None };
        world.start().await;
        world.partition().group().initialize(&BTreeSet::from([NodeId(1)])).await.unwrap();
        world.leads().await;
        world
    }

    async fn start(&mut self) {
        let disk = Arc::new(self.disk.clone());
        let mut options = LogOptions::new(Path::new("log"));
        options.writer = WriterMode::Manual;
        let (log, _) = SegLog::open(disk.clone(), Arc::new(self.clock.clone()), options).unwrap();
        let writer = log.clone();
        let pump = tokio::spawn(async move {
            loop {
                writer.pump();
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
        let (log, store): (Arc<dyn NodeLog>, Arc<dyn StateStore>) = (log, self.store.clone());
        self.log = Some(log.clone());
        let options = DriverOptions {
            node: NodeId(1),
            config: GroupConfig::default(),
            log: log.clone(),
            store: store.clone(),
        };
        let driver = Driver::start(options, async |handler| {
            Ok::<_, std::convert::Infallible>(
                self.network.endpoint(NodeId(1), handler) as Arc<dyn PeerTransport>
            )
        });
        let driver = driver.await.unwrap_or_else(|never| match never {});
        let snapshots = SnapshotDir::open(disk, SnapshotOptions::new("snap")).unwrap();
        let group = GroupId::of_partition(P);
        let snapshots = SnapshotStore::new(group, snapshots, log.clone(), store.clone(), Blocking::Inline);
        let (machine, published) = PartitionMachine::new(P, 1, StreamLimits::default(), store.clone());
        let group = driver.start_group(group, Box::new(machine), Arc::new(snapshots)).await.unwrap();
        let clock = HubTime::of_node(Arc::new(self.clock.clone()), store.as_ref(), 1);
        let clock = Arc::new(clock);
        let blocking = Blocking::Inline;
        let parts =
            PartitionParts { partition: P, partitions: 1, group, log, store, clock, published, blocking };
        self.running = Some((driver, Partition::new(parts), pump.abort_handle()));
    }

    async fn restart(&mut self) {
        self.store.flush().unwrap();
        let (driver, _, pump) = self.running.take().unwrap();
        driver.shutdown().await;
        pump.abort();
        self.disk = self.disk.crash_all_kept();
        self.start().await;
        self.leads().await;
    }

    fn partition(&self) -> &Arc<Partition> {
        &self.running.as_ref().unwrap().1
    }

    async fn leads(&self) {
        while self.partition().read_barrier().await.is_err() || !self.partition().group().is_leader() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn append(&self) -> Appended {
        let mut builder = BatchBuilder::default();
        builder.push(&RecordRef { device: b"d", body: b"x", ..RecordRef::default() }).unwrap();
        let batch = builder.finish(Producer::default(), Compression::None).unwrap();
        self.partition().append(batch).await.unwrap()
    }

    /// Retention of a day looks, as it does every few seconds. Gives where the stream begins.
    async fn trim(&self) -> u64 {
        let policy = RetentionPolicy { time: DAY, bytes: u64::MAX };
        self.partition().trim(policy).await.unwrap();
        self.partition().head().start.0
    }

    /// Lets time pass, with a look every ten minutes.
    async fn pass(&self, time: Duration) -> u64 {
        for _ in 0..time.as_secs() / 600 {
            self.clock.advance(10 * MINUTE);
            self.trim().await;
        }
        self.trim().await
    }

    /// Writes entries of 10 KB that hold no record, as sessions and twins do.
    async fn write_documents(&self, count: usize) {
        for _ in 0..count {
            let name = "session".to_owned();
            let value = vec![7; 10_000].into();
            let put = PutDocument { name, value, condition: Condition::upsert(), delete: false };
            let reply = self.partition().change_devices(DeviceCommand::new(Op::PutDocument(put))).await;
            assert_eq!(reply.unwrap().error, None);
        }
    }

    /// Does what a node does every few seconds. Gives the kilobytes that the log still holds.
    async fn retain(&self, policy: RetentionPolicy) -> usize {
        self.partition().trim(policy).await.unwrap();
        self.running.as_ref().unwrap().0.flush_state().await.unwrap();
        self.partition().release().await.unwrap();
        let log = self.log.as_ref().unwrap();
        let group = GroupId::of_partition(P);
        let entries = log.read(group, log.state(group).first_retained..LogIndex(u64::MAX), u64::MAX).unwrap();
        entries.iter().map(|entry| entry.payload.len()).sum::<usize>() / 1000
    }

    fn jump(&self, by: Duration) {
        let wall = Duration::from_millis(fleetline_env::Clock::wall(&self.clock).0) + by;
        self.clock.set_wall(TimestampMs(wall.as_millis() as u64));
    }

    fn right_ms(&self) -> u64 {
        START + fleetline_env::Clock::monotonic(&self.clock).0.as_millis() as u64
    }
}

/// The clock is two days ahead, or ten years, while the node runs and when it starts: the day's records stay a day.
#[tokio::test(start_paused = true)]
async fn no_clock_deletes_the_stream() {
    for (days, restarts) in [(2, false), (2, true), (3650, false), (3650, true)] {
        let mut world = World::new().await;
        for _ in 0..10 {
            world.append().await;
            world.clock.advance(MINUTE);
        }
        assert_eq!(world.trim().await, 0);
        world.jump(days * DAY);
        if restarts {
            world.restart().await;
        }
        world.append().await;
        assert_eq!(world.trim().await, 0, "{days} days ahead, restarts: {restarts}");
        // Also once more, now that the wrong time may stand in the stream.
        world.restart().await;
        assert_eq!(world.pass(20 * 60 * MINUTE).await, 0, "{days} days ahead, restarts: {restarts}");
        // The newest batch stays.
        assert_eq!(world.pass(5 * 60 * MINUTE).await, 10, "retention by time goes on");
    }
}

/// The node restarts every eight hours, and gets one record in between. The clock is wrong in each of its runs.
#[tokio::test(start_paused = true)]
async fn saved_ages_outlast_restarts() {
    for is_same_log in [true, false] {
        let mut world = World::new().await;
        let mut starts = Vec::new();
        for _ in 0..5 {
            world.append().await;
            world.trim().await;
            starts.push(world.pass(DAY / 3).await);
            let mut saved = world.partition().saved_ages().unwrap();
            saved.applied.term.0 += u64::from(!is_same_log);
            world.jump(10 * DAY);
            world.restart().await;
            world.partition().resume_ages(&saved);
            world.clock.advance(20 * MINUTE);
        }
        assert_eq!(starts, if is_same_log { [0, 0, 1, 2, 3] } else { [0; 5] });
    }
}

/// Once the clock is right again, so are the stamps.
#[tokio::test(start_paused = true)]
async fn stamps_come_back() {
    let world = World::new().await;
    assert_eq!(world.append().await.enqueued.0, world.right_ms());
    world.jump(3650 * DAY);
    for _ in 0..10 {
        world.clock.advance(Duration::from_secs(1));
        let ahead = world.append().await.enqueued.0 - world.right_ms();
        assert!(ahead < 60_000, "{ahead}");
    }
    world.clock.set_wall(TimestampMs(world.right_ms()));
    for _ in 0..60 {
        world.clock.advance(Duration::from_secs(1));
        world.append().await;
    }
    assert_eq!(world.append().await.enqueued.0, world.right_ms());
}

/// A new partition is at level 1, where sessions never expire. The first proposal raises it.
#[tokio::test(start_paused = true)]
async fn sessions_of_a_new_partition_expire() {
    let world = World::new().await;
    let key = || DeviceKey::device("d");
    let change = async |op| -> DeviceReply {
        let reply = world.partition().change_devices(DeviceCommand::new(op)).await.unwrap();
        assert_eq!(reply.error, None);
        reply
    };
    let put = PutDevice { key: key(), condition: Condition::absent(), ..PutDevice::default() };
    let auth_version = change(Op::PutDevice(put)).await.device.unwrap().auth_version;
    let place = ConnectionPlace { node: 1, incarnation: 1, connection: 1 };
    let opening = OpenSession { key: key(), auth_version, place, expiry_secs: 60, ..OpenSession::default() };
    let session = change(Op::OpenSession(opening.clone())).await.opened.unwrap().session;
    assert_eq!(session.expiry_secs, 60);
    let close = CloseSession {
        key: key(),
        epoch: session.epoch,
        graceful: true,
        expiry_secs: Some(90),
        ..CloseSession::default()
    };
    change(Op::CloseSession(close)).await;
    let session = world.partition().devices().session(&key()).unwrap().unwrap();
    assert_eq!(session.expiry_secs, 90);
}

/// Entries without records go by size and by age, whether or not a record came before them, and their rows stay.
#[tokio::test(start_paused = true)]
async fn retention_counts_every_entry() {
    for has_record in [false, true] {
        let mut world = World::new().await;
        if has_record {
            world.append().await;
        }
        world.write_documents(100).await;
        let kept = world.retain(RetentionPolicy { time: DAY, bytes: u64::MAX }).await;
        assert!(kept >= 1000, "nothing is due yet: {kept}");
        let policy = RetentionPolicy { time: DAY, bytes: 500_000 };
        let kept = world.retain(policy).await;
        assert!((490..=510).contains(&kept), "{kept}");
        world.clock.advance(DAY - MINUTE);
        assert_eq!(world.retain(policy).await, kept);
        world.clock.advance(MINUTE);
        let kept = world.retain(policy).await;
        assert!((60..=80).contains(&kept), "{kept}");

        world.restart().await;
        assert!(world.partition().devices().document("session").unwrap().is_some());
        let end = Offset(u64::from(has_record));
        assert_eq!((world.partition().head().start, world.append().await.base_offset), (end, end));
        world.retain(policy).await;
        assert_eq!(world.partition().read(end, 1000, Duration::ZERO).await.unwrap().batches.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn the_newest_batch_goes_when_its_entry_expires() {
    let world = World::new().await;
    let policy = RetentionPolicy { time: DAY, bytes: 100_000 };
    for _ in 0..2 {
        world.append().await;
        world.write_documents(30).await;
    }
    let kept = world.retain(policy).await;
    assert!(kept <= 110, "{kept}");
    let head = world.partition().head();
    assert_eq!((head.start, head.next, head.bytes), (Offset(2), Offset(2), 0));
}

#[tokio::test(start_paused = true)]
async fn a_client_whose_clock_is_ahead_cannot_move_the_start_of_its_group() {
    let world = World::new().await;
    let (ahead, behind) = (START + 3_600_000, START - 3_600_000);
    for (group, asked, stored) in
        [("$start/a", ahead, START - 60_000), ("$start/b", behind, behind), ("a", ahead, ahead)]
    {
        world.partition().claim(group, MemberId(asked), 1).await.unwrap();
        assert_eq!(world.partition().checkpoint_read(group).await.unwrap().member, MemberId(stored));
    }
}

#[tokio::test(start_paused = true)]
async fn one_read_returns_all_batches_that_fit() {
    let world = World::new().await;
    for _ in 0..5 {
        world.append().await;
    }
    assert_eq!(world.partition().read(Offset(0), 1000, Duration::ZERO).await.unwrap().next, Offset(5));
}

/// A reader holds record 2 of 5, and entries without records follow them.
#[tokio::test(start_paused = true)]
async fn only_the_size_limit_deletes_a_held_record() {
    let world = World::new().await;
    for _ in 0..5 {
        world.append().await;
    }
    world.write_documents(30).await;
    let trim = async |bytes, held| {
        let policy = RetentionPolicy { time: DAY, bytes };
        if let Some(point) = world.partition().due_trim(policy, async { Offset(held) }).await.unwrap() {
            world.partition().trim_to(point).await.unwrap();
        }
        world.running.as_ref().unwrap().0.flush_state().await.unwrap();
        world.partition().release().await.unwrap();
        world.partition().head().start.0
    };
    assert_eq!(trim(u64::MAX, 0).await, 0);
    assert!(!world.partition().is_older_than(Offset(2), DAY));
    world.clock.advance(2 * DAY);
    assert_eq!([trim(u64::MAX, 0).await, trim(u64::MAX, 2).await, trim(u64::MAX, 1).await], [0, 2, 2]);
    let page = world.partition().read(Offset(2), 1 << 20, Duration::ZERO).await.unwrap();
    assert_eq!(page.next, Offset(5));
    assert!(world.partition().is_older_than(Offset(2), DAY));
    let exceeds = |bytes| world.partition().exceeds_from(Offset(2), bytes).unwrap();
    assert!(exceeds(200_000) && !exceeds(1_000_000));
    let info = world.partition().info();
    assert!(info.bytes < 100_000 && (200_000..1_000_000).contains(&info.log_bytes), "{info:?}");
    assert_eq!([trim(1_000_000, 3).await, trim(100_000, 3).await], [3, 5]);
}
