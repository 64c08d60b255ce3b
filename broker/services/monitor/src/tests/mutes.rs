//! Mutes, acknowledgements of many alarms, and failed notifications.

use serde_json::{Value, json};

use super::world::{World, pass};

async fn world_with(devices: &[&str]) -> World {
    let world = World::new(2, 2);
    devices.iter().for_each(|device| world.create(device, &json!({})));
    world.set_rules(json!({ "leak": { "when": "$body.leak" }, "hot": { "when": "$body.t > 80" } })).await;
    world
}

fn sorted_history(world: &World) -> Vec<String> {
    let mut history = world.history();
    history.sort();
    history
}

#[tokio::test(start_paused = true)]
async fn a_mute_holds_back_the_events_of_new_alarms_until_it_ends() {
    let world = world_with(&["n-before", "n-brief", "n-lasting", "other"]).await;
    world.send("n-before", &json!({ "leak": true }));
    pass(3).await;
    let (status, mute) =
        world.post("/hub/alarm-mutes", &json!({ "deviceId": "n*", "rule": "leak", "for": "1h" })).await;
    assert_eq!(status, 201, "{mute}");
    for device in ["n-brief", "n-lasting", "other"] {
        world.send(device, &json!({ "leak": true }));
    }
    world.send("n-before", &json!({ "leak": false, "t": 95 }));
    world.send("n-brief", &json!({ "leak": false }));
    pass(3).await;
    world.lead(2);
    pass(3500).await;
    let unmuted =
        ["n-before hot raised", "n-before leak raised", "n-before leak resolved", "other leak raised"];
    assert_eq!(sorted_history(&world), unmuted);
    assert_eq!(world.get("/hub/alarms?deviceId=n-lasting").await["alarms"][0]["isMuted"], true);
    assert_eq!(world.get("/hub/alarm-mutes").await["mutes"], json!([mute]));

    pass(110).await;
    let mut history = sorted_history(&world);
    history.retain(|line| !unmuted.contains(&line.as_str()));
    assert_eq!(history, ["n-lasting leak raised"]);
    assert_eq!(world.get("/hub/alarms?deviceId=n-lasting").await["alarms"][0].get("isMuted"), None);
    assert_eq!(world.get("/hub/alarm-mutes").await["mutes"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn a_flood_is_released_and_acknowledged_whole() {
    let ids: Vec<String> = (0..2200).map(|number| format!("{}{number}", ["n", "s"][number % 2])).collect();
    let world = world_with(&ids.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let (_, mute) = world.post("/hub/alarm-mutes", &json!({ "all": true, "for": "1d" })).await;
    for id in &ids {
        world.send(id, &json!({ "leak": true, "t": if id == "n0" { 95 } else { 20 } }));
    }
    pass(10).await;
    assert!(world.events().is_empty());
    let target = format!("/hub/alarm-mutes/{}", mute["id"].as_str().unwrap());
    for (policy, status) in [("north", 404), ("service", 204), ("service", 404)] {
        assert_eq!(world.request(policy, "DELETE", &target, &Value::Null).await.0, status, "{policy}");
    }
    pass(10).await;
    assert_eq!(world.events().len(), 2201);

    for (policy, body, expected) in [
        ("service", json!({ "all": true, "raisedUntil": "2020-01-01T00:00:00Z" }), 0),
        ("north", json!({ "rule": "hot" }), 1),
        ("north", json!({ "deviceId": "s1" }), 0),
        ("service", json!({ "deviceId": "s219*" }), 6),
        ("service", json!({ "rule": "leak", "note": "seen" }), 2194),
        ("service", json!({ "all": true }), 0),
    ] {
        let (_, answer) = world.request(policy, "POST", "/hub/alarms/ack", &body).await;
        assert_eq!(answer, json!({ "acknowledged": expected, "missingPartitions": [] }), "{policy} {body}");
    }
    pass(10).await;
    assert_eq!(world.events().len(), 2 * 2201);
}

#[tokio::test(start_paused = true)]
async fn an_invalid_or_forbidden_request_changes_nothing() {
    let world = world_with(&[]).await;
    for (policy, target, body, status, part) in [
        ("service", "alarms/ack", json!({}), 400, "choose alarms"),
        ("service", "alarm-mutes", json!({ "for": "1h" }), 400, "needs deviceId or rule"),
        ("service", "alarm-mutes", json!({ "rule": "a" }), 400, "needs either for"),
        ("service", "alarm-mutes", json!({ "rule": "a", "for": "31d" }), 400, "within 30 days"),
        (
            "service",
            "alarm-mutes",
            json!({ "rule": "a", "until": "2020-01-01T00:00:00Z" }),
            400,
            "in the future",
        ),
        ("service", "alarm-mutes", json!({ "deviceId": "a b", "for": "1h" }), 400, "deviceId"),
        ("service", "alarm-mutes", json!({ "deviceId": "*-7", "for": "1h" }), 400, "only be at the end"),
        ("service", "alarm-mutes", json!({ "deviceId": "n7", "for": "1h" }), 400, "there is no device n7"),
        ("service", "alarm-mutes", json!({ "rule": "leek", "for": "1h" }), 400, "no rule and no alarm"),
        ("service", "alarm-mutes", json!({ "rules": "leak", "for": "1h" }), 400, "do you mean rule?"),
        ("service", "alarms/ack", json!({ "rule": "leek" }), 400, "no rule and no alarm"),
        ("service", "alarms/ack", json!({ "deviceId": "*-7" }), 400, "only be at the end"),
        ("north", "alarm-mutes", json!({ "deviceId": "s7", "for": "1h" }), 401, ""),
        ("north", "alarm-mutes", json!({ "rule": "leak", "for": "1h" }), 401, ""),
        ("north", "alarm-mutes", json!({ "deviceId": "*", "for": "1h" }), 401, ""),
    ] {
        let (found, error) = world.request(policy, "POST", &format!("/hub/{target}"), &body).await;
        assert!(found == status && error.to_string().contains(part), "{body}: {found} {error}");
    }
    assert_eq!(world.get("/hub/alarm-mutes").await["mutes"], json!([]));
    let own = json!({ "deviceId": "n1*", "for": "1h" });
    assert_eq!(world.request("north", "POST", "/hub/alarm-mutes", &own).await.0, 201);
}

#[tokio::test(start_paused = true)]
async fn a_second_mute_neither_shortens_the_first_nor_drops_its_note() {
    let world = world_with(&["d"]).await;
    for (duration, note, status, notes) in [
        ("7d", Some("pump"), 201, &["pump"][..]),
        ("1h", None, 409, &["pump"][..]),
        ("8d", None, 201, &["pump"][..]),
        ("9d", Some("valve"), 201, &["pump", "valve"][..]),
        ("9d", Some("valve"), 201, &["pump", "valve"][..]),
    ] {
        let (found, answer) =
            world.post("/hub/alarm-mutes", &json!({ "deviceId": "d", "for": duration, "note": note })).await;
        assert_eq!(found, status, "{duration}: {answer}");
        pass(1).await;
        let listed = world.get("/hub/alarm-mutes").await;
        let found: Vec<&str> =
            listed["mutes"].as_array().unwrap().iter().filter_map(|mute| mute["note"].as_str()).collect();
        assert_eq!(found, notes, "{duration}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_name_of_a_manual_alarm_can_be_muted() {
    let world = world_with(&["d"]).await;
    assert_eq!(world.post("/hub/alarms", &json!({ "deviceId": "d", "name": "door" })).await.0, 201);
    assert_eq!(world.post("/hub/alarm-mutes", &json!({ "rule": "door", "for": "1h" })).await.0, 201);
}

#[tokio::test(start_paused = true)]
async fn an_alarm_shows_a_failed_notification_until_it_succeeds() {
    let world = world_with(&["d"]).await;
    world.send("d", &json!({ "leak": true }));
    pass(3).await;
    let id = world.events()[0].1["id"].as_str().unwrap().to_owned();
    for (error, expected) in [(Some("refused"), json!("refused")), (None, Value::Null)] {
        crate::note_notification(world.node(2), &id, "workflow a/b", error).await.unwrap();
        assert_eq!(
            world.get(&format!("/hub/alarms/{id}")).await["failedNotifications"][0]["error"],
            expected
        );
    }
    crate::note_notification(world.node(2), "0-1", "workflow a/b", Some("refused")).await.unwrap();
    assert_eq!(world.history(), ["d leak raised"]);
}
