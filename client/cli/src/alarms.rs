//! `fleetline alarm …`: lists, raises, acknowledges and clears the alarms of devices.
//!
//! Not here: acknowledging many alarms (`bulk_ack`), muting (`mutes`), the status of rules (`rules`), and trying a rule (`rule_test`).
//! Rules are stored as the hub setting `alarm-rules`.

mod bulk_ack;
mod mutes;
mod rule_test;
mod rules;
#[cfg(test)]
mod tests;

use clap::{ArgGroup, Args, Subcommand};
use fleetline_client::TimestampMs;
use fleetline_client::rest::{Alarm, AlarmFilter, FailedNotification, NewAlarm, PastTime, RestError};
use futures::TryStreamExt;

use crate::device::device_id;
use crate::health_output::{alarm_heads, alarm_row, check_answered, line, state, time};
use crate::hub::HubArgs;
use crate::rest::Rest;
use crate::table::{Columns, cell, facts};
use crate::{CliError, ContextArgs};

const SEVERITIES: [&str; 3] = ["info", "warning", "critical"];

/// The arguments of `fleetline alarm`.
#[derive(Args, Debug)]
pub struct AlarmArgs {
    #[command(flatten)]
    hub: HubArgs,
    #[command(subcommand)]
    command: AlarmCommand,
}

