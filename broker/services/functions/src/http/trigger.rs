//! Functions with HTTP triggers.
//!
//! The route, the key and the number of outstanding requests are checked before the body is read. Requests then wait
//! for the worker; beyond the limit they get 429. The function's response is relayed unchanged, and is streamed for an
//! app with HTTP streams.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use fleetline_hub::http::mount::{Body, Unencrypted};
use fleetline_hub::http::reply::full;
use fleetline_hub::http::rest::{RestError, RestRequest};
use fleetline_types::utc::format_http_date;
use fleetline_worker::{Cookie, HttpMessage, SameSite, Value};
use fleetline_workers::HttpStream;
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Limited};
use serde_json::{Map, Value as Json, json};
use tokio::sync::oneshot;

use super::forwarding::pass_on;
use super::{has_key, origin, target};
use crate::app::{App, CallError, InvokeOptions, Outstanding};
use crate::bindings::outputs::Produced;
use crate::config::spec::{AuthLevel, FunctionSpec, HttpTrigger, Trigger};
use crate::triggers::direct::{Call, Sender, call_from};

/// A request that may run.
pub(crate) struct Admitted {
    spec: Arc<FunctionSpec>,
    parameters: Vec<(String, String)>,
}

impl Admitted {
    pub(super) fn function(&self) -> &str {
        &self.spec.name
    }

    /// Checks the caller's key again.
    pub(super) fn check_key(&self, app: &App, request: &RestRequest) -> Result<(), RestError> {
        match self.spec.active() {
            Some(Trigger::Http(http)) if may_call(app, http.level, &self.spec.name, request) => Ok(()),
            _ => Err(RestError::unauthorized()),
        }
    }

    /// Admits a workflow's call of a function, which needs neither a route nor a key.
    pub(super) fn by_name(app: &App, function: &str) -> Result<Admitted, RestError> {
        let spec = app.function(function).filter(|spec| matches!(spec.active(), Some(Trigger::Http(_))));
        let missing =
            || RestError::not_found(format!("app {} has no enabled HTTP function {function}", app.name));
        Ok(Admitted { spec: spec.ok_or_else(missing)?.clone(), parameters: Vec::new() })
    }
}

/// Finds the function of a path, and authorizes the caller.
pub(super) fn admit(app: &Arc<App>, request: &RestRequest, path: &[String]) -> Result<Admitted, RestError> {
    let nothing = || RestError::not_found("no function has this route");
    let rest = after_prefix(app, path).ok_or_else(nothing)?;
    let mut found = Vec::new();
    for spec in &app.functions {
        if let Some(Trigger::Http(http)) = spec.active()
            && let Some(parameters) = http.route.matches(rest)
        {
            found.push((http, spec, parameters));
        }
    }
    if found.is_empty() {
        return Err(nothing());
    }
    found.retain(|(http, ..): &(&HttpTrigger, _, _)| allows(http, &request.method));
    found.sort_by(|(one, ..), (other, ..)| one.route.by_precision(&other.route));
    let Some((http, spec, parameters)) = found.into_iter().next() else {
        return Err(RestError::method_not_allowed(format!(
            "no function of this route takes {}",
            request.method
        )));
    };
    if may_call(app, http.level, &spec.name, request) {
        Ok(Admitted { spec: spec.clone(), parameters })
    } else {
        Err(RestError::unauthorized())
    }
}

/// Whether the caller's key is good for a function.
pub(super) fn may_call(app: &App, level: AuthLevel, function: &str, request: &RestRequest) -> bool {
    let keys = app.keys.read();
    let master = std::iter::once(&keys.master);
    match level {
        AuthLevel::Anonymous => true,
        AuthLevel::Admin => has_key(request, master),
        AuthLevel::Function => {
            let own = keys.functions.get(function).into_iter().flat_map(|own| own.values());
            has_key(request, master.chain(keys.host.values()).chain(own))
        }
    }
}

