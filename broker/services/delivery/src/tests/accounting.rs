//! Every message is accounted for, whatever changes while it waits. These hubs have the history of routes and twins.

use fleetline_devices::{DeleteDevice, PatchTwin, PutDocument};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::named_streams::{self, StreamRetention};
use fleetline_types::partition_of_key;

use super::*;
use crate::parked::{PARKED, ParkedId};
use crate::testkit::device_batch;

/// A hub with two nodes and one partition, whose endpoints are all the returned mock.
fn with_history() -> (World, Arc<Mock>) {
    let mock = Mock::new(Limits::default());
    let world = world_with(&mock, 2, 1);
    (world, mock)
}

/// Lets the leader see the earlier messages, and then stores the setting.
async fn change(world: &World, setting: Value) {
    sleep(Duration::from_secs(1)).await;
    world.configure(setting);
    sleep(Duration::from_secs(1)).await;
}

async fn pause(world: &World, endpoint: &str) {
    let target = format!("/hub/routing/endpoints/{endpoint}/pause");
    assert_eq!(world.request(2, "POST", &target, Value::Null).await.0, 204);
    sleep(Duration::from_secs(10)).await;
}

async fn resume(world: &World, node: u64, endpoint: &str) {
    let target = format!("/routing/endpoints/{endpoint}/resume");
    assert_eq!(world.request(node, "POST", &target, Value::Null).await.0, 204);
}

/// The messages that an endpoint has evaluated, once it has no backlog.
async fn counts(world: &World, endpoint: &str) -> Value {
    sleep(Duration::from_secs(10)).await;
    let status = world.status(endpoint).await;
    assert_eq!(status["backlog"], 0, "{status}");
    json!({ "matched": status["matched"], "unmatched": status["unmatched"], "lost": status["lost"] })
}

/// Sends `{"n":N}`.
fn send_number(world: &World, device: &str, number: u32) {
    send(&world.hub, device, &json!({ "n": number }).to_string());
}

fn set_customer(hub: &MemoryHub, id: &str, customer: &Value) {
    set_tags(hub, id, &json!({ "customer": customer }));
}

fn set_tags(hub: &MemoryHub, id: &str, tags: &Value) {
    let key = DeviceKey::device(id);
    let tags = tags.to_string().into();
    let patch = PatchTwin { key: key.clone(), tags, condition: Condition::any(), ..PatchTwin::default() };
    hub.apply_to(&key, Op::PatchTwin(patch));
}

fn delete_device(hub: &MemoryHub, id: &str) {
    let key = DeviceKey::device(id);
    hub.apply_to(&key, Op::DeleteDevice(DeleteDevice { key: key.clone(), condition: Condition::any() }));
}

/// The endpoints `a` and `b`, each for the devices of that customer.
fn customers() -> Value {
    let route = |name: &str| {
        json!({
            "name": name,
            "condition": format!("$twin.tags.customer = '{name}'"),
            "select": format!("$body.n AS {name}"),
            "endpointNames": [name],
        })
    };
    let endpoint = json!({ "kind": "webhook", "url": "https://mock.example/" });
    json!({ "routes": [route("a"), route("b")], "endpoints": { "a": endpoint, "b": endpoint } })
}

