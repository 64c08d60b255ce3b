//! Rollouts: stages, verdicts, stops, and what happens after a failover or a restore.

use std::time::Duration;

use fleetline_devices::{Condition, DeviceKey, Op, PatchTwin};
use fleetline_hub::outbound::PAUSED_SETTING;
use serde_json::json;

use super::kit::{Cluster, IMAGE, pass_minutes, sha256};
use crate::firmware::stored_forms::rank;
use crate::testkit::{create, until};

/// The devices in the first `percent` of the rollout `r`.
pub(super) fn stage(devices: &[String], percent: u64) -> Vec<String> {
    devices.iter().filter(|device| rank("r", device) < percent * 100).cloned().collect()
}

#[tokio::test(start_paused = true)]
async fn stages_open_one_after_another_across_a_failover() {
    let mut cluster = Cluster::new(2);
    let devices = cluster.devices(40);
    create(&cluster.hub, &DeviceKey::device("other"), "{}");
    let stages =
        json!([{ "percent": 20, "wait": "manual" }, { "percent": 50, "wait": "5min" }, { "percent": 100 }]);
    let id = cluster.start("r", json!({ "stages": stages, "within": "2min" })).await;
    let (first, second) = (stage(&devices, 20), stage(&devices, 50));
    assert!(!first.is_empty() && first.len() < second.len() && second.len() < devices.len());
    cluster.until_counts("r", json!({ "offered": first.len() })).await;
    let offer = cluster.offer(&first[0]);
    assert_eq!((&offer["id"], &offer["version"], &offer["size"]), (&json!(id), &json!("r"), &json!(3)));
    assert_eq!(offer["sha256"], sha256(IMAGE));

    pass_minutes(3).await;
    cluster.send("POST /hub/rollouts/r/advance", &[], "").await.assert_refused(409, "have a verdict");
    first.iter().for_each(|device| cluster.report(device, id, "done"));
    pass_minutes(3).await;
    assert_eq!(cluster.offered(&devices), first);
    cluster.call("POST /hub/rollouts/r/advance").await;
    until(async || cluster.offered(&devices) == second).await;
    second.iter().for_each(|device| cluster.report(device, id, "done"));

    pass_minutes(2).await;
    cluster.fail_over();
    cluster.hub.advance(24 * 3_600_000);
    pass_minutes(2).await;
    assert_eq!(cluster.offered(&devices), second, "a clock that jumps opens no stage");
    pass_minutes(3).await;
    assert_eq!(cluster.offered(&devices), devices);
    assert!(cluster.offer("other").is_null());
    let version = |device: &String| cluster.hub.view(&DeviceKey::device(device)).twin.version;
    let untouched = version(&"other".to_owned());
    assert!(devices.iter().all(|device| version(device) == untouched + 1), "each twin has changed once");
}

#[tokio::test(start_paused = true)]
async fn reported_failures_stop_a_rollout_and_withdraw_its_offers() {
    let cluster = Cluster::new(1);
    let devices = cluster.devices(8);
    create(&cluster.hub, &DeviceKey::device("other"), "{}");
    let id = cluster.start("r", json!({ "stop": { "failedPercent": 50, "minDevices": 3 } })).await;
    cluster.until_counts("r", json!({ "offered": 8 })).await;
    cluster.report("d0", id, "started");
    cluster.report("d1", id, "done");
    cluster.patch_reported(
        "d2",
        json!({ "update": { "id": id.to_string(), "state": "failed", "error": "no space" } }),
    );
    cluster.report("other", id, "failed");
    pass_minutes(1).await;
    assert_eq!(cluster.rollout("r").await["status"], "running");

    cluster.report("d3", id, "failed");
    cluster.until_counts("r", json!({ "started": 1, "succeeded": 1, "failed": 2 })).await;
    let rollout = cluster.rollout("r").await;
    assert!(
        rollout["detail"].as_str().unwrap().starts_with("stopped itself: 2 of 3 finished devices failed")
    );
    let failure = json!({ "deviceId": "d2", "state": "failed", "error": "no space" });
    assert!(rollout["failures"].as_array().unwrap().contains(&failure));
    until(async || cluster.offered(&devices) == ["d0"]).await;
    assert_eq!(cluster.issues(), ["rollout-stopped"]);
    cluster.send("POST /hub/rollouts/r/resume", &[], "").await.assert_refused(409, "has stopped; retry it");

    cluster.call("DELETE /hub/rollouts/r").await;
    until(async || cluster.call("GET /hub/rollouts").await == json!([])).await;
    assert!(cluster.offered(&devices).is_empty() && cluster.issues().is_empty());
    assert!(cluster.hub.view(&DeviceKey::device("d1")).twin.assignments.is_empty());
}

