//! The disk under the servers: its own rate of syncs, and the bytes that it has written.

use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{major, minor, syncfs};

use crate::Outcome;

/// The kernel counts in these units, whatever the sector size of the device.
const SECTOR_BYTES: u64 = 512;

/// Syncs per second of the file system of `dir`, probed for a moment: 4 KiB writes, each followed by fdatasync.
pub fn syncs_per_s(dir: &Path) -> Outcome<u64> {
    let mut file = tempfile::tempfile_in(dir)?;
    let block = [7u8; 4096];
    let begun = Instant::now();
    let mut count = 0u64;
    while begun.elapsed() < Duration::from_millis(500) {
        file.write_all(&block)?;
        file.sync_data()?;
        count += 1;
    }
    Ok((count as f64 / begun.elapsed().as_secs_f64()) as u64)
}

/// The bytes that all processes have written to the block device of `dir`, including those that were still in the page cache.
/// `None` if the file system has no block device of its own, as with overlayfs or Btrfs.
///
/// `/proc/PID/io` would miss the journal, and would count a whole folio for each change to it.
pub fn written_bytes(dir: &Path) -> Outcome<Option<u64>> {
    let dir = std::fs::File::open(dir)?;
    syncfs(&dir)?;
    let device = dir.metadata()?.dev();
    let file = format!("/sys/dev/block/{}:{}/stat", major(device), minor(device));
    match std::fs::read_to_string(&file) {
        Ok(stat) => {
            Ok(Some(written_in(&stat).ok_or_else(|| format!("{file} has no count of written sectors"))?))
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(format!("{file}: {error}").into()),
    }
}

fn written_in(stat: &str) -> Option<u64> {
    Some(stat.split_whitespace().nth(6)?.parse::<u64>().ok()? * SECTOR_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_sectors_are_the_seventh_field() {
        assert_eq!(written_in("  21  5  319  49  42  10  3000  54  0  79  64\n"), Some(1_536_000));
        assert_eq!(written_in("21 5 319"), None);
    }
}
