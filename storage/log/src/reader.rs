//! Reading entries: from memory, or by position from the segments.
//!
//! A read is planned under the group's lock, and does its I/O without the lock. Planning pauses when it needs
//! locations from a segment's index file, and resumes once they are loaded. Adjacent frames are read in one call, and
//! entries are slices of that buffer. Every frame is verified. A frame that does not match the index marks its entry
//! as unavailable. If the entry has moved meanwhile, because its segment was compacted, the lookup is repeated
//! instead.
//!
//! Not here: read-ahead, and keeping what was read (readers that come again hit the page cache).

use std::io::ErrorKind;
use std::ops::Range;

use bytes::Bytes;
use fleetline_env::descriptors::is_lacking;
use fleetline_types::{GroupId, LogId, LogIndex, situation};

use crate::entry_locations::{Filed, Loc};
use crate::error::io_error;
use crate::failed_reads::FailedEntry;
use crate::frame::{Frame, HEADER_BYTES, Place};
use crate::group_state::{Cell, CellState};
use crate::sealed_locations::{self, Block};
use crate::shared::Core;
use crate::{LogEntry, LogError, Payload};

/// Most bytes of frames that are read at once.
const RUN_BYTES_MAX: u64 = 8 << 20;
/// An entry to be read from disk. Its id is unknown only if the log is inconsistent.
#[derive(Clone, Copy)]
struct Wanted {
    id: LogId,
    loc: Loc,
}

enum Step {
    Have(LogEntry),
    Disk(Wanted),
}

/// See [`crate::NodeLog::read`].
pub(crate) fn read(
    core: &Core,
    cell: &Cell,
    range: Range<LogIndex>,
    max_bytes: u64,
) -> Result<Vec<LogEntry>, LogError> {
    loop {
        if let Some(entries) = read_planned(core, cell, range.clone(), max_bytes)? {
            debug_assert!(
                entries
                    .iter()
                    .zip(range.start.0..range.end.0)
                    .all(|(entry, index)| entry.id.index.0 == index),
                "a read returns the entries of its range in order and without a hole"
            );
            return Ok(entries);
        }
        situation("an entry moves while it is read");
    }
}

/// Executes one read plan. Returns `None` if its first entry has moved.
fn read_planned(
    core: &Core,
    cell: &Cell,
    range: Range<LogIndex>,
    max_bytes: u64,
) -> Result<Option<Vec<LogEntry>>, LogError> {
    let plan = plan(core, cell, range, max_bytes)?;
    let mut entries = Vec::with_capacity(plan.len());
    let mut steps = plan.into_iter().peekable();
    while let Some(step) = steps.next() {
        let first = match step {
            Step::Have(entry) => {
                entries.push(entry);
                continue;
            }
            Step::Disk(wanted) => wanted,
        };
        let mut run = vec![first];
        let mut bytes = first.loc.frame_bytes();
        while let Some(Step::Disk(next)) = steps.peek() {
            let last = &run[run.len() - 1].loc;
            let adjacent = next.loc.segment == last.segment && u64::from(next.loc.pos) == end_of(*last);
            bytes += next.loc.frame_bytes();
            if !adjacent || bytes > RUN_BYTES_MAX {
                break;
            }
            if let Some(Step::Disk(next)) = steps.next() {
                run.push(next);
            }
        }
        if let Some(bad) = read_run(core, cell.id, &run, &mut entries)? {
            let is_there = damaged(core, cell, &bad);
            match (entries.is_empty(), is_there) {
                (true, true) => {
                    return Err(LogError::EntryUnavailable { group: cell.id, index: bad.id.index });
                }
                (true, false) => return Ok(None),
                (false, _) => break,
            }
        }
    }
    Ok(Some(entries))
}

fn end_of(loc: Loc) -> u64 {
    u64::from(loc.pos) + loc.frame_bytes()
}

fn plan(core: &Core, cell: &Cell, range: Range<LogIndex>, max_bytes: u64) -> Result<Vec<Step>, LogError> {
    let mut plan = Plan { steps: Vec::new(), bytes: 0, epoch: 0 };
    let mut block = None;
    while let Some((segment, at)) = plan.go_on(cell, &range, max_bytes, block.as_deref())? {
        block = sealed_locations::fetch(core, cell, segment, at)?;
    }
    Ok(plan.steps)
}

/// The first entries of a range.
struct Plan {
    steps: Vec<Step>,
    bytes: u64,
    /// The group's epoch. Planning restarts if entries have been removed since.
    epoch: u64,
}

impl Plan {
    /// Adds entries until they are enough, or a place is wanted that `block` doesn't have.
    fn go_on(
        &mut self,
        cell: &Cell,
        range: &Range<LogIndex>,
        max_bytes: u64,
        block: Option<&Block>,
    ) -> Result<Option<(u32, Filed)>, LogError> {
        let state = cell.state.lock();
        let meta = &state.index.meta;
        if range.start.0 < meta.first && range.start < range.end {
            return Err(LogError::Gone { group: cell.id, index: range.start, first: LogIndex(meta.first) });
        }
        if self.epoch != state.epoch {
            *self = Plan { steps: Vec::new(), bytes: 0, epoch: state.epoch };
        }
        for index in range.start.0 + self.steps.len() as u64..range.end.0.min(meta.next) {
            let (step, len) = match step(&state, index, block) {
                Look::Found(step, len) => (step, len),
                Look::Filed(segment, at) => return Ok(Some((segment, at))),
                Look::Damaged if self.steps.is_empty() => {
                    return Err(LogError::EntryUnavailable { group: cell.id, index: LogIndex(index) });
                }
                Look::Damaged => break,
            };
            self.bytes += len;
            if !self.steps.is_empty() && self.bytes > max_bytes {
                break;
            }
            self.steps.push(step);
        }
        Ok(None)
    }
}

