//! Stream retention by time and by size.
//!
//! The leader proposes a trim when the time or size limit is exceeded. The trim advances the stream's start on every
//! replica. Each replica then advances its logical purge point and lets the log free the bytes, but never beyond what
//! its state store has flushed. These steps need no free space, so they also work on a full disk.
//!
//! Entries without records count too (`log_retention`). A log is freed only from its start, so records are deleted
//! when the entries around them expire.
//!
//! Invariants:
//! 1. A trim by time deletes only records that have existed for that long by the monotonic clock (`record_age`). A wrong wall
//!    clock can neither delete a stream nor keep it forever.
//! 2. Only the size limit deletes a record that the hub's own readers hold. The caller finds that hold.

use std::collections::BTreeMap;
use std::time::Duration;

use fleetline_native::HubError;
use fleetline_streams::{Head, StreamCommand, StreamQuery, TrimPoint};
use fleetline_types::{Gaps, LogIndex, Offset, TimestampMs, mutant};
use parking_lot::Mutex;

use crate::log_retention::LogRetention;
use crate::partition::{Partition, state_error};
use crate::record_age::{Ages, SavedAges};
use crate::retention_policy::RetentionPolicy;

/// How often a deletion is planned. Each conflict means that a trim or a compaction was faster.
const DELETE_ATTEMPTS: usize = 16;
/// A retention time up to this is a request to empty a named stream, as Kafka's users make it.
const PURGE_TIME_MAX: Duration = Duration::from_secs(10);

/// The start that a request to delete the records before `before` asks for. `None` means all records. The start stays before
/// a gap, because a reader in that gap loses nothing.
///
/// # Errors
/// `OffsetBeyondEnd`.
pub fn start_after_deletion(head: &Head, gaps: &Gaps, before: Option<Offset>) -> Result<Offset, HubError> {
    match gaps.rewind(before.unwrap_or(head.next)) {
        asked if asked > head.next => Err(HubError::OffsetBeyondEnd { asked, end: head.next }),
        asked => Ok(asked.max(head.start)),
    }
}

/// The first held record of a partition in which no reader holds any.
pub fn no_hold() -> impl Future<Output = Offset> {
    std::future::ready(Offset(u64::MAX))
}

impl Partition {
    /// On the leader: trims a stream that no reader holds, when the policy wants it. To be called on every replica, now and then:
    /// each learns how old records are, for the time when it leads.
    ///
    /// # Errors
    /// Those of a proposal.
    pub async fn trim(&self, policy: RetentionPolicy) -> Result<(), HubError> {
        match self.due_trim(policy, no_hold()).await? {
            Some(point) => self.trim_to(point).await,
            None => Ok(()),
        }
    }

    /// The first step of [`Partition::trim`]: finds the records that the policy wants deleted. Followers find none.
    /// `held_from` gives the first record that must not expire. It is awaited only if something has expired.
    ///
    /// # Errors
    /// When the state can't be read.
    pub async fn due_trim(
        &self,
        policy: RetentionPolicy,
        held_from: impl Future<Output = Offset>,
    ) -> Result<Option<TrimPoint>, HubError> {
        let old = self.older_than(&self.ages, policy.time).await?;
        let log = self.parts.log.as_ref();
        let now = self.parts.clock.monotonic();
        let mut expired_before = self.log_retention.lock().look(&self.parts.group, log, policy, now);
        if !self.parts.group.is_leader() {
            return Ok(None);
        }
        let head = self.head();
        // Readers of a quiet stream rely on its newest batch.
        let before_newest = Offset(head.next.0.saturating_sub(1));
        let mut old = if policy.time > PURGE_TIME_MAX { old.min(before_newest) } else { old };
        if head.start < head.next && (old > head.start || expired_before > head.first_entry) {
            let held = self.gaps().skip(held_from.await.max(head.start));
            old = old.min(held);
            if held < head.next {
                let oversized_before = self.log_retention.lock().oversized_before();
                expired_before = expired_before.min(self.entry_of(held)?.max(oversized_before));
            }
        }
        if old <= head.start && head.bytes <= policy.bytes && expired_before <= head.first_entry {
            return Ok(None);
        }
        let scan =
            self.scan_stream(move |query| query.trim_point_with_log(old, policy.bytes, expired_before));
        scan.await.map_err(state_error)
    }

    /// The log entry of a record, or the first of all entries if the log doesn't have the record.
    fn entry_of(&self, record: Offset) -> Result<LogIndex, HubError> {
        let places = self.query().locate(record).map_err(state_error)?;
        Ok(places.first().map_or(LogIndex(0), |place| place.entry))
    }

    /// Whether a record was older than `time` when retention last looked.
    pub fn is_older_than(&self, record: Offset, time: Duration) -> bool {
        record < self.ages.lock().older_than(time, self.parts.clock.monotonic())
    }

    /// Whether a readable record and all that follows it take up more than `bytes`, including the log entries without records.
    ///
    /// # Errors
    /// When the state can't be read.
    pub fn exceeds_from(&self, record: Offset, bytes: u64) -> Result<bool, HubError> {
        let head = self.head();
        if record < head.log_start() {
            return Ok(head.stored_bytes() > bytes);
        }
        let log_bytes =
            self.parts.log.bytes_in(self.parts.group.id(), self.entry_of(record)?..LogIndex(u64::MAX));
        Ok(log_bytes > bytes)
    }

