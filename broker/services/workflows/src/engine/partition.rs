//! The engine's memory of one partition during one epoch, which all of the partition's tasks share.
//!
//! Invariants: everything here is rebuilt from the rows by the next claim. The partition's tasks are cancelled only
//! together, at the end of the epoch, so no task has to clean up after a cancellation.
//!
//! The channels have no capacity of their own, because their senders hold a lock. These limits bound them:
//!
//! | Channel | Holds at most |
//! |---|---|
//! | submissions | Two for each run in memory, and one for each open request, schedule and background task. A stream trigger adds `MATCHES_AT_ONCE` and a cursor. |
//! | tasks | One for each run in memory, open request and trigger with `collectFor`, and the last calls of runs. Its receiver waits for nothing else. |
//! | a run's mailbox | One message for each open request and each child run, a promotion, and a deletion's cancellation |

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::devices::runs::Runs;
use fleetline_hub::stream::HubError;
use fleetline_runs::{PAGE_MAX, RunFilter, RunId, RunStatus, TriggerState};
use fleetline_runtime::open_calls::CallGate;
use fleetline_runtime::retry::Retry;
use fleetline_types::{Offset, PartitionId, Term};
use futures::future::BoxFuture;
use metrics::Gauge;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::Instant;

use super::commits::{Background, Cancelling, Committer, Queued, Submission};
use super::messages::{EngineError, TriggerReport};
use super::resources::Resources;
use super::stored::{CLOCK_ROW, Detail, Triggers};
use super::turn::TurnContext;
use crate::trigger_state::Collection;

pub(super) type Task = BoxFuture<'static, ()>;
pub(super) type Ack = oneshot::Sender<Result<(), EngineError>>;

/// A message to a run's task.
pub(super) enum Message {
    Signal(Bytes, Ack),
    Cancel(Ack),
    /// A child run has responded or ended.
    Notify,
    /// The run no longer waits behind its concurrency limit.
    Promote,
}

/// A change of a workflow's stored [`Triggers`].
pub(super) enum TriggerUpdate {
    Stream {
        since_ms: Option<u64>,
    },
    Tick {
        trigger: String,
        at_ms: i64,
        /// The trigger's earlier name, whose tick is deleted.
        replaces: Option<String>,
    },
    Clock,
    Collection(Collection),
    FailedAt(Option<u64>),
    /// The runs of [`WorkflowState::retiring`] have ended.
    Retired,
}

pub(super) struct Partition {
    pub(super) resources: Arc<Resources>,
    pub(super) id: PartitionId,
    pub(super) term: Term,
    pub(super) epoch: u64,
    pub(super) gate: CallGate,
    /// Reads this node's replica.
    pub(super) runs: Runs,
    pub(super) state: Mutex<State>,
    /// Notified when [`State::next_due_ms`] becomes earlier, or a backlog begins.
    pub(super) timers_changed: Notify,
    /// Notified when an incarnation of a workflow starts its first run.
    pub(super) incarnation_added: Notify,
    /// Held from reading a workflow's [`Collection`] until its change is submitted.
    pub(super) collecting: tokio::sync::Mutex<()>,
    /// Notified when alarms are added to a [`Collection`].
    pub(super) collected: Notify,
    /// Changes when a run has ended, or a trigger's alarms have been handed over.
    pub(super) ended: watch::Sender<()>,
    /// Changes when an entry leaves [`State::locked_keys`].
    pub(super) key_unlocked: watch::Sender<()>,
    pub(super) live_gauge: Gauge,
    pub(super) cancelling: Cancelling,
    is_disk_full: Arc<AtomicBool>,
    submissions: mpsc::UnboundedSender<Queued>,
    tasks: mpsc::UnboundedSender<Task>,
    /// The history clock at the claim, and the time of the claim.
    clock: (u64, Instant),
    started_runs: AtomicU64,
}

