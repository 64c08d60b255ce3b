//! The errors of snapshots, grouped by who must act.

use std::io;
use std::path::Path;

use fleetline_codec::DecodeError;
use fleetline_log::LogError;
use fleetline_state::StateError;
use fleetline_types::{GroupId, LogIndex};
use thiserror::Error;

/// An error of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SnapshotError {
    /// The operating system refused.
    #[error("snapshot i/o on {path} failed: {reason}")]
    Io {
        /// The file or folder.
        path: String,
        /// The operating system's error.
        reason: String,
    },
    /// Too little space would be left for the log. Try again when there is more.
    #[error("snapshot needs space: {free_bytes} bytes free, {reserve_bytes} are kept for the log")]
    DiskFull {
        /// The free bytes.
        free_bytes: u64,
        /// The bytes that must stay free.
        reserve_bytes: u64,
    },
    /// The bytes contradict themselves. Nothing of them was used; transfer the snapshot again.
    #[error("snapshot {path} is damaged at byte {offset}: {reason}")]
    Damaged {
        /// The file.
        path: String,
        /// Where the damage was seen.
        offset: u64,
        /// A description of the damage.
        reason: String,
    },
    /// Written by a release that this one can't read.
    #[error("snapshot {path} has a newer format: {reason}")]
    NewerFormat {
        /// The file.
        path: String,
        /// The format that was found, and the supported formats.
        reason: String,
    },
    /// Retention removed a part of the log range that the snapshot's header promises. Make a new
    /// snapshot.
    #[error("snapshot of group {group} is stale: entry {index} is gone, the log now starts at {first}")]
    Gone {
        /// The snapshot's group.
        group: GroupId,
        /// The entry that was to be sent.
        index: LogIndex,
        /// The first entry that is still there.
        first: LogIndex,
    },
    /// An entry of the log range can't be read here now. Repair it from a peer, or let another
    /// replica send.
    #[error("entry {index} of group {group} can't be sent: {reason}")]
    Unavailable {
        /// The entry's group.
        group: GroupId,
        /// Which entry.
        index: LogIndex,
        /// Why not.
        reason: String,
    },
    /// The caller's offset is not the stream's position. Continue from `expected`.
    #[error("snapshot bytes came for offset {found}, expected {expected}")]
    WrongOffset {
        /// The stream's position.
        expected: u64,
        /// The caller's offset.
        found: u64,
    },
    /// A value that the format doesn't hold.
    #[error("snapshot {what} is {value}, at most {limit} is allowed")]
    OverLimit {
        /// Which value.
        what: &'static str,
        /// The value.
        value: u64,
        /// The limit.
        limit: u64,
    },
    /// The bytes are sound but are not the snapshot that was announced.
    #[error("snapshot {path} differs from the announced snapshot: {found}, expected {expected}")]
    Unexpected {
        /// The file.
        path: String,
        /// The announced value.
        expected: String,
        /// The received value.
        found: String,
    },
    /// There is no such file.
    #[error("there is no snapshot {path}")]
    Missing {
        /// The file.
        path: String,
    },
    /// The state store failed.
    #[error(transparent)]
    State(#[from] StateError),
    /// The log failed.
    #[error(transparent)]
    Log(#[from] LogError),
}

impl SnapshotError {
    /// Whether the same call may succeed later without a repair.
    pub fn is_retryable(&self) -> bool {
        match self {
            SnapshotError::DiskFull { .. } => true,
            SnapshotError::Log(error) => error.is_retryable(),
            _ => false,
        }
    }

    pub(crate) fn io(path: &Path, error: &io::Error) -> SnapshotError {
        let path = path.display().to_string();
        if error.kind() == io::ErrorKind::NotFound {
            return SnapshotError::Missing { path };
        }
        SnapshotError::Io { path, reason: error.to_string() }
    }

    /// The error of reading at `offset`. A block that the disk or the file system can't return is damage.
    pub(crate) fn read(path: &Path, offset: u64, error: &io::Error) -> SnapshotError {
        // EIO, and EBADMSG and EUCLEAN, with which Linux file systems report their own checksum errors.
        if matches!(error.raw_os_error(), Some(5 | 74 | 117)) {
            return SnapshotError::damaged(path, offset, format!("it can't be read: {error}"));
        }
        SnapshotError::io(path, error)
    }

    pub(crate) fn damaged(path: &Path, offset: u64, reason: impl Into<String>) -> SnapshotError {
        SnapshotError::Damaged { path: path.display().to_string(), offset, reason: reason.into() }
    }

    pub(crate) fn decode(path: &Path, offset: u64, error: &DecodeError) -> SnapshotError {
        if error.is_newer_format() {
            return SnapshotError::NewerFormat {
                path: path.display().to_string(),
                reason: error.to_string(),
            };
        }
        SnapshotError::damaged(path, offset, error.to_string())
    }
}
