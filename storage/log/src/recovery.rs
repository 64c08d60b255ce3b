//! Log recovery at startup: finds the segments, replays their frames, and determines what was lost.
//!
//! ```text
//!   newest good head: which older segments exist, and their first and last frame
//!     older segment   sidecar if it says the same, else scan; missing: all its entries are damaged
//!     newer, last     scan; an honest torn tail is cut off
//!   the last write is written and synced again, unless the durable mark covers it
//!   then: a new segment that restates everything begins. Old ones are never written to again.
//! ```
//! A range of bad or unreadable bytes has one of three outcomes:
//! - *Torn tail*: nothing in it was acknowledged, and the durable mark agrees. It is truncated.
//! - *Damaged entries*: a later checkpoint or the entry numbering shows what belongs there. These entries are
//!   unavailable until they are repaired.
//! - *Amnesia*: the range may have held a vote that no later checkpoint repeats, or the log ends before its durable
//!   mark, or the caller knows that there was more ([`Past`]). Every group, known or unknown, then withholds its vote
//!   until it has caught up with its peers. Lost votes are restored from their second copy (`vote_copy.rs`).
//!
//! Recovery deletes only data that a log frame or an incomplete last write accounts for. If it meets a format of a
//! later release, it refuses to open the log and changes nothing.
//!
//! Not here: detecting damaged entries in a segment whose valid index file makes a scan unnecessary. Reads detect
//! that damage.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use fleetline_env::OpenMode;
use fleetline_env::descriptors::is_lacking;
use fleetline_types::{mutant, situation};

use crate::bad_blocks::read_around;
use crate::entry_locations::{Filed, Loc};
use crate::error::io_error;
use crate::frame::{Frame, FrameKind, HEADER_BYTES, Place, SegmentHead, SegmentSpan};
use crate::group_commit::Start;
use crate::group_state::{Cell, CellState};
use crate::index::GroupMeta;
use crate::replay::Replay;
use crate::segment::{Found, Segment, parse_name, read_file, segment_path, sidecar_path, write_file};
use crate::segment_index::{EntryRun, Record, Sidecar, SidecarBuilder, decode_first, read_block};
use crate::segment_scan::{Gap, Scan, scan};
use crate::shared::{Core, note};
use crate::vote_copy::Votes;
use crate::{DamagedRange, LogError, MarkPolicy, OnlyCopies, Past, RecoveryReport};

/// Recovers the log; fills the groups and segments of `core`.
pub(crate) fn recover(
    core: &Core,
    mark: Option<u64>,
    votes: Votes,
    only_copies: &OnlyCopies,
) -> Result<(Start, RecoveryReport), LogError> {
    let mut recovery = Recovery::new(core, mark, only_copies)?;
    recovery.load_tail()?;
    recovery.replay_older()?;
    recovery.replay_tail();
    if recovery.has_lost_end() {
        recovery.may_give_up(recovery.unreadable.last().copied())?;
    }
    recovery.remove_explained();
    Ok(recovery.finish(votes))
}

struct Recovery<'a> {
    core: &'a Core,
    only_copies: &'a OnlyCopies,
    report: RecoveryReport,
    /// All segment files.
    files: BTreeMap<u32, Arc<Segment>>,
    sidecars: BTreeSet<u32>,
    /// Older segments that exist by the newest good head.
    older: Vec<SegmentSpan>,
    /// From the newest good head on: files to be read in full.
    tail_ids: Vec<u32>,
    tail: Vec<(u32, Scan)>,
    replay: Replay,
    live: BTreeMap<u32, SegmentSpan>,
    /// Files that the log itself says are superfluous.
    superfluous: Vec<u32>,
    highest_seq: u64,
    /// The caller knows that the log once had more data.
    emptied: bool,
    /// The segments that have unreadable blocks.
    unreadable: BTreeSet<u32>,
}

