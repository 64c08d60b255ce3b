//! One node's view of the in-memory hub. It implements [`Hub`], [`DeviceHub`] and [`Cluster`].

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_access::audit::Audit;
use fleetline_batch::BatchHeader;
use fleetline_devices::{ConnectionPlace, DeviceAnswer, DeviceKey};
use fleetline_outbound::AddressRule;
use fleetline_partition::{assigned, claimed, described, joining};
use fleetline_runs::{Committed, RunAnswer, RunCommit, RunRequest};
use fleetline_streams::{StreamCommand, StreamReply};
use fleetline_types::streams::StreamCatalog;
use fleetline_types::{MemberId, NodeId, Offset, PartitionId, Term};
use parking_lot::Mutex;
use tokio::sync::{broadcast, watch};

use super::MemoryHub;
use super::partition::Partition;
use crate::cluster::{Cluster, RawSetting, ServiceCallHandler, ServiceId};
use crate::devices::hub::{DeviceHub, GatewayAnswer, GatewayCall, Leaders, LeaseState, MethodAnswer};
use crate::memory_pool::MemoryPool;
use crate::open_calls::OpenCalls;
use crate::settings::HubSettings;
use crate::stream::{
    Appended, GroupAssignment, Hub, HubError, Metadata, NodeInfo, PartitionInfo, ReadFrom, ReadReply, Reply,
    Request, leading,
};

/// A node of a hub in memory.
pub struct MemoryNode {
    hub: Arc<MemoryHub>,
    node: NodeId,
    incarnation: u64,
    /// How often the node had died when this incarnation started.
    deaths: u64,
    /// The stored settings as this node last saw them, while it is behind.
    stale_settings: Mutex<Option<Vec<RawSetting>>>,
    /// The same settings in their parsed form.
    stale_parsed: Mutex<Option<Arc<HubSettings>>>,
    lease: Mutex<LeaseState>,
    is_refresh_failing: Mutex<bool>,
    pool: MemoryPool,
    open_calls: Arc<OpenCalls>,
    this: Weak<MemoryNode>,
}

impl MemoryNode {
    pub(super) fn new(hub: Arc<MemoryHub>, node: NodeId) -> Arc<MemoryNode> {
        let (incarnation, deaths) = {
            let nodes = hub.nodes.lock();
            let of = |counts: &BTreeMap<NodeId, u64>| counts.get(&node).copied().unwrap_or_default();
            (of(&nodes.known), of(&nodes.deaths))
        };
        Arc::new_cyclic(|this| MemoryNode {
            hub,
            node,
            incarnation,
            deaths,
            stale_settings: Mutex::default(),
            stale_parsed: Mutex::default(),
            lease: Mutex::new(LeaseState::Held),
            is_refresh_failing: Mutex::new(false),
            pool: MemoryPool::default(),
            open_calls: Arc::default(),
            this: this.clone(),
        })
    }

    /// Makes [`Cluster::setting`] and [`DeviceHub::settings`] miss all later changes until the next refresh, as after a
    /// freeze.
    pub fn fall_behind(&self) {
        *self.stale_settings.lock() = None;
        let settings = self.settings_with("");
        *self.stale_settings.lock() = Some(settings);
        *self.stale_parsed.lock() = Some(self.hub.settings());
    }

    /// Sets the state of the lease. An expired lease is renewed on request, with the current settings. A lost lease is not.
    pub fn set_lease(&self, state: LeaseState) {
        *self.lease.lock() = state;
    }

    /// Sets whether [`Cluster::refresh_settings`] fails, as on a node that the control log doesn't reach.
    pub fn set_refresh_failing(&self, is_failing: bool) {
        *self.is_refresh_failing.lock() = is_failing;
    }

    fn this(&self) -> Arc<MemoryNode> {
        self.this.upgrade().expect("invariant: whoever calls has it")
    }

    /// Waits until calls to partitions get through.
    async fn reaches(&self) -> Result<(), HubError> {
        self.lives()?;
        drop(self.hub.waiting.subscribe().wait_for(|waiting| !waiting.contains(&self.node)).await);
        self.lives()
    }

    /// Fails if the node is dead. The handles of an earlier incarnation keep failing after a restart.
    fn lives(&self) -> Result<(), HubError> {
        let nodes = self.hub.nodes.lock();
        let deaths = nodes.deaths.get(&self.node).copied().unwrap_or_default();
        let lives = nodes.alive.contains(&self.node) && deaths == self.deaths;
        drop(nodes);
        lives.then_some(()).ok_or_else(|| HubError::Unavailable(format!("node {} is dead", self.node)))
    }

