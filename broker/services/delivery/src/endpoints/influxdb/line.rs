//! Writes an output as one line of InfluxDB's line protocol.
//!
//! Invariant: message data can't end a line or start another part of it. A value that the protocol can't express is
//! refused.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt::Write as _;

use fleetline_routes::setting::{DataRules, Decode, Influxdb, TimeRules};
use fleetline_routes::{JsonText, Output, Template};
use serde_json::Value;

use crate::endpoints::conversion::{self, is_non_finite};
use crate::failure::Unfit;

/// The tag with the device ID or topic, for messages without `select`.
const SENDER_TAG: &str = "sender";
const NANOS_PER_MS: u64 = 1_000_000;
/// The steps by which an output's index and partition move its point within a millisecond: the fractions of the golden
/// ratio and of the square root of 2. Their multiples stay far apart, which leaves room for consecutive offsets.
const INDEX_STEP: u64 = 618_033;
const PARTITION_STEP: u64 = 414_213;
/// A nested field repeats the names above it. These repetitions may be this many times as large as the body.
const NAME_GROWTH_MAX: usize = 32;
/// They may also take only this fraction of the memory for a parsed body, because lines stay in memory during their request.
pub(super) const MEMORY_DIVISOR: usize = 64;
/// A float holds every integer with up to this many digits.
const EXACT_FLOAT_DIGITS: usize = 15;
/// InfluxDB silently drops a field with the first name, so the field is written under the second name.
const RESERVED_FIELD: &str = "time";
const RENAMED_FIELD: &str = "time_";

/// How an endpoint maps outputs to points.
pub(super) struct LineFormat {
    measurement: Template,
    tags: Vec<String>,
    integers: Vec<String>,
    time_field: Option<String>,
    time_rules: TimeRules,
    data_rules: DataRules,
}

impl LineFormat {
    pub(super) fn new(setting: &Influxdb, data_rules: DataRules) -> Result<LineFormat, String> {
        Ok(LineFormat {
            measurement: Template::parse(&setting.measurement)
                .map_err(|error| format!("measurement: {error}"))?
                .with_data_rules(data_rules),
            tags: setting.tags.clone(),
            integers: setting.integers.clone(),
            time_field: (!setting.time_field.is_empty()).then(|| setting.time_field.clone()),
            time_rules: setting.time_rules,
            data_rules,
        })
    }

    /// Tells why an output makes no point. It is empty if it has no values other than its tags and its time.
    pub(super) fn inspect(&self, output: &Output) -> Result<(), Unfit> {
        let Err(reason) = self.write(output, &mut String::new()) else { return Ok(()) };
        let is_label = |name: &String| self.tags.contains(name) || self.time_field.as_ref() == Some(name);
        let is_empty = output
            .with_fields(|body| self.values_of(output, body).is_ok_and(|fields| fields.keys().all(is_label)))
            .map_err(Unfit::Refused)?;
        Err(if is_empty { Unfit::Empty } else { Unfit::Refused(reason) })
    }

    /// Appends the output's line.
    ///
    /// # Errors
    /// Why the output makes no point. `out` may then end with a part of a line.
    pub(super) fn write(&self, output: &Output, out: &mut String) -> Result<(), String> {
        // The template's parsed forms are freed before the fields are made.
        let measurement = self.measurement.render(output);
        output.with_fields(|body| self.write_point(output, measurement.as_deref(), body, out))?
    }

