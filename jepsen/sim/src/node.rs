//! A node of the simulation: its disk survives, everything else is recreated at each start.

pub(crate) mod clocks;
pub(crate) mod copies;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use fleetline_config::NodeConfig;
use fleetline_env::memory::MemDisk;
use fleetline_env::{Disk, OpenMode};
use fleetline_log::{LogOptions, NodeLog, Past, RecoveryReport, SegLog, WriterMode};
use fleetline_partition::{HubTime, Partition, PartitionMachine, PartitionParts};
use fleetline_raft_driver::{Driver, DriverOptions};
use fleetline_raft_group::{Blocking, GroupConfig, GroupError, SnapshotStore, is_whole};
use fleetline_raft_transport::memory::MemNetwork;
use fleetline_raft_transport::starts::StartHistory;
use fleetline_raft_transport::{PeerAddress, PeerTransport};
use fleetline_snapshot::{SnapshotDir, SnapshotError, SnapshotOptions};
use fleetline_state::{StateError, StateStore};
use fleetline_streams::StreamLimits;
use fleetline_types::{GroupId, NodeId, PartitionId, situation};
use tokio::time::{sleep, timeout};

use self::clocks::SimClock;
use crate::cluster::Cluster;
use crate::interceptor::Interceptor;
use crate::rng::Rng;
use crate::state::SimState;
use crate::transfer_traps::TransferTraps;
use crate::watch::log::{Promises, WatchedLog};
use crate::watch::machine::WatchedMachine;
use crate::watch::peers::WatchedPeers;

/// The folder of the log.
pub(crate) const LOG: &str = "log";
/// The directory of the snapshots.
pub(crate) const SNAPSHOTS: &str = "snap";
/// The log's durable mark.
const MARK: &str = "log/high_water";
/// How long a leader may take to confirm that it can rebuild a replica.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before a failed start of a replica is retried.
const START_RETRY_DELAY: Duration = Duration::from_secs(1);
/// A group quiesces after this idle time. The time is short, because clients rarely pause.
const QUIESCE_AFTER: Duration = Duration::from_millis(300);
/// The disk space that is reserved for votes and truncations.
pub(crate) const RESERVE_BYTES: u64 = 64 << 10;
/// The size of a snapshot's chunks in runs with slow transfers.
const SLOW_CHUNK_BYTES: u64 = 1024;
/// More than any disk of a run holds.
const LARGE: u64 = 1 << 40;

/// The opened stores of a process.
pub(crate) struct Stores {
    pub(crate) log: Arc<WatchedLog>,
    pub(crate) store: Arc<SimState>,
    pub(crate) snapshots: SnapshotDir,
    /// The task of the log's writer.
    pub(crate) pump: tokio::task::AbortHandle,
}

/// A process.
pub(crate) struct Running {
    pub(crate) driver: Arc<Driver>,
    pub(crate) log: Arc<WatchedLog>,
    pub(crate) store: Arc<SimState>,
    snapshots: SnapshotDir,
    catch_up_log_bytes: u64,
    pub(crate) clock: Arc<HubTime>,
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
    /// A fault has damaged the node's files.
    pub(crate) disk_damaged: Cell<bool>,
    /// Its disk fails, so its replicas may stop.
    pub(crate) failing: Cell<bool>,
    /// The log and its durable mark have been written. A node records this outside the log's directory.
    pub(crate) log_initialized: Cell<bool>,
    /// The starts that its directory knows of. Each change is durable at once.
    pub(crate) history: RefCell<StartHistory>,
    /// Its disk holds an old copy that no peer has detected yet. Only the checker knows this.
    pub(crate) is_copy: Cell<bool>,
    /// A peer has detected the copy, and the log has yet to record that.
    pub(crate) forgotten: Cell<bool>,
    /// The hub has no other node.
    pub(crate) is_alone: Cell<bool>,
    pub(crate) traps: Arc<TransferTraps>,
    pub(crate) interceptor: Arc<Interceptor>,
    /// The lasting step of its machine's clock.
    pub(crate) clock_step_ms: Arc<AtomicI64>,
    /// The node's process is frozen.
    pub(crate) frozen: Arc<AtomicBool>,
    /// Its process runs, but the writes of its log wait.
    pub(crate) stalled: Arc<AtomicBool>,
    pub(crate) starts: Cell<u64>,
}

