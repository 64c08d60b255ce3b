//! The in-memory index of one group: its logical state and the locations of its entries.
//!
//! [`GroupMeta`] is the logical state: the vote, the purge point, and the range and terms of the entries. The same
//! code updates it when a caller requests a change, when the writer has written the frame, and when recovery replays
//! the frame, so the three always agree. The writer's copy becomes the next segment's checkpoint. [`GroupIndex`] adds
//! the locations of the entries (`entry_locations.rs`).
//!
//! Invariant: `first <= purged + 1 <= next`, the places cover exactly `first..next`, and so do the
//! runs of terms.
//!
//! Not here: locks, bytes of entries, files.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use fleetline_types::{LogId, LogIndex, Term, mutant};

use crate::entry_locations::{Filed, Loc, Places, Spot};
use crate::frame::{Frame, FrameKind};
use crate::segment_index::EntryRun;
use crate::{InstallPrefix, LogError, VoteRecord};

/// Term of entries whose term was lost with their bytes.
const UNKNOWN: u64 = u64::MAX;

/// A run of entries of one term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Run {
    first: u64,
    term: u64,
}

/// The logical state of one group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupMeta {
    pub(crate) vote: Option<VoteRecord>,
    pub(crate) purged: Option<LogId>,
    /// First entry kept.
    pub(crate) first: u64,
    /// The index after the last entry. It is `purged + 1` if no entry follows the purge point.
    pub(crate) next: u64,
    pub(crate) amnesia: bool,
    /// The group was removed here, and nothing but votes came since.
    pub(crate) removed: bool,
    runs: VecDeque<Run>,
}

impl GroupMeta {
    pub(crate) fn new(amnesia: bool) -> GroupMeta {
        GroupMeta { amnesia, ..GroupMeta::default() }
    }

    /// Whether the group has any usable data.
    pub(crate) fn holds_anything(&self) -> bool {
        !self.removed && (self.vote.is_some() || self.purged.is_some() || self.next > 0)
    }

    /// One behind the purge point.
    pub(crate) fn floor(&self) -> u64 {
        self.purged.map_or(0, |id| id.index.0 + 1)
    }

    /// Whether `first <= purged + 1 <= next`, and the runs of terms cover exactly `first..next`.
    pub(crate) fn is_consistent(&self) -> bool {
        let starts = self.runs.iter().map(|run| run.first).chain([self.next]);
        (self.first..=self.next).contains(&self.floor())
            && self.runs.front().map_or(self.next, |run| run.first) == self.first
            && starts.is_sorted_by(|before, after| before < after)
    }

    pub(crate) fn last(&self) -> Option<LogId> {
        if self.next == self.floor() {
            return self.purged;
        }
        // An entry of unknown term is never left last, except by a truncation between damaged ones.
        let index = self.next - 1;
        self.id_at(index).or_else(|| Some(LogId { term: self.term_floor(index), index: LogIndex(index) }))
    }

    /// The id at `index`, unless it isn't in the log or its term is lost.
    pub(crate) fn id_at(&self, index: u64) -> Option<LogId> {
        if let Some(purged) = self.purged.filter(|id| id.index.0 == index) {
            return Some(purged);
        }
        if index < self.first || index >= self.next {
            return None;
        }
        let term = self.run_of(index)?.term;
        (term != UNKNOWN).then(|| LogId::new(term, index))
    }

    fn run_at(&self, index: u64) -> Option<usize> {
        self.runs.partition_point(|run| run.first <= index).checked_sub(1)
    }

    fn run_of(&self, index: u64) -> Option<Run> {
        // The last run is where appends and most reads are.
        match self.runs.back() {
            Some(run) if run.first <= index => Some(*run),
            _ => self.run_at(index).and_then(|at| self.runs.get(at).copied()),
        }
    }

    /// The term at `index`, or that of the closest entry before whose term is known.
    pub(crate) fn term_floor(&self, index: u64) -> Term {
        let known = self.runs.iter().rev().find(|run| run.first <= index && run.term != UNKNOWN);
        known.map_or(Term(0), |run| Term(run.term))
    }

