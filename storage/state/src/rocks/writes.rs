//! The write path: holds a batch in its shard (`write_coalescing`), or gives it to RocksDB.
//!
//! RocksDB stalls its writers while it can't flush or compact fast enough. A caller chooses whether to wait for that.
//!
//! Invariants:
//! 1. A batch for several groups is atomic. Their shards are locked in ascending order.
//! 2. A batch that isn't written changes nothing that a reader can see.

use std::sync::atomic::Ordering;
use std::time::Instant;

use fleetline_types::GroupId;
use metrics::{Counter, counter};
use rocksdb::{DB, ErrorKind, WriteBatch, WriteOptions};

use super::shard::{Shard, Turn};
use super::write_coalescing::Held;
use super::{INDEX, RocksState, STATE, end_key, family, family_of, first_key, stored_key};
use crate::{RowKey, StateBatch, StateError, StateOp};

/// A prime number, because the IDs of streams' groups are multiples of a power of two apart.
const SHARDS: usize = 61;

/// The shards, and what else all writes share.
pub(super) struct Writes {
    shards: Vec<Shard>,
    waiting: WriteOptions,
    not_waiting: WriteOptions,
    busy_microseconds: Counter,
}

impl Writes {
    pub(super) fn new() -> Writes {
        let [waiting, not_waiting] = [false, true].map(|no_slowdown| {
            let mut options = WriteOptions::default();
            options.disable_wal(true);
            options.set_no_slowdown(no_slowdown);
            options
        });
        Writes {
            shards: (0..SHARDS).map(|_| Shard::default()).collect(),
            waiting,
            not_waiting,
            busy_microseconds: counter!("fleetline_state_write_microseconds_total"),
        }
    }

    pub(super) fn shard(&self, group: GroupId) -> &Shard {
        &self.shards[shard_number(group)]
    }
}

fn shard_number(group: GroupId) -> usize {
    group.0 as usize % SHARDS
}

fn group_of(op: &StateOp) -> GroupId {
    match op {
        StateOp::Put(row, _) | StateOp::Delete(row) => row.group,
        StateOp::DeleteRange { group, .. } | StateOp::DeleteGroup(group) => *group,
    }
}

