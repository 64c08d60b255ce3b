//! Changes a stream's rows after a restore or a recovery, so that no offset is issued twice.
//!
//! A consumer that keeps its own checkpoint would otherwise skip the first new records without noticing. So the next offset
//! jumps (see [`Shift`]), and readers pass over the gap. A recovery also moves the records that may not have been committed,
//! because the lost majority may have given their offsets to other records:
//!
//! ```text
//! before     12 … 80 | 81 … 90 | 91 92 lost
//! restore    12 … 80 | 81 … 90 | gap | N …
//! recovery   12 … 80 | gap           | N … N+9 | N+10 …
//! ```
//!
//! Some streams move as a whole ([`MovingRecords::find`]). An old offset then looks like one that retention has removed.
//!
//! Offsets are stored only in rows, so batches stay as they are. Called by `broker/state/partition`. Not here: rows of devices
//! and of the cluster.

mod shift;

use bytes::Bytes;
use fleetline_codec::{DecodeError, Reader};
use fleetline_state::{KeyKind, StateBatch, StateError, StateStore};
use fleetline_types::streams::group_of_start_marker;
use fleetline_types::{Gaps, GroupId, MemberId, Offset, PartitionId, ProducerId};

pub use self::shift::{MovingRecords, STEP, Shift};
use crate::consumer_group::ConsumerGroup;
use crate::gap_row;
use crate::producer::Producers;
use crate::query::StreamQuery;
use crate::state::{
    CheckpointRow, decode_checkpoint, decode_head, each_row, encode_checkpoint, encode_head, malformed,
};
use crate::stream_index::Run;

/// Index rows that are moved in one batch.
const INDEX_PAGE: usize = 10_000;

/// How the offsets in rows change.
#[derive(Clone, Copy)]
struct Movement {
    step: u64,
    /// The records before this offset stay. With `None`, the whole stream moves.
    gap_start: Option<Offset>,
}

impl Movement {
    fn of(shift: Shift) -> Movement {
        let moves_nothing = shift.leaves_gap && shift.start == shift.end;
        Movement {
            step: if moves_nothing { 0 } else { shift.step() },
            gap_start: shift.gap().map(|gap| gap.start),
        }
    }

    fn record(self, offset: Offset) -> Offset {
        let stays = self.gap_start.is_some_and(|start| offset < start);
        if stays { offset } else { Offset(offset.0.saturating_add(self.step)) }
    }

    /// Converts the start or the end of the stream. Both stay before a gap if they can.
    fn bound(self, offset: Offset) -> Offset {
        if self.gap_start == Some(offset) { offset } else { self.record(offset) }
    }
}

/// Whether [`move_stream`] has finished for this shift.
///
/// # Errors
/// When a row can't be read.
pub fn has_moved(store: &dyn StateStore, partition: PartitionId, shift: Shift) -> Result<bool, StateError> {
    let query = StreamQuery::new(store, partition);
    Ok(if shift.leaves_gap {
        query.gaps()?.skip(shift.start) >= shift.to
    } else {
        query.head()?.start > shift.end
    })
}

