//! What failures cost: the calls that a failing destination gets, and the batches of a sender with refused messages.

use super::*;

async fn start_isolating(limits: Limits, partitions: u32, route: Value) -> (World, Arc<Mock>) {
    let mock = Mock::new(Limits { call_timeout: Some(Duration::from_secs(1)), ..limits });
    let world = world_with(&mock, 2, partitions);
    world.configure(routing(route));
    sleep(Duration::from_secs(1)).await;
    (world, mock)
}

#[tokio::test(start_paused = true)]
async fn many_senders_share_the_retry_after_of_their_endpoint() {
    let (world, mock) = start_isolating(one_by_one(), 4, json!({})).await;
    let next = Mutex::new(Instant::now());
    *mock.verdict.lock() = Arc::new(move |_: &str| {
        let (mut next, second) = (next.lock(), Duration::from_secs(1));
        if Instant::now() < *next {
            return Err(Failure::throttled("429", Some(second)));
        }
        *next = Instant::now() + second;
        Ok(())
    });
    (0..300).for_each(|number| send(&world.hub, &format!("d{number}"), "alarm"));
    until(async || mock.received().len() >= 300).await;
    assert!(mock.received().len() == 300 && mock.calls() <= 5 * 300, "{} calls", mock.calls());
}

#[tokio::test(start_paused = true)]
async fn an_expired_token_costs_one_call_per_second_however_many_senders_wait() {
    let (world, mock) = start_isolating(one_by_one(), 4, json!({})).await;
    mock.fail_on("", Failure::endpoint("401"));
    (0..2000).for_each(|number| send(&world.hub, &format!("d{number}"), "alarm"));
    sleep(Duration::from_secs(30)).await;
    // The first calls of all lanes, the budget, and a token per second.
    assert!(mock.calls() <= 4 * 8 + 32 + 31, "{} calls", mock.calls());
    mock.accept_all();
    until(async || mock.received().len() == 2000).await;
}

