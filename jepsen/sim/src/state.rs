//! A node's state store, with rows in memory. A fault can damage the rows of a group. Reads of that group then fail
//! until all its rows are deleted. A store can also stall, so that apply has to wait.
//!
//! Not here: the node's reaction to the damage (`node.rs`, which follows `broker/node`).

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use fleetline_env::Disk;
use fleetline_env::memory::MemDisk;
use fleetline_state::memory::MemState;
use fleetline_state::{
    KeyKind, Row, RowKey, StateBatch, StateError, StateOp, StateSnapshot, StateStats, StateStore,
};
use fleetline_types::GroupId;
use parking_lot::Mutex;

/// Clones are handles of one store.
#[derive(Clone, Debug, Default)]
pub(crate) struct SimState {
    rows: MemState,
    damaged: Arc<Mutex<BTreeSet<GroupId>>>,
    /// The disk whose power is about to fail. This store fails together with it.
    power: Arc<Mutex<Option<MemDisk>>>,
    /// Shared with the stores that crashes leave, because a restart doesn't remove the cause of a stall.
    stalled: Arc<AtomicBool>,
}

impl SimState {
    /// Makes the rows of a group unreadable.
    pub(crate) fn damage(&self, group: GroupId) {
        self.damaged.lock().insert(group);
    }

    /// While this is set, [`StateStore::try_write`] takes no batch. Blocking writes go on, because a run has one thread.
    pub(crate) fn set_stalled(&self, stalled: bool) {
        self.stalled.store(stalled, Ordering::Relaxed);
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled.load(Ordering::Relaxed)
    }

    /// The store as the next start finds it, see [`MemState::crash`]. Damaged groups stay damaged.
    pub(crate) fn crash(&self, seed: u64) -> SimState {
        let damaged = self.damaged.lock().clone();
        SimState {
            rows: self.rows.crash(seed),
            damaged: Arc::new(Mutex::new(damaged)),
            power: Arc::default(),
            stalled: self.stalled.clone(),
        }
    }

    /// This store and `disk` fail after this many further changes to either of them.
    pub(crate) fn power_off_after(&self, disk: &MemDisk, changes: u64) {
        disk.power_off_after(changes);
        *self.power.lock() = Some(disk.clone());
    }

    /// Counts one change, and fails if the power is off.
    pub(crate) fn use_power(&self) -> Result<(), StateError> {
        let counted = self.power.lock().as_ref().map_or(Ok(()), |disk| disk.sync_dir(Path::new("/")));
        counted.map_err(|error| StateError::Store(error.to_string()))
    }

    /// The store after a crash that loses everything since the last flush.
    pub(crate) fn flushed(&self) -> MemState {
        self.rows.crash_all_lost()
    }

    /// All rows of all groups, in order.
    pub(crate) fn rows(&self) -> Vec<(RowKey, Bytes)> {
        self.rows.rows()
    }

    fn readable(&self, group: GroupId) -> Result<&MemState, StateError> {
        if self.damaged.lock().contains(&group) {
            Err(StateError::Damaged(format!("rows of group {group}")))
        } else {
            Ok(&self.rows)
        }
    }
}

impl StateStore for SimState {
    fn get(&self, group: GroupId, kind: KeyKind, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        self.readable(group)?.get(group, kind, key)
    }

    fn scan(&self, group: GroupId, kind: KeyKind, from: &[u8], limit: usize) -> Result<Vec<Row>, StateError> {
        self.readable(group)?.scan(group, kind, from, limit)
    }

    fn scan_to(
        &self,
        group: GroupId,
        kind: KeyKind,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Row>, StateError> {
        self.readable(group)?.scan_to(group, kind, from, to, limit)
    }

    fn last_at_or_below(&self, group: GroupId, kind: KeyKind, key: &[u8]) -> Result<Option<Row>, StateError> {
        self.readable(group)?.last_at_or_below(group, kind, key)
    }

    fn write(&self, batch: StateBatch) -> Result<(), StateError> {
        self.use_power()?;
        for op in &batch.ops {
            if let StateOp::DeleteGroup(group) = op {
                self.damaged.lock().remove(group);
            }
        }
        self.rows.write(batch)
    }

    fn try_write(&self, batch: &mut StateBatch) -> Result<bool, StateError> {
        if self.is_stalled() {
            return Ok(false);
        }
        self.write(std::mem::take(batch)).map(|()| true)
    }

    fn flush(&self) -> Result<(), StateError> {
        self.use_power()?;
        self.rows.flush()
    }

    fn snapshot(&self, group: GroupId) -> Result<Box<dyn StateSnapshot>, StateError> {
        self.readable(group)?.snapshot(group)
    }

    fn damaged(&self) -> Vec<GroupId> {
        self.damaged.lock().iter().copied().collect()
    }

    fn stats(&self) -> StateStats {
        self.rows.stats()
    }
}
