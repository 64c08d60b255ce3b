//! One partition's ingest pipeline: the open batch, the batches in flight, and the recovery after a failed append.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_batch::{BatchBuilder, Compression, Producer, PushError, RecordRef, restamp};
use fleetline_devices::{Ask, ConnectionPlace, DeviceKey, GatewaySync, Request, missed_fences};
use fleetline_types::batch_delay::Gather;
use fleetline_types::{PartitionId, ProducerId};
use futures::StreamExt;
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::FuturesOrdered;
use metrics::Counter;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::rebuild::{Run, rebuild};
use super::{IngestOptions, Pushed};
use crate::devices::connections::{Connections, Dropped, Link};
use crate::devices::fair_queue::{DeviceShare, FairQueue};
use crate::devices::hub::{DeviceHub, answered};
use crate::memory_pool::Purpose;
use crate::retry::Retry;
use crate::stream::{Appended, HubError};

/// The number of fences per request.
const FENCES_PAGE: u32 = 4096;
/// The delays between retries.
const RETRY: Retry = Retry::backoff(Duration::from_millis(20), Duration::from_secs(1));
/// The smallest size at which a memory limit makes a batch count as full.
const FULL_BYTES_MIN: usize = 16 << 10;
/// The number of partitions that [`Purpose::Ingest`] is sized for.
const PARTITIONS_OF_BUDGET: usize = 32;
/// Batches of at most this many records come from devices that send rarely, so waiting would add few records to the next batch.
const SPARSE_RECORDS: u32 = 2;
/// The shortest time between two such batches in flight.
const SPARSE_SPACING: Duration = Duration::from_millis(2);

/// The open batch.
struct Open {
    builder: BatchBuilder,
    runs: Vec<Run>,
    /// Divides the batch among devices when it is full.
    shares: FairQueue,
    /// The batch lingers until it has this many records (see `gather`). 0 means that it doesn't linger.
    goal: u32,
}

impl Open {
    fn may_push(&self, share: &DeviceShare, record: &RecordRef<'_>) -> bool {
        self.shares.may_push(share, bytes_of(record), self.builder.len())
    }
}

/// An MQTT message can be larger than a batch of the usual size; a device's message can't.
fn new_builder(partition: PartitionId, options: IngestOptions) -> BatchBuilder {
    let builder = BatchBuilder::new(options.batch_bytes);
    if partition.number_of_topics().is_some() {
        builder.with_large_records().with_long_keys()
    } else {
        builder
    }
}

/// The memory for one partition's batches. A hub with more than [`PARTITIONS_OF_BUDGET`] partitions gets no more in total.
fn budget(hub: &dyn DeviceHub) -> usize {
    let total = hub.memory_pool().account(Purpose::Ingest).limit().saturating_mul(PARTITIONS_OF_BUDGET);
    total / PARTITIONS_OF_BUDGET.max(hub.partitions() as usize)
}

/// A batch that is in flight, or must be sent again.
struct Sent {
    batch: Bytes,
    runs: Vec<Run>,
    sequence: u64,
    count: u32,
    /// It was sent and may be stored.
    unknown: bool,
}

/// The result of an append, with the partition's fence at that time.
type Outcome = Result<(Appended, u32), HubError>;

/// One partition's ingest pipeline.
pub(super) struct Pipeline {
    partition: PartitionId,
    hub: Arc<dyn DeviceHub>,
    connections: Arc<Connections>,
    options: IngestOptions,
    /// A larger batch takes no more records. It is below `options.batch_bytes` only under a memory limit.
    full_bytes: usize,
    /// If the log lets writes wait, batches leave at this interval. Waiting for the previous batch would double that wait.
    spacing: Option<Duration>,
    open: Mutex<Open>,
    filled: Notify,
    room: Notify,
}

