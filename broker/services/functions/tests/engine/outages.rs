//! Stream functions wait out an outage, and give up a record only while they succeed with others.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use fleetline_functions::FunctionsOptions;
use fleetline_runtime::Service;
use fleetline_worker::Invocation;
use fleetline_workers::WorkerError;
use parking_lot::Mutex;
use serde_json::{Value as Json, json};

use super::dead_letters::letters;
use super::fakes::{Answer, Rig, bodies, handler, outputs, throws};

const GROUP: &str = "$fn-app-f";
const NEVER: Duration = Duration::from_secs(3600);

/// A function stores its records in a database, which refuses those that contain `bad`.
struct Site {
    rig: Rig,
    rows: Arc<Mutex<Vec<String>>>,
}

impl Site {
    /// `outage` gets the first record of each invocation, and may answer in place of the database.
    fn new(
        (nodes, partitions): (u64, u32),
        witness_wait: Duration,
        outage: impl Fn(&str) -> Option<Answer> + Send + Sync + 'static,
    ) -> Site {
        let rows = Arc::new(Mutex::new(Vec::new()));
        let stored = rows.clone();
        let store = handler(move |_, invocation| {
            let bodies = bodies(&invocation.inputs[0].1);
            if let Some(answer) = outage(&bodies[0]) {
                return answer;
            }
            if bodies.iter().any(|body| body.contains("bad")) {
                return throws("a bad value");
            }
            stored.lock().extend(bodies.iter().cloned());
            outputs(&[("stream", bodies.iter().map(|body| json!({ "of": body })).collect())])
        });
        let options = |options| FunctionsOptions { witness_wait, ..options };
        Site { rig: Rig::with(nodes, partitions, "fake", store, options), rows }
    }

    /// The first letter of each body names its sender.
    fn send(&self, partition: u32, bodies: &[&str]) {
        for body in bodies {
            self.rig
                .world
                .send(&self.rig.world.device_in(partition, usize::from(body.as_bytes()[0] - b'a')), body);
        }
    }

    async fn deploy(&self, cardinality: &str, retries: Option<u32>) {
        let mut function = json!({ "name": "f", "bindings": [
            { "type": "eventHubTrigger", "name": "e", "cardinality": cardinality, "dataType": "string" },
            { "type": "eventHub", "direction": "out", "name": "stream" },
        ] });
        if let Some(max) = retries {
            function["retry"] = json!({ "max": max });
        }
        let host = json!({ "extensions": { "eventHubs": { "targetUnprocessedEventThreshold": 1 } } });
        self.rig.deploy_with("app", json!([function]), host).await;
    }

    async fn until_more_calls(&self, count: usize) {
        let wanted = self.rig.workers.calls() + count;
        self.rig.world.until(|| self.rig.workers.calls() >= wanted).await;
    }

    fn rows(&self, sender: &str) -> Vec<String> {
        self.rows.lock().iter().filter(|row| row.starts_with(sender)).cloned().collect()
    }

    /// The records whose outputs have taken effect, in that order.
    fn outputs(&self) -> Vec<String> {
        let of = |body: &str| serde_json::from_str::<Json>(body).unwrap()["of"].as_str().unwrap().to_owned();
        self.rig.world.records_from("functionOutput").iter().map(|(body, _)| of(body)).collect()
    }

    async fn letters(&self) -> usize {
        letters(&self.rig).await.len()
    }
}

fn switch() -> (Arc<AtomicBool>, Arc<AtomicBool>) {
    let is_on = Arc::new(AtomicBool::new(true));
    (is_on.clone(), is_on)
}

