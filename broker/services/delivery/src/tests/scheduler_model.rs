//! The scheduler's parts, and then the whole service, with seeded failures against simple models.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_routes::Position;
use fleetline_types::Term;

use super::*;
use crate::parked::{Cursor, ParkedId, Queue, sender_of};
use crate::scheduler::lane::Lane;
use crate::scheduler::schedule::{FIRST_ATTEMPTS_MAX, RETRIES_MAX, Schedule};
use crate::testkit::output;

struct Dice(u64);

impl Dice {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}

#[test]
fn a_lane_finds_exactly_the_refused_outputs_in_few_calls() {
    let outputs: Vec<Output> = (0..512).map(|offset| output(offset, "d", "{}")).collect();
    for seed in 0..200 {
        let mut dice = Dice(seed);
        let one_in = 1 << dice.below(10);
        let bad: Vec<usize> = (0..512).filter(|_| dice.below(one_in) == 0).collect();
        let (mut lane, mut found, mut calls) = (Lane::new(outputs.clone()), Vec::new(), 0);
        while !lane.rest().is_empty() {
            calls += 1;
            let (start, count) = (lane.finished, lane.offered().len());
            match bad.iter().find(|at| (start..start + count).contains(at)) {
                None => lane.delivered(count),
                Some(_) if count == 1 => {
                    found.push(start);
                    lane.pass();
                }
                Some(at) => {
                    let failure = if seed % 2 == 0 {
                        Failure::refused_at(at - start, "")
                    } else {
                        Failure::refused("")
                    };
                    lane.split(count, &failure, None);
                }
            }
        }
        assert_eq!(found, bad, "seed {seed}");
        assert!(calls <= (1 + 20 * bad.len()).min(3 * 512), "seed {seed}: {calls} calls for {}", bad.len());
    }
}

fn queue(sender_hash: u64, has_failed: bool, parked_ms: u64, due_ms: u64) -> Queue {
    Queue { held_sender: None, sender_hash, has_failed, parked_ms, due_ms }
}

#[test]
fn hanging_retries_leave_jobs_for_every_other_queue() {
    for seed in 0..50 {
        let (mut dice, mut schedule) = (Dice(seed), Schedule::default());
        let mut left: BTreeMap<u64, bool> = (0..100).map(|sender| (sender, dice.below(2) == 0)).collect();
        let mut running: Vec<Queue> = Vec::new();
        while left.values().any(|has_failed| !has_failed) {
            schedule
                .set_due(left.iter().map(|(sender, has_failed)| queue(*sender, *has_failed, 0, 0)).collect());
            running.extend(std::iter::from_fn(|| {
                schedule.newest_failure().and_then(|_| schedule.start_retry())
            }));
            running.extend(std::iter::from_fn(|| schedule.start_first_attempt()));
            let senders: BTreeSet<u64> = running.iter().map(|queue| queue.sender_hash).collect();
            let retries = running.iter().filter(|queue| queue.has_failed).count();
            assert!(
                senders.len() == running.len() && running.len() - retries <= FIRST_ATTEMPTS_MAX,
                "seed {seed}"
            );
            assert!(retries <= RETRIES_MAX, "seed {seed}");
            let ended = running.remove(running.iter().position(|queue| !queue.has_failed).unwrap());
            left.remove(&ended.sender_hash);
            schedule.end_queue(&ended);
        }
    }
}

#[test]
fn recent_failures_are_retried_first_and_no_retry_waits_forever() {
    let (mut schedule, mut due_ms, mut retries) = (Schedule::default(), [0; 20], [0; 20]);
    for now_ms in 1..=100 {
        schedule
            .set_due((0..20).map(|sender| queue(sender, true, sender, due_ms[sender as usize])).collect());
        let retry = schedule.start_retry().unwrap();
        due_ms[retry.sender_hash as usize] = now_ms;
        retries[retry.sender_hash as usize] += 1;
        schedule.end_queue(&retry);
    }
    assert!(retries[19] >= 75 && !retries.contains(&0), "{retries:?}");
}

