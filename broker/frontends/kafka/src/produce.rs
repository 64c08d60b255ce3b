//! Answers Produce and InitProducerId.
//!
//! The batches of a request are appended concurrently. Within a partition, a connection's batches keep their order:
//!
//! - A batch of an idempotent producer is appended at once. If it overtakes its predecessor, the partition refuses it
//!   for its sequence number. It is then appended again after the predecessor.
//! - Any other batch waits for its predecessor.
//!
//! A partition that doesn't know a producer lets it continue at any sequence number, as in Apache Kafka (KIP-360). Even a
//! retryable error would make KafkaJS reuse the sequence numbers of the request's other partitions. A new producer whose first
//! batch is delayed looks the same. So the batch waits for its predecessor, and is refused if an earlier batch has failed.
//!
//! Invariants:
//! 1. A producer is told that its sequence is wrong only if that is certain, because librdkafka stops for good at that error.
//! 2. A batch is called a duplicate only if it is stored, because clients take that error for success.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use fleetline_access::{Action, Resource};
use fleetline_batch::limits::BATCH_BYTES_MAX;
use fleetline_batch::{Producer, restamp};
use fleetline_hub::stream::{Appended, Hub, HubError, ReadFrom};
use fleetline_kafka::{
    ApiKey, BatchProducer, Compression, ErrorCode, InitProducerIdRequest, InitProducerIdResponse,
    ProducePartition, ProducePartitionResponse, ProduceRequest, ProduceResponse, ProduceTopicResponse,
    RecordBatch,
};
use fleetline_types::{PartitionId, ProducerId, TimestampMs};
use futures::future::{BoxFuture, join_all};
use tokio::sync::oneshot;

use crate::client::Client;
use crate::errors::Refusal;
use crate::records::{self, Intake};
use crate::topics::{self, Topic};

/// The first version of Produce with the current record format.
const FIRST_VERSION: i16 = 3;
/// The first version of Produce that allows zstd.
const FIRST_ZSTD_VERSION: i16 = 7;
/// The maximum bytes of one request's batches after decompression. The producer must send the rest again.
const REQUEST_BYTES_MAX: usize = 32 << 20;
/// The estimated memory for the append and the result of one partition, apart from its batch.
const PARTITION_BYTES: usize = 512;
/// Kafka's sequence numbers wrap around at this value.
const SEQUENCE_WRAP: u64 = 1 << 31;
/// Added to the stored sequence numbers of a producer that has continued after it was forgotten. The partition may lack its
/// batches with lower numbers.
const RESUMED_SEQUENCES: u64 = 1 << 62;
/// Set in every stored producer ID, which therefore is never 0 (no deduplication).
pub(crate) const PRODUCER_ID_BIT: u64 = 1 << 62;
/// The position of the first sequence number in an encoded Kafka batch.
const BASE_SEQUENCE_AT: usize = 53;
/// The most partitions for which a connection remembers a refused batch.
const REFUSED_MAX: usize = 1024;

/// Clients show the message of this error code, unlike that of an authorization error.
pub(crate) fn no_transactions() -> Refusal {
    let message = "Fleetline doesn't support Kafka transactions; remove transactional.id, and use an idempotent producer";
    Refusal::new(ErrorCode::INVALID_REQUEST, message)
}

/// Gives a producer a random ID. Partitions learn of it with its first batch.
pub(crate) fn init_producer(client: Client<'_>, request: &InitProducerIdRequest) -> InitProducerIdResponse {
    let refusal = if request.transactional_id.is_some() {
        no_transactions()
    } else if client.login.principal.may(Action::SendEvents, Resource::AnyStream) {
        let mut random = [0; 8];
        client.front.devices.random(&mut random);
        let producer_id = ((u64::from_le_bytes(random) >> 1) | PRODUCER_ID_BIT) as i64;
        return InitProducerIdResponse {
            producer_id,
            producer_epoch: 0,
            ..InitProducerIdResponse::default()
        };
    } else {
        Refusal::new(ErrorCode::CLUSTER_AUTHORIZATION_FAILED, "the policy may not send events")
    };
    refusal.report(client.address(), ApiKey::InitProducerId, "");
    InitProducerIdResponse {
        error_code: refusal.code,
        producer_epoch: -1,
        ..InitProducerIdResponse::default()
    }
}

