//! Routes device requests to partition leaders, and answers them where this node leads.
//!
//! [`NodeDevices`] implements [`DeviceHub`] for the front ends of this node. A request goes to the leader of the device's
//! partition, which answers it in `requests`. Wake-ups and direct method calls travel the other way, from the leader to the
//! gateway, which is the node that holds the device's connection (see `notifications`).

mod batch_queue;
mod cloud_to_device;
mod expiry;
mod leader_search;
pub(crate) mod login_limit;
mod missed_wakes;
mod notifications;
mod peer_status;
mod requests;
mod searches;
mod session_batches;
mod shared_barrier;
mod stale_sessions;
#[cfg(test)]
mod test_hub;
#[cfg(test)]
mod tests;
mod wire_format;
mod workflow_runs;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_access::audit::Audit;
use fleetline_cluster::ControlState;
use fleetline_config::NodeConfig;
use fleetline_devices::{ConnectionPlace, DeviceAnswer, DeviceKey, Request};
use fleetline_env::Clock as _;
use fleetline_hub::devices::callable::Callable;
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::devices::hub::{DeviceHub, GatewayAnswer, GatewayCall, Leaders, LeaseState, MethodAnswer};
use fleetline_hub::memory_pool::{MemoryPool, Purpose};
use fleetline_hub::open_calls::OpenCalls;
use fleetline_hub::periodic;
use fleetline_hub::settings::HubSettings;
use fleetline_hub::stream::{Appended, HubError};
use fleetline_hub::traces;
use fleetline_outbound::AddressRule;
use fleetline_partition::HubTime;
use fleetline_raft_driver::Driver;
use fleetline_raft_transport::Lane;
use fleetline_runs::{Committed, RunAnswer, RunCommit, RunRequest};
use fleetline_types::{GroupId, NodeId, PartitionId, Term};
use futures::FutureExt;
use parking_lot::{Mutex, RwLock};
use prost::Message;
use tokio::sync::{broadcast, watch};
use tracing::{Instrument, Span};

use crate::control_group::Control;
use crate::control_view::is_leased;
use crate::error::{call_failed, internal};
use crate::memory::throttle::admit_append;
use crate::replicas::LocalReplicas;
use crate::settings_lease::SettingsLease;
use crate::{hub_name, peer_operation};

pub(crate) use leader_search::find_leader;
pub(crate) use peer_status::StatusRequest;

/// How long one node may take to answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a gateway may take to acknowledge a wake-up.
const WAKE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the partition leaders are checked for changes.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a former leader that is still reachable may take to answer a pending request.
const FORMER_LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// The device hub of this node.
pub(crate) struct NodeDevices {
    driver: Arc<Driver>,
    control: Control,
    hosting: Arc<LocalReplicas>,
    clock: Arc<HubTime>,
    partitions: u32,
    config: NodeConfig,
    host_names: Vec<String>,
    audit: Arc<Audit>,
    pub(crate) address_rule: Arc<AddressRule>,
    settings: RwLock<Arc<HubSettings>>,
    /// The control state from which `settings` were read. The lock keeps older settings from replacing newer settings.
    settings_source: Mutex<Weak<ControlState>>,
    pub(crate) lease: Arc<SettingsLease>,
    /// Lets concurrent callers share a refresh, because each refresh sends a message to every node.
    refreshes: Arc<shared_barrier::Round>,
    leaders: watch::Sender<Leaders>,
    /// The leaders and terms of the partitions of named streams. A change also notifies the receivers of `leaders`.
    stream_leaders: RwLock<BTreeMap<PartitionId, (Option<NodeId>, Term)>>,
    /// The device connections of this node.
    connections: Arc<Connections>,
    logins: login_limit::LoginLimit,
    batches: session_batches::SessionBatches,
    rechecks: missed_wakes::Rechecks,
    late: notifications::DeferredWakes,
    callable: Callable,
    refusals: shared_barrier::SharedBarriers,
    searches: searches::Searches,
    /// The process that each other node has last named.
    incarnations: Mutex<BTreeMap<NodeId, u64>>,
    pub(crate) open_calls: Arc<OpenCalls>,
    pool: MemoryPool,
}

