//! Implements openraft's network interface on the peer transport, for the requests of leaders and candidates.

use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use fleetline_peer::MessageKind;
use fleetline_peer::pb;
use fleetline_raft_group::{
    AppendRequest, AppendResponse, SnapshotHandle, SnapshotStore, TypeConfig, Vote, vote_parts,
};
use fleetline_raft_transport::{Lane, PeerMessage, PeerTransport, ReplyFuture};
use fleetline_types::{GroupId, LogIndex, NodeId, Term};
use futures::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{SnapshotResponse, StreamAppendResult, TransferLeaderRequest};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::log_rollback::{self, Acknowledged, Rollbacks};
use super::snapshot_transfer;
use super::{Driver, GroupEntry};
use crate::heartbeats::Heartbeats;
use crate::messages;
use crate::resend;
use crate::send_schedule::{Follower, Moments, scheduled};
use crate::transfer_progress::Transfers;
use crate::transfer_rate::TransferRate;
use crate::transfer_slots::TransferSlots;

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

const STALE_ANSWER: &str = "the peer may have lost entries since it answered";

/// Creates the peer clients of one group.
#[derive(Clone)]
pub(crate) struct NetworkFactory {
    pub(crate) group: GroupId,
    pub(crate) node: NodeId,
    pub(crate) transport: Arc<dyn PeerTransport>,
    pub(crate) heartbeats: Arc<Heartbeats>,
    pub(crate) moments: Moments,
    /// See [`Follower::hurry`].
    pub(crate) hurry: Arc<Notify>,
    /// Its `reply_timeout` is for heartbeats and vote requests: the limits that openraft suggests are too short for a slow link.
    pub(crate) config: fleetline_raft_group::GroupConfig,
    pub(crate) snapshots: Arc<SnapshotStore>,
    pub(crate) acknowledged: Arc<Acknowledged>,
    pub(crate) transfers: Arc<Transfers>,
    pub(crate) pace: Arc<TransferRate>,
    pub(crate) transfer_slots: Arc<TransferSlots>,
    pub(crate) driver: Weak<Driver>,
}

/// A client of one group to one peer.
pub(crate) struct PeerClient {
    factory: NetworkFactory,
    target: NodeId,
    /// Empty appends go out together with those of other groups.
    coalesce: bool,
    /// The peer has reported that its replica has no consumers.
    is_unread: AtomicBool,
    rollbacks: Rollbacks,
}

impl NetworkFactory {
    /// The replica that these clients belong to; `None` while it starts or stops.
    fn entry(&self) -> Option<Arc<GroupEntry>> {
        self.driver.upgrade()?.entry(self.group)
    }

    /// Has an entry repaired that is damaged on this node's disk. `false`: it is in no log any more.
    pub(crate) async fn is_whole(&self, index: LogIndex) -> Result<bool, String> {
        let group = self.driver.upgrade().and_then(|driver| driver.group(self.group));
        let group = group.ok_or("the replica is stopping")?;
        group.is_whole(index).await.map_err(|error| error.to_string())
    }

    /// Whether an append is empty because its next entry is lost from every log, or was deleted while the stream ran.
    /// Failing the append makes openraft restart replication to this peer, and find that the log now starts after that
    /// entry. The first append of a stream may follow deleted entries: it tells the commit index to a peer that waits for a
    /// snapshot.
    fn lacks_entry(&self, request: &AppendRequest, is_first: bool) -> bool {
        if !request.entries.is_empty() {
            return false;
        }
        let Some(driver) = self.driver.upgrade() else { return false };
        let next = LogIndex(request.prev_log_id.map_or(0, |prev| prev.index + 1));
        driver.entry(self.group).is_some_and(|entry| entry.group.wanted_in_vain() == Some(next))
            || (!is_first && next < driver.log().state(self.group).first_retained)
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, _node: &openraft::impls::EmptyNode) -> PeerClient {
        PeerClient::new(self, target, false)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _node: &openraft::impls::EmptyNode) -> PeerClient {
        // openraft calls this only when a peer joins or this replica begins to lead, and before it replicates to that peer.
        // `new_client` is also called for votes, transfers and snapshots.
        self.acknowledged.forget(NodeId(target));
        PeerClient::new(self, target, true)
    }
}

/// Every failure is `Unreachable`, a broken connection too, because openraft would retry a `Network` error in a tight loop.
fn unreachable(error: impl std::error::Error + 'static) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&error))
}

fn refused(reason: String) -> RPCError<TypeConfig> {
    unreachable(std::io::Error::other(reason))
}

impl PeerClient {
    fn new(factory: &NetworkFactory, target: u64, coalesce: bool) -> PeerClient {
        PeerClient {
            factory: factory.clone(),
            target: NodeId(target),
            coalesce,
            is_unread: AtomicBool::new(false),
            rollbacks: factory.acknowledged.rollbacks(NodeId(target)),
        }
    }