    fn term_ceiling(&self, index: u64) -> u64 {
        let known = self.runs.iter().find(|run| run.first > index && run.term != UNKNOWN);
        known.map_or(u64::MAX, |run| run.term)
    }

    pub(crate) fn term_starts(&self) -> Vec<LogId> {
        let mut starts: Vec<LogId> = Vec::with_capacity(self.runs.len());
        for run in self.runs.iter().filter(|run| run.term != UNKNOWN) {
            if starts.last().is_none_or(|start| start.term.0 != run.term) {
                starts.push(LogId::new(run.term, run.first));
            }
        }
        starts
    }

    pub(crate) fn append(&mut self, id: LogId) {
        debug_assert_eq!(id.index.0, self.next, "entries are appended without a hole");
        self.removed = false;
        self.push(id.term.0);
    }

    fn push(&mut self, term: u64) {
        self.extend(term, 1);
    }

    /// Adds `count` entries of one term.
    fn extend(&mut self, term: u64, count: u64) {
        if count > 0 && self.runs.back().is_none_or(|run| run.term != term) {
            self.runs.push_back(Run { first: self.next, term });
        }
        self.next += count;
    }

    /// Keeps the entries before `next`.
    fn truncate(&mut self, next: u64) {
        self.next = self.next.min(next.max(self.floor()));
        while self.runs.back().is_some_and(|run| run.first >= self.next) {
            self.runs.pop_back();
        }
    }