#[derive(Default)]
pub(super) struct State {
    /// The mailboxes of the runs in memory.
    pub(super) active: BTreeMap<RunId, mpsc::UnboundedSender<Message>>,
    /// The callers that wait for a run's response. They get `None` if the run ends without one.
    pub(super) waiters: BTreeMap<RunId, Vec<oneshot::Sender<Option<Bytes>>>>,
    /// The workflow and key of each start that is in progress.
    pub(super) locked_keys: BTreeSet<(String, String)>,
    pub(super) workflows: BTreeMap<String, WorkflowState>,
    /// The live runs, including those whose first turn isn't committed yet.
    pub(super) live: u64,
    /// No run outside memory and the backlogs is due before this time.
    pub(super) next_due_ms: Option<u64>,
    /// The due runs that wait for memory, by workflow. No set is empty.
    pub(super) backlogs: BTreeMap<String, BTreeSet<RunId>>,
    /// The runs that have left memory before they made their open calls.
    pub(super) left_before_calls: BTreeSet<RunId>,
    /// An empty commit, which finds out whether the epoch is over.
    pub(super) epoch_probe: Background,
}

#[derive(Default)]
pub(super) struct WorkflowState {
    pub(super) live: u64,
    /// The live runs that are queued behind a concurrency limit, oldest first, each with that limit.
    pub(super) waiting: VecDeque<(RunId, u32)>,
    /// The trigger state, including changes that are submitted but not yet committed.
    pub(super) triggers: Triggers,
    /// The deleted incarnations whose runs are being cancelled. One that starts another run is removed from the list.
    pub(super) retiring: Vec<u32>,
    /// The next record for its stream trigger.
    pub(super) position: Option<Offset>,
    /// When each `SlidingWindow` trigger that is behind stops waiting for the live runs.
    pub(super) overlaps_at_ms: BTreeMap<String, i64>,
    pub(super) report: TriggerReport,
}

impl WorkflowState {
    fn stored_triggers(&self, workflow: &str) -> TriggerState {
        TriggerState { workflow: workflow.to_owned(), state: self.triggers.encode_to_vec().into() }
    }

    pub(super) fn running(&self) -> u64 {
        self.live.saturating_sub(self.waiting.len() as u64)
    }
}

impl State {
    pub(super) fn workflow(&mut self, name: &str) -> &mut WorkflowState {
        if !self.workflows.contains_key(name) {
            self.workflows.insert(name.to_owned(), WorkflowState::default());
        }
        self.workflows.get_mut(name).expect("invariant: the entry was just inserted")
    }
}

impl Partition {
    /// Starts an epoch. The caller runs the committer, and the tasks that the receiver yields.
    pub(super) async fn claim(
        resources: Arc<Resources>,
        id: PartitionId,
        term: Term,
    ) -> Result<(Arc<Partition>, Committer, mpsc::UnboundedReceiver<Task>), HubError> {
        let runs = Runs::local(resources.devices.clone(), id);
        let epoch = runs.claim(term).await?;
        let mut state = State { next_due_ms: Some(0), ..State::default() };
        let mut current_plans = BTreeMap::new();
        for row in runs.summary("").await?.1 {
            state.live += row.live;
            let workflow = state.workflow(&row.workflow);
            workflow.live = row.live;
            workflow.triggers =
                Triggers::decode(row.trigger_state).map_err(|error| HubError::Internal(error.to_string()))?;
            if row.live > 0 {
                workflow.waiting = waiting_runs(&runs, &row.workflow).await?;
            }
            current_plans.insert(row.workflow, row.plan);
        }
        let (submissions, incoming) = mpsc::unbounded_channel();
        let (tasks, spawned) = mpsc::unbounded_channel();
        let committer = Committer {
            epoch,
            number: 0,
            current_plans,
            incoming,
            queue: VecDeque::new(),
            is_disk_full: Arc::default(),
            cancelling: Arc::default(),
        };
        let live_gauge = metrics::gauge!("fleetline_workflow_live_runs", "partition" => id.to_string());
        live_gauge.increment(state.live as f64);
        resources.limits.publish(&resources.memory);
        let partition = Partition {
            gate: resources.cluster.open_calls().of_leader(id, term),
            clock: (state.workflow(CLOCK_ROW).triggers.history_clock_s, Instant::now()),
            state: Mutex::new(state),
            timers_changed: Notify::new(),
            incarnation_added: Notify::new(),
            collecting: tokio::sync::Mutex::new(()),
            collected: Notify::new(),
            ended: watch::Sender::new(()),
            key_unlocked: watch::Sender::new(()),
            cancelling: committer.cancelling.clone(),
            is_disk_full: committer.is_disk_full.clone(),
            started_runs: AtomicU64::new(0),
            resources,
            id,
            term,
            epoch,
            runs,
            live_gauge,
            submissions,
            tasks,
        };
        Ok((Arc::new(partition), committer, spawned))
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.resources.devices.now_ms()
    }

