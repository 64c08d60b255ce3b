//! Serves a service's REST API from its route declarations.
//!
//! A service implements [`RestApi`] with a table of routes and handlers, and thereby becomes an [`HttpMount`]. This module
//! matches the path, authenticates the caller, authorizes the route's action and writes the audit log. A handler runs only for
//! an authorized caller, and nothing reads the body before that.

use std::borrow::Cow;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_access::decision::{AuditTrail, Denied};
use fleetline_access::http_request::{self, Origin, RequestId, token};
use fleetline_access::login::{authenticate_service, verify_service};
use fleetline_access::route::{self, Auth, Found, NoRoute, Params, Query, Route};
use fleetline_access::{LoginError, Principal};
use fleetline_devices::ErrorReply;
use fleetline_iothub::errors::{ERROR_CODE_HEADER, ErrorCode, http_body};
use fleetline_types::percent;
use futures::future::BoxFuture;
use http::{HeaderMap, Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::{Body as _, Incoming};
use serde_json::{Value, json};

use crate::devices::hub::{AskError, DeviceHub, LeaseState};
use crate::devices::settings_lease;
use crate::http::mount::{Body, HttpMount, PeerInfo};
use crate::http::reply::{self, JSON};
use crate::log_limit::LogLimit;
use crate::stream::HubError;

/// How long a request's body may take, unless the handler sets another limit.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// A handler's response, or its error.
pub type RestResult = Result<Response<Body>, RestError>;

/// The handler of a route.
pub type Handler<S> = fn(Arc<S>, RestRequest) -> BoxFuture<'static, RestResult>;

/// A route and its handler.
pub struct Endpoint<S>(pub Route, pub Handler<S>);

/// A service with a REST API.
pub trait RestApi: Send + Sync + Sized + 'static {
    /// The label `kind` of the HTTP metrics.
    const KIND: &'static str;
    /// The start of all paths. It lets the front end skip this service quickly.
    const PREFIX: &'static str;
    /// The routes. The first match wins.
    const ROUTES: &'static [Endpoint<Self>];
    /// The field of an error's JSON body that has the text.
    const ERROR_FIELD: &'static str = "Message";
    /// Whether errors have Azure IoT Hub's form, with an error code that its SDKs parse.
    const IOT_HUB_ERRORS: bool = false;
    /// See [`HttpMount::serves_devices`]. It concerns only the routes whose handlers check the credential.
    const SERVES_DEVICES: bool = false;

    /// The source of the settings, the clock and the audit log.
    fn device_hub(&self) -> Arc<dyn DeviceHub>;

    /// The JSON body of an error, unless [`RestApi::IOT_HUB_ERRORS`] is set.
    fn error_body(error: &RestError) -> Value {
        json!({ Self::ERROR_FIELD: error.text })
    }

    /// The path that is matched against the routes. `None` leaves the request to other services.
    fn routed_path<'a>(_method: &Method, path: &'a str) -> Option<Cow<'a, str>> {
        Some(Cow::Borrowed(path))
    }

    /// Changes a request before it is routed and authorized. Its path must become that of [`RestApi::routed_path`].
    fn rewrite(_request: &mut Request<Incoming>) {}
}

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestError {
    /// The status.
    pub status: StatusCode,
    /// The explanation for the caller.
    pub text: String,
    /// The header `Retry-After`, in seconds.
    pub retry_after: Option<u64>,
    code: Option<ErrorCode>,
}

impl RestError {
    /// An error with this status. A 503 asks the caller to retry after a second.
    pub fn new(status: StatusCode, text: impl Into<String>) -> RestError {
        let retry_after = (status == StatusCode::SERVICE_UNAVAILABLE).then_some(1);
        RestError { status, text: text.into(), retry_after, code: None }
    }

