//! An Event Hubs receiver: reads a partition's batches ahead of the credit, and delivers their records.
//!
//! An attach claims the partition (`epoch_receivers`) and resolves the start position before the link is accepted.
//!
//! Nothing is decoded but the batch's records, and no body is copied before it goes to the socket.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use fleetline_amqp::performative::Attach;
use fleetline_amqp::value::Value;
use fleetline_amqp::{Error, LinkId, Send, condition};
use fleetline_batch::{BatchHeader, BatchReader, RecordView};
use fleetline_hub::amqp_event::{Metric, Stored, event_head};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::stream::{Hub, HubError, ReadFrom, ReadReply, StoredBatch};
use fleetline_hub::visible::{Last, LastEnqueuedCache, is_shown};
use fleetline_types::streams::{SERVICE_GROUP_REFUSAL, is_service_group};
use fleetline_types::{Backoff, Offset, PartitionId};
use futures::future::{AbortHandle, abortable};
use tokio::time::Instant;

use super::Done;
use super::admission::Admission;
use super::shared::Shared;
use crate::entity::Entity;
use crate::epoch_receivers::{self, Claim, Held, Unclaimed};
use crate::permissions::READ_EVENTS;
use crate::start_position;
use crate::wakers::WakeTarget;

/// The capability with which receivers request the partition's last enqueued record.
const RUNTIME_METRIC: &str = "com.microsoft:enable-receiver-runtime-metric";
/// How long an ended link tries to release its claim. Otherwise the claim expires with its lease.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// The long-poll time of a read. The read is then repeated, which limits the cost of a lost read.
const READ_WAIT: Duration = Duration::from_secs(20);
/// How long a new leader may take to catch up with what consumers read from its predecessor. After that, a start
/// position beyond the end must come from an earlier hub.
const CATCH_UP: Duration = Duration::from_secs(1);
/// How long a partition may fail to respond before the link is detached, so that the client reconnects.
const PARTITION_TIMEOUT: Duration = Duration::from_secs(15);

/// A link on which a client receives the events of one partition.
#[derive(Debug)]
pub(crate) struct EventReceiver {
    /// The offset of the next record that the client gets.
    next: u64,
    batches: VecDeque<StoredBatch>,
    current: Option<Current>,
    /// The memory of the last read.
    read_bytes: usize,
    /// The read in flight, and whether it waits for new records.
    read: Option<(AbortHandle, bool)>,
    /// The ownership check in flight.
    ownership_check: Option<AbortHandle>,
    held: Held,
    /// The client has requested the partition's last enqueued record.
    metrics: bool,
    metric: Metric,
    shows_hub_events: bool,
    /// Delivers only the events of this event hub.
    event_hub: Option<Arc<str>>,
}

/// The batch that is being delivered.
#[derive(Debug)]
struct Current {
    records: BatchReader,
    offset: u64,
    enqueued_ms: u64,
}

/// A record with its offset and time.
#[derive(Debug)]
struct Next {
    record: RecordView,
    offset: u64,
    enqueued_ms: u64,
}

/// The result of claiming a partition and resolving the start position.
pub(crate) struct Opened {
    pub(crate) claim: Arc<Claim>,
    metrics: bool,
    event_hub: Option<Arc<str>>,
    start: Result<Offset, Error>,
}

impl Drop for EventReceiver {
    fn drop(&mut self) {
        self.read.iter().map(|(read, _)| read).chain(&self.ownership_check).for_each(AbortHandle::abort);
    }
}

