//! The MQTT topics service of a node: its life cycle, its calls between nodes, and publishing for other services.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use fleetline_batch::limits::BATCH_BYTES_DEFAULT;
use fleetline_delivery::owners::OwnerKind;
use fleetline_devices::Once;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::connections::{Connections, Link};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::devices::refusals::Refusals;
use fleetline_hub::http::mount::HttpMount;
use fleetline_hub::stream::HubError;
use fleetline_runtime::Service;
use fleetline_runtime::health::{Finding, Outages, logins_deferred};
use fleetline_runtime::readers::Readers;
use fleetline_runtime::resources::Resources;
use fleetline_runtime::rpc::{Router, ServiceId};
use fleetline_settings::definitions::mqtt_bridges::MQTT_BRIDGES;
use fleetline_topics::message::{ONCE, Outgoing};
use fleetline_topics::names::InvalidTopic;
use fleetline_types::{NodeId, Offset, PartitionId, TimestampMs};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::backlog::limit_warnings::run_forecasts;
use crate::backlog::save_before_retention;
use crate::backlog::telemetry::{self, ATTEMPT_MIN, WaitingTrims};
use crate::backlog::trim::{BacklogIssues, run_reviews};
use crate::bridges::context::{BridgeContext, bridge_owners};
use crate::bridges::health::BridgeOutages;
use crate::bridges::retained_deletions;
use crate::bridges::supervisor::{enabled_bridges, run_bridges};
use crate::broker::Broker;
use crate::cleanup::run_cleanup;
use crate::clients::change::CLIENT_CHANGED;
use crate::clients::last_refusal::LAST_REFUSAL;
use crate::control_characters;
use crate::delivery::slow_subscribers::{SLOW_CLIENTS, SlowClients};
use crate::error::{TopicsError, no_partitions};
use crate::limits::{LISTENERS_MAX, MessageSizeLimit};
use crate::partition_creation::Creation;
use crate::qos0::fast_path::PendingWakeups;
use crate::qos0::forwarding::FORWARD;
use crate::qos0::stored_filters::StoredFilters;
use crate::readers::{BridgeReaders, TopicStreamsReader};
use crate::sessions::fencing;
use crate::sessions::fencing::{REQUEST_SWEEP, SESSION_OWNERS};
use crate::sessions::lost_nodes::{CLOSED_CONNECTIONS, INCARNATION};
use crate::sessions::takeover::{self, DISCONNECT, HAND_OVER};
use crate::shared_subscriptions::coordinator::SHARE_CALL;
use crate::sys_counters::{COUNTERS, Counts, SysCounters, Traffic};
use crate::topic_rule_change::{RULE_CHANGE, confirm_rules_version};
use crate::topic_rules::placement::{RulesVersion, changing};
use crate::topic_streams::run_topic_streams;

/// The pause after the control group has failed to create the topic partitions.
const CREATION_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The options of this node.
#[derive(Clone, Copy, Debug, Default)]
pub struct TopicsOptions {
    /// Clients on this machine may do everything, without a password.
    pub open: bool,
}

/// The MQTT topics of a hub, on this node.
pub struct Topics {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) devices: Arc<dyn DeviceHub>,
    connections: Arc<Connections>,
    options: TopicsOptions,
    broker: OnceLock<Arc<Broker>>,
    creation: Creation,
    size_limit: Arc<MessageSizeLimit>,
    refusals: Refusals,
    deferred_logins: Outages,
    backlog_outages: Outages,
    backlog_issues: BacklogIssues,
    waiting_trims: WaitingTrims,
    bridge_outages: Arc<BridgeOutages>,
    bridge_owners: Arc<OwnerKind>,
    stored_filters: StoredFilters,
    /// The messages that this node's clients have sent and received.
    pub traffic: Traffic,
    sys_counters: SysCounters,
    /// A permit for each HTTPS listener.
    pub(crate) listeners: Arc<Semaphore>,
}

impl Topics {
    /// Creates the service. Other nodes can call it from now on.
    pub fn new(
        cluster: Arc<dyn Cluster>,
        connections: Arc<Connections>,
        options: TopicsOptions,
    ) -> Arc<Topics> {
        let topics = Arc::new(Topics {
            devices: cluster.devices(),
            bridge_owners: bridge_owners(cluster.clone()),
            size_limit: Arc::new(MessageSizeLimit::new(cluster.devices())),
            cluster,
            connections,
            options,
            broker: OnceLock::new(),
            creation: Creation::default(),
            refusals: Refusals::default(),
            deferred_logins: logins_deferred(),
            backlog_outages: save_before_retention::outages(),
            backlog_issues: BacklogIssues::default(),
            waiting_trims: WaitingTrims::default(),
            bridge_outages: Arc::default(),
            stored_filters: StoredFilters::default(),
            traffic: Traffic::default(),
            sys_counters: SysCounters::default(),
            listeners: Arc::new(Semaphore::new(LISTENERS_MAX)),
        });
        router(&topics).serve(&*topics.cluster);
        topics
    }