    /// The values for the point's fields, tags and time. The protocol has no NaN or infinity. A decoder's text for them would
    /// make the field a string in a new shard, which then refuses the numbers of all senders.
    fn values_of<'a>(
        &self,
        output: &Output,
        body: Option<&'a JsonText>,
    ) -> Result<BTreeMap<String, &'a JsonText>, String> {
        let mut values = fields_of(output, body, self.data_rules)?;
        if matches!(output.decode, Some(Decode::Cbor | Decode::Sparkplug)) {
            values.retain(|name, value| {
                self.tags.contains(name) || !value.unquoted().is_some_and(|text| is_non_finite(&text))
            });
        }
        Ok(values)
    }

    fn write_point(
        &self,
        output: &Output,
        measurement: Result<&str, &String>,
        body: Option<&JsonText>,
        out: &mut String,
    ) -> Result<(), String> {
        let mut fields = self.values_of(output, body)?;
        let time = match self.time_field.as_ref().and_then(|name| fields.remove(name)) {
            Some(value) => {
                self.time_of(value).map_err(|cause| format!("the time field can't be read: {cause}"))?
            }
            None => default_time(output),
        };
        let mut tags = BTreeMap::new();
        if output.selected.is_none() {
            tags.insert(SENDER_TAG, String::from_utf8_lossy(output.message.key()));
        }
        let is_strict = self.data_rules.is_strict();
        for name in &self.tags {
            let value = match fields.remove(name) {
                Some(value) if !is_strict && !value.is_string() => {
                    Some(Cow::Owned(parsed(name, value)?.to_string()))
                }
                Some(value) => value.unquoted(),
                None if is_strict => output.enrichment(name).map(Cow::Borrowed),
                None => None,
            };
            tags.extend(value.map(|value| (name.as_str(), value)));
        }
        if is_strict && fields.contains_key(RESERVED_FIELD) && fields.contains_key(RENAMED_FIELD) {
            return Err(same_name(RENAMED_FIELD));
        }
        if fields.is_empty() {
            return Err("the message has no value for a field of the point".to_owned());
        }

        let measurement = measurement.map_err(String::clone)?;
        if measurement.starts_with('#') {
            return Err("the measurement starts with #".to_owned());
        }
        write_name("the measurement", measurement, &[',', ' '], out)?;
        for (name, value) in tags.iter().filter(|(_, value)| !value.is_empty()) {
            out.push(',');
            write_key(name, out)?;
            write_name("the value of a tag", value, &[',', '=', ' '], out)?;
        }
        for (index, (name, value)) in fields.iter().enumerate() {
            out.push(if index == 0 { ' ' } else { ',' });
            write_key(if is_strict && name == RESERVED_FIELD { RENAMED_FIELD } else { name.as_str() }, out)?;
            self.write_value(name, value, out)?;
        }
        out.push(' ');
        out.push_str(&time.to_string());
        out.push('\n');
        Ok(())
    }

    fn time_of(&self, value: &JsonText) -> Result<i64, &'static str> {
        let time = conversion::time(&value.unquoted().unwrap_or_default(), self.time_rules)?;
        i64::try_from(conversion::unix_nanos(time)).map_err(|_| "it is not between the years 1678 and 2262")
    }

    fn write_value(&self, name: &str, value: &JsonText, out: &mut String) -> Result<(), String> {
        let json = value.as_str();
        if self.integers.iter().any(|integer| integer == name) {
            let integer = value.unquoted().and_then(|text| conversion::integer(&text));
            let integer = integer.ok_or_else(|| format!("the field {name:?} is not a 64-bit integer"))?;
            out.push_str(&integer.to_string());
            out.push('i');
        } else if value.is_string() {
            write_string(&value.unquoted().unwrap_or_default(), out);
        } else if !self.data_rules.is_strict() {
            // Writing to a string can't fail.
            let _ = write!(out, "{}", parsed(name, value)?);
        } else if fits_float(json) {
            // A number without a suffix is a float. Booleans are spelled as in JSON.
            out.push_str(json);
        } else {
            return Err(format!("a float can't hold the field {name:?}: list it in integers or in tags"));
        }
        Ok(())
    }
}

/// A number or a boolean as lenient rules write it. A number has 64 bits, and loses its spelling.
fn parsed(name: &str, value: &JsonText) -> Result<Value, String> {
    serde_json::from_str(value.as_str()).map_err(|_| format!("a float can't hold the field {name:?}"))
}

/// Whether a float keeps all digits before the decimal point. This is also true for a boolean.
fn fits_float(json: &str) -> bool {
    if json.contains(['e', 'E']) {
        return !json.parse::<f64>().is_ok_and(f64::is_infinite);
    }
    let whole = json.split_once('.').map_or(json, |(whole, _)| whole);
    // A sender writes a large float either with all its digits, or with the fewest digits that identify it.
    let is_written = |float: f64| format!("{float:.0}") == whole || float.to_string().as_str() == whole;
    whole.len() <= EXACT_FLOAT_DIGITS || whole.parse::<f64>().is_ok_and(is_written)
}

fn same_name(name: &str) -> String {
    format!("two values would have the field name {name:?}: give them other names with select")
}

/// The strings, numbers and booleans of the body. The name of a nested value is its path, joined by underscores.
fn fields_of<'a>(
    output: &Output,
    body: Option<&'a JsonText>,
    data_rules: DataRules,
) -> Result<BTreeMap<String, &'a JsonText>, String> {
    let members = body.and_then(JsonText::members).ok_or("the body is not a JSON object")?;
    if members.iter().any(|(_, value)| output.is_binary_body(value)) {
        return Err("the line protocol can't hold a binary body".to_owned());
    }
    let mut pending: Vec<_> = members.iter().map(|(name, value)| (name.clone(), value)).collect();
    let mut fields = BTreeMap::new();
    let mut name_bytes = 0;
    while let Some((name, value)) = pending.pop() {
        let children: Vec<(String, &JsonText)> = if let Some(members) = value.members() {
            members.iter().map(|(key, child)| (key.clone(), child)).collect()
        } else if let Some(elements) = value.elements() {
            elements.iter().enumerate().map(|(at, child)| (at.to_string(), child)).collect()
        } else if value.is_null() {
            continue;
        } else if value.as_str().starts_with(['{', '[']) {
            return Err("the body is nested too deeply".to_owned());
        } else {
            match fields.entry(name) {
                Entry::Occupied(entry) if data_rules.is_strict() => return Err(same_name(entry.key())),
                entry => entry.and_modify(|known| *known = value).or_insert(value),
            };
            continue;
        };
        name_bytes += name.len() * children.len();
        if name_bytes > NAME_GROWTH_MAX * output.body().len() {
            return Err("the names of the nested fields are too long".to_owned());
        }
        if name_bytes > output.parse_bytes_max / MEMORY_DIVISOR {
            return Err("the names of the nested fields are too long for the node's memory limit".to_owned());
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
