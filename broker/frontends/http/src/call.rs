//! A request inside the front end: the shared [`RestRequest`], with the state that only the Azure APIs need.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_access::route::Route;
use fleetline_access::settings::AccessSettings as _;
use fleetline_devices::{DeviceKey, Verified};
use fleetline_hub::confirmed::Confirmed;
use fleetline_hub::devices::DeviceGateway;
use fleetline_hub::devices::connections::Registered;
use fleetline_hub::http::rest::{RestError, RestRequest};
use fleetline_hub::settings::HubSettings;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::model::{from_object, json_text};
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Method, Request, header};
use hyper::body::Incoming;
use serde::de::DeserializeOwned;

use crate::reply::Answer;
use crate::request_header_case::Spellings;
use crate::{HttpContext, PeerInfo, body, errors};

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

/// A request, with the front end's dependencies.
#[derive(derive_more::Deref, derive_more::DerefMut)]
pub(super) struct Call {
    #[deref]
    #[deref_mut]
    request: RestRequest,
    pub(super) context: Arc<HttpContext>,
    /// The settings as of the request's start.
    pub(super) settings: Arc<HubSettings>,
    /// `http` or `https`, as the caller has used it.
    pub(super) scheme: &'static str,
    /// The leader's verification, if the caller is a device.
    pub(super) verified: Verified,
    /// The connection that was registered for that verification, if the device sends telemetry.
    pub(super) connection: Option<Registered>,
    spellings: Spellings,
}

impl Call {
    pub(super) fn new(
        context: Arc<HttpContext>,
        peer: PeerInfo,
        request: Request<Incoming>,
        id: &str,
    ) -> Call {
        let mut request = RestRequest::new(context.gateway.hub.clone(), peer, request);
        request.set_id(id.to_owned());
        request.method = meant_method(&request.method, &request.headers);
        Call {
            settings: context.gateway.hub.settings(),
            context,
            scheme: fleetline_runtime::scheme::of(request.extensions(), &request.headers),
            verified: Verified::default(),
            connection: None,
            spellings: request.extensions_mut().remove().unwrap_or_default(),
            request,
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

    pub(super) fn now_secs(&self) -> u64 {
        self.hub().credential_time_ms() / 1000
    }

    /// All headers. Names of properties have the case in which they were sent.
    pub(super) fn spelled_headers(&self) -> Vec<(&str, &HeaderValue)> {
        self.spellings.apply(&self.headers)
    }

    /// The lock duration that the caller requests, in milliseconds.
    pub(super) fn lock_ms(&self, default_ms: u64) -> Result<u64, RestError> {
        let given = self.header(LOCK_TIMEOUT).or_else(|| self.query.get(LOCK_TIMEOUT)).map(str::trim);
        let Some(text) = given.filter(|text| !text.is_empty()) else { return Ok(default_ms) };
        match text.parse::<u64>() {
            Ok(secs @ 1..=LOCK_SECS_MAX) => Ok(secs * 1000),
            _ => Err(RestError::invalid(format!("{LOCK_TIMEOUT} must be 1 to {LOCK_SECS_MAX} seconds"))),
        }
    }

    /// Takes the body as a stream. This works only once.
    pub(super) fn take_body(&mut self) -> Result<Incoming, RestError> {
        let coding = self.header(header::CONTENT_ENCODING.as_str()).unwrap_or_default().trim();
        if !coding.is_empty() && !PLAIN_ENCODINGS.iter().any(|plain| plain.eq_ignore_ascii_case(coding)) {
            let text = format!("content-encoding {coding} is not supported: send the body uncompressed");
            return Err(RestError::coded(ErrorCode::GenericUnsupportedMediaType, text));
        }
        self.request.take_body().ok_or_else(|| RestError::internal("the body was read already"))
    }

    /// The whole body, bounded. It is refused if the caller's access was revoked before its end.
    pub(super) async fn read_body(&mut self, limit: usize) -> Result<Bytes, RestError> {
        let time: Duration = self.context.limits.body_timeout;
        let body = body::read(self.take_body()?, limit, time).await?;
        self.request.confirm_caller().await?;
        Ok(body)
    }

    /// The whole body as JSON text, without a byte order mark or trailing NUL bytes.
    pub(super) async fn read_json(&mut self, limit: usize) -> Result<Bytes, RestError> {
        let body = self.read_body(limit).await?;
        Ok(body.slice_ref(json_text(&body)))
    }

    /// The whole body of a service's request.
    pub(super) async fn service_body(&mut self) -> Result<Bytes, RestError> {
        self.read_json(self.context.limits.service_body_max).await
    }

    /// The body of a service's request, which must be a JSON object. `what` names it in the error.
    pub(super) async fn service_object<T: DeserializeOwned>(&mut self, what: &str) -> Result<T, RestError> {
        from_object(&self.service_body().await?).map_err(|error| errors::malformed(what, &error))
    }

    /// Has `check` run after the body, if the settings of credentials have changed by then. It gets the new settings, and the
    /// time of this call in seconds since 1970.
    pub(super) fn check_after_change(
        &mut self,
        check: impl Fn(&RestRequest, &Confirmed, u64) -> Result<(), RestError> + Send + Sync + 'static,
    ) {
        let (versions, start_secs) = (self.settings.versions(), self.now_secs());
        self.request.check_credential_with(move |request, settings| {
            if settings.versions() == versions { Ok(()) } else { check(request, settings, start_secs) }
        });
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
