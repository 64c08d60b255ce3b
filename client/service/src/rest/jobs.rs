//! Jobs, which change the twins of many devices or call a method on them.

use std::time::Duration;

use fleetline_iothub::time::format_time;
use fleetline_types::TimestampMs;
use futures::stream::BoxStream;
use http::Method;
use serde_json::json;

use super::error::RestError;
use super::methods::MethodCall;
use super::request::Request;
use super::twins::TwinPatch;
use super::{RestClient, text};

/// How long the hub may wait for its partitions to stop a job.
const CANCEL_TIME_MAX: Duration = Duration::from_secs(60);

document! {
    /// A job for [`RestClient::create_job`].
    ///
    /// ```no_run
    /// use fleetline_client::rest::{Job, NewJob, RestClient, RestError, TwinPatch, json};
    ///
    /// async fn slow_down(hub: &RestClient) -> Result<Job, RestError> {
    ///     let patch = TwinPatch::default().desired(json!({"speed": 1}));
    ///     hub.create_job("slow-down", &NewJob::update_twin("tags.site = 'north'", &patch).rate(500.0)).await
    /// }
    /// ```
    #[derive(Debug)]
    NewJob
}

impl NewJob {
    /// Patches the twins that match `condition`, which is the `WHERE` clause of a query, or `*`.
    pub fn update_twin(condition: &str, patch: &TwinPatch) -> NewJob {
        NewJob(
            json!({"type": "scheduleUpdateTwin", "queryCondition": condition, "updateTwin": patch.to_json()}),
        )
    }

    /// Calls a method on the devices that match `condition`.
    pub fn invoke(condition: &str, call: &MethodCall) -> NewJob {
        NewJob(
            json!({"type": "scheduleDeviceMethod", "queryCondition": condition, "cloudToDeviceMethod": call}),
        )
    }

    /// Repeats a finished job for the devices that have failed in it.
    pub fn retry(old: &Job) -> NewJob {
        let job =
            ["type", "updateTwin", "cloudToDeviceMethod", "maxExecutionTimeInSeconds", "maxDevicesPerSecond"]
                .into_iter()
                .fold(NewJob(json!({"retryOf": old.id()})), |job, name| job.with(name, old.0[name].clone()));
        if old.0["repeatUnanswered"] == true { job.repeat_unanswered() } else { job }
    }

    /// Calls a device again if it has not answered, until the job ends. The method must be safe to repeat.
    pub fn repeat_unanswered(self) -> NewJob {
        self.with("repeatUnanswered", true)
    }

    /// Delays the start.
    pub fn start_at(self, time: TimestampMs) -> NewJob {
        self.with("startTime", format_time(time.0))
    }

    /// Ends the job after this time.
    pub fn within(self, time: Duration) -> NewJob {
        self.with("maxExecutionTimeInSeconds", time.as_secs().max(1))
    }

    /// Limits the devices per second.
    pub fn rate(self, devices_per_second: f64) -> NewJob {
        self.with("maxDevicesPerSecond", devices_per_second)
    }
}

document! {
    /// A job and its progress. A query of `devices.jobs` returns the result for each device.
    #[derive(Debug)]
    Job
}

impl Job {
    /// The job's ID.
    pub fn id(&self) -> &str {
        text(&self.0, "jobId")
    }

    /// `scheduled`, `queued`, `running`, `completed`, `failed` or `cancelled`.
    pub fn status(&self) -> &str {
        text(&self.0, "status")
    }

    /// Whether the job has ended, with any result.
    pub fn has_ended(&self) -> bool {
        self.0["endTime"].is_string()
    }

    /// The number of devices that have succeeded. `None` while a partition doesn't answer.
    pub fn succeeded(&self) -> Option<u64> {
        self.0["deviceJobStatistics"]["succeededCount"].as_u64()
    }

    /// The number of devices that have failed. `None` while a partition doesn't answer.
    pub fn failed(&self) -> Option<u64> {
        self.0["deviceJobStatistics"]["failedCount"].as_u64()
    }
}

impl RestClient {
    /// Creates a job. After an unknown outcome, [`RestClient::job`] shows whether it exists.
    pub async fn create_job(&self, id: &str, job: &NewJob) -> Result<Job, RestError> {
        self.call(&Request::with_ids(Method::PUT, &["jobs", "v2", id]).json(&job.0)).await?.json()
    }

    /// Reads a job.
    pub async fn job(&self, id: &str) -> Result<Job, RestError> {
        self.call(&Request::with_ids(Method::GET, &["jobs", "v2", id])).await?.json()
    }

    /// Cancels a job. Its status is still `running` if a partition has not stopped yet.
    pub async fn cancel_job(&self, id: &str) -> Result<Job, RestError> {
        let request = Request::with_ids(Method::POST, &["jobs", "v2", id, "cancel"]);
        self.call(&request.hub_waits(CANCEL_TIME_MAX)).await?.json()
    }

    /// Lists all jobs, or those with a status, from the newest. The stream ends after an error.
    pub fn jobs(&self, status: Option<&str>) -> BoxStream<'static, Result<Job, RestError>> {
        let request = Request::new(Method::GET, &["jobs", "v2", "query"]);
        self.pages(request.query("jobStatus", status.unwrap_or_default())).rows()
    }
}
