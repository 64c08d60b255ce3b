//! The broker on this node, as the front ends see it.

mod access_setting;
pub(crate) mod admin;
pub(crate) mod forwarding;
pub(crate) mod partition_end;
pub(crate) mod read_counter;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_access::audit::Audit;
use fleetline_batch::BatchHeader;
use fleetline_devices::OUTBOX_PRODUCER;
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::memory_pool::{MemoryPool, Purpose};
use fleetline_hub::named_streams;
use fleetline_hub::stream::{
    Appended, ClusterChange, Hub, HubError, Metadata, ReadReply, Reply, Request, leading,
};
use fleetline_native::model::Release;
use fleetline_partition::Partition;
use fleetline_raft_driver::Driver;
use fleetline_types::streams::{StreamCatalog, group_coordinator};
use fleetline_types::{Offset, PartitionId};

use crate::backup::export::Exports;
use crate::control_group::Control;
use crate::hub::admin::Admin;
use crate::hub::partition_end::{catch_up, resolve};
use crate::memory::throttle::{ReadThrottle, admit_append};
use crate::replicas::LocalReplicas;

/// How long a request for an unknown stream waits for the current catalog.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(2);

/// Answers requests from the replicas on this node. A request for another node gets `NotLeader`.
pub(crate) struct NodeHub {
    pub(crate) driver: Arc<Driver>,
    pub(crate) control: Control,
    pub(crate) hosting: Arc<LocalReplicas>,
    pub(crate) cluster: String,
    pub(crate) partitions: u32,
    /// Changes with each restore and each recovery of the cluster.
    pub(crate) era: u32,
    /// This node's client address and peer address. After a move, the control state has them only once there is a leader.
    pub(crate) addresses: (String, String),
    pub(crate) archives: Exports,
    pub(crate) admin: Admin,
    pub(crate) pool: MemoryPool,
    pub(crate) reads: ReadThrottle,
}

impl NodeHub {
    /// Whether the hub certainly has no such partition.
    fn lacks(&self, partition: PartitionId) -> bool {
        // In this order, a stream that this node learns of between the two checks is found by the second.
        partition.0 >= self.partitions
            && !self.control.may_be_new(partition)
            && !self.control.has_partition(partition)
    }

    fn not_found(&self, partition: PartitionId) -> HubError {
        HubError::NotFound(match partition.stream_number() {
            Some(_) => format!(
                "partition {} of a named stream that was deleted, or lost in a restore or a recovery,",
                partition.0
            ),
            None => format!("partition {} (the hub has {})", partition.0, self.partitions),
        })
    }

    /// Fails for a stream number that the hub hasn't issued yet. Clients of an earlier restore of the same backup can have
    /// such a number, and would otherwise look for its leader forever.
    async fn check_issued(&self, partition: PartitionId) -> Result<(), HubError> {
        if !self.control.may_be_new(partition) {
            return Ok(());
        }
        let refresh = Box::pin(tokio::time::timeout(CATALOG_TIMEOUT, self.control.refresh()));
        match refresh.await {
            Ok(Ok(())) if self.control.may_be_new(partition) => Err(self.not_found(partition)),
            _ => Ok(()),
        }
    }

    /// Like [`NodeHub::partition`], and asks the control group about a stream that this node doesn't know.
    async fn find_partition(&self, partition: PartitionId) -> Result<Arc<Partition>, HubError> {
        self.admin.readiness.check_serves()?;
        let found = self.partition(partition);
        if found.is_err() {
            self.check_issued(partition).await?;
        }
        found
    }

    /// The local replica of a partition. Without one, the error names a node that may have it.
    fn partition(&self, partition: PartitionId) -> Result<Arc<Partition>, HubError> {
        if self.lacks(partition) {
            return Err(self.not_found(partition));
        }
        self.hosting.partition(partition).ok_or_else(|| {
            let placed = self.control.view().placements.get(&partition).cloned().unwrap_or_default();
            let what = format!("partition {}", partition.0);
            HubError::NotLeader { what, leader: placed.replicas.first().copied() }
        })
    }

    /// The coordinator of a consumer group.
    fn coordinator(&self, group: &str) -> Result<Arc<Partition>, HubError> {
        let coordinator = self.partition(group_coordinator(group, self.partitions))?;
        named_streams::check_group(&self.control.streams(), group)?;
        Ok(coordinator)
    }
}