#[tokio::test(start_paused = true)]
async fn the_retry_after_of_one_sender_does_not_delay_the_others() {
    let (world, mock) = start_isolating(one_by_one(), 1, json!({})).await;
    mock.fail_with("odd", || Failure::throttled("429", Some(Duration::from_secs(3000))));
    send(&world.hub, "odd", "odd");
    sleep(Duration::from_secs(10)).await;
    send_all(&world.hub, "pump", &["1", "2", "3"]);
    mock.expect(&["1", "2", "3"]).await;
    sleep(Duration::from_secs(2900)).await;
    assert_eq!(mock.calls(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_slow_request_is_not_repeated_and_other_senders_continue() {
    let (world, mock) = start_isolating(one_by_one(), 1, json!({})).await;
    *mock.delay.lock() = Duration::from_secs(25);
    send_all(&world.hub, "pump", &["slow", "next"]);
    until(async || mock.calls() == 1).await;
    *mock.delay.lock() = Duration::from_millis(1);
    send_all(&world.hub, "fan", &["1", "2"]);
    mock.expect(&["1", "2", "slow", "next"]).await;
    assert_eq!((mock.calls(), &world.status("out").await["failures"]), (4, &json!(0)));
}

#[tokio::test(start_paused = true)]
async fn the_items_beside_a_refused_item_go_in_batches() {
    let (world, mock) =
        start_isolating(Limits::default(), 1, json!({ "each": "$body.all", "select": "$item AS n" })).await;
    mock.fail_on("bad", Failure::refused_at(0, "400"));
    let mut items = vec![json!(1); 501];
    items[0] = json!("bad");
    for message in 1..=8 {
        send(&world.hub, "gateway", &json!({ "all": items }).to_string());
        until(async || mock.received().len() == message * 500).await;
    }
    assert!(mock.calls() <= 8 * 3, "{} calls", mock.calls());
    assert_eq!(parked(&world).await.len(), 8);
}

#[tokio::test(start_paused = true)]
async fn full_batches_of_a_slow_destination_are_not_copied() {
    let limits = Limits { batch_outputs: 500, ..Limits::default() };
    let (world, mock) =
        start_isolating(limits, 1, json!({ "each": "$body.all", "select": "$item AS n" })).await;
    mock.fail_on("bad", Failure::refused_at(0, "400"));
    send(&world.hub, "gateway", r#"{"all":["bad"]}"#);
    until(async || parked(&world).await.len() == 1).await;
    *mock.delay.lock() = Duration::from_secs(3);
    (0..4).for_each(|_| send(&world.hub, "gateway", &json!({ "all": vec![1; 500] }).to_string()));
    until(async || {
        assert_eq!(parked(&world).await.len(), 1);
        mock.received().len() == 2000
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_lone_sender_with_many_dead_letters_continues_at_its_next_good_message() {
    let (world, mock) = start_isolating(Limits::default(), 1, json!({})).await;
    mock.fail_on("bad", Failure::refused_at(0, "400"));
    (0..1002).for_each(|_| send(&world.hub, "gateway", "bad"));
    send_all(&world.hub, "gateway", &["1", "2"]);
    mock.expect(&["1", "2"]).await;
    assert_eq!(world.status("out").await["deadLetters"], 1002);
}

#[tokio::test(start_paused = true)]
async fn a_sender_that_fails_after_a_dead_letter_outlasts_retention() {
    let (world, mock) = start_isolating(Limits::default(), 1, json!({})).await;
    mock.fail_on("bad", Failure::refused("400"));
    send(&world.hub, "d", "bad");
    until(async || parked(&world).await.len() == 1).await;
    mock.fail_on("", Failure::endpoint("404"));
    send_all(&world.hub, "d", &["1", "2", "3"]);
    until(async || parked(&world).await.len() == 4).await;
    world.hub.trim(0, 3);
    mock.accept_all();
    mock.expect(&["1", "2", "3"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_sender_that_is_slow_after_a_dead_letter_outlasts_retention() {
    let (world, mock) = start_isolating(one_by_one(), 1, json!({})).await;
    mock.fail_on("bad", Failure::refused("400"));
    send(&world.hub, "d", "bad");
    until(async || parked(&world).await.len() == 1).await;
    *mock.delay.lock() = Duration::from_millis(1500);
    send_under_short_retention(&world, &mock, 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_sender_whose_queue_drains_slowly_outlasts_retention() {
    let (world, mock) = start_isolating(one_by_one(), 1, json!({})).await;
    mock.fail_on("old", Failure::endpoint("404"));
    (0..30).for_each(|_| send(&world.hub, "d", "old"));
    send(&world.hub, "other", "witness");
    until(async || parked(&world).await.len() == 30).await;
    *mock.delay.lock() = Duration::from_millis(700);
    mock.accept_all();
    until(async || mock.received().len() > 2).await;
    send_under_short_retention(&world, &mock, 31).await;
}

/// Sends two messages per second from this offset on. The log keeps only the last ten seconds.
async fn send_under_short_retention(world: &World, mock: &Mock, first: u64) {
    let bodies: Vec<String> = (0..100).map(|number| number.to_string()).collect();
    for (offset, body) in (first..).zip(&bodies) {
        send(&world.hub, "d", body);
        sleep(Duration::from_millis(500)).await;
        if offset > 20 {
            world.hub.trim(0, offset - 20);
        }
    }
    until(async || world.status("out").await["retrying"] == 0).await;
    assert!(mock.received().ends_with(&bodies), "{:?}", mock.received());
}

/// Sends a message of the sender `good`, and returns how long its delivery takes.
async fn latency_of_good_sender(world: &World, mock: &Mock, meanwhile: impl FnOnce()) -> Duration {
    let (sent_at, before) = (Instant::now(), mock.received().len());
    send(&world.hub, "good", "fine");
    meanwhile();
    until(async || mock.received().len() > before).await;
    sent_at.elapsed()
}

#[tokio::test(start_paused = true)]
async fn a_good_sender_does_not_wait_for_each_failing_sender() {
    for retry_after in [None, Some(1), Some(5), Some(300)] {
        let failure = move || match retry_after {
            Some(seconds) => Failure::throttled("429", Some(Duration::from_secs(seconds))),
            None => Failure::endpoint("404"),
        };
        for (senders, was_accepted) in [(3, false), (8, false), (500, false), (500, true)] {
            let (world, mock) = start_isolating(one_by_one(), 1, json!({})).await;
            mock.fail_with("odd", failure);
            let send_odd = |numbers: std::ops::Range<usize>| {
                numbers.for_each(|number| send(&world.hub, &format!("d{number}"), "odd"));
            };
            if was_accepted {
                latency_of_good_sender(&world, &mock, || ()).await;
            }
            send_odd(0..senders);
            for round in 1..=5 {
                sleep(Duration::from_secs(10)).await;
                // A sender that has succeeded before is found even in the middle of failing senders.
                let more = if was_accepted { round * senders..(round + 1) * senders } else { 0..0 };
                let latency = latency_of_good_sender(&world, &mock, || send_odd(more)).await;
                assert!(
                    latency <= Duration::from_secs(15),
                    "{latency:?} behind {senders} with {retry_after:?}"
                );
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_limit_per_minute_refuses_few_requests() {
    let (world, mock) = start_isolating(one_by_one(), 1, json!({})).await;
    let window = Mutex::new((Instant::now(), 0));
    *mock.verdict.lock() = Arc::new(move |_: &str| {
        let ((end, left), now) = (&mut *window.lock(), Instant::now());
        if now >= *end {
            (*end, *left) = (now + Duration::from_secs(60), 30);
        }
        if *left == 0 {
            return Err(Failure::throttled("429", Some(*end - now)));
        }
        *left -= 1;
        Ok(())
    });
    (0..300).for_each(|number| send(&world.hub, &format!("d{number}"), "alarm"));
    sleep(Duration::from_secs(620)).await;
    assert!(mock.received().len() == 300 && mock.calls() <= 2 * 300, "{} calls", mock.calls());
}

#[tokio::test(start_paused = true)]
async fn a_replay_with_wider_routes_skips_no_output_that_has_the_id_of_a_document() {
    for failure in [Failure::refused("400"), Failure::endpoint("404")] {
        let route = |least: u32| json!({ "each": "$body.all", "condition": format!("$item >= {least}"), "select": "$item AS n" });
        let (world, mock) = start_isolating(Limits::default(), 1, route(20)).await;
        mock.fail_on("99", failure);
        send_all(&world.hub, "gateway", &[r#"{"all":[10,99,20]}"#, r#"{"all":[11,99,21]}"#]);
        send(&world.hub, "witness", r#"{"all":[30]}"#);
        until(async || parked(&world).await.len() >= 2).await;
        world.configure(routing(route(10)));
        let replay = json!({ "sinceMs": 3_600_000 });
        assert_eq!(post(&world, "replay", replay).await.0, 200);
        sleep(Duration::from_secs(10)).await;
        mock.accept_all();
        let has_arrived = |n: &u32| mock.received().contains(&json!({ "n": n }).to_string());
        until(async || [10, 11, 20, 21].iter().all(has_arrived)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_sender_that_is_always_slow_is_served_apart() {
    let (world, mock) = start_isolating(Limits { lanes: 2, ..one_by_one() }, 1, json!({})).await;
    let arrived = || mock.received().iter().filter(|body| *body == "fine").count();
    send(&world.hub, "slow", "lazy");
    mock.expect(&["lazy"]).await;
    for second in 0..100 {
        send(&world.hub, "slow", "lazy");
        (0..4).for_each(|number| send(&world.hub, &format!("d{number}"), "fine"));
        sleep(Duration::from_secs(1)).await;
        assert!(arrived() + 4 * 8 >= 4 * second, "{} messages after {second} s", arrived());
    }
    until(async || mock.received().len() == 501).await;
}

#[tokio::test(start_paused = true)]
async fn a_short_overload_repeats_the_whole_batch_and_tries_no_other_sender() {
    let (world, mock) = start_isolating(Limits::default(), 1, json!({})).await;
    mock.fail_on("", Failure::throttled("503", None));
    (0..50).for_each(|number| send(&world.hub, &format!("d{number}"), "alarm"));
    until(async || mock.calls() == 2).await;
    sleep(Duration::from_millis(10)).await;
    mock.accept_all();
    until(async || mock.received().len() == 50).await;
    assert_eq!(mock.calls(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_sender_that_always_causes_an_overload_is_found_in_its_batch() {
    for retry_after in [None, Some(Duration::from_secs(1)), Some(Duration::from_secs(3000))] {
        let (world, mock) = start_isolating(Limits::default(), 1, json!({})).await;
        mock.fail_with("odd", move || Failure::throttled("503", retry_after));
        let started = Instant::now();
        (0..50).for_each(|number| {
            send(&world.hub, &format!("d{number}"), if number == 20 { "odd" } else { "fine" })
        });
        until(async || mock.received().len() == 49).await;
        assert!(started.elapsed() < Duration::from_secs(45), "{:?} with {retry_after:?}", started.elapsed());
        until(async || world.status("out").await["retrying"] == 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_after_is_waited_for_once() {
    let (world, mock) = start_isolating(one_by_one(), 4, json!({})).await;
    let opens = Instant::now() + Duration::from_secs(40);
    *mock.verdict.lock() = Arc::new(move |_: &str| match opens.checked_duration_since(Instant::now()) {
        Some(left) => Err(Failure::throttled("429", Some(left + Duration::from_secs(4)))),
        None => Ok(()),
    });
    (0..200).for_each(|number| send(&world.hub, &format!("d{number}"), "alarm"));
    until(async || mock.received().len() == 200).await;
    assert!(opens.elapsed() < Duration::from_secs(20), "{:?}", opens.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_recent_failure_is_not_retried_behind_senders_that_always_fail() {
    let (world, mock) = start_isolating(one_by_one(), 16, json!({})).await;
    mock.fail_on("retired", Failure::endpoint("404"));
    (0..300).for_each(|number| send(&world.hub, &format!("retired{number}"), "retired"));
    (0..300).for_each(|number| send(&world.hub, &format!("good{number}"), "fine"));
    until(async || world.status("out").await["retrying"] == 300).await;
    sleep(Duration::from_secs(120)).await;

    let repaired = Instant::now() + Duration::from_secs(5);
    *mock.verdict.lock() = Arc::new(move |body: &str| match body {
        "retired" => Err(Failure::endpoint("404")),
        "brief" if Instant::now() < repaired => Err(Failure::endpoint("409")),
        _ => Ok(()),
    });
    for number in 0..4 {
        send(&world.hub, &format!("brief{number}"), "brief");
    }
    (0..20).for_each(|number| send(&world.hub, &format!("good{number}"), "fine"));
    until(async || mock.received().iter().filter(|body| *body == "brief").count() == 4).await;
    assert!(repaired.elapsed() < Duration::from_secs(15), "{:?}", repaired.elapsed());
}
