//! [`Handle`], with which any node starts, controls and reads runs.
//!
//! Changes go to the engine on the partition's leader, and are answered after they are committed. A request is repeated
//! only if it can't have taken effect, or if a repetition is harmless. Reads are linearizable, and need no engine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fleetline_expression::Value;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::runs::Runs;
use fleetline_hub::stream::HubError;
use fleetline_runs::{RunFilter, RunHead, RunId};
use fleetline_runtime::leader::leading_term;
use fleetline_runtime::losses;
use fleetline_runtime::readers::{ReaderId, ReaderKind};
use fleetline_runtime::retry::Retry;
use fleetline_types::{PartitionId, partition_of_key};
use fleetline_workflow::{Plan, StepId};
use futures::future::join_all;
use serde::Serialize;
use tokio::time::Instant;

use super::messages::{
    Answer, CollectRequest, EngineError, FailedTrigger, Operation, REQUEST, Request, StartRequest,
    TriggerReport,
};
use super::stored::{self, Detail};
use crate::apps::{App, Workflow, reads_stream};

/// How long a request waits for a partition to have a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);
/// The delays between the attempts to reach a leader.
const LEADER_RETRY: Retry = Retry::backoff(Duration::from_millis(10), Duration::from_millis(250));
/// How long a leader may take, in addition to the wait for a response.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// The start of the stored keys of requests and events.
pub(super) const REQUEST_KEY: &str = "request:";
const KEY_BYTES_MAX: usize = 1024;
/// The limit for an encoded input or signal. It leaves room for the envelope of a 1 MiB value.
const INPUT_BYTES_MAX: usize = 3 << 20;

/// A request to fire a trigger.
#[derive(Clone, Copy)]
pub(crate) struct Start<'a> {
    pub(crate) app: &'a App,
    pub(crate) workflow: &'a Workflow,
    pub(crate) trigger: &'a str,
    /// The trigger's outputs. The leader evaluates conditions and `splitOn`.
    pub(crate) outputs: &'a Value,
    /// An idempotency key. A repetition for the same trigger returns the first run and its response.
    pub(crate) key: Option<&'a str>,
    /// How long to wait for the run's response. Zero returns as soon as the run is stored.
    pub(crate) wait: Duration,
}

/// How a run is resubmitted. By default, the current version runs from its beginning.
#[derive(Clone, Copy, Default)]
pub(crate) struct Resubmission<'a> {
    /// Keeps the results before this action, and the old run's definition.
    pub(crate) from_action: Option<&'a str>,
    /// Continues from that action with the current version instead.
    pub(crate) uses_current: bool,
    /// Starts nothing if a successor has taken over the run's work.
    pub(crate) once: bool,
}

/// The stored runs of a start.
#[derive(Debug)]
pub(crate) struct Started {
    /// Empty if a condition was false, or `splitOn` had no elements.
    pub(crate) runs: Vec<RunId>,
    pub(crate) response: Response,
}

/// The result of waiting for a run's `Response` action.
#[derive(Debug, PartialEq)]
pub(crate) enum Response {
    /// `{statusCode, headers?, body?}`.
    Ready(Value),
    /// The run hasn't responded yet.
    Pending,
    /// The run has ended without a response.
    Missing,
}

/// A run with its journal.
pub(crate) struct Journal {
    pub(crate) head: RunHead,
    /// The events of each turn that has any.
    pub(crate) turns: Vec<Bytes>,
    /// Why the engine has failed the run, for example at a limit. The events don't record such an end.
    pub(crate) engine_error: Option<String>,
}

/// A page of runs, newest first. It can be short or empty before the end.
#[derive(Default)]
pub(crate) struct RunPage {
    pub(crate) runs: Vec<RunHead>,
    /// The `before` of the next page.
    pub(crate) next: Option<RunId>,
    /// The runs whose successors were cancelled, and so haven't taken over.
    pub(crate) reopened: BTreeSet<RunId>,
    /// The partitions that didn't answer.
    pub(crate) unavailable: Vec<u32>,
}

