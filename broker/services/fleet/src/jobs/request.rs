//! Checks the body of a request that creates a job. Everything that can be wrong with a job is refused here.

use fleetline_devices::level_limits::DOCUMENT_BYTES_MAX;
use fleetline_hub::devices::methods::Invocation;
use fleetline_hub::http::rest::RestError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::model::{CloudToDeviceMethod, from_object};
use fleetline_query::{Filter, InvalidQuery, Table};
use fleetline_twins::{DocumentLimits, parse_patch};
use fleetline_values::parse_time_saturating;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::job::{Job, RetriedJob, Work};
use super::named::Named;
use crate::fleet::Fleet;

const HOUR_SECS: u64 = 60 * 60;
/// How long a job runs at most, unless the request says otherwise. A method job waits that long for offline devices.
const METHOD_EXECUTION_SECS_DEFAULT: u64 = HOUR_SECS;
const TWIN_EXECUTION_SECS_DEFAULT: u64 = 48 * HOUR_SECS;
const EXECUTION_SECS_MAX: u64 = 30 * 24 * HOUR_SECS;
/// How far in the future a job can start.
const START_DELAY_MS_MAX: u64 = 366 * 24 * HOUR_SECS * 1000;
const ID_BYTES_MAX: usize = 128;
/// The stored size of a new job. The rest of its document is reserved for the fields that are set later.
const JOB_BYTES_MAX: usize = DOCUMENT_BYTES_MAX - 2048;
/// The part of that rest that [`Named`] can use.
const NAMED_BYTES_RESERVED: usize = 64;
/// The lowest rate, in devices per second.
const RATE_MIN: f64 = 0.001;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Body {
    job_id: Option<String>,
    r#type: Option<String>,
    query_condition: Option<String>,
    start_time: Option<String>,
    max_execution_time_in_seconds: Option<u64>,
    update_twin: Option<Twin>,
    cloud_to_device_method: Option<CloudToDeviceMethod>,
    max_devices_per_second: Option<f64>,
    retry_of: Option<String>,
    repeat_unanswered: Option<bool>,
}

/// Other fields of a twin are ignored, including its `etag`.
#[derive(Deserialize)]
struct Twin {
    tags: Option<Box<RawValue>>,
    properties: Option<Properties>,
    /// A common mistake, which would otherwise be ignored.
    desired: Option<Box<RawValue>>,
}

#[derive(Deserialize)]
struct Properties {
    desired: Option<Box<RawValue>>,
}

/// The new job. The caller must still look up the number of a retried job.
pub(super) async fn parse(fleet: &Fleet, id: &str, body: &[u8]) -> Result<Job, RestError> {
    let body: Body = from_object(body).map_err(|error| {
        RestError::coded(ErrorCode::IotHubFormatError, format!("the job can't be read: {error}"))
    })?;
    check_id(id, body.job_id.as_deref())?;
    let work = work(&body)?;
    let condition = body.query_condition.unwrap_or_default();
    if body.retry_of.is_none() {
        check_condition(&condition)?;
    } else if !condition.is_empty() {
        return Err(RestError::invalid("a job has either queryCondition or retryOf"));
    }
    if body.max_devices_per_second.is_some_and(|rate| rate < RATE_MIN) {
        return Err(RestError::invalid(format!("maxDevicesPerSecond must be at least {RATE_MIN}")));
    }
    let now_ms = fleet.now_ms();
    let mut job = Job {
        number: fleet.new_number(),
        era: fleet.era(),
        created_ms: now_ms,
        condition,
        named: None,
        retry_of: body.retry_of.map(|id| RetriedJob { id, number: 0 }),
        start_ms: start_ms(body.start_time.as_deref(), now_ms)?,
        max_execution_secs: max_execution_secs(body.max_execution_time_in_seconds, &work)?,
        rate: body.max_devices_per_second,
        work,
        started_ms: None,
        outcome: None,
        ended_ms: None,
        results: None,
    };
    let stored_bytes = |job: &Job| fleetline_runtime::Codec::json().encode(job).len();
    let bytes = stored_bytes(&job);
    if bytes > JOB_BYTES_MAX {
        let text = format!("the job has {bytes} bytes, at most {JOB_BYTES_MAX} are allowed");
        return Err(RestError::coded(ErrorCode::MessageTooLarge, text));
    }
    job.named = Named::of(fleet, &job.condition).await;
    // Only a long list of missing devices can exceed the limit, and the job also runs without that list.
    if stored_bytes(&job) > JOB_BYTES_MAX + NAMED_BYTES_RESERVED {
        job.named = None;
    }
    Ok(job)
}