#[tokio::test(start_paused = true)]
async fn a_late_endpoint_sees_the_twins_of_the_time_of_sending() {
    for is_restored in [false, true] {
        let (world, mock) = with_history();
        change(&world, customers()).await;
        pause(&world, "a").await;
        for (id, number) in [("moved", 1), ("untagged", 2), ("deleted", 3)] {
            create_device(&world.hub, id, &json!({ "customer": "a" }));
            send_number(&world, id, number);
        }
        set_customer(&world.hub, "moved", &json!("b"));
        set_customer(&world.hub, "untagged", &Value::Null);
        delete_device(&world.hub, "deleted");
        send_number(&world, "moved", 4);
        send_number(&world, "untagged", 5);
        set_customer(&world.hub, "moved", &json!("a"));
        mock.expect(&[r#"{"b":4}"#]).await;
        sleep(Duration::from_secs(60)).await;

        let (world, node) = if is_restored {
            (world.restore(), 1)
        } else {
            world.fail_over(1, 2);
            (world, 2)
        };
        resume(&world, node, "a").await;
        mock.expect(&[r#"{"b":4}"#, r#"{"a":1}"#, r#"{"a":2}"#, r#"{"a":3}"#]).await;
        assert_eq!(counts(&world, "a").await, json!({ "matched": 3, "unmatched": 2, "lost": 0 }));
    }
}

/// A file's messages are evaluated again at the end of its period. The tag's name could also be a subtraction.
#[tokio::test(start_paused = true)]
async fn a_file_keeps_its_messages_when_twins_and_routes_change_during_its_period() {
    let root = tempfile::TempDir::new().unwrap();
    let options =
        DeliveryOptions { files_folder: Some(root.path().to_owned()), ..DeliveryOptions::default() };
    let world = World::on(memory_hub(1, 1), 1, options);
    let files = |name: &str| {
        std::fs::create_dir(root.path().join(name)).unwrap();
        json!({
            "kind": "files", "folder": name, "encoding": "json", "batchFrequencyInSeconds": 60,
            "fileNameFormat": "{iothub}-{partition}-{YYYY}{MM}{DD}{HH}{mm}.json",
        })
    };
    let route = |name: &str| {
        let condition = format!("$twin.tags.line-1 = '{name}'");
        json!({ "name": name, "condition": condition, "endpointNames": [name] })
    };
    let endpoints = json!({ "a": files("a"), "b": files("b") });
    change(&world, json!({ "routes": [route("a"), route("b")], "endpoints": endpoints })).await;
    create_device(&world.hub, "d", &json!({ "line-1": "a" }));
    send_number(&world, "d", 1);
    sleep(Duration::from_secs(5)).await;
    set_tags(&world.hub, "d", &json!({ "line-1": "b" }));
    send_number(&world, "d", 2);
    change(&world, json!({ "endpoints": endpoints })).await;
    for (name, number) in [("a", 1), ("b", 2)] {
        until(async || world.status(name).await["delivered"] != 0).await;
        let file = std::fs::read_dir(root.path().join(name)).unwrap().next().unwrap().unwrap();
        let text = std::fs::read_to_string(file.path()).unwrap();
        assert_eq!(serde_json::from_str::<Value>(&text).unwrap()["Body"]["n"], number);
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_keeps_the_routes_of_its_time() {
    for is_restored in [false, true] {
        let (world, mock) = with_history();
        change(&world, routing(json!({}))).await;
        pause(&world, "out").await;
        send_number(&world, "d", 1);
        change(&world, routing(json!({ "isEnabled": false }))).await;
        send_number(&world, "d", 2);
        change(&world, routing(json!({ "condition": "$body.n > 3" }))).await;
        send_number(&world, "d", 3);
        send_number(&world, "d", 4);
        change(&world, json!({ "endpoints": routing(json!({}))["endpoints"] })).await;
        send_number(&world, "d", 5);
        sleep(Duration::from_secs(120)).await;
        assert_eq!((mock.calls(), issues(&world)), (0, vec!["endpoint-paused".to_owned()]));

        let (world, node) = if is_restored {
            (world.restore(), 1)
        } else {
            world.fail_over(1, 2);
            (world, 2)
        };
        resume(&world, node, "out").await;
        mock.expect(&[r#"{"n":1}"#, r#"{"n":4}"#]).await;
        assert_eq!(counts(&world, "out").await, json!({ "matched": 2, "unmatched": 3, "lost": 0 }));
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_whose_routes_had_no_room_becomes_a_dead_letter() {
    let (world, mock) = with_history();
    change(&world, routing(json!({ "condition": "$body.n = 0" }))).await;
    pause(&world, "out").await;
    send_number(&world, "d", 1);
    for limit in 2..=501 {
        change(&world, routing(json!({ "condition": format!("$body.n < {limit}") }))).await;
    }
    resume(&world, 2, "out").await;
    until(async || issues(&world) == ["dead-letters"]).await;
    assert!(parked(&world).await[0]["reason"].to_string().contains("no room for the routes"));
    assert!(mock.received().is_empty());
    post(&world, "dead-letters/resend", json!({ "all": true })).await;
    mock.expect(&[r#"{"n":1}"#]).await;
}

/// Stores what a full history of tags leaves when it has deleted a device's versions up to now. Filling it takes 256 MiB.
fn evict_tags(hub: &MemoryHub, id: &str) {
    let end = hub.records_in(PartitionId(0)).len() as u8;
    let hash = partition_of_key(format!("{id}/").as_bytes(), 4096).0;
    for (name, value) in [
        ("twin-history/ledger/0".to_owned(), vec![0x18, end, 0x20, 1]),
        (format!("twin-history/evicted/0/{hash}"), vec![0x08, end]),
    ] {
        let put = PutDocument { name, value: value.into(), condition: Condition::upsert(), delete: false };
        hub.apply_to(&DeviceKey::device(id), Op::PutDocument(put));
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_whose_twin_had_no_room_becomes_a_dead_letter() {
    let (world, mock) = with_history();
    change(&world, routing(json!({ "condition": "$twin.tags.customer = 'a'" }))).await;
    pause(&world, "out").await;
    for (id, number) in [("d", 1), ("quiet", 2)] {
        create_device(&world.hub, id, &json!({ "customer": "a" }));
        send_number(&world, id, number);
    }
    evict_tags(&world.hub, "d");
    send_number(&world, "d", 3);
    resume(&world, 2, "out").await;
    mock.expect(&[r#"{"n":2}"#, r#"{"n":3}"#]).await;
    assert!(parked(&world).await[0]["reason"].to_string().contains("no room for the twin"));

    post(&world, "dead-letters/resend", json!({ "all": true })).await;
    until(async || parked(&world).await[0]["attempts"] == 2).await;
    change(&world, routing(json!({ "condition": "$connectionDeviceId = 'd'" }))).await;
    assert_eq!(mock.received().len(), 2);
    post(&world, "dead-letters/resend", json!({ "all": true })).await;
    mock.expect(&[r#"{"n":2}"#, r#"{"n":3}"#, r#"{"n":1}"#]).await;
}

#[tokio::test(start_paused = true)]
async fn the_backlog_of_a_named_stream_outlasts_its_route() {
    let (world, mock) = with_history();
    let stream =
        named_streams::create(&*world.hub.node(1), "alarms", 1, StreamRetention::default()).await.unwrap();
    change(&world, routing(json!({ "source": "Stream", "stream": "alarms" }))).await;
    pause(&world, "out").await;
    world.hub.store(stream.partition(0).unwrap(), device_batch("d", "1", TimestampMs(1))).unwrap();
    change(&world, json!({ "endpoints": routing(json!({}))["endpoints"] })).await;
    world.fail_over(1, 2);
    resume(&world, 2, "out").await;
    mock.expect(&["1"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_corrected_select_applies_to_the_backlog_and_a_replay_uses_the_current_routes() {
    let (world, mock) = with_history();
    change(&world, routing(json!({ "condition": "$body.n = 1", "select": "$body.n AS wrong" }))).await;
    pause(&world, "out").await;
    send_number(&world, "d", 1);
    send_number(&world, "d", 2);
    change(&world, routing(json!({ "condition": "$body.n = 2", "select": "$body.n AS n" }))).await;
    resume(&world, 2, "out").await;
    mock.expect(&[r#"{"n":1}"#]).await;
    assert_eq!(post(&world, "replay", json!({ "sinceMs": 3_600_000 })).await.0, 200);
    mock.expect(&[r#"{"n":1}"#, r#"{"n":2}"#]).await;
}

#[tokio::test(start_paused = true)]
async fn a_parked_item_keeps_the_body_that_a_template_reads() {
    let (world, mock) = with_history();
    let mut setting = routing(json!({ "each": "$body.items", "select": "$item AS n" }));
    setting["endpoints"]["out"]["body"] = json!(r#"{"site": ${$body.site}, "n": ${n}}"#);
    change(&world, setting).await;
    mock.fail_on("", Failure::refused("400"));
    let body = json!({ "site": "b", "items": [1, 2], "padding": "x".repeat(20_000) }).to_string();
    send(&world.hub, "d", &body);
    until(async || !parked(&world).await.is_empty()).await;

    let devices = world.hub.node(1).devices();
    let stored = PARKED.get(&*devices, PartitionId(0), &ParkedId::default().key("out")).await.unwrap();
    assert_eq!(stored.value.unwrap().output.unwrap().message.record.body.len(), body.len());
}

#[tokio::test(start_paused = true)]
async fn a_lifecycle_route_sees_the_twin_of_a_deleted_device() {
    let (world, mock) = start(Limits::default(), 1);
    let condition = "opType = 'deleteDeviceIdentity' AND $twin.tags.customer = 'a'";
    let select = "$connectionDeviceId AS id";
    let route = json!({ "source": "DeviceLifecycleEvents", "condition": condition, "select": select });
    world.configure(routing(route));
    for id in ["b", "a"] {
        create_device(&world.hub, id, &json!({ "customer": id }));
        delete_device(&world.hub, id);
    }
    mock.expect(&[r#"{"id":"a"}"#]).await;
}

#[tokio::test(start_paused = true)]
async fn the_history_ends_with_its_records_and_its_endpoints() {
    let (world, _mock) = with_history();
    let documents =
        |prefix: &str| world.hub.devices(PartitionId(0)).documents(prefix, "", 100).unwrap().len();
    for number in 0..3 {
        change(&world, routing(json!({ "condition": format!("$twin.tags.n = {number}") }))).await;
        send(&world.hub, "d", "{}");
    }
    assert_eq!(documents("route-history/routes/"), 3);
    world.hub.trim(0, 2);
    until(async || documents("route-history/routes/") == 1).await;
    world.configure(json!({}));
    until(async || documents("route-history/") + documents("twin-history/") == 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_loss_during_a_pause_outlasts_the_leader() {
    let (world, mock) = with_history();
    change(&world, routing(json!({}))).await;
    pause(&world, "out").await;
    send_all(&world.hub, "d", &["1", "2", "3"]);
    world.hub.trim(0, world.hub.records_in(PartitionId(0)).len() as u64 - 1);
    sleep(Duration::from_secs(30)).await;
    resume(&world, 2, "out").await;
    mock.expect(&["3"]).await;
    sleep(Duration::from_secs(30)).await;
    world.fail_over(1, 2);
    assert_eq!(world.status("out").await["lost"], 2);
}