pub(super) async fn run_http(
    app: &Arc<App>,
    request: RestRequest,
    (admitted, outstanding): (Admitted, Arc<Outstanding>),
    route: &[String],
    address: &str,
) -> Result<Response<Body>, RestError> {
    if !app.can_run() {
        return pass_on(app, request, route, address).await;
    }
    let Admitted { spec, parameters } = admitted;
    let mut call_of = http_call(app.core.guid(), message(&request, parameters), &request, address);
    // The worker continues if the caller disconnects, so the request stays counted.
    call_of.terms = InvokeOptions { request: Some(outstanding.clone()), ..InvokeOptions::default() };
    let origin = local_origin(app, &request);
    let outcome = call_from(app, &spec, call_of, Sender { device: None, origin: origin.as_deref() }).await;
    drop(outstanding);
    outcome.map(answer).map_err(refusal)
}

/// Runs a request in a worker with HTTP streams. The response starts when the function starts it, unless it
/// [waits for outputs](waits_for_outputs). If the caller disconnects, the function is notified and continues.
pub(super) async fn pass_http(
    app: &Arc<App>,
    request: RestRequest,
    body: UnsyncBoxBody<Bytes, std::io::Error>,
    (admitted, outstanding): (Admitted, Arc<Outstanding>),
    address: &str,
) -> Result<Response<Body>, RestError> {
    let Admitted { spec, parameters } = admitted;
    let mut call_of = http_call(app.core.guid(), message(&request, parameters), &request, address);
    let origin = local_origin(app, &request);
    let uri = target(request.path(), request.raw_query())?;
    let RestRequest { method, mut headers, .. } = request;
    // Function keys aren't passed to the app.
    headers.remove("x-functions-key");
    let mut request = Request::new(body);
    *request.uri_mut() = uri;
    (*request.method_mut(), *request.headers_mut()) = (method, headers);
    // The worker's proxy passes it on as `X-Forwarded-For`.
    if let Ok(caller) = address.parse::<std::net::IpAddr>() {
        request.extensions_mut().insert(caller);
    }
    let (sender, begun) = oneshot::channel();
    let stream = Some(HttpStream { request, answer: sender });
    call_of.terms = InvokeOptions { request: Some(outstanding), stream, ..InvokeOptions::default() };
    let held_spec = spec.clone();
    let called_app = app.clone();
    let called = tokio::spawn(async move {
        call_from(&called_app, &spec, call_of, Sender { device: None, origin: origin.as_deref() }).await
    });
    match begun.await {
        Ok(response) if waits_for_outputs(app, &held_spec, response.headers()) => {
            let (head, body) = response.into_parts();
            // The function may not end before its response has been read.
            let body = Limited::new(body, app.core.options.http_body_max).collect().await;
            let body = body.map_err(|error| {
                RestError::internal(format!("the function's response can't be buffered: {error}"))
            })?;
            called.await.map_err(|error| RestError::internal(error.to_string()))?.map_err(refusal)?;
            Ok(Response::from_parts(head, full(body.to_bytes())))
        }
        Ok(response) => Ok(response),
        // There is no response: the function has failed, or has returned nothing.
        Err(_) => match called.await {
            Ok(outcome) => outcome.map(answer).map_err(refusal),
            Err(error) => Err(RestError::internal(error.to_string())),
        },
    }
}

/// The origin of a request to the local app on the port without TLS. The developer's browser doesn't trust the node's CA, so
/// the URLs in the response must stay on that port. A deployed app's `Host` may be the internal address behind a proxy.
fn local_origin(app: &App, request: &RestRequest) -> Option<String> {
    (app.local().is_some() && request.extensions().get::<Unencrypted>().is_some()).then(|| origin(request))
}

