//! Repeats one invocation until it succeeds or has failed. Failures follow the function's retry policy, and crashes
//! are counted separately. `partition/waiting.rs` decides what happens to a failed record.
//!
//! | outcome | then |
//! |---|---|
//! | success, outputs that can be read | its effects |
//! | failure, time-out, outputs that can't be read | again as the policy says, then failed |
//! | the worker ended | again, in isolation after a second crash; after the third time that nothing else ran there, failed |
//! | it did not run (no worker, too busy) | again, for as long as it takes |
//! | the worker refuses it for good | failed |

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_bindings::placement::Placed;
use fleetline_worker::{FunctionError, Invocation, LogLevel, RetryContext, RetryPolicy, Value};
use tokio::time::{Instant, sleep};

use super::{Stop, StreamFunction};
use crate::app::{CallError, Crashes, InvokeOptions};
use crate::bindings::external_writes::Write;
use crate::bindings::outputs::STATE;
use crate::bindings::records::TriggerData;
use crate::bindings::service_bus;
use crate::config::retry;
use crate::config::spec::StreamKind;
use crate::options::LOCAL_GRACE;
use crate::triggers::{caller, invocation};

/// The work to attempt.
pub(crate) struct Job {
    /// The same whenever the same records come again.
    pub(crate) id: String,
    /// When the first record was stored.
    pub(crate) enqueued_ms: u64,
    pub(crate) partition: fleetline_types::PartitionId,
    pub(crate) data: TriggerData,
    /// The device of all its records, if they have the same device.
    pub(crate) device: Option<String>,
    /// The function's state, for workers that keep some.
    pub(crate) state: Option<Value>,
}

/// The outputs of a successful invocation.
#[derive(Debug)]
pub(crate) struct Done {
    pub(crate) placed: Placed,
    pub(crate) writes: Vec<Write>,
    pub(crate) state: BTreeMap<String, Option<Bytes>>,
    pub(crate) started: Instant,
}

/// The kind of a failure. Health shows it instead of the error, which can quote a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Cause {
    #[error("its invocations fail")]
    Error,
    #[error("its invocations time out")]
    Timeout,
    #[error("its worker crashes")]
    Crash,
    #[error("its outputs exceed a limit")]
    Outputs,
}

/// The final outcome of an invocation.
#[derive(Debug)]
pub(crate) enum Attempted {
    Done(Done),
    /// It has no retries left, and has failed for this reason.
    Failed(Cause, String),
    Stopped,
}

/// The earlier attempts for some records. When the policy is used up, each further [`attempt`] repeats its last retry.
pub(crate) struct Tries {
    policy: Option<RetryPolicy>,
    may_retry: bool,
    count: u32,
    last: Option<FunctionError>,
    pub(crate) crashes: Crashes,
    pub(crate) has_failed: bool,
}

impl Tries {
    /// An unlimited policy applies even without `may_retry`, because its owner wants no dead letters.
    pub(crate) fn new(function: &StreamFunction, may_retry: bool) -> Tries {
        let policy = function.spec.metadata.retry;
        let may_retry = may_retry || policy.is_some_and(|policy| policy.max.is_none());
        Tries { policy, may_retry, count: 0, last: None, crashes: Crashes::default(), has_failed: false }
    }

    /// A witness has its retries when it is its turn.
    pub(crate) fn of_witness(function: &StreamFunction, has_failed: bool) -> Tries {
        Tries { may_retry: false, has_failed, ..Tries::new(function, false) }
    }

    /// The first failure is final. An unlimited policy would let a resent dead letter block its partition.
    pub(crate) fn of_dead_letter(function: &StreamFunction) -> Tries {
        let policy = function.spec.metadata.retry.map(|policy| RetryPolicy { max: Some(0), ..policy });
        Tries { policy, ..Tries::of_witness(function, false) }
    }
}

