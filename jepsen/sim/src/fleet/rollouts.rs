//! Two rollouts: a staged rollout that an operator pauses and resumes, and a rollout whose update kills its devices.
//!
//! Checked:
//! 1. Each device of the open stage gets the update, and no other device ever has an offer.
//! 2. The bad rollout stops itself, although no device reports a failure.
//! 3. After a restore, the staged rollout makes no offer until it is resumed.

use std::ops::Range;
use std::time::Duration;

use fleetline_devices::{DeviceKey, Op, Report};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::cluster::Cluster;

const STAGED: &str = "staged";
const BAD: &str = "bad";
/// The devices of the staged rollout, and those that are created after the restore.
const EARLY: Range<u64> = 0..12;
const LATE: Range<u64> = 12..24;
const BAD_DEVICES: Range<u64> = 0..6;
const FIRST_STAGE_PERCENT: u64 = 50;

fn devices(rollout: &'static str, numbers: Range<u64>) -> impl Iterator<Item = String> {
    numbers.map(move |number| format!("{rollout}{number}"))
}

fn create_devices(cluster: &Cluster, rollout: &'static str, numbers: Range<u64>) {
    devices(rollout, numbers).for_each(|device| cluster.create_device(&device, &json!({ "kind": rollout })));
}

/// The stage is computed independently of the service.
fn is_in_first_stage(device: &str) -> bool {
    let hash = digest(&SHA256, format!("{STAGED}/{device}").as_bytes());
    let rank = hash.as_ref().first_chunk().map_or(0, |first| u64::from_be_bytes(*first));
    rank % 10_000 < FIRST_STAGE_PERCENT * 100
}

/// The id of the rollout whose offer the device has.
fn offer(cluster: &Cluster, device: &str) -> Option<u64> {
    cluster.desired(device).document.get("update")?["id"].as_u64()
}

/// Uploads the update of both rollouts.
pub(super) async fn add_update(cluster: &Cluster) -> Result<(), String> {
    let file = json!("firmware");
    let hash = digest(&SHA256, file.to_string().as_bytes());
    let sha256: String = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    cluster
        .request_until(&format!("PUT /hub/updates/sensor/2?sha256={sha256}"), &file, &[200])
        .await
        .map(drop)
}

pub(super) async fn run(cluster: &Cluster) -> Result<(), String> {
    create_devices(cluster, STAGED, EARLY);
    create_devices(cluster, BAD, BAD_DEVICES);
    tokio::select! {
        biased;
        violation = install(cluster) => Err(violation),
        outcome = operate(cluster) => outcome,
    }
}

/// Each device reacts once to its offer. Returns when a device outside the stage has an offer.
async fn install(cluster: &Cluster) -> String {
    let mut rng = cluster.rng(84);
    let staged = devices(STAGED, EARLY).map(|device| (device, "done"));
    let mut waiting: Vec<_> =
        staged.chain(devices(BAD, BAD_DEVICES).map(|device| (device, "started"))).collect();
    loop {
        sleep(Duration::from_millis(500)).await;
        let is_intruder = |device: &String| !is_in_first_stage(device) && cluster.desired(device).version > 1;
        if let Some(device) = devices(STAGED, EARLY).find(is_intruder) {
            return format!("{device} is outside the open stage, and got the update");
        }
        waiting.retain(|(device, state)| {
            let Some(id) = offer(cluster, device).filter(|_| rng.below(4) == 0) else { return true };
            let key = DeviceKey::device(device);
            let patch = json!({ "update": { "id": id, "state": state } }).to_string().into();
            cluster.hub.apply_to(&key, Op::Report(Report { key: key.clone(), auth_version: None, patch }));
            false
        });
    }
}

async fn operate(cluster: &Cluster) -> Result<(), String> {
    let mut rng = cluster.rng(85);
    let stages = json!([{ "percent": FIRST_STAGE_PERCENT, "wait": "manual" }, { "percent": 100 }]);
    let staged =
        json!({ "update": "sensor 2", "target": "tags.kind = 'staged'", "stages": stages, "rate": "60/min" });
    let stop = json!({ "failedPercent": 50, "minDevices": 4 });
    let bad = json!({ "update": "sensor 2", "target": "tags.kind = 'bad'", "within": "5s", "stop": stop });
    for (name, plan) in [(STAGED, staged), (BAD, bad)] {
        cluster.request_until(&format!("PUT /hub/rollouts/{name}"), &plan, &[200, 409]).await?;
    }
    while !cluster.is_calm.get() {
        sleep(Duration::from_millis(rng.below(4000))).await;
        let command = if rng.below(3) == 0 { "pause" } else { "resume" };
        cluster.as_owner(&format!("POST /hub/rollouts/{STAGED}/{command}"), "", &Value::Null).await;
    }
    command(cluster, "resume").await?;
    let in_stage = devices(STAGED, EARLY).filter(|device| is_in_first_stage(device)).count();
    shows(cluster, STAGED, "/devices/succeeded", &in_stage.into()).await?;
    shows(cluster, BAD, "/status", &"stopped".into()).await
}

async fn command(cluster: &Cluster, command: &str) -> Result<(), String> {
    cluster
        .request_until(&format!("POST /hub/rollouts/{STAGED}/{command}"), &Value::Null, &[200, 409])
        .await
        .map(drop)
}

/// Waits until a field of the rollout's description has this value.
async fn shows(cluster: &Cluster, name: &str, pointer: &str, value: &Value) -> Result<(), String> {
    let request = format!("GET /hub/rollouts/{name}");
    let check = async || {
        let shown = cluster.as_owner(&request, "", &Value::Null).await.unwrap_or_default().1;
        let is_shown = shown.pointer(pointer) == Some(value);
        is_shown
            .then_some(())
            .ok_or_else(|| format!("{pointer} of the rollout {name} isn't {value}: {shown}"))
    };
    cluster.eventually(check).await
}

/// Creates devices that the staged rollout would offer its update to.
pub(super) fn add_late_devices(cluster: &Cluster) {
    create_devices(cluster, STAGED, LATE);
}

pub(super) async fn check_restored(cluster: &Cluster) -> Result<(), String> {
    let offered =
        || devices(STAGED, LATE).filter(|device| offer(cluster, device).is_some()).collect::<Vec<_>>();
    if !offered().is_empty() {
        return Err(format!(
            "a rollout has made offers to {:?} after a restore, without being resumed",
            offered()
        ));
    }
    let first_stage = devices(STAGED, LATE).filter(|device| is_in_first_stage(device)).collect();
    for (step, wanted) in
        [("resume", first_stage), ("advance?force=true", Vec::from_iter(devices(STAGED, LATE)))]
    {
        command(cluster, step).await?;
        let error = || format!("after {step}, {:?} have the offer instead of {wanted:?}", offered());
        cluster.eventually(async || (offered() == wanted).then_some(()).ok_or_else(error)).await?;
    }
    Ok(())
}
