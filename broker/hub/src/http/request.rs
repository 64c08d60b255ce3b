//! [`RestRequest`], the one request type of all HTTP handlers, and the authorization of its caller.

use std::mem::take;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use fleetline_access::decision::{AuditTrail, Denied, Details};
use fleetline_access::http_request::{RequestId, token};
use fleetline_access::peer::ShownCertificate;
use fleetline_access::route::{Auth, Params, Query, Route};
use fleetline_access::{Action, LoginError, Principal, permissions};
use http::request::Parts;
use http::{Extensions, HeaderMap, Method, Request, Uri, header};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;

use crate::confirmed::Confirmed;
use crate::devices::hub::DeviceHub;
use crate::http::body::{self, BODY_TIMEOUT, BodyError};
use crate::http::error::RestError;
use crate::http::mount::PeerInfo;
use crate::log_limit::LogLimit;

/// The route of a request before the dispatcher has found its own.
const UNROUTED: Route = Route::public("any /*", "");

/// Checks a request's credential against the current settings.
type CredentialCheck = Box<dyn Fn(&RestRequest, &Confirmed) -> Result<(), RestError> + Send + Sync>;

/// A request. When a handler gets it, its caller is authorized and its body is still unread.
///
/// The caller decides when the body arrives, and its credential can be revoked meanwhile. So [`RestRequest::confirm_caller`]
/// must follow the body, before the request has any effect. [`RestRequest::read_body`] calls it.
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
    extensions: Extensions,
    pub(super) peer: PeerInfo,
    pub(super) id: String,
    pub(super) audit: AuditTrail,
    /// Shared with the handler that has taken the request over.
    audited_object: Arc<OnceLock<String>>,
    pub(super) audited_details: Details,
    /// What an authenticated caller lacks for the route's action.
    missing: Option<String>,
    buffered_body: Bytes,
    pub(super) route: &'static Route,
    hub: Arc<dyn DeviceHub>,
    body: Option<Incoming>,
    /// `None` unless the caller was authorized with a credential that the settings hold.
    credential_check: Option<CredentialCheck>,
}

impl RestRequest {
    /// A request from a connection.
    pub fn new(hub: Arc<dyn DeviceHub>, peer: PeerInfo, request: Request<Incoming>) -> RestRequest {
        let (head, body) = request.into_parts();
        RestRequest::from_head(hub, peer, head, Some(body))
    }

    /// A request without a connection, for example from another node. Its body is [`RestRequest::buffered_body`].
    pub fn buffered(hub: Arc<dyn DeviceHub>, address: SocketAddr, request: Request<Bytes>) -> RestRequest {
        let peer = PeerInfo { address, certificate: None, chained: Arc::new(|_: &ShownCertificate| false) };
        let (head, buffered_body) = request.into_parts();
        RestRequest { buffered_body, ..RestRequest::from_head(hub, peer, head, None) }
    }

    fn from_head(
        hub: Arc<dyn DeviceHub>,
        peer: PeerInfo,
        mut head: Parts,
        body: Option<Incoming>,
    ) -> RestRequest {
        let RequestId(id) = head.extensions.remove().unwrap_or_default();
        RestRequest {
            principal: Principal::Anonymous,
            method: head.method,
            query: Query::parse(head.uri.query().unwrap_or_default()),
            uri: head.uri,
            params: Params::default(),
            headers: head.headers,
            extensions: head.extensions,
            peer,
            id,
            audit: AuditTrail::default(),
            audited_object: Arc::default(),
            audited_details: Details::default(),
            missing: None,
            buffered_body: Bytes::new(),
            route: &UNROUTED,
            hub,
            body,
            credential_check: None,
        }
    }

    /// Moves the request to a handler that takes ownership. The ID and the audit trail stay behind, for the dispatcher.
    pub fn hand_over(&mut self) -> RestRequest {
        RestRequest {
            principal: std::mem::replace(&mut self.principal, Principal::Anonymous),
            method: self.method.clone(),
            uri: self.uri.clone(),
            params: take(&mut self.params),
            query: take(&mut self.query),
            headers: take(&mut self.headers),
            extensions: take(&mut self.extensions),
            peer: self.peer.clone(),
            id: self.id.clone(),
            audit: AuditTrail::default(),
            audited_object: self.audited_object.clone(),
            audited_details: self.audited_details.clone(),
            missing: None,
            buffered_body: take(&mut self.buffered_body),
            route: self.route,
            hub: self.hub.clone(),
            body: self.body.take(),
            credential_check: self.credential_check.take(),
        }
    }

    /// The client's address and certificate.
    pub fn peer(&self) -> &PeerInfo {
        &self.peer
    }

    /// The facts that the front end has added, such as [`Unencrypted`](super::mount::Unencrypted).
    pub fn extensions(&self) -> &Extensions {
        &self.extensions
    }

    /// The same facts, to change them.
    pub fn extensions_mut(&mut self) -> &mut Extensions {
        &mut self.extensions
    }

