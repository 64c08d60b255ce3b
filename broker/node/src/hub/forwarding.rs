//! A [`Hub`] that forwards each request to a node that can answer it, and the [`Cluster`] that services use.
//!
//! Native clients find leaders themselves, and get `NotLeader` from [`NodeHub`]. Services and SDKs that know only one
//! address can't do that. Their requests are sent to the leader over the peer connections, encoded as in the native
//! protocol, and that node's [`NodeHub`] handles them. Reads use the local replica if there is one.
//!
//! Invariants:
//! 1. A request without a response has an unknown outcome. It is repeated only if it is idempotent.
//! 2. No request waits longer than [`REQUEST_TIMEOUT`] plus the wait that the caller asked for.
//!
//! `devices` forwards appends. Authorization happens before this module.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_hub::cluster::{Cluster, MemoryRoom, RawSetting, ServiceCallHandler, ServiceId};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::memory_pool::MemoryPool;
use fleetline_hub::stream::{
    Appended, Hub, HubError, Metadata, ReadReply, Reply, Request, StoredBatch, leading,
};
use fleetline_native::{error_map, proto};
use fleetline_raft_transport::Lane;
use fleetline_types::streams::StreamCatalog;
use fleetline_types::{Gaps, GroupId, NodeId, Offset, PartitionId, TimestampMs};
use parking_lot::RwLock;
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::devices::NodeDevices;
use crate::error::{call_failed, internal};
use crate::hub::NodeHub;
use crate::peer_operation;

/// How long a node may take to answer, in addition to the wait that the caller asked for.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum size of a forwarded read. A frame between nodes holds at most 16 MiB.
const READ_BYTES_MAX: u64 = 4 << 20;
/// How long a forwarded read may wait on the other node. A longer wait continues on this node.
const REMOTE_WAIT_MAX: Duration = Duration::from_secs(20);

/// A forwarded read.
#[derive(Clone, PartialEq, Eq, Message)]
struct ReadCall {
    #[prost(uint64, tag = "1")]
    from: u64,
    #[prost(uint64, tag = "2")]
    max_bytes: u64,
    #[prost(uint64, tag = "3")]
    wait_ms: u64,
}

#[derive(Clone, PartialEq, Eq, Message)]
struct BatchRow {
    #[prost(uint64, tag = "1")]
    base_offset: u64,
    #[prost(uint64, tag = "2")]
    enqueued_ms: u64,
    #[prost(bytes = "bytes", tag = "3")]
    batch: Bytes,
}

/// The response to a forwarded read.
#[derive(Clone, PartialEq, Message)]
struct ReadAnswer {
    #[prost(message, optional, tag = "1")]
    error: Option<proto::Error>,
    #[prost(message, repeated, tag = "2")]
    batches: Vec<BatchRow>,
    #[prost(uint64, tag = "3")]
    next: u64,
    #[prost(uint64, tag = "4")]
    high_watermark: u64,
    #[prost(uint64, tag = "5")]
    start: u64,
}

/// A forwarded deletion of records. Its response is a [`ReadAnswer`] with the partition's start.
#[derive(Clone, PartialEq, Eq, Message)]
struct DeleteCall {
    #[prost(uint64, optional, tag = "1")]
    before: Option<u64>,
}

/// The response to a forwarded request.
#[derive(Clone, PartialEq, Message)]
struct CallAnswer {
    #[prost(message, optional, tag = "1")]
    error: Option<proto::Error>,
    #[prost(message, optional, tag = "2")]
    answer: Option<proto::Answer>,
}

