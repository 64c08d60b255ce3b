//! [`Hub`], the interface to the stream, its consumer groups and the cluster's administration.
//!
//! A request names a partition or a consumer group. A group's coordinator is the partition that
//! [`group_coordinator`] selects for its name. A node that doesn't lead the partition returns
//! [`HubError::NotLeader`] with a hint. Every replica serves reads of committed records.
//!
//! The request and response types are defined in `protocol/native`, so that the client crate can use them without the
//! broker. They are re-exported here.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_access::audit::Audit;
use fleetline_types::streams::{StreamCatalog, group_coordinator};
use fleetline_types::{Gaps, MemberId, Offset, PartitionId};

pub use fleetline_native::model::{
    Appended, CheckpointInfo, ClusterChange, GroupAssignment, GroupDescription, JoinReply, JoinRequest,
    Metadata, NodeInfo, PartitionInfo, ReadFrom, ReadReply, Report, StoredBatch,
};
pub use fleetline_native::{HubError, Reply, Request};

use crate::memory_pool::MemoryPool;

/// Unwraps the reply variant that a request must have.
macro_rules! expect {
    ($reply:expr, $kind:ident) => {
        match $reply {
            Reply::$kind(value) => Ok(value),
            other => Err(HubError::Internal(format!("the broker answered {other:?}"))),
        }
    };
}