    /// When the last record before `end` was enqueued, if this replica has it.
    ///
    /// # Errors
    /// When the state can't be read.
    pub fn enqueued_before(&self, end: Offset) -> Result<Option<TimestampMs>, HubError> {
        self.query().enqueued_before(end).map_err(state_error)
    }

    /// The checkpoint of each consumer group, as this replica has it. No quorum confirms them, so an idle partition stays asleep.
    ///
    /// # Errors
    /// When the state can't be read.
    pub async fn local_checkpoints(&self) -> Result<BTreeMap<String, Offset>, HubError> {
        let read = |query: StreamQuery<'_>| -> Result<BTreeMap<String, Offset>, HubError> {
            let mut checkpoints = BTreeMap::new();
            for group in query.checkpoint_names().map_err(state_error)? {
                let next = query.checkpoint(&group).map_err(state_error)?.next;
                checkpoints.extend(next.map(|next| (group, next)));
            }
            Ok(checkpoints)
        };
        self.scan_stream(read).await
    }

    /// The second step of [`Partition::trim`]: deletes the records, unless another trim has moved the start meanwhile.
    ///
    /// # Errors
    /// Those of a proposal.
    pub async fn trim_to(&self, point: TrimPoint) -> Result<(), HubError> {
        let command = StreamCommand::Trim {
            expected_start: point.expected_start,
            first_kept: point.first_kept,
            first_kept_entry: point.first_kept_entry,
            freed_bytes: point.freed_bytes,
        };
        tracing::info!(partition = %self.id(), start = %point.first_kept, freed = point.freed_bytes, "trimming");
        self.command(&command).await.map(drop)
    }

    /// On the leader: deletes the records before an offset, or all records. Returns the stream's start.
    ///
    /// # Errors
    /// `OffsetBeyondEnd`, and those of a proposal.
    pub async fn delete_records(&self, before: Option<Offset>) -> Result<Offset, HubError> {
        self.read_barrier().await?;
        let start = start_after_deletion(&self.head(), &self.gaps(), before)?;
        for _ in 0..DELETE_ATTEMPTS {
            let head = self.head();
            if head.start >= start {
                return Ok(head.start);
            }
            let command =
                self.scan_stream(move |query| query.deletion(&head, start)).await.map_err(state_error)?;
            match self.command(&command).await {
                Ok(_) => return Ok(start),
                Err(HubError::Invalid(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Err(HubError::Busy { reason: "the stream is being compacted".to_owned(), retry_after_ms: 100 })
    }

    /// The current ages. `None` if the replica has applied nothing.
    pub fn saved_ages(&self) -> Option<SavedAges> {
        let now = self.parts.clock.monotonic();
        let records = self.ages.lock().samples(now);
        let entries = self.log_retention.lock().ages.samples(now);
        let applied = (*self.parts.group.applied().borrow())?;
        Some(SavedAges { applied, records, entries })
    }

    /// Continues with the ages from before a restart, unless the log has been replaced since. The ID of the last applied
    /// entry identifies the log that they were measured on.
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

    /// Records before this offset have been here for so long.
    pub(crate) async fn older_than(&self, ages: &Mutex<Ages>, time: Duration) -> Result<Offset, HubError> {
        let head = self.query().head().map_err(state_error)?;
        let now = self.parts.clock.monotonic();
        let are_unknown = ages.lock().are_unknown(&head);
        if are_unknown {
            let found = self.scan_stream(move |query| Ages::of_stamps(query, time, now)).await;
            ages.lock().merge(found.map_err(state_error)?, now);
        }
        if mutant("retention goes by the leader's wall clock") {
            let before = self.parts.clock.wall().minus_ms(time.as_millis() as u64);
            return self.query().locate_time(before).map_err(state_error);
        }
        let mut ages = ages.lock();
        ages.note(&head, time, now);
        Ok(ages.older_than(time, now))
    }

    /// Runs on every replica. Frees the entries up to the last deleted record, and the expired entries before the first
    /// record. Entries whose changes are not flushed yet are kept.
    ///
    /// # Errors
    /// When the purge fails; the next call tries again.
    pub async fn release(&self) -> Result<(), HubError> {
        if let Some(mut sweep) = self.query().sweep().map_err(state_error)? {
            // If the store is stalled, a later call removes these rows.
            self.parts.store.try_write(&mut sweep).map_err(state_error)?;
        }
        // In this order: expired entries are applied, so the head shows every batch among them.
        let expired_before = self.log_retention.lock().expired_before();
        let head = self.head();
        let is_empty = head.log_start() == head.next && !mutant("a quiet partition keeps its log");
        let expired_before = if is_empty { expired_before } else { expired_before.min(head.first_entry) };
        let first = self.log_retention.lock().first_undeleted(&head).max(expired_before);
        let flushed = self.parts.group.flushed().unwrap_or_default();
        let first = self.log_retention.lock().keep_unflushed(first, head.compacted.entry, flushed);
        LogRetention::release(&self.parts.group, first).await
    }
}
