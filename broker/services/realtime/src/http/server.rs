//! `GET /server/`: an app server opens a server connection.

use fleetline_hub::http::rest::{RestError, RestRequest, RestResult};
use http::Method;

use super::{access, transports};
use crate::app_servers::Identity;
use crate::revocation::Admission;
use crate::service::Realtime;
use crate::settings::Settings;

pub(super) fn answer(realtime: &Realtime, settings: &Settings, request: &mut RestRequest) -> RestResult {
    let (hub, key_id, claims) = access::app_server(realtime.tokens(), settings, request)?;
    let Some(key) = transports::handshake_key(&request.headers).filter(|_| request.method == Method::GET)
    else {
        return Err(RestError::invalid("a server connection must be a WebSocket"));
    };
    let address = request.peer().address;
    let named = request.header("x-asrs-server-id").map(str::to_owned);
    let server = named.or(claims.user_id).unwrap_or_else(|| address.to_string());
    let identity = Identity { hub, server, address, admission: Admission::new(key_id, address, None) };
    let upgrade = request.take_upgrade();
    let app_servers = realtime.app_servers().clone();
    tokio::spawn(async move {
        if let Some(socket) = transports::switched(upgrade).await {
            app_servers.serve(identity, socket).await;
        }
    });
    Ok(transports::switching(&key))
}
