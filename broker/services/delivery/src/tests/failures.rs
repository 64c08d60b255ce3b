//! Outages and refused messages, while no sender waits apart from the others.

use fleetline_hub::memory::Fate;

use super::*;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

#[tokio::test(start_paused = true)]
async fn an_outage_keeps_the_backlog_in_the_log() {
    // One partition repeats its message once a minute. Without an order, the other senders are tried too, once per token.
    check_outage(true, 9..=11).await;
    check_outage(false, 12..=600).await;
}

/// `expected_calls` are those of ten minutes.
async fn check_outage(is_ordered: bool, expected_calls: std::ops::RangeInclusive<usize>) {
    let (world, mock) = start(Limits { is_ordered, ..one_by_one() }, 4);
    mock.fail_on("", Failure::endpoint("connection refused"));
    (0..40).for_each(|number| send(&world.hub, &format!("d{number}"), &format!("{number:02}")));
    sleep(Duration::from_secs(300)).await;
    let calls = mock.calls();
    sleep(Duration::from_secs(600)).await;
    let calls = mock.calls() - calls;
    assert!(expected_calls.contains(&calls), "{calls} calls");
    let status = world.status("out").await;
    assert_eq!((&status["health"], &status["backlog"]), (&json!("unhealthy"), &json!(40)), "{status}");
    assert_eq!(
        (&status["lastError"], issues(&world)),
        (&json!("connection refused"), vec!["endpoint-failing".into()])
    );
    assert!(parked(&world).await.is_empty());

    mock.accept_all();
    until(async || world.status("out").await["backlog"] == 0 && mock.received().len() >= 40).await;
    let mut received = mock.received();
    received.sort();
    assert_eq!(received, (0..40).map(|number| format!("{number:02}")).collect::<Vec<_>>());
    assert!(issues(&world).is_empty());
    let (_, status) = world.request(1, "GET", "/routing/status", Value::Null).await;
    assert_eq!(status["routes"][0]["matched"], 40, "repeated reads aren't counted");
}

#[tokio::test(start_paused = true)]
async fn retry_after_is_honored_until_an_operator_resumes() {
    let (world, mock) = start(Limits::default(), 1);
    let retry_after = Some(Duration::from_secs(3000));
    mock.fail_with("", move || Failure::throttled("429", retry_after));
    send(&world.hub, "d", "1");
    sleep(Duration::from_secs(1000)).await;
    assert_eq!(mock.calls(), 1);
    mock.accept_all();
    assert_eq!(post(&world, "resume", Value::Null).await.0, 204);
    mock.expect(&["1"]).await;
}

