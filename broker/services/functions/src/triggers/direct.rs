//! Invocations that don't come from the stream: HTTP requests, timers, webhooks, queues, blobs and SignalR clients.
//!
//! There is no checkpoint to commit with, so all outputs are delivered directly, before the caller learns of success.
//! They are delivered at least once if the caller retries. If the hub rejects an output, the invocation fails, although its other
//! outputs take effect.

use std::sync::Arc;
use std::time::{Duration, Instant};

use fleetline_worker::{Invocation, RetryContext, Value};
use serde_json::{Map, Value as Json, json};

use crate::app::{App, CallError, InvokeOptions};
use crate::bindings::caller::Caller;
use crate::bindings::external_writes;
use crate::bindings::hub_outputs::HubOutputs;
use crate::bindings::outputs::Produced;
use crate::config::spec::{FunctionSpec, Trigger};
use crate::durable::ORCHESTRATOR_STATE_MARK;
use crate::external::ExternalError;
use crate::triggers::{caller, invocation};

/// How long the outputs for an unavailable service are retried while a client waits for the response.
const CLIENT_RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// A call from a trigger.
#[derive(Default)]
pub(crate) struct Call {
    /// The invocation ID, which stays the same if the caller retries.
    pub(crate) id: String,
    pub(crate) value: Value,
    pub(crate) metadata: Vec<(String, Value)>,
    /// The values that binding expressions can name.
    pub(crate) fields: Map<String, Json>,
    pub(crate) body: Map<String, Json>,
    pub(crate) retry: Option<RetryContext>,
    pub(crate) terms: InvokeOptions,
}

impl Call {
    /// A call without a value yet. The properties of `object` are its metadata, which binding expressions can name too.
    pub(super) fn with_metadata(id: String, object: Json) -> Call {
        let fields = if let Json::Object(fields) = object { fields } else { Map::new() };
        let value = |json: &Json| {
            json.as_str().map_or_else(|| Value::json(json), |text| Value::Text(text.to_owned()))
        };
        let metadata = fields.iter().map(|(name, json)| (name.clone(), value(json))).collect();
        Call { id, metadata, fields, ..Call::default() }
    }
}

/// What is known about the sender of a call.
#[derive(Clone, Copy, Default)]
pub(crate) struct Sender<'a> {
    /// The device that outputs are for, unless they name another.
    pub(crate) device: Option<&'a str>,
    /// See [`Caller::origin`].
    pub(crate) origin: Option<&'a str>,
}

/// Invokes a function once, and delivers its outputs.
pub(crate) async fn call(app: &Arc<App>, spec: &FunctionSpec, call: Call) -> Result<Produced, CallError> {
    call_from(app, spec, call, Sender::default()).await
}

/// Like [`call`], for a known sender.
pub(crate) async fn call_from(
    app: &Arc<App>,
    spec: &FunctionSpec,
    call: Call,
    sender: Sender<'_>,
) -> Result<Produced, CallError> {
    let stop = call.terms.stop.clone();
    let outcome = invoke(app, spec, call, sender).await;
    let has_stopped = stop.is_some_and(|stop| *stop.borrow() || stop.has_changed().is_err());
    if has_stopped && matches!(outcome, Err(CallError::NotRun(_))) {
        return outcome;
    }
    if !(matches!(outcome, Err(CallError::NotRun(_))) && app.core.external.is_paused()) {
        app.core.outages.invoked(&app.name, &spec.name, outcome.is_ok());
    }
    if let Err(error) = &outcome {
        let stats = app.core.stats(&app.name, &spec.name);
        let text = error.to_string();
        // An orchestrator appends its state, which holds the inputs of all its activities.
        let text = text.split(ORCHESTRATOR_STATE_MARK).next().unwrap_or_default();
        match error {
            CallError::NotRun(reason) => stats.note_error(app.core.now_ms(), reason),
            _ => stats.failed(app.core.now_ms(), text),
        }
        let stack = if let CallError::Failed(failure) = error { failure.stack.as_str() } else { "" };
        let stack = stack.split(ORCHESTRATOR_STATE_MARK).next().unwrap_or_default();
        app.core.say_failed(&app.name, &spec.name, "an invocation", text, stack);
    }
    outcome
}

