//! An in-memory hub for testing front ends, services and clients.
//!
//! It applies every command with the real state machines (`fleetline_partition`, `fleetline_cluster`), and answers as
//! a real leader does ([`fleetline_devices::Answers`]). So a test sees the same answers as in a cluster. A test can
//! also inject what happens only in a cluster: calls that wait, fail or lose their response ([`Faults`]), nodes that
//! die, leader changes and the passing of time.
//!
//! ```text
//! MemoryNode 1 ──┐                    ┌─ partitions: PartitionMachine over MemState
//! MemoryNode 2 ──┼─ Faults ─ MemoryHub┼─ settings: ControlState
//! MemoryNode 3 ──┘                    └─ nodes: leaders, links, connections, services
//! ```
//!
//! There is no Raft. Everything has one copy, and a command is committed as soon as it is applied.

mod faults;
mod node;
mod partition;
mod restore;
mod streams;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use bytes::Bytes;
use fleetline_access::audit::Audit;
use fleetline_batch::{BatchBuilder, BatchReader, Compression, Producer, RecordView};
use fleetline_cluster::{ControlCommand, ControlError, ControlReply, ControlState};
use fleetline_devices::{
    Answers, Ask, Bulk, Commit, Connect, DeviceAnswer, DeviceCommand, DeviceKey, DeviceQuery, DeviceReply,
    DeviceView, Effect, EventRow, Op, PublishOnce, Request, Verify, Wake, endpoints,
};
use fleetline_native::model::Release;
use fleetline_settings::definitions::{access, authorities, oidc, policies};
use fleetline_state::StateBatch;
use fleetline_streams::{StreamCommand, StreamQuery};
use fleetline_types::streams::{CATALOG_SETTING, group_coordinator};
use fleetline_types::{FEATURE_LEVEL, MemberId, NodeId, Offset, PartitionId, Term, partition_of_key};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::cluster::ServiceCallHandler;
use crate::devices::callable::Callable;
use crate::devices::connections::Connections;
use crate::devices::hub::{Leaders, MethodAnswer, MethodCall, WakeCall};
use crate::devices::outbox::{events_batch, push_event};
use crate::named_streams::check_room;
use crate::settings::HubSettings;
use crate::stream::{Appended, ClusterChange, HubError};

pub use faults::{Fate, Faults};
pub use node::MemoryNode;
use partition::Partition;
pub use restore::PartitionBackup;
use streams::StreamPartitions;

/// The initial wall time, in milliseconds since 1970.
const START_MS: u64 = 1_795_500_938_000;

/// The configuration of an in-memory hub.
#[derive(Clone, Debug)]
pub struct MemoryOptions {
    /// The number of device partitions.
    pub partitions: u32,
    /// The number of partitions for MQTT topics.
    pub topics: u32,
    /// The number of nodes. The first node leads all partitions.
    pub nodes: u64,
    /// Its settings.
    pub settings: HubSettings,
    /// Whether wall time follows tokio's clock. Otherwise only [`MemoryHub::advance`] moves it.
    pub time_flows: bool,
    /// Whether events become records at once, as in an idle hub. Otherwise they stay in the outbox, as in a busy hub.
    pub events_flow: bool,
}

impl Default for MemoryOptions {
    fn default() -> MemoryOptions {
        let settings = HubSettings::default();
        MemoryOptions { partitions: 1, topics: 0, nodes: 1, settings, time_flows: true, events_flow: false }
    }
}

/// Nodes as they see each other.
#[derive(Default)]
struct Nodes {
    /// Every node that has ever existed, and how often it has started.
    known: BTreeMap<NodeId, u64>,
    /// How often each has died.
    deaths: BTreeMap<NodeId, u64>,
    alive: BTreeSet<NodeId>,
    /// Pairs that can't call each other, the lower first.
    cut: BTreeSet<(NodeId, NodeId)>,
    /// Nodes that take calls and answer none.
    stalled: BTreeSet<NodeId>,
    /// Nodes without a replica of a partition.
    without: BTreeSet<(NodeId, PartitionId)>,
    services: BTreeMap<(NodeId, u32), Arc<dyn ServiceCallHandler>>,
    connections: BTreeMap<NodeId, Arc<Connections>>,
}

