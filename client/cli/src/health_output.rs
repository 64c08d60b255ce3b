//! The output that the commands for alarms and for the health of devices have in common.
//!
//! Invariant: a command prints a partial answer and then fails, so that neither a person nor a script takes it for complete.

use fleetline_client::rest::Alarm;
use fleetline_client::{NodeId, PartitionId, TimestampMs};
use fleetline_saved::escape;
use fleetline_types::utc::format_time;

use crate::CliError;
use crate::table::table;

/// The headings of [`alarm_row`] for these alarms.
pub(crate) fn alarm_heads(alarms: &[Alarm]) -> [&'static str; 7] {
    ["ALARM", "DEVICE", "RULE", "SEVERITY", "RAISED", "STATE", remarks_head(alarms)]
}

pub(crate) fn alarm_row(alarm: &Alarm) -> [String; 7] {
    [
        line(alarm.id()),
        line(alarm.device_id()),
        line(alarm.rule()),
        line(alarm.severity()),
        time(alarm.raised_at()),
        state(alarm),
        remarks(alarm),
    ]
}

pub(crate) fn alarm_table(alarms: &[Alarm]) -> String {
    table(alarm_heads(alarms), alarms.iter().map(alarm_row))
}

pub(crate) fn state(alarm: &Alarm) -> String {
    let state = if alarm.is_active() { "active" } else { "cleared" };
    if alarm.acknowledged_at().is_some() { format!("{state}, acknowledged") } else { state.to_owned() }
}

/// The last column of a table of alarms. It names its values, because a list prints its headings before it has seen all pages.
/// A topic needs no remark, because the ID of the device contains it.
pub(crate) fn remarks(alarm: &Alarm) -> String {
    let remarks = [
        alarm.series().map(|series| format!("series {}", line(series))),
        alarm.measured_at().map(|at| format!("measured {}", time(Some(at)))),
        alarm.is_muted().then(|| "muted".to_owned()),
        (!alarm.failed_notifications().is_empty()).then(|| "notification failed".to_owned()),
    ];
    remarks.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// The heading of [`remarks`]. Without remarks it is empty, so the column is invisible.
pub(crate) fn remarks_head(alarms: &[Alarm]) -> &'static str {
    if alarms.iter().all(|alarm| remarks(alarm).is_empty()) { "" } else { "REMARKS" }
}

/// Text that a client has written, for one cell.
pub(crate) fn line(text: &str) -> String {
    escape::line(text).replace('\t', "\\t")
}

/// A time in whole seconds, or a dash.
pub(crate) fn time(time: Option<TimestampMs>) -> String {
    time.map_or_else(|| "-".to_owned(), |time| format!("{}Z", &format_time(time.0)[..19]))
}

/// Fails if a partition or a node didn't answer.
pub(crate) fn check_answered(partitions: &[PartitionId], nodes: &[NodeId]) -> Result<(), CliError> {
    let mut partitions: Vec<u32> = partitions.iter().map(|partition| partition.0).collect();
    partitions.sort_unstable();
    partitions.dedup();
    let partitions = partitions.iter().map(|number| format!("partition {number}"));
    let missing: Vec<String> =
        partitions.chain(nodes.iter().map(|node| format!("node {}", node.0))).collect();
    if missing.is_empty() {
        return Ok(());
    }
    Err(CliError::Failed(format!(
        "the result is incomplete: no answer from {}\nhint: try again, or look for the cause with `fleetline cluster health`",
        missing.join(", ")
    )))
}
