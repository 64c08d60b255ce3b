//! Where an endpoint starts, replays, deleted endpoints, restores, and named streams as sources.

use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::LeaseState;
use fleetline_hub::named_streams::{self, StreamRetention};
use fleetline_runtime::Services;
use fleetline_types::MemberId;
use fleetline_types::utc::format_time;

use super::*;
use crate::service::Delivery;
use crate::testkit::device_batch;

const HOUR_MS: u64 = 60 * 60 * 1000;

#[tokio::test(start_paused = true)]
async fn a_hub_without_routes_reads_nothing() {
    let world = World::new(1, 2);
    send(&world.hub, "d", "1");
    sleep(Duration::from_secs(600)).await;
    assert_eq!(world.hub.counts.reads.load(Ordering::SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn a_route_applies_from_the_moment_when_it_is_added() {
    let mock = Mock::new(Limits::default());
    let world = world_with(&mock, 1, 1);
    send(&world.hub, "d", "before the endpoint");
    world.hub.advance(HOUR_MS);
    world.configure(routing(json!({})));
    send(&world.hub, "d", "1");
    mock.expect(&["1"]).await;

    world.configure(routing(json!({ "isEnabled": false })));
    send(&world.hub, "d", "while disabled");
    until(async || world.status("out").await["backlog"] == 0).await;
    world.configure(routing(json!({})));
    send(&world.hub, "d", "2");
    mock.expect(&["1", "2"]).await;
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_with_a_start_time_waits_for_its_first_route() {
    let mock = Mock::new(Limits::default());
    let world = world_with(&mock, 1, 1);
    let mut setting = routing(json!({}));
    setting["endpoints"]["out"]["startTime"] = json!(format_time(world.hub.now_ms()));
    send(&world.hub, "d", "old");
    world.hub.advance(HOUR_MS);
    world.configure(json!({ "endpoints": setting["endpoints"] }));
    sleep(Duration::from_secs(120)).await;
    world.configure(setting);
    mock.expect(&["old"]).await;
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_waits_for_a_start_time_in_the_future() {
    let mock = Mock::new(Limits::default());
    let world = world_with(&mock, 1, 1);
    let mut setting = routing(json!({}));
    setting["endpoints"]["out"]["startTime"] = json!(format_time(world.hub.now_ms() + HOUR_MS));
    world.configure(setting);
    sleep(Duration::from_secs(120)).await;
    send(&world.hub, "d", "too early");
    world.hub.advance(HOUR_MS);
    send(&world.hub, "d", "1");
    mock.expect(&["1"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_replay_delivers_again_and_never_drops_the_backlog() {
    let (world, mock) = start(Limits::default(), 1);
    send(&world.hub, "d", "1");
    world.hub.advance(HOUR_MS);
    send(&world.hub, "d", "2");
    mock.expect(&["1", "2"]).await;
    let first_groups = world.groups(0).await;

    assert_eq!(post(&world, "replay", json!({ "sinceMs": HOUR_MS / 2 })).await.0, 200);
    mock.expect(&["1", "2", "2"]).await;
    until(async || world.groups(0).await.len() == 1).await;
    assert_ne!(world.groups(0).await, first_groups);

    mock.fail_on("", Failure::endpoint("down"));
    world.hub.advance(HOUR_MS);
    let sent = format_time(world.hub.now_ms());
    send(&world.hub, "d", "3");
    world.hub.advance(HOUR_MS);
    assert_eq!(post(&world, "replay", json!({ "sinceMs": 0 })).await.1["startTime"], sent);
    until(async || world.status("out").await["failures"].as_u64() >= Some(2)).await;
    mock.accept_all();
    mock.expect(&["1", "2", "2", "3"]).await;
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_that_cannot_load_its_checkpoint_is_reported() {
    let (world, mock) = start(Limits::default(), 1);
    send(&world.hub, "d", "1");
    mock.expect(&["1"]).await;
    let group = world.groups(0).await.remove(0);
    world.hub.node(2).hub().claim(PartitionId(0), &group, MemberId(9), 1000).await.unwrap();
    send(&world.hub, "d", "2");
    until(async || issues(&world) == ["endpoint-failing"]).await;
    let error = world.status("out").await["lastError"].to_string();
    assert!(error.contains("the checkpoint in partition 0 can't be loaded"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_deleted_endpoint_leaves_nothing_behind() {
    let (world, mock) = start(Limits::default(), 1);
    // The documents of these endpoints are neighbors, and one name is a prefix of the others.
    let setting = |names: &[&str]| {
        let endpoint = json!({ "kind": "webhook", "url": "https://mock.example/" });
        let endpoints: Value = names.iter().map(|name| (*name, endpoint.clone())).collect();
        json!({ "routes": [{ "name": "r", "endpointNames": names }], "endpoints": endpoints })
    };
    let documents = || {
        let rows = world.hub.devices(PartitionId(0)).documents("route/parked/", "", 100).unwrap();
        rows.iter().map(|(name, _)| name.split('/').nth(2).unwrap().to_owned()).collect::<Vec<_>>()
    };
    world.configure(setting(&["out", "out-2", "out3"]));
    mock.fail_on("", Failure::refused("400"));
    send_all(&world.hub, "d", &["1", "2"]);
    until(async || documents().len() == 6).await;

    // A setting that this release can't parse is not a setting without endpoints.
    let stored = world.hub.settings().json(&fleetline_routes::setting::ROUTING).to_string();
    world.hub.put("routing", r#"{"endpoints":{"out":{"kind":"of a later release"}}}"#);
    sleep(Duration::from_secs(120)).await;
    assert_eq!((documents().len(), world.groups(0).await.len()), (6, 3));
    world.hub.put("routing", stored);

    world.configure(setting(&["out-2", "out3"]));
    until(async || documents() == ["out-2", "out-2", "out3", "out3"]).await;
    world.configure(json!({}));
    let has_documents = || !world.hub.devices(PartitionId(0)).documents("route", "", 1).unwrap().is_empty();
    until(async || !has_documents() && world.groups(0).await.is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn after_a_restore_an_endpoint_waits_and_keeps_its_dead_letters() {
    let (world, mock) = start(Limits::default(), 1);
    let large = "bad".repeat(30_000);
    mock.fail_on("bad", Failure::refused("400"));
    send_all(&world.hub, "d", &[&large, "1"]);
    mock.expect(&["1"]).await;
    sleep(Duration::from_secs(3)).await;
    send(&world.hub, "d", "2");
    let world = world.restore();
    mock.accept_all();
    sleep(Duration::from_secs(120)).await;
    assert_eq!(mock.received(), ["1"]);
    assert_eq!(issues(&world), ["dead-letters", "endpoints-paused"]);
    assert_eq!(world.status("out").await["backlog"], 1);

    assert_eq!(world.request(1, "POST", "/routing/endpoints/out/resume", Value::Null).await.0, 204);
    mock.expect(&["1", "2"]).await;
    // The large message is kept only by its offset, which the restore has changed.
    let resend = json!({ "ids": ["0-0-0"] });
    world.request(1, "POST", "/routing/endpoints/out/dead-letters/resend", resend).await;
    mock.expect(&["1", "2", &large]).await;

    // Resuming doesn't carry over to the next restore.
    assert_eq!(world.restore().status("out").await["paused"], true);
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_keeps_all_records_is_reported_before_it_is_full() {
    let world = World::new(1, 1);
    let retention = StreamRetention { time_ms: None, bytes: Some(1 << 20), keep_all: true };
    let stream = named_streams::create(&*world.hub.node(1), "configs", 1, retention).await.unwrap();
    let append = || {
        let batch = device_batch("d", &"x".repeat(200_000), TimestampMs(1));
        world.hub.store(stream.partition(0).unwrap(), batch).unwrap();
    };
    (0..4).for_each(|_| append());
    sleep(Duration::from_secs(60)).await;
    assert!(issues(&world).is_empty());
    append();
    until(async || issues(&world) == ["stream-full"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_route_that_a_node_learns_of_late_misses_nothing() {
    let mock = Mock::new(Limits::default());
    let world = World::on(memory_hub(1, 1), 0, DeliveryOptions::default());
    let node = world.hub.node(1);
    let sink = mock.clone();
    let opener =
        move |_: Context, _: &EndpointKind| -> Result<Sink, String> { Ok(Sink::Batches(sink.clone())) };
    let delivery = Delivery::with_opener(node.clone(), DeliveryOptions::default(), Arc::new(opener));
    let mut services = Services::default();
    delivery.services().into_iter().for_each(|service| services.add(service));
    let mut tasks = tokio::task::JoinSet::new();
    services.start(&mut tasks);
    world.configure(routing(json!({ "condition": "$body.t > 80" })));
    let [before, passed, during] = [r#"{"t":91}"#, r#"{"t":1}"#, r#"{"t":92}"#];
    send(&world.hub, "d", before);
    mock.expect(&[before]).await;

    node.set_lease(LeaseState::Lost);
    send_all(&world.hub, "d", &[passed, during]);
    mock.expect(&[before, during]).await;
    sleep(Duration::from_secs(60)).await;
    world.configure(routing(json!({})));
    node.set_lease(LeaseState::Held);
    mock.expect(&[before, during, passed, during]).await;
}
