//! The connection to one node, which all requests to that node share.
//!
//! The connection is opened on demand and reopened when it is lost. All waiters share one attempt, which survives
//! their cancellation so that the next caller continues it. After a failure, calls fail immediately for a short time
//! (with jitter), so that callers try other nodes.
//!
//! If the node's own address fails or stays silent, the endpoints are asked to forward the connection. They are not asked
//! for a node that is known to be down, or whose address worked until a moment ago, so forwarding doesn't slow a failover.
//!
//! Read streams have connections of their own ([`Lane`]), so that answers never queue behind records.
//!
//! A node limits the streams of a connection. When they are used up, further streams go over
//! another connection to the same node.

mod silent_connection;
mod socket;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use fleetline_native::connection::{CloseCode, VERSION_MAX, VERSION_MIN};
use fleetline_native::forwarding::hello_frame;
use fleetline_native::frame::{FrameKind, frame_bytes};
use fleetline_native::model::{Metadata, NodeInfo};
use fleetline_native::{HubError, ProtocolError, Reply, Request, error_map, proto};
use fleetline_types::NodeId;
use futures::future::{BoxFuture, FutureExt, Shared, join_all};
use parking_lot::Mutex;
use quinn::{Connection, Endpoint, EndpointConfig, SendStream, VarInt};
use thiserror::Error;
use tokio::task::AbortHandle;

use self::silent_connection::Progress;
use self::socket::{Refusals, socket_to};
use crate::backoff::Backoff;
use crate::batch_format::BATCH_BYTES_MAX;
use crate::connection_events::{ConnectionEvent, ConnectionEvents};
use crate::credentials::Credentials;
use crate::first_success::first_success;
use crate::frames::{FrameReader, StreamEnd, describe};
use crate::options::{ClientOptions, STREAM_WINDOW_BYTES, host_of};

/// How long a node's own address is tried alone by a client that has entered at an advertised address.
const HEAD_START_INSIDE: Duration = Duration::from_secs(1);
/// The same for a client that has entered at another address, and is probably outside the nodes' network.
const HEAD_START_OUTSIDE: Duration = Duration::from_millis(250);
/// How long one address of a host name is tried before the next is tried as well.
const HEAD_START_ADDRESS: Duration = Duration::from_millis(250);
/// How long an address that has worked before must fail until the endpoints are asked to forward. If the node is still alive
/// then, the client has lost its route, or has an outdated answer from DNS.
const DIRECT_ONLY_FOR: Duration = Duration::from_secs(2);

/// How long a stream waits for the node to grant it, before another connection is opened.
const STREAM_GRANT_WAIT: Duration = Duration::from_millis(500);
/// The most connections that are added to a connection whose streams are used up.
const OVERFLOWS_MAX: usize = 32;

/// The unread bytes of a stream in [`Lane::SmallReads`].
const SMALL_WINDOW_BYTES: u32 = 32 * 1024;

/// The streams that a connection carries. QUIC has one size of window for all streams of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Calls and append streams.
    Requests,
    LargeReads,
    SmallReads,
}

/// The endpoints that can forward connections.
pub(crate) struct Entry {
    /// The endpoint that answered first is at the front.
    endpoints: Vec<String>,
    head_start: Duration,
}

impl Entry {
    /// `metadata` has come from the endpoint `answered`.
    pub(crate) fn new(options: &ClientOptions, answered: &str, metadata: &Metadata) -> Entry {
        let mut endpoints = options.endpoints.clone();
        endpoints.sort_by_key(|endpoint| endpoint != answered);
        let is_inside = metadata.nodes.iter().any(|node| node.client_address == answered);
        let head_start = if is_inside { HEAD_START_INSIDE } else { HEAD_START_OUTSIDE };
        Entry { endpoints, head_start: head_start.min(options.connect_timeout / 3) }
    }
}