    fn info(&self, id: PartitionId) -> Result<PartitionInfo, HubError> {
        let head = self.hub.partition(id)?.head();
        let (leader, term) = self.hub.leader_and_term(id).unwrap_or_default();
        Ok(PartitionInfo {
            partition: id,
            leader,
            term,
            voters: self.hub.nodes.lock().alive.iter().copied().collect(),
            learners: Vec::new(),
            start: head.start,
            high_watermark: head.next,
            last_enqueued: head.last_enqueued,
            bytes: head.bytes,
            log_bytes: head.bytes + self.hub.other_log_bytes.load(Ordering::SeqCst),
            replication_lag: self.hub.replication_lag.load(Ordering::SeqCst),
            apply_lag: 0,
            damaged: 0,
        })
    }

    /// Executes a request of a reader or consumer group, as the partition's leader would.
    fn at_leader(&self, id: PartitionId, request: Request) -> Result<Reply, HubError> {
        let state = |error: fleetline_state::StateError| HubError::Internal(error.to_string());
        self.hub.led(id)?;
        let partition = self.hub.partition(id)?;
        let streams = partition.streams();
        let command = match request {
            Request::Resolve { from, .. } => return resolve(partition, from).map(Reply::Offset),
            Request::GroupList(_) => return streams.checkpoint_names().map(Reply::GroupNames).map_err(state),
            Request::GroupDescribe { group } => return described(streams, &group).map(Reply::Group),
            Request::CheckpointRead { group, .. } => {
                let found = streams.checkpoint(&group).map_err(state)?;
                return Ok(Reply::Checkpoint(claimed(found)));
            }
            Request::GroupHeartbeat { group, member, released, .. } if released.is_empty() => {
                return heartbeat(partition, &group, member).map(Reply::Assignment);
            }
            Request::GroupHeartbeat { group, member, released, .. } => {
                StreamCommand::GroupRelease { group, member, released }
            }
            Request::GroupJoin { group, member, client_name, session_timeout } => {
                joining(&group, member, &client_name, session_timeout)
            }
            Request::GroupLeave { group, member } => {
                StreamCommand::GroupRemove { group, members: vec![member] }
            }
            Request::Claim { group, member, epoch, .. } => StreamCommand::Claim { group, member, epoch },
            Request::Checkpoint { group, epoch, next, .. } => {
                StreamCommand::Checkpoint { group, epoch, next }
            }
            _ => return self.info(id).map(Reply::PartitionInfo),
        };
        Ok(match partition.stream(&command, Bytes::new())? {
            StreamReply::Assigned(assignment) => Reply::Assignment(assigned(assignment)),
            StreamReply::Claimed(found) => Reply::Checkpoint(claimed(found)),
            _ => Reply::Done,
        })
    }
}

fn heartbeat(partition: &Partition, group: &str, member: MemberId) -> Result<GroupAssignment, HubError> {
    let found = partition.streams().consumer_group(group);
    let found = found.map_err(|error| HubError::Internal(error.to_string()))?;
    let found = found.ok_or_else(|| HubError::NotFound(format!("consumer group {group}")))?;
    found.assignment(member).map(assigned).map_err(fleetline_partition::stream_error)
}

fn resolve(partition: &Partition, from: ReadFrom) -> Result<Offset, HubError> {
    let head = partition.head();
    match from {
        ReadFrom::Earliest => Ok(head.start),
        ReadFrom::Latest => Ok(head.next),
        ReadFrom::Time(time) => {
            partition.streams().locate_time(time).map_err(|error| HubError::Internal(error.to_string()))
        }
        ReadFrom::Offset(asked) if asked < head.start => {
            Err(HubError::OffsetGone { asked, start: head.start })
        }
        ReadFrom::Offset(asked) if asked > partition.gaps().skip(head.next) => {
            Err(HubError::OffsetBeyondEnd { asked, end: head.next })
        }
        ReadFrom::Offset(asked) => Ok(asked),
    }
}

#[async_trait]
impl Hub for MemoryNode {
    fn memory_pool(&self) -> MemoryPool {
        self.pool.clone()
    }

    async fn append(&self, partition: PartitionId, batch: Bytes) -> Result<Appended, HubError> {
        DeviceHub::append(self, partition, batch).await.map(|(appended, _)| appended)
    }