    /// An error with one of Azure IoT Hub's codes, which determines the status.
    pub fn coded(code: ErrorCode, text: impl Into<String>) -> RestError {
        let status = StatusCode::from_u16(code.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        RestError { code: Some(code), ..RestError::new(status, text) }
    }

    /// A 401 error. The caller learns no reason.
    pub fn unauthorized() -> RestError {
        RestError::new(StatusCode::UNAUTHORIZED, "the caller is not known, or may not do this")
    }

    /// The error's code, or the general code for its status.
    pub fn code(&self) -> ErrorCode {
        self.code.unwrap_or_else(|| match self.status.as_u16() {
            400 => ErrorCode::ArgumentInvalid,
            401 => ErrorCode::IotHubUnauthorized,
            408 => ErrorCode::RequestTimedOut,
            413 => ErrorCode::MessageTooLarge,
            503 => ErrorCode::ServiceUnavailable,
            status => ErrorCode::from_number(u32::from(status) * 1000).unwrap_or(ErrorCode::ServerError),
        })
    }

    fn into_response<S: RestApi>(self, request_id: &str) -> Response<Body> {
        let mut response;
        if S::IOT_HUB_ERRORS {
            response = reply::text(self.status, JSON, http_body(self.code(), &self.text, request_id));
            reply::put(&mut response, ERROR_CODE_HEADER, self.code().name());
        } else {
            response = json_response(self.status, &S::error_body(&self));
        }
        if let Some(seconds) = self.retry_after {
            reply::put(&mut response, "retry-after", &seconds.to_string());
        }
        response
    }

    /// A 400 error.
    pub fn invalid(text: impl Into<String>) -> RestError {
        RestError::new(StatusCode::BAD_REQUEST, text)
    }
}

impl From<HubError> for RestError {
    fn from(error: HubError) -> RestError {
        let status = match error {
            HubError::Invalid(_) => StatusCode::BAD_REQUEST,
            HubError::Forbidden(_) => StatusCode::FORBIDDEN,
            HubError::NotFound(_) => StatusCode::NOT_FOUND,
            _ if error.is_definite() => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        RestError::new(status, error.to_string())
    }
}

impl From<ErrorReply> for RestError {
    fn from(error: ErrorReply) -> RestError {
        RestError::coded(ErrorCode::from_number(error.code).unwrap_or(ErrorCode::ServerError), error.text)
    }
}

impl From<AskError> for RestError {
    fn from(error: AskError) -> RestError {
        match error {
            AskError::Refused(refusal) => refusal.into(),
            AskError::Hub(error) => error.into(),
        }
    }
}

impl From<NoRoute> for RestError {
    fn from(error: NoRoute) -> RestError {
        let status = match error {
            NoRoute::NotFound => StatusCode::NOT_FOUND,
            NoRoute::MethodNotAllowed => StatusCode::METHOD_NOT_ALLOWED,
            NoRoute::Invalid(_) => StatusCode::BAD_REQUEST,
        };
        RestError::new(status, error.to_string())
    }
}

/// A response with a JSON body.
pub fn json_response(status: StatusCode, value: &Value) -> Response<Body> {
    reply::text(status, JSON, value.to_string())
}

/// An authorized request.
pub struct RestRequest {
    /// The caller. It is anonymous on a route without an action.
    pub principal: Principal,
    /// The method, for a route that accepts several.
    pub method: Method,
    /// The target as the caller has sent it.
    pub uri: Uri,
    /// The parameters of the path.
    pub params: Params,
    /// The parameters of the query.
    pub query: Query,
    /// The headers.
    pub headers: HeaderMap,
    route: &'static Route,
    peer: PeerInfo,
    hub: Arc<dyn DeviceHub>,
    body: Option<Incoming>,
}

impl RestRequest {
    /// The client's address and certificate.
    pub fn peer(&self) -> &PeerInfo {
        &self.peer
    }

    /// Counts and logs that the handler has refused the caller's credential, and returns the error for the caller.
    pub fn refuse(&self, error: &LoginError) -> RestError {
        refused(&self.peer, self.route, error)
    }

    /// Reads the whole body, within 60 seconds.
    ///
    /// # Errors
    /// 413 if it has more than `bytes_max` bytes, 408 if it arrives too slowly, and 400 if the connection fails.
    pub async fn read_body(&mut self, bytes_max: usize) -> Result<Bytes, RestError> {
        self.read_body_within(bytes_max, BODY_TIMEOUT).await
    }

    /// Takes the body as a stream, for a body that is too large for memory. The handler must limit its size and time.
    pub fn take_body(&mut self) -> Option<Incoming> {
        self.body.take()
    }

    /// Like [`RestRequest::read_body`], with another time limit.
    ///
    /// # Errors
    /// As for [`RestRequest::read_body`].
    pub async fn read_body_within(
        &mut self,
        bytes_max: usize,
        timeout: Duration,
    ) -> Result<Bytes, RestError> {
        let Some(body) = self.body.take() else { return Ok(Bytes::new()) };
        let too_large = || {
            RestError::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                format!("the body is larger than {bytes_max} bytes"),
            )
        };
        if body.size_hint().lower() > bytes_max as u64 {
            return Err(too_large());
        }
        let unreadable = |error: Box<dyn Error + Send + Sync>| {
            if error.is::<LengthLimitError>() {
                too_large()
            } else {
                RestError::invalid(format!("the body can't be read: {error}"))
            }
        };
        match tokio::time::timeout(timeout, Limited::new(body, bytes_max).collect()).await {
            Ok(collected) => Ok(collected.map_err(unreadable)?.to_bytes()),
            Err(_) => Err(RestError::new(StatusCode::REQUEST_TIMEOUT, "the body did not arrive in time")),
        }
    }

    /// A function for [`reply::lasting`]. It says whether the current settings still allow the caller's address and token.
    pub fn still_authorized(&self) -> impl Fn() -> bool + Send + 'static + use<> {
        let hub = self.hub.clone();
        let route = self.route;
        let params = self.params.clone();
        let address = self.peer.address.ip();
        let token = token(&self.headers).map(str::to_owned);
        move || {
            let settings = hub.settings();
            let Auth::Action(action) = route.auth else { return settings.admits(address) };
            let resource = route.resource(&params);
            let principal =
                verify_service(&settings, hub.credential_time_ms() / 1000, token.as_deref(), resource);
            hub.settings_lease() != LeaseState::Lost
                && settings.admits(address)
                && principal.is_ok_and(|principal| principal.may(action, resource))
        }
    }