/// The order of one connection's batches.
#[derive(Default)]
pub(crate) struct Producing {
    lanes: HashMap<PartitionId, Lane>,
    refused: Refused,
}

/// The sequence number of each partition's latest batch, if that batch was refused before it reached a lane. Its topic may not
/// have existed yet, so the key is a hash of the topic's name and the partition's index.
#[derive(Default)]
struct Refused(HashMap<u64, u64>);

impl Refused {
    fn note(&mut self, topic: &str, index: i32, sequence: u64) {
        if self.0.len() >= REFUSED_MAX {
            self.0.clear();
        }
        self.0.insert(self.0.hasher().hash_one((topic, index)), sequence);
    }

    fn take(&mut self, topic: &str, index: i32) -> Option<u64> {
        if self.0.is_empty() {
            return None;
        }
        self.0.remove(&self.0.hasher().hash_one((topic, index)))
    }
}

/// The first sequence number of an idempotent producer's batch, without decoding the batch.
fn base_sequence(batch: &[u8]) -> Option<u64> {
    let bytes = batch.get(BASE_SEQUENCE_AT..)?.first_chunk()?;
    u64::try_from(i32::from_be_bytes(*bytes)).ok()
}

/// A connection's batches for one partition.
#[derive(Default)]
struct Lane {
    /// The result of the latest batch.
    last: Option<oneshot::Receiver<Finished>>,
    /// The stored sequence number of the latest batch that was stored. It tells how often the producer's has wrapped.
    sequence: Arc<AtomicU64>,
}

/// The result that a batch passes to its successor.
struct Finished {
    producer: Producer,
    is_stored: bool,
}

impl Producing {
    /// Converts a request's batches. Returns the memory that they take, and a future that appends them.
    pub(crate) fn begin<'a>(
        &mut self,
        client: Client<'a>,
        version: i16,
        request: ProduceRequest,
    ) -> (usize, BoxFuture<'a, ProduceResponse>) {
        let checked = check_request(version, &request);
        let mut size = RequestSize::default();
        let mut topics = Vec::with_capacity(request.topic_data.len());
        for data in request.topic_data {
            let topic = checked.clone().and_then(|()| topics::open(client, Action::SendEvents, &data.name));
            let mut appends = Vec::with_capacity(data.partition_data.len());
            for partition in data.partition_data {
                let index = partition.index;
                let sequence = partition.records.as_deref().and_then(base_sequence);
                let mut append = match &topic {
                    Ok(topic) => self.prepare(client, version, topic, partition, &mut size),
                    Err(refusal) => Err(refusal.clone()),
                };
                match (&mut append, sequence) {
                    (Ok(append), _) => append.refused = self.refused.take(&data.name, index),
                    (Err(_), Some(sequence)) => self.refused.note(&data.name, index, sequence),
                    (Err(_), None) => {}
                }
                appends.push((index, append));
            }
            size.stored += PARTITION_BYTES * appends.len().max(1);
            topics.push(produce_topic(client, data.name, appends));
        }
        let response = async move {
            ProduceResponse { responses: join_all(topics).await, ..ProduceResponse::default() }
        };
        (size.stored, Box::pin(response))
    }

    fn prepare(
        &mut self,
        client: Client<'_>,
        version: i16,
        topic: &Topic,
        data: ProducePartition,
        size: &mut RequestSize,
    ) -> Result<Append, Refusal> {
        let partition = topic.require_partition(data.index)?;
        if topic.event_hub().is_some() {
            let message = "this topic is a copy of MQTT topics (setting topic-streams), and can only be read";
            return Err(Refusal::new(ErrorCode::POLICY_VIOLATION, message));
        }
        let sent = data.records.unwrap_or_default();
        if let Some(limit) = topic.rules.batch_bytes_max.filter(|limit| sent.len() as u64 > *limit) {
            let message =
                format!("the batch has {} bytes, and the topic's max.message.bytes is {limit}", sent.len());
            return Err(Refusal::new(ErrorCode::MESSAGE_TOO_LARGE, message));
        }
        let batch = size.decode(version, sent)?;
        let now = TimestampMs(client.front.devices.now_ms());
        let intake = Intake { now, keeps_stamps: topic.is_named(), rules: topic.rules };
        let lane = self.lanes.entry(partition).or_default();
        let near = lane.sequence.load(Ordering::Relaxed);
        let producer = batch.producer().map(|producer| stored_producer(producer, near)).unwrap_or_default();
        let stored = records::to_stored(&batch, producer, intake)?
            .ok_or_else(|| Refusal::new(ErrorCode::INVALID_RECORD, "the batch has no record"))?;
        size.stored += stored.len();
        let (finished, last) = oneshot::channel();
        Ok(Append {
            partition,
            batch: stored,
            count: batch.count() as u64,
            producer,
            keeps_time: topic.rules.keeps_time,
            sequence: lane.sequence.clone(),
            previous: lane.last.replace(last),
            refused: None,
            finished,
        })
    }
}

