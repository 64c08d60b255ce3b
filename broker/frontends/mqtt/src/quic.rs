//! MQTT over QUIC: presents the streams of a QUIC connection to the front end as one byte stream.
//!
//! The first bidirectional stream carries CONNECT. After the login a client may send packets on further *data streams*. `input`
//! merges whole packets from all streams. `routes` remembers where each answer and each message belongs, and `output` writes
//! it there.
//!
//! Invariants:
//! 1. The packets of one stream keep their order.
//! 2. An answer goes to the stream of its request, and a message to the stream of its subscription. If that stream is
//!    unidirectional or closed, the first stream is used.
//! 3. An incomplete packet from the client delays only other large packets, and only while memory is short. Packets to the client
//!    are written one after the other.
//! 4. The connection ends with its first stream.

mod input;
mod output;
mod routes;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use fleetline_access::peer::MoveRule;
use fleetline_hub::http::mount::PeerInfo;
use fleetline_hub::memory_pool::Purpose;
use fleetline_hub::memory_pool::input::BufferedInput;
use futures::future::BoxFuture;
use quinn::{Connection, IdleTimeout, RecvStream, SendStream, TransportConfig};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use self::input::{Input, InputLimits};
use self::output::Output;
use self::routes::Routes;
use crate::accept::{Transport, serve_stream};
use crate::context::MqttContext;
use crate::limits::silence_allowed;

/// The streams of each direction that a client may open at first. Each takes some memory, also if it is never used.
const STREAMS_AT_FIRST: u32 = 14;
/// The data streams of each direction that a client may have open at a time, once it has opened a data stream.
const DATA_STREAMS_MAX: u32 = 128;
/// The incomplete packets of one connection. A memory limit lowers it, but two of the largest packets are always allowed.
const INCOMPLETE_BYTES_MAX: usize = 32 << 20;
/// Longer than the longest keep-alive allows. So the node never ends a connection that MQTT still allows.
const IDLE_TIMEOUT: Duration = silence_allowed(u16::MAX).saturating_add(Duration::from_millis(1500));

/// The transport settings of a listener for MQTT over QUIC.
#[derive(Clone, Copy, Debug)]
pub struct QuicSettings {
    /// The receive window of a stream, in bytes. The send window of a connection is twice as large.
    pub window: u32,
    /// The silence after which the node sends a QUIC ping, so that the client's idle timeout doesn't end the connection.
    pub ping_interval: Option<Duration>,
}

impl QuicSettings {
    /// The settings for quinn.
    pub fn transport(self) -> TransportConfig {
        let mut transport = TransportConfig::default();
        transport
            .max_concurrent_bidi_streams(STREAMS_AT_FIRST.into())
            .max_concurrent_uni_streams(STREAMS_AT_FIRST.into())
            .stream_receive_window(self.window.into())
            .receive_window(self.window.into())
            .send_window(self.send_window())
            .max_idle_timeout(IdleTimeout::try_from(IDLE_TIMEOUT).ok())
            .keep_alive_interval(self.ping_interval)
            // The probes cost more bytes than a handshake, and are repeated at each new address.
            .mtu_discovery_config(None);
        transport
    }

    fn send_window(self) -> u64 {
        2 * u64::from(self.window)
    }
}

/// Runs a QUIC connection to its end. `first` is its first bidirectional stream, and `settings` are those of its listener.
/// Sets `moves` if the login depends on the address.
pub fn serve_quic(
    context: Arc<MqttContext>,
    settings: QuicSettings,
    connection: Connection,
    first: (SendStream, RecvStream),
    peer: PeerInfo,
    moves: MoveRule,
) -> BoxFuture<'static, ()> {
    let pool = context.gateway.hub.memory_pool();
    let of_clients = context.topics.get().map_or(0, |topics| topics.packet_bytes_max());
    let packet_bytes_max = of_clients.max(context.limits.packets.packet_bytes_max);
    let incomplete_bytes_max =
        pool.account(Purpose::Input).limit().min(INCOMPLETE_BYTES_MAX).max(2 * packet_bytes_max);
    let buffered = BufferedInput::default();
    let (send, receive) = first;
    let streams = Streams {
        output: Output::new(
            connection.clone(),
            send,
            pool.account(Purpose::QuicOutput),
            settings.send_window(),
        ),
        input: Input::new(
            connection,
            receive,
            InputLimits { packet_bytes_max, incomplete_bytes_max, window: settings.window, pool },
            buffered.clone(),
        ),
        routes: Routes::default(),
    };
    let transport = Transport { is_tls: false, moves: Some(moves), merged: Some(buffered) };
    Box::pin(serve_stream(context, Box::new(streams), peer, transport))
}

struct Streams {
    input: Input,
    routes: Routes,
    output: Output,
}

impl AsyncRead for Streams {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Streams { input, routes, .. } = self.get_mut();
        if buffer.remaining() > 0 {
            let count = ready!(input.poll_read(routes, buffer.initialize_unfilled(), cx))?;
            buffer.advance(count);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Streams {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Streams { output, routes, .. } = self.get_mut();
        output.poll_write(routes, bytes, cx)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.output.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.output.poll_flush(cx))?;
        Poll::Ready(self.output.finish())
    }
}