impl<'a> Recovery<'a> {
    fn new(core: &'a Core, mark: Option<u64>, only_copies: &'a OnlyCopies) -> Result<Recovery<'a>, LogError> {
        let mut files = BTreeMap::new();
        let mut sidecars = BTreeSet::new();
        for name in core.disk.list(core.dir()).map_err(io_error)? {
            if let Some(id) = parse_name(&name, ".seg") {
                let bytes = core.files.get(id).and_then(|file| file.len()).map_err(failed(core, id))?;
                files.insert(id, Segment::new(id, bytes));
            } else if let Some(id) = parse_name(&name, ".idx") {
                sidecars.insert(id);
            }
        }
        let mut newest = None;
        for segment in files.values().rev() {
            newest = read_head(core, segment)?.map(|head| (segment.id, head));
            if newest.is_some() {
                break;
            }
        }
        let first_tail = newest.as_ref().map_or(0, |(id, _)| *id);
        let older = newest.map(|(_, head)| head.live).unwrap_or_default();
        let tail_ids = files.range(first_tail..).map(|(id, _)| *id).collect();
        let listed: BTreeSet<u32> = older.iter().map(|span| span.id).collect();
        let superfluous =
            files.range(..first_tail).map(|(id, _)| *id).filter(|id| !listed.contains(id)).collect();
        let report = RecoveryReport { mark, ..RecoveryReport::default() };
        let marked = mark.is_some() || core.options.mark == MarkPolicy::Off;
        let emptied = match core.options.past {
            Past::Unknown => false,
            Past::Begun => (files.is_empty() || !marked) && !mutant("an emptied folder counts as never used"),
            Past::Forgotten => !mutant("an old copy of a folder is trusted"),
        };
        Ok(Recovery {
            core,
            only_copies,
            report,
            files,
            sidecars,
            older,
            tail_ids,
            tail: Vec::new(),
            replay: Replay::default(),
            live: BTreeMap::new(),
            superfluous,
            highest_seq: 0,
            emptied,
            unreadable: BTreeSet::new(),
        })
    }

    /// Reads the newest segments, and cuts off an unfinished last write.
    fn load_tail(&mut self) -> Result<(), LogError> {
        let mut last_seq = self.older.last().map_or(0, |span| span.last_seq);
        let last_id = self.tail_ids.last().copied();
        for id in self.tail_ids.clone() {
            let segment = self.files[&id].clone();
            let (mut scan, bytes) = self.scan(&segment)?;
            if let Some(from) = scan.room_from {
                self.shorten(&segment, from)?;
            }
            if Some(id) == last_id
                && let Some(gap) = scan.torn()
            {
                let before = gap.before.checked_sub(1).map_or(last_seq, |at| scan.frames[at].frame.seq);
                if self.report.mark.is_none_or(|mark| before >= mark) {
                    self.cut(&segment, &mut scan, gap)?;
                }
            }
            if scan.frames.is_empty() && Some(id) == last_id {
                // Its first write never finished, or (the mark says) was lost: then it is kept aside.
                situation("a start finds a segment that holds nothing");
                let keep = !scan.gaps.is_empty();
                self.may_give_up(self.unreadable.get(&id).copied().filter(|_| keep))?;
                self.put_away(id, keep)?;
                continue;
            }
            if Some(id) == last_id {
                self.persist_last_write(id, &scan.frames, &bytes).map_err(failed(self.core, id))?;
            }
            last_seq = scan.frames.last().map_or(last_seq, |found| found.frame.seq);
            self.replay.collect_drops(&scan.frames);
            self.tail.push((id, scan));
        }
        Ok(())
    }

    /// Makes the last write durable before anything builds on it. The previous process may have been killed before its sync,
    /// or the sync may have failed. The frames are readable from the page cache in both cases. After a failed sync Linux
    /// marks their pages clean, so another sync alone would write nothing. All earlier writes were synced (`group_commit.rs`).
    fn persist_last_write(&self, id: u32, frames: &[Found], bytes: &[u8]) -> io::Result<()> {
        let Some(last) = frames.last().map(|found| found.frame) else { return Ok(()) };
        let is_marked = self.report.mark.is_some_and(|mark| mark >= last.seq);
        if is_marked || mutant("a start trusts frames that only the page cache has") {
            return Ok(());
        }
        situation("a start writes the last write again");
        let file = self.core.files.get(id)?;
        let written = &frames[frames.partition_point(|found| found.frame.seq < last.round_start())..];
        let end = |found: &Found| u64::from(found.pos) + found.frame.bytes();
        for run in written.chunk_by(|before, after| end(before) == u64::from(after.pos)) {
            let (from, to) = (run[0].pos as usize, end(&run[run.len() - 1]) as usize);
            file.write_at(from as u64, &[IoSlice::new(&bytes[from..to])])?;
        }
        file.sync_data()?;
        // The segment may be so new that its name is not durable either.
        self.core.files.with_room(|| self.core.disk.sync_dir(self.core.dir()))
    }

    /// The frames and the bytes of a segment.
    fn scan(&mut self, segment: &Segment) -> Result<(Scan, Bytes), LogError> {
        self.report.scanned += 1;
        let file = self.core.files.get(segment.id);
        let content = file.and_then(|file| read_around(&*file)).map_err(failed(self.core, segment.id))?;
        if !content.is_complete {
            let path = segment_path(self.core.dir(), segment.id);
            tracing::error!(path = %path.display(), "some blocks of a log segment are unreadable; replace the disk soon");
            self.unreadable.insert(segment.id);
            self.core.failed_reads.note_scan(segment.id, self.core.clock.monotonic());
        }
        let bytes = Bytes::from(content.bytes);
        let scan = scan(segment.id, &bytes);
        if let Some(kind) = scan.unknown_kind {
            return Err(later(segment.id, &format!("a frame of kind {kind}")));
        }
        let is_known = |found: &Found| match found.frame.kind {
            FrameKind::SegmentHeader => SegmentHead::decode(&found.payload).is_some(),
            FrameKind::GroupState => GroupMeta::decode(&found.payload).is_some(),
            _ => true,
        };
        if scan.frames.iter().all(is_known) {
            Ok((scan, bytes))
        } else {
            Err(later(segment.id, "the form of its checkpoint"))
        }
    }

    fn cut(&mut self, segment: &Segment, scan: &mut Scan, gap: Gap) -> Result<(), LogError> {
        situation("a torn last write is cut off");
        self.report.torn_bytes += segment.bytes.load(Ordering::Relaxed) - gap.from;
        self.shorten(segment, gap.from)?;
        scan.frames.truncate(gap.before);
        scan.gaps.clear();
        Ok(())
    }

    fn shorten(&self, segment: &Segment, len: u64) -> Result<(), LogError> {
        let file = self.core.files.get(segment.id).map_err(failed(self.core, segment.id))?;
        match file.set_len(len) {
            // A file can't be cut inside an unreadable block. The next segment's head says where this segment ends.
            Err(_) if self.unreadable.contains(&segment.id) => {}
            cut => cut.and_then(|()| file.sync_data()).map_err(failed(self.core, segment.id))?,
        }
        segment.bytes.store(len, Ordering::Relaxed);
        Ok(())
    }

    /// Takes a file without a single good frame out of the log.
    fn put_away(&mut self, id: u32, keep: bool) -> Result<(), LogError> {
        let path = segment_path(self.core.dir(), id);
        let done = if keep {
            let bytes = self.files[&id].bytes.load(Ordering::Relaxed);
            self.damage(id, 0, bytes);
            self.core.disk.rename(&path, &path.with_extension("lost"))
        } else {
            self.core.disk.remove(&path)
        };
        done.map_err(failed(self.core, id))?;
        self.core.files.forget(id);
        self.files.remove(&id);
        Ok(())
    }

    /// Replays the segments that the newest head lists.
    fn replay_older(&mut self) -> Result<(), LogError> {
        for span in self.older.clone() {
            if self.replay.dropped.contains(&u64::from(span.id)) {
                situation("a start removes a segment whose end was announced");
                self.superfluous.push(span.id);
                continue;
            }
            self.live.insert(span.id, span);
            self.highest_seq = self.highest_seq.max(span.last_seq);
            let segment = self.files.get(&span.id).cloned();
            if let Some(sidecar) = self.sidecar(span) {
                let len = segment.as_ref().map_or(0, |s| s.bytes.load(Ordering::Relaxed));
                if len < sidecar.bytes {
                    situation("a start finds a sealed segment shorter than its index");
                    self.report.damaged_ranges.push(DamagedRange { segment: span.id, from: len, to: len });
                }
                self.replay_sidecar(&sidecar, len);
            } else if let Some(segment) = &segment {
                situation("a start reads a sealed segment, for want of its index");
                let (mut scan, _) = self.scan(segment)?;
                scan.frames.retain(|found| found.frame.seq <= span.last_seq);
                self.replay_scan(segment, &scan, Some(span));
            } else {
                situation("a start finds neither a segment nor its index");
                self.damage(span.id, 0, 0);
            }
            match segment {
                Some(segment) => self.core.segments.add(segment),
                None => self.core.chore(|chores| chores.lost.push(span.id)),
            }
            self.report.segments += 1;
        }
        Ok(())
    }

    /// The sidecar of a segment if it speaks of just the frames that were sealed.
    fn sidecar(&self, span: SegmentSpan) -> Option<Sidecar> {
        if !self.sidecars.contains(&span.id) {
            return None;
        }
        let file = self.core.disk.open(&sidecar_path(self.core.dir(), span.id), OpenMode::Read).ok()?;
        if let Some(sidecar) = Sidecar::read(span.id, &*file).ok()? {
            return Some(sidecar).filter(|sidecar| sidecar.span == span);
        }
        let (frames, bytes) = decode_first(span, &read_file(&*file).ok()?.into())?;
        drop(file);
        self.write_sidecar(span.id, &frames, bytes)
    }

    /// Writes a sidecar at once, so that the places of these entries needn't be in memory.
    fn write_sidecar(&self, id: u32, frames: &[Found], bytes: u64) -> Option<Sidecar> {
        let sidecar = SidecarBuilder::of(frames).finish(id, bytes);
        write_file(&*self.core.disk, &sidecar_path(self.core.dir(), id), &sidecar).ok()?;
        Sidecar::decode(id, &sidecar.into())
    }

    /// Replays a segment by its sidecar; entries beyond `len`, where the file ends, are damaged.
    fn replay_sidecar(&mut self, sidecar: &Sidecar, len: u64) {
        for record in &sidecar.records {
            match record {
                Record::Note(frame, payload) => self.replay.apply(frame, payload, Loc::MISSING),
                Record::Entries(run) if len >= sidecar.bytes => self.replay.apply_run(run, sidecar.span.id),
                Record::Entries(run) => self.replay_one_by_one(run, sidecar.span.id, len),
            }
        }
        self.count_frames(sidecar.span.last_seq, sidecar.span.last_seq + 1 - sidecar.span.first_seq);
    }

    fn replay_one_by_one(&mut self, run: &EntryRun, segment: u32, len: u64) {
        let path = sidecar_path(self.core.dir(), segment);
        let file = self.core.disk.open(&path, OpenMode::Read).ok();
        let read = |block| read_block(&**file.as_ref()?, segment, block).ok()?;
        let mut known = (0, None);
        for at in 0..run.count {
            let (block, number) = Filed { number: run.at.number + at as u32, ..run.at }.block();
            if known.0 != block {
                known = (block, read(block));
            }
            let spot = known.1.as_ref().and_then(|spots| spots.get(number));
            let loc = spot.map(|spot| Loc { segment, pos: spot.pos, len: spot.len });
            let there = loc.filter(|loc| u64::from(loc.pos) + loc.frame_bytes() <= len);
            let frame = note(run.kind, run.group, run.first + at, run.term);
            self.replay.apply(&frame, &Bytes::new(), there.unwrap_or(Loc::MISSING));
        }
    }

    fn count_frames(&mut self, last_seq: u64, count: u64) {
        self.highest_seq = self.highest_seq.max(last_seq);
        self.report.recovered_seq = self.report.recovered_seq.max(last_seq);
        self.report.frames += count;
    }

    fn replay_tail(&mut self) {
        for (id, scan) in std::mem::take(&mut self.tail) {
            let Some(segment) = self.files.get(&id).cloned() else { continue };
            self.replay_scan(&segment, &scan, None);
            let first = scan.frames.first();
            let last = scan.frames.last();
            let seq = |found: Option<&Found>| found.map_or(0, |found| found.frame.seq);
            self.live.insert(id, SegmentSpan { id, first_seq: seq(first), last_seq: seq(last) });
            self.core.segments.add(segment);
            self.report.segments += 1;
        }
    }

    /// Replays what a scan found, and damage where it was found; `span` is what there should be.
    fn replay_scan(&mut self, segment: &Segment, scan: &Scan, span: Option<SegmentSpan>) {
        let mut at = 0;
        let len = segment.bytes.load(Ordering::Relaxed);
        let whole = scan.gaps.is_empty();
        let last = scan.frames.last().map_or(0, |found| found.frame.seq);
        let end = scan.frames.last().map_or(0, |found| u64::from(found.pos) + found.frame.bytes());
        if span.is_some_and(|span| whole && last == span.last_seq)
            && let Some(sidecar) = self.write_sidecar(segment.id, &scan.frames, end)
        {
            return self.replay_sidecar(&sidecar, len);
        }
        let beyond =
            |gap: &Gap| span.is_some_and(|span| gap.before == scan.frames.len() && last == span.last_seq);
        for gap in scan.gaps.iter().filter(|gap| gap.before <= scan.frames.len() && !beyond(gap)) {
            self.replay_frames(segment.id, &scan.frames[at..gap.before], len);
            at = gap.before;
            self.damage(segment.id, gap.from, gap.to);
        }
        self.replay_frames(segment.id, &scan.frames[at..], len);
        let short = span.is_some_and(|span| last < span.last_seq);
        if short && whole {
            self.damage(segment.id, len, len);
        }
        if whole && !short && !scan.frames.is_empty() {
            let bytes = SidecarBuilder::of(&scan.frames).finish(segment.id, end);
            self.core.chore(|chores| chores.sealed.push((segment.id, bytes)));
        }
    }

    /// Replays good frames; entries beyond `len`, where the file ends, are damaged.
    fn replay_frames(&mut self, segment: u32, frames: &[Found], len: u64) {
        for found in frames {
            let there = u64::from(found.pos) + found.frame.bytes() <= len;
            let loc = Loc { segment, pos: found.pos, len: found.frame.len };
            self.replay.apply(&found.frame, &found.payload, if there { loc } else { Loc::MISSING });
        }
        self.count_frames(frames.last().map_or(0, |found| found.frame.seq), frames.len() as u64);
    }

    fn damage(&mut self, segment: u32, from: u64, to: u64) {
        situation("a start finds a damaged segment");
        tracing::error!(segment, from, to, "log segment is damaged");
        self.report.damaged_ranges.push(DamagedRange { segment, from, to });
        self.replay.damage();
    }

    /// Removes files whose deletion the log has recorded but a crash has prevented.
    fn remove_explained(&mut self) {
        let dir = self.core.dir();
        for id in &self.superfluous {
            self.files.remove(id);
            self.core.files.forget(*id);
            for path in [segment_path(dir, *id), sidecar_path(dir, *id)] {
                if self.core.disk.exists(&path).unwrap_or(false)
                    && let Err(error) = self.core.disk.remove(&path)
                {
                    tracing::warn!(path = %path.display(), %error, "could not remove the file of a deleted segment");
                }
            }
        }
    }

    /// Whether frames after the last checkpoint are missing.
    fn has_lost_end(&self) -> bool {
        let short = self.report.mark.is_some_and(|mark| self.report.recovered_seq < mark);
        (short && !mutant("a log that is shorter than its mark is trusted")) || self.replay.damaged
    }

    /// Fails if the loss may be due to the `unreadable` segment, and the operator has to accept that first.
    fn may_give_up(&self, unreadable: Option<u32>) -> Result<(), LogError> {
        match unreadable.filter(|_| !self.only_copies.may_give_up_unreadable()) {
            Some(id) => Err(LogError::unreadable_end(&segment_path(self.core.dir(), id))),
            None => Ok(()),
        }
    }

    fn finish(mut self, votes: Votes) -> (Start, RecoveryReport) {
        let amnesia_all = self.has_lost_end() || self.emptied;
        self.replay.amnesia_unknown |= amnesia_all;
        if amnesia_all {
            self.replay.restore_votes(&votes);
        }
        let mut metas = BTreeMap::new();
        let mut groups = BTreeMap::new();
        for (id, mut group) in std::mem::take(&mut self.replay.groups) {
            // Only the leader on another node truncates a log.
            if !self.only_copies.contains(id) || mutant("a single node discards the entries before damage") {
                group.index.lose_doubtful();
            } else {
                group.index.trust_doubtful();
            }
            group.index.meta.amnesia |= amnesia_all;
            if group.index.meta.amnesia {
                self.report.amnesia_groups.push(id);
            }
            self.report.damaged_entries += group.index.missing();
            metas.insert(id, group.index.meta.clone());
            groups.insert(id, Arc::new(Cell::new(id, CellState::recovered(group.index))));
        }
        debug_assert!(self.core.cells().is_empty(), "a running log never replaces a group's index");
        *self.core.groups.write() = groups;
        let amnesia_unknown = self.replay.amnesia_unknown;
        self.core.amnesia_unknown.store(amnesia_unknown, Ordering::Release);
        self.report.amnesia_unknown = amnesia_unknown;
        self.report.bytes = self.core.segments.totals().1;
        if amnesia_all {
            situation("a log has forgotten what it may have acknowledged");
            tracing::error!(
                mark = ?self.report.mark, recovered = self.report.recovered_seq,
                "log has lost frames that it may have acknowledged; its replicas don't vote until they are repaired"
            );
        }
        self.core.meters.damaged.increment(self.report.damaged_entries);
        let highest_id = self.live.keys().chain(self.files.keys()).max().copied().unwrap_or(0);
        let start = Start {
            metas,
            live: self.live,
            votes,
            next_seq: self.highest_seq.max(self.report.mark.unwrap_or(0)) + 1,
            segment: highest_id + 1,
            amnesia_all,
            amnesia_unknown,
        };
        (start, self.report)
    }
}

