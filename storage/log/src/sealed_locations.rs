//! Loads the locations of entries in sealed segments from the segment's index file, on demand.
//!
//! A reader of old entries loads a block of 4,096 locations (32 KiB). The most recently used blocks are cached. If an
//! index file is unreadable, the segment is scanned and the index file is rewritten.
//!
//! Called by `reader.rs`, never under a group's lock. Not here: the form of an index (`segment_index.rs`).

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_env::OpenMode;
use fleetline_env::descriptors::is_lacking;
use parking_lot::Mutex;

use crate::LogError;
use crate::bad_blocks::read_around;
use crate::entry_locations::{Filed, Loc, Spot};
use crate::error::io_error;
use crate::group_state::Cell;
use crate::segment::sidecar_path;
use crate::segment_index::{SidecarBuilder, read_block};
use crate::segment_scan::scan;
use crate::shared::Core;

/// Most blocks kept: 8 MiB.
const BLOCKS_MAX: usize = 256;

/// Places of entries of one group in one segment.
#[derive(Debug)]
pub(crate) struct Block {
    segment: u32,
    /// Its position in the segment's index.
    at: u32,
    spots: Vec<Spot>,
}

impl Block {
    /// The place of an entry, if this block has it.
    pub(crate) fn loc(&self, segment: u32, at: Filed) -> Option<Loc> {
        let (block, number) = at.block();
        let spot = self.spots.get(number).filter(|_| (self.segment, self.at) == (segment, block))?;
        Some(Loc { segment, pos: spot.pos, len: spot.len })
    }
}

/// The blocks read last, the latest at the end.
#[derive(Debug, Default)]
pub(crate) struct Blocks(Mutex<VecDeque<Arc<Block>>>);

impl Blocks {
    fn find(&self, segment: u32, at: u32) -> Option<Arc<Block>> {
        let mut blocks = self.0.lock();
        let place = blocks.iter().rposition(|block| (block.segment, block.at) == (segment, at))?;
        let found = blocks.remove(place)?;
        blocks.push_back(found.clone());
        Some(found)
    }

    fn keep(&self, block: Arc<Block>) {
        let mut blocks = self.0.lock();
        let gone = if blocks.len() < BLOCKS_MAX { None } else { blocks.pop_front() };
        blocks.push_back(block);
        drop(blocks);
        drop(gone);
    }

    /// Drops the cached blocks of a segment that was deleted, or whose index file is rewritten.
    pub(crate) fn forget(&self, segment: u32) {
        self.0.lock().retain(|block| block.segment != segment);
    }
}

/// The block that holds the place of an entry. `None` when the index can't be read: then the places of `cell` in that
/// segment are known by now, and must be asked for again.
///
/// # Errors
/// When the process has too many files open.
pub(crate) fn fetch(
    core: &Core,
    cell: &Cell,
    segment: u32,
    at: Filed,
) -> Result<Option<Arc<Block>>, LogError> {
    let (at, number) = at.block();
    if let Some(found) = core.blocks.find(segment, at) {
        return Ok(Some(found));
    }
    let path = sidecar_path(core.dir(), segment);
    let read = core.files.with_room(|| read_block(&*core.disk.open(&path, OpenMode::Read)?, segment, at));
    match read {
        Ok(Some(spots)) if number < spots.len() => {
            let block = Arc::new(Block { segment, at, spots });
            core.blocks.keep(block.clone());
            Ok(Some(block))
        }
        Err(error) if is_lacking(&error) => Err(io_error(error)),
        _ => search(core, cell, segment).map(|()| None),
    }
}

