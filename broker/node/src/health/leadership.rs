//! Reports why nodes don't lead: a stalled or full disk, a cut link, or maintenance.
//!
//! `issues` and `readiness` call this module. `placement/node_conditions` does the measuring.
//!
//! Invariant: a disk makes a node unready only if most nodes have better disks. Otherwise load balancers would have no node left.

use std::time::Duration;

use fleetline_cluster::leadership::{Comparison, Conditions, Handicap};
use fleetline_health::{Finding, State};
use fleetline_types::NodeId;

/// A sync that takes this long counts as a stall.
const STALL: Duration = Duration::from_secs(5);
const TAKEN_OVER: &str = "other nodes take over its leaderships";

fn disk_stalled(node: NodeId, sync: Duration, state: State, effect: &str) -> Finding {
    let what = format!("its disk is stalled or slow: a sync took {} s, and {effect}", sync.as_secs());
    let todo = "check the disk and its load, or replace the node; it leads again 20 seconds after the last slow sync";
    Finding { node: Some(node.0), ..Finding::new("disk-stalled", state, what, todo) }
}

/// Reports a disk whose syncs keep taking `delay`, unless [`add_findings`] has. No leader moves if the other disks are as slow.
pub(crate) fn add_slow_disk(found: &mut Vec<Finding>, this: NodeId, delay: Option<Duration>) {
    let is_reported =
        found.iter().any(|finding| finding.id == "disk-stalled" && finding.node == Some(this.0));
    if let Some(delay) = delay.filter(|_| !is_reported) {
        let what = format!(
            "its disk is slow: several syncs took up to {} s, and logins and writes wait for them",
            delay.as_secs()
        );
        let todo = "check the disk and its load, or move the node to a faster disk";
        found.push(Finding {
            node: Some(this.0),
            ..Finding::new("disk-stalled", State::Degraded, what, todo)
        });
    }
}

/// Reports a state store that has kept a write waiting. This replaces the description of a slow sync, and keeps its state.
pub(crate) fn add_state_stall(found: &mut Vec<Finding>, this: NodeId, wait: Option<Duration>) {
    let Some(wait) = wait else { return };
    let is_own = |finding: &mut Finding| finding.id == "disk-stalled" && finding.node == Some(this.0);
    let state = found.extract_if(.., is_own).last().map_or(State::Degraded, |finding| finding.state);
    let what = format!(
        "its state store is stalled: it can't write its tables fast enough, and changes waited {} s for it",
        wait.as_secs()
    );
    let todo = "check the disk and its load, or write less to compacted streams and twins; a larger `state_memtable` absorbs bursts";
    found.push(Finding { node: Some(this.0), ..Finding::new("disk-stalled", state, what, todo) });
}

/// Why the node's disk makes it unready.
pub(crate) fn not_ready(conditions: &Conditions, this: NodeId, members: &[NodeId]) -> Option<String> {
    let disk = conditions.disks.get(&this)?;
    match conditions.successors(this, members).first()?.1 {
        Handicap::SlowDisk if disk.current_sync >= STALL => Some("the node's disk is stalled".to_owned()),
        Handicap::FullDisk => Some("the node's disk is full".to_owned()),
        _ => None,
    }
}

/// Adds this module's issues to `found`, and corrects the issues whose cause it knows better. `led` has the voters of each group
/// that this node leads.
pub(crate) fn add_findings(
    found: &mut Vec<Finding>,
    conditions: &Conditions,
    this: NodeId,
    members: &[NodeId],
    led: &[Vec<NodeId>],
) {
    let disk = conditions.disks.get(&this).copied().unwrap_or_default();
    let handicap = conditions.successors(this, members).first().map(|(_, handicap)| *handicap);
    let handicap =
        handicap.filter(|_| led.iter().all(|voters| !conditions.successors(this, voters).is_empty()));
    let is_slower = |peer: &NodeId| {
        conditions.disks.contains_key(peer)
            && conditions.compare(*peer, this, members) == Comparison::Worse(Handicap::SlowDisk)
    };
    if disk.current_sync >= STALL || members.iter().any(is_slower) {
        let is_stuck = disk.current_sync >= STALL && handicap != Some(Handicap::SlowDisk);
        let (state, effect) =
            if is_stuck { (State::Unavailable, "writes wait for it") } else { (State::Degraded, TAKEN_OVER) };
        found.push(disk_stalled(this, disk.slowest_sync, state, effect));
    }
    // A stalled node can't renew its lease on the settings, and then gives its own report only to local operators.
    for (peer, disk) in conditions.disks.iter().filter(|(_, disk)| disk.slowest_sync >= STALL) {
        if conditions.compare(this, *peer, members) == Comparison::Worse(Handicap::SlowDisk) {
            found.push(disk_stalled(*peer, disk.slowest_sync, State::Degraded, TAKEN_OVER));
        }
    }
    if handicap == Some(Handicap::SlowDisk) {
        // The node can't store the terms of its successors, so it still believes that it leads.
        found.retain(|finding| finding.id != "leader-without-majority");
    }
    if handicap == Some(Handicap::FullDisk) {
        found.retain(|finding| finding.id != "disk-full");
        let what =
            "its disk is full except for the reserve, so other nodes take over its leaderships".to_owned();
        let todo = "free space on this disk or enlarge it; otherwise lower the retention (`fleetline cluster retention TIME SIZE`)";
        found.push(Finding { node: Some(this.0), ..Finding::new("disk-full", State::Degraded, what, todo) });
    }
    found.extend(conditions.maintenance.iter().copied().map(fleetline_health::in_maintenance));
    found.extend(conditions.cut_links.iter().map(|(one, other)| fleetline_health::cut_link(*one, *other)));
    fleetline_health::blame_cut_links(found);
}

