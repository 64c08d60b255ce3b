//! Answers Fetch: reads stored batches, and converts the records that belong to the topic.
//!
//! A request first takes what each partition has. If that is too little, it waits for all partitions at once.
//!
//! Invariants:
//! 1. The response has every requested partition. It has an empty batch only to move a consumer to its topic's end.
//! 2. A consumer that has all records of its topic is at the reported end, even if hidden records follow. An end that isn't known
//!    yet is left out.
//! 3. An offset is called out of range only if a majority confirms that, because consumers then skip records.
//! 4. An offset before the start is out of range only if the consumer has lost a record (`visible_start`). Otherwise the
//!    consumer continues at the start.
//! 5. While a request waits for records, it reserves only the memory of the records that it has.
//! 6. An offset that is lost to damage is never out of range. The consumer continues after it, as in a compacted topic.
//! 7. The records stay within the limits of the request and of each partition. Only the first record of a response can
//!    exceed them, so that a consumer always makes progress (KIP-74).
//! 8. A replica that has stopped, for example on a full disk, holds up a consumer only until the next `probe`.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use fleetline_access::Action;
use fleetline_batch::limits::BATCH_BYTES_MAX;
use fleetline_batch::{BatchError, BatchReader};
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::named_streams::first_offset;
use fleetline_hub::stream::{Hub, HubError, ReadFrom, ReadReply, StoredBatch};
use fleetline_hub::viewer::Viewer;
use fleetline_kafka::{
    ApiKey, BatchWriter, ErrorCode, FetchPartition, FetchPartitionResponse, FetchRequest, FetchResponse,
    FetchTopicResponse,
};
use fleetline_runtime::visible_start::{empty_topic_end, has_lost};
use fleetline_settings::definitions::event_hubs::EVENT_HUBS;
use fleetline_types::{Offset, PartitionId};
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::KafkaFront;
use crate::brokers::Placement;
use crate::client::Client;
use crate::errors::Refusal;
use crate::memory::{Kind, Reservation};
use crate::records::{self, Delivery};
use crate::topics::{self, Topic};

/// The first version of Fetch with the current record format.
const FIRST_VERSION: i16 = 4;
/// No further partition is read once a response has this many bytes.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// The maximum bytes of one read.
const READ_BYTES_MAX: usize = 4 << 20;
/// The bytes of one read among hidden records.
pub(crate) const SKIP_READ_BYTES: u64 = 1 << 20;
/// The maximum number of such reads for one partition of a request.
pub(crate) const SKIP_READS_MAX: usize = 4;
/// A partition of a request gets no further read after this many reads, or after the bytes of the reads among hidden records.
const READS_MAX: usize = 256;
/// The longest time that a request waits for records.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// How often a connection probes the partitions that look idle.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The wait of a probing read. It must not be zero.
const PROBE_WAIT: Duration = Duration::from_millis(1);
/// How long a leader that doesn't answer a probe may delay a response.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A partition, and the name in `topic-streams` that selects its records.
type View = (PartitionId, Option<Arc<str>>);

/// The state that one connection's Fetch requests share.
#[derive(Default)]
pub(crate) struct Fetcher {
    /// The last range of offsets in which only hidden records were found. A consumer's position doesn't move past
    /// hidden records, so it would otherwise cause the same reads again and again.
    hidden: HashMap<View, Hidden>,
    probed_at: Option<Instant>,
}

struct Hidden {
    offsets: std::ops::Range<u64>,
    /// As in [`Cursor`].
    checked_start: u64,
}

/// The progress in one requested partition.
struct Cursor<'a> {
    topic: &'a Topic,
    partition: PartitionId,
    /// The consumer's position after this response.
    position: u64,
    /// The next offset to read. Everything from `position` to here is hidden.
    next: u64,
    /// The partition's start and end, once it has been read.
    bounds: Option<(u64, u64)>,
    /// The topic's end, as the response reports it.
    end: Option<u64>,
    /// A start of the partition with which the topic doesn't end after the consumer's position.
    checked_start: u64,
    /// Whether the consumer must be moved to `position` without a record.
    needs_placeholder: bool,
    /// The consumer's limit for this partition.
    bytes_max: usize,
    /// That limit, or the room that the other partitions leave if it is smaller.
    limit: usize,
    /// Whether the other partitions have no records.
    is_alone: bool,
    /// Whether the response has no room for the next record.
    is_full: bool,
    /// The converted size of the last batch.
    batch_bytes: usize,
    amqp_headers: bool,
    viewer: Viewer,
    writer: BatchWriter,
    /// Why reading has stopped. A busy partition has no error code.
    failure: Option<Refusal>,
}

