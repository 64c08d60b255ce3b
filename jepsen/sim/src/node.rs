//! A node of the simulation: its disk survives, everything else is made anew at each start.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fleetline_config::NodeConfig;
use fleetline_env::memory::MemDisk;
use fleetline_env::{Clock, Disk, Monotonic, OpenMode};
use fleetline_log::{LogOptions, NodeLog, Past, SegLog, WriterMode};
use fleetline_partition::{HubTime, Partition, PartitionMachine, PartitionParts};
use fleetline_raft_driver::{Driver, DriverOptions};
use fleetline_raft_group::{Blocking, GroupConfig, GroupError, SnapshotStore, is_whole};
use fleetline_raft_transport::memory::MemNetwork;
use fleetline_raft_transport::{PeerAddress, PeerTransport};
use fleetline_snapshot::{SnapshotDir, SnapshotOptions};
use fleetline_state::{StateError, StateStore};
use fleetline_streams::StreamLimits;
use fleetline_types::{GroupId, NodeId, PartitionId, TimestampMs, situation};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Cluster;
use crate::rng::Rng;
use crate::state::SimState;
use crate::watch::log::{Promises, WatchedLog};
use crate::watch::machine::WatchedMachine;
use crate::watch::peers::WatchedPeers;

/// What the wall clock shows when a run begins.
pub(crate) const START_MS: u64 = 1_700_000_000_000;
/// The folder of the log.
pub(crate) const LOG: &str = "log";
/// Where its snapshots are.
pub(crate) const SNAPSHOTS: &str = "snap";
/// The log's durable mark.
const MARK: &str = "log/high_water";
/// How long a leader may take to say that it can refill a replica.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// Before a replica that could not start is tried again.
const START_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Nothing has happened in a group for so long before it rests: short, as clients hardly pause.
const QUIESCE_AFTER: Duration = Duration::from_millis(300);
/// What stays free of a disk for votes and truncations.
pub(crate) const RESERVE_BYTES: u64 = 64 << 10;

/// How long a clock that has jumped stays so, and what its jumps are counted in.
const JUMP_SECONDS: u64 = 5;
pub(crate) const DAY_MS: i64 = 24 * 60 * 60 * 1000;

/// A node's clocks: tokio's virtual time; the wall clock may be wrong.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SimClock {
    pub(crate) begun: Instant,
    pub(crate) started: Instant,
    pub(crate) wrong_ms: i64,
    /// From what its jumps are drawn, if it jumps.
    pub(crate) jumps: Option<u64>,
}

impl SimClock {
    /// Now and then it is wrong by days or years for some seconds.
    fn jump_ms(&self) -> i64 {
        let part = self.started.elapsed().as_secs() / JUMP_SECONDS;
        let Some(mut rng) = self.jumps.filter(|_| part > 0).map(|seed| Rng::new(seed, part)) else {
            return 0;
        };
        match rng.below(12) {
            0 => (1 + rng.below(3650) as i64) * DAY_MS,
            1 => -(1 + rng.below(3650) as i64) * DAY_MS,
            _ => 0,
        }
    }
}

impl Clock for SimClock {
    fn monotonic(&self) -> Monotonic {
        Monotonic(self.begun.elapsed())
    }

    fn wall(&self) -> TimestampMs {
        let elapsed = self.begun.elapsed().as_millis() as u64;
        TimestampMs((START_MS + elapsed).saturating_add_signed(self.wrong_ms + self.jump_ms()))
    }
}

/// A process.
pub(crate) struct Running {
    pub(crate) driver: Arc<Driver>,
    pub(crate) log: Arc<WatchedLog>,
    pub(crate) store: Arc<SimState>,
    snapshots: SnapshotDir,
    clock: Arc<dyn Clock>,
    partitions: RefCell<BTreeMap<PartitionId, Arc<Partition>>>,
    /// Why a replica doesn't start.
    refused: RefCell<BTreeMap<PartitionId, String>>,
    pump: tokio::task::AbortHandle,
}

