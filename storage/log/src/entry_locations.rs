//! Maps a group's entries to their locations (*places*) in the segment files.
//!
//! Consecutive entries in one segment form a *run*. While the segment is being written, a run holds each entry's
//! location in 8 bytes. Once the segment's index is on disk (`segment_index.rs`), the run is *filed*: it holds only a
//! position in that file, about 70 bytes for any number of entries. Readers load the locations from there
//! (`sealed_locations.rs`).
//!
//! `index.rs` keeps the runs in step with the logical state. Every change of a run is counted
//! (`entry_locations/counted_runs.rs`), so the keeper learns the live bytes of the segments without a walk over the runs.
//!
//! Invariants:
//! 1. The runs cover the entries from the first to `next` without a hole or an overlap, and none is empty.
//! 2. A run on disk has at least a frame header's bytes for each entry. So a segment without live bytes has no run.
//!
//! Not here: locking, and the ids of entries.

mod counted_runs;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use self::counted_runs::CountedRuns;
#[cfg(test)]
pub(crate) use self::counted_runs::STEPS;
use crate::frame::HEADER_BYTES;

/// Where the bytes of an entry are: segment, position of the frame, length of the payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Loc {
    pub(crate) segment: u32,
    pub(crate) pos: u32,
    pub(crate) len: u32,
}

impl Loc {
    /// Not yet written to the disk; readable from memory.
    pub(crate) const PENDING: Loc = Loc { segment: u32::MAX, pos: 0, len: 0 };
    /// Damaged or not yet installed.
    pub(crate) const MISSING: Loc = Loc { segment: u32::MAX - 1, pos: 0, len: 0 };
    /// The position of an entry whose place only the segment's index knows.
    const FILED: u32 = u32::MAX;

    /// Bytes of the frame at that place.
    pub(crate) fn frame_bytes(self) -> u64 {
        HEADER_BYTES as u64 + u64::from(self.len)
    }

    /// Whether the bytes are on disk.
    pub(crate) fn on_disk(self) -> bool {
        self.segment < Loc::MISSING.segment
    }

    /// Whether only the segment's index knows the place.
    pub(crate) fn is_filed(self) -> bool {
        self.pos == Loc::FILED
    }

    /// Whether both can be the same place, as far as they are known.
    pub(crate) fn fits(self, other: Loc) -> bool {
        self == other || self.segment == other.segment && (self.is_filed() || other.is_filed())
    }
}

/// The place of an entry within a known segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Spot {
    pub(crate) pos: u32,
    pub(crate) len: u32,
}

impl Spot {
    fn frame_bytes(self) -> u64 {
        HEADER_BYTES as u64 + u64::from(self.len)
    }
}

/// Where the index of a segment has the place of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Filed {
    /// Where the places of the entry's group begin in the file.
    pub(crate) start: u32,
    /// The number of locations that precede the entry's location.
    pub(crate) number: u32,
}

/// Consecutive entries that are in one segment, or that have no location for the same reason.
#[derive(Debug)]
struct Run {
    first: u64,
    len: u64,
    /// As in [`Loc`].
    segment: u32,
    /// The bytes of the frames. An estimate once a part of a filed run has been removed.
    bytes: u64,
    spots: Spots,
}

#[derive(Debug)]
enum Spots {
    /// Not on disk.
    None,
    Known(VecDeque<Spot>),
    /// Place of the run's first entry; those of the others follow.
    Filed(Filed),
}

impl Run {
    fn new(first: u64, len: u64, loc: Loc) -> Run {
        let mut run = Run { first, len: 0, segment: loc.segment, bytes: 0, spots: Spots::None };
        if loc.on_disk() {
            run.spots = Spots::Known(VecDeque::new());
            run.push(loc);
        }
        run.len = len;
        run
    }

    fn next(&self) -> u64 {
        self.first + self.len
    }

