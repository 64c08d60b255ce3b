//! The log writer. Each round takes all queued requests, writes once, syncs once, and completes them (group commit).
//!
//! What queues up during a sync is the next batch. [`Writer::round`] is all the logic; a thread calls it in a loop, or `pump` does
//! on the caller's thread. With a [sync interval](crate::LogOptions::sync_interval), the thread pauses after each small round.
//!
//! Invariants:
//! 1. A round is written only when everything before it is synced. Recovery tells a torn tail from
//!    damage by that (`frame.rs`).
//! 2. A segment's checkpoint reflects the frames written so far, not requests that are still queued. The writer
//!    therefore keeps its own copy of the logical state.
//! 3. After the first failure, every queued or new request completes with `Poisoned`. Running out of file descriptors
//!    is not such a failure: the segment grows beyond its size until the next segment can be opened.
//! 4. The groups know the places of a segment's entries before the segment is sealed. The keeper deletes a sealed
//!    segment that no place points into.
//!
//! Not here: what a request does to a group when it is asked for (`seg_log.rs`).

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use fleetline_env::descriptors::is_lacking;
use fleetline_env::{DiskFile, Monotonic, OpenMode};
use fleetline_types::{GroupId, mutant, situation};

use crate::durable_mark;
use crate::entry_locations::Loc;
use crate::frame::{Frame, FrameKind, HEADER_BYTES, Place, SegmentHead, SegmentSpan};
use crate::group_state::Cell;
use crate::index::GroupMeta;
use crate::segment::{SEGMENT_BYTES_MAX, Segment, segment_path};
use crate::segment_index::SidecarBuilder;
use crate::shared::{Core, Request, Work, note};
use crate::vote_copy::Votes;
use crate::{LogEntry, LogError, Purpose, VoteRecord};

/// Payloads up to this length are copied behind their header: cheaper than a slice of their own.
const COPY_BYTES_MAX: usize = 512;
/// The maximum bytes that are preallocated with zeroes at a time. Without preallocation each sync must also persist
/// the file's new length, which takes longer than a small round itself. Less is preallocated when large rounds occur,
/// because they overwrite it anyway.
const ROOM_BYTES: u64 = 512 << 10;
/// Rounds that are larger than this pay for their own length.
const SMALL_BYTES: u64 = 64 << 10;
static ZEROES: [u8; 16 << 10] = [0; 16 << 10];
/// A segment's minimum size, as a multiple of its checkpoint. In a smaller segment, compacted entries would be such a
/// small share that they would be compacted again without end.
const CHECKPOINTS_PER_SEGMENT_MIN: u64 = 4;

/// After this time a regular checkpoint is written even if it is larger than the frames since the previous checkpoint.
const CHECKPOINT_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// Regular checkpoints take at most one part in so many of the writer's time, because their syncs delay all appends.
const CHECKPOINT_TIME_SHARE: u32 = 10;

/// The writer of one log.
#[derive(Debug)]
pub(crate) struct Writer {
    core: Arc<Core>,
    active: Active,
    /// Logical state of every group as of the last written frame.
    metas: BTreeMap<GroupId, GroupMeta>,
    /// Sealed segments that aren't deleted.
    live: BTreeMap<u32, SegmentSpan>,
    /// The votes' second copy.
    votes: Votes,
    next_seq: u64,
    amnesia_unknown: bool,
    /// When the last checkpoint began, and how long it took.
    last_checkpoint: Option<(Monotonic, Duration)>,
    /// When the last round began, if it wrote only a few bytes.
    small_round_at: Option<Monotonic>,
    /// Headers and small payloads of a round.
    scratch: Vec<u8>,
    /// Cached entries in the order in which they became durable: group and last index.
    evictable: VecDeque<(Arc<Cell>, u64)>,
}

