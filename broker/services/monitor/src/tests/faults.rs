//! Outages, restores, lost nodes, late entries and full partitions.

use std::sync::atomic::Ordering;

use fleetline_devices::{Condition, DeleteDevice, DeviceKey, Op};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::LeaseState;
use fleetline_hub::memory::Fate;
use fleetline_hub::outbound::PAUSED_SETTING;
use fleetline_hub::stream::HubError;
use fleetline_types::PartitionId;
use serde_json::json;

use super::world::{World, pass};
use crate::calls::{NewAlarm, raise};
use crate::documents::samples;
use crate::first_read;
use crate::monitor::{Handover, Monitor};

/// The devices `alive` and `dead` have just sent, and may be silent for two minutes.
pub(super) async fn silent_world(nodes: u64) -> World {
    let world = World::new(nodes, 1);
    for device in ["alive", "dead"] {
        world.create(device, &json!({}));
    }
    world.set_rules(json!({ "silent": { "silentFor": "2m" }, "hot": { "when": "$body.temp > 80" } })).await;
    world.send("alive", &json!({}));
    world.send("dead", &json!({}));
    pass(10).await;
    world
}

/// `alive` needs four minutes to reconnect. Only `dead` gets an alarm, and only after the grace period.
pub(super) async fn only_the_dead_device_alarms(world: &World) {
    let mut expected = world.history();
    pass(240).await;
    assert_eq!(world.history(), expected);
    for _ in 0..10 {
        world.send("alive", &json!({}));
        pass(60).await;
    }
    expected.push("dead silent raised".to_owned());
    assert_eq!(world.history(), expected);
}

#[tokio::test(start_paused = true)]
async fn an_outage_of_an_hour_alarms_only_for_dead_devices() {
    let mut world = silent_world(1).await;
    world.kill(1);
    pass(3600).await;
    world.start(1);
    only_the_dead_device_alarms(&world).await;
}

#[tokio::test(start_paused = true)]
async fn a_short_restart_gives_devices_time_to_reconnect() {
    let mut world = silent_world(1).await;
    world.kill(1);
    pass(5).await;
    world.start(1);
    only_the_dead_device_alarms(&world).await;
}

#[tokio::test(start_paused = true)]
async fn the_loss_of_another_node_gives_devices_time_to_reconnect() {
    let mut world = silent_world(3).await;
    world.kill(2);
    only_the_dead_device_alarms(&world).await;
}

#[tokio::test(start_paused = true)]
async fn a_restore_keeps_alarms_and_is_an_outage_until_the_hub_is_resumed() {
    let world = silent_world(1).await;
    world.send("alive", &json!({ "temp": 90 }));
    pass(5).await;
    let before = world.get("/hub/alarms").await;
    assert_eq!(before["total"], 1);
    let mut world = world.restore();
    world.hub.put(PAUSED_SETTING, "now");
    world.start(1);
    pass(1800).await;
    assert_eq!(world.get("/hub/alarms").await, before);
    world.hub.put(PAUSED_SETTING, "");
    only_the_dead_device_alarms(&world).await;
}

#[tokio::test(start_paused = true)]
async fn records_that_retention_has_deleted_are_an_outage() {
    let world = silent_world(1).await;
    world.hub.lead(PartitionId(0), None);
    pass(1).await;
    world.send("alive", &json!({}));
    world.create("other", &json!({}));
    world.hub.trim(0, world.hub.records_in(PartitionId(0)).len() as u64 - 1);
    world.lead(1);
    only_the_dead_device_alarms(&world).await;
    let losses = fleetline_runtime::losses::unacknowledged(world.node(1)).await.unwrap();
    assert_eq!(losses, [("alarm-rules".to_owned(), 1)].into());
}

#[tokio::test(start_paused = true)]
async fn large_records_that_the_rules_have_evaluated_are_no_loss_after_a_crash() {
    let mut world = World::new(1, 1);
    world.create("camera", &json!({}));
    world.set_rules(json!({ "hot": { "when": "$body.temp > 80" } })).await;
    pass(5).await;
    // Compression must not make the padding much smaller.
    let padding: Vec<u64> = (0..10_000_u64).map(|at| at.wrapping_mul(0x9e37_79b9_7f4a_7c15)).collect();
    for _ in 0..20 {
        world.send("camera", &json!({ "temp": 20, "padding": padding }));
    }
    pass(10).await;
    world.kill(1);
    world.hub.trim(0, 10);
    world.start(1);
    pass(10).await;
    assert!(fleetline_runtime::losses::unacknowledged(world.node(1)).await.unwrap().is_empty());
}

