//! Admits new runs under the limits, and submits their first turns.
//!
//! Invariant: the runs of one trigger event are in one log entry, together with the cursor or tick that caused them.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_runs::{CursorMove, Plan, RunHead, RunId, RunStatus};
use fleetline_workflow::{Concurrency, Firing, TriggerResult};
use prost::Message;
use tokio::sync::oneshot;

use super::alarm_notes;
use super::commits::Submission;
use super::compute::isolated;
use super::interpreter::Interpreter;
use super::messages::EngineError;
use super::partition::{Partition, State, TriggerUpdate};
use super::resources::Deployed;
use super::run::{RunTask, Submitted, open_mailbox, release};
use super::stored::{Detail, has_own_decider};
use super::turn::{Cause, Run, TURN_BYTES_MAX};

const TRACKING_ID_BYTES_MAX: usize = 256;

/// The runs of one trigger event, before they are admitted.
pub(super) struct NewRuns {
    pub(super) workflow: Arc<str>,
    pub(super) runs: Vec<Run>,
    pub(super) plan: Option<Plan>,
    pub(super) concurrency: Option<Concurrency>,
    /// The errors of the runs whose trigger has failed.
    trigger_errors: Vec<String>,
}

/// The origin of a run.
#[derive(Clone, Default)]
pub(super) struct Origin {
    /// With `splitOn`, only the first run gets the key.
    pub(super) key: String,
    pub(super) device: String,
    pub(super) detail: Detail,
}

impl NewRuns {
    pub(super) fn new(workflow: Arc<str>, concurrency: Option<Concurrency>) -> NewRuns {
        NewRuns { workflow, runs: Vec::new(), plan: None, concurrency, trigger_errors: Vec::new() }
    }

    /// The head of another run.
    pub(super) fn head(&self, partition: &Partition, origin: &Origin) -> RunHead {
        let id = partition.new_run_id();
        RunHead {
            id,
            workflow: self.workflow.to_string(),
            updated_ms: id.started_ms,
            key: if self.runs.is_empty() { origin.key.clone() } else { String::new() },
            device: origin.device.clone(),
            ..RunHead::default()
        }
    }

    /// Adds a run of the workflow's current version for each firing.
    pub(super) fn add_firings(
        &mut self,
        partition: &Partition,
        deployed: &Deployed,
        origin: &Origin,
        firings: Vec<Firing>,
    ) {
        let version = deployed.workflow.version.to_string();
        for firing in firings {
            if let TriggerResult::Failed(error) = &firing.result {
                self.trigger_errors.push(error.message.clone());
            }
            let head = self.head(partition, origin);
            let plan = deployed.workflow.compiled.plan.clone();
            let run = fleetline_workflow::Run::start(
                plan,
                &head.id.to_string(),
                &version,
                firing,
                head.updated_ms as i64,
            );
            self.add(partition, deployed, origin, head, run);
        }
    }

    pub(super) fn add(
        &mut self,
        partition: &Partition,
        deployed: &Deployed,
        origin: &Origin,
        mut head: RunHead,
        run: fleetline_workflow::Run,
    ) {
        let resources = &partition.resources;
        let plan = run.plan();
        let tracking_id = run.tracking_id();
        head.plan = Bytes::clone(&self.plan.get_or_insert_with(|| resources.plans.encode(plan)).hash);
        head.tracking_id = tracking_id[..tracking_id.floor_char_boundary(TRACKING_ID_BYTES_MAX)].to_owned();
        let keeps_key = origin.detail.keeps_key && !head.key.is_empty();
        let detail = Detail {
            version: deployed.app.version,
            incarnation: deployed.incarnation(),
            discards_success: plan.is_stateless() && !plan.has_async_response() && !keeps_key,
            keeps_key,
            is_of_alarms: origin.detail.is_of_alarms || alarm_notes::apply_to(deployed, run.firing()),
            concurrency: self.concurrency.map_or(0, |concurrency| concurrency.runs),
            ..origin.detail.clone()
        };
        let interpreter = Interpreter::new(resources.clone(), &head, &detail, Some(deployed.clone()), run);
        self.runs.push(Run::new(head, detail, Ok(Box::new(interpreter))));
    }
}