/// The dependencies of [`NodeDevices`].
pub(crate) struct DevicesParts {
    pub(crate) driver: Arc<Driver>,
    pub(crate) control: Control,
    pub(crate) lease: Arc<SettingsLease>,
    pub(crate) hosting: Arc<LocalReplicas>,
    pub(crate) clock: Arc<HubTime>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) partitions: u32,
    pub(crate) config: NodeConfig,
    pub(crate) host_names: Vec<String>,
    pub(crate) pool: MemoryPool,
    pub(crate) audit: Arc<Audit>,
    pub(crate) address_rule: Arc<AddressRule>,
}

impl NodeDevices {
    pub(crate) fn new(parts: DevicesParts) -> Arc<NodeDevices> {
        let devices = Arc::new_cyclic(|this| NodeDevices {
            // Later settings inherit this cache of the OIDC provider's keys.
            settings: RwLock::new(Arc::new(HubSettings {
                issuer: fleetline_access::oidc::Issuer::new(parts.address_rule.clone()),
                ..HubSettings::default()
            })),
            settings_source: Mutex::default(),
            lease: parts.lease,
            refreshes: Arc::default(),
            leaders: watch::channel(Leaders::default()).0,
            stream_leaders: RwLock::default(),
            logins: login_limit::LoginLimit::new(parts.partitions),
            batches: session_batches::SessionBatches::new(this),
            rechecks: missed_wakes::Rechecks::default(),
            late: notifications::DeferredWakes::default(),
            callable: Callable::default(),
            refusals: shared_barrier::SharedBarriers::default(),
            incarnations: Mutex::default(),
            open_calls: Arc::default(),
            searches: searches::Searches::new(),
            pool: parts.pool,
            connections: parts.connections,
            driver: parts.driver,
            control: parts.control,
            hosting: parts.hosting,
            clock: parts.clock,
            partitions: parts.partitions,
            config: parts.config,
            host_names: parts.host_names,
            audit: parts.audit,
            address_rule: parts.address_rule,
        });
        devices.read_settings();
        devices.read_leaders();
        devices
    }

    /// Starts the tasks that follow settings and leaders and do a leader's work. They run until the set is dropped.
    pub(crate) fn start(self: &Arc<Self>, tasks: &mut tokio::task::JoinSet<()>) {
        tasks.spawn(self.clone().follow_settings());
        tasks.spawn(self.clone().follow_leaders());
        tasks.spawn(self.clone().recheck_connections());
        tasks.spawn(self.clone().lead());
        tasks.spawn(self.clone().send_deferred_wakes());
        tasks.spawn(self.clone().poll_clocks());
    }

    async fn follow_settings(self: Arc<Self>) {
        let mut changes = self.control.watch();
        // The settings may have changed before this task started.
        changes.mark_changed();
        while changes.changed().await.is_ok() {
            changes.borrow_and_update();
            self.read_settings();
        }
    }

    pub(crate) fn read_settings(&self) {
        let mut source = self.settings_source.lock();
        let state = self.control.view();
        if source.as_ptr() == Arc::as_ptr(&state) {
            return;
        }
        *source = Arc::downgrade(&state);
        let names = [self.host_names.clone(), hub_name::names(&state)].concat();
        let settings = settings_of(&state, &hub_name::name(&state, &self.config), &names);
        let mut known = self.settings.write();
        *known = Arc::new(settings.after(&known));
        drop(known);
        self.connections.limiter().apply(self);
    }

    async fn follow_leaders(self: Arc<Self>) {
        let mut ticks = periodic::interval(LEADER_POLL_INTERVAL);
        let mut contacts = missed_wakes::Contacts::default();
        loop {
            ticks.tick().await;
            self.read_leaders();
            for node in contacts.renew(self.gateways(), tokio::time::Instant::now()) {
                let leads = |partition: &u32| self.leader_of(PartitionId(*partition)) == Some(node);
                self.rechecks.request(Vec::from_iter((0..self.partitions).filter(leads)));
            }
        }
    }

