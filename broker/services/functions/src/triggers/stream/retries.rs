//! Repeats one invocation until it succeeds or is given up. Failures follow the function's retry policy, and crashes
//! are counted separately.
//!
//! | outcome | then |
//! |---|---|
//! | success, outputs that can be read | its effects |
//! | failure, time-out, outputs that can't be read | again as the policy says, then poison |
//! | the worker ended | again, in isolation after a second crash; after the third time that nothing else ran there, poison |
//! | it did not run (no worker, too busy) | again, for as long as it takes |
//! | the worker refuses it for good | poison |

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_bindings::placement::Placed;
use fleetline_worker::{FunctionError, Invocation, LogLevel, RetryContext, RetryPolicy, Value};

use super::{Stop, StreamFunction};
use crate::app::{CallError, Crashes, InvokeOptions};
use crate::bindings::external_writes::Write;
use crate::bindings::outputs::STATE;
use crate::bindings::records::TriggerData;
use crate::bindings::service_bus;
use crate::config::retry;
use crate::config::spec::StreamKind;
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

/// The final outcome of an invocation.
#[derive(Debug)]
pub(crate) enum Attempted {
    Done {
        placed: Placed,
        writes: Vec<Write>,
        state: BTreeMap<String, Option<Bytes>>,
    },
    /// It is given up, for this reason.
    Poison(String),
    Stopped,
}

/// See the module's header.
pub(crate) async fn attempt(function: &StreamFunction, job: Job, stop: &mut Stop) -> Attempted {
    attempt_with(function, job, function.spec.metadata.retry, stop).await
}

/// Like [`attempt`], but the first failure is final. An unlimited policy would let a resent dead letter block its partition.
pub(crate) async fn attempt_without_retries(
    function: &StreamFunction,
    job: Job,
    stop: &mut Stop,
) -> Attempted {
    let policy = function.spec.metadata.retry.map(|policy| RetryPolicy { max: Some(0), ..policy });
    attempt_with(function, job, policy, stop).await
}

async fn attempt_with(
    function: &StreamFunction,
    job: Job,
    policy: Option<RetryPolicy>,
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
    let mut count = 0u32;
    let mut crashes = Crashes::default();
    let mut last: Option<FunctionError> = None;
    loop {
        if stop.is_set() {
            return Attempted::Stopped;
        }
        let context =
            policy.map(|policy| RetryContext { count, max: retry::max_on_wire(policy), error: last.clone() });
        let apart = crashes.is_isolated();
        let terms = InvokeOptions { apart, events: job.data.events.clone(), ..InvokeOptions::default() };
        let outcome = once(function, &job, context, terms).await;
        core.outages.invoked(&app.name, &spec.name, outcome.is_ok());
        if outcome.is_err() {
            retries.failed("");
        }
        crashes.note(&outcome);
        let wait = match outcome {
            Ok(done) => return done,
            // The next owner may run a corrected version.
            Err(CallError::TimedOut(_)) if stop.is_set() => return Attempted::Stopped,
            Err(error @ (CallError::Failed(_) | CallError::TimedOut(_))) => {
                let error = error.into_failure();
                stats.failed(core.now_ms(), &error.message);
                let invocation = format!("invocation {}", job.id);
                core.say_failed(&app.name, &spec.name, &invocation, &error.message, &error.stack);
                count += 1;
                let jitter = (core.random_number() % 1000) as f64 / 1000.0;
                let Some(wait) = retry::wait(policy, count, jitter) else {
                    return Attempted::Poison(error.message);
                };
                last = Some(error);
                wait
            }
            Err(CallError::Crashed { reason, .. }) => {
                stats.note_error(core.now_ms(), &reason);
                let crashes = crashes.caused();
                if crashes >= core.options.crashes_max {
                    stats.failed(core.now_ms(), &reason);
                    return Attempted::Poison(format!("the worker ended {crashes} times: {reason}"));
                }
                delays.next_delay()
            }
            Err(CallError::NotRun(reason)) => {
                stats.note_error(core.now_ms(), &reason);
                delays.next_delay()
            }
            Err(CallError::Refused(reason)) => {
                stats.failed(core.now_ms(), &reason);
                return Attempted::Poison(reason);
            }
        };
        if !stop.sleep(wait).await {
            return Attempted::Stopped;
        }
    }
}

async fn once(
    function: &StreamFunction,
    job: &Job,
    retry: Option<RetryContext>,
    terms: InvokeOptions,
) -> Result<Attempted, CallError> {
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
    let all = invocation::run(app, caller, &scope, request, terms).await?;
    let placed =
        invocation::place(app, &spec.name, id, job.device.as_deref(), Some(job.partition), all.effects)?;
    Ok(Attempted::Done { placed, writes: all.writes, state: all.state })
}
