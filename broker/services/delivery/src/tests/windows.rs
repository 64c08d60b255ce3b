//! Windows with changes of routes, retention, dead letters, replays and restores.

use fleetline_hub::memory::Fate;
use fleetline_hub::stream::HubError;
use fleetline_types::utc::format_time;

use super::*;

const SUM: &str = "SUM($body) AS sum";

fn summing(window: &str, condition: &str) -> Value {
    routing(json!({ "window": window, "condition": condition, "select": SUM }))
}

async fn seconds(count: u64) {
    sleep(Duration::from_secs(count)).await;
}

/// A hub with this setting, at the beginning of an hour.
async fn at_full_hour(setting: Value) -> (World, Arc<Mock>) {
    let mock = Mock::new(Limits::default());
    let world = world_with(&mock, 2, 1);
    world.hub.advance(3_599_000 - world.hub.now_ms() % 3_600_000);
    world.configure(setting);
    seconds(1).await;
    (world, mock)
}

/// Changes the setting between two messages.
async fn change(world: &World, setting: Value) {
    seconds(1).await;
    world.configure(setting);
    seconds(1).await;
}

#[tokio::test(start_paused = true)]
async fn an_open_window_delivers_nothing_and_is_not_late() {
    let (world, mock) = at_full_hour(summing("1h", "")).await;
    send_all(&world.hub, "d", &["1", "2", "not JSON"]);
    seconds(3590).await;
    let status = world.status("out").await;
    assert_eq!((mock.calls(), &status["backlog"], &status["backlogAgeMs"]), (0, &json!(3), &json!(0)));
    send(&world.hub, "d", "4");
    mock.expect(&[r#"{"sum":7}"#]).await;
    let status = world.status("out").await;
    assert_eq!((&status["matched"], &status["late"]), (&json!(4), &json!(0)), "{status}");
}

#[tokio::test(start_paused = true)]
async fn topics_have_windows_of_their_own() {
    let select = format!("$topic[1] AS site, {SUM}");
    let route = json!({ "source": "Topics", "filter": "site/+", "window": "1m", "select": select });
    let (world, mock) = at_full_hour(routing(route)).await;
    for (topic, payload) in [("site/a", "1"), ("other/a", "2"), ("site/b", "4"), ("site/a", "8")] {
        let message = Outgoing { topic, payload: payload.as_bytes(), ..Outgoing::default() };
        world.hub.store(PartitionId::of_topics(0), message.batch(TimestampMs(1)).unwrap()).unwrap();
    }
    mock.expect(&[r#"{"site":"a","sum":9}"#, r#"{"site":"b","sum":4}"#]).await;
}

#[tokio::test(start_paused = true)]
async fn a_changed_condition_applies_to_the_later_messages_of_an_open_window() {
    let (world, mock) = at_full_hour(summing("1m", "$body < 10")).await;
    send_all(&world.hub, "d", &["1", "20"]);
    change(&world, summing("1m", "$body > 10")).await;
    send_all(&world.hub, "d", &["2", "40"]);
    world.fail_over(1, 2);
    mock.expect(&[r#"{"sum":41}"#]).await;
}

#[tokio::test(start_paused = true)]
async fn another_length_ends_the_open_window_and_each_message_counts_once() {
    let (world, mock) = at_full_hour(routing(json!({}))).await;
    let hour_ends_ms = world.hub.now_ms() + 3_600_000;
    send(&world.hub, "d", "1");
    for (window, bodies) in [("1h", ["2", "4"]), ("1m", ["8", "16"])] {
        change(&world, summing(window, "")).await;
        send_all(&world.hub, "d", &bodies);
    }
    change(&world, routing(json!({}))).await;
    send(&world.hub, "d", "32");
    mock.expect(&["1", r#"{"sum":6}"#, r#"{"sum":24}"#, "32"]).await;
    assert!(world.hub.now_ms() < hour_ends_ms);
}

#[tokio::test(start_paused = true)]
async fn a_partly_expired_window_is_lost_but_one_at_the_start_of_the_log_is_not() {
    let (world, mock) = at_full_hour(summing("1m", "")).await;
    send_all(&world.hub, "d", &["1", "2", "4"]);
    seconds(10).await;
    world.hub.trim(0, 1);
    seconds(60).await;
    send(&world.hub, "d", "8");
    mock.expect(&[r#"{"sum":8}"#]).await;
    assert_eq!(world.status("out").await["lost"], 3);

    send_all(&world.hub, "d", &["16", "32"]);
    seconds(1).await;
    world.hub.trim(0, 4);
    mock.expect(&[r#"{"sum":8}"#, r#"{"sum":48}"#]).await;
    assert_eq!(world.status("out").await["lost"], 3);
}

#[tokio::test(start_paused = true)]
async fn a_window_with_damaged_records_is_lost() {
    let (world, mock) = at_full_hour(summing("1m", "")).await;
    send_all(&world.hub, "d", &["1", "2", "4"]);
    seconds(10).await;
    world.hub.lose_records(0, 1..2);
    seconds(60).await;
    send(&world.hub, "d", "8");
    mock.expect(&[r#"{"sum":8}"#]).await;
    assert_eq!(world.status("out").await["lost"], 3);
}

#[tokio::test(start_paused = true)]
async fn a_resent_dead_letter_has_its_own_window_and_the_corrected_select() {
    let (world, mock) =
        at_full_hour(routing(json!({ "window": "1m", "select": "SUM($body) AS wrong" }))).await;
    mock.fail_on("wrong", Failure::refused("400"));
    send_all(&world.hub, "d", &["1", "2"]);
    until(async || world.status("out").await["deadLetters"] == 1).await;
    change(&world, summing("1h", "")).await;
    send(&world.hub, "d", "4");
    post(&world, "dead-letters/resend", json!({ "ids": ["0-0-0"] })).await;
    mock.expect(&[r#"{"sum":3}"#]).await;
}

/// The second message has two wrong items, and its first item would begin a group.
#[tokio::test(start_paused = true)]
async fn only_a_replay_that_counts_all_its_items_settles_a_message_that_was_left_out() {
    let with = |value: &str| {
        routing(
            json!({ "window": "10s", "each": "$body", "select": format!("$item.id, SUM({value}) AS sum") }),
        )
    };
    let (world, mock) = at_full_hour(with("$item.v")).await;
    let replay = async |since_ms: u64| {
        assert_eq!(post(&world, "replay", json!({ "sinceMs": since_ms })).await.0, 200);
        seconds(30).await;
        parked(&world).await
    };
    send_all(&world.hub, "d", &[r#"[{"id":"a","v":1}]"#, r#"[{"id":"b","v":"x"},{"id":"a","v":"y"}]"#]);
    send(&world.hub, "d", r#"[{"id":"a","v":"y"}]"#);
    until(async || world.status("out").await["deadLetters"] == 2).await;

    change(&world, with("AS_NUMBER($item.v) ?? 100")).await;
    post(&world, "dead-letters/resend", json!({ "ids": ["0-1-0", "0-2-0"] })).await;
    seconds(30).await;
    let letters = parked(&world).await;
    let names_remedy = |letter: &Value| letter["reason"].as_str().unwrap().contains("replay the endpoint");
    assert!(letters.len() == 2 && letters.iter().all(names_remedy), "{letters:?}");
    assert_eq!(mock.received(), [r#"{"id":"a","sum":1}"#]);
    assert_eq!(replay(0).await.len(), 2, "a replay that starts later counts nothing");

    change(&world, with("$item.v")).await;
    assert_eq!(replay(3_600_000).await.len(), 2, "the route is still wrong");

    change(&world, with("AS_NUMBER($item.v) ?? 100")).await;
    assert_eq!(replay(3_600_000).await.len(), 0);
    assert_eq!(mock.received()[2..], [r#"{"id":"a","sum":201}"#, r#"{"id":"b","sum":100}"#]);
}

/// One of these reads gets the former routes. Without them, the first message would be sent instead of the result.
#[tokio::test(start_paused = true)]
async fn a_result_is_resent_after_its_route_has_lost_the_window_also_if_a_read_fails() {
    for good_reads in 0..6 {
        let (world, mock) = at_full_hour(summing("10s", "")).await;
        mock.fail_on("sum", Failure::refused("400"));
        send_all(&world.hub, "d", &["1", "2"]);
        until(async || world.status("out").await["deadLetters"] == 1).await;
        change(&world, routing(json!({}))).await;
        mock.accept_all();
        send(&world.hub, "d", "4");
        mock.expect(&["4"]).await;
        post(&world, "dead-letters/resend", json!({ "ids": ["0-0-0"] })).await;
        (0..good_reads).for_each(|_| world.hub.questions.next(Fate::done()));
        world.hub.questions.next(Fate::refused(HubError::Unavailable("the partition".to_owned())));
        mock.expect(&["4", r#"{"sum":3}"#]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_failing_sender_gets_its_windows_later() {
    let select = format!("$connectionDeviceId AS id, {SUM}");
    let (world, mock) = at_full_hour(routing(json!({ "window": "10s", "select": select }))).await;
    mock.fail_on("slow", Failure::endpoint("503"));
    for bodies in [["1", "2"], ["4", "8"]] {
        send_all(&world.hub, "slow", &bodies);
        send_all(&world.hub, "fine", &bodies);
        seconds(10).await;
    }
    let rows = [("fine", 3), ("fine", 12), ("slow", 3), ("slow", 12)];
    let rows = rows.map(|(id, sum)| format!(r#"{{"id":"{id}","sum":{sum}}}"#));
    let rows = rows.each_ref().map(String::as_str);
    mock.expect(&rows[..2]).await;
    mock.accept_all();
    mock.expect(&rows).await;
}

#[tokio::test(start_paused = true)]
async fn a_replay_begins_with_a_whole_window() {
    let (world, mock) = at_full_hour(summing("1m", "")).await;
    let start_ms = world.hub.now_ms() / 60_000 * 60_000;
    send(&world.hub, "d", "1");
    seconds(30).await;
    send(&world.hub, "d", "2");
    mock.expect(&[r#"{"sum":3}"#]).await;
    let (_, answer) = post(&world, "replay", json!({ "startTime": format_time(start_ms + 20_000) })).await;
    assert_eq!(answer["startTime"], format_time(start_ms));
    mock.expect(&[r#"{"sum":3}"#; 2]).await;
}

#[tokio::test(start_paused = true)]
async fn an_open_window_continues_after_a_restore() {
    let (world, mock) = at_full_hour(summing("1m", "")).await;
    send_all(&world.hub, "d", &["1", "2"]);
    seconds(3).await;
    let world = world.restore();
    send(&world.hub, "d", "4");
    seconds(120).await;
    assert_eq!(world.request(1, "POST", "/routing/endpoints/out/resume", Value::Null).await.0, 204);
    mock.expect(&[r#"{"sum":7}"#]).await;
}

#[tokio::test(start_paused = true)]
async fn a_test_of_routes_also_shows_the_open_window() {
    let (world, _) = at_full_hour(json!({})).await;
    send_all(&world.hub, "d", &["1", "2"]);
    seconds(60).await;
    send_all(&world.hub, "d", &["4", "8"]);
    let (_, result) =
        world.request(1, "POST", "/routing/test", json!({ "routing": summing("1m", "") })).await;
    let samples = result["endpoints"][0]["samples"].as_array().unwrap();
    let sums: Vec<&Value> = samples.iter().map(|sample| &sample["message"]["body"]["sum"]).collect();
    assert_eq!((json!(sums), &result["routes"][0]["matched"]), (json!([3, 12]), &json!(4)), "{result}");
}

/// A device sends 1 each second for 100 seconds, in uploads of `batch` readings. Returns the results for each ten seconds of its clock.
async fn sums_by_device_time(clock_ahead_ms: i64, batch: usize) -> Vec<Vec<u64>> {
    let select = "$windowStart AS start, SUM($item.v) AS sum";
    let route = json!({ "window": "10s", "each": "$body", "time": "$item.at", "select": select });
    let (world, mock) = at_full_hour(routing(route)).await;
    let first_ms = world.hub.now_ms().saturating_add_signed(clock_ahead_ms) / 10_000 * 10_000;
    sleep(Duration::from_millis(10_000 - clock_ahead_ms.rem_euclid(10_000) as u64)).await;
    let readings: Vec<Value> =
        (1..=100).map(|at| json!({ "at": format_time(first_ms + 9_000 + at * 1000), "v": 1 })).collect();
    for (at, upload) in readings.chunks(batch).enumerate() {
        seconds(upload.len() as u64 - 1).await;
        send(&world.hub, "d", &json!(upload).to_string());
        seconds(1).await;
        if at == 1 {
            world.fail_over(1, 2);
        }
    }
    seconds(60).await;
    let mut sums = std::collections::BTreeMap::<String, Vec<u64>>::new();
    for result in mock.received().iter().map(|body| serde_json::from_str::<Value>(body).unwrap()) {
        sums.entry(result["start"].to_string()).or_default().push(result["sum"].as_u64().unwrap());
    }
    // A change of leader can repeat a result.
    sums.values_mut().for_each(Vec::dedup);
    sums.into_values().collect()
}

#[tokio::test(start_paused = true)]
async fn a_live_device_has_one_complete_result_for_each_window_of_its_own_clock() {
    for clock_ahead_ms in [0, 3_000, -4_000, 7_206_000, -86_407_000] {
        assert_eq!(sums_by_device_time(clock_ahead_ms, 1).await, vec![vec![10]; 10], "{clock_ahead_ms}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_later_upload_updates_the_result_of_a_window_that_it_continues() {
    let sums = sums_by_device_time(0, 45).await;
    assert_eq!(sums.iter().map(|sums| sums[sums.len() - 1]).collect::<Vec<_>>(), [10; 10]);
    assert_eq!(sums[4], [5, 10]);
}
