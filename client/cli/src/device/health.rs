//! `fleetline device health` and `fleetline device trouble`.

use clap::Args;
use fleetline_client::rest::{DeviceHealth, PastTime, Trouble, TroubleReport};

use super::args::device_id;
use crate::CliError;
use crate::health_output::{alarm_table, check_answered, line, time};
use crate::rest::Rest;
use crate::table::{facts, table};

#[derive(Args, Debug)]
pub(super) struct HealthArgs {
    /// The device.
    #[arg(value_parser = device_id)]
    id: String,
    /// Print the hub's JSON response.
    #[arg(long)]
    json: bool,
}

#[derive(Args, Debug)]
pub(super) struct TroubleArgs {
    /// Show the refusals and disconnects since this time, or of this period.
    #[arg(long, default_value = "24h", value_name = "TIME")]
    since: PastTime,
    /// The most rows of each list, from 1 to 200.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=200), value_name = "N")]
    max: u32,
    /// Print the hub's JSON response.
    #[arg(long)]
    json: bool,
}

pub(super) async fn of_device(
    rest: &Rest,
    args: &HealthArgs,
    out: &mut impl FnMut(String),
) -> Result<(), CliError> {
    let health = rest.client().device_health(&args.id).await?;
    out(if args.json { format!("{:#}", health.json()) } else { describe(&health) });
    check_answered(&health.missing_partitions(), &health.missing_nodes())
}

fn describe(health: &DeviceHealth) -> String {
    let state = if health.is_connected() { "online" } else { "offline" };
    let connection = match health.connection_changed_at() {
        None if !health.is_connected() => "never connected".to_owned(),
        since => {
            let reason = health.disconnect_reason().map(|reason| format!(" ({})", line(reason)));
            format!("{state} since {}{}{}", time(since), reason.unwrap_or_default(), origin(health.address()))
        }
    };
    let is_known = health.missing_partitions().is_empty();
    let absent = if is_known { "none" } else { "unknown" };
    let alarms = health.alarms();
    let count = if alarms.is_empty() { absent.to_owned() } else { alarms.len().to_string() };
    let summary = facts([
        ("connection", connection),
        ("subscriptions", subscriptions(health).unwrap_or_default()),
        ("last message", health.last_message_at().map_or_else(|| absent.to_owned(), |at| time(Some(at)))),
        ("last refusal", health.refusals().as_ref().map(last_of).unwrap_or_default()),
        ("last abnormal disconnect", health.disconnects().as_ref().map(last_of).unwrap_or_default()),
        ("active alarms", count),
    ]);
    if alarms.is_empty() {
        return summary;
    }
    format!("{summary}\n\n{}", alarm_table(&alarms))
}

/// `None` if the device is offline.
fn subscriptions(health: &DeviceHealth) -> Option<String> {
    let filters = health.json()["subscriptions"].as_array()?;
    let filters: Vec<String> = filters.iter().filter_map(|filter| filter.as_str().map(line)).collect();
    Some(if filters.is_empty() { "none".to_owned() } else { filters.join(", ") })
}

fn last_of(trouble: &Trouble) -> String {
    let repeats = match trouble.count() {
        0 | 1 => String::new(),
        count => format!(" ({count} times since {})", time(trouble.first_at())),
    };
    format!("{}, {}{}{repeats}", time(trouble.last_at()), line(trouble.reason()), origin(trouble.address()))
}

fn origin(address: Option<&str>) -> String {
    address.map(|address| format!(", from {}", line(address))).unwrap_or_default()
}

pub(super) async fn of_fleet(
    rest: &Rest,
    args: &TroubleArgs,
    out: &mut impl FnMut(String),
) -> Result<(), CliError> {
    let report = rest.client().trouble(args.since, args.max).await?;
    let answered = check_answered(&report.missing_partitions(), &report.missing_nodes());
    let sections = sections(&report, args.max as usize);
    if args.json {
        out(format!("{:#}", report.json()));
        let longest = report.refusals().len().max(report.disconnects().len());
        if longest >= args.max as usize || report.active_alarms() > report.alarms().len() as u64 {
            progress!("each list ends after {} rows: raise --max to see more", args.max);
        }
    } else if !sections.is_empty() {
        out(sections.join("\n\n"));
    } else if answered.is_ok() {
        out("no device is in trouble".to_owned());
    }
    answered
}

