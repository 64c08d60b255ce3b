//! Webhooks of Event Grid: `POST …/runtime/webhooks/eventgrid?functionName=f&code=key`.
//!
//! Events come in Event Grid's schema (a list) or as CloudEvents 1.0 (one, or a list). Each event is an
//! invocation. A subscription is validated as the public host does: by echoing its code, or, for CloudEvents,
//! by answering `OPTIONS` (CloudEvents webhook specification §4).

use std::sync::Arc;

use fleetline_hub::http::mount::Body;
use fleetline_hub::http::reply::empty;
use fleetline_hub::http::rest::{RestError, RestRequest, json_response};
use http::{HeaderValue, Method, Response, StatusCode};
use serde_json::{Map, Value as Json, json};

use super::trigger::may_call;
use crate::app::{App, CallError};
use crate::config::spec::{AuthLevel, FunctionSpec};
use crate::ids::guid_of;
use crate::triggers::direct::Call;
use crate::triggers::events::{dispatch, grid_call};

/// Events in one request; Event Grid sends at most 5,000.
const EVENTS_MAX: usize = 5_000;
const VALIDATION: &str = "Microsoft.EventGrid.SubscriptionValidationEvent";
const DELETION: &str = "Microsoft.EventGrid.SubscriptionDeletedEvent";

/// Finds the function of a request below `runtime/`, and authorizes the caller, before the body is read.
pub(super) fn admit_webhook(
    app: &App,
    request: &RestRequest,
    path: &[String],
) -> Result<Arc<FunctionSpec>, RestError> {
    let is_event_grid = matches!(path, [webhooks, kind]
            if webhooks.eq_ignore_ascii_case("webhooks") && kind.eq_ignore_ascii_case("eventgrid"));
    if !is_event_grid {
        return Err(RestError::not_found("there is no such webhook"));
    }
    let name =
        request.query.form("functionName").ok_or_else(|| RestError::invalid("functionName is missing"))?;
    let spec = app.function(name).filter(|spec| spec.is_webhook && spec.active().is_some()).cloned();
    // A caller without a key can't tell whether the function exists.
    let known = spec.as_ref().map_or("", |spec| spec.name.as_str());
    if !may_call(app, AuthLevel::Function, known, request) {
        return Err(RestError::unauthorized());
    }
    spec.ok_or_else(|| RestError::not_found("no function of this name has an Event Grid trigger"))
}

/// Answers such a request.
pub(super) async fn webhook(
    app: &Arc<App>,
    spec: &Arc<FunctionSpec>,
    request: RestRequest,
) -> Result<Response<Body>, RestError> {
    match request.method {
        Method::OPTIONS => Ok(allow(&request)),
        Method::POST => events(app, spec, &request).await,
        _ => Err(RestError::method_not_allowed("webhooks take POST and OPTIONS")),
    }
}

async fn events(
    app: &Arc<App>,
    spec: &Arc<FunctionSpec>,
    request: &RestRequest,
) -> Result<Response<Body>, RestError> {
    let bad = |error: serde_json::Error| RestError::invalid(format!("the body is not JSON: {error}"));
    let mut events = match serde_json::from_slice(request.buffered_body()).map_err(bad)? {
        Json::Array(list) => list,
        event @ Json::Object(_) => vec![event],
        _ => return Err(RestError::invalid("the body is neither an event nor a list of events")),
    };
    if events.len() > EVENTS_MAX {
        return Err(RestError::too_large(format!("more than {EVENTS_MAX} events")));
    }
    if let Some(event) = binary_event(request, &events) {
        events = vec![event];
    }
    let is_kind = |event: &Json, kind: &str| event["eventType"].as_str() == Some(kind);
    if let Some(event) = events.iter().find(|event| is_kind(event, VALIDATION)) {
        let code = event["data"]["validationCode"].as_str().unwrap_or_default();
        return Ok(json_response(StatusCode::OK, &json!({ "validationResponse": code })));
    }
    if events.iter().any(|event| !event.is_object()) {
        return Err(RestError::invalid("an event is not an object"));
    }
    for event in events.into_iter().filter(|event| !is_kind(event, DELETION)) {
        match dispatch(app, spec, invocation_id(app, spec, &event), event).await {
            Ok(_) => {}
            // The sender repeats the request.
            Err(CallError::NotRun(reason)) => return Err(RestError::unavailable(reason)),
            // Event Grid repeats a request after the status 424, but not after 400.
            Err(CallError::OutputRejected(reason)) => return Err(RestError::invalid(reason)),
            Err(_) => return Err(RestError::internal("the function failed")),
        }
    }
    Ok(empty(StatusCode::ACCEPTED))
}

/// A CloudEvent whose attributes are headers (HTTP binding, binary mode).
fn binary_event(request: &RestRequest, body: &[Json]) -> Option<Json> {
    request.header("ce-specversion")?;
    let mut event = Map::new();
    for (name, value) in &request.headers {
        if let (Some(name), Ok(value)) = (name.as_str().strip_prefix("ce-"), value.to_str()) {
            event.insert(name.to_owned(), value.into());
        }
    }
    event.insert("data".to_owned(), body.first().cloned().unwrap_or(Json::Null));
    Some(Json::Object(event))
}

pub(super) fn event_call(app: &App, spec: &FunctionSpec, event: Json) -> Call {
    grid_call(invocation_id(app, spec, &event), event)
}

/// Uses the event's ID, so that a redelivered event has the same invocation ID.
fn invocation_id(app: &App, spec: &FunctionSpec, event: &Json) -> String {
    let text = |name: &str| event[name].as_str().unwrap_or_default().to_owned();
    match text("id") {
        id if id.is_empty() => app.core.guid(),
        id => guid_of(&["webhook", &app.name, &spec.name, &text("source"), &text("topic"), &id]),
    }
}

/// The handshake of CloudEvents webhooks.
fn allow(request: &RestRequest) -> Response<Body> {
    let mut response = empty(StatusCode::OK);
    if let Some(origin) = request.headers.get("webhook-request-origin") {
        response.headers_mut().insert("webhook-allowed-origin", origin.clone());
        response.headers_mut().insert("webhook-allowed-rate", HeaderValue::from_static("*"));
    }
    response
}
