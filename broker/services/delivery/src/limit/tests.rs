//! Seeded simulations of the limits of several nodes against one receiver, in virtual time.

use std::sync::atomic::{AtomicUsize, Ordering};

use fleetline_runtime::rpc::Router;
use futures::FutureExt;
use futures::future::join_all;
use tokio::sync::Semaphore;
use tokio::time::{sleep, sleep_until, timeout};

use super::*;
use crate::failure::RETRY;
use crate::testkit::memory_hub;

const OPEN_MAX: usize = 32;
const TIMEOUT: Duration = Duration::from_secs(30);

fn seconds(count: f64) -> Duration {
    Duration::from_secs_f64(count)
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    /// This many workers share one queue, and need this many seconds for a request.
    Workers(usize, f64),
    /// Any number of requests at once, each of which takes this many seconds, give or take 30 %.
    Parallel(f64),
    /// A token bucket with its rate and its size.
    Bucket(f64, f64),
    /// This many requests in each second of the clock.
    FixedWindow(f64),
    /// It answers 503 between these seconds.
    Outage(f64, f64),
    /// It answers this share of the requests with 503, whatever their rate is.
    Flaky(f64),
}

struct Receiver {
    kind: Kind,
    has_retry_after: bool,
    started: Instant,
    seed: Mutex<u64>,
    /// The requests that it still takes, and the second at which that was computed.
    allowance: Mutex<(f64, f64)>,
    workers: Arc<Semaphore>,
    requests: AtomicUsize,
}

impl Receiver {
    fn new(kind: Kind, has_retry_after: bool, seed: u64) -> Receiver {
        let workers = if let Kind::Workers(count, _) = kind { count } else { 0 };
        Receiver {
            kind,
            has_retry_after,
            started: Instant::now() - seconds(0.27 * (seed % 4) as f64),
            seed: Mutex::new(seed),
            allowance: Mutex::new((0.0, -1000.0)),
            workers: Arc::new(Semaphore::new(workers)),
            requests: AtomicUsize::new(0),
        }
    }

    /// A number from 0 to 1.
    fn random(&self) -> f64 {
        let mut seed = self.seed.lock();
        *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (*seed >> 33) as f64 / (1_u64 << 31) as f64
    }

    /// Takes a request from the allowance, which `refill` first brings up to date.
    fn take(&self, refill: impl Fn(f64, f64, f64) -> f64) -> bool {
        let (now, mut allowance) = (self.started.elapsed().as_secs_f64(), self.allowance.lock());
        let left = refill(allowance.0, allowance.1, now);
        *allowance = (if left >= 1.0 { left - 1.0 } else { left }, now);
        left >= 1.0
    }

    async fn answer(&self) -> Result<(), Failure> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        sleep(seconds(0.003 + 0.004 * self.random())).await;
        let is_accepted = match self.kind {
            Kind::Workers(_, time) => {
                // A request stays in the queue after its client has given up.
                let workers = self.workers.clone();
                let work = tokio::spawn(async move {
                    let _worker = workers.acquire().await;
                    sleep(seconds(time)).await;
                });
                return timeout(TIMEOUT, work).await.map(drop).map_err(|_| Failure::TimedOut("30 s".into()));
            }
            Kind::Parallel(time) => sleep(seconds(time * (0.7 + 0.6 * self.random()))).map(|()| true).await,
            Kind::Bucket(rate, size) => self.take(|left, then, now| size.min(left + (now - then) * rate)),
            Kind::FixedWindow(count) => {
                self.take(|left, then, now| if now.floor() > then.floor() { count } else { left })
            }
            Kind::Outage(from, until) => !(from..until).contains(&self.started.elapsed().as_secs_f64()),
            Kind::Flaky(share) => self.random() >= share,
        };
        sleep(seconds(0.004)).await;
        if is_accepted {
            Ok(())
        } else {
            Err(Failure::throttled("busy", self.has_retry_after.then(|| seconds(1.0))))
        }
    }
}

