//! One sender can't hold up the others, whatever the error and the kind of destination are.

use std::collections::BTreeMap;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::grid::guid_of;
use fleetline_hub::memory::Fate;
use fleetline_hub::stream::HubError;
use fleetline_routes::Position;
use fleetline_types::{Offset, Term};

use super::*;
use crate::failure::Unfit;
use crate::outlet::Outlet;
use crate::outputs::Outputs;
use crate::owner::Owner;
use crate::parked::backlog::{BACKLOGS, Backlog};
use crate::parked::{ParkedId, Parking, sender_of};
use crate::progress::Progress;
use crate::scheduler::Scheduler;
use crate::testkit::output;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Error,
    Timeout,
    Refusal,
    /// The fault that the body names, as in the campaign with a mixed fleet.
    Named,
}

/// A destination with a fault for the bodies that contain some text. It stores positions if its limits say so.
struct Faulty {
    limits: Limits,
    fault: Mutex<Option<(&'static str, Fault)>>,
    /// By sender. The partition's position has no sender.
    positions: Mutex<BTreeMap<Option<String>, Position>>,
    stored: Mutex<Vec<(String, Instant)>>,
    /// A call that hangs locks the partition's position until its time limit, even if it is cancelled.
    locked_until: Mutex<Option<Instant>>,
}

impl Faulty {
    fn new(limits: Limits, part: &'static str, fault: Fault) -> Arc<Faulty> {
        Arc::new(Faulty {
            limits,
            fault: Mutex::new(Some((part, fault))),
            positions: Mutex::default(),
            stored: Mutex::default(),
            locked_until: Mutex::default(),
        })
    }

    async fn call(&self, outputs: &[Output]) -> Result<(), Failure> {
        sleep(Duration::from_millis(5)).await;
        let fault = *self.fault.lock();
        match fault.filter(|(part, _)| outputs.iter().any(|output| body_of(output).contains(*part))) {
            None => Ok(()),
            Some((_, Fault::Error)) => Err(Failure::endpoint("404")),
            Some((_, Fault::Refusal)) => Err(Failure::refused("400")),
            Some((_, Fault::Timeout)) => {
                sleep(Duration::from_secs(30)).await;
                Err(Failure::endpoint("timed out"))
            }
            Some((part, Fault::Named)) => {
                let body = outputs.iter().map(body_of).find(|body| body.contains(part)).unwrap();
                Err(self.named_failure(&body).await)
            }
        }
    }

    async fn named_failure(&self, body: &str) -> Failure {
        let is_database = self.limits.stores_positions;
        if body.contains("slow") {
            sleep(Duration::from_millis(if is_database { 200 } else { 30_000 })).await;
        }
        if body.contains("invalid") {
            Failure::refused("400")
        } else if body.contains("crash") && !is_database {
            Failure::Suspect("500".into())
        } else {
            Failure::endpoint("404")
        }
    }

    /// When a body was first stored. Waits for that.
    async fn arrival(&self, body: &str) -> Instant {
        let find = || self.stored.lock().iter().find(|(stored, _)| stored == body).map(|(_, at)| *at);
        until(async || find().is_some()).await;
        find().unwrap()
    }

    fn repair(&self) {
        *self.fault.lock() = None;
    }

    /// The stored bodies that contain this text.
    fn bodies(&self, part: &str) -> Vec<String> {
        self.stored.lock().iter().map(|(body, _)| body.clone()).filter(|body| body.contains(part)).collect()
    }

    async fn expect(&self, part: &str, bodies: &[&str]) {
        until(async || self.bodies(part).len() >= bodies.len()).await;
        assert_eq!(self.bodies(part), bodies, "{:?}", self.limits);
    }
}

#[async_trait]
impl Destination for Faulty {
    fn limits(&self) -> Limits {
        self.limits
    }

    fn inspect(&self, output: &Output) -> Result<(), Unfit> {
        if body_of(output) == "empty" { Err(Unfit::Empty) } else { Ok(()) }
    }