/// Counts a request that runs or waits. `function` is empty for the app's other routes.
pub(super) fn enter_http(app: &Arc<App>, function: &str) -> Result<Arc<Outstanding>, RestError> {
    let most = app.host.http_outstanding.unwrap_or(app.core.options.http_outstanding);
    let most = app.host.http_concurrency.map_or(most, |limit| most.max(limit));
    let (before, outstanding) = app.count_request(function);
    if before >= most {
        Err(RestError::too_many_requests(format!("the app already has {before} outstanding requests")))
    } else {
        Ok(Arc::new(outstanding))
    }
}

/// Whether a streamed response is held back until the function's other outputs are delivered, because it acknowledges them.
/// Node and Python apps turn streaming on for all their functions, so the content type tells which responses must flow. Those
/// don't wait for the hub's own outputs.
fn waits_for_outputs(app: &App, spec: &FunctionSpec, response: &http::HeaderMap) -> bool {
    const FLOWING: [&str; 4] =
        ["text/event-stream", "application/x-ndjson", "application/jsonl", "multipart/x-mixed-replace"];
    let content_type =
        response.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let must_flow = FLOWING.iter().any(|kind| content_type.starts_with(kind));
    let has_chosen_streaming = must_flow && matches!(app.kind.as_str(), "node" | "python");
    let mut others = spec.outputs().filter(|binding| !binding.is("http"));
    others.any(|binding| !has_chosen_streaming || spec.external.contains_key(&binding.name))
}

/// The segments of a path after the app's route prefix.
fn after_prefix<'a>(app: &App, path: &'a [String]) -> Option<&'a [String]> {
    app.host.route_prefix.split('/').filter(|part| !part.is_empty()).try_fold(path, |rest, wanted| {
        let (first, rest) = rest.split_first()?;
        first.eq_ignore_ascii_case(wanted).then_some(rest)
    })
}

/// Whether one of the app's functions has this path, with any method.
pub(super) fn has_route(app: &App, path: &[String]) -> bool {
    let Some(rest) = after_prefix(app, path) else { return false };
    app.functions
        .iter()
        .any(|spec| matches!(spec.active(), Some(Trigger::Http(http)) if http.route.matches(rest).is_some()))
}

/// Converts a function's outputs into a response.
fn answer(produced: Produced) -> Response<Body> {
    let returned = || crate::bindings::outputs::response(produced.returned.unwrap_or_default());
    reply(produced.response.unwrap_or_else(returned))
}

/// The error response when the function gave no response. As in Azure, it doesn't reveal the app's error message.
fn refusal(error: CallError) -> RestError {
    match error {
        CallError::Failed(_) | CallError::Refused(_) => RestError::internal("the function failed"),
        // Callers retry the status 500, and would repeat the other outputs.
        CallError::OutputRejected(reason) => RestError::new(StatusCode::FAILED_DEPENDENCY, reason),
        CallError::Crashed { is_overdue: false, .. } => RestError::internal("the function's worker ended"),
        CallError::TimedOut(_) | CallError::Crashed { .. } => {
            RestError::new(StatusCode::GATEWAY_TIMEOUT, "the function took too long")
        }
        CallError::NotRun(reason) => RestError::unavailable(reason),
    }
}

fn allows(http: &HttpTrigger, method: &Method) -> bool {
    http.methods.is_empty() || http.methods.iter().any(|allowed| allowed == method.as_str())
}

/// The request as workers get it: names of headers in lower case.
fn message(request: &RestRequest, params: Vec<(String, String)>) -> HttpMessage {
    let header = |(name, value): (&HeaderName, &HeaderValue)| {
        let value = String::from_utf8_lossy(value.as_bytes()).into_owned();
        // Function keys aren't passed to the app.
        (name.as_str() != "x-functions-key").then(|| (name.as_str().to_owned(), value))
    };
    let query_text =
        if request.raw_query().is_empty() { String::new() } else { format!("?{}", request.raw_query()) };
    HttpMessage {
        method: request.method.as_str().to_owned(),
        url: format!("{}{}{query_text}", origin(request), request.path()),
        headers: request.headers.iter().filter_map(header).collect(),
        query: request.query.to_pairs(),
        params,
        body: (!request.buffered_body().is_empty()).then(|| Value::Bytes(request.buffered_body().clone())),
        status: None,
        cookies: Vec::new(),
    }
}

