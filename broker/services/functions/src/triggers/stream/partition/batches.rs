//! Takes one batch through its invocations.
//!
//! The invocations run one at a time, while the results of earlier invocations are committed. At an [`Obstacle`], those results are
//! committed first. Then the run deals with the obstacle, and continues.
//!
//! A function that takes many records gets the whole batch. If that invocation fails, the records run again in groups that start with
//! one record and double after each success. So only a single record ever waits or becomes a dead letter.

use std::collections::BTreeSet;

use fleetline_worker::LogLevel;
use futures::future::join;
use tokio::sync::mpsc;

use super::{Checked, Ended, Failure, Progress, Run, Settled};
use crate::bindings::records::StreamRecord;
use crate::triggers::stream::backlogs::{Backlog, SenderId};
use crate::triggers::stream::batch::RecordBatch;
use crate::triggers::stream::retries::{Cause, Tries};

/// Why the next records have no result yet.
struct Obstacle {
    count: usize,
    failure: Failure,
    tries: Tries,
}

/// The result of the next records, after their obstacle.
enum Resolved {
    Done { count: usize, checked: Checked },
    DeadLetter,
}

/// The progress within one batch.
struct Remaining<'a> {
    records: &'a [StreamRecord],
    /// The checkpoint after the batch.
    end: u64,
    /// The records are from backlogs.
    is_deferred: bool,
    /// The sender of the first record has just been stopped, which ends the batch.
    is_stopped: bool,
    resolved: Option<Resolved>,
    /// The limit for the records of the next invocation.
    group: usize,
    /// The records before this offset have had the retries of the function's policy, as part of a larger group.
    retried_until: u64,
}

impl Run {
    /// Processes the batch that follows the position, except for the records of waiting senders.
    pub(super) async fn process_batch(
        &self,
        mut batch: RecordBatch,
        progress: &mut Progress,
    ) -> Result<(), Ended> {
        while !batch.records.is_empty() {
            self.defer_later_records(&mut batch.records).await?;
            if batch.records.is_empty() {
                self.checkpoint.advance(batch.next).await?;
                progress.position = batch.next;
            } else {
                let processed = self.process_records(&batch, None, progress).await?;
                batch.records.drain(..processed);
            }
        }
        self.stop_rejected_senders(progress).await
    }

    /// Returns how many records are processed, which is all unless a sender was stopped. `deferred` has the senders from whose backlogs
    /// the records are. Finished records are committed even if the run has to stop, so that they aren't repeated.
    pub(super) async fn process_records(
        &self,
        batch: &RecordBatch,
        deferred: Option<&BTreeSet<SenderId>>,
        progress: &mut Progress,
    ) -> Result<usize, Ended> {
        let mut remaining = Remaining {
            records: &batch.records,
            end: batch.next,
            is_deferred: deferred.is_some(),
            is_stopped: false,
            resolved: None,
            group: usize::MAX,
            retried_until: 0,
        };
        let overflow = &self.dead_letters.overflow;
        while !remaining.records.is_empty() && !remaining.is_stopped {
            let (results, finished) = mpsc::channel(remaining.records.len());
            let start = progress.position.min(remaining.records[0].offset);
            if remaining.is_deferred {
                // The commands of these records must not be sent before their commit.
                overflow.pass(start);
            }
            let storing = self.store_in_order(start, deferred, finished);
            let (obstacle, position) =
                join(self.invoke_in_order(&mut remaining, progress, results), storing).await;
            let processed = start..position?;
            if remaining.is_deferred {
                overflow.pass(progress.position);
            } else {
                progress.position = processed.end;
                self.function.report_processed(self.partition, processed, batch.read_at).await;
            }
            if let Some(obstacle) = obstacle? {
                remaining.resolved = Box::pin(self.resolve(obstacle, &mut remaining, progress)).await?;
            }
        }
        Ok(batch.records.len() - remaining.records.len())
    }