#[derive(Debug)]
struct Active {
    segment: Arc<Segment>,
    file: Arc<dyn DiskFile>,
    pos: u64,
    /// How long the file is; behind `pos` it has zeroes.
    len: u64,
    /// Bytes of small rounds since room was made.
    small: u64,
    /// Bytes of the checkpoint at its beginning.
    head_bytes: u64,
    /// Where its last checkpoint ends.
    checkpoint_end: u64,
    /// When the last checkpoint after its beginning was written.
    checkpointed: Option<Monotonic>,
    sidecar: SidecarBuilder,
    /// The next one should have begun already.
    overdue: bool,
}

/// The file of a segment that is about to begin.
struct Opened {
    file: Arc<dyn DiskFile>,
    /// Keeps a descriptor until the folder is synced: once the file has a name, there is no way back.
    spare: Arc<dyn DiskFile>,
}

impl Opened {
    fn new(core: &Core, id: u32) -> io::Result<Opened> {
        core.files.with_room(|| {
            let spare = core.disk.open(&core.dir().join(durable_mark::FILE_NAME), OpenMode::Read)?;
            let file = core.disk.open(&segment_path(core.dir(), id), OpenMode::CreateNew)?;
            Ok(Opened { file, spare })
        })
    }
}

/// The mean of about the last hundred values, with one more; 0: there was none.
fn recent_mean(before: u64, value: u64) -> u64 {
    if before == 0 { value } else { before - before / 128 + value / 128 }
}

/// The writer's initial state.
pub(crate) struct Start {
    pub(crate) metas: BTreeMap<GroupId, GroupMeta>,
    pub(crate) live: BTreeMap<u32, SegmentSpan>,
    pub(crate) votes: Votes,
    pub(crate) next_seq: u64,
    pub(crate) segment: u32,
    pub(crate) amnesia_all: bool,
    pub(crate) amnesia_unknown: bool,
}

/// A frame that is being laid out. Its header and small payloads are in the scratch buffer.
struct Part<'a> {
    scratch_end: usize,
    slices: [&'a [u8]; 2],
}

impl Writer {
    /// Begins a new segment, restating everything. Durable when this returns.
    pub(crate) fn start(core: Arc<Core>, start: Start) -> io::Result<Writer> {
        let Start { metas, live, mut votes, mut next_seq, segment, amnesia_all, amnesia_unknown } = start;
        let head = SegmentHead {
            groups: metas.len() as u32,
            amnesia_all,
            amnesia_unknown,
            live: live.values().copied().collect(),
        };
        for (group, meta) in &metas {
            // These votes precede the segment whose checkpoint repeats them.
            meta.vote.iter().for_each(|vote| votes.set(*group, next_seq - 1, vote));
        }
        let opened = Opened::new(&core, segment)?;
        let active = Active::create(&core, segment, opened, &mut next_seq, &head, &metas)?;
        votes.write()?;
        let scratch = Vec::new();
        let evictable = VecDeque::new();
        let writer = Writer {
            core,
            active,
            metas,
            live,
            votes,
            next_seq,
            amnesia_unknown,
            last_checkpoint: None,
            small_round_at: None,
            scratch,
            evictable,
        };
        writer.core.mark.set(writer.next_seq - 1, writer.core.clock.monotonic());
        Ok(writer)
    }

    /// Does one round; waits for work first when `wait`. Returns how many requests it completed,
    /// zero when there were none (or, when waiting, when the queue is closed and empty).
    pub(crate) fn round(&mut self, wait: bool) -> usize {
        let requests = self.core.queue.take(self.core.options.round_bytes_max, wait);
        let count = requests.len();
        if count == 0 {
            return 0;
        }
        let begun = self.core.clock.monotonic();
        self.small_round_at = None;
        self.core.round_edges.fetch_add(1, Ordering::Relaxed);
        let result = self.core.poisoned().and_then(|()| {
            let written = self.write(&requests).and_then(|locs| {
                // The checkpoint may seal the segment, so it comes second.
                self.publish(&requests, &locs);
                self.checkpoint(&requests)
            });
            written.map_err(|error| self.core.poison("write or sync of the log", &error))
        });
        self.core.round_edges.fetch_add(1, Ordering::Relaxed);
        match result {
            Ok(()) => {
                requests.into_iter().for_each(|request| request.complete(Ok(())));
                self.evict();
            }
            Err(error) => requests.into_iter().for_each(|request| request.complete(Err(error.clone()))),
        }
        let (_, bytes) = self.core.queue.waiting();
        self.core.meters.queue_bytes.set(bytes as f64);
        self.core.meters.writer_busy.add(self.core.clock.monotonic().since(begun));
        count
    }

