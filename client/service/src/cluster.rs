//! The client's cached cluster metadata, and its links to the nodes.
//!
//! Cached leaders are only hints. Any response may correct them (`NotLeader`), and metadata is fetched again when a
//! hint fails, at most once per [`REFRESH_PAUSE`]. It is also fetched every [`REFRESH_INTERVAL`], so that an idle client
//! learns of new nodes while the old nodes still answer.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use fleetline_native::model::{Metadata, NodeInfo, Release};
use fleetline_native::{ProtocolError, Reply, Request};
use fleetline_types::streams::group_coordinator;
use fleetline_types::{NodeId, PartitionId};
use futures::future::join_all;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use crate::backoff::Backoff;
use crate::batch_format::BATCH_BYTES_MAX;
use crate::connection_events::ConnectionEvents;
use crate::credentials::Credentials;
use crate::error::ClientError;
use crate::first_success::first_success;
use crate::frames::StreamEnd;
use crate::leader_watcher::LeaderWatcher;
use crate::node_connection::{CallError, Entry, Link};
use crate::options::{ClientOptions, bounded};
use crate::read_window::LargeWindows;
use crate::retry_cause::is_certificate_refusal;
use crate::stream_identity::KnownStreams;

/// The least time between two fetches of metadata.
const REFRESH_PAUSE: Duration = Duration::from_millis(100);
/// The time between two fetches of metadata that no error has caused.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// How long one node may take for metadata before another one is asked as well.
const HEAD_START: Duration = Duration::from_millis(250);

/// Explains why a client may reach no node although the nodes run.
const NEEDS_UDP: &str = "the connection needs UDP, which SSH tunnels and `kubectl port-forward` don't carry, and firewalls often block";

/// The destination of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    /// Any node.
    Any,
    /// The leader of a partition.
    Leader(PartitionId),
    /// The leader of the control group.
    Control,
}

/// The shared state of a client.
pub(crate) struct Cluster {
    pub options: Arc<ClientOptions>,
    pub large_windows: Arc<LargeWindows>,
    pub streams: KnownStreams,
    pub credentials: Arc<Credentials>,
    pub events: ConnectionEvents,
    pub watcher: LeaderWatcher,
    /// The id of the cluster, once known.
    id: Arc<OnceLock<String>>,
    /// One link per address. Bounded by the nodes of the cluster and the endpoints: links to
    /// addresses that are not in the metadata are dropped at each refresh.
    links: Mutex<BTreeMap<String, Arc<Link>>>,
    /// Set when the first endpoint has answered.
    entry: OnceLock<Arc<Entry>>,
    view: RwLock<Arc<View>>,
    /// The largest batch that the node accepts which has last sent metadata.
    batch_bytes_max: AtomicUsize,
    refresh: Mutex<Refresh>,
    /// For the background tasks.
    pub this: Weak<Cluster>,
}

/// The last fetch that [`Cluster::refresh`] has started.
#[derive(Default)]
struct Refresh {
    /// Closed when the fetching task ends.
    task: Option<watch::Receiver<()>>,
    ended: Option<Instant>,
}

impl Refresh {
    fn running(&self) -> Option<watch::Receiver<()>> {
        self.task.clone().filter(|task| task.has_changed().is_ok())
    }
}

/// Metadata as fetched, and leaders as learned since.
#[derive(Clone)]
struct View {
    metadata: Arc<Metadata>,
    leaders: BTreeMap<PartitionId, NodeId>,
    control: Option<NodeId>,
}

