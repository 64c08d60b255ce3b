//! Stream triggers and schedules.

use fleetline_expression::time::parse_ms;
use serde_json::json;

use super::kit::*;

const BODY: &str = "@triggerBody()['body']";

#[tokio::test(start_paused = true)]
async fn filters_conditions_and_one_run_per_device() {
    let trigger = hub("telemetry", json!({"devices": "dev-*", "oneRunPerDevice": true}));
    let trigger = with(trigger, "conditions", json!([{"expression": "@greater(triggerBody()['body'], 90)"}]));
    let world = World::with(&[("w", chain(trigger, [emit(BODY), wait(60)]))]).await;
    for (device, value) in [("dev-1", 20), ("other", 91), ("dev-1", 92), ("dev-1", 93), ("dev-2", 94)] {
        world.send(device, json!(value));
    }
    world.send("dev-3", json!(null));
    pass(5).await;
    let status = world.status("w").await;
    assert_eq!((status.started, status.trigger_errors, status.last_error.is_some()), (2, 1, true));
    world.hub.lead(FIRST, Some(2));
    world.send("dev-1", json!(95));
    pass(60).await;
    world.send("dev-1", json!(96));
    pass(1).await;
    assert_eq!(world.emitted(), ["92", "94", "96"]);
}

#[tokio::test(start_paused = true)]
async fn an_error_names_its_device_and_outlasts_the_errors_of_another() {
    let condition = json!([{"expression": "@greater(triggerBody()['body'], 90)"}]);
    let trigger = with(hub("telemetry", json!({})), "conditions", condition);
    let world = World::with(&[("w", chain(trigger, [emit(BODY)]))]).await;
    let sent_ms = world.hub.now_ms();
    world.send("boiler", json!("95.5"));
    pass(5).await;
    (0..50).for_each(|_| world.send("door", json!(null)));
    pass(5).await;
    let status = world.status("w").await;
    let recent: Vec<_> = status.recent_errors.iter().map(|error| (&*error.source, error.count)).collect();
    assert_eq!(recent, [("device door", 50), ("device boiler", 1)]);
    assert!(status.recent_errors[1].message.contains("but got a string"));
    assert!((sent_ms..sent_ms + 5000).contains(&status.recent_errors[1].time_ms));
    assert!(status.last_error.unwrap().starts_with("device door at "));

    (0..30).for_each(|number| world.send(&format!("door-{number}"), json!(null)));
    pass(5).await;
    let status = world.status("w").await;
    assert_eq!((status.trigger_errors, status.recent_errors.len()), (81, 20));
}

