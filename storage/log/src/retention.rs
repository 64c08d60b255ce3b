//! Background maintenance (the *keeper*): writes index files for sealed segments, and deletes or compacts unneeded
//! segments.
//!
//! A segment is deleted when no group's index points into it: all its entries are before their group's retention
//! point, truncated, or copied elsewhere. Votes and purge points do not keep it alive, because later segments repeat
//! them. A pass finds these segments by their live bytes (`live_bytes.rs`), without a walk over the indexes.
//!
//! All groups share the segments, so a group with long retention would pin the bytes of all others. A segment is
//! therefore compacted by copying its live entries to the end of the log:
//! - always, when less than a tenth of it is live;
//! - while dead bytes exceed half of the live bytes over all segments, starting with the segments that free the most
//!   per copied byte. That threshold falls as the disk fills. At the reserve, every segment that is worth copying is
//!   compacted.
//!
//! Copying uses space before it frees space. Below the reserve, segments are therefore compacted one at a time.
//!
//! Deletion takes two steps. First a log frame announces it. That frame is queued after the change that made the
//! segment dead, so the change is durable too. Then the file is removed. Recovery completes an interrupted deletion,
//! and treats any other missing segment as lost.
//!
//! Called by the keeper's thread or by `pump`. Not here: choosing a group's retention point.

use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use fleetline_types::{GroupId, LogIndex, mutant, situation};

use crate::frame::FrameKind;
use crate::group_commit::entries_bytes;
use crate::group_state::Cell;
use crate::live_bytes::Usage;
use crate::reader;
use crate::segment::{Segment, segment_path, sidecar_path, write_file};
use crate::segment_index::{EntryRun, Sidecar, decode_block};
use crate::shared::{Chores, Core, Work, note};
use crate::{LogEntry, LogError};

/// A segment is emptied when its live bytes are less than one part in this many.
const COPY_FORWARD_PART: u64 = 10;
/// The maximum number of deletions that are announced at once. A full disk has space for only a few more frames.
const DROPS_MAX: usize = 64;
/// The maximum bytes of one copy request.
const COPY_BYTES_MAX: u64 = 1 << 20;
/// Most bytes that are copied out of a segment before the writer has them on disk: appends wait behind them.
const COPY_STEP_BYTES: u64 = 4 << 20;
/// Dead bytes of up to this many segments never trigger compaction.
const SPARE_SEGMENTS: u64 = 2;

/// Does what waits. Failures here cost space or time, never data; so they are logged, not fatal.
pub(crate) fn keep_house(core: &Arc<Core>) {
    let begun = core.clock.monotonic();
    let (chores, lost) = {
        let mut waiting = core.chores.lock();
        let lost = if waiting.look { std::mem::take(&mut waiting.lost) } else { Vec::new() };
        let kept = std::mem::take(&mut waiting.lost);
        let chores = std::mem::replace(&mut *waiting, Chores { lost: kept, ..Chores::default() });
        (chores, lost)
    };
    for (id, bytes) in chores.sealed {
        core.count_written(bytes.len() as u64);
        let path = sidecar_path(core.dir(), id);
        match core.files.with_room(|| write_file(&*core.disk, &path, &bytes)) {
            Ok(()) => forget_places(core, id, &bytes.into()),
            Err(error) => {
                tracing::warn!(segment = id, %error, "could not write the index file of a sealed segment")
            }
        }
    }
    remove_dropped(core, &chores.dropped);
    let wanted = chores.look || chores.held && !chores.dropped.is_empty();
    if chores.held && !wanted {
        core.chores.lock().held = true;
    }
    if wanted && core.poisoned().is_ok() {
        look(core);
        strike_off(core, lost);
    }
    if chores.stop {
        core.chores.lock().stop = true;
    }
    core.meters.keeper_busy.add(core.clock.monotonic().since(begun));
}

/// Groups needn't remember the places that the sidecar of a segment has. They do so block by block: appends get at a
/// group in between.
fn forget_places(core: &Core, id: u32, bytes: &Bytes) {
    core.blocks.forget(id);
    let Some(sidecar) = Sidecar::decode(id, bytes) else { return };
    let mut runs: Vec<&EntryRun> = sidecar.entries().collect();
    runs.sort_by_key(|run| (run.at.start, run.at.number));
    let mut read = (0, Vec::new());
    for run in runs {
        let (Some(cell), end) = (core.find(run.group), run.first + run.count) else { continue };
        let mut first = run.first;
        let mut at = run.at;
        while first < end {
            let (block, number) = at.block();
            if read.0 != block {
                let spots = bytes.get(block as usize..).and_then(|rest| decode_block(id, block, rest));
                read = (block, spots.unwrap_or_default());
            }
            let count = (end - first).min(read.1.len().saturating_sub(number) as u64) as usize;
            if count == 0 {
                return;
            }
            cell.state.lock().index.forget_places(id, first, at, &read.1[number..number + count]);
            (first, at.number) = (first + count as u64, at.number + count as u32);
        }
    }
}

