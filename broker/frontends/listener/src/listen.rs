//! Accepts the connections of devices and services: TCP with or without TLS, and QUIC.
//!
//! Each listener has one accept loop, which never waits for a peer. Each connection has its own task. All listeners of a node
//! share the connection limits (`connection_limits`). The number and the duration of TLS handshakes are limited too
//! (`handshake_limit`), because an unauthenticated peer already costs a task and a TLS state.

mod connection_limits;
mod handshake_limit;
pub(crate) mod proxy_protocol;
mod quic;
mod reserved_descriptors;
mod rsa;

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fleetline_access::networks::network_of;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::{Chained, PeerInfo};
use fleetline_hub::log_limit::LogLimit;
pub use fleetline_hub::socket_io::Stream;
use futures::FutureExt;
use futures::future::BoxFuture;
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::AsyncRead;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::task::coop::unconstrained;

use crate::tls;
pub use connection_limits::ConnectionLimits;
use connection_limits::Permit;
use handshake_limit::Handshakes;
pub use quic::{MQTT_QUIC, accept_quic};
use reserved_descriptors::is_for_clients;
pub use reserved_descriptors::keep_from_clients;
pub use rsa::WaitForRsa;

/// Long enough for several round trips over NB-IoT. An attacker gains nothing by it, because the oldest handshake is dropped
/// when there are too many.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
/// Some load balancers, such as AWS's NLB, send the header only with the client's first bytes.
const PROXY_HEADER_TIMEOUT: Duration = HANDSHAKE_TIMEOUT;
/// The usual limit on a listener's concurrent handshakes. They take about 30 MiB, and are more than a machine completes in a
/// second. Beyond the limit the oldest is dropped.
pub const HANDSHAKES_MAX: usize = 1024;
/// The listener on which a proxy reports the client's address in each HTTP request, instead of a PROXY header.
pub const HTTP_PLAIN: &str = "http-plain";
/// Connections that wait to be accepted.
const BACKLOG: i32 = 4096;
/// A listener lets other tasks run after it has started this many TLS handshakes. A handshake takes up to a millisecond of CPU
/// time, and every step of a connected device's message would queue behind all started handshakes.
const HANDSHAKES_PER_TURN: usize = 8;

/// A TLS connection. It is boxed, because it is large and is moved often.
pub type Tls = Box<tokio_rustls::server::TlsStream<TcpStream>>;

/// The resources that every listener needs.
#[derive(Clone)]
pub struct Listening {
    /// For settings and time.
    pub hub: Arc<dyn DeviceHub>,
    /// TLS, unless the listener is plain.
    pub tls: Option<Arc<ServerConfig>>,
    /// For the metrics: `mqtt`, `mqtt-plain`, `https`.
    pub name: &'static str,
    /// Handshakes at the same time, see [`HANDSHAKES_MAX`].
    pub handshakes_max: usize,
}