    /// Makes [`Topics::run`] create this many topic partitions, at most 64, unless the hub has some. With 0, the hub gets the default
    /// number on first use. Call it before the service runs.
    pub fn request_partitions(&self, count: u32) {
        self.creation.request(count);
    }

    /// Stores QoS 0 messages that match `filters`, for a service that reads them from the log. Only the first call counts.
    pub fn store_matching(&self, filters: watch::Receiver<Arc<[String]>>) {
        self.stored_filters.get_or_init(|| filters);
    }

    /// The bridges, for the service that lists and resends dead letters.
    pub fn bridge_owners(&self) -> Arc<OwnerKind> {
        self.bridge_owners.clone()
    }

    /// Runs the background work: cleanup, the review of backlogs, bridges and `topic-streams`.
    pub async fn run(self: Arc<Self>) {
        let Some(broker) = self.wait_for_partitions().await else { return };
        self.creation.warn_if_ignored(&*self.cluster);
        let bridges = self.bridge_context(broker);
        let streams = run_topic_streams(self.cluster.clone(), broker.partitions().collect());
        let reviews = run_reviews(&broker.backlogs, &self.backlog_issues);
        let forecasts = run_forecasts(&broker.backlogs, &self.backlog_issues);
        futures::future::join5(
            run_cleanup(broker),
            reviews,
            forecasts,
            run_bridges(Arc::new(bridges)),
            streams,
        )
        .await;
    }

    pub(crate) fn bridge_context(&self, broker: &Broker) -> BridgeContext {
        BridgeContext {
            cluster: self.cluster.clone(),
            documents: broker.documents.clone(),
            tails: broker.tails.clone(),
            retained: broker.retained.clone(),
            size_limit: self.size_limit.clone(),
            outages: self.bridge_outages.clone(),
            owners: self.bridge_owners(),
        }
    }

    /// Keeps the messages that wait for sessions and shared subscriptions, among the records that retention is about to delete,
    /// and the deletions of retained messages that wait for bridges. The leader of a topic partition calls this before each trim.
    /// Returns the partitions whose records may be deleted now.
    pub async fn before_trim(&self, due: &[(PartitionId, Range<Offset>)]) -> Vec<PartitionId> {
        // A pass with outdated settings leaves out messages, and a later pass only appends to the queues.
        if let Err(error) = self.confirm_settings(due).await {
            for (partition, _) in due {
                self.backlog_outages.failed(partition, error.clone());
            }
            return Vec::new();
        }
        self.copy_waiting(due).await
    }

    /// [`Topics::before_trim`] for trims that can't wait for the settings lease. Without the lease, it copies by the last known
    /// settings.
    pub async fn before_forced_trim(&self, due: &[(PartitionId, Range<Offset>)]) -> Vec<PartitionId> {
        if let Err(error) = self.confirm_settings(due).await {
            tracing::warn!(%error, "waiting MQTT messages are copied by settings that may be outdated");
        }
        self.copy_waiting(due).await
    }

    /// Waits for the settings lease, unless nothing can be copied.
    async fn confirm_settings(&self, due: &[(PartitionId, Range<Offset>)]) -> Result<(), HubError> {
        let may_copy = !due.is_empty() && self.opened().is_some();
        if may_copy { self.devices.leased_settings().await.map(drop) } else { Ok(()) }
    }

    async fn copy_waiting(&self, due: &[(PartitionId, Range<Offset>)]) -> Vec<PartitionId> {
        let Some(broker) = self.opened().filter(|_| !due.is_empty()) else { return Vec::new() };
        let bridges = self.bridge_context(broker);
        let mut of_bridges = Vec::new();
        for (partition, range) in due {
            of_bridges.push(retained_deletions::keep(&bridges, *partition, range).await);
        }
        let of_sessions = save_before_retention::keep(&broker.backlogs, due).await;
        let mut ready = Vec::new();
        for (((partition, _), of_bridges), of_sessions) in due.iter().zip(of_bridges).zip(of_sessions) {
            if let Err(error) = of_sessions.and(of_bridges) {
                self.backlog_outages.failed(partition, error);
            } else {
                self.backlog_outages.succeeded(partition);
                ready.push(*partition);
            }
        }
        ready
    }

