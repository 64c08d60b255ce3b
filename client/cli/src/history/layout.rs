//! The columns of a history's table. Numbers keep the text that the device has sent.
//!
//! Not here: CSV, which the hub writes (`broker/services/history/src/rows.rs`).

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use fleetline_client::rest::{HistoryFields, HistoryRow};
use fleetline_types::utc::format_time;
use serde_json::value::RawValue;

use crate::health_output::line;

const AGGREGATES: [&str; 4] = ["count", "min", "avg", "max"];

/// What the records of a history are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    Telemetry,
    Events,
    Topic,
}

pub(super) enum Layout<'a> {
    Records(Subject),
    Fields(&'a [String]),
    Steps(&'a [String]),
}

impl<'a> Layout<'a> {
    pub(super) fn new(subject: Subject, fields: &'a [String], has_step: bool) -> Layout<'a> {
        if has_step {
            Layout::Steps(fields)
        } else if fields.is_empty() {
            Layout::Records(subject)
        } else {
            Layout::Fields(fields)
        }
    }

    /// The heading for rows like this one.
    pub(super) fn heads(&self, row: &HistoryRow) -> Vec<String> {
        let fixed = |heads: &[&str]| heads.iter().map(|head| line(head)).collect::<Vec<String>>();
        let others: Vec<String> = match self {
            Layout::Records(Subject::Telemetry) => fixed(&["MODULE", "BODY"]),
            Layout::Records(Subject::Events) => fixed(&["MODULE", "EVENT", "DETAILS"]),
            Layout::Records(Subject::Topic) => fixed(&["PAYLOAD"]),
            Layout::Fields(fields) => fields.iter().map(|field| line(field)).collect(),
            Layout::Steps([]) => fixed(&["COUNT"]),
            Layout::Steps(fields) => fields
                .iter()
                .flat_map(|field| AGGREGATES.map(|name| format!("{}.{name}", line(field))))
                .collect(),
        };
        let series = row.series().map(|_| "SERIES".to_owned());
        std::iter::once("TIME".to_owned()).chain(series).chain(others).collect()
    }

    pub(super) fn cells(&self, row: &HistoryRow) -> Vec<String> {
        let module = || line(row.module_id().unwrap_or("-"));
        let others: Vec<String> = match self {
            Layout::Records(Subject::Telemetry) => vec![module(), body(row)],
            Layout::Records(Subject::Events) => {
                vec![module(), line(row.event_type().unwrap_or("-")), details(row)]
            }
            Layout::Records(Subject::Topic) => vec![body(row)],
            Layout::Fields(fields) => fields.iter().map(|field| value(row.value(field))).collect(),
            Layout::Steps([]) => vec![row.count().unwrap_or_default().to_string()],
            Layout::Steps(fields) => fields.iter().flat_map(|field| aggregates(row, field)).collect(),
        };
        let series = row.series().map(|name| line(if name.is_empty() { "-" } else { name }));
        std::iter::once(format!("{}Z", &format_time(row.time().0)[..23]))
            .chain(series)
            .chain(others)
            .collect()
    }

    /// How many values of a step aren't numbers.
    pub(super) fn skipped(&self, row: &HistoryRow) -> u64 {
        let Layout::Steps(fields) = self else { return 0 };
        fields.iter().filter_map(|field| row.aggregate(field)).map(|aggregate| aggregate.skipped).sum()
    }
}

/// The table of `--list-fields`. `time` is the value of `--time`.
pub(super) fn choices(listed: &HistoryFields, time: Option<&str>) -> Vec<Vec<String>> {
    let fields = listed.fields.iter().map(|field| ["field", &field.name, &field.r#type]);
    let series = listed.series.iter().filter(|name| !name.is_empty()).map(|name| ["series", name, "-"]);
    let arrays = listed.arrays.iter().map(|name| ["each", name, "-"]);
    let time = listed.has_device_time.then(|| ["time", time.unwrap_or("device"), "-"]);
    let rows = [["KIND", "NAME", "TYPE"]].into_iter().chain(fields).chain(series).chain(arrays).chain(time);
    rows.map(|cells| cells.map(line).to_vec()).collect()
}

fn body(row: &HistoryRow) -> String {
    row.text().map_or_else(|| format!("base64:{}", STANDARD.encode(row.body())), line)
}

/// The reason and the address of a connection event, or else the event's body.
fn details(row: &HistoryRow) -> String {
    if !matches!(row.event_type(), Some("deviceConnected" | "deviceDisconnected")) {
        return body(row);
    }
    let reason = row.properties().get("disconnectReason").cloned();
    let address = row.properties().get("clientAddress").map(|address| format!("from {address}"));
    line(&reason.into_iter().chain(address).collect::<Vec<String>>().join(", "))
}

/// A JSON text, without the quotes of a string.
fn value(json: Option<&str>) -> String {
    match json {
        None | Some("null") => "-".to_owned(),
        Some(json) => line(serde_json::from_str::<String>(json).as_deref().unwrap_or(json)),
    }
}

fn aggregates(row: &HistoryRow, field: &str) -> [String; 4] {
    let texts: BTreeMap<String, Box<RawValue>> =
        serde_json::from_str(row.value(field).unwrap_or_default()).unwrap_or_default();
    AGGREGATES.map(|name| value(texts.get(name).map(|text| text.get())))
}