#[test]
fn each_cursor_is_served_while_others_never_catch_up() {
    for seed in 0..50 {
        let (mut dice, mut schedule) = (Dice(seed), Schedule::default());
        let mut starts: Vec<u64> = (0..10).map(|_| dice.below(1_000_000)).collect();
        let first = starts.clone();
        for _ in 0..starts.len() {
            let cursor = |(at, offset): (usize, &u64)| Cursor {
                sender: at.to_string(),
                start: ParkedId { offset: *offset, ..ParkedId::default() },
                end: u64::MAX,
                messages: 1,
                needs_copies: false,
            };
            let cursors = schedule.start_read(|| starts.iter().enumerate().map(cursor).collect()).unwrap();
            assert!(schedule.start_read(|| cursors.clone()).is_none());
            let next = cursors[0].start.offset + 100;
            let served = cursors.into_iter().filter(|cursor| cursor.start.offset < next);
            let senders: Vec<String> = served.map(|cursor| cursor.sender).collect();
            schedule.start_round(&senders, next);
            senders.iter().for_each(|sender| starts[sender.parse::<usize>().unwrap()] = next);
            schedule.end_round(&senders);
        }
        assert!(starts.iter().zip(first).all(|(now, first)| *now > first), "seed {seed}");
    }
}

#[derive(Clone, Copy)]
enum Fault {
    Refused,
    /// It is accepted after three seconds.
    Slow,
    /// These fail until that time.
    Error(Instant),
    Throttled(Instant),
    Hangs(Instant),
}

/// A destination with a fault for some bodies. It stores positions if its limits say so, and then loses some answers.
struct Seeded {
    limits: Limits,
    faults: Mutex<BTreeMap<String, Fault>>,
    down_until: Mutex<Instant>,
    dice: Mutex<Dice>,
    /// By sender. The partition's position has no sender.
    positions: Mutex<BTreeMap<Option<String>, Position>>,
    stored: Mutex<BTreeMap<String, Vec<String>>>,
}

impl Seeded {
    /// How long the answer takes after the outputs were accepted.
    async fn judge(&self, outputs: &[Output]) -> Result<Duration, Failure> {
        sleep(Duration::from_millis(5)).await;
        if Instant::now() < *self.down_until.lock() {
            return Err(Failure::endpoint("down"));
        }
        let mut delay = Duration::ZERO;
        for output in outputs {
            let (fault, now) = (self.faults.lock().get(&body_of(output)).copied(), Instant::now());
            match fault {
                Some(Fault::Refused) => return Err(Failure::refused("400")),
                Some(Fault::Slow) => delay = Duration::from_secs(3),
                Some(Fault::Error(end)) if now < end => return Err(Failure::endpoint("404")),
                Some(Fault::Throttled(end)) if now < end => {
                    return Err(Failure::throttled("429", Some(end - now)));
                }
                Some(Fault::Hangs(end)) if now < end => {
                    sleep(Duration::from_secs(30)).await;
                    return Err(Failure::endpoint("timed out"));
                }
                _ => {}
            }
        }
        Ok(delay)
    }
}

#[async_trait]
impl Destination for Seeded {
    fn limits(&self) -> Limits {
        self.limits
    }

    async fn deliver(&self, batch: Batch<'_>) -> Result<(), Failure> {
        let has_position = self.limits.stores_positions && (batch.is_held || !batch.is_resend);
        let key = batch.is_held.then(|| sender_of(&batch.outputs[0]).into_owned());
        let position = self.positions.lock().get(&key).copied().filter(|_| has_position).unwrap_or_default();
        let new = &batch.outputs[batch.outputs.partition_point(|output| position.covers(output))..];
        let delay = self.judge(new).await?;
        // A database rolls a cancelled call back, but a webhook has acted before it answers.
        let (before, after) =
            if self.limits.lanes == 1 { (delay, Duration::ZERO) } else { (Duration::ZERO, delay) };
        sleep(before).await;
        for output in new {
            self.stored.lock().entry(sender_of(output).into_owned()).or_default().push(body_of(output));
        }
        if let Some(last) = new.last().filter(|_| has_position) {
            self.positions.lock().insert(key, Position::after(last));
        }
        sleep(after).await;
        if has_position && self.dice.lock().below(20) == 0 {
            Err(Failure::endpoint("no answer"))
        } else {
            Ok(())
        }
    }

    async fn rehearse(&self, batch: Batch<'_>) -> Result<(), Failure> {
        let delay = self.judge(batch.outputs).await?;
        sleep(delay).await;
        Ok(())
    }

    async fn release(&self, _: PartitionId, _: Term, output: Position) -> Result<(), Failure> {
        let is_stored = self.positions.lock().get(&None).is_some_and(|position| position.is_past(output));
        if is_stored { Err(Failure::endpoint("stored already")) } else { Ok(()) }
    }
}

