//! The number of copies: after a forced removal, in a seeded hub, and when the replication factor changes.

use super::*;
use crate::removal_check::drains_to_cancel;

fn apply(state: &mut ControlState, command: &ControlCommand) {
    assert_eq!(state.apply(command, &mut StateBatch::default()), ControlReply::Done, "{command:?}");
}

/// Does what the control group's leader does. Returns the sizes of the placements, and the expected number of replicas.
fn run(state: &mut ControlState) -> (Vec<usize>, usize) {
    for _ in 0..2 {
        if let Some(command) = state.to_update_expected_replicas() {
            apply(state, &command);
        }
        settle(state, &BTreeSet::new());
    }
    assert_eq!(state.to_update_expected_replicas(), None);
    let sizes: BTreeSet<usize> = state.placements.values().map(|p| p.replicas.len()).collect();
    (sizes.into_iter().collect(), state.expected_replicas())
}

fn running(replicas: u32, nodes: usize) -> ControlState {
    let mut state = cluster(6, replicas, &vec![""; nodes]);
    run(&mut state);
    state
}

fn remove(state: &mut ControlState, node: u64) {
    for node in drains_to_cancel(state, NodeId(node)) {
        apply(state, &ControlCommand::SetDraining { node, draining: false });
    }
    apply(state, &ControlCommand::RemoveNode { node: NodeId(node), force: true });
}

#[test]
fn a_forced_removal_keeps_the_other_copies() {
    for replicas in [3, 5] {
        let count = replicas as usize;
        let mut state = running(replicas, count);
        let voters: BTreeSet<NodeId> = state.nodes.keys().copied().collect();
        remove(&mut state, 2);
        assert_eq!(run(&mut state), (vec![count - 1], count));
        let kept = voters_without(&state, &voters, &BTreeSet::new());
        assert!(kept.iter().eq(state.nodes.keys()), "{kept:?}");
        assert_eq!(voters_without(&state, &kept, &nodes(&[3])), kept);
        state.apply(&add("new"), &mut StateBatch::default());
        assert_eq!(run(&mut state), (vec![count], count));
    }
}

#[test]
fn a_forced_removal_cancels_a_drain_that_would_cost_copies() {
    let mut state = running(3, 5);
    drain(&mut state, 4);
    remove(&mut state, 5);
    assert!(state.nodes[&NodeId(4)].draining);
    remove(&mut state, 3);
    assert_eq!(run(&mut state), (vec![3], 3));
}

#[test]
fn a_confirmed_drain_lowers_the_expected_number() {
    let mut state = running(3, 3);
    drain(&mut state, 3);
    assert_eq!(run(&mut state), (vec![1], 1));
    remove(&mut state, 3);
    assert_eq!(run(&mut state), (vec![1], 1));
}

#[test]
fn a_seeded_hub_starts_with_a_majority() {
    let none = BTreeSet::new();
    let mut state = cluster(6, 3, &[""]);
    let seeded = state.to_expect_replicas(3).unwrap();
    apply(&mut state, &seeded);
    assert_eq!(run(&mut state), (vec![], 3));
    assert!(state.is_forming());

    state.apply(&add("second"), &mut StateBatch::default());
    assert!(plan_without(&state, &nodes(&[2]), 4).is_empty());
    assert_eq!(voters_without(&state, &nodes(&[1]), &none), nodes(&[1, 2]));
    let mut without_third = state.clone();
    assert_eq!(run(&mut without_third), (vec![2], 3));
    assert_eq!(voters_without(&without_third, &nodes(&[1, 2]), &none), nodes(&[1, 2]));

    // The third seed joins and dies.
    state.apply(&add("third"), &mut StateBatch::default());
    assert_eq!(voters_without(&state, &nodes(&[1]), &nodes(&[3])), nodes(&[1, 2]));
    let changes = plan_without(&state, &nodes(&[3]), 6);
    assert_eq!(changes.len(), 6);
    assert!(changes.iter().all(|change| change.replicas.len() == 3 && change.replicas[0] != NodeId(3)));
}

