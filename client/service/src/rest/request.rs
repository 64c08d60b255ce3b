//! One request of the REST API, and its response.

use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_types::percent;
use futures::stream::{BoxStream, TryStreamExt};
use http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HOST, IF_MATCH, USER_AGENT};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

use super::error::{ErrorResponse, RestError};
use super::options::RestOptions;

/// The version of the API that requests are written for.
const API_VERSION: &str = "2021-04-12";
/// Keeps the sum of the time and a timeout from overflowing.
const WAIT_MAX: Duration = Duration::from_secs(365 * 86_400);

pub(super) type RequestBody = UnsyncBoxBody<Bytes, io::Error>;
type OpenBody = dyn Fn() -> io::Result<BoxStream<'static, io::Result<Bytes>>> + Send + Sync;

/// A request for a route that has no typed call.
///
/// ```no_run
/// use fleetline_client::rest::{Method, Request, RestClient, RestError, Value};
///
/// async fn statistics(hub: &RestClient) -> Result<Value, RestError> {
///     hub.call(&Request::new(Method::GET, &["statistics", "devices"])).await?.json()
/// }
/// ```
#[derive(Clone)]
pub struct Request {
    method: Method,
    path: String,
    /// The parameters after the API version, escaped.
    query: String,
    headers: HeaderMap,
    body: Bytes,
    /// Opens the stream that is sent instead of `body`.
    open_body: Option<Arc<OpenBody>>,
    /// How long the hub itself may wait before it responds.
    hub_wait: Duration,
    is_change: bool,
    has_empty_id: bool,
}

fleetline_types::debug_without_secrets!(Request { method, path });

impl Request {
    /// A request for the path with these segments, which are escaped.
    pub fn new(method: Method, segments: &[&str]) -> Request {
        let mut path = String::new();
        for segment in segments {
            path.push('/');
            percent::encode_into(&mut path, segment);
        }
        Request {
            is_change: method != Method::GET,
            method,
            path,
            query: String::new(),
            headers: HeaderMap::new(),
            body: Bytes::new(),
            open_body: None,
            hub_wait: Duration::ZERO,
            has_empty_id: false,
        }
    }

    /// A request whose segments include IDs. An empty ID would address another route, so that request is never sent.
    pub(super) fn with_ids(method: Method, segments: &[&str]) -> Request {
        Request { has_empty_id: segments.contains(&""), ..Request::new(method, segments) }
    }

    pub(super) fn check(&self) -> Result<(), RestError> {
        if self.has_empty_id {
            Err(RestError::Invalid(format!("{}: an ID is empty", self.path)))
        } else {
            Ok(())
        }
    }

    /// Adds a query parameter.
    pub fn query(mut self, name: &str, value: &str) -> Request {
        self.query.push_str(&format!("&{name}="));
        percent::encode_into(&mut self.query, value);
        self
    }

    /// Sets a query parameter, and removes its earlier values.
    pub(super) fn replace_query(mut self, name: &str, value: &str) -> Request {
        let prefix = format!("{name}=");
        let others: Vec<&str> = self.query.split('&').filter(|pair| !pair.starts_with(&prefix)).collect();
        self.query = others.join("&");
        self.query(name, value)
    }

    /// Declares that the request changes nothing although it is no `GET`, so that it can be retried.
    pub fn reads(mut self) -> Request {
        self.is_change = false;
        self
    }

    /// Sets a JSON body.
    pub fn json(mut self, body: &Value) -> Request {
        self.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json; charset=utf-8"));
        self.bytes(body.to_string().into())
    }

    /// Sets the body.
    pub fn bytes(mut self, body: Bytes) -> Request {
        self.body = body;
        self
    }

    /// Sets a body of `size` bytes that needn't fit into memory. Each attempt calls `open`.
    pub fn stream(
        mut self,
        size: u64,
        open: impl Fn() -> io::Result<BoxStream<'static, io::Result<Bytes>>> + Send + Sync + 'static,
    ) -> Request {
        self.open_body = Some(Arc::new(open));
        self.headers.insert(CONTENT_LENGTH, size.into());
        self
    }

