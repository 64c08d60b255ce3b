//! Reads the parts of requests, and builds responses and errors in the formats of Azure Resource Manager.
//!
//! Responses are built from the language's `Value`, which keeps the order of keys in users' data.

use fleetline_expression::{Value, time};
use fleetline_hub::http::reply::{self, JSON};
use fleetline_hub::http::rest::{RestError, RestRequest, RestResult, from_json};
use fleetline_values::parse_time_saturating;
use fleetline_workflow::project::Problem;
use http::StatusCode;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::apps::{internal, path_of};
use crate::engine::EngineError;

/// The largest body of a request that carries neither definitions nor a run's data.
pub(super) const SMALL_BODY_BYTES_MAX: usize = 256 << 10;

impl From<EngineError> for RestError {
    fn from(error: EngineError) -> RestError {
        match error {
            EngineError::NotFound(text) => RestError::not_found(text),
            EngineError::Ended(text) | EngineError::Conflict(text) => {
                RestError::new(StatusCode::CONFLICT, text)
            }
            EngineError::Invalid(text) => RestError::invalid(text),
            EngineError::Busy(text) => RestError::too_many_requests(text),
            EngineError::Unavailable(text) => RestError::unavailable(text),
            EngineError::Unknown(text) => RestError::new(StatusCode::GATEWAY_TIMEOUT, text),
        }
    }
}

pub(super) fn error_body(error: &RestError) -> serde_json::Value {
    let code = error.status.canonical_reason().unwrap_or_default().replace(' ', "");
    json!({ "error": { "code": code, "message": error.text } })
}

/// The response that refuses a change because of these problems.
pub(super) fn refuse(problems: &[Problem]) -> RestResult {
    let lines: Vec<String> = problems.iter().map(ToString::to_string).collect();
    let message = format!("nothing was changed, because the app would be invalid:\n  {}", lines.join("\n  "));
    respond(
        StatusCode::BAD_REQUEST,
        &json!({ "error": { "code": "InvalidWorkflow", "message": message, "details": problems } }),
    )
}

pub(super) fn respond(status: StatusCode, body: &impl Serialize) -> RestResult {
    Ok(reply::text(status, JSON, serde_json::to_vec(body).map_err(internal)?))
}

pub(super) fn ok(body: &impl Serialize) -> RestResult {
    respond(StatusCode::OK, body)
}

/// `{"value": […]}`.
pub(super) fn list(items: impl IntoIterator<Item = Value>) -> Value {
    Value::object([("value", items.into_iter().collect::<Value>())])
}

/// A resource. `below` has the collection and the name of each level below the workflow.
pub(super) fn resource(workflow_id: &str, below: &[(&str, &str)], properties: impl Into<Value>) -> Value {
    let (app, workflow) = workflow_id.split_once('/').unwrap_or_default();
    let mut path = vec![app, workflow];
    let mut kind = "Microsoft.Logic/workflows".to_owned();
    for &(collection, name) in below {
        path.extend([collection, name]);
        kind.extend(["/", collection]);
    }
    Value::object([
        ("id", Value::from(path_of(&path))),
        ("name", below.last().map_or(workflow, |(_, name)| *name).into()),
        ("type", kind.into()),
        ("app", app.into()),
        ("properties", properties.into()),
    ])
}

/// A reference to a resource.
pub(super) fn reference(workflow_id: &str, below: &[(&str, &str)]) -> Value {
    let mut reference = resource(workflow_id, below, Value::Null);
    reference.remove("properties");
    reference
}

pub(super) fn timestamp(ms: u64) -> String {
    time::format_ms(ms as i64)
}

pub(super) fn parse_timestamp(text: &str) -> Result<u64, RestError> {
    parse_time_saturating(text).map_err(|error| RestError::invalid(error.to_string()))
}

/// A query parameter that isn't empty.
pub(super) fn query<'a>(request: &'a RestRequest, name: &str) -> Option<&'a str> {
    request.query.get(name).filter(|value| !value.is_empty())
}

/// A header that isn't empty.
pub(super) fn header<'a>(request: &'a RestRequest, name: &str) -> Option<&'a str> {
    str::from_utf8(request.headers.get(name)?.as_bytes()).ok().filter(|value| !value.is_empty())
}

/// The JSON body. An empty body counts as `{}`.
pub(super) async fn read_json<T: DeserializeOwned>(
    request: &mut RestRequest,
    bytes_max: usize,
) -> Result<T, RestError> {
    let body = request.read_body(bytes_max).await?;
    let text = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&body);
    from_json(if text.is_empty() { b"{}" } else { text })
        .map_err(|error| RestError::invalid(format!("the body is invalid: {error}")))
}
