//! Finds the damage in a manifest that RocksDB itself handles badly.
//!
//! RocksDB takes a record with a damaged length for an unfinished write, and silently ignores the rest. On a record whose damaged
//! type is that of a recycled log, its reader loops forever. The format is in RocksDB's `db/log_format.h`.
//!
//! Called before a store is opened, and for the spare copy.

use std::path::{Path, PathBuf};
use std::{fs, io};

const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 7;
/// RocksDB rotates a record's checksum, and adds this number.
const CHECKSUM_MASK: u32 = 0xa282_ead8;

/// The manifest of the store in `dir`.
pub(super) fn current(dir: &Path) -> io::Result<PathBuf> {
    Ok(dir.join(fs::read_to_string(dir.join("CURRENT"))?.trim_end()))
}

/// Whether all records are complete and intact.
pub(super) fn is_intact(bytes: &[u8]) -> bool {
    !bytes.is_empty() && bad_record_types(bytes).next().is_none()
}

/// Describes the damage if opening the store in `dir` would never end. RocksDB reports other failures itself.
pub(super) fn endless_damage(dir: &Path) -> Option<String> {
    let path = current(dir).ok()?;
    let kind = bad_record_types(&fs::read(&path).ok()?).find(|kind| matches!(kind, 5..=8 | 11 | 131))?;
    Some(format!("{} has a damaged record of type {kind}", path.display()))
}

/// The type of the first bad record of each block.
fn bad_record_types(bytes: &[u8]) -> impl Iterator<Item = u8> {
    bytes.chunks(BLOCK_BYTES).filter_map(first_bad_type)
}

/// A record is `checksum u32 | length u16 | type u8 | content`. The end of a block is padded if no header fits.
fn first_bad_type(mut block: &[u8]) -> Option<u8> {
    while let Some(&[a, b, c, d, low, high, kind]) = block.first_chunk::<HEADER_BYTES>() {
        let length = HEADER_BYTES + usize::from(u16::from_le_bytes([low, high]));
        let Some((record, rest)) = block.split_at_checked(length) else { return Some(kind) };
        let checksum = crc32c::crc32c(&record[HEADER_BYTES - 1..]);
        if checksum.rotate_right(15).wrapping_add(CHECKSUM_MASK) != u32::from_le_bytes([a, b, c, d]) {
            return Some(kind);
        }
        block = rest;
    }
    None
}
