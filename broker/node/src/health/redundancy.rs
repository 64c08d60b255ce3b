//! Reports partitions that survive fewer failures than they should: with too few replicas, or with a majority in one zone.
//!
//! `issues` asks for these health issues. `broker/state/cluster` decides what the hub should have.

use std::collections::BTreeMap;

use fleetline_cluster::ControlState;
use fleetline_cluster::placement::{avoidable_zone_majority, replica_count};
use fleetline_health::{Finding, too_few_replicas, waiting_for_seeds, zone_majority};
use fleetline_native::model::{Metadata, PartitionInfo};

/// The health issues. `local` has the replicas of this node.
pub(crate) fn findings(
    state: &ControlState,
    metadata: &Metadata,
    local: &BTreeMap<u32, PartitionInfo>,
) -> Vec<Finding> {
    let expected = state.expected_replicas();
    if state.is_forming() {
        return vec![waiting_for_seeds(expected / 2 + 1)];
    }
    let wanted = replica_count(state.settings.replicas, state.nodes.len()).max(expected);
    let mut by_zone: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
    for (partition, placement) in &state.placements {
        // While a partition moves, its placement says where it will be, and only its replicas know where it is.
        let moving = local.get(&partition.0).filter(|_| placement.in_motion());
        let voters = moving.map_or(&placement.replicas, |info| &info.voters);
        if let Some(zone) = avoidable_zone_majority(state, voters) {
            by_zone.entry(zone).or_default().push(partition.0);
        }
    }
    let zones = by_zone.iter().map(|(zone, partitions)| zone_majority(zone, partitions));
    too_few_replicas(metadata, wanted).into_iter().chain(zones).collect()
}

#[cfg(test)]
mod tests {
    use fleetline_cluster::{Member, Placement};
    use fleetline_native::model::Release;
    use fleetline_state::StateBatch;
    use fleetline_types::{NodeId, PartitionId};

    use super::*;

    /// The issues of a hub with nodes in these zones, and one partition on these nodes.
    fn ids(zones: &[&str], expected: usize, replicas: &[u64]) -> Vec<String> {
        let mut state = ControlState::default();
        state.settings.replicas = 3;
        let member = |zone: &&str| Member { zone: (*zone).to_owned(), ..Member::default() };
        state.nodes = (1..).map(NodeId).zip(zones.iter().map(member)).collect();
        if let Some(command) = state.to_expect_replicas(expected) {
            state.apply(&command, &mut StateBatch::default());
        }
        let replicas: Vec<NodeId> = replicas.iter().copied().map(NodeId).collect();
        if !replicas.is_empty() {
            let placement = Placement { replicas: replicas.clone(), ..Placement::default() };
            state.placements.insert(PartitionId(0), placement);
        }
        let metadata = Metadata {
            cluster: String::new(),
            node: NodeId(1),
            partitions: 1,
            nodes: Vec::new(),
            leaders: vec![(PartitionId(0), None, replicas)],
            control_leader: None,
            release: Release::default(),
            retention: None,
            era: 0,
            move_rate: 0,
        };
        findings(&state, &metadata, &BTreeMap::new()).into_iter().map(|finding| finding.id).collect()
    }

    #[test]
    fn a_hub_is_compared_with_its_earlier_or_seeded_replicas() {
        assert_eq!(ids(&["", ""], 1, &[1]), [""; 0]);
        assert_eq!(ids(&["", ""], 3, &[1, 2]), ["too-few-replicas"]);
        assert_eq!(ids(&[""], 3, &[1]), ["too-few-replicas"]);
        assert_eq!(ids(&[""], 3, &[]), ["waiting-for-seeds"]);
    }

    #[test]
    fn a_majority_in_one_zone_is_reported_if_it_can_be_avoided() {
        assert_eq!(ids(&["a", "a", "b", "c"], 3, &[1, 2, 3]), ["zone-majority"]);
        assert_eq!(ids(&["a", "a", "b", "c"], 3, &[1, 3, 4]), [""; 0]);
        assert_eq!(ids(&["a", "a", "b", "b"], 3, &[1, 2, 3]), [""; 0]);
    }
}