    async fn delete_records(
        &self,
        partition: PartitionId,
        before: Option<Offset>,
    ) -> Result<Offset, HubError> {
        self.reaches().await?;
        self.hub.led(partition)?;
        self.hub.partition(partition)?.delete_records(before)
    }

    async fn read(
        &self,
        partition: PartitionId,
        from: Offset,
        max_bytes: u64,
        wait: Duration,
    ) -> Result<ReadReply, HubError> {
        self.reaches().await?;
        self.hub.reads.travel().await;
        self.hub.reads.ready().await?;
        let counts = &self.hub.counts;
        counts.reads.fetch_add(1, Ordering::SeqCst);
        counts.reading.send_if_modified(|reading| reading.insert((self.node, partition)));
        let reply = self.hub.partition(partition)?.read(from, max_bytes, wait).await?;
        self.lives()?;
        let bytes: usize = reply.batches.iter().map(|stored| stored.batch.len()).sum();
        counts.bytes_read.fetch_add(bytes as u64, Ordering::SeqCst);
        Ok(reply)
    }

    fn metadata(&self) -> Metadata {
        let nodes = self.hub.nodes.lock();
        let known: Vec<NodeId> = nodes.known.keys().copied().collect();
        let info = |node: &NodeId| NodeInfo {
            node: *node,
            client_address: format!("10.0.0.{node}:7443"),
            peer_address: format!("10.0.0.{node}:7444"),
            zone: String::new(),
            draining: false,
            alive: nodes.alive.contains(node),
        };
        let leaders = self.hub.leaders.borrow();
        let named = self.hub.named.leaders.lock().clone();
        let led = (0..).map(PartitionId).zip(leaders.iter().copied()).chain(named);
        Metadata {
            cluster: "memory".to_owned(),
            node: self.node,
            partitions: self.hub.count,
            nodes: known.iter().map(info).collect(),
            leaders: led.map(|(id, (leader, _))| (id, leader, known.clone())).collect(),
            control_leader: nodes.alive.first().copied(),
            release: self.hub.release.lock().clone(),
            retention: *self.hub.reported_retention.lock(),
            era: self.hub.era.load(Ordering::SeqCst),
            move_rate: 0,
        }
    }

    fn streams(&self) -> Arc<StreamCatalog> {
        self.hub.settings().streams().clone()
    }

    async fn call(&self, request: Request) -> Result<Reply, HubError> {
        self.lives()?;
        if let Request::Gaps(partition) = request {
            return Ok(Reply::Gaps(self.hub.partition(partition)?.gaps()));
        }
        if let Some(partition) = leading(&request, self.hub.count) {
            return self.at_leader(partition, request);
        }
        match request {
            Request::Metadata => Ok(Reply::Metadata(self.metadata())),
            Request::Report(crate::stream::Report::Streams) => {
                Ok(Reply::Report(fleetline_native::stream_catalog::to_report(&Hub::streams(self))))
            }
            Request::LocalPartitions => {
                let without = self.hub.nodes.lock().without.clone();
                let all = self.hub.partition_ids().into_iter().filter(|id| id.number_of_topics().is_none());
                let here = all.filter(|id| !without.contains(&(self.node, *id)));
                here.map(|id| self.info(id)).collect::<Result<_, _>>().map(Reply::Partitions)
            }
            Request::Change(change) => {
                self.hub.cluster_changes.lock().push(change);
                Ok(Reply::Done)
            }
            _ => Err(HubError::Invalid("the in-memory hub doesn't support this request".to_owned())),
        }
    }
}

#[async_trait]
impl DeviceHub for MemoryNode {
    fn memory_pool(&self) -> MemoryPool {
        self.pool.clone()
    }

    fn partitions(&self) -> u32 {
        self.hub.count
    }

    fn place(&self) -> ConnectionPlace {
        ConnectionPlace { node: self.node.0, incarnation: self.incarnation, connection: 0 }
    }

    fn settings(&self) -> Arc<HubSettings> {
        let stale = self.stale_parsed.lock().clone();
        stale.unwrap_or_else(|| self.hub.settings())
    }

    async fn sync_settings(&self) -> Result<(), HubError> {
        *self.stale_settings.lock() = None;
        *self.stale_parsed.lock() = None;
        Ok(())
    }

    fn settings_lease(&self) -> LeaseState {
        *self.lease.lock()
    }

