//! The voters of the control group in clusters of five and six nodes.

use super::*;

const THREE: &[u64] = &[1, 2, 3];
const FIVE: &[u64] = &[1, 2, 3, 4, 5];

fn hub(zones: &[&str]) -> ControlState {
    cluster(1, 3, zones)
}

/// The chosen voters. They must not change again once they vote.
fn chosen(state: &ControlState, current: &[u64], lost: &[u64], down: &[u64]) -> Vec<u64> {
    let (lost, down) = (nodes(lost), nodes(&[lost, down].concat()));
    let voters = control_voters(state, &nodes(current), &lost, &down);
    assert_eq!(control_voters(state, &voters, &lost, &down), voters);
    voters.iter().map(|node| node.0).collect()
}

#[test]
fn five_nodes_get_five_voters() {
    assert_eq!(chosen(&hub(&[""; 5]), THREE, &[], &[]), FIVE);
    assert_eq!(chosen(&hub(&[""; 4]), THREE, &[], &[]), THREE);
}

#[test]
fn voters_that_are_away_stay_until_a_running_node_replaces_them() {
    let (five, six) = (hub(&[""; 5]), hub(&[""; 6]));
    assert_eq!(chosen(&five, FIVE, &[1, 2], &[]), FIVE);
    assert_eq!(chosen(&six, FIVE, &[], &[2]), FIVE);
    assert_eq!(chosen(&six, FIVE, &[2], &[6]), FIVE);
    assert_eq!(chosen(&six, FIVE, &[2], &[]), [1, 3, 4, 5, 6]);
}

#[test]
fn growth_does_not_wait_for_a_node_that_is_down() {
    assert_eq!(chosen(&hub(&[""; 6]), THREE, &[], &[4]), [1, 2, 3, 5, 6]);
    assert_eq!(chosen(&hub(&[""; 5]), THREE, &[], &[4]), THREE);
    assert_eq!(chosen(&hub(&[""; 5]), THREE, &[3, 5], &[]), [1, 2, 4]);
}

#[test]
fn four_remaining_nodes_keep_three_running_voters() {
    let mut state = hub(&[""; 5]);
    drain(&mut state, 1);
    assert_eq!(chosen(&state, FIVE, &[], &[]), [2, 3, 4]);
    state.nodes.remove(&NodeId(1));
    assert_eq!(chosen(&state, FIVE, &[], &[2]), [3, 4, 5]);
}

#[test]
fn five_voters_never_cost_the_survival_of_a_zone() {
    assert_eq!(chosen(&hub(&["a", "a", "a", "b", "c"]), THREE, &[], &[]), [1, 4, 5]);
    assert_eq!(chosen(&hub(&["a", "a", "b", "b", "c"]), THREE, &[], &[]), FIVE);
    assert_eq!(chosen(&hub(&["a", "a", "a", "b", "b"]), THREE, &[], &[]), FIVE);
    assert_eq!(chosen(&hub(&["a", "a", "a", "b", "b", "c"]), THREE, &[], &[]), [1, 2, 4, 5, 6]);
}
