//! The pipeline of one partition. It takes batches from the queue, keeps a few in flight on one append stream to the
//! leader, and resolves their outcomes.
//!
//! ```text
//!                 ┌──────────── lost, not leader, busy: same bytes, same order, new stream ─┐
//!                 ▼                                                                         │
//!   queue ─► stamped (producer, epoch, sequence) ─► in flight (≤ 4) ─► answers in order ────┘
//!                                                                        │
//!                          definite refusal of one batch, or time over ──┴─► new epoch
//! ```
//!
//! Deduplication: a batch gets its sequence number when it is taken, and is resent unchanged until it is
//! acknowledged. The partition recognizes duplicates. Ordering: batches are numbered, sent and resent in one order,
//! and the partition refuses a gap. After the first error on a stream, everything from the failed batch on is
//! therefore resent on a new stream.
//!
//! A permanently refused batch leaves a gap in the sequence, which the partition would never accept. The pipeline then
//! restarts at sequence 0 in a new epoch, after which batches of the old epoch cannot be stored. If no attempt of the refused
//! batch is in doubt, the gap proves that the batches behind it aren't stored either, and they are resent in the new epoch.
//! So is the batch itself, if the partition has only forgotten the producer. A batch that may be stored never changes its
//! epoch, because it could then be stored twice.
//!
//! `leader_watcher` ends a stream whose node is silent and no longer leads. A leader that is merely slow is awaited.
//!
//! A batch is reported as *failed* only if every attempt got a response. Otherwise its outcome is *unknown*.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_native::frame::{Frame, FrameKind, frame_bytes};
use fleetline_native::model::Appended;
use fleetline_native::{HubError, ProtocolError, error_map, proto};
use fleetline_types::cause::Cause;
use fleetline_types::{NodeId, ProducerId};
use quinn::{SendStream, WriteError, Written};
use tokio::time::{Instant, timeout_at};

use super::outcome::Outcome;
use super::queue::{Batch, Content, Queue};
use super::{ProducerOptions, batch_format};
use crate::cluster::{Cluster, Target};
use crate::error::SendError;
use crate::error_kind::{is_stream_full, send_failure};
use crate::frames::{FrameReader, StreamEnd};
use crate::leader_watcher::{Need, Wait};
use crate::node_connection::{CallError, NewStream, NodeConnection};
use crate::request_retry::Route;
use crate::retry_cause::Obstacle;

/// Frames and bodies per batch in the outbox.
const PIECES: usize = 2;

/// The pipeline of one partition; see the module's header.
pub(crate) struct Pipeline {
    cluster: Arc<Cluster>,
    queue: Arc<Queue>,
    options: Arc<ProducerOptions>,
    stamp: batch_format::Stamp,
    /// Stamped and not answered, oldest first. Invariant: consecutive sequences of `stamp.epoch`.
    sent: VecDeque<Sent>,
    /// Number of the next append frame, over all streams.
    next_frame: u64,
    route: Route,
    /// The last batch had several records.
    is_shared: bool,
    /// The cause that is reported for batches that time out.
    obstacle: Obstacle,
}

/// A batch in flight.
struct Sent {
    bytes: Bytes,
    count: u32,
    /// The sequence number of its first record.
    sequence: u64,
    room: usize,
    outcome: Arc<Outcome>,
    deadline: Instant,
    /// Number of its frame on the present stream.
    frame: u64,
    /// All of it was given to the present stream, and no answer came yet.
    open_here: bool,
    /// An earlier attempt ended without an answer.
    maybe: bool,
}

/// How a stream ended.
enum End {
    /// Nothing is left to do.
    Done,
    /// The stream or its node was lost, or returned a temporary error. Retry after a delay.
    Retry(CallError),
    /// A batch was refused permanently. The batches that are still in flight are certainly not stored.
    NewEpoch { at_least: u32 },
    /// The oldest batch has timed out.
    Expired,
}

/// The state of one append stream.
struct Attempt {
    /// Frames and bodies that QUIC hasn't taken.
    outbox: VecDeque<Bytes>,
    /// The minimum next epoch, set when a batch that may be stored was refused permanently. Nothing new is sent, and
    /// the batches in flight are awaited.
    refused: Option<u32>,
    /// The wait for the answer to the oldest batch.
    wait: Wait,
}

