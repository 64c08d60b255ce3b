//! Answers DeleteRecords, which moves the start of a named stream's partitions.
//!
//! It needs the permission to delete the topic, and each topic of a request gets one line in the audit log.

use fleetline_access::Action;
use fleetline_hub::stream::HubError;
use fleetline_kafka::{
    ApiKey, DeleteRecordsPartition, DeleteRecordsPartitionResult, DeleteRecordsRequest,
    DeleteRecordsResponse, DeleteRecordsTopic, DeleteRecordsTopicResult, ErrorCode,
};
use fleetline_types::Offset;
use futures::future::join_all;

use crate::client::Client;
use crate::errors::Refusal;
use crate::topic_admin::{audited, require_named};
use crate::topics::{self, Content, Topic};

/// The offset that asks for all records.
const END: i64 = -1;
/// The number of partitions that are asked at the same time.
const CONCURRENCY: usize = 16;

pub(crate) async fn delete(client: Client<'_>, request: DeleteRecordsRequest) -> DeleteRecordsResponse {
    client.front.topics.refresh().await;
    let mut topics = Vec::with_capacity(request.topics.len());
    for asked in request.topics {
        let mut starts = Vec::with_capacity(asked.partitions.len());
        let deletion = delete_in_topic(client, &asked, &mut starts);
        if let Err(refusal) = audited(client, "delete records", &asked.name, deletion).await {
            refusal.report(client.address(), ApiKey::DeleteRecords, &asked.name);
            starts.resize(asked.partitions.len(), Err(refusal));
        }
        let partitions = asked.partitions.iter().zip(starts).map(|(partition, start)| {
            let (low_watermark, error_code) = match start {
                Ok(start) => (start.0 as i64, ErrorCode::NONE),
                Err(refusal) => (-1, refusal.code),
            };
            DeleteRecordsPartitionResult {
                partition_index: partition.partition_index,
                low_watermark,
                error_code,
            }
        });
        topics.push(DeleteRecordsTopicResult { partitions: partitions.collect(), name: asked.name });
    }
    DeleteRecordsResponse { topics, ..DeleteRecordsResponse::default() }
}

/// Adds the result of each partition to `starts`, unless the whole topic is refused. Returns the first error.
async fn delete_in_topic(
    client: Client<'_>,
    asked: &DeleteRecordsTopic,
    starts: &mut Vec<Result<Offset, Refusal>>,
) -> Result<(), Refusal> {
    let topic = topics::open(client, Action::WriteStreams, &asked.name)?;
    require_named(client, &asked.name)?;
    if !matches!(&topic.content, Content::Named(stream) if !stream.retention.keep_all) {
        let message = "records can be deleted only from a named stream whose cleanup.policy has delete";
        return Err(Refusal::new(ErrorCode::POLICY_VIOLATION, message));
    }
    for chunk in asked.partitions.chunks(CONCURRENCY) {
        let mut deletions = Vec::with_capacity(chunk.len());
        for partition in chunk {
            deletions.push(delete_in_partition(client, &topic, partition));
        }
        starts.extend(join_all(deletions).await);
    }
    starts.iter().try_for_each(|start| start.clone().map(drop))
}

async fn delete_in_partition(
    client: Client<'_>,
    topic: &Topic,
    asked: &DeleteRecordsPartition,
) -> Result<Offset, Refusal> {
    let partition = topic.require_partition(asked.partition_index)?;
    let before = match asked.offset {
        END => None,
        offset if offset >= 0 => Some(Offset(offset as u64)),
        _ => return Err(Refusal::new(ErrorCode::OFFSET_OUT_OF_RANGE, "the offset is negative")),
    };
    client.front.hub.delete_records(partition, before).await.map_err(|error| {
        let code = match &error {
            HubError::OffsetBeyondEnd { .. } => ErrorCode::OFFSET_OUT_OF_RANGE,
            HubError::NotFound(_) => ErrorCode::UNKNOWN_TOPIC_OR_PARTITION,
            error if !error.is_definite() => ErrorCode::REQUEST_TIMED_OUT,
            // Admin clients retry after this code.
            error if error.is_retryable() => ErrorCode::NOT_LEADER_OR_FOLLOWER,
            _ => ErrorCode::UNKNOWN_SERVER_ERROR,
        };
        Refusal::new(code, error.to_string())
    })
}