/// Notifies at once, and then whenever the observed part changes. Services start before this task, so they may have read an
/// earlier state than its first.
async fn notify_of_changes<T, S: PartialEq>(
    mut views: watch::Receiver<T>,
    observed: impl Fn(&T) -> S,
    notify: impl Fn(),
) {
    let mut seen = None;
    loop {
        let now = Some(observed(&views.borrow_and_update()));
        if now != seen {
            seen = now;
            notify();
        }
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// The hub and the cluster, for the services and front ends of this node.
pub(crate) struct ForwardingHub {
    hub: Arc<NodeHub>,
    devices: Arc<NodeDevices>,
    changes: watch::Sender<u64>,
    services: RwLock<BTreeMap<ServiceId, Arc<dyn ServiceCallHandler>>>,
    this: std::sync::Weak<ForwardingHub>,
}

impl ForwardingHub {
    pub(crate) fn new(hub: Arc<NodeHub>, devices: Arc<NodeDevices>) -> Arc<ForwardingHub> {
        Arc::new_cyclic(|this| ForwardingHub {
            hub,
            devices,
            changes: watch::channel(0).0,
            services: RwLock::default(),
            this: this.clone(),
        })
    }

    /// Notifies services of changed settings, and of a new feature level, until the node stops.
    pub(crate) async fn follow(self: Arc<Self>) {
        let observed =
            |state: &Arc<fleetline_cluster::ControlState>| (state.hub.clone(), state.settings.feature_level);
        notify_of_changes(self.hub.control.watch(), observed, || {
            // Services read the settings as soon as they are notified.
            self.devices.read_settings();
            self.changes.send_modify(|count| *count += 1);
        })
        .await;
    }

    async fn call_node(
        &self,
        node: NodeId,
        group: GroupId,
        operation: u32,
        body: Bytes,
        limit: Duration,
    ) -> Result<Bytes, HubError> {
        self.hub.driver.call(node, Lane::Bulk, group, operation, body, limit).await.map_err(call_failed)
    }

    /// Sends a request to the leader of a partition. With `once`, a request whose outcome is unknown is not repeated.
    async fn at_leader(
        &self,
        partition: PartitionId,
        once: bool,
        request: Request,
    ) -> Result<Reply, HubError> {
        if self.hub.lacks(partition) {
            return Err(HubError::NotFound(format!("partition {}", partition.0)));
        }
        let this = self.hub.driver.node();
        let request = &request;
        self.devices
            .at_leader(partition, once, |node| async move {
                if node == this {
                    return self.hub.call(request.clone()).await;
                }
                let body = request.clone().into_wire().encode_to_vec().into();
                let group = GroupId::of_partition(partition);
                let bytes = self.call_node(node, group, peer_operation::CALL, body, REQUEST_TIMEOUT).await?;
                let answer =
                    CallAnswer::decode(bytes).map_err(|error| HubError::Unknown(error.to_string()))?;
                match (answer.error, answer.answer) {
                    (Some(error), _) => Err(error_map::from_wire(error)),
                    (None, answer) => Reply::from_wire(answer.unwrap_or_default())
                        .map_err(|error| HubError::Unknown(error.to_string())),
                }
            })
            .await
    }

    /// Answers another node's request.
    pub(crate) async fn on_call(&self, body: Bytes) -> Result<Bytes, String> {
        let call = proto::Call::decode(body).map_err(|error| error.to_string())?;
        let request = Request::from_wire(call).map_err(|error| error.to_string())?;
        let answer = match self.hub.call(request).await {
            Ok(reply) => CallAnswer { error: None, answer: Some(reply.into_wire()) },
            Err(error) => CallAnswer { error: Some(error_map::to_wire(&error)), answer: None },
        };
        Ok(answer.encode_to_vec().into())
    }

    /// Answers another node's read.
    pub(crate) async fn on_read(&self, partition: PartitionId, body: Bytes) -> Result<Bytes, String> {
        let call = ReadCall::decode(body).map_err(|error| error.to_string())?;
        let wait = Duration::from_millis(call.wait_ms).min(REMOTE_WAIT_MAX);
        let bytes = call.max_bytes.min(READ_BYTES_MAX);
        let answer = match self.hub.read(partition, Offset(call.from), bytes, wait).await {
            Ok(reply) => ReadAnswer {
                error: None,
                batches: reply.batches.into_iter().map(batch_row).collect(),
                next: reply.next.0,
                high_watermark: reply.high_watermark.0,
                start: reply.start.0,
            },
            Err(error) => ReadAnswer { error: Some(error_map::to_wire(&error)), ..ReadAnswer::default() },
        };
        Ok(answer.encode_to_vec().into())
    }

    /// Answers another node's deletion of records.
    pub(crate) async fn on_delete_records(
        &self,
        partition: PartitionId,
        body: Bytes,
    ) -> Result<Bytes, String> {
        let call = DeleteCall::decode(body).map_err(|error| error.to_string())?;
        let answer = match self.hub.delete_records(partition, call.before.map(Offset)).await {
            Ok(start) => ReadAnswer { start: start.0, ..ReadAnswer::default() },
            Err(error) => ReadAnswer { error: Some(error_map::to_wire(&error)), ..ReadAnswer::default() },
        };
        Ok(answer.encode_to_vec().into())
    }

    /// Answers a call from a service on another node.
    pub(crate) async fn on_service_call(&self, from: NodeId, body: Bytes) -> Result<Bytes, String> {
        let (number, request) = body.split_first_chunk::<4>().ok_or("the call has no service number")?;
        let handler = self.handler(ServiceId(u32::from_le_bytes(*number)))?;
        handler.on_call(from, Bytes::copy_from_slice(request)).await
    }

    fn handler(&self, id: ServiceId) -> Result<Arc<dyn ServiceCallHandler>, String> {
        let handler = self.services.read().get(&id).cloned();
        handler.ok_or_else(|| format!("service {} hasn't started, or is unknown to this release", id.0))
    }

    /// The gaps of a partition, unless its leader must be asked.
    fn known_gaps(&self, partition: PartitionId) -> Option<Gaps> {
        // A replica that waits for its first snapshot has no gaps yet.
        Some(self.hub.hosting.partition(partition)?.gaps()).filter(|gaps| !gaps.is_empty())
    }

    /// The nodes to try for a read: first the leader, then the other replicas.
    fn holders(&self, partition: PartitionId) -> Vec<NodeId> {
        let placed = self.hub.control.view().placements.get(&partition).cloned().unwrap_or_default();
        let mut nodes: Vec<NodeId> = self.devices.leader_of(partition).into_iter().collect();
        nodes.extend(placed.replicas.iter().chain(&placed.leaving));
        let this = self.hub.driver.node();
        let up = |node: &NodeId| *node != this && self.hub.driver.transport().is_up(*node);
        nodes.retain(up);
        let mut seen = std::collections::BTreeSet::new();
        nodes.retain(|node| seen.insert(*node));
        nodes
    }

    /// Reads from the leader beyond the end of the local replica, which may be stuck. Returns nothing if this node leads.
    /// The only error is that the next records are gone, so that the reader doesn't wait for them.
    async fn read_ahead(
        &self,
        partition: PartitionId,
        from: Offset,
        max_bytes: u64,
    ) -> Option<Result<ReadReply, HubError>> {
        let leader = self.devices.leader_of(partition).filter(|leader| *leader != self.hub.driver.node())?;
        match self.read_at(leader, partition, from, max_bytes, Duration::ZERO).await {
            Ok(reply) if !reply.batches.is_empty() => Some(Ok(reply)),
            Err(gone @ HubError::OffsetGone { .. }) => Some(Err(gone)),
            _ => None,
        }
    }

    async fn read_at(
        &self,
        node: NodeId,
        partition: PartitionId,
        from: Offset,
        max_bytes: u64,
        wait: Duration,
    ) -> Result<ReadReply, HubError> {
        let wait = wait.min(REMOTE_WAIT_MAX);
        let call = ReadCall {
            from: from.0,
            max_bytes: max_bytes.min(READ_BYTES_MAX),
            wait_ms: wait.as_millis() as u64,
        };
        let group = GroupId::of_partition(partition);
        let body = call.encode_to_vec().into();
        let bytes = self.call_node(node, group, peer_operation::READ, body, REQUEST_TIMEOUT + wait).await?;
        let answer = ReadAnswer::decode(bytes)
            .map_err(|error| HubError::Unavailable(format!("node {} ({error})", node.0)))?;
        match answer.error {
            Some(error) => Err(error_map::from_wire(error)),
            None => Ok(ReadReply {
                batches: answer.batches.into_iter().map(stored_batch).collect(),
                next: Offset(answer.next),
                high_watermark: Offset(answer.high_watermark),
                start: Offset(answer.start),
            }),
        }
    }
}

/// Whether another replica may succeed: the local replica is behind, is being rebuilt, is stuck, or has lost the record.
fn is_elsewhere(error: &HubError) -> bool {
    matches!(
        error,
        HubError::NotLeader { .. }
            | HubError::Unavailable(_)
            | HubError::Unknown(_)
            | HubError::OffsetBeyondEnd { .. }
            | HubError::Damaged(_)
    )
}

fn batch_row(stored: StoredBatch) -> BatchRow {
    BatchRow { base_offset: stored.base_offset.0, enqueued_ms: stored.enqueued.0, batch: stored.batch }
}

fn stored_batch(row: BatchRow) -> StoredBatch {
    StoredBatch {
        base_offset: Offset(row.base_offset),
        enqueued: TimestampMs(row.enqueued_ms),
        batch: row.batch,
    }
}

#[async_trait]
impl Hub for ForwardingHub {
    fn memory_pool(&self) -> MemoryPool {
        self.hub.memory_pool()
    }

    async fn append(&self, partition: PartitionId, batch: Bytes) -> Result<Appended, HubError> {
        self.devices.append(partition, batch).await.map(|(appended, _)| appended)
    }

    async fn read(
        &self,
        partition: PartitionId,
        from: Offset,
        max_bytes: u64,
        wait: Duration,
    ) -> Result<ReadReply, HubError> {
        let mut last = match self.hub.read(partition, from, max_bytes, wait).await {
            Ok(reply) if reply.batches.is_empty() && !wait.is_zero() => {
                return self.read_ahead(partition, from, max_bytes).await.unwrap_or(Ok(reply));
            }
            Err(error) if is_elsewhere(&error) => error,
            answer => return answer,
        };
        // All attempts share one deadline.
        let deadline = Instant::now() + REQUEST_TIMEOUT + wait;
        for node in self.holders(partition) {
            let left = deadline.saturating_duration_since(Instant::now());
            let asked = async {
                tokio::select! {
                    answer = self.read_at(node, partition, from, max_bytes, wait.min(left)) => answer,
                    () = self.devices.becomes_silent(node) => {
                        Err(HubError::Unavailable(format!("node {}, which stopped responding,", node.0)))
                    }
                }
            };
            match timeout(left, asked).await {
                Ok(Err(error)) if is_elsewhere(&error) => last = error,
                Ok(answer) => return answer,
                Err(_) => break,
            }
        }
        Err(match last {
            HubError::NotLeader { what, .. } => HubError::Unavailable(what),
            HubError::Unknown(reason) => {
                HubError::Unavailable(format!("partition {} ({reason})", partition.0))
            }
            error => error,
        })
    }

    async fn delete_records(
        &self,
        partition: PartitionId,
        before: Option<Offset>,
    ) -> Result<Offset, HubError> {
        let this = self.hub.driver.node();
        // Repeating the deletion of all records would delete newer records.
        self.devices
            .at_leader(partition, before.is_none(), |node| async move {
                if node == this {
                    return self.hub.delete_records(partition, before).await;
                }
                let body = DeleteCall { before: before.map(|offset| offset.0) }.encode_to_vec().into();
                let group = GroupId::of_partition(partition);
                let bytes = self
                    .call_node(node, group, peer_operation::DELETE_RECORDS, body, REQUEST_TIMEOUT)
                    .await?;
                let answer =
                    ReadAnswer::decode(bytes).map_err(|error| HubError::Unknown(error.to_string()))?;
                answer.error.map_or(Ok(Offset(answer.start)), |error| Err(error_map::from_wire(error)))
            })
            .await
    }

    fn metadata(&self) -> Metadata {
        self.hub.metadata()
    }

    fn streams(&self) -> Arc<StreamCatalog> {
        self.hub.streams()
    }

    async fn call(&self, request: Request) -> Result<Reply, HubError> {
        if let Request::Gaps(partition) = request
            && let Some(gaps) = self.known_gaps(partition)
        {
            return Ok(Reply::Gaps(gaps));
        }
        // A repeated join would create a second member.
        let once = matches!(request, Request::GroupJoin { .. });
        match leading(&request, self.hub.partitions) {
            Some(partition) => self.at_leader(partition, once, request).await,
            None => self.hub.call(request).await,
        }
    }
}

#[async_trait]
impl Cluster for ForwardingHub {
    fn node(&self) -> NodeId {
        self.hub.driver.node()
    }

    fn alive(&self) -> Vec<NodeId> {
        let this = self.node();
        let state = self.hub.control.view();
        let up = |node: &NodeId| *node == this || self.hub.driver.transport().is_up(*node);
        state.nodes.keys().copied().filter(up).collect()
    }

    fn address_rule(&self) -> Arc<fleetline_outbound::AddressRule> {
        let this = self.this.upgrade().expect("invariant: the caller holds a reference");
        fleetline_hub::outbound::pausing(&self.devices.address_rule, this)
    }

    fn open_calls(&self) -> Arc<fleetline_hub::open_calls::OpenCalls> {
        self.devices.open_calls.clone()
    }

    fn memory_room(&self) -> Option<MemoryRoom> {
        self.hub.admin.readiness.conditions.memory_room()
    }

    fn end_if_alone(&self, partition: PartitionId) -> Option<Offset> {
        // A joining node serves no clients before this node knows it.
        if self.hub.control.view().nodes.len() != 1 {
            return None;
        }
        // The control state may be outdated. Asking the partition is cheap enough for each message.
        let partition = self.hub.hosting.partition(partition)?;
        partition.group().is_only_replica().then(|| partition.head().next)
    }

    fn hub(&self) -> Arc<dyn Hub> {
        self.this.upgrade().expect("invariant: the caller holds a reference")
    }

    fn devices(&self) -> Arc<dyn DeviceHub> {
        self.devices.clone()
    }

    fn setting(&self, name: &str) -> RawSetting {
        let state = self.hub.control.view();
        let value = crate::hub_retention::shown_value(&state, name);
        RawSetting { name: name.to_owned(), version: state.hub_version(name), value }
    }

    fn settings_with(&self, prefix: &str) -> Vec<RawSetting> {
        let state = self.hub.control.view();
        let from = state.hub.range(prefix.to_owned()..);
        let raw = |(name, found): (&String, &fleetline_cluster::HubSetting)| RawSetting {
            name: name.clone(),
            version: found.version,
            value: found.value.clone(),
        };
        from.take_while(|(name, _)| name.starts_with(prefix)).map(raw).collect()
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    async fn refresh_settings(&self) -> Result<(), HubError> {
        self.devices.sync_settings().await
    }

    async fn persist_settings(&self) -> Result<(), HubError> {
        self.hub.driver.flush_state().await.map_err(internal)
    }

    fn serve_service(&self, id: ServiceId, handler: Arc<dyn ServiceCallHandler>) {
        if self.services.write().insert(id, handler).is_some() {
            tracing::error!(service = id.0, "two services have the same number");
        }
    }

    async fn call_service(
        &self,
        node: NodeId,
        id: ServiceId,
        body: Bytes,
        limit: Duration,
    ) -> Result<Bytes, HubError> {
        if node == self.node() {
            let unavailable = |reason| HubError::Unavailable(format!("service {} ({reason})", id.0));
            let handler = self.handler(id).map_err(unavailable)?;
            return handler.on_call(node, body).await.map_err(unavailable);
        }
        let body = [&id.0.to_le_bytes()[..], &body].concat().into();
        self.call_node(node, GroupId::CONTROL, peer_operation::SERVICE, body, limit).await
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn a_change_before_the_start_is_notified() {
        let state = watch::Sender::new(("no apps", 1));
        state.send_replace(("one app", 1));
        let count = Cell::new(0);
        let mut task =
            pin!(notify_of_changes(state.subscribe(), |state| state.0, || count.set(count.get() + 1)));
        assert!(poll!(&mut task).is_pending());
        assert_eq!(count.get(), 1);
        for (next, expected) in [(("one app", 2), 1), (("two apps", 2), 2)] {
            state.send_replace(next);
            assert!(poll!(&mut task).is_pending());
            assert_eq!(count.get(), expected, "{next:?}");
        }
    }
}