impl Pipeline {
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        queue: Arc<Queue>,
        options: Arc<ProducerOptions>,
        producer: ProducerId,
    ) -> Pipeline {
        let route = Route::new(&cluster, Target::Leader(queue.partition));
        let stamp = batch_format::Stamp { id: producer, epoch: 0, first_sequence: 0 };
        Pipeline {
            cluster,
            queue,
            options,
            stamp,
            sent: VecDeque::new(),
            next_frame: 0,
            route,
            is_shared: false,
            obstacle: Obstacle::default(),
        }
    }

    /// Runs until the producer is gone and everything has its outcome.
    pub(crate) async fn run(mut self) {
        loop {
            self.expire();
            let Some(deadline) = self.deadline() else {
                if self.queue.is_done() {
                    return;
                }
                self.queue.wake.notified().await;
                continue;
            };
            let end = match timeout_at(deadline, self.connect()).await {
                Ok(Ok((node, stream))) => self.pump(node, stream).await,
                Ok(Err(CallError::Hub(lost @ HubError::NotFound(_)))) => {
                    self.give_up(&send_failure(&lost));
                    continue;
                }
                Ok(Err(error)) => End::Retry(error),
                Err(_) => End::Expired,
            };
            for sent in &mut self.sent {
                sent.maybe |= std::mem::take(&mut sent.open_here);
            }
            match end {
                End::Done => return,
                End::Expired => {}
                End::NewEpoch { at_least } => self.new_epoch(at_least),
                End::Retry(error) => {
                    tracing::debug!(partition = %self.queue.partition, %error, "append stream ended");
                    self.obstacle.note(&error);
                    if self.obstacle.is_permanent() {
                        self.give_up(&self.obstacle.to_string());
                    }
                    let pause = self.route.on_error(&self.cluster, &error);
                    let pause = timeout_at(deadline, pause).await.unwrap_or(Duration::ZERO);
                    tokio::time::sleep_until(deadline.min(Instant::now() + pause)).await;
                }
            }
        }
    }

    /// When the oldest batch must have an outcome; `None` when there is none.
    fn deadline(&self) -> Option<Instant> {
        self.sent.front().map(|sent| sent.deadline).or_else(|| self.queue.deadline())
    }

    /// Resolves the batches that have timed out. If a batch in flight times out, all batches in flight end, because
    /// the later batches depend on it.
    fn expire(&mut self) {
        let now = Instant::now();
        if self.sent.front().is_some_and(|sent| sent.deadline <= now) {
            let reason = format!("no answer within the delivery timeout; last error: {}", self.obstacle);
            self.fail_all(&Cause::DeliveryTimeout.attach(reason));
            self.new_epoch(0);
        }
        while self.sent.is_empty()
            && let Some(batch) = self.queue.take_expired(now)
        {
            let reason = format!("not sent within the delivery timeout; last error: {}", self.obstacle);
            let reason = Cause::DeliveryTimeout.attach(reason);
            self.queue.complete(&batch.outcome, batch.room, Err(SendError::Failed(reason)));
        }
    }

    fn fail_all(&mut self, reason: &str) {
        for sent in std::mem::take(&mut self.sent) {
            let error = sent.error(reason);
            self.queue.complete(&sent.outcome, sent.room, Err(error));
        }
    }

    /// Resolves all batches, in flight or queued.
    fn give_up(&mut self, reason: &str) {
        self.fail_all(reason);
        while let Some(batch) = self.queue.take(true) {
            self.queue.complete(&batch.outcome, batch.room, Err(SendError::Failed(reason.to_owned())));
        }
        self.new_epoch(0);
    }

    /// Begins a new epoch with the batches in flight, which must certainly not be stored.
    fn new_epoch(&mut self, at_least: u32) {
        self.stamp.epoch = (self.stamp.epoch + 1).max(at_least);
        self.stamp.first_sequence = 0;
        for sent in &mut self.sent {
            sent.bytes =
                batch_format::restamp(&sent.bytes, self.stamp).expect("the batch was stamped before");
            sent.sequence = self.stamp.first_sequence;
            sent.maybe = false;
            self.stamp.first_sequence += u64::from(sent.count);
        }
    }

    async fn connect(&self) -> Result<(NodeId, (SendStream, FrameReader)), CallError> {
        let open = |connection: Arc<NodeConnection>| async move {
            let NewStream { send, reader, .. } = self.route.open(&self.cluster, &connection).await?;
            Ok((connection.node(), (send, reader)))
        };
        self.route.connect(&self.cluster, open).await
    }

    /// Sends and receives on one stream to `node` until it ends.
    async fn pump(&mut self, node: NodeId, (mut send, mut reader): (SendStream, FrameReader)) -> End {
        let mut attempt = self.begin(node);
        loop {
            if self.sent.is_empty() && self.is_shared {
                // The first sender that got its receipt wakes this task. Yield, because the other senders are about
                // to send too.
                tokio::task::yield_now().await;
            }
            if let Some(end) = self.go_on(&mut attempt) {
                if let End::Done = end {
                    let _ = send.finish();
                }
                return end;
            }
            let has_slot = attempt.refused.is_none() && self.sent.len() < self.options.batches_in_flight;
            let oldest = self.sent.front().map(|sent| sent.deadline);
            let Attempt { outbox, wait, .. } = &mut attempt;
            let step = tokio::select! {
                frame = reader.next() => self.on_next(&mut attempt, frame),
                written = send.write_chunks(outbox.make_contiguous()), if !outbox.is_empty() => {
                    self.on_written(&mut attempt, written)
                }
                () = self.queue.wake.notified(), if has_slot => Ok(()),
                useless = timeout_at(oldest.unwrap_or_else(Instant::now), wait.useless(&self.cluster)), if oldest.is_some() => {
                    Err(useless.map_or(End::Expired, |end| self.on_stream_end(end, attempt.refused)))
                }
            };
            if let Err(end) = step {
                return end;
            }
        }
    }

    /// Everything in flight goes over the new stream, in order.
    fn begin(&mut self, node: NodeId) -> Attempt {
        let open = proto::AppendOpen { partition: self.queue.partition.0 };
        let outbox = VecDeque::from([frame_bytes(FrameKind::AppendOpen, &open, 0)]);
        let wait = Wait::new(Target::Leader(self.queue.partition), node, Need::Leader);
        let mut attempt = Attempt { outbox, refused: None, wait };
        for at in 0..self.sent.len() {
            self.enqueue(at, &mut attempt.outbox);
        }
        attempt
    }

    /// Takes what there is to send. An end, when nothing is left to do on this stream.
    fn go_on(&mut self, attempt: &mut Attempt) -> Option<End> {
        if self.sent.is_empty() {
            attempt.wait.heard(Instant::now());
        }
        if attempt.refused.is_none() {
            self.fill(&mut attempt.outbox);
        }
        if !self.sent.is_empty() {
            return None;
        }
        match attempt.refused {
            Some(at_least) => Some(End::NewEpoch { at_least }),
            None => (self.queue.is_done() && attempt.outbox.is_empty()).then_some(End::Done),
        }
    }

    /// The node says something, or the stream has ended.
    fn on_next(&mut self, attempt: &mut Attempt, frame: Result<Frame, StreamEnd>) -> Result<(), End> {
        match frame {
            Ok(frame) => self.on_frame(frame, &mut attempt.refused)?,
            Err(end) => return Err(self.on_stream_end(end, attempt.refused)),
        }
        attempt.wait.heard(Instant::now());
        Ok(())
    }

    fn on_written(&mut self, attempt: &mut Attempt, written: Result<Written, WriteError>) -> Result<(), End> {
        match written {
            Ok(written) => {
                attempt.outbox.drain(..written.chunks);
                self.mark_written(attempt.outbox.len());
            }
            // The answer that explains it may be waiting: stop writing, read on.
            Err(WriteError::Stopped(_)) => attempt.outbox.clear(),
            Err(error) => return Err(self.on_stream_end(error.into(), attempt.refused)),
        }
        Ok(())
    }

    /// Takes batches while there is a slot.
    fn fill(&mut self, outbox: &mut VecDeque<Bytes>) {
        while self.sent.len() < self.options.batches_in_flight
            && let Some(batch) = self.queue.take(self.sent.is_empty() || !self.is_shared)
        {
            let Batch { content, count, room, outcome, deadline } = batch;
            self.is_shared = count > 1;
            let stamped = match content {
                Content::Filling(mut filler) => {
                    let bytes = filler.finish(self.stamp, self.options.compression);
                    self.queue.keep(filler);
                    bytes.ok_or_else(|| "the batch has no record".to_owned())
                }
                Content::Built(bytes) => batch_format::restamp(&bytes, self.stamp),
            };
            match stamped {
                Ok(bytes) => {
                    self.sent.push_back(Sent {
                        bytes,
                        count,
                        sequence: self.stamp.first_sequence,
                        room,
                        outcome,
                        deadline,
                        frame: 0,
                        open_here: false,
                        maybe: false,
                    });
                    self.stamp.first_sequence += u64::from(count);
                    self.enqueue(self.sent.len() - 1, outbox);
                }
                Err(reason) => self.queue.complete(&outcome, room, Err(SendError::Failed(reason))),
            }
        }
    }

    /// Puts the frame of a batch in flight into the outbox.
    fn enqueue(&mut self, at: usize, outbox: &mut VecDeque<Bytes>) {
        let sent = &mut self.sent[at];
        sent.frame = self.next_frame;
        self.next_frame += 1;
        let head = proto::Append { sequence: sent.frame };
        outbox.push_back(frame_bytes(FrameKind::Append, &head, sent.bytes.len()));
        outbox.push_back(sent.bytes.clone());
    }

    /// Notes which batches QUIC has taken whole, given the pieces that it has not.
    fn mark_written(&mut self, pieces_left: usize) {
        let whole = self.sent.len().saturating_sub(pieces_left.div_ceil(PIECES));
        for sent in self.sent.iter_mut().take(whole) {
            sent.open_here = true;
        }
    }

    /// Takes an answer. `Err` ends the stream.
    fn on_frame(&mut self, frame: Frame, refused: &mut Option<u32>) -> Result<(), End> {
        let broken = |error: ProtocolError| End::Retry(CallError::Lost(StreamEnd::Protocol(error)));
        match frame.kind {
            FrameKind::Appended => {
                let answer: proto::Appended = frame.decode_head().map_err(|e| broken(e.into()))?;
                self.check_frame(Some(answer.sequence)).map_err(broken)?;
                let sent = self.sent.pop_front().expect("checked");
                let appended = Appended::from(answer);
                self.queue.complete(&sent.outcome, sent.room, Ok(appended.base_offset));
                self.route.on_success();
                self.obstacle = Obstacle::default();
                Ok(())
            }
            FrameKind::Error => {
                let wire: proto::Error = frame.decode_head().map_err(|e| broken(e.into()))?;
                let sequence = wire.sequence;
                self.check_frame(sequence).map_err(broken)?;
                self.on_error(error_map::from_wire(wire), refused)
            }
            found => Err(broken(ProtocolError::UnexpectedFrame { expected: "appended", found })),
        }
    }

    /// Answers come in order: this one must be for the oldest batch. (Without a number it is for
    /// the stream, and so for the oldest batch as well.)
    fn check_frame(&self, sequence: Option<u64>) -> Result<(), ProtocolError> {
        let oldest = self.sent.front().map(|sent| sent.frame);
        match (oldest, sequence) {
            (Some(_), None) => Ok(()),
            (Some(oldest), Some(sequence)) if oldest == sequence => Ok(()),
            _ => Err(ProtocolError::Missing { what: "the batch that the node answers" }),
        }
    }

    /// The oldest batch was not stored, or may not have been.
    fn on_error(&mut self, error: HubError, refused: &mut Option<u32>) -> Result<(), End> {
        let front = self.sent.front_mut().expect("checked by check_frame");
        front.open_here = false;
        front.maybe |= !error.is_definite();
        let is_retryable = error.is_retryable() && !is_stream_full(&error);
        if is_retryable && refused.is_none() {
            return Err(End::Retry(CallError::Hub(error)));
        }
        let epoch = match &error {
            HubError::Fenced { current, .. } => u32::try_from(*current).unwrap_or(u32::MAX - 1) + 1,
            _ => 0,
        };
        let at_least = refused.unwrap_or(0).max(epoch);
        let may_be_stored = front.maybe;
        // A new epoch doesn't help a batch that already begins one.
        let is_forgotten = matches!(error, HubError::OutOfSequence { .. }) && front.sequence > 0;
        if may_be_stored || !(is_forgotten || is_retryable) {
            let sent = self.sent.pop_front().expect("checked by check_frame");
            self.queue.complete(&sent.outcome, sent.room, Err(sent.error(&send_failure(&error))));
        }
        if !may_be_stored {
            return Err(End::NewEpoch { at_least });
        }
        if refused.replace(at_least).is_none() {
            self.obstacle.note(&CallError::Hub(error));
        }
        Ok(())
    }

    /// Handles the end of the stream. After a permanent refusal nothing can be resent in this epoch, so the remaining
    /// batches are resolved now.
    fn on_stream_end(&mut self, end: StreamEnd, refused: Option<u32>) -> End {
        match refused {
            None => End::Retry(CallError::Lost(end)),
            Some(at_least) => {
                self.fail_all(&format!("an earlier batch was refused ({}), then: {end}", self.obstacle));
                End::NewEpoch { at_least }
            }
        }
    }
}

impl Sent {
    /// The honest error of a batch that gets no answer any more.
    fn error(&self, reason: &str) -> SendError {
        if self.maybe || self.open_here {
            SendError::Unknown(reason.to_owned())
        } else {
            SendError::Failed(reason.to_owned())
        }
    }
}

/// A batch whose pipeline is gone has no outcome to wait for.
impl Drop for Pipeline {
    fn drop(&mut self) {
        self.give_up("the client's runtime shut down");
    }
}