/// Finds the places of a group's entries in the segment itself. Those that aren't there are damaged.
fn search(core: &Core, cell: &Cell, segment: u32) -> Result<(), LogError> {
    let bytes = match core.files.get(segment).and_then(|file| read_around(&*file)) {
        Ok(content) if content.is_complete => content.bytes,
        Err(error) if is_lacking(&error) => return Err(io_error(error)),
        // No entry needs a deleted segment.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        read => {
            core.failed_reads.note_scan(segment, core.clock.monotonic());
            read.map(|content| content.bytes).unwrap_or_default()
        }
    };
    let len = bytes.len() as u64;
    let found = scan(segment, &Bytes::from(bytes));
    let entries = found.frames.iter().filter(|one| one.frame.kind.is_entry() && one.frame.group == cell.id);
    let places = entries.map(|one| (one.frame.id(), Loc { segment, pos: one.pos, len: one.frame.len }));
    let lost = cell.state.lock().index.relearn(segment, places);
    if lost > 0 {
        core.meters.damaged.increment(lost);
        tracing::error!(group = %cell.id, segment, lost, "entries are damaged on this disk");
    }
    tracing::warn!(segment, "index of a log segment can't be read; the segment was scanned");
    if found.gaps.is_empty() && !found.frames.is_empty() {
        let sidecar = SidecarBuilder::of(&found.frames).finish(segment, len);
        core.chore(|chores| chores.sealed.push((segment, sidecar)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use fleetline_env::Disk;
    use fleetline_env::memory::{FaultKind, FaultRule, ManualClock, MemDisk};
    use fleetline_types::{GroupId, LogId, LogIndex, TimestampMs};

    use super::*;
    use crate::segment::{segment_path, write_file};
    use crate::segment_index::encode_first;
    use crate::{LogEntry, LogOptions, NodeLog, Payload, RecoveryReport, SegLog, WriterMode};

    const GROUPS: [GroupId; 2] = [GroupId(1), GroupId(2)];
    const ENTRIES: u64 = 10_000;

    fn open(disk: &MemDisk) -> (Arc<SegLog>, RecoveryReport) {
        let options = LogOptions {
            segment_bytes: 128 << 10,
            cache_bytes: 0,
            reserve_bytes: 0,
            writer: WriterMode::Manual,
            ..LogOptions::new("/log")
        };
        SegLog::open(Arc::new(disk.clone()), Arc::new(ManualClock::new(TimestampMs(0))), options).unwrap()
    }

    fn entry(index: u64) -> LogEntry {
        let body = Bytes::from(vec![index as u8; 3 + index as usize % 20]);
        LogEntry {
            id: LogId::new(1 + index / 4_000, index),
            kind: 0,
            payload: Payload { head: Bytes::new(), body },
        }
    }

    /// A disk with a log of many small entries, and its log.
    fn filled() -> (MemDisk, Arc<SegLog>) {
        let disk = MemDisk::new();
        let log = open(&disk).0;
        for from in (0..ENTRIES).step_by(50) {
            for group in GROUPS {
                log.append(group, (from..from + 50).map(entry).collect(), Box::new(|_| ())).unwrap();
            }
            log.pump();
        }
        while log.has_pending() {
            log.pump();
        }
        (disk, log)
    }

    fn indexes(disk: &MemDisk) -> Vec<u32> {
        let names = disk.list(Path::new("/log")).unwrap();
        names.iter().filter_map(|name| name.strip_suffix(".idx")?.parse().ok()).collect()
    }

    fn check_all(log: &SegLog) {
        for group in GROUPS {
            let read = log.read(group, LogIndex(0)..LogIndex(ENTRIES), u64::MAX).unwrap();
            assert!(read.into_iter().eq((0..ENTRIES).map(entry)));
            for index in (0..ENTRIES).step_by(777) {
                let read = log.read(group, LogIndex(index)..LogIndex(ENTRIES), 1).unwrap();
                assert_eq!(read, [entry(index)]);
            }
        }
    }

    fn memory(log: &SegLog) -> usize {
        log.core().cells().iter().map(|cell| cell.state.lock().index.memory()).sum()
    }

    /// An entry costs far less than a byte of memory once its segment is sealed, also after a start; before that, it
    /// costs its location. Reads are not affected.
    #[test]
    fn memory_of_sealed_entries() {
        let (disk, log) = filled();
        let segments = indexes(&disk).len();
        let newest = ENTRIES as usize * 2 / segments * 2;
        let bytes = memory(&log);
        assert!(bytes < 16 * newest + 400 * segments, "{bytes} bytes, {newest} newest entries");
        check_all(&log);
        assert_eq!(memory(&log), bytes);
        drop(log);
        let log = open(&disk).0;
        log.pump(); // what was the last segment gets its index
        let bytes = memory(&log);
        assert!(bytes < ENTRIES as usize / 2, "{bytes} bytes for {} entries", 2 * ENTRIES);
        check_all(&log);
    }

    /// A reader of entries one by one loads their places once, not each time.
    #[test]
    fn places_are_loaded_once() {
        let (disk, log) = filled();
        assert_eq!(log.read(GROUPS[0], LogIndex(0)..LogIndex(1), 1).unwrap(), [entry(0)]);
        disk.inject(FaultRule::for_ever(FaultKind::Read, ".idx"));
        for index in 0..500 {
            assert_eq!(log.read(GROUPS[0], LogIndex(index)..LogIndex(index + 1), 1).unwrap(), [entry(index)]);
        }
        assert!(log.core().find(GROUPS[0]).unwrap().state.lock().index.filed(0).is_some());
    }

    /// When an index can't be read, its segment is scanned: the entries are unchanged, and the index is rebuilt.
    #[test]
    fn lost_indexes() {
        for corrupt in [true, false] {
            let (disk, log) = filled();
            let before = memory(&log);
            for id in indexes(&disk) {
                let path = sidecar_path(Path::new("/log"), id);
                if corrupt {
                    disk.corrupt(&path, disk.contents(&path).unwrap().len() as u64 - 3, 1).unwrap()
                } else {
                    disk.remove(&path).unwrap()
                }
            }
            check_all(&log);
            assert!(log.damaged(GROUPS[0], 9).is_empty() && memory(&log) > before);
            log.pump();
            assert!(memory(&log) < 2 * before, "{} after {before}", memory(&log));
            check_all(&log);
            drop(log);
            let (log, report) = open(&disk);
            assert_eq!((report.scanned, report.damaged_entries), (1, 0));
            check_all(&log);
        }
    }

    /// A log of release 0.1.0, whose sidecars have a record for each entry, is opened without reading its segments.
    #[test]
    fn sidecars_of_the_first_release() {
        let (disk, log) = filled();
        drop(log);
        for id in indexes(&disk) {
            let segment = disk.contents(&segment_path(Path::new("/log"), id)).unwrap();
            let bytes = encode_first(id, &scan(id, &Bytes::from(segment)).frames);
            write_file(&disk, &sidecar_path(Path::new("/log"), id), &bytes).unwrap();
        }
        let (log, report) = open(&disk);
        assert_eq!((report.scanned, report.damaged_entries), (1, 0));
        check_all(&log);
        log.pump();
        assert!(memory(&log) < ENTRIES as usize / 2);
    }
}