impl Nodes {
    fn of(count: u64) -> Nodes {
        let all = (1..=count).map(NodeId);
        Nodes { known: all.clone().map(|node| (node, 1)).collect(), alive: all.collect(), ..Nodes::default() }
    }

    fn is_cut(&self, a: NodeId, b: NodeId) -> bool {
        self.cut.contains(&(a.min(b), a.max(b)))
    }
}

/// A hub in memory.
pub struct MemoryHub {
    /// The `count` device partitions, followed by the partitions of MQTT topics.
    partitions: Vec<Partition>,
    count: u32,
    named: StreamPartitions,
    control: Mutex<ControlState>,
    settings: RwLock<Arc<HubSettings>>,
    /// Counts changes of settings.
    changes: watch::Sender<u64>,
    leaders: watch::Sender<Leaders>,
    callable: Callable,
    nodes: Mutex<Nodes>,
    started: Option<Instant>,
    passed_ms: AtomicU64,
    drawn: AtomicU64,
    /// Increases with each restore.
    era: AtomicU32,
    events_flow: bool,
    /// Nodes whose calls to partitions hang, as on a link that drops everything.
    waiting: watch::Sender<BTreeSet<NodeId>>,
    /// Faults of appends.
    pub appends: Faults,
    /// Faults of device changes. Holding or failing them also affects device queries.
    pub asks: Faults,
    /// Faults of device queries.
    pub questions: Faults,
    /// Faults of reads.
    pub reads: Faults,
    /// If set, gateways get no notifications.
    pub silent: AtomicBool,
    /// How many entries the slowest follower is behind, as leaders say.
    pub replication_lag: AtomicU64,
    /// The size that each partition reports for its log entries without records.
    pub other_log_bytes: AtomicU64,
    /// Scripted responses to direct methods. Without one, the device's connection is called.
    pub method_answers: Mutex<std::collections::VecDeque<Result<MethodAnswer, HubError>>>,
    /// Methods that were called.
    pub method_calls: Mutex<Vec<MethodCall>>,
    /// Counts applied commands. Tests can increment it for other events, to wake whatever waits on it.
    pub steps: watch::Sender<u64>,
    /// Changes of the cluster that were asked for.
    pub cluster_changes: Mutex<Vec<ClusterChange>>,
    /// The audit log, if any.
    pub audit: Mutex<Option<Arc<Audit>>>,
    /// The feature levels that its metadata report.
    pub release: Mutex<Release>,
    /// The retention time and size that the metadata reports. Nothing is deleted because of them.
    pub reported_retention: Mutex<Option<(u64, u64)>>,
    /// The room for named streams that the nodes report.
    pub memory_room: Mutex<Option<crate::cluster::MemoryRoom>>,
    /// The request counters.
    pub counts: Counts,
}

/// The requests that an in-memory hub has received.
#[derive(Debug, Default)]
pub struct Counts {
    /// The record count and fence of every append from a gateway.
    pub appends: Mutex<Vec<(u32, u32)>>,
    /// Reads.
    pub reads: AtomicU64,
    /// Bytes of batches that readers were given.
    pub bytes_read: AtomicU64,
    /// Identities that were listed.
    pub listed: AtomicU64,
    /// Commits of functions, and whether each was done.
    pub commits: Mutex<Vec<(PartitionId, Commit, bool)>>,
    /// Calls between the services of nodes.
    pub service_calls: AtomicU64,
    /// The partitions that each node has started to read.
    pub reading: watch::Sender<BTreeSet<(NodeId, PartitionId)>>,
}

