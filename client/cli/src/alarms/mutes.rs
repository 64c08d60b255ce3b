//! `fleetline alarm mute`, `unmute` and `mutes`.

use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use fleetline_client::TimestampMs;
use fleetline_client::rest::{Mute, NewMute};
use fleetline_values::{parse_duration, parse_time};

use super::{device_or_topic, repeatable};
use crate::CliError;
use crate::health_output::{line, time};
use crate::rest::Rest;
use crate::table::table;

#[derive(Args, Debug)]
#[command(group = ArgGroup::new("scope").required(true).multiple(true).args(["device", "rule", "all"]))]
#[command(group = ArgGroup::new("end").required(true).args(["lasting", "until"]))]
pub(super) struct MuteArgs {
    /// Mute this device, or mqtt/TOPIC. A final * matches any rest of the ID.
    #[arg(long, value_parser = device_or_topic, value_name = "ID")]
    device: Option<String>,
    /// Mute this rule, and the manual alarms of this name.
    #[arg(long, value_parser = NonEmptyStringValueParser::new(), value_name = "NAME")]
    rule: Option<String>,
    /// Mute all alarms of the hub.
    #[arg(long, conflicts_with_all = ["device", "rule"])]
    all: bool,
    /// How long the mute lasts, at most 30 days.
    #[arg(long = "for", value_parser = parse_duration, value_name = "DURATION")]
    lasting: Option<Duration>,
    /// When the mute ends, such as 2027-01-11T17:00:00Z.
    #[arg(long, value_parser = parse_time, value_name = "TIME")]
    until: Option<u64>,
    /// A note of at most 1 KiB, which is stored with the mute.
    #[arg(long, value_name = "TEXT")]
    note: Option<String>,
    /// Print the mute as JSON.
    #[arg(long)]
    json: bool,
}

impl MuteArgs {
    fn to_mute(&self) -> NewMute {
        let mut mute = match self.until {
            Some(time_ms) => NewMute::until(TimestampMs(time_ms)),
            None => NewMute::lasting(self.lasting.unwrap_or_default()),
        };
        if let Some(device) = &self.device {
            mute = mute.device(device);
        }
        if let Some(rule) = &self.rule {
            mute = mute.rule(rule);
        }
        if let Some(note) = &self.note {
            mute = mute.note(note);
        }
        if self.all { mute.all() } else { mute }
    }
}

pub(super) async fn create(
    rest: &Rest,
    args: &MuteArgs,
    out: &mut impl FnMut(String),
) -> Result<(), CliError> {
    let mute = rest.client().mute_alarms(&args.to_mute()).await.map_err(repeatable)?;
    out(if args.json { format!("{:#}", mute.json()) } else { describe(&[mute]) });
    Ok(())
}

pub(super) async fn end(rest: &Rest, id: &str, out: &mut impl FnMut(String)) -> Result<(), CliError> {
    rest.client().unmute_alarms(id).await?;
    out(format!("the mute {} has ended", line(id)));
    Ok(())
}

pub(super) async fn list(rest: &Rest, is_json: bool, out: &mut impl FnMut(String)) -> Result<(), CliError> {
    let mutes = rest.client().alarm_mutes().await?;
    if mutes.is_empty() {
        progress!("no mutes found");
    } else if is_json {
        mutes.iter().for_each(|mute| out(mute.json().to_string()));
    } else {
        out(describe(&mutes));
    }
    Ok(())
}

fn describe(mutes: &[Mute]) -> String {
    let row = |mute: &Mute| {
        [
            line(mute.id()),
            line(mute.device_id().unwrap_or("*")),
            line(mute.rule().unwrap_or("*")),
            time(mute.until()),
            line(mute.by()),
            line(mute.note()),
        ]
    };
    table(["MUTE", "DEVICE", "RULE", "UNTIL", "BY", "NOTE"], mutes.iter().map(row))
}
