//! Adapts a group to slow links and disks. Round trips slow its clock (`clock.rs`), heartbeats don't wait for syncs, an
//! election gets the time that its votes need, and its leader reports when it has no majority.
//!
//! `raft/driver` reports round trips and messages from the leader. `broker/node` asks for its health report.
//!
//! Invariant: followers count silence in real time, so a leader whose clock is slowed still sends heartbeats at the real
//! interval.
//!
//! Not here: the configured timeouts (`config.rs`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fleetline_types::{LogId, LogIndex, NodeId, Term, situation};
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Group;
use crate::clock::{GroupClock, GroupInstant, real_now};
use crate::convert::{vote_from_record, vote_parts};
use crate::runtime::sleep_until_tick;

/// A replica confirms no heartbeats before its sync once its log has been stuck for this long. Otherwise a leader whose majority
/// needs a stalled disk would accept proposals without limit, and would not report that it can't commit them.
const SYNC_WAIT_MAX: Duration = Duration::from_secs(15);
/// After a replica has saved a vote, the election gets this multiple of the time that saving took. Up to two more votes are
/// saved before the winner's first heartbeat: that of a voter, and the winner's committed vote.
const ELECTION_VOTE_SAVES: u32 = 3;

/// The clock of a group, and what depends on real time.
#[derive(Debug)]
pub(super) struct Timing {
    clock: Arc<GroupClock>,
    /// A task sends heartbeats in real time.
    sends_heartbeats: AtomicBool,
    /// The term in which a leader has been waiting for confirmations, and since when. A quiescent leader requests
    /// none.
    awake: Mutex<(Term, Instant)>,
    /// The term and the durable index at which heartbeats last waited for a sync, and since when.
    syncing: Mutex<(Term, Option<LogIndex>, Instant)>,
    /// When this replica last accepted a message from a leader.
    heard: Mutex<Option<Instant>>,
}

impl Timing {
    pub(super) fn new(clock: Arc<GroupClock>) -> Arc<Timing> {
        let awake = Mutex::new((Term(0), real_now()));
        let syncing = Mutex::new((Term(0), None, real_now()));
        Arc::new(Timing {
            clock,
            sends_heartbeats: AtomicBool::new(false),
            awake,
            syncing,
            heard: Mutex::default(),
        })
    }

    /// Notes that a heartbeat waits for a sync, and returns how long heartbeats have waited at this durable index.
    fn note_sync_wait(&self, term: Term, durable: Option<LogIndex>) -> Duration {
        let mut syncing = self.syncing.lock();
        if (syncing.0, syncing.1) != (term, durable) {
            *syncing = (term, durable, real_now());
        }
        syncing.2.elapsed()
    }
}

impl Group {
    /// A peer has answered a heartbeat of this replica after `round_trip`.
    pub fn heartbeat_answered(&self, round_trip: Duration) {
        self.timing.clock.heartbeat_answered(round_trip);
        self.keep_heartbeat_interval();
    }

    /// A peer has answered a vote or pre-vote request of this replica after `round_trip`.
    pub fn vote_answered(&self, round_trip: Duration) {
        self.timing.clock.vote_answered(round_trip);
    }

    /// This replica has accepted a message from its leader.
    pub fn heard_leader(&self) {
        self.timing.clock.reset();
        *self.timing.heard.lock() = Some(real_now());
    }

    /// How long ago this replica last accepted a message from a leader.
    pub(super) fn leader_silence(&self) -> Option<Duration> {
        self.timing.heard.lock().map(|heard| heard.elapsed())
    }

    /// The time on the group's clock.
    pub(super) fn clock_now(&self) -> GroupInstant {
        self.timing.clock.now()
    }

    /// Whether a heartbeat only waits for this replica's disk to sync later entries, so that it can be confirmed at once.
    ///
    /// A confirmation says that this replica has voted for no later term, and that it has the entry that the heartbeat names.
    /// Every vote is in the log before it is sent, so neither statement depends on the sync.
    /// It is false once the sync has stalled.
    pub fn may_confirm_before_sync(&self, leader: (Term, NodeId), named: Option<LogId>) -> bool {
        let state = self.log.state(self.group);
        let vote = state.vote.and_then(|record| vote_from_record(&record).ok());
        let is_durable = |id: LogId| {
            state.durable >= Some(id.index)
                && (state.purged == Some(id) || self.log.log_id(self.group, id.index) == Some(id))
        };
        vote.is_some_and(|vote| vote_parts(&vote) == (leader.0, leader.1, true))
            && state.durable < state.last.map(|last| last.index)
            && named.is_none_or(is_durable)
            && self.timing.note_sync_wait(leader.0, state.durable) < SYNC_WAIT_MAX
    }