#[derive(Subcommand, Debug)]
enum AlarmCommand {
    /// Lists alarms, the newest first.
    #[command(after_help = "Examples:
  fleetline alarm list
      The active alarms, and the cleared alarms that nobody has acknowledged.
  fleetline alarm list --state all --device boiler-7 --since 7d

If a partition doesn't answer, the command prints the other alarms, and its exit code is 1.")]
    List(ListArgs),
    /// Shows an alarm, with its values and notes.
    #[command(after_help = "Example: fleetline alarm show 12-01jq4k7x9m2c")]
    Show {
        /// The alarm's ID.
        id: String,
        /// Print the alarm as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Raises an alarm for a device, unless it has an active manual alarm of that name.
    #[command(after_help = "Example: fleetline alarm raise boiler-7 leak --severity critical")]
    Raise(RaiseArgs),
    /// Acknowledges an alarm, or all alarms that match filters. An active alarm stays active.
    #[command(after_help = "Examples:
  fleetline alarm ack 12-01jq4k7x9m2c --note 'Technician called'
  fleetline alarm ack --rule silent --state cleared --note 'The router was down'

With filters, the command prints the number of alarms. If a partition doesn't answer, its exit code is 1, and you can
repeat it.")]
    Ack(AckArgs),
    /// Clears an alarm. Its rule can then raise a new alarm.
    #[command(after_help = "Example: fleetline alarm clear 12-01jq4k7x9m2c --note 'Valve replaced'")]
    Clear(ClearArgs),
    /// Holds back the events of new alarms for a time, so that nobody is notified. The alarms are still raised and listed.
    #[command(after_help = "Examples:
  fleetline alarm mute --device boiler-7 --for 2h --note 'Maintenance'
  fleetline alarm mute --device 'hall-2-*' --rule silent --until 2027-01-11T17:00:00Z

It extends a mute with the same device and rule. To shorten a mute, end it first. When the mute ends, each alarm that is still active gets its event.")]
    Mute(mutes::MuteArgs),
    /// Ends a mute early.
    #[command(after_help = "`fleetline alarm mutes` lists the IDs.")]
    Unmute {
        /// The mute's ID.
        id: String,
    },
    /// Lists the mutes that have not ended.
    #[command(after_help = "Example: fleetline alarm mutes")]
    Mutes {
        /// Print one JSON object per line.
        #[arg(long)]
        json: bool,
    },
    /// Lists the saved rules, with their evaluated and skipped messages, active alarms and warnings.
    #[command(after_help = "Example: fleetline alarm rules

The counts start when a rule's conditions change. A rule skips a message that has no value which it can compare. If a
partition doesn't answer, the counts are too low, and the exit code is 1.")]
    Rules {
        /// Print the hub's JSON response.
        #[arg(long)]
        json: bool,
    },
    /// Runs a rule over stored messages, and shows the alarms that it would have raised. It stores nothing.
    #[command(after_help = "Examples:
  fleetline alarm test --when '$body.temp > 80' --for 5m --since 24h
  fleetline alarm test --silent-for 10m --target \"tags.type = 'boiler'\"
  fleetline alarm test --topic 'tele/+/SENSOR' --when '$body.temp > 80'
  fleetline alarm test --each '$body.readings' --series '$item.tag' --time '$item.ts' --when '$item.value > 80'
  fleetline alarm test --rule @hot.json --device boiler-7

The test uses today's tags and twins, and knows only the devices that have sent in its period. If it can't read all
messages, its exit code is 1. To save a rule, add it to the hub setting alarm-rules.")]
    Test(Box<rule_test::TestArgs>),
}

#[derive(Args, Debug)]
struct ListArgs {
    /// Which alarms to list. An alarm is open until it is both cleared and acknowledged.
    #[arg(long, default_value = "open", value_parser = ["open", "active", "cleared", "all"])]
    state: String,
    /// Only the alarms of this device, or of mqtt/TOPIC.
    #[arg(long, value_parser = device_or_topic, value_name = "ID")]
    device: Option<String>,
    /// Only the alarms of this rule, and the manual alarms of this name.
    #[arg(long, value_name = "NAME")]
    rule: Option<String>,
    /// Only the alarms with this severity.
    #[arg(long, value_parser = SEVERITIES)]
    severity: Option<String>,
    /// Only the alarms that nobody has acknowledged.
    #[arg(long)]
    unacknowledged: bool,
    /// Only the alarms that were raised since this time, or in this period, such as 24h.
    #[arg(long, value_name = "TIME")]
    since: Option<PastTime>,
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
}

impl ListArgs {
    fn filter(&self) -> AlarmFilter {
        let mut filter = AlarmFilter::default().state(&self.state);
        if let Some(device) = &self.device {
            filter = filter.device(device);
        }
        if let Some(rule) = &self.rule {
            filter = filter.rule(rule);
        }
        if let Some(severity) = &self.severity {
            filter = filter.severity(severity);
        }
        if let Some(since) = self.since {
            filter = filter.since(since);
        }
        if self.unacknowledged { filter.acknowledged(false) } else { filter }
    }
}

#[derive(Args, Debug)]
struct RaiseArgs {
    /// The device.
    #[arg(value_parser = device_id)]
    device: String,
    /// The alarm's name.
    name: String,
    /// The alarm's severity.
    #[arg(long, default_value = "warning", value_parser = SEVERITIES)]
    severity: String,
    /// A text for the alarm and its events, at most 1 KiB.
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Print the alarm as JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Args, Debug)]
#[command(group = ArgGroup::new("alarms").required(true).multiple(true).args(["id", "rule", "device", "severity", "state", "all"]))]
struct AckArgs {
    /// The alarm's ID.
    id: Option<String>,
    #[command(flatten)]
    filter: bulk_ack::FilterArgs,
    /// A note of at most 1 KiB, which is stored with each alarm.
    #[arg(long, value_name = "TEXT")]
    note: Option<String>,
    /// Print the alarm, or the number of alarms, as JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Args, Debug)]
struct ClearArgs {
    /// The alarm's ID.
    id: String,
    /// A note of at most 1 KiB, which is stored with the alarm.
    #[arg(long, value_name = "TEXT")]
    note: Option<String>,
    /// Print the alarm as JSON.
    #[arg(long)]
    json: bool,
}

/// The alarms of a topic have `mqtt/` and the topic in place of a device ID.
fn device_or_topic(text: &str) -> Result<String, String> {
    if text.starts_with("mqtt/") { Ok(text.to_owned()) } else { device_id(text) }
}

/// The error of a request that has the same effect when it is repeated.
fn repeatable(error: RestError) -> CliError {
    match CliError::from(error) {
        CliError::Unknown(text) => {
            CliError::Unknown(format!("{text}\nhint: it is safe to repeat the command"))
        }
        error => error,
    }
}

pub(crate) async fn run(context: &ContextArgs, args: AlarmArgs) -> Result<(), CliError> {
    execute(&Rest::new(args.hub.find(context)?), args.command, &mut |text| say!("{text}")).await
}

async fn execute(rest: &Rest, command: AlarmCommand, out: &mut impl FnMut(String)) -> Result<(), CliError> {
    let hub = rest.client();
    let (result, is_json) = match command {
        AlarmCommand::List(args) => return list(rest, &args, out).await,
        AlarmCommand::Test(args) => return rule_test::run(rest, &args, out).await,
        AlarmCommand::Rules { json } => return rules::list(rest, json, out).await,
        AlarmCommand::Mute(args) => return mutes::create(rest, &args, out).await,
        AlarmCommand::Unmute { id } => return mutes::end(rest, &id, out).await,
        AlarmCommand::Mutes { json } => return mutes::list(rest, json, out).await,
        AlarmCommand::Show { id, json } => (hub.alarm(&id).await, json),
        AlarmCommand::Raise(args) => {
            let alarm = NewAlarm::new(&args.device, &args.name).severity(&args.severity);
            let alarm = alarm.description(args.description.as_deref().unwrap_or_default());
            (hub.raise_alarm(&alarm).await, args.json)
        }
        AlarmCommand::Ack(AckArgs { id, filter, note, json }) => match id {
            Some(id) => (hub.acknowledge_alarm(&id, note.as_deref()).await, json),
            None => return bulk_ack::acknowledge(rest, &filter, note.as_deref(), json, out).await,
        },
        AlarmCommand::Clear(args) => (hub.clear_alarm(&args.id, args.note.as_deref()).await, args.json),
    };
    let alarm = result.map_err(repeatable)?;
    out(if is_json { format!("{:#}", alarm.json()) } else { details(&alarm) });
    Ok(())
}

async fn list(rest: &Rest, args: &ListArgs, out: &mut impl FnMut(String)) -> Result<(), CliError> {
    let mut pages = rest.client().alarm_pages(&args.filter());
    let (mut columns, mut missing, mut is_empty) = (Columns::default(), Vec::new(), true);
    while let Some(page) = pages.try_next().await? {
        let alarms = page.alarms();
        let lines: Vec<String> = if args.json {
            alarms.iter().map(|alarm| alarm.json().to_string()).collect()
        } else {
            let heads = (is_empty && !alarms.is_empty()).then(|| alarm_heads(&alarms).map(str::to_owned));
            let rows: Vec<[String; 7]> = heads.into_iter().chain(alarms.iter().map(alarm_row)).collect();
            columns.lines(&rows)
        };
        lines.into_iter().for_each(&mut *out);
        is_empty &= alarms.is_empty();
        missing.extend(page.missing_partitions());
    }
    check_answered(&missing, &[])?;
    if is_empty {
        progress!("no alarms found");
    }
    Ok(())
}

fn details(alarm: &Alarm) -> String {
    let text = |name: &str| alarm.json()[name].as_str().map(line);
    let change = |at: Option<TimestampMs>, cause: Option<String>, note: Option<String>| {
        let parts = [Some(time(at)), cause, note.map(|note| format!("note: {note}"))];
        if at.is_some() {
            parts.into_iter().flatten().collect::<Vec<String>>().join(", ")
        } else {
            String::new()
        }
    };
    let by = |name: &str| text(name).map(|caller| format!("by {caller}"));
    let has_values = alarm.values().as_object().is_some_and(|values| !values.is_empty());
    let failure = |failed: &FailedNotification| {
        format!("{}, by {}: {}", time(failed.at()), line(failed.by()), line(failed.error()))
    };
    facts([
        ("alarm", line(alarm.id())),
        ("device", line(alarm.device_id())),
        ("topic", alarm.topic().map(line).unwrap_or_default()),
        ("series", alarm.series().map(line).unwrap_or_default()),
        ("rule", format!("{} ({})", line(alarm.rule()), cell(&alarm.json()["kind"]))),
        ("severity", line(alarm.severity())),
        ("state", state(alarm)),
        ("muted", if alarm.is_muted() { "its events are held back".to_owned() } else { String::new() }),
        ("not notified", alarm.failed_notifications().iter().map(failure).collect::<Vec<_>>().join("; ")),
        ("description", text("description").unwrap_or_default()),
        ("values", if has_values { line(&alarm.values().to_string()) } else { String::new() }),
        ("measured", change(alarm.measured_at(), None, None)),
        ("raised", change(alarm.raised_at(), by("raisedBy"), None)),
        ("acknowledged", change(alarm.acknowledged_at(), by("acknowledgedBy"), text("acknowledgeNote"))),
        (
            "cleared",
            change(alarm.cleared_at(), by("clearedBy").or_else(|| text("clearReason")), text("clearNote")),
        ),
    ])
}