    /// Whether it has entries, and its places and bytes match their number.
    fn is_consistent(&self) -> bool {
        let has_headers = self.bytes / HEADER_BYTES as u64 >= self.len;
        let is_complete = match &self.spots {
            Spots::None => self.bytes == 0,
            Spots::Known(spots) => has_headers && spots.len() as u64 == self.len,
            Spots::Filed(_) => has_headers,
        };
        self.len > 0 && is_complete
    }

    fn takes(&self, loc: Loc) -> bool {
        self.segment == loc.segment && !matches!(self.spots, Spots::Filed(_))
    }

    fn push(&mut self, loc: Loc) {
        self.len += 1;
        if let Spots::Known(spots) = &mut self.spots {
            spots.push_back(Spot { pos: loc.pos, len: loc.len });
            self.bytes += loc.frame_bytes();
        }
    }

    fn loc(&self, index: u64) -> Loc {
        let segment = self.segment;
        let at = index - self.first;
        match &self.spots {
            Spots::None => Loc { segment, pos: 0, len: 0 },
            Spots::Known(spots) => spots.get(at as usize).map_or(Loc::MISSING, |spot| Loc {
                segment,
                pos: spot.pos,
                len: spot.len,
            }),
            Spots::Filed(_) => Loc { segment, pos: Loc::FILED, len: 0 },
        }
    }

    /// Keeps the entries before `index`, and returns the rest.
    fn split_off(&mut self, index: u64) -> Run {
        let front = index - self.first;
        let rest = self.next() - index;
        let (spots, bytes) = match &mut self.spots {
            Spots::None => (Spots::None, 0),
            Spots::Known(spots) => {
                let sum = |spots: &VecDeque<Spot>| spots.iter().map(|spot| spot.frame_bytes()).sum::<u64>();
                // Only the smaller part moves, and is counted.
                let (behind, bytes) = if front < rest {
                    let before: VecDeque<Spot> = spots.drain(..front as usize).collect();
                    let bytes = self.bytes - sum(&before);
                    (std::mem::replace(spots, before), bytes)
                } else {
                    let behind = spots.split_off(front as usize);
                    let bytes = sum(&behind);
                    (behind, bytes)
                };
                (Spots::Known(behind), bytes)
            }
            Spots::Filed(at) => {
                let behind = Filed { number: at.number + front as u32, ..*at };
                (Spots::Filed(behind), self.bytes * rest / self.len)
            }
        };
        self.bytes -= bytes;
        self.len = front;
        Run { first: index, len: rest, segment: self.segment, bytes, spots }
    }

    /// Takes the entries of the run behind it in; gives it back when it can't.
    fn join(&mut self, next: Run) -> Option<Run> {
        debug_assert_eq!(self.next(), next.first, "runs have no hole and no overlap between them");
        if self.segment != next.segment {
            return Some(next);
        }
        match (&mut self.spots, next.spots) {
            (Spots::None, Spots::None) => {}
            (Spots::Known(spots), Spots::Known(mut more)) => spots.append(&mut more),
            (Spots::Filed(at), Spots::Filed(behind))
                if at.start == behind.start
                    && u64::from(at.number) + self.len == u64::from(behind.number) => {}
            (_, spots) => return Some(Run { spots, ..next }),
        }
        self.len += next.len;
        self.bytes += next.bytes;
        None
    }
}

/// The places of the entries of one group.
#[derive(Debug, Default)]
pub(crate) struct Places {
    runs: CountedRuns,
    /// One behind the last entry.
    next: u64,
}

impl Places {
    /// Entries whose bytes are damaged or haven't come yet.
    pub(crate) fn missing(&self) -> u64 {
        self.runs.missing()
    }

    /// One behind the last entry.
    pub(crate) fn end(&self) -> u64 {
        self.next
    }

    /// The live bytes that each segment has gained or lost since the last call.
    pub(crate) fn take_changes(&mut self) -> BTreeMap<u32, i64> {
        self.runs.take_changes()
    }

