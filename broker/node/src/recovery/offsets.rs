//! Converts the offsets inside documents in a recovery, which may skip damaged entries and leave partitions unchanged.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

use fleetline_devices::after_restore::documents::{self, Offsets};
use fleetline_partition::Shifts;
use fleetline_state::{StateError, StateStore};
use fleetline_types::{Offset, PartitionId};

use crate::backup::after_restore::document_kinds;

/// A recovery's information about offsets, besides their shifts.
#[derive(Debug, Default)]
pub(super) struct RecoveredOffsets {
    /// By partition: the end of the stream before its first lost entry. Later offsets now name other records.
    pub(super) damaged_at: BTreeMap<u32, u64>,
    /// Partitions without a shift keep running on other nodes. Otherwise they are lost.
    pub(super) others_continue: bool,
}

impl RecoveredOffsets {
    /// Rewrites and deletes the documents of one partition, as their kinds declare.
    pub(super) fn renew_documents(
        &self,
        store: &dyn StateStore,
        partition: PartitionId,
        shifts: &Shifts,
    ) -> Result<(), StateError> {
        documents::renew(store, partition, &document_kinds(), &Conversion { shifts, recovered: self })
    }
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
        let next = *self.shifts.loss(partition)?.end();
        let damaged_at = self.recovered.damaged_at.get(&partition);
        Some(damaged_at.map_or(next, |offset| self.shifts.position(partition, *offset))..=next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Moves the offsets 0..10 of partition 0 to 1000.
    fn whole_stream() -> Shifts {
        serde_json::from_str(r#"{"0":[0,10,1000,false]}"#).unwrap()
    }

    /// Positions after the damage move back to it, because the records there have other offsets now.
    #[test]
    fn offsets_after_damage_are_not_trusted() {
        let shifts = whole_stream();
        let recovered = RecoveredOffsets { damaged_at: [(0, 4)].into(), others_continue: true };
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
    fn the_journal_of_an_earlier_release_moves_whole_streams() {
        let shifts: Shifts = serde_json::from_str(r#"{"0":[2,10,1000],"1":[4,4,1000,true]}"#).unwrap();
        assert_eq!([0, 1].map(|partition| shifts.gap(partition)), [None, Some(Offset(4)..Offset(1000))]);
        assert_eq!(serde_json::to_string(&shifts).unwrap(), r#"{"0":[2,10,1000,false],"1":[4,4,1000,true]}"#);
    }
}
