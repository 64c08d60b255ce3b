//! Creates the Raft groups of new partitions.
//!
//! The first node of a partition's first placement initializes the group, and campaigns at once. The other first voters start
//! with the same first entry, so they hold an ordinary election if that node is lost. Raft's own rules then keep a group from
//! being created twice, however stale a node's control state is.

use fleetline_cluster::{ControlState, Placement};
use fleetline_raft_group::write_first_entry;
use fleetline_types::GroupId;
use futures::future::try_join_all;

use super::LocalReplicas;
use crate::error::NodeError;

impl LocalReplicas {
    /// Whether this node initializes the group. A later placement may name other nodes than the group's first voters.
    pub(super) fn initializes(&self, placement: &Placement) -> bool {
        placement.epoch == 1 && placement.replicas.first() == Some(&self.driver.node())
    }

    /// Gives the new replicas that this node doesn't initialize their first entry, before they start.
    pub(super) async fn write_first_entries(&self, state: &ControlState) -> Result<(), NodeError> {
        let mut writes = Vec::new();
        for (partition, voters) in &state.first_voters {
            let waits = state.placements.get(partition).is_some_and(|placed| !self.initializes(placed));
            if waits && voters.contains(&self.driver.node()) && self.partition(*partition).is_none() {
                let group = GroupId::of_partition(*partition);
                writes.push(write_first_entry(self.driver.log().as_ref(), group, voters));
            }
        }
        // Written together, they share one sync.
        try_join_all(writes).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;
    use std::time::Duration;

    use fleetline_log::NodeLog;
    use fleetline_raft_group::Group;
    use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
    use fleetline_types::{LogIndex, NodeId, Term};

    use super::super::test_kit::{PARTITION, start};
    use super::*;

    /// Many election timeouts, on the paused clock.
    const LONG: Duration = Duration::from_secs(120);
    const FIRST_VOTERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn unfinished(replicas: &[NodeId], epoch: u64) -> ControlState {
        let placement = Placement { replicas: replicas.to_vec(), leaving: Vec::new(), epoch, reached: 0 };
        ControlState {
            placements: [(PARTITION, placement)].into(),
            first_voters: [(PARTITION, FIRST_VOTERS.into())].into(),
            ..ControlState::default()
        }
    }

    async fn follow(network: &MemNetwork, id: u64, state: &ControlState) -> (Arc<LocalReplicas>, Group) {
        let hosting = start(network, id).await.0;
        hosting.follow(state, &mut BTreeSet::new()).await.unwrap();
        let group = hosting.partition(PARTITION).unwrap().group().clone();
        (hosting, group)
    }

    #[tokio::test(start_paused = true)]
    async fn a_majority_creates_the_group_without_the_first_node() {
        // In the second state, node 1 was removed before the others saw the first placement.
        for state in [unfinished(&FIRST_VOTERS, 1), unfinished(&FIRST_VOTERS[1..], 2)] {
            let network = MemNetwork::new(MemOptions::default());
            let (_two, two) = follow(&network, 2, &state).await;
            assert!(!two.led_after(Term(0), LONG).await, "one of three voters is no majority");
            let (_three, three) = follow(&network, 3, &state).await;
            assert!(three.led_after(Term(0), LONG).await);
            three.applied().wait_for(Option::is_some).await.unwrap();
            assert_eq!(three.status().voters, BTreeSet::from(FIRST_VOTERS));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_voter_never_starts_the_group_again() {
        let network = MemNetwork::new(MemOptions::default());
        let state = unfinished(&FIRST_VOTERS, 1);
        let (two, second) = follow(&network, 2, &state).await;
        let (one, first) = follow(&network, 1, &state).await;
        let committed =
            second.applied().wait_for(|id| id.is_some_and(|id| id.index.0 > 0)).await.unwrap().unwrap();
        let first_entry = |node: &LocalReplicas| {
            node.driver.log().read(first.id(), LogIndex(0)..LogIndex(1), u64::MAX).unwrap()
        };
        assert_eq!(first_entry(&one), first_entry(&two));
        one.driver.stop_group(first.id()).await;
        second.may_campaign(false);

        let (three, third) = follow(&network, 3, &unfinished(&FIRST_VOTERS[1..], 2)).await;
        tokio::time::sleep(LONG).await;
        assert!(!third.is_leader());
        second.may_campaign(true);
        third.applied().wait_for(|id| id.is_some_and(|id| id.index >= committed.index)).await.unwrap();
        assert_eq!(three.driver.log().log_id(third.id(), committed.index), Some(committed));
    }

    #[tokio::test]
    async fn a_disk_that_may_have_lost_the_group_gets_no_first_entry() {
        let group = GroupId::of_partition(PARTITION);
        for is_known in [true, false] {
            let (hosting, log) = start(&MemNetwork::new(MemOptions::default()), 2).await;
            if is_known {
                log.set_amnesia(group);
            } else {
                log.set_doubt();
            }
            hosting.follow(&unfinished(&FIRST_VOTERS, 1), &mut BTreeSet::new()).await.unwrap();
            assert_eq!(log.state(group).last, None);
        }
    }
}
