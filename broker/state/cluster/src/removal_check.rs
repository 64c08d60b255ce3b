//! Checks whether a node may be drained, removed or replaced. A pure function of the members, their reachability and
//! the voters of each group.
//!
//! `broker/node` calls it before it proposes an operator's request. Apply does not call it, because apply must
//! compute the same result on all releases and cannot know which nodes are alive.
//!
//! Invariants:
//! 1. An allowed removal leaves every group with a reachable majority. That holds for the current voters, which must
//!    commit the change, and also for the future voters.
//! 2. Only an unreachable node can be given up (`replace`, or a forced `remove`). A reachable node must be drained
//!    first.
//! 3. Each refusal says what would remain, and what to do instead.
//!
//! Not here: whether another copy of a partition exists at all, and whether a drain needs consent to fewer copies.
//! `ControlState::apply` decides both.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_types::{GroupId, NodeId, PartitionId, mutant};

use crate::state::{ControlState, Placement};

/// How a node shall leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Departure {
    /// It is emptied.
    Drain(NodeId),
    /// It is forgotten.
    Remove {
        /// Which.
        node: NodeId,
        /// Although it holds replicas: it is lost.
        force: bool,
    },
    /// It is lost, and another one gets its replicas.
    Replace {
        /// The lost one.
        old: NodeId,
        /// The replacement node.
        new: NodeId,
    },
}

impl Departure {
    /// The nodes that it names.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + use<> {
        let (one, other) = match *self {
            Departure::Drain(node) | Departure::Remove { node, .. } => (node, None),
            Departure::Replace { old, new } => (old, Some(new)),
        };
        std::iter::once(one).chain(other)
    }
}

/// Observations that the control state does not contain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// Nodes that answer.
    pub alive: BTreeSet<NodeId>,
    /// Voters of the control group; of both halves while they change.
    pub control: BTreeSet<NodeId>,
    /// Voters of the partitions that are in motion, as their leaders say. One whose leader can't say is missing.
    pub moving: BTreeMap<PartitionId, BTreeSet<NodeId>>,
    /// Replicas that don't vote, on nodes that answer: their disks have forgotten, and are being refilled.
    pub silent: BTreeSet<(GroupId, NodeId)>,
}

impl Seen {
    /// Describes the problem if fewer than a majority of `voters` could vote.
    fn no_majority(&self, group: GroupId, voters: &BTreeSet<NodeId>) -> Option<String> {
        let answer: BTreeSet<NodeId> = voters.intersection(&self.alive).copied().collect();
        let is_silent = |node: &NodeId| self.silent.contains(&(group, *node));
        let (silent, left): (BTreeSet<NodeId>, BTreeSet<NodeId>) = answer.into_iter().partition(is_silent);
        let enough = voters.is_empty() || left.len() * 2 > voters.len();
        if enough || mutant("a node may be given up although a majority needs it") {
            return None;
        }
        let refilled = if silent.is_empty() {
            String::new()
        } else {
            format!(" ({} can't vote until recovered: try again later)", list(&silent))
        };
        Some(format!("its voters are {}, and only {} would be left{refilled}", list(voters), list(&left)))
    }
}

/// Whether a node may leave like this.
///
/// # Errors
/// Why not, for people.
pub fn check(state: &ControlState, seen: &Seen, departure: Departure) -> Result<(), String> {
    if let Some(text) = seen.no_majority(GroupId::CONTROL, &seen.control) {
        return Err(format!(
            "the control group has no majority, so nothing can be changed: {text}. Restart one of the \
             other nodes; it needs only its data directory and its address, on any machine"
        ));
    }
    match departure {
        Departure::Drain(node) => check_drain(state, seen, node),
        Departure::Remove { node, force: false } => check_empty(state, seen, node),
        Departure::Remove { node, force: true } => {
            let id = node.0;
            if seen.alive.contains(&node) && !mutant("a living node may be given up") {
                return Err(format!(
                    "node {id} answers, so it isn't lost. Drain it first: `fleetline cluster drain \
                     {id}`, then `fleetline cluster decommission {id}`"
                ));
            }
            check_majorities(state, seen, node)
        }
        Departure::Replace { old, new } => check_replace(state, seen, old, new),
    }
}