impl Pipeline {
    pub(super) fn new(
        partition: PartitionId,
        hub: Arc<dyn DeviceHub>,
        connections: Arc<Connections>,
        mut options: IngestOptions,
    ) -> Arc<Pipeline> {
        // The budget is for the open batch and the batches in flight. The window shrinks first.
        let budget = budget(&*hub);
        let full_bytes = options.batch_bytes.min((budget / 2).max(FULL_BYTES_MIN));
        options.window = options.window.min((budget / full_bytes.max(1)).max(2) - 1);
        let builder = new_builder(partition, options);
        let open = Open { builder, runs: Vec::new(), shares: FairQueue::new(full_bytes), goal: 0 };
        let spacing = Some(hub.ack_delay() / options.window.max(1) as u32).filter(|time| !time.is_zero());
        Arc::new(Pipeline {
            spacing,
            partition,
            hub,
            connections,
            options,
            full_bytes,
            open: Mutex::new(open),
            filled: Notify::new(),
            room: Notify::new(),
        })
    }

    /// Resolves when the open batch is taken after this call.
    pub(super) fn room(&self) -> Notified<'_> {
        self.room.notified()
    }

    pub(super) fn push(&self, link: &Arc<Link>, number: u64, record: &RecordRef<'_>) -> Pushed {
        let mut open = self.open.lock();
        // This check is under the lock, so no record of an ended session is added after its fence was applied.
        if link.is_over() {
            return Pushed::Over;
        }
        let is_limited = self.connections.limiter().is_on();
        if is_limited && let Some(pause) = link.pause() {
            pause.count();
            return Pushed::Full;
        }
        let share = &link.usage.share;
        let is_full = open.shares.is_full();
        if is_full && !open.may_push(share, record) {
            return self.refuse(open, link, record);
        }
        let continues_run = open.runs.last().is_some_and(|run| Arc::ptr_eq(&run.link, link));
        let before = open.builder.len();
        if before > self.full_bytes {
            return self.refuse(open, link, record);
        }
        let byte_offset = if continues_run { 0 } else { before };
        match open.builder.push(record) {
            Ok(()) => {}
            Err(PushError::Full) => return self.refuse(open, link, record),
            Err(error) => return Pushed::Refused(error),
        }
        if is_full {
            open.shares.pushed(share, bytes_of(record));
        }
        if is_limited {
            link.usage.took_message(record.body.len());
        }
        match open.runs.last_mut() {
            Some(run) if continues_run => {
                run.count += 1;
                run.up_to = number;
            }
            _ => open.runs.push(Run { link: link.clone(), count: 1, up_to: number, byte_offset }),
        }
        let is_due = open.builder.count() == open.goal.max(1)
            || before < self.options.follow_bytes && open.builder.len() >= self.options.follow_bytes;
        drop(open);
        if is_due {
            self.filled.notify_one();
        }
        Pushed::Taken
    }

    /// Refuses a record until the next batch.
    fn refuse(&self, mut open: MutexGuard<'_, Open>, link: &Link, record: &RecordRef<'_>) -> Pushed {
        open.shares.refuse(&link.usage.share, bytes_of(record));
        let is_empty = open.builder.is_empty();
        drop(open);
        if is_empty {
            // Nothing else would wake the sender.
            self.filled.notify_one();
        }
        Pushed::Full
    }

    /// Whether the open batch has records, or a device waits for the next batch.
    pub(super) fn has_waiting(&self) -> bool {
        let open = self.open.lock();
        open.builder.count() > 0 || open.shares.has_waiters()
    }

    /// Takes the open batch, if it is due. Unless it `may_be_small`, it is due only if it is large enough or a device
    /// waits.
    fn take(&self, producer: Producer, fence: u32, may_be_small: bool) -> Option<Sent> {
        let mut open = self.open.lock();
        let count = open.builder.count();
        let is_whole = may_be_small && count >= open.goal;
        let is_due = count > 0 && (is_whole || open.builder.len() >= self.options.follow_bytes);
        if !is_due && !open.shares.has_waiters() {
            return None;
        }
        let batch = open.builder.finish(producer, Compression::None);
        let runs = std::mem::take(&mut open.runs);
        if self.full_bytes < self.options.batch_bytes
            && batch.as_ref().is_some_and(|batch| batch.len() > 2 * self.full_bytes)
        {
            // The builder would keep the buffer that a large message has needed.
            open.builder = new_builder(self.partition, self.options);
            open.builder.set_fence(fence);
        }
        open.goal = 0;
        open.shares.next_batch(batch.is_none());
        drop(open);
        self.room.notify_waiters();
        Some(Sent { batch: batch?, runs, sequence: producer.first_sequence, count, unknown: false })
    }

    /// Sends batches until the node stops.
    pub(super) async fn run(self: Arc<Self>) {
        let mut sender = Sender::new(&self);
        sender.sync().await;
        loop {
            sender.send_all().await;
        }
    }
}

