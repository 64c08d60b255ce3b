//! The errors of the log, grouped by who must act.

use std::path::Path;

use fleetline_types::{GroupId, LogIndex};
use thiserror::Error;

const UNREADABLE_END: &str =
    "has unreadable blocks that concern the last writes, and no other node has a copy";

/// An error of the log. Cheap to clone: one failure completes many requests.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum LogError {
    /// A write or sync failed earlier in the life of this process; nothing is acknowledged any
    /// more. The process must exit and reopen from what is really on disk.
    #[error("log is poisoned by an earlier failure: {reason}; restart the node to recover from disk")]
    Poisoned {
        /// The first failure.
        reason: String,
    },
    /// The free space fell below the reserve; refused before anything was written. Ask again later.
    #[error(
        "disk is full: {free_bytes} bytes free, {reserve_bytes} are kept in reserve; free space or add a node"
    )]
    DiskFull {
        /// The free bytes.
        free_bytes: u64,
        /// The bytes that must stay free.
        reserve_bytes: u64,
    },
    /// The queue of the writer is full; refused before anything was queued. Ask again soon.
    #[error(
        "log writer is busy: {queued_bytes} bytes are queued, the limit is {bytes_max}; slow down and retry"
    )]
    Busy {
        /// The queued bytes.
        queued_bytes: u64,
        /// The limit of queued bytes.
        bytes_max: u64,
    },
    /// The entry is known to exist but its bytes on this disk are damaged. Fetch it from a peer
    /// and give it to [`crate::NodeLog::repair`].
    #[error("entry {index} of group {group} is damaged on this disk and must be repaired from a peer")]
    EntryUnavailable {
        /// The entry's group.
        group: GroupId,
        /// Which entry.
        index: LogIndex,
    },
    /// The range asked for begins before what is retained.
    #[error("entry {index} of group {group} is gone, the log now starts at {first}")]
    Gone {
        /// The entry's group.
        group: GroupId,
        /// Which entry.
        index: LogIndex,
        /// The first entry that is still there.
        first: LogIndex,
    },
    /// The log holds something that only a later release knows. Nothing was changed.
    #[error("log was written by a later release ({what}); upgrade this node")]
    LaterRelease {
        /// A description of the unknown content.
        what: String,
    },
    /// The caller broke the contract: a hole, a wrong order, an unknown group.
    #[error("log misuse: {0}")]
    Misuse(String),
    /// Reading failed in the operating system.
    #[error("log i/o failed: {0}")]
    Io(String),
    /// Stored bytes contradict themselves beyond a torn tail, and no rule can decide what is true.
    #[error("log is damaged: {0}; restore this node from its peers with `fleetline cluster replace`")]
    Damaged(String),
}

impl LogError {
    /// Whether the same call may succeed later without a repair.
    pub fn is_retryable(&self) -> bool {
        matches!(self, LogError::DiskFull { .. } | LogError::Busy { .. })
    }

    /// Whether the log wasn't opened because its end is unreadable; see [`crate::OnlyCopies::accepts_loss`].
    pub fn is_unreadable_end(&self) -> bool {
        matches!(self, LogError::Io(reason) if reason.ends_with(UNREADABLE_END))
    }

    pub(crate) fn unreadable_end(path: &Path) -> LogError {
        LogError::Io(format!("{} {UNREADABLE_END}", path.display()))
    }
}

pub(crate) fn io_error(error: std::io::Error) -> LogError {
    LogError::Io(error.to_string())
}