/// The draining nodes that must stay if `removed` leaves, because too few other nodes would be left to take their replicas.
/// The operator started those drains when they cost no copies.
pub fn drains_to_cancel(state: &ControlState, removed: NodeId) -> Vec<NodeId> {
    if !leaves_too_few(state, removed) {
        return Vec::new();
    }
    state.nodes.iter().filter(|(_, member)| member.draining).map(|(id, _)| *id).collect()
}

/// Whether the removal leaves fewer nodes that don't drain than partitions have replicas.
fn leaves_too_few(state: &ControlState, removed: NodeId) -> bool {
    let was_staying = state.nodes.get(&removed).is_some_and(|member| !member.draining);
    was_staying && crate::placement::staying(state) <= state.most_replicas()
}

fn check_drain(state: &ControlState, seen: &Seen, node: NodeId) -> Result<(), String> {
    if takers(state, seen, node).is_empty() && state.nodes.contains_key(&node) {
        Err(format!(
            "no other node could take over the replicas of node {}: add a node first (`fleetline cluster token`)",
            node.0
        ))
    } else {
        Ok(())
    }
}

/// Apply checks partition replicas. It cannot check the control group's voters, which are not part of its state.
fn check_empty(state: &ControlState, seen: &Seen, node: NodeId) -> Result<(), String> {
    let id = node.0;
    match state.nodes.get(&node) {
        Some(member) if seen.control.contains(&node) && state.nodes.len() > 1 => Err(if member.draining {
            format!("node {id} is not empty yet: it still votes in the control group")
        } else {
            format!("node {id} votes in the control group: drain it first (`fleetline cluster drain {id}`)")
        }),
        _ => Ok(()),
    }
}

fn check_replace(state: &ControlState, seen: &Seen, old: NodeId, new: NodeId) -> Result<(), String> {
    if !state.nodes.contains_key(&old) || !state.nodes.contains_key(&new) || old == new {
        // Apply says so.
        return Ok(());
    }
    let answers = |node: NodeId| seen.alive.contains(&node);
    if answers(old) {
        let hint = if answers(new) {
            format!(
                "To remove it: `fleetline cluster drain {0}`, then `fleetline cluster decommission {0}`",
                old.0
            )
        } else {
            format!("Name the lost node first: `fleetline cluster replace {} {}`", new.0, old.0)
        };
        return Err(format!("node {} answers, so it isn't lost. {hint}", old.0));
    }
    if !answers(new) {
        return Err(format!("node {} doesn't answer, so it can't take replicas: start it first", new.0));
    }
    check_majorities(state, seen, old)?;
    let held: Vec<&Placement> =
        state.placements.values().filter(|placement| placement.replicas.contains(&old)).collect();
    let most = held.iter().map(|placement| placement.replicas.len()).max();
    let takers = takers(state, seen, old);
    if most.is_some_and(|most| takers.len() < most) {
        return Err(format!(
            "partitions have {} replicas, and without node {} only {} {} left to take them. Add a new \
             node first (`fleetline cluster token`), and replace node {} with the new node",
            most.unwrap_or_default(),
            old.0,
            list(&takers),
            if takers.len() == 1 { "is" } else { "are" },
            old.0
        ));
    }
    if !held.is_empty() && held.iter().all(|placement| placement.replicas.contains(&new)) {
        return Err(format!(
            "node {} has replicas of all these partitions already and can't take a second one. Name another node of {}",
            new.0,
            list(&takers)
        ));
    }
    Ok(())
}

/// Nodes beside `without` that can take replicas now.
fn takers(state: &ControlState, seen: &Seen, without: NodeId) -> BTreeSet<NodeId> {
    let takes = state
        .nodes
        .iter()
        .filter(|(id, member)| **id != without && !member.draining && seen.alive.contains(id));
    takes.map(|(id, _)| *id).collect()
}

