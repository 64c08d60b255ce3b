//! Timers over several nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fleetline_devices::{Op, PutDocument};
use fleetline_functions::FunctionsOptions;
use fleetline_hub::outbound::PAUSED_SETTING;
use fleetline_hub::stream::HubError;
use fleetline_worker::{Invocation, Value};
use serde_json::{Value as Json, json};
use tokio::sync::Semaphore;

use super::external::status_with;
use super::fakes::{ALL_BUT_LAST, Handler, Rig, handler, outputs, throws};
use super::world::Fault;

fn timer(schedule: &str, more: Json) -> Json {
    let mut binding = json!({ "type": "timerTrigger", "direction": "in", "name": "t", "schedule": schedule });
    binding.as_object_mut().unwrap().extend(more.as_object().cloned().unwrap_or_default());
    json!([{ "name": "f", "retry": { "max": 1 }, "bindings": [binding,
        { "type": "command", "direction": "out", "name": "commands" }] }])
}

fn status(invocation: &Invocation) -> Json {
    let Value::Json(bytes) = &invocation.inputs[0].1 else { panic!("{invocation:?}") };
    serde_json::from_slice(bytes).unwrap()
}

/// Each tick runs once, whichever node takes it.
#[tokio::test(flavor = "multi_thread")]
async fn once_in_the_cluster() {
    let rig = Rig::new(3, 4, handler(|_, _| outputs(&[])));
    rig.deploy("app", timer("* * * * * *", json!({}))).await;
    rig.world.until(|| rig.workers.calls() >= 4).await;
    let seen = rig.workers.seen.lock().clone();
    let mut ids: BTreeMap<String, usize> = BTreeMap::new();
    seen.iter().for_each(|(_, _, invocation)| *ids.entry(invocation.id.clone()).or_default() += 1);
    assert!(ids.values().all(|count| *count == 1), "{ids:?}");
    let status = status(&seen[1].2);
    assert_eq!(status["IsPastDue"], false);
    assert_eq!(status["Schedule"], json!({ "AdjustForDST": true }));
    let last = status["ScheduleStatus"]["Last"].as_str().unwrap();
    assert!(last.starts_with("20") && status["ScheduleStatus"]["Next"].as_str().unwrap() > last);
}

/// The timer of a second hub, which isn't paused, shows that the paused hub had time to run its own.
#[tokio::test(flavor = "multi_thread")]
async fn paused_after_a_restore() {
    let [paused, live] = [(); 2].map(|()| Rig::new(1, 1, handler(|_, _| outputs(&[]))));
    paused.world.hub.put(PAUSED_SETTING, "2027-03-01T11:58:00Z");
    for rig in [&paused, &live] {
        rig.deploy("app", timer("* * * * * *", json!({ "runOnStartup": true }))).await;
    }
    live.world.until(|| live.workers.calls() >= 2).await;
    assert_eq!(paused.workers.calls(), 0);
    paused.world.hub.put(PAUSED_SETTING, "");
    paused.world.until(|| paused.workers.calls() >= 1).await;
}

/// A tick whose node dies in the middle of it is run again by another one.
#[tokio::test(flavor = "multi_thread")]
async fn a_dead_node_s_tick() {
    let first = Arc::new(AtomicU64::new(0));
    let winner = first.clone();
    let dying: Handler = Arc::new(move |node, _, _| {
        let winner = winner.clone();
        Box::pin(async move {
            if winner.compare_exchange(0, node, Ordering::SeqCst, Ordering::SeqCst).is_ok() {
                std::future::pending::<()>().await;
            }
            outputs(&[])
        })
    });
    let mut rig = Rig::new(3, 4, dying);
    // Far in the future: only the tick that is made due counts.
    rig.deploy("app", timer("0 0 0 1 1 *", json!({ "runOnStartup": true }))).await;
    rig.world.until(|| rig.workers.calls() == 1).await;
    let dead = rig.workers.seen.lock()[0].0;
    rig.kill(dead);
    rig.world.until(|| rig.workers.calls() == 2).await;
    let seen = rig.workers.seen.lock().clone();
    assert!(seen[1].0 != dead && seen[0].2.id == seen[1].2.id);
    assert_eq!(status(&seen[1].2)["IsPastDue"], true);
    rig.world
        .until(|| {
            let partition = rig.world.partition_of("fn/t/app/f").0;
            let row: Json = serde_json::from_slice(&rig.world.document("fn/t/app/f", partition)).unwrap();
            row["done"] == true
        })
        .await;
}

