//! How far the offsets of each partition move in one restore or recovery.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use fleetline_devices::after_restore::documents::{self, Offsets};
use fleetline_state::{StateError, StateStore};
use fleetline_streams::after_restore::{MovingRecords, Shift};
use fleetline_types::{Feature, Offset, PartitionId};
use serde::{Deserialize, Serialize};

use super::now_ms;

/// The longest wait for the clock. It covers 240 million retained records in one partition.
const CLOCK_WAIT_MAX: Duration = Duration::from_secs(60);

/// The fields of a [`Shift`]: `start`, `end`, `to` and `leaves_gap`. Journals of release 0.3.0 lack the last field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredShift(u64, u64, u64, #[serde(default)] bool);

/// The shift of each partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Shifts(BTreeMap<u32, StoredShift>);

impl Shifts {
    /// Decides where the `moving` records of a partition move to, unless that is already decided.
    pub(crate) fn choose(&mut self, partition: PartitionId, moving: &MovingRecords, now_ms: u64) -> Shift {
        let Shift { start, end, to, leaves_gap } = moving.shift(now_ms);
        shift_of(self.0.entry(partition.0).or_insert(StoredShift(start.0, end.0, to.0, leaves_gap)))
    }

    pub(crate) fn get(&self, partition: PartitionId) -> Option<Shift> {
        self.0.get(&partition.0).map(shift_of)
    }

    /// Adds the shifts of other partitions.
    pub(crate) fn extend(&mut self, other: &Shifts) {
        self.0.extend(&other.0);
    }

    pub(crate) fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.0.keys().copied().map(PartitionId)
    }

    /// Rewrites and deletes the documents of one partition, as their kinds declare.
    pub(crate) fn renew_documents(
        &self,
        store: &dyn StateStore,
        partition: PartitionId,
    ) -> Result<(), StateError> {
        documents::renew(store, partition, &super::documents::kinds(), self)
    }

    /// Like [`Shifts::renew_documents`], for a recovery.
    pub(crate) fn renew_recovered_documents(
        &self,
        store: &dyn StateStore,
        partition: PartitionId,
        recovered: &RecoveredOffsets,
    ) -> Result<(), StateError> {
        documents::renew(
            store,
            partition,
            &super::documents::kinds(),
            &Conversion { shifts: self, recovered },
        )
    }

    /// The lowest offset at which a partition continues after its gap. `None` if all streams move as a whole.
    pub(crate) fn first_after_gaps(&self) -> Option<Offset> {
        self.0.values().filter_map(|row| Some(shift_of(row).gap()?.end)).min()
    }

    /// Whether the clock decided all moves. If not, it is wrong now or was wrong at an earlier restore.
    pub(crate) fn follow_clock(&self) -> bool {
        self.0.values().all(|row| shift_of(row).follows_clock(now_ms()))
    }

    /// Waits until a further restore or recovery would start above all moved records.
    pub(crate) async fn wait_for_clock(&self) {
        let now_ms = now_ms();
        let by_clock = self.0.values().map(shift_of).filter(|shift| shift.follows_clock(now_ms));
        let longest = by_clock.map(|shift| shift.time_to_pass(now_ms)).max().unwrap_or_default();
        tokio::time::sleep(longest.min(CLOCK_WAIT_MAX)).await;
    }
}

fn shift_of(row: &StoredShift) -> Shift {
    let StoredShift(start, end, to, leaves_gap) = *row;
    Shift { start: Offset(start), end: Offset(end), to: Offset(to), leaves_gap }
}

impl Offsets for Shifts {
    fn position(&self, partition: u32, offset: u64) -> u64 {
        // A partition that didn't survive is created again, empty.
        self.get(PartitionId(partition)).map_or(0, |shift| shift.position(Offset(offset)).0)
    }

    fn record(&self, partition: u32, offset: u64) -> Option<u64> {
        Some(self.get(PartitionId(partition))?.record(Offset(offset))?.0)
    }

    fn gap(&self, partition: u32) -> Option<Range<Offset>> {
        self.get(PartitionId(partition))?.gap()
    }

    fn loss(&self, partition: u32) -> Option<RangeInclusive<u64>> {
        let next = self.get(PartitionId(partition))?.next().0;
        Some(next..=next)
    }
}

/// A recovery's information about offsets, besides their shifts.
#[derive(Debug, Default)]
pub(crate) struct RecoveredOffsets {
    /// By partition: the end of the stream before its first lost entry. Later offsets now name other records.
    pub(crate) damaged_at: BTreeMap<u32, u64>,
    /// Partitions without a shift keep running on other nodes. Otherwise they are lost.
    pub(crate) others_continue: bool,
    /// The hub's feature level after the recovery.
    pub(crate) level: u32,
}