    async fn renew_settings_lease(&self) -> Result<(), HubError> {
        match self.settings_lease() {
            LeaseState::Held => Ok(()),
            LeaseState::Expired => {
                self.set_lease(LeaseState::Held);
                self.sync_settings().await
            }
            LeaseState::Lost => Err(HubError::Unavailable("the control group".to_owned())),
        }
    }

    fn feature_level(&self) -> u32 {
        self.hub.release.lock().level
    }

    async fn put_setting(&self, name: &str, value: Bytes, expected_version: u64) -> Result<(), HubError> {
        self.lives()?;
        self.hub.put_setting(name, value, expected_version)
    }

    fn now_ms(&self) -> u64 {
        self.hub.now_ms()
    }

    fn audit(&self) -> Arc<Audit> {
        self.hub.audit.lock().clone().unwrap_or_else(Audit::off)
    }

    fn random(&self, bytes: &mut [u8]) {
        bytes.fill_with(|| (self.hub.draw() >> 56) as u8);
    }

    async fn append(&self, partition: PartitionId, batch: Bytes) -> Result<(Appended, u32), HubError> {
        self.reaches().await?;
        if let Ok(header) = BatchHeader::parse(&batch) {
            self.hub.counts.appends.lock().push((header.count, header.fence));
        }
        let hub = self.hub.clone();
        self.hub.appends.meet(move || hub.store(partition, batch)).await
    }

    async fn ask(
        &self,
        partition: PartitionId,
        request: fleetline_devices::Request,
    ) -> Result<DeviceAnswer, HubError> {
        use fleetline_devices::Request::{Change, Commit, GuardedAppend, PublishOnce};
        self.reaches().await?;
        self.hub.led(partition)?;
        let is_change = match &request {
            Change(_) | PublishOnce(_) | GuardedAppend(_) => true,
            // Faults don't apply to a commit that only moves a checkpoint.
            Commit(commit) => !commit.changes.ops.is_empty(),
            _ => false,
        };
        let hub = self.hub.clone();
        if is_change {
            return self.hub.asks.meet(move || hub.answer(partition, request)).await;
        }
        self.hub.asks.ready().await?;
        self.hub.questions.meet(move || hub.answer(partition, request)).await
    }

    async fn commit_runs(&self, partition: PartitionId, commit: &RunCommit) -> Result<Committed, HubError> {
        self.reaches().await?;
        self.hub.led(partition)?;
        let (leader, _) = self.hub.leader_and_term(partition).unwrap_or_default();
        if leader != Some(self.node) {
            return Err(HubError::NotLeader { what: format!("partition {}", partition.0), leader });
        }
        let hub = self.hub.clone();
        let commit = commit.clone();
        let apply = move || {
            let partition = hub.partition(partition)?;
            let committed = partition.commit_runs(&commit, hub.now_ms())?;
            hub.perform(partition)?;
            Ok(committed)
        };
        self.hub.asks.meet(apply).await
    }

    async fn ask_runs(&self, partition: PartitionId, request: RunRequest) -> Result<RunAnswer, HubError> {
        self.reaches().await?;
        if !request.local {
            self.hub.led(partition)?;
        }
        let question = request.question.ok_or_else(|| HubError::Invalid("no question".to_owned()))?;
        let hub = self.hub.clone();
        self.hub.questions.meet(move || hub.partition(partition)?.ask_runs(&question)).await
    }

    async fn call_gateway(&self, node: NodeId, call: GatewayCall) -> Result<GatewayAnswer, HubError> {
        self.lives()?;
        call.wakes.iter().for_each(|wake| self.hub.tell(wake));
        let asked = self.hub.nodes.lock().connections.get(&node).cloned();
        let refused = asked.and_then(|asked| asked.refusals().last_of(&call.refused));
        let mut response = GatewayAnswer { refused, ..GatewayAnswer::default() };
        if let Some(asked) = self.hub.nodes.lock().connections.get(&node).cloned() {
            asked.tell(&call, &mut response);
        }
        let Some(method) = call.method else { return Ok(response) };
        self.hub.method_calls.lock().push(method.clone());
        let scripted = self.hub.method_answers.lock().pop_front();
        let connections = self.hub.nodes.lock().connections.get(&node).cloned();
        let answer = match (scripted, connections) {
            (Some(answer), _) => answer?,
            (None, Some(connections)) => connections.call(method).await,
            (None, None) => MethodAnswer::without(MethodAnswer::NOT_ONLINE),
        };
        Ok(GatewayAnswer { method: Some(answer), ..response })
    }

    fn leaders(&self) -> watch::Receiver<Leaders> {
        self.hub.leaders.subscribe()
    }

