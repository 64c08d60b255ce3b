//! Plans for clusters that grow, drain and lose nodes.

mod copies;
mod five_voters;
mod free_space;
mod zone_repair;

use fleetline_state::StateBatch;
use proptest::prelude::*;

use super::*;
use crate::ControlReply;
use crate::command::tests::{add, bootstrap};

/// The plan when the `lost` nodes are the only observation.
pub(crate) fn plan_without(
    state: &ControlState,
    lost: &BTreeSet<NodeId>,
    limit: usize,
) -> Vec<PlacementChange> {
    plan(state, &Observations { lost: lost.clone(), ..Observations::default() }, limit)
}

/// The control voters when no node is known to be down, apart from the `lost` nodes.
fn voters_without(
    state: &ControlState,
    current: &BTreeSet<NodeId>,
    lost: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    control_voters(state, current, lost, &BTreeSet::new())
}

fn cluster(partitions: u32, replicas: u32, zones: &[&str]) -> ControlState {
    let mut state = ControlState::default();
    let mut out = StateBatch::default();
    state.apply(&bootstrap(partitions, replicas), &mut out);
    for (n, zone) in zones.iter().enumerate() {
        let ControlCommand::AddNode { disk_id, client_address, peer_address, feature_level, .. } =
            add(&format!("n{n}"))
        else {
            unreachable!()
        };
        let zone = (*zone).to_owned();
        let command = ControlCommand::AddNode { disk_id, client_address, peer_address, zone, feature_level };
        state.apply(&command, &mut out);
    }
    state
}

fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

fn drain(state: &mut ControlState, node: u64) {
    let command = ControlCommand::SetDraining { node: NodeId(node), draining: true };
    state.apply(&command, &mut StateBatch::default());
}

/// Applies the changes; gives the partitions.
fn place(state: &mut ControlState, changes: Vec<PlacementChange>) -> Vec<PartitionId> {
    let apply = |PlacementChange { partition, replicas, expected_epoch }: PlacementChange| {
        let command = ControlCommand::SetPlacement { partition, replicas, expected_epoch };
        assert_eq!(state.apply(&command, &mut StateBatch::default()), ControlReply::Done);
        partition
    };
    changes.into_iter().map(apply).collect()
}

fn reach_all(state: &mut ControlState) {
    let epochs: Vec<_> = state.placements.iter().map(|(id, p)| (*id, p.epoch)).collect();
    for (partition, epoch) in epochs {
        let command = ControlCommand::PlacementReached { partition, epoch };
        state.apply(&command, &mut StateBatch::default());
    }
}

/// Plans, applies and reaches until nothing changes; gives how many changes it took.
fn settle(state: &mut ControlState, lost: &BTreeSet<NodeId>) -> usize {
    let mut moves = 0;
    loop {
        let changes = plan_without(state, lost, 4);
        if changes.is_empty() {
            return moves;
        }
        assert!(changes.len() <= 4);
        for change in &changes {
            keeps_majority(state, lost, change);
        }
        moves += place(state, changes).len();
        reach_all(state);
        assert!(moves < 10_000, "placement does not settle");
    }
}

/// A group that can decide is never asked to become one that can't.
fn keeps_majority(state: &ControlState, lost: &BTreeSet<NodeId>, change: &PlacementChange) {
    let decides =
        |nodes: &[NodeId]| nodes.iter().filter(|node| !lost.contains(node)).count() > nodes.len() / 2;
    let before = state.placements.get(&change.partition).map(|p| p.replicas.as_slice());
    assert!(!before.is_none_or(decides) || decides(&change.replicas), "{before:?} to {change:?}");
}

