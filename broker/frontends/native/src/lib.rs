//! The native front end: `fleetline/1` over QUIC.
//!
//! [`QuicFront::start`] opens the socket and one accept loop; each connection has one task, each of
//! its streams another (and no task is ever made per batch). What a stream does is decided by its
//! first frame: a call (`call`), an append stream (`append`), a read stream (`read`). All of them
//! end in the [`Hub`] trait, unless the client has asked for another node ([`forward`]).
//!
//! Invariants:
//! 1. A connection does nothing before its hello is answered; until then, and for callers without
//!    an identity, it may send 8 KiB.
//! 2. Connections, handshakes, streams, credit, and a window's batches and bytes are all limited. A full window
//!    pauses reading from its stream, so the limit reaches the client as QUIC flow control.
//! 3. A node that restarts with the same secret resets the connections of its previous process, so clients notice the
//!    restart immediately instead of after the idle timeout.
//! 4. At shutdown, accepted batches are acknowledged, and clients are told to use another node.
//!
//! Not here: TLS material and what a certificate may do (the [`Authorizer`]), leadership, retries.
#![deny(missing_docs)]

pub mod access;
mod append;
mod audit;
mod call;
mod connection;
mod connection_metrics;
mod context;
mod endpoint;
pub mod forward;
pub mod limits;
mod read;
pub mod remote_metadata;
mod stream;
mod unread_limit;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::memory_pool::MemoryPool;
use fleetline_hub::stream::Hub;
use fleetline_native::connection::CloseCode;
use quinn::{Endpoint, Incoming, VarInt};
use thiserror::Error;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use crate::access::Authorizer;
use crate::connection_metrics::{Held, Meters};
pub use crate::endpoint::{EndpointOptions, open_endpoint};
use crate::forward::{Forwarder, Forwarding};
use crate::limits::{LimitError, QuicLimits};

/// The optional features that this server announces in its hello.
pub(crate) const FEATURES: &[&str] = &[];

/// How long [`QuicFront::shutdown`] waits for the close packets to leave.
const CLOSE_WAIT: Duration = Duration::from_secs(1);

/// The options of the native listener.
#[derive(Clone)]
pub struct QuicOptions {
    /// The address to listen on. Port 0 picks a free port, which [`QuicFront::local_addr`] returns.
    pub listen: SocketAddr,
    /// TLS of the server. It must allow TLS 1.3 and ask for a client certificate without insisting
    /// on one; the ALPN name is set here.
    pub tls: Arc<rustls::ServerConfig>,
    /// A node secret that survives restarts. The stateless reset tokens are derived from it, so that connections of
    /// the node's previous process are reset.
    pub reset_secret: [u8; 32],
    /// Bounds.
    pub limits: QuicLimits,
}

/// Why the listener did not start.
#[derive(Debug, Error)]
pub enum StartError {
    /// An invalid limit.
    #[error(transparent)]
    Limit(#[from] LimitError),
    /// The TLS settings don't fit QUIC.
    #[error("tls settings do not fit quic, which needs tls 1.3 and its aes-128-gcm suite: {0}")]
    Tls(String),
    /// The socket can't be opened.
    #[error("udp socket on {listen} can't be opened: {error}")]
    Socket {
        /// The address.
        listen: SocketAddr,
        /// The operating system's error.
        error: io::Error,
    },
}

/// The running native listener.
pub struct QuicFront {
    endpoint: Endpoint,
    local: SocketAddr,
    draining: watch::Sender<bool>,
    accept: JoinHandle<()>,
}

impl QuicFront {
    /// Opens the socket and begins to accept connections. Must be called inside a tokio runtime. With `forwarding`, clients
    /// can reach the other nodes through this listener.
    ///
    /// # Errors
    /// [`StartError`] names the invalid limit, TLS setting or address.
    pub fn start(
        options: QuicOptions,
        hub: Arc<dyn Hub>,
        authorizer: Arc<dyn Authorizer>,
        forwarding: Option<Forwarding>,
    ) -> Result<QuicFront, StartError> {
        options.limits.check()?;
        let endpoint = endpoint::open(&options)?;
        let local =
            endpoint.local_addr().map_err(|error| StartError::Socket { listen: options.listen, error })?;
        let forwarder = match forwarding {
            Some(Forwarding { tls, members }) => {
                let config = endpoint::upstream_config(&tls, &options.limits)?;
                Some(Forwarder { endpoint: endpoint.clone(), config, members })
            }
            None => None,
        };
        let (draining, watching) = watch::channel(false);
        let shared = Arc::new(Shared {
            meters: Meters::new(&options.limits),
            limits: options.limits,
            pool: hub.memory_pool(),
            hub,
            authorizer,
            forwarder,
            draining: watching,
            refusals: LogLimit::new(),
            handshaking: AtomicUsize::new(0),
        });
        let accept = tokio::spawn(accept_loop(endpoint.clone(), shared));
        Ok(QuicFront { endpoint, local, draining, accept })
    }