/// How to reach a link's node if its own address doesn't work.
#[derive(Clone)]
struct Detour {
    node: NodeId,
    entry: Arc<Entry>,
}

/// The node could not be reached; nothing was sent.
#[derive(Clone, Debug, Error)]
#[error("{address}: {reason}")]
pub(crate) struct Unreachable {
    pub address: String,
    pub reason: String,
}

/// Why a call has no reply.
#[derive(Debug, Error)]
pub(crate) enum CallError {
    /// Nothing was sent.
    #[error(transparent)]
    Unreachable(#[from] Unreachable),
    /// The node answered with an error.
    #[error(transparent)]
    Hub(HubError),
    /// The request may have been taken.
    #[error(transparent)]
    Lost(StreamEnd),
}

/// A connection whose hello was answered.
pub(crate) struct NodeConnection {
    connection: Connection,
    node: NodeId,
    /// Credit that the node gives a reader at the most.
    read_credit_max: u64,
    is_forwarded: bool,
    /// The version of the certificates that it was made with.
    credentials_version: u64,
    /// The node is known to accept its certificate. A node closes the connection when that changes.
    is_accepted: AtomicBool,
    /// The largest batch that the node accepts.
    batch_bytes_max: usize,
    /// The way to the next connection to the same node. It is opened when this connection has no stream left.
    overflow: Option<Link>,
    /// The ways to the same node for read streams. Only a connection for requests has them.
    reads: Vec<Link>,
    /// The task that reports the loss of a connection for requests.
    watcher: Option<AbortHandle>,
    progress: Mutex<Progress>,
    checks: Arc<Mutex<IdentityChecks>>,
}

/// The facts that `stream_identity` has learned about the hub behind one QUIC connection.
#[derive(Default)]
pub(crate) struct IdentityChecks {
    /// The numbers of the named streams that are confirmed.
    pub confirmed: BTreeSet<u32>,
    /// The hub was restored or recovered.
    pub is_of_later_era: bool,
}

/// A QUIC stream on which nothing has been sent yet.
pub(crate) struct NewStream {
    pub send: SendStream,
    pub reader: FrameReader,
    /// Those of the connection that carries the stream, which can be an overflow connection.
    pub checks: Arc<Mutex<IdentityChecks>>,
}

/// The way to one node.
pub(crate) struct Link {
    connector: Connector,
    state: Mutex<State>,
}

/// The settings for a connection attempt.
#[derive(Clone)]
struct Connector {
    address: String,
    credentials: Arc<Credentials>,
    options: Arc<ClientOptions>,
    /// The id of the cluster, from the options or the first node that answered; others are refused.
    cluster: Arc<OnceLock<String>>,
    events: ConnectionEvents,
    lane: Lane,
}

type Attempt = Shared<BoxFuture<'static, Result<Arc<NodeConnection>, Unreachable>>>;

struct State {
    current: Option<Arc<NodeConnection>>,
    detour: Option<Detour>,
    /// When the first attempt since the last success began.
    trying_since: Option<Instant>,
    /// The attempt that is under way.
    attempt: Option<Attempt>,
    backoff: Backoff,
    /// After a failure: until when the answer is the same, and which.
    refused: Option<(Instant, Unreachable)>,
}

impl Link {
    pub(crate) fn new(
        address: String,
        credentials: Arc<Credentials>,
        options: Arc<ClientOptions>,
        cluster: Arc<OnceLock<String>>,
        events: ConnectionEvents,
    ) -> Link {
        Connector { address, credentials, options, cluster, events, lane: Lane::Requests }.into_link(None)
    }

    pub(crate) fn address(&self) -> &str {
        &self.connector.address
    }

