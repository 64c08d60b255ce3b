//! The health issues of one node: its disk, limits, certificates and clock.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_types::NodeId;

use crate::{Certificate, Finding, State};

/// The fraction of a limit at which usage is reported.
const NEAR_LIMIT_RATIO: f64 = 0.8;
/// Seconds that a clock may be off.
const CLOCK_S: f64 = 5.0;
/// The issues that concern the whole hub, and that every node therefore reports.
const OF_HUB: [&str; 2] = ["authority-ends", "releases-differ"];

/// A measurement with a limit.
#[derive(Clone, Debug, PartialEq)]
pub struct Bound {
    /// Its metric.
    pub name: String,
    /// The quantity that the limit counts.
    pub meaning: String,
    /// The consequence of reaching the limit.
    pub then: String,
    /// How much it is.
    pub value: f64,
    /// How much it may be.
    pub max: f64,
}

/// A node's observations of itself.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Node {
    /// Which one.
    pub node: NodeId,
    /// Its log takes nothing any more.
    pub log_stopped: bool,
    /// Free bytes of the log's disk.
    pub free_bytes: u64,
    /// Bytes of it that data may not use.
    pub reserve_bytes: u64,
    /// Bytes that a day takes from it, at the pace of the last hours.
    pub bytes_a_day: u64,
    /// All measurements that have a limit.
    pub bounds: Vec<Bound>,
    /// How far the machine's clock is ahead of the hub's time, in seconds.
    pub clock_ahead_s: f64,
    /// Now, in seconds since 1970.
    pub now_s: i64,
    /// When the node's certificate ends, in seconds since 1970.
    pub certificate_until_s: Option<i64>,
    /// When the certificate of the cluster CA expires.
    pub authority_until_s: Option<i64>,
    /// The feature level that each node knows.
    pub levels: BTreeMap<NodeId, u32>,
    /// Per partition that is led here, how many leaders it has had in the last ten minutes.
    pub leaders: BTreeMap<u32, u64>,
    /// Partitions that are led here and whose replicas have different rows, while no majority agrees.
    pub differing: BTreeSet<u32>,
}