    /// Where it listens.
    pub fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// Stops accepting, lets streams answer what they have taken for up to `grace`, then closes all
    /// connections with a code that sends clients to other nodes.
    pub async fn shutdown(mut self, grace: Duration) {
        self.draining.send_replace(true);
        if tokio::time::timeout(grace, &mut self.accept).await.is_err() {
            tracing::warn!(grace_ms = grace.as_millis() as u64, "streams were cut off at shutdown");
        }
        self.accept.abort();
        self.endpoint.close(VarInt::from_u32(CloseCode::ShuttingDown.code()), b"node is shutting down");
        let _ = tokio::time::timeout(CLOSE_WAIT, self.endpoint.wait_idle()).await;
    }
}

impl Drop for QuicFront {
    fn drop(&mut self) {
        self.accept.abort();
        self.endpoint.close(VarInt::from_u32(CloseCode::ShuttingDown.code()), b"the listener was dropped");
    }
}

/// The state that all connections share.
pub(crate) struct Shared {
    pub limits: QuicLimits,
    pub meters: Meters,
    pub hub: Arc<dyn Hub>,
    pub pool: MemoryPool,
    pub authorizer: Arc<dyn Authorizer>,
    pub forwarder: Option<Forwarder>,
    /// Turns true once, at shutdown.
    pub draining: watch::Receiver<bool>,
    /// Limits the log lines about refused certificates.
    pub refusals: LogLimit,
    /// Connections whose hello has not been answered.
    handshaking: AtomicUsize,
}

/// Counts a connection as in its handshake, until dropped.
pub(crate) struct Handshaking {
    shared: Arc<Shared>,
    _gauge: Held,
}

impl Handshaking {
    fn new(shared: &Arc<Shared>) -> Handshaking {
        shared.handshaking.fetch_add(1, Ordering::Relaxed);
        Handshaking { shared: shared.clone(), _gauge: Held::one(&shared.meters.handshakes) }
    }
}

impl Drop for Handshaking {
    fn drop(&mut self) {
        self.shared.handshaking.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Accepts connections until shutdown, then waits for those that are open.
async fn accept_loop(endpoint: Endpoint, shared: Arc<Shared>) {
    let mut connections = JoinSet::new();
    let mut draining = shared.draining.clone();
    loop {
        tokio::select! {
            incoming = endpoint.accept() => match incoming {
                Some(incoming) => admit(incoming, &shared, &mut connections),
                None => break,
            },
            Some(_) = connections.join_next(), if !connections.is_empty() => {}
            _ = draining.wait_for(|draining| *draining) => break,
        }
    }
    endpoint.set_server_config(None);
    while connections.join_next().await.is_some() {}
}

/// Decides at the first packet: take it, refuse it, or have the address proven first.
fn admit(incoming: Incoming, shared: &Arc<Shared>, connections: &mut JoinSet<()>) {
    let limits = &shared.limits;
    if connections.len() >= limits.connections_max {
        shared.meters.refused.increment(1);
        incoming.refuse();
        return;
    }
    let crowded = shared.handshaking.load(Ordering::Relaxed) >= limits.handshakes_max;
    if crowded && !incoming.remote_address_validated() {
        shared.meters.retried.increment(1);
        // An incoming that can't be retried (it holds a token already) is dropped, which refuses it.
        let _ = incoming.retry();
        return;
    }
    let handshaking = Handshaking::new(shared);
    connections.spawn(connection::serve(incoming, shared.clone(), handshaking));
}