    /// Bytes of frames that places point to, by segment. Tests compare the counted changes with this walk.
    #[cfg(test)]
    pub(crate) fn held(&self) -> BTreeMap<u32, u64> {
        let mut held = BTreeMap::new();
        for run in self.runs.iter().filter(|run| run.segment < Loc::MISSING.segment) {
            *held.entry(run.segment).or_default() += run.bytes;
        }
        held
    }

    /// The bytes on disk of the entries of `range`. The entries of a run count as equally large.
    pub(crate) fn bytes_in(&self, range: Range<u64>) -> u64 {
        let share = |run: &Run| {
            let entries = run.next().min(range.end).saturating_sub(run.first.max(range.start));
            run.bytes * entries / run.len
        };
        let runs = self.runs.iter_from(self.runs.position(range.start));
        runs.take_while(|run| run.first < range.end).map(share).sum()
    }

    /// The entry with which the newest `bytes` on disk begin. Of a filed run only the sum is known, so it counts whole.
    pub(crate) fn start_of_newest(&self, bytes: u64) -> u64 {
        let mut sum = 0;
        for run in self.runs.iter().rev() {
            if sum + run.bytes < bytes {
                sum += run.bytes;
                continue;
            }
            let Spots::Known(spots) = &run.spots else { return run.first };
            let start = spots.iter().rposition(|spot| {
                sum += spot.frame_bytes();
                sum >= bytes
            });
            return run.first + start.unwrap_or(0) as u64;
        }
        self.first()
    }

    pub(crate) fn get(&self, index: u64) -> Option<Loc> {
        Some(self.runs[self.find(index)?].loc(index))
    }

    /// Where the index of its segment has the place of an entry, if only that knows it.
    pub(crate) fn filed(&self, index: u64) -> Option<Filed> {
        let run = &self.runs[self.find(index)?];
        match run.spots {
            Spots::Filed(at) => Some(Filed { number: at.number + (index - run.first) as u32, ..at }),
            _ => None,
        }
    }

    /// The run of an entry.
    fn find(&self, index: u64) -> Option<usize> {
        // Appends, and most reads, are at the end.
        let at =
            if index >= self.runs.back()?.first { self.runs.len() - 1 } else { self.runs.position(index) };
        (self.runs[at].first <= index && index < self.next).then_some(at)
    }

    /// Sets the location of an entry. Returns whether an entry with that index exists.
    pub(crate) fn set(&mut self, index: u64, loc: Loc) -> bool {
        let Some(at) = self.find(index) else { return false };
        // The entry that the writer has just written is usually the first queued entry.
        let run = &self.runs[at];
        let is_first = self.runs[at].first == index;
        if is_first
            && run.len > 1
            && matches!(run.spots, Spots::None)
            && at > 0
            && self.runs[at - 1].takes(loc)
        {
            self.runs.change(at - 1, |before| before.push(loc));
            self.runs.change(at, |run| {
                run.first += 1;
                run.len -= 1;
            });
        } else {
            self.put(Run::new(index, 1, loc));
        }
        true
    }

    /// Notes that the entries of `range` have no bytes here.
    pub(crate) fn lose(&mut self, range: Range<u64>) {
        let range = range.start.max(self.first())..range.end.min(self.next);
        if !range.is_empty() {
            self.put(Run::new(range.start, range.end - range.start, Loc::MISSING));
        }
    }

    /// Notes that the index of `segment` has the places of the entries of `range`, which are covered, from `at` on.
    pub(crate) fn file(&mut self, range: Range<u64>, segment: u32, at: Filed, bytes: u64) {
        let first = range.start;
        let len = range.end - range.start;
        self.put(Run { first, len, segment, bytes, spots: Spots::Filed(at) });
    }