/// The state of all workflows that have runs or triggers.
#[derive(Default)]
pub(crate) struct Status {
    /// By `app/name`.
    pub(crate) workflows: BTreeMap<String, WorkflowStatus>,
    /// The partitions that didn't answer.
    pub(crate) unavailable: Vec<u32>,
}

impl Status {
    fn add_reports(&mut self, reports: Vec<TriggerReport>, now_ms: u64) {
        for report in reports {
            let sum = self.workflows.entry(report.workflow).or_default();
            sum.started += report.started;
            sum.lag += report.lag;
            sum.lag_age_ms = sum.lag_age_ms.max(report.oldest_ms.map(|oldest| now_ms.saturating_sub(oldest)));
            sum.trigger_errors += report.errors;
            sum.repeats += report.repeats;
            sum.last_error = report.last_error.or(sum.last_error.take());
        }
    }
}

/// The counters of a workflow, summed over all partitions.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct WorkflowStatus {
    /// The runs that were started since the leaders took over.
    pub(crate) started: u64,
    pub(crate) live: u64,
    /// The runs in the history, including those that have failed.
    pub(crate) ended: u64,
    pub(crate) failed: u64,
    /// The failed runs whose work no successor has taken over.
    pub(crate) open: u64,
    pub(crate) bytes: u64,
    /// The records that its trigger hasn't read yet.
    pub(crate) lag: u64,
    /// How long the oldest of those records has waited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lag_age_ms: Option<u64>,
    /// The records that were deleted before they were read, until that loss is acknowledged.
    pub(crate) missed: u64,
    /// How often a trigger couldn't be evaluated, since the leaders took over.
    pub(crate) trigger_errors: u64,
    /// The last such error in one of the partitions, or why a trigger can't start. It can quote a record's content.
    pub(crate) last_error: Option<String>,
    /// The repeated requests and events that started no run, since the leaders took over.
    pub(crate) repeats: u64,
}

/// The access to runs from any node.
#[derive(Clone)]
pub(crate) struct Handle {
    cluster: Arc<dyn Cluster>,
    /// Spreads new runs over partitions.
    starts: Arc<AtomicUsize>,
}

/// A [`Start`] that is ready to be sent to its partition.
pub(crate) struct EncodedStart {
    partition: PartitionId,
    request: StartRequest,
    wait: Duration,
}

impl Handle {
    pub(crate) fn new(cluster: Arc<dyn Cluster>) -> Handle {
        Handle { cluster, starts: Arc::default() }
    }

    /// Fires a trigger, and returns when its runs are stored and the wait for the response is over.
    pub(crate) async fn start(&self, start: Start<'_>) -> Result<Started, EngineError> {
        self.start_encoded(self.encode(start).await?).await
    }

    /// Stores a failed run for an event whose [`Handle::start`] was invalid.
    pub(super) async fn start_failed(&self, start: Start<'_>, error: String) -> Result<(), EngineError> {
        let mut encoded = self.encode(start).await?;
        let request = &mut encoded.request;
        request.failed = Some(FailedTrigger { trigger: std::mem::take(&mut request.trigger), error });
        if request.input.len() > INPUT_BYTES_MAX {
            request.input.clear();
        }
        self.start_encoded(encoded).await.map(drop)
    }

    /// The second half of [`Handle::start`].
    pub(crate) async fn start_encoded(&self, start: EncodedStart) -> Result<Started, EngineError> {
        self.start_in(start.partition, start.request, start.wait).await
    }

    /// The first half of [`Handle::start`]. A caller can then free the parsed outputs before it waits.
    pub(crate) async fn encode(&self, start: Start<'_>) -> Result<EncodedStart, EngineError> {
        let request = StartRequest {
            workflow: start.workflow.id.clone(),
            version: start.app.version,
            incarnation: start.workflow.state.incarnation,
            trigger: start.trigger.to_owned(),
            input: start.outputs.to_json().into(),
            key: start
                .key
                .map(|key| format!("{REQUEST_KEY}{}:{key}", start.trigger.to_ascii_lowercase()))
                .unwrap_or_default(),
            ..StartRequest::default()
        };
        let partition = match start.key {
            Some(key) => self.keyed_partition(&start, key, &request.key).await?,
            None => self.limited_partition(start.workflow).unwrap_or_else(|| self.any_partition()),
        };
        Ok(EncodedStart { partition, request, wait: start.wait })
    }