async fn invoke(
    app: &Arc<App>,
    spec: &FunctionSpec,
    call: Call,
    sender: Sender<'_>,
) -> Result<Produced, CallError> {
    let core = &app.core;
    let caller = Caller { origin: sender.origin, ..caller(app, spec) };
    let Call { id, value, metadata, fields, body, retry, terms } = call;
    let salt = if spec.external.is_empty() { 0 } else { core.random_number() };
    let scope = invocation::scope(caller, &id, salt, fields.into(), body.into());
    let inputs = vec![(spec.parameter.clone(), value)];
    let request =
        Invocation { id: id.clone(), function: String::new(), inputs, metadata, trace_parent: None, retry };
    let mut all = invocation::run(app, caller, &scope, request, terms).await?;
    let effects = std::mem::take(&mut all.effects);
    let placed = invocation::place(app, &spec.name, &id, sender.device, None, effects)?;
    let retry_timeout = match spec.trigger {
        Ok(Trigger::Queue(_) | Trigger::Blob(_) | Trigger::Activity(_)) => Duration::MAX,
        Ok(Trigger::Timer(_)) => app.host.function_timeout,
        _ => CLIENT_RETRY_TIMEOUT,
    };
    let started = Instant::now();
    external_writes::deliver(caller, &all.writes, &|| started.elapsed() >= retry_timeout).await.map_err(
        |error| match error {
            ExternalError::Unavailable(reason) => CallError::NotRun(reason),
            // The other writes have taken effect. The service's answer isn't for an anonymous caller.
            ExternalError::Rejected(reason)
                if all.writes.len() > 1 && matches!(spec.trigger, Ok(Trigger::Http(_))) =>
            {
                core.output_refused(&app.name, &spec.name, &reason);
                CallError::OutputRejected("an external service has rejected one of the outputs".to_owned())
            }
            ExternalError::Rejected(reason) => CallError::failed(reason),
        },
    )?;
    let deadline = Instant::now() + app.host.function_timeout;
    let appender = app.appenders.lock().pop().unwrap_or_default();
    let must_stop = || Instant::now() >= deadline;
    let outputs = HubOutputs { core, app: &app.name, function: &spec.name, must_stop, delay: None };
    let done = outputs.deliver(&appender, placed.outside).await;
    app.appenders.lock().push(appender);
    let rejected = done.map_err(|error| match spec.trigger {
        // An outage of the hub must not use up the function's retries.
        Ok(Trigger::Queue(_) | Trigger::Blob(_) | Trigger::Activity(_) | Trigger::Timer(_)) => {
            CallError::NotRun(error.to_string())
        }
        _ => CallError::TimedOut(error.to_string()),
    })?;
    let Some(first) = rejected.first() else { return Ok(all) };
    if matches!(spec.trigger, Ok(Trigger::Timer(_))) {
        // A tick has neither a caller nor a poison queue.
        core.outputs_lost(&app.name, &spec.name, rejected.len()).await;
    }
    let reason = format!("the hub has rejected {}: {}", first.describe(), first.reason);
    Err(CallError::OutputRejected(reason))
}

/// A return value as JSON text; empty if there is no value.
pub(crate) fn returned_json(value: Option<Value>) -> bytes::Bytes {
    match value {
        None | Some(Value::Null) => bytes::Bytes::new(),
        Some(Value::Json(json)) => json,
        Some(Value::Text(text)) => Json::from(text).to_string().into(),
        Some(Value::Int(number)) => number.to_string().into(),
        Some(Value::Double(number)) => json!(number).to_string().into(),
        Some(Value::Bytes(bytes)) => {
            Json::from(String::from_utf8_lossy(&bytes).into_owned()).to_string().into()
        }
        Some(Value::TextList(list)) => json!(list).to_string().into(),
        Some(Value::IntList(list)) => json!(list).to_string().into(),
        Some(Value::DoubleList(list)) => json!(list).to_string().into(),
        Some(Value::BytesList(_) | Value::Http(_)) => bytes::Bytes::new(),
    }
}