    /// Each invocation sees the state that the previous invocation left.
    async fn invoke_in_order<'a>(
        &self,
        remaining: &mut Remaining<'a>,
        progress: &mut Progress,
        results: mpsc::Sender<Settled<'a>>,
    ) -> Result<Option<Obstacle>, Ended> {
        while !remaining.records.is_empty() {
            let resolved = match remaining.resolved.take() {
                Some(resolved) => resolved,
                None => match self.next_result(remaining, progress).await? {
                    Ok(resolved) => resolved,
                    Err(obstacle) => return Ok(Some(obstacle)),
                },
            };
            let count = if let Resolved::Done { count, .. } = &resolved { *count } else { 1 };
            let (records, rest) = remaining.records.split_at(count);
            let next = rest.first().map_or(remaining.end, |record| record.offset);
            let result = match resolved {
                Resolved::Done { checked, .. } => {
                    progress.size.fitted(count, checked.share);
                    remaining.group = remaining.group.saturating_mul(2);
                    progress.suspects.remove(&self.function.sender_of(&records[0]));
                    progress.state.apply(&checked.state);
                    self.settle(checked, records, next).await?
                }
                Resolved::DeadLetter => Settled { records, next, poisoned: 1, ..Settled::default() },
            };
            remaining.records = rest;
            // The receiver is gone after a failed commit.
            results.send(result).await.map_err(|_| Ended::Fenced)?;
            if self.function.trigger.many {
                // A repetition must start with the same record, so the next group waits for this commit.
                break;
            }
        }
        Ok(None)
    }

    async fn next_result(
        &self,
        remaining: &Remaining<'_>,
        progress: &mut Progress,
    ) -> Result<Result<Resolved, Obstacle>, Ended> {
        let (function, first) = (&*self.function, &remaining.records[0]);
        let (count, checked) = if let Some(checked) = progress.ahead.take(first, &progress.state) {
            (1, checked)
        } else {
            let crashes = progress.suspects.crashes_of(&function.sender_of(first));
            let is_failed = |backlog: &Backlog| backlog.has_failed && backlog.first == first.offset;
            let has_failed = remaining.is_deferred
                && self.deferred.backlogs().of(&function.sender_of(first)).is_some_and(is_failed);
            let is_suspect = has_failed || crashes.is_some();
            let count =
                if function.trigger.many && !is_suspect { self.group_size(remaining, progress) } else { 1 };
            let mut tries = Tries::new(function, !is_suspect && first.offset >= remaining.retried_until);
            tries.has_failed = has_failed;
            tries.crashes = crashes.unwrap_or_default();
            let records = &remaining.records[..count];
            match self.invoke(records, &progress.state, &mut tries).await? {
                Ok(checked) => {
                    for record in records {
                        progress.ahead.forget_overtaken(&function.sender_of(record), record.offset);
                    }
                    (count, checked)
                }
                Err(failure) => return Ok(Err(Obstacle { count, failure, tries })),
            }
        };
        Ok(Ok(Resolved::Done { count, checked }))
    }

    /// A group ends before a record that has a result already, or that is likely to fail.
    fn group_size(&self, remaining: &Remaining<'_>, progress: &Progress) -> usize {
        let belongs = |record: &&StreamRecord| {
            !progress.ahead.contains(record.offset)
                && (!progress.separates_senders || record.view.device == remaining.records[0].view.device)
                && !progress.suspects.contains(&self.function.sender_of(record))
        };
        remaining
            .records
            .iter()
            .take(remaining.group.min(progress.size.get()))
            .take_while(belongs)
            .count()
            .max(1)
    }

    /// `None` if the records must run again in smaller groups, or if their sender is stopped.
    async fn resolve(
        &self,
        obstacle: Obstacle,
        remaining: &mut Remaining<'_>,
        progress: &mut Progress,
    ) -> Result<Option<Resolved>, Ended> {
        let (function, first) = (&*self.function, &remaining.records[0]);
        let sender = function.sender_of(first);
        match obstacle {
            // Without room, there is no need to know whether the failure is the record's.
            Obstacle { count: 1, tries, .. } if remaining.is_deferred && !self.dead_letters.has_room() => {
                progress.suspects.add(&sender, tries.crashes);
                remaining.is_stopped = self.stop_at(first).await?;
                Ok(None)
            }
            Obstacle { count: 1, failure, mut tries } => {
                match self.wait_out(first, &remaining.records[1..], &mut tries, failure, progress).await? {
                    Ok(checked) => {
                        progress.ahead.forget_overtaken(&sender, first.offset);
                        Ok(Some(Resolved::Done { count: 1, checked }))
                    }
                    Err(failure) => {
                        remaining.is_stopped = !self.give_up(first, &failure.reason, progress).await?;
                        progress.suspects.add(&sender, tries.crashes);
                        Ok((!remaining.is_stopped).then_some(Resolved::DeadLetter))
                    }
                }
            }
            Obstacle { count, failure, .. } if failure.cause == Cause::Outputs && failure.share > 0.0 => {
                progress.size.too_large(count, failure.share);
                let text =
                    format!("{}: the batch runs again with {} records", failure.reason, progress.size.get());
                function.core.say(&function.app.name, &function.spec.name, LogLevel::Warning, text);
                Ok(None)
            }
            Obstacle { count, .. } => {
                remaining.retried_until =
                    remaining.retried_until.max(remaining.records[count - 1].offset + 1);
                remaining.group = 1;
                Ok(None)
            }
        }
    }
}