    fn callable(&self, partition: PartitionId) -> broadcast::Receiver<DeviceKey> {
        self.hub.callable.subscribe(partition)
    }

    fn stream_leader(&self, partition: PartitionId) -> Option<(NodeId, Term)> {
        let (leader, term) = *self.hub.named.leaders.lock().get(&partition)?;
        Some((leader?, term))
    }
}

#[async_trait]
impl Cluster for MemoryNode {
    fn node(&self) -> NodeId {
        self.node
    }

    fn alive(&self) -> Vec<NodeId> {
        let nodes = self.hub.nodes.lock();
        nodes.alive.iter().copied().filter(|node| !nodes.is_cut(self.node, *node)).collect()
    }

    fn address_rule(&self) -> Arc<AddressRule> {
        crate::outbound::pausing(&AddressRule::default(), self.this())
    }

    fn open_calls(&self) -> Arc<OpenCalls> {
        self.open_calls.clone()
    }

    fn memory_room(&self) -> Option<crate::cluster::MemoryRoom> {
        *self.hub.memory_room.lock()
    }

    fn end_if_alone(&self, partition: PartitionId) -> Option<Offset> {
        let is_alone = self.hub.nodes.lock().known.len() == 1;
        let partition = self.hub.partition(partition).ok().filter(|_| is_alone)?;
        Some(partition.head().next)
    }

    fn hub(&self) -> Arc<dyn Hub> {
        self.this()
    }

    fn devices(&self) -> Arc<dyn DeviceHub> {
        self.this()
    }

    fn setting(&self, name: &str) -> RawSetting {
        if let Some(stale) = self.stale_settings.lock().as_ref() {
            let unset = || RawSetting { name: name.to_owned(), version: 0, value: Bytes::new() };
            return stale.iter().find(|setting| setting.name == name).cloned().unwrap_or_else(unset);
        }
        let found = self.hub.control.lock().hub.get(name).cloned();
        let (version, value) = found.map_or_else(Default::default, |found| (found.version, found.value));
        RawSetting { name: name.to_owned(), version, value }
    }

    fn settings_with(&self, prefix: &str) -> Vec<RawSetting> {
        if let Some(stale) = self.stale_settings.lock().as_ref() {
            return stale.iter().filter(|setting| setting.name.starts_with(prefix)).cloned().collect();
        }
        let control = self.hub.control.lock();
        let named = control.hub.iter().filter(|(name, _)| name.starts_with(prefix));
        let raw = named.map(|(name, found)| RawSetting {
            name: name.clone(),
            version: found.version,
            value: found.value.clone(),
        });
        raw.collect()
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.hub.changes.subscribe()
    }

    async fn refresh_settings(&self) -> Result<(), HubError> {
        if *self.is_refresh_failing.lock() {
            return Err(HubError::Unavailable("the control group".to_owned()));
        }
        self.sync_settings().await
    }

    fn serve_service(&self, id: ServiceId, handler: Arc<dyn ServiceCallHandler>) {
        self.hub.nodes.lock().services.insert((self.node, id.0), handler);
    }

    async fn call_service(
        &self,
        node: NodeId,
        id: ServiceId,
        body: Bytes,
        limit: Duration,
    ) -> Result<Bytes, HubError> {
        let name = format!("node {node}");
        let (service, is_stalled) = {
            let nodes = self.hub.nodes.lock();
            let is_near = nodes.alive.contains(&self.node) && !nodes.is_cut(self.node, node);
            let service = nodes.services.get(&(node, id.0)).filter(|_| is_near).cloned();
            (service, nodes.stalled.contains(&node))
        };
        let service = service.ok_or_else(|| HubError::Unavailable(name.clone()))?;
        self.hub.counts.service_calls.fetch_add(1, Ordering::SeqCst);
        self.hub.questions.travel().await;
        if is_stalled {
            tokio::time::sleep(limit).await;
            return Err(HubError::Unknown(name));
        }
        // As over a network, the handler keeps running after the caller has timed out.
        let from = self.node;
        let asked = tokio::spawn(async move { service.on_call(from, body).await });
        match tokio::time::timeout(limit, asked).await {
            Ok(Ok(Ok(answer))) if self.hub.nodes.lock().alive.contains(&node) => Ok(answer),
            Ok(Ok(Err(text))) => Err(HubError::Unavailable(format!("{name} ({text})"))),
            _ => Err(HubError::Unknown(name)),
        }
    }
}
