//! Coalesces the state batches that only record appends to a stream, and the checkpoints of its readers.
//!
//! Every round of a busy partition rewrites the same few rows and adds one index row. A RocksDB write costs more than
//! all the rest of such a round. These batches are therefore held in memory, and only the last value of each row is
//! written. That loses nothing, because rows become durable only by a flush.
//!
//! Each `shard` has its own held rows. Invariant: held rows are newer than everything in RocksDB. They are written before
//! any other batch of their shard, and before a flush. For each group, the files therefore hold the state after some batch.

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_types::GroupId;

use crate::{KeyKind, RowKey, StateBatch, StateOp};

/// Held rows are written once a shard has this many. Writing them delays the caller only briefly.
const ROWS_MAX: usize = 256;
/// They are also written once their keys and values have this size.
const BYTES_MAX: usize = 32 << 10;

/// Rows that RocksDB doesn't have yet.
#[derive(Default)]
pub(super) struct Held {
    rows: BTreeMap<RowKey, Bytes>,
    bytes: usize,
}

/// Whether rows of this kind may be held. They are small.
pub(super) fn is_held(kind: KeyKind) -> bool {
    matches!(
        kind,
        KeyKind::Applied
            | KeyKind::StreamIndex
            | KeyKind::StreamHead
            | KeyKind::Producer
            | KeyKind::Checkpoint
    )
}

impl Held {
    /// Takes the changes out of a batch. Returns `false`, and takes nothing, if the batch has to be written now.
    pub(super) fn take(&mut self, batch: &mut StateBatch) -> bool {
        let may_wait = |op: &StateOp| matches!(op, StateOp::Put(row, _) if is_held(row.kind));
        let is_full = self.rows.len() + batch.ops.len() > ROWS_MAX || self.bytes >= BYTES_MAX;
        if is_full || !batch.ops.iter().all(may_wait) {
            return false;
        }
        for op in batch.ops.drain(..) {
            if let StateOp::Put(row, value) = op {
                let key_bytes = row.key.len();
                self.bytes += key_bytes + value.len();
                self.bytes -= self.rows.insert(row, value).map_or(0, |old| key_bytes + old.len());
            }
        }
        true
    }

    /// All rows, in order.
    pub(super) fn rows(&self) -> &BTreeMap<RowKey, Bytes> {
        &self.rows
    }

    /// The rows of (group, kind) with `from <= key`, in order.
    pub(super) fn starting_at(
        &self,
        group: GroupId,
        kind: KeyKind,
        from: &[u8],
    ) -> impl Iterator<Item = (&RowKey, &Bytes)> {
        let rows = self.rows.range(row_key(group, kind, from)..);
        rows.take_while(move |(row, _)| (row.group, row.kind) == (group, kind))
    }

    /// The last row of (group, kind) with a key at or below `key`.
    pub(super) fn at_or_below(&self, group: GroupId, kind: KeyKind, key: &[u8]) -> Option<(&RowKey, &Bytes)> {
        self.rows.range(row_key(group, kind, b"")..=row_key(group, kind, key)).next_back()
    }

    pub(super) fn get(&self, group: GroupId, kind: KeyKind, key: &[u8]) -> Option<Bytes> {
        self.rows.get(&row_key(group, kind, key)).cloned()
    }
}

fn row_key(group: GroupId, kind: KeyKind, key: &[u8]) -> RowKey {
    RowKey { group, kind, key: Bytes::copy_from_slice(key) }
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

    /// Rounds are taken up to the limit, and only the last value of a row is left of them.
    #[test]
    fn rounds_are_held_up_to_a_bound() {
        let mut held = Held::default();
        let taken = (0..1000).take_while(|number| held.take(&mut round(*number))).count();
        assert_eq!((taken, held.rows().len()), (ROWS_MAX - 2, taken + 1));
        assert_eq!(held.get(G, KeyKind::Applied, b""), Some((taken - 1).to_string().into()));
    }

    #[test]
    fn a_replaced_row_counts_once_toward_the_size_limit() {
        let mut held = Held::default();
        let mut take = |key: u8| {
            let mut batch = StateBatch::default();
            batch.put(G, KeyKind::StreamIndex, vec![key], vec![0; BYTES_MAX / 2]);
            held.take(&mut batch)
        };
        assert_eq!([take(1), take(1), take(1), take(2), take(3)], [true, true, true, true, false]);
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
            let mut offered = batch.clone();
            assert!(!held.take(&mut offered));
            assert_eq!(offered, batch);
        }
        assert_eq!(held.get(G, KeyKind::Applied, b""), None);
    }
}