    /// How long the next round must wait. A large round shows that the writes fill their blocks without waiting.
    fn pause(&self) -> Duration {
        let rest = |at| self.core.options.sync_interval.saturating_sub(self.core.clock.monotonic().since(at));
        self.small_round_at.map_or(Duration::ZERO, rest)
    }

    /// Writes and syncs all frames of `requests`; gives their places in order.
    fn write(&mut self, requests: &[Request]) -> io::Result<Vec<Loc>> {
        let bytes: u64 = requests.iter().map(|request| request.work.bytes()).sum();
        if bytes == 0 {
            return Ok(Vec::new());
        }
        // Otherwise recovery could take a hole before acknowledged frames for a torn tail, and cut them off.
        assert_eq!(
            self.active.segment.bytes.load(Ordering::Relaxed),
            self.active.pos,
            "a round is written only when everything before it is synced"
        );
        let limit = self.core.options.segment_bytes.max(CHECKPOINTS_PER_SEGMENT_MIN * self.active.head_bytes);
        if self.active.pos + bytes > limit && self.active.pos > self.active.head_bytes {
            self.rotate(bytes)?;
        }
        let mut scratch = std::mem::take(&mut self.scratch);
        scratch.clear();
        let mut parts = Vec::new();
        let mut locs = Vec::new();
        let start = self.active.pos;
        let round_first = self.next_seq;
        for request in requests {
            let group = request.cell.as_ref().map_or(GroupId::CONTROL, |cell| cell.id);
            match &request.work {
                Work::Entries(kind, entries) => {
                    for entry in entries {
                        let frame = entry_frame(*kind, group, entry);
                        let payload = [&entry.payload.head[..], &entry.payload.body[..]];
                        locs.push(self.lay_out(frame, payload, round_first, &mut scratch, &mut parts));
                    }
                }
                Work::Note(frame, payload) => {
                    let frame = Frame { len: payload.len() as u32, ..*frame };
                    locs.push(self.lay_out(
                        frame,
                        [&[], &payload[..]],
                        round_first,
                        &mut scratch,
                        &mut parts,
                    ));
                    if frame.kind == FrameKind::Vote {
                        self.votes.set(group, self.next_seq - 1, &VoteRecord(payload.clone()));
                    }
                    self.note_written(&frame, payload);
                }
                Work::Checkpoint { .. } => {}
            }
        }
        let mut slices = gather(&scratch, &parts);
        debug_assert_eq!(
            slices.iter().map(|slice| slice.len() as u64).sum::<u64>(),
            self.active.pos - start,
            "a round writes exactly the bytes of its frames"
        );
        self.active.make_room(&self.core, start, limit, &mut slices);
        let file = &self.active.file;
        let begun = self.core.clock.monotonic();
        file.write_at(start, &slices)?;
        if !mutant("the log is written and not synced") {
            file.sync_data()?;
        }
        self.votes.write()?;
        drop(slices);
        drop(parts);
        self.scratch = scratch;
        self.small_round_at = (bytes <= SMALL_BYTES).then_some(begun);
        self.synced(locs.len() as u64, self.active.pos - start, begun);
        Ok(locs)
    }

