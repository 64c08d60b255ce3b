//! The task of a run in memory: it takes a turn, waits for the commit, starts the calls, and waits for the next input.
//!
//! Invariants: a run has at most one task, which is listed in `State::active`. The task ends only when its turns are
//! committed and its mailbox is empty. It then hands the run's due time to the timers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::memory_pool::{Account, Purpose};
use fleetline_runs::{RunHead, RunId, RunStatus};
use fleetline_runtime::open_calls::OpenCall;
use futures::FutureExt;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinError, JoinSet};
use tokio::time::{Instant, sleep_until};

use super::commits::{Submission, TurnReceipt};
use super::compute::isolated;
use super::decider::{Execution, Input, Payload, Work};
use super::interpreter::Interpreter;
use super::last_run;
use super::limits::{Lease, PAUSE_MIN, is_large_run, run_bytes_max};
use super::messages::{EngineError, Operation};
use super::partition::{Ack, Message, Partition, State, received};
use super::planted_bugs::Bug;
use super::resources::Deployed;
use super::response_memory::ResponseAdmission;
use super::stored::{self, Detail};
use super::turn::{Cause, Run, Taken};

const RESULTS_PER_TURN_MAX: usize = 64;
/// A run stays in memory for a wait that is at most this long, if memory is plentiful.
const LINGER_MS: u64 = 10_000;
/// The longest sleep before the wall clock is read again.
pub(super) const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A run counts as a loop, and is paced, after a busy turn or after this many turns without waiting.
const UNPACED_TURNS: u32 = 32;
/// A turn that has used up its budget of steps or time counts as this many turns.
const FULL_TURN_WEIGHT: u32 = 16;
/// A run whose calls end quickly is paced once it is this far ahead of one turn for each [`PAUSE_MIN`].
const UNPACED_LEAD: Duration = Duration::from_secs(2);

/// The ID of a call with its result, or with the call itself if a pause has kept it from starting.
type CallEnd = ((u64, Result<Payload, Work>), Option<OpenCall>);

pub(super) type Mailbox = mpsc::UnboundedReceiver<Message>;

/// Registers a run as being in memory.
pub(super) fn open_mailbox(state: &mut State, run: RunId) -> Mailbox {
    let (sender, mailbox) = mpsc::unbounded_channel();
    state.active.insert(run, sender);
    mailbox
}

/// Loads a due run and takes its next turn, unless it is in memory already. Its workflow must have room.
pub(super) fn wake(partition: &Arc<Partition>, state: &mut State, head: &RunHead) {
    spawn_task(partition, state, &head.workflow, head.id, Some(stored::loaded_bytes(head)));
}

/// Without `reserved_bytes`, the task first waits for memory.
fn spawn_task(
    partition: &Arc<Partition>,
    state: &mut State,
    workflow: &str,
    run: RunId,
    reserved_bytes: Option<usize>,
) {
    if !state.active.contains_key(&run) {
        let lease = partition.resources.memory.lease(workflow.into(), reserved_bytes.unwrap_or(0));
        let task = RunTask::new(partition.clone(), run, open_mailbox(state, run), lease);
        partition.spawn(task.resume(reserved_bytes.is_some()));
    }
}

/// Sends a message to a run, and loads the run if necessary.
pub(super) fn deliver(
    partition: &Arc<Partition>,
    state: &mut State,
    workflow: &str,
    run: RunId,
    message: Message,
) {
    spawn_task(partition, state, workflow, run, None);
    if let Some(mailbox) = state.active.get(&run) {
        let _ = mailbox.send(message);
    }
}

/// Sends a signal or a cancellation, and waits until it is stored.
pub(super) async fn ask(
    partition: &Arc<Partition>,
    head: &RunHead,
    message: impl FnOnce(Ack) -> Message,
) -> Result<(), EngineError> {
    let (ack, answer) = oneshot::channel();
    deliver(partition, &mut partition.state.lock(), &head.workflow, head.id, message(ack));
    received(answer).await
}

/// Cancels a run, even if its last turn waits for disk space.
pub(super) async fn cancel(partition: &Arc<Partition>, head: &RunHead) -> Result<(), EngineError> {
    partition.cancelling.lock().push(head.id);
    let result = ask(partition, head, Message::Cancel).await;
    let mut cancelling = partition.cancelling.lock();
    if let Some(index) = cancelling.iter().position(|run| *run == head.id) {
        cancelling.swap_remove(index);
    }
    result
}

