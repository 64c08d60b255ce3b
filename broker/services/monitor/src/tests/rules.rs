//! What rules mean, and what happens to their alarms when rules and devices change.

use std::collections::BTreeMap;

use fleetline_devices::{
    Condition, DeleteDevice, DeviceKey, DeviceSpec, EventRow, Op, OpenSession, PatchTwin, PutDevice,
};
use fleetline_settings::definitions::alarm_rules::ALARM_RULES;
use serde_json::{Value, json};

use super::world::{World, message, pass};
use crate::rules::{Reach, Rules};

async fn world_with(devices: &[&str], rules: Value) -> World {
    let world = World::new(1, 1);
    devices.iter().for_each(|device| world.create(device, &json!({ "type": "boiler", "limit": 50 })));
    world.set_rules(rules).await;
    world
}

#[tokio::test(start_paused = true)]
async fn other_messages_clear_nothing_and_twins_give_individual_thresholds() {
    let world = world_with(&["d"], json!({ "hot": { "when": "$body.temp > $twin.tags.limit" } })).await;
    world.send("d", &json!({ "temp": 60, "other": 1 }));
    world.send("d", &json!({ "battery": 3 }));
    world.store(EventRow { body: "not JSON".into(), ..message("d", &Value::Null) });
    pass(5).await;
    assert_eq!(world.history(), ["d hot raised"]);
    assert_eq!(world.events()[0].1["values"], json!({ "$body.temp": 60 }));
    world.tag("d", &json!({ "limit": 70 }));
    world.send("d", &json!({ "temp": 60 }));
    pass(5).await;
    assert_eq!(world.history(), ["d hot raised", "d hot resolved"]);
}

#[tokio::test(start_paused = true)]
async fn alarms_end_with_their_reason_when_devices_and_rules_go() {
    let devices = ["deleted", "disabled", "kept", "recreated", "retagged"];
    let world =
        world_with(&devices, json!({ "r": { "target": "tags.type = 'boiler'", "silentFor": "1m" } })).await;
    world.create("never", &json!({ "type": "boiler" }));
    world.create("pump", &json!({ "type": "pump" }));
    for device in devices.into_iter().chain(["pump"]) {
        world.send(device, &json!({}));
    }
    pass(70).await;
    assert_eq!(world.history(), devices.map(|device| format!("{device} r raised")));
    for device in ["deleted", "recreated"] {
        let key = DeviceKey::device(device);
        world
            .hub
            .apply_to(&key, Op::DeleteDevice(DeleteDevice { key: key.clone(), condition: Condition::any() }));
    }
    world.create("recreated", &json!({ "type": "boiler" }));
    world.tag("retagged", &json!({ "type": "pump" }));
    set_disabled(&world, "disabled", true);
    pass(5).await;
    assert_eq!(
        world.history()[5..],
        ["deleted r deviceDeleted", "recreated r deviceDeleted", "retagged r deviceUntargeted"]
    );
    pass(700).await;
    world.set_rules(json!({})).await;
    assert_eq!(world.history()[8..], ["disabled r deviceDisabled", "kept r ruleRemoved"]);
}

fn set_disabled(world: &World, device: &str, disabled: bool) {
    let key = DeviceKey::device(device);
    let spec = DeviceSpec { disabled, ..world.hub.view(&key).device.spec };
    let put = PutDevice { key: key.clone(), spec, condition: Condition::any(), ..PutDevice::default() };
    world.hub.apply_to(&key, Op::PutDevice(put));
}

#[tokio::test(start_paused = true)]
async fn a_device_that_was_just_disabled_gets_no_alarm() {
    let world = world_with(&["disabled", "other"], json!({ "r": { "silentFor": "1m" } })).await;
    world.send("disabled", &json!({}));
    world.send("other", &json!({}));
    pass(30).await;
    set_disabled(&world, "disabled", true);
    pass(60).await;
    assert_eq!(world.history(), ["other r raised"]);
}

#[tokio::test(start_paused = true)]
async fn editing_a_rule_keeps_alarms_and_restarts_or_cancels_durations() {
    let rule = |when: &str, severity: &str| json!({ "r": { "when": when, "for": "1m", "clearFor": severity.len(), "severity": severity } });
    let world = world_with(&["active", "cancelled", "restarted"], rule("$body.t > 1", "info")).await;
    world.send("active", &json!({ "t": 2 }));
    pass(70).await;
    world.send("restarted", &json!({ "t": 2 }));
    pass(50).await;
    world.set_rules(rule("$body.t > 1", "critical")).await;
    pass(50).await;
    assert_eq!(world.history(), ["active r raised"]);
    world.send("cancelled", &json!({ "t": 2 }));
    pass(20).await;
    world.set_rules(rule("$body.t > 5", "critical")).await;
    pass(120).await;
    assert_eq!(world.history(), ["active r raised", "restarted r raised"]);
    assert_eq!(world.events()[1].1["severity"], "critical");
}

