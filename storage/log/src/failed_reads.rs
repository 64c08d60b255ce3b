//! Remembers the segments and entries whose reads have failed.
//!
//! Unlike a wrong checksum, a read error may pass, for example when a cable or a storage network comes back. Readers and
//! backups skip entries that are lost on every replica, so `reader.rs` asks here before it confirms the damage. `retention.rs`
//! asks before it deletes a segment that seems to hold nothing.

mod disk_probe;

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::time::Duration;

use fleetline_env::Monotonic;
use fleetline_types::{GroupId, LogId, LogIndex};
use parking_lot::Mutex;

use self::disk_probe::DiskProbe;
use crate::bad_blocks::read_around;
use crate::entry_locations::Loc;
use crate::segment_scan::scan;
use crate::shared::Core;

/// After this time a read error counts as a bad block, if the rest of the segment is readable.
const BAD_BLOCK_AFTER: Duration = Duration::from_secs(1);
/// After this time a segment that is completely unreadable counts as lost, if the disk itself answers.
const BAD_SEGMENT_AFTER: Duration = Duration::from_secs(120);
/// After so long without a failed read, the waiting times of a segment start over.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60);
/// The number of entries that are remembered. The damage of the others counts as permanent.
const ENTRIES_MAX: usize = 1 << 16;

/// An entry whose read has failed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailedEntry {
    pub(crate) id: LogId,
    pub(crate) loc: Loc,
    /// It was unreadable while the disk answered, so later readers need no test of the disk.
    pub(crate) is_confirmed: bool,
}

/// The failed reads of this process.
#[derive(Debug, Default)]
pub(crate) struct FailedReads {
    /// The entries that are marked as damaged for a read error, with their locations.
    entries: Mutex<BTreeMap<(GroupId, LogIndex), FailedEntry>>,
    /// By segment: the first and the last failure of the current series.
    segments: Mutex<BTreeMap<u32, (Monotonic, Monotonic)>>,
    /// The segments whose scan has met read errors, so that nobody knows which entries they hold.
    scans: Mutex<BTreeSet<u32>>,
    probe: DiskProbe,
}

impl FailedReads {
    pub(crate) fn note_entry(&self, group: GroupId, id: LogId, loc: Loc) {
        let mut entries = self.entries.lock();
        if entries.len() >= ENTRIES_MAX {
            entries.pop_first();
        }
        entries.insert((group, id.index), FailedEntry { id, loc, is_confirmed: false });
    }

    /// Notes that the final read of an entry has failed.
    pub(crate) fn confirm(&self, group: GroupId, index: LogIndex) {
        if let Some(entry) = self.entries.lock().get_mut(&(group, index)) {
            entry.is_confirmed = true;
        }
    }

    /// Notes a failed read of a segment. Returns how long its reads have been failing.
    pub(crate) fn note_segment(&self, segment: u32, now: Monotonic) -> Duration {
        let mut segments = self.segments.lock();
        let (first, last) = segments.entry(segment).or_insert((now, now));
        if now.since(std::mem::replace(last, now)) >= FORGOTTEN_AFTER {
            *first = now;
        }
        now.since(*first)
    }

    /// Notes that a failed read has succeeded now, so that a later error waits again.
    pub(crate) fn note_success(&self, segment: u32, now: Monotonic) {
        self.segments.lock().insert(segment, (now, now));
    }

    /// Notes that a scan has missed a part of a segment.
    pub(crate) fn note_scan(&self, segment: u32, now: Monotonic) {
        self.note_segment(segment, now);
        self.scans.lock().insert(segment);
    }

    /// Scans those segments again, and makes the entries available that are readable now. Returns whether the result of every
    /// scan is final. Blocks.
    pub(crate) fn repeat_scans(&self, core: &Core) -> bool {
        let segments = self.scans.lock().clone();
        for segment in segments {
            let read_all = || core.files.get(segment).and_then(|file| read_around(&*file));
            let mut read = read_all();
            let is_final = match &read {
                Ok(content) if content.is_complete => true,
                Err(error) if error.kind() == ErrorKind::NotFound => true,
                _ if self.is_next_read_final(core, segment) => {
                    read = read_all();
                    true
                }
                _ => false,
            };
            let bytes = read.map(|content| content.bytes).unwrap_or_default();
            for found in
                scan(segment, &bytes.into()).frames.iter().filter(|found| found.frame.kind.is_entry())
            {
                let Some(cell) = core.find(found.frame.group) else { continue };
                let index = &mut cell.state.lock().index;
                if index.loc(found.frame.index) == Some(Loc::MISSING) {
                    index.set_loc(found.frame.id(), Loc { segment, pos: found.pos, len: found.frame.len });
                }
            }
            if is_final {
                self.scans.lock().remove(&segment);
            }
        }
        self.scans.lock().is_empty()
    }

    pub(crate) fn find(&self, group: GroupId, index: LogIndex) -> Option<FailedEntry> {
        self.entries.lock().get(&(group, index)).copied()
    }

    pub(crate) fn forget(&self, group: GroupId, index: LogIndex) {
        self.entries.lock().remove(&(group, index));
    }

    /// Whether a read of this segment has ever failed, so that it may hold entries that are marked as damaged.
    pub(crate) fn has_failed(&self, segment: u32) -> bool {
        self.segments.lock().contains_key(&segment)
    }

    /// Notes a failed read of a segment. Returns whether its errors have lasted so long that they won't pass, although the disk
    /// answers. The caller must then read once more, because an outage may have ended just now. Blocks.
    pub(crate) fn is_next_read_final(&self, core: &Core, segment: u32) -> bool {
        let lasted = self.note_segment(segment, core.clock.monotonic());
        let is_partly_readable = || {
            let len = core.files.get(segment).and_then(|file| file.len()).unwrap_or_default();
            [0, len / 2, len.saturating_sub(1)]
                .into_iter()
                .any(|pos| core.files.read(segment, pos, 1).is_ok())
        };
        (lasted >= BAD_SEGMENT_AFTER || (lasted >= BAD_BLOCK_AFTER && is_partly_readable()))
            && self.probe.disk_answers(core)
    }
}
