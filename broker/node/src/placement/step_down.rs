//! Hands over the groups of a leader that has a slow or full disk, has a cut link, or is in maintenance.
//!
//! This is a task of its own, because the reconciler and the planner wait for the local disk. It includes the control group.
//!
//! Invariant: a group is handed over once per term. A node with a stalled disk can't store the next term, so it may go on
//! believing that it leads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_cluster::ControlState;
use fleetline_cluster::leadership::Conditions;
use fleetline_hub::open_calls::OpenCalls;
use fleetline_raft_driver::Driver;
use fleetline_raft_group::Group;
use fleetline_types::{GroupId, NodeId, Term};
use futures::future::join_all;

use crate::control_group::Control;
use crate::placement::intervals::ticks;
use crate::placement::leader_transfer::LeaderTransfers;
use crate::placement::node_conditions::NodeConditions;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until the node stops.
pub(crate) async fn run(
    driver: Arc<Driver>,
    control: Control,
    conditions: Arc<NodeConditions>,
    open_calls: Arc<OpenCalls>,
) {
    let mut step_down = StepDown::new(driver, open_calls);
    let mut ticks = ticks(CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        step_down.check(&control.view(), &conditions.current()).await;
    }
}

struct StepDown {
    driver: Arc<Driver>,
    transfers: LeaderTransfers,
    /// The last term in which each group was handed over.
    handed_over: BTreeMap<GroupId, Term>,
}

impl StepDown {
    fn new(driver: Arc<Driver>, open_calls: Arc<OpenCalls>) -> StepDown {
        StepDown {
            transfers: LeaderTransfers::new(driver.clone(), open_calls),
            driver,
            handed_over: BTreeMap::new(),
        }
    }

    async fn check(&mut self, state: &ControlState, conditions: &Conditions) {
        if conditions.is_unimpaired(self.driver.node()) {
            return;
        }
        let mut led = self.driver.groups();
        led.retain(Group::is_leader);
        self.handed_over.retain(|id, term| led.iter().any(|g| g.id() == *id && g.leader().1 == *term));
        led.retain(|group| !self.handed_over.contains_key(&group.id()));
        let attempts: Vec<_> = led.iter().map(|group| self.hand_over(group, state, conditions)).collect();
        let done = join_all(attempts).await;
        self.handed_over.extend(done.into_iter().flatten());
    }

    async fn hand_over(
        &self,
        group: &Group,
        state: &ControlState,
        conditions: &Conditions,
    ) -> Option<(GroupId, Term)> {
        let this = self.driver.node();
        let term = group.leader().1;
        for (successor, handicap) in conditions.successors(this, &candidates(group, state, this)) {
            if self.transfers.can_lead(group, successor).await {
                tracing::info!(group = %group.id(), to = %successor, reason = ?handicap, "this node gives up a leadership");
                return self
                    .transfers
                    .give_up(group, successor, handicap)
                    .await
                    .then_some((group.id(), term));
            }
        }
        None
    }
}

/// The voters that could take over. The preferred leader comes first, and the order of the others depends on the group, so
/// that one node doesn't get all groups.
fn candidates(group: &Group, state: &ControlState, this: NodeId) -> Vec<NodeId> {
    let placement = group.id().partition().and_then(|partition| state.placements.get(&partition));
    let stays = |node: &NodeId| match placement {
        Some(placement) => placement.replicas.contains(node),
        None => !state.nodes.get(node).is_some_and(|member| member.draining),
    };
    let mut voters: Vec<NodeId> = group.status().voters.into_iter().filter(|node| *node != this).collect();
    if stays(&this) {
        // A leader that must leave the group would hand it back.
        voters.retain(stays);
    }
    let turn = (group.id().0 as usize).checked_rem(voters.len()).unwrap_or(0);
    voters.rotate_left(turn);
    voters.sort_by_key(|node| placement.and_then(|placement| placement.replicas.first()) != Some(node));
    voters.push(this);
    voters
}

#[cfg(test)]
mod tests {
    use fleetline_cluster::leadership::DiskCondition;
    use fleetline_raft_transport::memory::{MemNetwork, MemOptions};

    use super::*;
    use crate::replicas::test_kit::{driver_of, three_voters};

    #[tokio::test(start_paused = true)]
    async fn an_impaired_leader_hands_over_to_the_unimpaired_voter() {
        let fine = DiskCondition::default();
        let long = Duration::from_secs(9);
        let stalled = DiskCondition { current_sync: long, slowest_sync: long, is_full: false };
        for disk in [stalled, DiskCondition { is_full: true, ..fine }] {
            let network = MemNetwork::new(MemOptions::default());
            let (nodes, groups) = three_voters(&network).await;
            let mut step_down = StepDown::new(driver_of(&nodes[0]), Arc::default());
            let with = |disks: [DiskCondition; 3]| Conditions {
                disks: (1..=3).map(NodeId).zip(disks).collect(),
                maintenance: [NodeId(2)].into(),
                ..Conditions::default()
            };
            let term = groups[0].leader().1;
            step_down.check(&ControlState::default(), &with([disk; 3])).await;
            assert!(!groups[0].led_after(term, long).await, "all disks are equally bad");
            step_down.check(&ControlState::default(), &with([disk, fine, fine])).await;
            assert!(groups[2].led_after(term, long).await && groups[2].is_leader());
        }
    }

    /// A leader asks `votes` before it hands a group over. A node in the first phase of its start relies on that.
    #[tokio::test(start_paused = true)]
    async fn a_node_declines_the_offers_of_some_peers() {
        let network = MemNetwork::new(MemOptions::default());
        let (nodes, groups) = three_voters(&network).await;
        driver_of(&nodes[1]).decline_leadership_from([NodeId(1)].into());
        for (asker, expected) in [(0, false), (2, true)] {
            let votes = driver_of(&nodes[asker]).votes(NodeId(2), groups[0].id(), CHECK_INTERVAL).await;
            assert_eq!(votes, expected);
        }
    }
}
