//! The REST API of scheduled jobs, as Azure IoT Hub's service SDKs use it.

use std::cmp::Reverse;
use std::sync::Arc;

use fleetline_access::audit::Kind;
use fleetline_access::route::Route;
use fleetline_access::{Action, Resource};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::reply;
use fleetline_hub::http::rest::{Endpoint, RestApi, RestError, RestRequest, RestResult, json_response};
use fleetline_hub::viewer::Viewer;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::time::format_time;
use http::StatusCode;
use serde_json::{Value, json};

use super::job::{Job, Status, Work};
use super::progress::{self, Statistics};
use super::{Jobs, request, schedule};
use crate::catalog::Snapshot;

const BODY_BYTES_MAX: usize = 512 << 10;
const CONTINUATION: &str = "x-ms-continuation";
/// The jobs of a page, by default and at most.
const PAGE_MAX: usize = 100;
/// The values of the filters of a listing, in lower case. Azure IoT Hub's other values are accepted, and match no job.
const TYPES: &str = "scheduleupdatetwin scheduledevicemethod export import exportdevices importdevices";
const STATUSES: &str = "scheduled queued running completed failed cancelled enqueued";

impl RestApi for Jobs {
    const KIND: &'static str = "service";
    const PREFIX: &'static str = "/jobs/v2/";
    const IOT_HUB_ERRORS: bool = true;
    const ROUTES: &'static [Endpoint<Self>] = &[
        Endpoint(
            Route::new("GET /jobs/v2/query", Action::ReadJobs, "List scheduled jobs"),
            |jobs, request| Box::pin(list(jobs, request)),
        ),
        Endpoint(
            Route::new("GET /jobs/v2/{job}", Action::ReadJobs, "Get a scheduled job"),
            |jobs, request| Box::pin(get(jobs, request)),
        ),
        Endpoint(
            Route::new("PUT /jobs/v2/{job}", Action::WriteJobs, "Schedule a twin update or a direct method")
                .audited(Kind::Hub, "create job"),
            |jobs, request| Box::pin(create(jobs, request)),
        ),
        Endpoint(
            Route::new("POST /jobs/v2/{job}/cancel", Action::CancelJobs, "Cancel a scheduled job")
                .audited(Kind::Hub, "cancel job"),
            |jobs, request| Box::pin(cancel(jobs, request)),
        ),
    ];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.fleet.devices.clone()
    }
}

fn not_found(id: &str) -> RestError {
    RestError::coded(ErrorCode::JobNotFound, format!("there is no job {id:?}"))
}

async fn create(jobs: Arc<Jobs>, mut request: RestRequest) -> RestResult {
    let body = request.read_body(BODY_BYTES_MAX).await?;
    let id = request.params.get("job");
    let job = request::parse(&jobs.fleet, id, &body).await?;
    let action = match job.work {
        Work::Twin { .. } => Action::WriteTwins,
        Work::Method { .. } => Action::InvokeMethods,
    };
    if !request.principal.may(action, Resource::Hub) {
        let text = format!("this job needs the permission to {}", action.description());
        return Err(RestError::new(StatusCode::UNAUTHORIZED, text));
    }
    let add = |existing: Option<&Job>, all: &Snapshot<Job>| {
        if existing.is_some() {
            return Err(RestError::coded(
                ErrorCode::JobAlreadyExists,
                format!("the job {id:?} exists already"),
            ));
        }
        schedule::require_room(all, &job)?;
        with_retried_number(job.clone(), all).map(Some)
    };
    jobs.catalog.update(id, add).await?;
    let shown = show(id, &job, Ok(Statistics::default()), jobs.fleet.now_ms());
    Ok(json_response(StatusCode::OK, &shown))
}

fn with_retried_number(mut job: Job, all: &Snapshot<Job>) -> Result<Job, RestError> {
    if let Some(retried) = &mut job.retry_of {
        let other = all.items.get(&retried.id).ok_or_else(|| not_found(&retried.id))?;
        if other.results.is_none() {
            return Err(RestError::invalid(format!("the job {:?} has not finished yet", retried.id)));
        }
        retried.number = other.number;
    }
    Ok(job)
}

async fn get(jobs: Arc<Jobs>, request: RestRequest) -> RestResult {
    let id = request.params.get("job");
    let snapshot = jobs.catalog.read().await?;
    let job = snapshot.items.get(id).ok_or_else(|| not_found(id))?;
    let shown = show_all(&jobs, &[(id, job)]).await.remove(0);
    Ok(json_response(StatusCode::OK, &Viewer::of(&request.principal).json(shown)))
}

/// Answers `cancelled` only after every partition has stopped. Otherwise the catalog's leader keeps trying.
async fn cancel(jobs: Arc<Jobs>, request: RestRequest) -> RestResult {
    let id = request.params.get("job");
    let decide = |job: Option<&Job>, _: &Snapshot<Job>| {
        let mut job = job.ok_or_else(|| not_found(id))?.clone();
        job.decide(Status::Cancelled, "", jobs.fleet.now_ms());
        Ok::<_, RestError>(Some(job))
    };
    let job = jobs.catalog.update(id, decide).await?.after.ok_or_else(|| not_found(id))?;
    if job.is_cancelled()
        && job.ended_ms.is_none()
        && let Err(error) = progress::stop(&jobs, id, &job).await
    {
        tracing::info!(job = id, %error, "a cancelled job has not stopped in all partitions yet");
    }
    get(jobs, request).await
}

