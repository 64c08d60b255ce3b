//! The real transport: TCP with mutual TLS 1.3, a connection per peer and lane.
//!
//! `broker/node` starts one; `raft/driver` sends through it. The requester makes the connection;
//! requests and answers share it, matched by request id. Frames are drawn in `frame`, the handshake
//! in `tcp/handshake`, queues in `tcp/connection`, reconnecting in `tcp/link`, the peers' addresses in
//! `tcp/addresses`, and choosing among them in `tcp/dial`.
//!
//! The crate's invariants apply. TCP provides ordering and detects a dead process. This module adds peer
//! authentication (certificate and hello) and byte limits.
//!
//! Not here: certificates (`fleetline-auth` makes the rustls configurations), and seeds.

mod accept;
mod addresses;
mod connection;
mod dial;
mod handshake;
mod incarnation;
mod inspect;
mod link;
mod presence;
mod refusals;
mod start_exchange;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use fleetline_types::NodeId;
use parking_lot::{Mutex, RwLock};
use rustls::pki_types::CertificateDer;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use self::addresses::AddressBook;
use self::connection::{Connection, KEEP_ALIVE, Limits, SILENCE_MAX};
pub use self::incarnation::Incarnation;
pub use self::inspect::{certificate_at, is_certified_at};
use self::link::Peer;
use self::presence::Presence;
pub use self::presence::Silence;
use self::refusals::RefusalLog;
pub use self::refusals::{Encounter, OnEncounter};
pub use self::start_exchange::HistoryStore;
use self::start_exchange::Starts;
use crate::metric_definitions::TransportMetrics;
use crate::rng::Rng;
use crate::{
    Lane, PeerAddress, PeerHandler, PeerMessage, PeerTransport, RefusedReason, ReplyFuture, TransportError,
};

/// The application protocol of peer connections.
const ALPN: &[u8] = b"fleetline-peer/2";