/// Missed ticks become one late run, if the timer is monitored.
#[tokio::test(flavor = "multi_thread")]
async fn missed_ticks() {
    for monitored in [true, false] {
        let rig = Rig::new(1, 1, handler(|_, _| outputs(&[])));
        rig.deploy("app", timer("0 0 * * * *", json!({ "useMonitor": monitored }))).await;
        let document = || rig.world.documents("fn/t/app/f");
        rig.world.until(|| !document().is_empty()).await;
        let tick = || -> u64 {
            let row: Json = serde_json::from_slice(&rig.world.document("fn/t/app/f", 0)).unwrap();
            row["tick"].as_u64().unwrap()
        };
        let before = tick();
        rig.world.advance(Duration::from_secs(5 * 3600 + 60));
        // A new revision looks at once.
        rig.services[0].set_settings("app", [("A".to_owned(), "b".to_owned())].into()).await.unwrap();
        rig.world.until(|| tick() > before + 3 * 3_600_000).await;
        if monitored {
            rig.world.until(|| rig.workers.calls() == 1).await;
            assert_eq!(status(&rig.workers.seen.lock()[0].2)["IsPastDue"], true);
        } else {
            assert_eq!(rig.workers.calls(), 0);
        }
    }
}

/// A run that fails is tried again as its policy says, then its tick is done with.
#[tokio::test(flavor = "multi_thread")]
async fn a_failing_run() {
    let rig = Rig::new(1, 1, handler(|_, _| throws("no")));
    rig.deploy("app", timer("0 0 0 1 1 *", json!({ "runOnStartup": true }))).await;
    rig.world.until(|| rig.workers.calls() == 2).await;
    let seen = rig.workers.seen.lock().clone();
    assert_eq!(seen[1].2.retry.clone().unwrap().count, 1);
    rig.world
        .until(|| {
            let row: Json = serde_json::from_slice(&rig.world.document("fn/t/app/f", 0)).unwrap();
            row["done"] == true
        })
        .await;
}

/// The timer's stored row, or null if there is none yet.
fn row(rig: &Rig) -> Json {
    if rig.world.documents("fn/t/app/f").is_empty() {
        return Json::Null;
    }
    let partition = rig.world.partition_of("fn/t/app/f").0;
    serde_json::from_slice(&rig.world.document("fn/t/app/f", partition)).unwrap()
}

/// A run that is tried again for longer than a node may be silent stays with its node.
#[tokio::test(flavor = "multi_thread")]
async fn long_retries() {
    let failing: Handler = Arc::new(|_, _, _| {
        Box::pin(async {
            tokio::time::sleep(Duration::from_millis(20)).await;
            throws("not yet")
        })
    });
    let rig = Rig::with(2, 1, "fake", failing, |options| FunctionsOptions {
        timer_grace: Duration::from_millis(200),
        ..options
    });
    let mut functions = timer("0 0 0 1 1 *", json!({ "runOnStartup": true }));
    functions[0]["retry"] = json!({ "max": null });
    rig.deploy_with("app", functions, json!({ "functionTimeout": "00:00:01" })).await;
    rig.world.until(|| rig.workers.calls() == 1).await;
    let begun = row(&rig)["startedMs"].as_u64().unwrap();
    rig.world.until(|| row(&rig)["startedMs"].as_u64().unwrap() > begun + 2_000).await;
    *rig.workers.handler.lock() = handler(|_, _| outputs(&[]));
    rig.world.until(|| row(&rig)["done"] == true).await;
    let nodes: BTreeSet<u64> = rig.workers.seen.lock().iter().map(|(node, _, _)| *node).collect();
    assert_eq!(nodes.len(), 1);
    // When it was begun counts, not when that was said last.
    assert_eq!(row(&rig)["startedMs"], begun);
}

