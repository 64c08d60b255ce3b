//! Writes an output as one line of InfluxDB's line protocol.
//!
//! Invariant: message data can't end a line or start another part of it. A value that the protocol can't express is
//! refused.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt::Write as _;

use fleetline_routes::setting::{Decode, Influxdb};
use fleetline_routes::{JsonText, Output, Template};
use fleetline_values::time::{InvalidTime, TimeReader};
use fleetline_values::{parse_float, parse_integer};

use super::field_types::{FieldType, FieldTypes, Offered};
use super::recent_values::RecentValues;
use crate::endpoints::conversion::{is_non_finite, time_reader};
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

/// The entry of `floats` that lets a float round the number of any field.
const ALL_FIELDS: &str = "*";

/// Values by their names. Only the name of a nested value is allocated.
type Fields<'a> = BTreeMap<Cow<'a, str>, &'a JsonText>;

/// The body of a request.
#[derive(Default)]
pub(super) struct Lines {
    pub(super) text: String,
    pub(super) fields: Offered,
}

/// How an endpoint maps outputs to points.
pub(super) struct LineFormat {
    measurement: Template,
    tags: Vec<String>,
    integers: Vec<String>,
    floats: Vec<String>,
    time_field: Option<String>,
    times: TimeReader,
    pub(super) types: FieldTypes,
    /// `None` if the endpoint says what makes a series. A later message then replaces the values for its time.
    recent: Option<RecentValues>,
}

impl LineFormat {
    pub(super) fn new(setting: &Influxdb) -> Result<LineFormat, String> {
        Ok(LineFormat {
            measurement: Template::parse(&setting.measurement)
                .map_err(|error| format!("measurement: {error}"))?,
            tags: setting.tags.clone(),
            integers: setting.integers.clone(),
            time_field: (!setting.time_field.is_empty()).then(|| setting.time_field.clone()),
            floats: setting.floats.clone(),
            times: time_reader(&setting.time_zone, setting.date_order)?,
            types: FieldTypes::default(),
            recent: (setting.tags.is_empty() && setting.sender_tag).then(RecentValues::default),
        })
    }

    /// Tells why an output makes no point. It is empty if it has no values other than its tags and its time.
    pub(super) fn inspect(&self, output: &Output) -> Result<(), Unfit> {
        let Err(reason) = self.write(output, &mut Lines::default()) else { return Ok(()) };
        let is_label = |name: &str| is_in(&self.tags, name) || self.time_field.as_deref() == Some(name);
        let is_empty = output
            .with_fields(|body| {
                self.values_of(output, body).is_ok_and(|fields| fields.keys().all(|name| is_label(name)))
            })
            .map_err(Unfit::Refused)?;
        Err(if is_empty { Unfit::Empty } else { Unfit::Refused(reason) })
    }

    /// Appends the output's line.
    ///
    /// # Errors
    /// Why the output makes no point. `out` may then end with a part of a line.
    pub(super) fn write(&self, output: &Output, out: &mut Lines) -> Result<(), String> {
        // The template's parsed forms are freed before the fields are made.
        let measurement = self.measurement.render(output);
        output.with_fields(|body| self.write_point(output, measurement.as_deref(), body, out))?
    }

