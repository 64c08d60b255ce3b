//! Transfers snapshots from a leader to a replica that cannot catch up from the log.
//!
//! ```text
//!   leader                      follower
//!   BEGIN (meta)     ───────►   opens or resumes its staging file
//!                    ◄───────   resume at
//!   CHUNK at offset  ───────►   appended             (some at a time, in order)
//!                    ◄───────   received up to
//!   FINISH (vote)    ───────►   verified, renamed, installed through openraft
//!                    ◄───────   vote
//! ```
//!
//! An interrupted transfer resumes where the follower's file ends, if the leader still has the same snapshot. An
//! entry that is damaged on the leader's disk is fetched from another replica during the transfer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_peer::MessageKind;
use fleetline_peer::pb;
use fleetline_raft_group::{NetworkSnapshot, SnapshotHandle, TypeConfig, Vote, log_id_from_raft, raft_meta};
use fleetline_raft_transport::{Lane, PeerMessage, PeerTransport, Replier, ReplyFuture};
use fleetline_snapshot::{SnapshotError, SnapshotMeta, Staging};
use fleetline_types::{GroupId, LogIndex, NodeId, situation};
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use futures::{FutureExt, StreamExt};
use openraft::errors::{StreamingError, Unreachable};
use prost::Message;
use tokio::sync::Mutex;

use super::network::NetworkFactory;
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