    /// The ID that appears in the response and in the logs.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Replaces the ID.
    pub fn set_id(&mut self, id: String) {
        self.id = id;
    }

    /// The audit trail. It stays with the dispatcher, so a handler that owns its request gets an empty trail.
    pub fn audit_trail(&mut self) -> &mut AuditTrail {
        &mut self.audit
    }

    /// Names the object in the audit log, for a handler that owns its request. Only the first call counts.
    pub fn set_audited_object(&self, object: String) {
        self.audited_object.get_or_init(|| object);
    }

    /// The details of the request's line in the audit log, also after [`RestRequest::hand_over`].
    pub fn audited_details(&self) -> &Details {
        &self.audited_details
    }

    /// The object that the handler has named, also after [`RestRequest::hand_over`].
    pub fn audited_object(&self) -> Option<String> {
        self.audited_object.get().cloned()
    }

    /// The body, for the protocols that read it before they run a handler: the console and function apps.
    pub fn buffered_body(&self) -> &Bytes {
        &self.buffered_body
    }

    /// The same body, to store or take it.
    pub fn buffered_body_mut(&mut self) -> &mut Bytes {
        &mut self.buffered_body
    }

    /// The source of the settings, the clock and the audit log.
    pub fn hub(&self) -> &Arc<dyn DeviceHub> {
        &self.hub
    }

