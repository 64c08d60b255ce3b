//! Transfers snapshots from a leader to a replica that cannot catch up from the log.
//!
//! ```text
//!   leader                      follower
//!   probe            ◄──────►   is running
//!   BEGIN (meta)     ───────►   reserves space; opens or resumes its staging file
//!                    ◄───────   resume at
//!   CHUNK at offset  ───────►   appended             (some at a time, in order)
//!                    ◄───────   received up to
//!   FINISH (vote)    ───────►   verified, renamed, installed through openraft
//!                    ◄───────   vote
//! ```
//!
//! An interrupted transfer resumes where the follower's file ends, if the leader still has the same snapshot. An
//! entry that is damaged on the leader's disk is fetched from another replica during the transfer.
//!
//! A follower without space refuses BEGIN, and the leader asks again. Once it has accepted, the leader holds its log
//! against retention. No timeout limits a transfer as a whole. The follower's side is in `snapshot_receiver`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_peer::MessageKind;
use fleetline_peer::pb;
use fleetline_raft_group::{NetworkSnapshot, TypeConfig, Vote, log_id_from_raft};
use fleetline_raft_transport::{Lane, PeerMessage, PeerTransport, Replier, ReplyFuture};
use fleetline_snapshot::{SnapshotError, SnapshotMeta, SnapshotSource};
use fleetline_types::{GroupId, NodeId, situation};
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use futures::{FutureExt, StreamExt};
use openraft::errors::{StreamingError, Unreachable};
use prost::Message;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::network::NetworkFactory;
use super::snapshot_receiver::{self, Accepted, INSTALLING};
use super::{Driver, GroupEntry};
use crate::messages::{self, MessageError};

/// The maximum bytes of a chunk.
const CHUNK_BYTES: usize = 1 << 20;
/// The maximum number of chunks in flight.
const WINDOW: u32 = 8;
/// How long the follower may take for one step, but for the last.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);
/// Installing reads and writes everything once: a slow disk with several replicas to fill does so many bytes of each in a
/// second.
const INSTALLED_PER_SECOND: u64 = 4 << 20;
/// The first and the longest pause before a refused snapshot is offered again.
const OFFER_PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));
/// How long one snapshot is offered. A later one may be smaller.
const OFFER_PERIOD: Duration = Duration::from_secs(60);

fn broken(reason: impl std::fmt::Display) -> StreamingError<TypeConfig> {
    StreamingError::Unreachable(Unreachable::new(&std::io::Error::other(reason.to_string())))
}

/// One end of a transfer: where its messages go.
struct Sender<'a> {
    transport: &'a dyn PeerTransport,
    target: NodeId,
    group: GroupId,
}

impl Sender<'_> {
    async fn call<A: Message + Default>(
        &self,
        kind: MessageKind,
        head: &impl Message,
        body: Bytes,
        time_limit: Duration,
    ) -> Result<A, StreamingError<TypeConfig>> {
        let reply = self.send(kind, head, body).await?;
        let answer = tokio::time::timeout(time_limit, reply).await;
        let answer = answer.map_err(|_| broken("follower did not answer in time"))?.map_err(broken)?;
        messages::decode(&answer).map_err(broken)
    }

    /// Returns once the message is queued after the earlier messages.
    async fn send(
        &self,
        kind: MessageKind,
        head: &impl Message,
        body: Bytes,
    ) -> Result<ReplyFuture, StreamingError<TypeConfig>> {
        let body = if body.is_empty() { Vec::new() } else { vec![body] };
        let head = head.encode_to_vec().into();
        let message = PeerMessage { group: self.group, kind: kind as u8, head, body };
        let sent = tokio::time::timeout(STEP_TIMEOUT, self.transport.send(self.target, Lane::Bulk, message));
        sent.await.map_err(|_| broken("follower can't be reached in time"))?.map_err(broken)
    }
}