fn check_request(version: i16, request: &ProduceRequest) -> Result<(), Refusal> {
    if version < FIRST_VERSION {
        let message = "the record formats before Kafka 0.11 are not supported";
        Err(Refusal::new(ErrorCode::UNSUPPORTED_VERSION, message))
    } else if request.transactional_id.is_some() {
        Err(no_transactions())
    } else if (-1..=1).contains(&request.acks) {
        Ok(())
    } else {
        Err(Refusal::new(ErrorCode::INVALID_REQUIRED_ACKS, "acks must be 0, 1 or -1 (all)"))
    }
}

/// The bytes of a request's batches so far.
#[derive(Default)]
struct RequestSize {
    decompressed: usize,
    stored: usize,
}

impl RequestSize {
    /// Decodes a batch, unless the request has already caused too much work.
    fn decode(&mut self, version: i16, records: Bytes) -> Result<RecordBatch, Refusal> {
        if self.decompressed >= REQUEST_BYTES_MAX {
            let message =
                "the request's batches have more than 32 MiB after decompression; send this batch again";
            return Err(Refusal::new(ErrorCode::NOT_ENOUGH_REPLICAS, message));
        }
        let decoded = RecordBatch::decode_produced(records, BATCH_BYTES_MAX);
        // A refused batch may have been decompressed up to the limit.
        self.decompressed += decoded.as_ref().map_or(BATCH_BYTES_MAX, |batch| batch.data().len());
        let batch = decoded.map_err(|error| Refusal::new(error.code(), error.to_string()))?;
        if batch.compression() == Compression::Zstd && version < FIRST_ZSTD_VERSION {
            let message = "zstd needs version 7 of the Produce request";
            return Err(Refusal::new(ErrorCode::UNSUPPORTED_COMPRESSION_TYPE, message));
        }
        Ok(batch)
    }
}

/// The decoder has checked that no number is negative.
fn stored_producer(producer: BatchProducer, near: u64) -> Producer {
    Producer {
        id: ProducerId(producer.id as u64 | PRODUCER_ID_BIT),
        epoch: producer.epoch as u32,
        first_sequence: widen(producer.base_sequence as u64, near),
    }
}

/// The stored sequence number that is closest to `near`, among those that Kafka writes like `sequence`.
fn widen(sequence: u64, near: u64) -> u64 {
    let sequence = sequence % SEQUENCE_WRAP;
    let wraps = near.saturating_add(SEQUENCE_WRAP / 2).saturating_sub(sequence) / SEQUENCE_WRAP;
    wraps * SEQUENCE_WRAP + sequence
}

