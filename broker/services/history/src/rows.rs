//! Writes readings and steps as rows of JSON or CSV.
//!
//! A body is a string with its original text, or Base64. Programs read CSV by position, so a new column comes last.

use std::fmt::Display;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use fleetline_iothub::bag::SystemProperty;
use fleetline_iothub::model::json_text;
use fleetline_topics::Message;
use fleetline_types::utc::format_time;
use fleetline_types::{Offset, TimestampMs};
use fleetline_values::parse_time;
use serde_json::{Map, Value, json};

use crate::aggregates::{Aggregate, Bucket};
use crate::csv;
use crate::extract::Point;
use crate::query::Query;
use crate::reader::Record;
use crate::subject::{Kind, Subject, system};
use crate::time_zone::Calendar;

/// A text body may be padded with this many NUL bytes. Each of them takes six bytes in JSON.
const PADDING_BYTES_MAX: usize = 64 << 10;
const AGGREGATES: [&str; 4] = ["count", "min", "avg", "max"];

/// The columns of a whole record in CSV, after its time and series.
fn columns(subject: &Subject) -> &'static [&'static str] {
    match subject {
        Subject::Topic(_) => &["offset", "qos", "retain", "properties", "body", "base64"],
        _ if subject.is_events() => &["offset", "moduleId", "kind", "type", "properties", "body", "base64"],
        Subject::Device(_) => {
            &["offset", "moduleId", "properties", "body", "base64", "creationTime", "component"]
        }
    }
}

/// The first line of CSV.
pub(crate) fn csv_header(query: &Query) -> String {
    let mut names = vec!["time".to_owned()];
    names.extend(query.options.is_by_series.then(|| "series".to_owned()));
    match (query.step_ms, query.fields.as_slice()) {
        (None, []) => names.extend(columns(&query.subject).iter().map(|name| (*name).to_owned())),
        (None, fields) => names.extend_from_slice(fields),
        (Some(_), []) => names.push("count".to_owned()),
        (Some(_), fields) => {
            names.extend(fields.iter().flat_map(|field| AGGREGATES.map(|name| format!("{field}.{name}"))));
        }
    }
    let byte_order_mark = if query.options.is_spreadsheet { "\u{feff}" } else { "" };
    byte_order_mark.to_owned() + &csv::line(names.iter().map(|name| csv::cell(name)))
}

/// Writes the rows of one query.
pub(crate) struct Writer<'a> {
    pub(crate) query: &'a Query,
    pub(crate) calendar: &'a Calendar,
}

