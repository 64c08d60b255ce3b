//! [`Copied`], the outputs of a source partition that a partition of this hub doesn't need, and its stored form.
//!
//! A batch for MQTT topics is spread over several partitions, and only some of the appends may succeed. Before the next attempt,
//! a changed twin, route or topic rule can assign an output to another partition. So the position passes an output only when
//! all earlier outputs are stored somewhere. Later outputs that the partition has are listed individually.

use std::collections::BTreeSet;

use bytes::Bytes;
use fleetline_devices::after_restore::documents::Offsets;
use fleetline_routes::{Output, Position};
use fleetline_runtime::{Codec, Table};
use fleetline_types::{PartitionId, mutant};
use serde::{Deserialize, Serialize};

/// The most outputs in a batch that is spread over partitions.
pub(super) const SPREAD_OUTPUTS_MAX: usize = 1000;
/// Keeps the list within the size of a document. Only attempts with different outputs can exceed it, and then repeat messages.
const LISTED_MAX: usize = 1500;

const CODEC: Codec<StoredPosition> = Codec::json();
/// By endpoint, source partition and held sender, in the destination partition.
pub(crate) const POSITIONS: Table<StoredPosition> = Table::new("route/from/", CODEC);

/// The outputs that must not be appended to a destination partition again.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Copied {
    /// All earlier outputs are delivered or parked.
    position: Position,
    /// The later outputs that this partition has.
    listed: BTreeSet<Position>,
}

/// The stored form of [`Copied`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredPosition {
    pub(super) generation: u64,
    /// The source partition.
    partition: u32,
    offset: u64,
    #[serde(default)]
    fingerprint: u32,
    index: u32,
    /// Each output's distance from `offset`, its fingerprint and its index.
    #[serde(default)]
    listed: Vec<(u64, u32, u32)>,
}

impl Copied {
    pub(super) fn contains(&self, output: &Output) -> bool {
        self.position.covers(output) || self.listed.contains(&Position::before(output))
    }

    /// Records that all outputs before this position are delivered or parked.
    pub(super) fn advance(&mut self, reached: Position) {
        self.position = self.position.advanced_to(reached);
    }

    /// Records a single output, whose predecessors may still be missing.
    pub(super) fn list(&mut self, output: &Output) {
        self.listed.insert(Position::before(output));
    }

    pub(super) fn to_stored(&self, generation: u64, source: PartitionId) -> StoredPosition {
        let Position { offset, fingerprint, index } = self.position;
        let later = self.listed.iter().filter(|listed| !self.position.is_past(**listed)).take(LISTED_MAX);
        let listed = later.map(|listed| (listed.offset - offset, listed.fingerprint, listed.index)).collect();
        StoredPosition { generation, partition: source.0, offset, fingerprint, index, listed }
    }
}

impl From<&StoredPosition> for Copied {
    fn from(stored: &StoredPosition) -> Copied {
        let position = |(distance, fingerprint, index): (u64, u32, u32)| Position {
            offset: stored.offset.saturating_add(distance),
            fingerprint,
            index,
        };
        Copied {
            position: position((0, stored.fingerprint, stored.index)),
            listed: stored.listed.iter().copied().map(position).collect(),
        }
    }
}

/// Moves a position with the records of its source partition, after a restore or a recovery.
pub(crate) fn move_position(stored: &Bytes, _: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    if mutant("a restored position keeps its old offset") {
        return Some(stored.clone());
    }
    let stored = CODEC.decode(stored.clone()).ok()?;
    let old = Copied::from(&stored);
    let moved =
        |old: Position| Some(Position { offset: offsets.record(stored.partition, old.offset)?, ..old });
    let offset = offsets.position(stored.partition, old.position.offset);
    // If the record is gone, the offset belongs to another record now.
    let position = moved(old.position).filter(|new| new.offset == offset).unwrap_or(Position::at(offset));
    let new = Copied { position, listed: old.listed.into_iter().filter_map(moved).collect() };
    Some(CODEC.encode(&new.to_stored(stored.generation, PartitionId(stored.partition))))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The records 10 to 19 move to 1010.
    struct Moved;

    impl Offsets for Moved {
        fn position(&self, _: u32, offset: u64) -> u64 {
            offset.clamp(10, 20) + 1000
        }

        fn record(&self, _: u32, offset: u64) -> Option<u64> {
            (10..20).contains(&offset).then_some(offset + 1000)
        }
    }

    /// A destination can be newer than its restored source. The source's next records must not be taken for duplicates.
    #[test]
    fn a_position_moves_with_its_source() {
        let moved = |offset| {
            let listed = vec![(1, 0, 0), (7, 0, 0)];
            let stored =
                StoredPosition { generation: 1, partition: 0, offset, fingerprint: 3, index: 2, listed };
            let moved =
                CODEC.decode(move_position(&CODEC.encode(&stored), PartitionId(0), &Moved).unwrap()).unwrap();
            (moved.offset, moved.index, moved.listed)
        };
        assert_eq!(moved(5), (1010, 0, vec![(2, 0, 0)]));
        assert_eq!(moved(15), (1015, 2, vec![(1, 0, 0)]));
        assert_eq!([moved(20), moved(30)], [(1020, 0, vec![]), (1020, 0, vec![])]);
    }
}
