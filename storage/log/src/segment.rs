//! Segments and their files.
//!
//! ```text
//!   0000000007.seg   frames, the first ones restate every group (the checkpoint)
//!   0000000007.idx   its sidecar once it is sealed (`segment_index.rs`)
//! ```
//!
//! Not here: starting segments (`group_commit.rs`), deleting them (`retention.rs`), and caching open files
//! (`open_files.rs`).

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use fleetline_env::{Disk, DiskFile, OpenMode};
use parking_lot::RwLock;

use crate::frame::Frame;

/// The longest segment.
pub(crate) const SEGMENT_BYTES_MAX: u64 = 1 << 30;

/// A segment that exists.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) id: u32,
    pub(crate) bytes: AtomicU64,
    /// Its entries are being copied out of it.
    pub(crate) relocating: AtomicBool,
    /// Its deletion is in progress.
    pub(crate) dropping: AtomicBool,
}

impl Segment {
    pub(crate) fn new(id: u32, bytes: u64) -> Arc<Segment> {
        Arc::new(Segment {
            id,
            bytes: AtomicU64::new(bytes),
            relocating: AtomicBool::new(false),
            dropping: AtomicBool::new(false),
        })
    }
}

/// All segments by number.
#[derive(Debug, Default)]
pub(crate) struct Segments {
    map: RwLock<BTreeMap<u32, Arc<Segment>>>,
}

impl Segments {
    pub(crate) fn add(&self, segment: Arc<Segment>) {
        self.map.write().insert(segment.id, segment);
    }

    pub(crate) fn remove(&self, id: u32) {
        let removed = self.map.write().remove(&id);
        debug_assert!(
            removed.is_none_or(|segment| segment.dropping.load(Ordering::Acquire)),
            "a segment is deleted only after its deletion was announced"
        );
    }

    pub(crate) fn all(&self) -> Vec<Arc<Segment>> {
        self.map.read().values().cloned().collect()
    }

    /// Number and bytes.
    pub(crate) fn totals(&self) -> (u64, u64) {
        let map = self.map.read();
        (map.len() as u64, map.values().map(|segment| segment.bytes.load(Ordering::Relaxed)).sum())
    }
}

pub(crate) fn segment_path(dir: &Path, id: u32) -> PathBuf {
    dir.join(format!("{id:010}.seg"))
}

pub(crate) fn sidecar_path(dir: &Path, id: u32) -> PathBuf {
    dir.join(format!("{id:010}.idx"))
}

/// The number in a name like `0000000007.seg`; `None` for files that aren't ours.
pub(crate) fn parse_name(name: &str, ext: &str) -> Option<u32> {
    let digits = name.strip_suffix(ext)?;
    (digits.len() == 10 && digits.bytes().all(|b| b.is_ascii_digit())).then(|| digits.parse().ok())?
}

/// A frame as recovery sees it: all but the bytes of entries.
#[derive(Clone, Debug)]
pub(crate) struct Found {
    pub(crate) frame: Frame,
    pub(crate) pos: u32,
    /// Empty for entries.
    pub(crate) payload: Bytes,
}

/// Writes a small file and makes its bytes durable. Its name is only a shortcut's name.
pub(crate) fn write_file(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = disk.open(path, OpenMode::OpenOrCreate)?;
    // An unreadable block of an older file can't be overwritten in part, but it can be cut off.
    file.set_len(0)?;
    file.set_len(bytes.len() as u64)?;
    file.write_at(0, &[IoSlice::new(bytes)])?;
    file.sync_data()
}

/// The whole of a file.
pub(crate) fn read_file(file: &dyn DiskFile) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(file.len()?).unwrap_or(usize::MAX)];
    let found = file.read_at(0, &mut bytes)?;
    bytes.truncate(found);
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only names that this log gives are taken for its files.
    #[test]
    fn names() {
        assert_eq!(parse_name("0000000007.seg", ".seg"), Some(7));
        for name in ["7.seg", "0000000007.idx", "9999999999.seg", "+000000007.seg", "LOCK"] {
            assert_eq!(parse_name(name, ".seg"), None, "{name}");
        }
    }
}