impl Writer<'_> {
    /// The selected fields of a reading, or else its whole record.
    pub(crate) fn reading(&self, record: &Record, point: &Point) -> String {
        if point.values.is_empty() {
            return self.whole(record, point);
        }
        if self.query.is_csv {
            let cell = |value: &Option<String>| match value.as_deref() {
                None | Some("null") => String::new(),
                Some(json) => csv::cell(serde_json::from_str::<String>(json).as_deref().unwrap_or(json)),
            };
            return self.csv_row(point.time_ms, &point.series, point.values.iter().map(cell));
        }
        let start = self.json_start(point.time_ms, &point.series);
        let values = json_object(self.query, point.values.iter().map(Option::as_deref));
        format!(r#"{{{start},"offset":{},"values":{values}}}"#, record.offset)
    }

    fn whole(&self, record: &Record, point: &Point) -> String {
        let mut row = members(self.query, record);
        // `Extractor::read` has redacted the body.
        match point.json.as_deref().or_else(|| body_text(&record.view.body)) {
            Some(body) => row["body"] = body.into(),
            None => row["base64"] = STANDARD.encode(&record.view.body).into(),
        }
        if !self.query.is_csv {
            row["time"] = format_time(point.time_ms).into();
            if self.query.options.is_by_series {
                row["series"] = point.series.as_str().into();
            }
            return row.to_string();
        }
        let system = |property: SystemProperty| &row["system"][property.routed_name().unwrap_or_default()];
        let cell = |name: &&str| match *name {
            "creationTime" => self.creation_time(system(SystemProperty::CreationTime)),
            "component" => value_cell(system(SystemProperty::Component)),
            name => value_cell(&row[name]),
        };
        self.csv_row(point.time_ms, &point.series, columns(&self.query.subject).iter().map(cell))
    }

    /// A creation time keeps the device's text, unless a spreadsheet needs another form.
    fn creation_time(&self, value: &Value) -> String {
        let text = value.as_str().filter(|_| self.query.options.is_spreadsheet);
        let time_ms = text.and_then(|text| parse_time(text).ok());
        time_ms.map_or_else(|| value_cell(value), |time_ms| self.calendar.spreadsheet_time(time_ms))
    }

    /// The aggregates of a series in a step.
    pub(crate) fn aggregated(&self, start_ms: u64, series: &str, bucket: &Bucket) -> String {
        if self.query.is_csv {
            let count = self.query.fields.is_empty().then(|| bucket.readings.to_string());
            let cells = count.into_iter().chain(bucket.fields.iter().flat_map(|field| aggregates(field, "")));
            return self.csv_row(start_ms, series, cells);
        }
        let object = |field: &Aggregate| {
            let ([count, min, avg, max], skipped) = (aggregates(field, "null"), field.skipped);
            Some(format!(r#"{{"count":{count},"min":{min},"avg":{avg},"max":{max},"skipped":{skipped}}}"#))
        };
        let values = json_object(self.query, bucket.fields.iter().map(object));
        format!(r#"{{{},"count":{},"values":{values}}}"#, self.json_start(start_ms, series), bucket.readings)
    }

    /// The first members of a row.
    fn json_start(&self, time_ms: u64, series: &str) -> String {
        let time = format!(r#""time":"{}""#, format_time(time_ms));
        if self.query.options.is_by_series { format!(r#"{time},"series":{}"#, json!(series)) } else { time }
    }

    fn csv_row(&self, time_ms: u64, series: &str, cells: impl Iterator<Item = String>) -> String {
        let options = &self.query.options;
        let time = if options.is_spreadsheet {
            self.calendar.spreadsheet_time(time_ms)
        } else {
            format_time(time_ms)
        };
        csv::line([time].into_iter().chain(options.is_by_series.then(|| csv::cell(series))).chain(cells))
    }
}

fn value_cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => csv::cell(text),
        other => csv::cell(&other.to_string()),
    }
}

/// The row of a whole record without its body, as the caller may see it.
fn members(query: &Query, record: &Record) -> Value {
    let view = &record.view;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let properties: Map<String, Value> =
        view.property_slices().map(|(name, value)| (text(name), text(value).into())).collect();
    let mut row = json!({ "offset": record.offset });
    if let Subject::Topic(_) = query.subject {
        let message = Message::new(Offset(record.offset), TimestampMs(record.enqueued_ms), view.clone());
        row["qos"] = message.qos().into();
        row["retain"] = message.retain().into();
    } else {
        if let Some(module) = system(view, SystemProperty::ConnectionModuleId) {
            row["moduleId"] = text(module).into();
        }
        if let Some(kind) = Kind::of_event(view) {
            row["kind"] = kind.name().into();
            row["type"] = properties.get("opType").cloned().unwrap_or_default();
        }
        let named = |(id, value): (u8, &[u8])| {
            // The authentication method is stored as one letter.
            let property =
                SystemProperty::from_number(id).filter(|it| *it != SystemProperty::ConnectionAuthMethod)?;
            Some((property.routed_name()?.to_owned(), Value::from(text(value))))
        };
        row["system"] = Value::Object(view.system_slices().filter_map(named).collect());
    }
    row["properties"] = Value::Object(properties);
    query.subject.viewer().json(row)
}

/// A body as text, unless it has invalid UTF-8, or control characters other than white space and padding.
fn body_text(body: &[u8]) -> Option<&str> {
    let content = json_text(body);
    let is_binary = content.iter().any(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace());
    std::str::from_utf8(body).ok().filter(|_| !is_binary && body.len() - content.len() <= PADDING_BYTES_MAX)
}

/// The texts of [`AGGREGATES`].
fn aggregates(field: &Aggregate, missing: &str) -> [String; 4] {
    let extreme =
        |found: &Option<(f64, String)>| found.as_ref().map_or(missing, |(_, text)| text.as_str()).to_owned();
    let average =
        field.average().map_or_else(|| missing.to_owned(), |average| Value::from(average).to_string());
    [field.count.to_string(), extreme(&field.min), average, extreme(&field.max)]
}

/// An object with a member for each field that has a JSON text.
fn json_object<T: Display>(query: &Query, values: impl Iterator<Item = Option<T>>) -> String {
    let member = |(name, value): (&String, Option<T>)| Some(format!("{}:{}", json!(name), value?));
    format!("{{{}}}", query.fields.iter().zip(values).filter_map(member).collect::<Vec<_>>().join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_text_bodies_are_text() {
        assert_eq!(body_text("grün\r\n\0".as_bytes()), Some("grün\r\n\0"));
        assert_eq!(body_text(b""), Some(""));
        for binary in [&b"\xff"[..], b"\x01\x02", b"\x1b[2J"] {
            assert_eq!(body_text(binary), None);
        }
    }
}
