//! The driver: the Raft groups of a node, and their shared resources.
//!
//! The submodules are the parts of [`Driver`] that work on its groups and its transport.

mod election_counter;
mod fast_failover;
mod fetch_entries;
mod inbound;
mod leader_confirmation;
mod log_rollback;
mod lost_log;
mod network;
mod peer_calls;
mod quiesce;
mod snapshot_receiver;
mod snapshot_transfer;
mod torn_write;

pub use peer_calls::{CallError, PeerService};

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fleetline_log::NodeLog;
use fleetline_peer::MessageKind;
use fleetline_peer::pb::{self, forward_response::Outcome};
use fleetline_raft_group::{
    Command, Confirmed, Group, GroupConfig, GroupError, GroupOptions, Machine, ProposeError, Reply,
    SharedRounds, SnapshotStore, StateWrites,
};
use fleetline_raft_transport::{Lane, PeerHandler, PeerMessage, PeerTransport};
use fleetline_snapshot::Shortage;
use fleetline_state::{StateError, StateStore};
use fleetline_types::{GroupId, LogIndex, NodeId, Term, mutant, situation};
use futures::future::BoxFuture;
use parking_lot::RwLock;
use prost::Message;
use thiserror::Error;
use tokio::sync::mpsc;

use self::fast_failover::NoAnswer;
use self::fetch_entries::PeerFetcher;
use self::inbound::{Inbound, InboxItem};
use self::network::NetworkFactory;
use self::peer_calls::{CallLimits, OpenCalls};
use self::quiesce::Resting;
use self::snapshot_receiver::Receiving;
use self::torn_write::VoteRestriction;
use crate::heartbeats::Heartbeats;
use crate::messages;
use crate::send_schedule::Moments;
use crate::transfer_progress::{Transfer, Transfers};
use crate::transfer_rate::TransferRate;
use crate::transfer_slots::TransferSlots;

/// The components and options of a driver.
pub struct DriverOptions {
    /// This node.
    pub node: NodeId,
    /// Timings and bounds of all groups.
    pub config: GroupConfig,
    /// The node's log.
    pub log: Arc<dyn NodeLog>,
    /// The node's state store.
    pub store: Arc<dyn StateStore>,
}

/// One group of this node.
pub(crate) struct GroupEntry {
    pub(crate) group: Group,
    pub(crate) inbox: mpsc::Sender<InboxItem>,
    pub(crate) calls: OpenCalls,
    pub(crate) receiving: Receiving,
    pub(crate) torn: Arc<VoteRestriction>,
    pub(crate) elections: election_counter::Elections,
}

/// Why a forwarded command has no reply.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ForwardError {
    /// Nothing was proposed: no leader could be found in time.
    #[error("no leader of group {group} could be found: {reason}")]
    NoLeader {
        /// Which group.
        group: GroupId,
        /// The last reason.
        reason: String,
    },
    /// It was proposed and may or may not be committed.
    #[error("outcome of a command forwarded to group {group} is unknown: {reason}")]
    Unknown {
        /// Which group.
        group: GroupId,
        /// The cause.
        reason: String,
    },
}

/// How long groups may take to stop: they wait for what they gave to the log, and a disk that is stuck must
/// not keep the process.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait before a node that wasn't reached is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Runs the groups of a node.
#[derive(derive_more::Debug)]
#[debug("Driver(node {})", options.node)]
pub struct Driver {
    options: DriverOptions,
    transport: Arc<dyn PeerTransport>,
    heartbeats: Arc<Heartbeats>,
    /// When deferred appends are sent.
    moments: Moments,
    rounds: Arc<SharedRounds>,
    state_writes: Arc<StateWrites>,
    fetcher: Arc<PeerFetcher>,
    groups: RwLock<BTreeMap<GroupId, Arc<GroupEntry>>>,
    service: std::sync::OnceLock<Arc<dyn PeerService>>,
    calls: CallLimits,
    /// This node is about to stop.
    leaves: AtomicBool,
    /// The peers that are told that this node can't lead.
    declined: RwLock<BTreeSet<NodeId>>,
    /// The groups for which this node refuses the proposals of its peers.
    held: RwLock<BTreeSet<GroupId>>,
    /// The bytes of admitted entries that have not been acknowledged yet.
    arriving_bytes: Arc<AtomicU64>,
    /// Snapshots that this node sends.
    transfers: Arc<Transfers>,
    /// How fast it sends them.
    pace: Arc<TransferRate>,
    transfer_slots: Arc<TransferSlots>,
    /// Tracks quiescent groups. Set when quiescence is enabled.
    resting: std::sync::OnceLock<Arc<Resting>>,
}