    /// Records how far the peer has acknowledged the log, and notifies the peer if it has lost acknowledged entries.
    /// `rollbacks` is their count from before the request was sent.
    ///
    /// # Errors
    /// If the peer's log was found to have gone back since then. openraft 0.10.0-alpha.37 would count the answer, and with
    /// it entries that the peer no longer has. The error also ends a stream that openraft has given up.
    fn hear(&self, rollbacks: u64, range: &AppendRange, response: &AppendResponse) -> RpcResult<()> {
        let NetworkFactory { acknowledged, driver, group, .. } = &self.factory;
        if !matches!(response, AppendResponse::HigherVote(_))
            && let Some(entry) = self.factory.entry()
        {
            entry.group.note_confirmation(self.target, range.term, range.sent);
        }
        let is_stale = self.rollbacks.count() != rollbacks;
        match response {
            AppendResponse::HigherVote(_) => {}
            // This ends the stream too, and unlike an error it doesn't cancel a snapshot that has begun meanwhile.
            AppendResponse::Conflict if is_stale && !self.coalesce => {}
            _ if is_stale => return Err(refused(STALE_ANSWER.to_owned())),
            AppendResponse::Success => acknowledged.raise(self.target, range.term, range.last),
            AppendResponse::PartialSuccess(matched) => acknowledged.raise(self.target, range.term, *matched),
            AppendResponse::Conflict => {
                let denied = acknowledged.denied(self.target, range.term, range.prev);
                // A heartbeat names only an entry that the peer has had, possibly from a snapshot.
                if denied.is_some() || self.coalesce {
                    self.rollbacks.add();
                }
                if let Some(upto) = denied {
                    log_rollback::tell(driver, self.target, *group, upto);
                }
            }
        }
        Ok(())
    }

    /// Sends a snapshot, and returns the peer's vote. If a rollback is found meanwhile, it may have happened before or
    /// after the installation, so the peer is asked whether it has the snapshot's last entry.
    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: fleetline_raft_group::NetworkSnapshot,
    ) -> Result<Vote, StreamingError<TypeConfig>> {
        let rollbacks = self.rollbacks.count();
        let prev_log_id = snapshot.meta.last_log_id;
        let answer = snapshot_transfer::send(&self.factory, self.target, vote, snapshot).await?;
        if answer != vote || self.rollbacks.count() == rollbacks {
            return Ok(answer);
        }
        let question = AppendRequest { vote, prev_log_id, leader_commit: None, entries: Vec::new() };
        match self.append_one(question, self.factory.config.reply_timeout()).await {
            Ok(AppendResponse::Success) => Ok(answer),
            Ok(AppendResponse::HigherVote(higher)) => Ok(higher),
            _ => Err(StreamingError::Unreachable(Unreachable::new(&std::io::Error::other(STALE_ANSWER)))),
        }
    }

    /// Turns the answer to an append into openraft's response.
    async fn append_answer(&self, reply: ReplyFuture) -> RpcResult<AppendResponse> {
        let answer = reply.await.map_err(unreachable)?;
        let answer: pb::AppendResponse = messages::decode(&answer).map_err(unreachable)?;
        if self.is_unread.swap(answer.unread, Ordering::Relaxed) && !answer.unread {
            self.factory.hurry.notify_waiters();
        }
        messages::append_response_from_pb(answer).map_err(unreachable)?.map_err(refused)
    }

    fn timed_out(&self, action: RPCTypes, timeout: Duration) -> RPCError<TypeConfig> {
        RPCError::Timeout(Timeout { action, id: self.factory.node.0, target: self.target.0, timeout })
    }

    async fn send(&self, lane: Lane, message: PeerMessage) -> RpcResult<ReplyFuture> {
        self.factory.transport.send(self.target, lane, message).await.map_err(unreachable)
    }

    /// One request and its answer, on the control lane.
    async fn call(&self, action: RPCTypes, message: PeerMessage) -> RpcResult<PeerMessage> {
        let limit = self.factory.config.reply_timeout();
        let answer = async { self.send(Lane::Control, message).await?.await.map_err(unreachable) };
        tokio::time::timeout(limit, answer).await.unwrap_or_else(|_| Err(self.timed_out(action, limit)))
    }

    fn append_limit(&self) -> Duration {
        if self.coalesce { self.factory.config.reply_timeout() } else { self.factory.config.append_timeout }
    }

    /// Sends a heartbeat. openraft sends no other to this peer before the answer, so it is repeated meanwhile.
    async fn heartbeat(&self, request: &AppendRequest) -> RpcResult<AppendResponse> {
        let entry = self.factory.entry();
        let leader = (Some(self.factory.node), vote_parts(&request.vote).0);
        let ask = || {
            let has_read = entry.as_ref().is_some_and(|entry| entry.group.has_waiting_reads());
            self.factory.heartbeats.beat(
                self.target,
                self.factory.group,
                messages::append_head(request),
                has_read,
            )
        };
        let pause = || async {
            let Some(entry) = &entry else { return std::future::pending().await };
            entry.group.wait_heartbeats(2).await;
            entry.group.leader() == leader && entry.group.why_stopped().is_none()
        };
        let (answer, round_trip) = resend::until_answered(ask, pause).await;
        let answer = messages::append_response_from_pb(answer.map_err(unreachable)?);
        let response = answer.map_err(unreachable)?.map_err(refused)?;
        if let Some(entry) = entry.filter(|_| !matches!(response, AppendResponse::HigherVote(_))) {
            entry.group.heartbeat_answered(round_trip);
        }
        Ok(response)
    }

    async fn append_one(&self, request: AppendRequest, limit: Duration) -> RpcResult<AppendResponse> {
        let range = append_range(&request);
        let rollbacks = self.rollbacks.count();
        let answer = async {
            if self.coalesce && request.entries.is_empty() {
                return self.heartbeat(&request).await;
            }
            let message = messages::append_to_message(self.factory.group, request);
            self.append_answer(self.send(Lane::append_of(self.factory.group), message).await?).await
        };
        let response = tokio::time::timeout(limit, answer)
            .await
            .unwrap_or_else(|_| Err(self.timed_out(RPCTypes::AppendEntries, limit)))?;
        self.hear(rollbacks, &range, &response)?;
        Ok(response)
    }

    async fn ask_vote(
        &self,
        kind: MessageKind,
        request: messages::VoteRequest,
    ) -> RpcResult<messages::VoteResponse> {
        let head = messages::vote_request_to_pb(&request);
        let message = messages::head_message(self.factory.group, kind, &head);
        let sent = Instant::now();
        let answer = self.call(RPCTypes::Vote, message).await?;
        if let Some(entry) = self.factory.entry() {
            entry.group.vote_answered(sent.elapsed());
        }
        let answer = messages::decode(&answer).map_err(unreachable)?;
        messages::vote_response_from_pb(answer).map_err(unreachable)?.map_err(refused)
    }
}