/// How long a follower may take to install so many bytes. Its answer may be lost, so there is an end.
fn finish_timeout(bytes: u64) -> Duration {
    STEP_TIMEOUT + Duration::from_secs(bytes / INSTALLED_PER_SECOND)
}

/// Chunks that the follower hasn't answered, in the order in which they were sent.
struct Open(FuturesOrdered<BoxFuture<'static, Result<(), StreamingError<TypeConfig>>>>);

impl Open {
    /// `next` is how far the follower has the snapshot with this chunk.
    fn push(&mut self, reply: ReplyFuture, next: u64) {
        self.0.push_back(Box::pin(async move {
            let answer = reply.await.map_err(broken)?;
            let answer: pb::SnapshotChunkResponse = messages::decode(&answer).map_err(broken)?;
            accepted(&answer.refused)?;
            if answer.received >= next {
                Ok(())
            } else {
                Err(broken(format!("follower has {} bytes of {next}", answer.received)))
            }
        }));
    }

    /// Waits until fewer than `count` are open. The time that a chunk waits behind the others doesn't count against it.
    async fn fewer_than(&mut self, count: usize) -> Result<(), StreamingError<TypeConfig>> {
        while self.0.len() >= count {
            let answered = tokio::time::timeout(STEP_TIMEOUT, self.0.next()).await;
            answered.map_err(|_| broken("follower did not answer in time"))?.transpose()?;
        }
        Ok(())
    }
}

fn accepted(refused: &str) -> Result<(), StreamingError<TypeConfig>> {
    if refused.is_empty() { Ok(()) } else { Err(broken(refused)) }
}

/// Offers a snapshot until the follower accepts it. Returns the source, the follower's answer and the transfer's slot.
async fn offer(
    factory: &NetworkFactory,
    sender: &Sender<'_>,
    vote: &Vote,
    source: SnapshotSource,
    mut slot: Option<OwnedSemaphorePermit>,
) -> Result<
    (SnapshotSource, pb::SnapshotBeginResponse, Option<OwnedSemaphorePermit>),
    StreamingError<TypeConfig>,
> {
    let Sender { target, group, .. } = *sender;
    let blocking = factory.snapshots.blocking();
    let meta = source.meta().clone();
    let (total_bytes, mut source) = blocking.run(move || (source.estimate_bytes(), source)).await;
    let begin = pb::SnapshotBegin {
        vote: Some(messages::vote_to_pb(vote)),
        last: Some(pb::LogId { term: meta.last.term.0, index: meta.last.index.0 }),
        snapshot_id: meta.id.clone(),
        total_bytes,
    };
    let given_up = Instant::now() + OFFER_PERIOD;
    let mut pause = OFFER_PAUSE.0;
    let mut is_positioned = false;
    loop {
        let answer: pb::SnapshotBeginResponse =
            sender.call(MessageKind::SnapshotBegin, &begin, meta.encode().into(), STEP_TIMEOUT).await?;
        if answer.refused.is_empty() || answer.refused == INSTALLING {
            factory.snapshots.holds().transfer_progressed(target, meta.first_retained);
        }
        if !answer.refused.is_empty() {
            if Instant::now() >= given_up {
                tracing::warn!(%target, %group, reason = answer.refused, "a replica doesn't accept its snapshot yet");
                return Err(broken(answer.refused));
            }
            // The follower may be waiting for another group of this node.
            drop(slot);
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(OFFER_PAUSE.1);
            slot = factory.transfer_slots.take(group, target).await;
        } else if answer.resume_at == 0 || is_positioned {
            return Ok((source, answer, slot));
        } else {
            // Finding the offset reads the log up to it. The follower may close the transfer meanwhile, so it is asked again.
            let _held = factory.snapshots.holds().hold(meta.first_retained);
            let position = move || {
                // An error recurs when the chunk is read, and is handled there.
                let _found_or_not = source.stream_chunk(answer.resume_at, 1);
                source
            };
            source = blocking.run(position).await;
            is_positioned = true;
        }
    }
}

/// Sends `snapshot`, or a later one, to `target`, and gives the follower's vote.
pub(crate) async fn send(
    factory: &NetworkFactory,
    target: NodeId,
    vote: Vote,
    snapshot: NetworkSnapshot,
) -> Result<Vote, StreamingError<TypeConfig>> {
    let snapshots = factory.snapshots.as_ref();
    let group = factory.group;
    let sender = Sender { transport: factory.transport.as_ref(), target, group };
    let covered = snapshot.meta.last_log_id.as_ref().map(log_id_from_raft);
    // Opening a snapshot reads all rows of the group.
    if !factory.heartbeats.probe(target, factory.config.reply_timeout()).await {
        return Err(broken("follower is down, or about to stop"));
    }
    let watched = factory.transfers.begin(group, target);
    let slot = factory.transfer_slots.take(group, target).await;
    let source = snapshots.source(covered).await.map_err(broken)?;
    let meta = source.meta().clone();
    let (mut source, answer, _slot) = offer(factory, &sender, &vote, source, slot).await?;
    let holds = snapshots.holds();
    let _held = holds.hold(meta.first_retained);
    let is_needed = answer.vote.is_none();
    if is_needed {
        source.check_retained().map_err(broken)?;
        tracing::info!(%target, %group, last = %meta.last, entries = meta.entry_count(), "sending a snapshot");
    }
    let mut offset = answer.resume_at;
    let mut repaired = None;
    watched.send(offset);
    let window = answer.window.clamp(1, WINDOW) as usize;
    let chunk_bytes = factory.config.append_bytes_max.clamp(1, CHUNK_BYTES as u64) as usize;
    let mut open = Open(FuturesOrdered::new());
    let mut has_more = is_needed;
    while has_more {
        let (back, piece) = snapshots
            .blocking()
            .run(move || {
                let piece = source.stream_chunk(offset, chunk_bytes);
                (source, piece)
            })
            .await;
        source = back;
        let piece = match piece {
            Err(SnapshotError::Unavailable { index, .. }) if repaired < Some(index) => {
                situation("a leader mends its log while it fills a replica");
                if !factory.is_whole(index).await.map_err(broken)? {
                    tracing::error!(%group, %index, "entry is lost from every log; the snapshot is sent without it");
                    source.pass_over(index);
                }
                repaired = Some(index);
                continue;
            }
            piece => piece.map_err(broken)?,
        };
        if !piece.bytes.is_empty() {
            open.fewer_than(window).await?;
            holds.transfer_progressed(target, meta.first_retained);
            let bytes = piece.bytes.len() as u64;
            factory.pace.let_through(bytes, watched.sent(bytes)).await;
            let head = pb::SnapshotChunk { snapshot_id: meta.id.clone(), offset };
            offset += bytes;
            open.push(sender.send(MessageKind::SnapshotChunk, &head, piece.bytes).await?, offset);
        }
        has_more = !piece.last;
    }
    open.fewer_than(1).await?;
    watched.install();
    let finish = pb::SnapshotFinish { vote: Some(messages::vote_to_pb(&vote)), snapshot_id: meta.id };
    let answer =
        sender.call(MessageKind::SnapshotFinish, &finish, Bytes::new(), finish_timeout(offset)).await;
    holds.transfer_progressed(target, meta.first_retained);
    let answer: pb::SnapshotFinishResponse = answer?;
    accepted(&answer.refused)?;
    snapshots.transfer_ended(target, meta.last.index).await;
    watched.end();
    messages::vote_from_pb(answer.vote).map_err(broken)
}

/// Takes a step of a transfer from a leader.
pub(crate) fn receive(
    driver: &Arc<Driver>,
    from: NodeId,
    kind: MessageKind,
    message: PeerMessage,
    replier: Replier,
) -> Result<(), MessageError> {
    let group = message.group;
    let step = Step { entry: driver.entry(group), group, kind, replier };
    let driver = driver.clone();
    match kind {
        MessageKind::SnapshotBegin => {
            let head: pb::SnapshotBegin = messages::decode(&message)?;
            let meta = SnapshotMeta::decode(messages::whole_body(message.body))?;
            let last = meta.last;
            let vote = head.vote;
            let begin = move |entry: Arc<GroupEntry>| async move {
                snapshot_receiver::begin(&driver, &entry, &head, meta).await
            };
            step.take(begin, move |answer| {
                let accepted = pb::SnapshotBeginResponse { window: WINDOW, ..Default::default() };
                if answer.is_ok() {
                    tracing::info!(%from, %group, %last, ?answer, "a snapshot is offered");
                }
                match answer {
                    Ok(Accepted::From(resume_at)) => pb::SnapshotBeginResponse { resume_at, ..accepted },
                    // The echoed vote lets the leader go straight to FINISH.
                    Ok(Accepted::Unneeded) => pb::SnapshotBeginResponse { vote, ..accepted },
                    Err(refused) => pb::SnapshotBeginResponse { refused, ..Default::default() },
                }
            });
        }
        MessageKind::SnapshotChunk => {
            let head: pb::SnapshotChunk = messages::decode(&message)?;
            let bytes = messages::whole_body(message.body);
            let chunk = move |entry: Arc<GroupEntry>| async move {
                snapshot_receiver::chunk(&driver, &entry, head, bytes).await
            };
            step.take(chunk, |answer| match answer {
                Ok(received) => pb::SnapshotChunkResponse { received, ..Default::default() },
                Err(refused) => pb::SnapshotChunkResponse { refused, ..Default::default() },
            });
        }
        _ => {
            let head: pb::SnapshotFinish = messages::decode(&message)?;
            let vote = messages::vote_from_pb(head.vote)?;
            let finish = move |entry: Arc<GroupEntry>| async move {
                snapshot_receiver::finish(&driver, &entry, &head.snapshot_id, vote).await
            };
            step.take(finish, |answer| match answer {
                Ok(vote) => pb::SnapshotFinishResponse { vote: Some(vote), ..Default::default() },
                Err(refused) => pb::SnapshotFinishResponse { refused, ..Default::default() },
            });
        }
    }
    Ok(())
}

/// A step of a transfer that the leader waits for.
struct Step {
    entry: Option<Arc<GroupEntry>>,
    group: GroupId,
    kind: MessageKind,
    replier: Replier,
}

impl Step {
    /// Runs `work`, and sends the leader the response that `answer` builds from the result. The work starts here so
    /// that chunks are processed in arrival order, and then continues in its own task.
    fn take<T, W, A>(
        self,
        work: impl FnOnce(Arc<GroupEntry>) -> W + Send + 'static,
        answer: impl FnOnce(Result<T, String>) -> A + Send + 'static,
    ) where
        W: Future<Output = Result<T, String>> + Send,
        A: Message,
    {
        let Step { entry, group, kind, replier } = self;
        let mut step = Box::pin(async move {
            let outcome = match entry {
                Some(entry) => work(entry).await,
                None => Err(format!("group {group} has no replica on this node")),
            };
            replier.reply(messages::head_message(group, kind, &answer(outcome)));
        });
        if kind != MessageKind::SnapshotChunk
            || tokio::task::unconstrained(step.as_mut()).now_or_never().is_none()
        {
            tokio::spawn(step);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A partition of the usual size has three quarters of an hour on a slow disk, and a small one is tried again soon.
    #[test]
    fn large_installs_have_more_time() {
        assert!(finish_timeout(10 << 30) > Duration::from_secs(45 * 60));
        assert_eq!(finish_timeout(1 << 20), STEP_TIMEOUT);
    }
}
