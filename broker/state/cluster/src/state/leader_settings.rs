//! The operator's choices of leaders: nodes in maintenance, and partitions that are pinned to a leader.
//!
//! Both are hub settings whose values are words separated by spaces. A word that can't be read is ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use fleetline_types::{NodeId, PartitionId};

use super::ControlState;

/// How long a node in maintenance can be down before it counts as lost. The CLI, health and the manual state this time.
const MAINTENANCE_DOWNTIME_MAX: Duration = Duration::from_secs(24 * 60 * 60);

impl ControlState {
    /// The hub setting that lists the nodes in maintenance, as in `2 5`.
    pub const MAINTENANCE_SETTING: &'static str = "node-maintenance";
    /// The hub setting that lists the pinned leaders, as in `0:2 7:1`.
    pub const PINNED_LEADERS_SETTING: &'static str = "pinned-leaders";

    /// The members that are in maintenance.
    pub fn nodes_in_maintenance(&self) -> BTreeSet<NodeId> {
        let listed = self.words(Self::MAINTENANCE_SETTING).filter_map(|word| word.parse().ok()).map(NodeId);
        listed.filter(|node| self.nodes.contains_key(node)).collect()
    }

    /// How long `node` can be down before its replicas and its vote move to other nodes. `dead_after` is the node option.
    pub fn lost_after(&self, node: NodeId, dead_after: Duration) -> Duration {
        if self.nodes_in_maintenance().contains(&node) {
            dead_after.max(MAINTENANCE_DOWNTIME_MAX)
        } else {
            dead_after
        }
    }

    /// The value of the maintenance setting after `node` has begun or ended its maintenance.
    pub fn with_maintenance(&self, node: NodeId, is_on: bool) -> Bytes {
        let mut nodes = self.nodes_in_maintenance();
        nodes.remove(&node);
        nodes.extend(is_on.then_some(node));
        nodes.iter().map(|node| node.0.to_string()).collect::<Vec<_>>().join(" ").into()
    }

    /// The leaders that an operator has chosen. A pin ends when its node no longer holds a replica of the partition.
    pub fn pinned_leaders(&self) -> BTreeMap<PartitionId, NodeId> {
        let pins = self.words(Self::PINNED_LEADERS_SETTING).filter_map(|word| {
            let (partition, node) = word.split_once(':')?;
            let (partition, node) = (PartitionId(partition.parse().ok()?), NodeId(node.parse().ok()?));
            self.placements.get(&partition)?.replicas.contains(&node).then_some((partition, node))
        });
        pins.collect()
    }

    /// The value of the setting of pinned leaders after `partition` has been pinned to `node`.
    pub fn with_pinned_leader(&self, partition: PartitionId, node: NodeId) -> Bytes {
        let mut pins = self.pinned_leaders();
        pins.insert(partition, node);
        let words = pins.iter().map(|(partition, node)| format!("{}:{}", partition.0, node.0));
        words.collect::<Vec<_>>().join(" ").into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::tests::plan_without;
    use crate::state::{HubSetting, Member, Placement};

    /// Three nodes, each of which is the preferred leader of one partition.
    fn balanced() -> ControlState {
        let mut state = ControlState::default();
        (state.settings.partitions, state.settings.replicas) = (3, 3);
        for number in 0..3_u32 {
            state.nodes.insert(NodeId(u64::from(number) + 1), Member::default());
            let replicas = (0..3).map(|place| NodeId(u64::from(number + place) % 3 + 1)).collect();
            let placement = Placement { replicas, leaving: Vec::new(), epoch: 1, reached: 1 };
            state.placements.insert(PartitionId(number), placement);
        }
        state
    }

    fn put(state: &mut ControlState, name: &str, value: Bytes) {
        state.hub.insert(name.to_owned(), HubSetting { version: 1, value });
    }

    #[test]
    fn the_stored_forms_are_pinned() {
        let mut state = balanced();
        put(&mut state, "node-maintenance", "3 9 x".into());
        assert_eq!(state.nodes_in_maintenance(), [NodeId(3)].into());
        assert_eq!(state.with_maintenance(NodeId(1), true), "1 3");
        assert_eq!(state.with_maintenance(NodeId(3), false), "");
        put(&mut state, "pinned-leaders", "0:2 1:9 7:1".into());
        assert_eq!(state.with_pinned_leader(PartitionId(2), NodeId(1)), "0:2 2:1");
    }

    #[test]
    fn balancing_keeps_a_pinned_leader_and_moves_another() {
        for partition in [1, 2].map(PartitionId) {
            let mut state = balanced();
            let value = state.with_pinned_leader(partition, NodeId(1));
            put(&mut state, ControlState::PINNED_LEADERS_SETTING, value);
            let mut leaders = [1, 2, 3];
            for change in plan_without(&state, &BTreeSet::new(), 4) {
                leaders[change.partition.0 as usize] = change.replicas[0].0;
            }
            assert_eq!(leaders[partition.0 as usize], 1);
            assert_eq!(BTreeSet::from(leaders).len(), 3, "{leaders:?}");
            let changes = plan_without(&state, &[NodeId(1)].into(), 4);
            assert!(changes.iter().all(|change| change.replicas[0] != NodeId(1)), "a lost node doesn't lead");
        }
    }
}
