//! Writing and reading records: Produce, InitProducerId, Fetch and ListOffsets.

use bytes::Bytes;

use crate::error_code::ErrorCode;
use crate::wire::structs;

structs! {
    /// Appends record batches to partitions.
    ProduceRequest {
        transactional_id: Option<String> [3..],
        /// -1 waits for all replicas, 1 for the leader, and 0 gets no response.
        acks: i16,
        timeout_ms: i32,
        topic_data: Vec<ProduceTopic>,
    }
    /// The batches for one topic.
    ProduceTopic {
        name: String,
        partition_data: Vec<ProducePartition>,
    }
    /// The batch for one partition.
    ProducePartition {
        index: i32,
        records: Option<Bytes>,
    }
    /// The response to a [`ProduceRequest`].
    ProduceResponse {
        responses: Vec<ProduceTopicResponse>,
        throttle_time_ms: i32 [1..],
    }
    /// The results for one topic.
    ProduceTopicResponse {
        name: String,
        partition_responses: Vec<ProducePartitionResponse>,
    }
    /// The result for one partition.
    ProducePartitionResponse {
        index: i32,
        error_code: ErrorCode,
        base_offset: i64 = -1,
        log_append_time_ms: i64 [2..] = -1,
        log_start_offset: i64 [5..] = -1,
        record_errors: Vec<RecordError> [8..],
        error_message: Option<String> [8..],
    }
    /// A record that caused its batch to be rejected.
    RecordError {
        batch_index: i32,
        batch_index_error_message: Option<String>,
    }

    /// Asks for the id of an idempotent producer.
    InitProducerIdRequest {
        transactional_id: Option<String>,
        transaction_timeout_ms: i32,
        producer_id: i64 [3..] = -1,
        producer_epoch: i16 [3..] = -1,
    }
    /// The response to an [`InitProducerIdRequest`].
    InitProducerIdResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        producer_id: i64 = -1,
        producer_epoch: i16,
    }

    /// Reads records from partitions.
    FetchRequest {
        replica_id: i32 = -1,
        max_wait_ms: i32,
        min_bytes: i32,
        max_bytes: i32 [3..] = i32::MAX,
        isolation_level: i8 [4..],
        session_id: i32 [7..],
        session_epoch: i32 [7..] = -1,
        topics: Vec<FetchTopic>,
        forgotten_topics_data: Vec<ForgottenTopic> [7..],
        rack_id: String [11..],
    }
    /// The partitions to read of one topic.
    FetchTopic {
        topic: String,
        partitions: Vec<FetchPartition>,
    }
    /// Where to read one partition.
    FetchPartition {
        partition: i32,
        current_leader_epoch: i32 [9..] = -1,
        fetch_offset: i64,
        last_fetched_epoch: i32 [12..] = -1,
        log_start_offset: i64 [5..] = -1,
        partition_max_bytes: i32,
    }
    /// Partitions to remove from a fetch session.
    ForgottenTopic {
        topic: String,
        partitions: Vec<i32>,
    }
    /// The response to a [`FetchRequest`].
    FetchResponse {
        throttle_time_ms: i32 [1..],
        error_code: ErrorCode [7..],
        session_id: i32 [7..],
        responses: Vec<FetchTopicResponse>,
    }
    /// The records of one topic.
    FetchTopicResponse {
        topic: String,
        partitions: Vec<FetchPartitionResponse>,
    }
    /// The records of one partition.
    FetchPartitionResponse {
        partition_index: i32,
        error_code: ErrorCode,
        high_watermark: i64 = -1,
        last_stable_offset: i64 [4..] = -1,
        log_start_offset: i64 [5..] = -1,
        aborted_transactions: Option<Vec<AbortedTransaction>> [4..],
        preferred_read_replica: i32 [11..] = -1,
        /// Empty if there are no records. Some clients fail on null.
        records: Option<Bytes> = Some(Bytes::new()),
    }
    /// A transaction whose records the consumer must skip.
    AbortedTransaction {
        producer_id: i64,
        first_offset: i64,
    }

    /// Looks up offsets by time.
    ListOffsetsRequest {
        replica_id: i32 = -1,
        isolation_level: i8 [2..],
        topics: Vec<ListOffsetsTopic>,
    }
    /// The lookups in one topic.
    ListOffsetsTopic {
        name: String,
        partitions: Vec<ListOffsetsPartition>,
    }
    /// The lookup in one partition.
    ListOffsetsPartition {
        partition_index: i32,
        current_leader_epoch: i32 [4..] = -1,
        /// Milliseconds since 1970, or -1 for the end of the partition, -2 for its start, or -3 for its largest timestamp.
        timestamp: i64,
        max_num_offsets: i32 [0] = 1,
    }
    /// The response to a [`ListOffsetsRequest`].
    ListOffsetsResponse {
        throttle_time_ms: i32 [2..],
        topics: Vec<ListOffsetsTopicResponse>,
    }
    /// The offsets in one topic.
    ListOffsetsTopicResponse {
        name: String,
        partitions: Vec<ListOffsetsPartitionResponse>,
    }
    /// The offset in one partition.
    ListOffsetsPartitionResponse {
        partition_index: i32,
        error_code: ErrorCode,
        old_style_offsets: Vec<i64> [0],
        timestamp: i64 [1..] = -1,
        offset: i64 [1..] = -1,
        leader_epoch: i32 [4..] = -1,
    }
}