    /// The run that has the key of this start, if it is still in the history.
    pub(crate) async fn earlier_run(&self, start: Start<'_>) -> Result<Option<RunId>, EngineError> {
        let EncodedStart { partition, request, .. } =
            self.encode(Start { outputs: &Value::Null, ..start }).await?;
        Ok(self.runs(partition).by_key(&request.workflow, &request.key).await?.map(|head| head.id))
    }

    /// The partition of a request with a key. A deployment that adds or removes a concurrency limit moves the keys, so
    /// an earlier version may have started the key's run elsewhere.
    async fn keyed_partition(
        &self,
        start: &Start<'_>,
        key: &str,
        stored_key: &str,
    ) -> Result<PartitionId, EngineError> {
        check_size("the key", stored_key.len(), KEY_BYTES_MAX)?;
        let workflow = &start.workflow.id;
        let of_key = self.key_partition(workflow, key);
        let (current, other) = match self.limited_partition(start.workflow) {
            Some(limited) => (limited, of_key),
            None => (of_key, self.home_partition(workflow)),
        };
        let may_have_moved = current != other && start.app.manifest.versions.len() > 1;
        let has_moved = may_have_moved && self.runs(other).by_key(workflow, stored_key).await?.is_some();
        Ok(if has_moved { other } else { current })
    }

    /// Starts a successor of `run` with the same trigger. Returns no run if `options.once` has prevented that.
    pub(crate) async fn resubmit(
        &self,
        app: &App,
        workflow: &Workflow,
        run: RunId,
        options: Resubmission<'_>,
    ) -> Result<Vec<RunId>, EngineError> {
        self.runs_of(run)?;
        let uses_current = options.uses_current && options.from_action.is_some();
        let request = StartRequest {
            workflow: workflow.id.clone(),
            version: app.version,
            incarnation: workflow.state.incarnation,
            resubmit: Some(run),
            from_action: options.from_action.map(str::to_owned),
            uses_current,
            once: options.once,
            links: true,
            ..StartRequest::default()
        };
        // The concurrency limit of a stream trigger holds for each partition.
        let reads_stream = reads_stream(&workflow.compiled);
        let partition = self.limited_partition(workflow).filter(|_| !reads_stream).unwrap_or(run.partition());
        Ok(self.start_in(partition, request, Duration::ZERO).await?.runs)
    }

    /// Starts a run of the `Decider`. It replaces an ended run with this key, and is a `Conflict` while one is live.
    pub(crate) async fn start_instance(
        &self,
        workflow: &str,
        key: &str,
        input: Bytes,
    ) -> Result<RunId, EngineError> {
        let request = StartRequest {
            workflow: workflow.to_owned(),
            key: key.to_owned(),
            input,
            ..StartRequest::default()
        };
        let started = self.start_in(self.key_partition(workflow, key), request, Duration::ZERO).await?;
        started.runs.first().copied().ok_or_else(EngineError::interrupted)
    }

    /// The newest run that [`Handle::start_instance`] has started with this key.
    pub(crate) async fn find_instance(
        &self,
        workflow: &str,
        key: &str,
    ) -> Result<Option<RunHead>, EngineError> {
        Ok(self.runs(self.key_partition(workflow, key)).by_key(workflow, key).await?)
    }

    /// Waits up to `wait` for a run's response. A response stays available for as long as the run's history does.
    pub(crate) async fn response(&self, run: RunId, wait: Duration) -> Result<Response, EngineError> {
        response_of(&self.tell(run, Operation::Response(()), wait).await?)
    }

    /// Completes a step that waits for a callback. Only the first callback counts; others get `Conflict` or `Ended`.
    pub(crate) async fn callback(&self, run: RunId, step: StepId, outputs: Value) -> Result<(), EngineError> {
        let signal = Value::object([("step", Value::from(step.0)), ("outputs", outputs)]).to_json();
        self.signal(run, signal.into()).await
    }

