//! Formats the rows of a query: twins as a table, and other rows as JSON.

use serde_json::Value;

use crate::table::cell_or_dash;

/// The timestamp with which the hub represents "never".
const NEVER: &str = "0001-01-01T00:00:00";

/// Passes a row's line to `out`. The table's heading precedes the first row.
pub(super) fn print(row: &Value, is_first: bool, as_json: bool, out: &mut impl FnMut(String)) {
    let is_twin = !as_json && row["deviceId"].is_string() && row["status"].is_string();
    if is_twin && is_first {
        out(heads());
    }
    out(if is_twin { line(row) } else { row.to_string() });
}

fn heads() -> String {
    format!(
        "{:<32} {:<9} {:<13} {:<21} {:>8}  {}",
        "device", "status", "state", "authentication", "messages", "last activity"
    )
}

fn line(twin: &Value) -> String {
    let text = |name: &str| cell(&twin[name]);
    let id = match twin["moduleId"].as_str() {
        Some(module) => format!("{}/{module}", text("deviceId")),
        None => text("deviceId"),
    };
    format!(
        "{id:<32} {:<9} {:<13} {:<21} {:>8}  {}",
        text("status"),
        text("connectionState"),
        text("authenticationType"),
        text("cloudToDeviceMessageCount"),
        text("lastActivityTime")
    )
}

/// A value as people read it.
pub(crate) fn cell(value: &Value) -> String {
    let is_never = value.as_str().is_some_and(|text| text.starts_with(NEVER));
    if is_never { "never".to_owned() } else { cell_or_dash(value) }
}
