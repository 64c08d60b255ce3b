//! Calls the waiting devices of a method job in one partition.
//!
//! ```text
//! waiting ──claim──► calling ──► completed, failed
//!    ▲                  │
//!    └── not called ────┘
//! ```
//!
//! A device is called only after this node has seen its claim succeed. A claim is a step of the job's pass, so a stopped job
//! claims no device. If the outcome of a claim or a call is lost, the device fails with "may have been called" after the
//! response timeout.
//!
//! A job with `repeat_unanswered` treats an unanswered call like one that wasn't made, so the device waits again.
//!
//! An offline device is called shortly after the leader announces that it listens. A periodic sweep over the job's results finds the rest.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_devices::{DeviceKey, FleetAsk, JOB_PAYLOAD_MAX, JobResult, NoteResult, Op, job_state};
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::devices::methods::{Invocation, MethodError};
use fleetline_hub::stream::HubError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::model::{CloudToDeviceMethod, CloudToDeviceMethodResult};
use fleetline_runtime::leader::leading_term;
use fleetline_runtime::open_calls::{CallGate, OpenCall};
use fleetline_types::PartitionId;
use futures::StreamExt;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use serde_json::value::RawValue;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::announcements::Announcements;
use super::identities::{self, Identity, KEYS_PER_QUERY, Target};
use super::job::{Job, Work};
use crate::fleet::Fleet;
use crate::partition_pass::{Guard, Pace, RETRY, STEP_OPS_MAX, log_retry};

/// The open calls of one job in one partition.
const CALLS_MAX: usize = 256;
/// The time for storing a call's outcome, after its response timeout.
const OUTCOME_MARGIN_MS: u64 = 30_000;
/// How often storing an outcome is tried.
const OUTCOME_ATTEMPTS: u32 = 15;
/// The pause between two sweeps is this many times a sweep's duration, within the limits below.
const SWEEP_PAUSE_FACTOR: u32 = 20;
const SWEEP_PAUSE_MIN: Duration = Duration::from_secs(10);
const SWEEP_PAUSE_MAX: Duration = Duration::from_secs(5 * 60);
/// How long a call waits for its device. The leader can learn of a subscription a moment before the device's node does.
const CONNECT_SECS: u32 = 1;
/// How long a sweep leaves a device alone that hasn't answered. Calls would otherwise pile up in a sleeping device's connection.
const REPEAT_PAUSE_MS: u64 = 10 * 60 * 1000;

/// Calls a job's devices until none is left or the job is stopped. A twin job has no calls.
pub(super) async fn run(fleet: &Arc<Fleet>, partition: PartitionId, job: &Job) {
    let Work::Method { name, payload, response_secs, .. } = &job.work else { return };
    let method = CloudToDeviceMethod {
        method_name: name.clone(),
        payload: RawValue::from_string(payload.clone()).ok(),
        response_timeout_in_seconds: *response_secs,
        connect_timeout_in_seconds: CONNECT_SECS,
    };
    let invocation = match Invocation::new(&method) {
        Ok(invocation) => Arc::new(invocation.avoiding_stopping_nodes()),
        Err(error) => return tracing::error!(%error, "the method of a stored job is invalid"),
    };
    let Some(term) = leading_term(&*fleet.devices, partition) else { return };
    let mut caller = Caller {
        fleet,
        partition,
        job,
        invocation,
        announcements: Announcements::new(fleet.devices.callable(partition)),
        open_calls: Arc::new(Semaphore::new(CALLS_MAX)),
        gate: fleet.cluster.open_calls().of_leader(partition, term),
        pace: Pace::new(fleet, partition, job.rate),
    };
    let mut retry = RETRY;
    loop {
        match caller.round().await {
            Ok(0) => return,
            Ok(_) => retry.reset(),
            Err(error) => {
                log_retry("calling the devices of a job", partition, &error);
                retry.wait().await;
            }
        }
    }
}

struct Caller<'a> {
    fleet: &'a Arc<Fleet>,
    partition: PartitionId,
    job: &'a Job,
    invocation: Arc<Invocation>,
    announcements: Announcements,
    open_calls: Arc<Semaphore>,
    gate: CallGate,
    pace: Pace,
}

