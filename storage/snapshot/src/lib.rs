//! Snapshots: everything that a new replica needs, as one fully checksummed byte stream.
//!
//! A snapshot of a group is its state rows plus the retained part of its log up to the entry that
//! the rows reflect (the log is the stream, so its history is data). The leader reads a view of the
//! state store and the log while it sends them, and writes nothing. The receiver stages the
//! stream, verifies the whole, renames it, and only then touches state and log.
//!
//! Called by `raft/group` (build, install) and `raft/driver` (transfer); backups are made of the same bytes (`restore`). It calls `storage/env`,
//! `storage/log` and `storage/state`. All calls may block on the disk.
//!
//! ```text
//!   sender                                         receiver
//!   of_view ─────► size of the rows                begin ─► g7.staging, resume offset
//!   stream_chunk ► rows from the view              write ─► appended in order
//!                  entries from the log   ─bytes─► finish ─► sync, verify all, rename to g7.install
//!                  trailer                         install ─► rows, flush, log, then remove the file
//! ```
//!
//! The bytes of a snapshot are a pure function of its view and the log range that its header
//! fixes (`first_retained ..= last.index`; frames end by a rule that looks only at entries). So a
//! transfer resumes at any offset, on any later connection, also after the receiver has restarted. When
//! retention has removed a part of the range meanwhile, the source answers
//! [`SnapshotError::Gone`] and a new snapshot is made.
//!
//! Invariants:
//! 1. A file named `.install` was complete, synced, read back and verified before it got the name.
//! 2. While `g7.install` exists, group 7 on this node is what that file says and nothing else: it
//!    must be installed (again) before the group runs. Doing it again gives the same result. On a disk
//!    without room for a second copy, the file shrinks while it is installed (`install_steps`).
//! 3. Every length is checked against a limit before it is used. Memory use is limited to a few MiB, or to one large frame.
//! 4. A block that can't be read is damage, like a wrong checksum.
//!
//! Not here: when to make a snapshot, the messages that carry the bytes, what rows and entries mean.
#![deny(missing_docs)]

mod dir;
mod error;
mod format;
mod install;
mod log_size;
mod restore;
mod row_frames;
mod source;
mod staging;
mod verify;

pub use dir::space::{Reservation, Shortage};
pub use dir::{SnapshotDir, SnapshotOptions};
pub use error::SnapshotError;
pub use format::{
    CHUNK_BYTES, ENTRY_BYTES_MAX, FRAME_BYTES_MAX, ID_BYTES_MAX, MEMBERSHIP_BYTES_MAX, ROW_BYTES_MAX,
    SnapshotMeta,
};
pub use restore::{Renew, Until, restore};
pub use source::{Piece, SnapshotSource};
pub use staging::Staging;
pub use verify::{Chunk, SnapshotReader};

#[cfg(test)]
extern crate self as fleetline_snapshot;
#[cfg(test)]
#[path = "../tests/snapshot/main.rs"]
mod integration;
