//! Executes the requests of a `Handle` on a partition's leader. Each request is a task of the partition.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_expression::Value;
use fleetline_hub::memory_pool::{Purpose, Reservation};
use fleetline_runs::{Link, RunHead, RunId};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::commits::Submission;
use super::compute::isolated;
use super::handle::REQUEST_KEY;
use super::interpreter::TurnHost;
use super::limits::Lease;
use super::messages::{Answer, EngineError, Operation, Request, StartRequest, TriggerReport};
use super::partition::{Message, Partition, changed, received};
use super::resources::Deployed;
use super::response_memory::{LARGE_VALUE_BYTES, parsed_bytes};
use super::resubmit;
use super::run::{ask, cancel, deliver};
use super::start::{NewRuns, Origin, build, start};
use super::stored::{self, CLOCK_ROW, Detail};
use super::stream_progress::{Progress, with_lag};
use super::triggers::alarm_batches;
use super::turn::Run;

/// How long a large input waits for the memory to parse it.
const INPUT_WAIT: Duration = Duration::from_secs(15);

/// An error means that nothing has changed, and that the caller should look for the leader again.
pub(super) async fn answer(partition: &Arc<Partition>, request: Request) -> Result<Answer, String> {
    let error = match execute(partition, request).await {
        Ok(answer) => return Ok(answer),
        Err(error) => error,
    };
    if matches!(error, EngineError::NotFound(_) | EngineError::Conflict(_)) {
        // No commit confirms these answers, and a deposed leader's rows are out of date.
        let current = partition.resources.handle.runs(partition.id).summary(CLOCK_ROW).await;
        if !current.is_ok_and(|(engine, _)| engine.epoch == partition.epoch) {
            // If the epoch is over, this commit is refused and ends it.
            partition.state.lock().epoch_probe.submit_if_idle(|| partition.submit(Submission::default()));
            return Err(format!("partition {}", partition.id));
        }
    }
    Ok(Answer { error: Some(error), ..Answer::default() })
}

async fn execute(partition: &Arc<Partition>, request: Request) -> Result<Answer, EngineError> {
    let wait = Duration::from_millis(request.wait_ms);
    let unknown = || EngineError::Unavailable("the partition's leader runs an earlier release".to_owned());
    match request.operation.ok_or_else(unknown)? {
        Operation::Start(start) => return start_requested(partition, start, wait).await,
        Operation::Response(()) => return response(partition, request.run, wait).await,
        Operation::Triggers(()) => return trigger_reports(partition).await,
        Operation::Collect(alarms) => alarm_batches::add(partition, alarms).await?,
        Operation::Link(successor) => {
            partition.check_disk()?;
            let links = vec![Link { run: request.run, successor }];
            received(partition.submit(Submission { links, ..Submission::default() })).await;
        }
        Operation::Signal(signal) => {
            partition.check_disk()?;
            let _memory = reserve_input(partition, &signal).await?;
            ask(partition, &live_head(partition, request.run).await?, |ack| Message::Signal(signal, ack))
                .await?;
        }
        Operation::Cancel(()) => cancel(partition, &live_head(partition, request.run).await?).await?,
        Operation::Wake(()) => {
            partition.check_disk()?;
            let head = live_head(partition, request.run).await?;
            deliver(partition, &mut partition.state.lock(), &head.workflow, head.id, Message::Notify);
        }
        Operation::Purge(()) => {
            if !head(partition, request.run).await?.status().has_ended() {
                return Err(EngineError::Conflict(format!("run {} has not ended", request.run)));
            }
            received(partition.submit(Submission { drops: vec![request.run], ..Submission::default() }))
                .await;
        }
    }
    Ok(Answer::default())
}

async fn head(partition: &Partition, run: RunId) -> Result<RunHead, EngineError> {
    partition.runs.head(run).await?.ok_or_else(|| EngineError::no_run(run))
}

async fn live_head(partition: &Partition, run: RunId) -> Result<RunHead, EngineError> {
    Some(head(partition, run).await?)
        .filter(|head| !head.status().has_ended())
        .ok_or_else(|| EngineError::ended(run))
}

/// Waits for the memory to read a run's journal.
pub(super) async fn reserve(partition: &Partition, head: &RunHead) -> Lease {
    let mut lease = partition.resources.memory.lease(head.workflow.as_str().into(), 0);
    lease.reserve(stored::loaded_bytes(head)).await;
    lease
}

