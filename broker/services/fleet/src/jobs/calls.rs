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
//! Offline devices are called when their connection event appears. A periodic sweep over the job's results finds the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_devices::{DeviceKey, FleetAsk, JOB_PAYLOAD_MAX, JobResult, NoteResult, Op, job_state};
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::devices::methods::{Invocation, MethodError, is_callable};
use fleetline_hub::stream::HubError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::model::{CloudToDeviceMethod, CloudToDeviceMethodResult};
use fleetline_query::{Filter, Table, quote};
use fleetline_types::PartitionId;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde_json::value::RawValue;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

use super::job::{Job, Work};
use crate::connections::Connections;
use crate::fleet::Fleet;
use crate::pass::{Guard, Pace, RETRY, STEP_OPS_MAX, log_retry};

/// The open calls of one job in one partition.
const CALLS_MAX: usize = 256;
/// The devices whose sessions are read with one query. Their IDs must fit into its text.
const KEYS_PER_QUERY: usize = 50;
/// The time for storing a call's outcome, after its response timeout.
const OUTCOME_MARGIN_MS: u64 = 30_000;
/// How often storing an outcome is tried.
const OUTCOME_ATTEMPTS: u32 = 15;
/// The pause between two sweeps is this many times a sweep's duration, within the limits below.
const SWEEP_PAUSE_FACTOR: u32 = 20;
const SWEEP_PAUSE_MIN: Duration = Duration::from_secs(10);
const SWEEP_PAUSE_MAX: Duration = Duration::from_secs(5 * 60);
/// A device subscribes to methods after its connection event. It is checked at this interval, so many times.
const CONNECTED_INTERVAL: Duration = Duration::from_secs(1);
const CONNECTED_CHECKS: u32 = 15;
/// The newly connected devices that are checked. The next sweep finds any others.
const CONNECTED_MAX: usize = 10_000;

