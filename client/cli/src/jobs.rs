//! `fleetline job …`: changes the twins of many devices, or invokes a method on them.

mod show;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::{Args, Subcommand};
use fleetline_client::rest::{Job, MethodCall, NewJob, TwinPatch};
use fleetline_iothub::time::format_time;
use fleetline_values::{Unit, parse_duration};
use futures::TryStreamExt;
use serde_json::Value;

use crate::device::json_argument;
use crate::hub::HubArgs;
use crate::output::Format;
use crate::preview::{self, parse_rate};
use crate::rest::Rest;
use crate::time::integer;
use crate::{CliError, ContextArgs};

/// How often `--wait` reads the job.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How many reads in a row may fail during `--wait`, for example while a node restarts.
const POLL_FAILURES_MAX: u32 = 120;

/// The arguments of `fleetline job`.
#[derive(Args, Debug)]
pub struct JobArgs {
    #[command(flatten)]
    hub: HubArgs,
    #[command(subcommand)]
    command: JobCommand,
}

#[derive(Subcommand, Debug)]
enum JobCommand {
    /// Changes the tags or desired properties of all matching devices.
    #[command(after_help = "Example:
  fleetline job twin --where \"tags.site = 'b'\" --desired '{\"interval\": 60}' --rate 500/s")]
    Twin {
        #[command(flatten)]
        target: Target,
        /// A patch for the desired properties: JSON, or @FILE.
        #[arg(long, value_name = "JSON", required_unless_present = "tags")]
        desired: Option<String>,
        /// A patch for the tags: JSON, or @FILE.
        #[arg(long, value_name = "JSON")]
        tags: Option<String>,
        #[command(flatten)]
        schedule: Schedule,
    },
    /// Invokes a direct method on all matching devices. Offline devices are called when they connect.
    #[command(after_help = "Example:
  fleetline job invoke reboot '{\"delay\": 5}' --where \"tags.site = 'b'\" --within 8h")]
    Invoke {
        /// The method.
        method: String,
        /// The method's payload: JSON, or @FILE. Default: null.
        payload: Option<String>,
        /// Seconds to wait for each response, from 5 to 300.
        #[arg(long, default_value_t = 30, value_parser = integer::<u32>(Unit::Seconds, 5..=300), value_name = "S")]
        timeout: u32,
        /// Call a device again if it doesn't answer, for example because it sleeps without disconnecting. The method must be safe to repeat.
        #[arg(long)]
        repeat_unanswered: bool,
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        schedule: Schedule,
    },
    /// Lists jobs, the newest first.
    #[command(after_help = "Example:
  fleetline job list --status running")]
    List {
        /// List only the jobs with this status.
        #[arg(long, value_parser = ["scheduled", "queued", "running", "completed", "failed", "cancelled"])]
        status: Option<String>,
        /// Print one JSON object per line.
        #[arg(long)]
        json: bool,
    },
    /// Shows a job's progress, and the first devices that have failed.
    #[command(after_help = "Example:
  fleetline job show slow-down")]
    Show {
        /// The job.
        job: String,
        /// Print the job as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Cancels a job. The changes that it has made remain.
    #[command(after_help = "Example:
  fleetline job cancel slow-down")]
    Cancel {
        /// The job.
        job: String,
    },
    /// Repeats a finished job, as a new job, for the devices that have failed or that it has not reached.
    #[command(after_help = "Example:
  fleetline job retry nightly-reboot --wait")]
    Retry {
        /// The finished job.
        job: String,
        #[command(flatten)]
        schedule: Schedule,
    },
}

#[derive(Args, Debug)]
struct Target {
    /// The condition that devices must match, or * for all devices.
    #[arg(long = "where", value_name = "CONDITION")]
    condition: String,
    /// Select modules instead of devices.
    #[arg(long)]
    modules: bool,
}

