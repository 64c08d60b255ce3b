//! Stream triggers and schedules.

use fleetline_expression::time::parse_ms;
use fleetline_runs::RunStatus::{Failed, Succeeded};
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
    assert_eq!((status.started, status.trigger_errors, status.last_error.is_some()), (3, 1, true));
    world.hub.lead(FIRST, Some(2));
    world.send("dev-1", json!(95));
    pass(60).await;
    world.send("dev-1", json!(96));
    pass(1).await;
    assert_eq!(world.emitted(), ["92", "94", "96"]);
}

#[tokio::test(start_paused = true)]
async fn a_record_whose_condition_fails_is_a_failed_run_until_it_is_resubmitted() {
    let version = |value: &str| {
        let trigger = limited(hub("telemetry", json!({"oneRunPerDevice": true})), 1, 1);
        let trigger = with(trigger, "conditions", json!([{"expression": format!("@greater({value}, 90)")}]));
        [("w", chain(trigger, [emit(BODY)]))]
    };
    let world = World::with(&version("triggerBody()['body']")).await;
    for (device, value) in [("hot", json!("95.5")), ("cold", json!("20")), ("hot", json!(99))] {
        world.send(device, value);
    }
    pass(5).await;
    world.crash(1);
    pass(5).await;
    assert_eq!(world.statuses("w").await, [Failed, Failed, Succeeded]);
    let runs = world.runs("w").await;
    let error = world.history(runs[0].id).await.error.unwrap();
    assert!(
        runs[0].device == "hot"
            && error.code == "TriggerFailed"
            && error.message.contains("but got a string")
    );

    let too_early = world.resubmit_once(runs[0].id).await[0];
    world.deploy(&version("float(triggerBody()['body'])")).await;
    for run in [too_early, runs[1].id] {
        pass(5).await;
        world.resubmit_once(run).await;
    }
    pass(5).await;
    assert_eq!(world.emitted(), ["99", "95.5"]);
    let status = world.status("w").await;
    assert_eq!((status.failed, status.open, status.live), (3, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_tick_whose_condition_fails_is_one_failed_run() {
    let trigger =
        with(schedule("Recurrence", 10), "conditions", json!([{"expression": "@less(triggerBody(), 1)"}]));
    let world = World::with(&[("w", chain(trigger, [emit("tick")]))]).await;
    pass(15).await;
    world.crash(1);
    pass(10).await;
    assert_eq!(world.statuses("w").await, [Failed; 3]);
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
async fn an_enabled_workflow_continues_at_its_position_or_at_a_given_time() {
    let world = World::with(&[("w", chain(telemetry(), [emit(BODY)]))]).await;
    let began_ms = world.hub.now_ms();
    for (number, enabled) in [(1, true), (2, false)] {
        world.enable("w", enabled, None).await;
        world.send("dev-1", json!(number));
        pass(5).await;
    }
    world.crash(1);
    pass(5).await;
    assert_eq!((world.emitted().len(), world.status("w").await.lag), (1, 1));
    assert_eq!(world.holding_groups(FIRST).await, ["$workflow/app/w"]);
    world.enable("w", true, None).await;
    world.send("dev-1", json!(3));
    pass(5).await;
    assert_eq!(world.emitted(), ["1", "2", "3"]);
    world.enable("w", true, Some(began_ms + 1000)).await;
    pass(5).await;
    world.crash(1);
    pass(5).await;
    assert_eq!(world.emitted(), ["1", "2", "3", "2", "3"]);
    world.deploy(&[("other", chain(request(), []))]).await;
    assert!(world.holding_groups(FIRST).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_workflow_that_the_previous_release_has_disabled_starts_at_its_enabling() {
    let world = World::with(&[("w", chain(telemetry(), [emit(BODY)]))]).await;
    world.send("dev-1", json!(1));
    pass(5).await;
    let manifest = serde_json::to_string(&world.apps.app(APP).unwrap().manifest).unwrap();
    world.hub.put("workflow-app/app", manifest.replace(r#""enabled":true"#, r#""enabled":false"#));
    pass(5).await;
    world.send("dev-1", json!(2));
    // Another change must not make up a position.
    world.enable("w", false, None).await;
    pass(5).await;
    assert!(world.holding_groups(FIRST).await.is_empty());
    world.enable("w", true, None).await;
    world.send("dev-1", json!(3));
    pass(5).await;
    assert_eq!(world.emitted(), ["1", "3"]);
}

#[tokio::test(start_paused = true)]
async fn the_topics_of_a_disabled_workflow_are_still_stored() {
    let world = World::with(&[("w", chain(hub("mqttMessage", json!({"topic": "a/#"})), []))]).await;
    world.enable("w", false, None).await;
    pass(1).await;
    assert_eq!(world.first_engine().topic_filters().borrow()[..], ["a/#"]);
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
