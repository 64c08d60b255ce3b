//! Calls an HTTP function of this hub directly, without a network connection or a function key.

use bytes::Bytes;
use fleetline_expression::Value;
use fleetline_functions::Functions;
use fleetline_types::percent;
use http::{HeaderMap, Method, Request};

use super::content;
use super::http_action::RESPONSE_BYTES_MAX;
use super::outcome::{Failure, Outcome};
use super::request::{from_inputs, query};
use crate::engine::ResponseMemory;

/// The request for the inputs of a `Function` action.
pub(super) fn request(
    name: &str,
    inputs: &Value,
    step_headers: HeaderMap,
) -> Result<Request<Bytes>, Failure> {
    let mut target = "/api/".to_owned();
    percent::encode_into(&mut target, name);
    if let Some(query) = query(None, inputs)? {
        target.extend(["?", &query]);
    }
    let mut request = from_inputs(inputs, Method::POST, step_headers)?;
    *request.uri_mut() = target.parse().map_err(|_| Failure::invalid("the queries are too long"))?;
    Ok(request)
}

/// Without `app`, exactly one app must have the function. The app's `functionTimeout` limits the call.
pub(super) async fn call(
    functions: &Functions,
    app: Option<String>,
    name: &str,
    request: Request<Bytes>,
    memory: &ResponseMemory,
) -> Outcome {
    let app = match app {
        Some(app) => app,
        None => match functions.apps_with_http_function(name).as_slice() {
            [only] => only.clone(),
            // A node that has just started may still be loading the app.
            [] => {
                return Err(Failure::transient(
                    "NotFound",
                    format!("no function app has an HTTP function {name}"),
                ));
            }
            several => {
                let message = format!(
                    "the apps {} all have a function {name}; name the app in function.id",
                    several.join(", ")
                );
                return Err(Failure::invalid(message));
            }
        },
    };
    let response = functions.call_http_function(&app, name, request).await;
    content::parse(response, RESPONSE_BYTES_MAX, memory).await
}
