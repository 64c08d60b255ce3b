//! Rules on real sensors: several series, failed readings, partial messages and buffered uploads.

use fleetline_devices::{EventRow, Property};
use fleetline_hub::cluster::Cluster;
use fleetline_iothub::bag::SystemProperty;
use fleetline_settings::definitions::alarm_rules::ALARM_RULES;
use fleetline_types::partition_of_key;
use fleetline_types::utc::format_time;
use serde_json::{Value, json};

use super::world::{World, message, pass, stamp};
use crate::alarm::Alarm;
use crate::documents::{ALARMS, HEADS};

const MINUTE: u64 = 60_000;

async fn world_with(rule: Value) -> World {
    let world = World::new(2, 1);
    world.create("d", &json!({}));
    world.set_rules(json!({ "r": rule })).await;
    world
}

fn send_with(world: &World, property: SystemProperty, value: &str, body: &Value) {
    let mut record = message("d", body);
    record.system.push(stamp(property, value));
    world.store(record);
}

/// The series of each event, with `+` if it raises an alarm and `-` if it clears one.
fn changes(world: &World) -> String {
    let line = |(_, alarm): (_, Value)| {
        let sign = if alarm["state"] == "active" { '+' } else { '-' };
        format!("{sign}{}", alarm["series"].as_str().unwrap_or_default())
    };
    world.events().into_iter().map(line).collect::<Vec<_>>().join(" ")
}

