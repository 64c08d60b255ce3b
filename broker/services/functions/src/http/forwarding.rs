//! Forwards an HTTP request to another node if this node can't run its function.
//!
//! The receiving node authorizes the caller, and relays the response. The whole request is forwarded, because a worker may
//! take it as a stream.
//!
//! The limits on outstanding requests and on body sizes also apply here.
//!
//! Not here: the node that runs the function (`internal_calls`).

use bytes::Bytes;
use fleetline_hub::http::mount::Body;
use fleetline_hub::http::reply::full;
use fleetline_hub::http::rest::{RestError, RestRequest};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};

use crate::app::{App, no_node_runs};
use crate::context::Core;
use crate::forwarding::{FORWARDING_MARGIN, to_another_node};
use crate::principal_headers;
use crate::rpc::{FORWARD_HTTP, ForwardedRequest, ForwardedResponse, Header};

pub(super) fn to_wire(headers: &HeaderMap) -> Vec<Header> {
    let header = |(name, value): (&HeaderName, &HeaderValue)| Header {
        name: name.as_str().to_owned(),
        value: Bytes::copy_from_slice(value.as_bytes()),
    };
    headers.iter().map(header).collect()
}

pub(super) fn from_wire(headers: Vec<Header>) -> HeaderMap {
    let header = |header: Header| {
        let name = HeaderName::from_bytes(header.name.as_bytes()).ok()?;
        Some((name, HeaderValue::from_maybe_shared(header.value).ok()?))
    };
    headers.into_iter().filter_map(header).collect()
}

/// Has another node run the function of a request.
pub(super) async fn pass_on(
    app: &App,
    request: RestRequest,
    route: &[String],
    address: &str,
) -> Result<Response<Body>, RestError> {
    let passed = ForwardedRequest {
        app: app.name.clone(),
        route: route.to_vec(),
        method: request.method.as_str().to_owned(),
        path: request.path().to_owned(),
        raw_query: request.raw_query().to_owned(),
        headers: to_wire(&request.headers),
        body: request.buffered_body().clone(),
        address: address.to_owned(),
        function: String::new(),
        has_user: principal_headers::has_user(&request.headers),
    };
    forward(&app.core, Some(app), passed).await
}

/// `app` is `None` if this node doesn't host the app.
pub(super) async fn forward(
    core: &Core,
    app: Option<&App>,
    passed: ForwardedRequest,
) -> Result<Response<Body>, RestError> {
    let limit =
        app.map_or(core.options.function_timeout_max, |app| app.host.function_timeout) + FORWARDING_MARGIN;
    let response = |answer: ForwardedResponse| {
        let mut response = Response::new(full(answer.body));
        *response.status_mut() = StatusCode::from_u16(u16::try_from(answer.status).ok()?).ok()?;
        *response.headers_mut() = from_wire(answer.headers);
        Some(response)
    };
    let answered = to_another_node(core, FORWARD_HTTP, &passed, limit, response).await;
    let answered =
        answered.map_err(|error| RestError::internal(format!("the node that runs the function: {error}")))?;
    answered.ok_or_else(|| RestError::unavailable(no_node_runs(app)))
}
