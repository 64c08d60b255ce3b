//! Devices that are deleted, replaced or disabled during a rollout.

use fleetline_devices::DeviceKey;
use serde_json::json;

use super::kit::{Cluster, pass_minutes};
use super::operations::remove;
use super::rollouts::stage;
use crate::firmware::assignments::{Cause, Rules};
use crate::testkit::until;

#[tokio::test(start_paused = true)]
async fn deleted_devices_hold_the_next_stage_until_it_is_forced() {
    for report in ["failed", "started"] {
        let mut cluster = Cluster::new(2);
        let devices = cluster.devices(20);
        let stages = json!([{ "percent": 20 }, { "percent": 100 }]);
        let id = cluster.start("r", json!({ "within": "1min", "stages": stages })).await;
        let first = stage(&devices, 20);
        let (good, broken) = first.split_first().unwrap();
        until(async || cluster.offered(&devices) == first).await;
        cluster.report(good, id, "done");
        broken.iter().for_each(|device| cluster.report(device, id, report));
        cluster.until_counts("r", json!({ "succeeded": 1, report: broken.len() })).await;
        broken.iter().for_each(|device| cluster.delete(device));

        cluster.fail_over();
        pass_minutes(5).await;
        let verdict = if report == "failed" { "failed" } else { "silent" };
        cluster.until_counts("r", json!({ "succeeded": 1, verdict: broken.len() })).await;
        assert_eq!(cluster.rollout("r").await["stage"], 1);
        assert!(cluster.issues().contains(&"rollout-held".to_owned()));

        cluster.call("POST /hub/rollouts/r/retry").await;
        pass_minutes(5).await;
        assert_eq!(cluster.rollout("r").await["stage"], 1);
        assert!(cluster.issues().contains(&"rollout-held".to_owned()));
        cluster.send("POST /hub/rollouts/r/advance", &[], "").await.assert_refused(409, "devices failed");

        cluster.call("POST /hub/rollouts/r/advance?force=true").await;
        let rest: Vec<_> = devices.iter().filter(|device| !first.contains(device)).cloned().collect();
        until(async || cluster.offered(&rest) == rest).await;
        for device in &rest {
            cluster.report(device, cluster.offer(device)["id"].as_u64().unwrap(), "done");
        }
        pass_minutes(5).await;
        assert_eq!(cluster.rollout("r").await["status"], "running");
        assert!(!cluster.issues().contains(&"rollout-held".to_owned()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_opens_no_stage_while_the_broken_devices_are_disabled() {
    for successes in [0, 1] {
        let cluster = Cluster::new(1);
        let devices = cluster.devices(20);
        let stages = json!([{ "percent": 20 }, { "percent": 100 }]);
        let id = cluster.start("r", json!({ "within": "1min", "stages": stages })).await;
        let first = stage(&devices, 20);
        until(async || cluster.offered(&devices) == first).await;
        let (good, broken) = first.split_at(successes);
        good.iter().for_each(|device| cluster.report(device, id, "done"));
        broken.iter().for_each(|device| cluster.report(device, id, "started"));
        pass_minutes(5).await;
        broken.iter().for_each(|device| cluster.change_identity(device, |spec| spec.disabled = true));
        cluster.call("POST /hub/rollouts/r/retry").await;
        pass_minutes(5).await;
        let rollout = cluster.rollout("r").await;
        assert!(rollout["status"] == "running" && rollout["stage"] == 1, "{rollout}");
    }
}

#[tokio::test(start_paused = true)]
async fn disabled_or_skipped_devices_alone_open_no_stage() {
    for is_disabled in [true, false] {
        let cluster = Cluster::new(1);
        for device in stage(&cluster.devices(20), 20) {
            cluster.change_identity(&device, |spec| spec.disabled = is_disabled);
            cluster.patch_reported(&device, json!({ "firmware": if is_disabled { 1 } else { 2 } }));
        }
        let stages = json!([{ "percent": 20 }, { "percent": 100 }]);
        let installed = "properties.reported.firmware = 2";
        cluster.start("r", json!({ "within": "1min", "stages": stages, "installed": installed })).await;
        pass_minutes(5).await;
        let rollout = cluster.rollout("r").await;
        assert_eq!(rollout["stage"], 1);
        assert!(rollout["detail"].as_str().unwrap().contains("on hold"), "{rollout}");
        let advanced = cluster.send("POST /hub/rollouts/r/advance", &[], "").await;
        assert_eq!(advanced.status, if is_disabled { 409 } else { 200 });
    }
}

#[tokio::test(start_paused = true)]
async fn a_replacement_starts_without_the_verdict_and_the_offer_of_its_predecessor() {
    let cluster = Cluster::new(1);
    cluster.devices(2);
    let id = cluster.start("r", json!({})).await;
    cluster.until_counts("r", json!({ "offered": 2 })).await;
    cluster.report("d0", id, "failed");
    cluster.until_counts("r", json!({ "offered": 1, "failed": 1 })).await;
    let old_url = cluster.offer("d0")["url"].take();
    cluster.delete("d0");
    cluster.devices(1);
    cluster.until_counts("r", json!({ "offered": 2, "failed": 1 })).await;
    assert_ne!(cluster.offer("d0")["url"], old_url);
    remove(&cluster, "r").await;
}

#[tokio::test(start_paused = true)]
async fn an_offer_in_flight_does_not_reach_a_replacement() {
    let cluster = Cluster::new(1);
    cluster.start("r", json!({})).await;
    let context = &cluster.first().context;
    let rollouts = context.rollouts.read().await.unwrap();
    let cause = Cause::Offer(rollouts.items["r"].number);
    let era = context.fleet.era();
    let rules = Rules { rollouts, era, now_ms: cluster.hub.now_ms(), cause };
    cluster.devices(1);
    let offer = rules.change_for(&cluster.hub.view(&DeviceKey::device("d0"))).unwrap();
    cluster.delete("d0");
    cluster.devices(1);
    let replies = context.fleet.change_all(context.fleet.partition_of("d0"), vec![offer]).await.unwrap();
    assert!(replies[0].error.is_some());
}

#[tokio::test(start_paused = true)]
async fn a_rollout_does_not_wait_for_disabled_devices() {
    let cluster = Cluster::new(1);
    let devices = cluster.devices(44);
    let id = cluster.start("r", json!({})).await;
    cluster.until_counts("r", json!({ "offered": 44 })).await;
    let disable = |device: &String| cluster.change_identity(device, |spec| spec.disabled = true);
    devices[5..].iter().for_each(disable);
    devices[..4].iter().for_each(|device| cluster.report(device, id, "failed"));
    pass_minutes(1).await;
    assert_eq!(cluster.rollout("r").await["detail"], "waiting for devices");
    disable(&devices[4]);
    until(async || cluster.issues() == ["rollout-stopped"]).await;
}