/// A converted batch.
struct Append {
    partition: PartitionId,
    batch: Bytes,
    count: u64,
    producer: Producer,
    /// Whether consumers get the producer's timestamps.
    keeps_time: bool,
    sequence: Arc<AtomicU64>,
    previous: Option<oneshot::Receiver<Finished>>,
    /// The sequence number of the previous batch, if it is in [`Refused`].
    refused: Option<u64>,
    finished: oneshot::Sender<Finished>,
}

impl Append {
    async fn run(mut self, hub: &dyn Hub) -> Result<Appended, Refusal> {
        let result = self.store(hub).await;
        if result.as_ref().is_ok_and(|appended| !appended.duplicate) {
            self.sequence.store(self.producer.first_sequence, Ordering::Relaxed);
            metrics::counter!("fleetline_kafka_produced_records_total").increment(self.count);
        }
        let refused = result.map_err(|error| refusal(&error, self.count));
        let is_stored =
            refused.as_ref().err().is_none_or(|refusal| refusal.code == ErrorCode::DUPLICATE_SEQUENCE_NUMBER);
        // Nobody listens if the successor didn't have to wait.
        self.finished.send(Finished { producer: self.producer, is_stored }).ok();
        refused
    }

    async fn store(&mut self, hub: &dyn Hub) -> Result<Appended, HubError> {
        if self.producer.id.0 == 0 {
            self.predecessor().await;
            return hub.append(self.partition, self.batch.clone()).await;
        }
        let expected = match hub.append(self.partition, self.batch.clone()).await {
            Err(HubError::OutOfSequence { expected, .. }) => expected,
            result => return result,
        };
        let own = self.producer;
        let is_earlier = |sequence: u64| widen(sequence, own.first_sequence) < own.first_sequence;
        // The producer's previous batch, if it has failed.
        let failed = self.predecessor().await.filter(|previous| {
            !previous.is_stored && (previous.producer.id, previous.producer.epoch) == (own.id, own.epoch)
        });
        if failed.is_some_and(|previous| is_earlier(previous.producer.first_sequence)) {
            return Err(previous_batch_first());
        }
        // A new connection doesn't know how often the sequence has wrapped, and the previous batch may have resumed it.
        let mut result = self.append_near(hub, expected).await;
        if let Err(HubError::OutOfSequence { expected: expected @ 1.., .. }) = result
            && widen(own.first_sequence, expected) != self.producer.first_sequence
        {
            result = self.append_near(hub, expected).await;
        }
        if !matches!(result, Err(HubError::OutOfSequence { expected: 0, .. })) {
            return result;
        }
        if self.refused.is_some_and(is_earlier) {
            return Err(previous_batch_first());
        }
        self.producer.first_sequence = widen(own.first_sequence, RESUMED_SEQUENCES + SEQUENCE_WRAP);
        let first_sequence = self.producer.first_sequence | Producer::RESUME;
        let batch = self.restamped(Producer { first_sequence, ..own })?;
        hub.append(self.partition, batch).await
    }

    /// Appends the batch with the stored sequence number that is closest to `near`.
    async fn append_near(&mut self, hub: &dyn Hub, near: u64) -> Result<Appended, HubError> {
        let first_sequence = widen(self.producer.first_sequence, near);
        if first_sequence != self.producer.first_sequence {
            self.producer.first_sequence = first_sequence;
            self.batch = self.restamped(self.producer)?;
        }
        hub.append(self.partition, self.batch.clone()).await
    }

    fn restamped(&self, producer: Producer) -> Result<Bytes, HubError> {
        restamp(&self.batch, producer).map_err(|error| HubError::Internal(error.to_string()))
    }

    /// Waits for the connection's previous batch for this partition.
    async fn predecessor(&mut self) -> Option<Finished> {
        self.previous.take()?.await.ok()
    }
}