pub(crate) fn text(error: impl std::fmt::Display) -> String {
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
        let snapshots = SnapshotStore::new(group, self.snapshots.clone(), log, store, Blocking::Inline);
        Arc::new(snapshots.with_catch_up_log(self.catch_up_log_bytes))
    }

    /// Whether a replica could start without its peers if its state lost everything since the last flush.
    pub(crate) fn survives_crash(&self, partition: PartitionId) -> bool {
        let group = GroupId::of_partition(partition);
        // A start repeats the installation of a pending snapshot.
        is_whole(self.log.as_ref(), &self.store.flushed(), group)
            || self.snapshots.pending(group).is_ok_and(|pending| pending.is_some())
    }

    /// Starts the replica of a partition from its stored data, or empty if there is none.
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

    /// Discards a replica with unreadable rows, once a leader is confirmed that can rebuild it.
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
            tokio::task::spawn_local(Running::retry_start(Rc::downgrade(this), partition, partitions));
        }
    }

    /// Like [`Running::host`], but retries in the background. A damaged replica may need peers that are down, and the
    /// other replicas must not wait for it.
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
                Err(error)
                    if error.waits_for_peers() || error.waits_for_space() || error.is_damaged_state() =>
                {
                    text(error)
                }
                hosted => return hosted.map(drop).map_err(text),
            }
        } else {
            "its log or its state is damaged".to_owned()
        };
        this.refused.borrow_mut().insert(partition, why);
        tokio::task::spawn_local(Running::retry_start(Rc::downgrade(this), partition, partitions));
        Ok(())
    }

    async fn retry_start(this: Weak<Running>, partition: PartitionId, partitions: u32) {
        while let Some(running) = this.upgrade().filter(|running| running.log.is_alive()) {
            let Err(why) = running.host(partition, partitions).await else {
                running.refused.borrow_mut().remove(&partition);
                return;
            };
            running.refused.borrow_mut().insert(partition, text(why));
            drop(running);
            sleep(START_RETRY_DELAY).await;
        }
    }

    /// Hides a replica from clients. The replica keeps running.
    pub(crate) fn withdraw(&self, partition: PartitionId) -> Option<Arc<Partition>> {
        self.partitions.borrow_mut().remove(&partition)
    }
}

impl SimNode {
    pub(crate) fn new(id: NodeId, is_alone: bool) -> SimNode {
        SimNode {
            id,
            disk: RefCell::default(),
            state: RefCell::default(),
            promises: Arc::default(),
            running: RefCell::default(),
            disk_damaged: Cell::default(),
            failing: Cell::default(),
            log_initialized: Cell::default(),
            history: RefCell::default(),
            is_copy: Cell::default(),
            forgotten: Cell::default(),
            is_alone: Cell::new(is_alone),
            traps: Arc::default(),
            interceptor: Arc::default(),
            clock_step_ms: Arc::default(),
            frozen: Arc::default(),
            stalled: Arc::default(),
            starts: Cell::default(),
        }
    }

    pub(crate) fn running(&self) -> Option<Rc<Running>> {
        self.running.borrow().clone()
    }

    /// Cuts the machine's power after this many further changes to its disk and its state.
    pub(crate) fn power_off_after(&self, changes: u64) {
        self.state.borrow().power_off_after(&self.disk.borrow(), changes);
    }

    pub(crate) fn has_power(&self) -> bool {
        self.disk.borrow().exists(Path::new(MARK)).is_ok()
    }

    /// Whether its disk fails or has lost its power.
    pub(crate) fn is_failing(&self) -> bool {
        self.failing.get() || !self.has_power()
    }

    /// Limits the disk's capacity to its current usage plus `bytes`.
    pub(crate) fn leave_free(&self, bytes: u64) -> Result<(), String> {
        let disk = self.disk.borrow();
        disk.set_capacity(Some(LARGE));
        let used = LARGE - disk.free_bytes(Path::new(LOG)).map_err(text)?;
        disk.set_capacity(Some(used + bytes));
        Ok(())
    }

