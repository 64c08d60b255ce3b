//! How aircraft reach the hub: TCP to the node's MQTT port, TLS with the hub's name.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use fleetline_cli::Hub;
use fleetline_iothub::sas::SasKey;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// Opens connections.
pub(crate) trait Connector: Send + Sync + 'static {
    /// A connection.
    type Stream: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send;
    /// Connects, TLS included.
    fn dial(&self) -> impl Future<Output = std::io::Result<Self::Stream>> + Send;
}

/// The values that an aircraft needs to connect to the hub.
pub(crate) struct HubAccess<D> {
    /// The hub's name.
    pub(crate) hub: String,
    /// The ID scope under which the aircraft register.
    pub(crate) scope: String,
    /// The key of each device.
    pub(crate) keys: BTreeMap<String, SasKey>,
    pub(crate) dial: D,
}

/// Connections over TLS.
pub(crate) struct Tls {
    name: String,
    address: SocketAddr,
    config: Arc<ClientConfig>,
}

impl Tls {
    /// Connects to a hub's MQTT port, and trusts the CA from the hub's client files.
    pub(crate) fn new(hub: &Hub, address: SocketAddr) -> Tls {
        Tls { name: hub.name.clone(), address, config: hub.tls.clone() }
    }
}

impl Connector for Tls {
    type Stream = TlsStream<TcpStream>;

    async fn dial(&self) -> std::io::Result<TlsStream<TcpStream>> {
        let stream = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        let name = ServerName::try_from(self.name.clone()).map_err(std::io::Error::other)?;
        TlsConnector::from(self.config.clone()).connect(name, stream).await
    }
}