/// The model: each sender's outputs arrive once and in order, except for the refused outputs, which are the dead letters.
async fn run_seed(seed: u64, limits: Limits) {
    let mut dice = Dice(seed);
    let seeded = Arc::new(Seeded {
        limits,
        faults: Mutex::default(),
        down_until: Mutex::new(Instant::now()),
        dice: Mutex::new(Dice(!seed)),
        positions: Mutex::default(),
        stored: Mutex::default(),
    });
    let opened = seeded.clone();
    let opener =
        move |_: Context, _: &EndpointKind| -> Result<Sink, String> { Ok(Sink::Batches(opened.clone())) };
    let hub = memory_hub(2, 1);
    let world = World::with_opener(hub, 2, DeliveryOptions::default(), Arc::new(opener));
    world.configure(routing(json!({ "each": "$body.all", "select": "$item AS n" })));
    sleep(Duration::from_secs(1)).await;

    let (mut expected, mut refused) = (BTreeMap::<String, Vec<String>>::new(), 0);
    let failover = dice.below(100);
    for message in 0..100 {
        let sender = format!("d{}", dice.below(6));
        let items: Vec<u64> = (0..=dice.below(3)).map(|item| message * 10 + item).collect();
        for item in &items {
            let (body, end) =
                (json!({ "n": item }).to_string(), Instant::now() + Duration::from_secs(dice.below(20)));
            let faults =
                [Fault::Refused, Fault::Slow, Fault::Error(end), Fault::Throttled(end), Fault::Hangs(end)];
            let fault = faults.get(dice.below(60) as usize).copied();
            seeded.faults.lock().extend(fault.map(|fault| (body.clone(), fault)));
            match fault {
                Some(Fault::Refused) => refused += 1,
                _ => expected.entry(sender.clone()).or_default().push(body),
            }
        }
        send(&world.hub, &sender, &json!({ "all": items }).to_string());
        if dice.below(50) == 0 {
            *seeded.down_until.lock() = Instant::now() + Duration::from_secs(dice.below(10));
        }
        // Without positions, a failover repeats messages.
        if message == failover && limits.stores_positions {
            world.fail_over(1, 2);
        }
        sleep(Duration::from_millis(dice.below(3) * dice.below(1000))).await;
    }
    until(async || {
        let status = world.status("out").await;
        status["backlog"] == 0 && status["retrying"] == 0
    })
    .await;
    assert_eq!(*seeded.stored.lock(), expected, "seed {seed} with {limits:?}");
    let status = world.status("out").await;
    assert_eq!(
        (&status["deadLetters"], &status["lost"]),
        (&json!(refused), &json!(0)),
        "seed {seed} with {limits:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn each_output_arrives_once_and_in_order_or_is_a_dead_letter() {
    let batches = Limits { call_timeout: Some(Duration::from_secs(1)), ..Limits::default() };
    for seed in 8..12 {
        run_seed(seed, Limits { batch_outputs: 1, lanes: 8, ..batches }).await;
        run_seed(seed, Limits { batch_outputs: 10, lanes: 2, ..batches }).await;
        run_seed(seed, batches).await;
        run_seed(seed, Limits { stores_positions: true, ..batches }).await;
    }
}

/// What limits a receiver.
#[derive(Clone, Copy, Debug)]
enum Capacity {
    /// It takes this many requests per second, and answers the others with 429, which may have a `Retry-After` of a second.
    Rate(u32, bool),
    /// It has this many workers, each of which needs this many milliseconds. It also handles a request that has timed out.
    Workers(usize, u64),
}

/// A receiver that accepts all messages, as far as its capacity allows.
struct Limited {
    limits: Limits,
    capacity: Capacity,
    dice: Mutex<Dice>,
    /// The requests that its rate allows now, and the time of that count.
    allowance: Mutex<(f64, Instant)>,
    /// When each worker has finished its requests.
    busy_until: Mutex<Vec<Instant>>,
    requests: AtomicUsize,
    /// The handled requests, and when the latest of them was finished.
    handled: Mutex<(Vec<Vec<String>>, Instant)>,
}

#[async_trait]
impl Destination for Limited {
    fn limits(&self) -> Limits {
        self.limits
    }

    async fn deliver(&self, batch: Batch<'_>) -> Result<(), Failure> {
        self.requests.fetch_add(1, Ordering::SeqCst);
        let network = Duration::from_millis(2 + self.dice.lock().below(8));
        sleep(network).await;
        let now = Instant::now();
        let finished = match self.capacity {
            Capacity::Rate(rate, names_pause) => {
                let (mut allowance, rate) = (self.allowance.lock(), f64::from(rate));
                *allowance = ((allowance.0 + (now - allowance.1).as_secs_f64() * rate).min(rate), now);
                if allowance.0 < 1.0 {
                    return Err(Failure::throttled("429", names_pause.then_some(Duration::from_secs(1))));
                }
                allowance.0 -= 1.0;
                now
            }
            Capacity::Workers(_, time_ms) => {
                let mut workers = self.busy_until.lock();
                let worker = workers.iter_mut().min().unwrap();
                *worker = now.max(*worker) + Duration::from_millis(time_ms);
                *worker
            }
        };
        {
            let (requests, last) = &mut *self.handled.lock();
            requests.push(batch.outputs.iter().map(body_of).collect());
            *last = finished.max(*last);
        }
        let answer = tokio::time::sleep_until(finished);
        tokio::time::timeout(Duration::from_secs(30), answer)
            .await
            .map_err(|_| Failure::endpoint("timed out"))
    }
}

/// Three nodes deliver a backlog from 200 senders. The model: each message arrives once and in order, in at most 1.2 times the
/// time that the receiver needs for those requests, and under 5 % of the requests are refused. Returns the handled requests.
async fn drain_backlog(seed: u64, capacity: Capacity, batch_outputs: usize, messages: usize) -> usize {
    let (workers, requests_per_second) = match capacity {
        Capacity::Rate(rate, _) => (0, f64::from(rate)),
        Capacity::Workers(workers, time_ms) => (workers, workers as f64 * 1000.0 / time_ms as f64),
    };
    let (lanes, call_timeout) = (if batch_outputs == 1 { 32 } else { 2 }, Some(Duration::from_secs(1)));
    let receiver = Arc::new(Limited {
        limits: Limits { batch_outputs, lanes, call_timeout, ..Limits::default() },
        capacity,
        dice: Mutex::new(Dice(!seed)),
        allowance: Mutex::new((requests_per_second, Instant::now())),
        busy_until: Mutex::new(vec![Instant::now(); workers]),
        requests: AtomicUsize::new(0),
        handled: Mutex::new((Vec::new(), Instant::now())),
    });
    let opened = receiver.clone();
    let opener =
        move |_: Context, _: &EndpointKind| -> Result<Sink, String> { Ok(Sink::Batches(opened.clone())) };
    let hub = memory_hub(3, 6);
    (0..6).for_each(|number| hub.lead(PartitionId(number), Some(u64::from(number % 3) + 1)));
    let world = World::with_opener(hub, 3, DeliveryOptions::default(), Arc::new(opener));
    world.configure(routing(json!({})));
    sleep(Duration::from_secs(1)).await;

    let (mut dice, started) = (Dice(seed), Instant::now());
    let mut sent: Vec<String> =
        (0..messages).map(|number| format!("{:03} {number}", dice.below(200))).collect();
    sent.iter().for_each(|body| send(&world.hub, &body[..3], body));
    until(async || receiver.handled.lock().0.iter().map(Vec::len).sum::<usize>() >= messages).await;
    until(async || world.status("out").await["delivered"].as_u64() >= Some(messages as u64)).await;
    let (handled, last) = receiver.handled.lock().clone();
    let (requests, seconds) = (receiver.requests.load(Ordering::SeqCst), (last - started).as_secs_f64());
    let case = format!(
        "seed {seed}, {capacity:?}: {} of {requests} requests handled in {seconds:.1} s",
        handled.len()
    );
    let mut received = handled.concat();
    // These sorts are stable, so they keep the order of each sender.
    received.sort_by_key(|body| body[..3].to_owned());
    sent.sort_by_key(|body| body[..3].to_owned());
    assert!(received == sent, "{case}");
    assert!(seconds <= 1.2 * handled.len() as f64 / requests_per_second, "{case}");
    assert!((requests - handled.len()) * 20 < requests, "{case}");
    handled.len()
}

#[tokio::test(start_paused = true)]
async fn a_backlog_follows_the_rate_of_its_receiver() {
    for (seed, names_pause) in [(0, false), (1, true)] {
        drain_backlog(seed, Capacity::Rate(1, names_pause), 1, 300).await;
        drain_backlog(seed, Capacity::Rate(100, names_pause), 1, 4000).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_rate_limit_keeps_batches_full() {
    for (seed, names_pause) in [(0, false), (1, true)] {
        let requests = drain_backlog(seed, Capacity::Rate(1, names_pause), 20, 4000).await;
        assert!(requests <= 4000 / 20 * 6 / 5, "seed {seed}: {requests} requests");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_receiver_is_kept_busy_and_gets_no_repeats() {
    for seed in 0..2 {
        drain_backlog(seed, Capacity::Workers(1, 1000), 1, 100).await;
        drain_backlog(seed, Capacity::Workers(1, 400), 1, 200).await;
        drain_backlog(seed, Capacity::Workers(4, 2000), 1, 400).await;
    }
}
