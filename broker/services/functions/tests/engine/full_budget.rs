//! At a full budget of dead letters, only the failing senders wait.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use fleetline_runtime::{Service, losses};
use fleetline_types::{Offset, PartitionId};
use fleetline_worker::Value;
use serde_json::{Value as Json, json};
use tokio::time::{sleep, timeout};

use super::dead_letters::{call, request, request_with};
use super::fakes::{Rig, bodies, handler, outputs, throws};
use super::flapping::Random;
use super::world::Fault;

const GROUP: &str = "$fn-app-f";
/// The dead letters that the budget takes.
const BUDGET: usize = 10;
/// On the simulated clock.
const TIME_LIMIT: Duration = Duration::from_secs(60);

/// The function counts its records in its state, and appends a record for each of them. It refuses those that contain `bad` while it is
/// broken. For those that contain `reply`, it sends a command to a device that doesn't exist.
struct Site {
    rig: Rig,
    is_broken: Arc<AtomicBool>,
}

impl Site {
    async fn start(nodes: u64, cardinality: &str) -> Site {
        let is_broken = Arc::new(AtomicBool::new(true));
        let fails = is_broken.clone();
        let answer = handler(move |_, invocation| {
            let bodies = bodies(&invocation.inputs[0].1);
            if fails.load(Ordering::SeqCst) && bodies.concat().contains("bad") {
                return throws("a bad value");
            }
            let Some((_, Value::Json(state))) = invocation.inputs.last() else { panic!("no state") };
            let state: BTreeMap<String, String> = serde_json::from_slice(state).unwrap();
            let count = state.get("n").map_or(0, |text| BASE64.decode(text).unwrap()[0]) + bodies.len() as u8;
            let replies = bodies.iter().filter(|body| body.contains("reply"));
            outputs(&[
                ("$state", json!({ "n": BASE64.encode([count]) })),
                ("stream", bodies.iter().map(|body| json!({ "of": body })).collect()),
                ("commands", replies.map(|body| json!({ "deviceId": "unknown", "body": body })).collect()),
            ])
        });
        let rig = Rig::with(nodes, 1, "wasm", answer, |options| options);
        *rig.world.hub.reported_retention.lock() = Some((u64::MAX, (BUDGET as u64 * 10) << 10));
        let functions = json!([{ "name": "f", "bindings": [
            { "type": "eventHubTrigger", "name": "e", "cardinality": cardinality, "dataType": "string" },
            { "type": "eventHub", "direction": "out", "name": "stream" },
            { "type": "command", "direction": "out", "name": "commands" },
        ] }]);
        rig.deploy("app", functions).await;
        Site { rig, is_broken }
    }

    /// Fills the budget with records of `z`, whose five further records wait.
    async fn with_full_budget(nodes: u64, cardinality: &str) -> Site {
        let site = Site::start(nodes, cardinality).await;
        (0..BUDGET + 5).for_each(|number| site.send(&format!("z{number} bad")));
        site.send("y0");
        site.until_passed().await;
        assert_eq!((site.letters(), site.has_backlogs()), (BUDGET, true));
        site
    }

    /// The first letter of the body names its sender.
    fn send(&self, body: &str) {
        self.rig.world.send(&body[..1], body);
    }

    async fn until_passed(&self) {
        timeout(TIME_LIMIT, self.rig.until_processed(GROUP, 1)).await.expect("the partition waits");
    }

    async fn until_caught_up(&self) {
        self.until_passed().await;
        timeout(TIME_LIMIT, self.rig.world.until(|| !self.has_backlogs())).await.expect("a sender waits");
        self.until_passed().await;
    }

    fn has_backlogs(&self) -> bool {
        !self.rig.world.documents("fn/w/app/f/").is_empty()
    }

    fn letters(&self) -> usize {
        self.rig.world.documents("route/parked/").len()
    }

    /// The records whose outputs have taken effect, in that order.
    fn outputs(&self, sender: &str) -> Vec<String> {
        let of = |body: &str| serde_json::from_str::<Json>(body).unwrap()["of"].as_str().unwrap().to_owned();
        let all = self.rig.world.records_from("functionOutput");
        all.iter().map(|(body, _)| of(body)).filter(|body| body.starts_with(sender)).collect()
    }