/// A node.
pub(crate) struct SimNode {
    pub(crate) id: NodeId,
    pub(crate) disk: RefCell<MemDisk>,
    pub(crate) state: RefCell<SimState>,
    promises: Arc<Promises>,
    running: RefCell<Option<Rc<Running>>>,
    /// Something was done to its files.
    pub(crate) rotten: Cell<bool>,
    /// Its disk fails, so its replicas may stop.
    pub(crate) failing: Cell<bool>,
    /// Its log was written to, and the log's mark too. A node writes this down outside of the log's folder.
    pub(crate) begun: Cell<bool>,
    /// Its disk holds an old copy, as its peers tell it before anything else.
    pub(crate) forgotten: Cell<bool>,
    /// Its process stands still.
    pub(crate) frozen: Arc<AtomicBool>,
    pub(crate) starts: Cell<u64>,
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

impl Running {
    pub(crate) fn partition(&self, partition: PartitionId) -> Option<Arc<Partition>> {
        self.partitions.borrow().get(&partition).cloned()
    }

    pub(crate) fn partitions(&self) -> Vec<Arc<Partition>> {
        self.partitions.borrow().values().cloned().collect()
    }

    /// Why the replica of a partition didn't start.
    pub(crate) fn refused(&self, partition: PartitionId) -> Option<String> {
        self.refused.borrow().get(&partition).cloned()
    }

    pub(crate) fn snapshots(&self, group: GroupId) -> Arc<SnapshotStore> {
        let log = self.log.clone();
        let store = self.store.clone();
        Arc::new(SnapshotStore::new(group, self.snapshots.clone(), log, store, Blocking::Inline))
    }

    /// Whether a replica could start without its peers if its state lost everything since the last flush.
    pub(crate) fn survives_crash(&self, partition: PartitionId) -> bool {
        let group = GroupId::of_partition(partition);
        // A start repeats the installation of a pending snapshot.
        is_whole(self.log.as_ref(), &self.store.flushed(), group)
            || self.snapshots.pending(group).is_ok_and(|pending| pending.is_some())
    }

    /// Starts the replica of a partition from what is stored, or an empty one.
    pub(crate) async fn host(
        &self,
        partition: PartitionId,
        partitions: u32,
    ) -> Result<Arc<Partition>, GroupError> {
        if let Some(hosted) = self.partition(partition) {
            return Ok(hosted);
        }
        let group = GroupId::of_partition(partition);
        if self.store.damaged().contains(&group) {
            self.forget_damaged(group).await?;
        }
        self.log.compare(group, false);
        let (inner, published) =
            PartitionMachine::new(partition, partitions, StreamLimits::default(), self.store.clone());
        let (log, store) = (self.log.clone(), self.store.clone());
        let machine = Box::new(WatchedMachine { inner, group, log, store, fleet_changed: false });
        let hosted = Partition::new(PartitionParts {
            partition,
            partitions,
            group: self.driver.start_group(group, machine, self.snapshots(group)).await?,
            log: self.log.clone(),
            store: self.store.clone(),
            clock: self.clock.clone(),
            published,
            blocking: Blocking::Inline,
        });
        self.partitions.borrow_mut().insert(partition, hosted.clone());
        Ok(hosted)
    }

    /// A replica whose rows can't be read forgets everything, once a leader is there who will refill it.
    async fn forget_damaged(&self, group: GroupId) -> Result<(), GroupError> {
        let peers = self.driver.transport().peers().into_iter().collect();
        let led = self.driver.confirm(group, &peers, CONFIRM_TIMEOUT).await;
        led.map_err(|reason| GroupError::State(StateError::Damaged(reason)))?;
        situation("a replica whose rows are damaged starts anew");
        self.snapshots(group).start_anew().await
    }

