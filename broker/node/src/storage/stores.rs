//! Opens the log, the state store and the snapshot directory of a node.

use std::sync::Arc;

use fleetline_config::NodeConfig;
use fleetline_env::Clock;
use fleetline_env::real::RealDisk;
use fleetline_log::{LogOptions, NodeLog, OnlyCopies, Past, SegLog};
use fleetline_raft_group::SpareEntries;
use fleetline_snapshot::{SnapshotDir, SnapshotOptions};
use fleetline_state::StateStore;
use fleetline_state::rocks::{RocksOptions, RocksState};

use crate::error::NodeError;
use crate::storage::data_dir::DataDir;
use crate::storage::encryption::encrypt_stores;
use crate::storage::file_descriptors::DescriptorLimits;
use crate::storage::files::SPARE_ENTRIES;
use crate::storage::{damaged_state, only_copies, spare_state};

/// The stores of a node.
#[derive(Clone)]
pub(crate) struct Storage {
    pub(crate) log: Arc<dyn NodeLog>,
    /// The same log below its encryption.
    pub(crate) segments: Arc<SegLog>,
    pub(crate) store: Arc<dyn StateStore>,
    /// The same store below its encryption.
    pub(crate) tables: Arc<RocksState>,
    pub(crate) snapshots: SnapshotDir,
    pub(crate) spares: Arc<SpareEntries>,
}

/// The stores that hold replicas, on any disk. A recovery needs no others.
#[derive(Clone)]
pub struct ReplicaStores {
    /// The log.
    pub log: Arc<dyn NodeLog>,
    /// The state store.
    pub store: Arc<dyn StateStore>,
    /// The snapshot files.
    pub snapshots: SnapshotDir,
    /// The spare copies of recent changes.
    pub spares: Arc<SpareEntries>,
}

impl From<Storage> for ReplicaStores {
    fn from(Storage { log, store, snapshots, spares, .. }: Storage) -> ReplicaStores {
        ReplicaStores { log, store, snapshots, spares }
    }
}

pub(crate) fn open_storage(
    config: &NodeConfig,
    data: &DataDir,
    clock: Arc<dyn Clock>,
    past: Past,
) -> Result<Storage, NodeError> {
    open(config, data, clock, past, false)
}

/// Like [`open_storage`], but gives up the end of the log if it is unreadable.
pub(crate) fn open_accepting_loss(
    config: &NodeConfig,
    data: &DataDir,
    clock: Arc<dyn Clock>,
    past: Past,
) -> Result<Storage, NodeError> {
    open(config, data, clock, past, true)
}

fn open(
    config: &NodeConfig,
    data: &DataDir,
    clock: Arc<dyn Clock>,
    past: Past,
    accepts_loss: bool,
) -> Result<Storage, NodeError> {
    let shares = DescriptorLimits::claim();
    let disk = Arc::new(RealDisk);
    let options = LogOptions {
        segment_bytes: config.log_segment.0,
        cache_bytes: config.log_cache.0,
        queue_bytes_max: config.log_queue.0,
        reserve_bytes: config.disk_reserve.0,
        sync_interval: config.ack_delay.duration(),
        past,
        files_open_max: shares.log,
        ..LogOptions::new(data.path("log"))
    };
    let identity = data.identity()?;
    let has_peers = identity.as_ref().is_some_and(|this| this.peers.keys().any(|peer| *peer != this.node));
    let only_copies =
        OnlyCopies { all: !has_peers, groups: only_copies::read(&data.path("state")), accepts_loss };
    let (log, report) = SegLog::open(disk.clone(), clock, LogOptions { only_copies, ..options })?;
    tracing::info!(segments = report.segments, frames = report.frames, bytes = report.bytes, "log is open");
    if report.torn_bytes > 0 {
        tracing::info!(bytes = report.torn_bytes, "an unfinished last write was cut off");
    }
    let mut rocks = RocksOptions::new(data.path("state"));
    rocks.block_cache_bytes = config.state_cache.0 as usize;
    rocks.memtable_bytes = config.state_memtable.0 as usize;
    rocks.files_open_max = shares.state;
    let spare = spare_state::find(data, identity.as_ref(), config.disk_reserve.0);
    let tables =
        Arc::new(damaged_state::open_state(&rocks, log.as_ref(), has_peers, &spare)?.with_spare(spare));
    let partitions = identity.map_or(0, |this| this.partitions);
    let segments = log.clone();
    let (log, store, disk) = encrypt_stores(data, partitions, log, tables.clone(), disk)?;
    let mut snapshots = SnapshotOptions::new(data.path("snapshots"));
    snapshots.reserve_bytes = config.disk_reserve.0;
    let snapshots = SnapshotDir::open(disk, snapshots)
        .map_err(|error| NodeError::data(&data.path("snapshots"), error))?;
    // The entries of a snapshot count as damaged until its installation is complete.
    let is_installing = snapshots.pending_installs().is_ok_and(|groups| !groups.is_empty());
    if (report.damaged_entries > 0 && !is_installing) || !report.damaged_ranges.is_empty() {
        let entries = report.damaged_entries;
        let ranges = report.damaged_ranges.len();
        let effect = if has_peers {
            "entries are fetched from peers when needed"
        } else {
            "changes are repaired from their spare copies, and damaged records are lost"
        };
        tracing::error!(entries, ranges, "the log is damaged here; {effect}");
    }
    let spares = SpareEntries::new(Arc::new(RealDisk), data.path(SPARE_ENTRIES), data.sealer().cloned());
    Ok(Storage { log, segments, store, tables, spares: Arc::new(spares), snapshots })
}
