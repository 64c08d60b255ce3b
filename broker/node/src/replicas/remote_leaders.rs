//! Learns the leaders of partitions that have no replica on this node.
//!
//! A node keeps one long poll open to each peer. The request lists the partitions that the peer is believed to lead, and
//! the peer responds with its own list as soon as the two differ. So the next poll makes up for a lost response.
//!
//! `devices` publishes the result to front ends and services. It only directs requests: a node that doesn't lead refuses
//! them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_raft_transport::Lane;
use fleetline_types::{GroupId, NodeId, PartitionId, Term};
use parking_lot::RwLock;
use prost::Message;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::LocalReplicas;
use crate::control_group::Control;
use crate::peer_operation;

/// How long a peer holds a poll while nothing changes.
const POLL_WAIT: Duration = Duration::from_secs(10);
const POLL_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause after a failed poll.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The partitions that one node leads. This is both the request and the response.
#[derive(Clone, PartialEq, Message)]
struct LedPartitions {
    /// The term of each partition.
    #[prost(btree_map = "uint32, uint64", tag = "1")]
    terms: BTreeMap<u32, u64>,
}

/// The last response of each peer.
#[derive(Default)]
pub(super) struct RemoteLeaders(RwLock<BTreeMap<NodeId, LedPartitions>>);

impl RemoteLeaders {
    /// A replaced leader may not know of its successor, so the highest term wins.
    fn get(&self, partition: PartitionId) -> Option<(NodeId, Term)> {
        let peers = self.0.read();
        let claims =
            peers.iter().filter_map(|(node, led)| Some((*node, Term(*led.terms.get(&partition.0)?))));
        claims.max_by_key(|(_, term)| *term)
    }
}

impl LocalReplicas {
    /// The peer that leads a partition, and its term. `None` if the leader is unknown or unreachable.
    pub(crate) fn remote_leader(&self, partition: PartitionId) -> Option<(NodeId, Term)> {
        self.remote_leaders.get(partition).filter(|(node, _)| self.driver.transport().is_up(*node))
    }

    /// Polls all other members of the cluster until the node stops.
    pub(crate) async fn follow_remote_leaders(self: Arc<Self>, control: Control) {
        let mut changes = control.watch();
        let mut tasks = JoinSet::new();
        let mut polled = BTreeMap::<NodeId, AbortHandle>::new();
        loop {
            let state = changes.borrow_and_update().clone();
            polled.retain(|peer, task| {
                let is_member = state.nodes.contains_key(peer);
                if !is_member {
                    task.abort();
                }
                is_member
            });
            self.remote_leaders.0.write().retain(|peer, _| polled.contains_key(peer));
            while tasks.try_join_next().is_some() {}
            for peer in state.nodes.keys().copied().filter(|peer| *peer != self.driver.node()) {
                polled.entry(peer).or_insert_with(|| tasks.spawn(self.clone().follow_peer(peer)));
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    async fn follow_peer(self: Arc<Self>, peer: NodeId) {
        loop {
            if !self.driver.transport().is_up(peer) {
                self.remote_leaders.0.write().remove(&peer);
                sleep(RETRY_INTERVAL).await;
            } else if let Err(error) = self.poll_leaders(peer).await {
                tracing::debug!(%peer, error, "a peer did not report the partitions that it leads");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    async fn poll_leaders(&self, peer: NodeId) -> Result<(), String> {
        let known = self.remote_leaders.0.read().get(&peer).map(LedPartitions::encode_to_vec);
        let request = Bytes::from(known.unwrap_or_default());
        let operation = peer_operation::LEADERS;
        let call = self.driver.call(peer, Lane::Control, GroupId::CONTROL, operation, request, POLL_TIMEOUT);
        let response = call.await.map_err(|error| error.to_string())?;
        let led = LedPartitions::decode(response).map_err(|error| error.to_string())?;
        self.remote_leaders.0.write().insert(peer, led);
        Ok(())
    }

    /// Answers a peer's poll. `changes` signals that a local replica has a new leader or term.
    pub(crate) async fn on_leaders_poll<T>(
        &self,
        request: Bytes,
        mut changes: watch::Receiver<T>,
    ) -> Result<Bytes, String> {
        let known = LedPartitions::decode(request).map_err(|error| error.to_string())?;
        let differs = async {
            while self.led_partitions() == known {
                changes.changed().await.map_err(|_| "the node is stopping".to_owned())?;
            }
            Ok::<(), String>(())
        };
        timeout(POLL_WAIT, differs).await.unwrap_or(Ok(()))?;
        Ok(self.led_partitions().encode_to_vec().into())
    }

    fn led_partitions(&self) -> LedPartitions {
        let led = self.all().into_iter().filter_map(|partition| {
            let (leader, term) = partition.group().leader();
            (leader == Some(self.driver.node())).then_some((partition.id().0, term.0))
        });
        LedPartitions { terms: led.collect() }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use fleetline_cluster::{ControlState, Placement};
    use fleetline_raft_transport::memory::{MemNetwork, MemOptions};

    use super::*;
    use crate::replicas::test_kit;

    #[test]
    fn the_highest_term_wins() {
        let leaders = RemoteLeaders::default();
        for (node, term) in [(1, 4), (2, 6), (3, 5)] {
            leaders.0.write().insert(NodeId(node), LedPartitions { terms: [(7, term)].into() });
        }
        assert_eq!(leaders.get(PartitionId(7)), Some((NodeId(2), Term(6))));
        assert_eq!(leaders.get(PartitionId(8)), None);
    }

    #[tokio::test]
    async fn a_poll_waits_only_while_the_peer_is_up_to_date() {
        let hosting = test_kit::start(&MemNetwork::new(MemOptions::default()), 1).await.0;
        let changes = watch::Sender::new(());
        let poll = |known: Bytes| Box::pin(hosting.on_leaders_poll(known, changes.subscribe()));
        let mut waiting = poll(Bytes::new());
        assert!(futures::poll!(waiting.as_mut()).is_pending());

        let placement = Placement { replicas: vec![NodeId(1)], leaving: Vec::new(), epoch: 1, reached: 0 };
        let state =
            ControlState { placements: [(PartitionId(1), placement)].into(), ..ControlState::default() };
        hosting.follow(&state, &mut BTreeSet::new()).await.unwrap();
        let group = hosting.partition(PartitionId(1)).unwrap().group().clone();
        while group.leader().0.is_none() {
            tokio::task::yield_now().await;
        }
        changes.send_replace(());

        let (_, term) = group.leader();
        let led = Bytes::from(LedPartitions { terms: [(1, term.0)].into() }.encode_to_vec());
        let answered = std::task::Poll::Ready(Ok(led.clone()));
        assert_eq!(futures::poll!(waiting), answered);
        assert_eq!(futures::poll!(poll(Bytes::new())), answered, "the first response was lost");
        assert!(futures::poll!(poll(led)).is_pending());
    }
}
