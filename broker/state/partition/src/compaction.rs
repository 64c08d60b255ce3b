//! Compacts a named stream: keeps the latest record of each key, and deletes the earlier records.
//!
//! The log can't be rewritten. So the leader reads its oldest batches, and proposes the surviving records, which every replica
//! stores as rows (`compacted` in `broker/state/streams`). The log then drops those batches. Retention of the rows is done here
//! too, also after the stream has stopped being compacted. `broker/node` runs a [`Compactor`] for each replica.
//!
//! Invariants:
//! 1. A record keeps its offset, its enqueued time and its content.
//! 2. A tombstone stays for its retention time after it has replaced the key's value, by the monotonic clock. So a consumer
//!    that has got the value has that long to reach the tombstone.
//! 3. The last row is never removed as a tombstone, so that consumers can reach the end of the stream.
//! 4. No row expires, and no tombstone is removed, while one of the hub's own readers holds it.

mod policy;
mod survivors;

use std::sync::Arc;
use std::time::Duration;

use fleetline_env::Monotonic;
use fleetline_native::HubError;
use fleetline_native::model::StoredBatch;
use fleetline_raft_group::Command;
use fleetline_streams::{CompactStep, Head, RowChanges, STEP_RECORDS_MAX, StreamCommand, StreamQuery};
use fleetline_types::streams::Compaction;
use fleetline_types::{LogIndex, Offset, Term};
use parking_lot::Mutex;

pub use self::policy::CompactionPolicy;
pub use self::survivors::Survivors;
use crate::partition::{Partition, log_error, state_error};
use crate::record_age::Ages;
use crate::retention_policy::RetentionPolicy;

/// The bytes of one read of the log.
const READ_BYTES: u64 = 1 << 20;
/// The bytes of the rows that one step removes for retention.
const SWEEP_BYTES: u64 = 8 << 20;
/// The most bytes of all kinds of entries that the log's records keep alive.
const LOG_BYTES_MAX: u64 = 64 << 20;
/// While tombstones wait, their clock is stored this often in their retention time. A restart loses the time since then.
const TICKS: u64 = 8;
const TICK_MS_MIN: u64 = 60_000;

/// A planned step, and whether more of its kind may follow at once.
struct Planned {
    step: CompactStep,
    changes: RowChanges,
    has_more: bool,
}

/// The clock of the tombstones showed `ms` at the time `at`, and `entry` is still the last step.
#[derive(Clone, Copy)]
struct ClockReading {
    entry: LogIndex,
    ms: u64,
    at: Monotonic,
}

/// Compacts one replica while it leads.
pub struct Compactor {
    partition: Arc<Partition>,
    /// The ages of records, measured for the minimum lag.
    ages: Mutex<Ages>,
    clock: Mutex<Option<ClockReading>>,
}

impl Compactor {
    /// The compactor of this replica.
    pub fn new(partition: Arc<Partition>) -> Compactor {
        Compactor { partition, ages: Mutex::default(), clock: Mutex::default() }
    }

    /// Its replica.
    pub fn partition(&self) -> &Arc<Partition> {
        &self.partition
    }

    /// Does one step of each kind that is due, and returns whether more is due. Call it regularly on every replica: each
    /// learns how old records are, for the time when it leads. A step is proposed only if `is_current` confirms the policy.
    /// `held_from` gives the first record that must not expire.
    ///
    /// # Errors
    /// Those of a read and of a proposal. `Invalid` if the stream has changed while a step was planned.
    pub async fn run<F: Future<Output = bool>>(
        &self,
        policy: CompactionPolicy,
        is_current: impl Fn() -> F,
        held_from: impl Future<Output = Offset>,
    ) -> Result<bool, HubError> {
        let partition = &self.partition;
        self.read_clock();
        let expired = if policy.keeps_all {
            Offset(0)
        } else {
            partition.older_than(&partition.ages, policy.retention.time).await?
        };
        let mature = match policy.compaction.map_or(0, |compaction| compaction.min_lag_ms) {
            0 => Offset(u64::MAX),
            lag_ms => {
                let lag = Duration::from_millis(lag_ms);
                // The partition's ages are less exact, but include the time before the last restart.
                let saved = partition.ages.lock().older_than(lag, partition.parts.clock.monotonic());
                partition.older_than(&self.ages, lag).await?.max(saved)
            }
        };
        let holds_log = policy.compaction.is_some() && self.holds_expired_entries(policy.retention);
        let term = partition.group().status().term;
        if !partition.group().is_leader() {
            return Ok(false);
        }

        // Retention goes on after an error, which may be a full disk.
        let mut has_more = Ok(false);
        if let Some(compaction) = policy.compaction {
            has_more = match self.plan_compaction(policy, compaction, mature, holds_log).await {
                Ok(planned) => self.propose(planned, term, &is_current).await,
                Err(error) => Err(error),
            };
        }
        let head = partition.head();
        let held = if head.start < head.compacted.end { held_from.await } else { Offset(u64::MAX) };
        let expired = expired.min(held);
        // Records that compaction can still remove must not push other records out.
        let can_shrink = policy.has_no_lag() || has_more != Ok(false);
        let counted = if can_shrink { head.compacted.bytes } else { head.stored_bytes() };
        let excess =
            if policy.refuses_when_full { 0 } else { counted.saturating_sub(policy.retention.bytes) };
        let planned = partition.scan_stream(move |query| plan_sweep(query, &head, expired, excess)).await?;
        let mut removes_more = self.propose(planned, term, &is_current).await?;
        if let Some(compaction) = policy.compaction {
            let (head, now_ms) = (partition.head(), self.read_clock().ms);
            let planned = partition
                .scan_stream(move |query| plan_tombstones(query, &head, compaction, now_ms, held))
                .await?;
            removes_more |= self.propose(planned, term, &is_current).await?;
        }
        Ok(has_more? || removes_more)
    }

