//! `fleetline alarm test`: runs an unsaved rule over stored messages. The hub validates the rule.

use std::time::Duration;

use clap::{ArgGroup, Args};
use fleetline_client::rest::{Alarm, AlarmRule, PastTime, RuleTrial};
use fleetline_values::parse_duration;

use crate::CliError;
use crate::device::{device_id, json_argument};
use crate::health_output::{check_answered, line, remarks, remarks_head, time};
use crate::rest::Rest;
use crate::table::table;

#[derive(Args, Debug)]
#[command(group = ArgGroup::new("kind").required(true).args(["when", "silent_for", "rule"]))]
pub(super) struct TestArgs {
    /// Raise an alarm when a message meets this route condition.
    #[arg(long, value_name = "CONDITION")]
    when: Option<String>,
    /// How long --when must hold.
    #[arg(long = "for", value_parser = parse_duration, value_name = "DURATION")]
    lasting: Option<Duration>,
    /// The condition that clears the alarm. Default: --when is false.
    #[arg(long, value_name = "CONDITION")]
    clear: Option<String>,
    /// How long the condition for clearing must hold.
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    clear_for: Option<Duration>,
    /// Raise an alarm when a device or a topic has sent nothing for this long.
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    silent_for: Option<Duration>,
    /// Select devices by this condition on deviceId and tags.
    #[arg(long, value_name = "CONDITION")]
    target: Option<String>,
    /// Read the MQTT topics of this filter instead of devices.
    #[arg(long, value_name = "FILTER")]
    topic: Option<String>,
    /// Read bodies in this format: cbor or gzip.
    #[arg(long, value_name = "FORMAT")]
    decode: Option<String>,
    /// Make a reading of each item of this expression. Other expressions read it as $item.
    #[arg(long, value_name = "EXPRESSION")]
    each: Option<String>,
    /// Name the sensor of a reading by this expression. Each sensor gets its own alarm.
    #[arg(long, value_name = "EXPRESSION")]
    series: Option<String>,
    /// Take the time of a reading from this expression. `device` selects the creation time of its message.
    #[arg(long, value_name = "EXPRESSION")]
    time: Option<String>,
    /// A whole rule, as in the setting alarm-rules: JSON, or @FILE. Other flags replace its fields.
    #[arg(long, value_name = "JSON")]
    rule: Option<String>,
    /// Read the messages since this time, or of this period.
    #[arg(long, default_value = "1h", value_name = "TIME")]
    since: PastTime,
    /// Read only the messages of this device.
    #[arg(long, value_parser = device_id, value_name = "ID")]
    device: Option<String>,
    /// Print the hub's JSON response.
    #[arg(long)]
    json: bool,
}

impl TestArgs {
    fn to_rule(&self) -> Result<AlarmRule, CliError> {
        let mut rule = match (&self.rule, self.silent_for) {
            (Some(text), _) => AlarmRule::from(json_argument("--rule", text)?),
            (None, Some(time)) => AlarmRule::silent_for(time),
            (None, None) => AlarmRule::when(self.when.as_deref().unwrap_or_default()),
        };
        if let Some(time) = self.lasting {
            rule = rule.lasting(time);
        }
        if let Some(time) = self.clear_for {
            rule = rule.clear_for(time);
        }
        for (name, text) in [
            ("clear", &self.clear),
            ("target", &self.target),
            ("topic", &self.topic),
            ("decode", &self.decode),
            ("each", &self.each),
            ("series", &self.series),
            ("time", &self.time),
        ] {
            if let Some(text) = text {
                rule = rule.with(name, text.as_str());
            }
        }
        Ok(rule)
    }
}

pub(super) async fn run(rest: &Rest, args: &TestArgs, out: &mut impl FnMut(String)) -> Result<(), CliError> {
    let trial = rest.client().test_alarm_rule(&args.to_rule()?, args.since, args.device.as_deref()).await?;
    trial.warnings().iter().for_each(|warning| progress!("warning: {}", line(warning)));
    out(if args.json { format!("{:#}", trial.json()) } else { describe(&trial) });
    check_answered(&trial.missing_partitions(), &[])?;
    if trial.is_complete() {
        return Ok(());
    }
    Err(CliError::Failed(
        "the result is incomplete: the test has reached its limit\nhint: shorten the period with --since, or choose a --device"
            .to_owned(),
    ))
}

fn describe(trial: &RuleTrial) -> String {
    let alarms = trial.alarms();
    let mut summary =
        format!("messages: {}, skipped: {}, alarms: {}", trial.messages(), trial.skipped(), trial.total());
    if trial.total() > alarms.len() as u64 {
        summary.push_str(&format!(" (the newest {} are shown)", alarms.len()));
    }
    if trial.messages() > 0 && trial.skipped() == trial.messages() {
        summary.push_str("\nhint: no message has the rule's fields; write a field of the body as $body.NAME");
    }
    if alarms.is_empty() {
        return summary;
    }
    let heads = ["DEVICE", "RAISED", "CLEARED", "VALUES", remarks_head(&alarms)];
    format!("{}\n\n{summary}", table(heads, alarms.iter().map(row)))
}

fn row(alarm: &Alarm) -> [String; 5] {
    [
        line(alarm.device_id()),
        time(alarm.raised_at()),
        time(alarm.cleared_at()),
        line(&alarm.values().to_string()),
        remarks(alarm),
    ]
}