    /// The values for the point's fields, tags and time. The protocol has no NaN or infinity. A decoder's text for them would
    /// make the field a string in a new shard, which then refuses the numbers of all senders.
    fn values_of<'a>(&self, output: &Output, body: Option<&'a JsonText>) -> Result<Fields<'a>, String> {
        let mut values = fields_of(output, body)?;
        if matches!(output.decode, Some(Decode::Cbor | Decode::Sparkplug)) {
            values.retain(|name, value| {
                is_in(&self.tags, name) || !value.unquoted().is_some_and(|text| is_non_finite(&text))
            });
        }
        Ok(values)
    }

    fn write_point(
        &self,
        output: &Output,
        measurement: Result<&str, &String>,
        body: Option<&JsonText>,
        lines: &mut Lines,
    ) -> Result<(), String> {
        let mut fields = self.values_of(output, body)?;
        let own_time = self.time_field.as_ref().and_then(|name| Some((name, fields.remove(name.as_str())?)));
        let time = match own_time {
            Some((name, value)) => self
                .time_of(value, output)
                .map_err(|cause| format!("the time field {name:?} can't be read: {cause}"))?,
            None => default_time(output),
        };
        let mut tags = BTreeMap::new();
        if output.selected.is_none() {
            tags.insert(SENDER_TAG, String::from_utf8_lossy(output.message.key()));
        }
        tags.extend(output.tags.iter().map(|(name, value)| (name.as_str(), Cow::Borrowed(value.as_str()))));
        for name in &self.tags {
            let value = match fields.remove(name.as_str()) {
                Some(value) => value.unquoted(),
                None => output.enrichment(name).map(Cow::Borrowed),
            };
            tags.extend(value.map(|value| (name.as_str(), value)));
        }
        if fields.contains_key(RESERVED_FIELD) && fields.contains_key(RENAMED_FIELD) {
            return Err(same_name(RENAMED_FIELD));
        }
        if fields.is_empty() {
            return Err("the message has no value for a field of the point".to_owned());
        }

        let measurement = measurement.map_err(String::clone)?;
        if measurement.starts_with('#') {
            return Err("the measurement starts with #".to_owned());
        }
        let out = &mut lines.text;
        let start = out.len();
        write_name("the measurement", measurement, &[',', ' '], out)?;
        for (name, value) in tags.iter().filter(|(_, value)| !value.is_empty()) {
            out.push(',');
            write_key(name, out)?;
            write_name("its value", value, &[',', '=', ' '], out)
                .map_err(|cause| format!("the tag {name:?}: {cause}"))?;
        }
        let series = start..out.len();
        for (index, (name, value)) in fields.iter().enumerate() {
            let name: &str = name;
            out.push(if index == 0 { ' ' } else { ',' });
            write_key(if name == RESERVED_FIELD { RENAMED_FIELD } else { name }, out)?;
            if let Some(own) = self.write_value(name, value, out)? {
                self.types.offer((measurement, name), own, output.message.key(), &mut lines.fields)?;
            }
        }
        if let Some(recent) = self.recent.as_ref().filter(|_| own_time.is_some() && !output.replaces_point) {
            let values = fields.iter().map(|(name, value)| (&**name, value.as_str()));
            recent.claim((&out[series], time), values, &output.message)?;
        }
        // Writing to a string can't fail.
        let _ = writeln!(out, " {time}");
        Ok(())
    }

    fn time_of(&self, value: &JsonText, output: &Output) -> Result<i64, &'static str> {
        let text = value.unquoted().unwrap_or_default();
        let time = self.times.read(&text, output.message.enqueued.0).map_err(InvalidTime::reason)?;
        i64::try_from(time.unix_nanos()).map_err(|_| "it is not between the years 1678 and 2262")
    }

    /// Returns the type of the value, unless the endpoint declares the type of its field.
    fn write_value(
        &self,
        name: &str,
        value: &JsonText,
        out: &mut String,
    ) -> Result<Option<FieldType>, String> {
        let (json, text) = (value.as_str(), value.unquoted().unwrap_or_default());
        if is_in(&self.integers, name) {
            let integer =
                parse_integer(&text).ok_or_else(|| format!("the field {name:?} is not a 64-bit integer"))?;
            out.push_str(&integer.to_string());
            out.push('i');
            Ok(None)
        } else if is_in(&self.floats, name) {
            let float = parse_float(&text).ok_or_else(|| format!("the field {name:?} is not a number"))?;
            out.push_str(&if value.is_string() { float.to_string() } else { json.to_owned() });
            Ok(None)
        } else if value.is_string() {
            // Some databases end the line there even inside quotes, and none has an escape for it.
            if text.contains('\n') {
                return Err(format!("the line protocol can't hold the line break in the field {name:?}"));
            }
            write_string(&text, out);
            Ok(Some(FieldType::Text))
        } else if json.starts_with(['t', 'f']) {
            out.push_str(json);
            Ok(Some(FieldType::Boolean))
        } else if is_short_number(json)
            || (parse_float(json).is_some() && (fits_float(json) || is_in(&self.floats, ALL_FIELDS)))
        {
            // A number without a suffix is a float.
            out.push_str(json);
            Ok(Some(FieldType::Number))
        } else {
            Err(format!(
                "a float can't hold the field {name:?}: list it in integers or tags, or in floats to round it"
            ))
        }
    }
}

fn is_in(names: &[String], name: &str) -> bool {
    names.iter().any(|listed| listed == name)
}

/// Whether a float keeps all digits before the decimal point of a number within its range.
fn fits_float(json: &str) -> bool {
    if json.contains(['e', 'E']) {
        return true;
    }
    let whole = json.split_once('.').map_or(json, |(whole, _)| whole);
    // A sender writes a large float either with all its digits, or with the fewest digits that identify it.
    let is_written = |float: f64| format!("{float:.0}") == whole || float.to_string().as_str() == whole;
    whole.len() <= EXACT_FLOAT_DIGITS || whole.parse::<f64>().is_ok_and(is_written)
}

/// Whether a JSON number has so few digits that a float holds them all. Most numbers then need no parsing.
fn is_short_number(json: &str) -> bool {
    json.len() <= EXACT_FLOAT_DIGITS && json.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'.' | b'-'))
}

fn same_name(name: &str) -> String {
    format!("two values would have the field name {name:?}: give them other names with select")
}

/// The strings, numbers and booleans of the body. The name of a nested value is its path, joined by underscores.
fn fields_of<'a>(output: &Output, body: Option<&'a JsonText>) -> Result<Fields<'a>, String> {
    let members = body.and_then(JsonText::members).ok_or("the body is not a JSON object")?;
    if members.iter().any(|(_, value)| output.is_binary_body(value)) {
        return Err("the line protocol can't hold a binary body".to_owned());
    }
    let mut pending: Vec<_> =
        members.iter().map(|(name, value)| (Cow::Borrowed(name.as_str()), value)).collect();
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
                Entry::Occupied(entry) => return Err(same_name(entry.key())),
                Entry::Vacant(entry) => entry.insert(value),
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
        pending.extend(children.into_iter().map(|(key, child)| (Cow::Owned(format!("{name}_{key}")), child)));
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
    if !text.is_empty()
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-' | b'.'))
    {
        out.push_str(text);
        return Ok(());
    }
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

fn write_string(text: &str, out: &mut String) {
    out.push('"');
    let mut start = 0;
    for (at, byte) in text.bytes().enumerate() {
        if matches!(byte, b'"' | b'\\') {
            out.push_str(&text[start..at]);
            out.push('\\');
            start = at;
        }
    }
    out.push_str(&text[start..]);
    out.push('"');
}