#[cfg(test)]
mod tests {
    use fleetline_cluster::leadership::DiskCondition;

    use super::*;

    /// Whether node 1 is ready, and its issues.
    fn report(disks: &[DiskCondition]) -> (bool, Vec<(String, State)>) {
        let members: Vec<NodeId> = (1..=disks.len() as u64).map(NodeId).collect();
        let disks = members.iter().copied().zip(disks.iter().copied()).collect();
        let conditions = Conditions { disks, ..Conditions::default() };
        let mut found = Vec::new();
        add_findings(&mut found, &conditions, NodeId(1), &members, &[]);
        let issues = found.into_iter().map(|finding| (finding.id, finding.state)).collect();
        (not_ready(&conditions, NodeId(1), &members).is_none(), issues)
    }

    #[test]
    fn a_bad_disk_is_reported_and_some_node_stays_ready() {
        let fine = DiskCondition::default();
        let stalled = DiskCondition { current_sync: STALL, slowest_sync: STALL, ..fine };
        let recovering = DiskCondition { slowest_sync: STALL, ..fine };
        let full = DiskCondition { is_full: true, ..fine };
        let issue = |id: &str, state| vec![(id.to_owned(), state)];
        assert_eq!(report(&[fine, fine, full]), (true, Vec::new()));
        assert_eq!(
            report(&[fine, stalled, full]),
            (true, issue("disk-stalled", State::Degraded)),
            "of a peer"
        );
        assert_eq!(report(&[stalled, fine, fine]), (false, issue("disk-stalled", State::Degraded)));
        assert_eq!(report(&[recovering, fine, fine]), (true, issue("disk-stalled", State::Degraded)));
        assert_eq!(report(&[stalled; 3]), (true, issue("disk-stalled", State::Unavailable)));
        assert_eq!(report(&[stalled]), (true, issue("disk-stalled", State::Unavailable)));
        assert_eq!(report(&[full, fine, fine]), (false, issue("disk-full", State::Degraded)));
        assert!(report(&[full; 3]).0);
    }

    #[test]
    fn a_slow_disk_is_reported_once_without_a_faster_peer() {
        let mut found = Vec::new();
        add_slow_disk(&mut found, NodeId(1), None);
        assert!(found.is_empty());
        (0..2).for_each(|_| add_slow_disk(&mut found, NodeId(1), Some(Duration::from_secs(2))));
        let issues: Vec<_> = found.iter().map(|finding| (finding.id.as_str(), finding.state)).collect();
        assert_eq!(issues, [("disk-stalled", State::Degraded)]);
    }

    #[test]
    fn a_group_without_a_successor_stays_unavailable() {
        let fine = DiskCondition::default();
        let stalled = DiskCondition { current_sync: STALL, slowest_sync: STALL, ..fine };
        let members = [1, 2, 3].map(NodeId);
        let disks = members.into_iter().zip([stalled, fine, fine]).collect();
        let conditions = Conditions { disks, ..Conditions::default() };
        let mut found = Vec::new();
        add_findings(&mut found, &conditions, NodeId(1), &members, &[vec![NodeId(1)]]);
        assert_eq!(found.iter().map(|finding| finding.state).collect::<Vec<_>>(), [State::Unavailable]);
    }

    #[test]
    fn a_replaced_leader_with_a_stalled_disk_does_not_blame_its_peers() {
        let fine = DiskCondition::default();
        let stalled = DiskCondition { current_sync: STALL, slowest_sync: STALL, ..fine };
        let members = [1, 2, 3].map(NodeId);
        let disks = members.into_iter().zip([stalled, fine, fine]).collect();
        let groups = [fleetline_types::GroupId::CONTROL];
        let mut found = Vec::from_iter(fleetline_health::leader_without_majority(NodeId(1), &groups));
        add_findings(
            &mut found,
            &Conditions { disks, ..Conditions::default() },
            NodeId(1),
            &members,
            &[members.to_vec()],
        );
        assert_eq!(found.iter().map(|finding| finding.id.as_str()).collect::<Vec<_>>(), ["disk-stalled"]);
    }
}