impl RocksState {
    /// Returns `false` only without `may_wait`, if the store is stalled.
    pub(super) fn write_batch(&self, batch: &mut StateBatch, may_wait: bool) -> Result<bool, StateError> {
        let bytes = batch.bytes();
        let shards = batch.ops.iter().fold(0_u64, |shards, op| shards | 1 << shard_number(group_of(op)));
        let is_written = self.write_in_turn(shards, shards.is_power_of_two(), batch, may_wait)?;
        if is_written {
            self.unflushed_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        Ok(is_written)
    }

    /// Takes the turn of each shard whose bit is set, and then writes the batch.
    fn write_in_turn(
        &self,
        shards: u64,
        may_hold: bool,
        batch: &mut StateBatch,
        may_wait: bool,
    ) -> Result<bool, StateError> {
        let Some(shard) = self.writes.shards.get(shards.trailing_zeros() as usize) else {
            return self.write_through(batch, may_wait);
        };
        let Some(turn) = shard.turn(may_wait) else { return Ok(false) };
        if may_hold && turn.hold(batch) {
            return Ok(true);
        }
        Ok(self.release(&turn, may_wait)?
            && self.write_in_turn(shards & (shards - 1), false, batch, may_wait)?)
    }

    fn write_through(&self, batch: &StateBatch, may_wait: bool) -> Result<bool, StateError> {
        let mut writes = WriteBatch::default();
        batch.ops.iter().for_each(|op| add_op(&self.db, &mut writes, op));
        let written = self.submit(writes, may_wait);
        self.empty_queues.note_written(batch);
        if written == Ok(true) {
            for op in &batch.ops {
                if let StateOp::DeleteGroup(group) = op {
                    self.damage.forget(*group);
                }
            }
        }
        written
    }

    /// Gives RocksDB all held rows. Blocks while it is stalled.
    pub(super) fn release_all(&self) -> Result<(), StateError> {
        for turn in self.writes.shards.iter().filter_map(|shard| shard.turn(true)) {
            self.release(&turn, true)?;
        }
        Ok(())
    }

    fn release(&self, turn: &Turn<'_>, may_wait: bool) -> Result<bool, StateError> {
        let encode = |held: &Held| {
            let mut writes = WriteBatch::default();
            held.rows().iter().for_each(|(row, value)| put(&self.db, &mut writes, row, value));
            writes
        };
        turn.release(encode, |writes| self.submit(writes, may_wait))
    }

    fn submit(&self, writes: WriteBatch, may_wait: bool) -> Result<bool, StateError> {
        let options = if may_wait { &self.writes.waiting } else { &self.writes.not_waiting };
        let begun = Instant::now(); // tidy: only for a metric, and the simulator never runs RocksDB
        let written = self.db.write_opt(writes, options);
        // Rounded, because many writes take only a few microseconds.
        self.writes.busy_microseconds.increment((begun.elapsed().as_nanos() as u64 + 500) / 1000);
        match written {
            Ok(()) => Ok(true),
            Err(error) if !may_wait && error.kind() == ErrorKind::Incomplete => Ok(false),
            Err(error) => Err(self.damage.in_store(error)),
        }
    }
}

fn put(db: &DB, writes: &mut WriteBatch, row: &RowKey, value: &[u8]) {
    writes.put_cf(family_of(db, row.kind), stored_key(row.group, row.kind as u8, &row.key), value);
}

fn add_op(db: &DB, writes: &mut WriteBatch, op: &StateOp) {
    match op {
        StateOp::Put(row, value) => put(db, writes, row, value),
        StateOp::Delete(row) => {
            writes.delete_cf(family_of(db, row.kind), stored_key(row.group, row.kind as u8, &row.key));
        }
        StateOp::DeleteRange { group, kind, from, to } if from < to => {
            let from = stored_key(*group, *kind as u8, from);
            let to = stored_key(*group, *kind as u8, to);
            writes.delete_range_cf(family_of(db, *kind), from, to);
        }
        StateOp::DeleteRange { .. } => {}
        StateOp::DeleteGroup(group) => {
            for name in [STATE, INDEX] {
                writes.delete_range_cf(family(db, name), first_key(*group), end_key(*group));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::rocks::RocksOptions;
    use crate::{KeyKind, StateStore};

    const GROUP: GroupId = GroupId(1);

    fn row(group: GroupId, kind: KeyKind, key: &'static str) -> StateBatch {
        let mut batch = StateBatch::default();
        batch.put(group, kind, key, "value");
        batch
    }

    /// RocksDB stops all writes while level 0 has this many files. It starts no compaction for so few files.
    fn stop_writes_at(state: &RocksState, files: &str) {
        let options = [("level0_stop_writes_trigger", files)];
        state.db.set_options_cf(family(&state.db, STATE), &options).unwrap();
    }

    #[test]
    fn a_stall_delays_only_the_writers_that_may_wait() {
        let dir = tempfile::tempdir().unwrap();
        let state = RocksState::open(&RocksOptions::new(dir.path())).unwrap();
        state.write(row(GROUP, KeyKind::Twin, "flushed")).unwrap();
        state.flush().unwrap();
        state.write(row(GROUP, KeyKind::StreamIndex, "held")).unwrap();
        stop_writes_at(&state, "1");

        let mut refused = row(GROUP, KeyKind::Twin, "late");
        assert_eq!(state.try_write(&mut refused), Ok(false));
        assert_eq!(refused, row(GROUP, KeyKind::Twin, "late"));
        std::thread::scope(|scope| {
            scope.spawn(|| state.write(refused).unwrap());
            while state.writes.shard(GROUP).turn(false).is_some() {
                std::thread::yield_now();
            }
            assert_eq!(state.try_write(&mut row(GROUP, KeyKind::Applied, "")), Ok(false));
            assert_eq!(state.try_write(&mut row(GroupId(2), KeyKind::Applied, "")), Ok(true));
            let held = (Bytes::from("held"), Bytes::from("value"));
            assert_eq!(state.last_at_or_below(GROUP, KeyKind::StreamIndex, b"z"), Ok(Some(held.clone())));
            assert_eq!(state.scan(GROUP, KeyKind::StreamIndex, b"", 9), Ok(vec![held]));
            assert_eq!(state.snapshot(GROUP).unwrap().next_rows(usize::MAX).unwrap().len(), 2);
            stop_writes_at(&state, "36");
        });
        assert_eq!(state.snapshot(GROUP).unwrap().next_rows(usize::MAX).unwrap().len(), 3);
    }

    #[test]
    fn a_write_releases_only_the_rows_of_its_own_shards() {
        let dir = tempfile::tempdir().unwrap();
        let state = RocksState::open(&RocksOptions::new(dir.path())).unwrap();
        let groups = [1, 2, 3].map(GroupId);
        groups.iter().for_each(|group| state.write(row(*group, KeyKind::Applied, "")).unwrap());
        let ops = [groups[2], groups[0]].into_iter().flat_map(|group| row(group, KeyKind::Producer, "p").ops);
        state.write(StateBatch { ops: ops.collect() }).unwrap();
        assert_eq!(groups.map(|group| state.writes.shard(group).read(|held| held.rows().len())), [0, 1, 0]);
    }
}