impl Follower for PeerClient {
    fn has_consumers(&self) -> bool {
        !self.is_unread.load(Ordering::Relaxed)
    }

    fn is_spare(&self) -> bool {
        let is_stable =
            |entry: Arc<GroupEntry>| entry.group.has_three_voters() && !entry.group.is_transferring();
        self.factory.acknowledged.has_faster_than(self.target) && self.factory.entry().is_some_and(is_stable)
    }

    fn gets_only_records(&self) -> bool {
        self.factory.entry().is_some_and(|entry| entry.group.proposes_only_records())
    }

    fn hurry(&self) -> &Notify {
        &self.factory.hurry
    }
}

/// Ends `answers` with an error once `overtaken` completes, without waiting for the appends in flight.
fn fail_when<T>(
    overtaken: impl Future<Output = ()>,
    answers: impl Stream<Item = RpcResult<T>>,
) -> impl Stream<Item = RpcResult<T>> {
    let mut answers = Box::pin(answers).take_until(Box::pin(overtaken));
    futures::stream::poll_fn(move |context| {
        let answer = std::task::ready!(answers.poll_next_unpin(context));
        let failure = || Err(refused("retention deletes entries that the peer lacks".to_owned()));
        Poll::Ready(answer.or_else(|| answers.take_result().map(|()| failure())))
    })
}

/// The log ids before and at the end of an append, to which its response refers. Call it before the append is sent.
fn append_range(request: &AppendRequest) -> AppendRange {
    let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
    AppendRange { term: vote_parts(&request.vote).0, prev: request.prev_log_id, last, sent: Instant::now() }
}

struct AppendRange {
    term: Term,
    sent: Instant,
    prev: Option<fleetline_raft_group::LogIdOf>,
    last: Option<fleetline_raft_group::LogIdOf>,
}

impl AppendRange {
    /// Converts a response to openraft's stream item, and says whether the pipeline may continue.
    fn stream_item(self, response: AppendResponse) -> RpcResult<(StreamAppendResult<TypeConfig>, bool)> {
        if response.is_conflict() && self.prev.is_none() {
            return Err(refused("peer reports a conflict before the first entry".to_owned()));
        }
        let whole = match &response {
            AppendResponse::Success => true,
            AppendResponse::PartialSuccess(matched) => *matched == self.last,
            AppendResponse::Conflict | AppendResponse::HigherVote(_) => false,
        };
        Ok((response.into_stream_result(self.prev, self.last), whole))
    }
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotHandle;

