//! Starts the jobs that are due, and removes old jobs with their results. It runs on the catalog's leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::{DropJob, Op};
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::http::rest::RestError;
use fleetline_iothub::errors::ErrorCode;
use tokio::time::sleep;

use super::Jobs;
use super::job::Job;
use crate::catalog::Snapshot;
use crate::partition_pass::{self, RETRY, log_retry};

/// The jobs that run at the same time, apart from those that only wait for offline devices.
pub(super) const BUSY_MAX: usize = 10;
/// All jobs that run at the same time.
pub(super) const RUNNING_MAX: usize = 50;
/// The jobs that are scheduled, queued or running.
const UNFINISHED_MAX: usize = 1000;
/// The finished jobs that are kept, their results, and for how long.
const FINISHED_MAX: usize = 2000;
const RESULTS_MAX: u64 = 50_000_000;
pub(super) const RETENTION_MS: u64 = 30 * 24 * 60 * 60 * 1000;
/// The memory for unfinished jobs, and for finished jobs.
const BYTES_MAX: usize = 8 << 20;
/// The longest sleep, because the wall clock can jump.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

fn unfinished(all: &Snapshot<Job>) -> impl Iterator<Item = (&String, &Arc<Job>)> {
    all.items.iter().filter(|(_, job)| job.ended_ms.is_none())
}

fn running(all: &Snapshot<Job>) -> usize {
    unfinished(all).filter(|(_, job)| job.started_ms.is_some()).count()
}

fn may_start_another(jobs: &Jobs, all: &Snapshot<Job>) -> bool {
    let idle = jobs.idle.borrow();
    let busy = unfinished(all).filter(|(_, job)| job.started_ms.is_some() && !idle.contains(&job.number));
    busy.count() < BUSY_MAX && running(all) < RUNNING_MAX
}

/// Refuses a new job if too many jobs are unfinished.
pub(super) fn require_room(all: &Snapshot<Job>, new: &Job) -> Result<(), RestError> {
    let bytes: usize = unfinished(all).map(|(_, job)| job.bytes()).sum();
    if unfinished(all).count() < UNFINISHED_MAX && bytes + new.bytes() <= BYTES_MAX {
        return Ok(());
    }
    let text = format!(
        "a hub can have {UNFINISHED_MAX} unfinished jobs with {BYTES_MAX} bytes in total: cancel a job, or wait until a job ends"
    );
    Err(RestError::coded(ErrorCode::JobQuotaExceeded, text))
}

/// Never returns.
pub(super) async fn run(jobs: Arc<Jobs>) {
    let mut changes = jobs.catalog.watch();
    let mut idle_changes = jobs.idle.subscribe();
    let mut retry = RETRY;
    let _gauges = ResetGauges;
    loop {
        let snapshot = changes.borrow_and_update().clone();
        set_gauges(running(&snapshot), unfinished(&snapshot).count());
        match act(&jobs, &snapshot).await {
            Ok(wait) => {
                retry.reset();
                tokio::select! {
                    biased;
                    _ = changes.changed() => {}
                    _ = idle_changes.changed() => {}
                    () = sleep(wait) => {}
                }
            }
            Err(error) => {
                log_retry("scheduling jobs", jobs.fleet.catalog_partition(), &error);
                retry.wait().await;
            }
        }
    }
}

fn set_gauges(running: usize, unfinished: usize) {
    metrics::gauge!("fleetline_jobs_running").set(running as f64);
    metrics::gauge!("fleetline_jobs_unfinished").set(unfinished as f64);
    metrics::gauge!("fleetline_jobs_unfinished_max").set(UNFINISHED_MAX as f64);
}

/// Only the catalog's leader reports jobs, so that the sum over all nodes is right.
struct ResetGauges;

impl Drop for ResetGauges {
    fn drop(&mut self) {
        set_gauges(0, 0);
    }
}

/// Starts or removes one job. Returns how long there is nothing else to do, unless the catalog changes.
async fn act(jobs: &Jobs, snapshot: &Snapshot<Job>) -> Result<Duration, AskError> {
    let now_ms = jobs.fleet.now_ms();
    let pending =
        unfinished(snapshot).filter(|(_, job)| job.started_ms.is_none() && job.era == jobs.fleet.era());
    let next = pending.min_by_key(|(_, job)| (job.start_ms, job.created_ms));
    let mut wait = CHECK_INTERVAL;
    if let Some((id, job)) = next.filter(|_| may_start_another(jobs, snapshot)) {
        wait = wait.min(Duration::from_millis(job.start_ms.saturating_sub(now_ms)));
        if job.start_ms <= now_ms {
            let start = |job: &mut Job, all: &Snapshot<Job>| {
                if job.outcome.is_none() && may_start_another(jobs, all) {
                    job.started_ms.get_or_insert(now_ms);
                }
            };
            jobs.change(id, job.number, start).await?;
            return Ok(wait);
        }
    }
    if let Some((id, job)) = expired(snapshot, now_ms) {
        remove(jobs, id, job.number).await?;
    }
    Ok(wait)
}

/// The oldest finished job, if it is too old or if the finished jobs exceed a limit. A job is kept while an unfinished job
/// needs it for a retry.
fn expired(all: &Snapshot<Job>, now_ms: u64) -> Option<(&String, &Arc<Job>)> {
    let finished = || all.items.iter().filter(|(_, job)| job.results.is_some());
    let mut retried = BTreeSet::new();
    for (_, job) in unfinished(all) {
        let mut next = job.retry_of.as_ref();
        while let Some(other) = next.filter(|other| retried.insert(other.number)) {
            next = other.cut_short_in(all).and_then(|job| job.retry_of.as_ref());
        }
    }
    let (id, oldest) =
        finished().filter(|(_, job)| !retried.contains(&job.number)).min_by_key(|(_, job)| job.ended_ms)?;
    let is_expired = now_ms.saturating_sub(oldest.ended_ms?) > RETENTION_MS
        || finished().count() > FINISHED_MAX
        || finished().filter_map(|(_, job)| job.results).sum::<u64>() > RESULTS_MAX
        || finished().map(|(_, job)| job.bytes()).sum::<usize>() > BYTES_MAX;
    is_expired.then_some((id, oldest))
}

/// The job's document goes last, so that an interrupted removal is repeated.
async fn remove(jobs: &Jobs, id: &str, number: u64) -> Result<(), AskError> {
    let fleet = &jobs.fleet;
    fleet
        .in_all_partitions(|partition| fleet.devices.change(partition, Op::DropJob(DropJob { job: number })))
        .await?;
    partition_pass::remove(fleet, number).await?;
    let remove = |job: Option<&Job>, _: &Snapshot<Job>| Ok(job.filter(|job| job.number != number).cloned());
    jobs.catalog.update(id, remove).await.map(drop)
}