/// The loop of the keeper's thread.
pub(crate) fn run(core: &Arc<Core>) {
    loop {
        {
            let mut chores = core.chores.lock();
            while !chores.stop && !chores.look && chores.sealed.is_empty() && chores.dropped.is_empty() {
                core.chores_changed.wait(&mut chores);
            }
            if chores.stop {
                chores.look = false;
            }
        }
        keep_house(core);
        if core.chores.lock().stop {
            return;
        }
    }
}

fn remove_dropped(core: &Core, dropped: &[u32]) {
    for id in dropped {
        core.segments.remove(*id);
        core.blocks.forget(*id);
        core.files.forget(*id);
        for path in [segment_path(core.dir(), *id), sidecar_path(core.dir(), *id)] {
            match core.disk.remove(&path) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    tracing::warn!(path = %path.display(), %error, "could not remove the file of a deleted segment; it is removed at the next start");
                }
                _ => {}
            }
        }
        // A reader may have opened it meanwhile.
        core.files.forget(*id);
        situation("a segment is deleted");
        tracing::debug!(segment = *id, "segment deleted");
    }
    if !dropped.is_empty() {
        if let Err(error) = core.files.with_room(|| core.disk.sync_dir(core.dir())) {
            tracing::warn!(%error, "could not sync the log directory after a deletion");
        }
        core.measure_segments();
    }
}

/// A sealed segment that some entries need.
struct Needed {
    segment: Arc<Segment>,
    /// Bytes that are needed.
    live: u64,
    /// The dead bytes, excluding the checkpoint at the start of the segment.
    spare: u64,
}

impl Needed {
    fn is_sparse(&self) -> bool {
        self.live * COPY_FORWARD_PART < self.segment.bytes.load(Ordering::Relaxed)
    }

    /// Bytes to copy for each 1024 that the segment holds.
    fn price(&self) -> u64 {
        (self.live << 10) / (self.live + self.spare).max(1)
    }
}

/// Finds segments that may go, and those that can be emptied.
fn look(core: &Arc<Core>) {
    let active = core.active.load(Ordering::Acquire);
    let sealed: Vec<Arc<Segment>> =
        core.segments.all().into_iter().filter(|segment| segment.id < active).collect();
    let previous = sealed.last().map_or(0, |segment| segment.id);
    let Some(Usage { live, damaged }) = core.live_bytes.update(&core.cells()) else {
        // Wrong sums could delete entries. A restart counts them again.
        core.poison("count of the live bytes", &"the sum of a segment is negative");
        return;
    };
    let head_bytes = core.head_bytes.load(Ordering::Relaxed);
    let mut needed = Vec::new();
    let mut drops = 0;
    for segment in sealed {
        match live.get(&segment.id).copied().unwrap_or(0) {
            0 if segment.dropping.load(Ordering::Acquire) => {}
            // It may hold entries that are marked as damaged only for a read error.
            0 if core.failed_reads.has_failed(segment.id) && damaged > 0 => {}
            // The others go when the first have made room.
            0 if drops == DROPS_MAX => core.chores.lock().held = true,
            0 => {
                // A damaged entry may return to a segment with read errors at any time (`reader::confirm_damage`).
                debug_assert!(
                    !has_runs_in(core, segment.id) || core.failed_reads.has_failed(segment.id),
                    "no run points into a segment that is dropped: segment {}",
                    segment.id
                );
                drops += 1;
                drop_segment(core, &segment);
            }
            live => {
                let spare = segment.bytes.load(Ordering::Relaxed).saturating_sub(live + head_bytes);
                let one = Needed { segment, live, spare };
                if one.is_sparse() && mutant("a segment goes although some of its entries are needed") {
                    drop_segment(core, &one.segment);
                    continue;
                }
                needed.push(one);
            }
        }
    }
    let spare: u64 = needed.iter().map(|one| one.spare).sum();
    core.meters.spare_bytes.set(spare as f64);
    needed.retain(|one| one.segment.id != previous);
    empty_some(core, needed, spare, live.values().sum());
}

/// Begins to empty segments, the cheapest first; `spare` and `live` are the sums of all.
fn empty_some(core: &Arc<Core>, mut needed: Vec<Needed>, mut spare: u64, live: u64) {
    needed.sort_by_key(Needed::price);
    let free = core.room().unwrap_or(0);
    let reserve = core.options.reserve_bytes;
    let allowed = spare_allowed(core, live, free);
    let mut room = free.saturating_sub(reserve);
    let mut copying = needed.iter().any(|one| one.segment.relocating.load(Ordering::Acquire));
    for one in needed {
        if !one.is_sparse() {
            let pays = one.live <= 3 * one.spare;
            let fits = one.live <= free.saturating_sub(reserve / 8);
            // One at a time: when it is done, the next look finds the next.
            if spare <= allowed || copying || !pays || !fits {
                continue;
            }
        }
        spare = spare.saturating_sub(one.spare);
        if one.segment.relocating.load(Ordering::Acquire) {
            continue;
        }
        if one.live > room && copying {
            situation("a full disk holds copying forward back");
            core.chores.lock().held = true;
            continue;
        }
        (room, copying) = (room.saturating_sub(one.live), true);
        copy_forward(core, &one.segment);
    }
}

