//! MQTT and AMQP over WebSocket: the upgrade, and binary frames as a stream of bytes.
//!
//! Frames are not packet boundaries: Node's SDK splits one CONNECT over many frames of 1, 2 and 4 bytes, and paho sends one
//! packet per frame. A read collects all frames that have arrived, so that the protocol above doesn't run once for each small
//! frame.
//!
//! Extensions are declined. Text frames end the connection (MQTT 5.0 §6: "MQTT Control Packets MUST be
//! sent in WebSocket binary data frames").

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use fleetline_access::route::Route;
use fleetline_hub::devices::DeviceGateway;
use fleetline_hub::http::rest::RestError;
use fleetline_iothub::errors::ErrorCode;
use futures::{Sink, Stream};
use http::{Response, StatusCode, header};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error as FrameError, Message};

use crate::call::{Call, Endpoint};
use crate::reply::{self, Answer, Body};
use crate::{PeerInfo, WebSocketHandler};

/// The subprotocol of MQTT, and its name in clients from the time of MQTT 3.1.
const MQTT: [&str; 2] = ["mqtt", "mqttv3.1"];
/// The subprotocol of AMQP, as most public SDKs name it, and as Go's example for Event Hubs does.
const AMQP: [&str; 2] = ["AMQPWSB10", "amqp"];

/// Bytes of a frame, and of a message in several frames: more than the largest MQTT packet that the hub can be set to accept.
const FRAME_BYTES_MAX: usize = 4 << 20;

/// Bytes of the read buffer. It is small, because each connection has its own.
const READ_BUFFER: usize = 4 << 10;

/// The payload of one frame that is sent, so that the frame fits into a TLS record. A connection keeps a buffer of its largest frame.
const SEND_FRAME_MAX: usize = (16 << 10) - 4;

pub(crate) const ROUTES: &[Endpoint] = &[
    opening("GET /$iothub/websocket", "Open a WebSocket for MQTT or AMQP, which then requires a login"),
    opening("GET /$servicebus/websocket", "Open a WebSocket for AMQP, which then requires a login"),
    opening("GET /hub/mqtt", "Open a WebSocket for MQTT, which then requires a login"),
    opening("GET /mqtt", "Open a WebSocket for MQTT, which then requires a login"),
];

const fn opening(pattern: &'static str, summary: &'static str) -> Endpoint {
    Endpoint(Route::public(pattern, summary), |call| Box::pin(async move { upgrade(call) }))
}

/// A WebSocket as a stream of bytes.
pub struct WebSocketStream {
    frames: tokio_tungstenite::WebSocketStream<TokioIo<Upgraded>>,
    /// Bytes that have arrived and were not read yet.
    unread: Bytes,
    /// A failure that waits until the bytes before it have been read.
    failure: Option<io::Error>,
    /// The server's close frame is being sent.
    is_closing: bool,
    peer: PeerInfo,
    gateway: Arc<DeviceGateway>,
}

impl WebSocketStream {
    /// The client.
    pub fn peer(&self) -> &PeerInfo {
        &self.peer
    }
}

impl AsyncRead for WebSocketStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let before = buffer.filled().len();
        while this.failure.is_none() {
            let taken = this.unread.len().min(buffer.remaining());
            buffer.put_slice(&this.unread[..taken]);
            this.unread.advance(taken);
            if buffer.remaining() == 0 {
                return Poll::Ready(Ok(()));
            }
            match Pin::new(&mut this.frames).poll_next(cx) {
                Poll::Ready(Some(Ok(Message::Binary(bytes)))) => this.unread = bytes,
                Poll::Ready(Some(Ok(Message::Ping(_) | Message::Pong(_) | Message::Frame(_)))) => {}
                Poll::Ready(Some(Ok(Message::Text(_)))) => this.failure = Some(not_binary()),
                Poll::Ready(Some(Ok(Message::Close(_))) | None) => return Poll::Ready(Ok(())),
                Poll::Ready(Some(Err(error))) => match end_of(error) {
                    Ok(()) => return Poll::Ready(Ok(())),
                    Err(error) => this.failure = Some(error),
                },
                Poll::Pending if buffer.filled().len() > before => return Poll::Ready(Ok(())),
                Poll::Pending => return Poll::Pending,
            }
        }
        // A reader discards the buffer of a failed read, which may hold the client's last packets.
        let has_read = buffer.filled().len() > before;
        Poll::Ready(this.failure.take_if(|_| !has_read).map_or(Ok(()), Err))
    }
}

fn not_binary() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a text frame arrived, but only binary frames are supported")
}

/// A connection that breaks without a close frame has ended like any other.
fn end_of(error: FrameError) -> io::Result<()> {
    match error {
        FrameError::ConnectionClosed | FrameError::AlreadyClosed => Ok(()),
        FrameError::Io(error) => Err(error),
        error => Err(io::Error::new(io::ErrorKind::InvalidData, error)),
    }
}

fn broken(error: FrameError) -> io::Error {
    match error {
        FrameError::Io(error) => error,
        error => io::Error::new(io::ErrorKind::BrokenPipe, error),
    }
}