/// Whether a request only asks about the cluster, or ends the wait for its feature level.
fn is_answered_in_first_phase(request: &Request) -> bool {
    matches!(
        request,
        Request::Metadata
            | Request::LocalPartitions
            | Request::Report(_)
            | Request::Change(ClusterChange::FinishUpgrade)
    )
}

/// Logs a final refusal of a consumer group, so that the operator sees it too.
fn log_refusal(group: &str, error: &HubError) {
    static LIMIT: LogLimit = LogLimit::new();
    if matches!(error, HubError::Invalid(_))
        && let Some(suppressed) = LIMIT.allow(group)
    {
        tracing::warn!(group = ?group.chars().take(256).collect::<String>(), %error, suppressed, "a consumer group is refused");
    }
}

/// Rejects batches that only nodes may append: the hub's own events, and batches that carry a gateway's fence.
fn check_client_batch(batch: &[u8]) -> Result<(), HubError> {
    let header = BatchHeader::parse(batch).map_err(|error| HubError::Invalid(error.to_string()))?;
    if header.producer.id.0 == OUTBOX_PRODUCER {
        return Err(HubError::Invalid(format!("producer id {OUTBOX_PRODUCER} is reserved for the hub")));
    }
    match header.fence {
        0 => Ok(()),
        fence => Err(HubError::Invalid(format!("a client's batch can't name a fence ({fence})"))),
    }
}

#[async_trait]
impl Hub for NodeHub {
    fn memory_pool(&self) -> MemoryPool {
        self.pool.clone()
    }

    async fn append(&self, partition: PartitionId, batch: Bytes) -> Result<Appended, HubError> {
        check_client_batch(&batch)?;
        let hosted = self.find_partition(partition).await?;
        self.control.prepare_append(&hosted, &batch).await?;
        let _appending = admit_append(&self.pool, Purpose::NativeAppends, &batch)?;
        hosted.append(batch).await
    }

    async fn read(
        &self,
        partition: PartitionId,
        from: Offset,
        max_bytes: u64,
        wait: Duration,
    ) -> Result<ReadReply, HubError> {
        let hosted = self.find_partition(partition).await?;
        let read = std::pin::pin!(hosted.read(from, max_bytes.min(self.reads.bytes_max), wait));
        // Readers at the end of a partition share the new batches, which are in memory anyway.
        if self.pool.is_under_pressure() && from < hosted.head().next {
            return self.reads.pace(read).await;
        }
        read.await
    }

    async fn delete_records(
        &self,
        partition: PartitionId,
        before: Option<Offset>,
    ) -> Result<Offset, HubError> {
        self.find_partition(partition).await?.delete_records(before).await
    }

    fn metadata(&self) -> Metadata {
        let state = self.control.view();
        let leaders = state.partitions().map(|partition| {
            let placed = state.placements.get(&partition).map(|p| p.replicas.clone()).unwrap_or_default();
            let known = self.hosting.partition(partition).and_then(|p| p.group().leader().0);
            (partition, known.or(placed.first().copied()), placed)
        });
        let mut nodes = self.control.node_infos();
        if let Some(own) = nodes.iter_mut().find(|info| info.node == self.driver.node()) {
            (own.client_address, own.peer_address) = self.addresses.clone();
        }
        Metadata {
            cluster: self.cluster.clone(),
            node: self.driver.node(),
            partitions: self.partitions,
            nodes,
            leaders: leaders.collect(),
            control_leader: self.control.leader(),
            release: Release {
                version: env!("CARGO_PKG_VERSION").to_owned(),
                level: state.settings.feature_level,
                known: state.nodes.iter().map(|(node, member)| (*node, member.feature_level)).collect(),
            },
            retention: Some(crate::hub_retention::limits(&state)),
            era: self.era,
            move_rate: state.move_rate(),
        }
    }

    fn streams(&self) -> Arc<StreamCatalog> {
        self.control.streams()
    }

    fn audit(&self) -> Arc<Audit> {
        self.admin.audit.clone()
    }