/// A node whose workers don't start leaves the tick to the other one, and doesn't come back to it later.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_can_not_run_it() {
    for broken in [1, 2] {
        let rig = Rig::new(2, 1, handler(|_, _| outputs(&[])));
        rig.deploy("app", timer("0 0 * * * *", json!({}))).await;
        rig.world.until(|| row(&rig)["done"] == true).await;
        rig.workers.broken_node.store(broken, Ordering::SeqCst);
        *rig.workers.broken.lock() = Some("no python here".into());
        // A new revision looks at once.
        let able = &rig.services[2 - broken as usize];
        let look = async |value: &str| {
            rig.world.advance(Duration::from_secs(3_700));
            able.set_settings("app", [("A".to_owned(), value.to_owned())].into()).await.unwrap();
        };
        look("1").await;
        rig.world.until(|| rig.workers.calls() == 1 && row(&rig)["done"] == true).await;
        *rig.workers.broken.lock() = None;
        look("2").await;
        rig.world.until(|| rig.workers.calls() == 2 && row(&rig)["done"] == true).await;
        let seen = rig.workers.seen.lock();
        assert!(seen[0].0 != broken && seen[0].2.id != seen[1].2.id, "{seen:?}");
    }
}

/// That a run has ended is written later when it can't be at once; the function doesn't run again for it.
#[tokio::test(flavor = "multi_thread")]
async fn an_end_that_is_not_written() {
    let gate = Arc::new(Semaphore::new(0));
    let held = gate.clone();
    let gated: Handler = Arc::new(move |_, _, _| {
        let held = held.clone();
        Box::pin(async move {
            held.acquire().await.unwrap().forget();
            outputs(&[])
        })
    });
    let rig = Rig::new(1, 1, gated);
    rig.deploy("app", timer("0 0 0 1 1 *", json!({ "runOnStartup": true }))).await;
    rig.world.until(|| rig.workers.calls() == 1).await;
    rig.world.fault(Fault::Refused);
    gate.add_permits(10);
    rig.world.until(|| row(&rig)["done"] == true).await;
    assert_eq!((rig.workers.calls(), rig.world.hub.asks.is_scripted()), (1, false));
}

/// A tick that a clock wrote which was a day ahead doesn't silence the timer for a day.
#[tokio::test(flavor = "multi_thread")]
async fn a_tick_of_the_future() {
    let rig = Rig::new(1, 1, handler(|_, _| outputs(&[])));
    let tick = rig.world.hub.now_ms() + 24 * 3_600_000;
    let value =
        json!({ "tick": tick, "startedMs": tick, "node": 1, "run": "earlier", "done": true }).to_string();
    let condition = fleetline_devices::Condition::absent();
    let put = PutDocument { name: "fn/t/app/f".into(), value: value.into(), condition, delete: false };
    assert_eq!(rig.world.change(rig.world.partition_of("fn/t/app/f"), Op::PutDocument(put)).error, None);
    rig.deploy("app", timer("* * * * * *", json!({}))).await;
    rig.world.until(|| rig.workers.calls() > 0).await;
    assert!(row(&rig)["tick"].as_u64().unwrap() < tick);
}

