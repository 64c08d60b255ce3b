//! The trigger `alarm` on the hub's events.

use fleetline_devices::{Condition, DeviceKey, EventRow, Op, PutDevice, endpoints};
use fleetline_expression::Object;
use fleetline_hub::alarm_events::{AlarmChange, sample};
use fleetline_iothub::bag::SystemProperty;
use fleetline_monitor::NewAlarm;
use fleetline_runs::RunStatus::{Failed, Running, Succeeded};
use fleetline_workflow::Checked;
use fleetline_workflow::project::File;
use serde_json::{Value as Json, json};

use super::kit::*;
use crate::apps::Edit;

fn event(change: AlarmChange, device: &str) -> EventRow {
    sample(change, device).into_emit().event
}

#[tokio::test(start_paused = true)]
async fn only_alarm_triggers_get_alarm_events_and_a_device_forges_none() {
    let world = World::with(&[]).await;
    world.hub.put("alarm-rules", r#"{"hot":{"silentFor":600}}"#);
    let told = "@{triggerBody().type} @{triggerBody().deviceId} @{triggerBody().alarmId} @{triggerBody().alarm.rule}";
    let on = |operation: &str, parameters| chain(hub(operation, parameters), []);
    world
        .deploy(&[
            ("raised", chain(hub("alarm", json!({ "devices": "dev-*", "rule": "hot" })), [emit(told)])),
            ("all", on("alarm", json!({ "type": "any", "severity": "critical" }))),
            ("telemetry", on("telemetry", json!({ "devices": "other" }))),
            ("twins", on("twinChanged", json!({}))),
            ("devices", on("deviceEvent", json!({}))),
        ])
        .await;
    let mut forged = EventRow { endpoints: endpoints::TELEMETRY, ..event(AlarmChange::Raised, "dev-2") };
    forged.system.retain(|row| row.id != u32::from(SystemProperty::MessageSource.number()));
    let events = AlarmChange::ALL.map(|change| event(change, "dev-1"));
    world.hub.store_records(FIRST, &events);
    world.hub.store_records(FIRST, &[forged, event(AlarmChange::Raised, "other")]);
    pass(5).await;
    assert_eq!(world.emitted(), ["alarmRaised dev-1 0-1 hot"]);
    for (workflow, runs) in [("all", 4), ("telemetry", 0), ("twins", 0), ("devices", 0)] {
        assert_eq!(world.runs(workflow).await.len(), runs, "{workflow}");
    }
}

/// Raises an alarm unless it is active, and returns who has failed to notify, and why.
async fn notes_of(world: &World, name: &str) -> Vec<String> {
    let alarm = NewAlarm { device: "dev-1".to_owned(), name: name.to_owned(), ..NewAlarm::default() };
    let alarm = fleetline_monitor::raise(&*world.hub.node(1), alarm).await.unwrap().alarm;
    let notes = alarm["failedNotifications"].as_array().into_iter().flatten();
    notes
        .map(|note| format!("{}: {}", note["by"].as_str().unwrap(), note["error"].as_str().unwrap()))
        .collect()
}

async fn with_monitor() -> World {
    let world = World::with(&[]).await;
    let (key, secret) = (DeviceKey::device("dev-1"), "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=");
    let put = PutDevice {
        key: key.clone(),
        condition: Condition::absent(),
        new_primary_key: secret.into(),
        new_secondary_key: secret.into(),
        ..PutDevice::default()
    };
    assert_eq!(world.hub.apply_to(&key, Op::PutDevice(put)).error, None);
    for service in fleetline_monitor::services(world.hub.node(1)) {
        tokio::spawn(service.run());
    }
    pass(5).await;
    world
}

#[tokio::test(start_paused = true)]
async fn alarms_show_a_failed_run_without_its_data_until_a_resubmitted_run_succeeds() {
    let parse =
        json!({"type": "Scope", "actions": {"Parse": {"type": "Compose", "inputs": "@int('s3cret')"}}});
    let error = json!({"code": "s3cret", "message": "s3cret"});
    let stop = json!({"type": "Terminate", "inputs": {"runStatus": "Failed", "runError": error}});
    for (parameters, action, text, left) in [
        (json!({}), stop, "the run failed", 1),
        (json!({ "collectFor": "PT5S" }), parse, "the step Parse failed with InvalidTemplate", 0),
    ] {
        let world = with_monitor().await;
        let trigger = hub("alarm", parameters);
        world.deploy(&[("w", chain(trigger.clone(), [action]))]).await;
        for name in ["first", "second"] {
            notes_of(&world, name).await;
        }
        pass(10).await;
        for name in ["first", "second"] {
            assert_eq!(notes_of(&world, name).await, [format!("workflow app/w: {text}")]);
        }
        world.deploy(&[("w", chain(trigger, []))]).await;
        pass(1).await;
        let app = world.apps.app(APP).unwrap();
        let failed = world.runs("w").await[0].id;
        world.handle.resubmit(&app, app.workflow("w").unwrap(), failed, Default::default()).await.unwrap();
        pass(5).await;
        assert_eq!(
            (notes_of(&world, "first").await.len(), notes_of(&world, "second").await.len()),
            (0, left)
        );
        assert_eq!(world.statuses("w").await.last(), Some(&Succeeded));
    }
}

#[tokio::test(start_paused = true)]
async fn a_note_outlasts_a_crash_and_delays_the_end_of_its_run_for_at_most_a_minute() {
    for returns in [true, false] {
        let world = with_monitor().await;
        let fail = json!({"type": "Compose", "inputs": "@int('x')"});
        world.deploy(&[("w", chain(hub("alarm", json!({})), [wait(5), fail]))]).await;
        notes_of(&world, "leak").await;
        pass(2).await;
        // No monitor runs on this node.
        world.hub.lead(FIRST, Some(2));
        pass(20).await;
        assert_eq!(world.statuses("w").await, [Running]);
        if returns {
            world.hub.lead(FIRST, Some(1));
            pass(10).await;
            assert_eq!(notes_of(&world, "leak").await.len(), 1);
        }
        pass(50).await;
        assert_eq!(world.statuses("w").await, [Failed]);
    }
}

async fn checked(world: &World, definition: Json) -> Checked {
    let text = json!({ "definition": definition }).to_string();
    let files = vec![File { path: "w/workflow.json".into(), text }];
    let mut edit = Edit::begin(&world.apps, APP).await.unwrap();
    edit.replace(files, Object::new(), Object::new(), None).await.unwrap();
    edit.check(None, false).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn only_a_new_trigger_whose_rule_does_not_exist_is_refused() {
    let world = World::with(&[]).await;
    let on = |rule: &str| chain(hub("alarm", json!({ "rule": rule })), []);
    world.hub.put("alarm-rules", r#"{"silent":{"silentFor":600}}"#);
    let problems = checked(&world, on("silnet")).await.problems;
    assert!(matches!(&problems[..], [only] if only.message.contains("alarm-rules")), "{problems:?}");
    world.deploy(&[("w", on("silent"))]).await;
    world.hub.put("alarm-rules", "{}");
    let found = checked(&world, on("silent")).await;
    assert_eq!(found.problems, []);
    assert!(found.warnings.iter().any(|warning| warning.message.contains("alarm-rules")));
}