/// Tells the node that a certificate names; `None` when it names none of this cluster.
pub type Identify = Arc<dyn Fn(&CertificateDer<'_>) -> Option<NodeId> + Send + Sync>;

/// Told why a peer refuses this node. Must not block.
pub type Refused = Arc<dyn Fn(NodeId, RefusedReason, &str) + Send + Sync>;

/// Whether a node may connect with this disk incarnation.
pub type Admit = Arc<dyn Fn(NodeId, &str) -> bool + Send + Sync>;

/// Says whether a node was permanently removed from the cluster, so that its connections are refused.
pub type IsRemoved = Arc<dyn Fn(NodeId) -> bool + Send + Sync>;

/// Whether this node's era has replaced the earlier ones. A restored copy that is only being tried has not.
pub type IsEraFinal = Arc<dyn Fn() -> bool + Send + Sync>;

/// Where to listen for peers.
#[derive(Debug)]
pub enum Listen {
    /// Bind this address; port 0 picks one.
    Address(SocketAddr),
    /// Take this listener, which is bound already.
    Bound(std::net::TcpListener),
}

/// How to start a [`TcpTransport`].
pub struct TcpOptions {
    /// This node.
    pub node: NodeId,
    /// The cluster's name; peers of another are refused.
    pub cluster: String,
    /// How often the cluster was recovered after it had lost a majority, as this node knows. Default 0. Peers of an
    /// earlier era are refused: they would take up again what was given up.
    pub era: u32,
    /// The identity of this node's data directory and process start, which is sent to peers. See [`Incarnation`].
    pub disk_incarnation: String,
    /// Where peers connect to.
    pub listen: Listen,
    /// The `host:port` that this node announces in its handshakes. Default: the address of its listener.
    pub advertised: Option<String>,
    /// Must ask for client certificates; the ALPN is set by the transport.
    pub server_tls: Arc<rustls::ServerConfig>,
    /// Must present this node's certificate; the ALPN is set by the transport.
    pub client_tls: Arc<rustls::ClientConfig>,
    /// The most bytes of head and body in a message. Default 16 MiB. Must be equal on all nodes.
    pub frame_bytes_max: usize,
    /// The most bytes that wait to be written, per peer and lane. Default 8 MiB. Higher absorbs
    /// longer stalls and costs memory; too low stops pipelining.
    pub lane_queue_bytes_max: usize,
    /// Connections that may be in the handshake at once. Default 256.
    pub unauthenticated_max: usize,
    /// How long a handshake may take that a peer began. Default 10 s.
    pub handshake_timeout: Duration,
    /// How long making a connection may take, handshake included. Default 3 s.
    pub connect_timeout: Duration,
    /// Reads the node id out of a certificate.
    pub identify: Identify,
    /// Decides by disk incarnation whether a node may connect. Default: all. Independent of it, a
    /// node is refused while it is connected with another disk.
    pub admit: Admit,
    /// Knows the nodes that are out. Default: none.
    pub is_removed: IsRemoved,
    /// Knows the nodes that a recovery in this era has given up. They are told to stop permanently. Default: none.
    pub is_given_up: IsRemoved,
    /// Nodes of an earlier era are always refused. They are told to stop permanently only if this returns true, which
    /// is the default.
    pub is_era_final: IsEraFinal,
    /// This node may call nodes of an earlier era. Until its era is final, its hello then doesn't make them stop.
    /// Default: false.
    pub may_call_earlier_era: bool,
    /// When a connected but silent peer counts as down. Default: never.
    pub silence: Silence,
    /// Receives the reason when a peer refuses this node. Default: does nothing.
    pub on_refused: Refused,
    /// Receives the failed handshakes that point to another hub. Default: does nothing.
    pub on_encounter: OnEncounter,
}

impl TcpOptions {
    /// Options with defaults for all bounds.
    pub fn new(
        node: NodeId,
        cluster: impl Into<String>,
        disk_incarnation: impl Into<String>,
        listen: Listen,
        server_tls: Arc<rustls::ServerConfig>,
        client_tls: Arc<rustls::ClientConfig>,
        identify: Identify,
    ) -> TcpOptions {
        TcpOptions {
            node,
            cluster: cluster.into(),
            era: 0,
            disk_incarnation: disk_incarnation.into(),
            listen,
            advertised: None,
            server_tls,
            client_tls,
            frame_bytes_max: 16 * 1024 * 1024,
            lane_queue_bytes_max: 8 * 1024 * 1024,
            unauthenticated_max: 256,
            handshake_timeout: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(3),
            identify,
            admit: Arc::new(|_, _| true),
            is_removed: Arc::new(|_| false),
            is_given_up: Arc::new(|_| false),
            is_era_final: Arc::new(|| true),
            may_call_earlier_era: false,
            silence: Silence { pulse: KEEP_ALIVE, limit: SILENCE_MAX },
            on_refused: Arc::new(|_, _, _| {}),
            on_encounter: Arc::new(|_| {}),
        }
    }
}

/// Peers over TCP and TLS. Must be started inside a tokio runtime.
#[derive(derive_more::Debug)]
#[debug("TcpTransport({} at {local_addr})", shared.node)]
pub struct TcpTransport {
    shared: Arc<Shared>,
    local_addr: SocketAddr,
    has_one_append_lane: AtomicBool,
    /// Yields `None` when the last task has ended.
    all_ended: tokio::sync::Mutex<mpsc::Receiver<()>>,
}

/// The state that all tasks of a transport share.
#[derive(derive_more::Deref)]
pub(crate) struct Shared {
    /// The options, with the ALPN of peer connections in their TLS configurations.
    #[deref]
    options: TcpOptions,
    limits: Limits,
    handler: Arc<dyn PeerHandler>,
    presence: Arc<Presence>,
    starts: Starts,
    metrics: TransportMetrics,
    peers: RwLock<BTreeMap<NodeId, Arc<Peer>>>,
    addresses: AddressBook,
    /// Connections that peers made, by peer and lane.
    inbound: Mutex<BTreeMap<(NodeId, usize), Arc<Connection>>>,
    refusal_log: Mutex<RefusalLog>,
    jitter: Mutex<Rng>,
    stopped: watch::Sender<bool>,
    /// Every task holds a clone of this; gone after shutdown began.
    alive: Mutex<Option<mpsc::Sender<()>>>,
}

impl TcpTransport {
    /// Binds the listener and begins to take connections. Copies of data directories are found by their
    /// [history](crate::starts). The incarnation in `options` must be that of `history`.
    ///
    /// # Errors
    /// When the address can't be bound, or a limit is zero or beyond what a frame can say.
    pub fn start(
        mut options: TcpOptions,
        handler: Arc<dyn PeerHandler>,
        history: Arc<dyn HistoryStore>,
    ) -> io::Result<Arc<TcpTransport>> {
        check(&options)?;
        // The options outlive the listener, so they must not keep its socket.
        let unbound = Listen::Address(SocketAddr::from(([0, 0, 0, 0], 0)));
        let listener = bind(std::mem::replace(&mut options.listen, unbound))?;
        let local_addr = listener.local_addr()?;
        let (alive, all_ended) = mpsc::channel(1);
        Arc::make_mut(&mut options.server_tls).alpn_protocols = vec![ALPN.to_vec()];
        Arc::make_mut(&mut options.client_tls).alpn_protocols = vec![ALPN.to_vec()];
        let presence = Presence::new(handler.clone(), options.silence);
        let advertised = options.advertised.clone().unwrap_or_else(|| local_addr.to_string());
        let shared = Arc::new(Shared {
            limits: Limits {
                frame_bytes_max: options.frame_bytes_max,
                queue_bytes_max: options.lane_queue_bytes_max,
                answer_bytes_max: Arc::new(AtomicUsize::new(options.lane_queue_bytes_max)),
                pulse: options.silence.pulse,
            },
            presence: Arc::new(presence),
            starts: Starts::new(history),
            handler,
            metrics: TransportMetrics::new(options.lane_queue_bytes_max, options.unauthenticated_max),
            peers: RwLock::new(BTreeMap::new()),
            addresses: AddressBook::new(advertised, local_addr),
            inbound: Mutex::new(BTreeMap::new()),
            refusal_log: Mutex::default(),
            // Seeded from the standard library's random keys. Jitter only needs to differ between nodes.
            jitter: Mutex::new(Rng::new(RandomState::new().build_hasher().finish())),
            stopped: watch::Sender::new(false),
            alive: Mutex::new(Some(alive)),
            options,
        });
        tokio::spawn(accept::listen(shared.clone(), listener));
        Ok(Arc::new(TcpTransport {
            shared,
            local_addr,
            has_one_append_lane: AtomicBool::new(false),
            all_ended: tokio::sync::Mutex::new(all_ended),
        }))
    }

    /// Sends all appends to a peer over one connection, so that more of them share a write. A second connection only helps a
    /// node that has cores to spare for its encryption. To keep the order of appends, call this before the first is sent.
    pub fn use_one_append_lane(&self) {
        self.has_one_append_lane.store(true, Ordering::Relaxed);
    }

    /// Raises the bytes of unwritten answers beyond which a connection is closed. The default is
    /// [`TcpOptions::lane_queue_bytes_max`]. Answers can't wait for room, so the limit must hold those that finish together.
    pub fn raise_answer_limit(&self, bytes: usize) {
        self.shared.limits.answer_bytes_max.fetch_max(bytes, Ordering::Relaxed);
    }

    /// The address that the listener is bound to.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Connections refused for this reason since the start.
    pub fn refused(&self, reason: RefusedReason) -> u64 {
        self.shared.metrics.refused(reason)
    }
}

#[async_trait]
impl PeerTransport for TcpTransport {
    fn set_peer(&self, node: NodeId, address: PeerAddress) {
        let mut peers = self.shared.peers.write();
        if self.shared.is_stopped() {
            return;
        }
        match peers.get(&node) {
            Some(peer) => peer.set_address(&address.address),
            None => {
                peers.insert(node, Arc::new(Peer::new(node, address.address)));
            }
        }
    }

    fn peers(&self) -> Vec<NodeId> {
        self.shared.peers.read().keys().copied().collect()
    }

    fn remove_peer(&self, node: NodeId) {
        let peer = self.shared.peers.write().remove(&node);
        if let Some(peer) = peer {
            peer.close();
        }
        self.shared.addresses.forget(node);
        let inbound = self.shared.inbound.lock();
        inbound.iter().filter(|((peer, _), _)| *peer == node).for_each(|(_, connection)| connection.close());
    }

    async fn send(
        &self,
        to: NodeId,
        lane: Lane,
        message: PeerMessage,
    ) -> Result<ReplyFuture, TransportError> {
        let len = message.len();
        let limit = self.shared.limits.frame_bytes_max;
        if len > limit {
            return Err(TransportError::TooLarge { len, limit });
        }
        if self.shared.is_stopped() {
            return Err(TransportError::Closed);
        }
        let peer = self.shared.peers.read().get(&to).cloned();
        let peer = peer.ok_or(TransportError::UnknownPeer(to))?;
        let lane = match lane {
            Lane::Append(_) if self.has_one_append_lane.load(Ordering::Relaxed) => Lane::Append(0),
            other => other,
        };
        let connection = peer.link(lane).connection(&self.shared).await;
        match connection {
            Ok(connection) => connection.request(message).await,
            Err(_) if self.shared.is_stopped() => Err(TransportError::Closed),
            Err(error) => Err(error),
        }
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.shared.presence.is_up(node)
    }

    fn has_connection_from(&self, node: NodeId) -> bool {
        let inbound = self.shared.inbound.lock();
        inbound.iter().any(|((peer, _), connection)| *peer == node && !connection.is_closed())
    }

    fn has_connection_to(&self, node: NodeId) -> bool {
        let peer = self.shared.peers.read().get(&node).cloned();
        peer.is_some_and(|peer| peer.is_connected()) && self.is_up(node)
    }

    async fn reaches_advertised_address(&self, node: NodeId) -> bool {
        let Some(address) = self.shared.addresses.advertised(node) else { return true };
        let check = dial::leads_to(&self.shared, &address, node);
        self.has_connection_to(node) && timeout(self.shared.connect_timeout, check).await.unwrap_or(false)
    }

    fn suggest_address(&self, node: NodeId, address: SocketAddr) {
        if self.shared.addresses.suggest(node, address) {
            self.shared.end_back_off(node);
        }
    }

    fn reached_addresses(&self) -> watch::Receiver<BTreeMap<NodeId, SocketAddr>> {
        self.shared.addresses.watch_reached()
    }

    async fn shutdown(&self) {
        self.shared.stop();
        let _ = self.all_ended.lock().await.recv().await;
    }
}

impl Drop for TcpTransport {
    fn drop(&mut self) {
        self.shared.stop();
    }
}

impl Shared {
    pub(crate) fn is_stopped(&self) -> bool {
        *self.stopped.borrow()
    }

    /// Waits for shutdown.
    pub(crate) async fn stopped(&self) {
        // The sender lives in self, so waiting can't fail.
        let _ = self.stopped.subscribe().wait_for(|stopped| *stopped).await;
    }

    /// The guard that a new task holds until it ends.
    pub(crate) fn alive(&self) -> Option<mpsc::Sender<()>> {
        self.alive.lock().clone()
    }

    /// A handshake has told where `node` is. It may have joined while this node was away, and is a peer from now on.
    pub(crate) fn on_moved(&self, node: NodeId) {
        if let Some(address) = self.addresses.advertised(node) {
            let mut peers = self.peers.write();
            if !self.is_stopped() {
                peers.entry(node).or_insert_with(|| Arc::new(Peer::new(node, address)));
            }
        }
        self.end_back_off(node);
    }

    /// The peer may be reachable again, so the next send need not wait for the back-off.
    pub(crate) fn end_back_off(&self, peer: NodeId) {
        let peer = self.peers.read().get(&peer).cloned();
        if let Some(peer) = peer {
            peer.forget_back_off();
        }
    }

    fn stop(&self) {
        let peers = {
            let mut peers = self.peers.write();
            self.stopped.send_replace(true);
            std::mem::take(&mut *peers)
        };
        peers.values().for_each(|peer| peer.close());
        self.inbound.lock().values().for_each(|connection| connection.close());
        self.alive.lock().take();
    }
}

fn check(options: &TcpOptions) -> io::Result<()> {
    let invalid = |text: String| Err(io::Error::new(io::ErrorKind::InvalidInput, text));
    let bytes_max = 1 << 30;
    for (name, value) in
        [("frame_bytes_max", options.frame_bytes_max), ("lane_queue_bytes_max", options.lane_queue_bytes_max)]
    {
        if value == 0 || value > bytes_max {
            return invalid(format!("{name} is {value}; give 1 to {bytes_max} bytes"));
        }
    }
    if options.unauthenticated_max == 0 || options.unauthenticated_max > 65_536 {
        return invalid(format!("unauthenticated_max is {}; give 1 to 65536", options.unauthenticated_max));
    }
    for (name, text) in [("cluster", &options.cluster), ("disk_incarnation", &options.disk_incarnation)] {
        if text.is_empty() || text.len() > 255 {
            return invalid(format!("{name} has {} bytes; give 1 to 255", text.len()));
        }
    }
    Ok(())
}

fn bind(listen: Listen) -> io::Result<TcpListener> {
    let listener = match listen {
        Listen::Bound(listener) => listener,
        Listen::Address(address) => {
            let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
            // A restarted node takes its port back while old connections are in TIME_WAIT.
            socket.set_reuse_address(true)?;
            socket.bind(&address.into())?;
            socket.listen(1024)?;
            socket.into()
        }
    };
    listener.set_nonblocking(true)?;
    TcpListener::from_std(listener)
}
