//! Computes how many partitions of named streams fit into the memory limits of the nodes.
//!
//! Only the creation of a stream is checked. A node always starts the replicas that are placed on it, so a restore, a failover or a
//! lowered limit never costs a stream.

use std::collections::BTreeMap;

use fleetline_cluster::ControlState;
use fleetline_cluster::placement::replica_count;
use fleetline_hub::cluster::MemoryRoom;
use fleetline_types::NodeId;

use super::sizes::replicas_max;

/// The planner spreads replicas evenly, so the node with the smallest limit decides. `None` if no node has a known limit.
pub(crate) fn of_cluster(state: &ControlState, limits: &BTreeMap<NodeId, u64>) -> Option<MemoryRoom> {
    let staying: Vec<NodeId> =
        state.nodes.iter().filter(|(_, member)| !member.draining).map(|(node, _)| *node).collect();
    let (limit_bytes, node) = staying.iter().filter_map(|node| Some((*limits.get(node)?, *node))).min()?;
    let copies = replica_count(state.settings.replicas, staying.len()).max(1);
    let all = replicas_max(limit_bytes).saturating_mul(staying.len() as u64) / copies as u64;
    let others = state.settings.partitions + state.topic_partitions();
    let partitions = u32::try_from(all).unwrap_or(u32::MAX).saturating_sub(others);
    Some(MemoryRoom { partitions, node, limit_bytes })
}

#[cfg(test)]
mod tests {
    use fleetline_cluster::Member;

    use super::*;

    /// The room in a hub with 32 device partitions, and the node that decides it. A limit of 0 MiB is none.
    fn room(limits_mib: &[u64], draining: u64) -> Option<(u32, u64)> {
        let mut state = ControlState::default();
        (state.settings.partitions, state.settings.replicas) = (32, 3);
        let mut limits = BTreeMap::new();
        for (id, mib) in (1..).zip(limits_mib) {
            state.nodes.insert(NodeId(id), Member { draining: id == draining, ..Member::default() });
            limits.extend((*mib > 0).then_some((NodeId(id), mib << 20)));
        }
        of_cluster(&state, &limits).map(|room| (room.partitions, room.node.0))
    }

    #[test]
    fn the_smallest_staying_node_decides() {
        assert_eq!(room(&[0, 0, 0], 0), None);
        assert_eq!(room(&[192], 0), Some((111, 1)));
        assert_eq!(room(&[0, 512, 256], 0), Some((254, 3)));
        assert_eq!(room(&[256; 6], 0), Some((540, 1)));
        assert_eq!(room(&[192, 256, 256, 256], 1), Some((254, 2)));
    }
}