    async fn append_entries(
        &mut self,
        request: AppendRequest,
        _option: RPCOption,
    ) -> RpcResult<AppendResponse> {
        self.append_one(request, self.append_limit()).await
    }

    /// Pipelines up to `append_window` requests. The lane keeps their order, and responses are yielded in that order.
    /// The stream ends at the first response that is not a complete success. Heartbeats are sent separately,
    /// coalesced with those of other groups.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<StreamAppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendRequest> + OptionalSend + Unpin + 'static,
    {
        let this: &'s PeerClient = self;
        let limit = this.append_limit();
        if this.coalesce {
            let beats = input.then(move |request| async move {
                let range = append_range(&request);
                range.stream_item(this.append_one(request, limit).await?).map(|(item, _)| item)
            });
            let stream: BoxStream<'s, _> = Box::pin(beats);
            return Box::pin(futures::future::ready(Ok(stream)));
        }
        let lane = Lane::append_of(this.factory.group);
        let rollbacks = this.rollbacks.count();
        let answers = scheduled(input, this.factory.moments, this)
            .enumerate()
            .filter_map(move |(number, request)| async move {
                let range = append_range(&request);
                if this.factory.lacks_entry(&request, number == 0) {
                    return Some((range, Err(refused("the next entry is no longer in the log".to_owned()))));
                }
                // A consumer needs a notice after each commit. The response would only repeat that of the previous append.
                if number > 0 && request.entries.is_empty() && this.has_consumers() {
                    let sent = this.send(lane, messages::commit_notice(this.factory.group, &request)).await;
                    return sent.is_err().then_some((range, sent));
                }
                let message = messages::append_to_message(this.factory.group, request);
                Some((range, this.send(lane, message).await))
            })
            .map(move |(range, sent)| async move {
                let answer = async { this.append_answer(sent?).await };
                let response = tokio::time::timeout(limit, answer)
                    .await
                    .unwrap_or_else(|_| Err(this.timed_out(RPCTypes::AppendEntries, limit)));
                (range, response)
            })
            .buffered(this.factory.config.append_window)
            // After the buffer, because an answer can become stale while it waits there.
            .map(move |(range, response)| {
                let response = response?;
                this.hear(rollbacks, &range, &response)?;
                range.stream_item(response)
            });
        let until_broken = answers.scan(true, |open, answer| {
            let item = open.then(|| {
                *open = matches!(answer, Ok((_, true)));
                answer.map(|(item, _)| item)
            });
            futures::future::ready(item)
        });
        let overtaken = this.factory.snapshots.holds().overtaken(this.target);
        let stream: BoxStream<'s, _> = Box::pin(fail_when(overtaken, until_broken));
        Box::pin(futures::future::ready(Ok(stream)))
    }

    async fn vote(
        &mut self,
        request: messages::VoteRequest,
        _option: RPCOption,
    ) -> RpcResult<messages::VoteResponse> {
        if let Some(entry) = self.factory.entry() {
            entry.elections.note_campaign(vote_parts(&request.vote).0);
        }
        self.ask_vote(MessageKind::Vote, request).await
    }

    async fn pre_vote(
        &mut self,
        request: messages::VoteRequest,
        _option: RPCOption,
    ) -> RpcResult<messages::VoteResponse> {
        let term = vote_parts(&request.vote).0;
        let mut answer = self.ask_vote(MessageKind::PreVote, request).await?;
        // A peer may not know of the election that this replica awaits.
        if answer.vote_granted
            && let Some(entry) = self.factory.entry()
            && let Some(awaited) = entry.group.awaited_candidate()
        {
            let (voter_term, voted_for, _) = vote_parts(&answer.vote);
            answer.vote_granted = voted_for == awaited
                && entry.group.allows_campaign(self.factory.node, term, voter_term).await;
        }
        Ok(answer)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: fleetline_raft_group::NetworkSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let transfer = self.send_snapshot(vote, snapshot);
        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            answer = transfer => answer.map(SnapshotResponse::new),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<openraft::raft::TransferLeaderResponse<TypeConfig>> {
        self.factory.hurry.notify_waiters();
        let head = pb::TransferRequest {
            from: Some(messages::vote_to_pb(request.from_leader())),
            to: *request.to_node_id(),
            last: request.last_log_id().map(messages::id_to_pb),
        };
        let message = messages::head_message(self.factory.group, MessageKind::Transfer, &head);
        let answer = self.call(RPCTypes::TransferLeader, message).await?;
        let answer: pb::TransferResponse = messages::decode(&answer).map_err(unreachable)?;
        if answer.refused.is_empty() { Ok(Ok(())) } else { Err(refused(answer.refused)) }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(
            [50, 100, 200, 400].into_iter().chain(std::iter::repeat(500)).map(Duration::from_millis),
        ))
    }
}
