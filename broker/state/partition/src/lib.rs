//! One partition: its replicated state machine, and reads of its stream.
//!
//! `broker/node` starts a partition's group with a [`PartitionMachine`] and wraps it into a
//! [`Partition`], through which everything else appends, reads, claims, checkpoints and changes devices. The
//! machine hands commands to `broker/state/streams` and `broker/state/devices` and publishes the new head of the stream once a
//! round is in the store.
//!
//! Invariants:
//! 1. A reader sees only what is applied, and never a part of a batch.
//! 2. The stream index defines the offsets. A duplicate batch has no index row, so it is not part of the stream
//!    although the log holds it.
//! 3. The head only grows, except when a snapshot replaces everything.
//! 4. A wrong wall clock never deletes anything (`record_age`, `time`).
//! 5. Replicas with equal logs have equal rows. This is verified once a day (`replica_digest`).
//!
//! Not here: replica placement and authorization (`broker/node`, `broker/frontends/native`), and the rules for
//! producers and consumer groups (`broker/state/streams`).
#![deny(missing_docs)]

mod after_restore;
mod backlogs;
mod compaction;
mod consumer_groups;
mod devices;
mod document_quota;
mod feature_level;
mod guarded_append;
mod level_guard;
mod log_retention;
mod lost_records;
mod machine;
mod member_liveness;
mod partition;
mod published;
mod read;
mod recent_batches;
mod record_age;
mod repairs;
mod replica_digest;
mod retention;
mod retention_policy;
mod salvage;
mod time;
mod topics;
mod workflow_runs;

pub use after_restore::{PartitionRenewal, Shifts, renew_numbers};
pub use compaction::{CompactionPolicy, Compactor, Survivors};
pub use consumer_groups::{assigned, claimed, described, joining};
pub use feature_level::Levels;
pub use guarded_append::guarded_entry;
pub use log_retention::LogRetention;
pub use machine::PartitionMachine;
pub use partition::{Partition, PartitionParts, stream_error};
pub use published::{Effects, Published};
pub use read::read_compacted;
pub use recent_batches::Recent;
pub use record_age::SavedAges;
pub use replica_digest::{Marks, RowsDigest};
pub use retention::{no_hold, start_after_deletion};
pub use retention_policy::RetentionPolicy;
pub use salvage::{Replayed, Salvage};
pub use time::HubTime;
pub use workflow_runs::{run_entry, run_result};

#[cfg(test)]
extern crate self as fleetline_partition;
#[cfg(test)]
#[path = "../tests/main.rs"]
mod integration;
