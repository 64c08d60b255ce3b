//! Dead letters stay whole, a resend is one operation, and a replay settles the letters that it delivers.

use fleetline_types::Term;

use super::*;
use crate::parked::Parking;
use crate::progress::Progress;
use crate::testkit::output;

async fn dead_letters(world: &World) -> u64 {
    world.status("out").await["deadLetters"].as_u64().unwrap()
}

/// The total of the latest resend, and its delivered, refused and waiting letters.
async fn progress(world: &World) -> [u64; 4] {
    let (_, body) = world.request(2, "GET", "/hub/routing/endpoints/out/resend", Value::Null).await;
    ["total", "delivered", "refused", "waiting"].map(|name| body["resend"][name].as_u64().unwrap())
}

async fn resend_all(world: &World) -> Value {
    post(world, "dead-letters/resend", json!({ "all": true })).await.1
}

#[tokio::test(start_paused = true)]
async fn a_dead_letter_of_any_size_can_be_resent_after_retention() {
    let (world, mock) = start(Limits::default(), 1);
    mock.fail_on("bad", Failure::refused("413"));
    let bodies = ["bad".repeat(30_000), "bad".repeat(340_000), "bad".to_owned()];
    bodies.iter().for_each(|body| send(&world.hub, "d", body));
    send(&world.hub, "d", "good");
    mock.expect(&["good"]).await;
    world.hub.trim(0, 3);
    mock.accept_all();
    assert_eq!(resend_all(&world).await["count"], 3);
    until(async || mock.received().len() == 4).await;
    assert!(mock.received()[1..] == bodies);
}

#[tokio::test(start_paused = true)]
async fn a_large_dead_letter_gets_its_body_when_the_feature_level_rises() {
    let (world, mock) = start(Limits::default(), 1);
    world.hub.release.lock().level = 5;
    mock.fail_on("bad", Failure::refused("413"));
    send_all(&world.hub, "d", &[&"bad".repeat(30_000), "good"]);
    mock.expect(&["good"]).await;
    assert!(parked(&world).await[0]["message"].is_null(), "release 0.5.0 refuses a larger document");
    world.hub.release.lock().level = 6;
    until(async || !parked(&world).await[0]["message"].is_null()).await;
    assert_eq!(parked(&world).await[0]["message"]["bodyText"], "bad".repeat(30_000));
}

#[tokio::test(start_paused = true)]
async fn all_large_messages_of_a_waiting_sender_get_their_bodies_when_the_feature_level_rises() {
    let (world, mock) = start(Limits { call_timeout: Some(Duration::from_secs(1)), ..one_by_one() }, 1);
    world.hub.release.lock().level = 5;
    sleep(Duration::from_secs(1)).await;
    mock.fail_on("bad", Failure::endpoint("404"));
    let bodies = ["bad1", "bad2", "bad3"].map(|part| part.repeat(25_000));
    bodies.iter().for_each(|body| send(&world.hub, "d", body));
    // Only a success after the failure shows that the destination is up.
    until(async || mock.calls() >= 2).await;
    send(&world.hub, "e", "good");
    until(async || parked(&world).await.len() == 3).await;
    assert!(parked(&world).await.iter().all(|waiting| waiting["message"].is_null()));
    world.hub.release.lock().level = 6;
    until(async || parked(&world).await.iter().all(|waiting| !waiting["message"].is_null())).await;
    mock.accept_all();
    mock.expect(&["good", &bodies[0], &bodies[1], &bodies[2]]).await;
}