/// Moves a stream that is in `store`. Members of consumer groups are forgotten, checkpoints move with the records, and
/// producers stay if `keeps` says so.
///
/// May be repeated after a crash: the head moves last, and a stream whose head has moved is left alone. The stream may
/// be a replica that is behind the one for which `shift` was chosen.
///
/// # Errors
/// When a row can't be read or written.
pub fn move_stream(
    store: &dyn StateStore,
    partition: PartitionId,
    shift: Shift,
    keeps: impl Fn(ProducerId) -> bool,
) -> Result<(), StateError> {
    let group = GroupId::of_partition(partition);
    let query = StreamQuery::new(store, partition);
    if has_moved(store, partition, shift)? {
        return Ok(());
    }
    let movement = Movement::of(shift);
    let head = query.head()?;
    let first = movement.gap_start.unwrap_or(head.start);
    let put = |kind, key: &[u8], row: &[u8], out: &mut StateBatch| {
        let key = Bytes::copy_from_slice(key);
        let row = Bytes::copy_from_slice(row);
        if let Some((key, row)) = renew(movement, kind, &key, &row, &keeps)? {
            out.put(group, kind, key, row);
        }
        Ok::<_, DecodeError>(())
    };
    let bad_index = |error: DecodeError| malformed(KeyKind::StreamIndex, &error);
    let after_first = Run::key(first.plus(1));
    let end = Run::key(head.next);
    let mut from = after_first.to_vec();
    while from[..] < end[..] {
        let rows = store.scan_to(group, KeyKind::StreamIndex, &from, &end, INDEX_PAGE)?;
        let Some((last, _)) = rows.last() else { break };
        from = [last.as_ref(), &[0]].concat();
        let mut out = StateBatch::default();
        for (key, row) in rows {
            out.delete(group, KeyKind::StreamIndex, key.clone());
            put(KeyKind::StreamIndex, &key, &row, &mut out).map_err(bad_index)?;
        }
        store.write(out)?;
    }
    // The index row of the first record that moves may start before it, so it changes together with the head.
    let mut out = StateBatch::default();
    let first_row = store.last_at_or_below(group, KeyKind::StreamIndex, &Run::key(first))?;
    if let Some(gap) = shift.gap() {
        out.put(group, KeyKind::StreamHead, gap_row::KEY.to_vec(), gap_row::encode(&query.gaps()?.with(gap)));
        if let Some((key, row)) = first_row {
            let places = Run::decode(&key, &row).map_err(bad_index)?.0;
            out.delete(group, KeyKind::StreamIndex, key);
            for part in places.chunk_by(|_, next| next.base_offset != first) {
                let key = Run::key(part[0].base_offset);
                put(KeyKind::StreamIndex, &key, &Run::encode(part), &mut out).map_err(bad_index)?;
            }
        }
    } else {
        out.delete_range(group, KeyKind::StreamIndex, Bytes::new(), after_first);
        if let Some((key, row)) = first_row {
            put(KeyKind::StreamIndex, &key, &row, &mut out).map_err(bad_index)?;
        }
    }
    // A partition that never stored a record has no head row, but it may have issued offsets later.
    put(KeyKind::StreamHead, b"", &encode_head(&head, query.level()?), &mut out)
        .map_err(|error| malformed(KeyKind::StreamHead, &error))?;
    for kind in [KeyKind::Producer, KeyKind::ConsumerGroup, KeyKind::Checkpoint] {
        each_row(store, group, kind, |key, row| {
            out.delete(group, kind, key.to_vec());
            put(kind, key, row, &mut out)
        })?;
    }
    store.write(out)
}

/// Moves all checkpoints beyond `to` back to it. Call it before [`move_stream`]; a stream that has moved as a whole is left alone.
///
/// # Errors
/// When a row can't be read or written.
pub fn rewind_checkpoints(
    store: &dyn StateStore,
    partition: PartitionId,
    to: Offset,
) -> Result<(), StateError> {
    if StreamQuery::new(store, partition).head()?.start > to {
        return Ok(());
    }
    let group = GroupId::of_partition(partition);
    let mut out = StateBatch::default();
    each_row(store, group, KeyKind::Checkpoint, |key, row| {
        let checkpoint = decode_checkpoint(row)?;
        let rewound = CheckpointRow { next: checkpoint.next.map(|next| next.min(to)), ..checkpoint };
        out.put(group, KeyKind::Checkpoint, key.to_vec(), encode_checkpoint(&rewound));
        Ok(())
    })?;
    store.write(out)
}