impl EventReceiver {
    /// Authorizes a link, claims its partition on this node, and starts to open it. [`EventReceiver::accept_or_refuse`] continues.
    pub(crate) fn attach(
        shared: &mut Shared,
        admission: &mut Admission,
        link: LinkId,
        attach: &Attach<'_>,
        (hub, group, partition): (Option<&str>, &str, u32),
        address: String,
    ) -> Result<Held, Error> {
        let name = hub.unwrap_or(&shared.context.identity.hub_name);
        let entity = Entity::to_read(&shared.context, name)?;
        let path = format!("{name}/consumergroups/{group}/partitions/{partition}");
        let partition = entity.partition(partition)?;
        let event_hub = entity.topics;
        let stream = entity.stream.as_deref();
        // A token may be for the endpoint's old name, which the address then has.
        admission
            .authorize(shared, link, path, READ_EVENTS, stream)
            .or_else(|_| admission.authorize(shared, link, address, READ_EVENTS, stream))?;
        if is_service_group(group) {
            return Err(Error::new(condition::NOT_ALLOWED, SERVICE_GROUP_REFUSAL));
        }
        admission.check_receiver_limit(shared)?;
        let filter = attach.source.as_ref().and_then(|source| source.filter);
        let from = start_position::start_of(filter)
            .ok_or_else(|| Error::new(condition::ARGUMENT_ERROR, "the filter is not supported"))?;
        let epoch = attach.properties.and_then(|properties| properties.get("com.microsoft:epoch"));
        let epoch = match epoch {
            None | Some(Value::Null) => None,
            Some(value) => Some(value.as_i64().filter(|epoch| *epoch >= 0).ok_or_else(|| {
                Error::new(
                    condition::ARGUMENT_OUT_OF_RANGE,
                    "com.microsoft:epoch must be a non-negative number",
                )
            })?),
        };
        let metrics = attach.desired_capabilities.contains(RUNTIME_METRIC);
        let waker = shared.wake_queue.flag(WakeTarget::Reader(link)).waker();
        // Receivers of different event hubs don't compete for a partition.
        let qualified = event_hub.as_ref().map(|name| format!("{name}/{group}"));
        let group = qualified.as_deref().unwrap_or(group);
        let name = attach.properties.and_then(|properties| properties.get("com.microsoft:receiver-name"));
        let receiver =
            epoch_receivers::Receiver::new(shared.random_uuid(), name.and_then(|name| name.as_text()), epoch);
        let held = shared.context.owners.claim(partition, group, receiver, waker)?;
        let stream = shared.context.hub.clone();
        let devices = shared.hub().clone();
        let claim = held.claim();
        let opening = open(stream, devices, partition, from, claim.clone());
        shared.requests.begin(link);
        // A claim that was made must be released, even if the link or the socket is gone by then.
        shared.requests.must_finish.push(Box::pin(async move {
            let start = opening.await;
            Done::ReceiverOpened { link, opened: Opened { claim, metrics, event_hub, start } }
        }));
        Ok(held)
    }

    /// Answers the attach. Returns `None` if the link is refused.
    pub(crate) fn accept_or_refuse(
        shared: &mut Shared,
        link: LinkId,
        held: Held,
        opened: Opened,
    ) -> Option<EventReceiver> {
        let Opened { claim, metrics, event_hub, start } = opened;
        let start = match held.stolen().map_or(start, Err) {
            Ok(start) => start,
            Err(error) => {
                release_claim(shared, link, claim);
                let error = shared.tracked(error);
                shared.engine.refuse(link, &error);
                return None;
            }
        };
        let mut receiver = EventReceiver {
            next: start.0,
            batches: VecDeque::new(),
            current: None,
            read_bytes: 0,
            read: None,
            ownership_check: None,
            held,
            metrics,
            metric: Metric::default(),
            shows_hub_events: shared.context.identity.shows_hub_events || !claim.partition().is_of_devices(),
            event_hub,
        };
        shared.accept_outgoing(link, true, if metrics { &[RUNTIME_METRIC] } else { &[] });
        receiver.schedule_ownership_check(shared, link);
        shared.send_queue.push(link);
        Some(receiver)
    }

    // ---- ownership

