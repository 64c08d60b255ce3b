//! The spread of replicas over failure zones: the planning step that repairs it, and the measure that health reports.
//!
//! Nodes without a zone aren't known to fail together. So no replica is moved away from them, and they cause no health issue.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_types::{NodeId, PartitionId};

use super::{Layout, zone_of};
use crate::state::ControlState;

fn per_zone(state: &ControlState, nodes: impl Iterator<Item = NodeId>) -> BTreeMap<&str, usize> {
    let mut counts = BTreeMap::new();
    for node in nodes {
        *counts.entry(zone_of(state, node)).or_default() += 1;
    }
    counts
}

/// The number of pairs of these nodes that share a zone. The lower it is, the better they are spread.
pub(super) fn shared_pairs(state: &ControlState, nodes: &BTreeSet<NodeId>) -> usize {
    per_zone(state, nodes.iter().copied()).into_values().map(|count| count * (count - 1) / 2).sum()
}

/// The zone without which `voters` have no majority, if the cluster's nodes allow a placement that survives the loss of any
/// zone.
pub fn avoidable_zone_majority<'a>(state: &'a ControlState, voters: &[NodeId]) -> Option<&'a str> {
    let dispensable = voters.len().saturating_sub(1) / 2;
    let (zone, _) = per_zone(state, voters.iter().copied())
        .into_iter()
        .find(|(zone, count)| !zone.is_empty() && *count > dispensable)?;
    can_survive_any_zone(state, voters.len()).then_some(zone)
}

/// Whether a group with this many voters can be placed so that it keeps its majority without any one zone.
pub(super) fn can_survive_any_zone(state: &ControlState, voters: usize) -> bool {
    let dispensable = voters.saturating_sub(1) / 2;
    let staying = state.nodes.iter().filter(|(_, member)| !member.draining).map(|(id, _)| *id);
    per_zone(state, staying).into_values().map(|count| count.min(dispensable)).sum::<usize>() >= voters
}

impl Layout<'_> {
    /// Moves replicas to zones that hold fewer replicas of their partition. Returns whether any has moved.
    pub(super) fn spread_over_zones(&mut self) -> bool {
        let mut loads = self.loads();
        let mut has_moved = false;
        let ids: Vec<PartitionId> = self.partitions.keys().copied().collect();
        for id in ids {
            let mut replicas = self.partitions.remove(&id).unwrap_or_default();
            while let Some((at, to)) = self.zone_repair(id, &replicas, &loads) {
                self.room.take(id, to);
                loads.entry(replicas[at]).and_modify(|load| *load -= 1);
                loads.entry(to).and_modify(|load| *load += 1);
                replicas[at] = to;
                has_moved = true;
            }
            self.partitions.insert(id, replicas);
        }
        has_moved
    }

    /// The position of the replica on the fullest node of the most crowded zone, and a node that is a better place for it.
    fn zone_repair(
        &self,
        id: PartitionId,
        replicas: &[NodeId],
        loads: &BTreeMap<NodeId, usize>,
    ) -> Option<(usize, NodeId)> {
        let zoned = replicas.iter().enumerate().filter(|(_, node)| !zone_of(self.state, **node).is_empty());
        let ranked = zoned.map(|(at, node)| (self.zone_mates(replicas, *node), loads.get(node).copied(), at));
        let (mates, _, at) = ranked.max().filter(|(mates, _, _)| *mates > 0)?;
        let to = self.destination(id, replicas, loads)?;
        (self.zone_mates(replicas, to) < mates).then_some((at, to))
    }
}