#[derive(Args, Debug)]
struct Schedule {
    /// The ID of the new job. Default: a generated ID.
    #[arg(long)]
    id: Option<String>,
    /// Start at this time, such as 2027-01-31T22:00:00+01:00, or after a delay, such as 2h.
    #[arg(long, value_name = "TIME")]
    start: Option<String>,
    /// End the job after this time. Default: 1h for a method, 48h for a twin update.
    #[arg(long, value_parser = parse_duration, value_name = "TIME")]
    within: Option<Duration>,
    /// The most devices per time, such as 500/s or 100/h.
    #[arg(long, value_parser = parse_rate)]
    rate: Option<f64>,
    /// Wait until the job has ended. The exit code is 1 unless it has succeeded for every device.
    #[arg(long)]
    wait: bool,
    /// Don't ask, even if there are more than 1,000 devices.
    #[arg(long)]
    yes: bool,
}

pub(crate) async fn run(context: &ContextArgs, args: JobArgs, format: Format) -> Result<(), CliError> {
    let rest = &mut Rest::new(args.hub.find(context)?);
    match args.command {
        JobCommand::Twin { target, desired, tags, schedule } => {
            let patch = |name, text: Option<String>| text.map(|text| json_argument(name, &text)).transpose();
            let mut twin = TwinPatch::default();
            (twin.tags, twin.desired) = (patch("--tags", tags)?, patch("--desired", desired)?);
            let condition = confirm(rest, &target, &schedule).await?;
            create(rest, NewJob::update_twin(&condition, &twin), &schedule, format).await
        }
        JobCommand::Invoke { method, payload, timeout, repeat_unanswered, target, schedule } => {
            let payload = payload.map(|text| json_argument("the payload", &text)).transpose()?;
            let call = MethodCall::new(&method, payload.unwrap_or_default())
                .response_timeout(Duration::from_secs(timeout.into()));
            let condition = confirm(rest, &target, &schedule).await?;
            let job = NewJob::invoke(&condition, &call);
            create(rest, if repeat_unanswered { job.repeat_unanswered() } else { job }, &schedule, format)
                .await
        }
        JobCommand::List { status, json } => list(rest, status.as_deref(), json).await,
        JobCommand::Show { job, json } => {
            let job = get(rest, &job).await?;
            say!("{}", if json { format!("{job:#}") } else { show::details(rest, &job).await });
            Ok(())
        }
        JobCommand::Cancel { job } => cancel(rest, &job, format).await,
        JobCommand::Retry { job, schedule } => retry(rest, &job, &schedule, format).await,
    }
}

async fn get(rest: &mut Rest, id: &str) -> Result<Value, CliError> {
    Ok(rest.client().job(id).await?.into_json())
}

/// Shows the selected devices, asks if necessary, and returns the job's condition.
async fn confirm(rest: &mut Rest, target: &Target, schedule: &Schedule) -> Result<String, CliError> {
    let source = if target.modules { "devices.modules" } else { "devices" };
    let condition = &target.condition;
    preview::confirm(rest, source, condition, schedule.yes).await?;
    Ok(if target.modules { format!("FROM {source} WHERE {condition}") } else { condition.clone() })
}

async fn retry(rest: &mut Rest, id: &str, schedule: &Schedule, format: Format) -> Result<(), CliError> {
    let old = get(rest, id).await?;
    if old["endTime"].is_null() {
        return Err(CliError::Failed(format!("the job has not finished yet: {}", show::summary(&old))));
    }
    let count = |name: &str| {
        old["deviceJobStatistics"][name].as_u64().ok_or_else(|| CliError::Failed(show::summary(&old)))
    };
    let failed = count("deviceCount")?.saturating_sub(count("succeededCount")?);
    let is_completed = old["status"] == "completed";
    if failed == 0 && is_completed {
        let text = format!("no device has failed in this job: {}", show::summary(&old));
        say!("{}", format.text_or_json(&text, &Value::Null));
        return Ok(());
    }
    if is_completed {
        progress!("failed devices: {failed}");
    } else {
        progress!("failed or uncalled devices: {failed}, and any that the job has not reached");
    }
    // Uncalled devices don't count, because the first job was already confirmed for them.
    preview::confirm_count(count("failedCount")?, schedule.yes)?;
    create(rest, NewJob::retry(&Job::from(old)), schedule, format).await
}

