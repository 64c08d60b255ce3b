//! A job as the catalog stores it.
//!
//! Its fields are set in this order: `started_ms`, `outcome`, `ended_ms` and `results`. None of them changes afterwards.

use serde::{Deserialize, Serialize};

use super::named::Named;
use crate::catalog::Snapshot;
use crate::partition_pass::PassSpec;

/// The revision of every job's pass, because a job never starts again.
pub(super) const REVISION: u64 = 1;

/// A job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Job {
    /// Identifies its pass and its results.
    pub(super) number: u64,
    /// The cluster's era when the job was created.
    pub(super) era: u32,
    pub(super) created_ms: u64,
    #[serde(flatten)]
    pub(super) work: Work,
    /// The condition as the user wrote it.
    pub(super) condition: String,
    /// Set if the condition names its devices by ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) named: Option<Named>,
    /// If set, the job's devices are the devices that this other job has failed for, or has not reached.
    pub(super) retry_of: Option<RetriedJob>,
    /// The earliest start.
    pub(super) start_ms: u64,
    /// How long it may run after its start.
    pub(super) max_execution_secs: u64,
    /// Devices per second.
    pub(super) rate: Option<f64>,
    pub(super) started_ms: Option<u64>,
    /// How it ends. Steps in flight can still be applied until `ended_ms` is set.
    pub(super) outcome: Option<Outcome>,
    pub(super) ended_ms: Option<u64>,
    /// The number of its results, once all of them are final.
    pub(super) results: Option<u64>,
}

/// A job's operation on each device. The texts are JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type")]
pub(super) enum Work {
    /// A patch that is empty changes nothing.
    #[serde(rename = "scheduleUpdateTwin")]
    Twin { tags: String, desired: String },
    #[serde(rename = "scheduleDeviceMethod", rename_all = "camelCase")]
    Method {
        name: String,
        payload: String,
        response_secs: u32,
        /// Whether a device that has not answered is called again.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        repeat_unanswered: bool,
    },
}

/// The job that another job retries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RetriedJob {
    pub(super) id: String,
    pub(super) number: u64,
}

impl RetriedJob {
    /// The job, if it was cut short. It then has no results for the devices that its pass has not reached.
    pub(super) fn cut_short_in<'a>(&self, all: &'a Snapshot<Job>) -> Option<&'a Job> {
        let job: &Job = all.items.get(&self.id)?;
        (job.number == self.number && !job.is_completed()).then_some(job)
    }
}

/// How a job ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Outcome {
    pub(super) status: Status,
    /// An explanation for the user; may be empty.
    pub(super) reason: String,
}

/// The status of a job, with Azure IoT Hub's names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Status {
    /// Its start time is in the future.
    Scheduled,
    /// It waits for other jobs to end.
    Queued,
    Running,
    Completed,
    Failed,
    Cancelled,
}

impl Work {
    /// The job's `type` in the REST API.
    pub(super) fn type_name(&self) -> &'static str {
        match self {
            Work::Twin { .. } => "scheduleUpdateTwin",
            Work::Method { .. } => "scheduleDeviceMethod",
        }
    }
}

impl Job {
    pub(super) fn status(&self, now_ms: u64) -> Status {
        match &self.outcome {
            Some(outcome) if self.ended_ms.is_some() => outcome.status,
            _ if self.started_ms.is_some() => Status::Running,
            _ if self.start_ms > now_ms => Status::Scheduled,
            _ => Status::Queued,
        }
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.outcome.as_ref().is_some_and(|outcome| outcome.status == Status::Cancelled)
    }

    pub(super) fn repeats_unanswered(&self) -> bool {
        matches!(self.work, Work::Method { repeat_unanswered: true, .. })
    }

    /// Whether it has reached all of its devices.
    fn is_completed(&self) -> bool {
        self.outcome.as_ref().is_some_and(|outcome| outcome.status == Status::Completed)
    }

    /// The pass of a twin job keeps to the job's rate. A method job applies the rate to its calls instead.
    pub(super) fn pass(&self) -> PassSpec {
        let is_twin_job = matches!(self.work, Work::Twin { .. });
        PassSpec {
            rate: self.rate.filter(|_| is_twin_job),
            records_results: is_twin_job,
            ..PassSpec::new(self.number, REVISION)
        }
    }

    /// Decides how the job ends, unless that is decided already. A job that hasn't started ends at once.
    pub(super) fn decide(&mut self, status: Status, reason: &str, now_ms: u64) {
        if self.outcome.is_some() {
            return;
        }
        self.outcome = Some(Outcome { status, reason: reason.to_owned() });
        if self.started_ms.is_none() {
            self.ended_ms = Some(now_ms);
            self.results = Some(0);
        }
    }

    /// The approximate memory that the job takes on every node.
    pub(super) fn bytes(&self) -> usize {
        let work = match &self.work {
            Work::Twin { tags, desired } => tags.len() + desired.len(),
            Work::Method { name, payload, .. } => name.len() + payload.len(),
        };
        size_of::<Job>() + self.condition.len() + work + self.named.as_ref().map_or(0, Named::bytes)
    }
}