    /// Passes a message to a run's execution, and returns when the resulting turn is stored.
    pub(crate) async fn signal(&self, run: RunId, signal: Bytes) -> Result<(), EngineError> {
        check_size("the message", signal.len(), INPUT_BYTES_MAX)?;
        self.tell(run, Operation::Signal(signal), Duration::ZERO).await.map(drop)
    }

    /// Cancels a live run. This also works while the hub is paused after a restore.
    pub(crate) async fn cancel(&self, run: RunId) -> Result<(), EngineError> {
        self.tell(run, Operation::Cancel(()), Duration::ZERO).await.map(drop)
    }

    /// Deletes a run that has ended.
    pub(crate) async fn purge(&self, run: RunId) -> Result<(), EngineError> {
        self.tell(run, Operation::Purge(()), Duration::ZERO).await.map(drop)
    }

    /// The summary of a run.
    pub(crate) async fn head(&self, run: RunId) -> Result<RunHead, EngineError> {
        self.runs_of(run)?.head(run).await?.ok_or_else(|| EngineError::no_run(run))
    }

    /// A run and its journal.
    pub(crate) async fn read(&self, run: RunId) -> Result<Journal, EngineError> {
        let (head, rows) = self.runs_of(run)?.journal(run).await?.ok_or_else(|| EngineError::no_run(run))?;
        let turns = stored::decode_turns(rows).map_err(EngineError::Unavailable)?.events;
        Ok(Journal { engine_error: Detail::of(&head).error, head, turns })
    }

    /// The plan with which a workflow's run was started.
    pub(crate) async fn plan(&self, head: &RunHead) -> Result<Arc<Plan>, EngineError> {
        let content = self.runs_of(head.id)?.plan(head.plan.clone()).await?;
        let content = content.ok_or_else(|| EngineError::no_run(head.id))?;
        stored::decode_plan(&content).map_err(EngineError::Unavailable)
    }

    /// Merges the matching runs of all partitions.
    pub(crate) async fn list(&self, filter: RunFilter) -> RunPage {
        let filter = &filter;
        let ask = |partition| async move { (partition, self.runs(partition).list(filter.clone()).await) };
        let mut page = RunPage::default();
        for (partition, answer) in join_all(self.partitions().into_iter().map(ask)).await {
            match answer {
                Ok((runs, next)) => {
                    page.runs.extend(runs);
                    page.next = page.next.max(next);
                }
                Err(_) => page.unavailable.push(partition.0),
            }
        }
        // Below `next`, a partition may have runs that it hasn't returned yet.
        page.runs.retain(|head| Some(head.id) >= page.next);
        page.runs.sort_unstable_by_key(|head| std::cmp::Reverse(head.id));
        let limit = filter.limit.max(1) as usize;
        if page.runs.len() > limit {
            page.runs.truncate(limit);
            page.next = page.runs.last().map(|head| head.id);
        }
        page
    }

    /// The counters of all workflows, without those of [`Handle::complete_status`].
    pub(crate) async fn status(&self) -> Status {
        let ask = |partition: PartitionId| async move {
            let runs = self.runs(partition);
            (partition, futures::future::try_join(runs.summary(""), self.trigger_reports(partition)).await)
        };
        let mut status = Status::default();
        for (partition, answers) in join_all(self.partitions().into_iter().map(ask)).await {
            let Ok(((_, rows), reports)) = answers else {
                status.unavailable.push(partition.0);
                continue;
            };
            for row in rows.into_iter().filter(|row| row.workflow != stored::CLOCK_ROW) {
                let sum = status.workflows.entry(row.workflow).or_default();
                sum.live += row.live;
                sum.ended += row.ended;
                sum.failed += row.failed;
                sum.open += row.failed.saturating_sub(row.resubmitted);
                sum.bytes += row.live_bytes + row.history_bytes;
            }
            status.add_reports(reports, self.cluster.devices().now_ms());
        }
        status
    }