fn http_call(id: String, message: HttpMessage, request: &RestRequest, address: &str) -> Call {
    let texts = |pairs: &[(String, String)]| -> Map<String, Json> {
        pairs.iter().map(|(name, value)| (name.clone(), Json::from(value.as_str()))).collect()
    };
    let mut fields = texts(&message.query);
    fields.extend(texts(&message.params));
    fields.insert("headers".to_owned(), texts(&message.headers).into());
    fields.insert("query".to_owned(), texts(&message.query).into());
    fields.insert("params".to_owned(), texts(&message.params).into());
    fields.insert("clientAddress".to_owned(), address.into());
    let metadata = ["headers", "query", "params"]
        .into_iter()
        .filter_map(|name| fields.get(name).map(|value| (name.to_owned(), Value::json(value))));
    let metadata = metadata.collect();
    let body = match serde_json::from_slice(request.buffered_body()) {
        Ok(Json::Object(body)) => body,
        _ => Map::new(),
    };
    Call { id, value: Value::Http(Box::new(message)), metadata, fields, body, ..Call::default() }
}

/// Converts the function's response to HTTP. Invalid header names and values are left out.
fn reply(message: HttpMessage) -> Response<Body> {
    let (bytes, kind) = body(message.body);
    let status = message.status.unwrap_or(if bytes.is_empty() { 204 } else { 200 });
    // An empty response without a status becomes 200, as in Azure.
    let status = StatusCode::from_u16(status)
        .ok()
        .filter(|status| !status.is_informational())
        .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = Response::new(full(bytes));
    *response.status_mut() = status;
    if let Some(kind) = kind {
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    }
    let mut seen = Vec::new();
    for (name, value) in message.headers {
        let (Ok(name), Ok(value)) =
            (HeaderName::from_bytes(name.as_bytes()), HeaderValue::from_bytes(value.as_bytes()))
        else {
            continue;
        };
        // The listener sets the headers for the connection and the length.
        if matches!(
            name.as_str(),
            "content-length" | "transfer-encoding" | "connection" | "upgrade" | "keep-alive"
        ) {
            continue;
        }
        if seen.contains(&name) {
            response.headers_mut().append(name, value);
        } else {
            seen.push(name.clone());
            response.headers_mut().insert(name, value);
        }
    }
    for cookie in message.cookies {
        if let Ok(value) = HeaderValue::from_str(&cookie_text(&cookie)) {
            response.headers_mut().append(header::SET_COOKIE, value);
        }
    }
    response
}

fn body(value: Option<Value>) -> (Bytes, Option<&'static str>) {
    const TEXT: Option<&str> = Some("text/plain; charset=utf-8");
    const JSON: Option<&str> = Some("application/json; charset=utf-8");
    match value {
        None | Some(Value::Null) => (Bytes::new(), None),
        Some(Value::Text(text)) => (text.into(), TEXT),
        Some(Value::Json(json)) => (json, JSON),
        Some(Value::Bytes(bytes)) => (bytes, Some("application/octet-stream")),
        Some(Value::Int(number)) => (number.to_string().into(), TEXT),
        Some(Value::Double(number)) => (number.to_string().into(), TEXT),
        Some(Value::TextList(list)) => (json!(list).to_string().into(), JSON),
        Some(Value::IntList(list)) => (json!(list).to_string().into(), JSON),
        Some(Value::DoubleList(list)) => (json!(list).to_string().into(), JSON),
        Some(Value::BytesList(list)) => {
            let list: Vec<String> = list.iter().map(|bytes| BASE64.encode(bytes)).collect();
            (json!(list).to_string().into(), JSON)
        }
        Some(Value::Http(inner)) => body(inner.body),
    }
}