#[tokio::test(start_paused = true)]
async fn a_second_request_joins_the_running_resend() {
    let (world, mock) = start(one_by_one(), 2);
    mock.fail_on("", Failure::refused("400"));
    (0..60).for_each(|number| send(&world.hub, &format!("d{}", number % 3), &format!("{number:02}")));
    until(async || dead_letters(&world).await == 60).await;
    mock.fail_on("07", Failure::refused("400"));
    *mock.delay.lock() = Duration::from_millis(200);

    let (first, second) = tokio::join!(resend_all(&world), resend_all(&world));
    assert_eq!((&first["count"], &second["count"]), (&json!(60), &json!(60)));
    assert_eq!(progress(&world).await, [60, 0, 0, 60]);
    for _ in 0..3 {
        sleep(Duration::from_millis(700)).await;
        assert!(resend_all(&world).await["joined"].as_u64() > Some(0));
    }
    until(async || progress(&world).await[3] == 0).await;
    assert_eq!((progress(&world).await, mock.received().len()), ([60, 59, 1, 0], 59));

    // The next resend is a new operation, and a deleted letter doesn't count as delivered.
    mock.fail_on("07", Failure::endpoint("down"));
    resend_all(&world).await;
    assert_eq!(progress(&world).await, [1, 0, 0, 1]);
    post(&world, "dead-letters/delete", json!({ "all": true })).await;
    assert_eq!(progress(&world).await, [0; 4]);
}

#[tokio::test(start_paused = true)]
async fn a_resend_at_a_full_budget_counts_the_waiting_message_apart() {
    let (world, mock) = start(one_by_one(), 1);
    // The budget has room for one dead letter.
    *world.hub.reported_retention.lock() = Some((u64::MAX, 10 << 10));
    sleep(Duration::from_secs(61)).await;
    mock.fail_on("bad", Failure::refused("400"));
    send_all(&world.hub, "d", &["bad1", "bad2"]);
    send(&world.hub, "e", "good");
    until(async || parked(&world).await.len() == 2).await;
    assert_eq!(resend_all(&world).await, json!({ "count": 2, "retrying": 1, "notFound": [] }));
    assert_eq!(progress(&world).await[0], 1);
}

#[tokio::test(start_paused = true)]
async fn the_progress_of_a_resend_says_that_its_endpoint_is_paused() {
    let (world, _mock) = start(Limits::default(), 1);
    let is_paused = async || {
        world.request(2, "GET", "/hub/routing/endpoints/out/resend", Value::Null).await.1["paused"] == true
    };
    sleep(Duration::from_secs(1)).await;
    assert!(!is_paused().await);
    world.request(2, "POST", "/hub/routing/endpoints/out/pause", Value::Null).await;
    until(async || is_paused().await).await;
}

#[tokio::test(start_paused = true)]
async fn a_resend_of_more_letters_than_the_queues_hold_keeps_their_order() {
    let (world, mock) = start(Limits::default(), 1);
    world.configure(routing(json!({ "select": "$body.n AS n" })));
    let bodies: Vec<String> = (0..10_300).map(|number| format!("#{number}")).collect();
    bodies.iter().for_each(|body| send(&world.hub, "d", body));
    until(async || dead_letters(&world).await == 10_300).await;
    world.configure(routing(json!({})));
    assert_eq!(resend_all(&world).await["count"], 10_300);
    until(async || world.status("out").await["retrying"] == 0).await;
    assert!(mock.received() == bodies);
}

