//! What failures cost: the calls that a failing destination gets, and the batches of a sender with refused messages.

use fleetline_types::Feature;

use super::*;

async fn start_isolating(limits: Limits, partitions: u32, route: Value) -> (World, Arc<Mock>) {
    let mock = Mock::new(Limits { call_timeout: Some(Duration::from_secs(1)), ..limits });
    let world = world_with(&mock, 2, partitions);
    world.hub.raise_level(Feature::WaitingSenders.level());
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
            return Err(Failure::Endpoint { reason: "429".into(), retry_after: Some(second) });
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
    mock.fail_on(
        "odd",
        Failure::Endpoint { reason: "429".into(), retry_after: Some(Duration::from_secs(3000)) },
    );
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
async fn a_lone_sender_with_a_full_quota_continues_at_its_next_good_message() {
    let (world, mock) = start_isolating(Limits::default(), 1, json!({})).await;
    mock.fail_on("bad", Failure::refused_at(0, "400"));
    (0..1002).for_each(|_| send(&world.hub, "gateway", "bad"));
    until(async || world.status("out").await["deadLetters"] == 1000).await;
    sleep(Duration::from_secs(120)).await;
    send_all(&world.hub, "gateway", &["1", "2"]);
    mock.expect(&["1", "2"]).await;
    assert_eq!(world.status("out").await["dropped"], 2);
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
