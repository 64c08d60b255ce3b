//! Orders the writers of some groups, without ever making their readers wait for RocksDB.
//!
//! A writer has the shard's *turn*, also while RocksDB is stalled. The held rows have their own lock, which no writer keeps
//! during a write.
//!
//! Invariants (`loom_models` checks them):
//! 1. Only the writer with the turn changes held rows or writes, so older rows never overwrite newer rows.
//! 2. Held rows are removed only after RocksDB has them, so a reader that looks at them first misses nothing.

use super::locks::{Mutex, MutexGuard, lock, lock_briefly};
use super::write_coalescing::Held;
use crate::StateBatch;

#[derive(Default)]
pub(super) struct Shard {
    turn: Mutex<()>,
    held: Mutex<Held>,
}

/// The right to write the rows of a shard's groups.
pub(super) struct Turn<'a> {
    _turn: MutexGuard<'a, ()>,
    held: &'a Mutex<Held>,
}

impl Shard {
    /// Without `may_wait`, returns `None` if another writer is stalled.
    pub(super) fn turn(&self, may_wait: bool) -> Option<Turn<'_>> {
        let turn = if may_wait { lock(&self.turn) } else { lock_briefly(&self.turn)? };
        Some(Turn { _turn: turn, held: &self.held })
    }

    /// A RocksDB iterator or snapshot that `read` creates shows no batch that is newer than a held row.
    pub(super) fn read<T>(&self, read: impl FnOnce(&Held) -> T) -> T {
        read(&lock(&self.held))
    }
}

impl Turn<'_> {
    /// See [`Held::take`].
    pub(super) fn hold(&self, batch: &mut StateBatch) -> bool {
        lock(self.held).take(batch)
    }

    /// Has `write` store the held rows, if there are any. They stay held unless it returns `true`.
    pub(super) fn release<W, E>(
        &self,
        encode: impl FnOnce(&Held) -> W,
        write: impl FnOnce(W) -> Result<bool, E>,
    ) -> Result<bool, E> {
        let held = lock(self.held);
        if held.rows().is_empty() {
            return Ok(true);
        }
        let rows = encode(&held);
        drop(held);
        let is_written = write(rows)?;
        if is_written {
            let _freed_without_the_lock = std::mem::take(&mut *lock(self.held));
        }
        Ok(is_written)
    }
}
