//! Sparkplug aliases get the names of the birth message before them, whatever happens in between.

use fleetline_topics::sparkplug::certificate_of;

use super::*;
use crate::sparkplug_births::stored::SENDERS;

fn partition() -> PartitionId {
    PartitionId::of_topics(0)
}

fn setting() -> Value {
    routing(json!({
        "source": "Topics", "filter": "spBv1.0/+/DDATA/#", "decode": "sparkplug",
        "each": "$body.metrics", "select": "$item.name, $item.value",
    }))
}

fn without_route() -> (World, Arc<Mock>) {
    let mock = Mock::new(Limits::default());
    let world = world_with(&mock, 2, 1);
    (world, mock)
}

async fn with_route() -> (World, Arc<Mock>) {
    let (world, mock) = without_route();
    world.configure(setting());
    settle().await;
    (world, mock)
}

/// Lets the leader save its positions, and delete what has expired.
async fn settle() {
    sleep(Duration::from_secs(90)).await;
}

/// Returns the offset after the message.
fn publish(world: &World, topic: &str, payload: &[u8], retain: bool) -> u64 {
    let batch = Outgoing { topic, payload, retain, ..Outgoing::default() }.batch(TimestampMs(1)).unwrap();
    let (appended, _) = world.hub.store(partition(), batch).unwrap();
    appended.base_offset.0 + 1
}

/// A payload with one metric, whose fields are these bytes.
fn payload(metric: &[u8]) -> Vec<u8> {
    [&[0x12, metric.len() as u8][..], metric].concat()
}

/// Declares an Int8 with the alias 1.
fn declaration(name: &str) -> Vec<u8> {
    payload(&[&[0x0a, name.len() as u8][..], name.as_bytes(), &[0x10, 1, 0x20, 1][..]].concat())
}

/// A birth without a retained copy.
fn bridged_birth(world: &World, device: &str, name: &str) -> u64 {
    publish(world, &format!("spBv1.0/g/DBIRTH/e/{device}"), &declaration(name), false)
}

/// Only the retained copy is stored, as for a birth at QoS 0 that no filter matches.
fn birth(world: &World, device: &str, name: &str) -> u64 {
    let topic = certificate_of(&format!("spBv1.0/g/DBIRTH/e/{device}")).unwrap();
    publish(world, &topic, &declaration(name), true)
}

/// Sends -1 for the alias 1.
fn data(world: &World, device: &str) -> u64 {
    publish(world, &format!("spBv1.0/g/DDATA/e/{device}"), &payload(&[0x10, 1, 0x50, 0xff, 0x01]), false)
}