impl Driver {
    /// A driver without groups. `connect` gets the handler for what peers send and makes the
    /// transport of it.
    ///
    /// # Errors
    /// Those of `connect`.
    pub async fn start<E>(
        options: DriverOptions,
        connect: impl AsyncFnOnce(Arc<dyn PeerHandler>) -> Result<Arc<dyn PeerTransport>, E>,
    ) -> Result<Arc<Driver>, E> {
        // The handler needs the driver and the driver the transport: the handler learns of it last.
        let handler = Arc::new(Inbound::default());
        let transport = connect(handler.clone()).await?;
        let linger = (options.config.heartbeat / 20).min(Duration::from_millis(15));
        let heartbeats = Heartbeats::new(transport.clone(), linger);
        let pace = Arc::new(TransferRate::new(options.log.clone()));
        let driver = Arc::new_cyclic(|weak| Driver {
            options,
            transport,
            heartbeats,
            moments: Moments::from_now(),
            rounds: Arc::default(),
            state_writes: Arc::default(),
            fetcher: Arc::new(PeerFetcher::new(weak.clone())),
            groups: RwLock::new(BTreeMap::new()),
            service: std::sync::OnceLock::new(),
            calls: CallLimits::default(),
            leaves: AtomicBool::new(false),
            declined: RwLock::default(),
            held: RwLock::default(),
            arriving_bytes: Arc::default(),
            transfers: Arc::default(),
            pace,
            transfer_slots: Arc::default(),
            resting: std::sync::OnceLock::new(),
        });
        handler.driver.get_or_init(|| Arc::downgrade(&driver));
        Ok(driver)
    }

    /// Starts a group's replica on this node, from what is stored.
    ///
    /// # Errors
    /// When what is stored can't be read.
    pub async fn start_group(
        self: &Arc<Self>,
        group: GroupId,
        machine: Box<dyn Machine>,
        snapshots: Arc<SnapshotStore>,
    ) -> Result<Group, GroupError> {
        let options = GroupOptions {
            group,
            node: self.options.node,
            config: self.options.config.clone(),
            log: self.options.log.clone(),
            store: self.options.store.clone(),
            snapshots: snapshots.clone(),
            machine,
            fetcher: self.fetcher.clone(),
        };
        let network = NetworkFactory {
            group,
            node: self.options.node,
            transport: self.transport.clone(),
            heartbeats: self.heartbeats.clone(),
            moments: self.moments,
            hurry: Arc::default(),
            config: self.options.config.clone(),
            snapshots,
            acknowledged: Arc::default(),
            transfers: self.transfers.clone(),
            pace: self.pace.clone(),
            transfer_slots: self.transfer_slots.clone(),
            driver: Arc::downgrade(self),
        };
        let torn = Arc::new(VoteRestriction::new(self.options.log.as_ref(), group));
        let started = self.start_raft(options, network).await?;
        let inbox = inbound::start_inbox(started.clone());
        let calls = OpenCalls::start(&started);
        let entry = GroupEntry {
            group: started.clone(),
            inbox,
            calls,
            receiving: Receiving::default(),
            torn,
            elections: Default::default(),
        };
        let entry = Arc::new(entry);
        self.groups.write().insert(group, entry.clone());
        lost_log::watch(self, started.clone());
        torn_write::watch(self, &entry);
        snapshot_receiver::watch_leftover(&entry).await;
        Ok(started)
    }

