//! The node's side of backups: exporting replicas, and restoring a data directory.
//!
//! `broker/backup` has the backup format, the locations and the schedule.

pub(crate) mod after_restore;
mod empty_partition;
pub(crate) mod export;
pub(crate) mod last_backup;
mod log_holds;
mod older_settings;
mod point_in_time;
pub(crate) mod restore;
mod restore_layout;
pub(crate) mod restore_parts;
pub(crate) mod resume_outbound;
