//! Computes a lower bound on the age of records from elapsed monotonic time.
//!
//! Retention uses only this bound, so a wrong wall clock cannot delete anything. While the process runs, it
//! periodically samples the stream's end offset. Records that existed a day ago by the monotonic clock are at least a
//! day old. The node saves these ages, and continues with them after a restart ([`SavedAges`]). Without saved ages, as on a
//! new replica, the process uses the stream's timestamps. Downtime cannot be distinguished from a clock jump, so a large gap
//! between two timestamps counts for little:
//!
//! ```text
//!   stamps    ......................            ...............▌ start        now
//!   counts    └──── as it is ──────┘└─ 2 steps ┘└─ as it is ──┘└── as it is ──┘
//! ```
//!
//! Records can therefore be kept longer, by the time for which the leader was down, or had no replica of a quiet stream. They
//! are never deleted early, except by two steps (1/64 of the retention time) for each clock jump among the timestamps that
//! were used.
//!
//! `retention` calls this module on every replica, because any replica may become leader. `log_retention` samples log
//! indexes in the same way, without timestamps. Not here: retention by size.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use fleetline_env::Monotonic;
use fleetline_state::StateError;
use fleetline_streams::{Head, StreamQuery};
use fleetline_types::{LogId, Offset};

/// Parts of the time that records are kept, and so how exactly it is kept.
const STEPS: u32 = 128;
/// Steps that a gap between two stamps counts at the most.
const GAP_STEPS: u32 = 2;
/// Notes at the most; more than [`STEPS`] come of a time that was made shorter.
const NOTES_MAX: usize = 1024;

/// Records, or log entries, before `end` were there `age` before `noted`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Note {
    end: u64,
    age: Duration,
    noted: Monotonic,
}

impl Note {
    fn age_at(&self, now: Monotonic) -> Duration {
        self.age.saturating_add(now.since(self.noted))
    }
}

/// How long a replica has had its data. Each sample is a position, and the age in milliseconds of everything before it.
/// The ages are lower bounds, so losing them only delays retention.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedAges {
    /// The last applied entry.
    pub applied: LogId,
    /// The samples of offsets.
    pub records: Vec<(u64, u64)>,
    /// The samples of log indexes.
    pub entries: Vec<(u64, u64)>,
}

/// The samples of a stream's age, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Ages {
    notes: VecDeque<Note>,
}

impl Ages {
    /// Whether nothing is known of the stream as it is: at the start, and once a snapshot has replaced it.
    pub(crate) fn are_unknown(&self, head: &Head) -> bool {
        self.notes.back().is_none_or(|last| last.end < head.start.0)
    }

    /// Notes how long the stream is, at the least a step after the last note.
    pub(crate) fn note(&mut self, head: &Head, time: Duration, now: Monotonic) {
        self.note_range(head.start.0..head.next.0, time, now);
    }

    /// The same for any range of positions that only moves forward.
    pub(crate) fn note_range(&mut self, kept: Range<u64>, time: Duration, now: Monotonic) {
        while self.notes.get(1).is_some_and(|second| second.end <= kept.start) {
            self.notes.pop_front();
        }
        let is_due =
            self.notes.back().is_none_or(|last| last.end < kept.end && now.since(last.noted) >= time / STEPS);
        if is_due {
            self.notes.push_back(Note { end: kept.end, age: Duration::ZERO, noted: now });
        }
        if self.notes.len() > NOTES_MAX {
            let mut keep = false;
            self.notes.retain(|_| {
                keep = !keep;
                keep
            });
        }
    }

    /// Records before this offset are older than `time`.
    pub(crate) fn older_than(&self, time: Duration, now: Monotonic) -> Offset {
        Offset(self.old_before(time, now))
    }

    /// Positions before this one are older than `time`.
    pub(crate) fn old_before(&self, time: Duration, now: Monotonic) -> u64 {
        let is_old = |note: &&Note| note.age_at(now) >= time;
        self.notes.iter().rev().find(is_old).map_or(0, |note| note.end)
    }

    /// Each sample as a position, and the age in milliseconds that all earlier positions have at `now`.
    pub(crate) fn samples(&self, now: Monotonic) -> Vec<(u64, u64)> {
        self.notes.iter().map(|note| (note.end, note.age_at(now).as_millis() as u64)).collect()
    }

    /// The reverse of [`Ages::samples`].
    pub(crate) fn of_samples(samples: &[(u64, u64)], now: Monotonic) -> Ages {
        let note = |&(end, age_ms): &(u64, u64)| Note { end, age: Duration::from_millis(age_ms), noted: now };
        Ages { notes: samples.iter().map(note).collect() }
    }

    /// Adds the samples of the same stream from another source. Each position gets the greater of its two ages.
    pub(crate) fn merge(&mut self, other: Ages, now: Monotonic) {
        let mut notes: Vec<Note> = self.notes.drain(..).chain(other.notes).collect();
        notes.sort_by_key(|note| (note.end, note.age_at(now)));
        for note in notes.into_iter().rev() {
            if self.notes.front().is_none_or(|later| later.age_at(now) < note.age_at(now)) {
                self.notes.push_front(note);
            }
        }
    }

