//! Authenticates clients, app servers and back ends by tokens that are signed with the access keys.

use fleetline_bindings::user_session;
use fleetline_hub::http::rest::{RestError, RestRequest};
use fleetline_realtime_protocol::access_key::AccessKeys;
use fleetline_realtime_protocol::audience::Audience;
use fleetline_realtime_protocol::names::HubName;
use fleetline_realtime_protocol::token::{self, Claims, TokenError};
use http::StatusCode;
use http::header::{HOST, HeaderMap, UPGRADE};

use super::errors;
use crate::console_hub::{self, CONSOLE_HUB};
use crate::revocation::{Admission, SESSION_ENDED};
use crate::service::Realtime;
use crate::settings::{KeyId, Settings};
use crate::tokens::Tokens;

/// A client whose token is good.
#[derive(Debug)]
pub(super) struct Caller {
    pub(super) hub: HubName,
    pub(super) claims: Claims,
    pub(super) admission: Admission,
    /// Its query without secrets.
    pub(super) query: String,
    /// The value of its `id` parameter.
    pub(super) id: Option<String>,
    /// Whether its hub is in default mode. The items of `claims` are then in the app server's form.
    pub(super) needs_app_server: bool,
}

/// The value of a parameter, decoded. The first counts.
pub(super) fn parameter(query: &str, wanted: &str) -> Option<String> {
    fleetline_realtime_protocol::query::pairs(query)
        .find(|(name, _)| name == wanted)
        .map(|(_, value)| value.into_owned())
}

/// Checks a client's request.
pub(super) async fn client(
    realtime: &Realtime,
    settings: &Settings,
    request: &RestRequest,
) -> Result<Caller, RestError> {
    let query = request.raw_query();
    let tokens = realtime.tokens();
    let hub = hub_of(query)?;
    let token = request.bearer_token().map(str::to_owned).or_else(|| parameter(query, "access_token"));
    let endpoints = endpoints(tokens, settings, &request.headers);
    let audience = Audience::Client { endpoints: &endpoints, hub: hub.as_str() };
    let (key_id, mut claims) = check(settings, token.as_deref(), |token, keys| {
        token::verify(token, keys, audience, tokens.now_secs())
    })?;
    let session: Option<Box<str>> = claims.values(user_session::CLAIM).next().map(Box::from);
    if session.as_ref().is_some_and(|stamp| !user_session::is_current(realtime.cluster(), stamp)) {
        return Err(RestError::new(StatusCode::UNAUTHORIZED, SESSION_ENDED));
    }
    let admission = Admission::new(key_id, request.peer().address, session);
    let mut id = parameter(query, "id");
    // Polls and posts open their connection on the node that has negotiated it.
    let may_open = request.path().contains("/negotiate") || request.headers.contains_key(UPGRADE);
    let mut needs_app_server = settings.is_default_mode(hub.as_str());
    if may_open && !settings.modes.contains_key(hub.as_str()) && query.contains("&asrs.op=") {
        // An app server has sent this client, so another node may just have stored the mode.
        needs_app_server = realtime.latest_settings().await.is_default_mode(hub.as_str());
    }
    if needs_app_server {
        claims.items = check(settings, token.as_deref(), token::app_claims)?.1;
    }
    claims.items.retain(|claim| claim.kind != user_session::CLAIM);
    if hub.as_str() == CONSOLE_HUB {
        let versions = console_hub::access_versions(&**request.hub());
        if !settings.console_key.as_ref().is_some_and(|key| key.has_made(&claims, &versions)) {
            return Err(reserved());
        }
        console_hub::replace_proof(&mut claims, versions);
    }
    let mut kept: Vec<&str> = query.split('&').filter(|part| !part.starts_with("access_token=")).collect();
    if !needs_app_server {
        kept.retain(|part| !part.starts_with("id="));
    } else if let Some(last) = kept.iter().rposition(|part| part.starts_with("id=")) {
        // The redirect repeats the app's query, which may have an `id` of its own. The client appends its token.
        id = parameter(kept.remove(last), "id");
    }
    Ok(Caller { hub, claims, admission, query: kept.join("&"), id, needs_app_server })
}

/// Checks an app server's request, and returns its hub, the key that has signed its token, and the token's claims.
pub(super) fn app_server(
    tokens: &Tokens,
    settings: &Settings,
    request: &RestRequest,
) -> Result<(HubName, KeyId, Claims), RestError> {
    let hub = hub_of(request.raw_query())?;
    let endpoints = endpoints(tokens, settings, &request.headers);
    let (key_id, claims) = check(settings, request.bearer_token(), |token, keys| {
        token::verify_server(token, keys, &endpoints, hub.as_str(), tokens.now_secs())
    })?;
    if hub.as_str() == CONSOLE_HUB {
        return Err(reserved());
    }
    Ok((hub, key_id, claims))
}

fn hub_of(query: &str) -> Result<HubName, RestError> {
    HubName::parse(&parameter(query, "hub").unwrap_or_default())
        .map_err(|error| RestError::invalid(error.to_string()))
}

fn reserved() -> RestError {
    RestError::forbidden("this hub is reserved for the console, which issues its own tokens")
}

/// Checks a backend's request.
pub(super) fn backend(tokens: &Tokens, settings: &Settings, request: &RestRequest) -> Result<(), RestError> {
    let endpoints = endpoints(tokens, settings, &request.headers);
    let path = request.path();
    let query = request.raw_query();
    let audience = Audience::Rest { endpoints: &endpoints, path, query };
    check(settings, request.bearer_token(), |token, keys| {
        token::verify(token, keys, audience, tokens.now_secs())
    })
    .map(drop)
}

/// The names of this service: the configured names, and the name that the caller used. A token's audience must be one
/// of them, but only its signature provides security.
fn endpoints(tokens: &Tokens, settings: &Settings, headers: &HeaderMap) -> Vec<String> {
    let mut endpoints = vec![tokens.endpoint().to_owned()];
    endpoints.extend(settings.endpoints.iter().cloned());
    if let Some(host) = headers.get(HOST).and_then(|host| host.to_str().ok()) {
        endpoints.extend([format!("https://{host}"), format!("http://{host}")]);
    }
    endpoints
}

/// Verifies a token, and also returns the key that has signed it.
fn check<T>(
    settings: &Settings,
    token: Option<&str>,
    verify: impl Fn(&str, &AccessKeys) -> Result<T, TokenError>,
) -> Result<(KeyId, T), RestError> {
    if settings.signing_keys.is_empty() {
        return Err(errors::no_keys());
    }
    let token = token.ok_or_else(|| RestError::new(StatusCode::UNAUTHORIZED, "a token is required"))?;
    settings
        .signing_keys
        .iter()
        .map(|key| verify(token, &key.keys).map(|verified| (key.id, verified)))
        .find(|result| !matches!(result, Err(TokenError::Signature)))
        .unwrap_or(Err(TokenError::Signature))
        .map_err(|error| RestError::new(StatusCode::UNAUTHORIZED, error.to_string()))
}
