//! Tracks the damage that has been detected in the store's files.
//!
//! An unreadable block affects the rows of some groups. These groups are recorded, and `broker/node` rebuilds their
//! replicas. Damage that RocksDB meets during compaction makes it refuse all writes, and would recur after each
//! restart. That damage is therefore recorded in a file next to the tables, for the next start.
//!
//! Only corruption and failed reads are damage. After a failed write or sync, or a full disk, RocksDB also refuses
//! writes, but its stored tables are intact and reopening cures it. A read may fail only once, so recorded damage is
//! verified before anything is discarded.
//!
//! Not here: what a node does about it.

use std::collections::BTreeSet;
use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use fleetline_types::GroupId;
use parking_lot::Mutex;
use rocksdb::{Error, ErrorKind};

use crate::StateError;

/// RocksDB leaves files alone whose names it doesn't know.
const NOTE: &str = "DAMAGED";
/// Formats of tables that a later release may write. No flipped bit turns one of the formats 5 to 7 into these.
const LATER_TABLE_FORMATS: RangeInclusive<u32> = 8..=12;
/// How the kernel reports a failed disk operation, and how ext4 and XFS report damaged metadata.
const DISK_ERRORS: [&str; 3] = ["Input/output error", "Structure needs cleaning", "Bad message"];
const NOT_FOUND: &str = "No such file or directory";
/// How RocksDB's `env/io_posix.cc` describes a failed read.
const READS: [&str; 4] = ["While pread", "While reading", "While prefetching", "io_uring read"];
/// Other failures of the system, which RocksDB sometimes reports as corruption.
const SYSTEM_ERRORS: [&str; 5] = [
    "No space left on device",
    "Disk quota exceeded",
    "Too many open files",
    "Permission denied",
    "Cannot allocate memory",
];
/// Follows the description of damage that stops the node.
const ADVICE: &str = "The next start rebuilds the state from its spare copy, the log or other nodes. If none has its data, \
     restore a backup with `fleetline restore`";

/// The operation during which the store failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum During {
    Open,
    Read,
    /// A write or a flush, which also report the failures of compactions.
    Write,
}

/// The known damage of one store.
#[derive(Debug)]
pub(super) struct Damage {
    dir: PathBuf,
    groups: Mutex<BTreeSet<GroupId>>,
}

impl Damage {
    pub(super) fn new(dir: &Path) -> Damage {
        Damage { dir: dir.to_owned(), groups: Mutex::default() }
    }

    /// Records that a group's rows are unreadable. The node cannot continue without the control group's rows.
    pub(super) fn in_rows(&self, group: GroupId, error: Error) -> StateError {
        match sorted(error, During::Read) {
            StateError::Damaged(reason) if group != GroupId::CONTROL => {
                if self.groups.lock().insert(group) {
                    tracing::error!(%group, reason, "rows of a group are damaged on this disk");
                }
                StateError::Damaged(reason)
            }
            error => self.note(error),
        }
    }

    /// The store as a whole failed.
    pub(super) fn in_store(&self, error: Error) -> StateError {
        self.note(sorted(error, During::Write))
    }

    /// Records damage for the next start. Other errors pass unchanged.
    pub(super) fn note(&self, error: StateError) -> StateError {
        let StateError::Damaged(reason) = error else { return error };
        if let Err(failed) = fs::write(self.dir.join(NOTE), &reason) {
            tracing::error!(%failed, reason, "could not record the damage of the state store");
        }
        StateError::Damaged(format!("{reason}. {ADVICE}"))
    }

    /// All tables were read without an error.
    pub(super) fn clear(&self) {
        self.groups.lock().clear();
        if let Err(error) = fs::remove_file(self.dir.join(NOTE))
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "could not delete the record of damage; the next start verifies the store again");
        }
    }

    pub(super) fn groups(&self) -> Vec<GroupId> {
        self.groups.lock().iter().copied().collect()
    }

    /// The rows of a group were deleted, or are readable again.
    pub(super) fn forget(&self, group: GroupId) {
        self.groups.lock().remove(&group);
    }
}

/// The damage that was recorded for the store in this directory.
pub(super) fn noted(dir: &Path) -> Option<String> {
    fs::read_to_string(dir.join(NOTE)).ok()
}

/// Tells damage from other failures, and from what a later release has written.
pub(super) fn sorted(error: Error, during: During) -> StateError {
    let kind = error.kind();
    let text = error.into_string();
    if is_damage(&kind, &text, during) { StateError::Damaged(text) } else { StateError::Store(text) }
}

fn is_damage(kind: &ErrorKind, text: &str, during: During) -> bool {
    let is_disk_error = DISK_ERRORS.iter().any(|error| text.contains(error));
    if !is_disk_error && !is_system_error(text) {
        // A damaged `CURRENT` names a manifest that doesn't exist.
        let lacks_manifest = during == During::Open && text.contains("MANIFEST-") && text.contains(NOT_FOUND);
        return lacks_manifest || (*kind == ErrorKind::Corruption && !is_later(text));
    }
    is_disk_error
        && match during {
            During::Read => true,
            During::Open | During::Write => READS.iter().any(|read| text.contains(read)),
        }
}

/// Whether an error says nothing about the files, as when descriptors have run out.
pub(super) fn is_system_error(text: &str) -> bool {
    SYSTEM_ERRORS.iter().any(|error| text.contains(error))
}

fn is_later(text: &str) -> bool {
    let number = text.split_once("unsupported format_version ").and_then(|(_, rest)| rest.split(' ').next());
    number
        .and_then(|number| number.parse().ok())
        .is_some_and(|number: u32| LATER_TABLE_FORMATS.contains(&number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_corruption_and_failed_reads_are_damage() {
        use ErrorKind::{Corruption, IOError};
        let table = [
            (Corruption, "block checksum mismatch", [true, true, true]),
            (IOError, "While pread offset 0 len 9: 8.sst: Input/output error", [true, true, true]),
            (
                Corruption,
                "IO error: While pread offset 0 len 9: 8.sst: Input/output error",
                [true, true, true],
            ),
            (IOError, "While fdatasync: 8.sst: Input/output error", [false, true, false]),
            (IOError, "While fsync: a directory: Input/output error", [false, true, false]),
            (IOError, "While appending to file: 8.sst: Input/output error", [false, true, false]),
            (IOError, "While appending to file: 8.sst: No space left on device", [false; 3]),
            (
                IOError,
                "While opening a file: MANIFEST-000004: No such file or directory",
                [true, false, false],
            ),
            (Corruption, "Can't access 8.sst: Too many open files", [false; 3]),
        ];
        for (kind, text, expected) in table {
            let found =
                [During::Open, During::Read, During::Write].map(|during| is_damage(&kind, text, during));
            assert_eq!(found, expected, "{text}");
        }
    }

    /// Tables of a later release are no damage; the same words with a number that can't be are.
    #[test]
    fn later_tables() {
        let of =
            |number: u32| format!("Corruption: Corrupt or unsupported format_version {number} for magic 9");
        assert!(is_later(&of(8)) && !is_later(&of(2_130_706_439)));
        assert!(!is_later("Corruption: block checksum mismatch"));
    }
}
