//! Consumes one partition. A node pushes batches while it has credit, and reading resumes at exactly the next record
//! after a leader or replica change.
//!
//! All state is in [`Consumer`] itself and no task is spawned, so every future may be dropped at any
//! point without losing or repeating a record. A broken stream is opened again at the next offset;
//! any replica may serve it.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_native::frame::{Frame, FrameKind, frame_bytes};
use fleetline_native::model::ReadFrom;
use fleetline_native::{HubError, ProtocolError, error_map, proto};
use fleetline_types::cause::Cause;
use fleetline_types::{Offset, PartitionId, TimestampMs};
use futures::future::{BoxFuture, FutureExt};
use futures::stream::BoxStream;
use parking_lot::Mutex;
use quinn::SendStream;
use thiserror::Error;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::batch_format::Opened;
use crate::cluster::{Cluster, Target};
use crate::frames::{FrameReader, StreamEnd};
use crate::leader_watcher::{Need, Wait};
use crate::node_connection::{CallError, Lane, NewStream, NodeConnection};
use crate::read_window::ReadWindow;
use crate::record::{ReceivedRecord, Records};
use crate::request_retry::Route;
use crate::retry_cause::Obstacle;

/// A stream that waited this long at the end of the partition counts as served without a batch.
const STABLE_STREAM_AGE: Duration = Duration::from_secs(5);
/// After this long, a failure that looks permanent is returned, even if `unreachable_timeout` is longer.
const PERMANENT_AFTER: Duration = Duration::from_secs(30);
/// How long a node's answer that the partition doesn't exist outweighs the silence of other nodes.
const MISSING_AGE_MAX: Duration = Duration::from_secs(10);
/// How long a node may send nothing in the middle of a batch before its consumer gives up its turn.
const TURN_SILENCE_MAX: Duration = Duration::from_secs(2);

/// How a consumer reads.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "applications build or destructure it")]
pub struct ConsumerOptions {
    /// The bytes of batches that may be in flight or buffered. Default 4 MiB. A smaller value saves memory, and a larger
    /// value hides latency. Whatever the value, 32 consumers of a client buffer up to 2 MiB each, and the others 32 KiB.
    pub credit_bytes: u64,
    /// After this long without any node that serves the partition, [`Consumer::next_batch`] says so.
    /// It may be called again. Default 30 s. When nothing comes for half as long, the partition's leader is asked
    /// whether there is more; if so, another replica is tried.
    pub unreachable_timeout: Duration,
}

impl Default for ConsumerOptions {
    fn default() -> ConsumerOptions {
        ConsumerOptions { credit_bytes: 4 * 1024 * 1024, unreachable_timeout: Duration::from_secs(30) }
    }
}

/// Why there is no next batch.
#[derive(Debug, Error)]
#[allow(clippy::exhaustive_enums, reason = "applications match all its variants")]
pub enum ConsumeError {
    /// Retention has removed the next record, or it is lost to disk damage. Nothing is skipped silently: call
    /// [`Consumer::seek`] with `start` to continue after the gap.
    #[error("offset {asked} of {partition} is no longer retained, the stream continues at {start}")]
    OffsetGone {
        /// The partition.
        partition: PartitionId,
        /// The next record.
        asked: Offset,
        /// The offset after the gap. Records before a gap that damage has caused are still readable.
        start: Offset,
    },
    /// No node serves the partition now; call again.
    #[error("{partition} can't be read now: {reason}")]
    Unavailable {
        /// The partition.
        partition: PartitionId,
        /// The last obstacle.
        reason: String,
    },
    /// A permanent failure: a node refuses the read, or a certificate is no longer accepted.
    #[error(transparent)]
    Hub(#[from] HubError),
    /// A received batch is damaged or does not continue the previous batch. The position has not moved, and the next
    /// call reads it again. Only [`Consumer::into_stream`] continues after a malformed record.
    #[error("{partition} at offset {offset}: {reason}")]
    Damaged {
        /// The partition.
        partition: PartitionId,
        /// The next record.
        offset: Offset,
        /// The cause.
        reason: String,
    },
}

/// Reads one partition. It is paused while you don't ask for the next batch.
///
/// ```no_run
/// use fleetline_client::model::ReadFrom;
/// use fleetline_client::{Client, ConsumeError, PartitionId, ReceivedRecord, StreamExt, TryStreamExt};
///
/// async fn first_ten(client: &Client) -> Result<Vec<ReceivedRecord>, ConsumeError> {
///     let consumer = client.consumer(PartitionId(0), ReadFrom::Earliest, Default::default());
///     consumer.into_stream().take(10).try_collect().await
/// }
/// ```
pub struct Consumer {
    cluster: Arc<Cluster>,
    partition: PartitionId,
    options: ConsumerOptions,
    /// Where to open the next stream.
    from: ReadFrom,
    stream: Option<Open>,
    /// The attempt to open a stream. It can take round trips, so a caller with a short timeout must not restart it. The
    /// mutex only keeps the consumer `Sync`.
    opening: Option<Mutex<BoxFuture<'static, Result<Open, CallError>>>>,
    route: Route,
    /// After a failure: not before this.
    pause_until: Option<Instant>,
    /// Since when no node has served the partition.
    trouble: Option<Instant>,
    /// When a node last said that the partition doesn't exist, and its answer.
    missing: Option<(Instant, HubError)>,
    obstacle: Obstacle,
    window: ReadWindow,
    /// See [`Consumer::taking_turns`].
    turns: Option<Arc<Semaphore>>,
}

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer")
            .field("partition", &self.partition)
            .field("from", &self.from)
            .finish_non_exhaustive()
    }
}