    /// Makes the request fail unless the item still has this ETag. `*` matches any.
    ///
    /// # Errors
    /// As [`Request::header`].
    pub fn if_match(self, etag: &str) -> Result<Request, RestError> {
        let bare = etag.trim().trim_matches('"');
        let quoted = if bare == "*" { bare.to_owned() } else { format!("\"{bare}\"") };
        self.header(IF_MATCH, &quoted)
    }

    /// Sets a header.
    ///
    /// # Errors
    /// [`RestError::Invalid`] if the value has a control character.
    pub fn header(mut self, name: HeaderName, value: &str) -> Result<Request, RestError> {
        let value = HeaderValue::from_bytes(value.as_bytes()).map_err(|_| {
            RestError::Invalid(format!(
                "{name}: {value:?} has a control character, which no header can carry"
            ))
        })?;
        self.headers.insert(name, value);
        Ok(self)
    }

    /// Extends [`RestOptions::request_timeout`] by the time that the hub itself may wait.
    pub fn hub_waits(mut self, time: Duration) -> Request {
        self.hub_wait = time;
        self
    }

    /// The error for a response to this request whose status is not 2xx.
    pub fn error(&self, status: StatusCode, headers: &HeaderMap, body: &[u8]) -> RestError {
        RestError::Response(ErrorResponse::read(self.is_change, status, headers, body))
    }

    pub(super) fn to_http(
        &self,
        options: &RestOptions,
        token: String,
    ) -> Result<http::Request<RequestBody>, RestError> {
        let body = match &self.open_body {
            Some(open) => {
                let chunks = open().map_err(|error| RestError::Unreadable(error.to_string()))?;
                StreamBody::new(chunks.map_ok(Frame::data)).boxed_unsync()
            }
            None => Full::new(self.body.clone()).map_err(|never| match never {}).boxed_unsync(),
        };
        let mut request = http::Request::builder()
            .method(self.method.clone())
            .uri(format!("{}?api-version={API_VERSION}{}", self.path, self.query))
            // From version 1.6 on, `http` accepts UTF-8 only as bytes.
            .header(HOST, options.host_name.as_bytes())
            .header(USER_AGENT, options.user_agent.as_bytes())
            .header(AUTHORIZATION, token.as_bytes())
            .body(body)
            .map_err(|error| RestError::Invalid(format!("{}: {error}", self.path)))?;
        request.headers_mut().extend(self.headers.clone());
        Ok(request)
    }

    /// When the response is due, if the request is sent now.
    pub(super) fn deadline(&self, options: &RestOptions) -> Instant {
        Instant::now() + self.timeout(options)
    }

    fn timeout(&self, options: &RestOptions) -> Duration {
        options.request_timeout.saturating_add(self.hub_wait).min(WAIT_MAX)
    }

    pub(super) fn late(&self, options: &RestOptions) -> RestError {
        self.lost(format!("waited {} s", self.timeout(options).as_secs_f32()))
    }

    /// The error for a response that did not arrive.
    pub(super) fn lost(&self, reason: impl Display) -> RestError {
        let text = format!("the hub did not answer: {reason}");
        if self.is_change { RestError::Unknown(text) } else { RestError::NoResponse(text) }
    }
}

/// A response with its whole body.
#[non_exhaustive]
pub struct Response {
    /// The HTTP status.
    pub status: StatusCode,
    /// The headers.
    pub headers: HeaderMap,
    /// The body.
    pub body: Bytes,
}

fleetline_types::debug_without_secrets!(Response { status });

impl Response {
    /// Parses the body.
    ///
    /// # Errors
    /// [`RestError::Unreadable`] if it is not the JSON form of `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, RestError> {
        serde_json::from_slice(&self.body)
            .map_err(|error| RestError::Unreadable(format!("the hub's answer can't be read: {error}")))
    }

    /// A header as text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }
}
