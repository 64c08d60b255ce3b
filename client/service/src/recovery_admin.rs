//! The recovery of partitions that have lost their majority, while the hub runs.

use fleetline_native::{HubError, Reply, Request};
use fleetline_types::{Feature, NodeId, PartitionId};

use crate::admin::Admin;
use crate::cluster::{Target, wrong_reply};
use crate::error::ClientError;
use crate::request_retry::Repeat;

/// The calls behind `fleetline cluster recover`. They need admin access and feature level 5. Cheap to clone.
///
/// Timeouts and cancellation work as for [`Admin`].
#[derive(Clone)]
pub struct RecoveryAdmin {
    admin: Admin,
}

impl RecoveryAdmin {
    /// Shares the connections of `admin`.
    pub fn new(admin: &Admin) -> RecoveryAdmin {
        RecoveryAdmin { admin: admin.clone() }
    }

    /// Reports as JSON the nodes that are `lost`, the `partitions` that need a recovery with their surviving replicas, and
    /// whether a recovery is `inProgress`. Changes nothing.
    ///
    /// # Errors
    /// [`ClientError`], also if the control group has no majority.
    pub async fn report(&self) -> Result<String, ClientError> {
        self.call(Vec::new(), Vec::new()).await
    }

    /// Begins to recover the `partitions` of a report, and gives up its `lost` nodes permanently. This can lose acknowledged
    /// writes. Returns once the decision is committed, and the nodes then carry it out.
    ///
    /// # Errors
    /// [`ClientError`], with `HubError::Invalid` if the report is outdated. The call can be repeated safely.
    pub async fn begin(&self, partitions: Vec<PartitionId>, lost: Vec<NodeId>) -> Result<(), ClientError> {
        self.call(partitions, lost).await.map(drop)
    }

    async fn call(&self, partitions: Vec<PartitionId>, lost: Vec<NodeId>) -> Result<String, ClientError> {
        // A node of an earlier release would close the connection.
        if !Feature::PartitionRecovery.is_enabled_at(self.admin.metadata().await?.release.level) {
            let text = "a recovery while the hub runs needs feature level 5: use `fleetline recover` on the stopped nodes";
            return Err(HubError::Invalid(text.to_owned()).into());
        }
        let request = Request::RecoverPartitions { partitions, lost };
        match self.admin.cluster.call(Target::Control, Repeat::Safe, request).await? {
            Reply::Report(text) => Ok(text),
            _ => Err(wrong_reply().into()),
        }
    }
}
