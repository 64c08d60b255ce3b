//! Rollouts that go wrong: installed updates, crashing devices, cancellations and retries.

use fleetline_devices::search::twin_json;
use fleetline_devices::{Configure, DeviceKey, Op};
use fleetline_hub::search::count_rows;
use fleetline_query::Statement;
use serde_json::{Value, json};

use super::ddi::Device;
use super::kit::{Cluster, pass_minutes};
use crate::testkit::until;

pub(super) fn installed(cluster: &Cluster, device: &str) -> Value {
    twin_json(&cluster.hub.view(&DeviceKey::device(device))).unwrap()["installedUpdate"].take()
}

/// The hawkBit client of `d0`, which has started to install the update of the rollout `r`.
async fn installing(cluster: &Cluster, id: u64) -> Device {
    let mut device = Device::new(cluster).await;
    device.attributes(json!({ "data": {} })).await;
    until(async || device.links().await == ["deploymentBase"]).await;
    assert_eq!(device.deployment(id).await.status, 200);
    until(async || cluster.rollout("r").await["devices"]["started"] == 1).await;
    device
}

pub(super) async fn remove(cluster: &Cluster, name: &str) {
    cluster.call(&format!("POST /hub/rollouts/{name}/stop")).await;
    cluster.call(&format!("DELETE /hub/rollouts/{name}")).await;
    until(async || cluster.send(&format!("GET /hub/rollouts/{name}"), &[], "").await.status == 404).await;
}

