//! The HTTP front end: the Azure IoT Hub APIs for devices and services, file uploads and WebSockets, over HTTP/1.1.
//!
//! The node accepts a connection, completes the TLS handshake and calls [`serve`]. A request is routed, its caller is
//! authorized before its body is read, and its handler then calls the partitions' leaders.
//!
//! ```text
//! serve ─┬► router ─┬► device/    telemetry, messages, uploads    (the device's token or certificate)
//!        │          ├► service/   registry, twins, methods, …     (a policy's token or an OIDC token)
//!        │          ├► events/    Event Hubs and Event Grid       (a policy's token or key, or an OIDC token)
//!        │          ├► storage/   uploaded files                  (a signed URL or a token)
//!        │          └► websocket  MQTT or AMQP as a byte stream
//!        └► mounts                the node's services: MQTT topics, SignalR, functions, the console
//! ```
//!
//! Invariants:
//! 1. A 2xx response means that a quorum has stored the change. If the outcome is unknown, the error says so.
//! 2. Every size is limited before memory is allocated ([`HttpLimits`]).
//! 3. An error has the code, the header and the body of Azure IoT Hub. A failed login gets no reason.
//!
//! Not here: TLS, listening, verification of certificate chains, and HTTP/2.
#![deny(missing_docs)]

mod access_change;
mod access_gains;
mod audit_log;
mod authentication;
mod body;
mod call;
mod consumer_groups_api;
mod device;
mod errors;
mod event_publishing;
mod hub_file;
mod message;
mod node_queries;
mod openapi;
mod proxy_client_address;
mod refusal_log;
mod reply;
mod request_header_case;
mod response_header_case;
mod router;
mod service;
mod setting_change;
mod streams_api;
mod timeouts;
mod unknown_input;
mod uploaded_files;
mod websocket;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use fleetline_access::LoginError;
use fleetline_access::http_request::{self, Origin, RequestId};
use fleetline_access::networks::Networks;
use fleetline_access::route::{self, Query};
use fleetline_hub::devices::DeviceGateway;
use fleetline_hub::http::lingering_close;
use fleetline_hub::http::mount::Unencrypted;
use fleetline_hub::http::rest::{InputCheck, RestError};
use fleetline_hub::traces;
use fleetline_runtime::discards::DiscardCheck;
use futures::future::BoxFuture;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tracing::{Instrument, Span};

use call::Call;

pub use audit_log::search_audit_log;
pub use consumer_groups_api::ConsumerGroupsApi;
pub use fleetline_hub::http::mount::{Body, Chained, HttpMount, PeerInfo};
pub use hub_file::{HubFileApi, HubFileOptions};
pub use node_queries::NodeQueries;
pub use router::routes;
pub use streams_api::StreamsApi;
pub use uploaded_files::{BytesLeft, DOCUMENTS, ObjectFront, ObjectLimits, UploadService};
pub use websocket::WebSocketStream;

/// Takes over a WebSocket.
pub type WebSocketHandler = Arc<dyn Fn(WebSocketStream) -> BoxFuture<'static, ()> + Send + Sync>;

/// Limits of the HTTP front end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpLimits {
    /// Headers of a request. Default 100, as many as a message may have properties.
    pub headers_max: usize,
    /// Bytes of a request's head. Default 32 KiB; at least 8 KiB.
    pub head_bytes_max: usize,
    /// How long the first request's head may take. Default 10 s.
    pub head_timeout: Duration,
    /// How long each later head may take, including the idle time before it. Default 150 s: clients keep connections for up to
    /// two minutes, and don't retry a POST on a connection that the server has just closed.
    pub idle_timeout: Duration,
    /// How long a body may take, file uploads excepted. Default 60 s.
    pub body_timeout: Duration,
    /// Bytes of a device's batch as it is sent. After decoding, it has the limit of a single message. Default 512 KiB, which
    /// holds 256 KiB in Base64 with property names.
    pub batch_body_max: usize,
    /// Bytes of a service's body. Default 1 MiB: a bulk request of 100 identities with twins.
    pub service_body_max: usize,
    /// How long a device's message may wait for its quorum before the outcome is called unknown.
    /// Default 60 s.
    pub commit_wait: Duration,
    /// Proxies whose `X-Forwarded-For` header is trusted. Default none.
    pub proxies: Networks,
    /// Whether to send `Strict-Transport-Security` for a month (RFC 6797). Default off, because it applies to all ports of the
    /// host.
    pub strict_transport: bool,
}