#[tokio::test(start_paused = true)]
async fn each_device_is_evaluated_when_its_own_time_is_over() {
    let cluster = Cluster::new(1);
    cluster.devices(5);
    let stop = json!({ "failedPercent": 50, "minDevices": 3 });
    let plan = json!({ "within": "4min", "healthy": "properties.reported.firmware = 2", "stop": stop });
    let id = cluster.start("r", plan).await;
    cluster.until_counts("r", json!({ "offered": 5 })).await;
    cluster.report("d0", id, "started");
    cluster.report("d1", id, "done");
    cluster.report("d2", id, "done");
    pass_minutes(3).await;
    cluster.patch_reported("d2", json!({ "firmware": 2 }));
    cluster.report("d3", id, "started");
    cluster.until_counts("r", json!({ "offered": 1, "started": 2, "done": 2 })).await;
    cluster.until_counts("r", json!({ "started": 1, "silent": 1, "unhealthy": 1, "succeeded": 1 })).await;
    assert_eq!(cluster.rollout("r").await["status"], "stopped");
    cluster.until_counts("r", json!({ "silent": 2, "unhealthy": 1, "succeeded": 1 })).await;
}

#[tokio::test(start_paused = true)]
async fn a_few_failures_hold_the_next_stage() {
    let cluster = Cluster::new(1);
    let devices = cluster.devices(20);
    let id = cluster
        .start("r", json!({ "within": "1min", "stages": [{ "percent": 20 }, { "percent": 100 }] }))
        .await;
    let first = stage(&devices, 20);
    until(async || cluster.offered(&devices) == first).await;
    cluster.report(&first[0], id, "done");
    first[1..].iter().for_each(|device| cluster.report(device, id, "failed"));
    pass_minutes(5).await;
    assert_eq!(cluster.offered(&devices), first);
    assert!(cluster.rollout("r").await["detail"].as_str().unwrap().starts_with("the next stage is on hold"));
    cluster.call("POST /hub/rollouts/r/advance?force=true").await;
    until(async || cluster.offered(&devices) == devices).await;
}

#[tokio::test(start_paused = true)]
async fn a_pause_does_not_open_the_next_stage_without_verdicts() {
    let cluster = Cluster::new(1);
    let devices = cluster.devices(20);
    let first = stage(&devices, 20);
    let now = cluster.hub.now_ms() / 60_000;
    let time = |minutes: u64| format!("{:02}:{:02}", (now + minutes) / 60 % 24, (now + minutes) % 60);
    let window = json!({ "from": time(0), "to": time(3) });
    let stages = json!([{ "percent": 20 }, { "percent": 100 }]);
    let id = cluster.start("r", json!({ "within": "1min", "stages": stages, "window": window })).await;
    cluster.until_counts("r", json!({ "offered": first.len() })).await;
    pass_minutes(4).await;

    cluster.call("POST /hub/rollouts/r/pause").await;
    cluster.until_counts("r", json!({ "waiting": first.len() })).await;
    cluster.call("POST /hub/rollouts/r/resume").await;
    pass_minutes(2).await;
    assert_eq!(cluster.rollout("r").await["stage"], 1);
    cluster.send("POST /hub/rollouts/r/advance", &[], "").await.assert_refused(409, "have a verdict");

    cluster.hub.advance((now + 24 * 60) * 60_000 - cluster.hub.now_ms());
    until(async || cluster.offered(&devices) == first).await;
    first.iter().for_each(|device| cluster.report(device, id, "done"));
    until(async || cluster.offered(&devices) == devices).await;
}

