//! `POST /client/negotiate`: an id and a token for a new connection, and how it may be opened.
//!
//! Nothing is stored: the token proves that this hub has given the id, and the client shows its access token
//! again when it connects, at whichever node.

use fleetline_hub::http::rest::{RestError, RestRequest, RestResult};
use fleetline_realtime_protocol::connection_id::ConnectionToken;
use fleetline_realtime_protocol::negotiate::{self, NegotiateRequest, Transport};
use fleetline_realtime_protocol::token::Claims;
use http::{Method, StatusCode};

use super::{access, reply};
use crate::service::Realtime;
use crate::settings::Settings;

pub(super) async fn answer(realtime: &Realtime, settings: &Settings, request: &RestRequest) -> RestResult {
    if request.method != Method::POST {
        return Ok(reply::empty(StatusCode::METHOD_NOT_ALLOWED));
    }
    let caller = access::client(realtime, settings, request).await?;
    let Some(key) = &settings.connection_key else {
        return Ok(reply::empty(StatusCode::SERVICE_UNAVAILABLE));
    };
    let id = realtime.clients().mint();
    let token = ConnectionToken::mint(key, &id);
    let transports = allowed(settings, caller.hub.as_str(), &caller.claims);
    let mut asked = NegotiateRequest::parse(request.raw_query());
    if caller.needs_app_server {
        asked.use_stateful_reconnect = false;
        if let Err(reason) = realtime.app_servers().choose(caller.hub.as_str(), &caller.claims.items).await {
            return Err(RestError::unavailable(reason));
        }
    }
    Ok(reply::json(StatusCode::OK, negotiate::answer(asked, &id, &token, &transports)))
}

/// Transports that the hub and the client's token allow, the best first.
pub(super) fn allowed(settings: &Settings, hub: &str, claims: &Claims) -> Vec<Transport> {
    let mut transports = settings.transports(hub);
    if let Some(allowed) = &claims.transports {
        transports.retain(|transport| allowed.contains(transport));
    }
    transports
}
