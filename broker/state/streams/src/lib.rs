//! Streams and consumer groups as replicated state: producers, offsets, owners, checkpoints.
//!
//! Called by `broker/state/partition` on every replica, in log order, and pure: no clock, no randomness,
//! no I/O beyond reading its own rows at load. Time reaches it only inside commands.
//!
//! Invariants:
//! 1. Offsets are dense: the first record has 0, each accepted record adds one. A batch that is
//!    refused or was stored before adds none. Only a restore or a recovery leaves a gap ([`after_restore`]).
//! 2. Enqueued times never go back.
//! 3. What [`StreamState::load`] reads after any crash equals what was in memory at the round that
//!    the store shows, and replies don't depend on where rounds end.
//! 4. A partition has at most one owner in a consumer group, and each grant has a higher epoch than
//!    every earlier grant of that partition. A checkpoint is taken from the newest claimed epoch only,
//!    and never goes back.
//!
//! Compaction deletes records from the middle of a stream, and the others keep their offsets (`compacted`).
//!
//! Not here: leadership, member timeouts (`broker/state/partition`), and reading records.
#![deny(missing_docs)]

pub mod after_restore;
mod apply;
mod command;
mod compacted;
mod consumer_group;
mod error;
mod gap_row;
mod group_capacity;
mod limits;
mod producer;
mod query;
mod reply;
mod state;
mod stream_index;

pub use command::StreamCommand;
pub use compacted::{
    CompactStep, Compacted, CompactedQuery, CompactedRecord, KeyDigest, RecordKey, RecordPlace, RowChanges,
    STEP_RECORDS_MAX, is_compacted_record,
};
pub use consumer_group::{Assignment, ConsumerGroup, Member};
pub use error::StreamError;
pub use group_capacity::no_room_for;
pub use limits::StreamLimits;
pub use query::{StreamQuery, TrimPoint};
pub use reply::{Claimed, StreamReply};
pub use state::{Head, StreamState};
pub use stream_index::{BatchPlace, Run};

#[cfg(test)]
extern crate self as fleetline_streams;
#[cfg(test)]
#[path = "../tests/main.rs"]
mod integration;
