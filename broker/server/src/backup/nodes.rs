//! Reads a backup from the running nodes, over the native client protocol.

use fleetline_backup::{Nodes, Refusal, Throttle};
use fleetline_client::model::{ArchivePiece, ArchiveRequest, Metadata, NodeInfo, Report};
use fleetline_client::{Admin, ClientError, HubError};
use fleetline_types::streams::NamedStream;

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