/// Waits for the memory to parse a request's input. The caller keeps it until the input is stored.
async fn reserve_input(partition: &Partition, input: &[u8]) -> Result<Option<Reservation>, EngineError> {
    let bytes = parsed_bytes(input);
    if bytes < LARGE_VALUE_BYTES {
        return Ok(None);
    }
    let account = partition.resources.pool.account(Purpose::WorkflowInputs);
    let reserved = account
        .reserve_within(bytes, INPUT_WAIT, "a large request to a workflow was told to try again")
        .await;
    reserved
        .map(Some)
        .ok_or_else(|| EngineError::Busy("other requests use all memory for large inputs".to_owned()))
}

async fn start_requested(
    partition: &Arc<Partition>,
    request: StartRequest,
    wait: Duration,
) -> Result<Answer, EngineError> {
    if partition.resources.is_paused() {
        return Err(EngineError::paused());
    }
    if let Some(old) = request.resubmit {
        return Box::pin(resubmit::execute(partition, request, old)).await;
    }
    let has_own_decider = stored::has_own_decider(&request.workflow);
    let mut submission = Submission::default();
    let mut key_lock = None;
    if !request.key.is_empty() {
        key_lock = Some(KeyLock::acquire(partition, &request).await);
        match partition.runs.by_key(&request.workflow, &request.key).await? {
            Some(first) if !has_own_decider => {
                drop(key_lock);
                count_repeat(partition, &request);
                return Ok(Answer { runs: vec![first.id], ..response(partition, first.id, wait).await? });
            }
            Some(earlier) if earlier.status().has_ended() => submission.drops.push(earlier.id),
            Some(_) => {
                return Err(EngineError::Conflict(format!(
                    "a run with the key {:?} is still live",
                    request.key
                )));
            }
            None => {}
        }
    }
    let memory = reserve_input(partition, &request.input).await?;
    let new =
        if has_own_decider { instance(partition, request).await? } else { fired(partition, request).await? };
    let runs: Vec<RunId> = new.runs.iter().map(|run| run.head.id).collect();
    let Some(first) = runs.first() else { return Ok(Answer::default()) };
    let waiter = Waiter::new(partition, *first);
    received(start(partition, new, submission, None).await?).await;
    drop((key_lock, memory));
    Ok(Answer { runs, ..waiter.wait(wait).await })
}

/// Counts a request or an event whose key has a run already.
fn count_repeat(partition: &Partition, request: &StartRequest) {
    if request.key.starts_with(REQUEST_KEY) {
        partition.state.lock().workflow(&request.workflow).report.repeats += 1;
        metrics::counter!("fleetline_workflow_repeats_skipped_total", "workflow" => request.workflow.clone())
            .increment(1);
    }
}

fn origin(request: &StartRequest) -> Origin {
    let detail =
        Detail { keeps_key: true, parent: request.parent, depth: request.depth, ..Detail::default() };
    Origin { key: request.key.clone(), device: String::new(), detail }
}

async fn instance(partition: &Arc<Partition>, request: StartRequest) -> Result<NewRuns, EngineError> {
    build(partition, request.workflow.as_str().into(), move |partition, new| {
        let origin = origin(&request);
        let head = RunHead { tracking_id: request.key, ..new.head(partition, &origin) };
        let execution = partition.resources.decider.start(&head, request.input)?;
        new.runs.push(Run::new(head, origin.detail, Ok(execution)));
        Ok(())
    })
    .await
}

pub(super) async fn enabled(partition: &Partition, request: &StartRequest) -> Result<Deployed, EngineError> {
    let name = &request.workflow;
    let deployed =
        match partition.resources.known(name).filter(|known| known.incarnation() == request.incarnation) {
            Some(known) if known.app.version == request.version && known.workflow.state.enabled => {
                Some(known)
            }
            _ => Box::pin(partition.resources.confirmed(name)).await?,
        };
    match deployed {
        Some(deployed) if deployed.workflow.state.enabled => Ok(deployed),
        Some(_) => Err(EngineError::Conflict(format!("workflow {name} is disabled"))),
        None => Err(EngineError::NotFound(format!("workflow {name} does not exist"))),
    }
}

