//! `/client/`: a client receives messages over a WebSocket, server-sent events or long polling, or posts messages.
//!
//! Polls, posts and deletes are forwarded to the node that the connection's ID names. A WebSocket can't be forwarded,
//! so the node that receives it adopts the connection and tells that node. A client can resume only at the node where
//! it was connected. Any other node answers that the connection doesn't exist, and the client reconnects.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use fleetline_hub::http::mount::Body;
use fleetline_hub::http::rest::{RestRequest, RestResult};
use fleetline_realtime_protocol::connection_id::{ConnectionId, ConnectionToken};
use fleetline_realtime_protocol::long_polling::NO_CACHE_HEADERS;
use fleetline_realtime_protocol::negotiate::Transport;
use fleetline_realtime_protocol::session::StatefulReconnect;
use fleetline_realtime_protocol::sse;
use fleetline_realtime_protocol::transport::{self, Wish};
use fleetline_types::NodeId;
use futures::{Stream, StreamExt, stream};
use http::header::{
    ACCEPT, CACHE_CONTROL, CONNECTION, HeaderMap, HeaderName, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::access::Caller;
use super::{access, negotiate, reply};
use crate::clients::{ClientCall, Clients, PollKind, StatusBody, Verb, refusal};
use crate::limits::APP_HEADER_BYTES_MAX;
use crate::mailbox::Socket;
use crate::member::{ClientInfo, Headers};
use crate::service::Realtime;
use crate::settings::Settings;

/// How long the upgrade to a WebSocket may take.
const UPGRADE_WAIT: Duration = Duration::from_secs(15);

pub(super) async fn answer(
    realtime: &Arc<Realtime>,
    settings: &Settings,
    request: &mut RestRequest,
) -> RestResult {
    let caller = access::client(realtime, settings, request).await?;
    let key = handshake_key(&request.headers);
    let accept = request.header(ACCEPT.as_str()).unwrap_or_default();
    let Some(wish) = Wish::of(request.method.as_str(), key.is_some(), accept) else {
        return Ok(respond(refusal(transport::BAD_VERB)));
    };
    let clients = realtime.clients();
    let (id, has_id) = match find_id(clients, settings, &caller, wish) {
        Ok(found) => found,
        Err(refused) => return Ok(respond(refusal(refused))),
    };
    let mut call = client_call(id.as_str(), caller.hub.as_str(), &caller);
    if caller.needs_app_server {
        match app_headers(&request.headers, request.peer().address) {
            Ok(headers) => call.client.app_headers = Some(headers),
            Err(answer) => return Ok(respond(answer)),
        }
    }
    if let Wish::Connect(asked) = wish {
        let allowed = negotiate::allowed(settings, caller.hub.as_str(), &caller.claims);
        if !allowed.contains(&asked) {
            return Ok(respond((404, Bytes::new())));
        }
    }
    Ok(match (wish, key) {
        (Wish::Connect(Transport::WebSockets), Some(key)) => {
            let upgrade = request.take_upgrade();
            let reconnect = if has_id { StatefulReconnect::Negotiated } else { StatefulReconnect::Off };
            match clients.open_socket(&id, &call, Box::pin(switched(upgrade)), reconnect).await {
                Ok(()) => switching(&key),
                Err(answer) => respond(answer),
            }
        }
        (Wish::Connect(Transport::ServerSentEvents), _) => events(clients, &id, call).await,
        (Wish::Connect(_), _) => {
            let answer = clients.ask(id.node(), &call, Verb::Poll(PollKind::Long)).await;
            let mut response = respond(answer);
            for (name, value) in NO_CACHE_HEADERS {
                if let Ok(name) = HeaderName::from_bytes(name.as_bytes()) {
                    reply::put(&mut response, name, value);
                }
            }
            response
        }
        (Wish::Send, _) => match read(request, clients.post_bytes_max()).await {
            Ok(body) => respond(clients.ask(id.node(), &call, Verb::Post { body, wait: None }).await),
            Err(answer) => respond(answer),
        },
        (Wish::Delete, _) => respond(clients.ask(id.node(), &call, Verb::Delete).await),
    })
}

/// The connection that a request names, and whether it names one. A WebSocket that names none makes one.
fn find_id(
    clients: &Clients,
    settings: &Settings,
    caller: &Caller,
    wish: Wish,
) -> Result<(ConnectionId, bool), transport::Refusal> {
    match (&caller.id, &settings.connection_key) {
        (Some(id), Some(key)) => {
            let token = ConnectionToken::parse(key, id).map_err(|_| transport::UNKNOWN_ID)?;
            Ok((token.id().clone(), true))
        }
        (None, _) if wish == Wish::Connect(Transport::WebSockets) => Ok((clients.mint(), false)),
        (None, _) => Err(transport::NO_ID),
        (Some(_), None) => Err(transport::UNKNOWN_ID),
    }
}

fn client_call(id: &str, hub: &str, caller: &Caller) -> ClientCall {
    ClientCall {
        connection: id.to_owned(),
        hub: hub.to_owned(),
        client: ClientInfo {
            user: caller.claims.user_id.clone(),
            claims: caller.claims.items.clone(),
            query: caller.query.clone(),
            app_headers: None,
        },
        admission: caller.admission.clone(),
        handshake_timeout_ms: caller.claims.handshake_timeout_ms,
        poll_grace_ms: caller.claims.poll_grace_ms,
        close_at_secs: caller.claims.close_at_secs,
    }
}

/// The headers that an app sees of a client. They exclude credentials for this host, and those that the SDK trusts
/// because it expects them from the service.
fn app_headers(headers: &HeaderMap, address: SocketAddr) -> Result<Headers, StatusBody> {
    let mut kept = vec![("X-Forwarded-For".to_owned(), vec![address.ip().to_canonical().to_string()])];
    let mut bytes = 0;
    for name in headers.keys().map(HeaderName::as_str) {
        if matches!(name, "authorization" | "cookie" | "x-forwarded-for") || name.starts_with("asrs-") {
            continue;
        }
        let values = headers.get_all(name).into_iter();
        let values: Vec<_> =
            values.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()).collect();
        bytes += name.len() + values.iter().map(String::len).sum::<usize>();
        if bytes > APP_HEADER_BYTES_MAX {
            return Err((431, format!("the headers have more than {APP_HEADER_BYTES_MAX} bytes").into()));
        }
        kept.push((name.to_owned(), values));
    }
    Ok(kept.into())
}

