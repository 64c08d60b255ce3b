//! The health issues of nodes, leaders and replicas.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_native::model::{Metadata, PartitionInfo};
use fleetline_types::NodeId;

use crate::lost_majority::{LostMajorities, Voters, list, remedy};
use crate::{Finding, State};

/// Ends the remedy of `node-away` if enough nodes are left. `rebuild` replaces it if the rebuild is held back.
pub(crate) const REBUILD_PROMISE: &str =
    "; after `dead_after` (5 minutes by default) its replicas are rebuilt on other nodes";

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
    pub(crate) fn away(&self) -> BTreeSet<NodeId> {
        let nodes = self.metadata.nodes.iter();
        let away = nodes.filter(|info| !info.alive || self.silent.contains(&info.node));
        away.map(|info| info.node).collect()
    }

    pub(crate) fn has_control_leader(&self) -> bool {
        self.metadata.control_leader.is_some_and(|leader| !self.away().contains(&leader))
    }
}

/// Why nothing can be changed now, and what to do; `None` when that isn't so.
pub fn no_changes(seen: &Cluster<'_>) -> Option<Finding> {
    control_without_leader(seen, &LostMajorities::find(seen, &Voters::new()))
}

fn control_without_leader(seen: &Cluster<'_>, lost: &LostMajorities) -> Option<Finding> {
    let todo = match &lost.control {
        Some(missed) => remedy(seen, lost, missed),
        None if seen.has_control_leader() => return None,
        None => "wait a few seconds, or start the nodes that are down".to_owned(),
    };
    let what = "the control group has no leader, so nothing can be changed";
    Some(Finding::new("control-without-leader", State::Unavailable, what, todo))
}

fn partitions_without_leader(seen: &Cluster<'_>, lost: &LostMajorities) -> Option<Finding> {
    let away = seen.away();
    let is_led = |id: &u32| {
        let leader = seen.partitions.get(id).map(|info| info.leader);
        !lost.partitions.contains_key(id)
            && leader.map_or(!seen.is_whole, |leader| leader.is_some_and(|leader| !away.contains(&leader)))
    };
    // The partitions of MQTT topics and of named streams count from the moment when they are placed.
    let placed = seen.metadata.leaders.iter().filter(|(_, _, replicas)| !replicas.is_empty());
    let all: BTreeSet<u32> = (0..seen.metadata.partitions).chain(placed.map(|(id, _, _)| id.0)).collect();
    let orphans: Vec<u32> = all.into_iter().filter(|id| !is_led(id)).collect();
    if orphans.is_empty() {
        return None;
    }
    let what = format!(
        "{} no leader, so {} no writes",
        count(&orphans, "partition", "has", "have"),
        if orphans.len() == 1 { "it takes" } else { "they take" }
    );
    let missed: BTreeSet<NodeId> = lost.partitions.values().flatten().copied().collect();
    let mut todo = if missed.is_empty() {
        "start the nodes that are down".to_owned()
    } else {
        remedy(seen, lost, &missed)
    };
    if !lost.without_copy.is_empty() {
        todo += &format!(
            ". {} no copy on a running node, and would start empty; to keep the data of a backup, use `fleetline restore` \
             instead",
            count(&lost.without_copy, "Partition", "has", "have")
        );
    }
    Some(Finding::new("partition-without-leader", State::Unavailable, what, todo))
}

fn node_away(seen: &Cluster<'_>, lost: &LostMajorities, node: NodeId) -> Finding {
    let metadata = seen.metadata;
    let away = seen.away();
    let id = node.0;
    let held = metadata.leaders.iter().filter(|(_, _, replicas)| replicas.contains(&node));
    let most = held.map(|(_, _, replicas)| replicas.len()).max();
    let takers = metadata.nodes.iter().filter(|info| !info.draining && !away.contains(&info.node)).count();
    let todo = if lost.needs(node) {
        let command = if lost.can_recover_online() { "cluster recover" } else { "recover" };
        format!(
            "start it, because a group has no majority without it. If it is permanently lost, only `fleetline {command}` \
             helps; the issue about the missing leader has the steps"
        )
    } else if lost.control.is_some() {
        "start it. Its replicas stay where they are while the control group has no majority".to_owned()
    } else if let Some(most) = most {
        let next = if takers >= most { REBUILD_PROMISE } else { "" };
        format!(
            "restart it or, if it is permanently lost, add a node (`fleetline cluster token`) and run `fleetline cluster \
             replace {id} NEW`{next}"
        )
    } else {
        format!("restart it or, if it is permanently lost, run `fleetline cluster decommission --force {id}`")
    };
    let what = format!("node {} is down", metadata.label(node));
    Finding { subject: format!("node {id}"), ..Finding::new("node-away", State::Degraded, what, todo) }
}