/// Calls a job's devices until none is left or the job is stopped. A twin job has no calls.
pub(super) async fn run(fleet: &Arc<Fleet>, partition: PartitionId, job: &Job) {
    let Work::Method { name, payload, response_secs } = &job.work else { return };
    let method = CloudToDeviceMethod {
        method_name: name.clone(),
        payload: RawValue::from_string(payload.clone()).ok(),
        response_timeout_in_seconds: *response_secs,
        connect_timeout_in_seconds: 0,
    };
    let invocation = match Invocation::new(&method) {
        Ok(invocation) => Arc::new(invocation),
        Err(error) => return tracing::error!(%error, "the method of a stored job is invalid"),
    };
    let mut connections = Connections::open(fleet, partition).await;
    let mut caller = Caller {
        fleet,
        partition,
        job,
        invocation,
        open_calls: Arc::new(Semaphore::new(CALLS_MAX)),
        pace: Pace::new(fleet, partition, job.rate),
    };
    let mut retry = RETRY;
    loop {
        match caller.round(&mut connections).await {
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
    open_calls: Arc<Semaphore>,
    pace: Pace,
}

impl Caller<'_> {
    /// Sweeps once, and serves new connections until the next sweep is due. Returns the unfinished devices that the sweep found.
    async fn round(&mut self, connections: &mut Connections) -> Result<usize, AskError> {
        let mut unfinished = 0;
        let mut reading = Duration::ZERO;
        let mut next = Some(Bytes::new());
        while let Some(from) = next {
            let started = Instant::now();
            let page = sweep_page(self.fleet, self.partition, self.job, from).await?;
            let online = self.online(&page.waiting).await?;
            reading += started.elapsed();
            self.call(&online).await?;
            unfinished += page.waiting.len() + page.calling;
            next = page.next;
        }
        if unfinished > 0 {
            let pause = (reading * SWEEP_PAUSE_FACTOR).clamp(SWEEP_PAUSE_MIN, SWEEP_PAUSE_MAX);
            self.serve_connections(connections, Instant::now() + pause).await?;
        }
        Ok(unfinished)
    }

    /// Calls waiting devices as they connect, until the deadline or until events were missed.
    async fn serve_connections(
        &mut self,
        connections: &mut Connections,
        deadline: Instant,
    ) -> Result<(), AskError> {
        // Each device with its remaining checks.
        let mut connected = BTreeMap::<DeviceKey, u32>::new();
        let mut check_at = Instant::now() + CONNECTED_INTERVAL;
        while Instant::now() < deadline {
            tokio::select! {
                biased;
                () = sleep_until(check_at) => {
                    let online = self.online(&Vec::from_iter(connected.keys().cloned())).await?;
                    self.call(&online).await?;
                    online.iter().for_each(|key| _ = connected.remove(key));
                    connected.values_mut().for_each(|checks| *checks -= 1);
                    connected.retain(|_, checks| *checks > 0);
                    check_at = Instant::now() + CONNECTED_INTERVAL;
                }
                key = connections.next() => {
                    let Some(key) = key else { break };
                    if connected.len() < CONNECTED_MAX && self.is_waiting(&key).await? {
                        connected.insert(key, CONNECTED_CHECKS);
                    }
                }
            }
        }
        Ok(())
    }

    async fn is_waiting(&self, key: &DeviceKey) -> Result<bool, AskError> {
        let answer =
            self.fleet.ask(self.partition, FleetAsk::results_of(key.clone(), vec![self.job.number])).await?;
        Ok(answer.results.iter().any(|result| result.row.state == job_state::WAITING))
    }

    /// The identities that aren't offline. That includes deleted identities, so that their calls fail at once.
    async fn online(&self, keys: &[DeviceKey]) -> Result<Vec<DeviceKey>, AskError> {
        let mut offline = BTreeSet::new();
        for keys in keys.chunks(KEYS_PER_QUERY) {
            // A job has either devices or modules.
            let table = if keys[0].is_module() { Table::Modules } else { Table::Devices };
            let ids: Vec<String> = keys.iter().map(|key| quote(&key.device)).collect();
            let filter = Filter::parse(&format!("deviceId IN [{}]", ids.join(",")))
                .map_err(|error| HubError::Internal(error.to_string()))?;
            let mut next = Some(Bytes::new());
            while let Some(from) = next {
                let page = self.fleet.select(self.partition, table, &filter, &from, STEP_OPS_MAX).await?;
                let views =
                    page.views.into_iter().filter(|view| !view.session.as_ref().is_some_and(is_callable));
                offline.extend(views.map(|view| view.device.key));
                next = page.next;
            }
        }
        Ok(keys.iter().filter(|key| !offline.contains(*key)).cloned().collect())
    }

    /// Claims these devices at the job's rate, and starts their calls.
    async fn call(&mut self, keys: &[DeviceKey]) -> Result<(), AskError> {
        let stopped = || HubError::Unavailable("the job's pass".to_owned());
        for keys in keys.chunks(self.pace.limit().min(CALLS_MAX / 4)) {
            self.pace.wait().await;
            let permits =
                self.open_calls.clone().acquire_many_owned(keys.len() as u32).await.map_err(|_| stopped())?;
            let guard =
                Guard::read(self.fleet, self.partition, self.job.pass()).await?.ok_or_else(stopped)?;
            self.pace.spend(keys.len());
            let batch = Batch {
                fleet: self.fleet.clone(),
                partition: self.partition,
                job: self.job.number,
                invocation: self.invocation.clone(),
                keys: keys.to_vec(),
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
    keys: Vec<DeviceKey>,
}

impl Batch {
    /// Returns once the calls of the claimed devices have started.
    async fn claim(mut self, guard: Guard, permits: OwnedSemaphorePermit) -> Result<(), AskError> {
        let claim = |key: &DeviceKey| {
            Op::NoteResult(NoteResult::new(
                self.job,
                key.clone(),
                Some(job_state::WAITING),
                job_state::CALLING,
            ))
        };
        let claims: Vec<Op> = self.keys.iter().map(claim).collect();
        let replies = guard.commit(&self.fleet, &claims).await?;
        let replies = replies.ok_or_else(|| HubError::Unavailable("the job's pass".to_owned()))?;
        let claimed = self.keys.into_iter().zip(replies).filter(|(_, reply)| reply.error.is_none());
        self.keys = claimed.map(|(key, _)| key).collect();
        tokio::spawn(self.call(permits));
        Ok(())
    }

    async fn call(self, mut permits: OwnedSemaphorePermit) {
        let calls: FuturesUnordered<_> = self.keys.iter().map(|key| self.call_one(key)).collect();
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

    async fn call_one(&self, key: &DeviceKey) -> NoteResult {
        outcome(self.job, key, self.invocation.invoke(&*self.fleet.devices, key).await)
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

/// The result of a call. A device that certainly wasn't called waits again.
fn outcome(job: u64, key: &DeviceKey, called: Result<CloudToDeviceMethodResult, MethodError>) -> NoteResult {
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
        Err(MethodError::Refused(code, text)) => with_error(note(job_state::FAILED), code, &text),
    }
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
    waiting: Vec<DeviceKey>,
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
    for JobResult { key, row, .. } in page.results {
        if row.state == job_state::WAITING {
            swept.waiting.push(key);
        } else if row.state == job_state::CALLING {
            swept.calling += 1;
            if fleet.now_ms().abs_diff(row.changed_ms) > response_ms + OUTCOME_MARGIN_MS {
                let note = NoteResult::new(job.number, key, Some(job_state::CALLING), job_state::FAILED);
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
    let final_note = |key| {
        let note = |state| NoteResult::new(job.number, key, Some(job_state::WAITING), state);
        if job.is_cancelled() {
            return note(job_state::CANCELLED);
        }
        let text = "the device was not called within maxExecutionTimeInSeconds";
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