    /// For a request that reads secrets, a function that authorizes the caller again. The handler may have read newer
    /// settings, and a key must never read its own replacement.
    fn recheck(&self) -> Option<impl FnOnce() -> Result<(), RestError> + Send + use<>> {
        let Auth::Action(action) = self.route.auth else { return None };
        if self.method != Method::GET || !action.can_reveal_settings() {
            return None;
        }
        let (hub, route, params, peer) =
            (self.hub.clone(), self.route, self.params.clone(), self.peer.clone());
        let token = token(&self.headers).map(str::to_owned);
        Some(move || {
            let resource = route.resource(&params);
            verify_service(&hub.settings(), hub.credential_time_ms() / 1000, token.as_deref(), resource)
                .and_then(|principal| fleetline_access::authorize(&principal, action, resource))
                .map_err(|error| refused(&peer, route, &error))
        })
    }

    async fn authorize(&mut self, trail: &mut AuditTrail) -> Result<(), RestError> {
        let Auth::Action(action) = self.route.auth else { return Ok(trail.begin().await?) };
        let resource = self.route.resource(&self.params);
        settings_lease::confirm_for(&*self.hub, action).await?;
        let settings = self.hub.settings();
        let principal =
            authenticate_service(&settings, self.hub.credential_time_ms(), token(&self.headers), resource)
                .await;
        self.principal = trail.decide(principal, action, resource).await.map_err(|denied| match denied {
            Denied::Unaudited(error) => error.into(),
            Denied::Login(error) => refused(&self.peer, self.route, &error),
        })?;
        Ok(())
    }
}

/// Counts and logs a refusal. The caller learns no reason.
fn refused(peer: &PeerInfo, route: &Route, error: &LoginError) -> RestError {
    static LOG: LogLimit = LogLimit::new();
    let reason = error.reason();
    metrics::counter!("fleetline_http_login_refused_total", "reason" => reason).increment(1);
    if let Some(suppressed) = LOG.allow((peer.address.ip(), reason)) {
        tracing::warn!(client = %peer.address, path = route.path, reason, suppressed, "refused an HTTP request");
    }
    match error {
        LoginError::Away => RestError::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
        _ => RestError::unauthorized(),
    }
}

fn find<S: RestApi>(method: &Method, path: &str) -> Result<Found<Handler<S>>, NoRoute> {
    route::find(S::ROUTES.iter().map(|Endpoint(route, handler)| (route, *handler)), method.as_str(), path)
}

async fn respond<S: RestApi>(
    service: Arc<S>,
    request: Request<Incoming>,
    peer: PeerInfo,
    request_id: &str,
) -> RestResult {
    let (parts, body) = request.into_parts();
    let found = find::<S>(&parts.method, parts.uri.path())?;
    let query = parts.uri.query().unwrap_or_default();
    percent::decode(query).map_err(|_| RestError::invalid("the query has an invalid percent escape"))?;
    let query = Query::parse(query);
    let hub = service.device_hub();
    let origin = Origin {
        headers: &parts.headers,
        address: peer.address.ip(),
        certificate: peer.certificate.as_deref(),
        request_id,
    };
    let mut trail = http_request::audit_trail(hub.audit(), hub.now_ms(), &found, &query, origin);
    let mut request = RestRequest {
        principal: Principal::Anonymous,
        method: parts.method,
        uri: parts.uri,
        params: found.params,
        query,
        headers: parts.headers,
        route: found.route,
        peer,
        hub: hub.clone(),
        body: Some(body),
    };
    request.authorize(&mut trail).await?;
    let recheck = request.recheck();
    let result = (found.handler)(service, request).await;
    let result = result.and_then(|response| recheck.map_or(Ok(()), |recheck| recheck()).map(|()| response));
    let status = result.as_ref().map_or_else(|error| error.status, Response::status);
    trail.finish(hub.now_ms(), http_request::outcome(status)).await;
    result
}

impl<S: RestApi> HttpMount for S {
    fn kind(&self) -> &'static str {
        S::KIND
    }

    fn claims(&self, method: &Method, path: &str) -> bool {
        S::routed_path(method, path).is_some_and(|path| {
            path.starts_with(S::PREFIX) && !matches!(find::<S>(method, &path), Err(NoRoute::NotFound))
        })
    }

    fn routes(&self) -> Vec<&'static Route> {
        S::ROUTES.iter().map(|Endpoint(route, _)| route).collect()
    }

    fn serves_devices(&self) -> bool {
        S::SERVES_DEVICES
    }

    fn answer(
        self: Arc<Self>,
        mut request: Request<Incoming>,
        peer: PeerInfo,
    ) -> BoxFuture<'static, Response<Body>> {
        S::rewrite(&mut request);
        Box::pin(async move {
            let RequestId(id) = request.extensions_mut().remove().unwrap_or_default();
            respond(self, request, peer, &id).await.unwrap_or_else(|error| error.into_response::<S>(&id))
        })
    }
}
