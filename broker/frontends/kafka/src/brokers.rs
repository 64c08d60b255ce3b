//! The nodes as Kafka brokers: their addresses, and which broker a client should use for a partition or a group.
//!
//! A node knows only its own options, so it asks the other nodes for their addresses when a client needs them. If a
//! leader has no known address, this node names itself and forwards the requests.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::stream::Metadata;
use fleetline_kafka::{ErrorCode, MetadataBroker, MetadataPartition};
use fleetline_runtime::Codec;
use fleetline_runtime::rpc::{Method, Router, ServiceId};
use fleetline_types::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::Instant;

const ADDRESS: Method<(), Advertised> = Method::new(ServiceId::KAFKA_BROKERS, 1, Codec::EMPTY, Codec::json());
/// How long a node may take to tell its address.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the addresses of the other nodes are used before they are asked again.
const CACHE_VALIDITY: Duration = Duration::from_secs(5);
/// The broker ID of every node when all nodes share one address.
const SINGLE_BROKER: i32 = 0;

/// The kind of port that a client is connected to. The client is told the addresses of the same kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listener {
    /// With TLS.
    Tls,
    /// Without TLS.
    Plain,
}

/// Where Kafka clients reach a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Advertised {
    /// A host name or an IP address. Empty: the hub's host name.
    pub host: String,
    /// The port with TLS, if it is open.
    pub tls_port: Option<u16>,
    /// The port without TLS, if it is open.
    pub plain_port: Option<u16>,
}

#[derive(Default)]
struct Others {
    addresses: BTreeMap<NodeId, Advertised>,
    asked_at: Option<Instant>,
}

/// This node's address, and its cache of the other nodes' addresses.
pub(crate) struct Brokers {
    cluster: Arc<dyn Cluster>,
    own: Advertised,
    is_single: bool,
    /// Locked while the nodes are asked, so that concurrent requests share the answers.
    others: Mutex<Others>,
}

impl Brokers {
    pub(crate) fn new(cluster: Arc<dyn Cluster>, own: Advertised, is_single: bool) -> Arc<Brokers> {
        let brokers = Arc::new(Brokers { cluster, own, is_single, others: Mutex::default() });
        Router::new(ServiceId::KAFKA_BROKERS, Arc::downgrade(&brokers))
            .on(ADDRESS, |brokers: Arc<Brokers>, _, ()| std::future::ready(Ok(brokers.own.clone())))
            .serve(brokers.cluster.as_ref());
        brokers
    }

    /// The cluster as a client of this listener sees it.
    pub(crate) async fn layout(&self, listener: Listener) -> Layout {
        let others = if self.is_single { BTreeMap::new() } else { self.others().await };
        let placement = Placement::of(self.cluster.hub().metadata());
        let hub_host = self.cluster.devices().settings().host_name.clone();
        let broker = |node_id: i32, address: &Advertised| {
            let port = if listener == Listener::Tls { address.tls_port } else { address.plain_port };
            let host = if address.host.is_empty() { &hub_host } else { &address.host };
            Some(MetadataBroker { node_id, host: host.clone(), port: i32::from(port?), rack: None })
        };
        let this = if self.is_single { SINGLE_BROKER } else { broker_id(self.cluster.node()) };
        // A node that is cut off lists all nodes, so that its clients can find the others.
        let is_cut_off = !placement.has_majority(&placement.nodes);
        let listed = others.iter().filter(|(node, _)| {
            placement.nodes.contains(*node) && (is_cut_off || placement.alive.contains(*node))
        });
        let mut brokers: Vec<MetadataBroker> =
            listed.filter_map(|(node, address)| broker(broker_id(*node), address)).collect();
        brokers.extend(broker(this, &self.own));
        brokers.sort_by_key(|broker| broker.node_id);
        Layout { brokers, this, is_single: self.is_single, placement }
    }