/// Lets queued runs proceed, as far as their concurrency limit allows.
pub(super) fn promote(partition: &Arc<Partition>, state: &mut State, name: &str) {
    loop {
        let workflow = state.workflow(name);
        let Some(&(run, limit)) = workflow.waiting.front() else { return };
        if workflow.running() >= u64::from(limit.max(1)) || partition.resources.is_paused() {
            return;
        }
        workflow.waiting.pop_front();
        deliver(partition, state, name, run, Message::Promote);
    }
}

/// A turn that has been submitted to the log.
pub(super) struct Submitted {
    taken: Taken,
    receipt: Option<oneshot::Receiver<TurnReceipt>>,
}

impl Submitted {
    /// Adds a run's turn to a submission.
    pub(super) fn new(run: &Run, mut taken: Taken, submission: &mut Submission) -> Submitted {
        let receipt = taken.turn.take().map(|turn| {
            let (sender, receipt) = oneshot::channel();
            submission.turns.push((turn, sender));
            submission.drops.extend(run.is_discarded().then_some(run.head.id));
            receipt
        });
        Submitted { taken, receipt }
    }
}

pub(super) struct RunTask {
    partition: Arc<Partition>,
    id: RunId,
    mailbox: Mailbox,
    lease: Lease,
    /// Keeps other runs from parsing large responses while there is no room for this run.
    admission: Option<ResponseAdmission>,
    /// Keeps other large runs out of memory.
    large_turn: Option<ResponseAdmission>,
    calls: JoinSet<CallEnd>,
    /// Makes a planned transfer wait until the ends of calls are stored.
    unstored: Option<OpenCall>,
    /// The calls in flight, by ID.
    aborts: BTreeMap<u64, AbortHandle>,
    /// The committed calls that haven't been started.
    unstarted: Vec<Work>,
    /// The inputs for the next turn.
    inputs: Vec<Input>,
    /// The senders of the signal or the cancellation in the current turn.
    signalled: Option<Ack>,
    cancelled: Option<Ack>,
    /// The weighted number of turns since the run last waited.
    streak: u32,
    /// Grows by [`PAUSE_MIN`] with each turn for results of calls, and shrinks by the time that the run waits.
    lead: Duration,
    /// The compute time of the last turn.
    pub(super) cost: Duration,
}

impl RunTask {
    pub(super) fn new(partition: Arc<Partition>, id: RunId, mailbox: Mailbox, lease: Lease) -> RunTask {
        RunTask {
            partition,
            id,
            mailbox,
            lease,
            admission: None,
            large_turn: None,
            calls: JoinSet::new(),
            unstored: None,
            aborts: BTreeMap::new(),
            unstarted: Vec::new(),
            inputs: Vec::new(),
            signalled: None,
            cancelled: None,
            streak: 0,
            lead: Duration::ZERO,
            cost: Duration::ZERO,
        }
    }

