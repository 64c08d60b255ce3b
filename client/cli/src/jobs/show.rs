//! Formats jobs for people.

use serde_json::Value;

use crate::preview;
use crate::rest::Rest;
use crate::table::cell_or_dash as text;

/// The failed devices that `job show` names.
const FAILURES_SHOWN: usize = 10;

/// A time in UTC, without fractions of a second.
fn time(value: &Value) -> String {
    let text = text(value);
    text.split_once('.').map_or_else(|| text.clone(), |(seconds, _)| format!("{seconds}Z"))
}

fn columns([id, kind, status, succeeded, failed, waiting, start]: [&str; 7]) -> String {
    format!("{id:<24} {kind:<7} {status:<10} {succeeded:>9} {failed:>7} {waiting:>8}  {start}")
}

pub(super) fn heading() -> String {
    columns(["job", "type", "status", "succeeded", "failed", "waiting", "start"])
}

/// A job as a line of the list.
pub(super) fn line(job: &Value) -> String {
    let count = |name: &str| text(&job["deviceJobStatistics"][name]);
    let kind = if job["updateTwin"].is_object() { "twin" } else { "method" };
    columns([
        &text(&job["jobId"]),
        kind,
        &text(&job["status"]),
        &count("succeededCount"),
        &count("failedCount"),
        &count("pendingCount"),
        &time(&job["startTime"]),
    ])
}

/// A job's status and progress in one line.
pub(super) fn summary(job: &Value) -> String {
    let mut parts = vec![text(&job["status"])];
    if let Some(statistics) = job.get("deviceJobStatistics") {
        let count = |name: &str| statistics[name].as_u64().unwrap_or(0);
        let reached = count("succeededCount") + count("failedCount") + count("runningCount");
        let others = if job["status"] == "cancelled" {
            (count("deviceCount").saturating_sub(reached), "not called")
        } else {
            (count("pendingCount"), "waiting")
        };
        parts.push(format!("{} succeeded", count("succeededCount")));
        let counts = [(count("failedCount"), "failed"), (count("runningCount"), "being called"), others];
        parts.extend(
            counts.iter().filter(|(count, _)| *count > 0).map(|(count, word)| format!("{count} {word}")),
        );
    }
    parts.extend(job.get("statusMessage").map(text));
    parts.join(", ")
}

/// Everything about a job, with its first failed devices.
pub(super) async fn details(rest: &mut Rest, job: &Value) -> String {
    let twin = &job["updateTwin"];
    let method = &job["cloudToDeviceMethod"];
    let fields = [
        ("job", text(&job["jobId"])),
        ("status", summary(job)),
        ("where", text(&job["queryCondition"])),
        ("retries", text(&job["retryOf"])),
        ("tags", text(&twin["tags"])),
        ("desired", text(&twin["properties"]["desired"])),
        ("method", text(&method["methodName"])),
        ("payload", text(&method["payload"])),
        ("start", time(&job["startTime"])),
        ("end", time(&job["endTime"])),
    ];
    let fields = fields.iter().filter(|(_, value)| !["", "-", "{}"].contains(&value.as_str()));
    let mut lines: Vec<String> = fields.map(|(name, value)| format!("{name:<8} {value}")).collect();
    if let Some(failed @ 1..) = job["deviceJobStatistics"]["failedCount"].as_u64() {
        let id = fleetline_query::quote(job["jobId"].as_str().unwrap_or_default());
        let query = format!(
            "SELECT TOP {FAILURES_SHOWN} * FROM devices.jobs WHERE jobId = {id} AND status = 'failed'"
        );
        let failure = |row: &Value| {
            format!("failed   {}: {}", preview::identity(row), text(&row["error"]["description"]))
        };
        match preview::rows(rest, &query).await {
            Ok(rows) => {
                let rows = rows.as_array().map(Vec::as_slice).unwrap_or_default();
                lines.extend(rows.iter().map(failure));
                if failed > rows.len() as u64 {
                    let all = query.replacen(&format!(" TOP {FAILURES_SHOWN}"), "", 1);
                    progress!(
                        "only {} of {failed} failed devices are listed\nhint: `fleetline query \"{all}\"` lists all",
                        rows.len()
                    );
                }
            }
            Err(error) => progress!("the failed devices can't be listed: {error}"),
        }
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fake_hub::{FakeHub, fake_response};

    #[test]
    fn nothing_waits_in_a_cancelled_job() {
        let statistics = json!({ "deviceCount": 4, "succeededCount": 1, "pendingCount": 2 });
        let job = json!({ "status": "cancelled", "deviceJobStatistics": statistics });
        assert_eq!(summary(&job), "cancelled, 1 succeeded, 3 not called");
    }

    #[tokio::test]
    async fn a_job_is_shown_with_its_failed_devices() {
        let job = json!({
            "jobId": "j", "status": "running", "queryCondition": "*", "startTime": "2027-01-01T10:00:00.0000000Z",
            "cloudToDeviceMethod": { "methodName": "reboot", "payload": null },
            "deviceJobStatistics": { "succeededCount": 0, "failedCount": 1, "runningCount": 0, "pendingCount": 2 },
        });
        let hub = FakeHub::start(vec![fake_response(
            200,
            r#"[{"deviceId":"d","error":{"description":"no\nanswer"}}]"#,
        )])
        .await;
        let shown = details(&mut hub.rest(), &job).await;
        let expected = "job      j\nstatus   running, 0 succeeded, 1 failed, 2 waiting\nwhere    *\nmethod   reboot\n\
                        start    2027-01-01T10:00:00Z\nfailed   d: no";
        assert!(shown.starts_with(expected) && shown.lines().count() == 6, "{shown}");
    }
}