    /// Whether the log's records keep entries alive that have expired.
    fn holds_expired_entries(&self, retention: RetentionPolicy) -> bool {
        let parts = &self.partition.parts;
        let policy = RetentionPolicy { bytes: retention.bytes.min(LOG_BYTES_MAX), ..retention };
        let mut log_retention = self.partition.log_retention.lock();
        let expired_before =
            log_retention.look(&parts.group, parts.log.as_ref(), policy, parts.clock.monotonic());
        self.partition.head().first_entry < expired_before
    }

    /// The clock of the tombstones. It continues from the last step, counted from when this replica first saw that step.
    fn read_clock(&self) -> ClockReading {
        let stored = self.partition.head().compacted;
        let now = self.partition.parts.clock.monotonic();
        let mut known = self.clock.lock();
        let first = ClockReading { entry: stored.entry, ms: stored.clock_ms, at: now };
        let base = known.filter(|known| known.entry == stored.entry).unwrap_or(first);
        *known = Some(base);
        ClockReading { ms: base.ms + now.since(base.at).as_millis() as u64, at: now, ..base }
    }

    /// Plans to move the log's oldest records before `mature` into rows, if they are due by size or by age.
    async fn plan_compaction(
        &self,
        policy: CompactionPolicy,
        compaction: Compaction,
        mature: Offset,
        takes_all: bool,
    ) -> Result<Option<Planned>, HubError> {
        let partition = &self.partition;
        let head = partition.head();
        let until = mature.min(head.next);
        if head.log_start() >= until || head.compacted.bytes >= policy.hard_limit() {
            return Ok(None);
        }
        let overdue = partition.parts.clock.wall().minus_ms(compaction.max_lag_ms);
        let kept_bytes = match (takes_all, policy.is_urgent(&head)) {
            (true, _) => 0,
            (false, true) => policy.newest_bytes(&head),
            (false, false) => u64::MAX,
        };
        if kept_bytes == u64::MAX {
            let oldest =
                partition.query().locate(partition.gaps().skip(head.log_start())).map_err(state_error)?;
            if oldest.first().is_some_and(|oldest| oldest.time > overdue) {
                return Ok(None);
            }
        }
        let mut survivors = Survivors::new(head);
        let mut log_bytes = head.bytes;
        while survivors.end() < until && !survivors.is_full() {
            let mut batches = match partition.read(survivors.end(), READ_BYTES, Duration::ZERO).await {
                Ok(reply) => reply.batches,
                // The records are lost to damage. If a trim has deleted them instead, the step is refused.
                Err(HubError::OffsetGone { start, .. }) if start > survivors.end() => {
                    survivors.skip_to(start.min(until));
                    continue;
                }
                Err(error) => return Err(error),
            };
            let is_due = |stored: &&StoredBatch| {
                let is_due =
                    stored.base_offset < until && (log_bytes > kept_bytes || stored.enqueued <= overdue);
                log_bytes = log_bytes.saturating_sub(stored.batch.len() as u64);
                is_due
            };
            let due = batches.iter().take_while(is_due).count();
            let is_last = due < batches.len() || due == 0;
            batches.truncate(due);
            let take =
                move || batches.into_iter().try_for_each(|stored| survivors.take(stored)).map(|()| survivors);
            survivors = partition.parts.blocking.run(take).await?;
            if is_last {
                break;
            }
        }
        if survivors.end() == head.log_start() {
            return Ok(None);
        }
        let has_more = survivors.is_full();
        let (step, changes) = partition.scan_stream(move |query| survivors.finish(query)).await?;
        Ok(Some(Planned { step, changes, has_more }))
    }