async fn create(
    rest: &mut Rest,
    mut job: NewJob,
    schedule: &Schedule,
    format: Format,
) -> Result<(), CliError> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    if let Some(start) = &schedule.start {
        let after =
            |delay: Duration| format_time(u64::try_from((now + delay).as_millis()).unwrap_or(u64::MAX));
        job = job.with("startTime", parse_duration(start).map_or_else(|_| start.clone(), after));
    }
    if let Some(within) = schedule.within {
        job = job.within(within);
    }
    if let Some(rate) = schedule.rate {
        job = job.rate(rate);
    }
    let id = schedule.id.clone().unwrap_or_else(|| format!("job-{:x}", now.as_micros()));
    let created = rest.client().create_job(&id, &job).await;
    let created = created.map_err(|error| match CliError::from(error) {
        CliError::Unknown(text) => {
            CliError::Unknown(format!("{text}\nhint: `fleetline job show {id}` shows whether it exists"))
        }
        error => error,
    })?;
    let text = format!("created job {id}");
    if schedule.wait && format.is_json() {
        // The only JSON document is the finished job.
        progress!("{text}");
    } else {
        say!("{}", format.text_or_json(&text, created.json()));
    }
    if schedule.wait {
        return wait(rest, &id, format).await;
    }
    progress!("hint: `fleetline job show {id}` shows its progress");
    Ok(())
}

async fn wait(rest: &mut Rest, id: &str, format: Format) -> Result<(), CliError> {
    let mut failures = 0;
    let mut shown = String::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let job = match get(rest, id).await {
            Ok(job) => job,
            Err(error) if failures == POLL_FAILURES_MAX => return Err(error),
            Err(_) => {
                failures += 1;
                continue;
            }
        };
        failures = 0;
        let failed = &job["deviceJobStatistics"]["failedCount"];
        if job["endTime"].is_string() && failed.is_u64() {
            if !format.print_json(&job) {
                say!("{}", show::details(rest, &job).await);
            }
            let has_succeeded = job["status"] == "completed" && *failed == 0;
            return has_succeeded
                .then_some(())
                .ok_or_else(|| CliError::Failed("the job has not succeeded for every device".to_owned()));
        }
        let summary = show::summary(&job);
        if summary != shown {
            progress!("{summary}");
            shown = summary;
        }
    }
}

async fn cancel(rest: &mut Rest, id: &str, format: Format) -> Result<(), CliError> {
    let job = rest.client().cancel_job(id).await?.into_json();
    if job["status"] == "running" {
        return Err(CliError::Failed(format!(
            "{}\nhint: the job has not stopped yet, and the hub keeps trying",
            show::summary(&job)
        )));
    }
    say!("{}", format.text_or_json(&show::summary(&job), &job));
    Ok(())
}

async fn list(rest: &mut Rest, status: Option<&str>, is_json: bool) -> Result<(), CliError> {
    let mut jobs = rest.client().jobs(status);
    let mut count = 0;
    while let Some(job) = jobs.try_next().await? {
        if count == 0 && !is_json {
            say!("{}", show::heading());
        }
        say!("{}", if is_json { job.json().to_string() } else { show::line(job.json()) });
        count += 1;
    }
    if count == 0 {
        progress!("no jobs found; `fleetline job twin` and `fleetline job invoke` create a job");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_hub::{FakeHub, fake_response};

    #[tokio::test]
    async fn an_unfinished_job_is_not_retried() {
        let job = r#"{"status":"running","deviceJobStatistics":{"succeededCount":0,"failedCount":0}}"#;
        let hub = FakeHub::start(vec![fake_response(200, job)]).await;
        let schedule = Schedule { id: None, start: None, within: None, rate: None, wait: false, yes: true };
        let error = retry(&mut hub.rest(), "j", &schedule, Format::Text).await.unwrap_err();
        assert!(error.to_string().contains("has not finished yet"), "{error}");
    }

    #[tokio::test]
    async fn uncalled_devices_need_no_confirmation() {
        let job = r#"{"jobId":"j","status":"cancelled","endTime":"2027-01-31T22:00:00Z",
            "deviceJobStatistics":{"deviceCount":5000,"succeededCount":0,"failedCount":1000}}"#;
        let mut hub = FakeHub::start(vec![fake_response(200, job), fake_response(200, "{}")]).await;
        let schedule = Schedule { id: None, start: None, within: None, rate: None, wait: false, yes: false };
        retry(&mut hub.rest(), "j", &schedule, Format::Text).await.unwrap();
        hub.asked().await;
        assert_eq!(hub.asked().await.json()["retryOf"], "j");
    }
}