    async fn others(&self) -> BTreeMap<NodeId, Advertised> {
        let mut others = self.others.lock().await;
        if others.asked_at.is_none_or(|asked_at| asked_at.elapsed() >= CACHE_VALIDITY) {
            let answers = ADDRESS.call_others(self.cluster.as_ref(), &(), CALL_TIMEOUT).await;
            others
                .addresses
                .extend(answers.into_iter().filter_map(|(node, answer)| Some((node, answer.ok()?))));
            others.asked_at = Some(Instant::now());
        }
        others.addresses.clone()
    }
}

/// Node IDs count up from 1, so they fit.
fn broker_id(node: NodeId) -> i32 {
    i32::try_from(node.0).unwrap_or(i32::MAX)
}

/// Where the partitions are, and which nodes this node can reach.
pub(crate) struct Placement {
    pub(crate) cluster: String,
    nodes: Vec<NodeId>,
    alive: Vec<NodeId>,
    /// The leader and the replicas.
    partitions: HashMap<PartitionId, (Option<NodeId>, Vec<NodeId>)>,
}

impl Placement {
    pub(crate) fn of(metadata: Metadata) -> Placement {
        let partitions = metadata.leaders.into_iter().map(|(id, leader, replicas)| (id, (leader, replicas)));
        Placement {
            cluster: metadata.cluster,
            nodes: metadata.nodes.iter().map(|node| node.node).collect(),
            alive: metadata.nodes.iter().filter(|node| node.alive).map(|node| node.node).collect(),
            partitions: partitions.collect(),
        }
    }

    fn has_majority(&self, nodes: &[NodeId]) -> bool {
        2 * nodes.iter().filter(|node| self.alive.contains(*node)).count() > nodes.len()
    }

    /// A partition's leader and replicas, if this node can reach a majority of the replicas.
    pub(crate) fn reachable(&self, partition: PartitionId) -> Option<(NodeId, &[NodeId])> {
        let (leader, replicas) = self.partitions.get(&partition)?;
        leader.filter(|_| self.has_majority(replicas)).map(|leader| (leader, replicas.as_slice()))
    }
}

/// The brokers that a client can connect to.
pub(crate) struct Layout {
    /// Sorted by ID.
    pub(crate) brokers: Vec<MetadataBroker>,
    /// This node's broker ID.
    pub(crate) this: i32,
    is_single: bool,
    pub(crate) placement: Placement,
}

impl Layout {
    /// Whether this node is the broker with the lowest ID.
    pub(crate) fn is_first(&self) -> bool {
        self.brokers.first().is_none_or(|broker| broker.node_id == self.this)
    }

    /// The broker for the partitions and groups that a node leads.
    pub(crate) fn broker_for(&self, node: NodeId) -> Option<&MetadataBroker> {
        let with_id = |id: i32| self.brokers.iter().find(|broker| broker.node_id == id);
        with_id(broker_id(node)).or_else(|| with_id(self.this))
    }

    /// Describes a partition, which has this index in its topic.
    pub(crate) fn partition(&self, partition_index: i32, partition: PartitionId) -> MetadataPartition {
        let described = MetadataPartition { partition_index, ..MetadataPartition::default() };
        let Some((leader, replicas)) = self.placement.reachable(partition) else {
            return MetadataPartition { error_code: ErrorCode::LEADER_NOT_AVAILABLE, ..described };
        };
        let leader_id = self.broker_for(leader).map_or(self.this, |broker| broker.node_id);
        let (mut replica_nodes, mut isr_nodes) = (vec![leader_id], vec![leader_id]);
        for node in replicas.iter().filter(|node| !self.is_single && broker_id(**node) != leader_id) {
            replica_nodes.push(broker_id(*node));
            if self.placement.alive.contains(node) {
                isr_nodes.push(broker_id(*node));
            }
        }
        MetadataPartition { leader_id, replica_nodes, isr_nodes, ..described }
    }
}