    /// Continues a stored run. The future is boxed, because a run's end can wake another run.
    fn resume(mut self, has_reserved: bool) -> futures::future::BoxFuture<'static, ()> {
        Box::pin(async move {
            let (partition, id) = (&self.partition, self.id);
            if !has_reserved && let Some(head) = partition.until_read(|| partition.runs.head(id)).await {
                self.lease.reserve(stored::loaded_bytes(&head)).await;
            }
            self.wait_for_large_turn().await;
            let mut run = match self.load().await {
                Ok(run) => run,
                Err(error) => return self.close(&error),
            };
            self.lease.resize(run.memory_bytes());
            if self.next_inputs(&mut run, Some(Instant::now())).await {
                let (run, submitted) = self.take_turn(run).await;
                self.drive(run, submitted, false).await;
            }
        })
    }

    /// The account and the size of the reservation that a large run still needs.
    fn missing_large_turn(&self) -> Option<(Account, usize)> {
        let pool = &self.partition.resources.pool;
        (self.large_turn.is_none() && is_large_run(pool, self.lease.bytes)).then(|| {
            let account = pool.account(Purpose::WorkflowLargeRun);
            let bytes = account.limit().min(self.lease.bytes);
            (account, bytes)
        })
    }

    /// If the run is large, waits until no other large run is in memory.
    async fn wait_for_large_turn(&mut self) {
        if let Some((account, bytes)) = self.missing_large_turn() {
            self.large_turn = Some(Arc::new(account.reserve(bytes).await));
            self.admission = None;
        }
    }

    async fn load(&mut self) -> Result<Box<Run>, EngineError> {
        let (partition, id) = (&self.partition, self.id);
        let resources = &partition.resources;
        let has_left_before_calls = partition.state.lock().left_before_calls.remove(&id);
        let (head, rows) = partition
            .until_read(|| partition.runs.journal(id))
            .await
            .ok_or_else(|| EngineError::no_run(id))?;
        if head.status().has_ended() {
            return Err(EngineError::ended(id));
        }
        let detail = Detail::of(&head);
        let mut source = None;
        if !stored::has_own_decider(&head.workflow) {
            let is_own = |deployed: &Deployed| deployed.incarnation() == detail.incarnation;
            let deployed = match resources.known(&head.workflow).filter(is_own) {
                Some(known) if known.app.version >= detail.version => Some(known),
                _ => partition.until_read(|| resources.confirmed(&head.workflow)).await.filter(is_own),
            };
            if deployed.is_none() {
                self.inputs.push(Input::Cancel);
            }
            let plan = match resources.plans.get(&head.plan) {
                Some(plan) => Ok(plan),
                None => Err(stored_plan(partition, &head).await.unwrap_or_default()),
            };
            source = Some((deployed, plan));
        }
        let shared = resources.clone();
        let rebuild = move || {
            let mut journal_bytes = 0;
            let execution = isolated(|| {
                let turns = stored::decode_turns(rows)?;
                journal_bytes = turns.bytes;
                let Some((deployed, plan)) = source else {
                    return shared.decider.resume(&head, &turns.events);
                };
                let compile =
                    |content| shared.plans.decode(fleetline_runs::Plan { hash: head.plan.clone(), content });
                let run = fleetline_workflow::Run::fold(plan.or_else(compile)?, &turns.events)
                    .map_err(stored::damaged)?;
                let interpreter = Interpreter::new(shared.clone(), &head, &detail, deployed, run);
                let is_unsent =
                    |call| has_left_before_calls || detail.unsent_calls.binary_search(&call).is_ok();
                Ok(Box::new(interpreter.reopen(turns.replies, is_unsent)) as Box<dyn Execution>)
            });
            Box::new(Run { journal_bytes, ..Run::new(head, detail, execution) })
        };
        Ok(resources.compute.run(&self.lease.workflow, rebuild).await)
    }

    async fn take_turn(&mut self, mut run: Box<Run>) -> (Box<Run>, Submitted) {
        let bytes_max = run_bytes_max(&self.partition.resources.pool);
        if run.memory_bytes() > bytes_max && !self.inputs.iter().any(|input| matches!(input, Input::Cancel)) {
            run.execution = Err(format!(
                "the run's values take more than {} MiB of memory, which is the most that the node's memory limit allows",
                bytes_max >> 20
            ));
        }
        let cause = Cause::Inputs(std::mem::take(&mut self.inputs));
        let partition = self.partition.clone();
        let job = move || {
            let slice = partition.resources.compute.slice();
            let taken = run.take_turn(cause, &partition.turn_context());
            (run, taken, slice.elapsed())
        };
        let (run, taken, cost) = self.partition.resources.compute.run(&self.lease.workflow, job).await;
        self.cost = cost;
        let mut submission = Submission::default();
        let submitted = Submitted::new(&run, taken, &mut submission);
        if submitted.receipt.is_some() {
            self.partition.submit(submission);
        }
        (run, submitted)
    }

    /// Executes a run from a submitted turn on, until it ends or leaves memory. If it `lacks_memory`, it joins the
    /// backlog after that turn.
    pub(super) async fn drive(mut self, mut run: Box<Run>, mut submitted: Submitted, mut lacks_memory: bool) {
        loop {
            self.lease.resize(run.memory_bytes());
            let Some(mut taken) = self.committed(&run.head, submitted).await else {
                drop(run);
                (run, submitted) = match self.load_to_cancel().await {
                    Ok(run) => self.take_turn(run).await,
                    Err(error) => return self.close(&error),
                };
                continue;
            };
            if run.head.status().has_ended() {
                return self.finish(&run, taken.decision.calls);
            }
            let is_crowded = self.large_turn.is_none() && !self.lease.fits();
            self.admission = taken.decision.admission.take().or(self.admission.take()).filter(|_| is_crowded);
            self.unstarted.retain(|work| run.open_calls.contains(&work.id));
            self.unstarted.extend(taken.decision.calls);
            let must_make_room = (self.large_turn.is_none() && self.lease.is_excessive())
                || self.missing_large_turn().is_some_and(|(account, _)| !account.has_room());
            // Without new events, the run has only been reloaded, and must get to make its calls.
            let should_leave = std::mem::take(&mut lacks_memory)
                || self.lease.keeps_overdraft()
                || (taken.has_events && must_make_room);
            let is_leaving = should_leave && !run.has_unrecorded_results();
            if is_leaving {
                self.start_calls(|work| work.at_most_once && !run.withheld_calls.contains(&work.id));
                if self.aborts.is_empty() && self.try_leave(&run.head) {
                    return;
                }
            }
            if taken.is_ready || !self.aborts.is_empty() || !self.unstarted.is_empty() {
                self.wait_for_large_turn().await;
            }
            if let (Some(turn), Ok(execution)) = (&self.large_turn, &mut run.execution) {
                execution.admit(turn);
            }
            // A run that is leaving first lets its calls in flight end, so that none is repeated.
            if !is_leaving || self.aborts.is_empty() {
                self.start_calls(|work| !run.withheld_calls.contains(&work.id));
            }
            taken.open = None;
            self.unstored.take_if(|_| !run.has_unrecorded_results());

            let wake = if taken.is_ready {
                self.streak += if taken.change_calls.is_empty() { FULL_TURN_WEIGHT } else { 1 };
                Some(if taken.is_busy || self.streak > UNPACED_TURNS {
                    self.lease.pace(self.cost)
                } else {
                    Instant::now()
                })
            } else {
                self.streak = 0;
                let wait_ms =
                    taken.decision.wake_ms.map(|wake_ms| wake_ms.saturating_sub(self.partition.now_ms()));
                let stays = |wait_ms: &u64| {
                    !self.aborts.is_empty() || (*wait_ms <= LINGER_MS && self.lease.is_plentiful())
                };
                wait_ms
                    .filter(stays)
                    .map(|wait_ms| Instant::now() + Duration::from_millis(wait_ms).min(CLOCK_CHECK_INTERVAL))
            };
            if !self.next_inputs(&mut run, wake).await {
                return;
            }
            (run, submitted) = self.take_turn(run).await;
        }
    }

    /// Goes back to the stored run after a withdrawn turn, and makes the cancellation its only input.
    async fn load_to_cancel(&mut self) -> Result<Box<Run>, EngineError> {
        self.forget_calls();
        let mut signals = Vec::from_iter(self.signalled.take());
        while self.cancelled.is_none()
            && let Ok(message) = self.mailbox.try_recv()
        {
            match message {
                Message::Cancel(ack) => self.cancelled = Some(ack),
                Message::Signal(_, ack) => signals.push(ack),
                Message::Notify | Message::Promote => {}
            }
        }
        for ack in signals {
            let _ = ack.send(Err(EngineError::Unavailable(format!("run {} is being cancelled", self.id))));
        }
        let run = self.load().await?;
        self.inputs = vec![Input::Cancel];
        Ok(run)
    }

    fn forget_calls(&mut self) {
        self.calls = JoinSet::new();
        self.aborts.clear();
        self.unstarted.clear();
    }

    /// Waits for a turn's commit, and tells everybody who waits for it. Returns `None` if the turn was withdrawn.
    async fn committed(
        &mut self,
        head: &RunHead,
        Submitted { mut taken, receipt }: Submitted,
    ) -> Option<Taken> {
        if Bug::CallLeavesBeforeCommit.is_planted() {
            self.unstarted.append(&mut taken.decision.calls);
            self.start_calls(|_| true);
        }
        let (partition, id) = (&self.partition, self.id);
        let has_ended = head.status().has_ended();
        if let Some(receipt) = receipt {
            let TurnReceipt::Stored(mut replies) = received(receipt).await else { return None };
            if replies.is_none() && !taken.change_calls.is_empty() {
                let journal = partition.until_read(|| partition.runs.journal(id)).await;
                replies = journal.and_then(|(_, mut rows)| rows.pop()).map(|row| row.replies);
            }
            let by_call = stored::replies_by_call(&taken.change_calls, replies.unwrap_or_default());
            self.inputs.extend(by_call.into_iter().map(|(id, replies)| Input::Changed { id, replies }));
        }
        let decision = &taken.decision;
        if has_ended {
            self.count_end(head);
        }
        if let Some(ack) = self.signalled.take() {
            let _ = ack.send(if decision.rejects_signal { Err(not_waiting(id)) } else { Ok(()) });
        }
        if let Some(ack) = self.cancelled.take() {
            let is_cancelled = decision.status == RunStatus::Cancelled;
            let _ = ack.send(if is_cancelled { Ok(()) } else { Err(EngineError::ended(id)) });
        }
        if decision.response.is_some() || has_ended {
            let waiters = partition.state.lock().waiters.remove(&id).unwrap_or_default();
            let heard =
                waiters.into_iter().filter_map(|waiter| waiter.send(decision.response.clone()).ok()).count();
            if let Some(parent) = decision.notify.filter(|_| heard == 0) {
                let handle = partition.resources.handle.clone();
                partition.spawn(async move {
                    drop(handle.tell(parent, Operation::Wake(()), Duration::ZERO).await)
                });
            }
        }
        if decision.restart {
            self.forget_calls();
        }
        decision.abandoned.iter().filter_map(|id| self.aborts.remove(id)).for_each(|call| call.abort());
        Some(taken)
    }

    fn start_calls(&mut self, is_wanted: impl Fn(&Work) -> bool) {
        for work in self.unstarted.extract_if(.., |work| is_wanted(work)) {
            self.aborts.insert(work.id, self.calls.spawn(call(&self.partition, work)));
        }
    }

    /// Waits until there is a reason for a turn. Returns `false` if the run has left memory instead.
    async fn next_inputs(&mut self, run: &mut Run, wake: Option<Instant>) -> bool {
        let is_cancelled = matches!(self.inputs.first(), Some(Input::Cancel));
        let is_held = run.head.status() == RunStatus::Waiting || self.partition.resources.is_paused();
        let wake = wake.filter(|_| !is_held || is_cancelled);
        let began = Instant::now();
        let has_withheld_calls = !run.withheld_calls.is_empty();
        loop {
            if wake.is_none() && self.aborts.is_empty() && !has_withheld_calls && self.try_leave(&run.head) {
                return false;
            }
            let timer = async {
                match wake {
                    // A sleep would last until the timer's next millisecond.
                    Some(wake) if wake <= Instant::now() => {}
                    Some(wake) => sleep_until(wake).await,
                    None => std::future::pending().await,
                }
            };
            let has_reason = tokio::select! {
                biased;
                Some(message) = self.mailbox.recv() => self.on_message(run, message),
                Some(result) = self.calls.join_next() => self.on_result(run, result),
                () = timer => true,
                () = self.partition.gate.resumed(), if has_withheld_calls => true,
            };
            if has_reason {
                break;
            }
        }
        self.lead = self.lead.saturating_sub(began.elapsed());
        if matches!(self.inputs.last(), Some(Input::Result { .. })) {
            self.pace_calls(run).await;
        }
        while self.inputs.len() < RESULTS_PER_TURN_MAX
            && let Some(result) = self.calls.try_join_next()
        {
            self.on_result(run, result);
        }
        true
    }

    /// Delays the turn for a call's result if the run loops over quick calls. A signal or a cancellation ends the pause.
    async fn pace_calls(&mut self, run: &mut Run) {
        if self.lead < UNPACED_LEAD {
            self.lead += PAUSE_MIN;
            return;
        }
        self.lead = UNPACED_LEAD + PAUSE_MIN;
        let until = self.lease.pace(self.cost);
        while self.signalled.is_none() && self.cancelled.is_none() {
            tokio::select! {
                biased;
                Some(message) = self.mailbox.recv() => self.on_message(run, message),
                () = sleep_until(until) => return,
            };
        }
    }

    /// Returns whether the message needs a turn.
    fn on_message(&mut self, run: &mut Run, message: Message) -> bool {
        let is_paused = self.partition.resources.is_paused();
        let is_held = is_paused || run.head.status() == RunStatus::Waiting;
        match message {
            Message::Cancel(ack) => {
                self.inputs.push(Input::Cancel);
                self.cancelled = Some(ack);
            }
            Message::Promote => {}
            Message::Notify if is_held => return false,
            Message::Notify => run.execution.iter_mut().for_each(|execution| execution.on_notified()),
            Message::Signal(_, ack) if is_held => {
                let _ = ack.send(Err(if is_paused { EngineError::paused() } else { not_waiting(self.id) }));
                return false;
            }
            Message::Signal(signal, ack) => {
                self.inputs.push(Input::Signal(signal));
                self.signalled = Some(ack);
            }
        }
        true
    }

    /// Returns whether the result needs a turn.
    fn on_result(&mut self, run: &mut Run, result: Result<CallEnd, JoinError>) -> bool {
        match result {
            Ok(((id, end), open)) if run.open_calls.contains(&id) => {
                self.aborts.remove(&id);
                self.unstored = open.or(self.unstored.take());
                match end {
                    Ok(payload) => {
                        run.open_calls.remove(&id);
                        self.inputs.push(Input::Result { id, payload });
                    }
                    Err(work) => {
                        run.withheld_calls.insert(id);
                        self.unstarted.push(work);
                    }
                }
            }
            Err(error) if error.is_panic() => {
                run.execution = Err("internal error in a call; see the node's log".to_owned())
            }
            _ => return false,
        }
        true
    }

    /// Leaves memory, unless a message has arrived.
    fn try_leave(&self, head: &RunHead) -> bool {
        let now_ms = self.partition.now_ms();
        let mut state = self.partition.state.lock();
        if !self.mailbox.is_empty() {
            return false;
        }
        state.active.remove(&self.id);
        if !self.unstarted.is_empty() {
            state.left_before_calls.insert(self.id);
        }
        match head.due_ms {
            Some(due_ms) if due_ms <= now_ms => self.partition.defer(&mut state, &head.workflow, self.id),
            Some(due_ms) => self.partition.schedule(&mut state, due_ms),
            None => {}
        }
        true
    }

    /// Frees the run's place under the limits.
    fn count_end(&self, head: &RunHead) {
        let status = match head.status() {
            RunStatus::Succeeded => {
                self.partition.resources.failures.workflows.succeeded(&head.workflow);
                "succeeded"
            }
            RunStatus::Cancelled => "cancelled",
            _ => {
                self.partition.resources.failures.workflows.failed(&head.workflow, "its runs fail");
                "failed"
            }
        };
        metrics::counter!("fleetline_workflow_runs_total", "workflow" => self.lease.workflow.clone(), "status" => status)
            .increment(1);
        last_run::record(&self.partition, head);
        release(&self.partition, &head.workflow, head.id);
    }

    fn finish(self, run: &Run, last_calls: Vec<Work>) {
        if !last_calls.is_empty() && !self.partition.resources.is_paused() {
            let resources = &self.partition.resources;
            for work in last_calls {
                let lease = resources.memory.lease(self.lease.workflow.clone(), work.bytes);
                self.partition
                    .spawn(call(&self.partition, Work { can_wait: false, ..work }).map(move |_| drop(lease)));
            }
        }
        self.close(&EngineError::ended(run.head.id));
    }

    /// Leaves memory for good, and rejects the remaining messages.
    fn close(mut self, error: &EngineError) {
        self.partition.state.lock().active.remove(&self.id);
        if let Some(ack) = self.cancelled.take() {
            let _ = ack.send(Err(error.clone()));
        }
        while let Ok(message) = self.mailbox.try_recv() {
            if let Message::Signal(_, ack) | Message::Cancel(ack) = message {
                let _ = ack.send(Err(error.clone()));
            }
        }
    }
}

