//! The endpoints as readers, for which retention by time waits.

use fleetline_runtime::cursor::Start;
use fleetline_runtime::readers::{Reader, Readers};
use fleetline_runtime::{Codec, Table};
use fleetline_types::Offset;

use super::*;
use crate::service::Delivery;

/// The readers of a partition, as a service knows them that has never run.
async fn readers(world: &World, partition: PartitionId) -> Vec<Reader> {
    Delivery::new(world.hub.node(1), DeliveryOptions::default()).of_partition(partition).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_reads_the_partitions_of_its_routes_before_it_has_started() {
    let world = World::on(memory_hub(1, 1), 0, DeliveryOptions::default());
    let stream = world.hub.create_stream("orders", 1).partition(0).unwrap();
    let created = Start::At(TimestampMs(world.hub.now_ms()));
    world.configure(routing(json!({ "window": "1m", "select": "SUM($body) AS n" })));
    let backlogs = Table::new("route/backlog/", Codec::TEXT);
    for (key, offset) in [("out/a", 5), ("out/b", 3), ("deleted/a", 1)] {
        let backlog = json!({ "sender": key, "offset": offset, "index": 0, "end": 9, "messages": 2 });
        backlogs.upsert(&*world.hub.node(1), PartitionId(0), key, &backlog.to_string()).await.unwrap();
    }
    let [reader] = &readers(&world, PartitionId(0)).await[..] else { panic!("one reader") };
    assert_eq!((reader.name.as_str(), reader.earlier), ("out", Some(Offset(3))));
    assert_eq!(reader.lookback, Duration::from_secs(60));
    assert!(reader.groups[0].starts_with("$route/out/"));
    assert!(matches!((reader.start, created), (Start::At(start), Start::At(created)) if start <= created));
    for unread in [stream, PartitionId::of_topics(0)] {
        assert_eq!(readers(&world, unread).await, []);
    }
}

#[tokio::test(start_paused = true)]
async fn a_dead_letter_without_its_message_holds_its_record_while_the_log_has_it() {
    let (world, mock) = start(Limits::default(), 1);
    world.hub.release.lock().level = 5;
    mock.fail_on("bad", Failure::refused("413"));
    let large = "bad".repeat(30_000);
    send_all(&world.hub, "d", &["bad", &large, "bad", &large, "good"]);
    mock.expect(&["good"]).await;
    until(async || world.status("out").await["retrying"] == 0).await;
    let delivery = Delivery::new(world.hub.node(1), DeliveryOptions::default());
    let earlier = async || delivery.of_partition(PartitionId(0)).await.unwrap()[0].earlier;
    until(async || earlier().await == Some(Offset(1))).await;
    world.hub.trim(0, 2);
    assert_eq!(earlier().await, Some(Offset(3)));

    world.hub.release.lock().level = 6;
    assert_eq!(earlier().await, Some(Offset(3)));
    until(async || earlier().await.is_none()).await;
    assert_eq!(parked(&world).await[3]["message"]["bodyText"], large);
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_keeps_its_backlog_without_its_route_until_it_is_deleted() {
    let mock = Mock::new(Limits::default());
    let world = world_with(&mock, 1, 1);
    let mut setting = routing(json!({}));
    world.configure(setting.clone());
    send(&world.hub, "d", "1");
    mock.expect(&["1"]).await;
    setting["routes"] = json!([]);
    world.configure(setting);
    assert_eq!(readers(&world, PartitionId(0)).await.len(), 1);
    world.configure(json!({}));
    assert_eq!(readers(&world, PartitionId(0)).await, []);
}

#[tokio::test(start_paused = true)]
async fn discarding_a_backlog_releases_its_records_and_keeps_the_dead_letters() {
    let (world, mock) = start(one_by_one(), 1);
    mock.fail_on("bad", Failure::refused("malformed"));
    send(&world.hub, "other", "bad");
    send(&world.hub, "d", "1");
    mock.expect(&["1"]).await;
    until(async || parked(&world).await.len() == 1).await;
    mock.fail_on("", Failure::endpoint("down"));
    send_all(&world.hub, "d", &["2", "3"]);
    send(&world.hub, "e", "4");
    until(async || issues(&world).iter().any(|id| id == "endpoint-failing")).await;
    let old_groups = world.groups(0).await;
    world.hub.advance(60_000);
    let before = TimestampMs(world.hub.now_ms());

    let (status, answer) = world.request(2, "POST", "/hub/routing/endpoints/out/discard", Value::Null).await;
    assert_eq!(status, 200, "{answer}");
    let [reader] = &readers(&world, PartitionId(0)).await[..] else { panic!("one reader") };
    assert!(matches!(reader.start, Start::At(start) if start >= before));
    assert!(!old_groups.contains(&reader.groups[0]));
    assert_eq!(reader.earlier, None);

    until(async || !world.groups(0).await.contains(&old_groups[0])).await;
    mock.accept_all();
    send(&world.hub, "d", "5");
    mock.expect(&["1", "5"]).await;
    assert_eq!(parked(&world).await.len(), 1);
}