#[tokio::test(start_paused = true)]
async fn records_that_waited_for_the_run_of_their_device_start_no_run() {
    for name in ["w", "stateless"] {
        let trigger = limited(hub("telemetry", json!({"oneRunPerDevice": true})), 1, 10);
        let world = World::with(&[(name, chain(trigger, [emit(BODY), wait(60)]))]).await;
        let began_ms = world.hub.now_ms();
        for (device, value) in [("dev-1", 1), ("dev-1", 2), ("dev-2", 3), ("dev-1", 4), ("dev-2", 5)] {
            world.send(device, json!(value));
            pass(1).await;
        }
        pass(400).await;
        world.send("dev-1", json!(6));
        pass(100).await;
        assert_eq!(world.emitted(), ["1", "3", "6"], "{name}");
        world.enable(name, true, Some(began_ms)).await;
        pass(400).await;
        assert_eq!(world.emitted()[3..], ["1", "3"], "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_limit_of_one_keeps_the_order_and_own_records_start_nothing() {
    let trigger = limited(hub("telemetry", json!({})), 1, 10);
    let mut call = http(0);
    call["inputs"]["body"]["delay"] = json!(BODY);
    let world = World::with(&[("w", chain(trigger, [call, emit(BODY)]))]).await;
    for delay_ms in [300, 200, 100] {
        world.send("dev-1", json!(delay_ms));
    }
    pass(1).await;
    assert_eq!(world.emitted(), ["300", "200", "100"]);
}

#[tokio::test(start_paused = true)]
async fn an_enabled_workflow_starts_at_the_end_or_at_a_given_time() {
    let world = World::with(&[("w", chain(telemetry(), [emit(BODY)]))]).await;
    let began_ms = world.hub.now_ms();
    for (number, enabled) in [(1, true), (2, false), (3, true)] {
        world.enable("w", enabled, None).await;
        world.send("dev-1", json!(number));
        pass(5).await;
    }
    assert_eq!(world.emitted(), ["1", "3"]);
    world.enable("w", true, Some(began_ms + 1000)).await;
    pass(5).await;
    world.crash(1);
    pass(5).await;
    assert_eq!(world.emitted(), ["1", "3", "2", "3"]);
}

#[tokio::test(start_paused = true)]
async fn one_run_per_device_does_not_silence_another_trigger() {
    let mut definition = chain(hub("telemetry", json!({"oneRunPerDevice": true})), [emit(BODY), wait(60)]);
    let conditions = json!([{"expression": "@greater(triggerBody()['body'], 120)"}]);
    definition["triggers"]["critical"] = with(telemetry(), "conditions", conditions);
    let world = World::with(&[("w", definition)]).await;
    for value in [91, 92, 130] {
        world.send("dev-1", json!(value));
        pass(1).await;
    }
    assert_eq!(world.emitted(), ["91", "130"]);
}

#[tokio::test(start_paused = true)]
async fn a_record_after_a_deployment_waits_for_the_new_trigger() {
    let world = World::with(&[("w", chain(telemetry(), [emit(BODY)]))]).await;
    pass(1).await;
    world.deploy_unloaded("w", chain(hub("telemetry", json!({})), [emit(BODY)])).await;
    world.send("pump", json!(1));
    pass(5).await;
    world.resume_loading();
    pass(10).await;
    assert_eq!(world.emitted(), ["1"]);
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_app_does_not_stop_the_triggers_of_other_apps() {
    let world = World::with(&[("w", chain(telemetry(), [emit(BODY)]))]).await;
    let definition = chain(telemetry(), []).to_string();
    crate::apps::tests::deploy(&world.apps, "other", &[("w", definition.as_str())]).await;
    pass(5).await;
    // The first change takes the app out of the catalog, as a restart would.
    world.stop(1);
    for manifest in ["", "{"] {
        pass(1).await;
        world.hub.put("workflow-app/other", manifest);
    }
    pass(1).await;
    world.crash(1);
    world.send("dev-1", json!(1));
    pass(120).await;
    assert_eq!(world.emitted(), ["1"]);
}

/// The seconds in a field of the trigger's outputs, when the partition has no leader from second 15 to second 55.
async fn ticks_around_an_outage(kind: &str, field: &str) -> Vec<i64> {
    let world =
        World::with(&[("w", chain(schedule(kind, 10), [emit(&format!("@triggerOutputs()['{field}']"))]))])
            .await;
    let began_ms = world.hub.now_ms();
    pass(15).await;
    world.hub.lead(FIRST, None);
    pass(40).await;
    world.hub.lead(FIRST, Some(2));
    pass(10).await;
    emitted_seconds(&world, began_ms)
}

#[tokio::test(start_paused = true)]
async fn missed_recurrences_become_one_run_and_missed_windows_are_made_up() {
    assert_eq!(ticks_around_an_outage("Recurrence", "scheduledTime").await, [0, 10, 50, 60]);
    assert_eq!(ticks_around_an_outage("SlidingWindow", "windowStartTime").await, [0, 10, 20, 30, 40, 50]);
}

const WINDOW_START: &str = "@triggerOutputs()['windowStartTime']";

/// The emitted times, in seconds after `began_ms`.
fn emitted_seconds(world: &World, began_ms: u64) -> Vec<i64> {
    world.emitted().iter().map(|time| (parse_ms(time).unwrap() - began_ms as i64) / 1000).collect()
}

#[tokio::test(start_paused = true)]
async fn missed_windows_catch_up_although_their_runs_outlast_a_window() {
    let world =
        World::with(&[("w", chain(schedule("SlidingWindow", 10), [emit(WINDOW_START), wait(600)]))]).await;
    let began_ms = world.hub.now_ms();
    pass(15).await;
    world.hub.lead(FIRST, None);
    pass(40).await;
    world.hub.lead(FIRST, Some(2));
    pass(5).await;
    assert_eq!(emitted_seconds(&world, began_ms), [0]);
    pass(145).await;
    assert_eq!(emitted_seconds(&world, began_ms), Vec::from_iter((0..200).step_by(10)));
}

#[tokio::test(start_paused = true)]
async fn a_renamed_schedule_repeats_no_tick() {
    for (kind, time, count) in
        [("Recurrence", "@triggerOutputs()['scheduledTime']", 10), ("SlidingWindow", WINDOW_START, 9)]
    {
        let named = |name: &str| {
            [("w", with(chain(request(), [emit(time)]), "triggers", json!({name: schedule(kind, 10)})))]
        };
        let world = World::with(&named("first")).await;
        let began_ms = world.hub.now_ms();
        pass(35).await;
        for name in ["second", "first"] {
            world.deploy(&named(name)).await;
            pass(30).await;
        }
        assert_eq!(emitted_seconds(&world, began_ms), Vec::from_iter((0..count * 10).step_by(10)), "{kind}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_window_trigger_does_not_continue_a_removed_schedule() {
    let world = World::with(&[("w", chain(schedule("Recurrence", 3600), []))]).await;
    pass(100).await;
    let triggers = json!({"windows": schedule("SlidingWindow", 10)});
    world.deploy(&[("w", with(chain(request(), [emit(WINDOW_START)]), "triggers", triggers))]).await;
    pass(25).await;
    assert_eq!(world.emitted().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_daily_job_runs_at_once_only_at_its_first_deployment() {
    let world = World::with(&[]).await;
    let hour = world.hub.now_ms() / 3_600_000;
    let daily = |hours_ahead: u64| {
        let schedule = json!({"hours": [(hour + hours_ahead) % 24], "minutes": [0]});
        let recurrence = json!({"frequency": "Day", "interval": 1, "schedule": schedule});
        [("w", chain(json!({"type": "Recurrence", "recurrence": recurrence}), [emit("flush")]))]
    };
    for hours_ahead in [5, 2] {
        world.deploy(&daily(hours_ahead)).await;
        pass(5).await;
    }
    for enabled in [false, true] {
        world.enable("w", enabled, None).await;
        pass(5).await;
    }
    assert_eq!(world.emitted().len(), 1);
    let next_ms = world.apps.app(APP).unwrap().workflows["w"].next_tick_ms(world.hub.now_ms());
    assert_eq!(next_ms, Some((hour + 2) * 3_600_000));
    pass(2 * 3600).await;
    assert_eq!(world.emitted().len(), 2);
}