/// See the module's header.
pub(crate) async fn attempt(
    function: &StreamFunction,
    job: &Job,
    tries: &mut Tries,
    stop: &mut Stop,
) -> Attempted {
    let StreamFunction { core, app, spec, stats, .. } = function;
    if let Some(reason) =
        app.outdated_bindings().iter().find_map(|binding| binding.pause_at(&spec.name, &job.data))
    {
        stats.note_error(core.now_ms(), &reason);
        core.say(&app.name, &spec.name, LogLevel::Error, reason);
        // Only another revision of the app can process the record.
        stop.stopped().await;
        return Attempted::Stopped;
    }
    let mut delays = core.retry();
    let mut retries = core.outages.retries(&app.name, &spec.name);
    let Tries { policy, may_retry, count, last, crashes, has_failed } = tries;
    loop {
        if stop.is_set() {
            return Attempted::Stopped;
        }
        let context = policy.map(|policy| RetryContext {
            count: *count,
            max: retry::max_on_wire(policy),
            error: last.clone(),
        });
        let terms = InvokeOptions {
            apart: crashes.is_isolated(),
            events: job.data.events.clone(),
            stop: Some(stop.signal()),
            ..InvokeOptions::default()
        };
        let outcome = tokio::select! {
            biased;
            outcome = Box::pin(once(function, job, context, terms)) => outcome,
            () = abandoned(function, stop.clone()) => {
                let text = format!("invocation {} is left to the next version, because it hasn't finished", job.id);
                core.say(&app.name, &spec.name, LogLevel::Warning, text);
                return Attempted::Stopped;
            }
        };
        // The next owner may run a corrected version.
        if stop.is_set() && matches!(outcome, Err(CallError::NotRun(_) | CallError::TimedOut(_))) {
            return Attempted::Stopped;
        }
        core.outages.invoked(&app.name, &spec.name, outcome.is_ok());
        if outcome.is_err() {
            retries.failed("");
        }
        crashes.note(&outcome);
        let wait = match outcome {
            Ok(done) => return Attempted::Done(done),
            Err(error @ (CallError::Failed(_) | CallError::TimedOut(_))) => {
                let cause =
                    if matches!(error, CallError::TimedOut(_)) { Cause::Timeout } else { Cause::Error };
                let error = error.into_failure();
                stats.failed(core.now_ms(), &error.message);
                let invocation = format!("invocation {}", job.id);
                core.say_failed(&app.name, &spec.name, &invocation, &error.message, &error.stack);
                *has_failed = true;
                let jitter = (core.random_number() % 1000) as f64 / 1000.0;
                let Some(wait) = retry::wait(*policy, count.saturating_add(1), jitter).filter(|_| *may_retry)
                else {
                    return Attempted::Failed(cause, error.message);
                };
                (*count, *last) = (count.saturating_add(1), Some(error));
                wait
            }
            Err(CallError::Crashed { reason, was_alone, .. }) => {
                stats.note_error(core.now_ms(), &reason);
                let crashes = crashes.caused();
                if was_alone && crashes >= core.options.crashes_max {
                    stats.failed(core.now_ms(), &reason);
                    *has_failed = true;
                    return Attempted::Failed(
                        Cause::Crash,
                        format!("the worker ended {crashes} times: {reason}"),
                    );
                }
                delays.next_delay()
            }
            Err(CallError::NotRun(reason)) => {
                stats.note_error(core.now_ms(), &reason);
                delays.next_delay()
            }
            Err(CallError::Refused(reason) | CallError::OutputRejected(reason)) => {
                stats.failed(core.now_ms(), &reason);
                return Attempted::Failed(Cause::Error, reason);
            }
        };
        if !stop.sleep(wait).await {
            return Attempted::Stopped;
        }
    }
}

/// Returns when an invocation must make way for another revision of its app. It may hang, and the next run repeats it.
async fn abandoned(function: &StreamFunction, mut stop: Stop) {
    stop.stopped().await;
    if function.app.local().is_some() {
        return sleep(LOCAL_GRACE).await;
    }
    loop {
        sleep(function.core.options.revoke_grace).await;
        if function.app.is_replaced() {
            return;
        }
    }
}

async fn once(
    function: &StreamFunction,
    job: &Job,
    retry: Option<RetryContext>,
    terms: InvokeOptions,
) -> Result<Done, CallError> {
    let StreamFunction { app, spec, .. } = function;
    let Job { id, data, .. } = job;
    let caller = caller(app, spec);
    let scope = invocation::scope(caller, id, job.enqueued_ms, data.fields.clone(), data.body.clone());
    let mut metadata = data.metadata.clone();
    if function.trigger.kind == StreamKind::ServiceBus {
        let count = retry.as_ref().map_or(0, |retry| retry.count).saturating_add(1);
        service_bus::set_delivery_count(&mut metadata, count);
    }
    let mut inputs = vec![(spec.parameter.clone(), data.value.clone())];
    inputs.extend(job.state.clone().map(|state| (STATE.to_owned(), state)));
    let trace_parent = data.trace_parent.clone();
    let request =
        Invocation { id: id.clone(), function: String::new(), inputs, metadata, trace_parent, retry };
    let started = Instant::now();
    let all = invocation::run(app, caller, &scope, request, terms).await?;
    let placed =
        invocation::place(app, &spec.name, id, job.device.as_deref(), Some(job.partition), all.effects)?;
    Ok(Done { placed, writes: all.writes, state: all.state, started })
}
