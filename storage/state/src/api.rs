//! The public interface of the state store.

use std::fmt::Debug;
use std::ops::ControlFlow;

use bytes::Bytes;
use fleetline_types::GroupId;

use crate::{KeyKind, StateError};

/// The key of a row: (group, kind, key), ordered in that sequence.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RowKey {
    /// The row's group.
    pub group: GroupId,
    /// The row's type.
    pub kind: KeyKind,
    /// Which one; compared as bytes.
    pub key: Bytes,
}

/// A row as scans give it: its key within (group, kind), and its value.
pub type Row = (Bytes, Bytes);

/// Receives the key and the value of each row from [`StateStore::visit`], and says whether to continue.
pub type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, StateError> + 'a;

/// The rows that the default of [`StateStore::visit`] reads at a time.
const VISIT_PAGE: usize = 64;

/// One change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateOp {
    /// Sets a row.
    Put(RowKey, Bytes),
    /// Removes a row.
    Delete(RowKey),
    /// Removes all rows of (group, kind) with `from <= key < to`.
    DeleteRange {
        /// The group that owns the rows.
        group: GroupId,
        /// Which kind.
        kind: KeyKind,
        /// First key removed.
        from: Bytes,
        /// First key kept.
        to: Bytes,
    },
    /// Removes all rows of a group.
    DeleteGroup(GroupId),
}

/// Changes that are applied together, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StateBatch {
    /// The changes.
    pub ops: Vec<StateOp>,
}

impl StateBatch {
    /// Adds: set `(group, kind, key)` to `value`.
    pub fn put(&mut self, group: GroupId, kind: KeyKind, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.ops.push(StateOp::Put(RowKey { group, kind, key: key.into() }, value.into()));
    }

    /// Adds: remove `(group, kind, key)`.
    pub fn delete(&mut self, group: GroupId, kind: KeyKind, key: impl Into<Bytes>) {
        self.ops.push(StateOp::Delete(RowKey { group, kind, key: key.into() }));
    }

    /// Adds: remove all rows of `(group, kind)` with `from <= key < to`.
    pub fn delete_range(
        &mut self,
        group: GroupId,
        kind: KeyKind,
        from: impl Into<Bytes>,
        to: impl Into<Bytes>,
    ) {
        self.ops.push(StateOp::DeleteRange { group, kind, from: from.into(), to: to.into() });
    }

    /// Adds: remove all rows of `group`.
    pub fn delete_group(&mut self, group: GroupId) {
        self.ops.push(StateOp::DeleteGroup(group));
    }

    /// Bytes of all keys and values, for figures and for bounding batches.
    pub fn bytes(&self) -> u64 {
        let of = |op: &StateOp| match op {
            StateOp::Put(row, value) => row.key.len() + value.len(),
            StateOp::Delete(row) => row.key.len(),
            StateOp::DeleteRange { from, to, .. } => from.len() + to.len(),
            StateOp::DeleteGroup(_) => 0,
        };
        self.ops.iter().map(|op| of(op) as u64).sum()
    }
}

/// Figures of the store, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateStats {
    /// Bytes on disk (or in memory, for the model).
    pub bytes: u64,
    /// Bytes written since the last flush.
    pub unflushed_bytes: u64,
}

/// A consistent view of one group's rows.
pub trait StateSnapshot: Send {
    /// The next rows in order of (kind, key), at least one and up to about `max_bytes`; empty at
    /// the end.
    fn next_rows(&mut self, max_bytes: usize) -> Result<Vec<(KeyKind, Bytes, Bytes)>, StateError>;

    /// Continues with the row after this kind and key, or with the first row.
    ///
    /// # Errors
    /// The default fails, because such a view can be read only once.
    fn seek(&mut self, _after: Option<(KeyKind, Bytes)>) -> Result<(), StateError> {
        Err(StateError::Store("this view can be read only once".to_owned()))
    }
}

