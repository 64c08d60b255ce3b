//! Finds out whether the connection that owns a session still exists, by asking its node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use fleetline_devices::ConnectionPlace;
use fleetline_hub::cluster::Cluster;
use fleetline_runtime::Codec;
use fleetline_runtime::rpc::{Method, ServiceId};
use fleetline_types::NodeId;
use tokio::time::Instant;

use crate::rpc::{CallNumber, NUMBERS};

/// Asks a node for the incarnation of its process. The request is empty, and has no call number.
pub(crate) const INCARNATION: Method<(), Vec<u64>> = Method::unnumbered(
    ServiceId::TOPICS,
    Codec::new(
        |()| Bytes::new(),
        |bytes| {
            bytes.first().map_or(Ok(()), |number| Err(format!("call {number} is unknown to this release")))
        },
    ),
    NUMBERS,
);
/// Asks a node which of these connections it has closed.
pub(crate) const CLOSED_CONNECTIONS: Method<Vec<u64>, Vec<u64>> =
    CallNumber::ClosedConnections.method(NUMBERS, NUMBERS);
/// How long a node may take to answer that call.
pub(super) const CLOSED_CONNECTIONS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node may be unreachable before its connections count as lost. A restart takes less.
pub(crate) const NODE_LOST_AFTER: Duration = Duration::from_secs(15);
/// How long a node may take to answer [`INCARNATION`].
const INCARNATION_TIMEOUT: Duration = Duration::from_secs(2);

/// This node's view of the processes of all nodes.
#[derive(Default)]
pub(crate) struct NodeWatch {
    /// Since when each unreachable node hasn't answered.
    pub(crate) away: BTreeMap<NodeId, Instant>,
    /// The current incarnation of each node that has answered.
    pub(crate) now: BTreeMap<NodeId, u64>,
}

impl NodeWatch {
    /// Asks again the nodes whose known incarnations differ from those of these connections. A node may have restarted after
    /// its last answer, and before the session was read.
    pub(crate) async fn probe_if_doubtful<'a>(
        &mut self,
        cluster: &dyn Cluster,
        places: impl Iterator<Item = &'a ConnectionPlace>,
    ) {
        let doubted = places.filter(|place| self.now.get(&NodeId(place.node)) != Some(&place.incarnation));
        let doubted: BTreeSet<NodeId> = doubted.map(|place| NodeId(place.node)).collect();
        self.probe(cluster, |node| doubted.contains(node)).await;
    }

    pub(crate) async fn probe(&mut self, cluster: &dyn Cluster, is_wanted: impl Fn(&NodeId) -> bool) {
        self.now.retain(|node, _| !is_wanted(node));
        for node in cluster.alive().into_iter().filter(&is_wanted) {
            if let Ok(&[incarnation]) =
                INCARNATION.call(cluster, node, &(), INCARNATION_TIMEOUT).await.as_deref()
            {
                self.now.insert(node, incarnation);
                self.away.remove(&node);
            } else {
                self.away.entry(node).or_insert_with(Instant::now);
            }
        }
    }

    /// Whether the process of this connection has ended, or has been unreachable for too long.
    pub(crate) fn has_lost(&mut self, place: &ConnectionPlace) -> bool {
        let node = NodeId(place.node);
        match self.now.get(&node) {
            Some(incarnation) => *incarnation != place.incarnation,
            None => self.away.entry(node).or_insert_with(Instant::now).elapsed() >= NODE_LOST_AFTER,
        }
    }
}
