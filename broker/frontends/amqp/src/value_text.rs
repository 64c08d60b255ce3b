//! Converts AMQP values to text, for other protocols, functions and browsers.
//!
//! Used by `incoming` and `original_message`. Messages of devices and services may contain the types that [`scalar`]
//! converts. Producers' events may contain any type, and [`any`] converts nearly all of them.

use std::borrow::Cow;
use std::fmt::{Display, LowerExp};

use data_encoding::HEXLOWER;
use fleetline_amqp::message::id_text;
use fleetline_amqp::value::Value;
use fleetline_iothub::bag::format_time;

/// The maximum bytes of JSON for one value.
const JSON_BYTES_MAX: usize = 64 << 10;
/// Milliseconds from the first moment of .NET's calendar to 1970.
const YEAR_ONE_TO_1970_MS: i64 = 62_135_596_800_000;

/// The text of a text, a number, a time or an id. Lists and maps have none.
pub(crate) fn scalar<'a>(value: &Value<'a>) -> Option<Cow<'a, str>> {
    Some(match value {
        Value::Null => Cow::Borrowed(""),
        Value::String(text) | Value::Symbol(text) => Cow::Borrowed(text),
        Value::Bool(value) => Cow::Borrowed(if *value { "true" } else { "false" }),
        Value::Ulong(value) => value.to_string().into(),
        Value::Timestamp(value) => format_time(u64::try_from(*value).ok()?).into(),
        Value::Float(value) => float(*value).into(),
        Value::Double(value) => float(*value).into(),
        Value::Char(value) => value.to_string().into(),
        Value::Uuid(_) => id_text(value)?.into(),
        Value::Binary(bytes) => Cow::Borrowed(std::str::from_utf8(bytes).ok()?),
        value => value.as_i64()?.to_string().into(),
    })
}

/// Very large and very small numbers get an exponent, as in JavaScript. Without one, `f64::MAX` has 309 digits.
fn float<T: Copy + Into<f64> + Display + LowerExp>(value: T) -> String {
    let size = value.into().abs();
    if size == 0.0 || (1e-7..1e21).contains(&size) { value.to_string() } else { format!("{value:e}") }
}

/// The text of any value: JSON of lists and maps, hexadecimal digits of bytes that are no text. `None` when it would be
/// too long.
pub(crate) fn any<'a>(value: &Value<'a>) -> Option<Cow<'a, str>> {
    scalar(value).or_else(|| match value {
        Value::Decimal(bytes) => Some(decimal(bytes).unwrap_or_else(|| hexadecimal(bytes)).into()),
        Value::Binary(bytes) => Some(hexadecimal(bytes).into()),
        Value::Described(described) => match (described.descriptor().as_text(), described.value()) {
            // .NET's DateTimeOffset: ticks of 100 nanoseconds.
            (Some("com.microsoft:datetime-offset"), Value::Long(ticks)) => {
                any(&Value::Timestamp(ticks / 10_000 - YEAR_ONE_TO_1970_MS))
            }
            (_, value) => any(&value),
        },
        Value::List(_) | Value::Map(_) | Value::Array(_) => {
            let mut out = String::new();
            json(value, &mut out)?;
            Some(out.into())
        }
        // A time before 1970.
        value => Some(value.as_i64()?.to_string().into()),
    })
}

