//! `fleetline functions invoke`: runs one function with a test event, and shows the outcome.
//!
//! The command reads the app's master key, and then calls the app: an HTTP function at its own URL, an orchestrator through the
//! API of Durable Functions, and any other function through the admin route.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use http::header::CONTENT_TYPE;
use http::{HeaderName, Method, StatusCode};
use serde_json::{Value, json};

use super::{app_name, get, setting, text};
use crate::CliError;
use crate::output::Format;
use crate::rest::{Call, Rest};
use crate::user_files::unreadable;

const KEY_HEADER: HeaderName = HeaderName::from_static("x-functions-key");
const WAIT_HEADER: HeaderName = HeaderName::from_static("x-fleetline-wait");
/// The hub limits the function's time, unless the function pauses in a debugger.
const OUTCOME_MAX: Duration = Duration::from_secs(24 * 3600);

/// The arguments of `functions invoke`.
#[derive(Args, Debug)]
pub(super) struct InvokeArgs {
    /// The app.
    #[arg(value_parser = app_name)]
    app: String,
    /// The function.
    function: String,
    /// The event's content.
    #[arg(long, value_name = "TEXT")]
    data: Option<String>,
    /// Read the event's content from this file.
    #[arg(long, conflicts_with = "data", value_name = "FILE")]
    file: Option<PathBuf>,
    /// The device that the event is from. Default: test-device.
    #[arg(long, value_name = "ID")]
    device: Option<String>,
    /// A property of the event, or a route or query parameter of an HTTP request. Can be repeated.
    #[arg(long, value_parser = setting, value_name = "NAME=VALUE")]
    property: Vec<(String, String)>,
    /// The method of an HTTP request. Default: POST with content, and GET without.
    #[arg(long, value_parser = method, value_name = "METHOD")]
    method: Option<Method>,
}

fn method(text: &str) -> Result<Method, http::method::InvalidMethod> {
    text.to_ascii_uppercase().parse()
}

/// Returns the text for the user.
pub(super) async fn invoke(rest: &mut Rest, args: InvokeArgs, format: Format) -> Result<String, CliError> {
    let InvokeArgs { app, function, data, file, device, property, method } = args;
    let content = match file {
        Some(file) => std::fs::read(&file).map_err(|error| unreadable(&file, error))?,
        None => data.unwrap_or_default().into_bytes(),
    };
    let found = find(&get(rest, &[&app]).await?, &function)?;
    let key = text(&get(rest, &[&app, "keys"]).await?["master"]);
    let with_key = |call: Call| call.hub_waits(OUTCOME_MAX).header(KEY_HEADER, &key);
    let properties: BTreeMap<String, String> = property.into_iter().collect();
    if let Some(route) = found["url"].as_str() {
        let call = with_key(http_request(route, method, properties, content)?)?;
        let (status, reply) = rest.answer(&call).await?;
        let body = String::from_utf8_lossy(&reply.body).into_owned();
        return if status.is_success() {
            Ok(format.text_or_json(&body, &json!({ "status": status.as_u16(), "body": body })))
        } else {
            Err(CliError::Failed(format!("{function} answered {status}: {body}")))
        };
    }
    if text(&found["trigger"]).eq_ignore_ascii_case("orchestrationTrigger") {
        let path = ["apps", &app, "runtime", "webhooks", "durabletask", "orchestrators", &function];
        let started =
            rest.call(with_key(Call::new(Method::POST, &path).bytes(content.into()))?).await?.json()?;
        let line = format!("{function} has started the instance {}", text(&started["id"]));
        return Ok(format.text_or_json(&line, &json!({ "started": true, "instanceId": started["id"] })));
    }
    let event =
        json!({ "inputBase64": STANDARD.encode(content), "deviceId": device, "properties": properties });
    let call = Call::new(Method::POST, &["apps", &app, "admin", "functions", &function]).json(&event);
    let call = with_key(call)?.header(WAIT_HEADER, "true")?;
    match rest.answer(&call).await? {
        (StatusCode::OK, reply) => outcome(&function, &reply.json()?, format),
        (status, reply) => Err(crate::rest::refused(&call, status, &reply.headers, &reply.body)),
    }
}

/// A function in the status of its app.
fn find(status: &Value, function: &str) -> Result<Value, CliError> {
    let all = || status["functions"].as_array().into_iter().flatten();
    all().find(|found| text(&found["name"]).eq_ignore_ascii_case(function)).cloned().ok_or_else(|| {
        let names: Vec<String> = all().map(|found| text(&found["name"])).collect();
        CliError::Failed(format!(
            "the app has no function {function}\nhint: its functions are: {}",
            names.join(", ")
        ))
    })
}

/// A request for a route such as `/apps/a/api/lamps/{id:int}`. The parameters that the route doesn't name become the query.
fn http_request(
    route: &str,
    method: Option<Method>,
    mut parameters: BTreeMap<String, String>,
    content: Vec<u8>,
) -> Result<Call, CliError> {
    let (mut path, mut rest) = (String::new(), route);
    while let Some((before, behind)) = rest.split_once('{')
        && let Some((parameter, after)) = behind.split_once('}')
    {
        let name = parameter.trim_start_matches('*').split([':', '?', '=']).next().unwrap_or_default();
        let optional = parameter.contains(['*', '?', '=']).then(String::new);
        let value = parameters.remove(name).or(optional).ok_or_else(|| {
            CliError::Usage(format!("the route {route} needs a value\nhint: add --property {name}=VALUE"))
        })?;
        path.extend([before, value.as_str()]);
        rest = after;
    }
    path.push_str(rest);
    let segments: Vec<&str> = path.split('/').filter(|segment| !segment.is_empty()).collect();
    let method = method.unwrap_or(if content.is_empty() { Method::GET } else { Method::POST });
    let call =
        parameters.iter().fold(Call::new(method, &segments), |call, (name, value)| call.query(name, value));
    let is_json = serde_json::from_slice::<Value>(&content).is_ok();
    let call = if content.is_empty() { call } else { call.bytes(content.into()) };
    if is_json { call.header(CONTENT_TYPE, "application/json") } else { Ok(call) }
}

fn outcome(function: &str, answer: &Value, format: Format) -> Result<String, CliError> {
    if answer["succeeded"] != true {
        let stack = answer["stack"].as_str().unwrap_or_default();
        let message = format!("{function} failed: {}\n{stack}", text(&answer["error"]));
        return Err(CliError::Failed(message.trim_end().to_owned()));
    }
    let line = match &answer["returned"] {
        Value::Null => format!("{function} succeeded"),
        returned => format!("{function} succeeded and returned {returned}"),
    };
    Ok(format.text_or_json(&line, &json!({ "succeeded": true, "returned": answer["returned"] })))
}
