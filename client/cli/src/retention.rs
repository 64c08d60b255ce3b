//! Warns before a command lowers a retention.
//!
//! `6m` is easily typed for six months, so a new time of less than an hour also needs a confirmation at a terminal. No other
//! change is confirmed, because scripts run at terminals too.

use fleetline_saved::escape;
use fleetline_values::Unit;
use http::Method;
use serde_json::{Map, Value};

use crate::rest::{Call, Rest};
use crate::table::items;
use crate::time::{show_bytes, spell_duration};
use crate::{CliError, preview};

/// A new retention time below this number of milliseconds is probably a mistake.
const DOUBTFUL_BELOW_MS: u64 = 60 * 60 * 1000;

/// A change that lowers a limit.
#[derive(Debug)]
struct Warning {
    text: String,
    is_doubtful: bool,
}

/// The limits of a retention. `None` is no limit in a current retention, and no change in a requested retention.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Limits {
    time_ms: Option<u64>,
    bytes: Option<u64>,
}

impl Limits {
    /// Reads the fields of a request, a hub file or a stream.
    fn of_fields(fields: &Value) -> Limits {
        let read = |name: &str, unit: Unit| {
            fields[name].as_u64().or_else(|| unit.parse(fields[name].as_str()?).ok())
        };
        Limits {
            time_ms: read("retentionMs", Unit::Milliseconds),
            bytes: read("retentionBytes", Unit::Bytes),
        }
    }
}

/// Confirms a change of the hub's retention. Both pairs are milliseconds and bytes.
pub(crate) fn confirm_for_hub(
    current: Option<(u64, u64)>,
    wanted: (u64, u64),
    yes: bool,
) -> Result<(), CliError> {
    let limits = |(time_ms, bytes)| Limits { time_ms: Some(time_ms), bytes: Some(bytes) };
    let warning = warning("the hub", current.map(limits).unwrap_or_default(), limits(wanted));
    confirm(warning.as_slice(), yes)
}

/// Confirms changes of named streams. `changes` has the requested fields by stream name.
pub(crate) async fn confirm_for_streams(
    rest: &mut Rest,
    changes: &Map<String, Value>,
    yes: bool,
) -> Result<(), CliError> {
    let sets_retention =
        |fields| Limits::of_fields(fields) != Limits::default() || keeps_all(fields) == Some(false);
    if !changes.values().any(sets_retention) {
        return Ok(());
    }
    // A caller may be allowed to change streams, but not to list them. The change itself reports any other failure.
    let Ok(response) = rest.call(Call::new(Method::GET, &["hub", "streams"])).await else { return Ok(()) };
    let streams = response.json().unwrap_or_default();
    let warnings = changes.iter().filter_map(|(name, fields)| {
        let is_named =
            |stream: &&Value| stream["name"].as_str().is_some_and(|own| own.eq_ignore_ascii_case(name));
        stream_warning(name, items(&streams).find(is_named)?, fields)
    });
    confirm(&warnings.collect::<Vec<_>>(), yes)
}

fn keeps_all(fields: &Value) -> Option<bool> {
    let field = &fields["keepAll"];
    field.as_bool().or_else(|| fleetline_values::parse_bool(field.as_str()?).ok())
}

fn stream_warning(name: &str, stream: &Value, fields: &Value) -> Option<Warning> {
    let kept_all = keeps_all(stream) == Some(true);
    if keeps_all(fields).unwrap_or(kept_all) {
        return None;
    }
    let subject = format!("the stream {}", escape::line(name));
    let wanted = Limits::of_fields(fields);
    let bytes = stream["effectiveRetentionBytes"].as_u64();
    if kept_all {
        let time_ms = wanted.time_ms.or(stream["retentionMs"].as_u64());
        return warning(&subject, Limits::default(), Limits { time_ms, bytes: wanted.bytes.or(bytes) });
    }
    warning(&subject, Limits { time_ms: stream["effectiveRetentionMs"].as_u64(), bytes }, wanted)
}

/// The warning for a change that lowers a limit.
fn warning(subject: &str, current: Limits, wanted: Limits) -> Option<Warning> {
    let lowered = |current: Option<u64>, wanted: Option<u64>, show: fn(u64) -> String| {
        let wanted = wanted.filter(|wanted| current.is_none_or(|current| *wanted < current))?;
        let from = current.map(|current| format!("from {} ", show(current)));
        Some(format!("{}to {}", from.unwrap_or_default(), show(wanted)))
    };
    let time = lowered(current.time_ms, wanted.time_ms, spell_duration);
    let is_doubtful = time.is_some() && wanted.time_ms < Some(DOUBTFUL_BELOW_MS);
    let size = lowered(current.bytes, wanted.bytes, show_bytes).map(|size| size + " per partition");
    let changes = [time, size].into_iter().flatten().reduce(|time, size| format!("{time}, and {size}"))?;
    let text = format!(
        "warning: this lowers the retention of {subject} {changes}. Records beyond that are permanently deleted within a minute"
    );
    Some(Warning { text, is_doubtful })
}

fn confirm(warnings: &[Warning], yes: bool) -> Result<(), CliError> {
    warnings.iter().for_each(|warning| progress!("{}", warning.text));
    let is_doubtful = warnings.iter().any(|warning| warning.is_doubtful);
    if is_doubtful && !yes { preview::ask_at_terminal() } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_lower_limit_causes_a_warning() {
        let limited = json!({ "effectiveRetentionMs": 86_400_000, "effectiveRetentionBytes": 1 << 30 });
        let unlimited = json!({ "keepAll": true, "effectiveRetentionBytes": 1 << 30 });
        for (stream, fields, expected) in [
            (&limited, json!({ "retentionMs": 360_000 }), Some("from 1 day to 6 minutes.")),
            (
                &limited,
                json!({ "retentionMs": "6m", "retentionBytes": "50GiB" }),
                Some("from 1 day to 6 minutes."),
            ),
            (
                &limited,
                json!({ "retentionMs": "7d", "retentionBytes": "5MiB" }),
                Some("from 1GiB to 5MiB per partition."),
            ),
            (&limited, json!({ "retentionMs": "1d", "retentionBytes": "1GiB" }), None),
            (&limited, json!({ "retentionMs": "6m", "keepAll": true }), None),
            (&unlimited, json!({ "retentionMs": "6m", "retentionBytes": "5MiB" }), None),
            (
                &unlimited,
                json!({ "retentionMs": "36h", "keepAll": "false" }),
                Some("to 36 hours, and to 1GiB per"),
            ),
        ] {
            let warning = stream_warning("alarms", stream, &fields);
            assert_eq!(warning.is_some(), expected.is_some(), "{fields}: {warning:?}");
            if let Some((warning, expected)) = warning.zip(expected) {
                assert!(warning.text.contains(&format!("the stream alarms {expected}")), "{warning:?}");
                assert_eq!(warning.is_doubtful, expected.contains("6 minutes"), "{warning:?}");
            }
        }
    }
}
