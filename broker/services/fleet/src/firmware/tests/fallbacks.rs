//! Devices that lose an update which they have installed.

use fleetline_devices::DeviceKey;
use serde_json::{Value, json};

use super::ddi::{BASE, Device};
use super::kit::{Cluster, pass_minutes};
use super::operations::{installed, remove};
use crate::testkit::{create, until};

const RUNS_2: &str = "properties.reported.firmware = 2";

/// Waits for an offer to `d0`, and installs it as firmware 2. Returns the offer's ID.
async fn install(cluster: &Cluster, rollout: &str) -> u64 {
    cluster.until_counts(rollout, json!({ "offered": 1 })).await;
    let id = cluster.offer("d0")["id"].as_u64().unwrap();
    cluster.patch_reported("d0", json!({ "firmware": 2, "update": { "id": id, "state": "done" } }));
    cluster.until_counts(rollout, json!({ "succeeded": 1 })).await;
    id
}

fn reset(cluster: &Cluster) {
    cluster.patch_reported("d0", json!({ "firmware": 1, "update": null }));
}

/// Lets `d0` take the offer that it has kept, after a reset that the hub can't see.
async fn install_again(cluster: &Cluster) {
    let id = cluster.offer("d0")["id"].as_u64().unwrap();
    for (report, state) in [("started", "started"), ("done", "succeeded")] {
        cluster.report("d0", id, report);
        cluster.until_counts("r", json!({ state: 1 })).await;
    }
}

