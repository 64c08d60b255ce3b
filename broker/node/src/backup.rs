//! The node's side of backups: exporting replicas, and restoring a data directory.
//!
//! `broker/backup` has the backup format, the locations and the schedule.

pub(crate) mod after_restore;
mod empty_partition;
pub(crate) mod export;
mod holds;
pub(crate) mod last_backup;
mod layout;
mod older_settings;
pub(crate) mod parts;
mod point_in_time;
pub(crate) mod restore;
pub(crate) mod resume;
