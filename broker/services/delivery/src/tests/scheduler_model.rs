//! The scheduler's parts, and then the whole service, with seeded failures against simple models.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_routes::Position;
use fleetline_types::Term;

use super::*;
use crate::failure_budget::{Budget, SHARED_PAUSE_MAX, SPARE_TOKENS, TOKEN_INTERVAL, TOKENS_MAX};
use crate::parked::{Cursor, ParkedId, Queue, sender_of};
use crate::scheduler::lane::Lane;
use crate::scheduler::schedule::{QUEUES_MAX, RETRIES_MAX, Schedule};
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

#[test]
fn a_budget_allows_one_failure_for_each_answer_and_each_second() {
    for seed in 0..200 {
        let (mut dice, mut now) = (Dice(seed), Instant::now());
        let mut budget = Budget::new(now);
        // The model: this many calls, and one for each interval from that time on.
        let (mut allowed, mut from) = (TOKENS_MAX, now);
        let mut taken = 0;
        for _ in 0..500 {
            now += Duration::from_millis(dice.below(100));
            if let Err(at) = budget.take(now) {
                assert!(at > now, "seed {seed}");
                now = at;
                assert_eq!(budget.take(now), Ok(()), "seed {seed}");
            }
            taken += 1;
            let earned = now.checked_duration_since(from).map_or(0, |time| 1 + time.as_secs() as u32);
            assert!(taken <= allowed + earned, "seed {seed}");
            match dice.below(20) {
                0 => {
                    let pause = Duration::from_secs(1 + dice.below(5));
                    budget.failed(now, Some(pause));
                    assert!(budget.is_failing());
                    (allowed, from, taken) = (SPARE_TOKENS, now + pause.min(SHARED_PAUSE_MAX), 0);
                }
                1..=3 => {
                    budget.answered(now, true);
                    assert!(!budget.is_failing());
                    (allowed, from) = (allowed + 1, from.min(now + TOKEN_INTERVAL));
                }
                _ => budget.failed(now, None),
            }
        }
    }
}

#[test]
fn hanging_retries_leave_jobs_for_every_other_queue() {
    for seed in 0..50 {
        let (mut dice, mut schedule) = (Dice(seed), Schedule::default());
        let mut left: BTreeMap<Arc<str>, usize> =
            (0..100).map(|number| (number.to_string().into(), dice.below(2) as usize)).collect();
        let mut running: Vec<Queue> = Vec::new();
        while left.values().any(|retries| *retries == 0) {
            let queue = |(sender, retries): (&Arc<str>, &usize)| Queue {
                sender: sender.clone(),
                is_held: true,
                retries: *retries,
                due_ms: 0,
            };
            schedule.set_due(left.iter().map(queue).collect());
            running.extend(std::iter::from_fn(|| schedule.start_queue()));
            let senders: BTreeSet<&Arc<str>> = running.iter().map(|queue| &queue.sender).collect();
            assert!(senders.len() == running.len() && running.len() <= QUEUES_MAX, "seed {seed}");
            assert!(running.iter().filter(|queue| queue.is_retry()).count() <= RETRIES_MAX, "seed {seed}");
            let ended = running.remove(running.iter().position(|queue| !queue.is_retry()).unwrap());
            left.remove(&ended.sender);
            schedule.end_queue(&ended);
        }
    }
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
                    return Err(Failure::Endpoint { reason: "429".into(), retry_after: Some(end - now) });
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