impl Cluster {
    /// Connects to the first endpoint that answers and fetches metadata. `context` is the directory whose certificates are followed.
    pub(crate) async fn connect(
        options: ClientOptions,
        context: Option<PathBuf>,
    ) -> Result<Arc<Cluster>, ClientError> {
        let cluster = Cluster::new(options, context)?;
        let deadline = Instant::now() + cluster.options.request_timeout;
        let mut backoff = cluster.backoff();
        loop {
            match cluster.fetch().await {
                Ok(()) => {
                    tokio::spawn(refresh_periodically(Arc::downgrade(&cluster)));
                    return Ok(cluster);
                }
                Err(CallError::Hub(error)) if !error.is_retryable() => return Err(error.into()),
                Err(error) => {
                    let pause = backoff.next();
                    if Instant::now() + pause >= deadline {
                        let is_silent =
                            !matches!(error, CallError::Hub(_)) && !is_certificate_refusal(&error);
                        let reason =
                            if is_silent { format!("{error}; {NEEDS_UDP}") } else { error.to_string() };
                        return Err(ClientError::Unreachable { what: "connecting", reason });
                    }
                    tokio::time::sleep(pause).await;
                }
            }
        }
    }

    /// A cluster of which nothing is known but its endpoints, for callers without an identity.
    pub(crate) fn unconnected(options: ClientOptions) -> Result<Arc<Cluster>, ClientError> {
        Cluster::new(options, None)
    }

    fn new(mut options: ClientOptions, context: Option<PathBuf>) -> Result<Arc<Cluster>, ClientError> {
        options.connect_timeout = bounded(options.connect_timeout);
        options.request_timeout = bounded(options.request_timeout);
        let credentials = Arc::new(Credentials::new(&options, context)?);
        let nothing = Metadata {
            cluster: String::new(),
            node: NodeId(0),
            partitions: 0,
            nodes: Vec::new(),
            leaders: Vec::new(),
            control_leader: None,
            release: Release::default(),
            retention: None,
            era: 0,
            move_rate: 0,
        };
        let view = View { metadata: Arc::new(nothing), leaders: BTreeMap::new(), control: None };
        let id = options.cluster.clone().map_or_else(OnceLock::new, OnceLock::from);
        Ok(Arc::new_cyclic(|this| Cluster {
            options: Arc::new(options),
            large_windows: Arc::default(),
            streams: KnownStreams::default(),
            credentials,
            events: ConnectionEvents::new(),
            watcher: LeaderWatcher::default(),
            id: Arc::new(id),
            links: Mutex::new(BTreeMap::new()),
            entry: OnceLock::new(),
            view: RwLock::new(Arc::new(view)),
            batch_bytes_max: AtomicUsize::new(BATCH_BYTES_MAX),
            refresh: Mutex::default(),
            this: this.clone(),
        }))
    }

    pub(crate) fn metadata(&self) -> Arc<Metadata> {
        self.view.read().metadata.clone()
    }

    /// How many partitions the hub has.
    pub(crate) fn partitions(&self) -> u32 {
        self.view.read().metadata.partitions
    }

    /// The size of the largest batch that the nodes accept, in bytes.
    pub(crate) fn batch_bytes_max(&self) -> usize {
        self.batch_bytes_max.load(Ordering::Relaxed)
    }

    /// The partition that coordinates a consumer group.
    pub(crate) fn coordinator(&self, group: &str) -> PartitionId {
        group_coordinator(group, self.partitions())
    }

    pub(crate) fn backoff(&self) -> Backoff {
        Backoff::new(self.options.backoff_min, self.options.backoff_max)
    }

    /// The link to an address.
    pub(crate) fn link(&self, address: &str) -> Arc<Link> {
        let mut links = self.links.lock();
        if let Some(link) = links.get(address) {
            return link.clone();
        }
        let credentials = self.credentials.clone();
        let options = self.options.clone();
        let link = Arc::new(Link::new(
            address.to_owned(),
            credentials,
            options,
            self.id.clone(),
            self.events.clone(),
        ));
        links.insert(address.to_owned(), link.clone());
        link
    }

    /// The link to a node. It goes through an endpoint if the node's own address can't be reached.
    pub(crate) fn link_to(&self, node: &NodeInfo) -> Arc<Link> {
        let link = self.link(&node.client_address);
        if let Some(entry) = self.entry.get() {
            link.set_node(node, entry);
        }
        link
    }