    /// Ends replicas whose rows can't be read, and tries to start them again.
    pub(crate) async fn end_unreadable(this: &Rc<Running>, partitions: u32) {
        for partition in this.store.damaged().into_iter().filter_map(GroupId::partition) {
            let Some(hosted) = this.withdraw(partition) else { continue };
            this.refused.borrow_mut().insert(partition, "its state is damaged".to_owned());
            this.driver.stop_group(GroupId::of_partition(partition)).await;
            hosted.group().ended().await;
            tokio::task::spawn_local(Running::insist(Rc::downgrade(this), partition, partitions));
        }
    }

    /// As [`Running::host`]. Peers may have to be asked for what is damaged in its log, and some may be down:
    /// others don't wait for that, and it is tried again and again.
    pub(crate) async fn start_replica(
        this: &Rc<Running>,
        partition: PartitionId,
        partitions: u32,
    ) -> Result<(), String> {
        if this.refused.borrow().contains_key(&partition) {
            return Ok(());
        }
        let why = if is_whole(this.log.as_ref(), this.store.as_ref(), GroupId::of_partition(partition)) {
            match this.host(partition, partitions).await {
                Err(error) if error.waits_for_peers() || error.is_damaged_state() => text(error),
                hosted => return hosted.map(drop).map_err(text),
            }
        } else {
            "its log or its state is damaged".to_owned()
        };
        this.refused.borrow_mut().insert(partition, why);
        tokio::task::spawn_local(Running::insist(Rc::downgrade(this), partition, partitions));
        Ok(())
    }

    async fn insist(this: Weak<Running>, partition: PartitionId, partitions: u32) {
        while let Some(running) = this.upgrade() {
            let Err(why) = running.host(partition, partitions).await else {
                running.refused.borrow_mut().remove(&partition);
                return;
            };
            running.refused.borrow_mut().insert(partition, text(why));
            drop(running);
            sleep(START_RETRY_DELAY).await;
        }
    }

    /// Takes a replica out of sight; it still runs.
    pub(crate) fn withdraw(&self, partition: PartitionId) -> Option<Arc<Partition>> {
        self.partitions.borrow_mut().remove(&partition)
    }
}

impl SimNode {
    pub(crate) fn new(id: NodeId) -> SimNode {
        SimNode {
            id,
            disk: RefCell::default(),
            state: RefCell::default(),
            promises: Arc::default(),
            running: RefCell::default(),
            rotten: Cell::default(),
            failing: Cell::default(),
            begun: Cell::default(),
            forgotten: Cell::default(),
            frozen: Arc::default(),
            starts: Cell::default(),
        }
    }

    pub(crate) fn running(&self) -> Option<Rc<Running>> {
        self.running.borrow().clone()
    }

    /// Writes down that the log was begun, once its mark is on disk.
    pub(crate) fn note_begun(&self) {
        let disk = self.disk.borrow();
        let mark = Path::new(MARK);
        let is_marked = || disk.open(mark, OpenMode::Read).and_then(|file| file.sync_data().and(file.len()));
        if !self.begun.get() && is_marked().is_ok_and(|len| len > 0) && disk.sync_dir(Path::new(LOG)).is_ok()
        {
            self.begun.set(true);
        }
    }

