//! The `/admin` routes of the Azure Functions host: the host's status, and running a function with a test event.
//!
//! Both need the app's master key. An app's own function with the same path takes precedence, unless the request has the
//! header [`WAIT_HEADER`].

use std::sync::Arc;

use fleetline_hub::http::mount::Body;
use fleetline_hub::http::reply::empty;
use fleetline_hub::http::rest::{RestError, RestRequest, json_response};
use fleetline_worker::LogLevel;
use http::{Method, Response, StatusCode};
use serde_json::{Value as Json, json};

use super::forwarding::pass_on;
use super::test_event;
use super::trigger::{enter_http, has_route, may_call};
use crate::app::{App, CallError};
use crate::bindings::outputs::Produced;
use crate::config::spec::AuthLevel;
use crate::triggers::direct::{Sender, call_from, returned_json};

/// Asks for the function's outcome, instead of status 202.
const WAIT_HEADER: &str = "x-fleetline-wait";
/// The size limit of a body with a test event.
const EVENT_BODY_MAX: usize = 1 << 20;
/// The size limit of the body of a request that will be refused.
const REFUSED_BODY_MAX: usize = 16 << 10;

/// A route below `/admin`.
#[derive(Clone, Copy)]
pub(super) enum AdminRoute<'a> {
    Status,
    Run { function: &'a str },
}

impl<'a> AdminRoute<'a> {
    pub(super) fn of(app: &App, path: &'a [String]) -> Option<AdminRoute<'a>> {
        AdminRoute::at(path).filter(|_| !has_route(app, path))
    }

    pub(super) fn of_request(app: &App, path: &'a [String], request: &RestRequest) -> Option<AdminRoute<'a>> {
        AdminRoute::at(path).filter(|_| request.headers.contains_key(WAIT_HEADER) || !has_route(app, path))
    }

    fn at(path: &'a [String]) -> Option<AdminRoute<'a>> {
        let [admin, kind, name] = path else { return None };
        if !admin.eq_ignore_ascii_case("admin") {
            return None;
        }
        if kind.eq_ignore_ascii_case("functions") {
            return Some(AdminRoute::Run { function: name });
        }
        (kind.eq_ignore_ascii_case("host") && name.eq_ignore_ascii_case("status"))
            .then_some(AdminRoute::Status)
    }
}

/// How much of a request's body may be buffered.
pub(super) fn body_max(app: &App, request: &RestRequest) -> usize {
    if may_call(app, AuthLevel::Admin, "", request) { EVENT_BODY_MAX } else { REFUSED_BODY_MAX }
}

/// Answers a request at `path`, which is `route`.
pub(super) async fn answer(
    app: &Arc<App>,
    route: AdminRoute<'_>,
    request: RestRequest,
    path: &[String],
    address: &str,
) -> Result<Response<Body>, RestError> {
    if !may_call(app, AuthLevel::Admin, "", &request) {
        return Err(RestError::unauthorized());
    }
    let function = match route {
        AdminRoute::Status if request.method == Method::GET => return Ok(status(app)),
        AdminRoute::Status => return Err(RestError::method_not_allowed("use GET to read the status")),
        AdminRoute::Run { function } if request.method == Method::POST => function,
        AdminRoute::Run { .. } => return Err(RestError::method_not_allowed("use POST to run a function")),
    };
    let spec = app
        .function(function)
        .ok_or_else(|| RestError::not_found(format!("the app has no function {function}")))?;
    let outstanding = enter_http(app, &spec.name)?;
    if !app.can_run() && spec.trigger.is_ok() {
        return pass_on(app, request, path, address).await;
    }
    let (mut call, device) = test_event::call_for(app, spec, request.buffered_body()).await?;
    // The run counts as an outstanding request until it ends, which limits the number of waiting runs.
    call.terms.request = Some(outstanding);
    app.core.say(
        &app.name,
        &spec.name,
        LogLevel::Information,
        "the function was started through the admin API",
    );
    let (app, spec) = (app.clone(), spec.clone());
    // The call logs and counts a failure, also when nobody waits for it.
    let running = tokio::spawn(async move {
        call_from(&app, &spec, call, Sender { device: device.as_deref(), origin: None }).await
    });
    if !request.headers.contains_key(WAIT_HEADER) {
        return Ok(empty(StatusCode::ACCEPTED));
    }
    let outcome = running.await.map_err(|error| RestError::internal(error.to_string()))?;
    Ok(json_response(StatusCode::OK, &outcome_json(outcome)))
}

fn outcome_json(outcome: Result<Produced, CallError>) -> Json {
    match outcome {
        Ok(produced) => {
            let returned: Json =
                serde_json::from_slice(&returned_json(produced.returned)).unwrap_or_default();
            json!({ "succeeded": true, "returned": returned })
        }
        Err(error @ (CallError::Failed(_) | CallError::Refused(_) | CallError::OutputRejected(_))) => {
            let error = error.into_failure();
            json!({ "succeeded": false, "error": error.message, "stack": error.stack })
        }
        Err(error) => json!({ "succeeded": false, "error": error.to_string() }),
    }
}

fn status(app: &App) -> Response<Body> {
    let broken = app
        .functions
        .iter()
        .filter_map(|spec| Some(format!("{}: {}", spec.name, spec.trigger.as_ref().err()?)));
    let mut errors: Vec<String> = broken.collect();
    let is_failing = app.can_run() && app.is_unable("");
    if is_failing {
        errors.push(app.worker_state().0);
    }
    let mut status = json!({
        "id": app.name,
        "state": if is_failing { "Error" } else { "Running" },
        "version": env!("CARGO_PKG_VERSION"),
        "instanceId": app.core.run,
    });
    if !errors.is_empty() {
        status["errors"] = errors.into();
    }
    json_response(StatusCode::OK, &status)
}