/// The result of looking up an entry's bytes.
enum Look {
    /// And how many its payload has.
    Found(Step, u64),
    /// The index of that segment has the place.
    Filed(u32, Filed),
    Damaged,
}

fn step(state: &CellState, index: u64, block: Option<&Block>) -> Look {
    let Some(mut loc) = state.index.loc(index) else { return Look::Damaged };
    if loc != Loc::MISSING
        && let Some(entry) = state.cached(index)
    {
        return Look::Found(Step::Have(entry.clone()), entry.payload.len() as u64);
    }
    if loc.is_filed()
        && let Some(at) = state.index.filed(index)
    {
        match block.and_then(|block| block.loc(loc.segment, at)) {
            Some(known) => loc = known,
            None => return Look::Filed(loc.segment, at),
        }
    }
    match state.index.meta.id_at(index) {
        Some(id) if loc.on_disk() => Look::Found(Step::Disk(Wanted { id, loc }), u64::from(loc.len)),
        _ => Look::Damaged,
    }
}

/// Reads adjacent frames. Returns the first bad frame, if any.
///
/// # Errors
/// When the process has too many files open: that says nothing of the entries.
fn read_run(
    core: &Core,
    group: GroupId,
    run: &[Wanted],
    entries: &mut Vec<LogEntry>,
) -> Result<Option<Wanted>, LogError> {
    let Some(first) = run.first() else { return Ok(None) };
    let bytes: u64 = run.iter().map(|wanted| wanted.loc.frame_bytes()).sum();
    let buf = match core.files.read(first.loc.segment, u64::from(first.loc.pos), bytes as usize) {
        Ok(buf) => Bytes::from(buf),
        Err(error) if is_lacking(&error) => return Err(io_error(error)),
        // A block that can't be read spoils its own entries only; so try them one by one.
        Err(_) if run.len() > 1 => {
            for wanted in run {
                if let Some(bad) = read_run(core, group, std::slice::from_ref(wanted), entries)? {
                    return Ok(Some(bad));
                }
            }
            return Ok(None);
        }
        Err(error) => {
            if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) {
                core.failed_reads.note_segment(first.loc.segment, core.clock.monotonic());
                core.failed_reads.note_entry(group, first.id, first.loc);
            }
            return Ok(Some(*first));
        }
    };
    let mut at = 0;
    for wanted in run {
        let end = at + wanted.loc.frame_bytes() as usize;
        match decode(wanted, &buf.slice(at..end)) {
            Some(entry) => entries.push(entry),
            None => return Ok(Some(*wanted)),
        }
        at = end;
    }
    Ok(None)
}

/// See [`crate::NodeLog::confirm_damage`].
pub(crate) fn confirm_damage(core: &Core, cell: &Cell, index: LogIndex) -> bool {
    let is_missing = || cell.state.lock().index.loc(index.0).is_none_or(|loc| loc == Loc::MISSING);
    if !is_missing() {
        return false;
    }
    let Some(FailedEntry { id, loc, is_confirmed }) = core.failed_reads.find(cell.id, index) else {
        return core.failed_reads.repeat_scans(core) && is_missing();
    };
    let wanted = Wanted { id, loc };
    let read = || core.files.read(loc.segment, u64::from(loc.pos), loc.frame_bytes() as usize);
    let found = match read() {
        Err(error) if is_lacking(&error) => return false,
        Err(_) if is_confirmed => {
            core.failed_reads.note_segment(loc.segment, core.clock.monotonic());
            return true;
        }
        Err(_) if core.failed_reads.is_next_read_final(core, loc.segment) => read(),
        Err(_) => return false,
        found => found,
    };
    match found {
        Ok(bytes) => {
            core.failed_reads.forget(cell.id, index);
            if decode(&wanted, &bytes.into()).is_none() {
                return true;
            }
            core.failed_reads.note_success(loc.segment, core.clock.monotonic());
            let mut state = cell.state.lock();
            if state.index.loc(index.0) == Some(Loc::MISSING) {
                state.index.set_loc(id, loc);
            }
            false
        }
        Err(error) if is_lacking(&error) => false,
        Err(_) => {
            core.failed_reads.confirm(cell.id, index);
            true
        }
    }
}

fn decode(wanted: &Wanted, bytes: &Bytes) -> Option<LogEntry> {
    let place = Place { segment: wanted.loc.segment, pos: wanted.loc.pos };
    let frame = Frame::decode(place, bytes)?;
    if !frame.kind.is_entry() || frame.id() != wanted.id || frame.len != wanted.loc.len {
        return None;
    }
    let body_at = HEADER_BYTES + usize::from(frame.head_len);
    let payload = Payload { head: bytes.slice(HEADER_BYTES..body_at), body: bytes.slice(body_at..) };
    Some(LogEntry { id: wanted.id, kind: frame.entry_kind, payload })
}

/// Marks an entry as damaged if it is still at that location. Returns whether it did.
fn damaged(core: &Core, cell: &Cell, bad: &Wanted) -> bool {
    let newly = cell.state.lock().index.set_missing(bad.id.index.0, bad.loc);
    if newly {
        situation("a reader finds a damaged entry");
        core.meters.damaged.increment(1);
        tracing::error!(
            group = %cell.id, index = %bad.id.index, segment = bad.loc.segment, position = bad.loc.pos,
            "entry is damaged on this disk"
        );
    }
    newly
}
