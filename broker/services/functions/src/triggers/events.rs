//! Invocations for events that can arrive at any node: those of SignalR clients and of Event Grid webhooks.
//!
//! The event's JSON describes the whole invocation, so a node that can't run the function forwards just that.

use std::sync::Arc;

use bytes::Bytes;
use fleetline_worker::Value;
use serde_json::{Map, Value as Json};

use crate::app::{App, CallError};
use crate::config::spec::{FunctionSpec, Trigger};
use crate::forwarding::{FORWARDING_MARGIN, to_another_node};
use crate::rpc::{DurableFailure, DurableOutcome, DurableReply, FORWARD_EVENT, ForwardedEvent};
use crate::triggers::direct::{Call, call, returned_json};

/// The kind of a forwarded failure that is a [`CallError::OutputRejected`].
const OUTPUT_REJECTED: &str = "OutputRejected";

/// Runs the function for an event, on this node if it can. Returns the result as JSON text, which is empty if there is none.
pub(crate) async fn dispatch(
    app: &Arc<App>,
    spec: &FunctionSpec,
    id: String,
    event: Json,
) -> Result<Bytes, CallError> {
    if app.is_unable(&spec.name) {
        let forwarded = ForwardedEvent {
            app: app.name.clone(),
            function: spec.name.clone(),
            id: id.clone(),
            event: event.to_string().into(),
        };
        let limit = app.host.function_timeout + FORWARDING_MARGIN;
        match to_another_node(&app.core, FORWARD_EVENT, &forwarded, limit, |reply| reply.outcome).await {
            Ok(Some(DurableOutcome::Returned(json))) => return Ok(json),
            Ok(Some(DurableOutcome::Failed(failure))) if failure.kind == OUTPUT_REJECTED => {
                return Err(CallError::OutputRejected(failure.message));
            }
            Ok(Some(DurableOutcome::Failed(failure))) => return Err(CallError::failed(failure.message)),
            Ok(Some(DurableOutcome::TryAgain(reason))) => return Err(CallError::NotRun(reason)),
            Err(error) => {
                return Err(CallError::TimedOut(format!("the node that runs the function: {error}")));
            }
            // The attempt on this node records why the function can't run.
            Ok(None) => {}
        }
    }
    run(app, spec, id, event).await
}

/// Runs an event of another node, if this node can.
pub(crate) async fn on_forwarded(app: &Arc<App>, forwarded: ForwardedEvent) -> DurableReply {
    let takes_events = |spec: &&Arc<FunctionSpec>| match spec.active() {
        Some(trigger) => spec.is_webhook || matches!(trigger, Trigger::SignalR(_)),
        None => false,
    };
    let spec =
        app.function(&forwarded.function).filter(takes_events).filter(|spec| !app.is_unable(&spec.name));
    let Some((spec, event)) = spec.zip(serde_json::from_slice(&forwarded.event).ok()) else {
        return DurableReply::default();
    };
    let outcome = match run(app, spec, forwarded.id, event).await {
        Ok(json) => DurableOutcome::Returned(json),
        Err(CallError::NotRun(reason)) => DurableOutcome::TryAgain(reason),
        Err(error) => {
            let kind = if matches!(error, CallError::OutputRejected(_)) { OUTPUT_REJECTED } else { "" };
            DurableOutcome::Failed(DurableFailure {
                message: error.to_string(),
                kind: kind.to_owned(),
                ..DurableFailure::default()
            })
        }
    };
    DurableReply { outcome: Some(outcome) }
}

async fn run(app: &Arc<App>, spec: &FunctionSpec, id: String, event: Json) -> Result<Bytes, CallError> {
    let invocation = match &spec.trigger {
        Ok(Trigger::SignalR(trigger)) => signalr_call(id, &trigger.parameters, event),
        _ => grid_call(id, event),
    };
    let produced = call(app, spec, invocation).await?;
    Ok(returned_json(produced.returned.or_else(|| produced.response.and_then(|response| response.body))))
}

/// The invocation for a SignalR client's event. `parameters` are the names of its arguments.
pub(crate) fn signalr_call(id: String, parameters: &[String], event: Json) -> Call {
    let arguments = event["Arguments"].as_array().into_iter().flatten().cloned();
    let fields = parameters.iter().cloned().zip(arguments).collect();
    call_of(id, fields, event)
}

/// The invocation for an event of Event Grid.
pub(crate) fn grid_call(id: String, event: Json) -> Call {
    let fields = Map::from_iter([("data".to_owned(), event["data"].clone())]);
    call_of(id, fields, event)
}

fn call_of(id: String, fields: Map<String, Json>, event: Json) -> Call {
    let metadata = fields.iter().map(|(name, value)| (name.clone(), Value::json(value))).collect();
    let value = Value::json(&event);
    let body = if let Json::Object(body) = event { body } else { Map::new() };
    Call { id, value, metadata, fields, body, ..Call::default() }
}
