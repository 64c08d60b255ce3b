//! Finds the longest pause: the longest time in which a partition acknowledged no record while its sender was active.
//!
//! A pause begins with an acknowledgement. It ends with the partition's next acknowledgement, or with the measurement. Its
//! cause doesn't matter, so it includes the time in which a fault left the hub without a majority.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::Serialize;

/// A pause, for the report.
#[derive(Clone, Debug, Serialize)]
pub struct Pause {
    /// The partition that paused.
    pub partition: u32,
    /// The length in milliseconds.
    pub ms: u64,
    /// The faults or the episode of that time.
    pub during: String,
}

/// A period without an acknowledgement.
#[derive(Clone, Copy, Debug)]
pub struct Silence {
    partition: u32,
    /// The acknowledgement before it.
    pub from: Instant,
    /// Its end.
    pub to: Instant,
}

impl Silence {
    fn length(&self) -> Duration {
        self.to - self.from
    }

    /// Describes it for the report.
    pub fn during(self, during: String) -> Pause {
        Pause { partition: self.partition, ms: self.length().as_millis() as u64, during }
    }
}

/// Measures the pauses of all partitions.
#[derive(Debug, Default)]
pub struct Pauses {
    /// The last acknowledgement of each partition whose sender is active.
    last: BTreeMap<u32, Instant>,
    longest: Option<Silence>,
}

impl Pauses {
    /// Records an acknowledgement.
    pub fn acked(&mut self, partition: u32, to: Instant) {
        let ended = self.last.insert(partition, to).map(|from| Silence { partition, from, to });
        self.longest = self.longest.into_iter().chain(ended).max_by_key(Silence::length);
    }

    /// Records that the partition's sender has stopped on purpose, until its next acknowledgement.
    pub fn idle(&mut self, partition: u32) {
        self.last.remove(&partition);
    }

    /// The longest pause, including those that still last at `now`.
    pub fn longest(&self, now: Instant) -> Option<Silence> {
        let open = self.last.iter().map(|(&partition, &from)| Silence { partition, from, to: now });
        open.chain(self.longest).max_by_key(Silence::length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The partition and length of the longest pause in a history of (millisecond, partition, whether it is an
    /// acknowledgement). In the other events, the sender stops.
    fn longest(history: &[(u64, u32, bool)], end: u64) -> Option<(u32, u64)> {
        let begun = Instant::now();
        let mut pauses = Pauses::default();
        for &(ms, partition, is_acked) in history {
            if is_acked {
                pauses.acked(partition, begun + Duration::from_millis(ms))
            } else {
                pauses.idle(partition)
            }
        }
        let pause = pauses.longest(begun + Duration::from_millis(end))?.during(String::new());
        Some((pause.partition, pause.ms))
    }

    #[test]
    fn other_partitions_do_not_hide_a_pause() {
        let history = [
            (0, 0, true),
            (100, 1, true),
            (4_000, 0, true),
            (8_000, 0, true),
            (10_600, 1, true),
            (10_700, 0, true),
        ];
        assert_eq!(longest(&history, 10_800), Some((1, 10_500)));
    }

    #[test]
    fn a_pause_that_never_ends_counts() {
        assert_eq!(longest(&[(0, 0, true), (500, 0, true)], 9_000), Some((0, 8_500)));
    }

    #[test]
    fn time_without_a_sender_is_no_pause() {
        let history = [(5_000, 0, true), (5_200, 0, true), (5_300, 0, false), (30_000, 0, true)];
        assert_eq!(longest(&history, 30_100), Some((0, 200)));
        assert_eq!(longest(&[], 1_000), None);
    }
}