/// The task's own state.
struct Sender<'a> {
    pipeline: &'a Pipeline,
    producer: Producer,
    /// The last fence that is applied here.
    fence: u32,
    sent: VecDeque<Sent>,
    open: FuturesOrdered<BoxFuture<'a, Outcome>>,
    gather: Gather,
    /// The origin of the times in `gather`.
    origin: Instant,
    /// When the last batch was sent. `until` is when the open batch stops lingering.
    started: Instant,
    until: Option<Instant>,
    /// Records that are stored.
    records: Counter,
    /// Batches that failed.
    retries: Counter,
}

impl<'a> Sender<'a> {
    fn new(pipeline: &'a Pipeline) -> Sender<'a> {
        let mut id = [0; 8];
        pipeline.hub.random(&mut id);
        // The ID must be neither 0, which means no producer, nor the outbox's ID.
        let id = ProducerId((u64::from_le_bytes(id) >> 1).max(1));
        Sender {
            pipeline,
            producer: Producer { id, epoch: 1, first_sequence: 0 },
            fence: 1,
            sent: VecDeque::new(),
            open: FuturesOrdered::new(),
            gather: Gather::default(),
            origin: Instant::now(),
            started: Instant::now(),
            until: None,
            records: metrics::counter!("fleetline_ingest_records_total"),
            retries: metrics::counter!("fleetline_ingest_retries_total"),
        }
    }

    /// Registers this gateway with the leader, and fetches the last fence. Connections that opened meanwhile are
    /// checked against all fences.
    async fn sync(&mut self) {
        let place = ConnectionPlace { connection: 0, ..self.pipeline.hub.place() };
        let mut retry = RETRY;
        loop {
            let request = Request::Sync(GatewaySync { place: place.clone() });
            match self.pipeline.hub.ask(self.pipeline.partition, request).await.map(answered) {
                Ok(Ok(answer)) => {
                    let fence = answer.head.unwrap_or_default().fence.max(1);
                    if self.pipeline.connections.is_empty() {
                        self.apply_fence(fence);
                    } else {
                        self.catch_up().await;
                    }
                    return;
                }
                other => {
                    tracing::debug!(partition = %self.pipeline.partition, ?other, "the gateway can't register with the leader yet")
                }
            }
            retry.wait().await;
        }
    }

    /// Sends batches with up to a full window in flight. Returns when there is nothing to send.
    async fn send_all(&mut self) {
        loop {
            let filled = self.pipeline.filled.notified();
            tokio::pin!(filled);
            filled.as_mut().enable();
            while self.open.len() < self.pipeline.options.window {
                let Some(sent) = self.pipeline.take(self.producer, self.fence, self.may_send_small()) else {
                    break;
                };
                self.producer.first_sequence += u64::from(sent.count);
                self.start(&sent);
                self.sent.push_back(sent);
            }
            if self.open.is_empty() {
                match self.until {
                    None => filled.await,
                    Some(until) if timeout_at(until, filled).await.is_ok() => {}
                    Some(_) => {
                        self.gather.in_vain(self.origin.elapsed());
                        self.until = None;
                        self.pipeline.open.lock().goal = 0;
                        continue;
                    }
                }
                return;
            }
            let has_room = self.open.len() < self.pipeline.options.window;
            let spacing = self.pipeline.spacing.filter(|_| has_room && self.pipeline.has_waiting());
            let spaced = OptionFuture::from(spacing.map(|spacing| sleep_until(self.started + spacing)));
            tokio::select! {
                biased;
                Some(outcome) = self.open.next() => self.ended(outcome).await,
                () = filled, if has_room => {}
                Some(()) = spaced => {}
            }
        }
    }

    /// Whether a small batch can leave now. Behind sparse batches it doesn't wait, because it can still join their Raft round.
    fn may_send_small(&self) -> bool {
        self.open.is_empty()
            || self.pipeline.spacing.is_some_and(|spacing| self.started.elapsed() >= spacing)
            || self.sent.iter().all(|sent| sent.count <= SPARSE_RECORDS)
                && self.started.elapsed() >= SPARSE_SPACING
    }

    /// After a batch is stored, the next batch may linger for as many records as that batch had.
    fn gather(&mut self) {
        let (Some(sent), true) = (self.sent.front(), self.open.is_empty()) else { return };
        if self.pipeline.spacing.is_some() {
            return;
        }
        let now = Instant::now();
        let mut open = self.pipeline.open.lock();
        let goal = open.builder.count() + sent.count;
        if let Some(wait) = self.gather.next_delay(now - self.origin, now - self.started, goal as usize) {
            open.goal = goal;
            self.until = Some(now + wait);
        }
    }

    fn start(&mut self, sent: &Sent) {
        (self.started, self.until) = (Instant::now(), None);
        let hub = &self.pipeline.hub;
        let partition = self.pipeline.partition;
        let batch = sent.batch.clone();
        self.open.push_back(Box::pin(async move { hub.append(partition, batch).await }));
    }

    /// The oldest batch's append has ended.
    async fn ended(&mut self, outcome: Outcome) {
        match outcome {
            Ok((_, fence)) => {
                self.gather();
                self.stored();
                if missed_fences(self.fence, fence) > 0 {
                    self.catch_up().await;
                }
            }
            Err(error) => self.recover(error).await,
        }
    }

    /// The oldest batch is stored: acknowledges its records.
    fn stored(&mut self) {
        let Some(sent) = self.sent.pop_front() else { return };
        self.records.increment(u64::from(sent.count));
        let ends = sent.runs.iter().skip(1).map(|next| next.byte_offset).chain([sent.batch.len()]);
        for (run, end) in sent.runs.iter().zip(ends) {
            run.link.usage.stored(run.count.into(), end.saturating_sub(run.byte_offset) as u64);
            run.link.ack(run.up_to);
        }
    }

    /// Recovers from a failed batch. Waits for the later batches, and then resends the batches one by one, in order,
    /// until all are stored.
    async fn recover(&mut self, error: HubError) {
        self.retries.increment(1);
        tracing::debug!(partition = %self.pipeline.partition, %error, "batch failed, sending again");
        self.note(&error);
        let mut failed = VecDeque::from_iter(self.sent.pop_front());
        while let Some(outcome) = self.open.next().await {
            // A stored batch is resent too, because records are acknowledged in order. The leader reports it as a
            // duplicate.
            if let Some(mut sent) = self.sent.pop_front() {
                sent.unknown |= !outcome.is_err_and(|error| error.is_definite());
                failed.push_back(sent);
            }
        }
        if let Some(first) = failed.front_mut() {
            first.unknown |= !error.is_definite();
        }
        if matches!(error, HubError::Fenced { .. }) {
            self.catch_up().await;
            // With its old fence number, the batch would be refused again.
            if let Some(first) = failed.pop_front()
                && let Some(rebuilt) = self.without_ended_sessions(first, &mut failed)
            {
                failed.push_front(rebuilt);
            }
        }
        let mut retry = RETRY;
        while let Some(sent) = failed.pop_front() {
            self.resend(sent, &mut failed, &mut retry).await;
        }
        // New batches continue after the last stored batch.
    }

    /// Resends one batch until it is stored or empty. If it shrinks, the `later` batches can't be stored, and are
    /// renumbered.
    async fn resend(&mut self, mut sent: Sent, later: &mut VecDeque<Sent>, retry: &mut Retry) {
        loop {
            let outcome = self.pipeline.hub.append(self.pipeline.partition, sent.batch.clone()).await;
            match outcome {
                Ok((_, fence)) => {
                    self.sent.push_front(sent);
                    self.stored();
                    if missed_fences(self.fence, fence) > 0 {
                        self.catch_up().await;
                    }
                    retry.reset();
                    return;
                }
                Err(HubError::Fenced { .. }) => {
                    self.catch_up().await;
                    match self.without_ended_sessions(sent, later) {
                        Some(remainder) => sent = remainder,
                        None => return,
                    }
                }
                Err(HubError::OutOfSequence { expected: 0, .. }) => {
                    // The partition has forgotten this producer, so it starts a new epoch.
                    self.producer.epoch += 1;
                    self.renumber(Some(&mut sent), later, 0);
                }
                Err(HubError::OutOfSequence { expected, given }) if expected < given => {
                    // An earlier batch has shrunk, so this batch isn't stored.
                    self.move_to(Some(&mut sent), later, expected);
                }
                Err(HubError::OutOfSequence { expected, .. }) => {
                    // An earlier attempt stored the batch, with the records that it had then.
                    self.sent.push_front(sent);
                    self.stored();
                    // If the whole batch was stored, later batches may be stored too, so they keep their sequence
                    // numbers.
                    if later.front().map_or(self.producer.first_sequence, |next| next.sequence) > expected {
                        self.move_to(None, later, expected);
                    }
                    return;
                }
                Err(error) => {
                    self.note(&error);
                    sent.unknown |= !error.is_definite();
                    retry.wait().await;
                }
            }
        }
    }

    /// The batch without the records of ended sessions, or `None` if it is empty. If the batch is known not to be
    /// stored, the later batches are renumbered. Otherwise they keep their numbers for now, because they may be stored
    /// too.
    fn without_ended_sessions(&mut self, sent: Sent, later: &mut VecDeque<Sent>) -> Option<Sent> {
        let mut builder = new_builder(self.pipeline.partition, self.pipeline.options);
        builder.set_fence(self.fence);
        let dropped = if sent.unknown { Dropped::MaybeStored } else { Dropped::NotStored };
        let runs = rebuild(&sent.batch, &sent.runs, &mut builder, dropped);
        let count = builder.count();
        let producer = Producer { first_sequence: sent.sequence, ..self.producer };
        let sequence = sent.sequence;
        let unknown = sent.unknown;
        let mut remainder =
            builder.finish(producer, Compression::None).map(|batch| Sent { batch, runs, count, ..sent });
        if !unknown {
            self.move_to(remainder.as_mut(), later, sequence);
        }
        remainder
    }

    /// Renumbers unstored batches from `sequence` on. If a batch with an unknown outcome may still arrive under its
    /// old number, the producer starts a new epoch. That batch is then refused, and no new batch is mistaken for it.
    fn move_to(&mut self, first: Option<&mut Sent>, later: &mut VecDeque<Sent>, sequence: u64) {
        let in_doubt = |sent: &Sent| sent.unknown;
        let needs_new_epoch = first.as_deref().is_some_and(in_doubt) || later.iter().any(in_doubt);
        self.producer.epoch += u32::from(needs_new_epoch);
        self.renumber(first, later, if needs_new_epoch { 0 } else { sequence });
    }

    /// Numbers batches from `sequence` on.
    fn renumber(&mut self, first: Option<&mut Sent>, later: &mut VecDeque<Sent>, sequence: u64) {
        let mut next = sequence;
        for sent in first.into_iter().chain(later.iter_mut()) {
            sent.sequence = next;
            next += u64::from(sent.count);
            match restamp(&sent.batch, Producer { first_sequence: sent.sequence, ..self.producer }) {
                Ok(batch) => sent.batch = batch,
                Err(error) => tracing::error!(%error, "an ingest batch can't be renumbered"),
            }
        }
        self.producer.first_sequence = next;
    }

    /// Fetches the new fences, ends the sessions that they apply to, and removes their records from the open batch.
    /// Only then may batches carry the new fence number.
    async fn catch_up(&mut self) {
        let mut retry = RETRY;
        loop {
            let ask =
                Ask { key: DeviceKey::default(), epoch: 0, after: u64::from(self.fence), limit: FENCES_PAGE };
            match self.pipeline.hub.ask(self.pipeline.partition, Request::Fences(ask)).await.map(answered) {
                Ok(Ok(answer)) => {
                    let last = answer.head.unwrap_or_default().fence.max(1);
                    if answer.fences_forgotten {
                        self.end_all();
                        return self.apply_fence(last);
                    }
                    answer.fences.iter().for_each(|fence| self.pipeline.connections.fence(fence));
                    let known = answer.fences.last().map_or(self.fence, |fence| fence.number);
                    self.apply_fence(known);
                    if answer.fences.len() < FENCES_PAGE as usize {
                        return;
                    }
                }
                other => {
                    tracing::debug!(partition = %self.pipeline.partition, ?other, "fences can't be read yet");
                    retry.wait().await;
                }
            }
        }
    }

    /// Ends all sessions of the partition, because the leader no longer has the fences that this gateway has missed.
    fn end_all(&self) {
        let partitions = self.pipeline.hub.partitions();
        let here = |key: &DeviceKey| {
            fleetline_types::partition_of_key(key.device.as_bytes(), partitions) == self.pipeline.partition
        };
        for link in self.pipeline.connections.matching(here) {
            link.end_up_to(link.epoch());
        }
    }

    fn apply_fence(&mut self, number: u32) {
        let mut open = self.pipeline.open.lock();
        if open.runs.iter().any(|run| run.link.is_over()) {
            let batch = open.builder.finish(Producer::default(), Compression::None);
            let runs = std::mem::take(&mut open.runs);
            if let Some(batch) = batch {
                open.runs = rebuild(&batch, &runs, &mut open.builder, Dropped::NotStored);
            }
        }
        open.builder.set_fence(number);
        self.fence = number;
    }

    fn note(&self, error: &HubError) {
        if let HubError::DiskFull(_) = error {
            tracing::warn!(partition = %self.pipeline.partition, %error, "telemetry waits for disk space");
        }
    }
}

/// The approximate size of a record in a batch.
fn bytes_of(record: &RecordRef<'_>) -> usize {
    let system: usize = record.system.iter().map(|(_, value)| 2 + value.len()).sum();
    let properties: usize = record.properties.iter().map(|(name, value)| 2 + name.len() + value.len()).sum();
    8 + record.body.len() + system + properties
}

#[cfg(feature = "testkit")]
#[cfg(test)]
mod tests {
    use fleetline_devices::{AuthRow, Condition, DeviceSpec, Op, PutDevice};
    use futures::FutureExt;
    use tokio::time::sleep;

