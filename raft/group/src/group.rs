//! The handle of a running Raft group.

mod lost_entries;
mod membership;
mod quiesce;
mod retention;
mod slow_links;
mod ticks;

use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use fleetline_log::NodeLog;
use fleetline_state::StateStore;
use fleetline_types::{GroupId, LogId, LogIndex, NodeId, Term, mutant, situation};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, InitializeError, RaftError};
use openraft::network::{NetSnapshot, RaftNetworkFactory};
use openraft::raft::TransferLeaderRequest;
use openraft::raft::linearizable_read::Linearizer;
use openraft::{RaftMetrics, ReadPolicy};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::clock::{GroupClock, real_now};
use crate::command::{Command, Reply};
use crate::config::GroupConfig;
use crate::convert::{log_id_to_raft, vote_parts};
use crate::durable_index::DurableMark;
use crate::error::{GroupError, ProposeError};
use crate::log_repair::{forget_mixture, keep_before_lost_tail, mend, unreadable};
use crate::log_store::{EntryFetcher, LogStore};
use crate::machine::Machine;
use crate::proposal_batching::{Proposals, Urgency};
use crate::read_index::{Confirmations, ReadRounds};
use crate::shared_rounds::SharedRounds;
use crate::shared_task::SharedTask;
use crate::snapshots::SnapshotStore;
use crate::state_machine::{Raft, StateMachine, read_applied};
use crate::state_writes::StateWrites;
use crate::types::{LogIdOf, Membership, SnapshotHandle, TypeConfig, Vote};

pub use quiesce::Standing;

/// The maximum bytes of a command's head, as limited by the log entry format.
const HEAD_BYTES_MAX: usize = u16::MAX as usize;
/// For so many appends a reader counts as being there.
const READER_APPENDS: u32 = 256;

/// The components and options of a group.
pub struct GroupOptions {
    /// Which group.
    pub group: GroupId,
    /// This node.
    pub node: NodeId,
    /// Timings and bounds.
    pub config: GroupConfig,
    /// The node's log.
    pub log: Arc<dyn NodeLog>,
    /// The node's state store.
    pub store: Arc<dyn StateStore>,
    /// The group's snapshots.
    pub snapshots: Arc<SnapshotStore>,
    /// Its state machine.
    pub machine: Box<dyn Machine>,
    /// Where damaged entries come from.
    pub fetcher: Arc<dyn EntryFetcher>,
}

/// How far behind a follower or learner is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaLag {
    /// Which node.
    pub node: NodeId,
    /// The last entry it is known to have.
    pub matched: Option<LogIndex>,
}

/// A group at a moment, from this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupStatus {
    /// The term.
    pub term: Term,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// This node leads.
    pub is_leader: bool,
    /// Voters of the newest membership (of both configs while one is changing).
    pub voters: BTreeSet<NodeId>,
    /// A change of the voters is half way.
    pub joint: bool,
    /// Learners of the newest membership.
    pub learners: BTreeSet<NodeId>,
    /// The last entry in this node's log.
    pub last: Option<LogIndex>,
    /// The last applied entry.
    pub applied: Option<LogIndex>,
    /// On the leader: the replication progress of each other replica.
    pub replicas: Vec<ReplicaLag>,
    /// Consensus has stopped, and why.
    pub stopped: Option<String>,
}

/// A leader's view of its group, confirmed by a majority after the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Confirmed {
    /// The entry that set the members; committed.
    pub membership: LogIdOf,
    /// The members as that entry sets them.
    pub config: Membership,
    /// The leader's last entry.
    pub last: LogId,
}

impl Confirmed {
    /// Whether `node` is a voter or learner.
    pub fn has_member(&self, node: NodeId) -> bool {
        let mut members = self.config.voter_ids().chain(self.config.learner_ids());
        members.any(|member| member == node.0)
    }
}

/// A running group. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("Group({} on {})", parts.group, parts.node)]
pub struct Group {
    parts: Arc<GroupParts>,
}

impl Deref for Group {
    type Target = GroupParts;

