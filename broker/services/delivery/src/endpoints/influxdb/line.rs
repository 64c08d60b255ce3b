//! Writes an output as one line of InfluxDB's line protocol.
//!
//! Invariant: message data can't end a line or start another part of it. A value that the protocol can't express is
//! refused.

use std::collections::BTreeMap;

use fleetline_routes::setting::Influxdb;
use fleetline_routes::{Output, Template};
use fleetline_values::time::ParsedTime;
use serde_json::{Map, Value};

/// The tag with the device ID or topic, for messages without `select`.
const SENDER_TAG: &str = "sender";
const NANOS_PER_MS: u64 = 1_000_000;
/// The steps by which an output's index and partition move its point within a millisecond: the fractions of the golden
/// ratio and of the square root of 2. Their multiples stay far apart, which leaves room for consecutive offsets.
const INDEX_STEP: u64 = 618_033;
const PARTITION_STEP: u64 = 414_213;
/// A nested field repeats the names above it. These repetitions may be this many times as large as the body.
const NAME_GROWTH_MAX: usize = 32;
/// Floats up to this size hold every integer exactly.
const EXACT_FLOAT_MAX: f64 = 9_007_199_254_740_992.0;

/// How an endpoint maps outputs to points.
pub(super) struct LineFormat {
    measurement: Template,
    tags: Vec<String>,
    integers: Vec<String>,
    time_field: Option<String>,
}

impl LineFormat {
    pub(super) fn new(setting: &Influxdb) -> Result<LineFormat, String> {
        Ok(LineFormat {
            measurement: Template::parse(&setting.measurement)
                .map_err(|error| format!("measurement: {error}"))?,
            tags: setting.tags.clone(),
            integers: setting.integers.clone(),
            time_field: (!setting.time_field.is_empty()).then(|| setting.time_field.clone()),
        })
    }

    /// Appends the output's line.
    ///
    /// # Errors
    /// Why the output makes no point. `out` may then end with a part of a line.
    pub(super) fn write(&self, output: &Output, out: &mut String) -> Result<(), String> {
        let mut fields = fields_of(output)?;
        let time = match self.time_field.as_ref().and_then(|name| fields.remove(name)) {
            Some(value) => {
                given_time(&value).ok_or("the time field is neither an ISO 8601 time nor a Unix time")?
            }
            None => default_time(output),
        };
        let mut tags = BTreeMap::new();
        if output.selected.is_none() {
            tags.insert(SENDER_TAG, String::from_utf8_lossy(output.message.key()).into_owned());
        }
        for name in &self.tags {
            match fields.remove(name) {
                Some(Value::String(text)) => tags.insert(name.as_str(), text),
                Some(value) => tags.insert(name.as_str(), value.to_string()),
                None => continue,
            };
        }
        if fields.is_empty() {
            return Err("the message has no value for a field of the point".to_owned());
        }

        let measurement = self.measurement.render(output)?;
        if measurement.starts_with('#') {
            return Err("the measurement starts with #".to_owned());
        }
        write_name("the measurement", &measurement, &[',', ' '], out)?;
        for (name, value) in tags.iter().filter(|(_, value)| !value.is_empty()) {
            out.push(',');
            write_key(name, out)?;
            write_name("the value of a tag", value, &[',', '=', ' '], out)?;
        }
        for (index, (name, value)) in fields.iter().enumerate() {
            out.push(if index == 0 { ' ' } else { ',' });
            write_key(name, out)?;
            self.write_value(name, value, out)?;
        }
        out.push(' ');
        out.push_str(&time.to_string());
        out.push('\n');
        Ok(())
    }