    /// Starts from what the disk holds: the replicas that the log knows, and those that are placed here.
    pub(crate) async fn start(&self, cluster: &Cluster, clock: SimClock) -> Result<(), String> {
        let clock: Arc<dyn Clock> = Arc::new(clock);
        let disk = Arc::new(self.disk.borrow().clone());
        let store = Arc::new(self.state.borrow().clone());
        let mut options = LogOptions::new(Path::new(LOG));
        // Small, so that segments roll, caches miss and everything wraps within a short run.
        options.segment_bytes = 8 << 10;
        options.cache_bytes = 16 << 10;
        options.reserve_bytes = RESERVE_BYTES;
        options.writer = WriterMode::Manual;
        options.past = match (self.forgotten.take(), self.begun.get()) {
            (true, _) => Past::Forgotten,
            (false, true) => Past::Begun,
            (false, false) => Past::Unknown,
        };
        let (inner, report) = SegLog::open(disk.clone(), clock.clone(), options).map_err(text)?;
        self.starts.set(self.starts.get() + 1);
        let rng = cluster.rng(10_000 * self.starts.get() + 100 + self.id.0);
        let pump = tokio::spawn(pump(inner.clone(), rng, cluster.options.disk_us, self.frozen.clone()))
            .abort_handle();
        let promises = self.promises.clone();
        let watch = cluster.watch.clone();
        let log = WatchedLog::new(self.id, inner, &report, promises, watch, self.rotten.get());
        let shipped = NodeConfig::default();
        let election = (shipped.election_min.duration(), shipped.election_max.duration());
        let timings = GroupConfig::of_node(shipped.heartbeat.duration(), election);
        let config = GroupConfig { append_entries_max: 8, append_window: 3, ..timings };
        let options = DriverOptions { node: self.id, config, log: log.clone(), store: store.clone() };
        let driver = Driver::start(options, async |handler| {
            let handler = Arc::new(WatchedPeers { inner: handler, log: log.clone() });
            Ok::<_, std::convert::Infallible>(
                cluster.network.endpoint(self.id, handler) as Arc<dyn PeerTransport>
            )
        });
        let driver = driver.await.unwrap_or_else(|never| match never {});
        driver.let_groups_rest(QUIESCE_AFTER);
        for peer in (1..=cluster.count()).map(NodeId).filter(|peer| *peer != self.id) {
            driver.transport().set_peer(peer, PeerAddress { address: peer.to_string() });
        }
        let options = SnapshotOptions { reserve_bytes: RESERVE_BYTES, ..SnapshotOptions::new(SNAPSHOTS) };
        let snapshots = SnapshotDir::open(disk, options).map_err(text)?;
        let partitions = RefCell::default();
        let refused = RefCell::default();
        let clock = Arc::new(HubTime::of_node(clock, store.as_ref(), cluster.options.partitions));
        let running = Rc::new(Running { driver, log, store, snapshots, clock, partitions, refused, pump });
        let known = running.log.groups();
        for partition in cluster.partitions() {
            let group = GroupId::of_partition(partition);
            let placed = cluster.placement.borrow()[&partition].contains(&self.id);
            if known.contains(&group) || placed {
                Running::start_replica(&running, partition, cluster.options.partitions).await?;
            } else if running.log.state(group).removed {
                // What a crash has left of a replica that was removed.
                running.snapshots(group).forget().await.map_err(text)?;
            }
        }
        *self.running.borrow_mut() = Some(running);
        Ok(())
    }

    /// The process is gone at once. Its disk is as the kernel has it (`power` false: nothing is lost that
    /// was written) or as a power cut leaves it, drawn from `seed`. The state store falls back to its last
    /// flush or to any later batch, as RocksDB without its log does.
    pub(crate) fn die(&self, network: &MemNetwork, power: bool, seed: u64) {
        let Some(running) = self.running.borrow_mut().take() else {
            return;
        };
        network.kill(self.id);
        running.pump.abort();
        running.log.end();
        // From here on the old process can reach neither network nor disk.
        let image = if power { self.disk.borrow().crash(seed) } else { self.disk.borrow().crash_all_kept() };
        let state = self.state.borrow().crash(seed);
        *self.disk.borrow_mut() = image;
        *self.state.borrow_mut() = state;
        // It may wait for what the log was to write, as a process that is gone would not.
        let driver = running.driver.clone();
        tokio::spawn(async move { drop(timeout(Duration::from_secs(1), driver.shutdown()).await) });
    }
}

/// The log's writer: its rounds come after delays that are drawn.
async fn pump(log: Arc<SegLog>, mut rng: Rng, disk_us: u64, frozen: Arc<AtomicBool>) {
    loop {
        tokio::time::sleep(Duration::from_micros(200 + rng.below(disk_us))).await;
        if !frozen.load(Ordering::Relaxed) {
            log.pump();
        }
    }
}
