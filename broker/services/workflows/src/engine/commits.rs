//! Batches everything that a partition's engine stores into numbered commits.
//!
//! Invariants: submissions are applied in order, each completely and once. A commit that may have been proposed is only
//! ever resent unchanged. A refusal ends the epoch, so a submitter never sees an error. Submitters wait for their
//! receipts or use a [`Background`], which limits the queue.
//!
//! A full disk is the exception to the order. Cancellations and deletions of history then overtake the commits that wait for
//! space, and the waiting turn of a run that is being cancelled is withdrawn.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fleetline_devices::DeviceReply;
use fleetline_hub::devices::runs::Runs;
use fleetline_hub::stream::HubError;
use fleetline_runs::{
    CHANGES_MAX, Committed, CursorMove, DROPS_MAX, Link, Plan, RunCommit, RunId, TriggerState, Turn,
};
use fleetline_runtime::retry::Retry;
use futures::StreamExt;
use futures::stream::FuturesOrdered;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{mpsc, oneshot};

use super::planted_bugs::Bug;

const IN_FLIGHT_MAX: usize = 4;
/// Larger batches would delay the devices' entries behind them. A single submission can exceed this size.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// The replies to a turn's changes. `None` if the answer was lost, so that only the journal has them.
pub(super) type Replies = Option<Vec<DeviceReply>>;

/// The outcome of a turn.
pub(super) enum TurnReceipt {
    Stored(Replies),
    /// The turn was not stored and never will be, because it waited for space while its run was to be cancelled.
    Withdrawn,
}

/// The runs with an open request for their cancellation, once for each request.
pub(super) type Cancelling = Arc<Mutex<Vec<RunId>>>;

/// Changes that must be in one log entry.
#[derive(Default)]
pub(super) struct Submission {
    pub(super) turns: Vec<(Turn, oneshot::Sender<TurnReceipt>)>,
    /// The plan of the new runs among `turns`, which all belong to one workflow.
    pub(super) plan: Option<Plan>,
    pub(super) cursor: Option<CursorMove>,
    pub(super) triggers: Option<TriggerState>,
    pub(super) drops: Vec<RunId>,
    pub(super) links: Vec<Link>,
    pub(super) forget: Option<String>,
}

/// A submission, and the sender of its receipt.
pub(super) type Queued = (Submission, oneshot::Sender<()>);

/// Limits a submitter that doesn't wait for its receipts to one queued submission.
#[derive(Default)]
pub(super) struct Background(Option<oneshot::Receiver<()>>);

impl Background {
    /// Calls `submit` and returns `true`, unless the previous submission isn't committed yet.
    pub(super) fn submit_if_idle(&mut self, submit: impl FnOnce() -> oneshot::Receiver<()>) -> bool {
        let is_idle = self.0.as_ref().is_none_or(|receipt| !receipt.is_empty());
        if is_idle {
            self.0 = Some(submit());
        }
        is_idle
    }
}

#[derive(Default)]
struct Batch {
    commit: RunCommit,
    turn_receipts: Vec<oneshot::Sender<TurnReceipt>>,
    receipts: Vec<oneshot::Sender<()>>,
    /// An attempt had an unknown outcome.
    may_be_applied: bool,
}

impl Batch {
    fn add(&mut self, (submission, receipt): Queued) {
        let commit = &mut self.commit;
        for (turn, receipt) in submission.turns {
            commit.turns.push(turn);
            self.turn_receipts.push(receipt);
        }
        if let Some(cursor) = submission.cursor {
            match commit.cursors.iter_mut().find(|earlier| earlier.group == cursor.group) {
                Some(earlier) => earlier.next = cursor.next,
                None => commit.cursors.push(cursor),
            }
        }
        commit.plans.extend(submission.plan);
        commit.triggers.extend(submission.triggers);
        commit.drops.extend(submission.drops);
        commit.links.extend(submission.links);
        commit.forget.extend(submission.forget);
        self.receipts.push(receipt);
    }

    async fn send(mut self, runs: &Runs) -> (Batch, Result<Committed, HubError>) {
        let result = runs.commit(&self.commit).await;
        self.may_be_applied |= result.as_ref().is_err_and(|error| !error.is_definite());
        (self, result)
    }

    fn confirm(self, committed: Committed) {
        metrics::counter!("fleetline_workflow_commits_total").increment(1);
        metrics::counter!("fleetline_workflow_turns_total").increment(self.turn_receipts.len() as u64);
        let mut turns = committed.turns.into_iter();
        for receipt in self.turn_receipts {
            let _ = receipt.send(TurnReceipt::Stored(turns.next().map(|turn| turn.replies)));
        }
        for receipt in self.receipts {
            let _ = receipt.send(());
        }
    }
}

/// Writes the commits of one epoch.
pub(super) struct Committer {
    pub(super) epoch: u64,
    /// The number of the last commit.
    pub(super) number: u64,
    /// The plan that the partition keeps for each workflow's next run.
    pub(super) current_plans: BTreeMap<String, Bytes>,
    pub(super) incoming: mpsc::UnboundedReceiver<Queued>,
    pub(super) queue: VecDeque<Queued>,
    pub(super) is_disk_full: Arc<AtomicBool>,
    pub(super) cancelling: Cancelling,
}

impl Committer {
    /// Commits until a commit is refused, and returns that error.
    pub(super) async fn run(mut self, runs: &Runs) -> HubError {
        let mut in_flight = FuturesOrdered::new();
        loop {
            self.receive();
            while in_flight.len() < IN_FLIGHT_MAX && !self.queue.is_empty() {
                in_flight.push_back(self.next_batch().send(runs));
            }
            tokio::select! {
                biased;
                Some((batch, result)) = in_flight.next() => match result {
                    Ok(committed) => batch.confirm(committed),
                    Err(_) => {
                        let mut open = VecDeque::from([batch]);
                        while let Some((batch, _)) = in_flight.next().await {
                            open.push_back(batch);
                        }
                        if let Err(error) = self.resend(runs, open).await {
                            return error;
                        }
                    }
                },
                Some(queued) = self.incoming.recv() => self.queue.push_back(queued),
            }
        }
    }