    /// Writes a checkpoint as a round of its own, if one of `requests` asks for it.
    fn checkpoint(&mut self, requests: &[Request]) -> io::Result<()> {
        let asked = requests.iter().filter_map(|request| match request.work {
            Work::Checkpoint { forced } => Some(forced),
            _ => None,
        });
        let Some(forced) = asked.max() else { return Ok(()) };
        let now = self.core.clock.monotonic();
        let written = self.active.pos - self.active.checkpoint_end;
        let is_affordable =
            self.last_checkpoint.is_none_or(|(begun, took)| now.since(begun) >= took * CHECKPOINT_TIME_SHARE);
        let is_due = written >= self.active.head_bytes && is_affordable
            || self.active.checkpointed.is_none_or(|last| now.since(last) >= CHECKPOINT_INTERVAL_MAX);
        // A nearly full disk keeps its remaining space for required writes.
        let needed = Purpose::Readers.part_of(self.core.options.reserve_bytes) + self.active.head_bytes;
        if written == 0 || !(forced || is_due) || !self.core.room().is_ok_and(|free| free > needed) {
            return Ok(());
        }
        // Only the head at the beginning of a segment lists the older segments.
        let groups = self.metas.len() as u32;
        let head = SegmentHead { groups, amnesia_unknown: self.amnesia_unknown, ..SegmentHead::default() };
        let notes = checkpoint_frames(self.active.segment.id, &head, &self.metas);
        let notes: Vec<Request> = notes
            .map(|(frame, payload)| Request {
                cell: None,
                work: Work::Note(frame, payload),
                epoch: 0,
                done: None,
            })
            .collect();
        self.write(&notes)?;
        self.active.checkpoint_end = self.active.pos;
        self.active.checkpointed = Some(now);
        self.last_checkpoint = Some((now, self.core.clock.monotonic().since(now)));
        Ok(())
    }

    /// Gives a frame its number and place, and lays out its bytes.
    fn lay_out<'a>(
        &mut self,
        mut frame: Frame,
        payload: [&'a [u8]; 2],
        round_first: u64,
        scratch: &mut Vec<u8>,
        parts: &mut Vec<Part<'a>>,
    ) -> Loc {
        frame.seq = self.next_seq;
        frame.place = u32::try_from(self.next_seq - round_first).unwrap_or(u32::MAX);
        self.next_seq += 1;
        let place = Place { segment: self.active.segment.id, pos: self.active.pos as u32 };
        frame.encode(place, payload[0], payload[1], scratch);
        let mut slices = payload;
        if frame.len as usize <= COPY_BYTES_MAX {
            scratch.extend_from_slice(payload[0]);
            scratch.extend_from_slice(payload[1]);
            slices = [&[], &[]];
        }
        parts.push(Part { scratch_end: scratch.len(), slices });
        self.active.sidecar.add(&frame, place.pos, payload[1]);
        self.active.pos += frame.bytes();
        if frame.kind == FrameKind::Entry {
            self.meta_of(frame.group).append(frame.id());
        } else if matches!(frame.kind, FrameKind::Repair | FrameKind::InstallEntry) {
            // This does not apply to a compacted entry, because another entry may have replaced it before the copy
            // was queued.
            self.meta_of(frame.group).set_term(frame.index, frame.term);
        }
        Loc { segment: place.segment, pos: place.pos, len: frame.len }
    }

    fn note_written(&mut self, frame: &Frame, payload: &Bytes) {
        match frame.kind {
            FrameKind::SegmentDrop => {
                assert_ne!(
                    frame.index,
                    u64::from(self.active.segment.id),
                    "the active segment is never dropped"
                );
                self.live.remove(&(frame.index as u32));
            }
            FrameKind::TrustUnknown => self.amnesia_unknown = false,
            FrameKind::SegmentHeader => {}
            FrameKind::GroupState if mutant("a checkpoint forgets that a replica is distrusted") => {}
            _ => {
                self.meta_of(frame.group).apply_note(frame, payload);
            }
        }
    }

    fn meta_of(&mut self, group: GroupId) -> &mut GroupMeta {
        let amnesia = self.amnesia_unknown;
        self.metas.entry(group).or_insert_with(|| GroupMeta::new(amnesia))
    }

    fn synced(&self, frames: u64, bytes: u64, begun: Monotonic) {
        let core = &self.core;
        let now = self.core.clock.monotonic();
        core.mark.set(self.next_seq - 1, now);
        self.active.segment.bytes.store(self.active.pos, Ordering::Relaxed);
        core.count_written(bytes);
        core.syncs.fetch_add(1, Ordering::Relaxed);
        let took = now.since(begun);
        let before = core.sync_nanos.load(Ordering::Relaxed);
        core.sync_nanos.store(recent_mean(before, took.as_nanos() as u64), Ordering::Relaxed);
        core.frames.fetch_add(frames, Ordering::Relaxed);
        core.meters.syncs.increment(1);
        core.meters.sync_seconds.record(took.as_secs_f64());
        core.meters.frames_per_round.record(frames as f64);
    }

