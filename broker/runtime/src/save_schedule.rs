//! When a reader saves a position that only notes its progress.
//!
//! A save costs a Raft round, as much as a record does. A reader that gets a few records in each interval would add a large part of
//! their cost, so it skips some intervals. After a crash, its successor repeats the records that were not saved.

use std::time::Duration;

use fleetline_hub::periodic::period_end;
use tokio::time::Instant;

/// This many unsaved records are worth a save in every interval.
const RECORDS_PER_SAVE: u64 = 32;
/// Fewer records are saved after at most this many intervals.
const INTERVALS_MAX: u32 = 5;

/// The records that a reader has processed since its last save.
#[derive(Clone, Copy, Debug)]
pub struct Unsaved {
    /// Their number.
    pub records: u64,
    /// The time of the last save.
    pub saved_at: Instant,
    /// When the last record was processed.
    pub moved_at: Instant,
}

impl Unsaved {
    /// When to save. That is always the end of an `interval`, so that the saves of a node's readers share a sync.
    pub fn due(&self, interval: Duration) -> Instant {
        if self.records >= RECORDS_PER_SAVE {
            return period_end(self.saved_at, interval);
        }
        let after_pause = period_end(self.moved_at + interval / 2, interval);
        after_pause.min(period_end(self.saved_at, interval * INTERVALS_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_records_wait_for_a_pause_or_five_intervals() {
        let saved_at = Instant::now();
        let due_ms = |records, moved_ms| {
            let unsaved = Unsaved { records, saved_at, moved_at: saved_at + Duration::from_millis(moved_ms) };
            (unsaved.due(Duration::from_secs(1)) - saved_at).as_millis()
        };
        assert_eq!(due_ms(32, 900), 1000, "many records");
        assert_eq!(due_ms(31, 900), 2400, "no further record has come");
        assert_eq!(due_ms(31, 4900), 5000, "records keep coming");
        assert_eq!(due_ms(1, 60_000), 5000, "a rare record is saved at once");
    }
}
