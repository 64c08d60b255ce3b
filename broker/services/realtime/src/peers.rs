//! Calls to the SignalR service on other nodes.
//!
//! A node counts as alive while its connections are open, which is true of a frozen or unplugged node for a while. So
//! latency-sensitive callers use [`Peers::call_soon`]. A node that misses that deadline is *silent*, and isn't waited
//! for until it answers again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::Leaders;
use fleetline_hub::stream::HubError;
use fleetline_types::{NodeId, PartitionId, Term};
use parking_lot::Mutex;

use crate::peer_messages::{Answer, Ask, CALL, Call, Look};

/// The delay between two probes of a silent node.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// The other nodes, and who leads what.
#[derive(Clone)]
pub(crate) struct Peers {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) me: NodeId,
    pub(crate) incarnation: u64,
    pub(crate) call_wait: Duration,
    leaders: tokio::sync::watch::Receiver<Leaders>,
    silent: Arc<Mutex<BTreeSet<NodeId>>>,
}

impl Peers {
    pub(crate) fn new(cluster: Arc<dyn Cluster>, call_wait: Duration) -> Peers {
        let devices = cluster.devices();
        let incarnation = devices.place().incarnation;
        let leaders = devices.leaders();
        Peers { me: cluster.node(), cluster, incarnation, call_wait, leaders, silent: Arc::default() }
    }

    /// Asks another node.
    pub(crate) async fn call(&self, node: NodeId, ask: Ask) -> Result<Answer, HubError> {
        self.call_within(node, ask, self.call_wait).await
    }

    /// Asks another node, which may take this long.
    pub(crate) async fn call_within(
        &self,
        node: NodeId,
        ask: Ask,
        limit: Duration,
    ) -> Result<Answer, HubError> {
        CALL.call(self.cluster.as_ref(), node, &Call { ask: Some(ask) }, limit).await
    }

    /// Calls another node with a short timeout, and doesn't call a silent node. Returns `None` if there is no answer
    /// in time; the node may still execute the call.
    pub(crate) async fn call_soon(&self, node: NodeId, ask: Ask, wait: Duration) -> Option<Answer> {
        if self.is_silent(node) {
            return None;
        }
        let peers = self.clone();
        let mut call = Box::pin(async move { peers.call(node, ask).await });
        match tokio::time::timeout(wait, call.as_mut()).await {
            Ok(answer) => answer.ok(),
            Err(_) => {
                let is_new = self.silent.lock().insert(node);
                let peers = self.clone();
                tokio::spawn(async move {
                    let answer = call.await;
                    if is_new {
                        peers.until_heard(node, answer).await;
                    }
                });
                None
            }
        }
    }

    /// Probes a silent node until it answers or disconnects.
    async fn until_heard(&self, node: NodeId, mut answer: Result<Answer, HubError>) {
        while matches!(answer, Err(HubError::Unknown(_))) && self.alive().contains(&node) {
            tokio::time::sleep(PROBE_INTERVAL).await;
            answer = self.call(node, Ask::Look(Look::default())).await;
        }
        self.silent.lock().remove(&node);
    }

    /// Whether a node owes an answer.
    pub(crate) fn is_silent(&self, node: NodeId) -> bool {
        self.silent.lock().contains(&node)
    }

    /// Returns when a partition is led by another node, or in another term.
    pub(crate) async fn until_led_anew(&self, partition: PartitionId, known: (NodeId, Term)) {
        let mut leaders = self.leaders.clone();
        let is_new = |leaders: &Leaders| {
            leaders
                .get(partition.0 as usize)
                .is_none_or(|(leader, term)| (*leader, *term) != (Some(known.0), known.1))
        };
        if leaders.wait_for(is_new).await.is_err() {
            std::future::pending().await
        }
    }

    /// The leader of a partition, as far as this node knows.
    pub(crate) fn leader(&self, partition: PartitionId) -> (Option<NodeId>, Term) {
        self.leaders.borrow().get(partition.0 as usize).copied().unwrap_or((None, Term::default()))
    }

    /// The term in which this node leads a partition.
    pub(crate) fn leads(&self, partition: PartitionId) -> Option<Term> {
        match self.leader(partition) {
            (Some(leader), term) if leader == self.me => Some(term),
            _ => None,
        }
    }

    /// A value to wait on for changes of leaders.
    pub(crate) fn watch_leaders(&self) -> tokio::sync::watch::Receiver<Leaders> {
        self.leaders.clone()
    }

    /// Nodes that answer, this one included.
    pub(crate) fn alive(&self) -> Vec<NodeId> {
        self.cluster.alive()
    }

    /// Whether there is no other node to ask.
    pub(crate) fn is_alone(&self) -> bool {
        self.cluster.alive().iter().all(|node| *node == self.me)
    }
}
