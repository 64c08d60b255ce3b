//! Twin jobs, of which half are cancelled. Each job sets a desired property with its own id as the name.
//!
//! Checked:
//! 1. A completed job has changed each of its devices, and no job has changed a device twice.
//! 2. A job changes no device after it has been shown as cancelled.
//! 3. A job that was running at the backup is cancelled by the restore, and changes no further device.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use super::cluster::Cluster;

const DEVICES: usize = 18;
/// The job that is running when the hub is backed up.
const SLOW_JOB: &str = "slow";
/// A node that has missed a cancellation learns of it within this time.
const CATCH_UP_TIME: Duration = Duration::from_secs(5);

fn devices() -> impl Iterator<Item = String> {
    (0..DEVICES).map(|number| format!("job{number}"))
}

/// The devices that a job has changed.
fn reached(cluster: &Cluster, job: &str) -> Vec<String> {
    devices().filter(|device| cluster.desired(device).document.contains_key(job)).collect()
}

async fn create(cluster: &Cluster, id: &str, rate: f64) -> Result<(), String> {
    let job = json!({
        "type": "scheduleUpdateTwin",
        "queryCondition": "tags.kind = 'job'",
        "updateTwin": { "etag": "*", "properties": { "desired": { id: true } } },
        "maxDevicesPerSecond": rate,
    });
    // A conflict means that an attempt without a response has created the job.
    cluster.request_until(&format!("PUT /jobs/v2/{id}"), &job, &[200, 409]).await.map(drop)
}

/// Repeats a request until it shows that the job has ended. Returns whether the job has completed.
async fn end(cluster: &Cluster, request: &str) -> Result<bool, String> {
    let ended = cluster.eventually(async || {
        let job = cluster.as_owner(request, "", &Value::Null).await.unwrap_or_default().1;
        match job["status"].as_str() {
            Some("completed") => Ok(true),
            Some("cancelled") => Ok(false),
            _ => Err(format!("{request} shows a job that doesn't end: {job}")),
        }
    });
    ended.await
}

/// Runs one job after another until the faults are over. Returns the number of changes.
pub(super) async fn run(cluster: &Cluster) -> Result<u64, String> {
    let mut rng = cluster.rng(81);
    devices().for_each(|device| cluster.create_device(&device, &json!({ "kind": "job" })));
    let mut ended = Vec::new();
    while !cluster.is_calm.get() {
        let id = format!("j{}", ended.len());
        create(cluster, &id, [6.0, 6.0, 30.0][rng.below(3) as usize]).await?;
        let is_completed = if rng.below(2) == 0 {
            sleep(Duration::from_millis(rng.below(2000))).await;
            // No node is notified, so only the stored positions stop the other leaders in time.
            cluster.link_all(false);
            let outcome = end(cluster, &format!("POST /jobs/v2/{id}/cancel")).await;
            cluster.link_all(true);
            outcome?
        } else {
            end(cluster, &format!("GET /jobs/v2/{id}")).await?
        };
        let changed = reached(cluster, &id);
        if is_completed && changed.len() != DEVICES {
            return Err(format!("the completed job {id} has changed only {changed:?}"));
        }
        ended.push((id, changed));
    }
    sleep(CATCH_UP_TIME).await;
    for (id, changed) in &ended {
        check_unchanged(cluster, id, changed)?;
    }
    Ok(ended.iter().map(|(_, changed)| changed.len() as u64).sum())
}

fn check_unchanged(cluster: &Cluster, id: &str, before: &[String]) -> Result<(), String> {
    let now = reached(cluster, id);
    if now != before {
        return Err(format!(
            "the job {id} had changed {before:?} when it ended, and has now changed {now:?}"
        ));
    }
    Ok(())
}

/// Checks the versions before a restore raises them, and starts a job that the backup interrupts.
pub(super) async fn start_slow_job(cluster: &Cluster) -> Result<(), String> {
    for device in devices() {
        let desired = cluster.desired(&device);
        let (jobs, changes) = (desired.document.len() as u64, desired.version - 1);
        if jobs != changes {
            return Err(format!("{jobs} jobs have changed {device} {changes} times"));
        }
    }
    create(cluster, SLOW_JOB, 1.0).await?;
    let has_started = || !reached_by_slow_job(cluster).is_empty();
    cluster
        .eventually(async || has_started().then_some(()).ok_or_else(|| "a job doesn't start".to_owned()))
        .await
}

pub(super) fn reached_by_slow_job(cluster: &Cluster) -> Vec<String> {
    reached(cluster, SLOW_JOB)
}

/// `in_backup` lists the devices that the slow job had changed in the backup.
pub(super) async fn check_restored(cluster: &Cluster, in_backup: &[String]) -> Result<(), String> {
    if end(cluster, &format!("GET /jobs/v2/{SLOW_JOB}")).await? {
        return Err("a job has completed after a restore".to_owned());
    }
    check_unchanged(cluster, SLOW_JOB, in_backup)
}