/// Builds new runs on a compute thread.
pub(super) async fn build(
    partition: &Arc<Partition>,
    workflow: Arc<str>,
    fill: impl FnOnce(&Partition, &mut NewRuns) -> Result<(), String> + Send + 'static,
) -> Result<NewRuns, EngineError> {
    let mut new = NewRuns::new(workflow.clone(), None);
    let shared = partition.clone();
    let job = move || isolated(|| fill(&shared, &mut new)).map(|()| new);
    partition.resources.compute.run(&workflow, job).await.map_err(EngineError::Invalid)
}

/// How many more trigger events the workflow can accept now, which is at least 1.
pub(super) fn capacity(
    partition: &Partition,
    state: &mut State,
    workflow: &str,
    concurrency: Option<Concurrency>,
) -> Result<u64, EngineError> {
    partition.check_disk()?;
    let limit = partition.resources.limits.live_runs;
    let live = state.workflow(workflow).live;
    let free = limit.saturating_sub(state.live).min((limit / 2).saturating_sub(live));
    if free == 0 {
        let reason = format!(
            "partition {} has reached its limit of {limit} live runs, or {} of one workflow",
            partition.id,
            limit / 2
        );
        partition.resources.failures.stalls.failed(workflow, &reason);
        return Err(EngineError::Busy(reason));
    }
    let Some(Concurrency { runs, waiting }) = concurrency else { return Ok(free) };
    match (u64::from(runs) + u64::from(waiting)).saturating_sub(live) {
        0 => Err(EngineError::Busy(format!(
            "workflow {workflow} has reached its limit of {runs} concurrent and {waiting} waiting runs"
        ))),
        places => Ok(places.min(free)),
    }
}

/// An admitted run before its first turn.
struct Admitted {
    run: Box<Run>,
    task: RunTask,
    lacks_memory: bool,
}

/// The admitted runs of one trigger event. They count as live, so they must get their first turns and be submitted.
pub(super) struct Admission {
    runs: Vec<(Admitted, Cause)>,
    submission: Submission,
}

/// The runs of one trigger event after their first turns.
pub(super) struct FirstTurns {
    ids: Vec<RunId>,
    /// `None` if the turns don't fit into one entry.
    runs: Option<Vec<(Submitted, Admitted)>>,
    submission: Submission,
}

/// Counts new runs against the limits. They will share their entry with `submission`.
pub(super) fn admit(
    partition: &Arc<Partition>,
    new: NewRuns,
    submission: Submission,
) -> Result<Admission, EngineError> {
    let mut state = partition.state.lock();
    capacity(partition, &mut state, &new.workflow, new.concurrency)?;
    if let Some(last) = new.trigger_errors.last() {
        let (count, report) = (new.trigger_errors.len() as u64, &mut state.workflow(&new.workflow).report);
        report.errors += count;
        report.last_error = Some(last.clone());
        metrics::counter!("fleetline_workflow_trigger_errors_total", "workflow" => new.workflow.clone())
            .increment(count);
    }
    // The first turns of several runs could exceed the limits of one commit.
    let is_split = new.runs.len() > 1;
    partition.live_gauge.increment(new.runs.len() as f64);
    let admit_one = |run: Run| {
        let id = run.head.id;
        let lacks_memory = !partition.has_memory(&state, &new.workflow);
        state.live += 1;
        let workflow = state.workflow(&new.workflow);
        let limit = run.detail.concurrency;
        let cause = if limit > 0 && (workflow.running() >= u64::from(limit) || !workflow.waiting.is_empty()) {
            workflow.waiting.push_back((id, limit));
            Cause::Hold(RunStatus::Waiting)
        } else if is_split || lacks_memory {
            Cause::Hold(RunStatus::Running)
        } else {
            Cause::Inputs(Vec::new())
        };
        workflow.live += 1;
        workflow.report.started += 1;
        let lease = partition.resources.memory.lease(new.workflow.clone(), run.memory_bytes());
        let task = RunTask::new(partition.clone(), id, open_mailbox(&mut state, id), lease);
        (Admitted { run: Box::new(run), task, lacks_memory }, cause)
    };
    let runs = new.runs.into_iter().map(admit_one).collect();
    Ok(Admission { runs, submission: Submission { plan: new.plan, ..submission } })
}