/// An open stream.
struct Open {
    /// The wait for the node that serves the stream.
    wait: Wait,
    send: SendStream,
    reader: FrameReader,
    /// Frames that QUIC has not taken.
    outbox: VecDeque<Bytes>,
    /// The initial credit: the bytes that the node may send ahead.
    credit: u64,
    /// Bytes handed out for which no new credit was given yet.
    consumed: u64,
    /// When the node began to serve it.
    served_since: Option<Instant>,
    /// Held from the first byte of a batch until the caller asks for the next batch.
    turn: Option<OwnedSemaphorePermit>,
}

/// A batch as it was read, from the first record that was not read before.
#[derive(Clone, Debug)]
pub struct ReceivedBatch {
    partition: PartitionId,
    first: Offset,
    next: Offset,
    enqueued: TimestampMs,
    high_watermark: Offset,
    /// It is a piece of a stored batch, and another piece follows.
    is_cut: bool,
    batch: Opened,
}

impl ReceivedBatch {
    /// The partition.
    pub fn partition(&self) -> PartitionId {
        self.partition
    }

    /// Offset of the first record in [`ReceivedBatch::records`].
    pub fn first_offset(&self) -> Offset {
        self.first
    }

    /// The offset after the last record, which is the checkpoint once the whole batch is processed.
    pub fn next_offset(&self) -> Offset {
        self.next
    }

    /// How many records it holds.
    pub fn len(&self) -> usize {
        (self.next.0 - self.first.0) as usize
    }

    /// Whether the batch has no records. A consumer never returns an empty batch.
    pub fn is_empty(&self) -> bool {
        self.first == self.next
    }

    /// When the partition's leader took it.
    pub fn enqueued(&self) -> TimestampMs {
        self.enqueued
    }

    /// The offset after the last committed record at the time of the read, for computing the lag.
    pub fn high_watermark(&self) -> Offset {
        self.high_watermark
    }

    /// The records in order, without copying bodies. An item is an error when the batch's content is
    /// malformed in spite of its checksum: its producer built it wrong.
    pub fn records(&self) -> Records {
        Records::new(&self.batch, self.first, self.is_cut.then_some(self.next), self.enqueued)
    }

    /// Removes and returns the first `count` records, unless that would leave none.
    pub(crate) fn split_to(&mut self, count: usize) -> Option<ReceivedBatch> {
        let count = u32::try_from(count).ok().filter(|_| count < self.len())?;
        self.batch.skip(0);
        let piece = ReceivedBatch { next: self.first.plus(count.into()), is_cut: true, ..self.clone() };
        self.batch.skip(count);
        self.first = piece.next;
        Some(piece)
    }
}