    /// Drops in-memory locations that the segment's index also has. `spots` are the locations of the entries from
    /// `first` on, stored in the index at `at`.
    pub(crate) fn forget(&mut self, segment: u32, first: u64, at: Filed, spots: &[Spot]) {
        let mut index = first.max(self.first());
        let end = self.next.min(first + spots.len() as u64);
        while let Some(run) = self.find(index).filter(|_| index < end).map(|run| &self.runs[run]) {
            let upto = run.next().min(end);
            let filed = &spots[(index - first) as usize..(upto - first) as usize];
            if let Spots::Known(known) = &run.spots
                && run.segment == segment
                && known.range((index - run.first) as usize..(upto - run.first) as usize).eq(filed)
            {
                let at = Filed { number: at.number + (index - first) as u32, ..at };
                let bytes = filed.iter().map(|spot| spot.frame_bytes()).sum();
                self.file(index..upto, segment, at, bytes);
            }
            index = upto;
        }
    }

    /// The place of the next entry.
    pub(crate) fn push(&mut self, loc: Loc) {
        let count = self.runs.len();
        if self.runs.back().is_some_and(|run| run.takes(loc)) {
            self.runs.change(count - 1, |run| run.push(loc));
        } else {
            self.runs.insert(count, Run::new(self.next, 1, loc));
        }
        self.next += 1;
    }

    /// Covers `count` more entries, which are missing.
    pub(crate) fn extend(&mut self, count: u64) {
        if count > 0 {
            let run = Run::new(self.next, count, Loc::MISSING);
            self.next += count;
            let at = self.runs.len();
            self.runs.insert(at, run);
            self.join(at);
        }
    }

    /// Forgets all places.
    pub(crate) fn clear(&mut self) {
        self.runs.clear();
        self.next = 0;
    }

    /// Covers `first..next` from now on; entries that are new here are missing.
    pub(crate) fn cover(&mut self, first: u64, next: u64) {
        if self.runs.front().is_none() || first >= self.next || next <= self.first() {
            self.runs.clear();
            self.next = first;
        }
        let gone = self.cut(first);
        self.runs.remove_range(0..gone);
        let kept = self.cut(next);
        self.runs.remove_range(kept..self.runs.len());
        self.next = self.next.min(next);
        let known = self.first();
        if first < known {
            self.runs.insert(0, Run::new(first, known - first, Loc::MISSING));
            self.join(1);
        }
        self.extend(next - self.next);
        // Only a forged frame puts `first` behind `next`.
        debug_assert_eq!(
            self.first()..self.next,
            first.min(next)..next,
            "the places cover exactly the entries"
        );
    }

    fn first(&self) -> u64 {
        self.runs.front().map_or(self.next, |run| run.first)
    }

    /// Splits a run so that a run begins at `index`. Returns that run's position, or where it would be inserted.
    fn cut(&mut self, index: u64) -> usize {
        let Some(at) = self.find(index) else {
            return if index < self.next { 0 } else { self.runs.len() };
        };
        if self.runs[at].first == index {
            return at;
        }
        let rest = self.runs.change(at, |run| run.split_off(index));
        self.runs.insert(at + 1, rest);
        at + 1
    }

    /// Puts a run in the place of what was known of its entries, all of which are covered.
    fn put(&mut self, run: Run) {
        let next = run.next();
        debug_assert!(self.first() <= run.first && next <= self.next, "only covered entries get a place");
        let from = self.cut(run.first);
        let to = self.cut(next);
        self.runs.remove_range(from + 1..to);
        self.runs.replace(from, run);
        self.join(from + 1);
        self.join(from);
    }

    /// Makes a run one with the run before it, if they can be.
    fn join(&mut self, at: usize) {
        if at > 0
            && let Some(run) = self.runs.remove(at)
            && let Some(run) = self.runs.change(at - 1, |before| before.join(run))
        {
            self.runs.insert(at, run);
        }
    }