impl Fetcher {
    pub(crate) async fn fetch(
        &mut self,
        client: Client<'_>,
        version: i16,
        request: FetchRequest,
    ) -> FetchResponse {
        if request.session_id != 0 {
            return FetchResponse {
                error_code: ErrorCode::FETCH_SESSION_ID_NOT_FOUND,
                ..FetchResponse::default()
            };
        }
        let topics: Vec<_> = request.topics.iter().map(|asked| open(client, version, &asked.topic)).collect();
        let amqp_headers = client.front.devices.settings().get(&EVENT_HUBS).amqp_headers;
        let viewer = Viewer::of_consumer(&client.login.principal);
        let mut views = HashSet::new();
        let mut cursors = Vec::new();
        // For each requested partition, in order: whether it has a cursor.
        let mut opened = Vec::new();
        for (asked, topic) in request.topics.iter().zip(&topics) {
            for partition in &asked.partitions {
                let cursor = match topic {
                    Ok(topic) => self.cursor(topic, partition, amqp_headers, viewer, &mut views),
                    Err(refusal) => Err(refusal.clone()),
                };
                opened.push(cursor.map(|cursor| cursors.push(cursor)));
            }
        }
        let front = client.front;
        let deadline =
            Instant::now() + Duration::from_millis(request.max_wait_ms.max(0) as u64).min(WAIT_MAX);
        let bytes_max = RESPONSE_BYTES_MAX.min(front.memory.limit(Kind::Responses));
        let room = (request.max_bytes.max(1) as usize).min(bytes_max);
        let read_bytes = cursors.iter().map(Cursor::read_bytes).max().unwrap_or(0);
        let mut memory = client.account.reserve(Kind::Responses, read_bytes).await;
        read_available(front, &mut cursors, room, &mut memory).await;
        if self.probed_at.is_none_or(|probed_at| probed_at.elapsed() >= PROBE_INTERVAL) {
            probe(front, &mut cursors, room, &mut memory).await;
            self.probed_at = Some(Instant::now());
        }
        let min_bytes = (request.min_bytes.max(0) as usize).min(bytes_max);
        if opened.iter().all(Result::is_ok) && !is_enough(&cursors, min_bytes) {
            wait_for_records(front, &mut cursors, min_bytes, room, deadline, &mut memory).await;
            refuse_unreachable(front.hub.as_ref(), &mut cursors);
        }
        let mut ends = Vec::with_capacity(cursors.len());
        for cursor in &mut cursors {
            ends.push(cursor.find_end(front));
        }
        join_all(ends).await;
        self.response(client, &request, opened, cursors)
    }