impl Caller<'_> {
    /// Sweeps once, and calls announced devices until the next sweep is due. Returns the unfinished devices that the sweep found.
    async fn round(&mut self) -> Result<usize, AskError> {
        self.announcements.has_missed = false;
        let mut unfinished = 0;
        let mut reading = Duration::ZERO;
        let mut next = Some(Bytes::new());
        while let Some(from) = next {
            let started = Instant::now();
            let mut page = sweep_page(self.fleet, self.partition, self.job, from).await?;
            unfinished += page.waiting.len() + page.calling;
            let now_ms = self.fleet.now_ms();
            page.waiting.retain(|JobResult { row, .. }| {
                row.error_code == 0 || now_ms.abs_diff(row.changed_ms) >= REPEAT_PAUSE_MS
            });
            let online = self.online(page.waiting).await?;
            reading += started.elapsed();
            self.call(&online).await?;
            // A long sweep must not outlast a short wake.
            self.call_announced().await?;
            next = page.next;
        }
        let deadline =
            Instant::now() + (reading * SWEEP_PAUSE_FACTOR).clamp(SWEEP_PAUSE_MIN, SWEEP_PAUSE_MAX);
        while unfinished > 0 && !self.announcements.has_missed && Instant::now() < deadline {
            self.announcements.wait(deadline).await;
            self.call_announced().await?;
        }
        Ok(unfinished)
    }

    /// Calls those of the next announced identities that wait for this job.
    async fn call_announced(&mut self) -> Result<(), AskError> {
        let keys = self.announcements.take_due(KEYS_PER_QUERY);
        let (fleet, partition, job) = (self.fleet, self.partition, self.job.number);
        let asks = keys.into_iter().map(|key| fleet.ask(partition, FleetAsk::results_of(key, vec![job])));
        let results = try_join_all(asks).await?.into_iter().flat_map(|answer| answer.results);
        let waiting: Vec<_> = results.filter(|result| result.row.state == job_state::WAITING).collect();
        let online = self.online(waiting).await?;
        self.call(&online).await
    }

    /// The identities of these results that can be called now. The results of deleted identities fail.
    async fn online(&self, waiting: Vec<JobResult>) -> Result<Vec<Target>, AskError> {
        let identities = identities::look_up(self.fleet, self.partition, &waiting).await?;
        let (mut online, mut deleted) = (Vec::new(), Vec::new());
        for (JobResult { key, .. }, identity) in waiting.into_iter().zip(identities) {
            match identity {
                Identity::Exists { generation, is_callable: true } => online.push(Target { key, generation }),
                Identity::Exists { .. } => {}
                Identity::Deleted | Identity::Replaced => {
                    let text = "the identity was deleted after the job had selected it";
                    deleted.push(not_found(self.job.number, key, job_state::WAITING, text));
                }
            }
        }
        write(self.fleet, self.partition, deleted).await?;
        Ok(online)
    }

    /// Claims these devices at the job's rate, and starts their calls.
    async fn call(&mut self, targets: &[Target]) -> Result<(), AskError> {
        let stopped = || HubError::Unavailable("the job's pass".to_owned());
        for targets in targets.chunks(self.pace.limit().min(CALLS_MAX / 4)) {
            self.pace.wait().await;
            let permits = self
                .open_calls
                .clone()
                .acquire_many_owned(targets.len() as u32)
                .await
                .map_err(|_| stopped())?;
            let open = self.gate.open().await;
            let guard =
                Guard::read(self.fleet, self.partition, self.job.pass()).await?.ok_or_else(stopped)?;
            self.pace.spend(targets.len());
            let batch = Batch {
                fleet: self.fleet.clone(),
                partition: self.partition,
                job: self.job.number,
                invocation: self.invocation.clone(),
                repeats: self.job.repeats_unanswered(),
                targets: targets.to_vec(),
                _open: open,
            };
            // The batch has its own task, so it completes even if this node loses the leadership in the meantime.
            let claimed = tokio::spawn(batch.claim(guard, permits)).await;
            claimed.map_err(|error| HubError::Internal(error.to_string()))??;
        }
        Ok(())
    }
}

