//! Reads a backup from the running nodes, over the native client protocol.

use std::time::Duration;

use fleetline_backup::{Nodes, Refusal, Throttle};
use fleetline_client::model::{ArchivePiece, ArchiveRequest, Metadata, NodeInfo, Report};
use fleetline_client::{Admin, ClientError, HubError};
use fleetline_types::NodeId;
use fleetline_types::streams::NamedStream;
use futures::future::join_all;
use tokio::time::{Instant, sleep};

/// How long the nodes are asked for their data keys while none answers, and the interval between the attempts. A backup
/// waits as long for its other requests.
const RETRY_PERIOD: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Nodes that are asked over the network.
pub(super) struct Cluster<'a> {
    pub(super) admin: Admin,
    pub(super) throttle: &'a Throttle,
}

fn refusal(error: ClientError) -> Refusal {
    match error {
        ClientError::Hub(HubError::NotFound(_)) => Refusal::Missing,
        ClientError::Unreachable { .. }
        | ClientError::Unknown { .. }
        | ClientError::Hub(
            HubError::Unavailable(_)
            | HubError::NotLeader { .. }
            | HubError::Busy { .. }
            | HubError::Unknown(_),
        ) => Refusal::Silent(error.to_string()),
        error => Refusal::Failed(error.to_string()),
    }
}

impl Cluster<'_> {
    /// A running node that has a data key. Each node has its own options, so all of them are asked.
    pub(super) async fn node_with_data_key(&self) -> Result<Option<NodeId>, Refusal> {
        let given_up = Instant::now() + RETRY_PERIOD;
        loop {
            match self.readiness_reports().await.and_then(find_data_key) {
                Err(Refusal::Silent(_)) if Instant::now() < given_up => sleep(RETRY_INTERVAL).await,
                answer => return answer,
            }
        }
    }

    async fn readiness_reports(&self) -> Result<Vec<NodeReport>, Refusal> {
        let running = self.metadata().await?.nodes.into_iter().filter(|node| node.alive);
        let asked = running.map(|node| self.admin.report_of(node, Report::Readiness, "readiness"));
        let answers = join_all(asked).await;
        Ok(answers.into_iter().map(|(node, report)| (node.node, report.map_err(refusal))).collect())
    }
}

/// A node's answer to [`Report::Readiness`].
type NodeReport = (NodeId, Result<String, Refusal>);

/// The first node that reports a data key. A backup must work while a node is unreachable, so one answer is enough to
/// find none. Nodes before 0.6.0 don't report their data key.
fn find_data_key(reports: Vec<NodeReport>) -> Result<Option<NodeId>, Refusal> {
    let mut found = Err(Refusal::Silent("no node is running".to_owned()));
    for (node, report) in reports {
        match report {
            Ok(text) => {
                let report: serde_json::Value = serde_json::from_str(&text)
                    .map_err(|error| Refusal::Failed(format!("the report of node {}: {error}", node.0)))?;
                if report["hasDataKey"] == true {
                    return Ok(Some(node));
                }
                found = Ok(None);
            }
            Err(error) => found = found.or(Err(error)),
        }
    }
    found
}

impl Nodes for Cluster<'_> {
    async fn metadata(&self) -> Result<Metadata, Refusal> {
        let metadata = self.admin.metadata().await.map_err(refusal)?;
        if metadata.nodes.is_empty() {
            return Err(Refusal::Silent("the node that answered doesn't know its cluster yet".to_owned()));
        }
        Ok(metadata)
    }

    async fn origin(&self) -> Result<Option<String>, Refusal> {
        let text = self.admin.report(Report::Origin).await.map_err(refusal)?;
        serde_json::from_str(&text).map_err(|error| Refusal::Failed(format!("the hub's origin: {error}")))
    }

    async fn time_ms(&self) -> Result<Option<u64>, Refusal> {
        let text = self.admin.report(Report::Readiness).await.map_err(refusal)?;
        let report: serde_json::Value = serde_json::from_str(&text)
            .map_err(|error| Refusal::Failed(format!("the hub's time: {error}")))?;
        Ok(report["timeMs"].as_u64())
    }

    async fn named_streams(&self) -> Result<Vec<NamedStream>, Refusal> {
        self.admin.streams().await.map_err(refusal)
    }

    async fn part(&self, node: &NodeInfo, request: ArchiveRequest) -> Result<ArchivePiece, Refusal> {
        let piece = self.admin.archive(node, request).await.map_err(refusal)?;
        self.throttle.spend(piece.bytes.len()).await;
        Ok(piece)
    }

    async fn hold(&self, node: &NodeInfo, request: ArchiveRequest) -> Result<(), Refusal> {
        self.admin.archive(node, request).await.map(drop).map_err(refusal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_node_can_have_the_data_key_and_silence_does_not_mean_none() {
        let silent = || Refusal::Silent("no answer".to_owned());
        let find = |answers: &[Option<&str>]| {
            let reports = answers.iter().map(|answer| answer.map(str::to_owned).ok_or_else(silent));
            find_data_key((1..).map(NodeId).zip(reports).collect())
        };
        let (with_key, without_key) = (Some(r#"{"hasDataKey":true}"#), Some(r#"{"hasDataKey":false}"#));
        let earlier_release = Some("{}");
        assert_eq!(find(&[without_key, None, earlier_release, with_key]), Ok(Some(NodeId(4))));
        assert_eq!(find(&[None, without_key, None]), Ok(None));
        assert_eq!(find(&[earlier_release]), Ok(None));
        assert_eq!(find(&[None, None]), Err(silent()));
        assert!(find(&[]).is_err() && find(&[Some("no JSON")]).is_err());
    }

    #[test]
    fn a_moment_without_a_quorum_is_waited_out() {
        let of = |error: HubError| refusal(error.into());
        assert!(matches!(of(HubError::Unavailable("group 1".to_owned())), Refusal::Silent(_)));
        assert!(matches!(
            of(HubError::Busy { reason: String::new(), retry_after_ms: 1 }),
            Refusal::Silent(_)
        ));
        assert!(matches!(of(HubError::Forbidden("no".to_owned())), Refusal::Failed(_)));
    }
}