    async fn deliver(&self, batch: Batch<'_>) -> Result<(), Failure> {
        let has_position = self.limits.stores_positions && (batch.is_held || !batch.is_resend);
        let key = batch.is_held.then(|| sender_of(&batch.outputs[0]).into_owned());
        let position = self.positions.lock().get(&key).copied().filter(|_| has_position).unwrap_or_default();
        let new = &batch.outputs[batch.outputs.partition_point(|output| position.covers(output))..];
        let locks = has_position && !batch.is_held;
        if locks {
            let limit = batch.call_timeout.unwrap_or(Duration::from_secs(30));
            *self.locked_until.lock() = Some(Instant::now() + limit);
        }
        let outcome = self.call(new).await;
        if locks {
            *self.locked_until.lock() = None;
        }
        outcome?;
        self.stored.lock().extend(new.iter().map(|output| (body_of(output), Instant::now())));
        if let Some(last) = new.last().filter(|_| has_position) {
            self.positions.lock().insert(key, Position::after(last));
        }
        Ok(())
    }

    async fn rehearse(&self, batch: Batch<'_>) -> Result<(), Failure> {
        self.call(batch.outputs).await
    }

    async fn release(&self, _: PartitionId, _: Term, output: Position) -> Result<(), Failure> {
        let locked_until = *self.locked_until.lock();
        if let Some(locked_until) = locked_until {
            tokio::time::sleep_until(locked_until).await;
        }
        let is_stored = self.positions.lock().get(&None).is_some_and(|position| position.is_past(output));
        if is_stored { Err(Failure::endpoint("stored already")) } else { Ok(()) }
    }
}

/// The limits of a webhook, of InfluxDB and of PostgreSQL.
fn kinds() -> [Limits; 3] {
    let call_timeout = Some(Duration::from_secs(1));
    let batches = Limits { call_timeout, ..Limits::default() };
    [Limits { call_timeout, ..one_by_one() }, batches, Limits { stores_positions: true, ..batches }]
}

async fn start_faulty(limits: Limits, part: &'static str, fault: Fault) -> (World, Arc<Faulty>) {
    let faulty = Faulty::new(limits, part, fault);
    let opened = faulty.clone();
    let opener =
        move |_: Context, _: &EndpointKind| -> Result<Sink, String> { Ok(Sink::Batches(opened.clone())) };
    let hub = memory_hub(2, 1);
    let world = World::with_opener(hub, 2, DeliveryOptions::default(), Arc::new(opener));
    world.configure(routing(json!({})));
    sleep(Duration::from_secs(1)).await;
    (world, faulty)
}

async fn counts(world: &World) -> [u64; 3] {
    let status = world.status("out").await;
    ["retrying", "deadLetters", "lost"].map(|name| status[name].as_u64().unwrap())
}

/// Forty devices send four rounds, and two of the devices are odd. Returns the longest delay of a good message in the last round.
async fn run_fleet(world: &World, faulty: &Faulty) -> Duration {
    let mut sent_at = Instant::now();
    for round in 1..=4 {
        sleep(Duration::from_secs(5)).await;
        sent_at = Instant::now();
        for number in 0..40 {
            let device = format!("{}{number:02}", if number % 20 == 7 { "odd" } else { "good" });
            send(&world.hub, &device, &format!("{device}:{round}"));
        }
        until(async || faulty.bodies("good").len() >= 38 * round).await;
    }
    let stored = faulty.stored.lock();
    stored.iter().rfind(|(body, _)| body.contains("good")).unwrap().1 - sent_at
}

#[tokio::test(start_paused = true)]
async fn known_odd_senders_do_not_delay_the_others() {
    for limits in kinds() {
        let (world, faulty) = start_faulty(limits, "nothing", Fault::Error).await;
        let usual = run_fleet(&world, &faulty).await;
        for fault in [Fault::Error, Fault::Timeout, Fault::Refusal] {
            let (world, faulty) = start_faulty(limits, "odd", fault).await;
            let delay = run_fleet(&world, &faulty).await;
            assert!(delay <= usual * 2, "{delay:?} instead of {usual:?} with {fault:?} and {limits:?}");
            if fault == Fault::Refusal {
                until(async || counts(&world).await == [0, 8, 0]).await;
                continue;
            }
            assert_eq!(counts(&world).await, [8, 0, 0], "{fault:?} {limits:?}");
            until(async || issues(&world) == ["endpoint-senders-waiting"]).await;
            assert_eq!(world.status("out").await["health"], "degraded");
            faulty.repair();
            faulty.expect("odd07", &["odd07:1", "odd07:2", "odd07:3", "odd07:4"]).await;
            until(async || issues(&world).is_empty() && counts(&world).await == [0, 0, 0]).await;
            assert_eq!(faulty.bodies("").len(), 160, "{fault:?} {limits:?}");
        }
    }
}

/// Stores another version of the route, which still matches every message.
fn change_route(world: &World, version: usize) {
    world.configure(routing(json!({ "condition": format!("$connectionDeviceId <> 'nobody{version}'") })));
}

/// Sends two messages of the sender `pump`, and returns the delay of the second. The first can arrive as a mere witness.
async fn delay_of_pump(world: &World, faulty: &Faulty) -> Duration {
    let sent_at = Instant::now();
    send_all(&world.hub, "pump", &["pump 1", "pump 2"]);
    faulty.arrival("pump 2").await - sent_at
}

/// Sixty devices send once a second, while the route changes and the leader dies. Every other message of six devices contains
/// `odd` and names a fault. Returns the longest delay of the other devices.
async fn run_mixed_fleet(limits: Limits, failing: &'static str) -> Duration {
    const FAULTS: [&str; 6] = ["invalid", "forbidden", "crash", "invalid", "closed", "slow"];
    let (world, faulty) = start_faulty(limits, failing, Fault::Named).await;
    let mut sent = Vec::new();
    for second in 0..12 {
        if second % 3 == 2 {
            change_route(&world, second);
        }
        if second == 7 {
            world.fail_over(1, 2);
        }
        for number in 0..60 {
            let mut body = format!("{number}:{second}");
            if number % 10 != 7 {
                sent.push((body.clone(), Instant::now()));
            } else if second % 2 == 1 {
                body = format!("{body} odd {}", FAULTS[number / 10]);
            }
            send(&world.hub, &format!("d{number}"), &body);
            sleep(Duration::from_millis(16)).await;
        }
    }
    let mut longest = Duration::ZERO;
    for (body, sent_at) in sent {
        longest = longest.max(faulty.arrival(&body).await - sent_at);
    }
    longest
}

#[tokio::test(start_paused = true)]
async fn a_mixed_fleet_keeps_its_pace_while_routes_and_leaders_change() {
    for limits in [kinds()[0], kinds()[2]] {
        let usual = run_mixed_fleet(limits, "nothing").await;
        let mixed = run_mixed_fleet(limits, "odd").await;
        assert!(mixed < usual + Duration::from_secs(2), "{mixed:?} instead of {usual:?} with {limits:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_of_routes_does_not_end_the_search_for_a_witness() {
    let (world, faulty) = start_faulty(kinds()[0], "odd", Fault::Timeout).await;
    send(&world.hub, "odd", "odd");
    for version in 0..8 {
        sleep(Duration::from_secs(1)).await;
        change_route(&world, version);
    }
    assert!(delay_of_pump(&world, &faulty).await < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn a_witness_ends_a_hanging_probe() {
    let (world, faulty) = start_faulty(kinds()[0], "odd", Fault::Named).await;
    send_all(&world.hub, "odd", &["odd crash", "odd slow"]);
    sleep(Duration::from_secs(15)).await;
    assert!(delay_of_pump(&world, &faulty).await < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn a_node_without_measurements_cancels_a_hanging_call_when_other_calls_are_fast() {
    let (world, faulty) = start_faulty(kinds()[0], "odd", Fault::Timeout).await;
    send(&world.hub, "odd", "odd");
    (0..60).for_each(|number| send(&world.hub, &format!("d{number}"), "good"));
    assert!(delay_of_pump(&world, &faulty).await < Duration::from_secs(2));
    let started = Instant::now();
    send(&world.hub, "meter", "later");
    assert!(faulty.arrival("later").await - started < Duration::from_secs(2));
}

#[tokio::test(start_paused = true)]
async fn hanging_queues_leave_calls_for_the_queues_of_other_senders() {
    let (world, faulty) = start_faulty(kinds()[0], "odd", Fault::Named).await;
    (0..40).for_each(|number| send(&world.hub, &format!("d{number}"), "odd slow"));
    until(async || {
        send(&world.hub, "meter", "good");
        counts(&world).await == [40, 0, 0]
    })
    .await;
    sleep(Duration::from_secs(60)).await;
    send(&world.hub, "pump", "odd invalid");
    until(async || counts(&world).await == [40, 1, 0]).await;
    assert!(delay_of_pump(&world, &faulty).await < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_suspects_the_senders_of_dead_letters_first() {
    let (world, faulty) = start_faulty(kinds()[2], "odd", Fault::Refusal).await;
    send(&world.hub, "odd", "odd 1");
    until(async || counts(&world).await == [0, 1, 0]).await;
    sleep(Duration::from_secs(3)).await;
    world.fail_over(1, 2);
    sleep(Duration::from_secs(3)).await;

    let sent_at = Instant::now();
    send(&world.hub, "odd", "odd 2");
    (0..128).for_each(|number| send(&world.hub, "pump", &format!("good {number}")));
    // A call takes 5 ms, and halving would need nine calls.
    assert!(faulty.arrival("good 127").await - sent_at < Duration::from_millis(40));
}

#[tokio::test(start_paused = true)]
async fn an_outage_parks_nothing() {
    for limits in kinds() {
        let (world, faulty) = start_faulty(limits, "", Fault::Error).await;
        (0..20).for_each(|number| send(&world.hub, &format!("d{}", number % 10), &format!("{number}")));
        sleep(Duration::from_secs(120)).await;
        world.hub.advance(2 * 60 * 60 * 1000);
        sleep(Duration::from_secs(120)).await;
        assert_eq!((counts(&world).await, issues(&world)), ([0; 3], vec!["endpoint-failing".to_owned()]));
        faulty.repair();
        until(async || faulty.bodies("").len() >= 20 && counts(&world).await == [0; 3]).await;
        assert_eq!(faulty.bodies("").len(), 20, "{limits:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_good_message_passes_long_runs_of_bad_messages() {
    for limits in kinds() {
        let (world, faulty) = start_faulty(limits, "odd", Fault::Error).await;
        (0..120).for_each(|number| send(&world.hub, &format!("d{number}"), "odd"));
        (0..6).for_each(|_| send(&world.hub, "d0", &"odd".repeat(70_000)));
        // The pauses between attempts have grown to their limit.
        sleep(Duration::from_secs(200)).await;
        let sent_at = Instant::now();
        send(&world.hub, "pump", "good");
        faulty.expect("good", &["good"]).await;
        assert!(faulty.stored.lock()[0].1 - sent_at < Duration::from_secs(10), "{limits:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_witness_can_follow_lost_records() {
    let (world, faulty) = start_faulty(kinds()[0], "odd", Fault::Error).await;
    for device in ["odd", "lost", "good"] {
        send(&world.hub, device, device);
    }
    world.hub.lose_records(0, 1..2);
    faulty.expect("", &["good"]).await;
    until(async || world.status("out").await["backlog"] == 0).await;
    assert_eq!(counts(&world).await, [1, 0, 1]);
}

#[tokio::test(start_paused = true)]
async fn waiting_messages_arrive_once_and_in_order_after_a_failover() {
    let (world, faulty) = start_faulty(kinds()[2], "odd 2", Fault::Error).await;
    send_all(&world.hub, "odd", &["odd 1", "odd 2", "odd 3"]);
    send(&world.hub, "pump", "good 1");
    faulty.expect("good", &["good 1"]).await;
    world.fail_over(1, 2);
    send(&world.hub, "odd", "odd 4");
    send(&world.hub, "pump", "good 2");
    faulty.expect("", &["odd 1", "good 1", "good 2"]).await;

    // The deletion of the delivered messages gets lost, so they are sent again.
    sleep(Duration::from_secs(10)).await;
    world.hub.asks.next(Fate::lost());
    faulty.repair();
    until(async || counts(&world).await == [0; 3]).await;
    send(&world.hub, "odd", "odd 5");
    faulty.expect("odd", &["odd 1", "odd 2", "odd 3", "odd 4", "odd 5"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_message_is_given_up_only_while_other_senders_succeed() {
    let (world, faulty) = start_faulty(kinds()[0], "poison", Fault::Error).await;
    send_all(&world.hub, "odd", &["odd poison", "odd next"]);
    sleep(Duration::from_secs(1)).await;
    send(&world.hub, "pump", "good");
    until(async || counts(&world).await == [2, 0, 0]).await;
    sleep(Duration::from_secs(120)).await;
    world.hub.advance(2 * 60 * 60 * 1000);
    sleep(Duration::from_secs(120)).await;
    send(&world.hub, "pump", "good");
    sleep(Duration::from_secs(120)).await;
    assert_eq!(counts(&world).await, [2, 0, 0], "a message is retried for a day");
    world.hub.advance(23 * 60 * 60 * 1000);
    sleep(Duration::from_secs(120)).await;
    assert_eq!(counts(&world).await, [2, 0, 0]);

    send(&world.hub, "pump", "good");
    faulty.expect("odd", &["odd next"]).await;
    until(async || counts(&world).await == [0, 1, 0]).await;
    assert_eq!(parked(&world).await[0]["reason"], "404");
}

#[tokio::test(start_paused = true)]
async fn messages_after_a_dead_letter_are_listed_only_when_their_queue_fails() {
    let (world, faulty) = start_faulty(kinds()[0], "bad", Fault::Refusal).await;
    send(&world.hub, "odd", "bad");
    until(async || counts(&world).await == [0, 1, 0]).await;

    // The first attempt takes 30 seconds.
    *faulty.fault.lock() = Some(("slow", Fault::Timeout));
    send_all(&world.hub, "odd", &["slow", "next"]);
    until(async || counts(&world).await == [2, 1, 0]).await;
    let letters = parked(&world).await;
    assert_eq!((letters.len(), &letters[0]["reason"]), (1, &json!("400")));

    until(async || parked(&world).await.len() == 3).await;
    let letters = parked(&world).await;
    assert_eq!((&letters[1]["reason"], &letters[2]["attempts"]), (&json!("timed out"), &json!(0)));
    faulty.repair();
    faulty.expect("", &["slow", "next"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_partial_outage_makes_no_dead_letters() {
    let (world, _faulty) = start_faulty(kinds()[1], "odd", Fault::Error).await;
    (0..1010).for_each(|_| send(&world.hub, "odd", "odd"));
    for _ in 0..120 {
        send(&world.hub, "pump", "good");
        sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(counts(&world).await, [1010, 0, 0]);
    let (status, deleted) = post(&world, "dead-letters/delete", json!({ "all": true })).await;
    assert_eq!((status, &deleted["count"]), (200, &json!(0)), "waiting messages aren't dead letters");
}

#[tokio::test(start_paused = true)]
async fn messages_beyond_a_full_queue_wait_in_the_log() {
    let (world, faulty) = start_faulty(kinds()[2], "odd", Fault::Error).await;
    let bodies: Vec<String> = (0..=10_600).map(|number| format!("odd {number}")).collect();
    let bodies: Vec<&str> = bodies.iter().map(String::as_str).collect();
    send_all(&world.hub, "odd", &bodies[..10_600]);
    for _ in 0..20 {
        send(&world.hub, "pump", "good");
        sleep(Duration::from_secs(1)).await;
    }
    faulty.expect("good", &["good"; 20]).await;
    until(async || counts(&world).await == [10_600, 0, 0]).await;
    sleep(Duration::from_secs(3)).await;

    world.fail_over(1, 2);
    send(&world.hub, "odd", bodies[10_600]);
    until(async || counts(&world).await == [10_601, 0, 0]).await;
    world.hub.trim(0, 10_100);
    faulty.repair();
    faulty.expect("odd", &[&bodies[..10_000], &bodies[10_100..]].concat()).await;
    until(async || counts(&world).await == [0, 0, 100]).await;
}

#[tokio::test(start_paused = true)]
async fn a_recovered_gateway_gets_its_backlog_in_full_batches() {
    let (world, faulty) = start_faulty(kinds()[2], "odd", Fault::Error).await;
    let bodies: Vec<String> = (0..=11_000).map(|number| format!("odd {number}")).collect();
    let bodies: Vec<&str> = bodies.iter().map(String::as_str).collect();
    send_all(&world.hub, "odd", &bodies[..11_000]);
    for _ in 0..20 {
        send(&world.hub, "pump", "good");
        sleep(Duration::from_secs(1)).await;
    }
    until(async || counts(&world).await == [11_000, 0, 0]).await;

    *faulty.fault.lock() = Some(("odd 10900", Fault::Refusal));
    until(async || counts(&world).await == [0, 1, 0]).await;
    send(&world.hub, "odd", bodies[11_000]);
    faulty.expect("odd", &[&bodies[..10_900], &bodies[10_901..]].concat()).await;
    assert_eq!(world.status("out").await["lost"], 0);
    let largest = faulty.stored.lock().chunk_by(|a, b| a.1 == b.1).map(<[_]>::len).max();
    assert!(largest > Some(256), "{largest:?}");
}

/// An owner whose log has pages of a thousand records.
struct Log {
    outlet: Arc<Outlet>,
    outputs: Vec<Output>,
    pages_read: AtomicUsize,
    /// The senders whose messages have gone through their queues.
    queued: Mutex<Vec<String>>,
}

#[async_trait]
impl Owner for Log {
    fn outlet(&self) -> Option<Arc<Outlet>> {
        Some(self.outlet.clone())
    }

    async fn outputs_from(&self, from: Offset, _: Duration) -> Result<Outputs, HubError> {
        self.pages_read.fetch_add(1, Ordering::SeqCst);
        let outputs: Vec<Output> = self.outputs[from.0 as usize..].iter().take(1000).cloned().collect();
        Ok(Outputs { next: Offset(from.0 + outputs.len() as u64), outputs, ..Outputs::default() })
    }

    async fn rebuild(&self, _: Offset, sender: &str, _: bool) -> Result<Outputs, HubError> {
        self.queued.lock().push(sender.to_owned());
        Ok(Outputs::default())
    }
}

#[tokio::test(start_paused = true)]
async fn many_recovered_gateways_share_one_read_of_the_log() {
    let hub = memory_hub(1, 1);
    let devices = hub.node(1).devices();
    let name = |offset: u64| format!("g{:02}", offset % 40);
    for offset in 0..40 {
        let sender = name(offset);
        let stored = json!({ "sender": sender, "offset": offset, "index": 0, "end": 11_961 + offset, "messages": 300 });
        let backlog: Backlog = serde_json::from_value(stored).unwrap();
        let key = format!("out/{}", guid_of(&[sender.as_str()]));
        BACKLOGS.write(&*devices, PartitionId(0), &key, Condition::upsert(), Some(&backlog)).await.unwrap();
    }
    let progress = Progress::new("out", devices.clone());
    let parking =
        Parking::new(hub.node(1), progress.add_partition(PartitionId(0), Term(1)), 0, Default::default());
    parking.load().await.unwrap();
    parking.pass(Offset(12_000));
    let faulty = Faulty::new(Limits { batch_outputs: 100, ..kinds()[2] }, "g07", Fault::Timeout);
    let body = |offset: u64| format!("{}:{offset}", name(offset));
    let log = Arc::new(Log {
        outlet: Arc::new(Outlet::new(faulty.clone(), 0, progress)),
        outputs: (0..12_000).map(|offset| output(offset, &name(offset), &body(offset))).collect(),
        pages_read: AtomicUsize::new(0),
        queued: Mutex::default(),
    });

    let (started, wakeups) = (Instant::now(), tokio::sync::watch::Sender::new(()));
    tokio::select! {
        biased;
        () = Scheduler::new(log.clone(), parking).run(wakeups.subscribe()) => {}
        () = until(async || faulty.stored.lock().len() >= 39 * 300) => {}
    }
    assert!(
        started.elapsed() < Duration::from_secs(10),
        "the hanging gateway delays the others only briefly"
    );
    // The queue of the hanging gateway is refilled by a read of its own.
    assert!(log.pages_read.load(Ordering::SeqCst) <= 2 * 12);
    assert!(log.queued.lock().iter().all(|sender| sender == "g07"));
    for gateway in (0..40).filter(|gateway| *gateway != 7) {
        let expected: Vec<String> = (0..300).map(|round| body(round * 40 + gateway)).collect();
        assert_eq!(faulty.bodies(&name(gateway)), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_hanging_retry_does_not_lock_the_position() {
    let (world, faulty) = start_faulty(kinds()[2], "odd", Fault::Timeout).await;
    send(&world.hub, "odd", "odd");
    sleep(Duration::from_secs(12)).await;
    let sent_at = Instant::now();
    send(&world.hub, "pump", "good");
    faulty.expect("good", &["good"]).await;
    assert!(faulty.stored.lock()[0].1 - sent_at < Duration::from_secs(6));
}

#[tokio::test(start_paused = true)]
async fn a_server_error_does_not_hold_up_the_queue_of_its_sender() {
    let mock = Mock::new(one_by_one());
    let world = world_with(&mock, 2, 1);
    world.configure(routing(json!({})));
    sleep(Duration::from_secs(1)).await;
    mock.fail_on("poison", Failure::Suspect("500".into()));
    send(&world.hub, "odd", "poison 1");
    sleep(Duration::from_secs(1)).await;
    send(&world.hub, "pump", "good");
    until(async || counts(&world).await == [1, 0, 0]).await;
    send_all(&world.hub, "odd", &["poison 2", "3", "4"]);
    mock.expect(&["good", "3", "4"]).await;
    mock.accept_all();
    mock.expect(&["good", "3", "4", "poison 1", "poison 2"]).await;
}

/// The body `odd` is refused by the destination, or already by the route.
#[tokio::test(start_paused = true)]
async fn at_a_full_budget_only_the_failing_sender_waits() {
    for (limits, route) in kinds()
        .into_iter()
        .flat_map(|limits| [json!({}), json!({ "select": "$body.n AS n" })].map(|route| (limits, route)))
    {
        let (world, faulty) = start_faulty(limits, "odd", Fault::Refusal).await;
        world.configure(routing(route));
        set_budget(&world, 10);
        sleep(Duration::from_secs(61)).await;
        send_all(&world.hub, "broken", &["odd"; 15]);
        send(&world.hub, "broken", r#"{"n":"last"}"#);
        for round in 1..=3 {
            send(&world.hub, "pump", r#"{"n":"good"}"#);
            until(async || faulty.bodies("good").len() == round).await;
            sleep(Duration::from_secs(120)).await;
            if round == 2 {
                world.fail_over(1, 2);
            }
        }
        assert_eq!((counts(&world).await, faulty.bodies("last").len()), ([6, 10, 0], 0), "{limits:?}");
        let issues: Vec<String> = world.health_issues(2).into_iter().map(|issue| issue.id).collect();
        assert_eq!(issues, ["endpoint-senders-waiting", "dead-letters-full", "dead-letters"]);

        assert_eq!(post(&world, "dead-letters/delete", json!({ "all": true })).await.1["count"], 10);
        faulty.expect("last", &[r#"{"n":"last"}"#]).await;
        until(async || counts(&world).await == [0, 5, 0]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_with_nothing_to_store_is_counted_and_skipped() {
    let (world, faulty) = start_faulty(kinds()[1], "empty", Fault::Refusal).await;
    for _ in 0..2 {
        send_all(&world.hub, "gate", &["empty"; 5]);
        send(&world.hub, "meter", "good");
        sleep(Duration::from_secs(1)).await;
    }
    faulty.expect("", &["good", "good"]).await;
    assert_eq!((counts(&world).await, &world.status("out").await["skipped"]), ([0; 3], &json!(10)));
}

#[tokio::test(start_paused = true)]
async fn an_earlier_leader_cannot_park_a_message() {
    let hub = memory_hub(1, 1);
    let parking = |term| {
        let devices = hub.node(1).devices();
        let progress = Progress::new("out", devices).add_partition(PartitionId(0), Term(term));
        Parking::new(hub.node(1), progress, 0, Default::default())
    };
    let (old, new) = (parking(1), parking(2));
    old.claim(Term(1)).await.unwrap();
    new.claim(Term(2)).await.unwrap();
    let message = output(0, "d", "{}");
    assert!(old.park(&message, "400").await.is_err());
    assert!(old.claim(Term(1)).await.is_err());
    assert!(old.park(&message, "400").await.is_err(), "it stays fenced");
    assert!(new.park(&message, "400").await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_write_that_has_timed_out_cannot_replace_a_later_write() {
    let hub = memory_hub(1, 1);
    let devices = hub.node(1).devices();
    let progress = Progress::new("out", devices).add_partition(PartitionId(0), Term(1));
    let parking = Parking::new(hub.node(1), progress, 0, Default::default());
    parking.claim(Term(1)).await.unwrap();
    let message = output(0, "d", "{}");
    hub.asks.next(Fate::stray());
    assert!(parking.park(&message, "earlier").await.is_err());
    assert!(parking.park(&message, "later").await.unwrap());
    assert!(hub.asks.deliver_stray(0));
    assert_eq!(parking.get(ParkedId::default()).await.unwrap().value.unwrap().reason, "later");
}