    /// Records which node has this address. A lost node and its replacement may share an address for a while.
    pub(crate) fn set_node(&self, info: &NodeInfo, entry: &Arc<Entry>) {
        let mut state = self.state.lock();
        let is_known = state.detour.as_ref().is_some_and(|detour| detour.node == info.node);
        if info.alive != is_known {
            state.detour = info.alive.then(|| Detour { node: info.node, entry: entry.clone() });
            // This address was tried as an endpoint, without forwarding, and another endpoint has answered first.
            if info.alive && state.current.is_none() {
                state.attempt.take_if(|attempt| attempt.strong_count() == Some(1));
                state.refused = None;
            }
        }
    }

    /// Whether there is a live connection.
    pub(crate) fn is_live(&self) -> bool {
        self.state.lock().live().is_some()
    }

    /// The node at the other end of the live connection.
    pub(crate) fn live_node(&self) -> Option<NodeId> {
        self.state.lock().live().map(|connection| connection.node)
    }

    /// The live connection, made if need be.
    ///
    /// Cancel-safe: an attempt that is dropped is taken on by the next caller.
    pub(crate) async fn connection(&self) -> Result<Arc<NodeConnection>, Unreachable> {
        let attempt = {
            let mut state = self.state.lock();
            if let Some(live) = state.live() {
                return Ok(live);
            }
            match (&state.attempt, &state.refused) {
                (Some(attempt), _) => attempt.clone(),
                (None, Some((until, error))) if Instant::now() < *until => return Err(error.clone()),
                (None, _) => {
                    let was_direct = state.current.as_ref().is_some_and(|last| !last.is_forwarded);
                    let tried_for = state.trying_since.get_or_insert_with(Instant::now).elapsed();
                    let detour = state.detour.clone().filter(|_| !was_direct || tried_for >= DIRECT_ONLY_FOR);
                    let attempt = self.connector.clone().attempt(detour).boxed().shared();
                    state.attempt = Some(attempt.clone());
                    attempt
                }
            }
        };
        let result = attempt.clone().await;
        let mut state = self.state.lock();
        // The first who sees the result takes it down; an attempt may have followed since.
        if state.attempt.as_ref().is_some_and(|a| a.ptr_eq(&attempt)) {
            state.finish(&result);
        }
        result
    }

    /// Closes each connection to this node whose certificate is both older than `version` and refused. A node keeps such a
    /// connection open, so the new certificate would never be used.
    pub(crate) fn close_refused(&self, version: u64) -> BoxFuture<'_, ()> {
        let live = self.state.lock().live();
        Box::pin(async move {
            let Some(open) = live else { return };
            let mut others = Vec::new();
            for link in open.reads.iter().chain(&open.overflow) {
                others.push(link.close_refused(version));
            }
            join_all(others).await;
            if open.credentials_version < version
                && open.is_refused(self.connector.options.connect_timeout).await
            {
                let reason = "the refused certificate was replaced";
                if open.watcher.is_some() {
                    let event = ConnectionEvent::Disconnected { node: open.node, reason: reason.to_owned() };
                    self.connector.events.report(event);
                }
                open.close(reason);
            }
        })
    }
}

impl State {
    fn live(&self) -> Option<Arc<NodeConnection>> {
        self.current.as_ref().filter(|c| c.connection.close_reason().is_none()).cloned()
    }

    fn finish(&mut self, result: &Result<Arc<NodeConnection>, Unreachable>) {
        self.attempt = None;
        match result {
            Ok(connection) => {
                self.backoff.reset();
                self.refused = None;
                self.trying_since = None;
                self.current = Some(connection.clone());
            }
            Err(error) => self.refused = Some((Instant::now() + self.backoff.next(), error.clone())),
        }
    }
}

impl Connector {
    fn into_link(self, detour: Option<Detour>) -> Link {
        let backoff = Backoff::new(self.options.backoff_min, self.options.backoff_max);
        let state =
            State { current: None, detour, trying_since: None, attempt: None, backoff, refused: None };
        Link { connector: self, state: Mutex::new(state) }
    }