    /// The missing entries, in order. The walk ends at the last of them.
    pub(crate) fn damaged(&self) -> impl Iterator<Item = u64> + '_ {
        let lost = self.runs.iter().filter(|run| run.segment == Loc::MISSING.segment);
        lost.flat_map(|run| run.first..run.next()).take(self.missing() as usize)
    }

    /// The entries that are stored in `segment`. Takes one step per run.
    pub(crate) fn in_segment(&self, segment: u32) -> Vec<Range<u64>> {
        let there = self.runs.iter().filter(|run| run.segment == segment);
        there.map(|run| run.first..run.next()).collect()
    }

    /// Bytes of memory that all of this takes.
    #[cfg(test)]
    pub(crate) fn memory(&self) -> usize {
        let spots = |run: &Run| match &run.spots {
            Spots::Known(spots) => spots.capacity() * size_of::<Spot>(),
            _ => 0,
        };
        self.runs.capacity() * size_of::<Run>() + self.runs.iter().map(spots).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use fleetline_env::Entropy;
    use fleetline_env::memory::SeededEntropy;

    use super::*;

    /// Sizes are exact where places are known, and a filed run is never split.
    #[test]
    fn the_newest_bytes() {
        let mut places = Places::default();
        let frame = HEADER_BYTES as u64 + 100;
        (0..20).for_each(|index| places.push(Loc { segment: index / 10, pos: index, len: 100 }));
        places.push(Loc::PENDING);
        places.file(0..10, 0, Filed { start: 0, number: 0 }, 10 * frame);
        let starts = [1, frame, frame + 1, 10 * frame, 10 * frame + 1, u64::MAX];
        assert_eq!(starts.map(|bytes| places.start_of_newest(bytes)), [19, 19, 18, 10, 0, 0]);
    }

    /// Whole runs count exactly, parts of a run pro rata, and entries that are not on disk count as nothing.
    #[test]
    fn the_bytes_of_a_range() {
        let mut places = Places::default();
        let frame = HEADER_BYTES as u64 + 100;
        (0..10).for_each(|pos| places.push(Loc { segment: 1, pos, len: 100 }));
        places.file(0..10, 1, Filed { start: 0, number: 0 }, 10 * frame);
        places.extend(2);
        places.push(Loc { segment: 2, pos: 0, len: 0 });
        places.push(Loc { segment: 2, pos: 1, len: 200 });
        places.push(Loc::PENDING);
        let ranges = [0..u64::MAX, 2..5, 9..13, 10..12, 14..15, 15..99, 4..4];
        assert_eq!(
            ranges.map(|range| places.bytes_in(range)),
            [12 * frame, 3 * frame, 2 * frame, 0, 0, 0, 0]
        );
    }

    /// Whatever is done, each entry has the place that it was given last, and the sums are those of a walk over all.
    #[test]
    fn runs_are_what_a_list_would_be() {
        let dice = SeededEntropy::new(3);
        let below = |n: u64| dice.next_u64() % n;
        let loc = || match below(6) {
            0 => Loc::PENDING,
            1 => Loc::MISSING,
            segment => Loc { segment: segment as u32, pos: below(9) as u32, len: below(100) as u32 },
        };
        let mut places = Places::default();
        let mut first = 0u64;
        let mut model = VecDeque::<Loc>::new();
        let mut counted = BTreeMap::<u32, u64>::new();
        for _ in 0..20_000 {
            let next = first + model.len() as u64;
            match below(14) {
                0 => {
                    let from = (first + below(9)).saturating_sub(below(3));
                    let to = next + below(3);
                    let to = from.max(to.saturating_sub(below(9)));
                    let old = |index: u64| model.get(index.checked_sub(first)? as usize).copied();
                    model = (from..to).map(|index| old(index).unwrap_or(Loc::MISSING)).collect();
                    first = from;
                    places.cover(first, to);
                }
                1..=5 => {
                    let index = below(next + 2);
                    let loc = loc();
                    let slot = index.checked_sub(first).and_then(|at| model.get_mut(at as usize));
                    assert_eq!(places.set(index, loc), slot.is_some());
                    slot.into_iter().for_each(|slot| *slot = loc);
                }
                6 if below(20) == 0 => {
                    let from = below(next + 1);
                    places.lose(from..from + 4);
                    let lost = (from..from + 4).filter_map(|index| index.checked_sub(first));
                    lost.for_each(|at| {
                        model.get_mut(at as usize).into_iter().for_each(|slot| *slot = Loc::MISSING)
                    });
                }
                7 if below(200) == 0 => {
                    places.clear();
                    model.clear();
                    first = 0;
                }
                _ => {
                    let loc = loc();
                    places.push(loc);
                    model.push_back(loc);
                }
            }
            let next = first + model.len() as u64;
            assert!((first..next).map(|index| places.get(index).unwrap()).eq(model.iter().copied()));
            assert_eq!(
                (places.get(next), first.checked_sub(1).and_then(|index| places.get(index))),
                (None, None)
            );
            let mut held = BTreeMap::new();
            for loc in model.iter().filter(|loc| loc.on_disk()) {
                *held.entry(loc.segment).or_default() += loc.frame_bytes();
            }
            assert_eq!(places.held(), held);
            for (segment, change) in places.take_changes() {
                let sum = counted.entry(segment).or_default();
                *sum = sum.checked_add_signed(change).unwrap();
            }
            counted.retain(|_, bytes| *bytes > 0);
            assert_eq!(counted, held);
            let lost: Vec<u64> =
                (first..next).filter(|index| places.get(*index) == Some(Loc::MISSING)).collect();
            assert_eq!(places.missing(), lost.len() as u64);
            assert!(places.damaged().eq(lost));
            let there = (first..next).filter(|index| places.get(*index).unwrap().segment == 3);
            assert!(places.in_segment(3).into_iter().flatten().eq(there));
        }
    }

    /// Of places that the index of a sealed segment has as well, only where they stand there is kept, and only if they
    /// are the same; what goes of such a run takes its part of the bytes along, and the last entry the rest.
    #[test]
    fn filed_runs() {
        let spot = |at: u32| Spot { pos: at * 100, len: at % 50 };
        let loc = |at: u32| Loc { segment: 1, pos: spot(at).pos, len: spot(at).len };
        let spots: Vec<Spot> = (0..1000).map(spot).collect();
        let mut places = Places::default();
        (0..1000).for_each(|at| places.push(loc(at)));
        places.set(500, Loc { segment: 1, pos: 7, len: 0 });
        places.set(600, Loc { segment: 2, pos: 7, len: 0 });
        let held = places.held();
        for from in (0..1000).step_by(100) {
            places.forget(
                1,
                from as u64,
                Filed { start: 36, number: from + 5 },
                &spots[from as usize..][..100],
            );
        }
        assert_eq!(places.held(), held);
        assert_eq!(places.filed(250), Some(Filed { start: 36, number: 255 }));
        // Not the hundred with an entry that has another place.
        assert_eq!(places.filed(499), Some(Filed { start: 36, number: 504 }));
        assert_eq!([500, 599, 600].map(|index| places.filed(index)), [None; 3]);
        assert_eq!(places.filed(601), Some(Filed { start: 36, number: 606 }));
        assert!(loc(250).fits(places.get(250).unwrap()) && !loc(600).fits(places.get(600).unwrap()));
        places.set(601, Loc { segment: 2, pos: 8, len: 0 });
        assert_eq!(places.filed(602), Some(Filed { start: 36, number: 607 }));
        places.cover(300, 1000);
        assert!(places.held()[&1] < held[&1]);
        places.cover(999, 1000);
        places.set(999, Loc::MISSING);
        assert_eq!(places.held(), BTreeMap::new());
    }
}