#[tokio::test(start_paused = true)]
async fn a_small_rollout_stops_when_all_its_devices_have_failed() {
    let two_stages = json!([{ "percent": 20 }, { "percent": 100 }]);
    for (count, percent, plan) in [(4, 100, json!({})), (20, 20, json!({ "stages": two_stages }))] {
        let cluster = Cluster::new(1);
        let reached = stage(&cluster.devices(count), percent);
        assert!((2..10).contains(&reached.len()), "fewer than the default of minDevices");
        let id = cluster.start("r", plan).await;
        cluster.until_counts("r", json!({ "offered": reached.len() })).await;
        reached[1..].iter().for_each(|device| cluster.report(device, id, "failed"));
        pass_minutes(1).await;
        assert_eq!(cluster.rollout("r").await["status"], "running");
        cluster.report(&reached[0], id, "failed");
        until(async || cluster.issues() == ["rollout-stopped"]).await;
        let detail = format!("stopped itself: {0} of {0} finished devices failed", reached.len());
        assert!(cluster.rollout("r").await["detail"].as_str().unwrap().starts_with(&detail));
    }
}

#[tokio::test(start_paused = true)]
async fn a_small_rollout_that_succeeds_keeps_running() {
    let cluster = Cluster::new(1);
    let devices = cluster.devices(4);
    let id = cluster.start("r", json!({})).await;
    cluster.until_counts("r", json!({ "offered": 4 })).await;
    devices.iter().for_each(|device| cluster.report(device, id, "done"));
    pass_minutes(1).await;
    assert!(cluster.rollout("r").await["detail"].as_str().unwrap().starts_with("complete for 100% of"));
}

#[tokio::test(start_paused = true)]
async fn offers_keep_to_the_rate_and_end_with_a_stop() {
    let cluster = Cluster::new(1);
    let devices = cluster.devices(40);
    cluster.start("r", json!({ "rate": "4/min" })).await;
    pass_minutes(3).await;
    cluster.call("POST /hub/rollouts/r/stop").await;
    let version = |device: &String| cluster.hub.view(&DeviceKey::device(device)).twin.version;
    let untouched = || devices.iter().filter(|device| version(device) == 1).count();
    let at_stop = untouched();
    assert!((27..=29).contains(&at_stop), "{at_stop}");
    pass_minutes(3).await;
    assert_eq!((untouched(), cluster.offered(&devices).len()), (at_stop, 0));
}

