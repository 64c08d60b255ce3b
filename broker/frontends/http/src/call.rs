//! A request inside the front end: its head, its body and its caller.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_access::Principal;
use fleetline_access::decision::AuditTrail;
use fleetline_access::route::{Params, Query, Route};
use fleetline_devices::{DeviceKey, Verified};
use fleetline_hub::devices::DeviceGateway;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::settings::HubSettings;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::model::json_text;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Method, Request, header};
use hyper::body::Incoming;

use crate::errors::HttpError;
use crate::reply::Answer;
use crate::request_header_case::Spellings;
use crate::{HttpContext, PeerInfo, body};

/// The header with the real method, for clients that can't send it. Java's HTTP client has no PATCH.
const METHOD_OVERRIDE: &str = "x-http-method-override";

/// The lock duration in seconds. Most SDKs send it as a header, and .NET sends it in the query.
const LOCK_TIMEOUT: &str = "iothub-messagelocktimeout";

/// The longest lock duration in seconds. Azure IoT Hub documents no limit.
const LOCK_SECS_MAX: u64 = 300;

/// The accepted values of `content-encoding`. The Azure CLI puts a character set there.
const PLAIN_ENCODINGS: [&str; 8] =
    ["identity", "utf-8", "utf8", "utf-16", "utf-32", "us-ascii", "ascii", "iso-8859-1"];

/// The handler of a route.
pub(super) type Handler = for<'a> fn(&'a mut Call) -> BoxFuture<'a, Answer>;

/// A route and its handler.
pub(super) struct Endpoint(pub(super) Route, pub(super) Handler);

/// A request.
pub(super) struct Call {
    pub(super) context: Arc<HttpContext>,
    pub(super) peer: PeerInfo,
    /// The settings as of the request's start.
    pub(super) settings: Arc<HubSettings>,
    pub(super) method: Method,
    /// `http` or `https`, as the caller has used it.
    pub(super) scheme: &'static str,
    pub(super) path: String,
    pub(super) query: Query,
    pub(super) headers: HeaderMap,
    /// For WebSockets, which take the connection over.
    pub(super) upgrade: Option<hyper::upgrade::OnUpgrade>,
    /// The parameters of the route's path.
    pub(super) params: Params,
    /// The authorized caller.
    pub(super) principal: Principal,
    /// The leader's verification, if the caller is a device.
    pub(super) verified: Verified,
    pub(super) audit: AuditTrail,
    spellings: Spellings,
    body: Option<Incoming>,
}

impl Call {
    pub(super) fn new(context: Arc<HttpContext>, peer: PeerInfo, request: Request<Incoming>) -> Call {
        let (mut parts, body) = request.into_parts();
        Call {
            settings: context.gateway.hub.settings(),
            context,
            peer,
            method: meant_method(&parts.method, &parts.headers),
            scheme: fleetline_runtime::scheme::of(&parts.extensions, &parts.headers),
            path: parts.uri.path().to_owned(),
            query: Query::parse(parts.uri.query().unwrap_or_default()),
            upgrade: parts.extensions.remove(),
            spellings: parts.extensions.remove().unwrap_or_default(),
            headers: parts.headers,
            params: Params::default(),
            principal: Principal::Anonymous,
            verified: Verified::default(),
            audit: AuditTrail::default(),
            body: Some(body),
        }
    }

    /// The device or module that the path names.
    pub(super) fn identity(&self) -> DeviceKey {
        match self.params.find("module") {
            Some(module) => DeviceKey::module(self.params.get("device"), module),
            None => DeviceKey::device(self.params.get("device")),
        }
    }

    pub(super) fn gateway(&self) -> &Arc<DeviceGateway> {
        &self.context.gateway
    }

    pub(super) fn hub(&self) -> &Arc<dyn DeviceHub> {
        &self.context.gateway.hub
    }

    pub(super) fn now_secs(&self) -> u64 {
        self.hub().credential_time_ms() / 1000
    }

    /// A header's text; `None` when there is none, or it is not text.
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    /// All headers. Names of properties have the case in which they were sent.
    pub(super) fn spelled_headers(&self) -> Vec<(&str, &HeaderValue)> {
        self.spellings.apply(&self.headers)
    }