/// The limits of one endpoint on connected nodes, and the nodes.
fn limits(nodes: u64) -> (Vec<Arc<Limit>>, Vec<Arc<dyn Cluster>>) {
    let hub = memory_hub(nodes, 1);
    let start = |node| {
        let cluster: Arc<dyn Cluster> = hub.node(node);
        let limit = Limit::new("out");
        limit.attach(&cluster);
        limit.configure(OPEN_MAX, Duration::ZERO);
        Router::new(ServiceId::DELIVERY, Arc::downgrade(&limit))
            .on(PACE, |limit: Arc<Limit>, _, (_, ask): (String, Ask)| async move { Ok(limit.pace(&ask)) })
            .serve(&*cluster);
        (limit, cluster)
    };
    (1..=nodes).map(start).unzip()
}

async fn deliver(limit: &Arc<Limit>, receiver: &Receiver) {
    let (mut attempt, mut retry) = (Attempt::First, RETRY);
    loop {
        let permit = limit.admit(attempt).await;
        let outcome = receiver.answer().await;
        permit.finish(&outcome);
        let Err(failure) = outcome else { return };
        sleep(failure.pause(&mut retry)).await;
        attempt = Attempt::Repeat;
    }
}

/// Delivers a backlog, of which each node has an equal part. Returns the seconds, and the share of wasted requests.
async fn drain(limits: &[Arc<Limit>], receiver: Receiver, messages: usize) -> (f64, f64) {
    let (receiver, started) = (Arc::new(receiver), Instant::now());
    let mut lanes = Vec::new();
    for limit in limits {
        let left = Arc::new(Semaphore::new(messages / limits.len()));
        for _ in 0..OPEN_MAX {
            let (limit, receiver, left) = (limit.clone(), receiver.clone(), left.clone());
            lanes.push(tokio::spawn(async move {
                while left.forget_permits(1) == 1 {
                    deliver(&limit, &receiver).await;
                }
            }));
        }
    }
    assert!(join_all(lanes).await.iter().all(Result::is_ok));
    let requests = receiver.requests.load(Ordering::Relaxed);
    (started.elapsed().as_secs_f64(), (requests - messages) as f64 / requests as f64)
}

/// Checks that each backlog needs at most 1.2 times its ideal seconds, and wastes less than this share of the requests.
async fn check(cases: &[(Kind, usize, f64)], nodes: &[u64], retry_after: &[bool], waste_max: f64) {
    let (mut results, mut is_met) = (String::new(), true);
    for (seed, (kind, messages, ideal_s)) in (0..).zip(cases) {
        for (nodes, has_retry_after) in nodes.iter().flat_map(|n| retry_after.iter().map(move |r| (*n, *r))) {
            let (limits, _nodes) = limits(nodes);
            let receiver = Receiver::new(*kind, has_retry_after, seed + nodes);
            let (time_s, waste) = drain(&limits, receiver, *messages).await;
            is_met &= time_s <= 1.2 * ideal_s && waste < waste_max;
            let (ratio, percent) = (time_s / ideal_s, waste * 100.0);
            results +=
                &format!("{kind:?}, {nodes} nodes, {has_retry_after}: {ratio:.2} times, {percent:.1} %\n");
        }
    }
    assert!(is_met, "{results}");
}

#[tokio::test(start_paused = true)]
async fn one_request_per_second_is_found() {
    let cases = [Kind::Bucket(1.0, 1.0), Kind::FixedWindow(1.0)].map(|kind| (kind, 300, 300.0));
    check(&cases, &[1, 2, 3, 4, 5], &[false, true], 0.05).await;
}

#[tokio::test(start_paused = true)]
async fn a_token_bucket_of_100_requests_per_second_is_found() {
    let cases = [Kind::Bucket(100.0, 100.0), Kind::Bucket(100.0, 10.0)].map(|kind| (kind, 6000, 60.0));
    check(&cases, &[3], &[false, true], 0.05).await;
}

#[tokio::test(start_paused = true)]
async fn a_window_of_100_requests_per_second_is_found() {
    check(&[(Kind::FixedWindow(100.0), 6000, 60.0)], &[1, 3, 5], &[false, true], 0.05).await;
}

#[tokio::test(start_paused = true)]
async fn workers_are_kept_busy_without_a_timeout() {
    let cases = [(1, 1.0), (1, 0.4), (4, 2.0), (16, 1.0)]
        .map(|(count, time)| (Kind::Workers(count, time), 600, 600.0 * time / count as f64));
    check(&cases, &[1, 3, 5], &[false], 0.001).await;
}