    fn receive(&mut self) {
        self.queue.extend(std::iter::from_fn(|| self.incoming.try_recv().ok()));
    }

    fn next_batch(&mut self) -> Batch {
        let mut batch = Batch::default();
        let mut bytes = 0;
        let mut changes = 0;
        while let Some((mut submission, receipt)) = self.queue.pop_front() {
            if let (Some((turn, _)), Some(plan)) = (submission.turns.first(), &submission.plan)
                && self.current_plans.get(&turn.head.workflow) == Some(&plan.hash)
            {
                submission.plan = None;
            }
            bytes += submission.plan.as_ref().map_or(0, Message::encoded_len);
            bytes += submission.triggers.as_ref().map_or(0, Message::encoded_len);
            for (turn, _) in &submission.turns {
                bytes += turn.encoded_len();
                changes += turn.changes.len();
            }
            let drops = batch.commit.drops.len() + submission.drops.len();
            if !batch.receipts.is_empty()
                && (bytes > BATCH_BYTES_MAX || changes > CHANGES_MAX || drops > DROPS_MAX)
            {
                self.queue.push_front((submission, receipt));
                break;
            }
            if let (Some((turn, _)), Some(plan)) = (submission.turns.first(), &submission.plan) {
                self.current_plans.insert(turn.head.workflow.clone(), plan.hash.clone());
            }
            batch.add((submission, receipt));
            // Apply forgets a workflow last, so nothing that was submitted later may share the commit.
            if let Some(workflow) = batch.commit.forget.first() {
                self.current_plans.remove(workflow);
                break;
            }
        }
        self.number += 1;
        batch.commit.epoch = self.epoch;
        batch.commit.number = self.number;
        batch
    }

    /// Sends commits one at a time, until all are applied.
    async fn resend(&mut self, runs: &Runs, mut open: VecDeque<Batch>) -> Result<(), HubError> {
        let mut retry = Retry::backoff(Duration::from_millis(20), Duration::from_secs(1)).idempotent();
        while let Some(batch) = open.pop_front() {
            let (batch, error) = match batch.send(runs).await {
                (batch, Ok(committed)) => {
                    batch.confirm(committed);
                    continue;
                }
                (batch, Err(HubError::Fenced { .. })) if Bug::OldEpochCounts.is_planted() => {
                    batch.confirm(Committed::default());
                    continue;
                }
                (batch, Err(error)) => (batch, error),
            };
            open.push_front(batch);
            if matches!(error, HubError::DiskFull(_)) {
                self.is_disk_full.store(true, Ordering::Relaxed);
                self.put_urgent_first(&mut open);
            } else if !retry.may_repeat(&error) {
                return Err(error);
            }
            retry.wait().await;
        }
        self.is_disk_full.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// A full disk still accepts cancellations and the deletion of history, so these overtake the commits that wait for space.
    fn put_urgent_first(&mut self, open: &mut VecDeque<Batch>) {
        if open.iter().any(|batch| batch.may_be_applied) {
            return;
        }
        self.receive();
        self.number -= open.len() as u64;
        let urgent = [self.take_cancellations(open), self.take_drops()];
        urgent.into_iter().for_each(|batch| open.push_front(batch));
        open.retain(|batch| !batch.receipts.is_empty() || !batch.turn_receipts.is_empty());
        for batch in open {
            self.number += 1;
            batch.commit.epoch = self.epoch;
            batch.commit.number = self.number;
        }
    }

    fn take_drops(&mut self) -> Batch {
        let only_drops =
            |(submission, _): &Queued| submission.turns.is_empty() && !submission.drops.is_empty();
        let mut batch = Batch::default();
        if let Some(queued) =
            self.queue.iter().position(only_drops).and_then(|index| self.queue.remove(index))
        {
            batch.add(queued);
        }
        batch
    }

    /// Collects the waiting cancellations, and withdraws the turns that keep a run from taking its cancellation. A run waits for
    /// each of its turns, so nothing that is left behind depends on these turns.
    fn take_cancellations(&mut self, open: &mut VecDeque<Batch>) -> Batch {
        let cancelling = self.cancelling.lock().clone();
        let mut urgent = Batch::default();
        let mut bytes = 0;
        let mut sift = |turns: Vec<(Turn, oneshot::Sender<TurnReceipt>)>, drops: &mut Vec<RunId>| {
            let mut left = Vec::new();
            for (turn, receipt) in turns {
                if turn.is_cancellation() && bytes < BATCH_BYTES_MAX {
                    bytes += turn.encoded_len();
                    urgent.commit.turns.push(turn);
                    urgent.turn_receipts.push(receipt);
                } else if !turn.is_cancellation() && turn.number > 0 && cancelling.contains(&turn.head.id) {
                    drops.retain(|run| *run != turn.head.id);
                    let _ = receipt.send(TurnReceipt::Withdrawn);
                } else {
                    left.push((turn, receipt));
                }
            }
            left
        };
        for Batch { commit, turn_receipts, .. } in open {
            let turns = commit.turns.drain(..).zip(turn_receipts.drain(..)).collect();
            (commit.turns, *turn_receipts) = sift(turns, &mut commit.drops).into_iter().unzip();
        }
        for (submission, _) in &mut self.queue {
            submission.turns = sift(std::mem::take(&mut submission.turns), &mut submission.drops);
        }
        urgent
    }
}