    /// Checks after a delay whether a receiver on another node has taken the partition.
    fn schedule_ownership_check(&mut self, shared: &mut Shared, link: LinkId) {
        let hub = shared.hub().clone();
        let claim = self.held.claim();
        let interval = shared.context.limits.owner_interval;
        let (check, abort) = abortable(async move {
            tokio::time::sleep(interval).await;
            epoch_receivers::look(&hub, &claim).await
        });
        self.ownership_check = Some(abort);
        shared.requests.cancellable.push(Box::pin(async move {
            check.await.map_or(Done::Aborted, |stolen| Done::OwnershipChecked { link, stolen })
        }));
    }

    /// Handles the result of that check. If the partition was taken, the caller detaches the link.
    pub(crate) fn on_ownership_checked(&mut self, shared: &mut Shared, link: LinkId, stolen: Option<&Error>) {
        match stolen {
            Some(error) => self.held.lose(error.clone()),
            None => self.schedule_ownership_check(shared, link),
        }
    }

    /// The error for the client, if another receiver has taken the partition.
    pub(crate) fn stolen(&self) -> Option<Error> {
        self.held.stolen()
    }

    /// Releases the partition after the link has ended.
    pub(crate) fn release(&self, shared: &mut Shared, link: LinkId) {
        release_claim(shared, link, self.held.claim());
    }

    // ---- reading and sending

    /// Whether all records that were read have been delivered.
    fn is_empty(&self) -> bool {
        self.current.is_none() && self.batches.is_empty()
    }

    /// The memory that the undelivered records keep alive.
    pub(crate) fn held_bytes(&self) -> usize {
        if self.is_empty() { 0 } else { self.read_bytes }
    }

    /// Forgets the undelivered records. The next read begins with them.
    pub(crate) fn drop_read_ahead(&mut self) {
        (self.current, self.batches) = (None, VecDeque::new());
    }

    /// Reads more events when the buffer is empty and the link has credit.
    pub(crate) fn fetch(&mut self, shared: &mut Shared, link: LinkId) {
        if shared.engine.credit(link) == 0 || !self.is_empty() {
            return;
        }
        let drains = shared.engine.drains(link);
        match &self.read {
            // A draining client gets the current events without waiting.
            Some((reading, true)) if drains => reading.abort(),
            Some(_) => return,
            None => {}
        }
        let hub = shared.context.hub.clone();
        let devices = shared.hub().clone();
        let bytes = shared.context.limits.read_bytes;
        let ends = self.metrics.then(|| (shared.context.ends.clone(), self.event_hub.clone()));
        let (reading, abort) =
            abortable(read(hub, devices, self.held.claim(), self.next, bytes, ends, !drains));
        self.read = Some((abort, !drains));
        shared.requests.cancellable.push(Box::pin(async move {
            reading.await.map_or(Done::Aborted, |result| Done::EventsRead { link, result })
        }));
    }

    /// Buffers the batches that were read.
    ///
    /// # Errors
    /// The error with which the link is detached.
    pub(crate) fn on_read(
        &mut self,
        shared: &mut Shared,
        link: LinkId,
        result: Result<ReadDone, Error>,
    ) -> Result<(), Error> {
        let waited = self.read.take().is_none_or(|(_, waits)| waits);
        let ReadDone { reply, metric } = result?;
        if !waited && reply.batches.is_empty() {
            shared.engine.drained(link);
        } else {
            self.metric = metric.unwrap_or(self.metric);
        }
        let unpacked = |stored: &StoredBatch| {
            BatchHeader::parse(&stored.batch)
                .map_or(0, |header| header.raw_len as usize)
                .max(stored.batch.len())
        };
        self.read_bytes = reply.batches.iter().map(unpacked).sum();
        self.batches.extend(reply.batches);
        // The offsets before the next batch are deleted or lost, or hold no records.
        if self.is_empty() {
            self.next = self.next.max(reply.next.0);
        }
        shared.send_queue.push(link);
        Ok(())
    }