    /// Adds the counters of these apps that need further reads.
    pub(crate) async fn complete_status(&self, status: &mut Status, apps: &[Arc<App>]) {
        self.add_named_streams(status, apps).await;
        // The partition of the losses is already listed if it is unavailable.
        let lost = losses::unacknowledged(&*self.cluster.devices()).await.unwrap_or_default();
        for workflow in apps.iter().flat_map(|app| app.workflows.values()) {
            let sum = status.workflows.entry(workflow.id.clone()).or_default();
            sum.missed = lost
                .get(&ReaderId::new(ReaderKind::Workflow, &workflow.id).to_string())
                .copied()
                .unwrap_or(0);
            if sum.open < sum.failed {
                sum.open = sum.failed.min(sum.open + self.count_reopened(&workflow.id).await);
            }
        }
    }

    /// Adds the counters of the triggers that read named streams.
    async fn add_named_streams(&self, status: &mut Status, apps: &[Arc<App>]) {
        let mut names = Vec::new();
        for app in apps {
            for workflow in app.workflows.values().filter(|workflow| workflow.state.has_positions()) {
                names.extend(workflow.compiled.triggers.iter().filter_map(|trigger| app.stream_of(trigger)));
            }
        }
        let mut partitions = Vec::new();
        let settings = self.cluster.devices().settings();
        for stream in settings.streams().iter() {
            if names.iter().any(|name| name.eq_ignore_ascii_case(&stream.name)) {
                partitions.extend(stream.partition_ids());
            }
        }
        let ask = |partition: PartitionId| async move { (partition, self.trigger_reports(partition).await) };
        for (partition, reports) in join_all(partitions.into_iter().map(ask)).await {
            match reports {
                Ok(reports) => status.add_reports(reports, self.cluster.devices().now_ms()),
                Err(_) => status.unavailable.push(partition.0),
            }
        }
    }

    /// When each workflow's last successful run ended, as far as the current leaders have seen it and answer.
    pub(super) async fn last_successes(&self) -> BTreeMap<String, u64> {
        let answers = join_all(self.partitions().into_iter().map(|at| self.trigger_reports(at))).await;
        let mut successes = BTreeMap::new();
        for report in answers.into_iter().flatten().flatten() {
            let last_ms: &mut u64 = successes.entry(report.workflow).or_default();
            *last_ms = report.succeeded_ms.unwrap_or(0).max(*last_ms);
        }
        successes
    }

    /// Adds alarms to their workflow's collection, and returns when they are stored. A repetition changes nothing.
    pub(super) async fn collect(&self, request: CollectRequest) -> Result<(), EngineError> {
        let home = self.home_partition(&request.workflow);
        self.send(home, RunId::default(), Operation::Collect(request), Duration::ZERO).await.map(drop)
    }

    async fn trigger_reports(&self, partition: PartitionId) -> Result<Vec<TriggerReport>, HubError> {
        let operation = Some(Operation::Triggers(()));
        let request = Request { partition: partition.0, operation, ..Request::default() };
        Ok(REQUEST.call_leader(&*self.cluster, partition, &request, LEADER_TIMEOUT).await?.triggers)
    }

    /// The partitions that can hold runs: those of devices and those of MQTT topics.
    pub(super) fn partitions(&self) -> Vec<PartitionId> {
        let devices = self.cluster.devices();
        let topics = (devices.leaders().borrow().len() as u32).saturating_sub(devices.partitions());
        (0..devices.partitions()).map(PartitionId).chain((0..topics).map(PartitionId::of_topics)).collect()
    }

    /// The partition of a workflow's ticks and collected alarms.
    pub(super) fn home_partition(&self, workflow: &str) -> PartitionId {
        partition_of_key(workflow.as_bytes(), self.cluster.devices().partitions())
    }

    /// The only partition for requests to a workflow with a concurrency limit.
    pub(super) fn limited_partition(&self, workflow: &Workflow) -> Option<PartitionId> {
        let is_limited = workflow.compiled.triggers.iter().any(|trigger| trigger.concurrency.is_some());
        is_limited.then(|| self.home_partition(&workflow.id))
    }

    fn key_partition(&self, workflow: &str, key: &str) -> PartitionId {
        self.home_partition(&format!("{workflow}\n{key}"))
    }

