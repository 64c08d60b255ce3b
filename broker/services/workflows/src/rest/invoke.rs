//! The signed URLs that callers outside the hub use: request triggers, asynchronous responses and callbacks.
//!
//! Invariants: the body is read only after the signature has been verified, and a success is answered only after it is stored.

use std::sync::Arc;
use std::time::Duration;

use fleetline_access::LoginError;
use fleetline_access::audit::{AuditEvent, Kind, Outcome};
use fleetline_access::decision::AuditTrail;
use fleetline_expression::{Object, Value};
use fleetline_functions::workflow_api::sandbox_response;
use fleetline_hub::http::mount::Body;
use fleetline_hub::http::reply::{self, empty, full};
use fleetline_hub::http::rest::{RestError, RestRequest, RestResult, json_response};
use fleetline_hub::log_limit::LogLimit;
use fleetline_runs::RunId;
use fleetline_types::{percent, query_string};
use fleetline_workflow::{RequestTrigger, StepId, Trigger, TriggerKind};
use futures::future::join_all;
use http::{Method, StatusCode};
use serde_json::json;

use super::api::{Api, run_id, workflow_in};
use super::messages::{error_body, header, ok};
use super::{events, history};
use crate::apps::{App, Grant, KeyType, Workflow, not_found, path_of};
use crate::calls::approval::{self, Choice};
use crate::calls::content;
use crate::engine::{EngineError, Response, Start};

