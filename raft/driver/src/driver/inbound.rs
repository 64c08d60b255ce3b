//! Decodes requests from peers and passes them to this node's groups.
//!
//! This code runs on connection tasks, so it never blocks. Appends go to the group's inbox, where one task per group
//! keeps their order and pipelines them into openraft. Each rarer request gets its own task. Calls between brokers on
//! the append lanes also start here (`peer_calls`).

use std::fmt::Display;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use fleetline_log::{LogError, Purpose};
use fleetline_peer::MessageKind;
use fleetline_peer::pb;
use fleetline_raft_group::{AppendRequest, AppendResponse, Group, log_id_from_raft, vote_parts};
use fleetline_raft_transport::{Lane, PeerHandler, PeerMessage, Replier};
use fleetline_types::{GroupId, LogIndex, NodeId, Term, situation};
use futures::StreamExt;
use futures::stream::{FuturesOrdered, FuturesUnordered};
use openraft::raft::TransferLeaderRequest;
use prost::Message;
use tokio::sync::mpsc;

use super::{Driver, GroupEntry};
use super::{leader_confirmation, log_rollback, torn_write};
use crate::messages::{self, MessageError};
use crate::send_schedule::without_later_commit;

/// The maximum number of appends in a group's inbox. A leader keeps fewer in flight.
const INBOX_MAX: usize = 256;
/// The maximum number of a group's appends that openraft processes concurrently.
const PIPELINE_MAX: usize = 64;
/// Payload bytes that one answer to a fetch carries at the most.
const FETCH_BYTES_MAX: u64 = 4 << 20;

/// An append that waits for its group.
pub(crate) struct InboxItem {
    request: AppendRequest,
    replier: Replier,
    arriving: Arriving,
}

/// Starts the inbox of a group, in the task of its consensus. It ends when the sender is dropped.
pub(crate) fn start_inbox(group: Group) -> mpsc::Sender<InboxItem> {
    let (sender, mut inbox) = mpsc::channel::<InboxItem>(INBOX_MAX);
    group.clone().spawn(async move {
        let mut open = FuturesOrdered::new();
        loop {
            tokio::select! {
                biased;
                Some((replier, answer)) = open.next(), if !open.is_empty() => reply_append(&group, replier, answer),
                item = inbox.recv(), if open.len() < PIPELINE_MAX => {
                    let Some(InboxItem { request, replier, arriving }) = item else {
                        break;
                    };
                    let raft = group.raft().clone();
                    open.push_back(async move {
                        // An append that tokio's budget postponed could be overtaken by the next append.
                        let answer = tokio::task::unconstrained(raft.append_entries(request)).await;
                        drop(arriving);
                        (replier, answer)
                    });
                }
            }
        }
        while let Some((replier, answer)) = open.next().await {
            reply_append(&group, replier, answer);
        }
    });
    sender
}

/// The bytes of admitted entries that are not acknowledged yet. The log does not count them yet, and the entries of
/// many groups together could fill the remaining disk space.
struct Arriving {
    all: Arc<AtomicU64>,
    bytes: u64,
}

impl Arriving {
    fn admit(driver: &Driver, bytes: u64) -> Result<Arriving, LogError> {
        let all = driver.arriving_bytes.clone();
        if bytes > 0 {
            let log = driver.log();
            match log.admit_for(Purpose::Replication, bytes + all.load(Ordering::Relaxed)) {
                // Some of them wait in the log's queue by now.
                Err(LogError::Busy { .. }) => log.admit_for(Purpose::Replication, bytes)?,
                admitted => admitted?,
            }
            all.fetch_add(bytes, Ordering::Relaxed);
        }
        Ok(Arriving { all, bytes })
    }
}