/// The head of a segment if it is good.
fn read_head(core: &Core, segment: &Segment) -> Result<Option<SegmentHead>, LogError> {
    let read = |len: usize| match core.files.read(segment.id, 0, len) {
        Err(error) if is_lacking(&error) => Err(io_error(error)),
        // If the head is damaged, an older head is used.
        read => Ok(read.unwrap_or_default()),
    };
    let header = read(HEADER_BYTES)?;
    let Some(len) = header.get(8..12).and_then(|len| len.try_into().ok()) else { return Ok(None) };
    let len = HEADER_BYTES + u32::from_le_bytes(len) as usize;
    if len as u64 > segment.bytes.load(Ordering::Relaxed) {
        return Ok(None);
    }
    let place = Place { segment: segment.id, pos: 0 };
    let bytes = read(len)?;
    if let Some(kind) = Frame::unknown_kind(place, &bytes) {
        return Err(later(segment.id, &format!("a frame of kind {kind}")));
    }
    match Frame::decode(place, &bytes) {
        Some(frame) if frame.kind == FrameKind::SegmentHeader => {
            let head = SegmentHead::decode(&bytes[HEADER_BYTES..]);
            head.map(Some).ok_or_else(|| later(segment.id, "the form of its head"))
        }
        _ => Ok(None),
    }
}

