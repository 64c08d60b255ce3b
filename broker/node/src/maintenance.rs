//! Periodic background tasks of a node.

pub(crate) mod compaction;
pub(crate) mod holds;
pub(crate) mod log_cache;
pub(crate) mod log_checkpoints;
pub(crate) mod record_ages;
pub(crate) mod replica_supervisor;
pub(crate) mod retained_messages;
pub(crate) mod retention;