/// How many unneeded bytes segments may hold: half of what is needed while more than four reserves are free, and
/// from there on less and less.
fn spare_allowed(core: &Core, live: u64, free: u64) -> u64 {
    let usual = live / 2 + SPARE_SEGMENTS * core.options.segment_bytes;
    let above = free.saturating_sub(core.options.reserve_bytes);
    let full_from = 3 * core.options.reserve_bytes;
    if above >= full_from {
        return usual;
    }
    (u128::from(usual) * u128::from(above) / u128::from(full_from)) as u64
}

/// Segments that were found missing leave the list when all their entries are repaired or gone.
fn strike_off(core: &Arc<Core>, lost: Vec<u32>) {
    if !lost.is_empty() && core.damaged() > 0 {
        core.chores.lock().lost.extend(lost);
        return;
    }
    lost.into_iter().for_each(|id| drop_id(core, id));
}

/// Whether some index points into a segment. Walks over all runs, so it is only for assertions.
fn has_runs_in(core: &Core, segment: u32) -> bool {
    core.cells().iter().any(|cell| !cell.state.lock().index.in_segment(segment).is_empty())
}

fn drop_segment(core: &Arc<Core>, segment: &Segment) {
    if segment.dropping.swap(true, Ordering::AcqRel) {
        return;
    }
    drop_id(core, segment.id);
}

fn drop_id(core: &Arc<Core>, id: u32) {
    let keeper = Arc::downgrade(core);
    let done = move |result: Result<(), LogError>| {
        if let (Ok(()), Some(core)) = (result, keeper.upgrade()) {
            core.chore(|chores| chores.dropped.push(id));
        }
    };
    let work = Work::Note(note(FrameKind::SegmentDrop, GroupId::CONTROL, u64::from(id), 0), Bytes::new());
    let bytes = work.bytes();
    core.push_own(None, work, bytes, Some(Box::new(done)));
}

/// The copies in flight out of a segment. Once the last copy is durable, the next pass checks what remains.
struct Copies {
    core: Weak<Core>,
    segment: Arc<Segment>,
    /// Whether any copy was queued. Without progress, another pass would loop forever.
    any: AtomicBool,
}

impl Drop for Copies {
    fn drop(&mut self) {
        self.segment.relocating.store(false, Ordering::Release);
        if self.any.load(Ordering::Relaxed)
            && let Some(core) = self.core.upgrade()
        {
            core.chore(|chores| chores.look = true);
        }
    }
}

/// Copies live entries of a segment to the end of the log, up to [`COPY_STEP_BYTES`].
fn copy_forward(core: &Arc<Core>, segment: &Arc<Segment>) {
    situation("the last entries of an old segment are copied forward");
    segment.relocating.store(true, Ordering::Release);
    let copies = Copies { core: Arc::downgrade(core), segment: segment.clone(), any: AtomicBool::new(false) };
    let copies = Arc::new(copies);
    let mut left = COPY_STEP_BYTES;
    for cell in core.cells() {
        if left == 0 {
            break;
        }
        let ranges = cell.state.lock().index.in_segment(segment.id);
        for range in ranges {
            let mut from = range.start;
            while from < range.end && left > 0 {
                let wanted = LogIndex(from)..LogIndex(range.end);
                match reader::read(core, &cell, wanted, COPY_BYTES_MAX.min(left)) {
                    Ok(entries) if !entries.is_empty() => {
                        from += entries.len() as u64;
                        left = left.saturating_sub(entries_bytes(&entries));
                        relocate(core, &cell, entries, &copies);
                    }
                    // An entry that was removed or damaged meanwhile needs no copy.
                    Err(LogError::EntryUnavailable { index, .. }) => from = index.0 + 1,
                    Err(LogError::Gone { first, .. }) => from = first.0,
                    _ => break,
                }
            }
        }
    }
}

fn relocate(core: &Arc<Core>, cell: &Arc<Cell>, entries: Vec<LogEntry>, copies: &Arc<Copies>) {
    copies.any.store(true, Ordering::Relaxed);
    let copies = copies.clone();
    let work = Work::Entries(FrameKind::Relocated, entries);
    let bytes = work.bytes();
    core.push_own(Some(cell.clone()), work, bytes, Some(Box::new(move |_| drop(copies))));
}