    /// Seals the segment and begins the next one, unless there is no descriptor for it and `bytes` fit into the
    /// old one. Everything in that is synced.
    fn rotate(&mut self, bytes: u64) -> io::Result<()> {
        let old = self.active.segment.id;
        let opened = match Opened::new(&self.core, old + 1) {
            Err(error) if is_lacking(&error) && self.active.pos + bytes <= SEGMENT_BYTES_MAX => {
                if !std::mem::replace(&mut self.active.overdue, true) {
                    situation("a segment goes on for want of a descriptor");
                    tracing::error!(%error, "could not open a new segment, so the last segment keeps growing; raise the limit \
                        of open files");
                }
                return Ok(());
            }
            opened => opened?,
        };
        let span = self.active.sidecar.span(old);
        debug_assert_eq!(
            span.last_seq + 1,
            self.next_seq,
            "frames are numbered consecutively across segments"
        );
        self.live.insert(old, span);
        let head = SegmentHead {
            groups: self.metas.len() as u32,
            amnesia_all: false,
            amnesia_unknown: self.amnesia_unknown,
            live: self.live.values().copied().collect(),
        };
        let next = Active::create(&self.core, old + 1, opened, &mut self.next_seq, &head, &self.metas)?;
        self.core.count_written(next.head_bytes);
        let sealed = std::mem::replace(&mut self.active, next);
        if sealed.len > sealed.pos
            && let Err(error) = sealed.file.set_len(sealed.pos)
        {
            tracing::debug!(segment = old, %error, "could not release the preallocated space of a full segment");
        }
        let sidecar = sealed.sidecar.finish(old, sealed.pos);
        self.core.chore(|chores| {
            chores.sealed.push((old, sidecar));
            chores.look = true;
        });
        self.core.measure_segments();
        Ok(())
    }

    /// Tells the groups what is on disk now.
    fn publish(&mut self, requests: &[Request], locs: &[Loc]) {
        debug_assert_eq!(
            requests.iter().map(|request| request.work.frames()).sum::<usize>(),
            locs.len(),
            "each frame of a round has one place"
        );
        debug_assert!(
            locs.first().is_none_or(|loc| loc.segment == self.active.segment.id),
            "the groups know their places before the segment is sealed"
        );
        let mut locs = locs.iter().copied();
        for request in requests {
            match (&request.cell, &request.work) {
                (Some(cell), Work::Entries(kind, entries)) => {
                    let mut state = cell.state.lock();
                    for (entry, loc) in entries.iter().zip(locs.by_ref()) {
                        state.written(*kind, entry.id, loc);
                    }
                    if let (FrameKind::Entry, Some(last)) = (*kind, entries.last()) {
                        state.durable(request.epoch, last.id.index.0 + 1);
                        drop(state);
                        self.evictable.push_back((cell.clone(), last.id.index.0));
                    }
                }
                (Some(cell), Work::Note(frame, _)) => {
                    locs.next();
                    let mut state = cell.state.lock();
                    let next = match frame.kind {
                        FrameKind::Truncate => frame.index,
                        FrameKind::Purge | FrameKind::InstallBegin => state.index.meta.floor(),
                        _ => 0,
                    };
                    state.durable(request.epoch, next);
                }
                (_, work) => {
                    locs.by_ref().take(work.frames()).for_each(drop);
                }
            }
        }
    }

    /// Brings the cache back under its limit, oldest entries first.
    fn evict(&mut self) {
        let used = &self.core.cache_bytes;
        let max = self.core.options.cache_bytes;
        while used.load(Ordering::Relaxed) > max {
            let Some((cell, upto)) = self.evictable.pop_front() else {
                break;
            };
            cell.state.lock().evict(upto, used);
        }
        // Rows of entries that were truncated or retained away cost memory, nothing else.
        if self.evictable.len() > 1 << 20 {
            self.evictable.drain(..1 << 19).for_each(|(cell, upto)| cell.state.lock().evict(upto, used));
        }
    }
}

