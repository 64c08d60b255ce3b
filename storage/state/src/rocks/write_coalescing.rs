//! Coalesces the state batches that only record appends to a stream.
//!
//! Every round of a busy partition rewrites the same few rows and adds one index row. A RocksDB write costs more than
//! all the rest of such a round. These batches are therefore held in memory, and only the last value of each row is
//! written. That loses nothing, because rows become durable only by a flush.
//!
//! Called by `rocks`. Invariant: held rows are newer than everything in RocksDB. They are written before any other
//! batch, a scan of their kinds, a view or a flush. The files therefore always hold the state after some batch.

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_types::GroupId;

use crate::{KeyKind, RowKey, StateBatch, StateOp};

/// Held rows are written once there are this many. They fit in the CPU cache, and writing them delays the caller only
/// briefly.
const ROWS_MAX: usize = 256;

/// Rows that RocksDB doesn't have yet.
#[derive(Default)]
pub(super) struct Held(BTreeMap<RowKey, Bytes>);

/// Whether rows of this kind may be held. They are small.
pub(super) fn is_held(kind: KeyKind) -> bool {
    matches!(kind, KeyKind::Applied | KeyKind::StreamIndex | KeyKind::StreamHead | KeyKind::Producer)
}

impl Held {
    /// Takes a batch; gives it back when it has to be written now.
    pub(super) fn take(&mut self, batch: StateBatch) -> Option<StateBatch> {
        let may_wait = |op: &StateOp| matches!(op, StateOp::Put(row, _) if is_held(row.kind));
        if self.0.len() + batch.ops.len() > ROWS_MAX || !batch.ops.iter().all(may_wait) {
            return Some(batch);
        }
        for op in batch.ops {
            if let StateOp::Put(row, value) = op {
                self.0.insert(row, value);
            }
        }
        None
    }

    pub(super) fn get(&self, group: GroupId, kind: KeyKind, key: &[u8]) -> Option<Bytes> {
        self.0.get(&RowKey { group, kind, key: Bytes::copy_from_slice(key) }).cloned()
    }

    /// Has `write` store all of them, if there are any. They stay when that fails.
    pub(super) fn release<E>(
        &mut self,
        write: impl FnOnce(&BTreeMap<RowKey, Bytes>) -> Result<(), E>,
    ) -> Result<(), E> {
        if !self.0.is_empty() {
            write(&self.0)?;
            self.0.clear();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const G: GroupId = GroupId(1);

    fn round(number: u32) -> StateBatch {
        let mut batch = StateBatch::default();
        let value = Bytes::from(number.to_string());
        batch.put(G, KeyKind::StreamIndex, value.clone(), value.clone());
        batch.put(G, KeyKind::Applied, Bytes::new(), value);
        batch
    }

    /// Rounds are taken up to the limit, and only the last value of a row is left of them, also after a write that
    /// failed.
    #[test]
    fn rounds_are_held_up_to_a_bound() {
        let mut held = Held::default();
        let taken = (0..1000).take_while(|number| held.take(round(*number)).is_none()).count();
        assert_eq!(taken, ROWS_MAX - 2);
        assert_eq!(held.release(|rows| Err(rows.len())), Err(taken + 1));
        assert_eq!(held.get(G, KeyKind::Applied, b""), Some((taken - 1).to_string().into()));
        assert_eq!(held.release(|_| Ok::<_, ()>(())), Ok(()));
        assert_eq!(held.get(G, KeyKind::Applied, b""), None);
    }

    /// Nothing is held of a batch that does anything else.
    #[test]
    fn other_batches_are_written() {
        let mut held = Held::default();
        let mut twin = round(1);
        let mut removal = round(2);
        twin.put(G, KeyKind::Twin, Bytes::new(), Bytes::new());
        removal.delete(G, KeyKind::Producer, Bytes::new());
        for batch in [twin, removal] {
            assert_eq!(held.take(batch.clone()), Some(batch));
        }
        assert_eq!(held.get(G, KeyKind::Applied, b""), None);
    }
}