/// The broker, as front ends see it.
///
/// An implementation provides `append`, `read`, `metadata` and `call`. The other methods are typed wrappers of `call`.
#[async_trait]
pub trait Hub: Send + Sync + 'static {
    /// Appends one batch, and answers when a quorum has it on disk and it is applied.
    async fn append(&self, partition: PartitionId, batch: Bytes) -> Result<Appended, HubError>;

    /// Reads committed batches from `from` on, at least one when there is one, up to about
    /// `max_bytes`. When there is none, waits up to `wait` for one.
    ///
    /// [`HubError::OffsetGone`] names the offset at which to continue. That is the partition's start if retention has
    /// deleted `from`. But records can also be lost to damage, anywhere in the stream: the records before them are then
    /// still readable, and a read ends before the first lost record.
    ///
    /// A read inside a gap ([`Hub::gaps`]) starts after it without an error, and a reply never spans a gap.
    ///
    /// In a compacted stream, a batch can start after `from`, and after the end of the previous batch. The offsets between
    /// them have no records, and that is no error.
    async fn read(
        &self,
        partition: PartitionId,
        from: Offset,
        max_bytes: u64,
        wait: Duration,
    ) -> Result<ReadReply, HubError>;

    /// Deletes a partition's records before an offset, or all its records, and returns its start.
    /// The caller checks that the partition's stream allows it.
    async fn delete_records(
        &self,
        partition: PartitionId,
        _before: Option<Offset>,
    ) -> Result<Offset, HubError> {
        Err(HubError::Invalid(format!("the records of partition {} can't be deleted", partition.0)))
    }

    /// The cluster as this node knows it.
    fn metadata(&self) -> Metadata;

    /// The named streams as this node knows them.
    fn streams(&self) -> Arc<StreamCatalog> {
        Arc::default()
    }

    /// Executes a request, and returns the matching variant of [`Reply`].
    async fn call(&self, request: Request) -> Result<Reply, HubError>;

    /// Resolves a starting position to an offset.
    async fn resolve(&self, partition: PartitionId, from: ReadFrom) -> Result<Offset, HubError> {
        expect!(self.call(Request::Resolve { partition, from }).await?, Offset)
    }

    /// This node's information about a partition that it holds a replica of.
    async fn partition_info(&self, partition: PartitionId) -> Result<PartitionInfo, HubError> {
        expect!(self.call(Request::PartitionInfo(partition)).await?, PartitionInfo)
    }

    /// The offsets before `end` that restores and recoveries have left unused, and possibly later gaps. This costs nothing
    /// in a hub that was never restored or recovered.
    async fn gaps(&self, partition: PartitionId, end: Offset) -> Result<Gaps, HubError> {
        if end < Gaps::LOWEST_END {
            return Ok(Gaps::default());
        }
        expect!(self.call(Request::Gaps(partition)).await?, Gaps)
    }

    /// The number of records that a range of offsets has held. Use it for a lag or a loss.
    async fn count_records(&self, partition: PartitionId, offsets: Range<Offset>) -> Result<u64, HubError> {
        if offsets.is_empty() {
            return Ok(0);
        }
        Ok(self.gaps(partition, offsets.end).await?.count(offsets))
    }

    /// Joins a consumer group, or joins again as `member`.
    async fn group_join(
        &self,
        group: &str,
        member: Option<MemberId>,
        client_name: &str,
        session_timeout: Duration,
    ) -> Result<GroupAssignment, HubError> {
        let group = group.to_owned();
        let client_name = client_name.to_owned();
        expect!(
            self.call(Request::GroupJoin { group, member, client_name, session_timeout }).await?,
            Assignment
        )
    }

    /// Reports that the member is alive, and which partitions it has released since its last heartbeat.
    async fn group_heartbeat(
        &self,
        group: &str,
        member: MemberId,
        generation: u64,
        released: &[PartitionId],
    ) -> Result<GroupAssignment, HubError> {
        let group = group.to_owned();
        let released = released.to_vec();
        expect!(self.call(Request::GroupHeartbeat { group, member, generation, released }).await?, Assignment)
    }

    /// Leaves a consumer group.
    async fn group_leave(&self, group: &str, member: MemberId) -> Result<(), HubError> {
        self.call(Request::GroupLeave { group: group.to_owned(), member }).await.map(drop)
    }

    /// Describes one consumer group.
    async fn group_describe(&self, group: &str) -> Result<GroupDescription, HubError> {
        expect!(self.call(Request::GroupDescribe { group: group.to_owned() }).await?, Group)
    }

    /// Names of the consumer groups that have a checkpoint in `partition`.
    async fn group_list(&self, partition: PartitionId) -> Result<Vec<String>, HubError> {
        expect!(self.call(Request::GroupList(partition)).await?, GroupNames)
    }

    /// Claims a partition for a consumer group, and returns the checkpoint to continue from. Lower epochs are fenced
    /// once this returns.
    async fn claim(
        &self,
        partition: PartitionId,
        group: &str,
        member: MemberId,
        epoch: u64,
    ) -> Result<CheckpointInfo, HubError> {
        let group = group.to_owned();
        expect!(self.call(Request::Claim { partition, group, member, epoch }).await?, Checkpoint)
    }

    /// Stores a checkpoint: `next` is the first record not yet processed. Refused from an epoch
    /// that isn't the newest; never moves back.
    async fn checkpoint(
        &self,
        partition: PartitionId,
        group: &str,
        epoch: u64,
        next: Offset,
    ) -> Result<(), HubError> {
        self.call(Request::Checkpoint { partition, group: group.to_owned(), epoch, next }).await.map(drop)
    }

    /// Reads a checkpoint (linearizable).
    async fn checkpoint_read(&self, partition: PartitionId, group: &str) -> Result<CheckpointInfo, HubError> {
        expect!(self.call(Request::CheckpointRead { partition, group: group.to_owned() }).await?, Checkpoint)
    }

    /// The node's memory pool. The default is a new pool without limits.
    fn memory_pool(&self) -> MemoryPool {
        MemoryPool::default()
    }

    /// The audit log.
    fn audit(&self) -> Arc<Audit> {
        Audit::off()
    }

    /// All partitions that this node holds a replica of.
    async fn local_partitions(&self) -> Vec<PartitionInfo> {
        match self.call(Request::LocalPartitions).await {
            Ok(Reply::Partitions(partitions)) => partitions,
            _ => Vec::new(),
        }
    }

    /// Changes the cluster, and returns when the change is committed. The resulting work continues in the background,
    /// and shows in the status.
    async fn change(&self, change: ClusterChange) -> Result<(), HubError> {
        self.call(Request::Change(change)).await.map(drop)
    }

    /// Creates a token with which any number of nodes can join until it expires.
    async fn create_join_token(&self, valid_for: Duration) -> Result<String, HubError> {
        expect!(self.call(Request::CreateJoinToken { valid_for, uses: 0 }).await?, Token)
    }

    /// Admits a new node.
    async fn join(&self, request: JoinRequest) -> Result<JoinReply, HubError> {
        expect!(self.call(Request::Join(request)).await?, Joined)
    }
}

/// The partition whose leader executes a request. Returns `None` for requests that any node answers.
pub fn leading(request: &Request, partitions: u32) -> Option<PartitionId> {
    match request {
        Request::Resolve { partition, .. }
        | Request::PartitionInfo(partition)
        | Request::Gaps(partition)
        | Request::GroupList(partition)
        | Request::Claim { partition, .. }
        | Request::Checkpoint { partition, .. }
        | Request::CheckpointRead { partition, .. } => Some(*partition),
        Request::GroupJoin { group, .. }
        | Request::GroupHeartbeat { group, .. }
        | Request::GroupLeave { group, .. }
        | Request::GroupDescribe { group } => Some(group_coordinator(group, partitions)),
        Request::Metadata
        | Request::LocalPartitions
        | Request::Change(_)
        | Request::ReplicationFactor { .. }
        | Request::RecoverPartitions { .. }
        | Request::SearchAuditLog(_)
        | Request::AccessSetting { .. }
        | Request::CreateJoinToken { .. }
        | Request::Join(_)
        | Request::Report(_)
        | Request::Certify(_)
        | Request::Archive(_) => None,
    }
}