impl Admission {
    /// Runs on a compute thread.
    fn take_turns(self, partition: &Partition) -> FirstTurns {
        let Admission { runs, mut submission } = self;
        let ids = runs.iter().map(|(admitted, _)| admitted.run.head.id).collect();
        let mut bytes = 0;
        let take_turn = |(mut admitted, cause): (Admitted, Cause)| {
            let slice = partition.resources.compute.slice();
            let taken = admitted.run.take_turn(cause, &partition.turn_context());
            admitted.task.cost = slice.elapsed();
            bytes += taken.turn.as_ref().map_or(0, Message::encoded_len);
            (bytes <= TURN_BYTES_MAX)
                .then(|| (Submitted::new(&admitted.run, taken, &mut submission), admitted))
        };
        let runs = runs.into_iter().map(take_turn).collect();
        FirstTurns { ids, runs, submission }
    }
}

/// Takes the first turns from the front of `queue` for one time slice. A job for each event would cost two thread
/// switches and often a log entry for each run.
pub(super) async fn take_first_turns<T: Send + 'static>(
    partition: &Arc<Partition>,
    workflow: &Arc<str>,
    queue: &mut VecDeque<(T, Admission)>,
) -> Vec<(T, FirstTurns)> {
    let (shared, mut admissions) = (partition.clone(), std::mem::take(queue));
    let job = move || {
        let mut slice = shared.resources.compute.slice();
        let mut taken = Vec::new();
        while let Some((event, admission)) = admissions.pop_front() {
            taken.push((event, admission.take_turns(&shared)));
            if slice.is_over() {
                break;
            }
        }
        (taken, admissions)
    };
    let (taken, rest) = partition.resources.compute.run(workflow, job).await;
    *queue = rest;
    taken
}

impl FirstTurns {
    /// Submits the runs in one entry with `cursor` and `update`, and returns the receipt. After an error, nothing is stored.
    pub(super) fn submit(
        self,
        partition: &Arc<Partition>,
        workflow: &str,
        cursor: Option<CursorMove>,
        update: Option<TriggerUpdate>,
    ) -> Result<oneshot::Receiver<()>, String> {
        let Some(runs) = self.runs else {
            for id in self.ids.into_iter().rev() {
                release(partition, workflow, id);
                partition.state.lock().active.remove(&id);
            }
            return Err(format!("the runs of this trigger have more than {TURN_BYTES_MAX} bytes together"));
        };
        let first = runs.first().filter(|_| !has_own_decider(workflow));
        let incarnation = first.map(|(_, admitted)| admitted.run.detail.incarnation);
        let receipt = partition.submit_start(
            Submission { cursor: cursor.or(self.submission.cursor), ..self.submission },
            workflow,
            incarnation,
            update,
        );
        for (submitted, Admitted { run, task, lacks_memory }) in runs {
            partition.spawn(task.drive(run, submitted, lacks_memory));
        }
        Ok(receipt)
    }
}

/// Starts runs in one entry with `submission` and `update`, and returns the receipt. After an error, nothing is stored.
pub(super) async fn start(
    partition: &Arc<Partition>,
    new: NewRuns,
    submission: Submission,
    update: Option<TriggerUpdate>,
) -> Result<oneshot::Receiver<()>, EngineError> {
    let workflow = new.workflow.clone();
    let admission = admit(partition, new, submission)?;
    let shared = partition.clone();
    let turns = partition.resources.compute.run(&workflow, move || admission.take_turns(&shared)).await;
    turns.submit(partition, &workflow, None, update).map_err(EngineError::Invalid)
}