/// A partition without a majority creates no replicas, and has an issue of its own.
fn replicas_missing(seen: &Cluster<'_>, lost: &LostMajorities) -> Option<Finding> {
    let away = seen.away();
    let (mut short, mut awaited) = (BTreeSet::new(), BTreeSet::new());
    for (id, _, placed) in
        seen.metadata.leaders.iter().filter(|(id, ..)| !lost.partitions.contains_key(&id.0))
    {
        let voters = seen.partitions.get(&id.0).map(|info| info.voters.as_slice());
        let voters = voters.or(seen.is_whole.then_some(&[]));
        if let Some(voters) = voters.filter(|voters| voters.len() < placed.len()) {
            short.insert(id.0);
            awaited
                .extend(placed.iter().copied().filter(|node| away.contains(node) && !voters.contains(node)));
        }
    }
    if short.is_empty() {
        return None;
    }
    let what = format!("{} missing replicas", count(&Vec::from_iter(short), "partition", "has", "have"));
    let todo = if awaited.is_empty() {
        "wait: the replicas are being created, and `fleetline cluster moves` shows the progress".to_owned()
    } else {
        format!("start {}, where the replicas are to be created", list(&awaited))
    };
    Some(Finding::new("replicas-missing", State::Degraded, what, todo))
}

