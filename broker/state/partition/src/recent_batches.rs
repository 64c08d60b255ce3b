//! Caches the locations of a stream's newest batches, for readers that follow its end.
//!
//! These readers return after each round or every few seconds, and an index lookup would cost more than the rest of the read.
//!
//! `machine` fills the cache and `read` queries it. Invariant: the cached locations are contiguous and equal those in
//! the index.

use std::collections::VecDeque;

use fleetline_streams::BatchPlace;
use fleetline_types::Offset;
use parking_lot::Mutex;

/// This many places are kept whatever their age.
const PLACES_MIN: usize = 64;
/// Further places are kept until a batch is this much newer. The history index reads every two seconds.
const AGE_MS_MAX: u64 = 3_000;
/// The most places, which take 64 KiB.
const PLACES_MAX: usize = 2_048;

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
            let is_old = |first: &BatchPlace| place.time.0.saturating_sub(first.time.0) > AGE_MS_MAX;
            while known.len() == PLACES_MAX
                || (known.len() >= PLACES_MIN && known.front().is_some_and(is_old))
            {
                known.pop_front();
            }
            known.push_back(place);
        }
        let needed = known.len().max(PLACES_MIN).next_power_of_two();
        if known.capacity() > 2 * needed {
            known.shrink_to(needed);
        }
    }

    /// The stream is another one.
    pub(crate) fn forget(&self) {
        self.0.lock().clear();
    }

    /// The batches starting with the batch that holds `offset`, if that batch is cached. They end with the batch that exceeds
    /// `max_bytes`.
    pub(crate) fn locate(&self, offset: Offset, max_bytes: u64) -> Option<Vec<BatchPlace>> {
        let known = self.0.lock();
        let first = known.partition_point(|place| place.end() <= offset);
        if known.get(first)?.base_offset > offset {
            return None;
        }
        let mut bytes = 0;
        let last = known.range(first..).position(|place| {
            bytes += u64::from(place.bytes);
            bytes > max_bytes
        });
        let end = last.map_or(known.len(), |last| first + last + 1);
        Some(known.range(first..end).copied().collect())
    }
}

#[cfg(test)]
mod tests {
    use fleetline_types::{LogIndex, TimestampMs};

    use super::*;

    /// Of ten records each, and one second apart.
    fn places(numbers: std::ops::Range<u64>) -> impl Iterator<Item = BatchPlace> {
        numbers.map(|number| BatchPlace {
            base_offset: Offset(number * 10),
            count: 10,
            entry: LogIndex(number),
            bytes: 1,
            time: TimestampMs(number * 1000),
        })
    }

    #[test]
    fn a_busy_partition_keeps_seconds_of_places_and_frees_them_later() {
        let recent = Recent::default();
        recent.add(places(0..3000).map(|place| BatchPlace { time: TimestampMs(place.entry.0), ..place }));
        let count = |max_bytes| recent.locate(Offset(10_000), max_bytes).unwrap().len();
        assert_eq!([count(0), count(5), count(u64::MAX)], [1, 6, 2000]);
        assert_eq!(recent.0.lock().len(), PLACES_MAX);
        recent.add(places(3000..3001));
        assert!(recent.0.lock().capacity() <= 2 * PLACES_MIN);
    }

    /// A reader that wants batches before the newest ones, behind them or before a gap has to ask the index.
    #[test]
    fn only_the_newest_are_known() {
        let recent = Recent::default();
        recent.add(places(0..100));
        assert_eq!(recent.locate(Offset(985), u64::MAX), Some(places(98..100).collect()));
        assert_eq!(recent.locate(Offset(360), u64::MAX).map(|found| found.len()), Some(PLACES_MIN));
        assert_eq!(
            (recent.locate(Offset(359), u64::MAX), recent.locate(Offset(1000), u64::MAX)),
            (None, None)
        );
        recent.add(places(200..201));
        assert_eq!(
            (recent.locate(Offset(999), u64::MAX), recent.locate(Offset(1500), u64::MAX)),
            (None, None)
        );
        assert_eq!(recent.locate(Offset(2000), u64::MAX), Some(places(200..201).collect()));
    }
}