/// RFC 6265 §4.1.1.
fn cookie_text(cookie: &Cookie) -> String {
    // Only these are encoded, because an app may have encoded its value already.
    let clean = |text: &str| text.replace(';', "%3B").replace('\r', "%0D").replace('\n', "%0A");
    let mut text = format!("{}={}", clean(&cookie.name), clean(&cookie.value));
    let mut add = |name: &str, value: String| text.push_str(&format!("; {name}{value}"));
    if let Some(domain) = &cookie.domain {
        add("Domain=", clean(domain));
    }
    if let Some(path) = &cookie.path {
        add("Path=", clean(path));
    }
    if let Some(ms) = cookie.expires_ms.and_then(|ms| u64::try_from(ms).ok()) {
        add("Expires=", format_http_date(ms));
    }
    if let Some(age) = cookie.max_age {
        add("Max-Age=", format!("{}", age as i64));
    }
    if cookie.secure == Some(true) {
        add("Secure", String::new());
    }
    if cookie.http_only == Some(true) {
        add("HttpOnly", String::new());
    }
    match cookie.same_site {
        SameSite::Unset => {}
        SameSite::Lax => add("SameSite=", "Lax".to_owned()),
        SameSite::Strict => add("SameSite=", "Strict".to_owned()),
        SameSite::None => add("SameSite=", "None".to_owned()),
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn parts(message: HttpMessage) -> (u16, Vec<(String, String)>, Bytes) {
        let (head, body) = reply(message).into_parts();
        let header = |(name, value): (&HeaderName, &HeaderValue)| {
            (name.to_string(), value.to_str().unwrap().to_owned())
        };
        (
            head.status.as_u16(),
            head.headers.iter().map(header).collect(),
            body.collect().await.unwrap().to_bytes(),
        )
    }

    #[tokio::test]
    async fn answers() {
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let text = HttpMessage { body: Some(Value::Text("hi".into())), ..HttpMessage::default() };
        let expected = (200, vec![pair("content-type", "text/plain; charset=utf-8")], Bytes::from("hi"));
        assert_eq!(parts(text.clone()).await, expected);
        let own = HttpMessage {
            status: Some(418),
            headers: vec![
                pair("Content-Type", "text/html"),
                pair("x-a", "1"),
                pair("X-A", "2"),
                pair("content-length", "999"),
                pair("bad name", "x"),
                pair("x-bad", "a\r\nset-cookie: b"),
            ],
            ..text
        };
        let headers = vec![pair("content-type", "text/html"), pair("x-a", "1"), pair("x-a", "2")];
        assert_eq!(parts(own).await, (418, headers, Bytes::from("hi")));
        assert_eq!(parts(HttpMessage::default()).await.0, 204);
        assert_eq!(parts(HttpMessage { status: Some(100), ..HttpMessage::default() }).await.0, 500);
        let json = HttpMessage { body: Some(Value::Json("{}".into())), ..HttpMessage::default() };
        assert_eq!(parts(json).await.1[0].1, "application/json; charset=utf-8");
    }

    #[test]
    fn cookies() {
        let cookie = Cookie {
            name: "a".into(),
            value: "b; evil\r\n".into(),
            path: Some("/".into()),
            expires_ms: Some(1_795_500_938_000),
            max_age: Some(60.0),
            secure: Some(true),
            http_only: Some(true),
            same_site: SameSite::Strict,
            ..Cookie::default()
        };
        assert_eq!(
            cookie_text(&cookie),
            "a=b%3B evil%0D%0A; Path=/; Expires=Tue, 24 Nov 2026 06:15:38 GMT; Max-Age=60; Secure; HttpOnly; SameSite=Strict"
        );
    }
}
