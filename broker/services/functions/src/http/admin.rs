//! The `/admin` routes of the Azure Functions host: the host's status, and running a timer function now.
//!
//! Both need the app's master key. An app's own function with the same path takes precedence.

use std::sync::Arc;

use fleetline_hub::http::mount::Body;
use fleetline_hub::http::reply::empty;
use fleetline_hub::http::rest::{RestError, RestRequest, json_response};
use http::{Method, Response, StatusCode};
use serde_json::json;

use super::forwarding::pass_on;
use super::trigger::{enter_http, has_route, may_call};
use crate::app::{App, InvokeOptions};
use crate::config::spec::{AuthLevel, Trigger};
use crate::triggers::timer;

/// A route below `/admin`.
#[derive(Clone, Copy)]
pub(super) enum AdminRoute<'a> {
    Status,
    Run { function: &'a str },
}

impl<'a> AdminRoute<'a> {
    pub(super) fn of(app: &App, path: &'a [String]) -> Option<AdminRoute<'a>> {
        let [admin, kind, name] = path else { return None };
        if !admin.eq_ignore_ascii_case("admin") || has_route(app, path) {
            return None;
        }
        if kind.eq_ignore_ascii_case("functions") {
            return Some(AdminRoute::Run { function: name });
        }
        (kind.eq_ignore_ascii_case("host") && name.eq_ignore_ascii_case("status"))
            .then_some(AdminRoute::Status)
    }
}

/// Answers a request at `path`, which is `route`. The request's body has no meaning.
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
    let trigger = match &spec.trigger {
        Ok(Trigger::Timer(trigger)) => trigger,
        Ok(_) => {
            return Err(RestError::invalid(format!(
                "{function} has no timer trigger, so it can't be run on request"
            )));
        }
        Err(reason) => return Err(RestError::invalid(format!("{function} can't run: {reason}"))),
    };
    let outstanding = enter_http(app)?;
    if !app.can_run() {
        return pass_on(app, request, path, address).await;
    }
    // The run counts as an outstanding request until it ends, which limits the number of waiting runs.
    timer::start_now(
        app,
        spec,
        trigger,
        InvokeOptions { request: Some(outstanding), ..InvokeOptions::default() },
    );
    Ok(empty(StatusCode::ACCEPTED))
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