const BODY_BYTES_MAX: usize = 1 << 20;
const RESPONSE_HEADERS_MAX: usize = 200;
/// How long a caller waits for the `Response` action.
const RESPONSE_WAIT: Duration = Duration::from_secs(120);
/// The events of a batch that are started concurrently.
const EVENTS_AT_ONCE: usize = 32;
const EVENTS_MAX: usize = 10_000;
/// The parts of `/workflows/APP/WORKFLOW/triggers/TRIGGER/invoke` when it is split at slashes.
const INVOKE_PATH_PARTS: usize = 7;
/// The query parameters that belong to the signed URL, and not to the caller's data.
const URL_PARAMETERS: [&str; 5] = ["api-version", "se", "sp", "sv", "sig"];
/// The headers that a `Response` action can't set, because they describe the connection or affect the hub's whole origin.
const IGNORED_HEADERS: [&str; 9] = [
    "alt-svc",
    "connection",
    "content-length",
    "keep-alive",
    "set-cookie",
    "strict-transport-security",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// The app of the path, if it has signed the URL and the workflow allows the caller's address. A caller without a signature
/// can't tell whether the app exists.
pub(super) async fn verify(
    api: &Api,
    request: &RestRequest,
    grant: Grant<'_>,
) -> Result<Arc<App>, RestError> {
    let mut verified = verify_locally(api, request, grant).await?;
    let is_unknown = |app: &Arc<App>| {
        app.workflow(request.params.get("workflow")).is_none_or(|found| !found.state.enabled)
    };
    if request.query.get("sig").is_some() && verified.as_ref().ok().is_none_or(is_unknown) {
        // The app, the workflow or the key may be so new that this node hasn't heard of it.
        api.apps.refresh().await;
        verified = verify_locally(api, request, grant).await?;
    }
    let app = verified.map_err(|error| request.refuse(&error))?;
    let client = request.peer().address.ip();
    let workflow = app.workflow(request.params.get("workflow"));
    if workflow.is_some_and(|workflow| !workflow.access.callers_of(grant).allows(client)) {
        let text = format!(
            "the workflow's accessControl doesn't allow the client address {}",
            client.to_canonical()
        );
        let error = RestError::new(StatusCode::UNAUTHORIZED, text);
        log_failure("accessControl", request, &error);
        return Err(error);
    }
    Ok(app)
}

/// Follows the body, because the URL's key can be revoked while the body arrives.
async fn verify_again(api: &Api, request: &RestRequest, grant: Grant<'_>) -> Result<(), RestError> {
    request.leased_settings().await?;
    verify(api, request, grant).await.map(drop)
}

async fn verify_locally(
    api: &Api,
    request: &RestRequest,
    grant: Grant<'_>,
) -> Result<Result<Arc<App>, LoginError>, RestError> {
    match api.apps.current(request.params.get("app")).await {
        Ok(app) => Ok(app
            .urls
            .verify(request.params.get("workflow"), grant, &request.query, api.credential_time_ms())
            .map(|()| app)),
        Err(error) if error.status == StatusCode::NOT_FOUND => Ok(Err(LoginError::OtherResource)),
        Err(error) => Err(RestError::new(error.status, "this node has not loaded the workflow yet")),
    }
}

pub(super) async fn trigger(api: Arc<Api>, mut request: RestRequest) -> RestResult {
    let app = verify(&api, &request, Grant::Trigger(request.params.get("trigger"))).await?;
    start(&api, &app, &mut request).await.inspect_err(|error| log_failure("trigger", &request, error))
}

/// Leaves out the error's text, which can quote the body.
fn log_failure(kind: &str, request: &RestRequest, error: &RestError) {
    static LOG: LogLimit = LogLimit::new();
    let workflow = [request.params.get("app"), request.params.get("workflow")].join("/");
    if let Some(suppressed) = LOG.allow((kind, &workflow, error.status)) {
        tracing::warn!(workflow, kind, client = %request.peer().address, status = %error.status, suppressed, "a request to a workflow has failed");
    }
}

async fn start(api: &Api, app: &App, request: &mut RestRequest) -> RestResult {
    let workflow = workflow_in(app, request)?;
    let workflow: &Workflow = &workflow;
    let trigger = workflow.trigger(request.params.get("trigger"))?;
    let accepted = request_trigger(trigger)?;
    if request.method == Method::OPTIONS
        && let Some(origin) = header(request, "webhook-request-origin")
    {
        let mut consent = empty(StatusCode::OK);
        reply::put(&mut consent, "webhook-allowed-origin", origin);
        return Ok(consent);
    }
    let outputs = trigger_outputs(request, accepted).await?;
    verify_again(api, request, Grant::Trigger(request.params.get("trigger"))).await?;
    let event_type = header(request, "aeg-event-type");
    if event_type == Some("SubscriptionValidation") {
        return ok(&json!({ "validationResponse": outputs["body"][0]["data"]["validationCode"] }));
    }
    workflow.ensure_enabled()?;
    accepted.validate(&outputs["body"]).map_err(RestError::invalid)?;

    let key = header(request, "idempotency-key");
    let start = Start { app, workflow, trigger: &trigger.name, outputs: &outputs, key, wait: Duration::ZERO };
    let plan = &workflow.compiled.plan;
    // A `Response` answers for the whole batch.
    let is_routed_batch = header(request, "webhook-id").is_some()
        && !plan.has_response()
        && events::is_routed_batch(&outputs["body"]);
    if (event_type == Some("Notification") || is_routed_batch) && key.is_none() {
        return start_each_event(api, &start).await;
    }
    let waits = plan.has_response() && !plan.has_async_response();
    let wait = if waits { RESPONSE_WAIT } else { Duration::ZERO };
    let encoded =
        api.runs.encode(Start { key: key.or(header(request, "webhook-id")), wait, ..start }).await?;
    // The parsed body can take forty times its text.
    drop(outputs);
    let started = api.runs.start_encoded(encoded).await?;
    let Some(&run) = started.runs.first() else { return Ok(empty(StatusCode::ACCEPTED)) };
    let mut response = if waits {
        run_response(started.response)
    } else if plan.has_async_response() {
        poll_later(app, &workflow.name, run)
    } else {
        empty(StatusCode::ACCEPTED)
    };
    let run = run.to_string();
    for (name, value) in [
        ("x-ms-workflow-run-id", run.as_str()),
        ("x-ms-trigger-history-name", &run),
        ("x-ms-client-tracking-id", header(request, "x-ms-client-tracking-id").unwrap_or(&run)),
        ("x-ms-workflow-name", &workflow.name),
        ("x-ms-workflow-id", &path_of(&[&app.name, &workflow.name])),
        ("x-ms-workflow-version", &workflow.version.to_string()),
    ] {
        reply::put(&mut response, name, value);
    }
    Ok(response)
}

/// Starts a run for each event of a batch, each with its own key, because a sender regroups batches when it retries.
///
/// A sender doesn't retry after 400, so an invalid event is reported only when all other events have been started.
async fn start_each_event(api: &Api, batch: &Start<'_>) -> RestResult {
    let body = &batch.outputs["body"];
    let events = body.as_array().unwrap_or(std::slice::from_ref(body));
    if events.len() > EVENTS_MAX {
        return Err(too_large(format!("a batch can have at most {EVENTS_MAX} events")));
    }
    let mut first_invalid = None;
    for events in events.chunks(EVENTS_AT_ONCE) {
        let mut starts = Vec::new();
        for event in events {
            let mut outputs = batch.outputs.clone();
            if body.as_array().is_some() {
                outputs.insert("body", vec![event.clone()]);
            }
            starts
                .push(async move { events::start(api, Start { outputs: &outputs, ..*batch }, event).await });
        }
        for started in join_all(starts).await {
            match started {
                Ok(()) => {}
                Err(EngineError::Invalid(cause)) => first_invalid = first_invalid.or(Some(cause)),
                Err(error) => return Err(error.into()),
            }
        }
    }
    match first_invalid {
        Some(cause) => Err(RestError::invalid(format!("only the valid events were accepted: {cause}"))),
        None => Ok(empty(StatusCode::ACCEPTED)),
    }
}

pub(super) async fn poll(api: Arc<Api>, request: RestRequest) -> RestResult {
    let app = verify(&api, &request, Grant::Response(request.params.get("run"))).await?;
    let run = run_id(request.params.get("run"))?;
    Ok(match api.runs.response(run, Duration::ZERO).await? {
        Response::Pending => poll_later(&app, request.params.get("workflow"), run),
        response => run_response(response),
    })
}

pub(super) async fn callback(api: Arc<Api>, mut request: RestRequest) -> RestResult {
    let choice = Choice::of(request.uri.query().unwrap_or_default());
    let is_for_person = choice.is_some();
    match answer_callback(&api, &mut request, choice).await {
        Err(RestError { status, .. })
            if is_for_person && (status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS) =>
        {
            Ok(approval::retry_page(status, request.method == Method::POST).map(full))
        }
        answer => answer,
    }
}

async fn answer_callback(api: &Api, request: &mut RestRequest, choice: Option<Choice>) -> RestResult {
    let (run, step) = (request.params.get("run"), request.params.get("step"));
    let grant = match &choice {
        Some(Choice { option, approver: Some(approver), .. }) => {
            Grant::Approval { run, step, option, approver }
        }
        _ => Grant::Callback { run, step },
    };
    verify(api, request, grant).await?;
    complete_step(api, request, choice).await.inspect_err(|error| log_failure("callback", request, error))
}

/// If the run can't be read at the moment, the page has its button, which then gets the true answer.
async fn approval_page(api: &Api, run: RunId, step: StepId, choice: &Choice) -> http::Response<Body> {
    let is_closed = match history::accepts_callback(api, run, step).await {
        Ok(is_open) => !is_open,
        Err(error) => error.status == StatusCode::NOT_FOUND,
    };
    let page = if is_closed { approval::result_page(false) } else { choice.page() };
    page.map(full)
}

/// The route itself isn't audited, because its other requests only show a page or come from services.
fn approval_trail(request: &RestRequest, choice: &Choice) -> AuditTrail {
    let trail = AuditTrail::new(request.hub().audit(), request.hub().now_ms(), || AuditEvent {
        kind: Kind::Devices,
        caller: choice
            .approver
            .as_ref()
            .map_or("holder of an approval link".to_owned(), |name| format!("approver {name}")),
        address: request.peer().address.ip(),
        action: "answer approval",
        object: request.params.values().collect::<Vec<_>>().join("/"),
        request: request.id().to_owned(),
    });
    trail.details().add(|| format!("option {}", choice.option));
    trail
}

async fn complete_step(api: &Api, request: &mut RestRequest, choice: Option<Choice>) -> RestResult {
    let (run, step) = (request.params.get("run"), request.params.get("step"));
    let (run, step) = (run_id(run)?, step.parse().map_err(|_| not_found("step", step))?);
    match choice {
        Some(choice) if request.method != Method::POST => Ok(approval_page(api, run, step, &choice).await),
        Some(choice) => {
            let mut trail = approval_trail(request, &choice);
            trail.begin().await?;
            let answered = api.runs.callback(run, step, choice.outputs()).await;
            let outcome = match &answered {
                Ok(()) => Outcome::Done,
                Err(EngineError::Conflict(_) | EngineError::Ended(_) | EngineError::NotFound(_)) => {
                    Outcome::Failed
                }
                Err(_) => Outcome::Unknown,
            };
            trail.finish(request.hub().now_ms(), outcome).await;
            let was_accepted = match answered {
                Ok(()) => true,
                Err(EngineError::Conflict(_) | EngineError::Ended(_) | EngineError::NotFound(_)) => false,
                Err(error) => return Err(error.into()),
            };
            Ok(approval::result_page(was_accepted).map(full))
        }
        // A probe of the URL must not complete the step.
        None if matches!(request.method, Method::HEAD | Method::OPTIONS) => Ok(empty(StatusCode::OK)),
        None => {
            let outputs = request_outputs(request, false).await?;
            let grant = Grant::Callback { run: request.params.get("run"), step: request.params.get("step") };
            verify_again(api, request, grant).await?;
            // The run would accept these outputs and then fail, although the caller can still send others.
            outputs.check_size(usize::MAX).map_err(unreadable)?;
            if outputs.to_json().len() > BODY_BYTES_MAX {
                return Err(too_large(format!(
                    "a callback and its headers can have at most {BODY_BYTES_MAX} bytes"
                )));
            }
            api.runs.callback(run, step, outputs).await?;
            Ok(empty(StatusCode::OK))
        }
    }
}

pub(super) fn request_trigger(trigger: &Trigger) -> Result<&RequestTrigger, RestError> {
    let TriggerKind::Request(accepted) = &trigger.kind else {
        return Err(RestError::invalid(format!(
            "{} is a {} trigger, which has no URL",
            trigger.name, trigger.type_name
        )));
    };
    Ok(accepted)
}

/// The body as a workflow sees it.
pub(super) async fn read_content(request: &mut RestRequest) -> Result<Option<Value>, RestError> {
    let bytes = request.read_body(BODY_BYTES_MAX).await?;
    let bytes = content::unpack(&mut request.headers, bytes, BODY_BYTES_MAX)
        .map_err(unreadable)?
        .ok_or_else(|| too_large(format!("the decoded body is larger than {BODY_BYTES_MAX} bytes")))?;
    let content_type = header(request, "content-type");
    let media_type = content::media_type(content_type.unwrap_or_default());
    if content::is_json(&media_type) && !bytes.is_empty() {
        return Value::from_json(&bytes).map(Some).map_err(unreadable);
    }
    let Some(body) = content::decode(content_type, &bytes) else { return Ok(None) };
    if media_type == content::FORM && body.get("$formdata").is_none() {
        return Err(too_large(format!("a form can have at most {} fields", content::FORM_FIELDS_MAX)));
    }
    if body.as_str().is_none() && body.size() > BODY_BYTES_MAX {
        return Err(too_large(format!("binary content can have at most {BODY_BYTES_MAX} bytes in Base64")));
    }
    Ok(Some(body))
}

fn unreadable(cause: impl std::fmt::Display) -> RestError {
    RestError::invalid(format!("the body can't be read: {cause}"))
}

fn too_large(text: String) -> RestError {
    RestError::too_large(text)
}

async fn trigger_outputs(request: &mut RestRequest, accepted: &RequestTrigger) -> Result<Value, RestError> {
    let segments = request.uri.path().trim_end_matches('/').split('/').skip(INVOKE_PATH_PARTS);
    let segments: Result<Vec<_>, _> = segments.map(percent::decode).collect();
    let parameters = segments.ok().and_then(|segments| accepted.match_path(&segments));
    let parameters = parameters
        .ok_or_else(|| RestError::not_found("the path doesn't match the trigger's relativePath"))?;
    if let Some(method) = accepted.method.as_deref().filter(|method| *method != request.method.as_str()) {
        return Err(RestError::method_not_allowed(format!("this trigger accepts only {method} requests")));
    }
    let mut outputs = request_outputs(request, accepted.include_authorization).await?;
    if !parameters.is_null() {
        outputs.insert("relativePathParameters", parameters);
    }
    Ok(outputs)
}

/// `{headers, queries?, body?}`.
async fn request_outputs(request: &mut RestRequest, with_authorization: bool) -> Result<Value, RestError> {
    let body = read_content(request).await?;
    if !with_authorization {
        request.headers.remove(http::header::AUTHORIZATION);
    }
    let mut outputs = Value::object([("headers", content::headers_value(&request.headers))]);
    let mut queries = Object::new();
    for (name, value) in query_string::pairs(request.raw_query()) {
        if !URL_PARAMETERS.iter().any(|own| own.eq_ignore_ascii_case(&name)) {
            let joined = queries
                .get(&*name)
                .map_or_else(|| value.to_string(), |earlier| format!("{},{value}", earlier.to_text()));
            queries.insert(name.into_owned(), joined.into());
        }
    }
    if !queries.is_empty() {
        outputs.insert("queries", queries);
    }
    if let Some(body) = body {
        outputs.insert("body", body);
    }
    Ok(outputs)
}

fn poll_later(app: &App, workflow: &str, run: RunId) -> http::Response<Body> {
    let mut response = empty(StatusCode::ACCEPTED);
    reply::put(
        &mut response,
        "location",
        &app.urls.sign(workflow, Grant::Response(&run.to_string()), KeyType::Primary, None),
    );
    reply::put(&mut response, "retry-after", "1");
    response
}

fn run_response(response: Response) -> http::Response<Body> {
    let error = match response {
        Response::Ready(ready) => match encode_response(&ready) {
            Ok(response) => return response,
            Err(cause) => {
                RestError::new(StatusCode::BAD_GATEWAY, format!("the run's response is invalid: {cause}"))
            }
        },
        Response::Missing => RestError::new(StatusCode::BAD_GATEWAY, "the run has ended without a response"),
        Response::Pending => {
            RestError::new(StatusCode::GATEWAY_TIMEOUT, "the run has not responded in time, and continues")
        }
    };
    json_response(error.status, &error_body(&error))
}

fn encode_response(ready: &Value) -> Result<http::Response<Body>, String> {
    let status =
        ready["statusCode"].to_integer().and_then(|code| StatusCode::from_u16(code.try_into().ok()?).ok());
    let status = status.filter(|status| !status.is_informational()).ok_or("it has no final status code")?;
    let (body, content_type) = content::encode(&ready["body"])?;
    let mut response = reply::with_body(status, full(body));
    if let Some(content_type) = content_type {
        reply::put(&mut response, "content-type", &content_type);
    }
    if ready["headers"].entries().count() > RESPONSE_HEADERS_MAX {
        return Err(format!("it has more than {RESPONSE_HEADERS_MAX} headers"));
    }
    for (name, value) in ready["headers"].entries() {
        if !IGNORED_HEADERS.iter().any(|ignored| ignored.eq_ignore_ascii_case(name)) {
            reply::put(&mut response, name, &value.to_text());
        }
    }
    sandbox_response(&mut response);
    Ok(response)
}
