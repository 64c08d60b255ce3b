//! Carries the ages of a replica's records and log entries across a restart.
//!
//! `broker/node` stores them. They are lower bounds by the monotonic clock (`record_age`), so losing them only delays retention.
//!
//! Invariant: ages are used only for the log that they were measured on. The ID of the last applied entry identifies that log.

use fleetline_types::LogId;

use crate::partition::Partition;
use crate::record_age::Ages;

/// How long a replica has had its data. Each sample is a position, and the age in milliseconds of everything before it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedAges {
    /// The last applied entry.
    pub applied: LogId,
    /// The samples of offsets.
    pub records: Vec<(u64, u64)>,
    /// The samples of log indexes.
    pub entries: Vec<(u64, u64)>,
}

impl Partition {
    /// The current ages. `None` if the replica has applied nothing.
    pub fn saved_ages(&self) -> Option<SavedAges> {
        let now = self.parts.clock.monotonic();
        let records = self.ages.lock().samples(now);
        let entries = self.log_retention.lock().ages.samples(now);
        let applied = (*self.parts.group.applied().borrow())?;
        Some(SavedAges { applied, records, entries })
    }

    /// Continues with the ages from before a restart, unless the log has been replaced since.
    pub fn resume_ages(&self, saved: &SavedAges) {
        let (log, group) = (&self.parts.log, self.parts.group.id());
        let is_same_log = match log.log_id(group, saved.applied.index) {
            Some(id) => id == saved.applied,
            None => log.state(group).purged.is_some_and(|purged| purged.index >= saved.applied.index),
        };
        if is_same_log {
            let now = self.parts.clock.monotonic();
            self.ages.lock().merge(Ages::of_samples(&saved.records, now), now);
            self.log_retention.lock().ages.merge(Ages::of_samples(&saved.entries, now), now);
        }
    }
}