    /// Records that the log is initialized, once its durable mark is on disk.
    pub(crate) fn record_log_initialized(&self) {
        let disk = self.disk.borrow();
        let mark = Path::new(MARK);
        let is_marked = || disk.open(mark, OpenMode::Read).and_then(|file| file.sync_data().and(file.len()));
        if !self.log_initialized.get()
            && !self.is_failing()
            && is_marked().is_ok_and(|len| len > 0)
            && disk.sync_dir(Path::new(LOG)).is_ok()
        {
            self.log_initialized.set(true);
        }
    }

    /// Opens the log, and begins a start in the directory's history.
    pub(crate) fn open_log(&self, clock: SimClock) -> Result<(Arc<SegLog>, RecoveryReport), String> {
        let mut options = LogOptions::new(Path::new(LOG));
        // Small, so that segments roll, caches miss and everything wraps within a short run.
        options.segment_bytes = 8 << 10;
        options.cache_bytes = 16 << 10;
        options.reserve_bytes = RESERVE_BYTES;
        options.writer = WriterMode::Manual;
        options.past = match (self.forgotten.get(), self.log_initialized.get()) {
            (true, _) => Past::Forgotten,
            (false, true) => Past::Begun,
            (false, false) => Past::Unknown,
        };
        let all = self.is_alone.get();
        options.only_copies = fleetline_log::OnlyCopies { all, accepts_loss: true, ..Default::default() };
        let opened =
            SegLog::open(Arc::new(self.disk.borrow().clone()), Arc::new(clock), options).map_err(text)?;
        self.forgotten.set(false);
        self.starts.set(self.starts.get() + 1);
        self.history.borrow_mut().begin(&format!("disk{}", self.id.0), self.starts.get());
        Ok(opened)
    }

    /// Opens all stores for a new process, and checks them against what the node has promised.
    pub(crate) fn open(&self, cluster: &Cluster) -> Result<Stores, String> {
        let (inner, report) = loop {
            let opened = self.open_log(cluster.clock(self.id.0 - 1))?;
            if copies::is_admitted(cluster, self) {
                break opened;
            }
        };
        let options = SnapshotOptions { reserve_bytes: RESERVE_BYTES, ..SnapshotOptions::new(SNAPSHOTS) };
        let snapshots = SnapshotDir::open(Arc::new(self.disk.borrow().clone()), options).map_err(text)?;
        let installing = snapshots.pending_installs().map_err(text)?;
        for &group in &installing {
            if !self.disk_damaged.get()
                && !self.is_failing()
                && let Err(error @ SnapshotError::Damaged { .. }) = snapshots.pending(group)
            {
                cluster.watch.fail(format!(
                    "P1: {} finds damage on a disk that no fault has damaged: {error}",
                    self.id
                ));
            }
        }
        let rng = cluster.rng(10_000 * self.starts.get() + 100 + self.id.0);
        let pauses = [self.frozen.clone(), self.stalled.clone()];
        let pump = tokio::spawn(pump(inner.clone(), rng, cluster.options.disk_us, pauses)).abort_handle();
        let promises = self.promises.clone();
        let watch = cluster.watch.clone();
        let log =
            WatchedLog::new(self.id, inner, &report, promises, watch, self.disk_damaged.get(), &installing);
        Ok(Stores { log, store: Arc::new(self.state.borrow().clone()), snapshots, pump })
    }

