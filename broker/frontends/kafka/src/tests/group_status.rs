//! What operators see of consumer groups.

use std::time::Duration;

use fleetline_hub::http::rest::{Endpoint, RestApi};
use fleetline_kafka::{OffsetCommitPartition, OffsetCommitRequest, OffsetCommitResponse, OffsetCommitTopic};
use fleetline_runtime::{Codec, Service, Table};
use serde_json::json;

use super::*;
use crate::KafkaGroupStatus;
use crate::group_lag::Extents;

#[test]
fn the_manual_has_all_routes() {
    let routes = KafkaGroupStatus::ROUTES.iter().map(|Endpoint(route, _)| route);
    fleetline_hub::manual::check_routes("kafka", routes);
}

#[tokio::test(start_paused = true)]
async fn a_group_is_reported_and_measured_with_its_lag() {
    let world = World::new();
    world.stream("alarms").await;
    (0..2).for_each(|partition| world.hub.lead(PartitionId(partition), Some(1)));
    let mut client = world.client("service").await;
    for _ in 0..3 {
        client.produce("alarms", batch("a", None)).await;
    }
    let partitions = vec![OffsetCommitPartition { committed_offset: 1, ..Default::default() }];
    let topics = vec![OffsetCommitTopic { name: "alarms".into(), partitions }];
    let _: OffsetCommitResponse =
        client.call(OffsetCommitRequest { group_id: "app".into(), topics, ..Default::default() }).await;

    let status = KafkaGroupStatus::new(world.front.clone());
    let partition = json!({ "topic": "alarms", "partition": 0, "next": 1, "end": 3, "lag": 2 });
    let mut group =
        json!({ "group": "app", "state": "Empty", "lag": 2, "members": [], "partitions": [partition] });
    assert_eq!(status.report(None, None).await.unwrap(), json!({ "groups": [&group], "more": false }));
    world.hub.advance(5000);
    let report = status.report(Some("app"), Some("ALARMS")).await.unwrap();
    group["lagAgeMs"] = report["groups"][0]["lagAgeMs"].clone();
    assert!(group["lagAgeMs"].as_u64() >= Some(5000), "{report}");
    assert_eq!(report, json!({ "groups": [&group], "more": false }));
    for (name, stream) in [(Some("other"), None), (None, Some("other"))] {
        assert_eq!(status.report(name, stream).await.unwrap()["groups"], json!([]));
    }

    let mut extents = Extents::default();
    for lag in [2, 3] {
        let lags = status.measure(&mut extents).await.unwrap().lags;
        assert_eq!(Vec::from_iter(lags), [(("app".to_owned(), "alarms".to_owned()), lag)]);
        client.produce("alarms", batch("b", None)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_partition_with_8000_groups_is_a_health_issue() {
    const GROUPS: Table<Bytes> = Table::new("kafka/g/", Codec::RAW);
    let world = World::new();
    (0..2).for_each(|partition| world.hub.lead(PartitionId(partition), Some(1)));
    let (devices, row) = (world.hub.node(1), Bytes::from_static(b"\x0a\x08consumer"));
    // The limit applies to each partition, so this group doesn't count.
    GROUPS.upsert(&*devices, PartitionId(1), "other", &row).await.unwrap();
    for number in 1..8000 {
        GROUPS.upsert(&*devices, PartitionId(0), &number.to_string(), &row).await.unwrap();
    }
    let status = KafkaGroupStatus::new(world.front.clone());
    tokio::spawn(status.clone().run());
    tokio::time::sleep(Duration::from_secs(45)).await;
    assert!(status.health_issues().is_empty());

    GROUPS.upsert(&*devices, PartitionId(0), "last", &row).await.unwrap();
    tokio::time::sleep(Duration::from_secs(45)).await;
    let issues = status.health_issues();
    assert_eq!(issues.len(), 1);
    assert_eq!(issues[0].id, "kafka-group-limit");
    assert!(issues[0].is_notice());
    assert!(issues[0].what.contains("8000 of at most 10000"), "{}", issues[0].what);
}
