//! Forwards an HTTP request to another node if this node can't run its function.
//!
//! A load balancer sends requests to every node, but not every node has workers of every kind. The receiving node
//! authorizes the caller, tries the other nodes in turn, and relays the response. A node that can't run the function
//! says so without running anything, so the next node may be tried. A request whose response is lost is never
//! repeated, because the function may have run.
//!
//! The limits on outstanding requests and on body sizes also apply here.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::http::mount::Body;
use fleetline_hub::stream::HubError;
use fleetline_types::NodeId;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};

use super::WebRequest;
use super::admin::AdminRoute;
use super::reply::{Refusal, full};
use super::tokens::withhold;
use super::trigger::Admitted;
use crate::app::{App, no_node_runs};
use crate::config::route::query;
use crate::rpc::{FORWARD_HTTP, ForwardedRequest, ForwardedResponse, Header};
use crate::service::Functions;

/// The time that a forwarded request may take in addition to the function's timeout.
const FORWARDING_MARGIN: Duration = Duration::from_secs(10);

fn to_wire(headers: &HeaderMap) -> Vec<Header> {
    let header = |(name, value): (&HeaderName, &HeaderValue)| Header {
        name: name.as_str().to_owned(),
        value: Bytes::copy_from_slice(value.as_bytes()),
    };
    headers.iter().map(header).collect()
}

fn from_wire(headers: Vec<Header>) -> HeaderMap {
    let header = |header: Header| {
        let name = HeaderName::from_bytes(header.name.as_bytes()).ok()?;
        Some((name, HeaderValue::from_maybe_shared(header.value).ok()?))
    };
    let mut map = HeaderMap::new();
    for (name, value) in headers.into_iter().filter_map(header) {
        map.append(name, value);
    }
    map
}

impl Functions {
    /// Has another node run the function of a request.
    pub(super) async fn pass_on(
        &self,
        app: &App,
        request: WebRequest,
        route: &[String],
        address: &str,
    ) -> Result<Response<Body>, Refusal> {
        let passed = ForwardedRequest {
            app: app.name.clone(),
            route: route.to_vec(),
            method: request.method.as_str().to_owned(),
            path: request.path,
            raw_query: request.raw_query,
            headers: to_wire(&request.headers),
            body: request.body,
            address: address.to_owned(),
            function: String::new(),
        };
        self.forward(Some(app), passed).await
    }

    /// Runs a function for a workflow, on this node if it can.
    pub(crate) async fn call_by_name(
        &self,
        app: &str,
        function: &str,
        request: Request<Bytes>,
    ) -> Response<Bytes> {
        let (mut head, body) = request.into_parts();
        if let Ok(host) = HeaderValue::try_from(self.core.host_name()) {
            head.headers.insert(http::header::HOST, host);
        }
        let passed = ForwardedRequest {
            app: app.to_owned(),
            method: head.method.as_str().to_owned(),
            path: head.uri.path().to_owned(),
            raw_query: head.uri.query().unwrap_or_default().to_owned(),
            headers: to_wire(&head.headers),
            body,
            function: function.to_owned(),
            ..ForwardedRequest::default()
        };
        let answer = match self.app(app) {
            Some(app) if app.can_run() => self.run_forwarded(&app, passed).await,
            Some(app) => self.forward(Some(&app), passed).await,
            None if self.manifest(app).is_ok() => self.forward(None, passed).await,
            None => Err(Refusal::not_found(format!("there is no function app {app}"))),
        };
        let (head, body) = answer.unwrap_or_else(Refusal::into_response).into_parts();
        match Limited::new(body, self.core.options.http_body_max).collect().await {
            Ok(body) => Response::from_parts(head, body.to_bytes()),
            Err(error) => {
                let mut response =
                    Response::new(format!("the function's response can't be read: {error}").into());
                *response.status_mut() = StatusCode::BAD_GATEWAY;
                response
            }
        }
    }

    /// `app` is `None` if this node doesn't host the app.
    async fn forward(&self, app: Option<&App>, passed: ForwardedRequest) -> Result<Response<Body>, Refusal> {
        let limit = app.map_or(self.core.options.function_timeout_max, |app| app.host.function_timeout)
            + FORWARDING_MARGIN;
        let cluster = &self.core.cluster;
        let others = cluster.alive().into_iter().filter(|node| *node != cluster.node());
        let mut others: Vec<NodeId> = others.collect();
        let helped = app.map(|app| NodeId(app.helper.load(Ordering::Relaxed)));
        others.sort_by_key(|node| Some(*node) != helped);
        for node in others {
            let answer = match FORWARD_HTTP.call(cluster.as_ref(), node, &passed, limit).await {
                Ok(answer) => answer,
                // The node doesn't support forwarding, or wasn't reached.
                Err(HubError::Unavailable(_)) => continue,
                Err(error) => {
                    return Err(Refusal::failed(format!("the node that runs the function: {error}")));
                }
            };
            let Some(status) =
                u16::try_from(answer.status).ok().and_then(|code| StatusCode::from_u16(code).ok())
            else {
                continue;
            };
            if let Some(app) = app {
                app.helper.store(node.0, Ordering::Relaxed);
            }
            let mut response = Response::new(full(answer.body));
            *response.status_mut() = status;
            *response.headers_mut() = from_wire(answer.headers);
            return Ok(response);
        }
        Err(Refusal::unavailable(no_node_runs(app)))
    }

    /// Runs a function for another node, if this one can.
    pub(crate) async fn on_forwarded(&self, passed: ForwardedRequest) -> Result<ForwardedResponse, String> {
        let Some(app) = self.app(&passed.app).filter(|app| app.can_run()) else {
            return Ok(ForwardedResponse::default());
        };
        let answer = self.run_forwarded(&app, passed).await;
        let (head, body) = answer.unwrap_or_else(Refusal::into_response).into_parts();
        let body = body.collect().await.map_err(|error| error.to_string())?.to_bytes();
        Ok(ForwardedResponse { status: head.status.as_u16().into(), headers: to_wire(&head.headers), body })
    }

    async fn run_forwarded(
        &self,
        app: &Arc<App>,
        passed: ForwardedRequest,
    ) -> Result<Response<Body>, Refusal> {
        let mut request = WebRequest {
            method: Method::from_bytes(passed.method.as_bytes())
                .map_err(|error| Refusal::bad(error.to_string()))?,
            path: passed.path,
            query: query(&passed.raw_query),
            raw_query: passed.raw_query,
            headers: from_wire(passed.headers),
            body: passed.body,
        };
        // A node of an earlier release doesn't remove these headers.
        withhold(&mut request.headers, &self.core.devices.settings());
        let (path, address) = (&passed.route, &passed.address);
        if let Some(route) = AdminRoute::of(app, path) {
            return self.admin(app, route, request, path, address).await;
        }
        let admitted = match passed.function.as_str() {
            "" => self.admit(app, &request, path)?,
            function => Admitted::by_name(app, function)?,
        };
        let entered = (admitted, self.enter_http(app)?);
        if app.streams_http {
            let body = Full::new(std::mem::take(&mut request.body));
            let body = body.map_err(|never| match never {}).boxed_unsync();
            return self.pass_http(app, request, body, entered, address).await;
        }
        self.run_http(app, request, entered, path, address).await
    }
}