    /// An `async fn` is compiled in each crate that awaits it, with that crate's optimization level. This future contains
    /// all of openraft, so it is boxed: openraft is then compiled once, in this crate.
    #[inline(never)]
    fn start_raft(
        &self,
        options: GroupOptions,
        network: NetworkFactory,
    ) -> BoxFuture<'static, Result<Group, GroupError>> {
        Box::pin(Group::start_on_node(options, network, self.rounds.clone(), self.state_writes.clone()))
    }

    /// Snapshots that this node sends now.
    pub fn transfers(&self) -> Vec<Transfer> {
        self.transfers.list()
    }

    /// The replicas of this node that can't catch up, because their snapshots don't fit on its disk.
    pub fn space_shortages(&self) -> Vec<Shortage> {
        // All groups share one snapshot directory.
        let any = self.groups.read().values().next().cloned();
        let now = tokio::time::Instant::now().into_std();
        any.map(|entry| entry.group.snapshots().dir().shortages(now)).unwrap_or_default()
    }

    /// Limits how many snapshots this node sends to one peer at a time. Only the first call has an effect.
    pub fn limit_transfers(&self, per_peer: usize) {
        self.transfer_slots.set_limit(per_peer);
    }

    /// Limits how many bytes a second this node sends to fill replicas at others; 0: no limit.
    pub fn fill_replicas_at(&self, bytes_per_second: u64) {
        self.pace.set(bytes_per_second);
    }

    /// Stops a group's replica on this node and keeps its stored data.
    pub async fn stop_group(&self, group: GroupId) {
        let entry = self.groups.write().remove(&group);
        if let Some(entry) = entry {
            entry.group.stop().await;
        }
    }

    /// Stops all groups and closes the transport. A group that does not stop within ten seconds is abandoned.
    /// Everything that it acknowledged is already on disk.
    pub async fn shutdown(&self) {
        let groups = std::mem::take(&mut *self.groups.write());
        let stopped = futures::future::join_all(groups.values().map(|entry| entry.group.stop()));
        if tokio::time::timeout(STOP_TIMEOUT, stopped).await.is_err() {
            tracing::error!(
                seconds = STOP_TIMEOUT.as_secs(),
                "groups did not stop in time: is the log's disk stuck?"
            );
        }
        self.transport.shutdown().await;
    }

    /// This node.
    pub fn node(&self) -> NodeId {
        self.options.node
    }

    /// Deferred appends leave at multiples of 50 ms from this instant. Timers that expire then need no wake-up of their own.
    pub fn timer_origin(&self) -> tokio::time::Instant {
        self.moments.origin
    }

    /// Timings and bounds of the groups.
    pub(crate) fn config(&self) -> &GroupConfig {
        &self.options.config
    }

    /// The node's log.
    pub fn log(&self) -> &Arc<dyn NodeLog> {
        &self.options.log
    }

    /// The node's state store.
    pub fn store(&self) -> &Arc<dyn StateStore> {
        &self.options.store
    }

    /// The applied changes that wait for the state store.
    pub fn state_writes(&self) -> &Arc<StateWrites> {
        &self.state_writes
    }

    /// The links to peers.
    pub fn transport(&self) -> &Arc<dyn PeerTransport> {
        &self.transport
    }

    /// A group of this node.
    pub fn group(&self, group: GroupId) -> Option<Group> {
        self.entry(group).map(|entry| entry.group.clone())
    }

    /// How many elections the local replica of a group has started since its start, without planned handovers.
    pub fn unplanned_elections(&self, group: GroupId) -> u64 {
        self.entry(group).map_or(0, |entry| entry.elections.count())
    }

    /// All groups of this node.
    pub fn groups(&self) -> Vec<Group> {
        self.groups.read().values().map(|entry| entry.group.clone()).collect()
    }

    /// Flushes the state, and notes in each group how far its log is covered by that.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn flush_state(&self) -> Result<(), StateError> {
        let applied = self.groups().into_iter().filter_map(|group| {
            let index = group.applied().borrow().as_ref()?.index;
            (group.flushed() != Some(index)).then_some((group, index))
        });
        let applied: Vec<(Group, LogIndex)> = applied.collect();
        let Some((group, _)) = applied.first() else { return Ok(()) };
        let store = self.store().clone();
        group.snapshots().blocking().run(move || store.flush()).await?;
        applied.into_iter().for_each(|(group, index)| group.set_flushed(index));
        Ok(())
    }

    /// Marks this node as about to stop. Peers that probe it learn that, and do not transfer leadership back to it.
    /// Nothing else changes.
    pub fn leave(&self) {
        self.leaves.store(true, Ordering::Relaxed);
    }

    /// Makes [`Driver::votes`] false for this node when one of `peers` asks, so that they transfer no leadership to it.
    /// Elections are not affected. Each call replaces the previous set.
    pub fn decline_leadership_from(&self, peers: BTreeSet<NodeId>) {
        *self.declined.write() = peers;
    }

    /// Sets whether this node refuses the commands that peers forward to a group. The peers try again until their time limit.
    pub fn hold_proposals(&self, group: GroupId, holds: bool) {
        if holds {
            self.held.write().insert(group);
        } else {
            self.held.write().remove(&group);
        }
    }

    /// See [`Driver::hold_proposals`].
    pub fn holds_proposals(&self, group: GroupId) -> bool {
        self.held.read().contains(&group)
    }

    /// Whether `peer` answers within `limit`, and isn't about to stop.
    pub async fn probe(&self, peer: NodeId, limit: Duration) -> bool {
        self.heartbeats.probe(peer, limit).await
    }

    /// Whether the replica of `group` on `node` votes, and can therefore lead. A replica that has lost its log
    /// accepts entries but does not vote until it has recovered. No response within `limit` counts as no. An unsent
    /// request is retried, because a link that has just failed backs off before it reconnects.
    pub async fn votes(&self, node: NodeId, group: GroupId, limit: Duration) -> bool {
        if node == self.options.node {
            return self.voting_entry(group).is_ok();
        }
        let answer = async {
            loop {
                match fast_failover::last_of(self, node, group, Term(0), None).await {
                    Err(NoAnswer::Unreached) => tokio::time::sleep(RETRY_DELAY).await,
                    answer => return answer.is_ok(),
                }
            }
        };
        tokio::time::timeout(limit, answer).await.unwrap_or(false)
    }

    /// The membership and last entry of `group`, from its leader and confirmed by a majority after this call. Asks
    /// `nodes` and the local replica.
    ///
    /// # Errors
    /// If none of them is a leader that responds within `time_limit`.
    pub async fn confirm(
        self: &Arc<Self>,
        group: GroupId,
        nodes: &BTreeSet<NodeId>,
        time_limit: Duration,
    ) -> Result<Confirmed, String> {
        leader_confirmation::ask(self, group, nodes, time_limit).await
    }

    /// Proposes a command on the group's leader. Tries this node, the known leader and `candidates` until `time_limit`
    /// has elapsed.
    pub async fn propose_anywhere(
        &self,
        group: GroupId,
        command: Command,
        candidates: &BTreeSet<NodeId>,
        time_limit: Duration,
    ) -> Result<Reply, ForwardError> {
        let deadline = tokio::time::Instant::now() + time_limit;
        let mut hint = None;
        let mut reason = "nobody is known to have a replica".to_owned();
        loop {
            let known = self.group(group).and_then(|group| group.status().leader);
            let first = hint.take().or(known);
            let asked: Vec<NodeId> = first.into_iter().chain(candidates.iter().copied()).collect();
            for node in asked {
                match self.propose_on(node, group, command.clone(), deadline).await {
                    Ok(reply) => return Ok(reply),
                    Err(ProposeError::NotLeader { leader, .. }) => {
                        reason = format!("{node} does not lead it");
                        hint = leader.filter(|leader| *leader != node);
                    }
                    Err(ProposeError::Unknown { reason, .. }) => {
                        return Err(ForwardError::Unknown { group, reason });
                    }
                    Err(error) => reason = error.to_string(),
                }
                if hint.is_some() {
                    break;
                }
            }
            if tokio::time::Instant::now() >= deadline {
                return Err(ForwardError::NoLeader { group, reason });
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn propose_on(
        &self,
        node: NodeId,
        group: GroupId,
        command: Command,
        deadline: tokio::time::Instant,
    ) -> Result<Reply, ProposeError> {
        let refused = |reason: String| ProposeError::Refused { group, reason };
        if node == self.options.node {
            let here = self.group(group).ok_or_else(|| refused("it has no replica here".to_owned()))?;
            return match tokio::time::timeout_at(deadline, here.propose(command)).await {
                Ok(answer) => answer,
                Err(_) => Err(ProposeError::Unknown { group, reason: "no answer in time".to_owned() }),
            };
        }
        let head = pb::Forward { head_len: command.head.len() as u32, body_len: command.body.len() as u32 };
        let body = [command.head, command.body].into_iter().filter(|part| !part.is_empty()).collect();
        let kind = MessageKind::Forward as u8;
        let message = PeerMessage { group, kind, head: head.encode_to_vec().into(), body };
        let sent = tokio::time::timeout_at(deadline, self.transport.send(node, Lane::Control, message)).await;
        let reply = match sent {
            Ok(Ok(reply)) => reply,
            Ok(Err(error)) => return Err(refused(error.to_string())),
            Err(_) => return Err(refused(format!("{node} can't be reached in time"))),
        };
        let unknown = |reason: String| ProposeError::Unknown { group, reason };
        let answer = tokio::time::timeout_at(deadline, reply)
            .await
            .map_err(|_| unknown(format!("{node} did not answer in time")))?
            .map_err(|error| unknown(error.to_string()))?;
        let head: pb::ForwardResponse =
            messages::decode(&answer).map_err(|error| unknown(error.to_string()))?;
        match head.outcome() {
            Outcome::Done => Ok(Reply(messages::whole_body(answer.body))),
            Outcome::NotLeader => {
                let leader = (head.leader != 0).then_some(NodeId(head.leader));
                Err(ProposeError::NotLeader { group, leader })
            }
            Outcome::Refused => Err(refused(head.reason)),
            Outcome::Unknown | Outcome::Unspecified => Err(unknown(head.reason)),
        }
    }

    pub(crate) fn entry(&self, group: GroupId) -> Option<Arc<GroupEntry>> {
        self.groups.read().get(&group).cloned()
    }

    /// A group that may vote: not one whose disk has demonstrably forgotten.
    pub(crate) fn voting_entry(&self, group: GroupId) -> Result<Arc<GroupEntry>, String> {
        let entry = self.entry(group).ok_or_else(|| format!("group {group} has no replica on this node"))?;
        if self.options.log.state(group).amnesia && !mutant("a replica that has forgotten votes") {
            situation("a replica that has forgotten is asked for its vote");
            return Err(format!(
                "this disk lost entries of group {group}, so the replica may not vote until it has caught up"
            ));
        }
        Ok(entry)
    }

    pub(crate) fn heartbeats(&self) -> &Arc<Heartbeats> {
        &self.heartbeats
    }

    /// The other replicas of a group. A starting replica does not know them yet, but may need to fetch a damaged
    /// entry to start. It then gets all peers, and those without a replica say so.
    pub(crate) fn peers_of(&self, group: GroupId) -> Vec<NodeId> {
        let Some(group) = self.group(group) else {
            return self.transport.peers();
        };
        let status = group.status();
        fetch_entries::others(status.voters, status.learners, self.options.node)
    }

    pub(crate) fn peer_is_up(self: &Arc<Self>, node: NodeId) {
        let driver = self.clone();
        tokio::spawn(async move {
            for group in driver.groups().into_iter().filter(Group::is_leader) {
                // Don't let replication to a peer that is back sleep out its back-off.
                if let Err(error) = group.raft().trigger().reset_backoff([node.0]).await {
                    tracing::debug!(group = %group.id(), %error, "could not reset back-off");
                }
            }
        });
    }

    pub(crate) fn peer_is_down(self: &Arc<Self>, node: NodeId) {
        if let Some(resting) = self.resting.get() {
            resting.peer_died(self, node);
        }
        fast_failover::peer_died(self, node);
    }
}

pub(crate) fn forward_refused(reason: String) -> pb::ForwardResponse {
    pb::ForwardResponse { outcome: Outcome::Refused as i32, reason, ..pb::ForwardResponse::default() }
}

/// The answer to a forwarded command: head and body.
pub(crate) fn forward_answer(answer: Result<Reply, ProposeError>) -> (pb::ForwardResponse, Vec<Bytes>) {
    let (outcome, leader, reason, body) = match answer {
        Ok(Reply(body)) => (Outcome::Done, None, String::new(), vec![body]),
        Err(ProposeError::NotLeader { leader, .. }) => {
            (Outcome::NotLeader, leader, String::new(), Vec::new())
        }
        Err(ProposeError::Unknown { reason, .. }) => (Outcome::Unknown, None, reason, Vec::new()),
        Err(error) => (Outcome::Refused, None, error.to_string(), Vec::new()),
    };
    let leader = leader.map_or(0, |leader| leader.0);
    (pb::ForwardResponse { outcome: outcome as i32, leader, reason }, body)
}