impl Drop for Arriving {
    fn drop(&mut self) {
        self.all.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The answer of `group` to an append or a heartbeat, for the wire.
fn append_answer(group: &Group, answer: Result<AppendResponse, impl Display>) -> pb::AppendResponse {
    match answer {
        Ok(response) => {
            if !matches!(response, AppendResponse::HigherVote(_)) {
                group.heard_leader();
            }
            messages::append_response_to_pb(&response)
        }
        Err(error) => messages::append_refused(error.to_string()),
    }
}

fn reply_append(group: &Group, replier: Replier, answer: Result<AppendResponse, impl Display>) {
    let unread = answer.is_ok() && !group.has_reader();
    let head = pb::AppendResponse { unread, ..append_answer(group, answer) };
    replier.reply(messages::head_message(group.id(), MessageKind::Append, &head));
}

/// Handles what peers send. Requests before `driver` is set are dropped, and the peer retries them after its timeout.
#[derive(Default)]
pub(crate) struct Inbound {
    /// Weak, because the transport that holds this handler is held by the driver.
    pub(crate) driver: OnceLock<Weak<Driver>>,
}

impl PeerHandler for Inbound {
    fn on_request(&self, from: NodeId, lane: Lane, message: PeerMessage, replier: Replier) {
        let Some(driver) = self.driver.get().and_then(Weak::upgrade) else {
            return;
        };
        let group = message.group;
        let kind = message.kind;
        if let Err(error) = dispatch(&driver, from, lane, message, replier) {
            tracing::warn!(%from, %group, kind, %error, "malformed request of a peer");
            metrics::counter!("fleetline_peer_malformed_total").increment(1);
        }
    }

    fn on_peer_up(&self, node: NodeId) {
        let Some(driver) = self.driver.get() else { return };
        tracing::debug!(%node, "peer is up");
        if let Some(driver) = driver.upgrade() {
            driver.peer_is_up(node);
        }
    }

    fn on_peer_down(&self, node: NodeId) {
        let Some(driver) = self.driver.get() else { return };
        tracing::info!(%node, "peer is down");
        if let Some(driver) = driver.upgrade() {
            driver.peer_is_down(node);
        }
    }
}

fn dispatch(
    driver: &Arc<Driver>,
    from: NodeId,
    lane: Lane,
    message: PeerMessage,
    replier: Replier,
) -> Result<(), MessageError> {
    let kind = MessageKind::from_byte(message.kind).ok_or(MessageError::Kind(message.kind))?;
    match kind {
        MessageKind::Append => on_append(driver, message, replier),
        MessageKind::Heartbeats => on_heartbeats(driver, from, &message, replier),
        MessageKind::Vote | MessageKind::PreVote => on_vote(driver, from, kind, &message, replier),
        MessageKind::Transfer => on_transfer(driver, &message, replier),
        MessageKind::FetchEntries => on_fetch(driver, from, &message, replier),
        MessageKind::Forward => on_forward(driver, from, lane, message, replier),
        MessageKind::Call => super::peer_calls::on_call(driver, from, lane, message, replier),
        MessageKind::SnapshotBegin | MessageKind::SnapshotChunk | MessageKind::SnapshotFinish => {
            super::snapshot_transfer::receive(driver, from, kind, message, replier)
        }
    }
}

pub(crate) fn not_here(group: GroupId) -> String {
    format!("group {group} has no replica on this node")
}

fn on_append(driver: &Arc<Driver>, message: PeerMessage, replier: Replier) -> Result<(), MessageError> {
    let group = message.group;
    let head: pb::AppendRequest = messages::decode(&message)?;
    let replier = if head.one_way { Replier::new(drop) } else { replier };
    let body = messages::whole_body(message.body);
    let bytes = body.len() as u64;
    let request = without_later_commit(messages::append_from_parts(head, body)?);
    let refused = |replier: Replier, reason: String| {
        replier.reply(messages::head_message(group, MessageKind::Append, &messages::append_refused(reason)));
    };
    let Some(entry) = driver.entry(group) else {
        situation("entries come for a replica that isn't here");
        refused(replier, not_here(group));
        return Ok(());
    };
    // The leader accepted these entries while it had space. An entry that frees space may follow them.
    let arriving = match Arriving::admit(driver, bytes) {
        Ok(arriving) => arriving,
        Err(error) => {
            situation("a follower has no room for entries");
            refused(replier, error.to_string());
            return Ok(());
        }
    };
    if let Err(full) = entry.inbox.try_send(InboxItem { request, replier, arriving }) {
        let (mpsc::error::TrySendError::Full(item) | mpsc::error::TrySendError::Closed(item)) = full;
        refused(item.replier, format!("inbox of group {group} is full"));
    }
    Ok(())
}

fn on_heartbeats(
    driver: &Arc<Driver>,
    from: NodeId,
    message: &PeerMessage,
    replier: Replier,
) -> Result<(), MessageError> {
    let frame: pb::Heartbeats = messages::decode(message)?;
    if !frame.resting.is_empty() {
        let resting = driver.resting.get().map(|resting| resting.hear(driver, from, frame.resting));
        let head = pb::HeartbeatsResponse { resting: resting.unwrap_or_default(), ..Default::default() };
        replier.reply(messages::head_message(GroupId::CONTROL, MessageKind::Heartbeats, &head));
        return Ok(());
    }
    let mut calls = Vec::with_capacity(frame.groups.len());
    for pb::GroupAppend { group, append } in frame.groups {
        let head = append.ok_or(MessageError::Missing("append"))?;
        calls.push((GroupId(group), messages::append_from_parts(head, bytes::Bytes::new())?));
    }
    if calls.is_empty() && driver.leaves.load(Ordering::Relaxed) {
        let append = messages::append_refused("this node is about to stop".to_owned());
        let row = pb::GroupAppendResponse { group: GroupId::CONTROL.0, append: Some(append) };
        let head = pb::HeartbeatsResponse { groups: vec![row], ..Default::default() };
        replier.reply(messages::head_message(GroupId::CONTROL, MessageKind::Heartbeats, &head));
        return Ok(());
    }
    let driver = driver.clone();
    tokio::spawn(async move {
        let head =
            pb::HeartbeatsResponse { groups: answer_heartbeats(&driver, calls).await, ..Default::default() };
        replier.reply(messages::head_message(GroupId::CONTROL, MessageKind::Heartbeats, &head));
    });
    Ok(())
}

/// Responds to the heartbeats of one frame. A hung replica is left out so that it does not delay the other responses.
/// Replicas that are merely slow respond one after another, and all of them are awaited.
async fn answer_heartbeats(
    driver: &Driver,
    calls: Vec<(GroupId, AppendRequest)>,
) -> Vec<pb::GroupAppendResponse> {
    let mut answers = Vec::with_capacity(calls.len());
    let answer = |(group, request): (GroupId, AppendRequest)| async move {
        let append = match driver.entry(group) {
            None => messages::append_refused(not_here(group)),
            Some(entry) => answer_heartbeat(&entry.group, request, driver.config().election.0 / 8).await,
        };
        pb::GroupAppendResponse { group: group.0, append: Some(append) }
    };
    let mut open: FuturesUnordered<_> = calls.into_iter().map(answer).collect();
    let mut limit = driver.config().reply_timeout();
    while let Ok(Some(answer)) = tokio::time::timeout(limit, open.next()).await {
        answers.push(answer);
        limit = driver.config().election.1 * 2;
    }
    answers
}

/// openraft answers a heartbeat only when all earlier entries are synced. On a slow disk, the leader would lose its lease and
/// fail its reads after each write. So after `time_limit`, a heartbeat that only waits for the sync is confirmed here.
async fn answer_heartbeat(group: &Group, request: AppendRequest, time_limit: Duration) -> pb::AppendResponse {
    let (term, leader, _) = vote_parts(&request.vote);
    let named = request.prev_log_id.as_ref().map(log_id_from_raft);
    let mut answer = pin!(group.raft().append_entries(request));
    let answer = match tokio::time::timeout(time_limit, answer.as_mut()).await {
        Ok(answer) => answer,
        Err(_) if group.may_confirm_before_sync((term, leader), named) => Ok(AppendResponse::Success),
        Err(_) => answer.await,
    };
    append_answer(group, answer)
}

fn on_vote(
    driver: &Arc<Driver>,
    from: NodeId,
    kind: MessageKind,
    message: &PeerMessage,
    replier: Replier,
) -> Result<(), MessageError> {
    let group = message.group;
    let request = messages::vote_request_from_pb(messages::decode(message)?)?;
    let term = vote_parts(&request.vote).0;
    // No election has term 0. Such a request comes from `Driver::votes`.
    let entry = if term == Term(0) && driver.declined.read().contains(&from) {
        Err("this node declines leadership".to_owned())
    } else {
        driver.voting_entry(group)
    };
    let has_leader = driver.resting.get().is_some_and(|resting| resting.has_leader(group));
    tokio::spawn(async move {
        let answer = match entry {
            Err(reason) => Err(reason),
            Ok(entry) => {
                let raft = entry.group.raft();
                let refuses = entry.torn.refuses(request.last_log_id.as_ref().map(log_id_from_raft));
                let answer = match kind {
                    // Others want to know how far the log goes.
                    MessageKind::PreVote => {
                        let mut answer = raft.pre_vote(request).await;
                        if let Ok(answer) = &mut answer {
                            let voter_term = vote_parts(&answer.vote).0;
                            answer.vote_granted = answer.vote_granted
                                && !refuses
                                && !has_leader
                                && entry.group.allows_campaign(from, term, voter_term).await;
                        }
                        answer
                    }
                    _ if refuses => {
                        return reply_vote(group, kind, replier, Err(torn_write::REFUSED.to_owned()));
                    }
                    _ => raft.vote(request).await,
                };
                answer.map_err(|error| error.to_string())
            }
        };
        reply_vote(group, kind, replier, answer);
    });
    Ok(())
}

fn reply_vote(
    group: GroupId,
    kind: MessageKind,
    replier: Replier,
    answer: Result<messages::VoteResponse, String>,
) {
    let head = match answer {
        Ok(response) => messages::vote_response_to_pb(&response),
        Err(refused) => pb::VoteResponse { refused, ..pb::VoteResponse::default() },
    };
    replier.reply(messages::head_message(group, kind, &head));
}

fn on_transfer(driver: &Arc<Driver>, message: &PeerMessage, replier: Replier) -> Result<(), MessageError> {
    let group = message.group;
    let head: pb::TransferRequest = messages::decode(message)?;
    let from = messages::vote_from_pb(head.from)?;
    let term = vote_parts(&from).0;
    let request = TransferLeaderRequest::new(from, head.to, head.last.map(messages::id_from_pb));
    let entry = driver.voting_entry(group);
    if let Ok(entry) = &entry
        && head.to == driver.node().0
    {
        entry.elections.expect_handover(term);
    }
    tokio::spawn(async move {
        let refused = match entry {
            Err(reason) => reason,
            Ok(entry) => {
                // The candidate retries on its own timer.
                entry.group.wake();
                match entry.group.raft().handle_transfer_leader(request).await {
                    Ok(Ok(())) => {
                        situation("a leader hands over");
                        String::new()
                    }
                    Ok(Err(error)) => error.to_string(),
                    Err(error) => error.to_string(),
                }
            }
        };
        let head = pb::TransferResponse { refused };
        replier.reply(messages::head_message(group, MessageKind::Transfer, &head));
    });
    Ok(())
}

/// Entries that this replica has applied, and that are therefore committed, for a peer whose disk
/// lost them.
fn on_fetch(
    driver: &Arc<Driver>,
    from: NodeId,
    message: &PeerMessage,
    replier: Replier,
) -> Result<(), MessageError> {
    let group = message.group;
    let head: pb::FetchEntries = messages::decode(message)?;
    if leader_confirmation::is_asked(&head) {
        leader_confirmation::answer(driver, group, replier);
        return Ok(());
    }
    if log_rollback::is_notice(&head) {
        log_rollback::hear(driver, from, group, replier);
        return Ok(());
    }
    let driver = driver.clone();
    tokio::spawn(async move {
        let mut answer = pb::FetchEntriesResponse::default();
        let mut body = Vec::new();
        match fetch(&driver, group, &head).await {
            Ok(entries) => {
                for entry in entries {
                    let (meta, payload) = messages::entry_parts(entry);
                    answer.entries.push(meta);
                    body.extend([payload.head, payload.body].into_iter().filter(|part| !part.is_empty()));
                }
            }
            Err(refused) => answer = refused,
        }
        let head = answer.encode_to_vec().into();
        replier.reply(PeerMessage { group, kind: MessageKind::FetchEntries as u8, head, body });
    });
    Ok(())
}

async fn fetch(
    driver: &Driver,
    group: GroupId,
    head: &pb::FetchEntries,
) -> Result<Vec<fleetline_log::LogEntry>, pb::FetchEntriesResponse> {
    let refuse = |refused| pb::FetchEntriesResponse { refused, ..Default::default() };
    let never = |refused| pb::FetchEntriesResponse { never: true, ..refuse(refused) };
    // Its replica may be starting.
    let entry = driver.entry(group).ok_or_else(|| refuse(not_here(group)))?;
    let last = driver.log().state(group).last;
    if last.is_none_or(|last| last.index.0 < head.first) {
        return Err(never(format!("the log of group {group} ends before entry {} here", head.first)));
    }
    let applied = *entry.group.applied().borrow();
    let applied = applied.ok_or_else(|| refuse("nothing is applied here yet".to_owned()))?;
    let end = LogIndex(head.last.saturating_add(1).min(applied.index.0 + 1));
    let range = LogIndex(head.first)..end;
    if range.start >= range.end {
        situation("a peer asks for an entry that isn't applied here");
        return Err(refuse(format!("entry {} is not applied here yet", head.first)));
    }
    let error = match driver.log().read(group, range, FETCH_BYTES_MAX) {
        Ok(entries) => return Ok(entries),
        Err(error) => error,
    };
    // The peer takes `never` and `gone` as final, but a read error may pass.
    let (log, first) = (driver.log().clone(), LogIndex(head.first));
    let blocking = entry.group.snapshots().blocking();
    let is_damaged = matches!(error, LogError::EntryUnavailable { .. })
        && blocking.run(move || log.confirm_damage(group, first)).await;
    Err(pb::FetchEntriesResponse {
        gone: matches!(error, LogError::Gone { .. }) || (is_damaged && driver.fetcher.is_lost(group, first)),
        never: is_damaged,
        ..refuse(error.to_string())
    })
}

fn on_forward(
    driver: &Arc<Driver>,
    from: NodeId,
    lane: Lane,
    message: PeerMessage,
    replier: Replier,
) -> Result<(), MessageError> {
    let group = message.group;
    let head: pb::Forward = messages::decode(&message)?;
    let Some(permit) = driver.calls.admit(from, lane, message.len(), || false) else {
        let refused = super::forward_refused(super::peer_calls::BUSY.to_owned());
        replier.reply(messages::head_message(group, MessageKind::Forward, &refused));
        return Ok(());
    };
    let meta = pb::EntryMeta { head_len: head.head_len, body_len: head.body_len, ..pb::EntryMeta::default() };
    let mut parts = fleetline_peer::split_body(&[meta], messages::whole_body(message.body))?;
    let (head, body) = parts.pop().ok_or(MessageError::Missing("command"))?;
    let entry: Option<Arc<GroupEntry>> = driver.entry(group);
    let is_held = driver.holds_proposals(group);
    tokio::spawn(async move {
        let command = fleetline_raft_group::Command { head, body };
        let (head, body) = match entry {
            None => (super::forward_refused(not_here(group)), Vec::new()),
            Some(_) if is_held => {
                (super::forward_refused("it accepts no changes yet".to_owned()), Vec::new())
            }
            Some(entry) => super::forward_answer(entry.group.propose(command).await),
        };
        let head = head.encode_to_vec().into();
        replier.reply(PeerMessage { group, kind: MessageKind::Forward as u8, head, body });
        drop(permit);
    });
    Ok(())
}
