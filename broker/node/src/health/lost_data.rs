//! Reports data that is damaged on this node and that no other node has.
//!
//! Lost records cost nothing else, and readers continue after them. But the only replica of a group stops if it may have lost
//! a change, or doesn't know which offsets it has issued. It continues when the operator accepts that with `fleetline recover`.

use std::collections::BTreeSet;
use std::path::Path;

use fleetline_cluster::ControlState;
use fleetline_health::{Finding, State};
use fleetline_raft_driver::Driver;
use fleetline_raft_group::{GroupError, unapplied_damage};
use fleetline_types::GroupId;

use crate::error::NodeError;
use crate::replicas::LocalReplicas;

/// The number of groups that a message names.
const NAMED_MAX: usize = 8;

/// What the operator does about a group that waits for a recovery.
fn recovery_advice(data: &Path) -> String {
    format!(
        "stop this node, run `fleetline recover --data {}`, and start the node again; the command shows what is lost, and \
         keeps everything else",
        data.display()
    )
}

/// Adds the remedy to the error of a control group that has no peers and can't start.
pub(crate) fn with_remedy(error: NodeError, data: &Path) -> NodeError {
    let remedy = match &error {
        NodeError::Group(GroupError::Damaged { .. }) => recovery_advice(data),
        NodeError::Group(GroupError::StateLost { .. }) => {
            "restore a backup with `fleetline restore`".to_owned()
        }
        _ => return error,
    };
    NodeError::Stopped(format!(
        "the log or state of the control group is damaged, and no other node has a copy: {remedy} ({error})"
    ))
}

/// Logs the issues that a starting node has.
pub(crate) fn log_findings(driver: &Driver, state: &ControlState, hosting: &LocalReplicas, data: &Path) {
    for finding in findings(driver, state, hosting, data) {
        tracing::error!("{}: {}", finding.what, finding.todo);
    }
}

/// The groups whose only replica is here, and has lost entries that the state doesn't cover.
fn waiting_for_recovery(driver: &Driver, state: &ControlState) -> BTreeSet<GroupId> {
    let log = driver.log();
    let this = driver.node();
    let only_here = state.placements.iter().filter(|(_, at)| at.replicas == [this] && at.leaving.is_empty());
    let mut groups: BTreeSet<GroupId> =
        only_here.map(|(partition, _)| GroupId::of_partition(*partition)).collect();
    // The placement of a partition that is created while the log is in doubt says nothing about a loss.
    groups.retain(|group| log.state(*group).last.is_some() || !log.doubts_unknown());
    if driver.transport().peers().is_empty() {
        groups.extend(log.groups().into_iter().chain([GroupId::CONTROL]));
    }
    groups.retain(|group| {
        let is_damaged =
            || unapplied_damage(log.as_ref(), driver.store().as_ref(), *group).is_ok_and(|count| count > 0);
        log.state(*group).amnesia || (driver.group(*group).is_none() && is_damaged())
    });
    groups
}

/// The health issues of this node.
pub(crate) fn findings(
    driver: &Driver,
    state: &ControlState,
    hosting: &LocalReplicas,
    data: &Path,
) -> Vec<Finding> {
    let node = driver.node();
    let mut found = Vec::new();
    let waiting = waiting_for_recovery(driver, state);
    if !waiting.is_empty() {
        let what = format!(
            "the disk of node {} has lost recent writes of {}, and no other node has a copy",
            node.0,
            names(waiting.into_iter())
        );
        found.push(Finding::new("needs-recovery", State::Unavailable, what, recovery_advice(data)));
    }
    let damaged: Vec<GroupId> = hosting
        .all()
        .iter()
        .filter(|partition| partition.lost_entries() > 0)
        .map(|partition| partition.group().id())
        .collect();
    if !damaged.is_empty() {
        let what = format!(
            "the log of {} is damaged on node {}, and no other node has a copy; readers skip the damaged records",
            names(damaged.into_iter()),
            node.0
        );
        let todo = "replace the disk; this issue ends when retention deletes the damaged records".to_owned();
        found.push(Finding::new("records-lost", State::Degraded, what, todo));
    }
    found.into_iter().map(|finding| Finding { node: Some(node.0), ..finding }).collect()
}

fn names(groups: impl ExactSizeIterator<Item = GroupId>) -> String {
    let more = groups.len().saturating_sub(NAMED_MAX);
    let name = |group: GroupId| {
        group.partition().map_or("the control group".to_owned(), |id| format!("partition {}", id.0))
    };
    let named = groups.take(NAMED_MAX).map(name).collect::<Vec<_>>().join(", ");
    if more > 0 { format!("{named} and {more} more partitions") } else { named }
}
