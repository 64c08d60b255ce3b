//! Racing clocks, short outages, busy logs, scarce memory and odd values.

use std::collections::BTreeMap;
use std::time::Duration;

use fleetline_hub::outbound::PAUSED_SETTING;
use fleetline_hub::stream::HubError;
use fleetline_settings::definitions::alarm_rules::ALARM_RULES;
use fleetline_types::PartitionId;
use serde_json::json;
use tokio::time::sleep;

use super::faults::{only_the_dead_device_alarms, silent_world};
use super::world::{World, pass};
use crate::evaluator::{Evaluator, Ledger, Limits};
use crate::rules::{Facts, Rules};
use crate::timeline::Timeline;

/// The hub's time catches up with the clock of a machine that was suspended. It gains half an hour in a minute, without any gap.
#[tokio::test(start_paused = true)]
async fn a_racing_clock_is_an_outage() {
    let world = silent_world(1).await;
    for tenth in 0..580 {
        world.hub.advance(tenth * 10);
        sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(world.history(), [""; 0]);
    only_the_dead_device_alarms(&world).await;
}

#[tokio::test(start_paused = true)]
async fn a_short_freeze_gives_devices_time_to_reconnect() {
    let world = silent_world(1).await;
    pass(100).await;
    world.hub.advance(25_000);
    only_the_dead_device_alarms(&world).await;
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_is_briefly_full_gives_devices_time_to_send_again() {
    let world = silent_world(1).await;
    pass(100).await;
    *world.hub.asks.failing.lock() = Some(HubError::DiskFull("no room".to_owned()));
    pass(28).await;
    *world.hub.asks.failing.lock() = None;
    only_the_dead_device_alarms(&world).await;
}

#[tokio::test(start_paused = true)]
async fn an_outage_ends_although_each_second_brings_several_pages() {
    let world = World::new(1, 1);
    for device in ["busy", "dead"] {
        world.create(device, &json!({}));
    }
    world.set_rules(json!({ "silent": { "silentFor": 10, "grace": 0 } })).await;
    world.send("dead", &json!({}));
    pass(3).await;
    let mut world = world.restore();
    world.hub.put(PAUSED_SETTING, "now");
    world.start(1);
    let body = json!("x".repeat(140 << 10));
    for quarter in 0..80 {
        if quarter == 12 {
            world.hub.put(PAUSED_SETTING, "");
        }
        world.send("busy", &body);
        sleep(Duration::from_millis(250)).await;
    }
    assert_eq!(world.history(), ["dead silent raised"]);
}

#[tokio::test(start_paused = true)]
async fn a_deeply_nested_value_is_left_out_of_its_alarm() {
    let world = World::new(2, 1);
    world.create("d", &json!({}));
    world.set_rules(json!({ "r": { "when": "$body.flat = 1 OR IS_DEFINED($body.deep)" } })).await;
    let body = json!({ "flat": 1, "deep": (0..126).fold(json!(1), |inner, _| json!([inner])) });
    for leader in [2, 1] {
        world.send("d", &body);
        pass(5).await;
        world.lead(leader);
        pass(5).await;
    }
    assert_eq!(world.history(), ["d r raised"]);
    assert_eq!(world.get("/hub/alarms").await["alarms"][0]["values"], json!({ "$body.flat": 1 }));
}

#[test]
fn too_many_devices_leave_room_for_the_alarms_of_those_that_are_watched() {
    let rules = ALARM_RULES.decode(br#"{"silent":{"silentFor":10}}"#).unwrap();
    let limits = Limits {
        bytes_max: 40_000,
        reserved_bytes: 10_000,
        cleared_bytes_max: 10_000,
        parse_bytes_max: usize::MAX,
        has_documents: true,
    };
    let rules = Rules::new(&rules, &BTreeMap::new(), 0, crate::rules::Reach::Devices);
    let mut evaluator = Evaluator::new(rules, Timeline::default(), Ledger::new(PartitionId(0), 0), limits);
    for number in 0..1000 {
        let last_message_ms = if number == 0 { 1 } else { 15_000 };
        let facts = Facts { last_message_ms, is_enabled: true, targets: 1, ..Facts::default() };
        let id = format!("d{number}");
        evaluator.set_facts(&id, Some(facts), 0);
        assert!(evaluator.apply_facts(&id, 0));
    }
    assert!(evaluator.shortage().is_some() && !evaluator.follows("d999"));
    evaluator.advance(20_000);
    for id in evaluator.due(usize::MAX) {
        assert!(evaluator.fire(&id));
    }
    assert_eq!(evaluator.active_of("d0").count(), 1);
}
