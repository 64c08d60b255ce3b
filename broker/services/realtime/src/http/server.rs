//! `GET /server/`: an app server opens a server connection.

use std::net::SocketAddr;

use fleetline_hub::http::mount::Body;
use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;

use super::{access, reply, transports};
use crate::app_servers::Identity;
use crate::service::Realtime;
use crate::settings::Settings;

pub(super) fn answer(
    realtime: &Realtime,
    settings: &Settings,
    mut request: Request<Incoming>,
    address: SocketAddr,
) -> Response<Body> {
    let (hub, token, claims) =
        match access::app_server(realtime.tokens(), settings, request.uri(), request.headers()) {
            Ok(verified) => verified,
            Err(refusal) => return *refusal,
        };
    let Some(key) = transports::handshake_key(request.headers()).filter(|_| request.method() == Method::GET)
    else {
        return reply::text(StatusCode::BAD_REQUEST, "a server connection must be a WebSocket");
    };
    let named = request.headers().get("x-asrs-server-id").and_then(|id| id.to_str().ok()).map(str::to_owned);
    let server = named.or(claims.user_id).unwrap_or_else(|| address.to_string());
    let identity = Identity { hub, server, address, token };
    let upgrade = hyper::upgrade::on(&mut request);
    let app_servers = realtime.app_servers().clone();
    tokio::spawn(async move {
        if let Some(socket) = transports::switched(upgrade).await {
            app_servers.serve(identity, socket).await;
        }
    });
    transports::switching(&key)
}