    /// Proposes a step with the current reading of the clock. Returns whether more is due.
    async fn propose<F: Future<Output = bool>>(
        &self,
        planned: Option<Planned>,
        term: Term,
        is_current: &impl Fn() -> F,
    ) -> Result<bool, HubError> {
        let Some(Planned { step, changes, has_more }) = planned else { return Ok(false) };
        // After the `term` in which the run began, a snapshot may have replaced the rows while the step was planned.
        if !is_current().await || self.partition.group().status().term != term {
            return Ok(false);
        }
        let body = changes.encode();
        // A step that only removes records frees space, so a full disk doesn't refuse it.
        if !changes.added.is_empty() {
            self.partition.parts.log.admit(body.len() as u64).map_err(log_error)?;
        }
        let reading = self.read_clock();
        let head = StreamCommand::Compact(CompactStep { clock_ms: reading.ms, ..step }).encode();
        self.partition.propose(Command { head, body }).await?;
        let stored = self.partition.head().compacted;
        if stored.clock_ms == reading.ms {
            *self.clock.lock() = Some(ClockReading { entry: stored.entry, ..reading });
        }
        Ok(has_more)
    }
}

/// Plans to remove the expired tombstones before `held`, or only to store their clock.
fn plan_tombstones(
    query: StreamQuery<'_>,
    head: &Head,
    compaction: Compaction,
    now_ms: u64,
    held: Offset,
) -> Result<Option<Planned>, HubError> {
    let rows = query.compacted();
    let is_expired = |since_ms: u64| now_ms.saturating_sub(since_ms) >= compaction.tombstone_ms;
    let Some((oldest, since_ms)) = rows.tombstones(1).map_err(state_error)?.pop() else { return Ok(None) };
    let is_tick_due =
        now_ms.saturating_sub(head.compacted.clock_ms) >= (compaction.tombstone_ms / TICKS).max(TICK_MS_MIN);
    if !is_expired(since_ms) && !is_tick_due {
        return Ok(None);
    }
    let last = rows.at_or_before(Offset(u64::MAX)).map_err(state_error)?.map(|record| record.offset);
    if last == Some(oldest.offset) || oldest.offset >= held {
        return Ok(None);
    }
    let tombstones = rows.tombstones(STEP_RECORDS_MAX).map_err(state_error)?.into_iter();
    let expired = tombstones.take_while(|(place, since_ms)| {
        is_expired(*since_ms) && place.offset < held && Some(place.offset) != last
    });
    let removed: Vec<_> = expired.map(|(place, _)| place).collect();
    let has_more = removed.len() == STEP_RECORDS_MAX;
    Ok(Some(Planned { step: head.step(), changes: RowChanges { removed, added: Vec::new() }, has_more }))
}

/// Plans to remove the oldest rows: those before the stream's start, those before `expired`, and `excess` bytes in total.
fn plan_sweep(
    query: StreamQuery<'_>,
    head: &Head,
    expired: Offset,
    mut excess: u64,
) -> Result<Option<Planned>, HubError> {
    let compacted = head.compacted;
    let mut start = head.start.max(expired.min(compacted.end));
    let has_garbage = compacted.bytes > 0 && compacted.swept < start;
    if start == head.start && !has_garbage && (excess == 0 || start >= compacted.end) {
        return Ok(None);
    }
    let Some(records) = query.compacted().records(compacted.swept, SWEEP_BYTES).map_err(state_error)? else {
        return Ok(None);
    };
    let mut removed = Vec::new();
    for place in records.iter().map(|record| record.place()) {
        if place.offset >= start && excess == 0 {
            break;
        }
        excess = excess.saturating_sub(u64::from(place.bytes));
        start = start.max(place.offset.plus(1));
        removed.push(place);
    }
    let swept = match (records.get(removed.len()), removed.last()) {
        (Some(kept), _) => kept.offset,
        (None, Some(last)) => last.offset.plus(1),
        // No row is left, so the stream starts in the log.
        (None, None) => {
            start = head.log_start();
            start
        }
    };
    let has_more = !removed.is_empty() && removed.len() == records.len();
    let step = CompactStep { start, swept, ..head.step() };
    Ok(Some(Planned { step, changes: RowChanges { removed, added: Vec::new() }, has_more }))
}
