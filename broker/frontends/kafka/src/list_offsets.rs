//! Answers ListOffsets: the start and the end of a topic's partition, the first record at or after a time, and the first record
//! with the largest timestamp.
//!
//! The end follows the last record that consumers get, so that they can reach it. The start follows the last such record that is
//! deleted, because Spark takes a position before the start for a loss. Neither ever decreases. A search by time uses the
//! timestamps that consumers get: the enqueued time, which the stream indexes, or the producers' times (`time_search`).

use std::time::Duration;

use fleetline_access::Action;
use fleetline_batch::BatchReader;
use fleetline_hub::stream::{HubError, ReadFrom};
use fleetline_kafka::{
    ApiKey, ErrorCode, ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest,
    ListOffsetsResponse, ListOffsetsTopicResponse,
};
use fleetline_runtime::page::Page;
use fleetline_runtime::visible_start::topic_start;
use fleetline_types::{Offset, PartitionId, TimestampMs};
use futures::future::join_all;
use tokio::time::Instant;

use crate::KafkaFront;
use crate::client::Client;
use crate::errors::Refusal;
use crate::fetch::{SKIP_READ_BYTES, SKIP_READS_MAX};
use crate::time_search::Search;
use crate::topics::{self, Topic};

/// The timestamp that asks for the end.
const LATEST: i64 = -1;
/// The timestamp that asks for the start.
const EARLIEST: i64 = -2;
/// The timestamp that asks for the record with the largest timestamp (KIP-734).
const LARGEST: i64 = -3;
/// No offset, or no timestamp.
const NONE: i64 = -1;
/// The number of partitions that are asked at the same time.
const CONCURRENCY: usize = 32;
/// How long a request searches the timestamps of producers. Clients give a request up after 30 seconds.
const SEARCH_TIME: Duration = Duration::from_secs(10);

pub(crate) async fn list(client: Client<'_>, request: ListOffsetsRequest) -> ListOffsetsResponse {
    let deadline = Instant::now() + SEARCH_TIME;
    let mut topics = Vec::with_capacity(request.topics.len());
    for asked in request.topics {
        let topic = topics::open(client, Action::DescribeEventHubs, &asked.name);
        let mut partitions = Vec::with_capacity(asked.partitions.len());
        for chunk in asked.partitions.chunks(CONCURRENCY) {
            let mut answers = Vec::with_capacity(chunk.len());
            for partition in chunk {
                answers.push(answer(client, &asked.name, &topic, partition, deadline));
            }
            partitions.extend(join_all(answers).await);
        }
        topics.push(ListOffsetsTopicResponse { name: asked.name, partitions });
    }
    ListOffsetsResponse { topics, ..ListOffsetsResponse::default() }
}

async fn answer(
    client: Client<'_>,
    name: &str,
    topic: &Result<Topic, Refusal>,
    asked: &ListOffsetsPartition,
    deadline: Instant,
) -> ListOffsetsPartitionResponse {
    let found = match topic {
        Ok(topic) => find(client, topic, asked, deadline).await,
        Err(refusal) => Err(refusal.clone()),
    };
    let (error_code, (offset, timestamp)) = match found {
        Ok(found) => (ErrorCode::NONE, found),
        Err(refusal) => {
            refusal.report(client.address(), ApiKey::ListOffsets, name);
            (refusal.code, (NONE, NONE))
        }
    };
    ListOffsetsPartitionResponse {
        partition_index: asked.partition_index,
        error_code,
        old_style_offsets: if offset == NONE { Vec::new() } else { vec![offset] },
        timestamp,
        offset,
        ..ListOffsetsPartitionResponse::default()
    }
}