async fn expect_names(mock: &Mock, names: &[&str]) {
    let rows: Vec<String> = names.iter().map(|name| format!(r#"{{"name":"{name}","value":-1}}"#)).collect();
    mock.expect(&rows.iter().map(String::as_str).collect::<Vec<_>>()).await;
}

fn documents(world: &World, prefix: &str) -> usize {
    world.hub.devices(partition()).documents(prefix, "", 100).unwrap().len()
}

#[tokio::test(start_paused = true)]
async fn a_backlog_keeps_its_names_after_retention_a_rebirth_and_a_failover_or_a_restore() {
    for is_restored in [false, true] {
        let (world, mock) = with_route().await;
        world.request(1, "POST", "/hub/routing/endpoints/out/pause", Value::Null).await;
        settle().await;
        let after_birth = birth(&world, "pump", "speed");
        birth(&world, "fan", "flow");
        data(&world, "pump");
        birth(&world, "pump", "heat");
        data(&world, "pump");
        data(&world, "fan");
        settle().await;
        world.hub.trim(partition().0, after_birth);
        settle().await;
        assert_eq!(mock.calls(), 0);

        let (world, node) = if is_restored {
            (world.restore(), 1)
        } else {
            world.fail_over(1, 2);
            (world, 2)
        };
        let resumed = world.request(node, "POST", "/routing/endpoints/out/resume", Value::Null).await;
        assert_eq!(resumed.0, 204, "{}", resumed.1);
        expect_names(&mock, &["speed", "heat", "flow"]).await;
        birth(&world, "pump", "level");
        data(&world, "pump");
        expect_names(&mock, &["speed", "heat", "flow", "level"]).await;
    }
}

/// Restores a backup of this moment, and resumes the endpoint if there is one.
async fn restored(world: &World) -> World {
    let world = world.restore();
    world.request(1, "POST", "/routing/endpoints/out/resume", Value::Null).await;
    world
}

async fn expect_outdated(world: &World, count: usize) {
    until(async || parked(world).await.len() == count).await;
    for letter in parked(world).await {
        assert!(
            letter["reason"].as_str().unwrap().contains("a restore or a recovery may have lost"),
            "{letter}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_birth_from_before_a_restore_names_no_later_message() {
    let (world, mock) = with_route().await;
    birth(&world, "pump", "speed");
    settle().await;
    // The recorder reads this birth only after the restore.
    birth(&world, "fan", "flow");
    let world = restored(&world).await;
    data(&world, "pump");
    data(&world, "fan");
    expect_outdated(&world, 2).await;
    assert_eq!(mock.calls(), 0);

    // A rebirth counts although it declares the same metrics, and only for its sender.
    birth(&world, "pump", "speed");
    data(&world, "pump");
    data(&world, "fan");
    expect_names(&mock, &["speed"]).await;
    expect_outdated(&world, 3).await;
}

#[tokio::test(start_paused = true)]
async fn a_route_that_is_added_after_a_restore_and_its_test_use_no_earlier_birth() {
    for is_trimmed in [false, true] {
        let (world, mock) = without_route();
        let after_birth = birth(&world, "pump", "speed");
        publish(&world, "other", b"1", false);
        if is_trimmed {
            world.hub.trim(partition().0, after_birth);
        }
        let world = restored(&world).await;
        world.configure(setting());
        settle().await;
        world.request(1, "POST", "/routing/endpoints/out/resume", Value::Null).await;
        settle().await;
        data(&world, "pump");
        expect_outdated(&world, 1).await;
        assert_eq!(mock.calls(), 0);

        birth(&world, "pump", "heat");
        data(&world, "pump");
        let (_, result) = world.request(1, "POST", "/routing/test", json!({ "routing": setting() })).await;
        let result = result.to_string();
        assert!(result.contains("heat") && !result.contains("speed"), "{result}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_birth_that_is_lost_to_damage_is_known_only_from_its_retained_copy() {
    let (world, mock) = with_route().await;
    birth(&world, "pump", "speed");
    let start = bridged_birth(&world, "fan", "flow");
    settle().await;
    bridged_birth(&world, "fan", "level");
    let end = birth(&world, "pump", "heat");
    world.hub.lose_records(partition().0, start..end);
    data(&world, "fan");
    data(&world, "pump");
    expect_names(&mock, &["heat"]).await;
    until(async || parked(&world).await.len() == 1).await;

    // An endpoint may have read the lost records earlier, so the first versions must end among them.
    let node = world.hub.node(1);
    let senders = SENDERS.scan(&*node, partition(), "").all().await.unwrap();
    assert_eq!(senders.len(), 2);
    for entry in senders {
        let sender = serde_json::to_value(&entry.value).unwrap();
        let second = &sender["versions"][1];
        assert_eq!((&second["from"], &second["bytes"]), (&json!(start + 1), &json!(0)), "{sender}");
    }
}

#[tokio::test(start_paused = true)]
async fn damage_does_not_bring_back_a_retained_copy_that_a_later_birth_has_replaced() {
    let (world, mock) = with_route().await;
    birth(&world, "pump", "speed");
    birth(&world, "fan", "flow");
    bridged_birth(&world, "pump", "heat");
    // The second loss finds the version that the first one has left.
    for _ in 0..2 {
        settle().await;
        let end = publish(&world, "other", b"1", false);
        world.hub.lose_records(partition().0, end - 1..end);
    }
    data(&world, "pump");
    data(&world, "fan");
    expect_names(&mock, &["flow"]).await;
    until(async || parked(&world).await.len() == 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_resent_dead_letter_keeps_the_names_of_its_time() {
    let (world, mock) = with_route().await;
    mock.fail_on("", Failure::refused("400"));
    data(&world, "pump");
    birth(&world, "pump", "speed");
    data(&world, "pump");
    birth(&world, "pump", "heat");
    until(async || parked(&world).await.len() == 2).await;
    mock.accept_all();
    post(&world, "dead-letters/resend", json!({ "all": true })).await;
    expect_names(&mock, &["speed"]).await;
    settle().await;
    let letters = parked(&world).await;
    assert_eq!((letters.len(), mock.received().len()), (1, 1));
    assert!(letters[0]["reason"].as_str().unwrap().contains("has the alias 1"), "{letters:?}");
}

#[tokio::test(start_paused = true)]
async fn an_invalid_birth_ends_the_earlier_names() {
    let (world, mock) = with_route().await;
    birth(&world, "pump", "speed");
    publish(&world, "spBv1.0/g/DBIRTH/e/pump", b"\xff", false);
    data(&world, "pump");
    until(async || parked(&world).await.len() == 1).await;
    assert_eq!(mock.calls(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_new_route_and_its_test_know_a_birth_that_retention_has_deleted() {
    let (world, mock) = without_route();
    let after_birth = birth(&world, "pump", "speed");
    data(&world, "pump");
    world.hub.trim(partition().0, after_birth);
    birth(&world, "fan", "flow");
    data(&world, "fan");
    birth(&world, "fan", "heat");
    data(&world, "fan");
    let (_, result) = world.request(2, "POST", "/routing/test", json!({ "routing": setting() })).await;
    let samples = result["endpoints"][0]["samples"].as_array().unwrap();
    let names: Value = samples.iter().map(|sample| sample["message"]["body"]["name"].clone()).collect();
    assert_eq!(names, json!(["speed", "flow", "heat"]), "{result}");
    assert_eq!(documents(&world, "route-births/"), 0);

    settle().await;
    world.configure(setting());
    settle().await;
    data(&world, "pump");
    expect_names(&mock, &["speed"]).await;
}

#[tokio::test(start_paused = true)]
async fn births_are_stored_once_and_end_with_their_records_and_routes() {
    let (world, _mock) = with_route().await;
    for name in ["speed", "speed", "heat"] {
        birth(&world, "pump", name);
    }
    let after_births = birth(&world, "pump", "heat");
    data(&world, "pump");
    settle().await;
    assert_eq!(documents(&world, "route-births/metrics/"), 2);
    world.hub.trim(partition().0, after_births);
    until(async || documents(&world, "route-births/metrics/") == 1).await;

    world.configure(json!({}));
    settle().await;
    assert_eq!(documents(&world, "route-births/metrics/"), 1, "a backlog may need it");
    let end = data(&world, "pump");
    world.hub.trim(partition().0, end - 1);
    until(async || documents(&world, "route-births/") == 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_window_groups_metrics_by_the_names_of_their_time() {
    let (world, mock) = without_route();
    let mut setting = setting();
    for (field, value) in
        [("window", "1h"), ("groupBy", "$item.name"), ("select", "$item.name, SUM($item.value) AS sum")]
    {
        setting["routes"][0][field] = json!(value);
    }
    world.hub.advance(3_600_000 - world.hub.now_ms() % 3_600_000);
    for (name, count) in [("speed", 2), ("heat", 1), ("speed", 1)] {
        birth(&world, "pump", name);
        (0..count).for_each(|_| _ = data(&world, "pump"));
    }
    let expected = [r#"{"name":"speed","sum":-3}"#, r#"{"name":"heat","sum":-1}"#];
    let (_, result) = world.request(1, "POST", "/routing/test", json!({ "routing": setting })).await;
    let samples = result["endpoints"][0]["samples"].as_array().unwrap();
    assert!(samples.iter().map(|sample| sample["message"]["body"].to_string()).eq(expected), "{result}");

    world.configure(setting);
    sleep(Duration::from_secs(3600)).await;
    mock.expect(&expected).await;
}
