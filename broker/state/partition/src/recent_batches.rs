//! Caches the locations of a stream's newest batches, for readers that follow its end.
//!
//! These readers return after each round, and an index lookup would cost more than the rest of the read.
//!
//! `machine` fills the cache and `read` queries it. Invariant: the cached locations are contiguous and equal those in
//! the index.

use std::collections::VecDeque;

use fleetline_streams::BatchPlace;
use fleetline_types::Offset;
use parking_lot::Mutex;

/// Batches that are known here.
const PLACES_MAX: usize = 64;

/// The places of a partition's newest batches.
#[derive(Debug, Default)]
pub struct Recent(Mutex<VecDeque<BatchPlace>>);

impl Recent {
    /// These batches are stored now.
    pub(crate) fn add(&self, places: impl Iterator<Item = BatchPlace>) {
        let mut known = self.0.lock();
        for place in places {
            if known.back().is_some_and(|last| last.end() != place.base_offset) {
                known.clear();
            }
            if known.len() == PLACES_MAX {
                known.pop_front();
            }
            known.push_back(place);
        }
    }

    /// The stream is another one.
    pub(crate) fn forget(&self) {
        self.0.lock().clear();
    }

    /// The batches starting with the batch that holds `offset`, if that batch is cached.
    pub(crate) fn locate(&self, offset: Offset) -> Option<Vec<BatchPlace>> {
        let known = self.0.lock();
        let first = known.partition_point(|place| place.end() <= offset);
        (known.get(first)?.base_offset <= offset).then(|| known.range(first..).copied().collect())
    }
}

#[cfg(test)]
mod tests {
    use fleetline_types::{LogIndex, TimestampMs};

    use super::*;

    /// Of ten records each.
    fn places(numbers: std::ops::Range<u64>) -> impl Iterator<Item = BatchPlace> {
        numbers.map(|number| BatchPlace {
            base_offset: Offset(number * 10),
            count: 10,
            entry: LogIndex(number),
            bytes: 1,
            time: TimestampMs(1),
        })
    }

    /// A reader that wants batches before the newest ones, behind them or before a gap has to ask the index.
    #[test]
    fn only_the_newest_are_known() {
        let recent = Recent::default();
        recent.add(places(0..100));
        assert_eq!(recent.locate(Offset(985)), Some(places(98..100).collect()));
        assert_eq!(recent.locate(Offset(360)).map(|found| found.len()), Some(PLACES_MAX));
        assert_eq!((recent.locate(Offset(359)), recent.locate(Offset(1000))), (None, None));
        recent.add(places(200..201));
        assert_eq!((recent.locate(Offset(999)), recent.locate(Offset(1500))), (None, None));
        assert_eq!(recent.locate(Offset(2000)), Some(places(200..201).collect()));
    }
}
