//! Logs devices in over TLS or over QUIC, with the same TLS configuration and the same CONNECT.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use fleetline_local_cluster::{QuicClient, QuicProfile, Relay};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, SignatureScheme};
use tokio_rustls::TlsConnector;

use crate::Outcome;
use crate::mqtt::brokers::Brokers;
use crate::mqtt::dial::{self, HOST, Login, Stream};

/// Devices share this many UDP sockets, because quinn reserves megabytes of buffers for each.
const SOCKETS_MAX: usize = 100;

#[derive(Clone, Copy)]
pub enum Protocol {
    Tls,
    Quic,
}

enum Connector {
    Tls(TlsConnector),
    Quic(Vec<QuicClient>),
}

pub struct Client {
    connector: Connector,
    login: Login,
    full_handshakes: Arc<FullHandshakes>,
}

/// Counts full handshakes, because quinn doesn't report resumption. Only in those does a node ask for a client certificate.
#[derive(Debug, Default)]
struct FullHandshakes(AtomicUsize);

impl ResolvesClientCert for FullHandshakes {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.0.fetch_add(1, Ordering::Relaxed);
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

/// One of many loopback addresses, because a node may limit the connections of each.
pub fn source(number: usize) -> IpAddr {
    IpAddr::from([127, 0, 1, (number % 254) as u8 + 1])
}

impl Client {
    /// A client for this many devices. A single device resumes its session when it connects again.
    pub fn new(protocol: Protocol, node: &Brokers, devices: usize) -> Outcome<Client> {
        let mut tls = ClientConfig::clone(node.tls()?.ok_or("the node has no TLS")?.config());
        let full_handshakes = Arc::new(FullHandshakes::default());
        tls.client_auth_cert_resolver = full_handshakes.clone();
        if devices == 1 {
            tls.resumption = Resumption::default();
        }
        let connector = match protocol {
            Protocol::Tls => Connector::Tls(Arc::new(tls).into()),
            Protocol::Quic => {
                let socket =
                    |number| QuicClient::new(source(number), HOST, tls.clone(), QuicProfile::Benchmark);
                Connector::Quic((0..devices.min(SOCKETS_MAX)).map(socket).collect::<Result<_, _>>()?)
            }
        };
        Ok(Client { connector, login: node.login.clone(), full_handshakes })
    }

    /// The socket of a device, if the protocol is QUIC.
    pub fn quic(&self, number: usize) -> Option<&QuicClient> {
        match &self.connector {
            Connector::Tls(_) => None,
            Connector::Quic(sockets) => sockets.get(number % SOCKETS_MAX),
        }
    }

    /// Connects a device, and waits for its CONNACK.
    pub async fn connect(&self, address: SocketAddr, number: usize) -> Outcome<Box<dyn Stream>> {
        let connect = self.login.connect(number)?;
        match &self.connector {
            Connector::Tls(tls) => dial::any(address, Some(tls), &connect).await,
            Connector::Quic(sockets) => dial::quic(address, &sockets[number % SOCKETS_MAX], &connect).await,
        }
    }

    /// A relay for the client's protocol, without loss.
    pub async fn relay(&self, node: SocketAddr, round_trip: Duration) -> Outcome<Relay> {
        Ok(match self.connector {
            Connector::Tls(_) => Relay::tcp(node, round_trip).await?,
            Connector::Quic(_) => Relay::udp(node, source(0), round_trip, || false).await?,
        })
    }

    /// Fails unless every connection after the first has resumed its session.
    pub fn check_one_full_handshake(&self) -> Outcome<()> {
        match self.full_handshakes.0.load(Ordering::Relaxed) {
            1 => Ok(()),
            count => Err(format!("{count} handshakes were full, but only the first should be").into()),
        }
    }
}