    async fn attempt(self, detour: Option<Detour>) -> Result<Arc<NodeConnection>, Unreachable> {
        match self.open(detour.as_ref()).await {
            Ok(connection) => Ok(self.equip(connection, detour)),
            Err(reasons) => {
                let reason = reasons.join("; ");
                tracing::debug!(address = self.address, reason, "not connected");
                self.events.report(ConnectionEvent::ConnectFailed {
                    address: self.address.clone(),
                    reason: reason.clone(),
                });
                Err(Unreachable { address: self.address.clone(), reason })
            }
        }
    }

    /// Connects to the node's own address, or else through the endpoints. Fails with the reasons of all attempts.
    async fn open(&self, detour: Option<&Detour>) -> Result<NodeConnection, Vec<String>> {
        let deadline = tokio::time::Instant::now() + self.options.connect_timeout;
        let mut attempts = vec![self.connect_until(deadline, &self.address, None)];
        let mut head_start = Duration::MAX;
        if let Some(Detour { node, entry }) = detour {
            head_start = entry.head_start;
            for endpoint in &entry.endpoints {
                if *endpoint != self.address {
                    attempts.push(self.connect_until(deadline, endpoint, Some(*node)));
                }
            }
        }
        first_success(attempts, head_start).await
    }

    /// Gives a new connection its further links, and reports it.
    fn equip(&self, mut connection: NodeConnection, detour: Option<Detour>) -> Arc<NodeConnection> {
        if self.lane == Lane::Requests {
            let detour = detour.as_ref().filter(|_| connection.is_forwarded);
            let link = |lane| Connector { lane, ..self.clone() }.into_link(detour.cloned());
            connection.reads = vec![link(Lane::LargeReads), link(Lane::SmallReads)];
            connection.watcher = Some(self.events.watch(connection.node, connection.connection.clone()));
        }
        connection.overflow = Some(self.clone().into_link(detour));
        let forwarded = connection.is_forwarded;
        tracing::debug!(address = self.address, node = %connection.node, forwarded, "connected");
        Arc::new(connection)
    }

    async fn connect_until(
        &self,
        deadline: tokio::time::Instant,
        address: &str,
        wanted: Option<NodeId>,
    ) -> Result<NodeConnection, String> {
        let connected = async {
            let connection = self.connect(address, wanted).await?;
            match wanted.filter(|node| *node != connection.node) {
                Some(node) => Err(format!("node {} answers in place of node {}", connection.node.0, node.0)),
                None => Ok(connection),
            }
        };
        let waited = self.options.connect_timeout.as_millis();
        let late = |_| Err(format!("no connection in {waited} ms (the node is down, or UDP is blocked)"));
        let result = tokio::time::timeout_at(deadline, connected).await.unwrap_or_else(late);
        result
            .map_err(|reason| if wanted.is_some() { format!("through {address}: {reason}") } else { reason })
    }

    async fn connect(&self, address: &str, wanted: Option<NodeId>) -> Result<NodeConnection, String> {
        let host = host_of(address).map_err(|e| e.to_string())?;
        let addresses = tokio::net::lookup_host(address).await.map_err(|e| e.to_string())?;
        self.connect_to_any(addresses.collect(), host, wanted).await
    }

    /// A silent address doesn't hold up the others: quinn would wait for it until the idle timeout.
    async fn connect_to_any(
        &self,
        addresses: Vec<SocketAddr>,
        host: &str,
        wanted: Option<NodeId>,
    ) -> Result<NodeConnection, String> {
        let mut attempts = Vec::new();
        for address in addresses {
            attempts.push(self.connect_to(address, host, wanted));
        }
        first_success(attempts, HEAD_START_ADDRESS).await.map_err(|mut reasons| {
            reasons.dedup();
            if reasons.is_empty() { "the name has no address".to_owned() } else { reasons.join("; ") }
        })
    }