#[tokio::test(start_paused = true)]
async fn the_first_retry_after_since_a_change_is_honored() {
    let (world, mock) = start(Limits::default(), 1);
    sleep(Duration::from_secs(10)).await;
    world.configure(routing(json!({ "condition": "true" })));
    sleep(Duration::from_secs(10)).await;
    mock.fail_on("", Failure::throttled("429", Some(Duration::from_secs(100))));
    send(&world.hub, "d", "1");
    sleep(Duration::from_secs(90)).await;
    let status = world.status("out").await;
    assert_eq!((mock.calls(), &status["rateLimit"]), (1, &json!(1.0)), "{status}");
    mock.accept_all();
    mock.expect(&["1"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_message_is_parked_before_later_messages_are_delivered() {
    let (world, mock) = start(Limits::default(), 1);
    mock.fail_on("bad", Failure::refused("violates a constraint"));
    // The follower stores its own documents at its first output.
    send(&world.hub, "d", "1");
    mock.expect(&["1"]).await;
    sleep(Duration::from_secs(10)).await;
    let parking = world.hub.asks.hold(Fate::lost());
    send_all(&world.hub, "d", &["2", "3", "bad", "5", "6", "7"]);
    until(async || !world.hub.asks.is_scripted()).await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!(mock.received(), ["1", "2", "3"]);
    drop(parking);
    mock.expect(&["1", "2", "3", "5", "6", "7"]).await;

    let letters = parked(&world).await;
    let [letter] = letters.as_slice() else { panic!("{letters:?}") };
    assert_eq!((&letter["id"], &letter["reason"]), (&json!("0-3-0"), &json!("violates a constraint")));
    assert_eq!((&letter["message"]["bodyText"], &letter["nextAttemptTime"]), (&json!("bad"), &Value::Null));
    assert_eq!(issues(&world), ["dead-letters"]);

    world.hub.advance(400 * DAY_MS);
    sleep(Duration::from_secs(120)).await;
    assert_eq!((parked(&world).await, issues(&world)), (letters, vec!["dead-letters".to_owned()]));
}

#[tokio::test(start_paused = true)]
async fn a_resent_dead_letter_uses_the_corrected_route() {
    let (world, mock) = start(Limits::default(), 1);
    world.configure(routing(json!({ "each": "$body.all", "select": "$item AS wrong" })));
    mock.fail_on("wrong", Failure::refused_at(0, "no such column"));
    send(&world.hub, "d", r#"{"all":[1,2]}"#);
    until(async || parked(&world).await.len() == 2).await;

    let (_, resent) = post(&world, "dead-letters/resend", json!({ "ids": ["0-0-1", "0-9-0"] })).await;
    assert_eq!(resent, json!({ "count": 1, "notFound": ["0-9-0"] }));
    until(async || parked(&world).await[1]["attempts"] == 2).await;
    assert_eq!(parked(&world).await[1]["nextAttemptTime"], Value::Null);

    world.configure(routing(json!({ "each": "$body.all", "select": "$item AS kw" })));
    assert_eq!(post(&world, "dead-letters/resend", json!({ "all": true })).await.1["count"], 2);
    mock.expect(&[r#"{"kw":1}"#, r#"{"kw":2}"#]).await;
    until(async || parked(&world).await.is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn a_full_budget_stops_an_ordered_endpoint() {
    let (world, mock) = start(Limits { is_ordered: true, ..Limits::default() }, 1);
    set_budget(&world, 10);
    world.configure(routing(json!({ "each": "$body.all", "select": "$item AS v" })));
    mock.fail_on("0", Failure::refused_at(0, "400"));
    send(&world.hub, "d", &json!({ "all": vec![0; 10] }).to_string());
    send(&world.hub, "d", r#"{"all":[0]}"#);
    until(async || issues(&world) == ["endpoint-blocked", "dead-letters-full", "dead-letters"]).await;
    let status = world.status("out").await;
    assert_eq!((&status["deadLetters"], &status["backlog"]), (&json!(10), &json!(1)), "{status}");
    assert!(mock.received().is_empty());

    assert_eq!(post(&world, "dead-letters/delete", json!({ "all": true })).await.1["count"], 10);
    until(async || world.status("out").await["backlog"] == 0).await;
    send(&world.hub, "d", r#"{"all":[1]}"#);
    mock.expect(&[r#"{"v":1}"#]).await;
    assert_eq!(issues(&world), ["dead-letters"]);
}

#[tokio::test(start_paused = true)]
async fn messages_that_cause_server_errors_are_retried_later() {
    let mock = Mock::new(one_by_one());
    let world = world_with(&mock, 2, 1);
    world.configure(routing(json!({})));
    sleep(Duration::from_secs(1)).await;
    mock.fail_on("poison", Failure::Suspect("500".into()));
    send_all(&world.hub, "d", &["1", "poison 2", "poison 3", "4", "5"]);
    mock.expect(&["1", "4", "5"]).await;
    let status = world.status("out").await;
    assert_eq!((&status["retrying"], &status["deadLetters"]), (&json!(2), &json!(0)), "{status}");
    mock.accept_all();
    mock.expect(&["1", "4", "5", "poison 2", "poison 3"]).await;
}

#[tokio::test(start_paused = true)]
async fn server_errors_for_all_messages_park_nothing() {
    let (world, mock) = start(one_by_one(), 1);
    mock.fail_on("", Failure::Suspect("500".into()));
    send_all(&world.hub, "d", &["1", "2", "3"]);
    sleep(Duration::from_secs(600)).await;
    assert!(parked(&world).await.is_empty());
    mock.accept_all();
    mock.expect(&["1", "2", "3"]).await;
}

#[tokio::test(start_paused = true)]
async fn the_message_to_try_next_can_be_in_a_later_page() {
    let (world, mock) = start(one_by_one(), 1);
    world.configure(routing(json!({ "condition": "$connectionDeviceId = 'alarm'" })));
    mock.fail_on("poison", Failure::Suspect("500".into()));
    send(&world.hub, "alarm", "poison");
    (0..12).for_each(|_| send(&world.hub, "other", &"x".repeat(200_000)));
    send(&world.hub, "alarm", "next");
    mock.expect(&["next"]).await;
}

#[tokio::test(start_paused = true)]
async fn an_ordered_endpoint_waits_for_an_operator_but_only_in_that_partition() {
    let mock = Mock::new(Limits { is_ordered: true, ..one_by_one() });
    let world = world_with(&mock, 2, 2);
    world.configure(routing(json!({})));
    sleep(Duration::from_secs(1)).await;
    mock.fail_on("poison", Failure::Suspect("500".into()));
    let device_in = |partition| {
        let mut names = (0..100).map(|number| format!("d{number}"));
        names.find(|name| world.hub.partition_of(name) == PartitionId(partition)).unwrap()
    };
    send_all(&world.hub, &device_in(1), &["poison", "behind"]);
    sleep(Duration::from_secs(600)).await;
    send(&world.hub, &device_in(0), "elsewhere");
    mock.expect(&["elsewhere"]).await;

    assert_eq!(post(&world, "skip", Value::Null).await.1["partitions"], json!([1]));
    mock.expect(&["elsewhere", "behind"]).await;
    assert_eq!(parked(&world).await[0]["reason"], "skipped by an operator after this error: 500");
    assert_eq!(post(&world, "skip", Value::Null).await.1["partitions"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn what_retention_deletes_first_is_counted_as_lost() {
    let (world, mock) = start(Limits::default(), 1);
    mock.fail_on("", Failure::Gone("410".into()));
    send_all(&world.hub, "d", &["1", "2", "3"]);
    until(async || world.status("out").await["health"] == "dead").await;
    world.hub.trim(0, 2);
    mock.accept_all();
    mock.expect(&["3"]).await;
    assert_eq!(world.status("out").await["lost"], 2);
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_that_cannot_be_opened_keeps_its_messages() {
    let mock = Mock::new(Limits::default());
    let opened = mock.clone();
    let opener = move |_: Context, kind: &EndpointKind| match kind {
        EndpointKind::Webhook(hook) if hook.url.contains("wrong") => Err("wrong URL".to_owned()),
        _ => Ok(Sink::Batches(opened.clone())),
    };
    let world = World::with_opener(memory_hub(1, 1), 1, DeliveryOptions::default(), Arc::new(opener));
    let mut wrong = routing(json!({}));
    wrong["endpoints"]["out"]["url"] = json!("https://wrong.example/");
    world.configure(wrong);
    send(&world.hub, "d", "1");
    until(async || issues(&world) == ["endpoint-failing"]).await;
    world.configure(routing(json!({})));
    mock.expect(&["1"]).await;
    assert!(issues(&world).is_empty());
}

fn elements_where(condition: &str) -> Value {
    routing(json!({ "each": "$body.all", "condition": condition, "select": "$item AS n" }))
}

/// After the change, the index of the delivered output belongs to an output that both versions of the route make.
#[tokio::test(start_paused = true)]
async fn a_route_that_changes_inside_a_message_loses_no_output() {
    let (world, mock) = start(one_by_one(), 1);
    world.configure(elements_where("$item > 0"));
    mock.fail_on("2", Failure::endpoint("down"));
    send(&world.hub, "d", r#"{"all":[1,2,3]}"#);
    mock.expect(&[r#"{"n":1}"#]).await;
    world.configure(elements_where("$item > 1"));
    let calls = mock.calls();
    until(async || mock.calls() > calls + 1).await;
    mock.accept_all();
    mock.expect(&[r#"{"n":1}"#, r#"{"n":2}"#, r#"{"n":3}"#]).await;
}

#[tokio::test(start_paused = true)]
async fn a_resent_dead_letter_keeps_its_array_element() {
    let (world, mock) = start(Limits::default(), 1);
    world.configure(elements_where("$item > 0"));
    mock.fail_on("2", Failure::refused("violates a constraint"));
    send(&world.hub, "d", r#"{"all":[1,2,3]}"#);
    mock.expect(&[r#"{"n":1}"#, r#"{"n":3}"#]).await;
    mock.accept_all();
    world.configure(elements_where("$item > 1"));
    assert_eq!(post(&world, "dead-letters/resend", json!({ "all": true })).await.1["count"], 1);
    mock.expect(&[r#"{"n":1}"#, r#"{"n":3}"#, r#"{"n":2}"#]).await;
}

#[tokio::test(start_paused = true)]
async fn a_message_that_had_too_many_outputs_is_resent_whole() {
    let (world, mock) = start(one_by_one(), 1);
    world.configure(elements_where("$item > 0"));
    send(&world.hub, "d", &json!({ "all": Vec::from_iter(1..=25_001) }).to_string());
    until(async || parked(&world).await.len() == 1).await;
    world.configure(elements_where("$item < 4"));
    assert_eq!(post(&world, "dead-letters/resend", json!({ "all": true })).await.1["count"], 1);
    mock.expect(&[r#"{"n":1}"#, r#"{"n":2}"#, r#"{"n":3}"#]).await;
}
