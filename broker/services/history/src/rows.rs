//! Writes records and buckets as rows of JSON or CSV.
//!
//! A body is a string with its original text, or Base64. In CSV, text that a spreadsheet would take for a formula gets a
//! leading apostrophe.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use fleetline_iothub::bag::SystemProperty;
use fleetline_iothub::model::json_text;
use fleetline_topics::Message;
use fleetline_types::utc::format_time;
use fleetline_types::{Offset, TimestampMs};
use serde_json::{Map, Value, json};

use crate::bucket::{Aggregate, Bucket};
use crate::fields::number;
use crate::query::Query;
use crate::reader::Record;
use crate::subject::{Kind, Subject, system};

/// A text body may be padded with this many NUL bytes. Each of them takes six bytes in JSON.
const PADDING_BYTES_MAX: usize = 64 << 10;
const AGGREGATES: [&str; 4] = ["count", "min", "avg", "max"];

/// The members of a whole record that are columns in CSV.
fn columns(subject: &Subject) -> &'static [&'static str] {
    match subject {
        Subject::Topic(_) => &["time", "offset", "qos", "retain", "properties", "body", "base64"],
        _ if subject.is_events() => {
            &["time", "offset", "moduleId", "kind", "type", "properties", "body", "base64"]
        }
        Subject::Device(_) => &["time", "offset", "moduleId", "properties", "body", "base64"],
    }
}

/// The first line of CSV.
pub(crate) fn csv_header(query: &Query) -> String {
    let mut names = vec!["time".to_owned()];
    match (query.step_ms, query.fields.as_slice()) {
        (None, []) => names = columns(&query.subject).iter().map(|name| (*name).to_owned()).collect(),
        (None, fields) => names.extend_from_slice(fields),
        (Some(_), []) => names.push("count".to_owned()),
        (Some(_), fields) => {
            names.extend(fields.iter().flat_map(|field| AGGREGATES.map(|name| format!("{field}.{name}"))));
        }
    }
    csv_line(names.iter().map(|name| csv_text(name)))
}

/// A record with its properties and its body.
pub(crate) fn whole(query: &Query, record: &Record) -> String {
    let view = &record.view;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let properties: Map<String, Value> =
        view.property_slices().map(|(name, value)| (text(name), text(value).into())).collect();
    let mut row = json!({ "time": format_time(record.enqueued_ms), "offset": record.offset });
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
    // `Subject::select` has redacted the body.
    row = query.subject.viewer().json(row);
    match body_text(&view.body) {
        Some(body) => row["body"] = body.into(),
        None => row["base64"] = STANDARD.encode(&view.body).into(),
    }
    if !query.is_csv {
        return row.to_string();
    }
    csv_line(columns(&query.subject).iter().map(|name| match &row[*name] {
        Value::Null => String::new(),
        Value::String(text) => csv_text(text),
        other => csv_text(&other.to_string()),
    }))
}

/// A body as text, unless it has invalid UTF-8, or control characters other than white space and padding.
fn body_text(body: &[u8]) -> Option<&str> {
    let content = json_text(body);
    let is_binary = content.iter().any(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace());
    std::str::from_utf8(body).ok().filter(|_| !is_binary && body.len() - content.len() <= PADDING_BYTES_MAX)
}

/// The selected fields of a record, given as JSON text.
pub(crate) fn selected(query: &Query, record: &Record, values: &[Option<&str>]) -> String {
    let time = format_time(record.enqueued_ms);
    if query.is_csv {
        let cell = |value: &Option<&str>| match *value {
            None | Some("null") => String::new(),
            Some(json) => csv_text(serde_json::from_str::<String>(json).as_deref().unwrap_or(json)),
        };
        return csv_line([time].into_iter().chain(values.iter().map(cell)));
    }
    let values = json_object(query, values.iter().map(|value| value.map(str::to_owned)));
    format!(r#"{{"time":"{time}","offset":{},"values":{values}}}"#, record.offset)
}

/// The aggregates of a step.
pub(crate) fn aggregated(query: &Query, bucket: &Bucket) -> String {
    let time = format_time(bucket.start_ms);
    if query.is_csv {
        let mut cells = vec![time];
        cells.extend(query.fields.is_empty().then(|| bucket.records.to_string()));
        cells.extend(bucket.fields.iter().flat_map(|field| aggregates(field, "")));
        return csv_line(cells.into_iter());
    }
    let object = |field: &Aggregate| {
        let ([count, min, avg, max], skipped) = (aggregates(field, "null"), field.skipped);
        Some(format!(r#"{{"count":{count},"min":{min},"avg":{avg},"max":{max},"skipped":{skipped}}}"#))
    };
    let values = json_object(query, bucket.fields.iter().map(object));
    format!(r#"{{"time":"{time}","count":{},"values":{values}}}"#, bucket.records)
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
fn json_object(query: &Query, values: impl Iterator<Item = Option<String>>) -> String {
    let member = |(name, value): (&String, Option<String>)| Some(format!("{}:{}", json!(name), value?));
    format!("{{{}}}", query.fields.iter().zip(values).filter_map(member).collect::<Vec<_>>().join(","))
}

fn csv_line(cells: impl Iterator<Item = String>) -> String {
    cells.collect::<Vec<_>>().join(",") + "\r\n"
}

/// A cell of RFC 4180. Semicolons and tabs are quoted too, because some spreadsheets split cells there.
fn csv_text(text: &str) -> String {
    let is_negative_number = text.starts_with('-') && number(text).is_some();
    let starts_formula =
        |text: &str| text.starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠', '\t', '\r']);
    let is_formula = !is_negative_number && (starts_formula(text) || starts_formula(text.trim_start()));
    let prefix = if is_formula { "'" } else { "" };
    if text.contains([',', '"', '\r', '\n', ';', '\t']) {
        format!("\"{prefix}{}\"", text.replace('"', "\"\""))
    } else {
        format!("{prefix}{text}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csv_cells_are_quoted_and_never_formulas() {
        for (text, expected) in [
            ("plain", "plain"),
            ("-1.50", "-1.50"),
            ("a,b", "\"a,b\""),
            ("a \"b\"\nc", "\"a \"\"b\"\"\nc\""),
            ("=1+1", "'=1+1"),
            ("-1+1", "'-1+1"),
            ("-inf", "'-inf"),
            ("+1", "'+1"),
            ("@A1", "'@A1"),
            (" =A1", "' =A1"),
            ("＝A1", "'＝A1"),
            ("\tx", "\"'\tx\""),
            ("=SUM(1,2)", "\"'=SUM(1,2)\""),
            ("a;b", "\"a;b\""),
        ] {
            assert_eq!(csv_text(text), expected);
        }
    }

    #[test]
    fn only_text_bodies_are_text() {
        assert_eq!(body_text("grün\r\n\0".as_bytes()), Some("grün\r\n\0"));
        assert_eq!(body_text(b""), Some(""));
        for binary in [&b"\xff"[..], b"\x01\x02", b"\x1b[2J"] {
            assert_eq!(body_text(binary), None);
        }
    }
}