/// Checks that every partition in which `lost` votes has a majority without that node, to commit its removal.
fn check_majorities(state: &ControlState, seen: &Seen, lost: NodeId) -> Result<(), String> {
    for (partition, placement) in state.placements.iter().filter(|(_, placement)| placement.holds(lost)) {
        let placed = placement.replicas.iter().copied().collect();
        let voters = if placement.in_motion() {
            seen.moving.get(partition).ok_or_else(|| {
                format!(
                    "partition {} is moving to other nodes and has no leader, so its voters are \
                     unknown. Try again when `fleetline cluster status` shows a leader; if it never \
                     does, start the nodes that are down",
                    partition.0
                )
            })?
        } else {
            &placed
        };
        let group = GroupId::of_partition(*partition);
        let Some(text) = seen.no_majority(group, voters).filter(|_| voters.contains(&lost)) else {
            continue;
        };
        return Err(format!(
            "partition {} would never have a leader again: {text}. Restart node {} or another of \
             these voters; it needs only its data directory and its address, on any machine",
            partition.0, lost.0
        ));
    }
    Ok(())
}

/// Nodes for people: "nodes 1, 2 and 3".
fn list(nodes: &BTreeSet<NodeId>) -> String {
    let ids: Vec<String> = nodes.iter().map(|node| node.0.to_string()).collect();
    match ids.as_slice() {
        [] => "none".to_owned(),
        [one] => format!("node {one}"),
        [first @ .., last] => format!("nodes {} and {last}", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Member;

    fn ids(nodes: &[u64]) -> BTreeSet<NodeId> {
        nodes.iter().copied().map(NodeId).collect()
    }

    /// `count` nodes, and partitions on these; settled unless `leaving` names someone.
    fn cluster(count: u64, draining: &[u64], partitions: &[(&[u64], &[u64])]) -> ControlState {
        let member = |id| Member { draining: draining.contains(&id), ..Member::default() };
        let placement = |(replicas, leaving): &(&[u64], &[u64])| Placement {
            replicas: replicas.iter().copied().map(NodeId).collect(),
            leaving: leaving.iter().copied().map(NodeId).collect(),
            epoch: 2,
            reached: if leaving.is_empty() { 2 } else { 1 },
        };
        ControlState {
            nodes: (1..=count).map(|id| (NodeId(id), member(id))).collect(),
            placements: (0..).map(PartitionId).zip(partitions.iter().map(placement)).collect(),
            ..ControlState::default()
        }
    }

    /// Each row: the cluster, who answers, who votes in the control group, what is asked; and what the answer says,
    /// nothing when it may be done.
    #[test]
    fn who_may_leave() {
        let all = &[1, 2, 3][..];
        let three = [(&[1, 2, 3][..], &[][..])];
        let replace = |old, new| Departure::Replace { old: NodeId(old), new: NodeId(new) };
        let remove = |node, force| Departure::Remove { node: NodeId(node), force };
        let drain = |node| Departure::Drain(NodeId(node));
        type Row<'a> = (ControlState, &'a [u64], &'a [u64], Departure, &'a str);
        let table: Vec<Row<'_>> = vec![
            // A lost node, and a new one in its place.
            (cluster(4, &[], &three), &[1, 3, 4], all, replace(2, 4), ""),
            // The same with the ids swapped, and by mistake on a living node afterwards.
            (
                cluster(4, &[], &three),
                &[1, 3, 4],
                all,
                replace(4, 2),
                "lost node first: `fleetline cluster replace 2 4`",
            ),
            (cluster(4, &[], &three), &[1, 3, 4], all, replace(1, 3), "node 1 answers, so it isn't lost"),
            (cluster(4, &[], &three), &[1, 3], all, replace(2, 4), "node 4 doesn't answer"),
            // Nobody is new: each partition would have one copy less.
            (cluster(3, &[], &three), &[1, 3], all, replace(2, 3), "only nodes 1 and 3 are left"),
            (cluster(4, &[], &three), &[1, 3, 4], all, replace(2, 3), "can't take a second one"),
            // The balancer was faster: node 4 has the replicas, and node 2 is only being removed.
            (cluster(4, &[], &[(&[1, 3, 4], &[])]), &[1, 3, 4], all, replace(2, 4), ""),
            (cluster(3, &[], &three), all, all, remove(2, true), "drain 2`, then"),
            (cluster(3, &[], &three), &[1, 3], all, remove(2, true), ""),
            // Two of three are away: whoever is given up takes the majority along.
            (cluster(5, &[], &three), &[1, 4, 5], &[1, 4, 5], remove(2, true), "only node 1 would be left"),
            (cluster(5, &[], &three), &[1, 4, 5], &[1, 4, 5], replace(3, 4), "partition 0 would never"),
            (cluster(3, &[], &three), &[1], all, remove(2, true), "the control group has no majority"),
            (cluster(3, &[], &three), &[1], all, drain(1), "the control group has no majority"),
            // A partition that is moving: its current voters decide, and nothing is given up while they are unknown.
            (
                cluster(5, &[], &[(&[1, 4, 5], &[2, 3])]),
                &[1, 4, 5],
                &[1, 4, 5],
                remove(2, true),
                "its voters are unknown",
            ),
            // By the book: empty means out of the control group, too.
            (cluster(3, &[2], &[(&[1], &[])]), all, all, remove(2, false), "not empty yet"),
            (cluster(3, &[], &[(&[1], &[])]), all, all, remove(2, false), "drain it first"),
            (cluster(3, &[2], &[(&[1], &[])]), all, &[1], remove(2, false), ""),
            (cluster(3, &[], &three), all, all, drain(2), ""),
            (cluster(2, &[2], &[(&[1], &[])]), &[1, 2], &[1], drain(1), "no other node"),
            (cluster(2, &[], &[(&[1], &[])]), &[1], &[1], drain(1), "no other node"),
            // Apply reports a node that doesn't exist.
            (cluster(3, &[], &three), all, all, replace(9, 3), ""),
        ];
        for (at, (state, alive, control, departure, expected)) in table.into_iter().enumerate() {
            let seen = Seen { alive: ids(alive), control: ids(control), ..Seen::default() };
            let error = check(&state, &seen, departure).err().unwrap_or_default();
            let right = if expected.is_empty() { error.is_empty() } else { error.contains(expected) };
            assert!(right, "row {at}, {departure:?}: {error:?}");
        }
    }

    /// A replica whose disk has forgotten answers, and doesn't vote: with a second one away nobody could be elected.
    #[test]
    fn who_has_forgotten_is_no_voter() {
        let state = cluster(4, &[], &[(&[1, 2, 3], &[])]);
        let remove = Departure::Remove { node: NodeId(3), force: true };
        let seen = |silent: &[(GroupId, u64)]| Seen {
            alive: ids(&[1, 2, 4]),
            control: ids(&[1, 2, 3]),
            silent: silent.iter().map(|(group, node)| (*group, NodeId(*node))).collect(),
            ..Seen::default()
        };
        let partition = GroupId::of_partition(PartitionId(0));
        assert_eq!(check(&state, &seen(&[]), remove), Ok(()));
        assert_eq!(check(&state, &seen(&[(partition, 4)]), remove), Ok(()));
        for (group, text) in
            [(partition, "partition 0 would never"), (GroupId::CONTROL, "the control group has")]
        {
            let why = check(&state, &seen(&[(group, 2)]), remove).unwrap_err();
            assert!(
                why.contains(text) && why.contains("only node 1 would be left (node 2 can't vote"),
                "{why}"
            );
        }
    }

    /// While a partition moves, its present voters decide: two of them are away, though all new ones are there.
    #[test]
    fn voters_of_now_decide() {
        let state = cluster(5, &[], &[(&[1, 4, 5], &[2, 3])]);
        let seen = |voters: &[u64]| Seen {
            alive: ids(&[1, 4, 5]),
            control: ids(&[1, 4, 5]),
            moving: [(PartitionId(0), ids(voters))].into(),
            ..Seen::default()
        };
        let remove = Departure::Remove { node: NodeId(2), force: true };
        assert!(check(&state, &seen(&[1, 2, 3]), remove).unwrap_err().contains("only node 1 would be left"));
        assert_eq!(check(&state, &seen(&[1, 2, 4]), remove), Ok(()));
    }
}