#[test]
fn placements_follow_the_replication_factor() {
    let mut state = running(1, 5);
    for replicas in [3, 5, 3, 1] {
        apply(&mut state, &ControlCommand::SetReplicas { replicas });
        assert_eq!(run(&mut state), (vec![replicas as usize], replicas as usize));
        check(&state, &BTreeSet::new());
        let voters = voters_without(&state, &nodes(&[1, 2, 3]), &BTreeSet::new());
        assert_eq!(voters.len(), 5, "five nodes have five voters at any factor");
    }
}

#[test]
fn changes_of_the_replication_factor_are_checked() {
    let mut state = running(3, 5);
    let all = &[1, 2, 3, 4, 5][..];
    let table = [
        (5, false, all, ""),
        (3, false, &all[..1], ""),
        (1, true, all, ""),
        (4, true, all, "1, 3 or 5"),
        (5, false, &all[..4], "the cluster has 4"),
        (1, false, all, "--fewer-replicas"),
        (1, true, &all[..4], "node 5 doesn't answer"),
    ];
    for (replicas, fewer, alive, expected) in table {
        let error = state.check_replication_factor(replicas, fewer, &nodes(alive)).err().unwrap_or_default();
        assert!(error.contains(expected) && error.is_empty() == expected.is_empty(), "{replicas}: {error}");
    }
    drain(&mut state, 1);
    let changes = plan_without(&state, &BTreeSet::new(), 4);
    place(&mut state, changes);
    assert!(state.check_replication_factor(1, true, &nodes(all)).unwrap_err().contains("still moving"));

    let command = ControlCommand::SetReplicas { replicas: 5 };
    assert_eq!(command.encode_entry().0, [1, 13, 5][..]);
}

fn checked_drain(node: u64, fewer_replicas: bool) -> ControlCommand {
    ControlCommand::Drain { node: NodeId(node), fewer_replicas }
}

fn assert_needs_consent(state: &mut ControlState, node: u64) {
    let before = state.clone();
    let reply = state.apply(&checked_drain(node, false), &mut StateBatch::default());
    assert!(
        matches!(&reply, ControlReply::Refused(error) if error.to_string().contains("--fewer-replicas")),
        "{reply:?}"
    );
    assert_eq!(*state, before);
}

#[test]
fn the_second_of_two_concurrent_drains_needs_consent() {
    let mut state = running(3, 4);
    apply(&mut state, &checked_drain(4, false));
    assert_needs_consent(&mut state, 3);
    assert_eq!(run(&mut state), (vec![3], 3));

    apply(&mut state, &checked_drain(3, true));
    // Repeating a drain costs no further copy.
    apply(&mut state, &checked_drain(4, false));
    assert_eq!(run(&mut state), (vec![1], 1));
}

#[test]
fn a_drain_respects_a_factor_that_the_placements_have_not_reached_yet() {
    let mut state = running(3, 5);
    apply(&mut state, &ControlCommand::SetReplicas { replicas: 5 });
    assert_needs_consent(&mut state, 5);
    // Two nodes have one copy, whatever the factor is.
    apply(&mut running(3, 2), &checked_drain(2, false));
}

#[test]
fn a_checked_drain_is_pinned() {
    assert_eq!(checked_drain(2, true).encode_entry().0, [1, 14, 2, 1][..]);
}

proptest! {
    /// Whichever nodes join or are removed by force, no plan takes a copy from a partition.
    #[test]
    fn no_plan_lowers_the_number_of_copies(
        replicas in prop::sample::select(vec![3u32, 5]),
        count in 1usize..7,
        events in prop::collection::vec(prop::option::weighted(0.7, 1u64..9), 1..8),
    ) {
        let mut state = running(replicas, count);
        for (number, event) in events.into_iter().enumerate() {
            let expected = state.expected_replicas();
            let command = match event {
                Some(node) => ControlCommand::RemoveNode { node: NodeId(node), force: true },
                None => add(&format!("new-{number}")),
            };
            state.apply(&command, &mut StateBatch::default());
            let before = state.placements.clone();
            prop_assert!(run(&mut state).1 >= expected);
            for (partition, placement) in &state.placements {
                prop_assert!(placement.replicas.len() >= before[partition].replicas.len());
            }
        }
    }
}