    /// Whether a session or a shared subscription may wait for a record before `end` in a device partition. If not, the leader
    /// trims without [`Topics::before_telemetry_trim`]. Only the device partition is asked, because this node may have
    /// missed the creation of the topic partitions.
    pub async fn may_telemetry_wait(&self, partition: PartitionId, end: Offset) -> bool {
        telemetry::may_wait(&*self.devices, partition, end).await
    }

    /// Whether this node knows no topic partitions, and can't confirm that the hub has none.
    async fn may_have_missed_partitions(&self) -> bool {
        self.opened().is_none()
            && !matches!(timeout(telemetry::REFRESH_TIMEOUT, self.cluster.latest_settings()).await, Ok(Ok(_)))
    }

    /// [`Topics::before_trim`] for device partitions, whose trims wait only for a limited time once this node knows the topic
    /// partitions. Call it in each round of retention, with all trims that wait, even if there are none.
    pub async fn before_telemetry_trim(&self, due: &[(PartitionId, Range<Offset>)]) -> Vec<PartitionId> {
        if !due.is_empty() && self.may_have_missed_partitions().await {
            // The limited time doesn't start, because this node can't even try to copy.
            for (partition, _) in due {
                self.backlog_outages.failed(
                    partition,
                    "its leader must first catch up with the control group, however long that takes",
                );
            }
            return Vec::new();
        }
        let deadlines = self.waiting_trims.deadlines(due);
        let Some(first) = deadlines.iter().min().copied() else { return Vec::new() };
        let copying = async {
            if Instant::now() + telemetry::FORCED_COPY_TIME < first {
                self.before_trim(due).await
            } else {
                self.before_forced_trim(due).await
            }
        };
        let attempt = timeout_at(first.max(Instant::now() + ATTEMPT_MIN), copying).await;
        let has_timed_out = attempt.is_err();
        let mut ready = attempt.unwrap_or_default();
        for ((partition, _), deadline) in due.iter().zip(deadlines) {
            if has_timed_out {
                self.backlog_outages.failed(partition, "the copying takes too long");
            }
            if !ready.contains(partition) && deadline <= Instant::now() {
                tracing::warn!(%partition, "retention deletes telemetry that may wait for MQTT sessions, because its copying keeps failing");
                ready.push(*partition);
            }
        }
        ready
    }

    /// Waits until the hub has topic partitions. Creates them if they were requested, or for the hub's first bridge. `None`: the
    /// node is stopping.
    async fn wait_for_partitions(&self) -> Option<&Broker> {
        let mut settings = self.cluster.changes();
        let mut leaders = self.devices.leaders();
        loop {
            settings.mark_unchanged();
            leaders.mark_unchanged();
            if let Some(broker) = self.replicated().await {
                return Some(broker);
            }
            let is_needed =
                self.creation.requested().is_some() || !enabled_bridges(&*self.cluster).is_empty();
            if is_needed && let Ok(broker) = self.ensure().await {
                return Some(broker);
            }
            tokio::select! {
                biased;
                changed = settings.changed() => changed.ok()?,
                changed = leaders.changed() => changed.ok()?,
                () = sleep(CREATION_RETRY_DELAY), if is_needed => {}
            }
        }
    }

    /// Cancels the tasks that serve connections. Call it after the connections have ended.
    pub fn stop(&self) {
        if let Some(broker) = self.broker.get() {
            broker.tasks.abort_all();
            broker.qos0.forwarder.stop();
        }
    }

    /// The options that the service was created with.
    pub fn options(&self) -> TopicsOptions {
        self.options
    }

    /// The broker, if the hub has topic partitions.
    pub fn opened(&self) -> Option<&Broker> {
        self.shared_broker().map(Arc::as_ref)
    }

    fn shared_broker(&self) -> Option<&Arc<Broker>> {
        if let Some(broker) = self.broker.get() {
            return Some(broker);
        }
        let count = self.creation.partition_count(&*self.cluster)?;
        Some(self.broker.get_or_init(|| {
            Arc::new(Broker::start(
                self.cluster.clone(),
                &self.connections,
                count,
                self.stored_filters.clone(),
            ))
        }))
    }

    /// Like [`Topics::opened`], but waits until new partitions have all their replicas.
    pub async fn replicated(&self) -> Option<&Arc<Broker>> {
        let broker = self.shared_broker()?;
        self.creation.replicated(&*self.cluster, broker.partitions()).await;
        Some(broker)
    }