/// Makes a call within the node's limits. It counts as open from now on.
fn call(partition: &Partition, work: Work) -> impl Future<Output = CallEnd> + use<> {
    let open = work.host.is_some().then(|| partition.gate.force_open());
    partition.resources.calls.clone().call(work, partition.gate.clone()).map(move |end| (end, open))
}

async fn stored_plan(partition: &Partition, head: &RunHead) -> Option<Bytes> {
    if Bug::RetentionTakesPlan.is_planted() {
        let (_, rows) = partition.until_read(|| partition.runs.summary(&head.workflow)).await;
        rows.iter().find(|row| row.plan == head.plan)?;
    }
    partition.until_read(|| partition.runs.plan(head.plan.clone())).await
}

/// Stops counting a run as live.
pub(super) fn release(partition: &Arc<Partition>, name: &str, run: RunId) {
    let mut state = partition.state.lock();
    state.live = state.live.saturating_sub(1);
    let workflow = state.workflow(name);
    workflow.live = workflow.live.saturating_sub(1);
    workflow.waiting.retain(|(waiting, _)| *waiting != run);
    promote(partition, &mut state, name);
    drop(state);
    partition.live_gauge.decrement(1);
    partition.ended.send_replace(());
}

fn not_waiting(run: RunId) -> EngineError {
    EngineError::Conflict(format!("run {run} is not waiting for this callback or event"))
}
