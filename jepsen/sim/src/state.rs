//! A node's state store: rows in memory, of which the disk can damage those of a group. Nobody can read them from
//! then on, until all rows of the group are deleted.
//!
//! Not here: what a node does about it (`node.rs`, as `broker/node` does it).

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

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
    /// The disk whose power is about to fail, and with it that of this store.
    power: Arc<Mutex<Option<MemDisk>>>,
}

impl SimState {
    /// The rows of a group can't be read any more.
    pub(crate) fn damage(&self, group: GroupId) {
        self.damaged.lock().insert(group);
    }

    /// The store as the next start finds it, see [`MemState::crash`]; what is damaged stays so.
    pub(crate) fn crash(&self, seed: u64) -> SimState {
        let damaged = self.damaged.lock().clone();
        SimState {
            rows: self.rows.crash(seed),
            damaged: Arc::new(Mutex::new(damaged)),
            power: Arc::default(),
        }
    }

    /// This store and `disk` fail after so many more changes of either.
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