    /// Records the current leaders. Connections of a partition with a new leader check for notifications that they missed.
    fn read_leaders(&self) {
        let state = self.control.view();
        let local = |partition: PartitionId| match self.hosting.partition(partition) {
            Some(hosted) => hosted.group().leader(),
            None => {
                // The local replica may be unable to start. Then any other reachable replica can name the leader.
                let placed = state.placements.get(&partition).map(|placed| placed.replicas.as_slice());
                let others =
                    || placed.into_iter().flatten().copied().filter(|node| *node != self.driver.node());
                let up = others().find(|node| self.driver.transport().is_up(*node));
                (up.or_else(|| others().next()), Term(0))
            }
        };
        // A replica that is missing, is still joining or has left its group hears of no election.
        let leader = |partition: PartitionId| {
            let known = local(partition);
            let newer = self.hosting.remote_leader(partition).filter(|(_, term)| *term > known.1);
            newer.map_or(known, |(node, term)| (Some(node), term))
        };
        let streams = self.control.streams();
        let of_streams: BTreeMap<_, _> =
            streams.partitions().map(|partition| (partition, leader(partition))).collect();
        if *self.stream_leaders.read() != of_streams {
            *self.stream_leaders.write() = of_streams;
            self.leaders.send_modify(|_| {});
        }
        let topics = (0..state.topic_partitions()).map(PartitionId::of_topics);
        let all = (0..self.partitions).map(PartitionId).chain(topics);
        let now: Leaders = Arc::new(all.map(leader).collect());
        let before = self.leaders.borrow().clone();
        if before == now {
            return;
        }
        let changed: Vec<u32> = (0..self.partitions)
            .filter(|partition| {
                let at = *partition as usize;
                now[at].0.is_some() && before.get(at) != now.get(at)
            })
            .collect();
        self.leaders.send_replace(now);
        self.rechecks.request(changed);
    }

    /// The recorded leader and term of a partition.
    fn recorded(&self, leaders: &Leaders, partition: PartitionId) -> (Option<NodeId>, Term) {
        if partition.stream_number().is_some() {
            return self.stream_leaders.read().get(&partition).copied().unwrap_or_default();
        }
        let number = partition.number_of_topics().map(|number| self.partitions + number);
        leaders.get(number.unwrap_or(partition.0) as usize).copied().unwrap_or_default()
    }

    /// Fails for a partition of a named stream that has been deleted.
    fn check_not_deleted(&self, partition: PartitionId) -> Result<(), HubError> {
        match partition.stream_number() {
            Some(number) if self.control.streams().is_deleted(number) => {
                Err(HubError::NotFound(format!("partition {} of a named stream", partition.0)))
            }
            _ => Ok(()),
        }
    }

    /// The node to ask first.
    pub(crate) fn leader_of(&self, partition: PartitionId) -> Option<NodeId> {
        let (known, known_term) = self.recorded(&self.leaders.borrow(), partition);
        let hosted = self.hosting.partition(partition).map(|hosted| hosted.group().leader());
        hosted.filter(|(_, term)| *term >= known_term).and_then(|(leader, _)| leader).or(known)
    }

    /// The node to ask first after `round` waits for the leader.
    fn first_to_ask(&self, partition: PartitionId, round: usize) -> Option<NodeId> {
        if round == 0 {
            return self.leader_of(partition);
        }
        let state = self.control.view();
        let other = state.placements.get(&partition).and_then(|placement| {
            leader_search::other_replica(placement, self.driver.node(), round, |node| self.hears(node))
        });
        other.or_else(|| self.leader_of(partition))
    }

    /// Tries nodes until the leader answers. With `once`, a request whose outcome is unknown is not repeated.
    pub(crate) async fn at_leader<T, F>(
        &self,
        partition: PartitionId,
        once: bool,
        mut ask: impl FnMut(NodeId) -> F,
    ) -> Result<T, HubError>
    where
        F: Future<Output = Result<T, HubError>>,
    {
        self.check_not_deleted(partition)?;
        let what = format!("partition {}", partition.0);
        let ask = |node| {
            let asked = ask(node);
            async move {
                tokio::select! {
                    answer = asked => answer,
                    () = self.is_lost(partition, node) => {
                        Err(HubError::Unknown(format!("node {}, the partition's leader, stopped responding", node.0)))
                    }
                }
            }
        };
        let stretch = |timer: Duration| {
            self.hosting.partition(partition).map_or(timer, |hosted| hosted.group().stretch(timer))
        };
        let answer =
            find_leader(&what, once, |round| self.first_to_ask(partition, round), stretch, ask).await;
        answer.map_err(|error| self.check_not_deleted(partition).err().unwrap_or(error))
    }