/// The offset and the timestamp of the response.
async fn find(
    client: Client<'_>,
    topic: &Topic,
    asked: &ListOffsetsPartition,
    deadline: Instant,
) -> Result<(i64, i64), Refusal> {
    let partition = topic.require_partition(asked.partition_index)?;
    let hub = &client.front.hub;
    let found = match asked.timestamp {
        EARLIEST => start(client.front, topic, partition).await.map(|start| (start.0 as i64, NONE)),
        LATEST => {
            client.front.readable(partition, topic.event_hub()).await.map(|range| (range.end.0 as i64, NONE))
        }
        LARGEST if topic.rules.keeps_time => {
            client.front.searches.find_largest(hub.as_ref(), partition, deadline).await.map(position)
        }
        LARGEST => last_enqueued(client.front, topic, partition).await,
        time if time >= 0 && topic.rules.keeps_time => {
            let search =
                Search { partition, time: TimestampMs(time as u64), ahead_ms_max: topic.rules.ahead_ms_max };
            client.front.searches.find(hub.as_ref(), search, deadline).await.map(position)
        }
        time if time >= 0 => search(client.front, topic, partition, time).await,
        _ => {
            let message = "only the start, the end, times and the largest timestamp can be looked up";
            return Err(Refusal::new(ErrorCode::UNSUPPORTED_VERSION, message));
        }
    };
    found.map_err(|error| {
        let code = match error {
            HubError::NotFound(_) => ErrorCode::UNKNOWN_TOPIC_OR_PARTITION,
            // All clients retry after this code.
            _ => ErrorCode::NOT_LEADER_OR_FOLLOWER,
        };
        Refusal::new(code, error.to_string())
    })
}

fn position(found: Option<(Offset, TimestampMs)>) -> (i64, i64) {
    found.map_or((NONE, NONE), |(offset, time)| (offset.0 as i64, time.0 as i64))
}

/// Finds the topic's first record that was enqueued at the same time as its last record. Enqueued times never decrease.
async fn last_enqueued(
    front: &KafkaFront,
    topic: &Topic,
    partition: PartitionId,
) -> Result<(i64, i64), HubError> {
    let readable = front.readable(partition, topic.event_hub()).await?;
    if readable.is_empty() {
        return Ok((NONE, NONE));
    }
    let last = Offset(readable.end.0 - 1);
    let page = Page::read(front.hub.as_ref(), partition, last, 1, Duration::ZERO).await?;
    let batch = page.batches.first().ok_or_else(|| HubError::Unavailable(format!("the record {last}")))?;
    search(front, topic, partition, batch.enqueued.0 as i64).await
}

async fn start(front: &KafkaFront, topic: &Topic, partition: PartitionId) -> Result<Offset, HubError> {
    let start = front.hub.resolve(partition, ReadFrom::Earliest).await?;
    let start = front.after_first_gap(partition, start).await?;
    topic_start(front.devices.as_ref(), partition, topic.event_hub_name(), start).await
}

/// Finds the topic's first record that was enqueued at or after `time`. After a long run of hidden records it returns
/// an offset among them, from which a consumer reaches the same record. That offset is before the topic's end.
async fn search(
    front: &KafkaFront,
    topic: &Topic,
    partition: PartitionId,
    time: i64,
) -> Result<(i64, i64), HubError> {
    let hub = front.hub.as_ref();
    let damaged = |error: fleetline_batch::BatchError| HubError::Damaged(error.to_string());
    let mut next = hub.resolve(partition, ReadFrom::Time(TimestampMs(time as u64))).await?;
    for attempt in 0..=SKIP_READS_MAX {
        // The first batch usually has the record.
        let bytes = if attempt == 0 { 1 } else { SKIP_READ_BYTES };
        let page = Page::read(hub, partition, next, bytes, Duration::ZERO).await?;
        for stored in page.batches {
            for (offset, record) in
                (stored.base_offset.0..).zip(BatchReader::new(stored.batch).map_err(damaged)?)
            {
                if offset >= page.first.0 && topic.shows(&record.map_err(damaged)?) {
                    return Ok((offset as i64, stored.enqueued.0 as i64));
                }
            }
        }
        next = page.next;
        if page.lag == 0 {
            break;
        }
    }
    // The replica that was read may lag, and the rest of the partition may be hidden.
    let readable = front.readable(partition, topic.event_hub()).await?;
    Ok(if readable.is_empty() || next >= readable.end { (NONE, NONE) } else { (next.0 as i64, time) })
}