/// The state of a group's incoming transfer.
#[derive(Default)]
pub(crate) struct Receiving {
    staging: Arc<Mutex<Option<Staging>>>,
}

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
        patience: Duration,
    ) -> Result<A, StreamingError<TypeConfig>> {
        answer_of(self.send(kind, head, body).await?, patience).await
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
fn patience_for(bytes: u64) -> Duration {
    STEP_TIMEOUT + Duration::from_secs(bytes / INSTALLED_PER_SECOND)
}

async fn answer_of<A: Message + Default>(
    reply: ReplyFuture,
    patience: Duration,
) -> Result<A, StreamingError<TypeConfig>> {
    let answer = tokio::time::timeout(patience, reply).await;
    let answer = answer.map_err(|_| broken("follower did not answer in time"))?.map_err(broken)?;
    messages::decode(&answer).map_err(broken)
}

/// Chunks that the follower hasn't answered, in the order in which they were sent.
struct Open(FuturesOrdered<BoxFuture<'static, Result<(), StreamingError<TypeConfig>>>>);

impl Open {
    /// `next` is how far the follower has the snapshot with this chunk.
    fn push(&mut self, reply: ReplyFuture, next: u64) {
        self.0.push_back(Box::pin(async move {
            let answer: pb::SnapshotChunkResponse = answer_of(reply, STEP_TIMEOUT).await?;
            accepted(&answer.refused)?;
            if answer.received >= next {
                Ok(())
            } else {
                Err(broken(format!("follower has {} bytes of {next}", answer.received)))
            }
        }));
    }

    /// Waits until fewer than `count` are open.
    async fn fewer_than(&mut self, count: usize) -> Result<(), StreamingError<TypeConfig>> {
        while self.0.len() >= count
            && let Some(answered) = self.0.next().await
        {
            answered?;
        }
        Ok(())
    }
}

fn accepted(refused: &str) -> Result<(), StreamingError<TypeConfig>> {
    if refused.is_empty() { Ok(()) } else { Err(broken(refused)) }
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
    let watched = factory.transfers.begin(group, target);
    let _slot = factory.transfer_slots.take(group, target).await;
    let mut source = snapshots.source(covered).await.map_err(broken)?;
    let meta = source.meta().clone();
    tracing::info!(%target, %group, last = %meta.last, entries = meta.entry_count(), "sending a snapshot");
    let begin = pb::SnapshotBegin {
        vote: Some(messages::vote_to_pb(&vote)),
        last: Some(pb::LogId { term: meta.last.term.0, index: meta.last.index.0 }),
        snapshot_id: meta.id.clone(),
        total_bytes: 0,
    };
    let answer: pb::SnapshotBeginResponse =
        sender.call(MessageKind::SnapshotBegin, &begin, meta.encode().into(), STEP_TIMEOUT).await?;
    accepted(&answer.refused)?;
    let mut offset = answer.resume_at;
    let mut repaired = None;
    watched.send(offset);
    let window = answer.window.clamp(1, WINDOW) as usize;
    let chunk_bytes = factory.append_bytes_max.clamp(1, CHUNK_BYTES as u64) as usize;
    let mut open = Open(FuturesOrdered::new());
    loop {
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
            let bytes = piece.bytes.len() as u64;
            factory.pace.let_through(bytes, watched.sent(bytes)).await;
            let head = pb::SnapshotChunk { snapshot_id: meta.id.clone(), offset };
            offset += bytes;
            open.push(sender.send(MessageKind::SnapshotChunk, &head, piece.bytes).await?, offset);
        }
        if piece.last {
            break;
        }
    }
    open.fewer_than(1).await?;
    watched.install();
    let finish = pb::SnapshotFinish { vote: Some(messages::vote_to_pb(&vote)), snapshot_id: meta.id };
    let answer: pb::SnapshotFinishResponse =
        sender.call(MessageKind::SnapshotFinish, &finish, Bytes::new(), patience_for(offset)).await?;
    accepted(&answer.refused)?;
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
    match kind {
        MessageKind::SnapshotBegin => {
            let head: pb::SnapshotBegin = messages::decode(&message)?;
            let meta = SnapshotMeta::decode(messages::whole_body(message.body))?;
            let last = meta.last;
            let begin = move |entry: Arc<GroupEntry>| async move { begin(&entry, &head, &meta).await };
            step.take(begin, move |answer| {
                tracing::info!(%from, %group, %last, ?answer, "a snapshot is offered");
                match answer {
                    Ok(resume_at) => {
                        pb::SnapshotBeginResponse { resume_at, window: WINDOW, ..Default::default() }
                    }
                    Err(refused) => pb::SnapshotBeginResponse { refused, ..Default::default() },
                }
            });
        }
        MessageKind::SnapshotChunk => {
            let head: pb::SnapshotChunk = messages::decode(&message)?;
            let bytes = messages::whole_body(message.body);
            let chunk = move |entry: Arc<GroupEntry>| async move { chunk(&entry, head, bytes).await };
            step.take(chunk, |answer| match answer {
                Ok(received) => pb::SnapshotChunkResponse { received, ..Default::default() },
                Err(refused) => pb::SnapshotChunkResponse { refused, ..Default::default() },
            });
        }
        _ => {
            let head: pb::SnapshotFinish = messages::decode(&message)?;
            let vote = messages::vote_from_pb(head.vote)?;
            let finish =
                move |entry: Arc<GroupEntry>| async move { finish(&entry, &head.snapshot_id, vote).await };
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

async fn begin(entry: &GroupEntry, head: &pb::SnapshotBegin, meta: &SnapshotMeta) -> Result<u64, String> {
    if head.snapshot_id != meta.id {
        return Err(format!("snapshot {} is announced as {}", meta.id, head.snapshot_id));
    }
    let mut staging = entry.receiving.staging.lock().await;
    // Close a file that an earlier transfer left open before the next one opens it.
    *staging = None;
    let begun = entry.group.snapshots().begin(meta).map_err(|error| error.to_string())?;
    let resume_at = begun.offset();
    if resume_at > 0 {
        situation("a broken transfer of a snapshot goes on");
    }
    *staging = Some(begun);
    Ok(resume_at)
}

/// Takes what is being received, when it is that.
fn begun(receiving: &mut Option<Staging>, snapshot_id: &str) -> Result<Staging, String> {
    let staging = receiving.take_if(|staging| staging.meta().id == snapshot_id);
    staging.ok_or_else(|| format!("the transfer of snapshot {snapshot_id} was not started"))
}

async fn chunk(entry: &GroupEntry, head: pb::SnapshotChunk, bytes: Bytes) -> Result<u64, String> {
    let mut receiving = entry.receiving.staging.lock().await;
    let mut staging = begun(&mut receiving, &head.snapshot_id)?;
    let blocking = entry.group.snapshots().blocking();
    let (staging, written) = blocking
        .run(move || {
            // A chunk that was written but not answered comes again: it is there already.
            let is_new = head.offset + bytes.len() as u64 > staging.offset();
            let written = if is_new { staging.write(head.offset, &bytes) } else { Ok(()) };
            (staging, written)
        })
        .await;
    let received = staging.offset();
    let first = staging.meta().first_retained;
    *receiving = Some(staging);
    match written {
        Ok(()) => Ok(received),
        Err(error) => Err(refusal(entry, first, error).await),
    }
}

/// Builds the refusal for a leader that will retry. If the disk is full, this also frees space: entries that the
/// leader no longer has were trimmed by the group, and this replica only keeps them because it has not received the
/// trim.
async fn refusal(entry: &GroupEntry, first_retained: LogIndex, error: SnapshotError) -> String {
    if matches!(error, SnapshotError::DiskFull { .. }) {
        situation("a full disk has no room for a snapshot");
        if let Err(error) = entry.group.release(first_retained, STEP_TIMEOUT).await {
            tracing::warn!(group = %entry.group.id(), %error, "could not free space for a snapshot");
        }
    }
    error.to_string()
}

async fn finish(entry: &GroupEntry, snapshot_id: &str, vote: Vote) -> Result<pb::Vote, String> {
    // Held to the end: another leader's transfer must not replace the file that is being installed.
    let mut receiving = entry.receiving.staging.lock().await;
    let staging = begun(&mut receiving, snapshot_id)?;
    let first = staging.meta().first_retained;
    let blocking = entry.group.snapshots().blocking();
    let meta = match blocking.run(move || staging.finish()).await {
        Ok(meta) => meta,
        Err(error) => return Err(refusal(entry, first, error).await),
    };
    let meta = raft_meta(&meta).map_err(|error| error.to_string())?;
    let snapshot = NetworkSnapshot { meta, snapshot: SnapshotHandle::Received };
    let answer = entry.group.raft().install_full_snapshot(vote, snapshot).await;
    let answer = answer.map_err(|error| error.to_string())?;
    // Consensus doesn't install what it has anyway, nor what comes from a leader of the past. Left where
    // it is, the file would be installed at the next start, over a state that is further by then.
    entry.group.snapshots().discard_pending().map_err(|error| error.to_string())?;
    Ok(messages::vote_to_pb(&answer.vote))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A partition of the usual size has three quarters of an hour on a slow disk, and a small one is tried again soon.
    #[test]
    fn large_installs_have_more_time() {
        assert!(patience_for(10 << 30) > Duration::from_secs(45 * 60));
        assert_eq!(patience_for(1 << 20), STEP_TIMEOUT);
    }
}