impl Active {
    /// Has a small round that reaches beyond the file's end write room for others behind it.
    fn make_room(&mut self, core: &Core, start: u64, limit: u64, slices: &mut Vec<IoSlice<'_>>) {
        let is_small = self.pos - start <= SMALL_BYTES;
        self.small += if is_small { self.pos - start } else { 0 };
        if self.pos <= self.len {
            return;
        }
        self.len = self.pos;
        // On a nearly full disk, the remaining space is kept for required writes.
        if is_small && core.room().is_ok_and(|free| free > core.options.reserve_bytes + 8 * ROOM_BYTES) {
            let wanted = ROOM_BYTES.min(2 * std::mem::take(&mut self.small));
            let room = wanted.next_multiple_of(ZEROES.len() as u64).min(limit.saturating_sub(self.pos));
            let whole = room / ZEROES.len() as u64;
            slices.extend((0..whole).map(|_| IoSlice::new(&ZEROES)));
            self.len += whole * ZEROES.len() as u64;
        }
    }

    fn create(
        core: &Core,
        id: u32,
        opened: Opened,
        next_seq: &mut u64,
        head: &SegmentHead,
        metas: &BTreeMap<GroupId, GroupMeta>,
    ) -> io::Result<Active> {
        let Opened { file, spare } = opened;
        let mut bytes = Vec::new();
        let mut sidecar = SidecarBuilder::default();
        let first_seq = *next_seq;
        for (frame, payload) in checkpoint_frames(id, head, metas) {
            let place = Place { segment: id, pos: bytes.len() as u32 };
            let round_place = (*next_seq - first_seq) as u32;
            let frame = Frame { len: payload.len() as u32, seq: *next_seq, place: round_place, ..frame };
            frame.encode(place, &[], &payload, &mut bytes);
            bytes.extend_from_slice(&payload);
            sidecar.add(&frame, place.pos, &payload);
            *next_seq += 1;
        }
        file.write_at(0, &[IoSlice::new(&bytes)])?;
        file.sync_data()?;
        drop(spare);
        if !mutant("the name of a new segment isn't synced") {
            core.files.with_room(|| core.disk.sync_dir(core.dir()))?;
        }
        let pos = bytes.len() as u64;
        let segment = Segment::new(id, pos);
        core.segments.add(segment.clone());
        core.files.keep(id, file.clone());
        core.head_bytes.store(pos, Ordering::Relaxed);
        core.active.store(id, Ordering::Release);
        Ok(Active {
            segment,
            file,
            pos,
            len: pos,
            small: 0,
            head_bytes: pos,
            checkpoint_end: pos,
            checkpointed: None,
            sidecar,
            overdue: false,
        })
    }
}

/// The frames of a checkpoint in segment `id`, with their payloads.
fn checkpoint_frames(
    id: u32,
    head: &SegmentHead,
    metas: &BTreeMap<GroupId, GroupMeta>,
) -> impl Iterator<Item = (Frame, Bytes)> {
    let header = (note(FrameKind::SegmentHeader, GroupId::CONTROL, u64::from(id), 0), head.encode());
    let states = metas.iter().map(|(group, meta)| (note(FrameKind::GroupState, *group, 0, 0), meta.encode()));
    std::iter::once(header).chain(states)
}

impl Work {
    fn frames(&self) -> usize {
        match self {
            Work::Entries(_, entries) => entries.len(),
            Work::Note(..) => 1,
            Work::Checkpoint { .. } => 0,
        }
    }

    /// Bytes on disk.
    pub(crate) fn bytes(&self) -> u64 {
        match self {
            Work::Entries(_, entries) => entries_bytes(entries),
            Work::Note(_, payload) => (HEADER_BYTES + payload.len()) as u64,
            Work::Checkpoint { .. } => 0,
        }
    }
}