fn renew(
    movement: Movement,
    kind: KeyKind,
    key: &Bytes,
    row: &Bytes,
    keeps: &dyn Fn(ProducerId) -> bool,
) -> Result<Option<(Bytes, Bytes)>, DecodeError> {
    let later = |offset: Offset| movement.record(offset);
    Ok(match kind {
        KeyKind::StreamIndex => {
            let mut r = Reader::new(key);
            let first = Offset(r.u64_be("index key")?);
            r.finish("index key")?;
            Some((later(first).0.to_be_bytes().to_vec().into(), row.clone()))
        }
        KeyKind::StreamHead if key[..] == *gap_row::KEY => {
            let gaps: Gaps =
                gap_row::decode(row)?.iter().map(|gap| later(gap.start)..later(gap.end)).collect();
            Some((key.clone(), gap_row::encode(&gaps)))
        }
        KeyKind::StreamHead => {
            let (mut head, level) = decode_head(row)?;
            (head.start, head.next) = (movement.bound(head.start), movement.bound(head.next));
            Some((key.clone(), encode_head(&head, level)))
        }
        KeyKind::CompactedRecord => {
            return Err(DecodeError::Invalid {
                what: "compacted stream",
                reason: "can't be moved as a whole",
            });
        }
        KeyKind::Producer => {
            let id = ProducerId(Reader::new(key).u64_be("producer key")?);
            let mut producers = Producers::default();
            if keeps(id) {
                producers.load(id, row)?;
                producers.move_up(later);
            }
            producers.row(id).map(|row| (key.clone(), row))
        }
        KeyKind::ConsumerGroup => {
            Some((key.clone(), ConsumerGroup::decode(row)?.without_members(STEP).encode()))
        }
        // The member ID of a start marker is a time, which stays valid.
        KeyKind::Checkpoint if std::str::from_utf8(key).ok().and_then(group_of_start_marker).is_some() => {
            Some((key.clone(), row.clone()))
        }
        KeyKind::Checkpoint => {
            let CheckpointRow { next, .. } = decode_checkpoint(row)?;
            let freed = CheckpointRow { epoch: 0, member: MemberId::default(), next: next.map(later) };
            Some((key.clone(), encode_checkpoint(&freed)))
        }
        _ => Some((key.clone(), row.clone())),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
    use fleetline_state::memory::MemState;
    use fleetline_types::{FEATURE_LEVEL, LogId, LogIndex, TimestampMs};

    use super::*;
    use crate::{StreamCommand, StreamLimits, StreamReply, StreamState};

    const P: PartitionId = PartitionId(0);
    const NOW_MS: u64 = 1_800_000_000_000;

    /// Appends one record at the time `index`, without ending the round.
    fn append(state: &mut StreamState, index: u64, producer: u64) -> StreamReply {
        let mut builder = BatchBuilder::default();
        builder.push(&RecordRef { device: b"d", ..RecordRef::default() }).unwrap();
        let producer = Producer { id: ProducerId(producer), epoch: 1, first_sequence: 0 };
        let batch = builder.finish(producer, Compression::None).unwrap();
        let command = StreamCommand::Append { time: TimestampMs(index) };
        state.apply(LogId::new(1, index), &command, &batch, &mut StateBatch::default()).unwrap()
    }

    fn apply(state: &mut StreamState, store: &dyn StateStore, index: u64, producer: u64) {
        append(state, index, producer);
        let mut out = StateBatch::default();
        state.end_of_round(&mut out);
        store.write(out).unwrap();
    }

    fn load(store: &dyn StateStore) -> StreamState {
        StreamState::load(store, P, 1, StreamLimits::default()).unwrap()
    }

    /// Moves the records from `committed` on, twice, and returns the first offset after the gap.
    fn leave_gap(store: &dyn StateStore, committed: u64, now_ms: u64) -> Offset {
        let shift = MovingRecords::find(store, P, Offset(committed)).unwrap().shift(now_ms);
        (0..2).for_each(|_| move_stream(store, P, shift, |_| true).unwrap());
        shift.to
    }

    /// The offset and the entry of each batch.
    fn batches(store: &dyn StateStore) -> Vec<(u64, u64)> {
        let rows = store.scan(GroupId::of_partition(P), KeyKind::StreamIndex, b"", 99).unwrap();
        let places = rows.into_iter().flat_map(|(key, row)| Run::decode(&key, &row).unwrap().0);
        places.map(|place| (place.base_offset.0, place.entry.0)).collect()
    }

    fn command(state: &mut StreamState, store: &dyn StateStore, index: u64, command: &StreamCommand) {
        let mut out = StateBatch::default();
        state.apply(LogId::new(1, index), command, &Bytes::new(), &mut out).unwrap();
        state.end_of_round(&mut out);
        store.write(out).unwrap();
    }

    /// A trimmed stream moves with its checkpoint. Repeating the move changes nothing.
    #[test]
    fn a_stream_moves_in_place_once() {
        let store = MemState::new();
        let mut state = StreamState::load(&store, P, 1, StreamLimits::default()).unwrap();
        (1..=5).for_each(|index| apply(&mut state, &store, index, 6 + index));
        let expected_start = Offset(0);
        let first_kept = Offset(2);
        let first_kept_entry = LogIndex(3);
        let commands = [
            StreamCommand::Trim { expected_start, first_kept, first_kept_entry, freed_bytes: 1 },
            StreamCommand::Claim { group: "g".into(), member: MemberId(1), epoch: 1 },
            StreamCommand::Checkpoint { group: "g".into(), epoch: 1, next: Offset(4) },
        ];
        (6..).zip(&commands).for_each(|(index, next)| command(&mut state, &store, index, next));
        let shift = Shift::at(Offset(2), Offset(5), 1_800_000_000_000);
        let query = StreamQuery::new(&store, P);
        for _ in 0..2 {
            move_stream(&store, P, shift, |producer| producer.0 > 9).unwrap();
            let head = query.head().unwrap();
            assert_eq!((head.start, head.next), (shift.to, shift.to.plus(3)));
            let places = query.locate_up_to(shift.to, u64::MAX).unwrap();
            assert_eq!(places.iter().map(|place| place.entry.0).collect::<Vec<_>>(), [3, 4, 5]);
            assert_eq!(query.checkpoint("g").unwrap().next, Some(shift.to.plus(2)));
            let count = |kind| store.scan(GroupId::of_partition(P), kind, b"", 9).unwrap().len();
            assert_eq!((count(KeyKind::StreamIndex), count(KeyKind::Producer)), (3, 2));
        }
    }

    #[test]
    fn a_start_marker_keeps_its_time_and_other_claims_are_released() {
        let store = MemState::new();
        let mut state = StreamState::load(&store, P, 1, StreamLimits::default()).unwrap();
        for (index, group) in [(1, "g"), (2, "$start/g")] {
            let claim = StreamCommand::Claim { group: group.into(), member: MemberId(77), epoch: 1 };
            command(&mut state, &store, index, &claim);
        }
        move_stream(&store, P, Shift::at(Offset(0), Offset(0), 1_800_000_000_000), |_| false).unwrap();
        let claim = |group: &str| {
            let found = StreamQuery::new(&store, P).checkpoint(group).unwrap();
            (found.epoch, found.member)
        };
        assert_eq!([claim("g"), claim("$start/g")], [(0, MemberId(0)), (1, MemberId(77))]);
    }

    /// The partition may have got its first records after the backup.
    #[test]
    fn an_empty_stream_moves_too() {
        let store = MemState::new();
        let shift = Shift::at(Offset(0), Offset(0), 1_800_000_000_000);
        move_stream(&store, P, shift, |_| false).unwrap();
        let mut state = StreamState::load(&store, P, 1, StreamLimits::default()).unwrap();
        apply(&mut state, &store, 1, 7);
        assert_eq!(StreamQuery::new(&store, P).locate(shift.to).unwrap()[0].base_offset, shift.to);
    }

    /// The stream is as long as before and lies higher; its next record follows; of the producers one is left.
    #[test]
    fn a_stream_moves_up() {
        let before = Arc::new(MemState::new());
        let after = Arc::new(MemState::new());
        let mut state = StreamState::load(before.as_ref(), P, 1, StreamLimits::default()).unwrap();
        (1..=3).for_each(|index| apply(&mut state, before.as_ref(), index, 6 + index));
        let group = GroupId::of_partition(P);
        let mut out = StateBatch::default();
        for kind in KeyKind::ALL {
            for (key, row) in before.scan(group, kind, b"", 100).unwrap() {
                let movement = Movement { step: STEP, gap_start: None };
                if let Some((key, row)) =
                    renew(movement, kind, &key, &row, &|id| id == ProducerId(8)).unwrap()
                {
                    out.put(group, kind, key, row);
                }
            }
        }
        after.write(out).unwrap();
        let head = StreamQuery::new(after.as_ref(), P).head().unwrap();
        assert_eq!((head.start, head.next), (Offset(STEP), Offset(STEP + 3)));
        let places = StreamQuery::new(after.as_ref(), P).locate(Offset(STEP + 1)).unwrap();
        assert_eq!(places.first().map(|place| place.entry.0), Some(2));
        assert_eq!(after.scan(group, KeyKind::Producer, b"", 9).unwrap().len(), 1);
        let mut state = StreamState::load(after.as_ref(), P, 1, StreamLimits::default()).unwrap();
        // A producer whose window is known learns its record's new offset. A forgotten producer starts over.
        apply(&mut state, after.as_ref(), 4, 7);
        assert_eq!(state.head().next, Offset(STEP + 4));
    }

    #[test]
    fn restored_records_keep_their_offsets_and_only_the_next_offset_jumps() {
        let store = MemState::new();
        let mut state = load(&store);
        (1..=2).for_each(|index| apply(&mut state, &store, index, 0));
        let first = leave_gap(&store, u64::MAX, NOW_MS);
        // A second restore widens the gap, even with a wrong clock.
        let second = leave_gap(&store, u64::MAX, 0);
        let mut state = load(&store);
        assert!(second > first && state.gaps().iter().eq([Offset(2)..second]));
        assert_eq!((state.head().start, state.head().next), (Offset(0), Offset(2)));
        apply(&mut state, &store, 3, 0);
        assert_eq!(batches(&store), [(0, 1), (1, 2), (second.0, 3)]);
    }

    /// The records 1 and 2 share an index row, as they can on another survivor.
    #[test]
    fn a_recovery_moves_only_the_records_that_may_be_uncommitted() {
        let store = MemState::new();
        let mut state = load(&store);
        apply(&mut state, &store, 1, 11);
        append(&mut state, 2, 12);
        apply(&mut state, &store, 3, 13);
        apply(&mut state, &store, 4, 14);
        for (group, next) in [("early", 1), ("late", 3)] {
            let claim = StreamCommand::Claim { group: group.into(), member: MemberId(1), epoch: 1 };
            command(&mut state, &store, 5, &claim);
            let checkpoint = StreamCommand::Checkpoint { group: group.into(), epoch: 1, next: Offset(next) };
            command(&mut state, &store, 6, &checkpoint);
        }
        let to = leave_gap(&store, 2, NOW_MS);
        assert_eq!(batches(&store), [(0, 1), (1, 2), (to.0, 3), (to.0 + 1, 4)]);
        let checkpoint = |group| StreamQuery::new(&store, P).checkpoint(group).unwrap().next;
        assert_eq!(["early", "late"].map(checkpoint), [Some(Offset(1)), Some(to.plus(1))]);
        let mut state = load(&store);
        assert_eq!((state.head().start, state.head().next), (Offset(0), to.plus(2)));
        for (producer, time, base_offset) in [(12, 2, Offset(1)), (13, 3, to)] {
            let again = StreamReply::Appended { base_offset, enqueued: TimestampMs(time), duplicate: true };
            assert_eq!(append(&mut state, 7, producer), again);
        }
    }

    #[test]
    fn searches_commits_and_retention_cross_a_gap() {
        let store = MemState::new();
        let mut state = load(&store);
        (1..=2).for_each(|index| apply(&mut state, &store, index, 0));
        let to = leave_gap(&store, u64::MAX, NOW_MS);
        let mut state = load(&store);
        (3..=4).for_each(|index| apply(&mut state, &store, index, 0));
        let query = StreamQuery::new(&store, P);
        let found = [1, 2, 3, 4, 5].map(|time| query.locate_time(TimestampMs(time)).unwrap().0);
        assert_eq!(found, [0, 1, 2, to.0 + 1, to.0 + 2]);

        let claim = StreamCommand::Claim { group: "g".into(), member: MemberId(1), epoch: 1 };
        command(&mut state, &store, 5, &claim);
        command(
            &mut state,
            &store,
            6,
            &StreamCommand::Checkpoint { group: "g".into(), epoch: 1, next: Offset(2) },
        );
        assert!(state.check_commit("g", 1, to, to.plus(2)).is_ok());
        assert!(state.check_commit("g", 1, to.plus(1), to.plus(2)).is_err());

        // The start stays before the gap until the record after the gap is deleted.
        for (index, before, start) in [(7, 3, Offset(2)), (8, 4, to.plus(1))] {
            let point = query.trim_point(TimestampMs(before), u64::MAX).unwrap().unwrap();
            let crate::TrimPoint { expected_start, first_kept, first_kept_entry, freed_bytes } = point;
            let trim = StreamCommand::Trim { expected_start, first_kept, first_kept_entry, freed_bytes };
            command(&mut state, &store, index, &trim);
            assert_eq!((state.head().start, state.head().first_entry), (start, LogIndex(before)));
            assert_eq!(query.trim_point(TimestampMs(before), u64::MAX).unwrap(), None);
        }
    }

    #[test]
    fn only_a_stream_without_records_skips_to_a_first_offset() {
        let store = MemState::new();
        let mut state = load(&store);
        command(&mut state, &store, 1, &StreamCommand::RaiseLevel { to: FEATURE_LEVEL });
        command(&mut state, &store, 2, &StreamCommand::StartAt { first: Offset(STEP) });
        let mut state = load(&store);
        apply(&mut state, &store, 3, 0);
        command(&mut state, &store, 4, &StreamCommand::StartAt { first: Offset(2 * STEP) });
        apply(&mut state, &store, 5, 0);
        assert_eq!(batches(&store), [(STEP, 3), (STEP + 1, 5)]);
    }

    #[test]
    fn only_partitions_of_topics_leave_no_gap() {
        let store = MemState::new();
        for (partition, leaves_gap) in [(P, true), (PartitionId::of_topics(0), false)] {
            assert_eq!(MovingRecords::find(&store, partition, Offset(0)).unwrap().leaves_gap, leaves_gap);
        }
    }
}