    /// The broker. Creates the topic partitions if the hub has none.
    ///
    /// # Errors
    /// When the control group doesn't answer.
    pub async fn ensure(&self) -> Result<&Broker, TopicsError> {
        if let Some(broker) = self.replicated().await {
            return Ok(broker);
        }
        let created = self.creation.create_partitions(&*self.cluster).await;
        match self.replicated().await {
            // Another node may have been faster, so an error doesn't matter.
            Some(broker) => Ok(broker),
            None => Err(created.err().unwrap_or_else(|| no_partitions().into())),
        }
    }

    /// Publishes a message for a function or a service. Messages with the same name `once` are stored once. An empty name
    /// turns that off.
    ///
    /// # Errors
    /// When the message is invalid, or its partition doesn't answer.
    pub async fn publish(&self, once: &str, message: &Outgoing<'_>) -> Result<(), TopicsError> {
        // Callers drop a message that is refused, so a refusal must not come from outdated settings.
        if self.may_have_missed_partitions().await {
            return Err(no_partitions().into());
        }
        let broker = self.replicated().await.ok_or_else(|| {
            let text =
                "this hub has no MQTT topics yet: create a client with `fleetline mqtt client create NAME`";
            TopicsError::Refused(text.to_owned())
        })?;
        let topic = message.topic;
        let refused = |why: &dyn std::fmt::Display| {
            TopicsError::Refused(format!("{topic:?} is not a valid topic to publish to: {why}"))
        };
        match self.check_topic(topic) {
            _ if topic.starts_with('$') => {
                return Err(refused(&"topics that begin with $ are reserved for the hub"));
            }
            // A message may have been retained there while such topics were allowed, and it must be removable.
            Err(InvalidTopic::ControlCharacter)
                if message.retain && message.payload.is_empty() && !topic.contains('\0') => {}
            Err(error) => return Err(refused(&error)),
            Ok(()) => {}
        }
        let batch = message.batch(TimestampMs(self.devices.now_ms()));
        let batch = batch.map_err(|error| TopicsError::Refused(error.to_string()))?;
        if batch.len() > BATCH_BYTES_DEFAULT && batch.len() > self.packet_bytes_max() {
            let text = format!(
                "the message has {} bytes, and the limit is {}",
                batch.len(),
                self.packet_bytes_max()
            );
            return Err(TopicsError::Refused(text));
        }
        if broker.is_moving(topic) {
            return Err(changing().into());
        }
        let partition = broker.partition_of(topic);
        match once {
            "" => self.devices.append(partition, batch).await.map(drop).map_err(TopicsError::from),
            once => {
                let once = Once { names: vec![format!("{ONCE}{once}")], ..Once::default() };
                broker.sessions.publish_once(partition, once, batch).await
            }
        }
    }

    /// Checks the topic of a new message.
    ///
    /// # Errors
    /// When the hub can't store it, or it has a control character that the setting `mqtt` doesn't allow.
    #[inline]
    pub fn check_topic(&self, topic: &str) -> Result<(), InvalidTopic> {
        control_characters::check_topic(&*self.devices, topic)
    }

    /// The size limit of a packet from a client, and of a message from a bridge or a request.
    pub fn packet_bytes_max(&self) -> usize {
        self.size_limit.packet_bytes_max()
    }

    /// Records for the health report that the hub has told a client to try its login again.
    pub fn report_deferred_login(&self, reason: &str) {
        self.deferred_logins.failed("MQTT clients", reason);
    }

    /// Remembers why a login was refused or disconnected. The caller limits the length of both texts.
    pub fn remember_refusal(&self, login: &str, reason: String) {
        self.refusals.remember(login, reason, self.devices.now_ms());
    }

    /// Sets the source of this node's number of MQTT connections. Call it once, before the listeners start.
    pub fn count_connections(&self, connected: impl Fn() -> usize + Send + Sync + 'static) {
        self.sys_counters.count_connections(Arc::new(connected));
    }

    /// The `$SYS` counters of this node.
    pub fn own_counts(&self) -> Counts {
        self.sys_counters.own(&self.traffic, self.opened().map_or(0, Broker::distinct_subscriptions))
    }

    /// The `$SYS` counters of each node.
    pub async fn all_counts(&self) -> BTreeMap<NodeId, Counts> {
        let mut all = self.sys_counters.of_others(&*self.cluster).await;
        all.insert(self.cluster.node(), self.own_counts());
        all
    }