    /// The lock duration that the caller requests, in milliseconds.
    pub(super) fn lock_ms(&self, default_ms: u64) -> Result<u64, HttpError> {
        let given = self.header(LOCK_TIMEOUT).or_else(|| self.query.get(LOCK_TIMEOUT)).map(str::trim);
        let Some(text) = given.filter(|text| !text.is_empty()) else { return Ok(default_ms) };
        match text.parse::<u64>() {
            Ok(secs @ 1..) => Ok(secs.min(LOCK_SECS_MAX) * 1000),
            _ => Err(HttpError::invalid(format!("{LOCK_TIMEOUT} is not a number of seconds"))),
        }
    }

    /// The media type of the body, without parameters, in lower case.
    pub(super) fn media_type(&self) -> String {
        let value = self.header(header::CONTENT_TYPE.as_str()).unwrap_or_default();
        value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
    }

    /// Takes the body as a stream. This works only once.
    pub(super) fn take_body(&mut self) -> Result<Incoming, HttpError> {
        let coding = self.header(header::CONTENT_ENCODING.as_str()).unwrap_or_default().trim();
        if !coding.is_empty() && !PLAIN_ENCODINGS.iter().any(|plain| plain.eq_ignore_ascii_case(coding)) {
            let text = format!("content-encoding {coding} is not supported: send the body uncompressed");
            return Err(HttpError::new(ErrorCode::GenericUnsupportedMediaType, text));
        }
        self.body.take().ok_or_else(|| HttpError::internal("the body was read already"))
    }

    /// The whole body, bounded.
    pub(super) async fn read_body(&mut self, limit: usize) -> Result<Bytes, HttpError> {
        let time: Duration = self.context.limits.body_timeout;
        body::read(self.take_body()?, limit, time).await
    }

    /// The whole body as JSON text, without a byte order mark or trailing NUL bytes.
    pub(super) async fn read_json(&mut self, limit: usize) -> Result<Bytes, HttpError> {
        let body = self.read_body(limit).await?;
        Ok(body.slice_ref(json_text(&body)))
    }

    /// The whole body of a service's request.
    pub(super) async fn service_body(&mut self) -> Result<Bytes, HttpError> {
        self.read_json(self.context.limits.service_body_max).await
    }

    /// Random bytes as a GUID's text (RFC 9562 §5.4).
    pub(super) fn guid(&self) -> String {
        let mut bytes = [0; 16];
        self.hub().random(&mut bytes);
        bytes[6] = (bytes[6] & 0x0f) | 0x40;
        bytes[8] = (bytes[8] & 0x3f) | 0x80;
        let hex = hex(&bytes);
        let parts = [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]];
        parts.join("-")
    }

    /// The `host[:port]` that the client used, or the hub's own name if that host is not one of the hub's names.
    pub(super) fn host(&self) -> String {
        let given = self.header(header::HOST.as_str()).unwrap_or_default();
        let name = match given.rsplit_once(':') {
            Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
            _ => given,
        };
        if !name.is_empty() && self.settings.is_host(name) {
            given.to_owned()
        } else {
            self.settings.host_name.clone()
        }
    }
}

/// The request's method, or the one that a POST stands for.
fn meant_method(method: &Method, headers: &HeaderMap) -> Method {
    let meant = headers.get(METHOD_OVERRIDE).filter(|_| method == Method::POST);
    let meant = meant.and_then(|meant| meant.to_str().ok()).unwrap_or_default().trim();
    let allowed = [Method::PATCH, Method::PUT, Method::DELETE];
    let found = allowed.into_iter().find(|allowed| allowed.as_str().eq_ignore_ascii_case(meant));
    found.unwrap_or_else(|| method.clone())
}

/// A request ID, which appears in the response and in the logs.
pub(super) fn tracking_id(gateway: &DeviceGateway) -> String {
    let mut bytes = [0; 16];
    gateway.hub.random(&mut bytes);
    hex(&bytes)
}

/// Lower-case hex.
pub(super) fn hex(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(bytes)
}
