//! Commits workflow runs where this node leads, and routes questions about runs to the partition's leader.

use bytes::Bytes;
use fleetline_hub::stream::HubError;
use fleetline_raft_transport::Lane;
use fleetline_runs::{Committed, RunAnswer, RunCommit, RunRequest};
use fleetline_types::{GroupId, PartitionId};
use prost::Message;

use super::{NodeDevices, wire_format};
use crate::peer_operation;

impl NodeDevices {
    pub(super) async fn commit_runs_here(
        &self,
        partition: PartitionId,
        commit: &RunCommit,
    ) -> Result<Committed, HubError> {
        let hosted = self.hosted(partition)?;
        hosted.commit_runs(&super::cloud_to_device::with_lifetimes(self, commit)).await
    }

    pub(super) async fn route_run_request(
        &self,
        partition: PartitionId,
        request: RunRequest,
    ) -> Result<RunAnswer, HubError> {
        if request.local {
            return self.ask_runs_here(partition, request).await;
        }
        // The partition can come from a run id that a client has sent.
        if !self.control.view().placements.contains_key(&partition) {
            return Err(HubError::NotFound(format!("partition {}", partition.0)));
        }
        let this = self.driver.node();
        let request = &request;
        self.at_leader(partition, false, |node| async move {
            if node == this {
                return self.ask_runs_here(partition, request.clone()).await;
            }
            let group = GroupId::of_partition(partition);
            let body = request.encode_to_vec().into();
            wire_format::read_runs(&self.call(node, Lane::Bulk, group, peer_operation::RUNS, body).await?)
        })
        .await
    }

    async fn ask_runs_here(
        &self,
        partition: PartitionId,
        request: RunRequest,
    ) -> Result<RunAnswer, HubError> {
        self.hosted(partition)?.ask_runs(request).await
    }

    /// Answers another node's question about runs.
    pub(crate) async fn on_ask_runs(&self, partition: PartitionId, body: Bytes) -> Result<Bytes, String> {
        let request = RunRequest::decode(body).map_err(|error| error.to_string())?;
        Ok(wire_format::write_runs(self.ask_runs_here(partition, request).await))
    }
}