impl MemoryHub {
    /// An empty hub.
    pub fn new(options: MemoryOptions) -> Arc<MemoryHub> {
        let MemoryOptions { partitions, topics, nodes, settings, time_flows, events_flow } = options;
        let all = (0..partitions).map(PartitionId).chain((0..topics).map(PartitionId::of_topics));
        let led = vec![(Some(NodeId(1)), Term(1)); (partitions + topics) as usize];
        let steps = watch::Sender::default();
        let hub = MemoryHub {
            partitions: all.map(|id| Partition::new(id, partitions, &steps)).collect(),
            count: partitions,
            named: StreamPartitions::new(),
            steps,
            control: Mutex::default(),
            settings: RwLock::default(),
            changes: watch::channel(0).0,
            leaders: watch::channel(Arc::new(led)).0,
            callable: Callable::default(),
            nodes: Mutex::new(Nodes::of(nodes)),
            started: time_flows.then(Instant::now),
            passed_ms: AtomicU64::new(0),
            drawn: AtomicU64::new(1),
            era: AtomicU32::new(0),
            events_flow,
            waiting: watch::Sender::default(),
            appends: Faults::default(),
            asks: Faults::default(),
            questions: Faults::default(),
            reads: Faults::default(),
            silent: AtomicBool::new(false),
            replication_lag: AtomicU64::new(0),
            other_log_bytes: AtomicU64::new(0),
            method_answers: Mutex::default(),
            method_calls: Mutex::default(),
            cluster_changes: Mutex::default(),
            audit: Mutex::default(),
            release: Mutex::new(Release { level: FEATURE_LEVEL, ..Release::default() }),
            reported_retention: Mutex::default(),
            memory_room: Mutex::default(),
            counts: Counts::default(),
        };
        hub.control.lock().settings.feature_level = FEATURE_LEVEL;
        hub.set(|found| *found = settings);
        Arc::new(hub)
    }

    /// The hub as a node sees it.
    pub fn node(self: &Arc<Self>, node: u64) -> Arc<MemoryNode> {
        MemoryNode::new(self.clone(), NodeId(node))
    }

    /// Wall time, in milliseconds since 1970.
    pub fn now_ms(&self) -> u64 {
        let flown = self.started.map_or(0, |started| started.elapsed().as_millis() as u64);
        START_MS + flown + self.passed_ms.load(Ordering::SeqCst)
    }

    /// Makes a partition full, by lowering its limit of documents to zero.
    pub fn exhaust_documents(&self, partition: PartitionId) {
        self.existing(partition).exhaust_documents().expect("the partition can be loaded");
    }

    /// Checks that the journals, indexes, counters and plans of all partitions match their workflow runs.
    ///
    /// # Errors
    /// Names the first row that doesn't match.
    pub fn check_runs(&self) -> Result<(), HubError> {
        self.partitions.iter().try_for_each(Partition::check_runs)
    }

    /// Lets time pass.
    pub fn advance(&self, ms: u64) {
        self.passed_ms.fetch_add(ms, Ordering::SeqCst);
    }

    /// The next number of a deterministic pseudo-random sequence.
    fn draw(&self) -> u64 {
        self.drawn.fetch_add(1, Ordering::SeqCst).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }

    /// The settings as all nodes know them.
    pub fn settings(&self) -> Arc<HubSettings> {
        self.settings.read().clone()
    }

    /// Changes the fields of the settings as an operator does. [`MemoryHub::put`] changes the other settings.
    pub fn set(&self, change: impl FnOnce(&mut HubSettings)) {
        let before = self.settings();
        let mut after = (*before).clone();
        change(&mut after);
        {
            let mut names = self.settings.write();
            let host_name = after.host_name.clone();
            let host_names = after.host_names.clone();
            *names = Arc::new(HubSettings { host_name, host_names, ..(*before).clone() });
        }
        let json = |value: Result<Vec<u8>, serde_json::Error>| value.expect("settings are JSON").into();
        let stored: [(&str, bool, Bytes); 4] = [
            (
                policies::POLICIES.name,
                before.policies != after.policies,
                json(serde_json::to_vec(&after.policies)),
            ),
            (access::ACCESS.name, before.access != after.access, json(serde_json::to_vec(&after.access))),
            (
                authorities::AUTHORITIES.name,
                before.authorities != after.authorities,
                json(serde_json::to_vec(&after.authorities)),
            ),
            (oidc::OIDC.name, before.sign_in != after.sign_in, json(serde_json::to_vec(&after.sign_in))),
        ];
        for (name, _, value) in stored.into_iter().filter(|(_, is_changed, _)| *is_changed) {
            self.put(name, value);
        }
    }

