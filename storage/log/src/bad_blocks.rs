//! Reads files that have unreadable blocks, as bad sectors or the checksums of ZFS and Btrfs cause them.
//!
//! Called by recovery and wherever a whole segment is scanned. An unreadable block is filled with bytes that are neither a
//! frame nor preallocated space, so a scan finds a gap there, like any other damage.
//!
//! Not here: reads of single entries (`reader.rs`).

use std::io;
use std::path::Path;
use std::sync::Arc;

use fleetline_env::{Disk, DiskFile, OpenMode};
use fleetline_types::{mutant, situation};

use crate::segment::read_file;

/// The unit in which a disk becomes unreadable.
const BLOCK_BYTES: usize = 4096;
/// The bytes that are tried at once while the bad blocks are searched.
const PIECE_BYTES: usize = 256 * BLOCK_BYTES;
const FILLER: u8 = 0xff;

/// The content of a file.
pub(crate) struct Content {
    pub(crate) bytes: Vec<u8>,
    /// Whether all blocks were readable.
    pub(crate) is_complete: bool,
}

/// Reads all readable blocks of a file. A block counts as unreadable after three failed reads.
pub(crate) fn read_around(file: &dyn DiskFile) -> io::Result<Content> {
    match read_file(file) {
        Ok(bytes) => return Ok(Content { bytes, is_complete: true }),
        Err(error) if mutant("an unreadable block stops the start") => return Err(error),
        Err(_) => {}
    }
    let mut bytes = vec![0; usize::try_from(file.len()?).unwrap_or(usize::MAX)];
    let mut is_complete = true;
    for (piece, from) in bytes.chunks_mut(PIECE_BYTES).zip((0..).step_by(PIECE_BYTES)) {
        if file.read_at(from, piece).is_ok() {
            continue;
        }
        for (block, at) in piece.chunks_mut(BLOCK_BYTES).zip((from..).step_by(BLOCK_BYTES)) {
            if file.read_at(at, block).is_err() {
                situation("a block of a segment is unreadable");
                block.fill(FILLER);
                is_complete = false;
            }
        }
    }
    Ok(Content { bytes, is_complete })
}

/// Whether a small file exists and has an unreadable block.
pub(crate) fn is_unreadable(disk: &dyn Disk, path: &Path) -> bool {
    disk.open(path, OpenMode::Read)
        .and_then(|file| read_around(&*file))
        .is_ok_and(|content| !content.is_complete)
}

/// Opens and reads a small file whose content the log can do without, and creates it if it is missing. An unreadable file is
/// replaced by an empty file, because a part of an unreadable block can't be overwritten. The caller syncs the directory.
pub(crate) fn open_or_replace(disk: &dyn Disk, path: &Path) -> io::Result<(Arc<dyn DiskFile>, Vec<u8>)> {
    let file = disk.open(path, OpenMode::OpenOrCreate)?;
    let content = read_around(&*file)?;
    if content.is_complete {
        return Ok((file, content.bytes));
    }
    tracing::error!(path = %path.display(), "the file is unreadable, and is replaced");
    drop(file);
    disk.remove(path)?;
    Ok((disk.open(path, OpenMode::CreateNew)?, Vec::new()))
}