    async fn connect_to(
        &self,
        address: SocketAddr,
        host: &str,
        wanted: Option<NodeId>,
    ) -> Result<NodeConnection, String> {
        let socket = socket_to(address).map_err(|e| e.to_string())?;
        let refusals = Refusals::watch(&socket).map_err(|e| e.to_string())?;
        let mut config = EndpointConfig::default();
        config.max_udp_payload_size(self.options.mtu_upper_bound.max(1472)).map_err(|e| e.to_string())?;
        let endpoint =
            Endpoint::new(config, None, socket, Arc::new(quinn::TokioRuntime)).map_err(|e| e.to_string())?;
        let (mut config, credentials_version) = self.credentials.clone().config().await;
        // Behind a small window, unread batches would wait on a forwarding node and block its other streams.
        if self.lane == Lane::SmallReads && wanted.is_none() {
            let transport = self.options.transport(SMALL_WINDOW_BYTES).map_err(|e| e.to_string())?;
            config.transport_config(Arc::new(transport));
        }
        let connecting = endpoint.connect_with(config, address, host).map_err(|e| e.to_string())?;
        let connection = tokio::select! {
            connection = connecting => connection.map_err(|e| describe(&e))?,
            () = refusals.refused() => return Err("the port is closed".into()),
        };
        let answer = tokio::select! {
            answer = self.hello(&connection, wanted) => answer.map_err(|e| e.to_string())?,
            () = refusals.refused() => return Err("the port is closed".into()),
        };
        let cluster = self.cluster.get_or_init(|| answer.cluster.clone());
        if *cluster != answer.cluster {
            connection.close(VarInt::from_u32(CloseCode::WrongCluster.code()), b"wrong cluster");
            return Err(format!("the node is of cluster {}, not {cluster}", answer.cluster));
        }
        let read_credit_max = answer.limits.map_or(u64::MAX, |limits| limits.read_credit_bytes_max);
        let batch_bytes_max = answer.limits.map_or(u64::MAX, |limits| limits.batch_bytes_max);
        let batch_bytes_max = batch_bytes_max.clamp(1024, BATCH_BYTES_MAX as u64) as usize;
        let node = NodeId(answer.node);
        // The guard keeps a connection open, so a connection that will be dropped gets none.
        if wanted.is_none_or(|wanted| wanted == node) {
            tokio::spawn(refusals.guard(connection.clone()));
        }
        Ok(NodeConnection {
            connection,
            node,
            read_credit_max,
            is_forwarded: wanted.is_some(),
            credentials_version,
            is_accepted: AtomicBool::new(false),
            batch_bytes_max,
            overflow: None,
            reads: Vec::new(),
            watcher: None,
            progress: Mutex::default(),
            checks: Arc::default(),
        })
    }

    async fn hello(
        &self,
        connection: &Connection,
        wanted: Option<NodeId>,
    ) -> Result<proto::HelloAnswer, StreamEnd> {
        let hello = proto::Hello {
            min_version: VERSION_MIN,
            max_version: VERSION_MAX,
            cluster: self.cluster.get().cloned().unwrap_or_default(),
            client_name: self.options.client_name.clone(),
            // Such a connection has no small window, so the serving node has to bound it.
            bounds_unread: !(self.lane == Lane::SmallReads && wanted.is_some()),
            reads_new_replies: true,
        };
        let (mut send, recv) = connection.open_bi().await?;
        send.write_all(&hello_frame(&hello, wanted)).await?;
        let _ = send.finish();
        let frame = FrameReader::new(recv).next().await?;
        if frame.kind != FrameKind::HelloAnswer {
            let expected = "hello answer";
            let found = frame.kind;
            return Err(ProtocolError::UnexpectedFrame { expected, found }.into());
        }
        let answer: proto::HelloAnswer = frame.decode_head()?;
        if !(VERSION_MIN..=VERSION_MAX).contains(&answer.version) {
            return Err(ProtocolError::Missing { what: "common protocol version" }.into());
        }
        Ok(answer)
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        if let Some(open) = self.state.lock().current.take() {
            open.close("client is done");
        }
    }
}