    fn write_value(&self, name: &str, value: &Value, out: &mut String) -> Result<(), String> {
        if self.integers.iter().any(|integer| integer == name) {
            let whole = value.as_f64().filter(|float| float.fract() == 0.0 && float.abs() <= EXACT_FLOAT_MAX);
            let integer = value.as_i64().or(whole.map(|float| float as i64));
            let integer = integer.ok_or_else(|| format!("the field {name:?} is not a 64-bit integer"))?;
            out.push_str(&integer.to_string());
            out.push('i');
        } else if let Value::String(text) = value {
            write_string(text, out);
        } else {
            // A number without a suffix is a float. Booleans are spelled as in JSON.
            out.push_str(&value.to_string());
        }
        Ok(())
    }
}

/// The strings, numbers and booleans of the body. The name of a nested value is its path, joined by underscores.
fn fields_of(output: &Output) -> Result<BTreeMap<String, Value>, String> {
    let object =
        output.json_body().and_then(|json| serde_json::from_str::<Map<String, Value>>(json.get()).ok());
    let mut pending: Vec<(String, Value)> =
        object.ok_or("the body is not a JSON object")?.into_iter().collect();
    let mut fields = BTreeMap::new();
    let mut name_bytes = 0;
    while let Some((name, value)) = pending.pop() {
        let children: Vec<(String, Value)> = match value {
            Value::Null => continue,
            Value::Object(members) => members.into_iter().collect(),
            Value::Array(items) => {
                items.into_iter().enumerate().map(|(at, item)| (at.to_string(), item)).collect()
            }
            scalar => {
                fields.insert(name, scalar);
                continue;
            }
        };
        name_bytes += name.len() * children.len();
        if name_bytes > NAME_GROWTH_MAX * output.body().len() {
            return Err("the names of the nested fields are too long".to_owned());
        }
        pending.extend(children.into_iter().map(|(key, child)| (format!("{name}_{key}"), child)));
    }
    Ok(fields)
}

/// The enqueued time in nanoseconds. The digits below a millisecond come from the output's position, so that messages of
/// the same millisecond don't overwrite each other.
fn default_time(output: &Output) -> i64 {
    let message = &output.message;
    let nanos = message.offset.0 % NANOS_PER_MS
        + u64::from(output.index) * INDEX_STEP
        + u64::from(message.partition.0) * PARTITION_STEP;
    let time = message.enqueued.0.saturating_mul(NANOS_PER_MS).saturating_add(nanos % NANOS_PER_MS);
    i64::try_from(time).unwrap_or(i64::MAX)
}

/// A time field's value in nanoseconds. The size of a Unix time tells its unit, which is right for the years 1973 to 2262.
fn given_time(value: &Value) -> Option<i64> {
    if let Value::String(text) = value {
        return i64::try_from(ParsedTime::parse(text).ok()?.since_1970().as_nanos()).ok();
    }
    let number = value.as_f64().filter(|number| (0.0..9e18).contains(number))?;
    let units: [(f64, i64); 3] = [(1e11, 1_000_000_000), (1e14, 1_000_000), (1e17, 1_000)];
    let unit = units.into_iter().find(|(below, _)| number < *below).map_or(1, |(_, unit)| unit);
    let whole = value.as_i64().unwrap_or(number as i64);
    whole.checked_mul(unit)?.checked_add((number.fract() * unit as f64) as i64)
}

fn write_key(name: &str, out: &mut String) -> Result<(), String> {
    write_name("the name of a tag or field", name, &[',', '=', ' '], out)?;
    out.push('=');
    Ok(())
}

/// Writes unquoted text. The protocol has no escape for a control character there, and databases disagree about
/// backslashes.
fn write_name(what: &str, text: &str, escaped: &[char], out: &mut String) -> Result<(), String> {
    if text.is_empty() || text.contains(|character: char| character == '\\' || character.is_control()) {
        return Err(format!("{what} is empty, or has a backslash or a control character"));
    }
    for character in text.chars() {
        if escaped.contains(&character) {
            out.push('\\');
        }
        out.push(character);
    }
    Ok(())
}

/// Some databases end the line at a line break even inside quotes, so a line break is written as `\n`.
fn write_string(text: &str, out: &mut String) {
    out.push('"');
    for character in text.chars() {
        match character {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            other => out.push(other),
        }
    }
    out.push('"');
}