    async fn first_held(&self) -> Option<Offset> {
        let readers = self.rig.services[0].clone().readers().remove(0);
        readers.of_partition(PartitionId(0)).await.unwrap()[0].earlier
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_failing_sender_waits_and_continues_in_order_once_the_function_succeeds() {
    for cardinality in ["one", "many"] {
        let site = Site::with_full_budget(1, cardinality).await;
        ["z15", "y1", "z16", "y2"].into_iter().for_each(|body| site.send(body));
        site.until_passed().await;
        assert_eq!(site.outputs(""), ["y0", "y1", "y2"]);
        assert_eq!(site.first_held().await, Some(Offset(BUDGET as u64)));

        let issue =
            || site.rig.services[0].health_issues().into_iter().find(|issue| issue.id == "function-waiting");
        site.rig.world.until(|| issue().is_some()).await;
        let what = issue().unwrap().what;
        assert!(what.contains("only 7 records of 1 failing senders wait, because its budget"), "{what}");

        site.is_broken.store(false, Ordering::SeqCst);
        site.until_caught_up().await;
        assert_eq!(site.outputs("z").join(","), "z10 bad,z11 bad,z12 bad,z13 bad,z14 bad,z15,z16");
        assert_eq!((site.letters(), site.first_held().await), (BUDGET, None));
        site.rig.world.until(|| issue().is_none()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_records_become_dead_letters_when_there_is_room_but_not_in_an_outage() {
    for cardinality in ["one", "many"] {
        let site = Site::with_full_budget(1, cardinality).await;
        site.send("z15");
        site.until_passed().await;
        sleep(Duration::from_secs(1)).await;
        let working =
            std::mem::replace(&mut *site.rig.workers.handler.lock(), handler(|_, _| throws("a bad value")));
        call(&site.rig, "POST", "/delete", json!({ "all": true })).await;
        site.send("y1");
        sleep(Duration::from_secs(2)).await;
        assert_eq!(site.letters(), 0);

        *site.rig.workers.handler.lock() = working;
        site.until_caught_up().await;
        assert_eq!(
            (site.letters(), site.outputs("z"), site.outputs("y").len()),
            (5, vec!["z15".to_owned()], 2)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_sender_whose_outputs_are_rejected_waits_until_there_is_room() {
    for cardinality in ["one", "many"] {
        let site = Site::start(1, cardinality).await;
        for number in 0..BUDGET + 6 {
            site.send(&format!("z{number} reply"));
            site.send(&format!("y{number}"));
            site.until_passed().await;
        }
        sleep(Duration::from_secs(1)).await;
        // An invocation with two senders doesn't show the cause.
        let stored = if cardinality == "one" { BUDGET } else { BUDGET + 1 };
        assert_eq!((site.letters(), site.outputs("z").len()), (stored, stored));
        assert_eq!(site.outputs("y").len(), BUDGET + 6);

        call(&site.rig, "POST", "/delete", json!({ "all": true })).await;
        site.until_caught_up().await;
        let all: Vec<String> = (0..BUDGET + 6).map(|number| format!("z{number} reply")).collect();
        assert_eq!(site.outputs("z"), all);
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_records_that_the_log_has_deleted_are_a_stored_loss() {
    let site = Site::with_full_budget(1, "one").await;
    let node = site.rig.world.node(1);
    let lost = async || losses::unacknowledged(&*node).await.unwrap().get("function:app/f").copied();
    site.rig.world.hub.trim(0, BUDGET as u64 + 3);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(lost().await, Some(3));
    site.is_broken.store(false, Ordering::SeqCst);
    site.until_caught_up().await;
    assert_eq!((lost().await, site.outputs("z").join(",")), (Some(3), "z13 bad,z14 bad".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn a_confirmed_move_or_deletion_releases_the_waiting_records() {
    let latest = json!({ "to": "latest" });
    for (method, target, body) in [
        ("PATCH", "/hub/functions/app/f/checkpoints", &latest),
        ("DELETE", "/functions/apps/app", &Json::Null),
    ] {
        let site = Site::with_full_budget(1, "one").await;
        site.rig.services[0].set_enabled("app", "f", false).await.unwrap();
        let mount = site.rig.services[0].clone().http_routes().unwrap();
        let (status, refusal) = request_with(mount.clone(), method, target, "", body).await;
        assert!(status >= 400 && refusal.to_string().contains("5 waiting"), "{refusal}");
        assert_eq!(site.first_held().await, Some(Offset(BUDGET as u64)));
        assert!(request(mount, method, target, body).await.0 < 300);
        assert!(!site.has_backlogs());
    }
}

#[tokio::test(start_paused = true)]
async fn the_whole_partition_waits_until_the_feature_level_rises() {
    let site = Site::start(1, "one").await;
    site.rig.world.hub.release.lock().level = 5;
    (0..=BUDGET).for_each(|number| site.send(&format!("z{number} bad")));
    site.send("y0");
    sleep(Duration::from_secs(15)).await;
    assert_eq!((site.letters(), site.has_backlogs(), site.outputs("").len()), (BUDGET, false, 0));
    site.rig.world.hub.release.lock().level = 6;
    site.until_passed().await;
    assert_eq!(site.outputs(""), ["y0"]);
}

#[tokio::test(start_paused = true)]
async fn each_record_takes_effect_once_and_in_order_despite_restarts_and_lost_answers() {
    for seed in 0..12 {
        let mut random = Random(seed);
        let mut site = Site::with_full_budget(3, if seed % 2 == 0 { "one" } else { "many" }).await;
        let (mut sent, mut is_killed) = (Vec::new(), false);
        for number in 0..60 {
            let sender = char::from(b'a' + random.within(0..5) as u8);
            let is_bad = sender < 'd' && random.within(0..3) == 0;
            sent.push(format!("{sender}{number}{}", if is_bad { " bad" } else { "" }));
            site.send(&sent[number]);
            match random.within(0..14) {
                0 => site.rig.world.fault(Fault::Applied),
                1 => site.rig.world.fault(Fault::Lost),
                2 => site.rig.world.fault(Fault::Refused),
                3 => drop(site.is_broken.fetch_not(Ordering::SeqCst)),
                4 if !is_killed => {
                    let owner = site.rig.workers.seen.lock().last().unwrap().0;
                    site.rig.world.hub.lead(PartitionId(0), Some(owner % 3 + 1));
                    site.rig.kill(owner);
                    is_killed = true;
                }
                _ => {}
            }
            sleep(Duration::from_millis(random.within(0..120))).await;
        }
        site.is_broken.store(false, Ordering::SeqCst);
        site.until_caught_up().await;
        for sender in ["a", "b", "c", "d", "e"] {
            let expected: Vec<&String> = sent.iter().filter(|body| body.starts_with(sender)).collect();
            assert_eq!(site.outputs(sender).iter().collect::<Vec<_>>(), expected, "seed {seed}");
        }
        assert_eq!((site.letters(), site.outputs("z").len()), (BUDGET, 5), "seed {seed}");
        assert_eq!(site.rig.world.document("fn/s/app/f/0/n", 0), [66], "seed {seed}");
    }
}