    /// Estimates ages at `now` from the stream's timestamps, for a retention time of `time`. Takes a few hundred
    /// reads.
    ///
    /// # Errors
    /// When rows can't be read.
    pub(crate) fn of_stamps(
        query: StreamQuery<'_>,
        time: Duration,
        now: Monotonic,
    ) -> Result<Ages, StateError> {
        let head = query.head()?;
        let step = (time / STEPS).max(Duration::from_millis(1));
        let mut notes = VecDeque::from([Note { end: head.next.0, age: Duration::ZERO, noted: now }]);
        let mut newest = head.last_enqueued;
        let mut age = Duration::ZERO;
        while age < time {
            let end = query.locate_time(newest.minus_ms(step.as_millis() as u64))?;
            if end <= head.start {
                break;
            }
            let Some(before) = query.enqueued_before(end)? else { break };
            // A longer gap says only that the hub was off meanwhile, or that its clock has jumped.
            age += Duration::from_millis(newest.0 - before.0).min(GAP_STEPS * step);
            notes.push_front(Note { end: end.0, age, noted: now });
            newest = before;
        }
        Ok(Ages { notes })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
    use fleetline_state::memory::MemState;
    use fleetline_state::{StateBatch, StateStore};
    use fleetline_streams::{StreamCommand, StreamLimits, StreamState};
    use fleetline_types::{PartitionId, TimestampMs};

    use super::*;

    const P: PartitionId = PartitionId(0);
    const HOUR: u64 = 3600;
    const DAY: Duration = Duration::from_secs(24 * HOUR);

    fn at(seconds: u64) -> Monotonic {
        Monotonic(Duration::from_secs(seconds))
    }

    /// A stream with a record at each of these seconds.
    fn stream(seconds: impl IntoIterator<Item = u64>) -> Arc<MemState> {
        let store = Arc::new(MemState::new());
        let mut state = StreamState::load(store.as_ref(), P, 1, StreamLimits::default()).unwrap();
        for (index, second) in (1..).zip(seconds) {
            let mut builder = BatchBuilder::default();
            builder.push(&RecordRef { device: b"d", ..RecordRef::default() }).unwrap();
            let batch: Bytes = builder.finish(Producer::default(), Compression::None).unwrap();
            let mut out = StateBatch::default();
            let append = StreamCommand::Append { time: TimestampMs(second * 1000) };
            state.apply(LogId::new(1, index), &append, &batch, &mut out).unwrap();
            state.end_of_round(&mut out);
            store.write(out).unwrap();
        }
        store
    }

    /// How many records are a day old so many seconds after the start.
    fn old(store: &MemState, after: u64) -> u64 {
        let query = StreamQuery::new(store, P);
        Ages::of_stamps(query, DAY, at(7)).unwrap().older_than(DAY, at(7 + after)).0
    }

    /// A hub that was never off: what its stamps say holds to a step.
    #[test]
    fn steady_stamps_tell_ages() {
        let store = stream((0..48 * 6).map(|number| number * HOUR / 6));
        let found = old(&store, 0);
        assert!((24 * 6 - 4..=24 * 6).contains(&found), "{found}");
        let later = old(&store, 6 * HOUR);
        assert!((30 * 6 - 4..=30 * 6).contains(&later), "{later}");
    }

    /// The clock has jumped by ten years in the middle of a stream of one hour, or the hub was off for so long: no
    /// record is old until a day has passed.
    #[test]
    fn a_jump_makes_nothing_old() {
        let late = 10 * 365 * 24 * HOUR;
        let store = stream((0..60).map(|minute| minute * 60 + if minute < 30 { 0 } else { late }));
        assert_eq!((old(&store, 0), old(&store, 22 * HOUR)), (0, 0));
        assert_eq!(old(&store, 24 * HOUR), 60);
    }

    #[test]
    fn merging_keeps_the_greater_age_of_each_position() {
        let mut ages = Ages::of_samples(&[(10, 9000), (20, 1000), (30, 0)], at(5));
        ages.merge(Ages::of_samples(&[(5, 8000), (20, 7000), (25, 500), (40, 0)], at(6)), at(6));
        assert_eq!(ages.samples(at(7)), [(10, 11_000), (20, 8000), (30, 2000), (40, 1000)]);
    }

    /// While the process runs, stamps don't matter. Notes are as many as the time has steps.
    #[test]
    fn the_monotonic_clock_tells_the_rest() {
        let mut ages = Ages::default();
        let head = |next| Head { next: Offset(next), ..Head::default() };
        assert!(ages.are_unknown(&head(0)));
        for minute in 0..3 * 24 * 60 {
            ages.note(&head(minute), DAY, at(minute * 60));
            let found = ages.older_than(DAY, at(minute * 60)).0;
            let exact = (minute + 1).saturating_sub(24 * 60);
            assert!(found <= exact && found + 13 >= exact, "{minute}: {found}");
        }
        let head = Head { start: Offset(48 * 60), ..head(72 * 60) };
        ages.note(&head, DAY, at(72 * 3600));
        assert!(ages.notes.len() <= STEPS as usize + 2, "{}", ages.notes.len());
        // A time that was made shorter holds at once.
        assert!(ages.older_than(DAY / 2, at(72 * 3600)).0 >= 60 * 60 - 13);
        assert!(!ages.are_unknown(&head) && ages.are_unknown(&Head { start: Offset(73 * 60), ..head }));
    }
}