    fn deref(&self) -> &GroupParts {
        &self.parts
    }
}

/// The state that all handles of a group share.
pub struct GroupParts {
    group: GroupId,
    node: NodeId,
    raft: Raft,
    log: Arc<dyn NodeLog>,
    log_store: LogStore,
    snapshots: Arc<SnapshotStore>,
    applied: watch::Receiver<Option<LogId>>,
    /// The index after the last entry whose changes are known to be flushed. It resets when the replica is removed
    /// and added again.
    flushed: AtomicU64,
    read_rounds: Arc<ReadRounds<Result<Linearizer<TypeConfig>, ProposeError>>>,
    confirmations: Arc<Confirmations>,
    proposals: Arc<Proposals>,
    rest: quiesce::Quiescence,
    timing: Arc<slow_links::Timing>,
    task: SharedTask,
    /// Appends for which the last reader still counts.
    reader: AtomicU32,
}

impl Group {
    /// Starts a group from what is stored. A group that has never had a member waits until it is
    /// initialised or a leader sends it something. A replica whose disk may have lost entries doesn't campaign until
    /// [`Group::may_campaign`] allows it.
    ///
    /// # Errors
    /// When its log or state can't be read, or a complete snapshot can't be installed. After
    /// [`GroupError::Damaged`] it may be tried again: peers may be up by then.
    pub async fn start<N>(options: GroupOptions, network: N) -> Result<Group, GroupError>
    where
        N: RaftNetworkFactory<TypeConfig>,
        N::Network: NetSnapshot<TypeConfig, SnapshotData = SnapshotHandle>,
    {
        Group::start_sharing(options, network, Arc::default()).await
    }

    /// Like [`Group::start`], for a group that shares small rounds with the other groups of its node.
    ///
    /// # Errors
    /// Those of [`Group::start`].
    pub async fn start_sharing<N>(
        options: GroupOptions,
        network: N,
        rounds: Arc<SharedRounds>,
    ) -> Result<Group, GroupError>
    where
        N: RaftNetworkFactory<TypeConfig>,
        N::Network: NetSnapshot<TypeConfig, SnapshotData = SnapshotHandle>,
    {
        Group::start_on_node(options, network, rounds, Arc::default()).await
    }

    /// Like [`Group::start_sharing`], for a group that also shares the node's queue for a stalled state store.
    ///
    /// # Errors
    /// Those of [`Group::start`].
    pub async fn start_on_node<N>(
        options: GroupOptions,
        network: N,
        rounds: Arc<SharedRounds>,
        writes: Arc<StateWrites>,
    ) -> Result<Group, GroupError>
    where
        N: RaftNetworkFactory<TypeConfig>,
        N::Network: NetSnapshot<TypeConfig, SnapshotData = SnapshotHandle>,
    {
        let GroupOptions { group, node, config, log, store, snapshots, machine, fetcher } = options;
        if log.state(group).removed {
            // A removal that a crash cut short, or whose effects on the rows were not durable yet.
            snapshots.forget().await?;
        }
        let damage = snapshots.redo_install().await?;
        let append_bytes_max = config.append_bytes_max;
        let durable = Arc::new(DurableMark::new(None));
        let blocking = snapshots.blocking();
        let (published, applied) = watch::channel(None);
        let (lost, wanted) = watch::channel(None);
        let mut log_store = LogStore {
            group,
            log: log.clone(),
            durable,
            fetcher,
            append_bytes_max,
            blocking,
            applied: applied.clone(),
            lost: Arc::new(lost),
            reader_epoch: 0,
            saved_vote: Arc::default(),
        };
        match damage {
            Some(damage) => forget_mixture(&log_store, &snapshots, &damage).await?,
            None => {
                let (applied, membership) = read_applied(store.as_ref(), group)?;
                if membership.membership().voter_ids().eq([node.0]) {
                    keep_before_lost_tail(log.as_ref(), group, applied).await?;
                }
                mend(&log_store, &snapshots, applied).await?;
            }
        }
        log_store.durable = Arc::new(DurableMark::new(log.state(group).durable));
        let read = log_store.clone();
        let durable = log_store.durable.clone();
        let machine =
            StateMachine::open(group, machine, store, writes, durable, snapshots.clone(), published)?;
        let clock = GroupClock::new(&config);
        let is_batched_by_log = !config.ack_delay.is_zero();
        let config = config.to_openraft(group.to_string())?;
        let raft = async {
            Raft::build(node.0, config, network, log_store.clone(), machine).await.inspect(|raft| {
                // A first member that has regained only its earliest entries would elect itself at the first tick.
                if log.state(group).amnesia {
                    raft.runtime_config().elect(false);
                }
                raft.run();
            })
        };
        let task = SharedTask::default();
        let raft = task.clone().scope(clock.clone().scope(raft)).await;
        let raft = raft.map_err(|error| unreadable(&read, error.to_string()))?;
        let read_rounds = ReadRounds::new();
        let proposals = Proposals::new(raft.clone(), rounds, is_batched_by_log);
        let parts = GroupParts {
            group,
            node,
            raft,
            log,
            log_store,
            snapshots,
            applied,
            flushed: AtomicU64::new(0),
            read_rounds,
            confirmations: Arc::default(),
            proposals,
            rest: quiesce::Quiescence::default(),
            timing: slow_links::Timing::new(clock),
            task,
            reader: AtomicU32::new(0),
        };
        let started = Group { parts: Arc::new(parts) };
        tokio::spawn(started.clone().pass_over_lost(wanted));
        Ok(started)
    }