/// Bytes of `entries` on disk.
pub(crate) fn entries_bytes(entries: &[LogEntry]) -> u64 {
    entries.iter().map(|entry| (HEADER_BYTES + entry.payload.len()) as u64).sum()
}

fn entry_frame(kind: FrameKind, group: GroupId, entry: &LogEntry) -> Frame {
    Frame {
        kind,
        entry_kind: entry.kind,
        head_len: entry.payload.head.len() as u16,
        len: entry.payload.len() as u32,
        group,
        index: entry.id.index.0,
        term: entry.id.term.0,
        seq: 0,
        place: 0,
    }
}

/// The slices of a round, in order. Adjacent parts of `scratch` form one slice.
fn gather<'a>(scratch: &'a [u8], parts: &[Part<'a>]) -> Vec<IoSlice<'a>> {
    let mut slices = Vec::new();
    let mut from = 0;
    for part in parts {
        if part.slices.iter().all(|slice| slice.is_empty()) {
            continue;
        }
        slices.push(IoSlice::new(&scratch[from..part.scratch_end]));
        from = part.scratch_end;
        slices.extend(part.slices.iter().filter(|slice| !slice.is_empty()).map(|slice| IoSlice::new(slice)));
    }
    if from < scratch.len() {
        slices.push(IoSlice::new(&scratch[from..]));
    }
    slices
}

/// The loop of the writer's thread: ends when the queue is closed and empty.
pub(crate) fn run(mut writer: Writer) {
    let _failure = FailAll(writer.core.clone());
    while writer.round(true) > 0 {
        std::thread::sleep(writer.pause());
    }
}

/// Fails all requests if the writer's thread panics in a completion, so that no caller waits forever.
struct FailAll(Arc<Core>);

impl Drop for FailAll {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let error = self.0.poison("thread of the writer", &"it panicked");
        self.0.queue.close();
        loop {
            let left = self.0.queue.take(u64::MAX, false);
            if left.is_empty() {
                return;
            }
            left.into_iter().for_each(|request| request.complete(Err(error.clone())));
        }
    }
}

