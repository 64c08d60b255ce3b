//! [`Losses`], the places in a topic partition where a restore or a recovery may have lost birth messages.
//!
//! A sender behind a bridge doesn't reconnect, so it goes on with the aliases of a birth message that the hub no longer has.
//!
//! Invariant: every restore and recovery notes its place, even if no route decodes Sparkplug yet. The log and the retained copies
//! keep earlier birth messages, which a later route would find.

use bytes::Bytes;
use fleetline_devices::after_restore::documents::Offsets;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::{Codec, Table};
use fleetline_types::{Offset, PartitionId};
use serde::{Deserialize, Serialize};

use super::stored::boundary_after_restore;

/// One document with an empty key. Only a restore or a recovery writes it.
pub(crate) const LOSSES: Table<Losses> = Table::new("route-births/losses", Codec::json());
/// Beyond this number, the two oldest ranges become one.
const RANGES_MAX: usize = 64;

/// Inclusive ranges of offsets, from the oldest. Records may be missing just before each of these offsets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Losses(Vec<(u64, u64)>);

impl Losses {
    pub(super) async fn read(devices: &dyn DeviceHub, partition: PartitionId) -> Result<Losses, HubError> {
        Ok(LOSSES.get(devices, partition, "").await.map_err(hub_error)?.value.unwrap_or_default())
    }

    /// Whether a birth message that applies from the offset `from` on may have had a lost successor before `record`.
    pub(super) fn outdate(&self, from: u64, record: Offset) -> bool {
        self.0.iter().any(|(first, last)| from <= *last && *first <= record.0)
    }
}

pub(crate) fn after_restore(value: &Bytes, partition: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    let new = partition.number_of_topics().and(offsets.loss(partition.0))?.into_inner();
    let Losses(mut ranges) = serde_json::from_slice(value).unwrap_or_default();
    for (first, last) in &mut ranges {
        *first = boundary_after_restore(*first, partition, offsets);
        *last = boundary_after_restore(*last, partition, offsets);
    }
    if !ranges.contains(&new) {
        ranges.push(new);
    }
    if ranges.len() > RANGES_MAX {
        let (first, _) = ranges.remove(0);
        ranges[0].0 = ranges[0].0.min(first);
    }
    serde_json::to_vec(&Losses(ranges)).ok().map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use super::*;

    /// A recovery that moves the records 10 to 19 up by 1,000. The first damage was before the record 14.
    struct Recovered;

    impl Offsets for Recovered {
        fn position(&self, _: u32, offset: u64) -> u64 {
            if offset >= 1_010 { offset } else { offset.clamp(10, 20) + 1_000 }
        }

        fn record(&self, partition: u32, offset: u64) -> Option<u64> {
            match offset {
                10..20 => Some(self.position(partition, offset)),
                20..1_010 => None,
                _ => Some(offset),
            }
        }

        fn loss(&self, _: u32) -> Option<RangeInclusive<u64>> {
            Some(1_014..=1_020)
        }
    }

    fn recovered(value: Bytes) -> Bytes {
        after_restore(&value, PartitionId::of_topics(0), &Recovered).unwrap()
    }

    #[test]
    fn earlier_losses_keep_their_places_and_a_repeated_recovery_adds_none() {
        let once = recovered(Bytes::from_static(b"[[5,5],[12,12]]"));
        assert_eq!(once, "[[5,5],[1012,1012],[1014,1020]]");
        assert_eq!(recovered(once.clone()), once);
        assert_eq!(after_restore(&Bytes::new(), PartitionId(0), &Recovered), None);
    }

    #[test]
    fn no_birth_applies_between_the_first_damage_and_the_end() {
        let losses: Losses = serde_json::from_slice(&recovered(Bytes::new())).unwrap();
        let cases = [(1_011, 1_013), (1_011, 1_014), (1_016, 1_017), (1_020, 1_030), (1_021, 1_030)];
        let outdated = cases.map(|(from, record)| losses.outdate(from, Offset(record)));
        assert_eq!(outdated, [false, true, true, true, false]);
    }

    #[test]
    fn the_oldest_ranges_are_merged_and_not_forgotten() {
        let full = Losses((0..RANGES_MAX as u64).map(|at| (2_000 + at, 2_000 + at)).collect());
        let merged = recovered(serde_json::to_vec(&full).unwrap().into());
        let Losses(ranges) = serde_json::from_slice(&merged).unwrap();
        assert_eq!((ranges.len(), ranges[0]), (RANGES_MAX, (2_000, 2_001)));
    }
}