fn check(state: &ControlState, lost: &BTreeSet<NodeId>) {
    let usable = usable(state, lost);
    let count = replica_count(state.settings.replicas, staying(state));
    for placement in state.placements.values() {
        assert_eq!(placement.replicas.len(), count);
        let distinct: BTreeSet<NodeId> = placement.replicas.iter().copied().collect();
        assert_eq!(distinct.len(), count);
        // Lost and draining nodes keep replicas only where nobody could take them.
        assert!(distinct.is_subset(&usable) || usable.is_subset(&distinct), "{placement:?}");
        assert!(usable.contains(&placement.replicas[0]));
    }
    let led = |node: &NodeId| state.placements.values().filter(|p| p.replicas[0] == *node).count();
    let held = |node: &NodeId| state.placements.values().filter(|p| p.replicas.contains(node)).count();
    for number in [&led as &dyn Fn(&NodeId) -> usize, &held] {
        let counts: Vec<usize> = usable.iter().map(number).collect();
        let least = counts.iter().min().unwrap();
        let most = counts.iter().max().unwrap();
        assert!(most - least <= 1, "{counts:?}");
    }
}

#[test]
fn new_partitions_avoid_nodes_that_are_down() {
    let none = BTreeSet::new();
    let down = nodes(&[1, 2]);
    let avoiding = |down: &BTreeSet<NodeId>| Observations { down: down.clone(), ..Observations::default() };
    let mut state = cluster(8, 3, &[""; 5]);
    let changes = plan(&state, &avoiding(&down), 64);
    assert_eq!(changes.len(), 8);
    assert!(changes.iter().all(|change| BTreeSet::from_iter(change.replicas.clone()) == nodes(&[3, 4, 5])));
    place(&mut state, changes);
    reach_all(&mut state);
    let later = plan(&state, &avoiding(&down), 64);
    assert!(later.iter().flat_map(|change| &change.replicas).all(|node| !down.contains(node)));
    // The nodes are back.
    settle(&mut state, &none);
    check(&state, &none);

    // A partition never gets fewer replicas instead.
    let changes = plan(&cluster(1, 3, &[""; 3]), &avoiding(&nodes(&[1])), 64);
    assert_eq!(changes[0].replicas.len(), 3);
}

/// One node has everything, two still one replica each, three have three.
#[test]
fn grows_with_the_cluster() {
    let none = BTreeSet::new();
    for (nodes, expected) in [(1, 1), (2, 1), (3, 3), (4, 3), (5, 3)] {
        let mut state = cluster(16, 3, &vec![""; nodes]);
        settle(&mut state, &none);
        check(&state, &none);
        assert_eq!(state.placements[&PartitionId(0)].replicas.len(), expected);
        assert!(plan_without(&state, &none, 4).is_empty());
    }
}

/// With three zones each partition has a replica in each, however nodes are spread over them.
#[test]
fn zones() {
    let mut state = cluster(24, 3, &["a", "a", "b", "b", "c", "c"]);
    settle(&mut state, &BTreeSet::new());
    for placement in state.placements.values() {
        let zones: BTreeSet<&str> = placement.replicas.iter().map(|n| zone_of(&state, *n)).collect();
        assert_eq!(zones.len(), 3);
    }
    assert_eq!(voters_without(&state, &BTreeSet::new(), &BTreeSet::new()).len(), 5);
}

/// A drained node is emptied, a lost one replaced, and not more moves than they held.
#[test]
fn drains_and_losses_move_only_what_they_must() {
    let mut state = cluster(16, 3, &["", "", "", ""]);
    settle(&mut state, &BTreeSet::new());
    let held = state.placements.values().filter(|p| p.replicas.contains(&NodeId(2))).count();
    drain(&mut state, 2);
    let before = state.placements.clone();
    settle(&mut state, &BTreeSet::new());
    let replica_moves = before
        .iter()
        .filter(|(id, p)| {
            let set = |p: &[NodeId]| p.iter().copied().collect::<BTreeSet<_>>();
            set(&p.replicas) != set(&state.placements[id].replicas)
        })
        .count();
    assert_eq!(replica_moves, held);
}

