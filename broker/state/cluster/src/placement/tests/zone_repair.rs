//! The spread over zones of a cluster that grows one node at a time.

use super::*;
use crate::placement::zones::shared_pairs;

fn join(state: &mut ControlState, zone: &str) {
    let name = format!("joined-{}", state.settings.next_node);
    let command = ControlCommand::AddNode {
        disk_id: name.clone(),
        client_address: name.clone(),
        peer_address: name,
        zone: zone.to_owned(),
        feature_level: 1,
    };
    state.apply(&command, &mut StateBatch::default());
}

fn exposed(state: &ControlState) -> usize {
    let zones = state.placements.values().filter_map(|p| avoidable_zone_majority(state, &p.replicas));
    zones.count()
}

fn pairs(state: &ControlState, replicas: &[NodeId]) -> usize {
    shared_pairs(state, &replicas.iter().copied().collect())
}

#[test]
fn a_third_zone_gets_a_replica_of_every_partition() {
    let none = BTreeSet::new();
    let mut state = cluster(12, 3, &[]);
    for zone in ["a", "a", "b", "b"] {
        join(&mut state, zone);
        settle(&mut state, &none);
        assert_eq!(exposed(&state), 0, "two zones can't do better");
    }
    join(&mut state, "c");
    assert_eq!(exposed(&state), 12);
    settle(&mut state, &none);
    join(&mut state, "c");
    settle(&mut state, &none);
    assert!(state.placements.values().all(|p| pairs(&state, &p.replicas) == 0));
    check(&state, &none);
}

#[test]
fn replicas_return_to_a_zone_that_was_lost() {
    let mut state = cluster(8, 3, &["a", "a", "b", "b", "c"]);
    settle(&mut state, &BTreeSet::new());
    settle(&mut state, &nodes(&[5]));
    assert_eq!(exposed(&state), 8);
    settle(&mut state, &BTreeSet::new());
    assert_eq!(exposed(&state), 0);
}

/// While an operator gives the nodes their zones one by one, the first node must not attract every partition.
#[test]
fn nodes_without_a_zone_are_not_repaired() {
    let mut state = cluster(12, 3, &[""; 6]);
    settle(&mut state, &BTreeSet::new());
    "a".clone_into(&mut state.nodes.get_mut(&NodeId(1)).unwrap().zone);
    assert_eq!((settle(&mut state, &BTreeSet::new()), exposed(&state)), (0, 0));
}

#[test]
fn five_control_voters_have_no_majority_in_one_zone() {
    let state = cluster(1, 5, &["a", "a", "a", "b", "c", "b"]);
    let voters = voters_without(&state, &nodes(&[1, 2, 3, 4, 5]), &BTreeSet::new());
    assert_eq!(voters, nodes(&[1, 2, 4, 5, 6]));
}

proptest! {
    /// In any order of joining, planning ends with the best spread, and with equal counts within each zone. No step makes
    /// the spread of a partition worse, so repairs and balancing can't undo each other.
    #[test]
    fn growth_ends_with_the_best_spread(
        partitions in 1u32..25,
        replicas in prop::sample::select(vec![3u32, 5]),
        joining in prop::collection::vec(prop::sample::select(vec!["a", "b", "c", "d"]), 1..9),
        limit in 1usize..6,
    ) {
        let none = BTreeSet::new();
        let mut state = cluster(partitions, replicas, &[]);
        for zone in joining {
            join(&mut state, zone);
            for round in 0.. {
                let changes = plan_without(&state, &none, limit);
                if changes.is_empty() {
                    break;
                }
                prop_assert!(round < 20 * partitions, "placement does not settle");
                for change in &changes {
                    let before = state.placements.get(&change.partition).map(|p| &p.replicas);
                    if let Some(before) = before.filter(|before| before.len() == change.replicas.len()) {
                        prop_assert!(pairs(&state, &change.replicas) <= pairs(&state, before));
                    }
                }
                place(&mut state, changes);
                reach_all(&mut state);
            }
            prop_assert_eq!(exposed(&state), 0);
            let held = |node: &NodeId| state.placements.values().filter(|p| p.holds(*node)).count();
            for (from, to) in state.nodes.keys().flat_map(|from| state.nodes.keys().map(move |to| (from, to))) {
                prop_assert!(zone_of(&state, *from) != zone_of(&state, *to) || held(from) <= held(to) + 1);
                for placement in state.placements.values().filter(|p| !p.holds(*to)) {
                    let other = moved(&placement.replicas, *from, *to);
                    prop_assert!(pairs(&state, &placement.replicas) <= pairs(&state, &other));
                }
            }
        }
    }
}