#[tokio::test(start_paused = true)]
async fn a_replay_deletes_only_the_dead_letters_that_it_delivers() {
    let (world, mock) = start(Limits::default(), 1);
    world.configure(routing(json!({ "each": "$body.all", "select": "$item AS n" })));
    mock.fail_on("", Failure::refused_at(0, "400"));
    send(&world.hub, "d", r#"{"all":[1,2,3,4]}"#);
    until(async || dead_letters(&world).await == 4).await;

    // The item 1 no longer matches, so the other items have other indexes.
    world
        .configure(routing(json!({ "each": "$body.all", "condition": "$item > 1", "select": "$item AS n" })));
    mock.fail_on("3", Failure::refused("400"));
    assert_eq!(post(&world, "replay", json!({ "sinceMs": 3_600_000 })).await.0, 200);
    mock.expect(&[r#"{"n":2}"#, r#"{"n":4}"#]).await;
    sleep(Duration::from_secs(5)).await;
    let left: Vec<Value> =
        parked(&world).await.iter().map(|letter| letter["message"]["body"]["n"].clone()).collect();
    assert_eq!(left, [1, 3]);
}

/// After a failover, a destination that stores positions reports success for a refused output before its position.
#[tokio::test(start_paused = true)]
async fn a_repeated_delivery_without_a_replay_deletes_no_dead_letter() {
    let (world, mock) = start(Limits::default(), 1);
    mock.fail_on("bad", Failure::refused("400"));
    let generation = || {
        world.hub.settings().json(&fleetline_routes::setting::ROUTING)["endpoints"]["out"]["generation"]
            .as_u64()
    };
    send(&world.hub, "d", "bad");
    until(async || dead_letters(&world).await == 1).await;
    for (later, left) in [(0, 1), (1, 0)] {
        let node = world.cluster(1);
        let progress = Progress::new("out", node.devices()).add_partition(PartitionId(0), Term(1));
        let parking = Parking::new(node, progress, generation().unwrap() + later, Default::default());
        parking.load().await.unwrap();
        parking.delivered(&[Output { route: "r".into(), ..output(0, "d", "bad") }]);
        parking.settle().await.unwrap();
        assert_eq!(parked(&world).await.len(), left);
    }
}

#[tokio::test(start_paused = true)]
async fn a_loss_is_stored_once_while_its_sender_waits_for_room() {
    let (world, mock) = start(Limits::default(), 1);
    set_budget(&world, 2);
    mock.fail_on("bad", Failure::refused("400"));
    for number in 0..10 {
        send(&world.hub, "odd", &format!("bad {number}"));
        send(&world.hub, "pump", "good");
    }
    until(async || world.status("out").await["retrying"] == 8 && mock.received().len() == 10).await;
    sleep(Duration::from_secs(5)).await;
    // Two messages are dead letters, and the third is in the sender's queue.
    world.hub.trim(0, 12);
    until(async || world.status("out").await["lost"] == 3).await;

    mock.accept_all();
    resend_all(&world).await;
    until(async || world.status("out").await["retrying"] == 0).await;
    let mut received = mock.received().split_off(10);
    received.sort();
    assert_eq!(received, [0, 1, 2, 6, 7, 8, 9].map(|number| format!("bad {number}")));
    assert_eq!(world.status("out").await["lost"], 3);
}

#[tokio::test(start_paused = true)]
async fn at_a_full_budget_a_stream_gets_the_messages_of_other_senders_and_then_all_once() {
    let world = World::new(2, 1);
    set_budget(&world, 2);
    let target = world.hub.create_stream("copies", 1).partition(0).unwrap();
    let mut setting = routing(json!({ "select": "$body.n AS n" }));
    setting["endpoints"]["out"] = json!({ "kind": "stream", "stream": "copies" });
    world.configure(setting);
    let copies = || -> Vec<u64> {
        let number = |body: &[u8]| serde_json::from_slice::<Value>(body).unwrap()["n"].as_u64().unwrap();
        world.hub.records_in(target).iter().map(|record| number(&record.body)).collect()
    };
    send_all(&world.hub, "odd", &["text", "text", "text", r#"{"n":3}"#, r#"{"n":4}"#]);
    send(&world.hub, "pump", r#"{"n":1}"#);
    until(async || copies() == [1]).await;
    world.fail_over(1, 2);
    send(&world.hub, "pump", r#"{"n":2}"#);
    until(async || copies() == [1, 2] && world.status("out").await["retrying"] == 3).await;

    post(&world, "dead-letters/delete", json!({ "all": true })).await;
    send(&world.hub, "odd", r#"{"n":5}"#);
    until(async || copies().len() >= 5 && world.status("out").await["retrying"] == 0).await;
    assert_eq!((copies(), dead_letters(&world).await), (vec![1, 2, 3, 4, 5], 1));
}
