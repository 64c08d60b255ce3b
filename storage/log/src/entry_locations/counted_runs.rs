//! The list of a group's runs, which counts every change that is made to them.
//!
//! The counts decide which segments are deleted (`live_bytes.rs`). The list therefore lends a run mutably only in
//! [`CountedRuns::change`], and is not `Clone`: a copy would report the same changes twice.
//!
//! Invariants:
//! 1. For each segment, the changes that were taken and those that wait add up to the bytes of the runs in it.
//! 2. `missing` is the number of entries in the runs of [`Loc::MISSING`].
//!
//! Not here: how runs are split and joined (`entry_locations.rs`).

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Index, Range};

use super::{Loc, Run};

/// The runs of one group, in the order of their entries.
#[derive(Debug, Default)]
pub(super) struct CountedRuns {
    runs: VecDeque<Run>,
    counts: Counts,
}

#[derive(Debug, Default)]
struct Counts {
    missing: u64,
    /// By segment: the bytes gained or lost since the changes were last taken. No value is zero.
    changes: BTreeMap<u32, i64>,
}

/// The part that one run has in the counts.
#[derive(Clone, Copy)]
struct Size {
    entries: u64,
    bytes: u64,
}

impl Size {
    const NONE: Size = Size { entries: 0, bytes: 0 };

    fn of(run: &Run) -> Size {
        debug_assert!(run.is_consistent(), "a run has entries, and a place and bytes for each: {run:?}");
        Size { entries: run.len, bytes: run.bytes }
    }
}

impl Counts {
    /// Every change of a run ends here.
    fn record(&mut self, segment: u32, before: Size, after: Size) {
        if segment == Loc::MISSING.segment {
            self.missing = self.missing - before.entries + after.entries;
        } else if segment != Loc::PENDING.segment && before.bytes != after.bytes {
            let change = self.changes.entry(segment).or_default();
            *change += after.bytes as i64 - before.bytes as i64;
            if *change == 0 {
                self.changes.remove(&segment);
            }
        }
    }
}

impl CountedRuns {
    pub(super) fn insert(&mut self, at: usize, run: Run) {
        self.counts.record(run.segment, Size::NONE, Size::of(&run));
        self.runs.insert(at, run);
    }

    pub(super) fn replace(&mut self, at: usize, run: Run) {
        let old = std::mem::replace(&mut self.runs[at], run);
        self.counts.record(old.segment, Size::of(&old), Size::NONE);
        self.counts.record(self.runs[at].segment, Size::NONE, Size::of(&self.runs[at]));
    }

    pub(super) fn remove(&mut self, at: usize) -> Option<Run> {
        let run = self.runs.remove(at)?;
        self.counts.record(run.segment, Size::of(&run), Size::NONE);
        Some(run)
    }

    pub(super) fn remove_range(&mut self, range: Range<usize>) {
        for run in self.runs.drain(range) {
            self.counts.record(run.segment, Size::of(&run), Size::NONE);
        }
    }

    /// Removes all runs, and frees their memory.
    pub(super) fn clear(&mut self) {
        self.remove_range(0..self.runs.len());
        self.runs.shrink_to_fit();
    }

    /// Changes a run in place. It must stay in its segment.
    pub(super) fn change<T>(&mut self, at: usize, edit: impl FnOnce(&mut Run) -> T) -> T {
        let run = &mut self.runs[at];
        let segment = run.segment;
        let before = Size::of(run);
        let result = edit(run);
        debug_assert_eq!(run.segment, segment, "a run stays in its segment");
        self.counts.record(segment, before, Size::of(run));
        result
    }

    /// The bytes that each segment has gained or lost since the last call.
    pub(super) fn take_changes(&mut self) -> BTreeMap<u32, i64> {
        count_steps(self.counts.changes.len());
        std::mem::take(&mut self.counts.changes)
    }

    pub(super) fn missing(&self) -> u64 {
        self.counts.missing
    }

    pub(super) fn len(&self) -> usize {
        self.runs.len()
    }

    pub(super) fn front(&self) -> Option<&Run> {
        self.runs.front()
    }

    pub(super) fn back(&self) -> Option<&Run> {
        self.runs.back()
    }

    /// The position of the first run that has the entry `index` or a later entry.
    pub(super) fn position(&self, index: u64) -> usize {
        self.runs.partition_point(|run| run.next() <= index)
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &Run> + '_ {
        self.iter_from(0)
    }

    pub(super) fn iter_from(&self, at: usize) -> impl DoubleEndedIterator<Item = &Run> + '_ {
        self.runs.range(at..).inspect(|_| count_steps(1))
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.runs.capacity()
    }
}

impl Index<usize> for CountedRuns {
    type Output = Run;

    fn index(&self, at: usize) -> &Run {
        &self.runs[at]
    }
}

#[cfg(test)]
thread_local! {
    /// The runs that this thread has walked over, and the changes that it has taken.
    pub(crate) static STEPS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

#[cfg(test)]
fn count_steps(steps: usize) {
    STEPS.set(STEPS.get() + steps);
}

#[cfg(not(test))]
fn count_steps(_steps: usize) {}