#[tokio::test(start_paused = true)]
async fn a_stopped_rollout_tells_its_silent_devices_to_cancel() {
    for falls_silent_first in [true, false] {
        let cluster = Cluster::new(1);
        cluster.devices(1);
        let id = cluster.start("r", json!({ "within": "2min" })).await;
        let mut device = installing(&cluster, id).await;
        if !falls_silent_first {
            cluster.call("POST /hub/rollouts/r/stop").await;
        }
        until(async || device.links().await == ["cancelAction"]).await;
        assert_eq!(device.deployment(id).await.status, 404);
        device.feedback("cancelAction", id, "closed", "success").await;
        pass_minutes(1).await;
        assert!(device.links().await.is_empty());
        assert_eq!(cluster.rollout("r").await["status"], "stopped");
        cluster.until_counts("r", json!({ "silent": 1 })).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_device_keeps_its_installed_update_and_does_not_get_it_again() {
    let cluster = Cluster::new(1);
    cluster.devices(2);
    let trial = cluster.start("trial", json!({ "target": "deviceId = 'd0'" })).await;
    cluster.until_counts("trial", json!({ "offered": 1 })).await;
    cluster.report("d0", trial, "done");
    cluster.report("d1", trial, "done");
    cluster.until_counts("trial", json!({ "succeeded": 1 })).await;
    remove(&cluster, "trial").await;

    let cluster = cluster.restore();
    assert_eq!(installed(&cluster, "d0"), json!({ "name": "t7", "version": "trial" }));
    assert!(installed(&cluster, "d1").is_null(), "the rollout never reached it");
    let query =
        Statement::parse("SELECT deviceId FROM devices WHERE installedUpdate.version = 'trial'").unwrap();
    assert_eq!(count_rows(&*cluster.hub.node(1), &query).await.unwrap(), 1);
    cluster.start("all", json!({ "update": "t7 trial" })).await;
    cluster.until_counts("all", json!({ "offered": 1, "skipped": 1 })).await;
    assert!(cluster.offer("d0").is_null());
    cluster.start("again", json!({ "update": "t7 trial", "reinstall": true })).await;
    cluster.until_counts("again", json!({ "offered": 2 })).await;
}

#[tokio::test(start_paused = true)]
async fn a_target_follows_the_installed_update_and_going_back_reaches_silent_devices() {
    let cluster = Cluster::new(1);
    let devices = cluster.devices(2);
    let first = cluster.start("1", json!({})).await;
    cluster.until_counts("1", json!({ "offered": 2 })).await;
    let second =
        cluster.start("2", json!({ "target": "installedUpdate.version = '1'", "within": "2min" })).await;
    devices.iter().for_each(|device| cluster.report(device, first, "done"));
    cluster.until_counts("2", json!({ "offered": 2 })).await;
    cluster.report("d0", second, "started");
    cluster.until_counts("2", json!({ "offered": 1, "silent": 1 })).await;
    let back = cluster.start("back", json!({ "update": "t7 1" })).await;
    cluster.until_counts("back", json!({ "offered": 1, "skipped": 1 })).await;
    assert_eq!(cluster.offer("d0")["id"], back);
    assert!(cluster.offer("d1").is_null());
}

#[tokio::test(start_paused = true)]
async fn a_retry_offers_a_new_id_to_the_failed_devices_across_a_failover() {
    let mut cluster = Cluster::new(2);
    let devices = cluster.devices(5);
    let stop = json!({ "failedPercent": 50, "minDevices": 4 });
    let plan = json!({ "within": "2min", "healthy": "deviceId != 'd3'", "stop": stop });
    let id = cluster.start("r", plan).await;
    cluster.until_counts("r", json!({ "offered": 5 })).await;
    for (device, state) in devices.iter().zip(["done", "failed", "started", "done"]) {
        cluster.report(device, id, state);
    }
    cluster.until_counts("r", json!({ "succeeded": 1, "failed": 1, "silent": 1, "unhealthy": 1 })).await;

    until(async || cluster.offered(&devices).is_empty()).await;

    cluster.call("POST /hub/rollouts/r/retry").await;
    cluster.fail_over();
    pass_minutes(3).await;
    cluster.until_counts("r", json!({ "succeeded": 1, "offered": 4 })).await;
    assert_eq!(cluster.rollout("r").await["status"], "running");
    assert!(!cluster.issues().contains(&"rollout-stopped".to_owned()));
    let retry = cluster.offer("d1")["id"].as_u64().unwrap();
    assert!(retry > id && devices[1..].iter().all(|device| cluster.offer(device)["id"] == retry));
    assert!(cluster.offer("d1")["url"].as_str().unwrap().contains(&format!("/updates/{retry}/")));
    assert_eq!(cluster.offer("d0")["id"], id);

    // The silent device was only slow.
    cluster.report("d2", id, "done");
    cluster.report("d1", retry, "done");
    cluster.report("d4", retry, "failed");
    cluster.until_counts("r", json!({ "succeeded": 3, "offered": 1, "failed": 1 })).await;
    assert_eq!(cluster.offer("d2")["id"], id);
}

#[tokio::test(start_paused = true)]
async fn a_retry_does_not_displace_a_newer_rollout() {
    let cluster = Cluster::new(1);
    let devices = cluster.devices(2);
    let old = cluster.start("old", json!({})).await;
    cluster.until_counts("old", json!({ "offered": 2 })).await;
    devices.iter().for_each(|device| cluster.report(device, old, "failed"));
    until(async || cluster.rollout("old").await["status"] == "stopped").await;
    let new = cluster.start("new", json!({ "target": "deviceId = 'd0'" })).await;
    cluster.call("POST /hub/rollouts/old/retry").await;
    cluster.until_counts("old", json!({ "offered": 1 })).await;
    cluster.until_counts("new", json!({ "offered": 1 })).await;
    assert_eq!(cluster.offer("d0")["id"], new);
}

#[tokio::test(start_paused = true)]
async fn a_removed_rollout_keeps_its_age_after_a_retry() {
    let cluster = Cluster::new(1);
    cluster.devices(1);
    let late = json!({ "target": "properties.reported.late = true" });
    cluster.start("older", late.clone()).await;
    let first = cluster.start("r", json!({})).await;
    cluster.until_counts("r", json!({ "offered": 1 })).await;
    cluster.report("d0", first, "failed");
    until(async || cluster.rollout("r").await["status"] == "stopped").await;
    let newer = cluster.start("newer", late).await;
    cluster.call("POST /hub/rollouts/r/retry").await;
    cluster.until_counts("r", json!({ "offered": 1 })).await;
    cluster.report("d0", cluster.offer("d0")["id"].as_u64().unwrap(), "done");
    cluster.until_counts("r", json!({ "succeeded": 1 })).await;
    remove(&cluster, "r").await;

    cluster.patch_reported("d0", json!({ "late": true }));
    until(async || cluster.offer("d0")["id"] == newer).await;
    remove(&cluster, "newer").await;
    cluster.patch_reported("d0", json!({ "changed": true }));
    pass_minutes(1).await;
    assert!(cluster.offer("d0").is_null());
}

#[tokio::test(start_paused = true)]
async fn a_device_that_has_cancelled_an_installation_is_not_downgraded() {
    let cluster = Cluster::new(1);
    cluster.devices(1);
    cluster.start("1", json!({ "target": "properties.reported.late = true" })).await;
    for (name, report, state) in [("2", "done", "succeeded"), ("3", "started", "started")] {
        let id = cluster.start(name, json!({})).await;
        cluster.until_counts(name, json!({ "offered": 1 })).await;
        cluster.report("d0", id, report);
        cluster.until_counts(name, json!({ state: 1 })).await;
        remove(&cluster, name).await;
    }
    cluster.patch_reported("d0", json!({ "update": { "state": "cancelled" }, "late": true }));
    pass_minutes(1).await;
    assert!(cluster.offer("d0").is_null());
}

#[tokio::test(start_paused = true)]
async fn a_device_without_its_report_is_not_skipped() {
    let cluster = Cluster::new(1);
    cluster.devices(1);
    let id = cluster.start("r", json!({})).await;
    cluster.until_counts("r", json!({ "offered": 1 })).await;
    cluster.report("d0", id, "done");
    cluster.until_counts("r", json!({ "succeeded": 1 })).await;
    cluster.start("s", json!({ "update": "t7 r" })).await;
    cluster.until_counts("s", json!({ "skipped": 1 })).await;
    cluster.patch_reported("d0", json!({ "update": null }));
    cluster.until_counts("s", json!({ "offered": 1 })).await;
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_hawkbit_client_installs_the_update_after_a_retry() {
    for (path, status) in [("cancel", "stopped"), ("devices/d0/cancel", "running")] {
        let cluster = Cluster::new(1);
        cluster.devices(1);
        let id = cluster.start("r", json!({})).await;
        let mut device = installing(&cluster, id).await;
        for _ in 0..2 {
            assert_eq!(cluster.call(&format!("POST /hub/rollouts/r/{path}")).await["status"], status);
        }
        assert!(!device.links().await.contains(&"deploymentBase".to_owned()));
        until(async || device.links().await == ["cancelAction"]).await;
        device.feedback("cancelAction", id, "closed", "success").await;
        pass_minutes(1).await;
        cluster.until_counts("r", json!({ "cancelled": 1 })).await;
        assert!(cluster.offer("d0").is_null());

        cluster.call("POST /hub/rollouts/r/retry").await;
        cluster.until_counts("r", json!({ "offered": 1 })).await;
        let retry = cluster.offer("d0")["id"].as_u64().unwrap();
        assert_ne!(retry, id);
        assert_eq!(device.deployment(retry).await.json()["id"], retry.to_string());
        device.feedback("deploymentBase", retry, "closed", "success").await;
        cluster.until_counts("r", json!({ "succeeded": 1 })).await;
        cluster
            .send("POST /hub/rollouts/r/devices/d0/cancel", &[], "")
            .await
            .assert_refused(409, "not installing");
        cluster
            .send("POST /hub/rollouts/r/devices/d9/cancel", &[], "")
            .await
            .assert_refused(404, "no device");
    }
}

#[tokio::test(start_paused = true)]
async fn a_device_that_cannot_cancel_is_counted_with_its_result() {
    let cluster = Cluster::new(1);
    cluster.devices(1);
    let id = cluster.start("r", json!({})).await;
    let mut device = installing(&cluster, id).await;
    cluster.call("POST /hub/rollouts/r/cancel").await;
    cluster.until_counts("r", json!({ "cancelled": 1 })).await;
    device.feedback("cancelAction", id, "rejected", "none").await;
    device.feedback("deploymentBase", id, "closed", "success").await;
    cluster.until_counts("r", json!({ "succeeded": 1 })).await;
    assert_eq!(installed(&cluster, "d0")["version"], "r");
}

/// The twins that release 0.3.0 stored have no `installedUpdate`.
#[tokio::test(start_paused = true)]
async fn a_device_without_a_recorded_update_is_skipped_by_its_report() {
    let cluster = Cluster::new(1);
    cluster.devices(1);
    let id = cluster.start("r", json!({})).await;
    cluster.until_counts("r", json!({ "offered": 1 })).await;
    cluster.report("d0", id, "done");
    cluster.until_counts("r", json!({ "succeeded": 1 })).await;
    let key = DeviceKey::device("d0");
    let removal = Configure { key: key.clone(), removes_installed: true, ..Configure::default() };
    cluster.hub.apply_to(&key, Op::Configure(removal));
    assert!(installed(&cluster, "d0").is_null());

    cluster.start("s", json!({ "update": "t7 r" })).await;
    cluster.until_counts("s", json!({ "skipped": 1 })).await;
}