async fn started(plan: Value) -> Cluster {
    let cluster = Cluster::new(1);
    cluster.devices(1);
    cluster.start("r", plan).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_reset_device_gets_the_update_again_but_not_for_ever() {
    let cluster = started(json!({ "installed": RUNS_2 })).await;
    for _ in 0..3 {
        install(&cluster, "r").await;
        assert_eq!(installed(&cluster, "d0")["version"], "r");
        reset(&cluster);
        until(async || installed(&cluster, "d0").is_null()).await;
    }
    cluster.until_counts("r", json!({ "unhealthy": 1 })).await;
    assert!(cluster.offer("d0").is_null());

    cluster.call("POST /hub/rollouts/r/retry").await;
    install(&cluster, "r").await;
    reset(&cluster);
    install(&cluster, "r").await;
}

#[tokio::test(start_paused = true)]
async fn a_retry_gives_a_device_that_has_succeeded_its_offer_back() {
    for patch in [json!({}), json!({ "update": null })] {
        let cluster = started(json!({})).await;
        install(&cluster, "r").await;
        let offer = cluster.offer("d0");
        cluster.call("POST /hub/rollouts/r/stop").await;
        until(async || cluster.offer("d0").is_null()).await;
        cluster.patch_reported("d0", patch);
        cluster.call("POST /hub/rollouts/r/retry").await;
        until(async || cluster.offer("d0") == offer).await;
        cluster.until_counts("r", json!({ "succeeded": 1 })).await;
    }
}

#[tokio::test(start_paused = true)]
async fn firmware_may_clear_its_report_after_a_success() {
    let cluster = Cluster::new(1);
    cluster.devices(1);
    for name in ["r", "s"] {
        cluster.start(name, json!({})).await;
        install(&cluster, name).await;
        cluster.patch_reported("d0", json!({ "update": null }));
        pass_minutes(1).await;
        cluster.until_counts(name, json!({ "succeeded": 1 })).await;
    }
    remove(&cluster, "s").await;
    cluster.patch_reported("d0", json!({ "battery": 1 }));
    pass_minutes(2).await;
    assert!(cluster.offer("d0").is_null());
    assert_eq!(installed(&cluster, "d0")["version"], "s");
    cluster.until_counts("r", json!({ "succeeded": 1 })).await;
}

#[tokio::test(start_paused = true)]
async fn a_skipped_device_gets_no_older_update_while_it_states_the_version() {
    let cluster = started(json!({})).await;
    cluster.until_counts("r", json!({ "offered": 1 })).await;
    cluster.patch_reported("d0", json!({ "firmware": 3 }));
    cluster.start("3", json!({ "installed": "properties.reported.firmware = 3" })).await;
    cluster.until_counts("3", json!({ "skipped": 1 })).await;
    cluster.call("POST /hub/rollouts/3/stop").await;
    cluster.patch_reported("d0", json!({ "battery": 1 }));
    pass_minutes(2).await;
    assert!(cluster.offer("d0").is_null());
    reset(&cluster);
    install(&cluster, "r").await;
}

#[tokio::test(start_paused = true)]
async fn a_skipped_device_loses_the_offer_that_it_has_failed() {
    let cluster = Cluster::new(1);
    cluster.devices(2);
    let id = cluster.start("r", json!({})).await;
    cluster.until_counts("r", json!({ "offered": 2 })).await;
    cluster.patch_reported("d0", json!({ "firmware": 1, "update": { "id": id, "state": "failed" } }));
    cluster.until_counts("r", json!({ "offered": 1, "failed": 1 })).await;
    cluster.call("POST /hub/rollouts/r/pause").await;
    cluster.start("1", json!({ "installed": "properties.reported.firmware = 1" })).await;
    cluster.until_counts("1", json!({ "offered": 1, "skipped": 1 })).await;
    assert!(cluster.offer("d0").is_null());
}

#[tokio::test(start_paused = true)]
async fn a_device_that_keeps_starting_again_loses_its_offer() {
    let cluster = started(json!({ "stop": { "failedPercent": 100 } })).await;
    let id = install(&cluster, "r").await;
    for _ in 0..2 {
        for (report, state) in [("started", "started"), ("done", "succeeded")] {
            cluster.report("d0", id, report);
            cluster.until_counts("r", json!({ state: 1 })).await;
        }
    }
    cluster.report("d0", id, "started");
    cluster.until_counts("r", json!({ "unhealthy": 1 })).await;
    assert!(cluster.offer("d0").is_null());
}

#[tokio::test(start_paused = true)]
async fn a_device_that_states_another_version_gets_a_new_id() {
    let cluster = started(json!({ "installed": RUNS_2 })).await;
    let mut ids = Vec::new();
    for _ in 0..3 {
        let id = install(&cluster, "r").await;
        assert!(!ids.contains(&id));
        ids.push(id);
        cluster.patch_reported("d0", json!({ "firmware": 1 }));
        until(async || installed(&cluster, "d0").is_null()).await;
    }
    pass_minutes(5).await;
    cluster.until_counts("r", json!({ "unhealthy": 1 })).await;
    assert!(cluster.offer("d0").is_null());
    cluster.call("POST /hub/rollouts/r/retry").await;
    assert!(!ids.contains(&install(&cluster, "r").await));
}

#[tokio::test(start_paused = true)]
async fn the_stated_version_decides_about_success_and_skipping() {
    let cluster = Cluster::new(1);
    cluster.devices(3);
    cluster.patch_reported("d0", json!({ "firmware": 2 }));
    let id = cluster.start("r", json!({ "installed": RUNS_2, "within": "3min" })).await;
    cluster.until_counts("r", json!({ "skipped": 1, "offered": 2 })).await;
    cluster.report("d1", id, "done");
    cluster.report("d2", id, "done");
    cluster.patch_reported("d0", json!({ "firmware": 1 }));
    cluster.until_counts("r", json!({ "offered": 1, "done": 2 })).await;
    cluster.patch_reported("d1", json!({ "firmware": 2 }));
    cluster.until_counts("r", json!({ "offered": 1, "succeeded": 1, "unhealthy": 1 })).await;
}

#[tokio::test(start_paused = true)]
async fn a_later_rollout_does_not_skip_a_device_that_has_fallen_back() {
    let cluster = started(json!({})).await;
    install(&cluster, "r").await;
    remove(&cluster, "r").await;
    cluster.patch_reported("d0", json!({ "firmware": 1 }));
    cluster.start("s", json!({ "update": "t7 r", "installed": RUNS_2 })).await;
    install(&cluster, "s").await;
}

#[tokio::test(start_paused = true)]
async fn only_a_reset_device_goes_back_to_an_older_rollout() {
    let cluster = started(json!({})).await;
    install(&cluster, "r").await;
    let id = cluster.start("3", json!({ "installed": "properties.reported.firmware = 3" })).await;
    cluster.until_counts("3", json!({ "offered": 1 })).await;
    cluster.patch_reported("d0", json!({ "firmware": 3, "update": { "id": id, "state": "done" } }));
    cluster.until_counts("3", json!({ "succeeded": 1 })).await;
    cluster.call("POST /hub/rollouts/3/cancel").await;
    cluster.patch_reported("d0", json!({ "update": null }));
    pass_minutes(2).await;
    assert!(cluster.offer("d0").is_null());

    cluster.patch_reported("d0", json!({ "firmware": 1 }));
    install(&cluster, "r").await;
    cluster.until_counts("3", json!({ "succeeded": 1 })).await;
}

#[tokio::test(start_paused = true)]
async fn a_paused_rollout_repeats_no_update() {
    let cluster = started(json!({ "installed": RUNS_2 })).await;
    install(&cluster, "r").await;
    cluster.call("POST /hub/rollouts/r/pause").await;
    reset(&cluster);
    cluster.until_counts("r", json!({ "waiting": 1 })).await;
    assert!(cluster.offer("d0").is_null());
    cluster.call("POST /hub/rollouts/r/resume").await;
    install(&cluster, "r").await;
}

#[tokio::test(start_paused = true)]
async fn only_a_reset_counts_as_a_fallback_without_a_valid_condition() {
    let cluster = Cluster::new(1);
    cluster.devices(1);
    cluster.start("r", json!({})).await;
    install(&cluster, "r").await;
    let plan = json!({ "update": "t7 r", "target": "*", "installed": "connectionState = 'Connected'" });
    cluster.send("PUT /hub/rollouts/s", &[], plan.to_string()).await.assert_refused(400, "installed: line 1");
    cluster.patch_reported("d0", json!({ "other": 1 }));
    pass_minutes(1).await;
    cluster.until_counts("r", json!({ "succeeded": 1 })).await;
    reset(&cluster);
    install_again(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_hawkbit_client_is_asked_for_its_version_daily() {
    let cluster = started(json!({ "installed": "properties.reported.attributes.version = '2'" })).await;
    let mut device = Device::new(&cluster).await;
    let version = |version: &str| json!({ "data": { "version": version } });
    for _ in 0..2 {
        device.attributes(version("1")).await;
        until(async || device.links().await == ["deploymentBase"]).await;
        let id = cluster.offer("d0")["id"].as_u64().unwrap();
        assert_eq!(device.deployment(id).await.status, 200);
        device.feedback("deploymentBase", id, "closed", "success").await;
        for _ in 0..2 {
            device.attributes(version("2")).await;
            cluster.until_counts("r", json!({ "succeeded": 1 })).await;
            assert!(device.links().await.is_empty());
            cluster.hub.advance(25 * 3_600_000);
            assert_eq!(device.links().await, ["configData"]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_hawkbit_client_can_state_its_installed_base() {
    let cluster = started(json!({})).await;
    install(&cluster, "r").await;
    let mut device = Device::new(&cluster).await;
    device.attributes(json!({ "data": {} })).await;
    let line = format!("PUT {BASE}/installedBase");
    device.send(&line, r#"{"name":"t7"}"#).await.assert_refused(400, "version");
    assert_eq!(device.send(&line, r#"{"name":"t7","version":"r"}"#).await.status, 200);
    assert_eq!(device.send(&line, r#"{"name":"bootloader","version":"7"}"#).await.status, 200);
    pass_minutes(1).await;
    assert!(device.links().await.is_empty());
    assert_eq!(device.send(&line, r#"{"name":"t7","version":"factory"}"#).await.status, 200);
    assert_eq!(device.links().await, ["deploymentBase"]);
    install_again(&cluster).await;
}

async fn download(cluster: &Cluster, offer: &Value) -> u16 {
    cluster.connect().await.send(&format!("GET {}", offer["url"].as_str().unwrap()), &[], "").await.status
}

#[tokio::test(start_paused = true)]
async fn a_reset_device_can_install_the_offer_that_it_has_read_before_it_states_its_version() {
    let cluster = started(json!({ "installed": RUNS_2 })).await;
    let id = install(&cluster, "r").await;
    let offer = cluster.offer("d0");
    pass_minutes(1).await;
    cluster.patch_reported("d0", json!({ "firmware": 1 }));
    until(async || cluster.offer("d0") != offer).await;
    assert!(!cluster.offer("d0").is_null());
    assert_eq!(download(&cluster, &offer).await, 200);

    // With the new ID in its twin, the device would install the update twice.
    cluster.report("d0", id, "started");
    cluster.until_counts("r", json!({ "started": 1 })).await;
    assert_eq!(cluster.offer("d0"), offer);
    cluster.patch_reported("d0", json!({ "firmware": 2, "update": { "state": "done" } }));
    cluster.until_counts("r", json!({ "succeeded": 1 })).await;
    assert_eq!(cluster.offer("d0"), offer);
}

#[tokio::test(start_paused = true)]
async fn a_device_that_keeps_falling_back_before_its_success_loses_its_offer() {
    for (report, minutes, state) in
        [("started", 1, "started"), ("started", 15, "silent"), ("failed", 1, "failed")]
    {
        let cluster = Cluster::new(1);
        cluster.devices(2);
        let id = cluster.start("r", json!({ "installed": RUNS_2, "within": "12min" })).await;
        cluster.until_counts("r", json!({ "offered": 2 })).await;
        for _ in 0..3 {
            assert_eq!(cluster.offer("d0")["id"], id, "{state}");
            cluster.report("d0", id, report);
            pass_minutes(minutes).await;
            cluster.until_counts("r", json!({ "offered": 1, state: 1 })).await;
            reset(&cluster);
            // Further changes of the twin are no further fallbacks.
            for battery in 0..2 {
                pass_minutes(1).await;
                cluster.patch_reported("d0", json!({ "battery": battery }));
            }
        }
        cluster.until_counts("r", json!({ "offered": 1, "unhealthy": 1 })).await;
        assert!(cluster.offer("d0").is_null());
    }
}

#[tokio::test(start_paused = true)]
async fn a_reset_device_goes_through_chained_rollouts_again() {
    let runs = |version: u32| format!("properties.reported.firmware = {version}");
    let cluster = Cluster::new(1);
    cluster.devices(1);
    for (name, version) in [("2", 2), ("3", 3)] {
        cluster.start(name, json!({ "target": runs(version - 1), "installed": runs(version) })).await;
    }
    for _ in 0..2 {
        cluster.patch_reported("d0", json!({ "firmware": 1 }));
        for (name, version) in [("2", 2), ("3", 3)] {
            cluster.until_counts(name, json!({ "offered": 1 })).await;
            let offer = cluster.offer("d0");
            assert_eq!(offer["version"], name);
            let update = json!({ "id": offer["id"], "state": "done" });
            cluster.patch_reported("d0", json!({ "firmware": version, "update": update }));
            cluster.until_counts(name, json!({ "succeeded": 1 })).await;
        }
        // After a reset, the device would take this offer before the older one.
        assert!(cluster.offer("d0").is_null());
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_counts_that_is_reported_after_the_fallback() {
    let cluster = started(json!({ "installed": RUNS_2 })).await;
    let id = install(&cluster, "r").await;
    cluster.patch_reported("d0", json!({ "firmware": 1 }));
    cluster.until_counts("r", json!({ "offered": 1 })).await;
    cluster.report("d0", id, "failed");
    cluster.until_counts("r", json!({ "failed": 1 })).await;
    assert!(cluster.offer("d0").is_null());
}

#[tokio::test(start_paused = true)]
async fn a_gap_in_the_stated_version_changes_nothing() {
    let cluster = started(json!({ "installed": RUNS_2 })).await;
    install(&cluster, "r").await;
    let devices = ["d0", "skipped"];
    create(&cluster.hub, &DeviceKey::device("skipped"), r#"{"model":"t7"}"#);
    cluster.patch_reported("skipped", json!({ "firmware": 2 }));
    let counts = json!({ "succeeded": 1, "skipped": 1 });
    cluster.until_counts("r", counts.clone()).await;
    let offers = devices.map(|device| cluster.offer(device));
    for firmware in [Value::Null, json!(2), json!(""), json!(2), Value::Null, json!(2)] {
        for device in devices {
            cluster.patch_reported(device, json!({ "firmware": firmware }));
        }
        pass_minutes(1).await;
        assert_eq!(devices.map(|device| cluster.offer(device)), offers);
        assert_eq!(installed(&cluster, "d0")["version"], "r");
        cluster.until_counts("r", counts.clone()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_version_that_is_stated_late_counts() {
    for healthy in [Value::Null, json!("tags.model = 't7'")] {
        let cluster = Cluster::new(1);
        cluster.devices(2);
        let id =
            cluster.start("r", json!({ "installed": RUNS_2, "healthy": healthy, "within": "1min" })).await;
        cluster.until_counts("r", json!({ "offered": 2 })).await;
        cluster.report("d0", id, "done");
        cluster.until_counts("r", json!({ "offered": 1, "unhealthy": 1 })).await;
        cluster.patch_reported("d0", json!({ "firmware": 2 }));
        cluster.until_counts("r", json!({ "offered": 1, "succeeded": 1 })).await;
    }
}