impl NodeConnection {
    /// Closes the connection without reporting a loss.
    fn close(&self, reason: &str) {
        if let Some(watcher) = &self.watcher {
            watcher.abort();
        }
        self.connection.close(VarInt::from_u32(CloseCode::Done.code()), reason.as_bytes());
    }

    /// Whether the node gives this connection no access. Every accepted certificate may read metadata, whatever its rights.
    async fn is_refused(&self, within: Duration) -> bool {
        if self.is_accepted.load(Ordering::Relaxed) {
            return false;
        }
        // An overflow connection may have another certificate, so none is used.
        let call = async { self.open_bi(0).await.map_err(CallError::Lost)?.call(Request::Metadata).await };
        let answer = answer_within(within, call).await;
        self.is_accepted.store(answer.is_ok(), Ordering::Relaxed);
        matches!(answer, Err(CallError::Hub(HubError::Forbidden(_))))
    }

    /// The node's id.
    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    /// The connection to this node that carries the read streams of `lane`.
    pub(crate) async fn for_reads(&self, lane: Lane) -> Result<Arc<NodeConnection>, Unreachable> {
        let link = self.reads.iter().find(|link| link.connector.lane == lane);
        link.expect("a connection for requests has a link for each lane").connection().await
    }

    /// How much of the `wanted` credit a read stream can have on this connection, which is one of `lane`.
    pub(crate) fn read_credit(&self, lane: Lane, wanted: u64) -> u64 {
        let lane_max = match lane {
            Lane::SmallReads => u64::from(2 * SMALL_WINDOW_BYTES),
            // The window must take the credit and one more batch, so that nothing waits on the forwarding node.
            _ if self.is_forwarded => u64::from(STREAM_WINDOW_BYTES / 2),
            _ => u64::MAX,
        };
        wanted.min(self.read_credit_max).min(lane_max).max(1)
    }

    /// The size of the largest batch that the node accepts, in bytes.
    pub(crate) fn batch_bytes_max(&self) -> usize {
        self.batch_bytes_max
    }

    /// Opens a stream. Requests for a partition use `Route::open`, which checks where the stream leads.
    pub(crate) async fn open(&self) -> Result<NewStream, Unreachable> {
        self.open_bi(OVERFLOWS_MAX).await.map_err(|end| Unreachable {
            address: self.connection.remote_address().to_string(),
            reason: end.to_string(),
        })
    }

    /// Opens a stream on this connection, or on one of the next `overflows` connections. The announced limit is no guide,
    /// because a forwarding node may have a lower limit.
    fn open_bi(&self, overflows: usize) -> BoxFuture<'_, Result<NewStream, StreamEnd>> {
        let used_up =
            move |reason: String| StreamEnd::Lost(format!("{} grants no more streams: {reason}", self.node));
        let elsewhere = async move {
            let overflow = self.overflow.as_ref().filter(|_| overflows > 0);
            if !overflow.is_some_and(Link::is_live) {
                tokio::time::sleep(STREAM_GRANT_WAIT).await;
            }
            let overflow = overflow.ok_or_else(|| used_up("use fewer consumers and producers".to_owned()))?;
            let next = overflow.connection().await.map_err(|error| used_up(error.to_string()))?;
            if next.node != self.node {
                return Err(used_up(format!("{} answers at its address", next.node)));
            }
            next.open_bi(overflows - 1).await
        };
        Box::pin(async move {
            tokio::select! {
                biased;
                here = self.connection.open_bi() => {
                    let (send, recv) = here?;
                    Ok(NewStream { send, reader: FrameReader::new(recv), checks: self.checks.clone() })
                }
                elsewhere = elsewhere => elsewhere,
            }
        })
    }

    /// Makes one call, waiting up to `within` for its answer.
    ///
    /// When dropped before it is done, the outcome is unknown.
    pub(crate) async fn call(&self, request: Request, within: Duration) -> Result<Reply, CallError> {
        answer_within(within, async { self.open().await?.call(request).await }).await
    }
}

