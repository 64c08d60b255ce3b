//! The health issues of copies that lack disk space, and the remedies that depend on whether a rebuild will happen.

use fleetline_types::NodeId;

use crate::cluster::{REBUILD_PROMISE, count};
use crate::leadership::IN_MAINTENANCE;
use crate::{Finding, State};

/// The ID of [`waiting_for_space`].
pub const WAITING_FOR_SPACE: &str = "replicas-wait-for-space";
const NO_ROOM_FOR_REBUILD: &str = "no-room-for-rebuild";
const MAKE_ROOM: &str = "add a node (`fleetline cluster token`), add disk space, or lower the retention (`fleetline cluster \
                         retention TIME SIZE`)";

/// Why a partition needs a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyReason {
    /// This node has been down for too long.
    Lost(NodeId),
    /// This node is being drained.
    Drain(NodeId),
    /// The partition has fewer replicas than the replication factor.
    TooFewReplicas,
}

/// No node has room for a copy of these partitions.
pub fn waiting_for_space(reason: CopyReason, partitions: &[u32]) -> Finding {
    let (subject, effect, alternative) = match reason {
        CopyReason::Lost(NodeId(id)) => (
            format!("node {id}"),
            format!("the hub stays at fewer copies without node {id}"),
            format!(". If node {id} still has its data, you can start it instead"),
        ),
        CopyReason::Drain(NodeId(id)) => (
            format!("node {id}"),
            format!("the drain of node {id} waits"),
            format!(". To cancel the drain, run `fleetline cluster undrain {id}`"),
        ),
        CopyReason::TooFewReplicas => {
            (String::new(), "the hub stays below its replication factor".to_owned(), String::new())
        }
    };
    let partitions = count(partitions, "partition", "finds", "find");
    let what = format!("{effect}, because {partitions} no other node with enough disk space");
    let todo = format!("{MAKE_ROOM}; copying then continues by itself{alternative}");
    Finding { subject, ..Finding::new(WAITING_FOR_SPACE, State::Degraded, what, todo) }
}

/// The replicas of each of these nodes wouldn't fit on the other nodes.
pub fn no_room_for_rebuild(nodes: &[NodeId]) -> Option<Finding> {
    let ids: Vec<String> = nodes.iter().map(|node| node.0.to_string()).collect();
    let lost = match ids.as_slice() {
        [] => return None,
        [id] => format!("node {id}"),
        [first @ .., last] => format!("node {} or {last}", first.join(", ")),
    };
    let what = format!(
        "after the loss of {lost}, partitions would stay at fewer copies, because the other nodes have too little disk space"
    );
    Some(Finding::new(NO_ROOM_FOR_REBUILD, State::Notice, what, MAKE_ROOM))
}

/// Corrects the remedies that promise copies, if other issues show that maintenance or a lack of space holds the copies back.
pub fn correct_rebuild_promises<'a>(findings: impl IntoIterator<Item = &'a mut Finding>) {
    let findings: Vec<&mut Finding> = findings.into_iter().collect();
    let has = |id: &str| findings.iter().any(|finding| finding.id == id);
    let (is_waiting, is_tight) = (has(WAITING_FOR_SPACE), has(NO_ROOM_FOR_REBUILD));
    let in_maintenance = findings.iter().filter(|finding| finding.id == IN_MAINTENANCE);
    let in_maintenance: Vec<String> = in_maintenance.map(|finding| finding.subject.clone()).collect();
    for finding in findings {
        let instead = if in_maintenance.contains(&finding.subject) {
            "; it is in maintenance, so it keeps its replicas until it has been down for 24 hours"
        } else if is_waiting || is_tight {
            "; other nodes take only the replicas for which they have disk space"
        } else {
            REBUILD_PROMISE
        };
        finding.todo = finding.todo.replace(REBUILD_PROMISE, instead);
        if is_waiting && finding.id == "too-few-replicas" {
            MAKE_ROOM.clone_into(&mut finding.todo);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::in_maintenance;

    #[test]
    fn a_rebuild_is_promised_only_if_nothing_holds_it_back() {
        let remedy_beside = |other: Finding| {
            let away = Finding::new("node-away", State::Degraded, "", format!("restart it{REBUILD_PROMISE}"));
            let mut findings = [Finding { subject: "node 4".to_owned(), ..away }, other];
            correct_rebuild_promises(&mut findings);
            findings[0].todo.clone()
        };
        assert!(remedy_beside(in_maintenance(NodeId(2))).ends_with(REBUILD_PROMISE));
        assert!(remedy_beside(in_maintenance(NodeId(4))).ends_with("down for 24 hours"));
        assert!(remedy_beside(no_room_for_rebuild(&[NodeId(4)]).unwrap()).ends_with("disk space"));
        assert!(remedy_beside(waiting_for_space(CopyReason::Lost(NodeId(4)), &[0])).ends_with("disk space"));
    }

    #[test]
    fn missing_replicas_that_lack_space_do_not_wait_for_nodes() {
        let few = Finding::new("too-few-replicas", State::Degraded, "", "wait");
        let mut findings = [few, waiting_for_space(CopyReason::TooFewReplicas, &[0, 1])];
        correct_rebuild_promises(&mut findings);
        assert_eq!(findings[0].todo, MAKE_ROOM);
    }
}