/// Keyed state of all groups of one node.
pub trait StateStore: Send + Sync + Debug + 'static {
    /// Reads one row.
    fn get(&self, group: GroupId, kind: KeyKind, key: &[u8]) -> Result<Option<Bytes>, StateError>;

    /// Rows of (group, kind) with `from <= key`, in order, at most `limit`.
    fn scan(&self, group: GroupId, kind: KeyKind, from: &[u8], limit: usize) -> Result<Vec<Row>, StateError>;

    /// The rows of (group, kind) with `from <= key < to`, in order, at most `limit`. The stores of this crate read no
    /// rows beyond them.
    fn scan_to(
        &self,
        group: GroupId,
        kind: KeyKind,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Row>, StateError> {
        let mut rows = self.scan(group, kind, from, limit)?;
        rows.retain(|(key, _)| key[..] < *to);
        Ok(rows)
    }

    /// Passes the rows of (group, kind) with `from <= key < to` to `visitor`, in order, until it breaks or fails.
    ///
    /// This is for long scans: memory doesn't grow with the number of rows, and the rows don't displace others from the
    /// cache. The visitor may read the store. A visit keeps replaced rows on disk, so end it within a fraction of a second.
    fn visit(
        &self,
        group: GroupId,
        kind: KeyKind,
        from: &[u8],
        to: &[u8],
        visitor: &mut Visitor<'_>,
    ) -> Result<(), StateError> {
        let mut from = from.to_vec();
        loop {
            let rows = self.scan_to(group, kind, &from, to, VISIT_PAGE)?;
            for (key, value) in &rows {
                if visitor(key, value)?.is_break() {
                    return Ok(());
                }
            }
            match rows.last() {
                Some((last, _)) if rows.len() == VISIT_PAGE => from = [&last[..], &[0]].concat(),
                _ => return Ok(()),
            }
        }
    }

    /// The last row of (group, kind) with key at or below `key`.
    fn last_at_or_below(&self, group: GroupId, kind: KeyKind, key: &[u8]) -> Result<Option<Row>, StateError>;

    /// Applies a batch; visible when this returns, durable after a flush. Blocks while the store is stalled.
    fn write(&self, batch: StateBatch) -> Result<(), StateError>;

    /// Like [`StateStore::write`], but returns `false` instead of waiting for a stalled store. The batch is then unchanged.
    /// Otherwise its changes may have been taken out of it.
    fn try_write(&self, batch: &mut StateBatch) -> Result<bool, StateError> {
        self.write(std::mem::take(batch)).map(|()| true)
    }

    /// Makes everything written before the call durable, as one.
    fn flush(&self) -> Result<(), StateError>;

    /// A view of all rows of `group` as they are now. While it is open, replaced rows of all groups stay on disk.
    fn snapshot(&self, group: GroupId) -> Result<Box<dyn StateSnapshot>, StateError>;

    /// The groups in which a read has found damaged rows. Deleting all rows of a group clears its entry.
    fn damaged(&self) -> Vec<GroupId> {
        Vec::new()
    }

    /// Reads all rows of a [damaged](StateStore::damaged) group again. Returns `true` if they are readable now, and the
    /// group then no longer counts as damaged. Blocks.
    fn recheck(&self, _group: GroupId) -> bool {
        false
    }

    /// Asks the next start to continue from the store's spare copy, because a [damaged](StateStore::damaged) group can't be
    /// repaired otherwise. Does nothing if the group is intact or there is no spare copy.
    ///
    /// # Errors
    /// `Damaged` if the node must stop for this.
    fn fall_back_to_spare(&self, _group: GroupId) -> Result<(), StateError> {
        Ok(())
    }

    /// About how much disk space the flushed rows of `group` take, if the store knows. Blocks.
    fn stored_bytes(&self, _group: GroupId) -> Option<u64> {
        None
    }

    /// Figures of the moment.
    fn stats(&self) -> StateStats;
}