/// Opens a TCP listener with a long queue.
///
/// # Errors
/// The operating system's error.
pub fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Accepts connections until `closed` resolves. `serve` and `serve_tls` run one connection each. Then it closes the port and
/// returns the connections, which keep running. They include those in the kernel's queue, so that no client is cut off during its
/// handshake.
///
/// `limits` are shared with other listeners. `wait_for_rsa` is for a node that makes its RSA certificate when the first client
/// needs it.
pub async fn accept<P, T, PF, TF>(
    limits: Arc<ConnectionLimits>,
    wait_for_rsa: Option<WaitForRsa>,
    listening: Listening,
    listener: TcpListener,
    closed: impl Future<Output = ()> + Send,
    serve: P,
    serve_tls: T,
) -> JoinSet<()>
where
    P: Fn(TcpStream, PeerInfo) -> PF + Clone + Send + 'static,
    T: Fn(Tls, PeerInfo) -> TF + Clone + Send + 'static,
    PF: Future<Output = ()> + Send + 'static,
    TF: Future<Output = ()> + Send + 'static,
{
    let name = listening.name;
    let acceptor = Acceptor { shared: Shared::new(listening, limits, wait_for_rsa), serve, serve_tls };
    let mut connections = JoinSet::new();
    let mut closed = std::pin::pin!(closed);
    let mut started = 0;
    loop {
        while connections.try_join_next().is_some() {}
        let accepted = tokio::select! {
            biased;
            () = &mut closed => break,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((socket, address)) => {
                let before = connections.len();
                acceptor.spawn_connection(&mut connections, socket, address);
                // Refused connections don't count, so that they can't fill the backlog.
                started += connections.len() - before;
                if started >= HANDSHAKES_PER_TURN && acceptor.shared.listening.tls.is_some() {
                    started = 0;
                    tokio::task::yield_now().await;
                }
            }
            Err(error) => {
                // Usually the process is out of file descriptors, and other connections must end first.
                tracing::warn!(front = name, %error, "connection can't be accepted");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
    // The kernel has connected these already. The task's budget would end the loop after 128 of them.
    for _ in 0..BACKLOG {
        let Some(Ok((socket, address))) = unconstrained(listener.accept()).now_or_never() else { break };
        acceptor.spawn_connection(&mut connections, socket, address);
    }
    connections
}

/// A listener, and the functions that serve its connections.
struct Acceptor<P, T> {
    shared: Arc<Shared>,
    serve: P,
    serve_tls: T,
}

impl<P, T, PF, TF> Acceptor<P, T>
where
    P: Fn(TcpStream, PeerInfo) -> PF + Clone + Send + 'static,
    T: Fn(Tls, PeerInfo) -> TF + Clone + Send + 'static,
    PF: Future<Output = ()> + Send + 'static,
    TF: Future<Output = ()> + Send + 'static,
{
    /// Starts to serve a connection, unless a limit or an IP rule refuses it.
    fn spawn_connection(&self, connections: &mut JoinSet<()>, socket: TcpStream, address: SocketAddr) {
        let shared = self.shared.clone();
        let name = self.shared.listening.name;
        if !is_for_clients(&socket) {
            return refused(name, "descriptors");
        }
        if shared.limits.refuses_all(name) {
            return refused(name, "held_back");
        }
        // If this fails, small packets are only delayed.
        drop(socket.set_nodelay(true));
        let permit = if shared.limits.proxies.contains(address.ip()) {
            None
        } else {
            match admit(&shared.listening.hub, &shared.limits, address) {
                Ok(permit) => Some(permit),
                Err(reason) => return refused(name, reason),
            }
        };
        let opening: BoxFuture<'static, Option<BoxFuture<'static, ()>>> = match shared.listening.tls.clone() {
            None => {
                let serve = self.serve.clone();
                Box::pin(async move {
                    let (socket, address, permit) = shared.client_address(socket, address, permit).await?;
                    if shared.refuses_unknown(address) {
                        return None;
                    }
                    let peer = PeerInfo { address, certificate: None, chained: holding(&permit, never()) };
                    Some(served(permit, serve(socket, peer)))
                })
            }
            Some(config) => {
                let serve_tls = self.serve_tls.clone();
                Box::pin(async move {
                    let (tls, peer, permit) = shared.accept_tls(config, socket, address, permit).await?;
                    Some(served(permit, serve_tls(tls, peer)))
                })
            }
        };
        // The handshake's memory is freed before the connection is served.
        connections.spawn(async move {
            let opened = opening.await;
            if let Some(serving) = opened {
                serving.await;
            }
        });
    }
}

/// Applies the IP rules and the connection limits. The error is the metric's reason.
fn admit(
    hub: &Arc<dyn DeviceHub>,
    limits: &Arc<ConnectionLimits>,
    address: SocketAddr,
) -> Result<Arc<Permit>, &'static str> {
    if hub.settings().admits(address.ip()) { limits.take(address.ip()).map(Arc::new) } else { Err("address") }
}

/// A connection holds its permit until it ends.
fn served(permit: Arc<Permit>, serving: impl Future<Output = ()> + Send + 'static) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let _held = permit;
        serving.await;
    })
}

/// Puts the permit into the [`PeerInfo`], which HTTP keeps with the stream. A WebSocket can outlive its request.
fn holding(permit: &Arc<Permit>, chained: Chained) -> Chained {
    let permit = permit.clone();
    Arc::new(move |shown| {
        let _held = &permit;
        chained(shown)
    })
}