    /// The clock by which history ages. It ignores the wall clock, and can only be late.
    pub(super) fn history_clock_s(&self) -> u64 {
        self.clock.0 + self.clock.1.elapsed().as_secs()
    }

    pub(super) fn turn_context(&self) -> TurnContext<'_> {
        TurnContext {
            devices: &*self.resources.devices,
            gate: &self.gate,
            history_clock_s: self.history_clock_s(),
        }
    }

    /// The IDs of one millisecond sort in the order of their creation.
    pub(super) fn new_run_id(&self) -> RunId {
        let sequence = self.started_runs.fetch_add(1, Ordering::Relaxed);
        RunId::new(self.id, self.now_ms(), (sequence << 40) | (self.resources.random() >> 24))
    }

    /// Fails while turns can't be stored.
    pub(super) fn check_disk(&self) -> Result<(), EngineError> {
        if self.is_disk_full.load(Ordering::Relaxed) {
            return Err(EngineError::Unavailable(format!(
                "the disk of the leader of partition {} is full",
                self.id
            )));
        }
        Ok(())
    }

    /// Repeats a read until it succeeds. A read that keeps failing is reported to the health check.
    pub(super) async fn until_read<T, E: Display, F: Future<Output = Result<T, E>>>(
        &self,
        mut read: impl FnMut() -> F,
    ) -> T {
        let mut retry = Retry::backoff(Duration::from_millis(50), Duration::from_secs(2));
        let mut failure = self.resources.failures.partitions.attempts(self.id);
        loop {
            match read().await {
                Ok(value) => return value,
                Err(error) => failure.failed(format_args!("a read keeps failing: {error}")),
            }
            retry.wait().await;
        }
    }

    /// Runs a task until the epoch ends.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let _ = self.tasks.send(Box::pin(task));
    }

    /// Queues a submission, and returns its receipt for [`received`].
    pub(super) fn submit(&self, submission: Submission) -> oneshot::Receiver<()> {
        let (sender, receipt) = oneshot::channel();
        let _ = self.submissions.send((submission, sender));
        receipt
    }

    /// Like [`Partition::submit`], with a change of a workflow's trigger state in the same entry.
    pub(super) fn submit_with(
        &self,
        submission: Submission,
        workflow: &str,
        update: TriggerUpdate,
    ) -> oneshot::Receiver<()> {
        // The lock keeps the submissions in the order of their updates.
        self.submit_locked(self.state.lock().workflow(workflow), submission, workflow, update)
    }

    /// [`Partition::submit_with`] for a caller that has locked the state.
    pub(super) fn submit_locked(
        &self,
        state: &mut WorkflowState,
        submission: Submission,
        workflow: &str,
        update: TriggerUpdate,
    ) -> oneshot::Receiver<()> {
        self.update_triggers(state, update);
        self.submit(Submission { triggers: Some(state.stored_triggers(workflow)), ..submission })
    }

    /// Submits the first turns of runs, and records their workflow's incarnation in the same entry.
    pub(super) fn submit_start(
        &self,
        submission: Submission,
        workflow: &str,
        incarnation: Option<u32>,
        update: Option<TriggerUpdate>,
    ) -> oneshot::Receiver<()> {
        let mut state = self.state.lock();
        let state = state.workflow(workflow);
        state.retiring.retain(|retiring| Some(*retiring) != incarnation);
        let added = incarnation.filter(|incarnation| !state.triggers.incarnations.contains(incarnation));
        let has_changed = added.is_some() || update.is_some();
        if let Some(added) = added {
            state.triggers.incarnations.push(added);
            self.incarnation_added.notify_one();
        }
        if let Some(update) = update {
            self.update_triggers(state, update);
        }
        self.submit(Submission {
            triggers: has_changed.then(|| state.stored_triggers(workflow)),
            ..submission
        })
    }

    fn update_triggers(&self, state: &mut WorkflowState, update: TriggerUpdate) {
        let triggers = &mut state.triggers;
        match update {
            TriggerUpdate::Stream { since_ms } => triggers.stream_since_ms = since_ms,
            TriggerUpdate::Tick { trigger, at_ms, replaces } => {
                triggers.ticks.retain(|name, _| Some(name) != replaces.as_ref());
                triggers.ticks.insert(trigger, at_ms);
            }
            TriggerUpdate::Clock => triggers.history_clock_s = self.history_clock_s(),
            TriggerUpdate::Collection(collection) => triggers.collection = Some(collection),
            TriggerUpdate::FailedAt(failed_ms) => triggers.failed_ms = failed_ms,
            TriggerUpdate::Retired => {
                triggers.failed_ms = None;
                let retired = std::mem::take(&mut state.retiring);
                triggers.incarnations.retain(|incarnation| !retired.contains(incarnation));
            }
        }
    }

    /// Makes the timers read the due index at `due_ms`.
    pub(super) fn schedule(&self, state: &mut State, due_ms: u64) {
        if state.next_due_ms.is_none_or(|next| due_ms < next) {
            state.next_due_ms = Some(due_ms);
            self.timers_changed.notify_one();
        }
    }

    /// Queues a due run until its workflow has memory for it.
    pub(super) fn defer(&self, state: &mut State, workflow: &str, run: RunId) {
        if let Some(backlog) = state.backlogs.get_mut(workflow) {
            backlog.insert(run);
        } else {
            state.backlogs.insert(workflow.to_owned(), BTreeSet::from([run]));
            self.timers_changed.notify_one();
        }
    }

    /// Whether a run can be kept in memory now, without overtaking its workflow's backlog.
    pub(super) fn has_memory(&self, state: &State, workflow: &str) -> bool {
        !state.backlogs.contains_key(workflow) && self.resources.memory.has_room(workflow)
    }
}

impl Drop for Partition {
    fn drop(&mut self) {
        self.live_gauge.decrement(self.state.get_mut().live as f64);
    }
}

async fn waiting_runs(runs: &Runs, workflow: &str) -> Result<VecDeque<(RunId, u32)>, HubError> {
    let statuses = vec![RunStatus::Waiting.into()];
    let mut filter =
        RunFilter { workflow: workflow.to_owned(), statuses, limit: PAGE_MAX, ..RunFilter::default() };
    let mut waiting = VecDeque::new();
    loop {
        let (heads, next) = runs.list(filter.clone()).await?;
        for head in heads {
            waiting.push_front((head.id, Detail::of(&head).concurrency));
        }
        if next.is_none() {
            return Ok(waiting);
        }
        filter.before = next;
    }
}

/// Waits for a receipt. If its sender is gone, the epoch has ended and the caller is about to be cancelled.
pub(super) async fn received<T>(receipt: oneshot::Receiver<T>) -> T {
    match receipt.await {
        Ok(value) => value,
        Err(_) => std::future::pending().await,
    }
}

/// Waits for a change. If the sender is gone, the node is stopping.
pub(super) async fn changed<T>(watch: &mut watch::Receiver<T>) {
    if watch.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}
