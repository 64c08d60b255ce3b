//! Retention of a group's log as a whole. Every entry counts, whether or not it holds records.
//!
//! Sessions, twins, timers, checkpoints and settings are rows, so their entries are needed only until the rows are
//! flushed. The entries are still kept as long as records, because a returning replica catches up from them and a
//! point-in-time restore replays them.
//!
//! Called on every replica: by `retention` for a partition, and by `broker/node` for the control group.
//!
//! Invariant: only applied entries expire. Their age is measured by the monotonic clock, and a partition's node saves it
//! across restarts. Not here: which entries the stream's records still need (`retention`).

use std::time::Duration;

use fleetline_env::Monotonic;
use fleetline_log::NodeLog;
use fleetline_native::HubError;
use fleetline_raft_group::Group;
use fleetline_streams::Head;
use fleetline_types::{LogIndex, Offset};

use crate::record_age::Ages;
use crate::retention_policy::RetentionPolicy;

/// The newest bytes of a log never expire. So a quiet group isn't purged for a few entries, and its replicas need no
/// snapshot after a long absence.
const ALWAYS_KEPT_BYTES: u64 = 64 << 10;
/// How long each step of a purge may take. The purge then goes on in the background, and the next call frees the bytes.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(4);

/// Tracks which entries of one group's log have expired on this node.
#[derive(Debug, Default)]
pub struct LogRetention {
    pub(crate) ages: Ages,
    expired_before: LogIndex,
    /// The part of those entries that exceeds the size limit.
    oversized_before: LogIndex,
    /// Where the records in the log began after the last deletion, and the first entry that this deletion kept.
    deleted_before: (Offset, LogIndex),
    /// The entry of a compaction that isn't flushed yet, and the first entry that is needed once it is.
    unflushed: Option<(LogIndex, LogIndex)>,
}

impl LogRetention {
    /// Looks at the log, and returns the first entry that the policy keeps. To be called regularly.
    pub fn look(
        &mut self,
        group: &Group,
        log: &dyn NodeLog,
        policy: RetentionPolicy,
        now: Monotonic,
    ) -> LogIndex {
        let applied_end = group.applied().borrow().map_or(0, |id| id.index.next().0);
        self.ages.note_range(log.state(group.id()).first_retained.0..applied_end, policy.time, now);
        let by_age = LogIndex(self.ages.old_before(policy.time, now));
        let by_size = log.start_of_newest(group.id(), policy.bytes);
        let always_kept = log.start_of_newest(group.id(), ALWAYS_KEPT_BYTES);
        let limit = always_kept.min(LogIndex(applied_end));
        self.oversized_before = by_size.min(limit);
        self.expired_before = by_age.max(by_size).min(limit);
        self.expired_before
    }

    /// The result of the last look.
    pub(crate) fn expired_before(&self) -> LogIndex {
        self.expired_before
    }

    /// The first entry that the size limit has kept in the last look.
    pub(crate) fn oversized_before(&self) -> LogIndex {
        self.oversized_before
    }

    /// The first entry that no deletion of records has freed. `head.first_entry` also moves when an empty stream gets a record,
    /// but a restore still needs the entries before that record.
    pub(crate) fn first_undeleted(&mut self, head: &Head) -> LogIndex {
        if head.log_start() != self.deleted_before.0 {
            self.deleted_before = (head.log_start(), head.first_entry);
        }
        self.deleted_before.1.min(head.first_entry)
    }

    /// Lowers `first` so that the log keeps the records of every compaction that isn't flushed, because a recovery may skip its
    /// entry. `compacted_at` is the entry of the last compaction.
    pub(crate) fn keep_unflushed(
        &mut self,
        first: LogIndex,
        compacted_at: LogIndex,
        flushed: LogIndex,
    ) -> LogIndex {
        if compacted_at <= flushed {
            self.unflushed = None;
            return first;
        }
        let earlier = self.unflushed.take_if(|(entry, _)| *entry <= flushed);
        self.unflushed.get_or_insert((compacted_at, first));
        earlier.map_or(LogIndex(0), |(_, first)| first)
    }

    /// Frees the entries before `first`, as far as their effects are flushed.
    ///
    /// # Errors
    /// When the purge fails; the next call tries again.
    pub async fn release(group: &Group, first: LogIndex) -> Result<(), HubError> {
        group.release(first, RELEASE_TIMEOUT).await.map_err(|error| HubError::Internal(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_deletions_free_entries_before_they_expire() {
        let mut retention = LogRetention::default();
        let mut first_kept = |start, next, entry| {
            let head = Head {
                start: Offset(start),
                next: Offset(next),
                first_entry: LogIndex(entry),
                ..Head::default()
            };
            retention.first_undeleted(&head).0
        };
        assert_eq!([first_kept(0, 0, 0), first_kept(0, 5, 3)], [0, 0], "the first record");
        assert_eq!([first_kept(2, 5, 6), first_kept(5, 5, 9)], [6, 9], "two trims");
        assert_eq!(first_kept(5, 6, 40), 9, "a record in the emptied stream");
    }

    #[test]
    fn a_log_that_is_compacted_all_the_time_is_freed_up_to_the_flushed_steps() {
        let mut retention = LogRetention::default();
        let mut first_kept = |first, compacted_at, flushed| {
            retention.keep_unflushed(LogIndex(first), LogIndex(compacted_at), LogIndex(flushed)).0
        };
        assert_eq!(first_kept(5, 0, 0), 5);
        assert_eq!([first_kept(10, 20, 15), first_kept(30, 40, 15)], [0, 0]);
        assert_eq!([first_kept(50, 60, 45), first_kept(50, 60, 45), first_kept(50, 60, 60)], [10, 0, 50]);
    }
}