#[tokio::test(start_paused = true)]
async fn silence_counts_from_the_rule_and_from_a_manual_clear_also_after_a_failover() {
    let world = World::new(2, 1);
    world.create("d", &json!({}));
    world.send("d", &json!({}));
    pass(3600).await;
    world.set_rules(json!({ "r": { "silentFor": "1m" } })).await;
    pass(50).await;
    assert!(world.history().is_empty());
    pass(20).await;
    let id = world.events()[0].1["id"].as_str().unwrap().to_owned();
    assert_eq!(world.post(&format!("/hub/alarms/{id}/clear"), &Value::Null).await.0, 200);
    world.lead(2);
    pass(50).await;
    assert_eq!(world.history(), ["d r raised", "d r manual"]);
    pass(20).await;
    assert_eq!(world.history()[2..], ["d r raised"]);
}

#[tokio::test(start_paused = true)]
async fn a_cleared_alarm_expires_after_30_days() {
    let world = world_with(&["d"], json!({ "r": { "when": "$body.open" } })).await;
    world.send("d", &json!({ "open": true }));
    world.send("d", &json!({ "open": false }));
    for (days, total) in [(0, 1), (29, 1), (2, 0)] {
        world.hub.advance(days * 24 * 3_600_000);
        pass(120).await;
        assert_eq!(world.get("/hub/alarms").await["total"], total);
        assert_eq!(
            world.hub.devices(world.hub.partition_of("d")).documents("monitor/alarm/", "", 9).unwrap().len(),
            total
        );
    }
}

#[tokio::test(start_paused = true)]
async fn silence_counts_from_the_time_that_a_device_was_enabled_again() {
    let world = world_with(&["d"], json!({ "r": { "silentFor": "1m" } })).await;
    world.send("d", &json!({}));
    pass(20).await;
    set_disabled(&world, "d", true);
    pass(30).await;
    set_disabled(&world, "d", false);
    pass(50).await;
    assert!(world.history().is_empty());
    pass(20).await;
    assert_eq!(world.history(), ["d r raised"]);
}

#[tokio::test(start_paused = true)]
async fn a_session_shows_that_a_device_without_a_stored_message_was_active() {
    let world = world_with(&["connected", "never"], json!({})).await;
    let key = DeviceKey::device("connected");
    let auth_version = world.hub.view(&key).device.auth_version;
    let open = OpenSession { key: key.clone(), auth_version, ..OpenSession::default() };
    world.hub.apply_to(&key, Op::OpenSession(open));
    pass(3600).await;
    world.set_rules(json!({ "r": { "silentFor": "1m" } })).await;
    pass(50).await;
    assert!(world.history().is_empty());
    pass(20).await;
    world.send("connected", &json!({}));
    pass(5).await;
    assert_eq!(world.history(), ["connected r raised", "connected r resolved"]);
}

#[tokio::test(start_paused = true)]
async fn a_first_connection_starts_the_silence() {
    let world =
        world_with(&["connected", "never"], json!({ "r": { "silentFor": "1m", "grace": "0s" } })).await;
    pass(30).await;
    let key = DeviceKey::device("connected");
    let auth_version = world.hub.view(&key).device.auth_version;
    let open = OpenSession { key: key.clone(), auth_version, ..OpenSession::default() };
    world.hub.apply_to(&key, Op::OpenSession(open));
    pass(55).await;
    assert!(world.history().is_empty());
    pass(15).await;
    assert_eq!(world.history(), ["connected r raised"]);
}

#[tokio::test(start_paused = true)]
async fn the_conditions_of_a_trial_cannot_guess_hidden_secrets() {
    let world = world_with(&["d"], json!({})).await;
    let key = DeviceKey::device("d");
    let secrets = json!({ "registryCredentials": { "a": { "password": "hunter2" } } });
    let desired = secrets.to_string().into();
    let patch = PatchTwin { key: key.clone(), desired, condition: Condition::any(), ..PatchTwin::default() };
    world.hub.apply_to(&key, Op::PatchTwin(patch));
    world.tag("d", &secrets);
    let rules = json!({
        "a": { "when": "$twin.properties.desired.REGISTRYCREDENTIALS.a.Password > 'h'" },
        "b": { "target": "tags.registryCredentials.a.password > 'h'", "silentFor": 10 },
    });
    let rules = Rules::new(
        &ALARM_RULES.decode(rules.to_string().as_bytes()).unwrap(),
        &BTreeMap::new(),
        0,
        Reach::Devices,
    );
    for (hides_secrets, targets) in [(false, 0b11), (true, 0b01)] {
        let facts =
            rules.trial_facts(world.hub.view(&key), fleetline_hub::viewer::Viewer::new(true, !hides_secrets));
        assert_eq!(facts.targets, targets);
        assert_eq!(facts.twin.unwrap().to_string().contains("hunter2"), !hides_secrets);
    }
}