/// The loop of the mark's thread.
pub(crate) fn run_mark(core: &Core) {
    while core.mark.wait() {
        if let Err(error) = core.mark.write_pending() {
            let _: LogError = core.poison("write of the durable mark", &error);
            return;
        }
        // Its sync and those of the log share a disk.
        std::thread::sleep(durable_mark::WRITE_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Weak;

    use fleetline_env::memory::{ManualClock, MemDisk};
    use fleetline_env::{Clock, Disk};
    use fleetline_types::{LogId, LogIndex, TimestampMs};
    use parking_lot::Mutex;

    use super::*;
    use crate::{LogOptions, NodeLog, Payload, SegLog, WriterMode};

    /// Room is made for small rounds that follow each other, and hardly any where large ones write over it.
    #[test]
    fn room_is_made_where_it_is_used() {
        let spare = |sizes: &[usize]| {
            let disk = Arc::new(MemDisk::new());
            let options =
                LogOptions { reserve_bytes: 0, writer: WriterMode::Manual, ..LogOptions::new("/log") };
            let clock = Arc::new(ManualClock::new(TimestampMs(0)));
            let dir = std::path::Path::new("/log");
            let log = SegLog::open(disk.clone(), clock, options).unwrap().0;
            let mut made = 0;
            for (index, bytes) in (0..).zip(sizes) {
                let payload = Payload { head: Bytes::new(), body: Bytes::from(vec![7; *bytes]) };
                let entry = LogEntry { id: LogId::new(1, index), kind: 0, payload };
                let len = || {
                    let mut opened =
                        (1..4).filter_map(|id| disk.open(&segment_path(dir, id), OpenMode::Read).ok());
                    opened.next_back().unwrap().len().unwrap()
                };
                let before = len();
                log.append(GroupId(1), vec![entry], Box::new(|_| ())).unwrap();
                while log.has_pending() {
                    log.pump();
                }
                made += (len() - before).saturating_sub(*bytes as u64);
            }
            made
        };
        let small = spare(&[1000; 300]);
        assert!((ROOM_BYTES / 4..2 * ROOM_BYTES).contains(&small), "{small}");
        let mixed = spare(&[1000, 100_000].repeat(50));
        assert!(mixed < 2 * ROOM_BYTES, "{mixed}");
    }

    /// Runs the keeper at each reading, as the keeper's thread may run at any moment of a round.
    #[derive(Debug, Default)]
    struct KeeperClock(Mutex<Weak<Core>>);

    impl Clock for KeeperClock {
        fn monotonic(&self) -> Monotonic {
            // The keeper's own readings find no log here.
            let log = std::mem::take(&mut *self.0.lock());
            if let Some(core) = log.upgrade() {
                crate::retention::keep_house(&core);
            }
            *self.0.lock() = log;
            Monotonic::default()
        }

        fn wall(&self) -> TimestampMs {
            TimestampMs(0)
        }
    }

    /// A round writes the only live entry of a segment, and its checkpoint seals that segment.
    #[test]
    fn a_segment_that_a_checkpoint_seals_keeps_the_entries_of_that_round() {
        let options = LogOptions {
            segment_bytes: 600,
            cache_bytes: 0,
            reserve_bytes: 0,
            writer: WriterMode::Manual,
            ..LogOptions::new("/log")
        };
        let clock = Arc::new(KeeperClock::default());
        let log = SegLog::open(Arc::new(MemDisk::new()), clock.clone(), options).unwrap().0;
        *clock.0.lock() = Arc::downgrade(log.core());
        let payload = Payload { head: Bytes::new(), body: Bytes::from(vec![7; 1000]) };
        let entry = LogEntry { id: LogId::new(1, 0), kind: 0, payload };
        log.append(GroupId(1), vec![entry.clone()], Box::new(|_| ())).unwrap();
        log.checkpoint(Box::new(|_| ()));
        assert_eq!(log.pump(), 2);
        while log.has_pending() {
            log.pump();
        }
        assert_eq!(log.stats().segments, 2);
        assert_eq!(log.read(GroupId(1), LogIndex(0)..LogIndex(1), 1).unwrap(), [entry]);
    }

    /// An entry is read to be copied forward, then truncated and replaced, and only then its copy is written. The
    /// checkpoint of the next segment must still know the one that replaced it.
    #[test]
    fn a_late_copy_changes_no_term() {
        let group = GroupId(1);
        let disk = Arc::new(MemDisk::new());
        let open = || {
            let options = LogOptions {
                segment_bytes: 600,
                reserve_bytes: 0,
                writer: WriterMode::Manual,
                ..LogOptions::new("/log")
            };
            SegLog::open(disk.clone(), Arc::new(ManualClock::new(TimestampMs(0))), options).unwrap().0
        };
        let entry = |term, index| LogEntry {
            id: LogId::new(term, index),
            kind: 0,
            payload: Payload { head: Bytes::new(), body: Bytes::from(vec![7; 100]) },
        };
        let settle = |log: &SegLog| {
            while log.has_pending() {
                log.pump();
            }
        };
        let log = open();
        log.append(group, vec![entry(1, 0), entry(1, 1)], Box::new(|_| ())).unwrap();
        settle(&log);
        log.truncate_after(group, Some(LogIndex(0)), Box::new(|_| ())).unwrap();
        log.append(group, vec![entry(2, 1)], Box::new(|_| ())).unwrap();
        log.copy_late(group, entry(1, 1));
        settle(&log);
        let before = log.stats().segments;
        for index in 2..9 {
            log.append(group, vec![entry(2, index)], Box::new(|_| ())).unwrap();
            settle(&log);
        }
        assert!(log.stats().segments > before);
        drop(log);
        let log = open();
        assert_eq!(log.log_id(group, LogIndex(1)), Some(LogId::new(2, 1)));
        assert_eq!(log.damaged(group, 9), []);
        assert_eq!(log.read(group, LogIndex(1)..LogIndex(2), 1).unwrap(), [entry(2, 1)]);
    }
}
