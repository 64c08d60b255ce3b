//! The trigger `alarm` on the hub's events.

use fleetline_devices::{EventRow, endpoints};
use fleetline_expression::Object;
use fleetline_hub::alarm_events::{AlarmChange, sample};
use fleetline_iothub::bag::SystemProperty;
use fleetline_types::Feature;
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
    world.hub.raise_level(Feature::AlarmEvents.level());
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

async fn checked(world: &World, definition: Json) -> Checked {
    let text = json!({ "definition": definition }).to_string();
    let files = vec![File { path: "w/workflow.json".into(), text }];
    let mut edit = Edit::begin(&world.apps, APP).await.unwrap();
    edit.replace(files, Object::new(), Object::new(), None).await.unwrap();
    edit.check(None, false).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn workflows_with_alarms_are_refused_below_their_feature_level() {
    let world = World::with(&[]).await;
    let raise = hub("raiseAlarm", json!({ "deviceId": "d", "name": "leak" }));
    for definition in [chain(hub("alarm", json!({})), []), chain(request(), [raise])] {
        let problems = checked(&world, definition).await.problems;
        assert!(matches!(&problems[..], [only] if only.message.contains("feature level 4")), "{problems:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn collecting_is_refused_below_its_feature_level() {
    let world = World::with(&[]).await;
    world.hub.raise_level(Feature::AlarmEvents.level());
    let problems = checked(&world, chain(hub("alarm", json!({ "collectFor": "PT1M" })), [])).await.problems;
    assert!(matches!(&problems[..], [only] if only.message.contains("feature level 5")), "{problems:?}");
}

#[tokio::test(start_paused = true)]
async fn a_trigger_whose_rule_does_not_exist_gets_a_warning() {
    let world = World::with(&[]).await;
    world.hub.raise_level(Feature::AlarmEvents.level());
    world.hub.put("alarm-rules", r#"{"silent":{"silentFor":600}}"#);
    for (rule, warnings) in [("silent", 0), ("silnet", 1)] {
        let found = checked(&world, chain(hub("alarm", json!({ "rule": rule })), [])).await;
        let of_rule = found.warnings.iter().filter(|warning| warning.message.contains("alarm-rules"));
        assert_eq!((found.problems.len(), of_rule.count()), (0, warnings), "{rule}");
    }
}