/// The health issues of a node, the worst first.
pub fn node(seen: &Node) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut found = |id: &str, state: State, subject: &str, what: String, todo: String| {
        let subject = subject.to_owned();
        let node = (!OF_HUB.contains(&id)).then_some(seen.node.0);
        findings.push(Finding { subject, node, ..Finding::new(id, state, what, todo) });
    };
    if seen.log_stopped {
        let what = "a write or sync of the log failed, so the log accepts no more writes".to_owned();
        found(
            "log-stopped",
            State::Unavailable,
            "",
            what,
            "check the disk, then restart the node".to_owned(),
        );
    }
    let usable = seen.free_bytes.saturating_sub(seen.reserve_bytes);
    if usable == 0 && seen.reserve_bytes > 0 {
        let what = format!("its disk is full except for the reserve ({} MiB free)", seen.free_bytes >> 20);
        let todo = "lower the retention with `fleetline cluster retention TIME SIZE` to free space within a minute, or \
            enlarge the disk";
        found("disk-full", State::Unavailable, "", what, todo.to_owned());
    } else if seen.bytes_a_day > usable {
        let what = format!(
            "its disk will be full within a day ({} GiB free, {} GiB a day)",
            seen.free_bytes >> 30,
            seen.bytes_a_day >> 30
        );
        let todo = "lower the retention (`fleetline cluster retention TIME SIZE`), or enlarge the disk";
        found("disk-full-soon", State::Degraded, "", what, todo.to_owned());
    }
    for bound in
        seen.bounds.iter().filter(|bound| bound.max > 0.0 && bound.value > bound.max * NEAR_LIMIT_RATIO)
    {
        let what = format!(
            "near a limit: {} of {} ({}: {})",
            bound.value.round(),
            bound.max.round(),
            bound.name,
            bound.meaning
        );
        found("near-bound", State::Degraded, &bound.name, what, bound.then.clone());
    }
    if seen.clock_ahead_s.abs() > CLOCK_S {
        let direction = if seen.clock_ahead_s > 0.0 { "ahead of" } else { "behind" };
        let what = format!("its clock is {:.0} s {direction} the hub's time", seen.clock_ahead_s.abs());
        let todo = "if the clock is wrong, set it and synchronize it with NTP; if it has just been corrected, the hub's \
            time follows within minutes"
            .to_owned();
        found("clock-off", State::Degraded, "", what, todo);
    }
    if let Some(newest) = seen.levels.values().max() {
        let behind: Vec<String> = seen
            .levels
            .iter()
            .filter(|(_, level)| *level < newest)
            .map(|(node, _)| node.0.to_string())
            .collect();
        if !behind.is_empty() {
            let what = format!("nodes have different releases: {} behind", behind.join(", "));
            let todo = "`fleetline cluster upgrade` shows which node to upgrade next".to_owned();
            found("releases-differ", State::Degraded, "", what, todo);
        }
    }
    for partition in &seen.differing {
        let what =
            format!("replicas of partition {partition} have different rows, and no majority of them agrees");
        let todo = "make a backup (`fleetline backup create LOCATION`), and report this bug. Start the nodes that are down, or \
            add a node for a third replica (`fleetline cluster token`). Then `fleetline cluster compare` rebuilds the replica \
            that differs from the majority. If all replicas differ, restore the backup";
        found("replicas-differ", State::Degraded, &partition.to_string(), what, todo.to_owned());
    }
    for (partition, leaders) in seen.leaders.iter().filter(|(_, leaders)| **leaders > 5) {
        let what = format!("partition {partition} had {leaders} leaders in ten minutes");
        let todo = "check the CPU load and the network; add CPU, or raise `election_min` and `election_max` on all nodes".to_owned();
        found("leaders-lost", State::Degraded, &format!("partition {partition}"), what, todo);
    }
    for (certificate, until_s) in
        [(Certificate::Node, seen.certificate_until_s), (Certificate::Authority, seen.authority_until_s)]
    {
        findings.extend(until_s.and_then(|until_s| certificate.finding(seen.node, until_s, seen.now_s)));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;
    const DAY_S: i64 = 24 * 60 * 60;

    fn well() -> Node {
        Node {
            node: NodeId(2),
            free_bytes: 100 * GIB,
            reserve_bytes: GIB / 4,
            bytes_a_day: 5 * GIB,
            now_s: 1_000_000,
            certificate_until_s: Some(1_000_000 + 30 * DAY_S),
            authority_until_s: Some(1_000_000 + 3_000 * DAY_S),
            levels: [(NodeId(1), 2), (NodeId(2), 2)].into(),
            leaders: [(0, 5)].into(),
            ..Node::default()
        }
    }

    fn bound(value: f64) -> Bound {
        let [name, meaning, then] = ["b", "Files", "refused"].map(str::to_owned);
        Bound { name, meaning, then, value, max: 100.0 }
    }

    /// Each row: a change to a node that is well, what is found, and a part of what is said.
    #[test]
    fn what_is_found() {
        type Row = (fn(&mut Node), &'static str, State, &'static str);
        let table: [Row; 11] = [
            (|node| node.log_stopped = true, "log-stopped", State::Unavailable, "accepts no more writes"),
            (|node| node.free_bytes = GIB / 5, "disk-full", State::Unavailable, "204 MiB free"),
            (|node| node.bytes_a_day = 200 * GIB, "disk-full-soon", State::Degraded, "200 GiB a day"),
            (|node| node.clock_ahead_s = -61.0, "clock-off", State::Degraded, "61 s behind"),
            (|node| node.now_s += 20 * DAY_S, "certificate-ends", State::Degraded, "in 10 days"),
            (|node| node.now_s += 31 * DAY_S, "certificate-ends", State::Unavailable, "has ended"),
            (
                |node| node.authority_until_s = Some(1_000_000 + 700 * DAY_S),
                "authority-ends",
                State::Notice,
                "in 700 days",
            ),
            (
                |node| node.levels.extend([(NodeId(1), 1)]),
                "releases-differ",
                State::Degraded,
                "releases: 1 behind",
            ),
            (|node| node.leaders.extend([(3, 6)]), "leaders-lost", State::Degraded, "partition 3 had 6"),
            (
                |node| (node.free_bytes, node.bytes_a_day) = (GIB, GIB),
                "disk-full-soon",
                State::Degraded,
                "1 GiB free",
            ),
            (|node| node.bounds.push(bound(81.0)), "near-bound", State::Degraded, "81 of 100 (b: Files)"),
        ];
        for (change, id, state, part) in table {
            let mut seen = well();
            change(&mut seen);
            let found = node(&seen);
            assert_eq!(found.len(), 1, "{found:?}");
            assert_eq!((found[0].id.as_str(), found[0].state), (id, state));
            assert_eq!(found[0].node, (!OF_HUB.contains(&id)).then_some(2));
            assert!(found[0].what.contains(part) && !found[0].todo.is_empty(), "{found:?}");
        }
        let within = Node { bounds: vec![bound(80.0)], ..well() };
        assert_eq!(node(&within), []);
    }
}