/// Each case has its rule, its messages, and for each message whether the alarm is active after it.
#[tokio::test(start_paused = true)]
async fn conditions_test_the_latest_usable_values_also_across_failovers() {
    let cases = [
        (
            "$body.t > 80",
            "",
            json!([{ "t": 95 }, { "t": null }, { "t": "NaN" }, { "t": "20" }, { "t": "95.0" }]),
            "11101",
        ),
        ("NOT $body.t < 80", "", json!([{ "t": null }, { "b": 1 }, { "t": 95 }, { "t": 20 }]), "0010"),
        (
            "$body.t > 80 OR $body.b > 6",
            "",
            json!([{ "t": 95 }, { "b": 2 }, { "b": 7 }, { "t": 20 }, { "b": 2 }]),
            "11110",
        ),
        ("$body.t > 80 OR $body.b > 6", "", json!([{ "t": 95 }, { "t": null, "b": 2 }, { "t": 20 }]), "110"),
        (
            "$body.t > 80 AND $body.b > 6",
            "",
            json!([{ "t": 95 }, { "b": 7 }, { "b": 2 }, { "b": 7 }, { "t": 20 }]),
            "01010",
        ),
        (
            "$body.t > 80 OR $body.t = 'error'",
            "",
            json!([{ "t": "error" }, { "t": null }, { "t": 20 }]),
            "110",
        ),
        (
            "$body.x[0] > 1 OR $body.x[1] > 1",
            "",
            json!([{ "x": [2] }, { "x": [null, 0] }, { "x": [0] }]),
            "110",
        ),
        ("NOT IS_DEFINED($body.t)", "", json!([{ "t": 1 }, { "b": 1 }, { "t": 1 }]), "010"),
        ("IS_DEFINED($body.e)", "", json!([{ "e": 1 }, { "b": 1 }]), "11"),
        ("IS_DEFINED($body.e)", "NOT IS_DEFINED($body.e)", json!([{ "e": 1 }, { "b": 1 }]), "10"),
        ("IS_DEFINED($body.e) OR $body.t > 80", "", json!([{ "e": 1 }, { "t": 20 }]), "10"),
        (
            "IS_DEFINED($body.t) AND $body.t > 80",
            "",
            json!([{ "t": 95 }, { "t": null }, { "b": 1 }, { "t": 1 }]),
            "1110",
        ),
        (
            "(IS_DEFINED($body.t) AND $body.t > 80) OR $body.b > 6",
            "",
            json!([{ "t": 95 }, { "b": 2 }, { "t": 1 }]),
            "110",
        ),
        (
            "$body.t > 80 OR $body.b > 6",
            "$body.t < 75 AND $body.b < 5",
            json!([{ "b": 2 }, { "t": 95 }, { "t": 78 }, { "t": 70 }]),
            "0110",
        ),
        (
            "$body.t > 80",
            "$body.t < 75 AND $body.b < 5",
            json!([{ "t": 95 }, { "b": 2 }, { "t": 78 }, { "t": 70 }]),
            "1110",
        ),
        (
            "$body.t > 80",
            "$body.reset OR $body.t < 40",
            json!([{ "t": 95 }, { "reset": true }, { "t": 95 }, { "t": 78 }]),
            "1011",
        ),
        (
            "$body.t > 80 AND NOT $body.off",
            "",
            json!([{ "t": 95 }, { "off": true }, { "t": 95 }, { "off": false }]),
            "1001",
        ),
        (
            "$body.t > 80 OR ($body.e ?? false)",
            "",
            json!([{ "e": true }, { "other": 1 }, { "t": 20 }]),
            "110",
        ),
        (
            "$body.tag = 't' AND $body.v > 80",
            "",
            json!([{ "tag": "rpm", "v": 900 }, { "tag": "t", "v": null }, { "tag": "t", "v": 95 }]),
            "001",
        ),
        ("$body.e = 'E1'", "IS_NULL($body.e)", json!([{ "e": "E1" }, { "e": null }]), "10"),
        ("$body.t > 80", "$body.reset", json!([{ "t": 95 }, { "t": 20 }, { "reset": true }]), "110"),
    ];
    for (when, clear, bodies, expected) in cases {
        let world = world_with(json!({ "when": when, "clear": clear })).await;
        let mut states = String::new();
        for (body, node) in bodies.as_array().unwrap().iter().zip([2, 1].into_iter().cycle()) {
            world.send("d", body);
            pass(3).await;
            world.lead(node);
            pass(3).await;
            states += &world.get("/hub/alarms?state=active").await["total"].to_string();
        }
        assert_eq!(states, expected, "{when} / {clear} on {bodies}");
        assert_eq!(
            changes(&world).matches('+').count(),
            format!("0{expected}").matches("01").count(),
            "{when}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_comparison_of_two_fields_uses_their_latest_values_also_after_a_reload() {
    let world = world_with(json!({ "when": "$body.in - $body.out > 5" })).await;
    world.send("d", &json!({ "in": 50 }));
    pass(700).await;
    world.send("d", &json!({ "out": 40 }));
    pass(3).await;
    world.lead(2);
    pass(3).await;
    world.send("d", &json!({ "out": 49 }));
    pass(3).await;
    assert_eq!(changes(&world), "+");
    world.send("d", &json!({ "in": 50 }));
    pass(3).await;
    assert_eq!(changes(&world), "+ -");
}

#[tokio::test(start_paused = true)]
async fn a_property_describes_only_its_own_message() {
    let world = world_with(json!({ "when": "alert = 'true' OR $body.t > 80" })).await;
    let properties = vec![Property { name: "alert".into(), value: "true".into() }];
    world.store(EventRow { properties, ..message("d", &json!({})) });
    world.send("d", &json!({ "battery": 1 }));
    pass(3).await;
    assert_eq!(changes(&world), "+");
    world.send("d", &json!({ "t": 20 }));
    pass(3).await;
    assert_eq!(changes(&world), "+ -");
}

#[tokio::test(start_paused = true)]
async fn components_modules_and_keys_have_their_own_alarms() {
    let world = world_with(json!({ "when": "$body.t > 80", "for": "10s", "series": "$body.tag" })).await;
    for _ in 0..4 {
        send_with(&world, SystemProperty::Component, "hot", &json!({ "t": 95 }));
        send_with(&world, SystemProperty::Component, "cold", &json!({ "t": 20 }));
        pass(1).await;
        send_with(&world, SystemProperty::ConnectionModuleId, "m", &json!({ "t": 95, "tag": 7 }));
        send_with(&world, SystemProperty::ConnectionModuleId, "m", &json!({ "t": 20, "tag": 8 }));
        pass(4).await;
    }
    send_with(&world, SystemProperty::Component, "hot", &json!({ "t": 20 }));
    pass(3).await;
    assert_eq!(changes(&world), "+hot +m/7 -hot");
    // A caller without `events/read` can read this summary.
    assert_eq!(world.get("/hub/devices/d/health").await["alarms"][0]["series"], "m");
    world.set_rules(json!({ "r": { "when": "$body.t > 80", "series": "$body.other" } })).await;
    assert_eq!(world.history()[3..], ["d r ruleRemoved"]);
    world.set_rules(json!({ "r": { "when": "$body.t > 80" } })).await;
    world.send("d", &json!({ "t": 95 }));
    pass(3).await;
    world.set_rules(json!({ "r": { "silentFor": "1h" } })).await;
    assert_eq!(world.history()[4..], ["d r raised", "d r ruleRemoved"]);
}

#[tokio::test(start_paused = true)]
async fn the_device_itself_can_clear_the_alarms_of_its_components() {
    let world = world_with(json!({ "when": "$body.t > 80", "clear": "$body.reset" })).await;
    send_with(&world, SystemProperty::Component, "a", &json!({ "t": 95 }));
    send_with(&world, SystemProperty::Component, "b", &json!({ "reset": true }));
    pass(3).await;
    assert_eq!(changes(&world), "+a");
    world.send("d", &json!({ "reset": true }));
    pass(3).await;
    assert_eq!(changes(&world), "+a -a");
}

/// Rewrites the documents of a stopped monitor into the form of release 0.4.0.
async fn store_without_series(world: &World) {
    let (devices, partition) = (world.hub.node(2).devices(), world.hub.partition_of("d"));
    let alarms = ALARMS.scan(&*devices, partition, "").all().await.unwrap();
    assert_eq!(alarms.len(), 2);
    for entry in alarms {
        let alarm = Alarm { series: None, truths: None, ..entry.value };
        ALARMS.upsert(&*devices, partition, &entry.key, &alarm).await.unwrap();
    }
    let mut head = HEADS.get(&*devices, partition, "devices").await.unwrap().value.unwrap();
    head.counts.clear();
    for (name, rule) in world.hub.settings().get(&ALARM_RULES) {
        let hash = partition_of_key(serde_json::to_string(rule).unwrap().as_bytes(), u32::MAX).0;
        let mut version = json!(head.rules[name]);
        version["hash"] = hash.into();
        head.rules.insert(name.clone(), serde_json::from_value(version).unwrap());
    }
    HEADS.upsert(&*devices, partition, "devices", &head).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_alarm_that_was_stored_without_a_series_stays_one_alarm_and_finds_its_series() {
    let mut world = World::without_services(2, 1);
    world.run(1);
    world.create("d", &json!({}));
    let mut rules = json!({ "r": { "when": "$body.t > 80 OR $body.b > 6" }, "slow": { "when": "$body.t > 80", "for": 40, "description": "It is hot." } });
    world.set_rules(rules.clone()).await;
    send_with(&world, SystemProperty::Component, "a", &json!({ "t": 95 }));
    pass(20).await;
    world.kill(1);
    world.lead(2);
    store_without_series(&world).await;

    world.start(1);
    pass(5).await;
    send_with(&world, SystemProperty::Component, "a", &json!({ "b": 2 }));
    send_with(&world, SystemProperty::Component, "a", &json!({ "t": 95 }));
    send_with(&world, SystemProperty::Component, "b", &json!({ "t": 20 }));
    rules["slow"]["description"] = json!("This edit restarts no duration.");
    world.set_rules(rules).await;
    pass(20).await;
    send_with(&world, SystemProperty::Component, "a", &json!({ "t": 20 }));
    pass(3).await;
    assert_eq!(world.history(), ["d r raised", "d slow raised", "d r resolved", "d slow resolved"]);
}

/// Six hours of readings, one a minute. They are too high for 3 minutes, and twice for 46 minutes.
fn buffered(start_ms: u64) -> impl Iterator<Item = (u64, u64)> {
    let is_high = |minute| [10..13, 100..146, 200..246].iter().any(|range| range.contains(&minute));
    (0..360).map(move |minute| (start_ms + minute * MINUTE, if is_high(minute) { 95 } else { 20 }))
}

#[tokio::test(start_paused = true)]
async fn buffered_readings_raise_the_alarms_that_they_would_have_raised_live() {
    let rule = json!({ "when": "$body.t > 80", "for": "5m", "clearFor": "10m", "time": "device" });
    // The clock is right, a year ahead, and has never been set.
    for offset_ms in [-360 * MINUTE as i64, 525_600 * MINUTE as i64, i64::MIN] {
        let world = world_with(rule.clone()).await;
        let start_ms = world.hub.now_ms().saturating_add_signed(offset_ms);
        for (time_ms, t) in buffered(start_ms) {
            send_with(&world, SystemProperty::CreationTime, &format_time(time_ms), &json!({ "t": t }));
        }
        pass(5).await;
        assert_eq!(changes(&world), "+ - + -", "{offset_ms}");
        assert_eq!(world.events()[0].1["measuredAt"], format_time(start_ms + 100 * MINUTE));
    }
}

#[tokio::test(start_paused = true)]
async fn a_clock_that_stands_or_jumps_neither_blocks_nor_raises_an_alarm() {
    let world = world_with(json!({ "when": "$body.t > 80", "for": "1m", "time": "$body.ts" })).await;
    let now = world.hub.now_ms() / 1000;
    for ts in [json!(1_000_000_000), json!(now), json!(now), json!(now - 9000), json!("never")] {
        world.send("d", &json!({ "t": 95, "ts": ts }));
        pass(10).await;
    }
    assert_eq!(changes(&world), "");
    pass(20).await;
    assert_eq!(changes(&world), "+");
}

#[tokio::test(start_paused = true)]
async fn a_message_with_many_readings_changes_each_alarm_once_despite_lost_answers() {
    let rule =
        json!({ "each": "$body.all", "when": "$item.t > 80", "time": "$item.ts", "series": "$item.tag" });
    let world = world_with(rule).await;
    let now_ms = world.hub.now_ms();
    // The newest reading comes first.
    let reading =
        |number: u64| json!({ "tag": number % 3, "ts": now_ms - number * 1000, "t": 95 * (number / 3 % 2) });
    pass(70).await;
    world.hub.asks.next(fleetline_hub::memory::Fate::unheard());
    world.send("d", &json!({ "all": (0..600).map(reading).collect::<Vec<_>>() }));
    pass(20).await;
    assert_eq!(changes(&world), ["+2 +1 +0 -2 -1 -0"; 100].join(" "));
    assert_eq!(world.get("/hub/alarm-rules").await["rules"][0]["evaluated"], 1);
}

#[tokio::test(start_paused = true)]
async fn a_change_of_the_twin_raises_and_clears_alarms() {
    let world = world_with(json!({ "when": "$twin.tags.battery < 10" })).await;
    for (battery, expected) in [(50, ""), (3, "+"), (4, "+"), (90, "+ -")] {
        world.tag("d", &json!({ "battery": battery }));
        send_with(&world, SystemProperty::Component, "a", &json!({}));
        pass(3).await;
        assert_eq!(changes(&world), expected);
    }
    let world = world_with(json!({ "when": "$twin.tags.armed AND $body.open" })).await;
    send_with(&world, SystemProperty::Component, "door", &json!({ "open": true }));
    for (armed, expected) in [(false, ""), (true, "+door"), (false, "+door -door")] {
        pass(3).await;
        world.tag("d", &json!({ "armed": armed }));
        pass(700).await;
        assert_eq!(changes(&world), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_device_gets_its_alarm_when_the_target_covers_it_again() {
    let world =
        world_with(json!({ "target": "NOT IS_DEFINED(tags.maintenance)", "when": "$body.leak" })).await;
    let devices = ["during", "repaired"];
    devices.iter().for_each(|device| world.create(device, &json!({})));
    world.send("d", &json!({ "leak": true }));
    world.send("repaired", &json!({ "leak": true }));
    pass(3).await;
    devices.iter().chain(&["d"]).for_each(|device| world.tag(device, &json!({ "maintenance": true })));
    pass(3).await;
    world.send("during", &json!({ "leak": true }));
    world.send("repaired", &json!({ "leak": false }));
    pass(3).await;
    world.lead(2);
    pass(100).await;
    assert_eq!(world.history()[2..], ["d r deviceUntargeted", "repaired r deviceUntargeted"]);
    devices.iter().chain(&["d"]).for_each(|device| world.tag(device, &json!({ "maintenance": null })));
    pass(10).await;
    assert_eq!(world.history()[4..], ["d r raised", "during r raised"]);
}

#[tokio::test(start_paused = true)]
async fn a_rule_counts_its_messages_across_a_failover_until_its_conditions_change() {
    let world = world_with(json!({ "when": "$body.t > 80" })).await;
    let listed = async || world.get("/hub/alarm-rules").await["rules"][0].clone();
    world.send("d", &json!({ "t": null }));
    world.store(EventRow { body: r#"{"t":95,"b":NaN}"#.into(), ..message("d", &Value::Null) });
    pass(3).await;
    assert!(listed().await["warnings"][0].as_str().unwrap().contains("every message was skipped"));
    world.send("d", &json!({ "t": 95 }));
    pass(3).await;
    world.send("d", &json!({ "t": 96 }));
    world.lead(2);
    pass(3).await;
    assert_eq!(
        listed().await,
        json!({ "name": "r", "evaluated": 2, "skipped": 2, "active": 1, "warnings": [] })
    );
    world.set_rules(json!({ "r": { "when": "$body.t > 90" } })).await;
    assert_eq!(listed().await["evaluated"], 0);
}

#[tokio::test(start_paused = true)]
async fn an_edit_and_a_manual_clear_keep_the_latest_results() {
    let world = world_with(json!({ "when": "$body.open AND $body.t > 80" })).await;
    world.send("d", &json!({ "open": true }));
    world.send("d", &json!({ "t": 95 }));
    pass(3).await;
    world.set_rules(json!({ "r": { "when": "$body.t > 85 AND $body.open" } })).await;
    world.send("d", &json!({ "t": 99 }));
    pass(3).await;
    assert_eq!(changes(&world), "+");
    let id = world.events()[0].1["id"].as_str().unwrap().to_owned();
    assert_eq!(world.post(&format!("/hub/alarms/{id}/clear"), &Value::Null).await.0, 200);
    world.send("d", &json!({ "t": 99 }));
    pass(3).await;
    assert_eq!(changes(&world), "+ - +");
}

#[tokio::test(start_paused = true)]
async fn an_edit_keeps_the_results_of_unchanged_clauses_only() {
    let world = world_with(json!({ "when": "$body.valve = 'open' AND $body.t > 80" })).await;
    world.send("d", &json!({ "valve": "open" }));
    for (when, expected) in
        [("$body.valve = 'open' AND $body.t > 85", "+"), ("$body.valve = 'closed' AND $body.t > 85", "+ -")]
    {
        pass(3).await;
        world.set_rules(json!({ "r": { "when": when } })).await;
        world.send("d", &json!({ "t": 20 }));
        world.send("d", &json!({ "t": 99 }));
        pass(3).await;
        assert_eq!(changes(&world), expected, "{when}");
    }
}