    fn cursor<'a>(
        &self,
        topic: &'a Topic,
        asked: &FetchPartition,
        amqp_headers: bool,
        viewer: Viewer,
        views: &mut HashSet<(String, PartitionId)>,
    ) -> Result<Cursor<'a>, Refusal> {
        let partition = topic.require_partition(asked.partition)?;
        if !views.insert((topic.name.to_ascii_lowercase(), partition)) {
            return Err(Refusal::new(ErrorCode::UNKNOWN_SERVER_ERROR, "the request names a partition twice"));
        }
        let position = u64::try_from(asked.fetch_offset)
            .map_err(|_| Refusal::new(ErrorCode::OFFSET_OUT_OF_RANGE, "the offset is negative"))?;
        let hidden = self.hidden.get(&(partition, topic.event_hub().cloned()));
        let hidden = hidden.filter(|hidden| hidden.offsets.contains(&position));
        let bytes_max = (asked.partition_max_bytes.max(1) as usize).min(READ_BYTES_MAX);
        let mut writer = BatchWriter::new();
        if !topic.rules.keeps_time {
            writer.set_log_append_time();
        }
        Ok(Cursor {
            topic,
            partition,
            position,
            next: hidden.map_or(position, |hidden| hidden.offsets.end),
            bounds: None,
            end: None,
            checked_start: hidden.map_or(0, |hidden| hidden.checked_start),
            needs_placeholder: false,
            bytes_max,
            limit: bytes_max,
            is_alone: true,
            is_full: false,
            batch_bytes: 0,
            amqp_headers,
            viewer,
            writer,
            failure: None,
        })
    }

    fn response(
        &mut self,
        client: Client<'_>,
        request: &FetchRequest,
        opened: Vec<Result<(), Refusal>>,
        cursors: Vec<Cursor<'_>>,
    ) -> FetchResponse {
        let mut cursors = cursors.into_iter();
        let mut results = opened.into_iter().filter_map(|opened| opened.map(|()| cursors.next()).transpose());
        let mut responses = Vec::with_capacity(request.topics.len());
        for asked in &request.topics {
            let mut partitions = Vec::with_capacity(asked.partitions.len());
            for (partition, result) in asked.partitions.iter().zip(&mut results) {
                let mut response = FetchPartitionResponse {
                    partition_index: partition.partition,
                    ..FetchPartitionResponse::default()
                };
                if let Err(refusal) = result.and_then(|cursor| self.finish(cursor, &mut response)) {
                    refusal.report(client.address(), ApiKey::Fetch, &asked.topic);
                    response.error_code = refusal.code;
                }
                partitions.push(response);
            }
            responses.push(FetchTopicResponse { topic: asked.topic.clone(), partitions });
        }
        FetchResponse { responses, ..FetchResponse::default() }
    }

    fn finish(&mut self, cursor: Cursor<'_>, response: &mut FetchPartitionResponse) -> Result<(), Refusal> {
        if cursor.next > cursor.position {
            let view = (cursor.partition, cursor.topic.event_hub().cloned());
            let hidden =
                Hidden { offsets: cursor.position..cursor.next, checked_start: cursor.checked_start };
            self.hidden.insert(view, hidden);
        }
        if let Some(((start, _), end)) = cursor.bounds.zip(cursor.end) {
            response.high_watermark = end as i64;
            response.last_stable_offset = end as i64;
            response.log_start_offset = start.min(end) as i64;
        }
        if cursor.needs_placeholder {
            response.records = Some(BatchWriter::placeholder(cursor.position as i64 - 1));
        }
        if cursor.writer.is_empty() {
            return cursor.failure.map_or(Ok(()), Err);
        }
        // The consumer meets a lasting failure again with its next request.
        metrics::counter!("fleetline_kafka_fetched_records_total").increment(cursor.writer.count() as u64);
        response.records = Some(cursor.writer.finish());
        Ok(())
    }
}

fn open(client: Client<'_>, version: i16, name: &str) -> Result<Topic, Refusal> {
    if version < FIRST_VERSION {
        let message = "the record formats before Kafka 0.11 are not supported";
        return Err(Refusal::new(ErrorCode::UNSUPPORTED_VERSION, message));
    }
    topics::open(client, Action::ReadEvents, name)
}