    /// The candidate whose election may still be waiting for disks, judging by how long this replica needed to save its vote.
    /// On a fast disk, that time ends long before the election timeout.
    pub fn awaited_candidate(&self) -> Option<NodeId> {
        let saved = (*self.log_store.saved_vote.lock())?;
        let (_, candidate, is_committed) = vote_parts(&saved.vote);
        // The winner keeps waiting, because its followers must save the committed vote before they answer it.
        let follows = is_committed && candidate != self.node;
        let wait = (saved.took * ELECTION_VOTE_SAVES).min(self.timing.clock.reply_timeout);
        (!follows && saved.durable_at.elapsed() < wait).then_some(candidate)
    }

    /// Whether a pre-vote may count that `candidate` has requested for `term`, and that a replica in `voter_term` has granted.
    ///
    /// openraft's election timeout runs while votes are saved. On slow disks, each replica would therefore begin the next election
    /// before the winner can announce itself, without end. So only the awaited candidate may start over, and only once the voter
    /// has saved the term of its previous attempt or has not been asked to.
    pub async fn allows_campaign(&self, candidate: NodeId, term: Term, voter_term: Term) -> bool {
        match self.awaited_candidate() {
            Some(awaited) if awaited != candidate => return false,
            None if term.0 <= voter_term.0.saturating_add(1) => return true,
            _ => {}
        }
        // The pre-vote may have overtaken the candidate's vote request, or the answer with which the candidate wins.
        tokio::time::sleep(self.heartbeat_interval()).await;
        let vote = self.log.state(self.group).vote.and_then(|record| vote_from_record(&record).ok());
        vote.is_none_or(|vote| vote_parts(&vote).0 <= voter_term)
    }

    /// The real time that a timer of this length takes in this group now. It is longer while peers answer slowly.
    pub fn stretch(&self, timer: Duration) -> Duration {
        self.timing.clock.stretch(timer)
    }

    /// Waits for so many heartbeat intervals in real time. All groups of a node wake together, so that their heartbeats
    /// share a frame.
    pub async fn wait_heartbeats(&self, count: u32) {
        sleep_until_tick(self.heartbeat_interval() * count).await;
    }

    /// How long this replica has been leading without a confirmation from a majority. It accepts no writes and serves
    /// no linearizable reads meanwhile. `None` for a confirmed leader, a quiescent leader and a follower.
    pub fn without_majority_for(&self) -> Option<Duration> {
        let (term, confirmed) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let is_alone = metrics.membership_config.membership().voter_ids().all(|id| id == self.node.0);
            if metrics.current_leader != Some(self.node.0) || is_alone || self.rests() {
                return None;
            }
            (Term(metrics.current_term), metrics.last_quorum_acked.map(|at| at.into_inner()))
        };
        let mut awake = self.timing.awake.lock();
        let Some(confirmed) = confirmed else {
            if awake.0 != term {
                *awake = (term, real_now());
            }
            return Some(awake.1.elapsed());
        };
        let age = self.timing.clock.now() - confirmed;
        let lease = Duration::from_millis(self.raft.config().election_timeout_max);
        (age >= lease).then(|| self.stretch(age).min(awake.1.elapsed()))
    }

    /// Notes that the timers have restarted after quiescence.
    pub(super) fn timers_resumed(&self) {
        *self.timing.awake.lock() = (self.leader().1, real_now());
        self.keep_heartbeat_interval();
    }

    pub(super) fn heartbeat_interval(&self) -> Duration {
        Duration::from_millis(self.raft.config().heartbeat_interval)
    }

    /// Whether openraft's own heartbeats are more than twice as far apart as they should be.
    fn heartbeats_are_late(&self) -> bool {
        let interval = self.heartbeat_interval();
        self.stretch(interval) > interval * 2 && !self.rests() && self.is_leader()
    }

    /// Sends heartbeats in real time for as long as openraft's own are late.
    fn keep_heartbeat_interval(&self) {
        if !self.heartbeats_are_late() || self.timing.sends_heartbeats.swap(true, Ordering::AcqRel) {
            return;
        }
        situation("a leader's clock is slowed");
        let this = self.clone();
        tokio::spawn(async move {
            loop {
                this.wait_heartbeats(1).await;
                if !this.heartbeats_are_late() || this.raft.trigger().heartbeat().await.is_err() {
                    break;
                }
            }
            this.timing.sends_heartbeats.store(false, Ordering::Release);
        });
    }
}
