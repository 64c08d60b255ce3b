//! `fleetline cluster maintenance`: moves all leaders off a node and waits for that, or lets the node lead again. It also
//! fetches the operator's choices of leaders for `cluster status`.

use std::collections::BTreeMap;
use std::time::Duration;

use fleetline_client::model::{ClusterChange, Metadata, Report};
use fleetline_client::{Admin, NodeId};
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use super::{Status, gather};
use crate::CliError;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The operator's choices of leaders, and the control group's voters. They are part of a node's answer to [`Report::Readiness`].
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct LeaderChoices {
    pub(super) maintenance: Vec<u64>,
    /// The pinned leader of each partition that has one.
    pub(super) pinned_leaders: BTreeMap<u32, u64>,
    /// The voters of the control group.
    pub(super) control_voters: Option<Vec<u64>>,
}

impl LeaderChoices {
    /// Asks the node that gave `metadata`. The result is empty if that node doesn't answer.
    pub(super) async fn fetch(admin: &Admin, metadata: &Metadata) -> LeaderChoices {
        let Some(info) = metadata.nodes.iter().find(|info| info.node == metadata.node) else {
            return LeaderChoices::default();
        };
        let (_, report) = admin.report_of(info.clone(), Report::Readiness, "readiness").await;
        report.ok().and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
    }
}

pub(super) async fn unpin(admin: &Admin) -> Result<(), CliError> {
    admin.change(ClusterChange::UnpinLeaders).await?;
    say!("no leader is pinned; the cluster balances all leaders");
    Ok(())
}

pub(super) async fn run(admin: &Admin, node: NodeId, end: bool, wait: Duration) -> Result<(), CliError> {
    let label = admin.metadata().await?.label(node);
    admin.change(ClusterChange::Maintenance { node, is_on: !end }).await?;
    if end {
        say!("node {label} is not in maintenance, and gets its leaderships back");
        return Ok(());
    }
    progress!("node {label} keeps its replicas while it is down, but counts as lost after 24 hours down");
    let begun = Instant::now();
    loop {
        let status = gather(admin).await?;
        let pending = pending(&status, node);
        if pending.is_empty() {
            let kept = status.leads.get(&node).copied().unwrap_or(0);
            if kept > 0 || status.metadata.control_leader == Some(node) {
                say!("node {label} is in maintenance, but still leads the groups that have no other replica");
            } else {
                say!("node {label} is in maintenance and leads nothing");
            }
            return Ok(());
        }
        if begun.elapsed() >= wait {
            return Err(CliError::Failed(format!(
                "node {label} is in maintenance, but no other node leads {} yet\nhint: `fleetline cluster health` \
                 shows why other nodes can't take over",
                pending.join(", ")
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The groups that another node should lead, but doesn't yet.
fn pending(status: &Status, node: NodeId) -> Vec<String> {
    let has_moved = |leader: Option<NodeId>| leader.is_some_and(|leader| leader != node);
    let shared =
        status.partitions.values().filter(|info| info.voters.len() > 1 && info.voters.contains(&node));
    let partitions =
        shared.filter(|info| !has_moved(info.leader)).map(|info| format!("partition {}", info.partition.0));
    // With fewer than three nodes that stay, the control group has one voter, unless the hub has kept two copies.
    let staying = status.metadata.nodes.iter().filter(|info| !info.draining).count();
    let has_other_voters = staying >= 3 || status.partitions.values().any(|info| info.voters.len() > 1);
    let control = has_other_voters && !has_moved(status.metadata.control_leader);
    control.then(|| "the control group".to_owned()).into_iter().chain(partitions).collect()
}

#[cfg(test)]
mod tests {
    use super::super::summarize;
    use super::super::tests::{info, metadata};
    use super::*;

    #[test]
    fn the_command_waits_for_other_leaders_where_there_can_be_any() {
        let pending_for = |node: u64, leader: Option<u64>, voters: &[u64]| {
            let reports = [(NodeId(2), Some(vec![info(leader, 3, voters)]))];
            pending(&summarize(metadata(&[], voters), reports.into_iter()), NodeId(node))
        };
        assert_eq!(pending_for(1, Some(1), &[1, 2, 3]), ["the control group", "partition 0"]);
        assert_eq!(pending_for(2, None, &[1, 2, 3]), ["partition 0"]);
        assert!(pending_for(2, Some(3), &[1, 2, 3]).is_empty());
        assert!(pending_for(2, Some(2), &[2]).is_empty());
    }

    #[test]
    fn the_command_waits_for_the_control_group_only_if_that_has_other_voters() {
        let pending_with = |nodes: usize, draining: &[u64], voters: &[u64]| {
            let mut metadata = metadata(draining, voters);
            metadata.nodes.truncate(nodes);
            let reports = [(NodeId(2), Some(vec![info(Some(2), 3, voters)]))];
            pending(&summarize(metadata, reports.into_iter()), NodeId(1))
        };
        assert_eq!(pending_with(2, &[], &[1, 2]), ["the control group"]);
        assert!(pending_with(3, &[3], &[2]).is_empty());
    }
}