/// A title and a table for each list that has rows.
fn sections(report: &TroubleReport, rows_max: usize) -> Vec<String> {
    let mut sections = Vec::new();
    let (alarms, total) = (report.alarms(), report.active_alarms());
    if !alarms.is_empty() {
        let part = format!(" ({} of {total}; `fleetline alarm list` shows all)", alarms.len());
        let part = if total > alarms.len() as u64 { part.as_str() } else { "" };
        sections.push(format!("Active alarms{part}:\n{}", alarm_table(&alarms)));
    }
    for (title, troubles) in
        [("Refused logins", report.refusals()), ("Abnormal disconnects", report.disconnects())]
    {
        if !troubles.is_empty() {
            let part = if troubles.len() < rows_max { "" } else { " (the newest; there may be more)" };
            let rows =
                table(["DEVICE", "COUNT", "LAST", "ADDRESS", "REASON"], troubles.iter().map(trouble_row));
            sections.push(format!("{title}{part}:\n{rows}"));
        }
    }
    sections
}

fn trouble_row(trouble: &Trouble) -> [String; 5] {
    let address = line(trouble.address().unwrap_or("-"));
    [
        line(trouble.device_id()),
        trouble.count().to_string(),
        time(trouble.last_at()),
        address,
        line(trouble.reason()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_hub::{FakeHub, fake_response};
    use crate::parsed_args::parsed;

    const REFUSAL: &str = r#"{"deviceId":"d","count":3,"firstAt":"2027-01-11T09:15:00.0000000Z",
        "lastAt":"2027-01-11T09:20:11.0000000Z","reason":"user \u001b[2J\nx","address":null}"#;

    #[tokio::test]
    async fn health_explains_why_a_device_is_offline() {
        let offline = format!(
            r#"{{"connected":false,"connectionChangedAt":"2027-01-11T09:14:02.5000000Z","disconnectReason":"keepAliveTimeout",
                "address":"10.2.0.17","refusals":{REFUSAL},"disconnects":null,"alarms":[],"missingPartitions":[4],"missingNodes":[2]}}"#
        );
        let mut hub = FakeHub::start(vec![fake_response(200, &offline)]).await;
        let mut text = String::new();
        let error = of_device(&hub.rest(), &parsed(&["d"]), &mut |out| text = out).await.unwrap_err();
        assert_eq!(hub.asked().await.line, "GET /hub/devices/d/health?api-version=2021-04-12");
        let values: Vec<&str> = text.lines().map(|row| row.rsplit("  ").next().unwrap()).collect();
        let expected = [
            "offline since 2027-01-11T09:14:02Z (keepAliveTimeout), from 10.2.0.17",
            "unknown",
            r"2027-01-11T09:20:11Z, user \u001b[2J\nx (3 times since 2027-01-11T09:15:00Z)",
            "unknown",
        ];
        assert_eq!(values, expected);
        assert!(
            error.exit_code() == 1 && error.to_string().contains("from partition 4, node 2\n"),
            "{error}"
        );
    }

    #[tokio::test]
    async fn health_shows_the_subscriptions_of_a_connected_device() {
        for (filters, shown) in [("[]", "none"), (r#"["a/#","b/#"]"#, "a/#, b/#")] {
            let online = format!(r#"{{"connected":true,"subscriptions":{filters}}}"#);
            let hub = FakeHub::start(vec![fake_response(200, &online)]).await;
            let mut text = String::new();
            of_device(&hub.rest(), &parsed(&["d"]), &mut |out| text = out).await.unwrap();
            assert!(
                text.lines().any(|row| row.starts_with("subscriptions") && row.ends_with(shown)),
                "{text}"
            );
        }
    }

    #[tokio::test]
    async fn trouble_says_what_it_leaves_out() {
        let cut = format!(
            r#"{{"alarms":[{{"id":"0-a","state":"active"}}],"activeAlarms":7,"refusals":[{REFUSAL}]}}"#
        );
        let answers = [cut.as_str(), r#"{"missingNodes":[2]}"#, "{}"];
        let mut hub = FakeHub::start(answers.map(|body| fake_response(200, body)).into()).await;
        let (rest, args) = (hub.rest(), parsed::<TroubleArgs>(&["--max", "1", "--since", "1m"]));
        let mut texts = Vec::new();
        for is_complete in [true, false, true] {
            assert_eq!(of_fleet(&rest, &args, &mut |text| texts.push(text)).await.is_ok(), is_complete);
        }
        assert_eq!(hub.asked().await.line, "GET /hub/trouble?api-version=2021-04-12&since=60000ms&limit=1");
        assert!(
            texts[0].starts_with("Active alarms (1 of 7;") && texts[0].contains("there may be more"),
            "{texts:?}"
        );
        assert_eq!(texts[1..], ["no device is in trouble"]);
    }
}
