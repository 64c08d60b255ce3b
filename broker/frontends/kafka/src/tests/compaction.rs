//! Compacted topics, and DeleteRecords.

use fleetline_kafka::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsResponse, DeleteRecordsTopic,
};

use super::admin::{create, creation, described};
use super::*;

pub(super) fn keyed(records: &[(&str, Option<&str>)]) -> Bytes {
    let mut writer = BatchWriter::new();
    for (offset, (key, value)) in (0..).zip(records) {
        let headers = [("unit", Some(b"C".as_slice()))];
        assert!(writer.push(
            offset,
            1000 + offset,
            Some(key.as_bytes()),
            value.map(str::as_bytes),
            headers.into_iter()
        ));
    }
    writer.finish()
}

/// The error code and the new start of a topic's first partition.
async fn delete_before(client: &mut TestClient, topic: &str, offset: i64) -> (ErrorCode, i64) {
    let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset }];
    let topics = vec![DeleteRecordsTopic { name: topic.to_owned(), partitions }];
    let response: DeleteRecordsResponse =
        client.call(DeleteRecordsRequest { topics, timeout_ms: 1000 }).await;
    let result = &response.topics[0].partitions[0];
    (result.error_code, result.low_watermark)
}

#[tokio::test(start_paused = true)]
async fn a_consumer_gets_the_surviving_records_unchanged() {
    let world = World::new();
    let mut client = world.client("iothubowner").await;
    create(&mut client, creation("table", 1, &[("cleanup.policy", "delete, compact")])).await;
    assert_eq!(described(&mut client, "table").await[0], "compact,delete");
    let stream = world.hub.settings().streams().get("table").cloned().unwrap();
    assert_eq!(client.produce("table", batch("no key", None)).await.error_code, ErrorCode::INVALID_RECORD);
    let long = "k".repeat(600);
    let keys = ["", long.as_str(), "a"];
    client.produce("table", keyed(&keys.map(|key| (key, Some("old"))))).await;
    client
        .produce("table", keyed(&[("", Some("")), ("a", Some("old")), (keys[1], Some("new")), ("a", None)]))
        .await;
    let all = fetched(&client.fetch("table", 0).await);

    world.hub.compact(stream.partition(0).unwrap());
    let response = client.fetch("table", 0).await;
    assert_eq!(fetched(&response), [3, 5, 6].map(|offset| all[offset].clone()));
    assert_eq!((response.log_start_offset, response.high_watermark), (0, 7));
    assert_eq!(fetched(&client.fetch("table", 4).await)[0].offset, 5);
}

#[tokio::test(start_paused = true)]
async fn records_are_deleted_before_an_offset() {
    let world = World::new();
    let mut client = world.client("iothubowner").await;
    world.stream("queue").await;
    let keep_all = StreamRetention { keep_all: true, ..StreamRetention::default() };
    named_streams::create(world.hub.node(1).as_ref(), "table", 1, keep_all).await.unwrap();
    client.produce("queue", keyed(&[("a", Some("1")); 3])).await;

    let refused = delete_before(&mut world.client("service").await, "queue", 1).await;
    assert_eq!(refused, (ErrorCode::TOPIC_AUTHORIZATION_FAILED, -1));
    for (topic, offset, expected) in [
        (HUB, 0, (ErrorCode::POLICY_VIOLATION, -1)),
        ("table", 0, (ErrorCode::POLICY_VIOLATION, -1)),
        ("missing", 0, (ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, -1)),
        ("queue", 4, (ErrorCode::OFFSET_OUT_OF_RANGE, -1)),
        ("queue", -2, (ErrorCode::OFFSET_OUT_OF_RANGE, -1)),
        ("queue", 2, (ErrorCode::NONE, 2)),
        ("queue", 1, (ErrorCode::NONE, 2)),
    ] {
        assert_eq!(delete_before(&mut client, topic, offset).await, expected, "{topic} before {offset}");
    }
    assert_eq!(client.fetch("queue", 1).await.error_code, ErrorCode::OFFSET_OUT_OF_RANGE);
    assert_eq!(fetched(&client.fetch("queue", 2).await).len(), 1);
    assert_eq!(delete_before(&mut client, "queue", -1).await, (ErrorCode::NONE, 3));
}