    use super::*;
    use crate::memory::{Fate, MemoryHub, MemoryOptions};

    #[tokio::test]
    async fn the_budget_is_divided_by_the_partitions_of_the_hub() {
        let budgets = [4, 32, 64].map(|partitions| {
            let node = MemoryHub::new(MemoryOptions { partitions, ..MemoryOptions::default() }).node(1);
            node.memory_pool().set_limit(Purpose::Ingest, 200);
            budget(&*node)
        });
        assert_eq!(budgets, [200, 200, 100]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_small_batch_follows_a_sparse_batch_but_not_a_large_batch() {
        for (first, pause, follows) in [
            (SPARSE_RECORDS, SPARSE_SPACING, true),
            (SPARSE_RECORDS, SPARSE_SPACING / 2, false),
            (SPARSE_RECORDS + 1, SPARSE_SPACING, false),
        ] {
            let hub = MemoryHub::new(MemoryOptions::default());
            let connections = Connections::new(1);
            let options = IngestOptions::default();
            let pipeline = Pipeline::new(PartitionId(0), hub.node(1), connections.clone(), options);
            let mut sending = Box::pin(pipeline.clone().run());
            assert!(sending.as_mut().now_or_never().is_none());
            let device = connections.register(DeviceKey::device("a"));
            device.link.opened(1);
            let record = RecordRef { device: b"a", body: b"1", ..RecordRef::default() };
            let push = |number: u32| pipeline.push(&device.link, number.into(), &record);
            let mut batches_sent = || {
                assert!(sending.as_mut().now_or_never().is_none());
                hub.counts.appends.lock().len()
            };

            let answer = hub.appends.hold_answer(Fate::done());
            assert!((1..=first).all(|number| push(number) == Pushed::Taken));
            assert_eq!(batches_sent(), 1);
            tokio::time::advance(pause).await;
            assert_eq!(push(first + 1), Pushed::Taken);
            assert_eq!(batches_sent(), 1 + usize::from(follows), "{pause:?} after {first} records");
            assert_eq!(device.link.acked(), 0, "acknowledgements keep their order");

            drop(answer);
            assert!(tokio::time::timeout(Duration::from_secs(1), sending).await.is_err());
            assert_eq!(device.link.acked(), u64::from(first + 1));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn with_an_ack_delay_a_batch_waits_for_the_spacing_instead_of_the_previous_batch() {
        let spacing = Duration::from_millis(5);
        let hub = MemoryHub::new(MemoryOptions::default());
        let connections = Connections::new(1);
        let mut pipeline =
            Pipeline::new(PartitionId(0), hub.node(1), connections.clone(), IngestOptions::default());
        Arc::get_mut(&mut pipeline).unwrap().spacing = Some(spacing);
        tokio::spawn(pipeline.clone().run());
        sleep(spacing).await;
        let device = connections.register(DeviceKey::device("a"));
        device.link.opened(1);
        let record = RecordRef { device: b"a", body: b"1", ..RecordRef::default() };
        let _answer = hub.appends.hold_answer(Fate::done());
        for (numbers, pause, batches) in [(1..6, spacing / 5, 1), (6..9, spacing / 5, 1), (9..10, spacing, 2)]
        {
            numbers
                .for_each(|number| assert_eq!(pipeline.push(&device.link, number, &record), Pushed::Taken));
            sleep(pause).await;
            assert_eq!(hub.counts.appends.lock().len(), batches);
        }
        assert_eq!(device.link.acked(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_fenced_batch_is_resent_once_without_the_fenced_device() {
        let hub = MemoryHub::new(MemoryOptions::default());
        let put = |name: &str, disabled: bool| {
            let secret = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=".to_owned();
            let auth = AuthRow { primary_key: secret.clone(), secondary_key: secret, ..AuthRow::default() };
            let spec = DeviceSpec { auth, disabled, ..DeviceSpec::default() };
            let key = DeviceKey::device(name);
            let put =
                PutDevice { key: key.clone(), spec, condition: Condition::upsert(), ..PutDevice::default() };
            hub.apply_to(&key, Op::PutDevice(put));
        };
        put("fenced", false);
        put("connected", false);
        let connections = Connections::new(1);
        let pipeline =
            Pipeline::new(PartitionId(0), hub.node(1), connections.clone(), IngestOptions::default());
        let mut sending = Box::pin(pipeline.clone().run());
        assert!(sending.as_mut().now_or_never().is_none());
        let [fenced, connected] = ["fenced", "connected"].map(|name| {
            let device = connections.register(DeviceKey::device(name));
            device.link.opened(1);
            let record = RecordRef { device: name.as_bytes(), body: b"1", ..RecordRef::default() };
            assert_eq!(pipeline.push(&device.link, 1, &record), Pushed::Taken);
            device
        });

        put("fenced", true);
        assert!(tokio::time::timeout(Duration::from_secs(10), sending).await.is_err());

        let sizes: Vec<u32> = hub.counts.appends.lock().iter().map(|(count, _)| *count).collect();
        assert_eq!(sizes, [2, 1]);
        let stored: Vec<Bytes> = hub.records().into_iter().map(|record| record.device).collect();
        assert_eq!(stored, [Bytes::from_static(b"connected")]);
        assert_eq!((fenced.link.is_over(), fenced.link.acked()), (true, 0));
        assert_eq!((connected.link.is_over(), connected.link.acked()), (false, 1));
    }
}