async fn fired(partition: &Arc<Partition>, request: StartRequest) -> Result<NewRuns, EngineError> {
    let deployed = enabled(partition, &request).await?;
    build(partition, request.workflow.as_str().into(), move |partition, new| {
        let compiled = &deployed.workflow.compiled;
        let name = request.failed.as_ref().map_or(&request.trigger, |failed| &failed.trigger);
        let missing = || format!("workflow {} has no trigger {name}", request.workflow);
        let trigger = compiled.trigger(name).ok_or_else(missing)?;
        let outputs = Value::from_json(&request.input);
        if let Some(failed) = &request.failed {
            let firing = trigger.failed(outputs.unwrap_or_default(), &failed.error);
            new.add_firings(partition, &deployed, &origin(&request), vec![firing]);
            return Ok(());
        }
        let outputs = outputs.map_err(|error| error.to_string())?;
        let mut host = TurnHost::new(&partition.resources, Some(&deployed), partition.now_ms());
        let firings = trigger.fire(&compiled.plan, outputs, &mut host)?;
        new.concurrency = trigger.concurrency;
        new.add_firings(partition, &deployed, &origin(&request), firings);
        Ok(())
    })
    .await
}

async fn response(partition: &Arc<Partition>, run: RunId, wait: Duration) -> Result<Answer, EngineError> {
    // The waiter comes first, so that no response falls between the read and the wait.
    let waiter = Waiter::new(partition, run);
    let head = head(partition, run).await?;
    if Detail::of(&head).has_responded {
        let _memory = reserve(partition, &head).await;
        let (_, rows) = partition.runs.journal(run).await?.ok_or_else(|| EngineError::no_run(run))?;
        let plan = match partition.resources.plans.get(&head.plan) {
            Some(plan) => plan,
            None => partition.resources.handle.plan(&head).await?,
        };
        let fold = move || {
            let run = fleetline_workflow::Run::fold(plan, stored::decode_turns(rows)?.events)
                .map_err(stored::damaged)?;
            Ok(run.response().map(|response| Bytes::from(response.to_json())))
        };
        let response = partition.resources.compute.run(&head.workflow.into(), || isolated(fold)).await;
        return Ok(Answer { response: response.map_err(EngineError::Unavailable)?, ..Answer::default() });
    }
    if head.status().has_ended() {
        return Ok(Answer { has_ended: true, ..Answer::default() });
    }
    Ok(waiter.wait(wait).await)
}

async fn trigger_reports(partition: &Partition) -> Result<Answer, EngineError> {
    let mut readers = Vec::new();
    for (name, state) in &partition.state.lock().workflows {
        if state.position.is_some() || state.report != TriggerReport::default() {
            let report = TriggerReport { workflow: name.clone(), ..state.report.clone() };
            readers.push(Progress { position: state.position, report });
        }
    }
    let triggers = with_lag(&*partition.resources.cluster.hub(), partition.id, readers).await?;
    Ok(Answer { triggers, ..Answer::default() })
}

/// Makes starts with the same key wait for each other, so that each sees the previous start's run.
pub(super) struct KeyLock<'a> {
    partition: &'a Partition,
    key: (String, String),
}

impl<'a> KeyLock<'a> {
    pub(super) async fn acquire(partition: &'a Partition, request: &StartRequest) -> KeyLock<'a> {
        let key = (request.workflow.clone(), request.key.clone());
        let mut unlocked = partition.key_unlocked.subscribe();
        while !partition.state.lock().locked_keys.insert(key.clone()) {
            changed(&mut unlocked).await;
        }
        KeyLock { partition, key }
    }
}

impl Drop for KeyLock<'_> {
    fn drop(&mut self) {
        self.partition.state.lock().locked_keys.remove(&self.key);
        self.partition.key_unlocked.send_replace(());
    }
}

/// Waits for a run's response. It doesn't keep the run in memory.
struct Waiter<'a> {
    partition: &'a Partition,
    run: RunId,
    receiver: oneshot::Receiver<Option<Bytes>>,
}

impl<'a> Waiter<'a> {
    fn new(partition: &'a Partition, run: RunId) -> Waiter<'a> {
        let (sender, receiver) = oneshot::channel();
        partition.state.lock().waiters.entry(run).or_default().push(sender);
        Waiter { partition, run, receiver }
    }

    async fn wait(mut self, wait: Duration) -> Answer {
        if !wait.is_zero()
            && let Ok(Ok(response)) = timeout(wait, &mut self.receiver).await
        {
            return Answer { has_ended: response.is_none(), response, ..Answer::default() };
        }
        Answer::default()
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.receiver.close();
        let mut state = self.partition.state.lock();
        if let Some(waiters) = state.waiters.get_mut(&self.run) {
            waiters.retain(|waiter| !waiter.is_closed());
            if waiters.is_empty() {
                state.waiters.remove(&self.run);
            }
        }
    }
}