    /// Returns whether the places of all entries went.
    ///
    /// Purged entries are committed and were stored here. If `upto` is beyond the end, the log has therefore lost its
    /// tail. The tail is marked as damaged, and so are all entries if the tail may have contained a truncation.
    fn purge(&mut self, upto: LogId) -> bool {
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return false;
        }
        self.removed = false;
        let is_empty = self.first >= self.next;
        let trusted = match self.id_at(upto.index.0) {
            Some(known) => known == upto,
            None if upto.index.0 < self.next => true,
            None => {
                let floor = self.floor();
                self.last().is_some_and(|last| last.term == upto.term || last.index.0 < floor)
            }
        };
        if is_empty {
            self.reset(upto.index.0 + 1);
        } else {
            if !trusted {
                self.reset(self.first);
            }
            self.pad_to(upto);
        }
        self.purged = Some(upto);
        is_empty || !trusted
    }

    /// Adds entries of unknown terms up to `id`, if they are missing.
    fn pad_to(&mut self, id: LogId) {
        if self.next <= id.index.0 {
            self.extend(UNKNOWN, id.index.0 + 1 - self.next);
            self.set_term(id.index.0, id.term.0);
        }
    }

    /// Drops the entries and keeps the vote. Acknowledged entries are gone, so a replica that returns must not vote
    /// until it has caught up.
    fn remove(&mut self) {
        let vote = self.vote.take().filter(|_| !mutant("a replica that is removed forgets its vote"));
        let amnesia = !mutant("a replica that was removed trusts itself when it comes back");
        *self = GroupMeta { vote, amnesia, removed: true, ..GroupMeta::default() };
    }

    fn reset(&mut self, first: u64) {
        self.runs.clear();
        self.first = first;
        self.next = first;
    }

    fn retain(&mut self, first: u64) {
        self.first = self.first.max(first.min(self.floor()));
        self.trim_front();
    }

    fn trim_front(&mut self) {
        while self.runs.get(1).is_some_and(|run| run.first <= self.first) {
            self.runs.pop_front();
        }
        if self.first >= self.next {
            self.runs.clear();
        } else if let Some(run) = self.runs.front_mut() {
            run.first = run.first.max(self.first);
        }
    }

    /// Returns whether all entries went.
    fn install(&mut self, prefix: &InstallPrefix) -> bool {
        let last = prefix.snapshot_last;
        let first = prefix.first_retained.0;
        self.removed = false;
        let keep = self.id_at(last.index.0) == Some(last);
        if !keep {
            self.reset(first);
        }
        if first > self.first {
            self.first = first;
            self.trim_front();
        } else if first < self.first {
            if self.next > self.first {
                self.runs.push_front(Run { first, term: UNKNOWN });
            } else {
                self.next = first;
            }
            self.first = first;
        }
        self.pad_to(last);
        self.purged = Some(last);
        if first <= last.index.0 {
            self.set_term(last.index.0, last.term.0);
        }
        !keep
    }

    /// Fills in a lost term.
    pub(crate) fn set_term(&mut self, index: u64, term: u64) {
        if index >= self.first && self.run_of(index).is_some_and(|run| run.term != term) {
            self.set_terms(index..index + 1, term);
        }
    }

    /// Gives the entries of `range` a term. Only installs, repairs and damage come here, and runs are few.
    fn set_terms(&mut self, range: Range<u64>, term: u64) {
        let from = range.start.max(self.first);
        let to = range.end.min(self.next);
        if from >= to {
            return;
        }
        let mut runs: VecDeque<Run> = VecDeque::with_capacity(self.runs.len() + 2);
        let mut add = |first: u64, end: u64, term: u64| {
            if first < end && runs.back().is_none_or(|before| before.term != term) {
                runs.push_back(Run { first, term });
            }
        };
        for (at, run) in self.runs.iter().enumerate() {
            let end = self.runs.get(at + 1).map_or(self.next, |next| next.first);
            add(run.first, end.min(from), run.term);
            if run.first <= from && from < end {
                add(from, to, term);
            }
            add(run.first.max(to), end, run.term);
        }
        self.runs = runs;
    }

    /// Where the entries of `range` have this term.
    fn of_term(&self, range: &Range<u64>, term: u64) -> Vec<Range<u64>> {
        // The runs of a forged checkpoint may reach beyond its entries.
        let range = range.start.max(self.first)..range.end.min(self.next);
        let ends = self.runs.iter().skip(1).map(|run| run.first).chain([self.next]);
        let there = self.runs.iter().zip(ends).filter(|(run, _)| run.term == term);
        let cut = there.map(|(run, end)| run.first.max(range.start)..end.min(range.end));
        cut.filter(|part| !part.is_empty()).collect()
    }

    /// Whether `id` can be the entry at its index.
    pub(crate) fn fits(&self, id: LogId) -> bool {
        match self.id_at(id.index.0) {
            Some(known) => known == id,
            None => self.term_floor(id.index.0) <= id.term && id.term.0 <= self.term_ceiling(id.index.0),
        }
    }

    /// Encodes the state for a segment's checkpoint.
    pub(crate) fn encode(&self) -> Bytes {
        let vote = self.vote.as_ref().filter(|_| !mutant("a new segment forgets the votes"));
        let mut out = Vec::with_capacity(64 + 16 * self.runs.len());
        let bits = [self.amnesia, vote.is_some(), self.purged.is_some(), self.removed];
        let flags = bits.into_iter().rev().fold(0, |flags, bit| flags << 1 | u8::from(bit));
        out.put_u8(flags);
        let purged = self.purged.unwrap_or_default();
        for number in [self.first, self.next, purged.term.0, purged.index.0] {
            out.put_u64_le(number);
        }
        let vote = vote.map_or(&[][..], |vote| &vote.0);
        out.put_u32_le(vote.len() as u32);
        out.put_slice(vote);
        out.put_u32_le(self.runs.len() as u32);
        for run in &self.runs {
            out.put_u64_le(run.first);
            out.put_u64_le(run.term);
        }
        out.into()
    }

    /// `None` when the bytes contradict themselves. Of a whole frame: a later release's.
    pub(crate) fn decode(mut bytes: &[u8]) -> Option<GroupMeta> {
        let flags = bytes.try_get_u8().ok().filter(|flags| *flags < 1 << 4)?;
        let first = bytes.try_get_u64_le().ok()?;
        let next = bytes.try_get_u64_le().ok()?;
        let purged = LogId::new(bytes.try_get_u64_le().ok()?, bytes.try_get_u64_le().ok()?);
        let vote_len = bytes.try_get_u32_le().ok()? as usize;
        let vote = bytes.get(..vote_len)?;
        bytes = bytes.get(vote_len..)?;
        let count = bytes.try_get_u32_le().ok()? as usize;
        if bytes.len() != count.checked_mul(16)? || first > next {
            return None;
        }
        let runs = (0..count).map(|_| Run { first: bytes.get_u64_le(), term: bytes.get_u64_le() }).collect();
        Some(GroupMeta {
            vote: (flags & 2 != 0).then(|| VoteRecord(Bytes::copy_from_slice(vote))),
            purged: (flags & 4 != 0).then_some(purged),
            first,
            next,
            amnesia: flags & 1 != 0,
            removed: flags & 8 != 0,
            runs,
        })
    }

    /// Applies a change that isn't an entry at the end. Returns whether all entries went.
    pub(crate) fn apply_note(&mut self, frame: &Frame, payload: &Bytes) -> bool {
        match frame.kind {
            FrameKind::Vote => self.vote = Some(VoteRecord(payload.clone())),
            FrameKind::Truncate => self.truncate(frame.index),
            FrameKind::Purge => return self.purge(frame.id()),
            FrameKind::Retain => self.retain(frame.index),
            FrameKind::InstallBegin => {
                let first = payload.as_ref().try_get_u64_le().unwrap_or(frame.index + 1);
                let prefix = InstallPrefix { snapshot_last: frame.id(), first_retained: LogIndex(first) };
                return self.install(&prefix);
            }
            FrameKind::ClearAmnesia => self.amnesia = false,
            FrameKind::RemoveGroup => {
                self.remove();
                return true;
            }
            FrameKind::Repair | FrameKind::InstallEntry => self.set_term(frame.index, frame.term),
            FrameKind::Entry => self.append(frame.id()),
            FrameKind::GroupState => {
                if let Some(meta) = GroupMeta::decode(payload) {
                    *self = meta;
                }
            }
            FrameKind::Relocated
            | FrameKind::SegmentHeader
            | FrameKind::SegmentDrop
            | FrameKind::TrustUnknown => {}
        }
        false
    }

    /// Checks a truncation that a caller asks for; gives the first index to remove.
    pub(crate) fn check_truncate(&self, keep: Option<LogIndex>) -> Result<u64, LogError> {
        let next = keep.map_or(self.floor(), |keep| keep.0.saturating_add(1));
        if next < self.floor() {
            return Err(LogError::Misuse(format!(
                "truncation to {next} below the purge point {}",
                self.floor()
            )));
        }
        Ok(next)
    }

    pub(crate) fn check_install(&self, prefix: &InstallPrefix) -> Result<(), LogError> {
        let last = prefix.snapshot_last;
        let first = prefix.first_retained.0;
        let text = if first > last.index.0 + 1 {
            format!("snapshot up to {} whose entries begin at {first}", last.index)
        } else if self.purged.is_some_and(|purged| purged.index > last.index) {
            format!("snapshot up to {} is older than the purge point", last.index)
        } else {
            return Ok(());
        };
        Err(LogError::Misuse(text))
    }
}