    /// Returns when waiting for `node` is pointless: another node leads, or `node` is silent and there is no local replica
    /// that would notice a new leader. A frozen process keeps its connections open, so a request to it never ends.
    async fn is_lost(&self, partition: PartitionId, node: NodeId) {
        let term = |leaders: &Leaders| self.recorded(leaders, partition);
        let mut leaders = self.leaders.subscribe();
        let (_, asked_in) = term(&leaders.borrow_and_update());
        let succeeded = leaders.wait_for(|now| {
            let (leader, in_term) = term(now);
            in_term > asked_in && leader.is_some_and(|leader| leader != node)
        });
        if self.hosting.partition(partition).is_none() {
            return self.becomes_silent(node).await;
        }
        if succeeded.await.is_err() {
            // This node is stopping, and the request will report that.
            std::future::pending::<()>().await;
        }
        // A leader that has transferred its leadership is alive and still answers.
        let since = tokio::time::Instant::now();
        while self.hears(node) && since.elapsed() < FORMER_LEADER_TIMEOUT {
            tokio::time::sleep(LEADER_POLL_INTERVAL / 4).await;
        }
    }

    fn hears(&self, node: NodeId) -> bool {
        node == self.driver.node() || self.driver.transport().is_up(node)
    }

    /// Returns when `node` was connected and has become silent.
    pub(crate) async fn becomes_silent(&self, node: NodeId) {
        // The connection may still be opening.
        let mut was_heard = false;
        while self.hears(node) || !was_heard {
            was_heard |= self.hears(node);
            tokio::time::sleep(LEADER_POLL_INTERVAL).await;
        }
    }

    async fn call(
        &self,
        node: NodeId,
        lane: Lane,
        group: GroupId,
        operation: u32,
        body: Bytes,
    ) -> Result<Bytes, HubError> {
        self.driver.call(node, lane, group, operation, body, REQUEST_TIMEOUT).await.map_err(call_failed)
    }

    /// Sends one request to `node`, which may be this node.
    async fn ask_alone(
        &self,
        partition: PartitionId,
        node: NodeId,
        request: Request,
    ) -> Result<DeviceAnswer, HubError> {
        if node == self.driver.node() {
            if matches!(request, Request::Connect(_)) {
                return session_batches::with_local_timeout(self.answer(partition, request)).await;
            }
            return self.answer(partition, request).await;
        }
        // Large responses must not delay heartbeats and wake-ups.
        let is_long =
            requests::is_long(&request) || matches!(request, Request::Commit(_) | Request::GuardedAppend(_));
        let lane = if is_long { Lane::Bulk } else { Lane::Control };
        let body = fleetline_devices::DeviceRequest { request: Some(request) }.encode_to_vec();
        let group = GroupId::of_partition(partition);
        let answer = self.call(node, lane, group, peer_operation::ASK, body.into()).await?;
        wire_format::read_answer(&answer)
    }

    async fn append_here(&self, partition: PartitionId, batch: Bytes) -> Result<(Appended, u32), HubError> {
        let hosted = self.hosted(partition)?;
        self.control.prepare_append(&hosted, &batch).await?;
        let appended = hosted.append(batch).await?;
        Ok((appended, hosted.device_head().fence))
    }

    fn hosted(&self, partition: PartitionId) -> Result<Arc<fleetline_partition::Partition>, HubError> {
        self.check_not_deleted(partition)?;
        self.hosting
            .partition(partition)
            .ok_or_else(|| HubError::NotLeader { what: format!("partition {}", partition.0), leader: None })
    }
}

/// Reads the hub's settings from the control state.
fn settings_of(state: &ControlState, host_name: &str, host_names: &[String]) -> HubSettings {
    let stored = |name: &str| Some((state.hub_version(name), crate::hub_retention::shown_value(state, name)));
    HubSettings::read(host_name, host_names, stored)
}

/// Refreshes the control state. If the control group has no leader, it waits for the election.
async fn refresh_across_elections(control: Control) -> Result<(), HubError> {
    let refresh = async {
        while control.refresh().await.is_err() {
            tokio::time::sleep(LEADER_POLL_INTERVAL).await;
        }
    };
    let refreshed = tokio::time::timeout(REQUEST_TIMEOUT, refresh).await;
    refreshed.map_err(|_| HubError::Unavailable("the control group".to_owned()))
}