impl AsyncWrite for WebSocketStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        }
        ready!(Pin::new(&mut self.frames).poll_ready(cx)).map_err(broken)?;
        let taken = bytes.len().min(SEND_FRAME_MAX);
        let frame = Message::Binary(Bytes::copy_from_slice(&bytes[..taken]));
        Pin::new(&mut self.frames).start_send(frame).map_err(broken)?;
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.frames).poll_flush(cx).map_err(broken)
    }

    /// Closes with a status code. Java's AMQP clients loop forever on a close frame without a code.
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_closing {
            let is_ready = ready!(Pin::new(&mut self.frames).poll_ready(cx)).is_ok();
            self.is_closing = true;
            let code = if self.gateway.connections.closing().is_shut() {
                CloseCode::Away
            } else {
                CloseCode::Normal
            };
            let close = CloseFrame { code, reason: Default::default() };
            if is_ready {
                // A client that has already closed accepts no more frames.
                drop(Pin::new(&mut self.frames).start_send(Message::Close(Some(close))));
            }
        }
        match ready!(Pin::new(&mut self.frames).poll_close(cx)) {
            Ok(()) | Err(FrameError::ConnectionClosed | FrameError::AlreadyClosed) => Poll::Ready(Ok(())),
            Err(error) => Poll::Ready(Err(broken(error))),
        }
    }
}

/// Whether this is `/mqtt`, the default path of most MQTT libraries. The path isn't reserved: function apps get its other requests.
pub(super) fn is_default_path(path: &str) -> bool {
    path.trim_matches('/').eq_ignore_ascii_case("mqtt")
}

/// Whether a request opens a WebSocket at `/mqtt`, or at `/` as the .NET provisioning client does.
pub(super) fn opens_default_path(path: &str, headers: &http::HeaderMap) -> bool {
    (is_default_path(path) || path == "/") && headers.contains_key(header::SEC_WEBSOCKET_KEY)
}

/// Upgrades the connection. MQTT or AMQP then authenticates the client.
fn upgrade(call: &mut Call) -> Answer {
    let key = handshake_key(call)?.to_owned();
    let (protocol, handler) = spoken(call)?;
    let upgrade = call.take_upgrade();
    let upgrade = upgrade.ok_or_else(|| RestError::invalid("the connection can't be upgraded"))?;
    let peer = call.peer().clone();
    let gateway = call.context.gateway.clone();
    tokio::spawn(async move {
        match upgrade.await {
            Ok(upgraded) => handler(stream(upgraded, peer, gateway).await).await,
            Err(error) => tracing::debug!(%error, "the WebSocket upgrade failed"),
        }
    });
    let mut response: Response<Body> = reply::empty(StatusCode::SWITCHING_PROTOCOLS);
    reply::put(&mut response, header::CONNECTION.as_str(), "Upgrade");
    reply::put(&mut response, header::UPGRADE.as_str(), "websocket");
    reply::put(&mut response, header::SEC_WEBSOCKET_ACCEPT.as_str(), &derive_accept_key(key.as_bytes()));
    // An empty subprotocol in the response breaks Node's SDK, and a subprotocol that wasn't offered breaks every client.
    if let Some(protocol) = protocol {
        reply::put(&mut response, header::SEC_WEBSOCKET_PROTOCOL.as_str(), protocol);
    }
    Ok(response)
}

async fn stream(upgraded: Upgraded, peer: PeerInfo, gateway: Arc<DeviceGateway>) -> WebSocketStream {
    let mut config = WebSocketConfig::default();
    config.read_buffer_size = READ_BUFFER;
    // The protocol above collects its output, and counts it against the memory pool.
    config.write_buffer_size = 0;
    config.max_message_size = Some(FRAME_BYTES_MAX);
    config.max_frame_size = Some(FRAME_BYTES_MAX);
    let io = TokioIo::new(upgraded);
    let frames = tokio_tungstenite::WebSocketStream::from_raw_socket(io, Role::Server, Some(config)).await;
    WebSocketStream { frames, unread: Bytes::new(), failure: None, is_closing: false, peer, gateway }
}

/// The first supported subprotocol that the client offers, and its handler. The path of Event Hubs implies AMQP, even if the
/// client offers no subprotocol.
fn spoken(call: &Call) -> Result<(Option<&'static str>, WebSocketHandler), RestError> {
    let values = call.headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).into_iter();
    let offered = values.filter_map(|value| value.to_str().ok()).flat_map(|value| value.split(','));
    for protocol in offered.map(str::trim) {
        if let Some(mqtt) = MQTT.into_iter().find(|mqtt| protocol.eq_ignore_ascii_case(mqtt)) {
            return Ok((Some(mqtt), call.context.websocket.clone()));
        }
        if let Some(handler) = &call.context.amqp_websocket
            && let Some(amqp) = AMQP.into_iter().find(|amqp| protocol.eq_ignore_ascii_case(amqp))
        {
            return Ok((Some(amqp), handler.clone()));
        }
    }
    let is_of_event_hubs = call.path().to_ascii_lowercase().contains("servicebus");
    if let Some(handler) = &call.context.amqp_websocket
        && is_of_event_hubs
        && !call.headers.contains_key(header::SEC_WEBSOCKET_PROTOCOL)
    {
        return Ok((None, handler.clone()));
    }
    let text = "one of the subprotocols mqtt, mqttv3.1 and AMQPWSB10 must be offered";
    Err(RestError::coded(ErrorCode::FeatureNotSupported, text))
}

/// Checks the client's side of the handshake (RFC 6455 §4.2.1) and gives its key.
fn handshake_key(call: &Call) -> Result<&str, RestError> {
    let has_word = |name: http::HeaderName, word: &str| {
        let values = call.headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
        values.flat_map(|value| value.split(',')).any(|found| found.trim().eq_ignore_ascii_case(word))
    };
    if !has_word(header::UPGRADE, "websocket") || !has_word(header::CONNECTION, "upgrade") {
        return Err(RestError::invalid("this path is for websockets"));
    }
    if call.header(header::SEC_WEBSOCKET_VERSION.as_str()) != Some("13") {
        return Err(RestError::invalid("only version 13 of the WebSocket protocol is supported"));
    }
    call.header(header::SEC_WEBSOCKET_KEY.as_str())
        .filter(|key| key.len() == 24)
        .ok_or_else(|| RestError::invalid("sec-websocket-key is missing or malformed"))
}