/// The logical state and the places.
#[derive(Debug, Default)]
pub(crate) struct GroupIndex {
    pub(crate) meta: GroupMeta,
    places: Places,
    /// During recovery: entries that a missing frame may have truncated. A later checkpoint tells which of them are valid.
    doubtful: Range<u64>,
}

impl GroupIndex {
    pub(crate) fn missing(&self) -> u64 {
        self.places.missing()
    }

    pub(crate) fn loc(&self, index: u64) -> Option<Loc> {
        self.places.get(index)
    }

    /// As [`Places::filed`].
    pub(crate) fn filed(&self, index: u64) -> Option<Filed> {
        self.places.filed(index)
    }

    /// As [`Places::take_changes`].
    pub(crate) fn take_changes(&mut self) -> BTreeMap<u32, i64> {
        self.places.take_changes()
    }

    /// Bytes of the frames that hold these entries, by segment.
    #[cfg(test)]
    pub(crate) fn held(&self) -> BTreeMap<u32, u64> {
        self.places.held()
    }

    /// See [`crate::NodeLog::start_of_newest`].
    pub(crate) fn start_of_newest(&self, bytes: u64) -> u64 {
        self.places.start_of_newest(bytes)
    }

    /// See [`crate::NodeLog::bytes_in`].
    pub(crate) fn bytes_in(&self, range: Range<u64>) -> u64 {
        self.places.bytes_in(range)
    }