/// Reads the partitions in the order of the request, without waiting, until the response or the memory is full.
async fn read_available(
    front: &KafkaFront,
    cursors: &mut [Cursor<'_>],
    room: usize,
    memory: &mut Reservation,
) {
    let mut taken = 0;
    let mut is_full = false;
    let mut unread = Vec::new();
    for cursor in cursors {
        if is_full || (taken > 0 && !memory.may_grow()) {
            unread.push(cursor.pass_over(front));
            continue;
        }
        cursor.share(room, taken);
        memory.resize(taken + cursor.read_bytes());
        cursor.fill(front).await;
        taken += cursor.bytes();
        is_full = taken >= room || (taken > 0 && cursor.is_full && cursor.limit < cursor.bytes_max);
    }
    memory.resize(taken);
    join_all(unread).await;
}

/// Looks for records that the leaders have and this node's replicas lack. A node asks the leader only after a read has waited
/// in vain, and [`wait_for_records`] drops its reads before that answer arrives.
async fn probe(front: &KafkaFront, cursors: &mut [Cursor<'_>], room: usize, memory: &mut Reservation) {
    let deadline = Instant::now() + PROBE_TIMEOUT;
    let mut reads = FuturesUnordered::new();
    for (index, cursor) in cursors.iter().enumerate() {
        if cursor.writer.is_empty() && cursor.failure.is_none() && !cursor.is_full && !cursor.has_more() {
            reads.push(read_next(front, index, cursor, PROBE_WAIT));
        }
    }
    while let Ok(Some((index, result))) = timeout_at(deadline, reads.next()).await {
        if !add_read(cursors, index, result, room, memory) {
            return;
        }
    }
}

/// Adds a further read of one partition to the response. Returns `false` if there is no memory for it. The consumer's next
/// request then waits for its turn, and reads these records again.
fn add_read(
    cursors: &mut [Cursor<'_>],
    index: usize,
    result: Result<ReadReply, Refusal>,
    room: usize,
    memory: &mut Reservation,
) -> bool {
    if !memory.may_grow() {
        return false;
    }
    let others = cursors.iter().map(Cursor::bytes).sum::<usize>() - cursors[index].bytes();
    cursors[index].share(room, others);
    cursors[index].take(result);
    memory.resize(cursors.iter().map(Cursor::bytes).sum());
    true
}

/// Whether to respond without waiting.
fn is_enough(cursors: &[Cursor<'_>], min_bytes: usize) -> bool {
    let is_urgent = |cursor: &Cursor<'_>| match &cursor.failure {
        Some(refusal) => refusal.code != ErrorCode::NONE,
        None => cursor.is_full || cursor.has_more(),
    };
    cursors.iter().any(is_urgent) || cursors.iter().map(Cursor::bytes).sum::<usize>() >= min_bytes
}

async fn wait_for_records(
    front: &KafkaFront,
    cursors: &mut [Cursor<'_>],
    min_bytes: usize,
    room: usize,
    deadline: Instant,
    memory: &mut Reservation,
) {
    let time_left = || deadline.saturating_duration_since(Instant::now());
    let mut reads = FuturesUnordered::new();
    for (index, cursor) in cursors.iter().enumerate() {
        if cursor.failure.is_none() {
            reads.push(read_next(front, index, cursor, time_left()));
        }
    }
    while Instant::now() < deadline {
        let Ok(Some((index, result))) = timeout_at(deadline, reads.next()).await else {
            // If all partitions are busy, an early response would only make the consumer ask again.
            return sleep_until(deadline).await;
        };
        if !add_read(cursors, index, result, room, memory) || is_enough(cursors, min_bytes) {
            return;
        }
        let cursor = &cursors[index];
        if cursor.failure.is_none() {
            reads.push(read_next(front, index, cursor, time_left()));
        }
    }
}

/// Sends consumers to another node if this node is cut off. Its replicas would look idle for ever.
fn refuse_unreachable(hub: &dyn Hub, cursors: &mut [Cursor<'_>]) {
    if cursors.iter().any(|cursor| !cursor.writer.is_empty()) {
        return;
    }
    let placement = Placement::of(hub.metadata());
    for cursor in cursors.iter_mut().filter(|cursor| placement.reachable(cursor.partition).is_none()) {
        let message = "this node can't reach a majority of the partition's replicas";
        cursor.failure.get_or_insert_with(|| Refusal::new(ErrorCode::NOT_LEADER_OR_FOLLOWER, message));
    }
}

fn read_next<'a>(
    front: &'a KafkaFront,
    index: usize,
    cursor: &Cursor<'a>,
    wait: Duration,
) -> impl Future<Output = (usize, Result<ReadReply, Refusal>)> + use<'a> {
    let Cursor { topic, partition, next, bytes_max, .. } = *cursor;
    async move { (index, read(front, topic, partition, next, bytes_max as u64, wait).await) }
}

/// Reads a partition. The error has one of the few codes that Java accepts in a Fetch response.
async fn read(
    front: &KafkaFront,
    topic: &Topic,
    partition: PartitionId,
    mut from: u64,
    bytes: u64,
    wait: Duration,
) -> Result<ReadReply, Refusal> {
    let hub = front.hub.as_ref();
    let mut error = loop {
        match hub.read(partition, Offset(from), bytes, wait).await {
            Ok(reply) => return Ok(reply),
            Err(HubError::OffsetGone { asked, start }) if start.0 > from => {
                match Box::pin(may_skip(front, topic, partition, Offset(from)..start)).await {
                    Ok(true) => from = start.0,
                    Ok(false) => break HubError::OffsetGone { asked, start },
                    Err(error) => break error,
                }
            }
            Err(error) => break error,
        }
    };
    if matches!(error, HubError::OffsetBeyondEnd { .. }) {
        // The replica may lag behind the replica that the consumer has read from before.
        error = hub.resolve(partition, ReadFrom::Offset(Offset(from))).await.err().unwrap_or_else(|| {
            HubError::Busy { reason: "the replica is catching up".to_owned(), retry_after_ms: 100 }
        });
    }
    let code = match error {
        // The new partition is about to skip to its first offset.
        HubError::OffsetBeyondEnd { asked, end: Offset(0) }
            if asked <= first_offset(front.devices.settings().streams(), partition) =>
        {
            ErrorCode::NONE
        }
        HubError::OffsetGone { .. } | HubError::OffsetBeyondEnd { .. } => ErrorCode::OFFSET_OUT_OF_RANGE,
        HubError::NotFound(_) => ErrorCode::UNKNOWN_TOPIC_OR_PARTITION,
        HubError::NotLeader { .. } | HubError::Unavailable(_) | HubError::Unknown(_) => {
            ErrorCode::NOT_LEADER_OR_FOLLOWER
        }
        HubError::Busy { .. } => ErrorCode::NONE,
        _ => ErrorCode::KAFKA_STORAGE_ERROR,
    };
    Err(Refusal::new(code, error.to_string()))
}

/// Whether a consumer continues after records that are gone, which is then logged. Otherwise it is out of range.
async fn may_skip(
    front: &KafkaFront,
    topic: &Topic,
    partition: PartitionId,
    gone: std::ops::Range<Offset>,
) -> Result<bool, HubError> {
    static LOG: LogLimit = LogLimit::new();
    let from = gone.start;
    let start = front.hub.resolve(partition, ReadFrom::Earliest).await?.min(gone.end);
    if start <= from {
        if let Some(suppressed) = LOG.allow((partition, "lost")) {
            tracing::warn!(%partition, %from, next = %gone.end, suppressed, "a Kafka consumer continues after records that are lost to disk damage");
        }
        return Ok(true);
    }
    if has_lost(front.hub.as_ref(), front.devices.as_ref(), partition, topic.event_hub_name(), from..start)
        .await?
    {
        return Ok(false);
    }
    if let Some(suppressed) = LOG.allow((partition, "deleted")) {
        tracing::info!(%partition, %from, %start, suppressed, "a Kafka consumer continues at the oldest retained record");
    }
    Ok(true)
}

impl Cursor<'_> {
    /// The bytes of the converted records.
    fn bytes(&self) -> usize {
        if self.writer.is_empty() { 0 } else { self.writer.len() }
    }

    /// The memory to reserve for a read. A batch is read whole, whatever limit the consumer has set.
    fn read_bytes(&self) -> usize {
        BATCH_BYTES_MAX.max(2 * self.limit)
    }

    /// Whether the partition has records that have not been looked at.
    fn has_more(&self) -> bool {
        self.bounds.is_some_and(|(_, end)| self.next < end)
    }

    /// Gives the partition the room in the response that `others` bytes of other partitions leave.
    fn share(&mut self, room: usize, others: usize) {
        self.limit = self.bytes_max.min(room.saturating_sub(others));
        self.is_alone = others == 0;
    }

    /// Reads without waiting, up to the limit or the partition's end. One read can return less than it was asked for.
    async fn fill(&mut self, front: &KafkaFront) {
        let mut bytes = self.limit as u64;
        let mut scanned = 0;
        for _ in 0..READS_MAX {
            let result = read(front, self.topic, self.partition, self.next, bytes, Duration::ZERO).await;
            let batches = result.iter().flat_map(|reply| &reply.batches);
            scanned += batches.map(|stored| stored.batch.len() as u64).sum::<u64>();
            self.take(result);
            if self.is_full || !self.has_more() || self.failure.is_some() {
                return;
            }
            let left = self.limit.saturating_sub(self.bytes());
            // A batch is read whole, which isn't worth it if the next batch probably doesn't fit.
            self.is_full = left < self.batch_bytes;
            if self.is_full || scanned >= SKIP_READS_MAX as u64 * SKIP_READ_BYTES {
                return;
            }
            bytes = if self.writer.is_empty() { SKIP_READ_BYTES } else { left as u64 };
            tokio::task::yield_now().await;
        }
    }

    /// Finds the start and the end of a partition for which the response has no room. Consumers compute their lag from them.
    async fn pass_over(&mut self, front: &KafkaFront) {
        self.is_full = true;
        if let Ok(info) = front.hub.partition_info(self.partition).await {
            self.bounds = Some((info.start.0, info.high_watermark.0));
        }
    }

    /// Finds the topic's end, after all reads.
    async fn find_end(&mut self, front: &KafkaFront) {
        let Some((start, end)) = self.bounds else { return };
        if !self.has_more() {
            let is_before_start = self.position < start && self.checked_start < start;
            let is_before_first_offset = end == 0
                && Offset(self.position) < first_offset(front.devices.settings().streams(), self.partition);
            if (is_before_start || is_before_first_offset) && !self.is_full && self.failure.is_none() {
                Box::pin(self.move_to_topic_end(front, start)).await;
            }
            self.end = Some(self.position);
        } else if self.topic.is_named() {
            self.end = Some(end);
        } else if let Ok(last) =
            Box::pin(front.ends.last_among(&front.hub, self.partition, self.topic.event_hub(), start..end))
                .await
        {
            let topic_end = last.map_or(0, |last| last.offset + 1);
            // The rest is hidden, so this connection needn't read it.
            if topic_end.max(start) <= self.next {
                self.next = end;
            }
            self.end = Some(topic_end.max(self.position));
        }
    }

    /// Moves a consumer that has no records left to its topic's end. That end is after the position only if retention has deleted
    /// records without a search, or if an empty named stream was renumbered or has replaced a lost stream. Kafka Streams writes
    /// nothing to a changelog before it has reached that end.
    async fn move_to_topic_end(&mut self, front: &KafkaFront, start: u64) {
        if !self.writer.is_empty() {
            return;
        }
        let found = if self.topic.is_named() {
            front.after_first_gap(self.partition, Offset(start)).await
        } else {
            let event_hub = self.topic.event_hub_name();
            let end = empty_topic_end(front.devices.as_ref(), self.partition, event_hub, Offset(start)).await;
            end.map(|end| end.min(Offset(start)))
        };
        if let Ok(found) = found {
            self.needs_placeholder = found.0 > self.position;
            self.position = self.position.max(found.0);
            self.checked_start = start;
        }
    }

    fn take(&mut self, result: Result<ReadReply, Refusal>) {
        let reply = match result {
            Ok(reply) => reply,
            Err(refusal) => {
                self.failure = Some(refusal);
                return;
            }
        };
        self.bounds = Some((reply.start.0, reply.high_watermark.0));
        for stored in reply.batches {
            let before = self.bytes();
            match self.convert(stored) {
                Ok(true) => self.batch_bytes = self.bytes() - before,
                Ok(false) => {
                    self.is_full = true;
                    return;
                }
                Err(error) => {
                    self.failure = Some(Refusal::new(ErrorCode::KAFKA_STORAGE_ERROR, error.to_string()));
                    return;
                }
            }
        }
        self.next = self.next.max(reply.next.0);
        self.is_full = self.bytes() >= self.limit;
    }

    /// Converts the wanted records of a batch. Returns whether it has reached the end of the batch.
    fn convert(&mut self, stored: StoredBatch) -> Result<bool, BatchError> {
        let StoredBatch { base_offset, enqueued, batch } = stored;
        let keeps_time = self.topic.rules.keeps_time;
        for (offset, record) in (base_offset.0..).zip(BatchReader::new(batch)?) {
            let mut record = record?;
            if offset < self.next {
                continue;
            }
            if self.topic.shows(&record) {
                self.viewer.redact(&mut record);
                let is_first = self.is_alone && self.writer.is_empty();
                self.writer.set_bytes_max(if is_first { usize::MAX } else { self.limit });
                let delivery = Delivery { offset, enqueued, keeps_time, amqp_headers: self.amqp_headers };
                if !records::push(&mut self.writer, &record, delivery) {
                    return Ok(false);
                }
                self.position = offset + 1;
            }
            self.next = offset + 1;
        }
        Ok(true)
    }
}