/// A timer's outputs take effect, whichever partition has the device.
#[tokio::test(flavor = "multi_thread")]
async fn effects() {
    let rig =
        Rig::new(1, 4, handler(|_, _| outputs(&[("commands", json!({ "deviceId": "d", "body": "tick" }))])));
    rig.world.create_device("d");
    rig.deploy("app", timer("0 0 0 1 1 *", json!({ "runOnStartup": true }))).await;
    rig.world.until(|| !rig.world.commands("d").is_empty()).await;
    let id = rig.workers.seen.lock()[0].2.id.clone();
    assert_eq!(rig.world.commands("d")[0].message_id, format!("{id}-0"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_run_does_not_make_the_next_interval_late() {
    let rig = Rig::new(1, 1, handler(|_, _| outputs(&[])));
    let world = rig.world.clone();
    *rig.workers.handler.lock() = handler(move |_, _| {
        world.advance(Duration::from_millis(2_100));
        outputs(&[])
    });
    rig.deploy("app", timer("00:00:03", json!({ "runOnStartup": true }))).await;
    rig.world.until(|| rig.workers.calls() >= 2).await;
    assert_eq!(status(&rig.workers.seen.lock()[1].2)["IsPastDue"], false);
}

/// The node without workers has the first rank for some of the timers.
#[tokio::test(flavor = "multi_thread")]
async fn a_frequent_timer_runs_on_a_node_of_a_later_rank() {
    let rig = Rig::with(2, 1, ALL_BUT_LAST, handler(|_, _| outputs(&[])), |options| options);
    let names = ["a", "b", "c", "d", "e", "f"];
    let trigger = json!({ "type": "timerTrigger", "name": "t", "schedule": "* * * * * *" });
    rig.deploy("app", names.iter().map(|name| json!({ "name": name, "bindings": [trigger] })).collect())
        .await;
    for name in names {
        rig.world.until(|| rig.workers.seen.lock().iter().any(|(_, function, _)| function == name)).await;
    }
    assert!(rig.workers.seen.lock().iter().all(|(node, _, _)| *node == 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_of_the_outputs_uses_up_no_retry() {
    let rig = Rig::new(1, 1, handler(|_, _| outputs(&[])));
    let (world, calls) = (rig.world.clone(), AtomicU64::new(0));
    *rig.workers.handler.lock() = handler(move |_, _| {
        let is_first = calls.fetch_add(1, Ordering::SeqCst) == 0;
        *world.hub.asks.failing.lock() = is_first.then(|| HubError::Unavailable("made to fail".into()));
        outputs(&[("commands", json!({ "deviceId": "d", "body": "tick" }))])
    });
    rig.world.create_device("d");
    let functions = timer("0 0 0 1 1 *", json!({ "runOnStartup": true }));
    rig.deploy_with("app", functions, json!({ "functionTimeout": "00:00:01" })).await;
    rig.world.until(|| !rig.world.commands("d").is_empty()).await;
    assert_eq!(rig.workers.seen.lock()[1].2.retry.clone().unwrap().count, 0);
}

fn rig_of_level_4() -> Rig {
    Rig::new(1, 1, handler(|_, _| outputs(&[])))
}

/// Waits for a finished tick after `after`, and returns its time.
async fn finished_tick(rig: &Rig, after: u64) -> u64 {
    let tick = || {
        rig.world.documents("fn/t/app/f").first()?;
        let row: Json = serde_json::from_slice(&rig.world.document("fn/t/app/f", 0)).unwrap();
        row["tick"].as_u64().filter(|tick| *tick > after && row["done"] == true)
    };
    rig.world.until(|| tick().is_some()).await;
    tick().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_deployment_has_a_startup_run() {
    let rig = rig_of_level_4();
    let mut tick = 0;
    for calls in 1..=2 {
        rig.deploy("app", timer("365.00:00:00", json!({ "runOnStartup": true }))).await;
        tick = finished_tick(&rig, tick).await;
        assert_eq!(rig.workers.calls(), calls);
        rig.world.advance(Duration::from_secs(60));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_schedule_is_not_past_due() {
    let rig = rig_of_level_4();
    rig.deploy("app", timer("365.00:00:00", json!({}))).await;
    let first = finished_tick(&rig, 0).await;
    rig.world.advance(Duration::from_secs(90 * 60));
    rig.deploy("app", timer("01:00:00", json!({}))).await;
    assert_eq!(finished_tick(&rig, first).await, first + 3_600_000);
    assert_eq!(rig.workers.calls(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_step_that_exceeds_its_field_needs_a_deployment_after_the_upgrade() {
    let rig = Rig::new(1, 1, handler(|_, _| outputs(&[])));
    let functions = json!([{ "name": "f", "bindings": [{ "type": "timerTrigger", "name": "t", "schedule": "0 */60 * * * *" }] }]);
    rig.store_old("app", &functions, super::fakes::classic(), &[]).await;
    status_with(&rig, "lastError", "deploy it again").await;
    rig.deploy("app", functions).await;
    status_with(&rig, "state", "enabled").await;
}