impl Default for HttpLimits {
    fn default() -> HttpLimits {
        HttpLimits {
            headers_max: 100,
            head_bytes_max: 32 << 10,
            head_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(150),
            body_timeout: Duration::from_secs(60),
            batch_body_max: 512 << 10,
            service_body_max: 1 << 20,
            commit_wait: Duration::from_secs(60),
            proxies: Networks::default(),
            strict_transport: false,
        }
    }
}

/// The dependencies of the front end.
pub struct HttpContext {
    /// The state that all front ends of a node share.
    pub gateway: Arc<DeviceGateway>,
    /// Where uploaded files go; without it, uploads are refused.
    pub objects: Option<Arc<ObjectFront>>,
    /// Takes over WebSockets of MQTT clients.
    pub websocket: WebSocketHandler,
    /// Takes over WebSockets of AMQP clients; without it they are refused.
    pub amqp_websocket: Option<WebSocketHandler>,
    /// The services that answer at other paths. A request goes to the first that owns its host, or else to the first that
    /// claims its path.
    pub mounts: Vec<Arc<dyn HttpMount>>,
    /// Measures the data that a change of a setting would discard.
    pub discards: DiscardCheck,
    /// Limits.
    pub limits: HttpLimits,
}

/// Serves one connection until it ends. A WebSocket goes on in a task of its own.
pub async fn serve<I>(context: Arc<HttpContext>, io: I, peer: PeerInfo)
where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    serve_connection(context, io, peer, None).await;
}

/// Like [`serve`], for a connection without TLS. Services then write their links with `http://`.
pub async fn serve_unencrypted<I>(context: Arc<HttpContext>, io: I, peer: PeerInfo)
where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    serve_connection(context, io, peer, Some(Unencrypted)).await;
}

async fn serve_connection<I>(
    context: Arc<HttpContext>,
    io: I,
    peer: PeerInfo,
    unencrypted: Option<Unencrypted>,
) where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let limits = context.limits.clone();
    let address = peer.address;
    let (io, asked) = timeouts::wrap(io, peer.clone(), limits.head_timeout);
    let (io, unread) = lingering_close::wrap(io);
    let (io, cased) = response_header_case::wrap(io);
    let turn = context.gateway.connections.closing().turn();
    let answer = move |mut request: Request<Incoming>| {
        asked.set();
        let spellings = cased.request_spellings();
        if !spellings.0.is_empty() {
            request.extensions_mut().insert(spellings);
        }
        if let Some(unencrypted) = unencrypted {
            request.extensions_mut().insert(unencrypted);
        }
        let context = context.clone();
        let asked = asked.clone();
        let cased = cased.clone();
        let unread = unread.clone();
        let peer = identify(&context, &peer, &request);
        async move {
            let span = span_of(&request);
            let has_body = !hyper::body::Body::is_end_stream(request.body());
            let responding = std::pin::pin!(respond(context, peer, request).instrument(span.clone()));
            let (response, was_read) = fleetline_hub::http::body::was_read_by(responding).await;
            let is_unread = has_body && !was_read;
            unread.set(is_unread);
            if is_unread {
                // hyper closes a connection whose request body was dropped before it arrived. It must notice that before
                // it writes the response, so that it adds `Connection: close`. Otherwise the client's next request is lost.
                tokio::task::yield_now().await;
            }
            span.record("http.response.status_code", response.status().as_u16());
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                asked.give_away();
            }
            cased.expect_head(&response);
            Ok::<_, Infallible>(response)
        }
    };
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.idle_timeout)
        .max_headers(limits.headers_max)
        .max_buf_size(limits.head_bytes_max.max(8 << 10))
        .serve_connection(TokioIo::new(io), service_fn(answer))
        .with_upgrades();
    let mut connection = std::pin::pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = turn => {
            // A request in progress still gets its response.
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    match ended {
        Err(error) if error.is_parse() => refusal_log::log(address, "", &error),
        Err(error) => tracing::debug!(%error, "http connection ended"),
        Ok(()) => {}
    }
}

/// The span of a request, a child of the caller's when it names one. Its path is left out: it may hold names and secrets.
fn span_of(request: &Request<Incoming>) -> Span {
    let method = request.method().as_str();
    let span = tracing::info_span!(
        target: traces::TARGET,
        "http",
        otel.name = method,
        otel.kind = "server",
        http.request.method = method,
        http.route = tracing::field::Empty,
        http.response.status_code = tracing::field::Empty,
    );
    let parent = request.headers().get("traceparent").and_then(|parent| parent.to_str().ok());
    traces::follow(&span, parent);
    span
}