fn check_id(id: &str, in_body: Option<&str>) -> Result<(), RestError> {
    let is_allowed = |c: char| !c.is_control() && c != '/';
    if id.len() > ID_BYTES_MAX || !id.chars().all(is_allowed) || id.eq_ignore_ascii_case("query") {
        let text = format!(
            "a job ID has 1 to {ID_BYTES_MAX} bytes without slashes and control characters, and isn't \"query\""
        );
        return Err(RestError::invalid(text));
    }
    if in_body.is_some_and(|other| other != id) {
        return Err(RestError::invalid("jobId differs from the ID in the path"));
    }
    Ok(())
}

fn work(body: &Body) -> Result<Work, RestError> {
    let missing = |field: &str| RestError::invalid(format!("a job of this type needs {field}"));
    match body.r#type.as_deref().unwrap_or_default().to_ascii_lowercase().as_str() {
        "scheduleupdatetwin" => {
            let twin = body.update_twin.as_ref().ok_or_else(|| missing("updateTwin"))?;
            if twin.desired.is_some() {
                return Err(RestError::invalid(
                    "updateTwin.desired must be written as updateTwin.properties.desired",
                ));
            }
            let desired = twin.properties.as_ref().and_then(|properties| properties.desired.as_deref());
            let tags = patch("tags", twin.tags.as_deref(), &DocumentLimits::TAGS)?;
            let desired = patch("properties.desired", desired, &DocumentLimits::DESIRED)?;
            if tags.is_empty() && desired.is_empty() {
                return Err(RestError::invalid("updateTwin changes neither tags nor desired properties"));
            }
            Ok(Work::Twin { tags, desired })
        }
        "scheduledevicemethod" => {
            let method =
                body.cloud_to_device_method.as_ref().ok_or_else(|| missing("cloudToDeviceMethod"))?;
            Invocation::new(method)?;
            Ok(Work::Method {
                name: method.method_name.clone(),
                payload: method.payload_text().to_owned(),
                response_secs: method.response_timeout_in_seconds,
                repeat_unanswered: body.repeat_unanswered.unwrap_or_default(),
            })
        }
        _ => Err(RestError::invalid("type must be scheduleUpdateTwin or scheduleDeviceMethod")),
    }
}

/// The text of a valid patch. It is empty if the patch changes nothing: SDKs send empty sections, which must not raise a version.
fn patch(field: &str, text: Option<&RawValue>, limits: &DocumentLimits) -> Result<String, RestError> {
    let Some(text) = text.map(RawValue::get) else { return Ok(String::new()) };
    let members = parse_patch(text.as_bytes(), limits)
        .map_err(|error| RestError::invalid(format!("updateTwin.{field}: {error}")))?;
    let has_changes = members.keys().any(|name| !name.starts_with('$'));
    Ok(if has_changes { text.to_owned() } else { String::new() })
}

fn check_condition(condition: &str) -> Result<(), RestError> {
    if condition.trim().is_empty() {
        return Err(RestError::invalid("queryCondition is missing: use * for all devices"));
    }
    target(condition).map(drop).map_err(|error| RestError::invalid(format!("queryCondition: {error}")))
}