#[tokio::test(flavor = "multi_thread")]
async fn records_wait_for_the_end_of_an_outage_and_keep_their_order() {
    let failures: [fn() -> Answer; 3] = [
        || throws("the database is down"),
        || Err(WorkerError::TimedOut { limit: Duration::from_secs(1) }),
        || Err(WorkerError::Exited { reason: "killed".into() }),
    ];
    for failure in failures {
        for (cardinality, retries) in [("one", None), ("one", Some(2)), ("many", None), ("many", Some(2))] {
            let (is_down, seen) = switch();
            let site = Site::new((1, 2), NEVER, move |_| seen.load(Ordering::SeqCst).then(failure));
            site.send(0, &["a1", "a2", "b1", "a3", "b2"]);
            site.send(1, &["c1", "c2"]);
            site.deploy(cardinality, retries).await;
            site.until_more_calls(40).await;
            is_down.store(false, Ordering::SeqCst);
            site.rig.until_processed(GROUP, 2).await;
            assert_eq!(site.letters().await, 0, "{cardinality} {retries:?}");
            assert_eq!(site.rows("a"), ["a1", "a2", "a3"]);
            assert_eq!([site.rows("b"), site.rows("c")], [["b1", "b2"], ["c1", "c2"]]);
            assert_eq!(site.outputs(), ["a1", "a2", "b1", "a3", "b2", "c1", "c2"]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_that_ends_with_a_witness_costs_no_record_and_repeats_none() {
    let (is_down, _) = switch();
    let site = Site::new((1, 1), NEVER, move |body| {
        is_down.fetch_and(body != "b1", Ordering::SeqCst);
        is_down.load(Ordering::SeqCst).then(|| throws("down"))
    });
    site.send(0, &["a1", "a2", "b1", "b2"]);
    site.deploy("one", None).await;
    site.rig.until_processed(GROUP, 1).await;
    assert_eq!(site.rows(""), ["b1", "a1", "a2", "b2"]);
    assert_eq!((site.outputs().join(" "), site.letters().await), ("a1 a2 b1 b2".to_owned(), 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flapping_outage_makes_no_dead_letter() {
    for (period, cardinality) in [(2, "one"), (3, "one"), (5, "one"), (7, "one"), (3, "many"), (7, "many")] {
        // The database answers one call of each period.
        let calls = AtomicUsize::new(1);
        let site = Site::new((1, 1), NEVER, move |_| {
            (!calls.fetch_add(1, Ordering::SeqCst).is_multiple_of(period)).then(|| throws("down"))
        });
        let all: Vec<String> =
            (0..4).flat_map(|n| ('a'..='h').map(move |sender| format!("{sender}{n}"))).collect();
        site.send(0, &all.iter().map(String::as_str).collect::<Vec<_>>());
        site.deploy(cardinality, None).await;
        site.rig.until_processed(GROUP, 1).await;
        assert_eq!((site.letters().await, site.outputs()), (0, all), "{period} {cardinality}");
        assert_eq!(site.rows("c"), ["c0", "c1", "c2", "c3"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_success_at_the_start_of_a_flapping_outage_makes_no_dead_letter() {
    for cardinality in ["one", "many"] {
        // The database answers the witness, and then refuses five more calls.
        let refusals = AtomicUsize::new(usize::MAX);
        let site = Site::new((1, 1), NEVER, move |body| {
            if body == "b1" {
                refusals.store(5, Ordering::SeqCst);
                return None;
            }
            let refused = refusals.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1));
            refused.is_ok().then(|| throws("down"))
        });
        site.send(0, &["a1", "a2", "b1"]);
        site.deploy(cardinality, None).await;
        site.rig.until_processed(GROUP, 1).await;
        assert_eq!((site.letters().await, site.outputs().join(" ")), (0, "a1 a2 b1".to_owned()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_success_in_another_partition_makes_a_bad_record_a_dead_letter() {
    for nodes in [1, 2] {
        let site = Site::new((nodes, 2), NEVER, |_| None);
        site.send(0, &["a bad", "a2"]);
        site.deploy("one", None).await;
        let world = &site.rig.world;
        // The backlog brings the second node in, which takes one partition.
        world.until(|| world.members(GROUP).len() as u64 == nodes).await;
        let node_of = |body: &str| {
            let seen = site.rig.workers.seen.lock();
            seen.iter().rfind(|(_, _, call)| bodies(&call.inputs[0].1) == [body]).map(|seen| seen.0)
        };
        site.until_more_calls(40).await;
        assert_eq!((site.letters().await, site.rows("a").len()), (0, 0));
        while site.rows("a").is_empty() {
            site.send(1, &["b1"]);
            let calls = site.rig.workers.calls();
            world.until(|| site.rig.workers.calls() > calls + 5 || !site.rows("a").is_empty()).await;
        }
        assert_eq!(node_of("a bad") == node_of("b1"), nodes == 1);
        assert_eq!((site.letters().await, site.rows("a")), (1, vec!["a2".to_owned()]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_success_of_another_version_makes_no_dead_letter() {
    let is_fixed = |invocation: &Invocation| invocation.inputs[0].0 == "fixed";
    let answer = handler(move |_, call| if is_fixed(call) { outputs(&[]) } else { throws("a bug") });
    let rig = Rig::with(2, 2, "fake", answer, |options| FunctionsOptions { witness_wait: NEVER, ..options });
    let site = Site { rig, rows: Arc::default() };
    let Rig { world, workers, .. } = &site.rig;
    let deploy = async |parameter: &str| {
        let trigger = json!({ "type": "eventHubTrigger", "name": parameter, "cardinality": "one", "dataType": "string" });
        let host = json!({ "extensions": { "eventHubs": { "targetUnprocessedEventThreshold": 1 } } });
        let archive = site.rig.archive(&json!([{ "name": "f", "bindings": [trigger] }]), &host);
        site.rig.services[1].deploy("app", archive, Default::default()).await.unwrap();
    };
    site.send(0, &["a1", "a2", "a3"]);
    site.send(1, &["b1", "b2", "b3"]);
    deploy("broken").await;
    world.until(|| [1, 2].iter().all(|node| workers.seen.lock().iter().any(|seen| seen.0 == *node))).await;
    // Node 1 keeps the broken version until its new worker has started.
    workers.held_node.send_replace(1);
    deploy("fixed").await;
    let repaired = || workers.seen.lock().iter().filter(|seen| is_fixed(&seen.2)).count();
    world.until(|| repaired() >= 3).await;
    let calls = workers.calls();
    world.until(|| workers.calls() >= calls + 40 || !world.documents("route/parked/").is_empty()).await;
    workers.held_node.send_replace(0);
    site.rig.until_processed(GROUP, 2).await;
    assert_eq!((site.letters().await, repaired()), (0, 6));
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_records_do_not_block_a_lone_device() {
    for cardinality in ["one", "many"] {
        let site = Site::new((1, 1), Duration::from_millis(50), |_| None);
        site.send(0, &["a bad", "a bad", "a bad", "a4", "a5", "a bad", "a7"]);
        site.deploy(cardinality, None).await;
        site.rig.until_processed(GROUP, 1).await;
        assert_eq!((site.letters().await, site.rows("").join(" ")), (4, "a4 a5 a7".to_owned()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_device_ends_with_its_newest_value_even_if_that_record_went_first() {
    let (is_down, _) = switch();
    let site = Site::new((1, 1), Duration::from_millis(50), move |body| {
        is_down.fetch_and(body != "a2", Ordering::SeqCst);
        is_down.load(Ordering::SeqCst).then(|| throws("down"))
    });
    site.send(0, &["a1", "a2"]);
    site.deploy("one", None).await;
    site.rig.until_processed(GROUP, 1).await;
    assert_eq!(
        (site.rows("").join(" "), site.outputs().join(" ")),
        ("a2 a1 a2".to_owned(), "a1 a2".to_owned())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sender_whose_records_all_fail_costs_about_one_call_for_each_record() {
    for cardinality in ["one", "many"] {
        let site = Site::new((1, 1), NEVER, |_| None);
        let good: Vec<String> = (0..10).map(|number| format!("b{number}")).collect();
        for body in &good {
            site.send(0, &["a bad"; 5]);
            site.send(0, &[body]);
        }
        site.deploy(cardinality, Some(5)).await;
        site.rig.until_processed(GROUP, 1).await;
        assert_eq!((site.letters().await, site.rows(""), site.outputs()), (50, good.clone(), good));
        assert!(site.rig.workers.calls() <= 60 + 12, "{}", site.rig.workers.calls());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_right_after_a_bad_record_makes_no_further_dead_letter() {
    for cardinality in ["one", "many"] {
        // The outage begins with the record after the bad record, and lasts for ten calls.
        let refusals = AtomicUsize::new(10);
        let site = Site::new((1, 1), NEVER, move |body| {
            let is_down = (body == "a2" || refusals.load(Ordering::SeqCst) < 10)
                && refusals
                    .try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1))
                    .is_ok();
            is_down.then(|| throws("down"))
        });
        site.send(0, &["a bad", "a2", "a3", "b1", "b2", "b3"]);
        site.deploy(cardinality, None).await;
        site.rig.until_processed(GROUP, 1).await;
        assert_eq!(
            (site.letters().await, site.rows("a").join(" ")),
            (1, "a2 a3".to_owned()),
            "{cardinality}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_repeats_no_witness() {
    // The first record gets through after the witness, and then the outage is back.
    let ((is_down, seen), (is_first_down, _)) = (switch(), switch());
    let site = Site::new((1, 1), NEVER, move |body| {
        is_first_down.fetch_and(body != "b1", Ordering::SeqCst);
        let fails = if body == "a1" { &is_first_down } else { &seen };
        (body != "b1" && fails.load(Ordering::SeqCst)).then(|| throws("down"))
    });
    site.send(0, &["a1", "a2", "b1"]);
    site.deploy("one", None).await;
    site.until_more_calls(10).await;
    let workers = &site.rig.workers;
    let stops = workers.stops.load(Ordering::SeqCst);
    let mount = site.rig.services[0].clone().http_routes().unwrap();
    assert_eq!(
        super::dead_letters::request(mount, "POST", "/hub/functions/app/restart", &Json::Null).await.0,
        200
    );
    // One worker has listed the functions, and the other is the replaced worker.
    site.rig.world.until(|| workers.stops.load(Ordering::SeqCst) == stops + 2).await;
    is_down.store(false, Ordering::SeqCst);
    site.rig.until_processed(GROUP, 1).await;
    assert_eq!(
        (site.rows("").join(" "), site.outputs().join(" ")),
        ("b1 a1 a2".to_owned(), "a1 a2 b1".to_owned())
    );
    assert_eq!(site.rig.world.documents("fn/s/"), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sender_waits_while_the_dead_letters_are_full_and_a_resend_makes_room() {
    let (is_broken, seen) = switch();
    let site = Site::new((1, 1), NEVER, move |body| {
        (body.starts_with('a') && seen.load(Ordering::SeqCst)).then(|| throws("an unknown format"))
    });
    *site.rig.world.hub.reported_retention.lock() = Some((u64::MAX, 100 << 10));
    site.send(0, &["a1"; 30]);
    site.send(0, &["b1"]);
    site.deploy("one", None).await;
    let world = &site.rig.world;
    world.until(|| world.documents("route/parked/").len() >= 10).await;
    is_broken.store(false, Ordering::SeqCst);
    while site.rows("a").len() < 30 {
        super::dead_letters::call(&site.rig, "POST", "/resend", json!({ "all": true })).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    site.rig.until_processed(GROUP, 1).await;
    assert_eq!(site.rows("b"), ["b1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn health_says_that_a_function_waits_and_quotes_no_error() {
    let (is_down, seen) = switch();
    let site = Site::new((1, 1), NEVER, move |_| seen.load(Ordering::SeqCst).then(|| throws("secret")));
    site.send(0, &["a1"]);
    site.deploy("one", None).await;
    let issue =
        || site.rig.services[0].health_issues().into_iter().find(|issue| issue.id == "function-waiting");
    site.rig.world.until(|| issue().is_some()).await;
    let what = issue().unwrap().what;
    assert_eq!(what, "the function app/f waits, and its records stay in the stream: its invocations fail");
    is_down.store(false, Ordering::SeqCst);
    site.rig.world.until(|| issue().is_none()).await;
}