    /// The entries that are stored in `segment`.
    pub(crate) fn in_segment(&self, segment: u32) -> Vec<Range<u64>> {
        self.places.in_segment(segment)
    }

    pub(crate) fn append(&mut self, id: LogId, loc: Loc) {
        debug_assert_eq!(self.places.end(), self.meta.next, "the places end where the entries end");
        self.meta.append(id);
        self.places.push(loc);
    }

    /// Sets the place of an entry if the log (still) holds just that entry.
    pub(crate) fn set_loc(&mut self, id: LogId, loc: Loc) -> bool {
        self.meta.id_at(id.index.0) == Some(id) && self.places.set(id.index.0, loc)
    }

    /// Notes that the bytes at `loc` are bad, unless the entry has moved meanwhile.
    pub(crate) fn set_missing(&mut self, index: u64, loc: Loc) -> bool {
        loc != Loc::MISSING
            && self.loc(index).is_some_and(|known| known.fits(loc))
            && self.places.set(index, Loc::MISSING)
    }

    /// As [`Places::forget`].
    pub(crate) fn forget_places(&mut self, segment: u32, first: u64, at: Filed, spots: &[Spot]) {
        self.places.forget(segment, first, at, spots);
    }

    /// Learns places that only the index of `segment` knew from the segment itself. Gives how many entries aren't there.
    pub(crate) fn relearn(&mut self, segment: u32, found: impl Iterator<Item = (LogId, Loc)>) -> u64 {
        let before = self.missing();
        let mut unknown = self.places.in_segment(segment);
        unknown.retain(|range| self.filed(range.start).is_some());
        unknown.iter().for_each(|range| self.places.lose(range.clone()));
        for (id, loc) in found {
            let at = unknown.partition_point(|range| range.end <= id.index.0);
            if unknown.get(at).is_some_and(|range| range.contains(&id.index.0)) {
                self.set_loc(id, loc);
            }
        }
        self.missing() - before
    }

    /// Applies any frame except entries at the end; places follow the logical state.
    pub(crate) fn apply_note(&mut self, frame: &Frame, payload: &Bytes) {
        let before = (frame.kind == FrameKind::GroupState).then(|| self.meta.clone());
        let needs_terms = matches!(frame.kind, FrameKind::Purge | FrameKind::InstallBegin);
        if needs_terms && self.meta.id_at(frame.index) != Some(frame.id()) {
            self.lose_doubtful();
        }
        if self.meta.apply_note(frame, payload) {
            self.places.clear();
            self.doubtful = 0..0;
        }
        self.reconcile();
        if let Some(before) = before {
            self.doubtful = 0..0;
            self.distrust(&before);
        }
    }

    /// Makes the places cover `first..next` again.
    fn reconcile(&mut self) {
        self.places.cover(self.meta.first, self.meta.next);
        self.doubtful.end = self.doubtful.end.min(self.meta.next);
    }

    /// Marks the entries as damaged that a missing frame may have truncated.
    pub(crate) fn lose_doubtful(&mut self) {
        let doubtful = std::mem::take(&mut self.doubtful);
        self.meta.set_terms(doubtful.clone(), UNKNOWN);
        self.places.lose(doubtful);
    }