/// The identities that a job's condition selects. It can start with `FROM devices.modules WHERE`, and clients also send whole
/// `SELECT *` queries.
pub(super) fn target(condition: &str) -> Result<(Table, Filter), InvalidQuery> {
    let rest = after_word(condition, "SELECT").and_then(|rest| after_word(rest, "*")).unwrap_or(condition);
    let source = after_word(rest, "FROM").and_then(|rest| {
        let modules = after_word(rest, "devices.modules").map(|rest| (Table::Modules, rest));
        modules.or_else(|| Some((Table::Devices, after_word(rest, "devices")?)))
    });
    let Some((table, rest)) = source else { return Ok((Table::Devices, Filter::parse(condition)?)) };
    if rest.trim().is_empty() {
        return Ok((table, Filter::parse("*")?));
    }
    let rest = after_word(rest, "WHERE").unwrap_or(condition);
    // Spaces replace the prefix, so that an error has its position in the user's text.
    let prefix = condition[..condition.len() - rest.len()].replace(|c: char| c != '\n', " ");
    Ok((table, Filter::parse_for(table, &(prefix + rest))?))
}

/// The text after its first word, if that is `word` in any case.
fn after_word<'a>(text: &'a str, word: &str) -> Option<&'a str> {
    let (first, rest) = text.trim_start().split_at_checked(word.len())?;
    let is_whole = !rest.starts_with(|c: char| c.is_alphanumeric() || matches!(c, '_' | '.'));
    (is_whole && first.eq_ignore_ascii_case(word)).then_some(rest)
}

/// A time in the past means now. A time without an offset is in UTC.
fn start_ms(text: Option<&str>, now_ms: u64) -> Result<u64, RestError> {
    let Some(text) = text.filter(|text| !text.is_empty()) else { return Ok(now_ms) };
    let start_ms = parse_time_saturating(text)
        .map_err(|error| RestError::invalid(format!("startTime: {error}")))?
        .max(now_ms);
    if start_ms - now_ms > START_DELAY_MS_MAX {
        return Err(RestError::invalid("startTime is more than a year ahead"));
    }
    Ok(start_ms)
}

fn max_execution_secs(given: Option<u64>, work: &Work) -> Result<u64, RestError> {
    match (given.unwrap_or(0), work) {
        (0, Work::Twin { .. }) => Ok(TWIN_EXECUTION_SECS_DEFAULT),
        (0, Work::Method { .. }) => Ok(METHOD_EXECUTION_SECS_DEFAULT),
        (secs @ ..=EXECUTION_SECS_MAX, _) => Ok(secs),
        _ => {
            Err(RestError::invalid(format!("maxExecutionTimeInSeconds must be at most {EXECUTION_SECS_MAX}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_may_name_their_table() {
        for (condition, table, filter) in [
            ("tags.a = 1", Table::Devices, "tags.a = 1"),
            ("select * from devices where(tags.a = 1)", Table::Devices, "(tags.a = 1)"),
            ("FROM devices.modules WHERE moduleId = 'm'", Table::Modules, "moduleId = 'm'"),
            ("SELECT * FROM devices ", Table::Devices, "true"),
        ] {
            let (found, parsed) = target(condition).unwrap();
            assert_eq!((found, parsed.text().trim()), (table, filter), "{condition}");
        }
        for condition in ["FROM devices WHERE", "FROM devices tags.a = 1", "FROM devices.jobs", "SELECT *"] {
            assert!(target(condition).is_err(), "{condition}");
        }
        let error = target("FROM devices\nWHERE colour = 1").unwrap_err();
        assert_eq!((error.line, error.column), (2, 7));
    }

    #[test]
    fn start_times_of_all_clients() {
        let ten = 1_798_797_600_000;
        for time in ["10:00:00Z", "10:00:00.0000000Z", "10:00:00", "12:00:00+02:00", "10:00:00+0000"] {
            assert_eq!(start_ms(Some(&format!("2027-01-01T{time}")), ten - 5), Ok(ten), "{time}");
        }
        assert_eq!(start_ms(Some("0001-01-01T00:00:00"), ten), Ok(ten));
        assert!(
            start_ms(Some("tomorrow"), ten).is_err() && start_ms(Some("2030-01-01T00:00:00Z"), ten).is_err()
        );
    }
}
