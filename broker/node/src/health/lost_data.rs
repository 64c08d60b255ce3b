//! Reports data that is damaged on this node and that no other node has.
//!
//! Lost records cost nothing else, and readers continue after them. But the only replica of a group stops if it may have lost
//! a change, or doesn't know which offsets it has issued. It continues when the operator accepts that with `fleetline recover`.

use std::collections::BTreeSet;

use fleetline_cluster::ControlState;
use fleetline_config::NodeConfig;
use fleetline_health::{Finding, State};
use fleetline_raft_driver::Driver;
use fleetline_raft_group::{GroupError, unapplied_damage};
use fleetline_types::GroupId;

use crate::error::NodeError;
use crate::replicas::LocalReplicas;
use crate::storage::damaged_state::RESTORE_ADVICE;

/// The number of groups that a message names.
const NAMED_MAX: usize = 8;

/// Advice for the operator about a group that waits for a recovery.
pub(crate) fn recovery_advice(config: &NodeConfig) -> String {
    let options = if config.data_key.is_empty() {
        ""
    } else {
        " with the node's `--config`, or FLEETLINE_DATA_KEY and FLEETLINE_CLIENT_FOLDER"
    };
    format!(
        "stop this node, run `fleetline recover --data {}`{options}, and start the node again; the command shows what is lost, \
         and keeps everything else",
        config.data.display()
    )
}

/// Adds the remedy to an error that prevents the start of a node whose data no other node has.
pub(crate) fn with_remedy(error: NodeError, config: &NodeConfig) -> NodeError {
    const NO_COPY: &str = "the control group is damaged, and no other node has a copy";
    NodeError::Stopped(match &error {
        NodeError::Log(log) if log.is_unreadable_end() => {
            format!(
                "{log}. Check the disk, and start the node again. If the error stays, {}",
                recovery_advice(config)
            )
        }
        NodeError::Group(GroupError::Damaged { .. }) => {
            format!("{NO_COPY}: {} ({error})", recovery_advice(config))
        }
        NodeError::Group(GroupError::StateLost { .. }) => format!("{NO_COPY} ({error}). {RESTORE_ADVICE}"),
        _ => return error,
    })
}

/// Logs the issues that aren't `logged` yet.
pub(crate) fn log_new(found: &[Finding], logged: &mut Vec<Finding>) {
    for finding in found.iter().filter(|finding| !logged.contains(finding)) {
        tracing::error!("{}: {}", finding.what, finding.todo);
    }
    found.clone_into(logged);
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
    // With two nodes, the second node is only a learner.
    if driver.group(GroupId::CONTROL).is_some_and(|control| control.is_only_voter()) {
        groups.insert(GroupId::CONTROL);
    }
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
    advice: &str,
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
        found.push(Finding::new("needs-recovery", State::Unavailable, what, advice));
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
