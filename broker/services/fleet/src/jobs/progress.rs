//! Watches a running job, and ends it. It runs on the catalog's leader.
//!
//! A task is replaced whenever its job changes in the catalog, so each function here takes a job only to its next stored state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::{Counted, FleetAsk, job_state};
use fleetline_hub::devices::hub::AskError;
use fleetline_runtime::health::{Description, Outages};
use fleetline_types::{Backoff, mutant};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::job::{Job, REVISION, Status};
use super::{Jobs, calls};
use crate::fleet::Fleet;
use crate::partition_pass::{self, Position, log_retry};

/// The intervals between two checks. Short jobs end quickly, and long jobs cost little.
const CHECKS: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// A job without progress for this long is a health issue.
const STALLED_AFTER: Duration = Duration::from_secs(5 * 60);
/// A job that has only waited for devices for this long lets other jobs start.
const IDLE_AFTER: Duration = Duration::from_secs(10);
const RESTORED: &str = "the hub was restored or recovered before the job had finished";

/// The devices of a job by their state, with Azure IoT Hub's names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Statistics {
    /// Also counts the devices that a cancelled job has not called.
    device_count: u64,
    succeeded_count: u64,
    failed_count: u64,
    running_count: u64,
    pending_count: u64,
}

impl Statistics {
    fn unfinished(&self) -> u64 {
        self.running_count + self.pending_count
    }
}

/// The statistics of the jobs with these numbers. A job without results has no entry.
pub(super) async fn statistics(
    fleet: &Fleet,
    numbers: Vec<u64>,
) -> Result<BTreeMap<u64, Statistics>, AskError> {
    let mut all = BTreeMap::<u64, Statistics>::new();
    if numbers.is_empty() {
        return Ok(all);
    }
    let ask = FleetAsk::counts(Counted::Job, numbers);
    let answers = fleet.in_all_partitions(|partition| fleet.ask(partition, ask.clone())).await?;
    for count in answers.into_iter().flat_map(|answer| answer.counts) {
        let statistics = all.entry(count.number).or_default();
        statistics.device_count += count.devices;
        match count.state {
            job_state::WAITING => statistics.pending_count += count.devices,
            job_state::CALLING => statistics.running_count += count.devices,
            job_state::COMPLETED => statistics.succeeded_count += count.devices,
            job_state::FAILED => statistics.failed_count += count.devices,
            _ => {}
        }
    }
    Ok(all)
}

async fn statistics_of(fleet: &Fleet, job: &Job) -> Result<Statistics, AskError> {
    Ok(statistics(fleet, vec![job.number]).await?.remove(&job.number).unwrap_or_default())
}

/// Everything that changes while a job makes progress.
#[derive(PartialEq)]
struct Progress {
    positions: Vec<Position>,
    statistics: Statistics,
}

impl Progress {
    fn has_selected_all(&self) -> bool {
        self.positions.iter().all(|position| position.done)
    }
}

/// Reports a job as a health issue while it makes no progress.
struct Stall<'a> {
    jobs: &'a Jobs,
    id: &'a str,
    stalled_after: Duration,
    last: Option<Progress>,
    since: Instant,
}

impl Stall<'_> {
    fn observe(&mut self, checked: Result<Progress, AskError>) {
        let mut cause = String::new();
        match checked {
            Ok(progress) => {
                // Waiting for devices is no fault of the hub.
                if progress.has_selected_all() || self.last.as_ref() != Some(&progress) {
                    self.since = Instant::now();
                }
                self.last = Some(progress);
            }
            Err(error) => {
                log_retry("watching a job", self.jobs.fleet.catalog_partition(), &error);
                cause = format!(": {error}");
            }
        }
        let id = self.id;
        if self.since.elapsed() < self.stalled_after {
            self.jobs.stalled.succeeded(id);
            return;
        }
        let minutes = self.since.elapsed().as_secs() / 60;
        self.jobs.stalled.failed(id, format_args!("{minutes} minutes{cause}"));
    }
}

impl Drop for Stall<'_> {
    fn drop(&mut self) {
        self.jobs.stalled.succeeded(self.id);
    }
}

/// Lists a job as idle once it only waits for offline devices. It stays listed while such devices connect one by one.
struct Idle<'a> {
    jobs: &'a Jobs,
    number: u64,
    last: Statistics,
    since: Instant,
}

impl Idle<'_> {
    fn observe(&mut self, progress: &Progress) {
        let statistics = progress.statistics;
        if !progress.has_selected_all() || statistics.running_count > 0 || statistics != self.last {
            (self.last, self.since) = (statistics, Instant::now());
        } else if self.since.elapsed() >= IDLE_AFTER {
            self.jobs.idle.send_if_modified(|idle| idle.insert(self.number));
        }
    }
}

