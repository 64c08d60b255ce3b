//! The health issues of nodes, leaders and replicas.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_native::model::{Metadata, PartitionInfo};
use fleetline_types::NodeId;

use crate::{Finding, State};

/// Up to so many nodes, all of them vote in the control group.
const ALL_VOTE: usize = 3;

/// The observed state of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Cluster<'a> {
    /// The cluster as a node knows it.
    pub metadata: &'a Metadata,
    /// Per partition what its leader says of it, or else any replica.
    pub partitions: &'a BTreeMap<u32, PartitionInfo>,
    /// Nodes that were asked and didn't answer.
    pub silent: &'a [NodeId],
    /// All nodes were queried, so no node could report on a partition that is missing above.
    pub is_whole: bool,
}

impl Cluster<'_> {
    fn away(&self) -> BTreeSet<NodeId> {
        let nodes = self.metadata.nodes.iter();
        let away = nodes.filter(|info| !info.alive || self.silent.contains(&info.node));
        away.map(|info| info.node).collect()
    }
}

/// Whether too few of these voters respond to form a majority. A node that believes it leads may itself be cut off.
fn is_lost(voters: &BTreeSet<NodeId>, away: &BTreeSet<NodeId>) -> bool {
    !voters.is_empty() && voters.difference(away).count() * 2 <= voters.len()
}

/// Why nothing can be changed now, and what to do; `None` when that isn't so.
pub fn no_changes(seen: &Cluster<'_>) -> Option<Finding> {
    let metadata = seen.metadata;
    let away = seen.away();
    let all: BTreeSet<NodeId> = metadata.nodes.iter().map(|info| info.node).collect();
    let lost = is_lost(&all, &away) && all.len() <= ALL_VOTE;
    let has_leader = metadata.control_leader.is_some_and(|leader| !away.contains(&leader));
    let todo = if is_lost(&all, &away) {
        format!(
            "{} of {} nodes are down. Restart them; each needs only its data directory and its \
             address, on any machine. If they are permanently lost, stop a surviving node and run \
             `fleetline recover --data DIR` to continue with its data",
            away.len(),
            all.len()
        )
    } else {
        "wait a few seconds, or start the nodes that are down".to_owned()
    };
    let what = "the control group has no leader, so nothing can be changed";
    (lost || !has_leader).then(|| Finding::new("control-without-leader", State::Unavailable, what, todo))
}

/// The health issues of nodes, leaders and replicas, the worst first.
pub fn cluster(seen: &Cluster<'_>) -> Vec<Finding> {
    let metadata = seen.metadata;
    let away = seen.away();
    let mut findings: Vec<Finding> = no_changes(seen).into_iter().collect();
    let is_led = |id: u32| {
        let Some(info) = seen.partitions.get(&id) else { return !seen.is_whole };
        let has_majority = !is_lost(&info.voters.iter().copied().collect(), &away);
        has_majority && info.leader.is_some_and(|leader| !away.contains(&leader))
    };
    // The partitions of MQTT topics count from the moment when they are placed.
    let placed = metadata.leaders.iter().filter(|(_, _, replicas)| !replicas.is_empty());
    let all: BTreeSet<u32> = (0..metadata.partitions).chain(placed.map(|(id, _, _)| id.0)).collect();
    let orphans: Vec<u32> = all.iter().copied().filter(|id| !is_led(*id)).collect();
    if !orphans.is_empty() {
        let what = format!(
            "{} no leader, so {} no writes",
            count(&orphans, "partition", "has", "have"),
            if orphans.len() == 1 { "it takes" } else { "they take" }
        );
        let todo = "start the nodes that are down";
        findings.push(Finding::new("partition-without-leader", State::Unavailable, what, todo));
    }
    let most = metadata.leaders.iter().map(|(_, _, replicas)| replicas.len()).max().unwrap_or_default();
    let next = if metadata.nodes.len() - away.len() >= most {
        "; after `dead_after` (5 minutes) its replicas are rebuilt on other nodes"
    } else {
        ""
    };
    for node in &away {
        let todo = format!(
            "restart it or, if it is permanently lost, replace it with a new node (`fleetline cluster replace {} NEW`){next}",
            node.0
        );
        let found = Finding::new(
            "node-away",
            State::Degraded,
            format!("node {} is down", metadata.label(*node)),
            todo,
        );
        findings.push(Finding { subject: format!("node {}", node.0), ..found });
    }
    let few = |id: &u32| {
        let placed = metadata.leaders.iter().find(|(partition, _, _)| partition.0 == *id);
        let voters = seen.partitions.get(id).map(|info| info.voters.len());
        let voters = voters.or(seen.is_whole.then_some(0));
        placed.zip(voters).is_some_and(|((_, _, replicas), voters)| voters < replicas.len())
    };
    let moving: Vec<u32> = all.into_iter().filter(few).collect();
    if !moving.is_empty() {
        let what = format!("{} missing replicas", count(&moving, "partition", "has", "have"));
        findings.push(Finding::new(
            "replicas-missing",
            State::Degraded,
            what,
            "wait: the replicas are being created",
        ));
    }
    let damaged: u64 = seen.partitions.values().map(|info| info.damaged).sum();
    if damaged > 0 {
        let what = format!("{damaged} entries are damaged on a disk");
        let todo = "they are repaired automatically if another node has them; replace the disk if the number keeps growing";
        findings.push(Finding::new("damaged", State::Degraded, what, todo));
    }
    findings
}