    /// Records the leader that a node reported. `None` clears the cached leader.
    pub(crate) fn learn(&self, target: Target, leader: Option<NodeId>) {
        let mut view = self.view.write();
        let view = Arc::make_mut(&mut view);
        match (target, leader) {
            (Target::Leader(partition), Some(node)) => {
                view.leaders.insert(partition, node);
            }
            (Target::Leader(partition), None) => {
                view.leaders.remove(&partition);
            }
            (Target::Control, leader) => view.control = leader,
            (Target::Any, _) => {}
        }
    }

    /// The cached leader.
    pub(crate) fn leader_of(&self, target: Target) -> Option<NodeId> {
        let view = self.view.read();
        match target {
            Target::Leader(partition) => view.leaders.get(&partition).copied(),
            Target::Control => view.control,
            Target::Any => None,
        }
    }

    /// The nodes to which a connection is open, in order.
    pub(crate) async fn connected_nodes(&self) -> Vec<NodeId> {
        let live = || self.links.lock().values().filter_map(|link| link.live_node()).collect::<BTreeSet<_>>();
        // The connection to an endpoint is closed once the nodes are known.
        if live().is_empty() {
            self.refresh().await;
        }
        live().into_iter().collect()
    }

    /// Fetches metadata again, unless it was just fetched. On failure, the cached metadata is kept.
    ///
    /// All callers wait for one task, so a caller that is no longer polled holds up no other.
    pub(crate) async fn refresh(&self) {
        if let Some(mut task) = self.start_refresh() {
            let _ = task.changed().await;
        }
    }

    /// Lets renewed certificates replace those that the nodes refuse. It sends nothing unless the certificates have changed.
    pub(crate) async fn close_refused(&self) {
        let (_, version) = self.credentials.clone().config().await;
        let links: Vec<_> = self.links.lock().values().cloned().collect();
        let checks: Vec<_> = links.iter().map(|link| link.close_refused(version)).collect();
        join_all(checks).await;
    }

    /// Returns the running fetch, and starts one if it is due.
    fn start_refresh(&self) -> Option<watch::Receiver<()>> {
        let mut refresh = self.refresh.lock();
        let running = refresh.running();
        if running.is_some() || refresh.ended.is_some_and(|at| at.elapsed() < REFRESH_PAUSE) {
            return running;
        }
        let cluster = self.this.upgrade()?;
        let (alive, task) = watch::channel(());
        refresh.task = Some(task.clone());
        drop(refresh);
        tokio::spawn(async move {
            if let Err(error) = cluster.fetch().await {
                tracing::debug!(%error, "metadata could not be fetched");
            }
            cluster.refresh.lock().ended = Some(Instant::now());
            drop(alive);
        });
        Some(task)
    }

    /// Fetches metadata from the first address that answers; live connections come first, and none holds up
    /// the others: a node that is frozen or cut off looks alive for a while.
    async fn fetch(&self) -> Result<(), CallError> {
        let mut links = self.all_links();
        links.sort_by_key(|link| !link.is_live());
        let ask = |link: Arc<Link>| async move {
            self.metadata_from(link.clone()).await.map(|metadata| (link, metadata))
        };
        let attempts: Vec<_> = links.into_iter().map(ask).collect();
        let (link, metadata) = first_success(attempts, HEAD_START).await.map_err(|errors| {
            // A refusal says more than a node that is down.
            let cause = errors.into_iter().max_by_key(|error| match error {
                CallError::Hub(error) => !error.is_retryable(),
                error => is_certificate_refusal(error),
            });
            cause.expect("there is an endpoint, the options were checked")
        })?;
        self.entry.get_or_init(|| Arc::new(Entry::new(&self.options, link.address(), &metadata)));
        self.install(metadata);
        Ok(())
    }

    pub(crate) async fn metadata_from(&self, link: Arc<Link>) -> Result<Metadata, CallError> {
        let connection = link.connection().await?;
        self.batch_bytes_max.store(connection.batch_bytes_max(), Ordering::Relaxed);
        match connection.call(Request::Metadata, self.options.connect_timeout).await? {
            Reply::Metadata(metadata) => Ok(metadata),
            _ => Err(CallError::Lost(StreamEnd::Protocol(wrong_reply()))),
        }
    }