/// An error after which the producer sends its batches again.
fn previous_batch_first() -> HubError {
    let reason = "the producer's previous batch must be stored first".to_owned();
    HubError::Busy { reason, retry_after_ms: 100 }
}

/// The Kafka error for a failed append of `count` records.
fn refusal(error: &HubError, count: u64) -> Refusal {
    let code = match error {
        HubError::NotLeader { .. } | HubError::Unavailable(_) => ErrorCode::NOT_LEADER_OR_FOLLOWER,
        // Clients know that nothing was stored, and retry.
        HubError::Busy { .. } => ErrorCode::NOT_ENOUGH_REPLICAS,
        HubError::DiskFull(_) | HubError::Damaged(_) => ErrorCode::KAFKA_STORAGE_ERROR,
        HubError::Unknown(_) => ErrorCode::REQUEST_TIMED_OUT,
        HubError::NotFound(_) => ErrorCode::UNKNOWN_TOPIC_OR_PARTITION,
        HubError::Fenced { .. } => ErrorCode::INVALID_PRODUCER_EPOCH,
        // The producer then starts a new epoch.
        HubError::OutOfSequence { expected: 0, .. } => ErrorCode::UNKNOWN_PRODUCER_ID,
        // The batch was stored so long ago that its offset is no longer known.
        HubError::OutOfSequence { expected, given }
            if given + count <= *expected && *expected < RESUMED_SEQUENCES =>
        {
            ErrorCode::DUPLICATE_SEQUENCE_NUMBER
        }
        HubError::OutOfSequence { .. } => ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER,
        HubError::Invalid(_) => ErrorCode::INVALID_RECORD,
        _ => ErrorCode::UNKNOWN_SERVER_ERROR,
    };
    Refusal::new(code, error.to_string())
}

async fn produce_topic(
    client: Client<'_>,
    name: String,
    appends: Vec<(i32, Result<Append, Refusal>)>,
) -> ProduceTopicResponse {
    let mut partitions = Vec::with_capacity(appends.len());
    for (index, append) in appends {
        partitions.push(produce_partition(client, &name, index, append));
    }
    let partition_responses = join_all(partitions).await;
    ProduceTopicResponse { name, partition_responses }
}

async fn produce_partition(
    client: Client<'_>,
    topic: &str,
    index: i32,
    append: Result<Append, Refusal>,
) -> ProducePartitionResponse {
    let mut response = ProducePartitionResponse { index, ..ProducePartitionResponse::default() };
    let hub = client.front.hub.as_ref();
    let refusal = match append {
        Ok(append) => {
            let (partition, keeps_time) = (append.partition, append.keeps_time);
            match append.run(hub).await {
                Ok(appended) => {
                    response.base_offset = appended.base_offset.0 as i64;
                    response.log_append_time_ms = if keeps_time { -1 } else { appended.enqueued.0 as i64 };
                    return response;
                }
                Err(refusal) => {
                    if refusal.code == ErrorCode::UNKNOWN_PRODUCER_ID {
                        // Without this offset, Java repeats the batch unchanged.
                        let start = hub.resolve(partition, ReadFrom::Earliest).await;
                        response.log_start_offset = start.map_or(-1, |start| start.0 as i64);
                    }
                    refusal
                }
            }
        }
        Err(refusal) => refusal,
    };
    refusal.report(client.address(), ApiKey::Produce, topic);
    ProducePartitionResponse { error_code: refusal.code, error_message: Some(refusal.message), ..response }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sequence_is_widened_to_the_closest_value() {
        const WRAP: u64 = SEQUENCE_WRAP;
        for (sequence, near, widened) in [
            (0, 0, 0),
            (WRAP - 1, 0, WRAP - 1),
            (3, WRAP - 2, WRAP + 3),
            (WRAP - 2, WRAP + 3, WRAP - 2),
            (7, 5 * WRAP + 2, 5 * WRAP + 7),
            (WRAP + 7, 0, 7),
        ] {
            assert_eq!(widen(sequence, near), widened, "{sequence} near {near}");
        }
    }
}
