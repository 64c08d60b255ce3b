//! Reports groups that this node leads without a majority, and groups whose peers answer slowly. Also collects the voters
//! by which health decides that a group has lost its majority.
//!
//! `issues` asks for the health issue, and the metrics are recorded before each scrape. `raft/group` does the measuring.

use std::collections::BTreeSet;
use std::time::Duration;

use fleetline_cluster::{ControlState, Placement};
use fleetline_health::{Finding, Voters, leader_without_majority};
use fleetline_native::model::Metadata;
use fleetline_raft_driver::Driver;
use fleetline_raft_group::Group;
use fleetline_types::{GroupId, NodeId};

/// A shorter time without a majority isn't reported: a failover or a sudden slowdown takes this long to settle.
const REPORTED_AFTER: Duration = Duration::from_secs(3);

fn without_majority(groups: &[Group]) -> Vec<GroupId> {
    let lasts = |group: &&Group| group.without_majority_for().is_some_and(|time| time >= REPORTED_AFTER);
    groups.iter().filter(lasts).map(Group::id).collect()
}

/// The health issue, if this node leads a group without a majority.
pub(crate) fn finding(driver: &Driver) -> Option<Finding> {
    leader_without_majority(driver.node(), &without_majority(&driver.groups()))
}

/// The voters of the control group, and the likely voters of the partitions that are leaving nodes.
pub(crate) fn voters(driver: &Driver, state: &ControlState, metadata: &Metadata) -> Voters {
    let down: BTreeSet<NodeId> =
        metadata.nodes.iter().filter(|info| !info.alive).map(|info| info.node).collect();
    let moving = state.placements.iter().filter(|(_, placement)| !placement.leaving.is_empty());
    let moving =
        moving.map(|(id, placement)| (GroupId::of_partition(*id), voters_before_move(placement, &down)));
    let control = driver.group(GroupId::CONTROL).map(|group| (GroupId::CONTROL, group.status().voters));
    moving.chain(control).collect()
}

/// A placement doesn't say which of its replicas are new. Nodes that are down get no replicas, so they voted before.
fn voters_before_move(placement: &Placement, down: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let mut nodes = [placement.leaving.as_slice(), placement.replicas.as_slice()].concat();
    nodes.sort_by_key(|node| !down.contains(node));
    nodes.into_iter().take(placement.replicas.len()).collect()
}

/// Sets the gauges.
pub(crate) fn record(driver: &Driver) {
    let groups = driver.groups();
    let timer = Duration::from_secs(1);
    let slowed = groups.iter().filter(|group| group.stretch(timer) > timer);
    metrics::gauge!("fleetline_groups_slowed").set(slowed.count() as f64);
    metrics::gauge!("fleetline_groups_without_majority").set(without_majority(&groups).len() as f64);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rebuild_that_is_only_planned_adds_no_voter() {
        let ids = |nodes: &[u64]| nodes.iter().copied().map(NodeId).collect::<Vec<_>>();
        let voters = |replicas: &[u64], leaving: &[u64], down: &[u64]| {
            let placement =
                Placement { replicas: ids(replicas), leaving: ids(leaving), ..Placement::default() };
            Vec::from_iter(voters_before_move(&placement, &ids(down).into_iter().collect()))
        };
        assert_eq!(voters(&[1, 4, 5], &[2, 3], &[2, 3]), ids(&[1, 2, 3]));
        assert_eq!(voters(&[1, 4, 3], &[2], &[2, 3]), ids(&[1, 2, 3]));
        assert_eq!(voters(&[3], &[2], &[2]), ids(&[2]));
    }
}