    /// The route's declaration.
    pub fn route(&self) -> &'static Route {
        self.route
    }

    /// The path, not decoded.
    pub fn path(&self) -> &str {
        self.uri.path()
    }

    /// The query string without its `?`, not decoded.
    pub fn raw_query(&self) -> &str {
        self.uri.query().unwrap_or_default()
    }

    /// A header's value, or `None` if it is absent or not text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    /// The token in an `Authorization` header with the scheme `Bearer`.
    pub fn bearer_token(&self) -> Option<&str> {
        let (scheme, token) = self.header(header::AUTHORIZATION.as_str())?.split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
    }

    /// The media type of the body, without parameters, in lower case.
    pub fn media_type(&self) -> String {
        let value = self.header(header::CONTENT_TYPE.as_str()).unwrap_or_default();
        value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
    }

    /// Reads the whole body, within 60 seconds, and then [confirms the caller](RestRequest::confirm_caller).
    ///
    /// # Errors
    /// 413 if it has more than `bytes_max` bytes, 408 if it arrives too slowly, 400 if the connection fails, and
    /// those of [`RestRequest::confirm_caller`].
    pub async fn read_body(&mut self, bytes_max: usize) -> Result<Bytes, RestError> {
        self.read_body_within(bytes_max, BODY_TIMEOUT).await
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
        if let Some(mut incoming) = self.body.take() {
            let bytes = body::read(&mut incoming, bytes_max, timeout).await?;
            self.confirm_caller().await?;
            return Ok(bytes);
        }
        if self.buffered_body.len() > bytes_max {
            return Err(BodyError::TooLarge { limit: bytes_max, announced: None }.into());
        }
        Ok(take(&mut self.buffered_body))
    }

    /// Takes the body as a stream, for a body that is too large for memory. The handler must limit its size and time, and
    /// call [`RestRequest::confirm_caller`] after its end.
    pub fn take_body(&mut self) -> Option<Incoming> {
        self.body.take()
    }

    /// Takes over the connection after a 101 response. It is `None` unless the client has asked for an upgrade.
    pub fn take_upgrade(&mut self) -> Option<OnUpgrade> {
        self.extensions.remove()
    }

    /// Authorizes the result of an authentication for the route's resource, records the decision in the audit trail, and sets
    /// [`RestRequest::principal`]. A policy or an OIDC user is later confirmed by the token in the `Authorization` header,
    /// unless [`RestRequest::check_credential_with`] follows.
    ///
    /// # Errors
    /// [`Denied`].
    pub async fn decide(
        &mut self,
        authenticated: Result<Principal, LoginError>,
        action: Action,
    ) -> Result<(), Denied> {
        let resource = self.route.resource(&self.params);
        let refused = authenticated.as_ref().ok().filter(|principal| !principal.may(action, resource));
        self.missing = refused.and_then(|principal| permissions::missing(principal, action, resource));
        self.principal = self.audit.decide(authenticated, action, resource).await?;
        if matches!(self.principal, Principal::Policy { .. } | Principal::Oidc { .. }) {
            let start_secs = self.hub.credential_time_ms() / 1000;
            self.check_credential_with(move |request, settings| {
                let resource = request.route.resource(&request.params);
                request.expect_same_caller(settings.verify_service(
                    start_secs,
                    token(&request.headers),
                    resource,
                ))
            });
        }
        Ok(())
    }

    /// Sets how [`RestRequest::confirm_caller`] checks the credential. `check` should use the time of the request's start,
    /// because a long upload may outlast its token.
    pub fn check_credential_with(
        &mut self,
        check: impl Fn(&RestRequest, &Confirmed) -> Result<(), RestError> + Send + Sync + 'static,
    ) {
        self.credential_check = Some(Box::new(check));
    }

    /// Checks that the caller's access hasn't been revoked since it was authorized.
    ///
    /// It does nothing for a device's own credential, which the partition's versions and fences protect. A handler that
    /// checks a credential itself calls [`RestRequest::leased_settings`] instead, and repeats its check.
    ///
    /// # Errors
    /// 401 after a revocation, and 503 if the caller should send the request again.
    pub async fn confirm_caller(&self) -> Result<(), RestError> {
        let Some(check) = &self.credential_check else { return Ok(()) };
        check(self, &self.leased_settings().await?)
    }

    /// Waits until this node's settings contain every completed revocation, and checks the IP rules again.
    ///
    /// # Errors
    /// 503 if the node can't renew its lease, and 401 if the caller's address is denied.
    pub async fn leased_settings(&self) -> Result<Confirmed, RestError> {
        let settings = self.hub.leased_settings().await?;
        let address = self.peer.address;
        if address == PeerInfo::IN_PROCESS || settings.admits(address.ip()) {
            return Ok(settings);
        }
        Err(self.refuse(&LoginError::Forbidden))
    }

    /// Compares the result of a repeated authentication with [`RestRequest::principal`]. No permission may differ, because a
    /// handler can rely on more permissions than that for its route's action.
    ///
    /// # Errors
    /// 401 if the caller may no longer use the route, and 503 if its permissions have changed in another way.
    pub fn expect_same_caller(&self, authenticated: Result<Principal, LoginError>) -> Result<(), RestError> {
        let principal = authenticated.map_err(|error| self.refuse(&error))?;
        if principal == self.principal {
            return Ok(());
        }
        if let Auth::Action(action) = self.route.auth {
            fleetline_access::authorize(&principal, action, self.route.resource(&self.params))
                .map_err(|error| self.refuse(&error))?;
        }
        Err(RestError::unavailable("the caller's permissions have changed during the request; send it again"))
    }

    /// Authorizes a caller who has a token of a policy or of the OIDC provider.
    pub(super) async fn authorize_service(&mut self, action: Action) -> Result<(), RestError> {
        let settings = self.hub.leased_settings_for(action).await?;
        let resource = self.route.resource(&self.params);
        let principal = settings
            .authenticate_service(self.hub.credential_time_ms(), token(&self.headers), resource)
            .await;
        match self.decide(principal, action).await {
            Ok(()) => Ok(()),
            Err(Denied::Unaudited(error)) => Err(error.into()),
            Err(Denied::Login(error)) => Err(self.refuse(&error)),
        }
    }

    /// Counts and logs that the handler has refused the caller's credential, and returns the error for the caller.
    pub fn refuse(&self, error: &LoginError) -> RestError {
        self.explain(refused(&self.peer, self.route, error))
    }

    /// Adds the missing permission to the error for a refusal of [`RestRequest::decide`]. Only a caller with a valid credential
    /// learns it.
    pub fn explain(&self, mut refusal: RestError) -> RestError {
        if let Some(missing) = &self.missing {
            refusal.text = format!("{}: {missing}", refusal.text);
        }
        refusal
    }

    /// A function for [`lasting`](super::reply::lasting). It says whether the current settings still allow the caller's address and token.
    pub fn still_authorized(&self) -> impl Fn() -> bool + Send + 'static + use<> {
        let hub = self.hub.clone();
        let route = self.route;
        let params = self.params.clone();
        let address = self.peer.address.ip();
        let token = token(&self.headers).map(str::to_owned);
        move || {
            let Auth::Action(action) = route.auth else { return hub.settings().admits(address) };
            let Some(settings) = hub.settings_for_recheck() else { return false };
            let resource = route.resource(&params);
            let principal =
                settings.verify_service(hub.credential_time_ms() / 1000, token.as_deref(), resource);
            settings.admits(address) && principal.is_ok_and(|principal| principal.may(action, resource))
        }
    }

    /// For a request that reads secrets, a function that authorizes the caller again. The handler may have read newer
    /// settings, and a key must never read its own replacement.
    pub(super) fn recheck(&self) -> Option<impl FnOnce() -> Result<(), RestError> + Send + use<>> {
        let Auth::Action(action) = self.route.auth else { return None };
        if self.method != Method::GET || !action.can_reveal_settings() {
            return None;
        }
        let (hub, route, params, peer) =
            (self.hub.clone(), self.route, self.params.clone(), self.peer.clone());
        let token = token(&self.headers).map(str::to_owned);
        Some(move || {
            let resource = route.resource(&params);
            let settings = hub
                .settings_for_recheck()
                .ok_or_else(|| RestError::unavailable("this node has lost its lease"))?;
            (settings.verify_service(hub.credential_time_ms() / 1000, token.as_deref(), resource))
                .and_then(|principal| fleetline_access::authorize(&principal, action, resource))
                .map_err(|error| refused(&peer, route, &error))
        })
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
        LoginError::Away => RestError::unavailable(error.to_string()),
        _ => RestError::unauthorized(),
    }
}