    /// Sends the next event, and returns whether it did. The caller has checked that the link can send.
    ///
    /// # Errors
    /// The error with which the link is detached.
    pub(crate) fn send_next(
        &mut self,
        shared: &mut Shared,
        admission: &Admission,
        link: LinkId,
    ) -> Result<bool, Error> {
        let Some(mut next) = self.next_record()? else { return Ok(false) };
        // Telemetry needs no lookup.
        if next.record.endpoints & fleetline_devices::endpoints::EVENTS != 0 {
            admission.viewer(link).redact(&mut next.record);
        }
        let this = Last { offset: next.offset, enqueued_ms: next.enqueued_ms };
        let metric = self.metrics.then(|| self.metric.at_least(this));
        let mut head = Vec::with_capacity(512);
        let stored = Stored { record: &next.record, offset: next.offset, enqueued_ms: next.enqueued_ms };
        let original = event_head(&mut head, stored, metric);
        let tag = next.offset.to_be_bytes();
        let parts = original.as_ref().map(|original| original.parts(&head, &next.record.body));
        let plain: [&[u8]; 2] = [&head, &next.record.body];
        let parts = parts.as_deref().unwrap_or(&plain);
        Ok(shared.engine.send(link, &Send { tag: &tag, format: 0, settled: true, parts }).is_ok())
    }

    /// The next record that the client wants.
    ///
    /// # Errors
    /// A batch that can't be read.
    fn next_record(&mut self) -> Result<Option<Next>, Error> {
        let damaged =
            |error: &dyn std::fmt::Display| Error::new(condition::INTERNAL_ERROR, error.to_string());
        loop {
            let Some(current) = self.current.as_mut() else {
                let Some(batch) = self.batches.pop_front() else { return Ok(None) };
                let records = BatchReader::new(batch.batch).map_err(|error| damaged(&error))?;
                let offset = batch.base_offset.0;
                let enqueued_ms = batch.enqueued.0;
                self.current = Some(Current { records, offset, enqueued_ms });
                continue;
            };
            let Some(record) = current.records.next() else {
                self.current = None;
                continue;
            };
            let record = record.map_err(|error| damaged(&error))?;
            let offset = current.offset;
            current.offset += 1;
            if offset < self.next {
                continue;
            }
            self.next = offset + 1;
            if !is_shown(&record, self.event_hub.as_deref(), self.shows_hub_events) {
                continue;
            }
            return Ok(Some(Next { record, offset, enqueued_ms: current.enqueued_ms }));
        }
    }
}

/// Releases a receiver's claim, so that a lower epoch can take the partition. A claim that was lost on this node
/// is released too, because after concurrent claims the document may name the loser.
pub(crate) fn release_claim(shared: &mut Shared, link: LinkId, claim: Arc<Claim>) {
    shared.requests.begin(link);
    let hub = shared.hub().clone();
    shared.requests.must_finish.push(Box::pin(async move {
        drop(tokio::time::timeout(RELEASE_TIMEOUT, epoch_receivers::release(&hub, &claim)).await);
        Done::CleanedUp(vec![link])
    }));
}

/// The batches that were read, and the partition's end if it was requested.
#[derive(Debug)]
pub(crate) struct ReadDone {
    reply: ReadReply,
    metric: Option<Metric>,
}

/// Limits the retries for a partition that does not respond to [`PARTITION_TIMEOUT`].
struct RetryBudget {
    until: Instant,
    backoff: Backoff,
}

impl RetryBudget {
    fn new() -> RetryBudget {
        let backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
        RetryBudget { until: Instant::now() + PARTITION_TIMEOUT, backoff }
    }

    /// Waits before the next attempt.
    ///
    /// # Errors
    /// The failure is permanent, or the time is up.
    async fn wait_after(&mut self, error: HubError) -> Result<(), Error> {
        let is_transient = error.is_retryable() || matches!(error, HubError::OffsetBeyondEnd { .. });
        if !is_transient || Instant::now() >= self.until {
            return Err(partition_error(&error));
        }
        tracing::debug!(%error, "a partition did not answer; retrying later");
        tokio::time::sleep(self.backoff.pause()).await;
        Ok(())
    }
}