#[tokio::test(start_paused = true)]
async fn a_parallel_receiver_gets_all_requests_that_a_node_may_open() {
    // 100 round trips with all requests open. Above ten seconds, the window needs up to a dozen to grow.
    let cases = [0.01, 2.0, 15.0].map(|time| (Kind::Parallel(time), 100 * OPEN_MAX, 100.0 * (time + 0.011)));
    check(&cases, &[1], &[false], 0.001).await;
}

#[tokio::test(start_paused = true)]
async fn an_outage_gets_few_requests_and_the_full_speed_returns() {
    for (nodes, has_retry_after) in [(1, false), (3, false), (3, true)] {
        let (limits, _nodes) = limits(nodes);
        let (time_s, waste) =
            drain(&limits, Receiver::new(Kind::Outage(0.2, 120.0), has_retry_after, 0), 3000).await;
        // Each node wastes its open requests, and then one per second. The last repeats wait for up to a minute.
        let (wasted, allowed) = (3000.0 * waste / (1.0 - waste), nodes as f64 * (OPEN_MAX as f64 + 120.0));
        assert!(time_s < 200.0 && wasted <= allowed, "{nodes} nodes: {time_s} s, {wasted} requests");
        let (time_s, _) = drain(&limits, Receiver::new(Kind::Parallel(0.0), false, 0), 900).await;
        assert!(time_s < 3.0, "{nodes} nodes: {time_s} s after the outage");
    }
}

#[tokio::test(start_paused = true)]
async fn refusals_that_do_not_depend_on_the_rate_do_not_end_the_flow() {
    for seed in 0..4 {
        let (limits, _nodes) = limits(3);
        let (time_s, _) = drain(&limits, Receiver::new(Kind::Flaky(0.05), false, seed), 3000).await;
        assert!(time_s < 60.0, "seed {seed}: {time_s} s");
    }
}

/// Ten senders each have one message per second for two minutes. Returns by how many seconds the last message of a sender from
/// `first_healthy` on is late. The other senders wait apart after four refusals of a message.
async fn delay_of_live_senders(first_healthy: u64, answer: impl Fn(u64) -> Result<(), Failure>) -> f64 {
    let (limits, _nodes) = limits(3);
    let started = Instant::now();
    let send = async |sender: u64| {
        for second in 0..120 {
            sleep_until(started + seconds(f64::from(second))).await;
            let (mut refusals, mut retry) = (0, RETRY);
            loop {
                let attempt = match refusals {
                    0 => Attempt::First,
                    4.. if sender < first_healthy => Attempt::Retry,
                    _ => Attempt::Repeat,
                };
                let mut permit = limits[sender as usize % 2].admit(attempt).await;
                permit.sender = Some(sender);
                sleep(seconds(0.01)).await;
                let outcome = answer(sender);
                permit.finish(&outcome);
                let Err(failure) = outcome else { break };
                sleep(failure.pause(&mut retry)).await;
                refusals += 1;
            }
        }
    };
    let failing = join_all((0..first_healthy).map(&send)).then(|_| std::future::pending::<()>());
    tokio::select! {
        biased;
        () = failing => {}
        _ = join_all((first_healthy..10).map(&send)) => {}
    }
    started.elapsed().as_secs_f64() - 119.0
}

#[tokio::test(start_paused = true)]
async fn throttled_senders_do_not_set_the_rate_of_the_other_senders() {
    let always = |sender| if sender < 3 { Err(Failure::throttled("429", None)) } else { Ok(()) };
    let delay_s = delay_of_live_senders(3, always).await;
    assert!(delay_s < 1.0, "{delay_s} s");
    for retry_after in [None, Some(seconds(3.0))] {
        let allowed_at = Mutex::new(Instant::now());
        let own_limit = |sender| {
            let mut allowed_at = allowed_at.lock();
            if sender == 0 && Instant::now() < *allowed_at {
                return Err(Failure::throttled("429", retry_after));
            }
            if sender == 0 {
                *allowed_at = Instant::now() + seconds(3.0);
            }
            Ok(())
        };
        let delay_s = delay_of_live_senders(1, own_limit).await;
        assert!(delay_s < 1.0, "{retry_after:?}: {delay_s} s");
    }
}

#[tokio::test(start_paused = true)]
async fn a_tenth_of_random_refusals_does_not_delay_live_senders() {
    for seed in 0..8 {
        let receiver = Receiver::new(Kind::Flaky(0.1), false, seed);
        let flaky = |_| if receiver.random() < 0.1 { Err(Failure::throttled("503", None)) } else { Ok(()) };
        let delay_s = delay_of_live_senders(0, flaky).await;
        assert!(delay_s < 3.0, "seed {seed}: {delay_s} s");
    }
}