impl NewStream {
    /// Uses the stream for one call.
    pub(crate) async fn call(mut self, request: Request) -> Result<Reply, CallError> {
        let bytes = frame_bytes(FrameKind::Call, &request.into_wire(), 0);
        self.send.write_all(&bytes).await.map_err(|e| CallError::Lost(e.into()))?;
        let _ = self.send.finish();
        let frame = self.reader.next().await.map_err(CallError::Lost)?;
        let broken = |error: ProtocolError| CallError::Lost(StreamEnd::Protocol(error));
        match frame.kind {
            FrameKind::Answer => {
                let answer = frame.decode_head().map_err(|e| broken(e.into()))?;
                Reply::from_wire(answer).map_err(broken)
            }
            FrameKind::Error => {
                let error = frame.decode_head().map_err(|e| broken(e.into()))?;
                Err(CallError::Hub(error_map::from_wire(error)))
            }
            found => Err(broken(ProtocolError::UnexpectedFrame { expected: "an answer", found })),
        }
    }
}

/// Gives up a call that has no answer after `limit`.
pub(crate) async fn answer_within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CallError> {
    tokio::time::timeout(limit, call).await.unwrap_or_else(|_| {
        Err(CallError::Lost(StreamEnd::Lost(format!("no answer in {} ms", limit.as_millis()))))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_silent_address_does_not_hide_the_other_addresses_of_a_name() {
        let silent = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let other = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let addresses = vec![silent.local_addr().unwrap(), other.local_addr().unwrap()];
        let address = addresses[0].to_string();
        let authority = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap().cert.pem();
        let mut options = ClientOptions::new(vec![address.clone()], authority);
        options.idle_timeout = Duration::from_secs(3600);
        let credentials = Arc::new(Credentials::new(&options, None).unwrap());
        let link =
            Link::new(address, credentials, Arc::new(options), Arc::default(), ConnectionEvents::new());

        let mut packet = [0; 2048];
        tokio::select! {
            ended = link.connector.connect_to_any(addresses, "localhost", None) => panic!("{:?}", ended.err()),
            received = tokio::time::timeout(Duration::from_secs(120), other.recv_from(&mut packet)) => {
                received.expect("only the first address was tried").unwrap();
            }
        }
    }

    #[tokio::test]
    async fn a_silent_endpoint_is_forwarded_to_once_its_node_is_known() {
        let silent = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let other = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let endpoints = [&silent, &other].map(|socket| socket.local_addr().unwrap().to_string()).to_vec();
        let address = endpoints[0].clone();
        let authority = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap().cert.pem();
        let mut options = ClientOptions::new(endpoints.clone(), authority);
        (options.connect_timeout, options.idle_timeout) =
            (Duration::from_secs(3600), Duration::from_secs(3600));
        let credentials = Arc::new(Credentials::new(&options, None).unwrap());
        let link = Link::new(
            address.clone(),
            credentials,
            Arc::new(options),
            Arc::default(),
            ConnectionEvents::new(),
        );
        let mut packet = [0; 2048];
        tokio::select! {
            ended = link.connection() => panic!("{:?}", ended.err()),
            received = silent.recv_from(&mut packet) => drop(received.unwrap()),
        }

        let info = NodeInfo {
            node: NodeId(1),
            client_address: address,
            peer_address: String::new(),
            zone: String::new(),
            alive: true,
            draining: false,
        };
        link.set_node(&info, &Arc::new(Entry { endpoints, head_start: HEAD_START_OUTSIDE }));
        tokio::select! {
            ended = link.connection() => panic!("{:?}", ended.err()),
            received = tokio::time::timeout(Duration::from_secs(120), other.recv_from(&mut packet)) => {
                received.expect("the attempt without forwarding was continued").unwrap();
            }
        }
    }
}