/// An error that names the segment's file.
fn failed(core: &Core, segment: u32) -> impl FnOnce(io::Error) -> LogError {
    move |error| LogError::Io(format!("{}: {error}", segment_path(core.dir(), segment).display()))
}

fn later(segment: u32, what: &str) -> LogError {
    LogError::LaterRelease { what: format!("{what} in segment {segment}") }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use fleetline_env::Disk;
    use fleetline_env::memory::{ManualClock, MemDisk};
    use fleetline_types::{GroupId, TimestampMs};

    use super::*;
    use crate::{LogOptions, SegLog};

    /// A segment with one frame of these bytes, whole by its checksum.
    fn disk_with(kind: u8, payload: &[u8]) -> MemDisk {
        let disk = MemDisk::new();
        let place = Place { segment: 1, pos: 0 };
        let frame =
            Frame { len: payload.len() as u32, seq: 1, ..note(FrameKind::SegmentHeader, GroupId(0), 1, 0) };
        let mut bytes = Vec::new();
        frame.encode(place, &[], payload, &mut bytes);
        bytes.extend_from_slice(payload);
        bytes[16] = kind;
        let crc = crc32c::crc32c_append(crc32c::crc32c(&[1, 0, 0, 0, 0, 0, 0, 0]), &bytes[8..]);
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
        disk.create_dir_all(Path::new("/log")).unwrap();
        let file = disk.open(&segment_path(Path::new("/log"), 1), OpenMode::CreateNew).unwrap();
        file.write_at(0, &[IoSlice::new(&bytes)]).unwrap();
        disk
    }

    /// Data from a later release is neither treated as damage nor skipped: the log isn't opened or changed.
    #[test]
    fn later_formats_are_refused() {
        let known = SegmentHead::default().encode();
        let mut later_head = known.to_vec();
        later_head[0] = 2;
        for (kind, payload, opens) in [(1, &known[..], true), (1, &later_head, false), (99, &known, false)] {
            let disk = disk_with(kind, payload);
            let before = disk.contents(&segment_path(Path::new("/log"), 1));
            let clock = Arc::new(ManualClock::new(TimestampMs(0)));
            let opened = SegLog::open(Arc::new(disk.clone()), clock, LogOptions::new("/log"));
            match opened {
                // An open log deletes this empty segment at any time.
                Ok(_) => assert!(opens, "kind {kind}"),
                Err(error) => {
                    assert!(!opens && error.to_string().contains("upgrade this node"), "{error}");
                    assert_eq!(disk.contents(&segment_path(Path::new("/log"), 1)), before);
                }
            }
        }
    }
}