fn respond((status, body): StatusBody) -> Response<Body> {
    let media_type =
        if status == 200 && !body.is_empty() { "application/octet-stream" } else { "text/plain" };
    match status {
        204 => reply::empty(StatusCode::NO_CONTENT),
        status => reply::full(reply::status(status), media_type, body),
    }
}

async fn read(request: &mut RestRequest, limit: usize) -> Result<Bytes, StatusBody> {
    request.read_body(limit).await.map_err(|error| match error.status {
        StatusCode::PAYLOAD_TOO_LARGE => (413, format!("the body has more than {limit} bytes").into()),
        _ => (400, Bytes::new()),
    })
}

/// The key of a handshake (RFC 6455 §4.2.1); `None` when the request isn't one that we speak.
pub(super) fn handshake_key(headers: &HeaderMap) -> Option<String> {
    let has_word = |name: HeaderName, word: &str| {
        let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
        values.flat_map(|value| value.split(',')).any(|found| found.trim().eq_ignore_ascii_case(word))
    };
    let is_upgrade = has_word(UPGRADE, "websocket") && has_word(CONNECTION, "upgrade");
    let version = headers.get(SEC_WEBSOCKET_VERSION).map(|version| version.as_bytes());
    let key = headers.get(SEC_WEBSOCKET_KEY)?.to_str().ok()?;
    (is_upgrade && version == Some(b"13") && key.len() == 24).then(|| key.to_owned())
}

/// RFC 6455 §4.2.2: what proves that the handshake was understood.
fn accept_key(key: &str) -> String {
    let text = format!("{key}258EAFA5-E914-47DA-95CA-C5AB0DC85B11");
    STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, text.as_bytes()))
}

pub(super) async fn switched(upgrade: Option<OnUpgrade>) -> Option<Socket> {
    match tokio::time::timeout(UPGRADE_WAIT, upgrade?).await {
        Ok(Ok(upgraded)) => Some(Box::new(TokioIo::new(upgraded))),
        Ok(Err(error)) => {
            tracing::debug!(%error, "the upgrade to a WebSocket failed");
            None
        }
        Err(_) => None,
    }
}

pub(super) fn switching(key: &str) -> Response<Body> {
    let mut response = reply::empty(StatusCode::SWITCHING_PROTOCOLS);
    reply::put(&mut response, CONNECTION, "Upgrade");
    reply::put(&mut response, UPGRADE, "websocket");
    reply::put(&mut response, SEC_WEBSOCKET_ACCEPT, &accept_key(key));
    response
}

/// Serves server-sent events: directly if the connection is here, else by polling the node that owns it.
async fn events(clients: &Arc<Clients>, id: &ConnectionId, call: ClientCall) -> Response<Body> {
    if clients.owns(id) {
        return match clients.open_events(&call) {
            Ok(events) => event_stream(stream::unfold(events, |mut events| async move {
                Some((events.recv().await?, events))
            })),
            Err(answer) => respond(answer),
        };
    }
    let (status, body) = clients.ask(id.node(), &call, Verb::Poll(PollKind::FirstEvents)).await;
    if status != 200 {
        return respond((status, body));
    }
    event_stream(polled(clients.clone(), id.node(), call))
}

fn polled(clients: Arc<Clients>, owner: NodeId, call: ClientCall) -> impl Stream<Item = Bytes> + Send {
    stream::unfold((clients, call), move |(clients, call)| async move {
        loop {
            match clients.ask(owner, &call, Verb::Poll(PollKind::NextEvents)).await {
                (200, body) if body.is_empty() => {}
                (200, body) => return Some((sse::event(&body), (clients, call))),
                _ => return None,
            }
        }
    })
}

fn event_stream(events: impl Stream<Item = Bytes> + Send + 'static) -> Response<Body> {
    let first = stream::iter([Bytes::from_static(sse::PREAMBLE)]);
    let frames = first.chain(events).map(|bytes| Ok::<_, io::Error>(Frame::data(bytes)));
    let mut response = reply::with_body(StatusCode::OK, BodyExt::boxed_unsync(StreamBody::new(frames)));
    reply::put(&mut response, http::header::CONTENT_TYPE, sse::CONTENT_TYPE);
    reply::put(&mut response, CACHE_CONTROL, "no-cache");
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example of RFC 6455 §1.3.
    #[test]
    fn handshake_is_that_of_the_standard() {
        assert_eq!(accept_key("dGhlIHNhbXBsZSBub25jZQ=="), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }
}
