//! Devices that are deleted, replaced or disabled during a rollout.

use fleetline_devices::DeviceKey;
use serde_json::json;

use super::kit::{Cluster, pass_minutes};
use super::operations::remove;
use super::rollouts::stage;
use crate::firmware::assignments::{Cause, Rules};
use crate::testkit::until;

#[tokio::test(start_paused = true)]
async fn deleted_devices_hold_the_next_stage_until_a_retry() {
    for report in ["failed", "started"] {
        let mut cluster = Cluster::newest(2);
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
        until(async || cluster.rollout("r").await["stage"] == 2).await;
        assert!(!cluster.issues().contains(&"rollout-held".to_owned()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_replacement_starts_without_the_verdict_and_the_offer_of_its_predecessor() {
    let cluster = Cluster::newest(1);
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
    let cluster = Cluster::newest(1);
    cluster.start("r", json!({})).await;
    let context = &cluster.first().context;
    let rollouts = context.rollouts.read().await.unwrap();
    let cause = Cause::Offer(rollouts.items["r"].number);
    let (era, devices) = (context.fleet.era(), context.fleet.devices.clone());
    let rules = Rules { rollouts, era, now_ms: cluster.hub.now_ms(), cause, devices };
    cluster.devices(1);
    let offer = rules.change_for(&cluster.hub.view(&DeviceKey::device("d0"))).unwrap();
    cluster.delete("d0");
    cluster.devices(1);
    let replies = context.fleet.change_all(context.fleet.partition_of("d0"), vec![offer]).await.unwrap();
    assert!(replies[0].error.is_some());
}

#[tokio::test(start_paused = true)]
async fn a_rollout_does_not_wait_for_disabled_devices() {
    let cluster = Cluster::newest(1);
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