/// The state that all connections of a listener share.
struct Shared {
    listening: Listening,
    handshakes: Arc<Handshakes>,
    limits: Arc<ConnectionLimits>,
    wait_for_rsa: Option<WaitForRsa>,
}

impl Shared {
    fn new(
        listening: Listening,
        limits: Arc<ConnectionLimits>,
        wait_for_rsa: Option<WaitForRsa>,
    ) -> Arc<Shared> {
        let handshakes = Handshakes::new(listening.name, listening.handshakes_max);
        Arc::new(Shared { listening, handshakes, limits, wait_for_rsa })
    }

    /// Finds the client's address. A connection without a permit comes from a load balancer, which sends a PROXY header. Over
    /// plain HTTP each request has the address instead (`fleetline-http-front`).
    async fn client_address(
        &self,
        mut socket: TcpStream,
        address: SocketAddr,
        permit: Option<Arc<Permit>>,
    ) -> Option<(TcpStream, SocketAddr, Arc<Permit>)> {
        if let Some(permit) = permit {
            return Some((socket, address, permit));
        }
        match self.admit_proxied(&mut socket, address).await {
            Ok((address, permit)) => Some((socket, address, permit)),
            Err(reason) => {
                refused(self.listening.name, reason);
                None
            }
        }
    }

    /// Applies the IP rules and the connection limits to the client that a load balancer reports. The error is the metric's reason.
    async fn admit_proxied(
        &self,
        socket: &mut TcpStream,
        proxy: SocketAddr,
    ) -> Result<(SocketAddr, Arc<Permit>), &'static str> {
        let name = self.listening.name;
        // The connection counts while it waits for its header.
        let permit = self.limits.take_any()?;
        let client = if name == HTTP_PLAIN { None } else { read_proxy_header(name, socket, proxy).await? };
        match client {
            // `refuses_unknown` applies the IP rules.
            Some(client) if client == PeerInfo::UNKNOWN => Ok((client, Arc::new(permit))),
            Some(client) => {
                drop(permit);
                Ok((client, admit(&self.listening.hub, &self.limits, client)?))
            }
            // The balancer's own connection: a health check, or the requests of many clients.
            None => Ok((proxy, Arc::new(permit))),
        }
    }

    /// Applies the IP rules to a client whose address the balancer doesn't know. That waits until after the TLS handshake, because
    /// the health checks of some balancers, such as Google Cloud's, begin with `PROXY UNKNOWN`.
    fn refuses_unknown(&self, address: SocketAddr) -> bool {
        let is_refused = address == PeerInfo::UNKNOWN && !self.listening.hub.settings().admits(address.ip());
        if is_refused {
            refused(self.listening.name, "address");
        }
        is_refused
    }

    /// Runs a handshake within the limits on the number and the duration of handshakes, and reports its failure. Health checks
    /// connect and hang up, so only an error for which `is_of_tls` holds is worth a warning.
    async fn limit_handshake<T, E: Display>(
        &self,
        client: SocketAddr,
        handshake: impl Future<Output = Result<T, E>>,
        is_of_tls: impl Fn(&E) -> bool,
    ) -> Option<T> {
        let name = self.listening.name;
        let mut begun = self.handshakes.begin(network_of(client.ip())).await;
        // On a busy machine the client's last bytes may already be here, so the handshake is polled first.
        let reason = tokio::select! {
            biased;
            ended = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake) => match ended {
                Ok(Ok(connection)) => return Some(connection),
                Ok(Err(error)) if is_of_tls(&error) => {
                    log_refusal(name, client, &error.to_string());
                    "handshake"
                }
                Ok(Err(error)) => {
                    tracing::debug!(front = name, %error, "tls handshake failed");
                    "handshake"
                }
                Err(_) => "handshake_timeout",
            },
            () = begun.dropped() => "handshakes_max",
        };
        refused(name, reason);
        None
    }

    /// Performs the TLS handshake over TCP.
    async fn accept_tls(
        &self,
        config: Arc<ServerConfig>,
        socket: TcpStream,
        address: SocketAddr,
        permit: Option<Arc<Permit>>,
    ) -> Option<(Tls, PeerInfo, Arc<Permit>)> {
        let Listening { hub, name, .. } = &self.listening;
        let (socket, address, permit) = self.client_address(socket, address, permit).await?;
        // Boxed when it begins, so that a waiting connection doesn't keep room for it.
        let handshake =
            async { Box::pin(rsa::accept(config, socket, self.wait_for_rsa.as_ref())).await.map(Box::new) };
        let is_of_tls = |error: &io::Error| error.kind() == io::ErrorKind::InvalidData;
        let mut tls = self.limit_handshake(address, handshake, is_of_tls).await?;
        let session = tls.get_mut().1;
        session.set_buffer_limit(Some(16 << 10));
        if hub.settings().access.tls13_only
            && session.protocol_version() != Some(rustls::ProtocolVersion::TLSv1_3)
        {
            log_refusal(name, address, "the setting `access` allows only TLS 1.3");
            refused(name, "tls_version");
            return None;
        }
        if self.refuses_unknown(address) {
            return None;
        }
        let peer = peer_info(hub, address, session.peer_certificates());
        let chained = holding(&permit, peer.chained);
        Some((tls, PeerInfo { chained, ..peer }, permit))
    }
}

