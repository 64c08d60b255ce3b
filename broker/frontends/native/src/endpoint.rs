//! Opens a node's QUIC endpoints, and holds the transport settings of the native protocol. In measurements, segmentation
//! offload and packet size mattered, and the other settings hardly did.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use fleetline_native::connection::ALPN;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    ConnectionId, ConnectionIdGenerator, Endpoint, EndpointConfig, IdleTimeout, MtuDiscoveryConfig,
    TransportConfig, VarInt,
};
use ring::rand::{SecureRandom, SystemRandom};
use socket2::{Domain, Protocol, Socket, Type};

use super::{QuicOptions, StartError};
use crate::limits::QuicLimits;

/// Bytes of the connection ids that this node gives.
const CONNECTION_ID_BYTES: usize = 8;

/// Streams that a caller may have open before it is known.
const STREAMS_BEFORE_HELLO: u32 = 2;

/// New connections that may wait to be accepted, like the backlog of a TCP listener.
const BACKLOG: usize = 4096;
/// The bytes that each of them may send meanwhile.
const BACKLOG_BYTES_PER_CONNECTION: u64 = 64 << 10;
/// How long a client on a slow link may take to answer a Retry.
const RETRY_TOKEN_LIFETIME: Duration = Duration::from_secs(30);
/// The largest UDP payload on Ethernet.
const ETHERNET_PAYLOAD_BYTES: u16 = 1472;

/// What differs between a node's QUIC endpoints.
pub struct EndpointOptions<'a> {
    /// The address to listen on.
    pub listen: SocketAddr,
    /// TLS of the server. It must allow TLS 1.3.
    pub tls: &'a rustls::ServerConfig,
    /// The name of the application protocol.
    pub alpn: &'a [u8],
    /// The key of the stateless resets, which must survive restarts. Each endpoint needs its own key, because it reveals the reset
    /// token of every connection ID that it doesn't know.
    pub reset_key: &'a [u8],
    /// The size of the socket's buffers and of its largest datagram.
    pub limits: &'a QuicLimits,
    /// The settings of each connection.
    pub transport: TransportConfig,
}

/// Opens a socket and its endpoint. Clients may change their address. The endpoint offers neither 0-RTT nor datagrams, and
/// resets the connections of the node's previous process.
///
/// # Errors
/// The TLS settings don't fit QUIC, or the socket can't be opened.
pub fn open_endpoint(options: EndpointOptions<'_>) -> Result<Endpoint, StartError> {
    let EndpointOptions { listen, tls, alpn, reset_key, limits, mut transport } = options;
    transport.datagram_receive_buffer_size(None);
    let mut server = quinn::ServerConfig::with_crypto(server_crypto(tls, alpn)?);
    server
        .transport_config(Arc::new(transport))
        .migration(true)
        .retry_token_lifetime(RETRY_TOKEN_LIFETIME)
        .max_incoming(BACKLOG)
        .incoming_buffer_size(BACKLOG_BYTES_PER_CONNECTION)
        .incoming_buffer_size_total(limits.socket_buffer_bytes as u64);
    let mut config = EndpointConfig::new(Arc::new(ring::hmac::Key::new(ring::hmac::HMAC_SHA256, reset_key)));
    config
        .cid_generator(|| Box::new(NodeIds))
        // After a restart every client needs a reset at once. A reset is smaller than its cause, so it amplifies nothing.
        .min_reset_interval(Duration::ZERO)
        .max_udp_payload_size(limits.mtu_upper_bound.max(ETHERNET_PAYLOAD_BYTES))
        .map_err(|error| StartError::Tls(error.to_string()))?;
    let in_socket = |error| StartError::Socket { listen, error };
    let socket = socket(listen, limits.socket_buffer_bytes).map_err(in_socket)?;
    Endpoint::new(config, Some(server), socket, Arc::new(quinn::TokioRuntime)).map_err(in_socket)
}

/// Opens the endpoint of the native protocol.
pub(super) fn open(options: &QuicOptions) -> Result<Endpoint, StartError> {
    let QuicOptions { listen, tls, reset_secret, limits } = options;
    let transport = transport(limits);
    open_endpoint(EndpointOptions {
        listen: *listen,
        tls,
        alpn: ALPN,
        reset_key: reset_secret,
        limits,
        transport,
    })
}

fn server_crypto(tls: &rustls::ServerConfig, alpn: &[u8]) -> Result<Arc<QuicServerConfig>, StartError> {
    let mut tls = tls.clone();
    tls.alpn_protocols = vec![alpn.to_vec()];
    tls.max_early_data_size = 0;
    let tls = Arc::new(tls);
    // Check the TLS settings now. Otherwise an incompatibility with QUIC would appear only at the first connection.
    rustls::quic::ServerConnection::new(tls.clone(), rustls::quic::Version::V1, Vec::new())
        .map_err(|error| StartError::Tls(error.to_string()))?;
    QuicServerConfig::try_from(tls).map(Arc::new).map_err(|error| StartError::Tls(error.to_string()))
}

/// The settings of the connections that this node opens to forward a client.
pub(super) fn upstream_config(
    tls: &rustls::ClientConfig,
    limits: &QuicLimits,
) -> Result<quinn::ClientConfig, StartError> {
    let mut tls = tls.clone();
    tls.alpn_protocols = vec![ALPN.to_vec()];
    let crypto = QuicClientConfig::try_from(tls).map_err(|error| StartError::Tls(error.to_string()))?;
    let mut transport = transport(limits);
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None)
        .receive_window(VarInt::from_u32(limits.connection_window))
        .keep_alive_interval(Some(limits.idle_timeout / 3));
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    config.transport_config(Arc::new(transport));
    Ok(config)
}

fn transport(limits: &QuicLimits) -> TransportConfig {
    let mut mtu = MtuDiscoveryConfig::default();
    mtu.upper_bound(limits.mtu_upper_bound);
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(STREAMS_BEFORE_HELLO))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .stream_receive_window(VarInt::from_u32(limits.stream_window))
        .receive_window(VarInt::from_u32(limits.anonymous_window))
        .send_window(limits.connection_window.into())
        .max_idle_timeout(IdleTimeout::try_from(limits.idle_timeout).ok())
        .mtu_discovery_config(Some(mtu))
        .enable_segmentation_offload(true);
    transport
}

/// A UDP socket with large buffers, as far as the kernel allows: with its default buffers bulk
/// traffic loses packets even on one machine.
fn socket(listen: SocketAddr, buffer_bytes: usize) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(listen), Type::DGRAM, Some(Protocol::UDP))?;
    if listen.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    for (direction, result) in [
        ("receive", socket.set_recv_buffer_size(buffer_bytes)),
        ("send", socket.set_send_buffer_size(buffer_bytes)),
    ] {
        if let Err(error) = result {
            tracing::warn!(direction, buffer_bytes, %error, "udp buffer could not be set");
        }
    }
    socket.set_nonblocking(true)?;
    socket.bind(&listen.into())?;
    Ok(socket.into())
}

/// Random connection ids. Every id is taken as possibly one of ours: packets of a former life of
/// this node must be answered with a stateless reset, and that life's ids are not known.
struct NodeIds;

impl ConnectionIdGenerator for NodeIds {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut id = [0u8; CONNECTION_ID_BYTES];
        SystemRandom::new().fill(&mut id).expect("the system gives random bytes");
        ConnectionId::new(&id)
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}