    /// Puts a raw setting as an operator does, whatever its version is.
    pub fn put(&self, name: &str, value: impl Into<Bytes>) {
        let version = self.control.lock().hub.get(name).map_or(0, |setting| setting.version);
        self.put_setting(name, value.into(), version).expect("nobody else changes settings");
    }

    /// Changes a setting from the version that was read.
    fn put_setting(&self, name: &str, value: Bytes, expected_version: u64) -> Result<(), HubError> {
        let command = ControlCommand::PutHubSetting { name: name.to_owned(), value, expected_version };
        let mut control = self.control.lock();
        match control.apply(&command, &mut StateBatch::default()) {
            ControlReply::Refused(ControlError::NotFound(what)) => return Err(HubError::NotFound(what)),
            ControlReply::Refused(error) => return Err(HubError::Invalid(error.to_string())),
            _ => {}
        }
        let stored = |name: &str| control.hub.get(name).map(|found| (found.version, found.value.clone()));
        let known = self.settings();
        let settings = HubSettings::read(&known.host_name, &known.host_names, stored).after(&known);
        self.follow_catalog(settings.streams());
        *self.settings.write() = Arc::new(settings);
        drop(control);
        if name == CATALOG_SETTING {
            self.leaders.send_modify(|_| {});
        }
        self.changes.send_modify(|changes| *changes += 1);
        Ok(())
    }

    /// Makes a node the leader of a partition, in a new term.
    pub fn lead(&self, partition: PartitionId, node: Option<u64>) {
        if partition.stream_number().is_some() {
            if let Some((leader, term)) = self.named.leaders.lock().get_mut(&partition) {
                (*leader, *term) = (node.map(NodeId), Term(term.0 + 1));
            }
            return self.leaders.send_modify(|_| {});
        }
        self.leaders.send_modify(|leaders| {
            let mut new = (**leaders).clone();
            let (leader, term) = &mut new[self.place(partition)];
            (*leader, *term) = (node.map(NodeId), Term(term.0 + 1));
            *leaders = Arc::new(new);
        });
    }

    /// The leader of a partition.
    pub fn leader(&self, partition: PartitionId) -> Option<NodeId> {
        self.leader_and_term(partition)?.0
    }

    /// `None` if the partition doesn't exist.
    fn leader_and_term(&self, partition: PartitionId) -> Option<(Option<NodeId>, Term)> {
        match partition.stream_number() {
            Some(_) => self.named.leaders.lock().get(&partition).copied(),
            None => self.leaders.borrow().get(self.place(partition)).copied(),
        }
    }

    /// The node starts, for the first time or again.
    pub fn start(&self, node: u64) {
        let mut nodes = self.nodes.lock();
        *nodes.known.entry(NodeId(node)).or_default() += 1;
        nodes.alive.insert(NodeId(node));
    }

    /// Kills a node. It can't be called, and its own calls fail.
    pub fn lose(&self, node: u64) {
        let mut nodes = self.nodes.lock();
        nodes.alive.remove(&NodeId(node));
        *nodes.deaths.entry(NodeId(node)).or_default() += 1;
        nodes.services.retain(|(of, _), _| *of != NodeId(node));
    }

    /// Makes a node accept calls without answering them.
    pub fn stall(&self, node: u64) {
        self.nodes.lock().stalled.insert(NodeId(node));
    }

    /// The node answers again.
    pub fn resume(&self, node: u64) {
        self.nodes.lock().stalled.remove(&NodeId(node));
    }