/// "partition 3 has", "partitions 1, 2 have"; many are counted.
pub(crate) fn count(ids: &[u32], one: &str, has: &str, have: &str) -> String {
    match ids {
        [id] => format!("{one} {id} {has}"),
        few if few.len() <= 8 => {
            let ids: Vec<String> = few.iter().map(u32::to_string).collect();
            format!("{one}s {} {have}", ids.join(", "))
        }
        many => format!("{} {one}s {have}", many.len()),
    }
}

#[cfg(test)]
mod tests {
    use fleetline_native::model::{NodeInfo, Release};
    use fleetline_types::{Offset, PartitionId, Term, TimestampMs};

    use super::*;

    fn metadata(nodes: u64, leader: Option<u64>) -> Metadata {
        let node = |id: u64| NodeInfo {
            node: NodeId(id),
            client_address: format!("n{id}:4433"),
            peer_address: format!("n{id}:4434"),
            zone: String::new(),
            draining: false,
            alive: true,
        };
        Metadata {
            cluster: "c".to_owned(),
            node: NodeId(1),
            partitions: 2,
            nodes: (1..=nodes).map(node).collect(),
            leaders: (0..2)
                .map(|id| (PartitionId(id), None, vec![NodeId(1), NodeId(2), NodeId(3)]))
                .collect(),
            control_leader: leader.map(NodeId),
            release: Release::default(),
            retention: None,
            era: 0,
            move_rate: 0,
        }
    }

    fn info(partition: u32, leader: Option<u64>, voters: &[u64], damaged: u64) -> (u32, PartitionInfo) {
        let info = PartitionInfo {
            partition: PartitionId(partition),
            leader: leader.map(NodeId),
            term: Term(3),
            voters: voters.iter().copied().map(NodeId).collect(),
            learners: Vec::new(),
            start: Offset(0),
            high_watermark: Offset(9),
            last_enqueued: TimestampMs(0),
            bytes: 0,
            replication_lag: 0,
            apply_lag: 0,
            damaged,
        };
        (partition, info)
    }

    /// Each row has the silent nodes, the partitions' states, whether all nodes were asked, and the expected issue IDs.
    #[test]
    fn what_is_found() {
        let all = [1, 2, 3];
        let well = || BTreeMap::from([info(0, Some(1), &all, 0), info(1, Some(2), &all, 0)]);
        let half = || BTreeMap::from([info(0, Some(1), &all, 0)]);
        type Row = (&'static [u64], BTreeMap<u32, PartitionInfo>, bool, &'static [&'static str]);
        let table: [Row; 7] = [
            (&[], well(), true, &[]),
            (&[], half(), false, &[]),
            (&[], half(), true, &["partition-without-leader", "replicas-missing"]),
            (&[3], well(), true, &["node-away"]),
            (&[2], well(), true, &["partition-without-leader", "node-away"]),
            (&[], BTreeMap::from([info(0, Some(1), &[1, 2], 2)]), false, &["replicas-missing", "damaged"]),
            // The remaining node may still consider itself the leader.
            (
                &[2, 3],
                well(),
                true,
                &["control-without-leader", "partition-without-leader", "node-away", "node-away"],
            ),
        ];
        let metadata = metadata(3, Some(1));
        for (silent, partitions, is_whole, expected) in table {
            let silent: Vec<NodeId> = silent.iter().copied().map(NodeId).collect();
            let seen = Cluster { metadata: &metadata, partitions: &partitions, silent: &silent, is_whole };
            let found = cluster(&seen);
            let ids: Vec<&str> = found.iter().map(|finding| finding.id.as_str()).collect();
            assert_eq!(ids, expected, "{silent:?}: {found:?}");
        }
    }

    #[test]
    fn partitions_of_topics_count_too() {
        let mut metadata = metadata(3, Some(1));
        let topics = PartitionId::of_topics(0);
        metadata.leaders.push((topics, None, vec![NodeId(1), NodeId(2), NodeId(3)]));
        let partitions = BTreeMap::from([
            info(0, Some(1), &[1, 2, 3], 0),
            info(1, Some(1), &[1, 2, 3], 0),
            info(topics.0, None, &[1], 0),
        ]);
        let found =
            cluster(&Cluster { metadata: &metadata, partitions: &partitions, silent: &[], is_whole: true });
        let ids: Vec<&str> = found.iter().map(|finding| finding.id.as_str()).collect();
        assert_eq!(ids, ["partition-without-leader", "replicas-missing"]);
    }

    /// The placement itself may be too small, for example while a node drains.
    #[test]
    fn a_placement_with_too_few_replicas() {
        let mut metadata = metadata(3, Some(1));
        assert_eq!(crate::too_few_replicas(&metadata, 3), None);
        metadata.leaders.push((PartitionId::of_topics(0), None, vec![NodeId(2)]));
        metadata.nodes[0].draining = true;
        let found = crate::too_few_replicas(&metadata, 3).unwrap();
        assert_eq!(found.what, "partition 4096 has fewer than 3 replicas");
        assert!(found.todo.contains("undrain 1"), "{}", found.todo);
        assert_eq!(crate::too_few_replicas(&metadata, 1), None);
    }

    /// More nodes than vote in the control group: it is lost when its leader is, not by their number.
    #[test]
    fn a_large_cluster() {
        let partitions = BTreeMap::new();
        let silent = [4, 5, 6].map(NodeId);
        for (leader, expected) in [(Some(1), true), (Some(4), false), (None, false)] {
            let metadata = metadata(6, leader);
            let seen =
                Cluster { metadata: &metadata, partitions: &partitions, silent: &silent, is_whole: false };
            assert_eq!(no_changes(&seen).is_none(), expected, "{leader:?}");
        }
    }
}