/// The health issues of nodes, leaders and replicas, the worst first. The voters of the groups that `voters` lacks are estimated.
pub fn cluster(seen: &Cluster<'_>, voters: &Voters) -> Vec<Finding> {
    let lost = LostMajorities::find(seen, voters);
    let mut findings = Vec::from_iter(control_without_leader(seen, &lost));
    findings.extend(partitions_without_leader(seen, &lost));
    findings.extend(seen.away().into_iter().map(|node| node_away(seen, &lost, node)));
    findings.extend(replicas_missing(seen, &lost));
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
    use fleetline_types::{GroupId, Offset, PartitionId, Term, TimestampMs};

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
            log_bytes: 0,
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
            let found = cluster(&seen, &Voters::new());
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
        let found = cluster(
            &Cluster { metadata: &metadata, partitions: &partitions, silent: &[], is_whole: true },
            &Voters::new(),
        );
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

    /// The remedies by issue and subject. The only partition has `voters`, which are empty on a node without its data.
    fn remedies(
        nodes: u64,
        down: &[u64],
        control: &[u64],
        (placed, voters): (&[u64], &[u64]),
    ) -> BTreeMap<String, String> {
        let ids = |nodes: &[u64]| nodes.iter().copied().map(NodeId).collect::<Vec<_>>();
        let mut metadata = metadata(nodes, Some(1));
        (metadata.partitions, metadata.leaders) = (1, vec![(PartitionId(0), None, ids(placed))]);
        let partitions = BTreeMap::from([info(0, voters.first().copied(), voters, 0)]);
        let seen =
            Cluster { metadata: &metadata, partitions: &partitions, silent: &ids(down), is_whole: true };
        let known = Voters::from([(GroupId::CONTROL, ids(control).into_iter().collect())]);
        let key = |found: &Finding| if found.subject.is_empty() { &found.id } else { &found.subject }.clone();
        cluster(&seen, &known).into_iter().map(|found| (key(&found), found.todo)).collect()
    }

    /// Node 1 still believes that it leads. After `dead_after`, the placement names nodes that never get the data.
    #[test]
    fn a_group_without_a_majority_gets_only_the_remedies_that_work() {
        const PARTITION: &str = "partition-without-leader";
        const CONTROL: &str = "control-without-leader";
        const ONLINE: &str = "`fleetline cluster recover`";
        let (three, five) = (&[1, 2, 3][..], &[1, 2, 3, 4, 5][..]);
        type Ids<'a> = &'a [u64];
        type Row<'a> = (u64, Ids<'a>, Ids<'a>, (Ids<'a>, Ids<'a>), &'a [&'a str], &'a str);
        let table: [Row<'_>; 10] = [
            (5, &[2, 3], five, (three, three), &[PARTITION], ONLINE),
            (5, &[2, 3], five, (&[1, 4, 5], three), &[PARTITION], "Start nodes 2 and 3;"),
            (4, &[2, 3], &[1, 2, 4], (three, three), &[PARTITION], ONLINE),
            (4, &[2, 3], three, (three, three), &[CONTROL, PARTITION], "--with 1.json 4.json`"),
            (2, &[2], &[1], (&[2], &[]), &[PARTITION], ONLINE),
            (
                2,
                &[2],
                &[2],
                (&[2], &[]),
                &[CONTROL, PARTITION],
                "stop node 1, run `fleetline recover --data DIR`",
            ),
            (3, &[2], three, (&[2], &[]), &[PARTITION], "Partition 0 has no copy on a running node"),
            (3, &[2], three, (&[3], &[]), &[PARTITION], "Start node 2;"),
            (5, &[2, 3], three, (&[1, 4, 5], &[1, 4, 5]), &[CONTROL], "Start nodes 2 and 3;"),
            (5, &[3, 4, 5], five, (three, three), &[CONTROL], "--with 1.json 2.json`"),
        ];
        for (nodes, down, control, partition, issues, part) in table {
            let found = remedies(nodes, down, control, partition);
            assert_eq!(found.len(), issues.len() + down.len(), "{found:#?}");
            assert!(issues.iter().all(|id| found[*id].contains(part)), "{part}: {found:#?}");
            let command = if issues.contains(&CONTROL) { "`fleetline recover" } else { ONLINE };
            for todo in found.values() {
                assert!(todo.contains(command), "{found:#?}");
                assert!(!["replace", "rebuil", "wait"].iter().any(|word| todo.contains(word)), "{found:#?}");
            }
        }
    }

    #[test]
    fn partitions_are_recovered_online_while_the_control_group_has_its_majority() {
        let (three, five) = (&[1, 2, 3][..], &[1, 2, 3, 4, 5][..]);
        for (control, command) in [(five, "`fleetline cluster recover`"), (three, "`fleetline recover")] {
            let found = remedies(5, &[2, 3], control, (three, three));
            assert!(found.len() >= 3 && found.values().all(|todo| todo.contains(command)), "{found:#?}");
        }
    }

    #[test]
    fn a_node_whose_groups_have_a_majority_can_be_replaced() {
        let (three, five) = (&[1, 2, 3][..], &[1, 2, 3, 4, 5][..]);
        let no_spare = remedies(3, &[2], three, (three, three));
        assert!(no_spare.len() == 1 && no_spare["node 2"].ends_with("replace 2 NEW`"), "{no_spare:?}");
        let spare = remedies(5, &[3, 4], five, (three, three));
        assert!(spare.len() == 2 && spare["node 3"].ends_with("rebuilt on other nodes"), "{spare:?}");
        assert!(spare["node 4"].ends_with("decommission --force 4`"), "{spare:?}");
        assert_eq!(Vec::from_iter(remedies(2, &[2], &[1], (&[1], &[1])).into_keys()), ["node 2"]);

        let beside_lost = remedies(7, &[2, 3, 7], &[1, 4, 5], (three, three));
        assert!(beside_lost["node 7"].contains("decommission"), "{beside_lost:?}");
        let without_control = remedies(7, &[3, 4, 5], &[1, 4, 5], (three, three));
        assert!(without_control["node 3"].contains("stay where they are"), "{without_control:?}");
    }

    #[test]
    fn a_replica_is_not_created_on_a_node_that_is_down() {
        let missing =
            |down: &[u64]| remedies(3, down, &[1, 2, 3], (&[1, 2, 3], &[1])).remove("replicas-missing");
        assert!(missing(&[]).unwrap().starts_with("wait"));
        assert!(missing(&[3]).unwrap().starts_with("start node 3,"));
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