#[async_trait]
impl DeviceHub for NodeDevices {
    fn memory_pool(&self) -> MemoryPool {
        self.pool.clone()
    }

    fn ack_delay(&self) -> Duration {
        self.config.ack_delay.duration()
    }

    fn partitions(&self) -> u32 {
        self.partitions
    }

    fn place(&self) -> ConnectionPlace {
        ConnectionPlace {
            node: self.driver.node().0,
            incarnation: self.connections.incarnation(),
            connection: 0,
        }
    }

    fn gateways(&self) -> Vec<NodeId> {
        self.control.view().nodes.keys().copied().filter(|node| self.hears(*node)).collect()
    }

    fn settings(&self) -> Arc<HubSettings> {
        self.settings.read().clone()
    }

    async fn sync_settings(&self) -> Result<(), HubError> {
        // The only node applies each change before it acknowledges the change.
        if !self.control.is_alone() {
            let control = self.control.clone();
            self.refreshes.clone().join(move || refresh_across_elections(control).boxed()).await?;
        }
        self.read_settings();
        Ok(())
    }

    fn settings_lease(&self) -> LeaseState {
        let state = self.lease.state();
        // The task that follows the settings may not have run since the renewal.
        self.read_settings();
        state
    }

    async fn renew_settings_lease(&self) -> Result<(), HubError> {
        self.lease.renew().await?;
        self.read_settings();
        Ok(())
    }

    async fn complete_revocation(&self) -> Result<(), HubError> {
        self.lease.complete_revocation().await
    }

    fn feature_level(&self) -> u32 {
        self.control.view().settings.feature_level
    }

    async fn put_setting(&self, name: &str, value: Bytes, expected_version: u64) -> Result<(), HubError> {
        if self.control.view().is_forming() {
            return Err(HubError::Unavailable("the hub, which waits for a majority of its seeds".to_owned()));
        }
        self.control.check_not_held(name)?;
        let command = crate::hub_retention::to_put(&self.control.view(), name, value, expected_version)?;
        self.control.propose_and_refresh(&command).await?;
        if is_leased(name) {
            self.lease.complete_revocation().await?;
        }
        self.read_settings();
        Ok(())
    }

    fn now_ms(&self) -> u64 {
        self.clock.wall().0
    }

    fn credential_time_ms(&self) -> u64 {
        self.clock.credential_time().0
    }

    fn audit(&self) -> Arc<Audit> {
        self.audit.clone()
    }

    fn random(&self, bytes: &mut [u8]) {
        rand::fill(bytes);
    }

    async fn append(&self, partition: PartitionId, batch: Bytes) -> Result<(Appended, u32), HubError> {
        let _appending = admit_append(&self.pool, Purpose::OwnAppends, &batch)?;
        let this = self.driver.node();
        let span = tracing::info_span!(
            target: traces::TARGET,
            "append",
            fleetline.partition = partition.0,
            fleetline.bytes = batch.len(),
        );
        self.at_leader(partition, true, |node| {
            let batch = batch.clone();
            async move {
                if node == this {
                    return Box::pin(self.append_here(partition, batch)).await;
                }
                let group = GroupId::of_partition(partition);
                let answer =
                    self.call(node, Lane::append_of(group), group, peer_operation::APPEND, batch).await?;
                wire_format::read_appended(&answer)
            }
        })
        .instrument(span)
        .await
    }

    async fn ask(&self, partition: PartitionId, request: Request) -> Result<DeviceAnswer, HubError> {
        if let Some(answer) = self.local_fences(partition, &request) {
            return Ok(answer);
        }
        let once = matches!(request, Request::Change(_) | Request::Commit(_) | Request::GuardedAppend(_));
        let admitted = if matches!(request, Request::Connect(_)) {
            Some(self.logins.admit(partition, self.pool.is_under_pressure()).await?)
        } else {
            None
        };
        let span = if once {
            tracing::info_span!(target: traces::TARGET, "change", fleetline.partition = partition.0)
        } else {
            Span::none()
        };
        let request = &request;
        // The attempts and their answers are boxed, because the enclosing futures are moved several times.
        let attempt = |node: NodeId| {
            Box::pin(async move {
                if let Some(answer) = self.ask_in_batch(partition, node, request).await? {
                    return Ok(answer);
                }
                Box::pin(self.ask_alone(partition, node, request.clone())).await.map(Box::new)
            })
        };
        let answer: Result<Box<DeviceAnswer>, HubError> =
            self.at_leader(partition, once, attempt).instrument(span).await;
        if admitted.is_some() && answer.is_err() {
            login_limit::report(partition, "unavailable");
        }
        Ok(*answer?)
    }