    /// The node has no replica of a partition any more.
    pub fn take_away(&self, node: u64, partition: PartitionId) {
        self.nodes.lock().without.insert((NodeId(node), partition));
    }

    /// Lets a node's calls to partitions through, or makes them hang.
    pub fn reach(&self, node: u64, gets_through: bool) {
        self.waiting.send_modify(|waiting| {
            if gets_through {
                waiting.remove(&NodeId(node))
            } else {
                waiting.insert(NodeId(node))
            };
        });
    }

    /// Cuts or restores the link between two nodes.
    pub fn link(&self, a: u64, b: u64, is_up: bool) {
        let pair = (NodeId(a.min(b)), NodeId(a.max(b)));
        let cut = &mut self.nodes.lock().cut;
        if is_up {
            cut.remove(&pair)
        } else {
            cut.insert(pair)
        };
    }

    /// Registers a node's connections, so that leaders can notify them.
    pub fn connect(&self, node: u64, connections: Arc<Connections>) {
        let mut nodes = self.nodes.lock();
        nodes.known.insert(NodeId(node), connections.incarnation());
        nodes.connections.insert(NodeId(node), connections);
    }

    /// A partition's index in `partitions`.
    fn place(&self, partition: PartitionId) -> usize {
        partition.number_of_topics().map_or(partition.0, |number| self.count + number) as usize
    }

    fn partition(&self, partition: PartitionId) -> Result<&Partition, HubError> {
        let found = self.named.get(partition).or_else(|| self.partitions.get(self.place(partition)));
        found.ok_or_else(|| HubError::NotFound(format!("partition {}", partition.0)))
    }

    fn existing(&self, partition: PartitionId) -> &Partition {
        self.partition(partition).expect("the partition exists")
    }

    /// A partition that has room for an append.
    fn with_room(&self, id: PartitionId) -> Result<&Partition, HubError> {
        let partition = self.partition(id)?;
        let (hub_bytes, level) = {
            let settings = &self.control.lock().settings;
            (settings.retention_bytes, settings.feature_level)
        };
        check_room(self.settings().streams(), id, partition.head().stored_bytes(), hub_bytes, level)?;
        Ok(partition)
    }

    /// Fails if the partition has no leader.
    fn led(&self, partition: PartitionId) -> Result<(), HubError> {
        match self.leader_and_term(partition) {
            Some((None, _)) => Err(HubError::Unavailable(format!("partition {}", partition.0))),
            _ => Ok(()),
        }
    }

    /// The partition of a device, a document or a consumer group.
    pub fn partition_of(&self, name: &str) -> PartitionId {
        partition_of_key(name.as_bytes(), self.count)
    }