/// The entry that raises the alarm times out, and arrives after the monitor has raised the alarm again.
async fn events_after_a_late_entry(drops_guards: bool) -> usize {
    let world = silent_world(1).await;
    world.tampering.drops_guards.store(drops_guards, Ordering::SeqCst);
    world.hub.asks.next(Fate::stray());
    world.send("alive", &json!({ "temp": 90 }));
    pass(10).await;
    assert_eq!(world.history(), ["alive hot raised"]);
    assert!(world.hub.asks.deliver_stray(0));
    world.history().len()
}

#[tokio::test(start_paused = true)]
async fn only_the_guard_keeps_a_late_entry_from_raising_a_second_alarm() {
    assert_eq!(events_after_a_late_entry(false).await, 1);
    assert_eq!(events_after_a_late_entry(true).await, 2);
}

#[tokio::test(start_paused = true)]
async fn a_full_partition_still_clears_alarms_and_raises_the_others_later() {
    let world = silent_world(1).await;
    world.send("alive", &json!({ "temp": 90 }));
    pass(5).await;
    world.tampering.is_full.store(true, Ordering::SeqCst);
    let mut issues = Vec::new();
    for round in 0..30 {
        world.send("alive", &json!({ "temp": if round < 20 { 90 } else { 70 } }));
        pass(10).await;
        issues.extend(world.issues(1));
        assert!(world.remedies(1).iter().all(|remedy| remedy.starts_with("delete documents")));
    }
    assert_eq!(world.history(), ["alive hot raised", "alive hot resolved"]);
    assert!(!issues.is_empty() && issues.iter().all(|id| id == "monitor-full"), "{issues:?}");
    world.tampering.is_full.store(false, Ordering::SeqCst);
    pass(100).await;
    assert_eq!(world.history()[2..], ["dead silent raised"]);
    assert!(world.issues(1).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_monitor_that_keeps_failing_is_a_health_issue_and_catches_up() {
    let world = silent_world(1).await;
    *world.hub.asks.failing.lock() = Some(HubError::DiskFull("no room".to_owned()));
    world.send("alive", &json!({ "temp": 90 }));
    pass(30).await;
    assert_eq!(world.issues(1), ["monitor-failing"]);
    *world.hub.asks.failing.lock() = None;
    pass(10).await;
    assert_eq!(world.history(), ["alive hot raised"]);
    assert!(world.issues(1).is_empty());
}

#[tokio::test(start_paused = true)]
async fn more_alarms_than_fit_into_an_entry_are_raised_once_across_a_lost_answer() {
    let world = World::new(1, 1);
    let devices: Vec<String> = (0..300).map(|number| format!("d{number:03}")).collect();
    devices.iter().for_each(|device| world.create(device, &json!({})));
    world.set_rules(json!({ "silent": { "silentFor": 20 } })).await;
    for device in &devices {
        world.send(device, &json!({}));
    }
    pass(15).await;
    // The first entry only waits for earlier messages.
    world.hub.asks.next(Fate::done());
    world.hub.asks.next(Fate::unheard());
    pass(30).await;
    let mut history = world.history();
    history.sort();
    assert_eq!(history, devices.iter().map(|device| format!("{device} silent raised")).collect::<Vec<_>>());
    world.set_rules(json!({})).await;
    assert_eq!(world.history().iter().filter(|line| line.ends_with("ruleRemoved")).count(), 300);
}

/// A message that contradicts the timer may be among the entries that are still being committed.
#[tokio::test(start_paused = true)]
async fn a_timer_waits_for_an_entry_that_was_proposed_after_its_deadline() {
    let world = World::new(1, 1);
    world.create("d", &json!({}));
    world.set_rules(json!({ "hot": { "when": "$body.temp > 80", "for": "10s" } })).await;
    world.send("d", &json!({ "temp": 90 }));
    pass(8).await;
    let slow_entry = world.hub.asks.hold_answer(Fate::done());
    pass(8).await;
    assert!(!world.hub.asks.is_scripted());
    assert_eq!(world.history(), [""; 0]);
    drop(slow_entry);
    pass(3).await;
    assert_eq!(world.history(), ["d hot raised"]);
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_outdated_settings_misses_no_alarm_of_a_new_rule() {
    for next_leader in [1, 2] {
        let world = World::new(2, 1);
        world.create("d", &json!({}));
        pass(5).await;
        world.node(1).fall_behind();
        world.node(1).set_lease(LeaseState::Lost);
        world.set_rules(json!({ "hot": { "when": "$body.temp > 80" } })).await;
        world.send("d", &json!({ "temp": 90 }));
        pass(120).await;
        assert_eq!(world.get("/hub/alarms").await["total"], 0);
        if next_leader == 1 {
            world.node(1).set_lease(LeaseState::Expired);
        } else {
            world.lead(next_leader);
        }
        pass(5).await;
        assert_eq!(world.history(), ["d hot raised"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_first_monitor_skips_no_message_after_an_hour_without_the_lease() {
    for next_leader in [1, 2] {
        let world = World::new(2, 1);
        world.node(1).fall_behind();
        world.node(1).set_lease(LeaseState::Lost);
        world.create("d", &json!({}));
        world.set_rules(json!({ "hot": { "when": "$body.temp > 80" } })).await;
        world.send("d", &json!({ "temp": 90 }));
        pass(3600).await;
        assert_eq!(world.history(), [""; 0]);
        if next_leader == 1 {
            world.node(1).set_lease(LeaseState::Expired);
        } else {
            world.lead(next_leader);
        }
        pass(5).await;
        assert_eq!(world.history(), ["d hot raised"]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_lag_without_the_lease_is_the_age_of_the_first_waiting_record() {
    let world = World::new(1, 1);
    world.node(1).set_lease(LeaseState::Lost);
    world.set_rules(json!({ "hot": { "when": "$body.temp > 80" } })).await;
    world.create("d", &json!({}));
    world.send("d", &json!({}));
    pass(120).await;
    assert_eq!(world.issues(1), [""; 0], "the rules aren't slow");

    let node = world.hub.node(1);
    let mut monitor = Monitor::load(node.clone(), PartitionId(0), 0, &mut Handover::default()).await.unwrap();
    for (lease, seconds) in [(LeaseState::Lost, 120), (LeaseState::Held, 0)] {
        node.set_lease(lease);
        monitor.work().await.unwrap();
        assert_eq!(monitor.status().lag.as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn the_next_leader_knows_that_devices_were_refused_without_the_lease() {
    let world = silent_world(2).await;
    world.create("served", &json!({}));
    let send = async |devices: &[&str], minutes: u32| {
        for _ in 0..minutes * 3 {
            for device in devices {
                world.send(device, &json!({}));
            }
            pass(20).await;
        }
    };
    send(&["alive", "dead", "served"], 10).await;
    world.node(1).set_lease(LeaseState::Lost);
    send(&["served"], 8).await;
    world.lead(2);
    send(&["served"], 4).await;
    assert_eq!(world.history(), [""; 0]);
    send(&["alive", "served"], 3).await;
    assert_eq!(world.history(), ["dead silent raised"]);
}

#[tokio::test(start_paused = true)]
async fn a_first_monitor_skips_no_message_after_it_could_not_write() {
    let world = World::new(1, 1);
    world.create("d", &json!({}));
    *world.hub.asks.failing.lock() = Some(HubError::DiskFull("no room".to_owned()));
    world.set_rules(json!({ "hot": { "when": "$body.temp > 80" } })).await;
    world.send("d", &json!({ "temp": 90 }));
    pass(900).await;
    assert_eq!(world.history(), [""; 0]);
    *world.hub.asks.failing.lock() = None;
    pass(10).await;
    assert_eq!(world.history(), ["d hot raised"]);
}

/// No head can be stored until node 1 has died, long after a rule and a message of the device `d`.
async fn history_after_a_late_first_head(mut world: World, next_leader: u64) -> Vec<String> {
    world.create("d", &json!({}));
    *world.hub.asks.failing.lock() = Some(HubError::DiskFull("no room".to_owned()));
    world.set_rules(json!({ "hot": { "when": "$body.temp > 80" } })).await;
    world.send("d", &json!({ "temp": 90 }));
    pass(900).await;
    world.kill(1);
    assert!(world.hub.devices(PartitionId(0)).documents("monitor/", "", 9).unwrap().is_empty());
    *world.hub.asks.failing.lock() = None;
    if next_leader == 1 {
        world.start(1);
    } else {
        world.lead(next_leader);
    }
    pass(10).await;
    world.history()
}

/// The log has messages from a release without monitors.
#[tokio::test(start_paused = true)]
async fn without_a_head_the_next_leader_starts_where_the_monitors_first_ran() {
    for next_leader in [1, 2] {
        let mut world = World::without_services(2, 1);
        world.create("old", &json!({}));
        world.send("old", &json!({ "temp": 90 }));
        pass(3600).await;
        (1..=2).for_each(|node| world.run(node));
        let started_ms = world.hub.now_ms();
        pass(5).await;
        // This pins the stored form.
        assert_eq!(world.node(1).setting("monitor-start").value, started_ms.to_string());
        assert_eq!(history_after_a_late_first_head(world, next_leader).await, ["d hot raised"]);
    }
}

/// The rule is stored before the services first run.
#[tokio::test(start_paused = true)]
async fn without_a_head_and_a_start_time_the_next_leader_skips_no_message() {
    for next_leader in [1, 2] {
        assert_eq!(history_after_a_late_first_head(World::new(2, 1), next_leader).await, ["d hot raised"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_first_monitor_needs_the_lease_but_not_the_control_log() {
    let world = World::new(1, 1);
    world.tampering.is_refresh_failing.store(true, Ordering::SeqCst);
    world.create("d", &json!({}));
    world.set_rules(json!({ "hot": { "when": "$body.temp > 80" } })).await;
    world.send("d", &json!({ "temp": 90 }));
    pass(5).await;
    assert_eq!(world.history(), ["d hot raised"]);
}

#[tokio::test(start_paused = true)]
async fn a_first_monitor_notices_that_retention_has_passed_its_start() {
    let world = World::without_services(1, 1);
    let node = world.hub.node(1);
    let start = async || {
        let start = first_read::start(&*node, PartitionId(0), 0).await.unwrap();
        (start.offset.0, start.may_lack_records)
    };
    for _ in 0..3 {
        world.send("d", &json!({}));
    }
    assert_eq!(start().await, (0, false));
    pass(3600).await;
    world.send("d", &json!({}));
    world.hub.trim(0, 1);
    assert_eq!(start().await, (3, false));
    let (name, long_ago) = samples::SETTINGS[0];
    world.hub.put(name, long_ago);
    assert_eq!(start().await, (1, true));
}

#[tokio::test(start_paused = true)]
async fn a_reload_without_the_lease_repeats_no_alarm() {
    let rules = |target: &str| json!({ "hot": { "when": "$body.temp > 80", "target": target } });
    let world = World::new(1, 1);
    world.create("d", &json!({ "site": "old" }));
    world.set_rules(rules("tags.site = 'old'")).await;
    world.send("d", &json!({ "temp": 90 }));
    pass(5).await;
    world.node(1).fall_behind();
    world.node(1).set_lease(LeaseState::Lost);
    world.set_rules(rules("tags.site = 'old' OR tags.site = 'new'")).await;
    world.tag("d", &json!({ "site": "new" }));
    pass(900).await;
    assert_eq!(world.history(), ["d hot raised"]);
    world.node(1).set_lease(LeaseState::Expired);
    for temp in [90, 70] {
        world.send("d", &json!({ "temp": temp }));
        pass(5).await;
    }
    assert_eq!(world.history(), ["d hot raised", "d hot resolved"]);
}

#[tokio::test(start_paused = true)]
async fn a_monitor_that_was_loaded_without_the_lease_notices_silence_later() {
    let world = silent_world(1).await;
    world.node(1).set_lease(LeaseState::Lost);
    pass(900).await;
    world.node(1).set_lease(LeaseState::Held);
    only_the_dead_device_alarms(&world).await;
}

/// Raises the manual alarm `leak` of the device `d`, as a workflow does. Returns whether it is new.
async fn raise_leak(world: &World) -> bool {
    let alarm = NewAlarm { device: "d".to_owned(), name: "leak".to_owned(), ..NewAlarm::default() };
    let raised = raise(world.node(1), alarm).await.unwrap();
    pass(5).await;
    raised.is_new
}

#[tokio::test(start_paused = true)]
async fn a_manual_alarm_without_the_lease_applies_no_outdated_rule() {
    let rules = |target: &str| json!({ "hot": { "when": "$body.temp > 80", "target": target } });
    // Before and after the monitor's reload.
    for seconds in [5, 900] {
        let world = World::new(1, 1);
        world.create("d", &json!({ "site": "old" }));
        world.set_rules(rules("tags.site = 'old'")).await;
        world.send("d", &json!({ "temp": 90 }));
        pass(5).await;
        world.node(1).fall_behind();
        world.node(1).set_lease(LeaseState::Lost);
        world.set_rules(rules("tags.site = 'old' OR tags.site = 'new'")).await;
        world.tag("d", &json!({ "site": "new" }));
        pass(seconds).await;
        assert!(raise_leak(&world).await);
        assert_eq!(world.history(), ["d hot raised", "d leak raised"]);
        world.node(1).set_lease(LeaseState::Expired);
        for temp in [90, 70] {
            world.send("d", &json!({ "temp": temp }));
            pass(5).await;
        }
        assert_eq!(world.history(), ["d hot raised", "d leak raised", "d hot resolved"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_recreated_device_gets_its_own_manual_alarm_without_the_lease() {
    let world = World::new(1, 1);
    world.create("d", &json!({}));
    pass(5).await;
    assert!(raise_leak(&world).await);
    world.node(1).set_lease(LeaseState::Lost);
    let key = DeviceKey::device("d");
    world
        .hub
        .apply_to(&key, Op::DeleteDevice(DeleteDevice { key: key.clone(), condition: Condition::any() }));
    world.create("d", &json!({}));
    assert!(raise_leak(&world).await);
    assert!(!raise_leak(&world).await);
    world.node(1).set_lease(LeaseState::Held);
    pass(5).await;
    assert_eq!(world.history(), ["d leak raised", "d leak deviceDeleted", "d leak raised"]);
}