    /// Keeps the entries that a missing frame may have truncated, because the caller knows that there was no truncation.
    pub(crate) fn trust_doubtful(&mut self) {
        self.doubtful = 0..0;
    }

    /// After a checkpoint: places of entries that it knows under another term are not theirs.
    fn distrust(&mut self, before: &GroupMeta) {
        if before.runs == self.meta.runs && before.purged == self.meta.purged {
            return; // the usual checkpoint restates what is known; a start reads one of each segment
        }
        // Between these both know one term.
        let mut ends = BTreeSet::from([self.meta.first, self.meta.next, before.first, before.next]);
        for meta in [before, &self.meta] {
            ends.extend(meta.runs.iter().map(|run| run.first));
            ends.extend(meta.purged.iter().flat_map(|id| [id.index.0, id.index.0 + 1]));
        }
        let ends: Vec<u64> = ends.range(self.meta.first..=self.meta.next).copied().collect();
        for (from, to) in ends.iter().zip(ends.iter().skip(1)) {
            if before.id_at(*from) != self.meta.id_at(*from) {
                self.places.lose(*from..*to);
            }
        }
    }

    /// Replays an entry at its place, where frames before it may have been lost: holes are filled
    /// with damaged entries. With `suspect` a truncation may have been lost as well.
    /// Returns how many entries are missing before it.
    pub(crate) fn replay_entry(&mut self, id: LogId, loc: Loc, suspect: bool) -> u64 {
        let Some(damaged) = self.make_way(id, suspect) else { return 0 };
        self.append(id, loc);
        damaged
    }

    /// Lets the log end before `id`; `None` when it is at or below the purge point: committed, and so the same entry.
    fn make_way(&mut self, id: LogId, suspect: bool) -> Option<u64> {
        if id.index.0 < self.meta.next {
            self.meta.truncate(id.index.0);
            self.reconcile();
            if id.index.0 < self.meta.next {
                return None;
            }
        }
        let last = self.meta.last();
        let certain = last.is_none_or(|last| last.term == id.term || last.index.0 < self.meta.floor());
        if suspect && !certain {
            let from = if self.doubtful.is_empty() { self.meta.floor() } else { self.doubtful.start };
            self.doubtful = from..self.meta.next;
        }
        let hole_term = if certain && last.is_some_and(|l| l.term == id.term) { id.term.0 } else { UNKNOWN };
        let hole = id.index.0 - self.meta.next;
        self.meta.extend(hole_term, hole);
        self.places.extend(hole);
        Some(hole)
    }

    /// Replays entries of a sealed segment that follow each other, as [`GroupIndex::replay_entry`] would do it one by
    /// one. Their places stay in the segment's index.
    pub(crate) fn replay_run(&mut self, run: &EntryRun, segment: u32, suspect: bool) {
        let all = run.first..run.first + run.count;
        let parts = if run.kind == FrameKind::Entry {
            let from = match self.make_way(LogId::new(run.term, run.first), suspect) {
                Some(_) => all.start,
                None => self.meta.next.min(all.end),
            };
            if from < all.end {
                self.meta.removed = false;
            }
            self.meta.extend(run.term, all.end - from);
            self.places.extend(all.end - from);
            std::iter::once(from..all.end).collect()
        } else {
            if run.kind != FrameKind::Relocated {
                self.lose_doubtful();
                for part in self.meta.of_term(&all, UNKNOWN) {
                    if self.meta.fits(LogId::new(run.term, part.start)) {
                        self.meta.set_terms(part, run.term);
                    }
                }
            }
            self.meta.of_term(&all, run.term)
        };
        for part in parts.into_iter().filter(|part| !part.is_empty()) {
            let at = Filed { number: run.at.number + (part.start - run.first) as u32, ..run.at };
            let bytes = run.bytes * (part.end - part.start) / run.count;
            self.places.file(part, segment, at, bytes);
        }
    }