    /// Reads of a partition's devices.
    pub fn devices(&self, partition: PartitionId) -> DeviceQuery<'_> {
        self.existing(partition).devices()
    }

    /// Reads of a partition's stream and its consumer groups.
    pub fn streams(&self, partition: PartitionId) -> StreamQuery<'_> {
        self.existing(partition).streams()
    }

    /// Answers as the leader of a partition does.
    ///
    /// # Errors
    /// As a leader's.
    pub fn answer(&self, number: PartitionId, request: Request) -> Result<DeviceAnswer, HubError> {
        let partition = self.partition(number)?;
        let state = |error: fleetline_state::StateError| HubError::Internal(error.to_string());
        let applied = partition.applied();
        let query = partition.devices();
        let answers = Answers { head: query.head().map_err(state)?, query, now_ms: self.now_ms() };
        let answer = match request {
            Request::Change(command) => DeviceAnswer::changed(partition.change(command, self.now_ms())?),
            Request::Connect(Connect { open, proof }) => {
                match answers.verify_proof(applied, &open.key, &proof).map_err(state)? {
                    Ok(verified) => {
                        let command = DeviceCommand::new(Op::OpenSession(verified.admit(open)));
                        DeviceAnswer::connected(verified, partition.change(command, self.now_ms())?)
                    }
                    Err(refusal) => DeviceAnswer::refused(refusal),
                }
            }
            Request::Verify(Verify { key, proof }) => {
                match answers.verify_proof(applied, &key, &proof).map_err(state)? {
                    Ok(verified) => DeviceAnswer { verified: Some(verified), ..DeviceAnswer::default() },
                    Err(refusal) => DeviceAnswer::refused(refusal),
                }
            }
            Request::Sync(sync) => {
                let gone = |place: &fleetline_devices::ConnectionPlace| {
                    place.node == sync.place.node && place.incarnation != sync.place.incarnation
                };
                let mut from = Some(Bytes::new());
                while let Some(at) = from {
                    let page = answers.ends(&at, gone).map_err(state)?;
                    if !page.rows.is_empty() {
                        let command = DeviceCommand::new(Op::Bulk(Bulk { ops: page.rows }));
                        partition.change(command, self.now_ms())?;
                    }
                    from = page.next;
                }
                DeviceAnswer { head: Some(query.head().map_err(state)?), ..DeviceAnswer::default() }
            }
            Request::Commit(commit) => {
                let committed = partition.commit(commit.clone(), self.now_ms());
                self.counts.commits.lock().push((number, commit, committed.is_ok()));
                DeviceAnswer { committed: Some(committed?), ..DeviceAnswer::default() }
            }
            Request::PublishOnce(PublishOnce { once, batch }) => {
                DeviceAnswer::changed(partition.publish_once(once, batch, self.now_ms())?)
            }
            Request::GuardedAppend(append) => {
                DeviceAnswer::changed(self.with_room(number)?.append_guarded(append, self.now_ms())?)
            }
            question => {
                let mut answer = answers.answer(&question).map_err(state)?.expect("the others are above");
                if matches!(question, Request::Documents(_)) {
                    answer.end = partition.head().next.0;
                }
                if matches!(question, Request::List(_)) {
                    self.counts.listed.fetch_add(answer.views.len() as u64, Ordering::SeqCst);
                }
                answer
            }
        };
        self.perform(partition)?;
        Ok(answer)
    }

    /// Performs a leader's work after a commit: it notifies gateways, and turns events into records.
    fn perform(&self, partition: &Partition) -> Result<(), HubError> {
        for effect in partition.effects() {
            match effect {
                Effect::Wake { place, epoch, wake, .. } => {
                    self.tell(&WakeCall { place, epoch, wake: WakeCall::number(wake) });
                }
                Effect::Callable(key) => self.callable.announce(partition.id, key),
                Effect::Outbox => {}
            }
        }
        if self.events_flow { self.drain_outbox(partition) } else { Ok(()) }
    }

    /// Turns all waiting events into records.
    fn drain_outbox(&self, partition: &Partition) -> Result<(), HubError> {
        let broken = |text: String| HubError::Internal(text);
        loop {
            let (first, events) =
                partition.devices().outbox(1000).map_err(|error| broken(error.to_string()))?;
            if events.is_empty() {
                return Ok(());
            }
            if let Some(batch) = events_batch(first, &events) {
                match partition.append(batch.clone(), self.now_ms()) {
                    Ok((appended, _)) if !appended.duplicate => {
                        let leader = self.leader(partition.id);
                        if let Some(node) =
                            leader.and_then(|node| self.nodes.lock().connections.get(&node).cloned())
                        {
                            node.disconnects().note_batch(&batch, &events);
                        }
                    }
                    // A concurrent call has already appended them.
                    Ok(_) | Err(HubError::OutOfSequence { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
        }
    }

    fn tell(&self, call: &WakeCall) {
        if self.silent.load(Ordering::SeqCst) {
            return;
        }
        let connections = self.nodes.lock().connections.get(&NodeId(call.place.node)).cloned();
        if let Some(connections) = connections {
            connections.wake(call);
        }
    }

    /// Sends a redundant notification to a device's session.
    pub fn wake_again(&self, device: &str, wake: Wake) {
        let session = self.view(&DeviceKey::device(device)).session.expect("the device has had a session");
        self.tell(&WakeCall { place: session.place, epoch: session.epoch, wake: WakeCall::number(wake) });
    }

    /// Changes a device; must be accepted.
    pub fn apply_to(&self, key: &DeviceKey, op: Op) -> DeviceReply {
        let request = Request::Change(DeviceCommand::new(op));
        let answer = self.answer(self.partition_of(&key.device), request).expect("the hub answers");
        let reply = answer.reply.expect("a change has a reply");
        assert_eq!(reply.error, None, "{}", key.text());
        reply
    }

    /// The leader's view of an identity, if it exists.
    pub fn find(&self, key: &DeviceKey) -> Option<DeviceView> {
        let ask = Ask { key: key.clone(), epoch: 0, after: 0, limit: 1 };
        let answer = self.answer(self.partition_of(&key.device), Request::Get(ask));
        answer.expect("the hub answers").views.pop()
    }

    /// The leader's view of an identity that must exist.
    pub fn view(&self, key: &DeviceKey) -> DeviceView {
        self.find(key).unwrap_or_else(|| panic!("{} is not registered", key.text()))
    }

    /// Removes a member from a consumer group, as its session timeout would.
    pub fn expire_member(&self, group: &str, member: MemberId) {
        let remove = StreamCommand::GroupRemove { group: group.to_owned(), members: vec![member] };
        let coordinator = self.existing(group_coordinator(group, self.count));
        coordinator.stream(&remove, Bytes::new()).expect("the group is there");
    }

    /// Stores a batch as its leader does.
    ///
    /// # Errors
    /// As a leader's.
    pub fn store(&self, partition: PartitionId, batch: Bytes) -> Result<(Appended, u32), HubError> {
        self.with_room(partition)?.append(batch, self.now_ms())
    }

    /// Stores records in one batch.
    pub fn store_records(&self, partition: PartitionId, records: &[EventRow]) {
        let mut builder = BatchBuilder::new(4 << 20);
        for record in records {
            push_event(&mut builder, record).expect("the record fits");
        }
        let batch = builder.finish(Producer::default(), Compression::None).expect("there are records");
        self.store(partition, batch).expect("the hub stores it");
    }

    /// All stored records of a partition.
    pub fn records_in(&self, partition: PartitionId) -> Vec<RecordView> {
        let partition = self.existing(partition);
        let head = partition.head();
        let batches = partition.all(head.start, head.next).expect("rows can be read");
        let records =
            |batch| BatchReader::new(batch).expect("a batch").map(|record| record.expect("a record"));
        batches.into_iter().flat_map(records).collect()
    }

    /// All stored records of devices, partition by partition.
    pub fn records(&self) -> Vec<RecordView> {
        let all = (0..self.count).flat_map(|number| self.records_in(PartitionId(number)));
        all.filter(|record| record.endpoints & endpoints::EVENTS == 0).collect()
    }

    /// Events that wait to become records.
    pub fn events(&self) -> Vec<EventRow> {
        let of = |partition: &Partition| partition.devices().outbox(100_000).expect("rows can be read").1;
        self.partitions.iter().flat_map(of).collect()
    }

    /// Deletes the batches before the batch that holds `first_kept`, as retention would.
    pub fn trim(&self, partition: u32, first_kept: u64) {
        self.existing(PartitionId(partition)).trim(Offset(first_kept)).expect("the record is there");
    }

    /// Loses whole batches for good, as damage on a disk would. Unlike [`MemoryHub::trim`], this keeps the earlier
    /// records and the partition's start.
    pub fn lose_records(&self, partition: u32, records: std::ops::Range<u64>) {
        self.existing(PartitionId(partition)).lose(Offset(records.start)..Offset(records.end));
    }

    /// Forgets all producers, as a partition does with long-idle producers.
    pub fn forget_producers(&self) {
        for id in self.partition_ids() {
            self.existing(id).forget_producers().expect("rows can be read");
        }
    }
}