    async fn call(&self, request: Request) -> Result<Reply, HubError> {
        if !is_answered_in_first_phase(&request) {
            self.admin.readiness.check_serves()?;
        }
        if let Some(partition) = leading(&request, self.partitions) {
            self.check_issued(partition).await?;
        }
        Ok(match request {
            Request::Metadata => Reply::Metadata(self.metadata()),
            Request::LocalPartitions => {
                Reply::Partitions(self.hosting.all().iter().map(|partition| partition.info()).collect())
            }
            Request::PartitionInfo(partition) => {
                let hosted = self.partition(partition)?;
                catch_up(&self.driver, &hosted).await?;
                Reply::PartitionInfo(hosted.info())
            }
            Request::Gaps(partition) => Reply::Gaps(self.partition(partition)?.gaps()),
            Request::Resolve { partition, from } => {
                Reply::Offset(resolve(&self.driver, &*self.partition(partition)?, from).await?)
            }
            Request::GroupJoin { group, member, client_name, session_timeout } => {
                let coordinator = self.coordinator(&group)?;
                let joined = coordinator.group_join(&group, member, &client_name, session_timeout).await;
                Reply::Assignment(joined.inspect_err(|error| log_refusal(&group, error))?)
            }
            Request::GroupHeartbeat { group, member, released, generation: _ } => {
                Reply::Assignment(self.coordinator(&group)?.group_heartbeat(&group, member, &released).await?)
            }
            Request::GroupLeave { group, member } => {
                self.coordinator(&group)?.group_leave(&group, member).await?;
                Reply::Done
            }
            Request::GroupDescribe { group } => {
                Reply::Group(self.coordinator(&group)?.group_describe(&group).await?)
            }
            Request::GroupList(partition) => {
                let hosted = self.partition(partition)?;
                catch_up(&self.driver, &hosted).await?;
                Reply::GroupNames(hosted.group_list()?)
            }
            Request::Claim { partition, group, member, epoch } => {
                let claimed = self.partition(partition)?.claim(&group, member, epoch).await;
                Reply::Checkpoint(claimed.inspect_err(|error| log_refusal(&group, error))?)
            }
            Request::Checkpoint { partition, group, epoch, next } => {
                self.partition(partition)?.checkpoint(&group, epoch, next).await?;
                Reply::Done
            }
            Request::CheckpointRead { partition, group } => {
                Reply::Checkpoint(self.partition(partition)?.checkpoint_read(&group).await?)
            }
            Request::Change(change) => {
                self.admin.change(change).await?;
                Reply::Done
            }
            Request::RecoverPartitions { partitions, lost } => {
                let planner = crate::recovery::online::plan::RecoveryPlanner {
                    decommissioner: &self.admin.decommissioner,
                    driver: &self.driver,
                    control: &self.control,
                    hosting: &self.hosting,
                    era: self.era,
                };
                Reply::Report(planner.call(&partitions, &lost).await?.to_string())
            }
            Request::ReplicationFactor { set, fewer_replicas } => {
                let factor = self.admin.decommissioner.replication_factor(set, fewer_replicas).await?;
                Reply::Report(factor.to_string())
            }
            Request::SearchAuditLog(query) => Reply::Report(self.admin.search_audit_log(&query).await?),
            Request::AccessSetting { set, version } => {
                let devices = self.admin.services()?.devices();
                Reply::Report(access_setting::call(&*devices, set, version).await?.to_string())
            }
            Request::CreateJoinToken { valid_for, uses } => {
                Reply::Token(self.admin.join_tokens.create(valid_for, uses).await?)
            }
            Request::Join(request) => Reply::Joined(self.admin.join_tokens.admit(request).await?),
            Request::Report(report) => Reply::Report(self.admin.report(report, self).await?),
            Request::Certify(request) => Reply::Certified(self.admin.certify(request).await?),
            Request::Archive(request) => {
                Reply::Archived(self.archives.piece(&self.driver, &self.control.streams(), request).await?)
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
    use fleetline_types::{ProducerId, TimestampMs};

    use super::*;

    fn batch(producer: u64, fence: u32) -> Bytes {
        let mut builder = BatchBuilder::default();
        builder.set_fence(fence);
        let record = RecordRef {
            device: b"d",
            time: TimestampMs(1),
            endpoints: 0,
            system: &[],
            properties: &[],
            body: b"hello",
        };
        builder.push(&record).unwrap();
        let producer = Producer { id: ProducerId(producer), epoch: 1, first_sequence: 0 };
        builder.finish(producer, Compression::None).unwrap()
    }

    /// A client can't impersonate the hub, whose events are numbered by the outbox, or a gateway.
    #[test]
    fn what_clients_may_append() {
        assert_eq!(check_client_batch(&batch(7, 0)), Ok(()));
        assert_eq!(check_client_batch(&batch(OUTBOX_PRODUCER - 1, 0)), Ok(()));
        let refused = [batch(OUTBOX_PRODUCER, 0), batch(7, 1), Bytes::from_static(b"no batch")];
        for bytes in refused {
            assert!(matches!(check_client_batch(&bytes), Err(HubError::Invalid(_))), "{bytes:?}");
        }
    }
}