    /// Which group this is.
    pub fn id(&self) -> GroupId {
        self.group
    }

    /// openraft's handle, for the peer requests that `raft/driver` passes on.
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Runs a future in the task of the replica's consensus, where the two wake each other cheaply. It must not block, not
    /// even in `block_in_place`.
    pub fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        drop(self.task.spawn(future));
    }

    /// The group's snapshots.
    pub fn snapshots(&self) -> &Arc<SnapshotStore> {
        &self.snapshots
    }

    /// Creates a new group with these voters. Does nothing if the log has entries of the group, or if this disk may
    /// have lost them. A recreated group would elect itself and continue without its acknowledged entries.
    pub async fn initialize(&self, voters: &BTreeSet<NodeId>) -> Result<(), GroupError> {
        let initialized = self.raft.is_initialized().await.map_err(|e| GroupError::Raft(e.to_string()))?;
        if initialized {
            return Ok(());
        }
        if self.log.state(self.group).amnesia {
            tracing::error!(group = %self.group, "group is not recreated, because this disk may have lost its entries");
            return Ok(());
        }
        let voters: BTreeSet<u64> = voters.iter().map(|node| node.0).collect();
        match self.raft.initialize(voters).await {
            // Another voter's request may have arrived since the check above.
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(GroupError::Raft(error.to_string())),
        }
    }

    /// Proposes a command and waits until it is applied here.
    ///
    /// Cancellation-safe in the sense that a dropped call leaves the outcome unknown.
    ///
    /// # Errors
    /// `Refused` for a head that the log can't hold; the others as their documentation says.
    pub async fn propose(&self, command: Command) -> Result<Reply, ProposeError> {
        self.propose_as(command, Urgency::Immediate).await
    }

    /// Like [`Group::propose`], for a batch of records. On a busy node, a small batch can wait for a [shared round](SharedRounds).
    ///
    /// # Errors
    /// Those of [`Group::propose`].
    pub async fn propose_records(&self, command: Command) -> Result<Reply, ProposeError> {
        self.propose_as(command, Urgency::MayShare).await
    }

    /// Whether this leader's recent proposals all came from [`Group::propose_records`].
    pub fn proposes_only_records(&self) -> bool {
        self.proposals.has_only_records()
    }

    async fn propose_as(&self, command: Command, urgency: Urgency) -> Result<Reply, ProposeError> {
        if command.head.len() > HEAD_BYTES_MAX {
            // The log would refuse the entry, and an append that fails stops the replica.
            let reason = format!("head of {} bytes, at most {HEAD_BYTES_MAX}", command.head.len());
            return Err(ProposeError::Refused { group: self.group, reason });
        }
        if let Some(error) = self.why_stopped() {
            return Err(self.stopped(error));
        }
        let answer = {
            let _turn = self.turn().await;
            self.proposals.propose(command, urgency)
        };
        match answer.await {
            Ok(Ok(response)) => Ok(response.data),
            Ok(Err(ClientWriteError::ForwardToLeader(to))) => Err(self.not_leader(to.leader_id)),
            Ok(Err(error)) => Err(self.unknown(error.to_string())),
            Err(_) => {
                situation("a replica stops while a proposal is open");
                Err(self.unknown("group stopped while the proposal was open".to_owned()))
            }
        }
    }

    /// Returns once everything committed before the call is applied here, so that a read of the
    /// state after it is linearizable. Only the leader can say. Calls at the same time share rounds.
    pub async fn read_barrier(&self) -> Result<(), ProposeError> {
        let this = self.clone();
        let round = move || {
            let this = this.clone();
            async move { this.read_index().await }
        };
        let linearizer = self.read_rounds.next(round).await;
        let linearizer =
            linearizer.unwrap_or_else(|| Err(self.stopped("its reads have ended".to_owned())))?;
        if mutant("a read doesn't wait until what it must see is applied") {
            return Ok(());
        }
        linearizer.await_ready(&self.raft).await.map(drop).map_err(|error| self.stopped(error.to_string()))
    }

    /// Whether a [read](Group::read_barrier) waits for the answers of the followers.
    pub fn has_waiting_reads(&self) -> bool {
        self.read_rounds.is_running()
    }

    /// One round to the followers: how far must be applied for reads that were asked for before it.
    async fn read_index(&self) -> Result<Linearizer<TypeConfig>, ProposeError> {
        if self.is_leader() {
            self.wake();
        }
        let begun = real_now();
        // Only the answers to requests from before `begun` can cause a repetition, and their number is limited.
        loop {
            let term = self.leader().1;
            let linearizer = self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await.map_err(|error| {
                match error.forward_to_leader() {
                    Some(to) => self.not_leader(to.leader_id),
                    None => self.stopped(error.to_string()),
                }
            })?;
            if self.is_confirmed_since(term, begun) || mutant("answers from before a read confirm it") {
                return Ok(linearizer);
            }
        }
    }

    fn is_confirmed_since(&self, term: Term, since: Instant) -> bool {
        let membership = self.raft.metrics().borrow_watched().membership_config.clone();
        let halves = membership.membership().get_joint_config();
        halves.iter().all(|voters| self.confirmations.has_majority(voters, self.node, term, since))
    }

    /// Notes that `peer` has accepted this replica as the leader of `term`, in its answer to a request that left at `sent`.
    /// Reads depend on it, so call it before openraft gets the answer.
    pub fn note_confirmation(&self, peer: NodeId, term: Term, sent: Instant) {
        self.confirmations.note(peer, term, sent);
    }

    /// The committed, non-joint membership and the last entry, confirmed by a majority. Only the leader can answer.
    ///
    /// # Errors
    /// Also while the members change.
    pub async fn confirm(&self) -> Result<Confirmed, ProposeError> {
        let before = self.raft.metrics().borrow_watched().membership_config.clone();
        self.read_barrier().await?;
        let metrics = self.raft.metrics().borrow_watched().clone();
        let settled = metrics.membership_config.log_id() == metrics.committed_membership_config.log_id();
        let refused = |reason: &str| ProposeError::Refused { group: self.group, reason: reason.to_owned() };
        if !settled || before.log_id() != metrics.membership_config.log_id() {
            situation("a leader is asked how far its log goes while its members change");
            return Err(refused("its members are changing"));
        }
        let set_at = *before.log_id();
        let (Some(membership), Some(last)) = (set_at, self.log.state(self.group).last) else {
            return Err(refused("it has no members yet"));
        };
        Ok(Confirmed { membership, config: before.membership().clone(), last })
    }

    /// The last applied entry, as a value to wait on.
    pub fn applied(&self) -> watch::Receiver<Option<LogId>> {
        self.applied.clone()
    }

    /// Notes that this replica has a consumer, which should learn of commits promptly.
    pub fn note_reader(&self) {
        self.reader.store(READER_APPENDS, Ordering::Relaxed);
    }

    /// Whether this replica had a consumer recently. Called once per append. Always true for the control group, which
    /// every node follows.
    pub fn has_reader(&self) -> bool {
        let less = |left: u32| left.checked_sub(1);
        self.group == GroupId::CONTROL
            || self.reader.try_update(Ordering::Relaxed, Ordering::Relaxed, less).is_ok()
    }

    /// Changes whenever term, leader, membership or progress do.
    pub async fn status_changed(&self) {
        let mut metrics = self.raft.server_metrics();
        if metrics.changed().await.is_err() {
            tracing::debug!(group = %self.group, "group has stopped, so its status no longer changes");
        }
    }

    /// The group at this moment.
    pub fn status(&self) -> GroupStatus {
        let metrics = self.raft.metrics();
        let metrics: RaftMetrics<TypeConfig> = metrics.borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let nodes = |ids: &mut dyn Iterator<Item = u64>| ids.map(NodeId).collect::<BTreeSet<_>>();
        let replicas = metrics.replication.unwrap_or_default().into_iter().map(|(node, matched)| {
            ReplicaLag { node: NodeId(node), matched: matched.map(|id| LogIndex(id.index)) }
        });
        GroupStatus {
            term: Term(metrics.current_term),
            leader: metrics.current_leader.map(NodeId),
            is_leader: metrics.current_leader == Some(self.node.0),
            voters: nodes(&mut membership.voter_ids()),
            joint: membership.get_joint_config().len() > 1,
            learners: nodes(&mut membership.learner_ids()),
            last: metrics.last_log_index.map(LogIndex),
            applied: metrics.last_applied.map(|id| LogIndex(id.index)),
            replicas: replicas.collect(),
            stopped: metrics.running_state.err().map(|error| error.to_string()),
        }
    }

    /// The leader and the term, as in [`Group::status`] but without copying the rest.
    pub fn leader(&self) -> (Option<NodeId>, Term) {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.current_leader.map(NodeId), Term(metrics.current_term))
    }

    /// Why the replica has stopped; `None` as long as it runs.
    pub fn why_stopped(&self) -> Option<String> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.running_state.as_ref().err().map(ToString::to_string)
    }

    /// Whether the group has no other voter or learner, so that nothing can repair this replica.
    pub fn is_only_replica(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        self.is_only_one_of(metrics.membership_config.nodes().map(|(node, _)| *node), &metrics.vote)
    }

    /// Whether the group has no other voter.
    pub fn is_only_voter(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        self.is_only_one_of(metrics.membership_config.voter_ids(), &metrics.vote)
    }

    /// Whether the group has three voters and no other member, so that the leader and any one follower commit an entry.
    pub fn has_three_voters(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        matches!(&members.get_joint_config()[..], [voters] if voters.len() == 3 && voters.contains(&self.node.0))
            && members.nodes().count() == 3
    }

    /// A group's first member that has lost its log receives the entries again from the time when it was alone. Only the vote
    /// then shows that another node leads.
    fn is_only_one_of(&self, members: impl Iterator<Item = u64>, vote: &Vote) -> bool {
        let (term, leader, _) = vote_parts(vote);
        members.eq([self.node.0]) && (leader == self.node || term == Term(0))
    }

    /// Whether this node leads the group, as far as it knows.
    pub fn is_leader(&self) -> bool {
        self.raft.is_leader()
    }

    /// Asks `to` to take over; returns when it is asked. Writes are refused for a moment.
    pub async fn transfer_leader(&self, to: NodeId) -> Result<(), ProposeError> {
        self.gives_up();
        self.raft.trigger().transfer_leader(to.0).await.map_err(|error| self.stopped(error.to_string()))
    }

    /// Campaigns immediately, because the leader of `term` is known to be dead. Does nothing if a later term has a
    /// leader. The caller ensures that this replica may vote.
    ///
    /// The first campaign is an openraft leadership transfer with the dead leader's vote, so voters grant it although
    /// that leader's lease has not expired. That is safe because reads never use leases, and every voter still checks
    /// log completeness. Once this replica has voted in a later term, the campaign is an ordinary election, and other
    /// replicas that have voted hold no lease either.
    pub async fn succeed_leader_of(&self, term: Term) -> Result<(), ProposeError> {
        self.wake();
        let vote = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            if leads_after(&metrics, term) {
                return Ok(());
            }
            metrics.vote
        };
        if vote_parts(&vote).0 > term {
            situation("a successor campaigns again after voting for another");
            let elect = self.raft.trigger().elect(false).await;
            return elect.map_err(|error| self.stopped(error.to_string()));
        }
        let last = self.log.state(self.group).last.map(log_id_to_raft);
        let request = TransferLeaderRequest::new(vote, self.node.0, last);
        let taken = self.raft.handle_transfer_leader(request).await;
        if let Err(refused) = taken.map_err(|error| self.stopped(error.to_string()))? {
            tracing::debug!(group = %self.group, %refused, "did not campaign after the leader died");
        }
        Ok(())
    }

    /// Waits up to `limit` for a leader in a term after `term`, and returns whether one exists.
    pub async fn led_after(&self, term: Term, limit: Duration) -> bool {
        let wait = self.raft.wait(Some(limit));
        wait.metrics(|metrics| leads_after(metrics, term), "a new leader").await.is_ok()
    }

    /// Sets whether this replica may campaign when it has no leader. It must not while its disk may have lost
    /// entries.
    pub fn may_campaign(&self, may: bool) {
        self.raft.runtime_config().elect(may && self.raft.config().enable_elect);
    }

    /// Has an entry repaired from a peer whose bytes are damaged here; does nothing when it is whole.
    pub async fn repair(&self, index: LogIndex) -> Result<(), GroupError> {
        if self.is_whole(index).await? {
            Ok(())
        } else {
            Err(GroupError::Raft(format!("entry {index} of group {} is lost from every log", self.group)))
        }
    }

    /// Likewise; `false` says that it is lost: all peers have answered, and none has it.
    pub async fn is_whole(&self, index: LogIndex) -> Result<bool, GroupError> {
        self.log_store.is_whole(index).await.map_err(|error| GroupError::Raft(error.to_string()))
    }

    /// The entry that a follower wanted last although it is in no log any more.
    pub fn wanted_in_vain(&self) -> Option<LogIndex> {
        *self.log_store.lost.borrow()
    }

    /// Stops consensus. Proposals that are open become unknown.
    pub async fn stop(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(group = %self.group, %error, "group did not stop cleanly");
        }
    }

    /// Stops the replica and deletes its entries, rows and snapshots. Its vote is kept. If the replica is started
    /// again, it does not vote until it has caught up. Call this only after the replica's removal is committed. The
    /// group's next start repairs an interrupted removal.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn remove(&self) -> Result<(), GroupError> {
        self.stop().await;
        self.ended().await;
        self.snapshots.start_anew().await
    }

    /// Returns when a replica that was stopped writes nothing any more: its state machine may still be in a round.
    pub async fn ended(&self) {
        let mut applied = self.applied.clone();
        while applied.changed().await.is_ok() {}
    }

    fn not_leader(&self, leader: Option<u64>) -> ProposeError {
        ProposeError::NotLeader { group: self.group, leader: leader.map(NodeId) }
    }

    fn unknown(&self, reason: String) -> ProposeError {
        ProposeError::Unknown { group: self.group, reason }
    }

    fn stopped(&self, reason: String) -> ProposeError {
        ProposeError::Stopped { group: self.group, reason }
    }
}

/// Whether a term after `term` has a leader.
fn leads_after(metrics: &RaftMetrics<TypeConfig>, term: Term) -> bool {
    metrics.current_leader.is_some() && metrics.current_term > term.0
}