impl Consumer {
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        partition: PartitionId,
        from: ReadFrom,
        options: ConsumerOptions,
    ) -> Consumer {
        let route = Route::new(&cluster, Target::Leader(partition));
        let window = ReadWindow::new(cluster.large_windows.clone());
        Consumer {
            cluster,
            partition,
            options,
            from,
            stream: None,
            opening: None,
            route,
            pause_until: None,
            trouble: None,
            missing: None,
            obstacle: Obstacle::default(),
            window,
            turns: None,
        }
    }

    /// Makes the consumer take one of `turns` for each batch that it reads through a small window. That bounds the memory
    /// of many consumers that read ahead of the application.
    pub(crate) fn taking_turns(self, turns: Arc<Semaphore>) -> Consumer {
        Consumer { turns: Some(turns), ..self }
    }

    /// Returns the turn for the last batch.
    pub(crate) fn end_turn(&mut self) {
        if let Some(stream) = &mut self.stream {
            stream.turn = None;
        }
    }

    /// The partition.
    pub fn partition(&self) -> PartitionId {
        self.partition
    }

    /// The next record to be read. `None` until a node has resolved the start position.
    pub fn position(&self) -> Option<Offset> {
        match self.from {
            ReadFrom::Offset(offset) => Some(offset),
            _ => None,
        }
    }

    /// Goes on from another place.
    pub fn seek(&mut self, from: ReadFrom) {
        self.from = from;
        self.stream = None;
        self.trouble = None;
    }

    /// Waits for the next batch, for as long as it takes.
    ///
    /// Cancel-safe: dropping the future loses nothing, and the next call continues.
    ///
    /// # Errors
    /// [`ConsumeError`]; the position never moves with an error.
    pub async fn next_batch(&mut self) -> Result<ReceivedBatch, ConsumeError> {
        self.end_turn();
        loop {
            if let Some(until) = self.pause_until {
                tokio::time::sleep_until(until).await;
                self.pause_until = None;
            }
            let error = match self.receive().await {
                Ok(Some(frame)) => return self.on_batch(frame),
                Ok(None) => continue,
                Err(error) => error,
            };
            let served_since = self.stream.take().and_then(|stream| stream.served_since);
            if served_since.is_some_and(|since| since.elapsed() >= STABLE_STREAM_AGE) && !holds_back(&error) {
                self.on_served();
            }
            self.on_error(error).await?;
        }
    }

    /// Waits for the next batch and decodes its records.
    ///
    /// Cancel-safe, like [`Consumer::next_batch`].
    ///
    /// # Errors
    /// [`ConsumeError`]; the position never moves with an error.
    pub async fn next(&mut self) -> Result<Vec<ReceivedRecord>, ConsumeError> {
        let batch = self.next_batch().await?;
        let records: Result<Vec<_>, _> = batch.records().collect();
        records.map_err(|reason| {
            self.seek(ReadFrom::Offset(batch.first));
            ConsumeError::Damaged { partition: self.partition, offset: batch.first, reason }
        })
    }

    /// The records as an endless [`Stream`](futures::Stream). It can be polled again after an error. After
    /// [`ConsumeError::OffsetGone`], it continues after the gap. A malformed record makes the rest of its batch unreadable:
    /// the stream reports those offsets once as [`ConsumeError::Damaged`], and continues with the next batch.
    pub fn into_stream(self) -> BoxStream<'static, Result<ReceivedRecord, ConsumeError>> {
        let start = (Box::new(self), None::<Records>);
        Box::pin(futures::stream::unfold(start, |(mut consumer, mut records)| async move {
            let item = loop {
                if let Some(item) = records.as_mut().and_then(|records| consumer.next_of(records)) {
                    break item;
                }
                // Don't keep the finished batch in memory while waiting.
                drop(records.take());
                match consumer.next_batch().await {
                    Ok(batch) => records = Some(batch.records()),
                    Err(error) => break Err(error),
                }
            };
            if let Err(ConsumeError::OffsetGone { start, .. }) = &item {
                consumer.seek(ReadFrom::Offset(*start));
            }
            Some((item, (consumer, records)))
        }))
    }

    /// The next of `records`, which are those of the last batch.
    fn next_of(&self, records: &mut Records) -> Option<Result<ReceivedRecord, ConsumeError>> {
        let offset = records.next_offset();
        Some(records.next()?.map_err(|cause| {
            let end = self.position().unwrap_or(offset);
            let reason = format!("{cause}; the stream continues at {end}");
            ConsumeError::Damaged { partition: self.partition, offset, reason }
        }))
    }

    /// The next frame of a batch; `None` for a frame that only moves the state on.
    async fn receive(&mut self) -> Result<Option<Frame>, CallError> {
        if self.stream.is_none() {
            self.stream = Some(self.open().await?);
        }
        let stream = self.stream.as_mut().expect("just opened");
        let next = match self.from {
            ReadFrom::Offset(next) => next,
            _ => Offset(0),
        };
        let is_served = stream.served_since.is_some();
        let takes_turns = is_served && stream.turn.is_none() && self.window.lane() == Lane::SmallReads;
        let turns = self.turns.as_ref().filter(|_| takes_turns);
        let has_turn = stream.turn.is_some();
        let frame = loop {
            let heard = stream.reader.heard();
            let Open { wait, send, reader, outbox, .. } = stream;
            wait.heard(heard);
            let end = tokio::select! {
                biased;
                frame = next_frame(send, outbox, reader, turns.is_some()) => break frame.map_err(CallError::Lost)?,
                () = self.window.shrunk(), if is_served => {
                    self.stream = None;
                    return Ok(None);
                }
                end = wait.useless_for_read(&self.cluster, next, self.options.unreachable_timeout) => end,
                () = tokio::time::sleep(TURN_SILENCE_MAX), if has_turn => {
                    if stream.reader.heard() != heard {
                        continue;
                    }
                    // The incomplete batch goes with the turn, so memory stays bounded. A new stream reads it again.
                    self.stream = None;
                    return Ok(None);
                }
            };
            if stream.reader.heard() == heard {
                return Err(CallError::Lost(end));
            }
        };
        let Some(frame) = frame else {
            if let Some(turns) = turns {
                stream.turn = turns.clone().acquire_owned().await.ok();
            }
            return Ok(None);
        };
        let broken = |error: ProtocolError| CallError::Lost(StreamEnd::Protocol(error));
        match frame.kind {
            FrameKind::Batch => Ok(Some(frame)),
            FrameKind::ReadOpened => {
                let opened: proto::ReadOpened = frame.decode_head().map_err(|e| broken(e.into()))?;
                self.from = ReadFrom::Offset(Offset(opened.offset));
                stream.served_since = Some(Instant::now());
                Ok(None)
            }
            FrameKind::Error => {
                let wire = frame.decode_head().map_err(|e| broken(e.into()))?;
                Err(CallError::Hub(error_map::from_wire(wire)))
            }
            found => Err(broken(ProtocolError::UnexpectedFrame { expected: "a batch", found })),
        }
    }

    /// Cancel-safe: the next call continues the same attempt.
    async fn open(&mut self) -> Result<Open, CallError> {
        let opening = self.opening.get_or_insert_with(|| {
            let (cluster, route) = (self.cluster.clone(), self.route.clone());
            Mutex::new(
                Open::connect(cluster, route, self.partition, self.window.lane(), self.options.credit_bytes)
                    .boxed(),
            )
        });
        let opened = opening.get_mut().await;
        self.opening = None;
        let mut stream = opened?;
        let (partition, from) = (self.partition.0, Some(self.from.into()));
        let open = proto::ReadOpen { partition, from, credit_bytes: stream.credit };
        stream.outbox.push_back(frame_bytes(FrameKind::ReadOpen, &open, 0));
        Ok(stream)
    }

    /// Checks a batch, advances the position past it, and grants new credit.
    fn on_batch(&mut self, frame: Frame) -> Result<ReceivedBatch, ConsumeError> {
        match self.check(&frame) {
            Ok(batch) => {
                self.from = ReadFrom::Offset(batch.next);
                self.on_served();
                let stream = self.stream.as_mut().expect("the batch came from it");
                stream.consumed += frame.body.len() as u64;
                if stream.consumed >= stream.credit / 2 {
                    let credit = proto::Credit { bytes: std::mem::take(&mut stream.consumed) };
                    stream.outbox.push_back(frame_bytes(FrameKind::Credit, &credit, 0));
                }
                if self.window.on_batch(frame.body.len() as u64, batch.next >= batch.high_watermark) {
                    self.stream = None;
                }
                Ok(batch)
            }
            Err(reason) => {
                self.stream = None;
                self.route.skip();
                let offset = self.position().unwrap_or_default();
                Err(ConsumeError::Damaged { partition: self.partition, offset, reason })
            }
        }
    }

    fn check(&self, frame: &Frame) -> Result<ReceivedBatch, String> {
        let head: proto::Batch = frame.decode_head().map_err(|e| e.to_string())?;
        let position = self.position().ok_or("a batch arrived before the start position")?;
        let mut batch = Opened::verify(frame.body.clone())?;
        let base = head.base_offset;
        let end = base.checked_add(u64::from(batch.count())).ok_or("offset overflows")?;
        if position.0 < base || position.0 >= end {
            return Err(format!("a batch of offsets {base} to {end} came instead"));
        }
        if position.0 > base {
            batch.skip((position.0 - base) as u32);
        }
        Ok(ReceivedBatch {
            partition: self.partition,
            first: position,
            next: Offset(end),
            enqueued: TimestampMs(head.enqueued_ms),
            high_watermark: Offset(head.high_watermark),
            is_cut: false,
            batch,
        })
    }

    /// Resets the failure state, because a node serves the partition again.
    fn on_served(&mut self) {
        (self.trouble, self.missing, self.obstacle) = (None, None, Obstacle::default());
        self.route.on_success();
    }

    /// Decides whether an error is the caller's to know. If not, plans the next attempt.
    async fn on_error(&mut self, error: CallError) -> Result<(), ConsumeError> {
        let partition = self.partition;
        if let CallError::Hub(hub) = &error {
            match hub {
                HubError::OffsetGone { asked, start } => {
                    return Err(ConsumeError::OffsetGone { partition, asked: *asked, start: *start });
                }
                // A replica that lags, or whose disk has failed or lost the record: another one may have it.
                HubError::OffsetBeyondEnd { .. } | HubError::Damaged(_) | HubError::Internal(_) => {
                    self.route.skip()
                }
                // The stream was deleted, or this node doesn't know it yet. The route asks the others.
                HubError::NotFound(_) => self.missing = Some((Instant::now(), hub.clone())),
                hub if !hub.is_retryable() => return Err(hub.clone().into()),
                _ => {}
            }
        }
        self.obstacle.note(&error);
        let since = *self.trouble.get_or_insert_with(Instant::now);
        let pause = self.route.on_error(&self.cluster, &error).await;
        self.pause_until = Some(Instant::now() + pause);
        let timeout = self.options.unreachable_timeout;
        if since.elapsed() >= timeout.min(PERMANENT_AFTER)
            && let Some(cause) = self.permanent_cause(&error)
        {
            self.trouble = None;
            return Err(cause.into());
        }
        if since.elapsed() < timeout {
            return Ok(());
        }
        self.trouble = None;
        Err(ConsumeError::Unavailable { partition, reason: error.to_string() })
    }

    /// Why further attempts won't help, after the attempts have failed for a while and ended with `last`.
    fn permanent_cause(&self, last: &CallError) -> Option<HubError> {
        match (last, &self.missing) {
            (CallError::Hub(hub), _) if !hub.is_retryable() => Some(hub.clone()),
            (_, Some((at, missing))) if at.elapsed() < MISSING_AGE_MAX => Some(missing.clone()),
            _ => Some(self.obstacle.to_string())
                .filter(|why| Cause::CertificateRefused.is_in(why))
                .map(HubError::Forbidden),
        }
    }
}

