//! Remembers the groups that have no command queues.
//!
//! The leader of an active partition keeps scanning its queues for expired commands, and most partitions have none.
//!
//! Called by `rocks`. Invariant: once the write of a queue has returned, its group isn't listed until a later scan finds
//! nothing. No rows are cached.

use std::collections::BTreeSet;

use fleetline_types::GroupId;
use parking_lot::Mutex;

use crate::{KeyKind, Row, StateBatch, StateError, StateOp};

#[derive(Default)]
pub(super) struct EmptyQueues(Mutex<Known>);

#[derive(Default)]
struct Known {
    empty: BTreeSet<GroupId>,
    /// Counts the written queues, so that a scan notices a concurrent write.
    writes: u64,
}

impl EmptyQueues {
    /// Calls `read` unless the group is known to have no queues. `read` must return a row if there is any queue.
    pub(super) fn scan(
        &self,
        group: GroupId,
        read: impl FnOnce() -> Result<Vec<Row>, StateError>,
    ) -> Result<Vec<Row>, StateError> {
        let writes = {
            let known = self.0.lock();
            if known.empty.contains(&group) {
                return Ok(Vec::new());
            }
            known.writes
        };
        let rows = read()?;
        let mut known = self.0.lock();
        if rows.is_empty() && known.writes == writes {
            known.empty.insert(group);
        }
        Ok(rows)
    }

    /// Call this after RocksDB has the batch.
    pub(super) fn note_written(&self, batch: &StateBatch) {
        for op in &batch.ops {
            match op {
                StateOp::Put(row, _) if row.kind == KeyKind::CommandQueue => self.forget(row.group),
                StateOp::DeleteGroup(group) => self.forget(*group),
                _ => {}
            }
        }
    }

    fn forget(&self, group: GroupId) {
        let mut known = self.0.lock();
        known.writes += 1;
        known.empty.remove(&group);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_that_is_written_during_a_scan_is_found_by_the_next_scan() {
        let queues = EmptyQueues::default();
        let group = GroupId(1);
        let mut batch = StateBatch::default();
        batch.put(group, KeyKind::CommandQueue, "d", "queue");
        let missed = queues.scan(group, || {
            queues.note_written(&batch);
            Ok(Vec::new())
        });
        assert!(missed.unwrap().is_empty());
        assert_eq!(queues.scan(group, || Ok(vec![Row::default()])).unwrap().len(), 1);
    }
}