    /// The broker, for a call from another node that needs it.
    fn broker_for_call(&self) -> Result<&Broker, String> {
        self.opened().ok_or_else(|| "this node doesn't know the topic partitions yet".to_owned())
    }
}

impl PendingWakeups {
    /// Wakes the subscribers.
    pub fn wake(&mut self, topics: &Topics) {
        let passed = self.flush();
        if passed > 0 {
            topics.traffic.passed.increment(passed);
        }
    }
}

#[async_trait]
impl Service for Topics {
    async fn run(self: Arc<Self>) {
        Topics::run(self).await;
    }

    fn is_series_obsolete(&self, labels: &BTreeMap<&str, &str>) -> bool {
        labels
            .get("bridge")
            .is_some_and(|name| !self.devices.settings().get(&MQTT_BRIDGES).contains_key(*name))
    }

    fn resources(self: Arc<Self>) -> Vec<Arc<dyn Resources>> {
        self.declared()
    }

    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }

    fn readers(self: Arc<Self>) -> Vec<Arc<dyn Readers>> {
        let bridges = BridgeReaders {
            hub: self.cluster.hub(),
            devices: self.devices.clone(),
            owners: self.bridge_owners(),
        };
        vec![Arc::new(bridges), Arc::new(TopicStreamsReader(self.devices.clone(), self.cluster.hub()))]
    }

    fn health_issues(&self) -> Vec<Finding> {
        let mut issues = self.bridge_outages.issues();
        issues.extend(self.backlog_outages.issues());
        issues.extend(self.backlog_issues.all());
        issues.extend(self.broker.get().map(|broker| broker.clients.health_issues()).unwrap_or_default());
        issues.extend(self.deferred_logins.issues_of_node(self.cluster.node()));
        issues
    }

    fn stop(&self) {
        Topics::stop(self);
    }
}

/// The handlers of all calls from other nodes.
fn router(topics: &Arc<Topics>) -> Router<Topics> {
    Router::new(ServiceId::TOPICS, Arc::downgrade(topics))
        .on(INCARNATION, |topics, _, ()| async move { Ok(vec![topics.connections.incarnation()]) })
        .on(CLOSED_CONNECTIONS, |topics, _, numbers| async move { Ok(topics.connections.gone(&numbers)) })
        .on(COUNTERS, |topics, _, ()| async move { Ok(topics.own_counts()) })
        .on(LAST_REFUSAL, |topics, _, login| async move {
            Ok(topics.refusals.last_of(&login).unwrap_or_default())
        })
        .on(SHARE_CALL, |topics, _, call| async move { topics.broker_for_call()?.shares.on_call(call).await })
        .on(FORWARD, |topics, from, call| async move {
            let broker = topics.broker_for_call()?;
            broker
                .qos0
                .forwarder
                .on_call(from, call, TimestampMs(topics.devices.now_ms()), &broker.tails)
                .await
        })
        .on(HAND_OVER, |topics, _, request| async move {
            Ok(takeover::on_call(&topics.connections, &request, Link::HAND_OVER).await)
        })
        .on(DISCONNECT, |topics, _, request| async move {
            Ok(takeover::on_call(&topics.connections, &request, Link::DISCONNECT).await)
        })
        .on(SESSION_OWNERS, |topics, _, numbers| async move {
            let sessions = &topics.broker_for_call()?.sessions;
            let checked =
                fencing::on_call(sessions, &topics.connections, topics.cluster.node(), &numbers).await;
            checked.map_err(|error| error.to_string())
        })
        .on(REQUEST_SWEEP, |topics, _, nodes| async move {
            topics.broker_for_call().map(|broker| broker.sessions.request_sweep(&nodes))
        })
        .on(CLIENT_CHANGED, |topics, _, name| async move {
            let Some(broker) = topics.opened() else { return Ok(()) };
            broker.clients.review(&name).await.map_err(|error| error.to_string())
        })
        .on(SLOW_CLIENTS, |topics, _, ()| async move {
            let clients = topics
                .opened()
                .map(|broker| [broker.tails.slow_clients(), broker.shares.slow_members()].concat());
            Ok(SlowClients { clients: clients.unwrap_or_default() })
        })
        .on(RULE_CHANGE, |topics, _, (version, stored)| async move {
            let planned = RulesVersion::new(version, stored)?;
            if version > 0 {
                confirm_rules_version(&*topics.cluster, version).await?;
            }
            Ok(topics.opened().and_then(|broker| broker.moved_filter(&planned)).unwrap_or_default())
        })
}
