//! Checks whether a node can be stopped now without making a partition unavailable. Used by `cluster rolling-restart`
//! and `cluster upgrade`.

use std::collections::BTreeMap;

use fleetline_client::model::{PartitionInfo, Report};
use fleetline_client::{Admin, NodeId};
use futures::future::join_all;
use serde::Deserialize;

use super::{Status, gather};
use crate::CliError;

/// The maximum lag of a replica, in entries, at which another replica may be stopped.
const BEHIND_MAX: u64 = 1_000;

/// A node's answer to [`Report::Readiness`].
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Readiness {
    starts: u64,
    not_ready: Option<String>,
}

/// Which run of a node's process was seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Run {
    /// The number of times that the node has started.
    Numbered(u64),
    /// The node doesn't answer.
    Unknown,
    /// The node is no longer a member.
    Removed,
}

/// The answers of all nodes at one moment.
pub(super) struct Survey {
    status: Status,
    readiness: BTreeMap<NodeId, Readiness>,
}

impl Survey {
    /// Asks all nodes.
    pub(super) async fn take(admin: &Admin) -> Result<Survey, CliError> {
        let status = gather(admin).await?;
        let asked = status.metadata.nodes.iter().filter(|info| !status.silent.contains(&info.node));
        let reports =
            join_all(asked.map(|info| admin.report_of(info.clone(), Report::Readiness, "readiness"))).await;
        let readiness = reports
            .into_iter()
            .filter_map(|(info, report)| Some((info.node, serde_json::from_str(&report.ok()?).ok()?)));
        Ok(Survey { readiness: readiness.collect(), status })
    }

    pub(super) fn run_of(&self, node: NodeId) -> Run {
        if let Some(readiness) = self.readiness.get(&node) {
            return Run::Numbered(readiness.starts);
        }
        let metadata = &self.status.metadata;
        // A node that has just joined knows no members yet.
        if !metadata.nodes.is_empty() && !metadata.nodes.iter().any(|info| info.node == node) {
            Run::Removed
        } else {
            Run::Unknown
        }
    }

    /// Why stopping a node could make a partition unavailable; `None` if it can't. The readiness of `except` is ignored,
    /// because a restart may be what that node needs.
    pub(super) fn obstacle(&self, except: Option<NodeId>) -> Option<String> {
        for info in &self.status.metadata.nodes {
            let node = info.node;
            if !info.alive || self.status.silent.contains(&node) || self.run_of(node) == Run::Unknown {
                return Some(format!("node {} is down", node.0));
            }
            let not_ready = self.readiness.get(&node).and_then(|readiness| readiness.not_ready.as_ref());
            if let Some(reason) = not_ready.filter(|_| except != Some(node)) {
                return Some(format!("node {} is not ready: {reason}", node.0));
            }
        }
        let is_behind = |info: &&PartitionInfo| {
            info.leader.is_none() || !info.learners.is_empty() || info.replication_lag > BEHIND_MAX
        };
        let partition = self.status.partitions.values().find(is_behind)?;
        Some(format!("a replica of partition {} has to catch up", partition.partition.0))
    }
}

#[cfg(test)]
mod tests {
    use super::super::summarize;
    use super::super::tests::{info, metadata};
    use super::*;

    /// Four healthy nodes. Nodes 3 and 4 are ready, and the others give these reports.
    fn survey(reports: &[(u64, Option<&str>)]) -> Survey {
        let metadata = metadata(&[], &[1, 2, 3]);
        let healthy =
            PartitionInfo { learners: Vec::new(), replication_lag: 0, ..info(Some(1), 3, &[1, 2, 3]) };
        let status = summarize(metadata, (1..=4).map(|id| (NodeId(id), Some(vec![healthy.clone()]))));
        let readiness = reports
            .iter()
            .chain(&[(3, None), (4, None)])
            .map(|(id, reason)| (NodeId(*id), Readiness { starts: 7, not_ready: reason.map(str::to_owned) }));
        Survey { status, readiness: readiness.collect() }
    }

    #[test]
    fn all_other_nodes_must_be_ready() {
        assert_eq!(survey(&[(1, None), (2, None)]).obstacle(None), None);
        let behind = survey(&[(1, None), (2, Some("catching up"))]);
        assert_eq!(behind.obstacle(Some(NodeId(1))).unwrap(), "node 2 is not ready: catching up");
        assert_eq!(behind.obstacle(Some(NodeId(2))), None);

        let no_report = survey(&[(1, None)]);
        assert_eq!(no_report.obstacle(None).unwrap(), "node 2 is down");
        let runs = [1, 2, 9].map(|id| no_report.run_of(NodeId(id)));
        assert_eq!(runs, [Run::Numbered(7), Run::Unknown, Run::Removed]);
    }
}