fn hexadecimal(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

/// A `decimal128` whose digits are a binary number, as .NET writes them; at most the 34 places that it may have.
fn decimal(bytes: &[u8]) -> Option<String> {
    let bits = u128::from_be_bytes(bytes.try_into().ok()?);
    // .NET writes two bits of the exponent incorrectly, and reads only the lowest eight bits.
    let places = (6176 - (bits >> 113 & 0x3fff) as i32) as u8 as usize;
    if bits >> 125 & 3 == 3 || places > 34 {
        return None;
    }
    let digits = format!("{:0>width$}", bits & ((1 << 113) - 1), width = places + 1);
    let (whole, rest) = digits.split_at(digits.len() - places);
    let sign = if bits >> 127 == 1 { "-" } else { "" };
    let point = if rest.is_empty() { "" } else { "." };
    Some(format!("{sign}{whole}{point}{rest}"))
}

/// Appends a value's JSON; `None` when it gets too long, or a key is no text.
fn json(value: &Value<'_>, out: &mut String) -> Option<()> {
    fn elements<'a>(values: impl Iterator<Item = Value<'a>>, out: &mut String) -> Option<()> {
        out.push('[');
        for (at, value) in values.enumerate() {
            out.push_str(if at > 0 { "," } else { "" });
            json(&value, out)?;
        }
        out.push(']');
        Some(())
    }
    if out.len() > JSON_BYTES_MAX {
        return None;
    }
    match value {
        Value::Null => out.push_str("null"),
        Value::List(list) => elements(list.iter(), out)?,
        Value::Array(array) => elements(array.iter(), out)?,
        Value::Map(map) => {
            out.push('{');
            for (at, (key, value)) in map.iter().enumerate() {
                out.push_str(if at > 0 { "," } else { "" });
                out.push_str(&serde_json::to_string(&scalar(&key)?).ok()?);
                out.push(':');
                json(&value, out)?;
            }
            out.push('}');
        }
        value => {
            let is_number = match value {
                Value::Float(number) => number.is_finite(),
                Value::Double(number) => number.is_finite(),
                Value::Timestamp(_) => false,
                value => matches!(value, Value::Bool(_) | Value::Ulong(_)) || value.as_i64().is_some(),
            };
            let text = any(value)?;
            if is_number { out.push_str(&text) } else { out.push_str(&serde_json::to_string(&text).ok()?) }
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use fleetline_amqp::Writer;

    use super::*;

    fn text(write: impl FnOnce(&mut Writer<'_>)) -> Option<String> {
        let mut out = Vec::new();
        write(&mut Writer::new(&mut out));
        any(&Value::read_all(&out).unwrap()).map(Cow::into_owned)
    }

    /// The text forms of .NET's `decimal` and `DateTimeOffset`, of bytes, and of structures.
    #[test]
    fn texts() {
        // 12.50m and -7m, written by Microsoft.Azure.Amqp: exponents 6174 and 6176.
        let twelve_and_a_half = [0x0c, 0x3c, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x04, 0xe2];
        let minus_seven = [0x8c, 0x40, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 7];
        // 0.05, as the standard has it.
        let standard = [0x30, 0x3c, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 5];
        for (bytes, wanted) in [(twelve_and_a_half, "12.50"), (minus_seven, "-7"), (standard, "0.05")] {
            assert_eq!(any(&Value::Decimal(&bytes)).as_deref(), Some(wanted));
        }
        let mut time = vec![0x00];
        Writer::new(&mut time).symbol("com.microsoft:datetime-offset");
        Writer::new(&mut time).long(621_355_968_000_000_000 + 10_000_000);
        assert_eq!(text(|w| w.raw(&time)).as_deref(), Some("1970-01-01T00:00:01.0000000Z"));
        assert_eq!(text(|w| w.binary(&[0xff, 1])).as_deref(), Some("ff01"));
        assert_eq!(text(|w| w.timestamp(-5)).as_deref(), Some("-5"));
        assert_eq!([0.0, 0.5, -1e20].map(float), ["0", "0.5", "-100000000000000000000"]);
        assert_eq!([f64::MAX, -1e-300].map(float), ["1.7976931348623157e308", "-1e-300"]);
        let structure = text(|w| {
            w.list(|w| {
                w.int(1);
                w.string("a\"b");
                w.null();
                w.map(|w| {
                    w.symbol("k");
                    w.bool(true);
                });
                w.strings(&["x"]);
            });
        });
        assert_eq!(structure.as_deref(), Some(r#"[1,"a\"b",null,{"k":true},["x"]]"#));
        assert_eq!(text(|w| w.list(|w| (0..40_000).for_each(|at| w.int(at)))), None);
    }
}