#[tokio::test(start_paused = true)]
async fn refusals_that_go_on_at_lower_rates_end_the_pacing() {
    for (share, retry_after) in [(0.1, Some(seconds(1.0))), (0.2, None), (0.2, Some(seconds(1.0)))] {
        for seed in 0..4 {
            let receiver = Receiver::new(Kind::Flaky(share), false, seed);
            let refusal = || Err(Failure::throttled("503", retry_after));
            let delay_s =
                delay_of_live_senders(0, |_| if receiver.random() < share { refusal() } else { Ok(()) })
                    .await;
            assert!(delay_s < 10.0, "{share}, {retry_after:?}, seed {seed}: {delay_s} s");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_single_retry_after_among_many_successes_sets_no_rate() {
    let (limits, _nodes) = limits(1);
    drain(&limits, Receiver::new(Kind::Parallel(0.0), false, 0), 200).await;
    for has_rate in [false, true] {
        limits[0].admit(Attempt::First).await.finish(&Err(Failure::throttled("503", Some(seconds(1.0)))));
        sleep(seconds(0.1)).await;
        assert_eq!(limits[0].current().1.is_some(), has_rate);
    }
}

#[tokio::test(start_paused = true)]
async fn the_rate_of_the_setting_applies_to_all_nodes_together() {
    let (limits, _nodes) = limits(3);
    limits.iter().for_each(|limit| limit.configure(OPEN_MAX, seconds(0.1)));
    let (time_s, _) = drain(&limits, Receiver::new(Kind::Parallel(0.0), false, 0), 300).await;
    assert!((29.8..31.0).contains(&time_s), "{time_s} s");
}

#[tokio::test(start_paused = true)]
async fn nodes_that_cannot_ask_the_pacer_limit_themselves() {
    let (mut limits, _nodes) = limits(3);
    limits.remove(0);
    let (time_s, waste) = drain(&limits, Receiver::new(Kind::Bucket(20.0, 20.0), true, 0), 2000).await;
    assert!(time_s < 130.0 && waste < 0.1, "{time_s} s, {waste}");
}

#[tokio::test(start_paused = true)]
async fn failing_senders_leave_the_limit_and_its_room_alone() {
    let (limits, _nodes) = limits(1);
    drain(&limits, Receiver::new(Kind::Parallel(0.0), false, 0), 200).await;
    let limit = &limits[0];
    for failure in [Failure::throttled("429", Some(TIMEOUT)), Failure::TimedOut("30 s".into())] {
        limit.admit(Attempt::Retry).await.finish(&Err(failure));
    }
    let take_all = |attempt| std::iter::from_fn(|| limit.admit(attempt).now_or_never()).collect::<Vec<_>>();
    let (retries, firsts) = (take_all(Attempt::Retry), take_all(Attempt::First));
    assert_eq!((retries.len(), firsts.len(), limit.current()), (OPEN_MAX / 2, OPEN_MAX, (32, None)));
}

#[tokio::test(start_paused = true)]
async fn a_hanging_call_frees_its_room_when_later_calls_succeed() {
    let (limits, _nodes) = limits(1);
    let (_hanging, started) = (limits[0].admit(Attempt::First).await, Instant::now());
    let _second = limits[0].admit(Attempt::First).await;
    assert_eq!(started.elapsed().as_secs(), 0);
    limits[0].admit(Attempt::First).await.finish(&Ok(()));
    assert_eq!(started.elapsed().as_secs(), 4);
    assert!(limits[0].admit(Attempt::First).now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn tokens_go_to_the_highest_rank_and_the_longest_waiter_in_turn() {
    let (limit, order, started) = (Limit::new("out"), Mutex::new(Vec::new()), Instant::now());
    for _ in 0..TOKENS_MAX {
        limit.token(0).await;
    }
    join_all([1, 2, 3, 9, 8].map(|rank| {
        let order = &order;
        limit.token(rank).map(move |()| order.lock().push(rank))
    }))
    .await;
    assert_eq!((order.into_inner(), started.elapsed().as_secs()), (vec![9, 1, 8, 2, 3], 5));
}