/// Whether a node had the next record but did not deliver it, regardless of how long its stream was open.
fn holds_back(error: &CallError) -> bool {
    matches!(error, CallError::Hub(HubError::Damaged(_)) | CallError::Lost(StreamEnd::Silent { .. }))
}

impl Open {
    /// A stream to the route's next node, on which nothing has been sent yet.
    async fn connect(
        cluster: Arc<Cluster>,
        route: Route,
        partition: PartitionId,
        lane: Lane,
        credit_bytes: u64,
    ) -> Result<Open, CallError> {
        let (cluster, route) = (&*cluster, &route);
        let open = |connection: Arc<NodeConnection>| async move {
            let reads = connection.for_reads(lane).await?;
            let NewStream { send, reader, .. } = route.open(cluster, &reads).await?;
            Ok(Open {
                wait: Wait::new(Target::Leader(partition), connection.node(), Need::Replica),
                send,
                reader,
                outbox: VecDeque::new(),
                credit: reads.read_credit(lane, credit_bytes),
                consumed: 0,
                served_since: None,
                turn: None,
            })
        };
        route.connect(cluster, open).await
    }
}

/// The next frame, while the outbox is sent. With `only_wait`, returns `None` when the frame begins. Cancel-safe.
async fn next_frame(
    send: &mut SendStream,
    outbox: &mut VecDeque<Bytes>,
    reader: &mut FrameReader,
    only_wait: bool,
) -> Result<Option<Frame>, StreamEnd> {
    loop {
        let frame = async {
            if only_wait { reader.readable().await.map(|()| None) } else { reader.next().await.map(Some) }
        };
        tokio::select! {
            biased;
            written = send.write_chunks(outbox.make_contiguous()), if !outbox.is_empty() => {
                match written {
                    Ok(written) => {
                        outbox.drain(..written.chunks);
                    }
                    // The node has ended the stream; the frame that says why comes next.
                    Err(quinn::WriteError::Stopped(_)) => outbox.clear(),
                    Err(error) => return Err(error.into()),
                }
            }
            frame = frame => return frame,
        }
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        let _ = self.send.finish();
    }
}
