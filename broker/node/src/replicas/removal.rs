//! Deletes the replicas that have moved away from this node.
//!
//! The task that starts replicas also calls this, so a replica is never started and deleted concurrently. A replica is
//! deleted only if all of these conditions hold:
//!
//! 1. The applied control state has a placement of the partition that is not its first, that placement is complete, and it
//!    doesn't include this node. A partition that the control state doesn't know is kept.
//! 2. The replica is stopped, so it can't acknowledge anything any more.
//! 3. After that, the group's leader confirms its leadership and reports that this node is no member.
//!
//! If the local control state is stale and the partition has moved back, condition 3 keeps the replica. If the leader hasn't
//! added this node again yet, the replica is deleted and later filled like a new one. The removal is one record in the log.
//! Rows and snapshots are deleted after it, and the next start deletes whatever a crash has left.

use std::collections::BTreeSet;
use std::time::Duration;

use fleetline_cluster::{ControlState, Placement, TOPIC_PARTITIONS_MAX};
use fleetline_types::{GroupId, NodeId, PartitionId};

use super::LocalReplicas;
use crate::error::NodeError;

/// How long a group's leader may take to report its members.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The nodes that hold a partition, if the control state says that `node` no longer does.
fn elsewhere(state: &ControlState, partition: PartitionId, node: NodeId) -> Option<BTreeSet<NodeId>> {
    let left = |placement: &&Placement| {
        placement.epoch > 1 && placement.is_made() && !placement.in_motion() && !placement.holds(node)
    };
    state.placements.get(&partition).filter(left).map(|found| found.replicas.iter().copied().collect())
}

impl LocalReplicas {
    /// Deletes the replicas that have moved away, and returns their groups. A replica whose leader can't be reached is kept
    /// for now.
    pub(crate) async fn retire(&self, state: &ControlState) -> Result<BTreeSet<GroupId>, NodeError> {
        let hosted: Vec<PartitionId> = self.hosted.read().keys().copied().collect();
        let left = hosted.into_iter().filter_map(|partition| {
            elsewhere(state, partition, self.driver.node()).map(|members| (partition, members))
        });
        // Also ask before stopping the replica, so that it isn't stopped needlessly while its group is unreachable.
        let asked = left.map(|(partition, members)| async move {
            let out = self.is_out(partition, &members).await;
            out.then_some((partition, members))
        });
        let mut gone = BTreeSet::new();
        for (partition, members) in futures::future::join_all(asked).await.into_iter().flatten() {
            if self.remove_one(partition, &members).await? {
                gone.insert(GroupId::of_partition(partition));
            }
        }
        Ok(gone)
    }

    async fn remove_one(
        &self,
        partition: PartitionId,
        members: &BTreeSet<NodeId>,
    ) -> Result<bool, NodeError> {
        let Some(hosted) = self.hosted.write().remove(&partition) else {
            return Ok(false);
        };
        self.driver.stop_group(GroupId::of_partition(partition)).await;
        if !self.is_out(partition, members).await {
            self.start_if_intact(partition).await?;
            return Ok(false);
        }
        hosted.group().remove().await?;
        tracing::info!(%partition, "the replica has moved to another node and is deleted");
        Ok(true)
    }

    /// Whether the group's leader confirms that this node is no member.
    async fn is_out(&self, partition: PartitionId, members: &BTreeSet<NodeId>) -> bool {
        let group = GroupId::of_partition(partition);
        match self.driver.confirm(group, members, REQUEST_TIMEOUT).await {
            Ok(confirmed) => !confirmed.has_member(self.driver.node()),
            Err(reason) => {
                tracing::debug!(%partition, reason, "a replica that seems to have moved away is kept for now");
                false
            }
        }
    }

    /// Deletes what a crash has left of removed replicas.
    pub(super) async fn finish_removals(&self) -> Result<(), NodeError> {
        let topics = (0..TOPIC_PARTITIONS_MAX).map(PartitionId::of_topics);
        for partition in (0..self.partitions).map(PartitionId).chain(topics) {
            let group = GroupId::of_partition(partition);
            if self.driver.log().state(group).removed {
                self.snapshots(group).forget().await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use fleetline_raft_transport::memory::{MemNetwork, MemOptions};

    use super::super::test_kit::start;
    use super::*;

    const P: PartitionId = PartitionId(0);

    fn ids(nodes: &[u64]) -> BTreeSet<NodeId> {
        nodes.iter().copied().map(NodeId).collect()
    }

    fn placed(replicas: &[u64], epoch: u64, reached: u64) -> ControlState {
        let replicas = replicas.iter().copied().map(NodeId).collect();
        let placement = Placement { replicas, leaving: Vec::new(), epoch, reached };
        ControlState { placements: [(P, placement)].into(), ..ControlState::default() }
    }

    async fn follow(hosting: &LocalReplicas, state: &ControlState) {
        hosting.follow(state, &mut BTreeSet::new()).await.unwrap();
    }

    /// A replica keeps running if the control state doesn't know it, if it is still moving, or if its group counts it as a
    /// member. Otherwise everything except its vote is deleted, permanently.
    #[tokio::test]
    async fn only_replicas_that_moved_away_are_deleted() {
        let network = MemNetwork::new(MemOptions::default());
        let one = start(&network, 1).await.0;
        let two = start(&network, 2).await.0;
        follow(&one, &placed(&[1], 1, 0)).await;
        follow(&two, &placed(&[1, 2], 2, 1)).await;
        let leader = one.partition(P).unwrap().group().clone();
        let mut applied = leader.applied();
        applied.wait_for(|applied| leader.is_leader() && applied.is_some()).await.unwrap();
        leader.add_learner(NodeId(2)).await.unwrap();
        leader.change_voters(&ids(&[1, 2])).await.unwrap();

        let group = GroupId::of_partition(P);
        let log = two.driver.log().clone();
        let unknown = ControlState::default();
        for stays in [unknown, placed(&[1], 3, 2), placed(&[1, 2], 3, 3), placed(&[1], 3, 3)] {
            assert!(two.retire(&stays).await.unwrap().is_empty(), "{stays:?}");
            assert!(two.partition(P).is_some() && log.state(group).last.is_some());
        }

        leader.change_voters(&ids(&[1])).await.unwrap();
        let left = placed(&[1], 3, 3);
        assert_eq!(two.retire(&left).await.unwrap(), BTreeSet::from([group]));
        assert!(one.retire(&left).await.unwrap().is_empty() && one.partition(P).is_some());
        let state = log.state(group);
        assert!(state.removed && state.vote.is_some() && state.last.is_none());
        assert!(two.partition(P).is_none() && two.driver.group(group).is_none());
        let rows = two.driver.store().get(group, fleetline_state::KeyKind::Applied, b"").unwrap();
        assert!(rows.is_none());

        follow(&two, &left).await;
        two.start_stored().await.unwrap();
        assert!(two.partition(P).is_none());
    }
}
