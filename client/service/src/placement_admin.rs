//! Administration of the number of replicas, and of which nodes may lead.
//!
//! These calls have their own type because [`Admin`] is released. A new method there could hide a method of the same name in
//! an application's extension trait.

use fleetline_native::model::{ClusterChange, LeaderChange};
use fleetline_native::{HubError, Reply, Request};
use fleetline_types::{Feature, NodeId};

use crate::admin::Admin;
use crate::cluster::{Target, wrong_reply};
use crate::error::ClientError;
use crate::request_retry::Repeat;

/// Changes how many replicas a partition has, and which nodes may lead. Cheap to clone.
///
/// Timeouts and cancellation work as for [`Admin`].
#[derive(Clone)]
pub struct PlacementAdmin {
    admin: Admin,
}

impl PlacementAdmin {
    /// Shares the connections of `admin`.
    pub fn new(admin: &Admin) -> PlacementAdmin {
        PlacementAdmin { admin: admin.clone() }
    }

    /// The hub's replication factor. Needs admin access, and nodes that know feature level 4.
    ///
    /// # Errors
    /// [`ClientError`] when no node answers, or a node is too old.
    pub async fn replication_factor(&self) -> Result<u32, ClientError> {
        self.call_replication_factor(None, false).await
    }

    /// Sets the replication factor to 1, 3 or 5. Returns once the change is committed, and replicas then move in the
    /// background. A lower factor deletes copies, so it needs `fewer_replicas`. Needs admin access and feature level 4.
    ///
    /// # Errors
    /// [`ClientError`], also if too few nodes answer or replicas are still moving.
    pub async fn set_replication_factor(
        &self,
        replicas: u32,
        fewer_replicas: bool,
    ) -> Result<(), ClientError> {
        self.call_replication_factor(Some(replicas), fewer_replicas).await.map(drop)
    }

    async fn call_replication_factor(
        &self,
        set: Option<u32>,
        fewer_replicas: bool,
    ) -> Result<u32, ClientError> {
        // A node of an earlier release would close the connection.
        let known = self.admin.metadata().await?.release.known;
        if !Feature::ReplicationFactor.is_enabled_at(known.iter().map(|(_, level)| *level).min().unwrap_or(0))
        {
            let text =
                "showing or changing the replication factor needs feature level 4: upgrade all nodes first";
            return Err(HubError::Invalid(text.to_owned()).into());
        }
        let request = Request::ReplicationFactor { set, fewer_replicas };
        match self.admin.cluster.call(Target::Control, Repeat::Safe, request).await? {
            Reply::Report(factor) => factor.parse().map_err(|_| wrong_reply().into()),
            _ => Err(wrong_reply().into()),
        }
    }

    /// Begins to move all replicas off a node. From feature level 4 on, the cluster refuses a drain that would cost copies,
    /// unless `fewer_replicas` is set. Below that level, this is [`ClusterChange::Drain`], which has no such check. Needs
    /// admin access.
    ///
    /// # Errors
    /// [`ClientError`]. The call can be repeated safely.
    pub async fn drain(&self, node: NodeId, fewer_replicas: bool) -> Result<(), ClientError> {
        if !Feature::CheckedDrains.is_enabled_at(self.admin.metadata().await?.release.level) {
            return self.admin.change(ClusterChange::Drain(node)).await;
        }
        let request = Request::DrainNode { node, fewer_replicas };
        match self.admin.cluster.call(Target::Control, Repeat::Never, request).await? {
            Reply::Done => Ok(()),
            _ => Err(wrong_reply().into()),
        }
    }

    /// Changes which nodes may lead. Returns once the change is committed, and the leaders then move in the background.
    /// Needs admin access.
    ///
    /// # Errors
    /// [`ClientError`]. The call can be repeated safely.
    pub async fn change_leaders(&self, change: LeaderChange) -> Result<(), ClientError> {
        match self.admin.cluster.call(Target::Control, Repeat::Safe, Request::ChangeLeaders(change)).await? {
            Reply::Done => Ok(()),
            _ => Err(wrong_reply().into()),
        }
    }
}
