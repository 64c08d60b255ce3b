//! Chooses the offsets at which a stream continues after a restore or a recovery.
//!
//! A backup doesn't say how far the hub got later, or whether the same backup was restored before. The clock is the only
//! thing that all these histories share. So a stream restarts at [`lowest_unused`], which grows faster than a partition
//! stores records.
//!
//! Invariant: no partition has ever issued an offset above `lowest_unused(now)`.

use std::ops::Range;
use std::time::Duration;

use fleetline_state::{StateError, StateStore};
use fleetline_types::{Gaps, Offset, PartitionId, mutant};

use crate::query::StreamQuery;

/// How far generations of consumer groups move up, and offsets when there is no usable clock.
pub const STEP: u64 = Gaps::LOWEST_END.0;

/// 2020-09-13, in milliseconds since 1970.
const EPOCH_MS: u64 = 1_600_000_000_000;
/// Four million offsets a second. At this rate offsets stay below [`HIGHEST_START`] until 2090.
const OFFSETS_PER_MS: u64 = 4_000;
/// JavaScript holds integers exactly up to 2⁵³. The rest is room for the records that follow.
const HIGHEST_START: u64 = (1 << 53) - 100 * STEP;

fn lowest_unused(now_ms: u64) -> Offset {
    Offset(now_ms.saturating_sub(EPOCH_MS).saturating_mul(OFFSETS_PER_MS))
}

/// The records of one partition that a restore or a recovery gives new offsets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MovingRecords {
    /// Their offsets before the move. If no record moves, this is the empty range at the offset of the next record.
    pub offsets: Range<Offset>,
    /// As in [`Shift`].
    pub leaves_gap: bool,
}

impl MovingRecords {
    /// Finds them in a stream whose log is applied. The records before `committed` are known to be committed, so no other
    /// history has given their offsets to other records. Those records keep their offsets.
    ///
    /// In a partition of MQTT topics all records move, because no client sees its offsets.
    ///
    /// # Errors
    /// When a row can't be read.
    pub fn find(
        store: &dyn StateStore,
        partition: PartitionId,
        committed: Offset,
    ) -> Result<MovingRecords, StateError> {
        if partition.number_of_topics().is_some() {
            let head = StreamQuery::new(store, partition).head()?;
            return Ok(MovingRecords { offsets: head.start..head.next, leaves_gap: false });
        }
        MovingRecords::after_committed(store, partition, committed)
    }

    /// Like [`MovingRecords::find`], but the committed records of every kind of partition keep their offsets. Readers that
    /// keep running then read none of them again.
    ///
    /// # Errors
    /// When a row can't be read.
    pub fn after_committed(
        store: &dyn StateStore,
        partition: PartitionId,
        committed: Offset,
    ) -> Result<MovingRecords, StateError> {
        let query = StreamQuery::new(store, partition);
        let head = query.head()?;
        // A leader deletes and compacts only records of committed batches.
        let mut first = committed.max(head.log_start()).min(head.next);
        if let Some(batch) = query.locate(first)?.first().filter(|batch| batch.base_offset < first) {
            first = batch.end();
        }
        let gaps = query.gaps()?;
        Ok(MovingRecords { offsets: gaps.skip(first)..gaps.skip(head.next), leaves_gap: true })
    }

    /// Their move at the time `now_ms`.
    pub fn shift(&self, now_ms: u64) -> Shift {
        Shift { leaves_gap: self.leaves_gap, ..Shift::at(self.offsets.start, self.offsets.end, now_ms) }
    }
}

/// Moves the last records of one partition, and all its future records, to higher offsets.
///
/// The conversions leave offsets alone that were already converted, so an interrupted renewal can be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shift {
    /// The first record that moves, before the move.
    pub start: Offset,
    /// One past the last record, before the move.
    pub end: Offset,
    /// The first record that moves, after the move. Invariant: above `end`.
    pub to: Offset,
    /// Whether the earlier records stay, and `start..to` becomes a gap. Otherwise `start` is the start of the stream, which
    /// moves too.
    pub leaves_gap: bool,
}

impl Shift {
    /// The move of a whole stream `start..end` at the time `now_ms`. If the clock is evidently wrong, the stream restarts
    /// [`STEP`] past its end.
    pub fn at(start: Offset, end: Offset, now_ms: u64) -> Shift {
        let by_clock = lowest_unused(now_ms);
        let is_plausible = by_clock > end && (STEP..=HIGHEST_START).contains(&by_clock.0);
        let to = if is_plausible { by_clock } else { Offset(end.0.saturating_add(STEP)) };
        let to = if mutant("a restored stream gives its offsets again") { start } else { to };
        Shift { start, end, to, leaves_gap: false }
    }

    /// Whether the clock at `now_ms` decided this move. If not, another restore of the same data may choose the same offsets.
    pub fn follows_clock(&self, now_ms: u64) -> bool {
        self.to <= lowest_unused(now_ms)
    }