/// Devices that are claimed in one log entry.
struct Batch {
    fleet: Arc<Fleet>,
    partition: PartitionId,
    job: u64,
    invocation: Arc<Invocation>,
    /// Whether an unanswered call may be repeated.
    repeats: bool,
    targets: Vec<Target>,
    /// A planned stop or transfer waits until the outcomes are stored.
    _open: OpenCall,
}

impl Batch {
    /// Returns once the calls of the claimed devices have started.
    async fn claim(mut self, guard: Guard, permits: OwnedSemaphorePermit) -> Result<(), AskError> {
        let claim = |Target { key, .. }: &Target| {
            Op::NoteResult(NoteResult::new(
                self.job,
                key.clone(),
                Some(job_state::WAITING),
                job_state::CALLING,
            ))
        };
        let claims: Vec<Op> = self.targets.iter().map(claim).collect();
        let replies = guard.commit(&self.fleet, &claims).await?;
        let replies = replies.ok_or_else(|| HubError::Unavailable("the job's pass".to_owned()))?;
        let claimed = self.targets.into_iter().zip(replies).filter(|(_, reply)| reply.error.is_none());
        self.targets = claimed.map(|(target, _)| target).collect();
        tokio::spawn(self.call(permits));
        Ok(())
    }

    async fn call(self, mut permits: OwnedSemaphorePermit) {
        let calls: FuturesUnordered<_> = self.targets.iter().map(|target| self.call_one(target)).collect();
        // The calls go on while outcomes are stored.
        let (sender, receiver) = futures::channel::mpsc::unbounded();
        let store = async {
            let mut outcomes = receiver.ready_chunks(STEP_OPS_MAX);
            while let Some(notes) = outcomes.next().await {
                let count = notes.len();
                self.store(notes).await;
                drop(permits.split(count));
            }
        };
        drop(tokio::join!(calls.map(Ok).forward(sender), store));
    }

    async fn call_one(&self, Target { key, generation }: &Target) -> NoteResult {
        let invoke = || self.invocation.invoke_generation(&*self.fleet.devices, key, Some(generation));
        let mut called = invoke().await;
        // A device that wakes breaks its old connection. The announcement of the new one has found it claimed, and was ignored.
        if self.repeats && matches!(called, Err(MethodError::Refused(ErrorCode::GenericBadGateway, _))) {
            called = invoke().await;
        }
        outcome(self.job, key, called, self.repeats)
    }

    async fn store(&self, mut notes: Vec<NoteResult>) {
        let mut retry = RETRY;
        for _ in 0..OUTCOME_ATTEMPTS {
            let Err(error) = write(&self.fleet, self.partition, notes.clone()).await else { return };
            log_retry("storing the results of a job", self.partition, &error);
            if matches!(&error, AskError::Hub(error) if !error.is_definite()) {
                // Of two copies of such a note, the later copy could undo the next claim, and cause a second call.
                notes.retain(|note| note.result.state != job_state::WAITING);
            }
            retry.wait().await;
        }
    }
}

/// The result of a call. A device waits again if it certainly wasn't called, or if it hasn't answered and the job `repeats`.
fn outcome(
    job: u64,
    key: &DeviceKey,
    called: Result<CloudToDeviceMethodResult, MethodError>,
    repeats: bool,
) -> NoteResult {
    let note = |state| NoteResult::new(job, key.clone(), Some(job_state::CALLING), state);
    match called {
        Ok(answer) => {
            let mut note = note(job_state::COMPLETED);
            let mut payload = answer.payload.map(|payload| payload.get().to_owned()).unwrap_or_default();
            if payload.len() > JOB_PAYLOAD_MAX {
                payload = format!(
                    "\"the response had {} bytes, and a job keeps at most {JOB_PAYLOAD_MAX}\"",
                    payload.len()
                );
            }
            note.result.status = Some(answer.status);
            note.result.payload = payload.into();
            note
        }
        Err(
            MethodError::Ask(_)
            | MethodError::Refused(
                ErrorCode::DeviceNotOnline | ErrorCode::DeviceMaximumInflightMethodExceeded,
                _,
            ),
        ) => note(job_state::WAITING),
        Err(MethodError::Refused(
            code @ (ErrorCode::GatewayTimeout | ErrorCode::GenericBadGateway),
            text,
        )) if repeats => with_error(note(job_state::WAITING), code, &text),
        Err(MethodError::Refused(code, text)) => with_error(note(job_state::FAILED), code, &text),
    }
}

