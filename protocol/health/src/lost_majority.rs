//! Finds the groups that have lost their majority to nodes that are down, and words the remedy for them.
//!
//! `cluster.rs` calls it. Such a group can't change its members, so no rebuild, replacement or removal helps it.
//!
//! Invariant: each group is decided by its own voters, never by the share of all nodes that are down.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_types::{GroupId, NodeId, PartitionId};

use crate::Cluster;

/// Up to this number of nodes, all nodes are assumed to vote in a control group whose voters are unknown.
const ALL_VOTE: usize = 3;

/// The voters of groups that a [`Cluster`] says nothing about: the control group, and partitions without a local replica.
pub type Voters = BTreeMap<GroupId, BTreeSet<NodeId>>;

/// The groups without a majority, each with the nodes that it waits for.
#[derive(Debug)]
pub(crate) struct LostMajorities {
    pub(crate) control: Option<BTreeSet<NodeId>>,
    pub(crate) partitions: BTreeMap<u32, BTreeSet<NodeId>>,
    /// The partitions of which no running node has a copy.
    pub(crate) without_copy: Vec<u32>,
}

/// The voters that are away, if the others are no majority. A node that believes it leads may itself be cut off.
fn missed(voters: &BTreeSet<NodeId>, away: &BTreeSet<NodeId>) -> Option<BTreeSet<NodeId>> {
    let missed = voters & away;
    (!missed.is_empty() && missed.len() * 2 >= voters.len()).then_some(missed)
}

impl LostMajorities {
    pub(crate) fn find(seen: &Cluster<'_>, known: &Voters) -> LostMajorities {
        let away = seen.away();
        let known = |group: GroupId| known.get(&group).filter(|voters| !voters.is_empty());
        let all: BTreeSet<NodeId> = seen.metadata.nodes.iter().map(|info| info.node).collect();
        let assumed = (all.len() <= ALL_VOTE || !seen.has_control_leader()).then_some(&all);
        let control = known(GroupId::CONTROL).or(assumed).and_then(|voters| missed(voters, &away));
        let voters_of = |partition: PartitionId, placed: &[NodeId]| -> BTreeSet<NodeId> {
            let placed: BTreeSet<NodeId> = placed.iter().copied().collect();
            match seen.partitions.get(&partition.0).filter(|info| !info.voters.is_empty()) {
                Some(info) => info.voters.iter().copied().collect(),
                // No running node has a copy, although the placement may name such nodes for a rebuild that can't begin.
                None if seen.is_whole && !placed.is_subset(&away) && away.len() >= placed.len() => {
                    away.clone()
                }
                None => known(GroupId::of_partition(partition)).cloned().unwrap_or(placed),
            }
        };
        let mut lost = LostMajorities { control, partitions: BTreeMap::new(), without_copy: Vec::new() };
        for (partition, _, placed) in &seen.metadata.leaders {
            let voters = voters_of(*partition, placed);
            let Some(missed) = missed(&voters, &away) else { continue };
            lost.without_copy.extend((missed == voters).then_some(partition.0));
            lost.partitions.insert(partition.0, missed);
        }
        lost
    }

    /// Whether the partitions can be recovered while the hub runs.
    pub(crate) fn can_recover_online(&self) -> bool {
        self.control.is_none()
    }

    /// Whether a group without a majority waits for this node.
    pub(crate) fn needs(&self, node: NodeId) -> bool {
        self.control.iter().chain(self.partitions.values()).any(|missed| missed.contains(&node))
    }
}

/// The remedy for groups that wait for the nodes in `missed`. A recovery removes all nodes that are down.
pub(crate) fn remedy(seen: &Cluster<'_>, lost: &LostMajorities, missed: &BTreeSet<NodeId>) -> String {
    let away = seen.away();
    let nodes = seen.metadata.nodes.iter().map(|info| info.node);
    let survivors: BTreeSet<NodeId> = nodes.filter(|node| !away.contains(node)).collect();
    let recovery = if lost.can_recover_online() {
        "run `fleetline cluster recover`, while the other partitions keep serving".to_owned()
    } else if survivors.len() > 1 {
        let surveys: Vec<String> = survivors.iter().map(|node| format!("{}.json", node.0)).collect();
        format!(
            "stop {}, and run `fleetline recover --data DIR --survey ID.json` on each. Copy all surveys to each of them, \
             run `fleetline recover --data DIR --with {}` on each, and start them again",
            list(&survivors),
            surveys.join(" ")
        )
    } else {
        let survivor = if survivors.is_empty() { "a surviving node".to_owned() } else { list(&survivors) };
        format!("stop {survivor}, run `fleetline recover --data DIR` there, and start it again")
    };
    format!(
        "{} of {} nodes {} down. Start {}; a node needs only its data directory and its address, on any machine. If {} \
         permanently lost, {recovery}. A recovery can lose acknowledged writes",
        away.len(),
        seen.metadata.nodes.len(),
        if away.len() == 1 { "is" } else { "are" },
        list(missed),
        if missed.len() == 1 { "it is" } else { "they are" },
    )
}

/// "node 1", or "nodes 1, 2 and 3".
pub(crate) fn list(nodes: &BTreeSet<NodeId>) -> String {
    let ids: Vec<String> = nodes.iter().map(|node| node.0.to_string()).collect();
    match ids.split_last() {
        Some((last, earlier)) if !earlier.is_empty() => format!("nodes {} and {last}", earlier.join(", ")),
        _ => format!("node {}", ids.concat()),
    }
}
