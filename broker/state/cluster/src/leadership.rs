//! Decides which nodes may lead a Raft group, from the condition of their disks and links. Pure functions.
//!
//! `broker/node` collects the [`Conditions`]. Each leader asks [`Conditions::compare`] before it hands a group to its
//! preferred leader, and [`Conditions::successors`] whether it must give the group up.
//!
//! Invariants:
//! 1. Nodes are only compared with each other. A handicap that all nodes share moves no leader, and the last node that can
//!    lead does so, even in maintenance.
//! 2. If a transfer is an improvement, the reverse transfer is refused. Leaders therefore move only when conditions change.
//!
//! Not here: Raft's elections, which any voter may win. The winner then hands the group over.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fleetline_types::NodeId;

/// A sync that takes this long is overdue.
pub const SYNC_OVERDUE: Duration = Duration::from_secs(2);

/// The condition of a node's disk. The default is a healthy disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskCondition {
    /// How long the pending sync, or a sync that has just ended, has taken.
    pub current_sync: Duration,
    /// The longest sync of the recovery period, at least `current_sync`.
    pub slowest_sync: Duration,
    /// The disk has no room for user data.
    pub is_full: bool,
}

/// Why a node is a worse leader than another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handicap {
    /// Its syncs are overdue.
    SlowDisk,
    /// Its disk is full.
    FullDisk,
    /// Some running nodes can't reach it, or its advertised address doesn't lead to it.
    CutLink,
    /// An operator has put it into maintenance.
    Maintenance,
}

/// How a node compares with a group's current leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// It should take over, because the leader has this handicap.
    Better(Handicap),
    /// Either node may lead.
    Same,
    /// It must not take over, because it has this handicap.
    Worse(Handicap),
    /// It must not take over, because it hasn't reported its condition.
    Unknown,
}

/// The condition of the cluster, as one node knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conditions {
    /// The disks of the nodes that answer.
    pub disks: BTreeMap<NodeId, DiskCondition>,
    /// The pairs of running nodes that can't reach each other. The lower id comes first.
    pub cut_links: BTreeSet<(NodeId, NodeId)>,
    /// The nodes whose advertised address doesn't lead to them. That counts as a cut link, because clients need the address.
    pub wrong_addresses: BTreeSet<NodeId>,
    /// The nodes in maintenance.
    pub maintenance: BTreeSet<NodeId>,
}

impl Conditions {
    /// Compares `target` with `leader`, as the leader of a group with these `voters`. Disks matter most, then links, then
    /// maintenance.
    pub fn compare(&self, leader: NodeId, target: NodeId, voters: &[NodeId]) -> Comparison {
        let Some(theirs) = self.disks.get(&target) else { return Comparison::Unknown };
        let ours = self.disks.get(&leader).copied().unwrap_or_default();
        if theirs.slowest_sync >= SYNC_OVERDUE.max(ours.slowest_sync * 2) {
            return Comparison::Worse(Handicap::SlowDisk);
        }
        if theirs.is_full && !ours.is_full {
            return Comparison::Worse(Handicap::FullDisk);
        }
        // Each write needs a majority. Without a majority that has room, a new leader would also use up the reserve that
        // its followers need to commit a deletion.
        let helps = |is_fine: &dyn Fn(&DiskCondition) -> bool| {
            let fine = voters.iter().filter(|node| self.disks.get(node).is_some_and(is_fine));
            is_fine(theirs) && fine.count() > voters.len() / 2
        };
        if ours.current_sync >= SYNC_OVERDUE && helps(&|disk| disk.slowest_sync * 3 <= ours.current_sync) {
            return Comparison::Better(Handicap::SlowDisk);
        }
        if ours.is_full && helps(&|disk| !disk.is_full) {
            return Comparison::Better(Handicap::FullDisk);
        }
        let in_maintenance = |node| usize::from(self.maintenance.contains(&node));
        for (handicap, of_leader, of_target) in [
            (Handicap::CutLink, self.cut_links_of(leader), self.cut_links_of(target)),
            (Handicap::Maintenance, in_maintenance(leader), in_maintenance(target)),
        ] {
            if of_target < of_leader {
                return Comparison::Better(handicap);
            }
            if of_target > of_leader {
                return Comparison::Worse(handicap);
            }
        }
        Comparison::Same
    }

    /// The best of the `voters` that should take over from `leader`, in their given order, each with the leader's handicap.
    /// Empty if the leader may stay.
    pub fn successors(&self, leader: NodeId, voters: &[NodeId]) -> Vec<(NodeId, Handicap)> {
        let better_than = |node: NodeId| {
            voters.iter().filter_map(move |other| match self.compare(node, *other, voters) {
                Comparison::Better(handicap) => Some((*other, handicap)),
                _ => None,
            })
        };
        let better: Vec<_> = better_than(leader).collect();
        let is_best = |node: NodeId| !better_than(node).any(|(other, _)| better.iter().any(|b| b.0 == other));
        better.iter().copied().filter(|(node, _)| is_best(*node)).collect()
    }