    /// As [`Places::memory`].
    #[cfg(test)]
    pub(crate) fn memory(&self) -> usize {
        self.places.memory()
    }

    /// Fills the log with damaged entries up to `id`, which is known to have been in it.
    pub(crate) fn pad_to(&mut self, id: LogId) {
        self.meta.pad_to(id);
        self.reconcile();
    }

    /// The damaged entries, oldest first; where the term went too, it is that of the entry before.
    pub(crate) fn damaged(&self, limit: usize) -> Vec<LogId> {
        self.places
            .damaged()
            .take(limit)
            .map(|index| {
                let known = self.meta.id_at(index);
                known.unwrap_or(LogId { term: self.meta.term_floor(index), index: LogIndex(index) })
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loc(pos: u32) -> Loc {
        Loc { segment: 1, pos, len: 1 }
    }

    fn filled(terms: &[u64]) -> GroupIndex {
        let mut index = GroupIndex::default();
        for (at, term) in terms.iter().enumerate() {
            index.append(LogId::new(*term, at as u64), loc(at as u32));
        }
        index
    }

    /// A checkpoint survives encoding, and cut bytes are refused.
    #[test]
    fn meta_round_trip() {
        let mut meta = filled(&[1, 1, 2, 5]).meta;
        meta.vote = Some(VoteRecord(Bytes::from_static(b"v")));
        meta.purge(LogId::new(1, 1));
        let bytes = meta.encode();
        assert_eq!(GroupMeta::decode(&bytes), Some(meta));
        for len in 0..bytes.len() {
            assert_eq!(GroupMeta::decode(&bytes[..len]), None);
        }
    }

    /// A checkpoint whose terms begin before its first entry gives no place to the entries before that.
    #[test]
    fn a_forged_checkpoint_places_only_its_entries() {
        let mut meta = filled(&[1; 6]).meta;
        meta.first = 4;
        assert!(!meta.is_consistent());
        let group = fleetline_types::GroupId(1);
        let mut index = GroupIndex::default();
        index.apply_note(&crate::shared::note(FrameKind::GroupState, group, 0, 0), &meta.encode());
        let at = Filed { start: 0, number: 0 };
        let run = EntryRun { kind: FrameKind::Relocated, group, first: 0, term: 1, count: 6, bytes: 600, at };
        index.replay_run(&run, 1, false);
        assert_eq!((index.loc(3), index.take_changes()), (None, BTreeMap::from([(1, 200)])));
    }

    /// Terms that were lost can be filled in one by one, and runs stay merged.
    #[test]
    fn lost_terms_are_filled_in() {
        let mut index = filled(&[1, 1, 1, 4, 4]);
        index.meta.set_terms(1..4, UNKNOWN);
        assert_eq!(index.meta.id_at(2), None);
        assert!(index.meta.fits(LogId::new(3, 2)) && !index.meta.fits(LogId::new(5, 2)));
        for (at, term) in [(1, 1), (3, 4), (2, 1)] {
            index.meta.set_term(at, term);
        }
        assert_eq!(index.meta, filled(&[1, 1, 1, 4, 4]).meta);
    }

    /// After a lost stretch, an entry of a new term makes everything not purged uncertain, because
    /// a truncation may have been lost; one of the same term proves that none was.
    #[test]
    fn suspect_entries() {
        let mut same = filled(&[1, 2, 2]);
        assert_eq!(same.replay_entry(LogId::new(2, 5), loc(9), true), 2);
        assert_eq!(same.damaged(9), vec![LogId::new(2, 3), LogId::new(2, 4)]);
        let mut other = filled(&[1, 2, 2]);
        other.meta.purge(LogId::new(1, 0));
        other.replay_entry(LogId::new(3, 3), loc(9), true);
        other.lose_doubtful();
        assert_eq!(other.damaged(9).len(), 2);
        assert_eq!(other.meta.last(), Some(LogId::new(3, 3)));
    }
}
