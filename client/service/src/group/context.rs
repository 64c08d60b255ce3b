//! The state that the application's handle and all tasks of one member share, and the calls that several of them make.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fleetline_native::{HubError, Reply, Request};
use fleetline_types::{Offset, PartitionId, TimestampMs};
use tokio::sync::Semaphore;

use super::options::MemberOptions;
use super::ownership::Ownership;
use crate::cluster::{Cluster, Target, wrong_reply};
use crate::error::ClientError;
use crate::request_retry::Repeat;
use crate::scope::Scope;

/// The batches that the partitions with a small read window may hold together.
const TURNS: usize = 16;
/// The claims that a member makes at once.
pub(super) const CLAIMS: usize = 32;

pub(super) struct Context {
    pub cluster: Arc<Cluster>,
    pub scope: Scope,
    pub group: String,
    /// The group's name at its coordinator.
    pub coordinated: String,
    pub options: MemberOptions,
    pub ownership: Ownership,
    /// The application has a stream for each partition, and releases a partition by dropping its stream.
    pub is_split: bool,
    /// The batches that may wait, beyond one of each partition.
    pub read_ahead: Arc<Semaphore>,
    /// See `Consumer::taking_turns`.
    pub turns: Arc<Semaphore>,
    /// Limits the claims that are under way.
    pub claims: Semaphore,
    /// The time that a start marker would have. Set when a join at `Latest` succeeds. See `start`.
    pub joined_at: OnceLock<TimestampMs>,
}

impl Context {
    pub(super) fn new(cluster: Arc<Cluster>, scope: Scope, group: String, options: MemberOptions) -> Context {
        let coordinated = scope.coordinated_group(&group);
        let turns = Arc::new(Semaphore::new(TURNS));
        let read_ahead = Arc::new(Semaphore::new(options.group.batches_waiting.min(Semaphore::MAX_PERMITS)));
        Context {
            is_split: false,
            read_ahead,
            cluster,
            scope,
            group,
            coordinated,
            options,
            ownership: Ownership::default(),
            turns,
            claims: Semaphore::new(CLAIMS),
            joined_at: OnceLock::new(),
        }
    }

    /// How long the application may keep a revoked partition without progress.
    pub(super) fn revoke_timeout(&self) -> Duration {
        if self.is_split {
            self.options.handler_timeout.unwrap_or(Duration::MAX)
        } else {
            self.options.group.revoke_timeout
        }
    }

    pub(super) async fn call(&self, partition: PartitionId, request: Request) -> Result<Reply, ClientError> {
        self.cluster.call(Target::Leader(partition), Repeat::Safe, request).await
    }

    pub(super) async fn call_coordinator(&self, request: Request) -> Result<Reply, ClientError> {
        self.call(self.cluster.coordinator(&self.coordinated), request).await
    }

    pub(super) async fn checkpoint(
        &self,
        partition: PartitionId,
        epoch: u64,
        next: Offset,
    ) -> Result<(), ClientError> {
        let request = Request::Checkpoint { partition, group: self.group.clone(), epoch, next };
        match self.call(partition, request).await? {
            Reply::Done => Ok(()),
            _ => Err(wrong_reply().into()),
        }
    }

    /// Gives up all partitions, and tells the coordinator.
    pub(super) async fn leave(&self) -> Result<(), ClientError> {
        self.ownership.lose_all();
        let member = self.ownership.state.lock().member;
        match self.call_coordinator(Request::GroupLeave { group: self.coordinated.clone(), member }).await {
            // Gone already, which is as good.
            Ok(_) | Err(ClientError::Hub(HubError::NotFound(_))) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