    /// Starts the node from its disk, with the replicas that are in its log or are placed on it. If a replica can't
    /// start, the process keeps running until [`SimNode::die`] ends it.
    pub(crate) async fn start(&self, cluster: &Cluster) -> Result<(), String> {
        let clock = Arc::new(cluster.clock(self.id.0 - 1));
        let Stores { log, store, snapshots, pump } = self.open(cluster)?;
        let shipped = NodeConfig::default();
        let election = (shipped.election_min.duration(), shipped.election_max.duration());
        let timings = GroupConfig::of_node(shipped.heartbeat.duration(), election);
        let transfer_rate = cluster.options.transfer_rate;
        let append_bytes_max = if transfer_rate > 0 { SLOW_CHUNK_BYTES } else { timings.append_bytes_max };
        let config = GroupConfig { append_entries_max: 8, append_window: 3, append_bytes_max, ..timings };
        let disk = self.disk.borrow().clone();
        let options = DriverOptions { node: self.id, config, log: log.clone(), store: store.clone() };
        let driver = Driver::start(options, async |handler| {
            let handler = Arc::new(WatchedPeers {
                inner: handler,
                log: log.clone(),
                traps: self.traps.clone(),
                interceptor: self.interceptor.clone(),
                disk: disk.clone(),
                state: store.clone(),
            });
            Ok::<_, std::convert::Infallible>(
                cluster.network.endpoint(self.id, handler) as Arc<dyn PeerTransport>
            )
        });
        let driver = driver.await.unwrap_or_else(|never| match never {});
        driver.let_groups_rest(QUIESCE_AFTER);
        driver.fill_replicas_at(cluster.transfer_rate());
        for peer in (1..=cluster.count()).map(NodeId).filter(|peer| *peer != self.id && !self.is_alone.get())
        {
            driver.transport().set_peer(peer, PeerAddress { address: peer.to_string() });
        }
        let partitions = RefCell::default();
        let refused = RefCell::default();
        let clock = Arc::new(HubTime::of_node(clock, store.as_ref(), cluster.options.partitions));
        if clocks::may_step(cluster) {
            clocks::compare(cluster, &clock);
        }
        let running = Rc::new(Running {
            driver,
            log,
            store,
            snapshots,
            catch_up_log_bytes: cluster.catch_up_log_bytes.get(),
            clock,
            partitions,
            refused,
            pump,
        });
        let started = self.start_replicas(cluster, &running).await;
        *self.running.borrow_mut() = Some(running);
        started
    }

    async fn start_replicas(&self, cluster: &Cluster, running: &Rc<Running>) -> Result<(), String> {
        let known = running.log.groups();
        for partition in cluster.partitions() {
            let group = GroupId::of_partition(partition);
            let placed = cluster.placement.borrow()[&partition].contains(&self.id);
            if known.contains(&group) || placed {
                Running::start_replica(running, partition, cluster.options.partitions).await?;
            } else if running.log.state(group).removed {
                // The remains of a removed replica after a crash.
                running.snapshots(group).forget().await.map_err(text)?;
            }
        }
        Ok(())
    }

    /// Puts the disk and the state into the condition in which the next process finds them. Without a loss of `power`,
    /// the page cache survives, and unsynced data stays unsynced. The state store falls back to its last flush or to
    /// any later batch, as RocksDB does without its write-ahead log.
    pub(crate) fn reset(&self, power: bool, seed: u64) {
        self.traps.clear();
        self.disk.replace_with(|disk| if power { disk.crash(seed) } else { disk.restart() });
        self.state.replace_with(|state| state.crash(seed));
    }

    /// Kills the process immediately. See [`SimNode::reset`].
    pub(crate) fn die(&self, network: &MemNetwork, power: bool, seed: u64) {
        let Some(running) = self.running.borrow_mut().take() else {
            return;
        };
        network.kill(self.id);
        running.pump.abort();
        running.log.end();
        // From here on the old process can reach neither network nor disk.
        self.reset(power, seed);
        // The shutdown may wait for log writes that never complete, so it has a timeout.
        let driver = running.driver.clone();
        tokio::spawn(async move { drop(timeout(Duration::from_secs(1), driver.shutdown()).await) });
    }
}

/// The log's writer. It writes a batch after each random delay, unless one of `pauses` is set.
async fn pump(log: Arc<SegLog>, mut rng: Rng, disk_us: u64, pauses: [Arc<AtomicBool>; 2]) {
    loop {
        tokio::time::sleep(Duration::from_micros(200 + rng.below(disk_us))).await;
        if !pauses.iter().any(|pause| pause.load(Ordering::Relaxed)) {
            log.pump();
        }
    }
}