/// The newest jobs come first.
async fn list(jobs: Arc<Jobs>, request: RestRequest) -> RestResult {
    let wanted_type = filter(&request, "jobType", TYPES)?;
    let wanted_status = filter(&request, "jobStatus", STATUSES)?;
    let header = |name: &str| request.headers.get(name)?.to_str().ok().filter(|value| !value.is_empty());
    let size = header("x-ms-max-item-count").and_then(|size| size.parse().ok()).filter(|size| *size > 0);
    let size = size.unwrap_or(PAGE_MAX).min(PAGE_MAX);
    let from = header(CONTINUATION).map(parse_continuation).transpose()?.unwrap_or((u64::MAX, u64::MAX));

    let snapshot = jobs.catalog.read().await?;
    let now_ms = jobs.fleet.now_ms();
    let order = |job: &Job| (job.created_ms, job.number);
    let is_wanted = |job: &Job| {
        wanted_type.as_ref().is_none_or(|name| name.eq_ignore_ascii_case(job.work.type_name()))
            && wanted_status.as_ref().is_none_or(|name| json!(job.status(now_ms)) == **name)
            && order(job) <= from
    };
    let all = snapshot.items.iter().map(|(id, job)| (id.as_str(), &**job));
    let mut found: Vec<(&str, &Job)> = all.filter(|(_, job)| is_wanted(job)).collect();
    found.sort_by_key(|(_, job)| Reverse(order(job)));
    let next = found.get(size).map(|(_, job)| order(job));
    found.truncate(size);

    let shown = show_all(&jobs, &found).await.into();
    let mut response = json_response(StatusCode::OK, &Viewer::of(&request.principal).json(shown));
    reply::put(&mut response, "x-ms-item-type", "JobResponse");
    if let Some((created_ms, number)) = next {
        reply::put(&mut response, CONTINUATION, &format!("{created_ms}-{number}"));
    }
    Ok(response)
}

/// A filter of a listing, in lower case.
fn filter(request: &RestRequest, name: &str, values: &str) -> Result<Option<String>, RestError> {
    match request.query.get(name).unwrap_or_default().to_ascii_lowercase() {
        value if value.is_empty() || value == "unknown" => Ok(None),
        value if values.split(' ').any(|known| known == value) => Ok(Some(value)),
        value => Err(RestError::invalid(format!("{name} {value:?} is unknown: use one of {values}"))),
    }
}

fn parse_continuation(token: &str) -> Result<(u64, u64), RestError> {
    let parsed = token.split_once('-').and_then(|(time, number)| time.parse().ok().zip(number.parse().ok()));
    parsed.ok_or_else(|| RestError::invalid("the continuation token does not belong to a list of jobs"))
}

/// Jobs with their current statistics. A job is shown even if a partition doesn't answer.
async fn show_all(jobs: &Jobs, found: &[(&str, &Job)]) -> Vec<Value> {
    let numbers =
        found.iter().filter(|(_, job)| job.started_ms.is_some()).map(|(_, job)| job.number).collect();
    let counted = progress::statistics(&jobs.fleet, numbers).await;
    let statistics = |job: &Job| match &counted {
        Ok(counted) => Ok(counted.get(&job.number).copied().unwrap_or_default()),
        Err(error) => Err(error.to_string()),
    };
    found.iter().map(|(id, job)| show(id, job, statistics(job), jobs.fleet.now_ms())).collect()
}

/// A job as the REST API returns it.
fn show(id: &str, job: &Job, statistics: Result<Statistics, String>, now_ms: u64) -> Value {
    let status = job.status(now_ms);
    let mut shown = json!({
        "jobId": id,
        "type": job.work.type_name(),
        "status": status,
        "queryCondition": job.condition,
        "createdTime": format_time(job.created_ms),
        "startTime": format_time(job.started_ms.unwrap_or(job.start_ms)),
        "maxExecutionTimeInSeconds": job.max_execution_secs,
    });
    let value = |text: &str| serde_json::from_str(text).unwrap_or_else(|_| json!({}));
    match &job.work {
        Work::Twin { tags, desired } => {
            shown["updateTwin"] =
                json!({ "etag": "*", "tags": value(tags), "properties": { "desired": value(desired) } });
        }
        Work::Method { name, payload, response_secs, repeat_unanswered } => {
            if *repeat_unanswered {
                shown["repeatUnanswered"] = json!(true);
            }
            shown["cloudToDeviceMethod"] = json!({ "methodName": name, "payload": value(payload), "responseTimeoutInSeconds": response_secs });
        }
    }
    let reason = job.outcome.as_ref().map(|outcome| &outcome.reason).filter(|reason| !reason.is_empty());
    let message = match &statistics {
        Err(error) => Some(format!("the job is held up, or its results can't be counted: {error}")),
        Ok(_) if job.is_cancelled() && job.ended_ms.is_none() => {
            Some("the job is being cancelled".to_owned())
        }
        Ok(_) => reason.cloned(),
    };
    let optional = [
        ("endTime", json!(job.ended_ms.map(format_time))),
        ("failureReason", json!(reason.filter(|_| status == Status::Failed))),
        ("statusMessage", json!(message)),
        ("deviceJobStatistics", json!(statistics.ok())),
        ("maxDevicesPerSecond", json!(job.rate)),
        ("retryOf", json!(job.retry_of.as_ref().map(|retried| &retried.id))),
    ];
    for (name, value) in optional.into_iter().filter(|(_, value)| !value.is_null()) {
        shown[name] = value;
    }
    shown
}