    /// The links to the live nodes, and then those to the endpoints.
    fn all_links(&self) -> Vec<Arc<Link>> {
        let metadata = self.metadata();
        let mut links: Vec<_> =
            metadata.nodes.iter().filter(|node| node.alive).map(|node| self.link_to(node)).collect();
        for endpoint in &self.options.endpoints {
            if !links.iter().any(|link| link.address() == endpoint) {
                links.push(self.link(endpoint));
            }
        }
        links
    }

    fn install(&self, metadata: Metadata) {
        // Endpoints were only the way in: once nodes are known by their own addresses, the way in
        // is closed, so that each node has one connection.
        let keep = |address: &String| metadata.nodes.iter().any(|node| node.client_address == *address);
        if !metadata.nodes.is_empty() {
            self.links.lock().retain(|address, _| keep(address));
        }
        let mut view = self.view.write();
        let mut leaders = view.leaders.clone();
        for (partition, leader, _) in &metadata.leaders {
            if let Some(leader) = leader {
                leaders.insert(*partition, *leader);
            }
        }
        let control = metadata.control_leader.or(view.control);
        *view = Arc::new(View { metadata: Arc::new(metadata), leaders, control });
    }

    /// Nodes to ask for `target`, best first: its leader, nodes with a replica, the others. Endpoints have the ID 0.
    pub(crate) fn candidates(&self, target: Target) -> Vec<(NodeId, Arc<Link>)> {
        let view = self.view.read().clone();
        let metadata = &view.metadata;
        let (leader, replicas) = match target {
            Target::Any => (None, None),
            Target::Control => (view.control, None),
            Target::Leader(partition) => {
                let row = metadata.leaders.iter().find(|(p, _, _)| *p == partition);
                (view.leaders.get(&partition).copied(), row.map(|(_, _, replicas)| replicas))
            }
        };
        let rank = |node: &NodeInfo| {
            let has_replica = replicas.is_none_or(|r| r.contains(&node.node));
            (leader != Some(node.node), !node.alive, !has_replica)
        };
        let mut nodes: Vec<&NodeInfo> = metadata.nodes.iter().collect();
        nodes.sort_by_key(|node| rank(node));
        let mut links: Vec<_> = nodes.into_iter().map(|node| (node.node, self.link_to(node))).collect();
        if links.is_empty() {
            links.extend(self.options.endpoints.iter().map(|endpoint| (NodeId(0), self.link(endpoint))));
        }
        if leader.is_none() && matches!(target, Target::Any) {
            links.sort_by_key(|(_, link)| !link.is_live());
        }
        links
    }
}

/// Keeps the metadata and the certificates current until the client and everything that it has created are dropped.
async fn refresh_periodically(cluster: Weak<Cluster>) {
    loop {
        tokio::time::sleep(REFRESH_INTERVAL).await;
        let Some(cluster) = cluster.upgrade() else { return };
        cluster.close_refused().await;
        cluster.refresh().await;
    }
}

/// The error of a reply that is not of the request's kind.
pub(crate) fn wrong_reply() -> ProtocolError {
    ProtocolError::Missing { what: "the reply to this request" }
}

/// The content of a [`Reply`] that must be of the given variant. Any other variant is a protocol error.
macro_rules! expect_reply {
    ($variant:path, $reply:expr) => {
        match $reply {
            $variant(content) => Ok(content),
            _ => Err($crate::ClientError::from($crate::cluster::wrong_reply())),
        }
    };
}
pub(crate) use expect_reply;

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_paused_caller_does_not_block_the_metadata_refresh() {
        let silent_node = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let authority = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap().cert.pem();
        let mut options = ClientOptions::new(vec![silent_node.local_addr().unwrap().to_string()], authority);
        options.connect_timeout = Duration::from_millis(100);
        let cluster = Cluster::unconnected(options).unwrap();

        let mut paused = std::pin::pin!(cluster.refresh());
        assert!(paused.as_mut().now_or_never().is_none());
        let other = tokio::time::timeout(Duration::from_secs(120), cluster.refresh());
        other.await.expect("the paused caller blocks the refresh");
    }
}