    /// How much higher each offset becomes.
    pub fn step(&self) -> u64 {
        self.to.0.saturating_sub(self.start.0)
    }

    /// The offset of the first record that is stored after the move.
    pub fn next(&self) -> Offset {
        self.end.plus(self.step())
    }

    /// The offsets that the move leaves unused inside the stream.
    pub fn gap(&self) -> Option<Range<Offset>> {
        self.leaves_gap.then_some(self.start..self.to)
    }

    /// Converts a reader's position. A position after the last record becomes the end of the stream. If the whole stream
    /// moves, a position before it becomes its start.
    pub fn position(&self, offset: Offset) -> Offset {
        if offset >= self.to || mutant("a restored reader keeps its old offset") {
            return offset;
        }
        if self.leaves_gap && (offset < self.start || self.start == self.end) {
            return offset.min(self.start);
        }
        if offset > self.end && mutant("a restored reader stays beyond the end of its partition") {
            return offset.plus(self.step());
        }
        offset.max(self.start).min(self.end).plus(self.step())
    }

    /// Converts the offset of a record; `None` if the record was lost. A record that retention has removed keeps its
    /// offset, which is still before the start.
    pub fn record(&self, offset: Offset) -> Option<Offset> {
        if offset < self.start || offset >= self.to {
            return Some(offset);
        }
        (offset < self.end).then(|| offset.plus(self.step()))
    }

    /// How long after `now_ms` the clock passes the moved records. The module's invariant holds from then on.
    pub fn time_to_pass(&self, now_ms: u64) -> Duration {
        let ahead = self.next().0.saturating_sub(lowest_unused(now_ms).0);
        Duration::from_millis(ahead.div_ceil(OFFSETS_PER_MS))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    #[test]
    fn offsets_are_converted_once() {
        let shift = Shift::at(Offset(10), Offset(20), NOW_MS);
        let to = shift.to.0;
        let cases = [(3, to, Some(3)), (10, to, Some(to)), (19, to + 9, Some(to + 9)), (25, to + 10, None)];
        for (offset, position, record) in cases {
            assert_eq!(shift.position(Offset(offset)), Offset(position));
            assert_eq!(shift.position(Offset(position)), Offset(position));
            assert_eq!(shift.record(Offset(offset)), record.map(Offset));
            assert_eq!(record.and_then(|moved| shift.record(Offset(moved))), record.map(Offset));
        }
    }

    #[test]
    fn offsets_before_a_gap_stay() {
        let shift = |start, end| {
            MovingRecords { offsets: Offset(start)..Offset(end), leaves_gap: true }.shift(NOW_MS)
        };
        let (restore, recovery) = (shift(20, 20), shift(10, 20));
        let to = recovery.to.0;
        let offsets = [3, 10, 19, 20, 25].map(Offset);
        assert_eq!(offsets.map(|offset| restore.position(offset).0), [3, 10, 19, 20, 20]);
        assert_eq!(
            offsets.map(|offset| restore.record(offset) == Some(offset)),
            [true, true, true, false, false]
        );
        assert_eq!(offsets.map(|offset| recovery.position(offset).0), [3, to, to + 9, to + 10, to + 10]);
    }

    /// A clock in 1970 or in 2200 neither lowers offsets nor takes them out of the range of a double.
    #[test]
    fn a_wrong_clock_still_raises_offsets() {
        for now_ms in [0, 4 * NOW_MS] {
            assert_eq!(Shift::at(Offset(5), Offset(9), now_ms).to, Offset(STEP + 9));
        }
        assert!(!Shift::at(Offset(5), Offset(9), 0).follows_clock(0));
        let year_2089 = 3_780_000_000_000;
        let shift = Shift::at(Offset(5), Offset(9), year_2089);
        assert!(shift.to == lowest_unused(year_2089) && shift.to.0 < 1 << 53);
    }

    proptest! {
        /// Each restore takes any earlier backup, and knows nothing of the other restores.
        #[test]
        fn no_sequence_of_restores_reuses_an_offset(
            restores in prop::collection::vec((any::<prop::sample::Index>(), 0..1_000_000_000u64, 0..100u64), 1..20),
        ) {
            let mut backups = vec![(Offset(0), Offset(50_000_000))];
            let (mut now_ms, mut highest) = (NOW_MS, Offset(90_000_000));
            for (backup, records, trimmed_percent) in restores {
                let (start, end) = *backup.get(&backups);
                let shift = Shift::at(start, end, now_ms);
                prop_assert!(shift.to >= highest && shift.to.0 < 1 << 53);
                now_ms += shift.time_to_pass(now_ms).as_millis() as u64;
                // Three million records a second.
                now_ms += 1 + records / 3_000;
                highest = shift.position(end).plus(records);
                backups.push((shift.to.plus(records * trimmed_percent / 100), highest));
            }
        }
    }
}
