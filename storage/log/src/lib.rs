//! The node's log: shared append-only segments, with group commit across all partitions.
//!
//! All Raft groups of a node append to one sequence of large append-only files through one writer.
//! The writer drains its queue, writes once, syncs once, and completes all requests of that round.
//! Entries, votes, truncations and purges are frames of the same log, so there is one durable path.
//!
//! Called by `raft/group` (openraft's log storage), by `broker/state/partition` (stream reads: the Raft
//! log is the stream) and by `storage/snapshot`. It calls only `storage/env`.
//!
//! Invariants:
//! 1. An entry is readable when `append` returns, and durable when its completion reports `Ok`.
//! 2. Requests become durable in the order they were made, over all groups.
//! 3. Per group: `first_retained <= purged + 1 <= last + 1`; entries are without holes from
//!    `first_retained` to `last`, except those known as damaged, which read as
//!    [`LogError::EntryUnavailable`] until repaired.
//! 4. After the first failed write or sync, every request in this process fails with [`LogError::Poisoned`].
//! 5. A logical purge deletes nothing. Only [`NodeLog::retain_from`] frees bytes.
//!
//! Not here: consensus, what a payload means, when to retain or purge.
#![deny(missing_docs)]

mod api;
mod bad_blocks;
mod durable_mark;
mod entry_locations;
mod error;
mod failed_reads;
mod frame;
mod group_commit;
mod group_state;
mod index;
mod live_bytes;
mod locks;
pub mod memory;
mod open_files;
mod options;
mod queue;
mod reader;
mod recovery;
mod repair;
mod replay;
mod retention;
mod sealed_locations;
mod seg_log;
mod segment;
mod segment_index;
mod segment_scan;
mod shared;
#[cfg(test)]
mod tests;
mod vote_copy;

pub use api::{
    Done, GroupLogState, InstallPrefix, LogEntry, LogStats, NodeLog, Payload, Purpose, VoteRecord,
};
pub use durable_mark::MarkPolicy;
pub use error::LogError;
pub use options::{DamagedRange, LogOptions, OnlyCopies, Past, RecoveryReport, WriterMode};
pub use seg_log::SegLog;