    async fn commit_runs(&self, partition: PartitionId, commit: &RunCommit) -> Result<Committed, HubError> {
        self.commit_runs_here(partition, commit).await
    }

    async fn ask_runs(&self, partition: PartitionId, request: RunRequest) -> Result<RunAnswer, HubError> {
        self.route_run_request(partition, request).await
    }

    async fn call_gateway(&self, node: NodeId, call: GatewayCall) -> Result<GatewayAnswer, HubError> {
        if node == self.driver.node() {
            return Ok(self.at_gateway(call).await);
        }
        let method_ms = call.method.as_ref().map_or(0, |method| method.timeout_ms);
        let limit = WAKE_TIMEOUT + Duration::from_millis(method_ms);
        let body = call.encode_to_vec().into();
        let answer =
            self.driver.call(node, Lane::Control, GroupId::CONTROL, peer_operation::GATEWAY, body, limit);
        match answer.await {
            Ok(answer) => GatewayAnswer::decode(answer.as_ref()).map_err(internal),
            // `Unavailable` would report the device as offline.
            Err(error) if error.is_busy() && call.method.is_some() => {
                let method = Some(MethodAnswer::without(MethodAnswer::BUSY));
                Ok(GatewayAnswer { method, ..GatewayAnswer::default() })
            }
            Err(error) => Err(call_failed(error)),
        }
    }

    fn leaders(&self) -> watch::Receiver<Leaders> {
        self.leaders.subscribe()
    }

    fn callable(&self, partition: PartitionId) -> broadcast::Receiver<DeviceKey> {
        self.callable.subscribe(partition)
    }

    fn stream_leader(&self, partition: PartitionId) -> Option<(NodeId, Term)> {
        let (leader, term) = *self.stream_leaders.read().get(&partition)?;
        Some((leader?, term))
    }
}

/// Handlers for calls from other nodes.
impl NodeDevices {
    /// Wakes connections and calls direct methods of the devices that are connected to this node.
    pub(crate) async fn at_gateway(&self, call: GatewayCall) -> GatewayAnswer {
        call.wakes.iter().for_each(|wake| self.connections.wake(wake));
        if call.wakes.iter().any(|wake| wake.wake == notifications::WAKES_DROPPED) {
            self.rechecks.request(0..self.partitions);
        }
        let refused = self.connections.refusals().last_of(&call.refused);
        let mut response = GatewayAnswer { refused, ..GatewayAnswer::default() };
        self.connections.tell(&call, &mut response);
        let Some(method) = call.method else { return response };
        let gate = self.open_calls.of_node();
        let open = if call.can_wait { gate.try_open() } else { Some(gate.force_open()) };
        let answer = match open {
            Some(_open) => self.connections.call(method).await,
            None => MethodAnswer::without(MethodAnswer::NOT_ONLINE),
        };
        GatewayAnswer { method: Some(answer), ..response }
    }

    /// Answers a request for a partition that this node leads.
    pub(crate) async fn on_ask(&self, partition: PartitionId, body: Bytes) -> Result<Bytes, String> {
        let request = fleetline_devices::DeviceRequest::decode(body).map_err(|error| error.to_string())?;
        let request = request.request.ok_or("the request is from a later release")?;
        Ok(wire_format::write_answer(self.answer(partition, request).await))
    }

    /// Appends a gateway's batch to a partition that this node leads.
    pub(crate) async fn on_append(&self, partition: PartitionId, batch: Bytes) -> Bytes {
        wire_format::write_appended(match admit_append(&self.pool, Purpose::PeerAppends, &batch) {
            Ok(_appending) => self.append_here(partition, batch).await,
            Err(busy) => Err(busy),
        })
    }
}