/// The error for a client whose partition does not respond. For a temporary failure it tells the client to retry.
fn partition_error(error: &HubError) -> Error {
    if error.is_retryable() {
        Error::new(condition::DETACH_FORCED, format!("the partition is not answering: {error}"))
    } else {
        crate::errors::of_hub(error)
    }
}

/// Counts and logs that a receiver continues at `next` instead of `from`. Its client is not told.
async fn report_skipped(hub: &dyn Hub, claim: &Claim, from: u64, next: u64) {
    static LOG: LogLimit = LogLimit::new();
    let (partition, group) = (claim.partition(), claim.group());
    if let Ok(records) = hub.count_records(partition, Offset(from)..Offset(next)).await {
        metrics::counter!("fleetline_amqp_skipped_total").increment(records);
    }
    if let Some(suppressed) = LOG.allow((partition, group)) {
        tracing::warn!(%partition, ?group, from, next, suppressed, "an Event Hubs receiver continues after records that were deleted by retention or lost to disk damage");
    }
}

/// Reads from the offset `from` on. With `ends`, it also finds the partition's last enqueued record.
///
/// # Errors
/// The error with which the link is detached.
async fn read(
    hub: Arc<dyn Hub>,
    devices: Arc<dyn DeviceHub>,
    claim: Arc<Claim>,
    from: u64,
    bytes: u64,
    ends: Option<(Arc<LastEnqueuedCache>, Option<Arc<str>>)>,
    waits: bool,
) -> Result<ReadDone, Error> {
    let partition = claim.partition();
    let mut next = from;
    let wait = if waits { READ_WAIT } else { Duration::ZERO };
    // The budget begins with the first failure, because a long poll can outlast it. A needless detach loses events: an SDK
    // that started at `@latest` and has received nothing attaches at the end again.
    let mut retries = None;
    let reply = loop {
        match hub.read(partition, Offset(next), bytes, wait).await {
            Ok(reply) => break reply,
            Err(HubError::OffsetGone { start, .. }) if start.0 > next => next = start.0,
            // This replica may lag behind the replica that the client read from before.
            Err(error) => retries.get_or_insert_with(RetryBudget::new).wait_after(error).await?,
        }
    };
    let metric = match ends {
        Some((ends, event_hub)) => {
            let found = ends.recent(&hub, partition, event_hub.as_ref()).await;
            let metric =
                |last: Option<Last>| Metric { last: last.unwrap_or_default(), read_ms: devices.now_ms() };
            found.ok().map(|(_, last)| metric(last))
        }
        None => None,
    };
    // This comes last, because a cancelled read is repeated from the same offset.
    if next > from {
        report_skipped(hub.as_ref(), &claim, from, next).await;
    }
    Ok(ReadDone { reply, metric })
}

/// Claims the partition in the cluster, and resolves the start position.
///
/// # Errors
/// The error with which the link is refused.
async fn open(
    hub: Arc<dyn Hub>,
    devices: Arc<dyn DeviceHub>,
    partition: PartitionId,
    from: ReadFrom,
    claim: Arc<Claim>,
) -> Result<Offset, Error> {
    let mut retries = RetryBudget::new();
    while let Err(why) = epoch_receivers::claim(&hub, &devices, &claim).await {
        match why {
            Unclaimed::Refused(error) => return Err(error),
            // A leader election may be in progress.
            Unclaimed::Unanswered(error) => retries.wait_after(error).await?,
        }
    }
    let begun = Instant::now();
    loop {
        match hub.resolve(partition, from).await {
            Ok(offset) => return Ok(offset),
            Err(HubError::OffsetGone { asked, start }) => {
                report_skipped(hub.as_ref(), &claim, asked.0, start.0).await;
                return Ok(start);
            }
            Err(HubError::OffsetBeyondEnd { asked, end }) if begun.elapsed() >= CATCH_UP => {
                let text =
                    format!("The supplied offset '{asked}' is invalid. The partition ends before '{end}'.");
                return Err(Error::new(condition::ARGUMENT_ERROR, text));
            }
            Err(error) => retries.wait_after(error).await?,
        }
    }
}