    /// Prefers the partitions that this node leads. Consecutive starts share a partition, and so can share commits.
    fn any_partition(&self) -> PartitionId {
        const STARTS_PER_PARTITION: usize = 64;
        let devices = self.cluster.devices();
        let turn = self.starts.fetch_add(1, Ordering::Relaxed) / STARTS_PER_PARTITION;
        let all = (0..devices.partitions()).map(PartitionId);
        let led: Vec<_> = all.filter(|partition| leading_term(&*devices, *partition).is_some()).collect();
        turn.checked_rem(led.len())
            .map_or(PartitionId(turn as u32 % devices.partitions()), |index| led[index])
    }

    pub(super) fn runs(&self, partition: PartitionId) -> Runs {
        Runs::new(self.cluster.devices(), partition)
    }

    fn runs_of(&self, run: RunId) -> Result<Runs, EngineError> {
        let exists = self.partitions().contains(&run.partition());
        exists.then(|| self.runs(run.partition())).ok_or_else(|| EngineError::no_run(run))
    }

    pub(super) async fn start_in(
        &self,
        partition: PartitionId,
        start: StartRequest,
        wait: Duration,
    ) -> Result<Started, EngineError> {
        check_size("the key", start.key.len(), KEY_BYTES_MAX)?;
        check_size("the input", start.input.len(), INPUT_BYTES_MAX)?;
        let answer = self.send(partition, RunId::default(), Operation::Start(start), wait).await?;
        Ok(Started { response: response_of(&answer)?, runs: answer.runs })
    }

    pub(super) async fn tell(
        &self,
        run: RunId,
        operation: Operation,
        wait: Duration,
    ) -> Result<Answer, EngineError> {
        self.runs_of(run)?;
        self.send(run.partition(), run, operation, wait).await
    }

    async fn send(
        &self,
        partition: PartitionId,
        run: RunId,
        operation: Operation,
        wait: Duration,
    ) -> Result<Answer, EngineError> {
        let is_idempotent = match &operation {
            Operation::Start(start) => {
                start.once || (!start.key.is_empty() && !stored::has_own_decider(&start.workflow))
            }
            Operation::Response(()) | Operation::Collect(_) | Operation::Link(_) => true,
            _ => false,
        };
        let mut request = Request { partition: partition.0, run, wait_ms: 0, operation: Some(operation) };
        let began = Instant::now();
        let mut retry: Option<Retry> = None;
        let mut unknown = None;
        loop {
            let wait = wait.saturating_sub(began.elapsed());
            request.wait_ms = wait.as_micros().div_ceil(1000) as u64;
            let error =
                match REQUEST.call_leader(&*self.cluster, partition, &request, wait + ANSWER_TIMEOUT).await {
                    Ok(Answer { error: Some(error @ EngineError::Unknown(_)), .. }) => error,
                    Ok(Answer { error: Some(error), .. }) => return Err(unknown.unwrap_or(error)),
                    Ok(answer) => return Ok(answer),
                    Err(error) if error.is_definite() => error.into(),
                    Err(error) => EngineError::Unknown(error.to_string()),
                };
            if matches!(error, EngineError::Unknown(_)) {
                unknown = Some(error.clone());
            }
            // The deadline counts from the first failure.
            let retry = retry.get_or_insert_with(|| LEADER_RETRY.within(LEADER_TIMEOUT));
            if retry.is_expired() || (unknown.is_some() && !is_idempotent) {
                return Err(unknown.unwrap_or(error));
            }
            retry.wait().await;
        }
    }
}

fn check_size(what: &str, bytes: usize, limit: usize) -> Result<(), EngineError> {
    if bytes > limit {
        return Err(EngineError::Invalid(format!("{what} has {bytes} bytes, but the limit is {limit}")));
    }
    Ok(())
}

fn response_of(answer: &Answer) -> Result<Response, EngineError> {
    match &answer.response {
        Some(json) => Value::from_json(json)
            .map(Response::Ready)
            .map_err(|error| EngineError::Unknown(format!("the run's response can't be decoded: {error}"))),
        None if answer.has_ended => Ok(Response::Missing),
        None => Ok(Response::Pending),
    }
}