/// Fails a result that is in the state `expected`, because its identity is gone.
pub(super) fn not_found(job: u64, key: DeviceKey, expected: u32, text: &str) -> NoteResult {
    let code = if key.is_module() { ErrorCode::ModuleNotFound } else { ErrorCode::DeviceNotFound };
    with_error(NoteResult::new(job, key, Some(expected), job_state::FAILED), code, text)
}

fn with_error(mut note: NoteResult, code: ErrorCode, text: &str) -> NoteResult {
    note.result.error_code = code.number();
    note.result.error_text = text[..text.floor_char_boundary(512)].to_owned();
    note
}

async fn write(fleet: &Fleet, partition: PartitionId, notes: Vec<NoteResult>) -> Result<(), AskError> {
    let ops: Vec<Op> = notes.into_iter().map(Op::NoteResult).collect();
    fleet.change_all(partition, ops).await.map(drop)
}

/// The unfinished devices on one page of a job's results.
struct Swept {
    waiting: Vec<JobResult>,
    calling: usize,
    next: Option<Bytes>,
}

/// Reads a page of results, and fails the calls whose outcomes are overdue.
async fn sweep_page(
    fleet: &Fleet,
    partition: PartitionId,
    job: &Job,
    from: Bytes,
) -> Result<Swept, AskError> {
    // As in a pass, a small job doesn't wait for the work of other partitions.
    let is_first = from.is_empty();
    let read = fleet.ask(partition, FleetAsk::results(job.number, 0, from, STEP_OPS_MAX as u32));
    let page = if is_first { read.await? } else { fleet.paced(read).await? };
    let response_ms = match job.work {
        Work::Method { response_secs, .. } => u64::from(response_secs) * 1000,
        Work::Twin { .. } => 0,
    };
    let mut swept =
        Swept { waiting: Vec::new(), calling: 0, next: Some(page.next).filter(|next| !next.is_empty()) };
    let mut overdue = Vec::new();
    let after_loss = if job.repeats_unanswered() { job_state::WAITING } else { job_state::FAILED };
    for result in page.results {
        let row = &result.row;
        if row.state == job_state::WAITING {
            swept.waiting.push(result);
        } else if row.state == job_state::CALLING {
            swept.calling += 1;
            if fleet.now_ms().abs_diff(row.changed_ms) > response_ms + OUTCOME_MARGIN_MS {
                let note = NoteResult::new(job.number, result.key, Some(job_state::CALLING), after_loss);
                let text = "the outcome was lost in a failover, the method may have been called";
                overdue.push(with_error(note, ErrorCode::GatewayTimeout, text));
            }
        }
    }
    write(fleet, partition, overdue).await?;
    Ok(swept)
}

/// Gives the waiting devices of a stopped job their final results. Calls in flight keep their time.
pub(super) async fn give_up(fleet: &Fleet, partition: PartitionId, job: &Job) -> Result<(), AskError> {
    let final_note = |JobResult { key, .. }| {
        let note = |state| NoteResult::new(job.number, key, Some(job_state::WAITING), state);
        if job.is_cancelled() {
            return note(job_state::CANCELLED);
        }
        let text = if job.repeats_unanswered() {
            "the device did not answer within maxExecutionTimeInSeconds, the method may have been called"
        } else {
            "the device was not called within maxExecutionTimeInSeconds"
        };
        with_error(note(job_state::FAILED), ErrorCode::DeviceNotOnline, text)
    };
    let mut next = Some(Bytes::new());
    while let Some(from) = next {
        let page = sweep_page(fleet, partition, job, from).await?;
        write(fleet, partition, page.waiting.into_iter().map(final_note).collect()).await?;
        next = page.next;
    }
    Ok(())
}