impl Drop for Idle<'_> {
    fn drop(&mut self) {
        self.jobs.idle.send_if_modified(|idle| idle.remove(&self.number));
    }
}

/// The jobs that make no progress.
pub(super) fn stalls() -> Outages {
    let outages = Outages::new("job-stalled", |id, duration_and_cause| {
        Description::new(
            format!("the job {id:?} has made no progress for {duration_and_cause}"),
            "resolve the other health issues, such as a full disk or a partition without a leader, or run \
             `fleetline job cancel`",
        )
    });
    outages.reported_at_once().until_success()
}

/// Runs until it is cancelled, because the job has changed or this node no longer leads the catalog.
pub(super) async fn watch(jobs: Arc<Jobs>, id: String, job: Arc<Job>) {
    // At a low rate, the partitions that still have devices take a step only rarely.
    let step_secs = job.rate.map_or(0.0, |rate| f64::from(jobs.fleet.devices.partitions()) / rate);
    let stalled_after = STALLED_AFTER + Duration::from_secs(step_secs as u64);
    let mut stall = Stall { jobs: &jobs, id: &id, stalled_after, last: None, since: Instant::now() };
    let mut idle =
        Idle { jobs: &jobs, number: job.number, last: Statistics::default(), since: Instant::now() };
    let mut checks = CHECKS;
    loop {
        let checked = if job.outcome.is_some() {
            finish(&jobs, &id, &job).await
        } else {
            check(&jobs, &id, &job).await
        };
        if let Ok(progress) = &checked {
            idle.observe(progress);
        }
        stall.observe(checked);
        sleep(checks.pause()).await;
    }
}

/// Decides the outcome of a job that is complete, out of time, or from an earlier era.
async fn check(jobs: &Jobs, id: &str, job: &Job) -> Result<Progress, AskError> {
    let fleet = &jobs.fleet;
    // The positions are read first, so the statistics include the last step.
    let positions = partition_pass::positions(fleet, job.number).await?;
    let progress = Progress { positions, statistics: statistics_of(fleet, job).await? };
    let now_ms = fleet.now_ms();
    let is_late =
        job.started_ms.is_some_and(|started_ms| now_ms >= started_ms + job.max_execution_secs * 1000);
    let is_complete = progress.has_selected_all() && progress.statistics.unfinished() == 0;
    let (status, reason) = if job.era != fleet.era() {
        (Status::Cancelled, RESTORED)
    } else if is_complete || (is_late && progress.has_selected_all()) {
        (Status::Completed, "")
    } else if is_late {
        (Status::Failed, "maxExecutionTimeInSeconds has passed before the job had reached all devices")
    } else {
        return Ok(progress);
    };
    let decide = |job: &mut Job, _: &_| {
        job.decide(status, reason, now_ms);
        if is_complete {
            job.ended_ms.get_or_insert(now_ms);
            job.results.get_or_insert(progress.statistics.device_count);
        }
    };
    jobs.change(id, job.number, decide).await?;
    Ok(progress)
}

/// Stops a job's pass in all partitions. A cancelled job has then ended, although calls in flight can still be answered.
pub(super) async fn stop(jobs: &Jobs, id: &str, job: &Job) -> Result<(), AskError> {
    if !mutant("a cancelled job goes on") {
        partition_pass::stop(&jobs.fleet, job.number, REVISION).await?;
    }
    if !job.is_cancelled() {
        return Ok(());
    }
    let now_ms = jobs.fleet.now_ms();
    jobs.change(id, job.number, |job, _| job.ended_ms = job.ended_ms.or(Some(now_ms))).await
}

/// Stops a job whose outcome is decided, and gives each of its devices a final result.
async fn finish(jobs: &Jobs, id: &str, job: &Job) -> Result<Progress, AskError> {
    let fleet = &jobs.fleet;
    if job.ended_ms.is_none() {
        stop(jobs, id, job).await?;
    }
    let mut statistics = statistics_of(fleet, job).await?;
    if statistics.unfinished() > 0 {
        fleet.in_all_partitions(|partition| calls::give_up(fleet, partition, job)).await?;
        statistics = statistics_of(fleet, job).await?;
    }
    if statistics.unfinished() == 0 {
        let now_ms = fleet.now_ms();
        let end = |job: &mut Job, _: &_| {
            job.ended_ms.get_or_insert(now_ms);
            job.results.get_or_insert(statistics.device_count);
        };
        jobs.change(id, job.number, end).await?;
    }
    Ok(Progress { positions: Vec::new(), statistics })
}