#[tokio::test(start_paused = true)]
async fn offers_are_made_only_inside_the_window() {
    let cluster = Cluster::new(1);
    cluster.devices(1);
    let now = cluster.hub.now_ms() / 60_000;
    let time = |minutes: u64| format!("{:02}:{:02}", (now + minutes) / 60 % 24, (now + minutes) % 60);
    cluster.start("r", json!({ "window": { "from": time(3), "to": time(6) } })).await;
    pass_minutes(1).await;
    assert!(cluster.offer("d0").is_null());
    assert_eq!(cluster.rollout("r").await["detail"], "waiting for the window to open");
    pass_minutes(6).await;
    create(&cluster.hub, &DeviceKey::device("late"), r#"{"model":"t7"}"#);
    pass_minutes(2).await;
    cluster.until_counts("r", json!({ "offered": 1, "waiting": 1 })).await;
    cluster.hub.advance((24 * 60 - 6) * 60_000);
    cluster.until_counts("r", json!({ "offered": 2 })).await;
}

#[tokio::test(start_paused = true)]
async fn devices_join_and_leave_until_they_have_started() {
    let cluster = Cluster::new(1);
    let devices = cluster.devices(3);
    let id = cluster.start("r", json!({ "target": "properties.reported.firmware = 1" })).await;
    pass_minutes(1).await;
    devices.iter().for_each(|device| cluster.patch_reported(device, json!({ "firmware": 1 })));
    cluster.until_counts("r", json!({ "offered": 3 })).await;
    cluster.patch_reported("d0", json!({ "firmware": 2, "update": { "id": id, "state": "done" } }));
    cluster.patch_reported("d1", json!({ "firmware": 3 }));
    cluster.until_counts("r", json!({ "offered": 1, "succeeded": 1 })).await;
    assert_eq!(cluster.offered(&devices), ["d0", "d2"]);

    cluster.call("POST /hub/rollouts/r/pause").await;
    cluster.until_counts("r", json!({ "waiting": 1, "succeeded": 1 })).await;
    pass_minutes(1).await;
    assert_eq!(cluster.offered(&devices), ["d0"]);
    cluster.call("POST /hub/rollouts/r/resume").await;
    cluster.until_counts("r", json!({ "offered": 1, "succeeded": 1 })).await;
}

#[tokio::test(start_paused = true)]
async fn a_device_that_has_started_gets_a_removed_offer_back_while_the_rollout_runs() {
    let cluster = Cluster::new(1);
    cluster.devices(1);
    let id = cluster.start("r", json!({ "within": "30min" })).await;
    cluster.until_counts("r", json!({ "offered": 1 })).await;
    let offer = cluster.offer("d0");
    cluster.report("d0", id, "started");
    cluster.until_counts("r", json!({ "started": 1 })).await;
    let remove_offer = || {
        let key = DeviceKey::device("d0");
        let desired = r#"{"update":null}"#.into();
        let patch =
            PatchTwin { key: key.clone(), desired, condition: Condition::any(), ..PatchTwin::default() };
        cluster.hub.apply_to(&key, Op::PatchTwin(patch));
        assert!(cluster.offer("d0").is_null());
    };
    remove_offer();
    until(async || cluster.offer("d0") == offer).await;

    cluster.call("POST /hub/rollouts/r/pause").await;
    pass_minutes(1).await;
    remove_offer();
    pass_minutes(1).await;
    assert!(cluster.offer("d0").is_null());
    cluster.call("POST /hub/rollouts/r/resume").await;
    until(async || cluster.offer("d0") == offer).await;
    cluster.until_counts("r", json!({ "started": 1 })).await;
}

#[tokio::test(start_paused = true)]
async fn the_newest_rollout_wins_and_no_device_goes_back_by_itself() {
    let cluster = Cluster::new(1);
    cluster.devices(3);
    let old = cluster.start("old", json!({})).await;
    cluster.until_counts("old", json!({ "offered": 3 })).await;
    cluster.report("d0", old, "started");
    let new = cluster.start("new", json!({})).await;
    cluster.until_counts("new", json!({ "offered": 2, "waiting": 1 })).await;
    assert_eq!(cluster.offer("d0")["id"], old, "an installation is not interrupted");
    cluster.report("d0", old, "done");
    cluster.report("d1", new, "done");
    cluster.until_counts("new", json!({ "offered": 2, "succeeded": 1 })).await;

    cluster.call("POST /hub/rollouts/new/stop").await;
    cluster.call("DELETE /hub/rollouts/new").await;
    pass_minutes(2).await;
    // The device d0 runs the old update, and ignores that offer unless it is reset.
    assert_eq!(
        ["d0", "d1", "d2"].map(|device| cluster.offer(device)["id"].as_u64()),
        [Some(old), None, Some(old)]
    );
    assert!(cluster.start("new", json!({})).await > new, "an ID is not used again");
}

#[tokio::test(start_paused = true)]
async fn a_restore_pauses_a_rollout_until_an_operator_resumes_it() {
    let cluster = Cluster::new(1);
    let devices = cluster.devices(3);
    let id = cluster.start("r", json!({ "within": "3min" })).await;
    cluster.until_counts("r", json!({ "offered": 3 })).await;
    cluster.report("d0", id, "started");
    cluster.until_counts("r", json!({ "offered": 2, "started": 1 })).await;

    let cluster = cluster.restore();
    cluster.hub.put(PAUSED_SETTING, "now");
    pass_minutes(5).await;
    cluster.until_counts("r", json!({ "waiting": 2, "started": 1 })).await;
    assert_eq!(cluster.offered(&devices), ["d0"]);
    assert_eq!(cluster.issues(), ["update-file-missing", "rollout-paused"]);
    cluster
        .send("POST /hub/rollouts/r/resume", &[], "")
        .await
        .assert_refused(409, "fleetline cluster resume");

    cluster.hub.put(PAUSED_SETTING, "");
    assert_eq!(cluster.upload("r", IMAGE, &[]).await.status, 200);
    cluster.call("POST /hub/rollouts/r/resume").await;
    tokio::time::sleep(Duration::from_secs(150)).await;
    cluster.until_counts("r", json!({ "offered": 2, "started": 1 })).await;
    assert!(cluster.issues().is_empty());
    cluster.until_counts("r", json!({ "offered": 2, "silent": 1 })).await;
}

#[tokio::test(start_paused = true)]
async fn a_stopped_rollout_does_not_block_a_newer_rollout_after_a_restore() {
    for is_stopped_in_backup in [true, false] {
        let cluster = Cluster::new(1);
        cluster.devices(1);
        let id = cluster.start("r", json!({ "within": "3min" })).await;
        cluster.until_counts("r", json!({ "offered": 1 })).await;
        cluster.report("d0", id, "started");
        cluster.until_counts("r", json!({ "started": 1 })).await;
        if is_stopped_in_backup {
            cluster.call("POST /hub/rollouts/r/stop").await;
        }

        let cluster = cluster.restore();
        cluster.hub.put(PAUSED_SETTING, "now");
        cluster.call("POST /hub/rollouts/r/stop").await;
        pass_minutes(5).await;
        cluster.hub.put(PAUSED_SETTING, "");
        let newer = cluster.start("newer", json!({})).await;
        pass_minutes(1).await;
        assert_eq!(cluster.offer("d0")["id"], id, "the device has time to report");
        cluster.until_counts("r", json!({ "silent": 1 })).await;
        until(async || cluster.offer("d0")["id"] == newer).await;
    }
}

#[tokio::test(start_paused = true)]
async fn bad_requests_change_nothing() {
    let cluster = Cluster::new(1);
    let id = cluster.start("r", json!({})).await;
    let put = async |name: &str, plan: &str| {
        cluster.send(&format!("PUT /hub/rollouts/{name}"), &[], plan.to_owned()).await
    };
    put("s", r#"{"update": "t7 9", "target": "*"}"#).await.assert_refused(400, "there is no update t7 9");
    put("s", "{\"update\": \"t7 r\",\n\"target\": \"tags.a =\"}")
        .await
        .assert_refused(400, "at line 2 column");
    put("s", r#"{"update": "t7 r", "target": "status = 'enabled'"}"#)
        .await
        .assert_refused(400, "target: line 1");
    put("r", r#"{"update": "t7 r", "target": "*"}"#).await.assert_refused(409, "exists");
    let repeated =
        put("r", "\u{feff}{\"update\": \"t7 r\",\r\n\r\n\"target\": \"tags.model = 't7'\"}\r\n").await;
    assert_eq!(repeated.json()["id"], id);
    cluster.send("DELETE /hub/rollouts/r", &[], "").await.assert_refused(409, "stop the rollout r first");
    cluster.send("POST /hub/rollouts/r/advance", &[], "").await.assert_refused(409, "last stage");
    cluster.send("POST /hub/rollouts/s/stop", &[], "").await.assert_refused(404, "no rollout");
    assert_eq!(cluster.call("GET /hub/rollouts").await.as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn the_manual_has_all_routes() {
    let mounts = Cluster::new(1).first().services.http_routes();
    fleetline_hub::manual::check_routes("firmware", mounts.iter().flat_map(|mount| mount.routes()));
}
