//! Starts one run for an event of Event Grid or CloudEvents, or for a message in a route's batch, however often it is delivered.
//!
//! A new run gets the event's *content key*, which tells it from all other events. The runs that release 0.4.0 started have an
//! *ID key*, which has only the event's source and ID. An event is a repeat if the run with its ID key may be its own.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use fleetline_expression::Value;
use fleetline_runs::RunId;
use ring::digest::{SHA256, digest};

use super::api::Api;
use super::history;
use crate::engine::{EngineError, Start};

/// Whether a body is a batch of a webhook endpoint with the format `json`.
pub(super) fn is_routed_batch(body: &Value) -> bool {
    !body.items().is_empty() && body.items().iter().all(is_routed_message)
}

fn is_routed_message(event: &Value) -> bool {
    ["id", "route", "enqueuedTime"].iter().all(|field| event[*field].as_str().is_some())
        && event["systemProperties"].as_object().is_some()
}

/// `start` has the outputs for this event. An event without an ID starts a run each time.
pub(super) async fn start(api: &Api, start: Start<'_>, event: &Value) -> Result<(), EngineError> {
    if is_routed_message(event) {
        return api.runs.start(Start { key: Some(&message_key(event)), ..start }).await.map(drop);
    }
    let Some(id_key) = id_key(event) else { return api.runs.start(start).await.map(drop) };
    let content_key = content_key(event);
    let (by_id, by_content) =
        (Start { key: Some(&id_key), ..start }, Start { key: Some(&content_key), ..start });
    let chosen = match api.runs.earlier_run(by_id).await? {
        Some(earlier) if !is_of_other_event(api, earlier, &id_key, &content_key).await? => by_id,
        _ => by_content,
    };
    api.runs.start(chosen).await.map(drop)
}

/// Whether the run with an ID key has certainly been started by an event with another content key.
///
/// That is unknown if the trigger's `splitOn` has selected only a part of the event.
async fn is_of_other_event(api: &Api, run: RunId, id: &str, content: &str) -> Result<bool, EngineError> {
    // The sender repeats the event after this error. If the run was deleted meanwhile, its key is then free.
    let unreadable = || EngineError::Unavailable(format!("run {run} of an event with this ID can't be read"));
    let head = api.runs.head(run).await.map_err(|_| unreadable())?;
    let body = history::inspect(api, &head, |run| run.firing().outputs["body"].clone()).await;
    let body = body.map_err(|_| unreadable())?;
    let stored = if let [only] = body.items() { only } else { &body };
    let is_event = ["eventType", "specversion"].iter().any(|field| stored.get(field).is_some());
    Ok(is_event && id_key(stored).as_deref() == Some(id) && content_key(stored) != content)
}

fn id_key(event: &Value) -> Option<String> {
    let id = event.get("id").filter(|id| !id.to_text().is_empty())?;
    Some(format!("{}{id}", event.get("source").unwrap_or(&event["topic"])))
}

/// It leaves out the time and the extensions, which a sender may set anew for each delivery.
fn content_key(event: &Value) -> String {
    let text = |name: &str, other: &str| Value::from(&*event.get(name).unwrap_or(&event[other]).to_text());
    let has_schema =
        ["data", "data_base64", "eventType", "specversion"].iter().any(|field| event.get(field).is_some());
    let identity = Value::from(vec![
        text("source", "topic"),
        text("type", "eventType"),
        Value::from(&*event["id"].to_text()),
        Value::from(&*event["subject"].to_text()),
        canonical(if has_schema { &event["data"] } else { event }),
        event["data_base64"].clone(),
    ]);
    format!("event:{}", BASE64.encode(digest(&SHA256, identity.to_json().as_bytes())))
}

/// The ID is unique only within one hub. The properties are left out, because an enrichment can change before a replay.
fn message_key(message: &Value) -> String {
    let fields = ["id", "route", "enqueuedTime", "deviceId", "topic", "stream"];
    let identity: Value = fields.iter().map(|field| message[*field].clone()).collect();
    format!("message:{}", BASE64.encode(digest(&SHA256, identity.to_json().as_bytes())))
}

/// The same value for each way to write it: with sorted keys, and with `1.0` as `1`.
fn canonical(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(canonical).collect(),
        Value::Object(_) => {
            let mut entries: Vec<_> = value.entries().map(|(key, inner)| (key, canonical(inner))).collect();
            entries.sort_unstable_by_key(|(key, _)| *key);
            Value::object(entries)
        }
        Value::Float(_) => value.to_integer().map_or_else(|| value.clone(), Value::Int),
        _ => value.clone(),
    }
}