struct Conversion<'a> {
    shifts: &'a Shifts,
    recovered: &'a RecoveredOffsets,
}

impl Conversion<'_> {
    fn is_unchanged(&self, partition: u32) -> bool {
        self.recovered.others_continue && self.shifts.get(PartitionId(partition)).is_none()
    }

    /// Where the damage is, if `offset` is after it and has not been converted yet.
    fn damage_before(&self, partition: u32, offset: u64) -> Option<u64> {
        let damaged_at = *self.recovered.damaged_at.get(&partition)?;
        (damaged_at..self.shifts.get(PartitionId(partition))?.to.0).contains(&offset).then_some(damaged_at)
    }
}

impl Offsets for Conversion<'_> {
    fn position(&self, partition: u32, offset: u64) -> u64 {
        if self.is_unchanged(partition) {
            return offset;
        }
        self.shifts.position(partition, self.damage_before(partition, offset).unwrap_or(offset))
    }

    fn record(&self, partition: u32, offset: u64) -> Option<u64> {
        self.applied_record(partition, offset).filter(|_| self.damage_before(partition, offset).is_none())
    }

    fn applied_record(&self, partition: u32, offset: u64) -> Option<u64> {
        if self.is_unchanged(partition) { Some(offset) } else { self.shifts.record(partition, offset) }
    }

    fn boundary(&self, partition: u32, offset: u64) -> u64 {
        if self.is_unchanged(partition) { offset } else { self.shifts.boundary(partition, offset) }
    }

    fn gap(&self, partition: u32) -> Option<Range<Offset>> {
        self.shifts.gap(partition)
    }

    fn loss(&self, partition: u32) -> Option<RangeInclusive<u64>> {
        // Losses are stored only for the decoders of routes, in a document that earlier releases don't convert.
        if !Feature::RouteDecoders.is_enabled_at(self.recovered.level) {
            return None;
        }
        let next = *self.shifts.loss(partition)?.end();
        let damaged_at = self.recovered.damaged_at.get(&partition);
        Some(damaged_at.map_or(next, |offset| self.shifts.position(partition, *offset))..=next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Positions after the damage move back to it, because the records there have other offsets now.
    #[test]
    fn offsets_after_damage_are_not_trusted() {
        let shifts = Shifts([(0, StoredShift(0, 10, 1000, false))].into());
        let recovered = RecoveredOffsets { damaged_at: [(0, 4)].into(), others_continue: true, level: 4 };
        let offsets = Conversion { shifts: &shifts, recovered: &recovered };
        assert_eq!(
            [3, 4, 9, 12, 1007].map(|offset| offsets.position(0, offset)),
            [1003, 1004, 1004, 1004, 1007]
        );
        assert_eq!([3, 4, 1003].map(|offset| offsets.record(0, offset)), [Some(1003), None, Some(1003)]);
        assert_eq!([4, 1004].map(|offset| offsets.applied_record(0, offset)), [Some(1004); 2]);
        assert_eq!([3, 9, 12, 1007].map(|offset| offsets.boundary(0, offset)), [1003, 1009, 1010, 1007]);
        assert_eq!((offsets.position(1, 7), offsets.record(1, 7)), (7, Some(7)));
        assert_eq!(
            [shifts.loss(0), offsets.loss(0), offsets.loss(1)],
            [Some(1010..=1010), Some(1004..=1010), None]
        );
    }

    #[test]
    fn a_recovery_that_stays_below_level_4_notes_no_loss() {
        let shifts = Shifts([(0, StoredShift(0, 10, 1000, false))].into());
        for (level, loss) in [(3, None), (4, Some(1010..=1010))] {
            let recovered = RecoveredOffsets { level, ..RecoveredOffsets::default() };
            assert_eq!(Conversion { shifts: &shifts, recovered: &recovered }.loss(0), loss);
        }
    }

    #[test]
    fn the_journal_of_an_earlier_release_moves_whole_streams() {
        let shifts: Shifts = serde_json::from_str(r#"{"0":[2,10,1000],"1":[4,4,1000,true]}"#).unwrap();
        assert_eq!([0, 1].map(|partition| shifts.gap(partition)), [None, Some(Offset(4)..Offset(1000))]);
        assert_eq!(serde_json::to_string(&shifts).unwrap(), r#"{"0":[2,10,1000,false],"1":[4,4,1000,true]}"#);
    }
}