    /// Whether a node has no known handicap, so that no node can be a better leader.
    pub fn is_unimpaired(&self, node: NodeId) -> bool {
        let disk = self.disks.get(&node).copied().unwrap_or_default();
        disk.slowest_sync < SYNC_OVERDUE
            && !disk.is_full
            && self.cut_links_of(node) == 0
            && !self.maintenance.contains(&node)
    }

    fn cut_links_of(&self, node: NodeId) -> usize {
        let to_peers = self.cut_links.iter().filter(|(one, other)| *one == node || *other == node).count();
        to_peers + usize::from(self.wrong_addresses.contains(&node))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const VOTERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
    const FINE: DiskCondition = slow(0, 0);
    const FULL: DiskCondition = DiskCondition { is_full: true, ..FINE };

    const fn slow(current: u64, slowest: u64) -> DiskCondition {
        let (current_sync, slowest_sync) = (Duration::from_secs(current), Duration::from_secs(slowest));
        DiskCondition { current_sync, slowest_sync, is_full: false }
    }

    fn with(disks: [DiskCondition; 3]) -> Conditions {
        Conditions { disks: VOTERS.into_iter().zip(disks).collect(), ..Conditions::default() }
    }

    fn successors_of_1(conditions: &Conditions) -> Vec<u64> {
        conditions.successors(NodeId(1), &VOTERS).iter().map(|(node, _)| node.0).collect()
    }

    #[test]
    fn a_leader_leaves_only_for_a_majority_of_better_disks() {
        let table: [([DiskCondition; 3], &[u64]); 10] = [
            ([FINE, FINE, FINE], &[]),
            ([slow(1, 1), FINE, FINE], &[]),
            ([slow(2, 2), FINE, FINE], &[2, 3]),
            ([FULL, FINE, FINE], &[2, 3]),
            ([slow(9, 9), FULL, FINE], &[3]),
            ([FULL, slow(9, 9), FINE], &[3]),
            ([slow(5, 5), slow(0, 4), slow(3, 3)], &[]),
            ([slow(9, 9), slow(9, 9), FINE], &[]),
            ([FULL, FULL, FINE], &[]),
            ([FULL, FULL, FULL], &[]),
        ];
        for (disks, expected) in table {
            assert_eq!(successors_of_1(&with(disks)), expected, "{disks:?}");
        }
    }

    #[test]
    fn a_node_gets_no_leadership_until_it_has_recovered_and_reported() {
        let mut conditions = with([FINE, slow(0, 9), FULL]);
        let compare = |conditions: &Conditions, node| conditions.compare(NodeId(1), NodeId(node), &VOTERS);
        assert_eq!(compare(&conditions, 2), Comparison::Worse(Handicap::SlowDisk));
        assert_eq!(compare(&conditions, 3), Comparison::Worse(Handicap::FullDisk));
        conditions.disks.remove(&NodeId(2));
        assert_eq!(compare(&conditions, 2), Comparison::Unknown);
    }

    #[test]
    fn a_node_in_maintenance_leads_only_if_no_other_node_can() {
        let in_maintenance = |disks| Conditions { maintenance: [NodeId(1)].into(), ..with(disks) };
        assert_eq!(successors_of_1(&in_maintenance([FINE; 3])), [2, 3]);
        assert_eq!(successors_of_1(&in_maintenance([FULL; 3])), [2, 3]);
        assert!(successors_of_1(&in_maintenance([FINE, FULL, slow(9, 9)])).is_empty());
        let cut = Conditions { cut_links: [(NodeId(2), NodeId(3))].into(), ..in_maintenance([FINE; 3]) };
        assert!(successors_of_1(&cut).is_empty());
        assert_eq!(cut.successors(NodeId(2), &VOTERS), [(NodeId(1), Handicap::CutLink)]);
    }

    #[test]
    fn a_node_with_a_wrong_address_leads_only_if_all_addresses_are_wrong() {
        let wrong = |nodes: &[NodeId]| Conditions {
            wrong_addresses: nodes.iter().copied().collect(),
            ..with([FINE; 3])
        };
        assert_eq!(successors_of_1(&wrong(&VOTERS[..2])), [3]);
        assert!(successors_of_1(&wrong(&VOTERS)).is_empty());
    }

    fn any_disk() -> impl Strategy<Value = DiskCondition> {
        (0u64..8, 0u64..4, any::<bool>())
            .prop_map(|(current, more, is_full)| DiskCondition { is_full, ..slow(current, current + more) })
    }

    proptest! {
        #[test]
        fn an_improvement_is_never_reversed(
            disks in [any_disk(), any_disk(), any_disk()],
            links in prop::collection::btree_set((1u64..3, 3u64..6), 0..3),
            maintenance in prop::collection::btree_set(1u64..4, 0..3),
        ) {
            let conditions = Conditions {
                cut_links: links.into_iter().map(|(one, other)| (NodeId(one), NodeId(other))).collect(),
                maintenance: maintenance.into_iter().map(NodeId).collect(),
                ..with(disks)
            };
            for (successor, _) in conditions.successors(NodeId(1), &VOTERS) {
                prop_assert!(!conditions.is_unimpaired(NodeId(1)));
                let back = conditions.compare(successor, NodeId(1), &VOTERS);
                prop_assert!(matches!(back, Comparison::Worse(_)), "{:?}", back);
            }
        }
    }
}