/// With one of three nodes lost every partition keeps its two copies and the place of the third; when
/// a fourth node comes, it gets them.
#[test]
fn a_loss_never_lowers_the_number_of_replicas() {
    let mut state = cluster(8, 3, &["", "", ""]);
    settle(&mut state, &BTreeSet::new());
    let lost = nodes(&[3]);
    settle(&mut state, &lost);
    check(&state, &lost);
    assert!(state.placements.values().all(|p| p.same_nodes(&[NodeId(1), NodeId(2), NodeId(3)])));
    state.apply(&add("n3"), &mut StateBatch::default());
    settle(&mut state, &lost);
    assert!(state.placements.values().all(|p| p.same_nodes(&[NodeId(1), NodeId(2), NodeId(4)])));
}

/// Not more than the limit is in motion, whatever waits; what is lost is repaired all the same, and a
/// partition that isn't made yet is left alone.
#[test]
fn motion_is_bounded() {
    let mut state = cluster(16, 3, &["", "", "", "", ""]);
    place(
        &mut state,
        (0..16)
            .map(|n| PlacementChange {
                partition: PartitionId(n),
                replicas: [1, 2, 3].map(NodeId).to_vec(),
                expected_epoch: 0,
            })
            .collect(),
    );
    assert!(plan_without(&state, &BTreeSet::new(), 4).is_empty());
    reach_all(&mut state);
    drain(&mut state, 1);
    loop {
        let changes = plan_without(&state, &BTreeSet::new(), 4);
        if place(&mut state, changes).is_empty() {
            break;
        }
    }
    assert_eq!(state.placements.values().filter(|p| p.in_motion()).count(), 4);
    assert_eq!(plan_without(&state, &nodes(&[2]), 4).len(), 4);
    reach_all(&mut state);
    assert!(!plan_without(&state, &BTreeSet::new(), 4).is_empty());
}

/// Voters of the control group stay while they can, and lost ones are replaced, or keep their place
/// where nobody can.
#[test]
fn voters() {
    let state = cluster(1, 3, &["", "", "", ""]);
    let current = nodes(&[2, 3, 4]);
    let table: [(&[u64], &[u64]); 4] =
        [(&[], &[2, 3, 4]), (&[3], &[1, 2, 4]), (&[1, 3], &[2, 3, 4]), (&[2, 3], &[1, 2, 4])];
    for (lost, expected) in table {
        let found = voters_without(&state, &current, &nodes(lost));
        assert_eq!(found, nodes(expected), "{lost:?}");
    }
    let three = cluster(1, 3, &["", "", ""]);
    assert_eq!(voters_without(&three, &nodes(&[1, 2, 3]), &nodes(&[2])), nodes(&[1, 2, 3]));
    assert_eq!(voters_without(&three, &nodes(&[1]), &nodes(&[3])), nodes(&[1]));
    assert_eq!(voters_without(&cluster(1, 3, &["", ""]), &current, &BTreeSet::new()).len(), 1);
}

proptest! {
    /// After any joins, drains and losses, the placement settles, obeys the rules, and stays stable.
    #[test]
    fn settles(
        partitions in 1u32..40,
        nodes in 1usize..8,
        drained in prop::collection::vec(any::<bool>(), 8),
        lost in prop::collection::vec(any::<bool>(), 8),
    ) {
        let mut state = cluster(partitions, 3, &vec![""; nodes]);
        settle(&mut state, &BTreeSet::new());
        check(&state, &BTreeSet::new());
        for (n, _) in drained.iter().take(nodes).enumerate().skip(1).filter(|(_, drained)| **drained) {
            drain(&mut state, n as u64 + 1);
        }
        let lost: BTreeSet<NodeId> = lost
            .iter()
            .take(nodes)
            .enumerate()
            .skip(1)
            .filter(|(_, lost)| **lost)
            .map(|(n, _)| NodeId(n as u64 + 1))
            .collect();
        settle(&mut state, &lost);
        check(&state, &lost);
        prop_assert!(plan_without(&state, &lost, 4).is_empty());
    }
}