/// The client of a request. Refuses a request whose host can't be read, because the host decides about access.
fn identify(
    context: &HttpContext,
    peer: &PeerInfo,
    request: &Request<Incoming>,
) -> Result<PeerInfo, RestError> {
    let headers = request.headers();
    let client = if headers.get_all(header::HOST).iter().all(|host| host.to_str().is_ok()) {
        Ok(proxy_client_address::caller(&context.limits.proxies, peer, headers))
    } else {
        Err(RestError::invalid("the Host header is not ASCII"))
    };
    client.inspect_err(|error| refusal_log::log_if_malformed(peer.address, request.uri().path(), error))
}

async fn respond(
    context: Arc<HttpContext>,
    peer: Result<PeerInfo, RestError>,
    request: Request<Incoming>,
) -> Response<Body> {
    let tracking = call::tracking_id(&context.gateway);
    let gateway = context.gateway.clone();
    let pool = gateway.hub.memory_pool();
    let strict_transport = context.limits.strict_transport;
    let is_head = request.method() == Method::HEAD;
    let method = request.method();
    let path = request.uri().path();
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    let owner = context.mounts.iter().find(|mount| mount.owns(host, path));
    let mount = owner.or_else(|| context.mounts.iter().find(|mount| mount.claims(method, path)));
    let mount = mount.filter(|_| !websocket::opens_default_path(path, request.headers()));
    let refuse = |error| errors::for_sdk(error).iot_hub_response(&tracking);
    let accepted = match peer {
        Ok(peer) => body::reserve(&pool, request).await.map(|(request, memory)| (peer, request, memory)),
        Err(error) => Err(error),
    };
    let (kind, mut response) = match (mount.cloned(), accepted) {
        (_, Err(error)) => ("none", refuse(error)),
        (Some(mount), Ok((peer, request, memory))) => {
            let kind = mount.kind();
            let answer = std::pin::pin!(mounted(&context, mount, peer, request, &tracking));
            (kind, memory.run(answer).await.unwrap_or_else(refuse))
        }
        (None, Ok((peer, request, memory))) => {
            let answer = std::pin::pin!(router::answer(Call::new(context, peer, request, &tracking)));
            memory.run(answer).await
        }
    };
    let status = response.status().as_u16();
    Span::current().record("http.route", kind);
    metrics::counter!("fleetline_http_requests_total", "kind" => kind, "status" => status.to_string())
        .increment(1);
    if is_head {
        // A response to HEAD has no body, even if it is an error.
        *response.body_mut() = reply::no_body();
    }
    reply::put(&mut response, "x-ms-request-id", &tracking);
    protect(&mut response, kind, strict_transport);
    if gateway.connections.closing().is_shut() && response.status() != StatusCode::SWITCHING_PROTOCOLS {
        reply::put(&mut response, header::CONNECTION.as_str(), "close");
    }
    response
}

/// Adds the headers that keep a browser from misinterpreting a response. Headers that a service has set are kept.
fn protect(response: &mut Response<Body>, kind: &str, strict_transport: bool) {
    let mut put = |name, value| {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    };
    put(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    if strict_transport {
        put(header::STRICT_TRANSPORT_SECURITY, "max-age=2592000");
    }
    if kind == "object" {
        // A browser must not run a device's file as a page of the hub.
        put(header::CONTENT_DISPOSITION, "attachment");
        put(header::CONTENT_SECURITY_POLICY, "sandbox; default-src 'none'");
    }
}

/// Passes a request to a service if the IP rules allow its address. The service authorizes and audits it.
async fn mounted(
    context: &HttpContext,
    mount: Arc<dyn HttpMount>,
    peer: PeerInfo,
    mut request: Request<Incoming>,
    request_id: &str,
) -> reply::Answer {
    let hub = &context.gateway.hub;
    if !mount.serves_devices() {
        hub.leased_settings()
            .await
            .map_err(|error| authentication::unconfirmed(&peer, request.uri().path(), error))?;
    }
    if let Err(error) = authentication::check_address(&hub.settings(), &peer) {
        let routes = mount.routes().into_iter().map(|route| (route, ()));
        if let Ok(found) = route::find(routes, request.method().as_str(), request.uri().path()) {
            let query = Query::parse(request.uri().query().unwrap_or_default());
            let origin = Origin {
                headers: request.headers(),
                address: peer.address.ip(),
                certificate: peer.certificate.as_deref(),
                request_id,
            };
            http_request::audit_trail(hub.audit(), hub.now_ms(), &found, &query, origin)
                .refuse(&LoginError::Forbidden);
        }
        return Err(error);
    }
    request.extensions_mut().insert(RequestId(request_id.to_owned()));
    request.extensions_mut().insert(InputCheck(unknown_input::check));
    Ok(mount.answer(request, peer).await)
}

#[cfg(test)]
extern crate self as fleetline_http_front;
#[cfg(test)]
#[path = "../tests/http/main.rs"]
mod integration;
