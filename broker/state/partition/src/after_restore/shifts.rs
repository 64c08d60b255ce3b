//! How far the offsets of each partition move in one restore or recovery.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use fleetline_devices::after_restore::documents::Offsets;
use fleetline_streams::after_restore::{MovingRecords, Shift};
use fleetline_types::{Offset, PartitionId};
use serde::{Deserialize, Serialize};

/// The longest wait for the clock. It covers 240 million retained records in one partition.
const CLOCK_WAIT_MAX: Duration = Duration::from_secs(60);

/// The fields of a [`Shift`]: `start`, `end`, `to` and `leaves_gap`. Journals of release 0.3.0 lack the last field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredShift(u64, u64, u64, #[serde(default)] bool);

/// The shift of each partition. Its JSON form is stored in the journals of recoveries and restores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shifts(BTreeMap<u32, StoredShift>);

impl Shifts {
    /// Decides where the `moving` records of a partition move to, unless that is already decided.
    pub fn choose(&mut self, partition: PartitionId, moving: &MovingRecords, now_ms: u64) -> Shift {
        let Shift { start, end, to, leaves_gap } = moving.shift(now_ms);
        shift_of(self.0.entry(partition.0).or_insert(StoredShift(start.0, end.0, to.0, leaves_gap)))
    }

    /// The shift of a partition, if it is decided.
    pub fn get(&self, partition: PartitionId) -> Option<Shift> {
        self.0.get(&partition.0).map(shift_of)
    }

    /// Adds the shifts of other partitions.
    pub fn extend(&mut self, other: &Shifts) {
        self.0.extend(&other.0);
    }

    /// The partitions that have a shift.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.0.keys().copied().map(PartitionId)
    }

    /// The lowest offset at which a partition continues after its gap. `None` if all streams move as a whole.
    pub fn first_after_gaps(&self) -> Option<Offset> {
        self.0.values().filter_map(|row| Some(shift_of(row).gap()?.end)).min()
    }

    /// Whether the clock decided all moves. If not, it is wrong now or was wrong at an earlier restore.
    pub fn follow_clock(&self, now_ms: u64) -> bool {
        self.0.values().all(|row| shift_of(row).follows_clock(now_ms))
    }

    /// How long to wait after `now_ms`, so that a further restore or recovery would start above all moved records.
    pub fn time_to_pass(&self, now_ms: u64) -> Duration {
        let by_clock = self.0.values().map(shift_of).filter(|shift| shift.follows_clock(now_ms));
        by_clock.map(|shift| shift.time_to_pass(now_ms)).max().unwrap_or_default().min(CLOCK_WAIT_MAX)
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