/// Reads a load balancer's header, and logs why it is missing. The error is the metric's reason.
async fn read_proxy_header(
    front: &'static str,
    socket: &mut (impl AsyncRead + Unpin),
    proxy: SocketAddr,
) -> Result<Option<SocketAddr>, &'static str> {
    static LOG: LogLimit = LogLimit::new();
    let reason = match tokio::time::timeout(PROXY_HEADER_TIMEOUT, proxy_protocol::read(socket)).await {
        Ok(Ok(client)) => return Ok(client),
        Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
            "it begins with no valid PROXY header"
        }
        // Health checks connect and hang up.
        Ok(Err(_)) => return Err("proxy"),
        Err(_) => "its PROXY header didn't arrive in time",
    };
    if let Some(suppressed) = LOG.allow((proxy.ip(), front, reason)) {
        tracing::warn!(front, %proxy, reason, suppressed, "refused a connection from an address in the option `proxies`");
    }
    Err("proxy")
}

/// The address and the certificate of a TLS peer.
pub fn peer_info(
    hub: &Arc<dyn DeviceHub>,
    address: SocketAddr,
    certificates: Option<&[CertificateDer<'_>]>,
) -> PeerInfo {
    let certificate = tls::shown(certificates);
    let chained: Chained = match certificate {
        None => never(),
        Some(_) => {
            let hub = hub.clone();
            Arc::new(move |shown| tls::is_chained(&hub.settings(), shown, hub.credential_time_ms() / 1000))
        }
    };
    PeerInfo { address, certificate, chained }
}

fn never() -> Chained {
    static NEVER: std::sync::OnceLock<Chained> = std::sync::OnceLock::new();
    NEVER.get_or_init(|| Arc::new(|_| false)).clone()
}

fn log_refusal(front: &'static str, client: SocketAddr, reason: &str) {
    static LOG: LogLimit = LogLimit::new();
    if let Some(suppressed) = LOG.allow((client.ip(), reason)) {
        tracing::warn!(front, %client, reason, suppressed, "a TLS handshake failed");
    }
}

fn refused(front: &'static str, reason: &'static str) {
    metrics::counter!("fleetline_front_refused_total", "front" => front, "reason" => reason).increment(1);
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_proxy_header_may_come_with_the_first_bytes_of_a_slow_client() {
        let proxy = "10.0.0.1:1".parse().unwrap();
        for (seconds, expected) in [(20, Ok(Some("10.1.2.3:4".parse().unwrap()))), (40, Err("proxy"))] {
            let (mut near, mut far) = tokio::io::duplex(256);
            let send = async {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                near.write_all(b"PROXY TCP4 10.1.2.3 10.0.0.1 4 8883\r\n").await.unwrap();
            };
            let (found, ()) = tokio::join!(read_proxy_header("test", &mut far, proxy), send);
            assert_eq!(found, expected);
        }
    }
}
