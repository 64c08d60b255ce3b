//! The client side of MQTT over QUIC: a connection and its first bidirectional stream. The caller speaks MQTT on it.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;

use quinn::crypto::rustls::QuicClientConfig;
use quinn::{Connection, Endpoint, RecvStream, SendStream, TransportConfig, rustls};
use tokio::io::Join;

/// The transport settings of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuicProfile {
    /// The defaults of quinn: MTU discovery, an idle timeout of 30 seconds, and no pings.
    Defaults,
    /// No MTU probes that add bytes, and no idle timeout that ends connections while others are still being opened.
    Benchmark,
}

/// A UDP socket for QUIC connections.
#[derive(Debug)]
pub struct QuicClient {
    endpoint: Endpoint,
    host: String,
}

impl QuicClient {
    /// Binds a socket at `source`. The nodes' certificates must be valid for `host`.
    ///
    /// # Errors
    /// When the socket can't be bound, or `tls` doesn't allow TLS 1.3.
    pub fn new(
        source: IpAddr,
        host: &str,
        mut tls: rustls::ClientConfig,
        profile: QuicProfile,
    ) -> io::Result<QuicClient> {
        tls.alpn_protocols = vec![b"mqtt".to_vec()];
        let crypto = QuicClientConfig::try_from(tls).map_err(io::Error::other)?;
        let mut transport = TransportConfig::default();
        if profile == QuicProfile::Benchmark {
            transport.mtu_discovery_config(None).max_idle_timeout(None);
        }
        let mut config = quinn::ClientConfig::new(Arc::new(crypto));
        config.transport_config(Arc::new(transport));
        let mut endpoint = Endpoint::client((source, 0).into())?;
        endpoint.set_default_client_config(config);
        Ok(QuicClient { endpoint, host: host.to_owned() })
    }

    /// Connects, and opens the stream for CONNECT. The connection closes when both results are dropped.
    ///
    /// # Errors
    /// When the handshake fails.
    pub async fn connect(&self, node: SocketAddr) -> io::Result<(Connection, Join<RecvStream, SendStream>)> {
        let connection = self.endpoint.connect(node, &self.host).map_err(io::Error::other)?.await?;
        let (send, receive) = connection.open_bi().await?;
        Ok((connection, tokio::io::join(receive, send)))
    }

    /// Moves the connections to a new socket, as a client does when it notices another network.
    ///
    /// # Errors
    /// When the socket can't be bound.
    pub fn rebind(&self) -> io::Result<()> {
        self.endpoint.rebind(UdpSocket::bind((self.endpoint.local_addr()?.ip(), 0))?)
    }

    /// Waits until the dropped connections have finished closing.
    pub async fn wait_closed(&self) {
        self.endpoint.wait_idle().await;
    }
}
