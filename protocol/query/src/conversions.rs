//! The functions that convert the values of a message: times, numbers, text and Base64. Queries over twins don't have them.
//!
//! A value that can't be converted is undefined. No result depends on a clock or on the node's time zone.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use fleetline_values::Decimal;
use fleetline_values::time::{ParsedTime, Suffix};
use jiff::Timestamp;
use jiff::fmt::strtime;
use jiff::fmt::temporal::DateTimeParser;
use jiff::tz::TimeZone;
use serde_json::Value;

use crate::Row;
use crate::expr::Expr;
use crate::functions::text_bytes;
use crate::number::{from_float, from_integer};

const NANOS_PER_SECOND: i128 = 1_000_000_000;
/// The longest format of `FORMAT_TIME`, in bytes.
const FORMAT_BYTES_MAX: usize = 128;
/// A longer result of `TO_BASE64` or `BASE64_TO_HEX` is undefined, so nested calls can't multiply a large body.
const ENCODED_BYTES_MAX: usize = 1 << 20;
/// A float has no further decimal places.
const PLACES_MAX: u64 = 17;

#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString)]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE", ascii_case_insensitive)]
pub(crate) enum Conversion {
    AsString,
    #[strum(serialize = "BASE64_TO_HEX")]
    Base64ToHex,
    Coalesce,
    FormatTime,
    #[strum(serialize = "FROM_BASE64")]
    FromBase64,
    FromUnixtime,
    HexToNumber,
    Round,
    #[strum(serialize = "TO_BASE64")]
    ToBase64,
    ToUnixtime,
    ToUtc,
}

impl Conversion {
    /// The least and the greatest number of arguments.
    pub(crate) fn arity(self) -> (usize, usize) {
        match self {
            Conversion::Coalesce => (2, usize::MAX),
            Conversion::FormatTime => (2, 3),
            Conversion::ToUtc => (2, 2),
            Conversion::FromUnixtime | Conversion::Round | Conversion::ToUnixtime => (1, 2),
            _ => (1, 1),
        }
    }

    /// The first constant argument with which the result would always be undefined: what it is, and what is wrong with it.
    pub(crate) fn mistake(self, arguments: &[Expr]) -> Option<(&'static str, &'static str)> {
        let is_invalid = |index: usize, is_valid: fn(&str) -> bool| match arguments.get(index) {
            Some(Expr::Constant(literal)) => {
                !literal.0.as_ref().and_then(Value::as_str).is_some_and(is_valid)
            }
            _ => false,
        };
        let has_invalid_zone = |index| is_invalid(index, |name| zone(name).is_some());
        let unknown_zone = ("the time zone", "is unknown: use a name such as 'Europe/Berlin', or '+01:00'");
        match self {
            Conversion::FromUnixtime | Conversion::ToUnixtime => {
                is_invalid(1, |unit| nanos_power(unit).is_some())
                    .then_some(("the unit", "is unknown: use 's', 'ms', 'us' or 'ns'"))
            }
            Conversion::ToUtc => has_invalid_zone(1).then_some(unknown_zone),
            Conversion::FormatTime => {
                is_invalid(1, |format| formatted(Timestamp::UNIX_EPOCH, format, TimeZone::UTC).is_some())
                    .then_some(("the format", "is invalid: use up to 128 bytes such as '%Y-%m-%d %H:%M'"))
                    .or(has_invalid_zone(2).then_some(unknown_zone))
            }
            _ => None,
        }
    }

    pub(crate) fn call<'a>(self, arguments: &'a [Expr], row: &'a dyn Row) -> Option<Cow<'a, Value>> {
        let value = |index: usize| {
            arguments.get(index)?.value(row).filter(|value| row.spend(text_bytes(Some(&**value))))
        };
        let text = |index: usize| arguments.get(index)?.text(row).filter(|text| row.spend(text.len()));
        let has = |index: usize| index < arguments.len();
        let converted: Value = match self {
            Conversion::Coalesce => {
                return arguments.iter().find_map(|part| part.value(row).filter(|value| !value.is_null()));
            }
            Conversion::AsString => match text(0) {
                Some(text) => text.into_owned().into(),
                None => json_of(arguments.first()?, row)?.into(),
            },
            Conversion::Round => round(value(0)?.as_ref(), if has(1) { value(1)?.as_u64()? } else { 0 })?,
            Conversion::HexToNumber => {
                let digits = text(0)?;
                u64::from_str_radix(digits.strip_prefix("0x").unwrap_or(&digits), 16).ok()?.into()
            }
            Conversion::FromBase64 => String::from_utf8(from_base64(value(0)?.as_str()?)?).ok()?.into(),
            Conversion::Base64ToHex => {
                let bytes =
                    from_base64(value(0)?.as_str()?).filter(|bytes| bytes.len() <= ENCODED_BYTES_MAX / 2)?;
                data_encoding::HEXLOWER.encode(&bytes).into()
            }
            Conversion::ToBase64 => {
                let text = text(0).filter(|text| text.len() <= ENCODED_BYTES_MAX / 4 * 3)?;
                STANDARD.encode(text.as_bytes()).into()
            }
            Conversion::FromUnixtime => {
                let power = if has(1) { Some(nanos_power(&text(1)?)?) } else { None };
                in_utc(unix_time(&text(0)?, power)?)
            }
            Conversion::ToUnixtime => {
                let power = if has(1) { nanos_power(&text(1)?)? } else { 9 };
                let nanos = time(&text(0)?, &TimeZone::UTC)?.as_nanosecond();
                from_integer(nanos.div_euclid(10_i128.pow(power)))?
            }
            Conversion::ToUtc => in_utc(time(&text(0)?, &zone(&text(1)?)?)?),
            Conversion::FormatTime => {
                let zone = if has(2) { zone(&text(2)?)? } else { TimeZone::UTC };
                formatted(time(&text(0)?, &TimeZone::UTC)?, &text(1)?, zone)?.into()
            }
        };
        Some(Cow::Owned(converted))
    }
}

/// The JSON of an array or an object.
fn json_of(argument: &Expr, row: &dyn Row) -> Option<String> {
    let value = argument.value(row).filter(|value| value.is_array() || value.is_object());
    let value = value.filter(|_| row.spend(0))?;
    let json = argument.original(row).map_or_else(|| value.to_string(), |text| text.as_str().to_owned());
    row.spend(json.len()).then_some(json)
}

/// Rounds a half away from zero.
fn round(value: &Value, places: u64) -> Option<Value> {
    if value.is_i64() || value.is_u64() {
        return Some(value.clone());
    }
    let (number, scale) = (value.as_f64()?, 10_f64.powi(places.min(PLACES_MAX) as i32));
    from_float((number * scale).round() / scale).or_else(|| from_float(number))
}

/// Accepts both alphabets, with or without padding.
fn from_base64(text: &str) -> Option<Vec<u8>> {
    let text = text.trim().trim_end_matches('=');
    STANDARD_NO_PAD.decode(text).or_else(|_| URL_SAFE_NO_PAD.decode(text)).ok()
}

/// The power of ten of the nanoseconds in a unit.
fn nanos_power(unit: &str) -> Option<u32> {
    match unit {
        "s" => Some(9),
        "ms" => Some(6),
        "us" => Some(3),
        "ns" => Some(0),
        _ => None,
    }
}

fn zone(name: &str) -> Option<TimeZone> {
    DateTimeParser::new().parse_time_zone(name).ok()
}

/// Without the `power` of a unit, the size of the number decides.
fn unix_time(text: &str, power: Option<u32>) -> Option<Timestamp> {
    let number = Decimal::parse(text.trim())?;
    let nanos = match power {
        Some(power) => number.times_power_of_ten(power)?,
        None => i128::from(number.to_unix_nanos()?),
    };
    Timestamp::new(i64::try_from(nanos / NANOS_PER_SECOND).ok()?, (nanos % NANOS_PER_SECOND) as i32).ok()
}

/// A Unix time or a written time. `local` is the zone of a written time without an offset.
pub(crate) fn time(text: &str, local: &TimeZone) -> Option<Timestamp> {
    if Decimal::parse(text.trim()).is_some() {
        return unix_time(text, None);
    }
    let ParsedTime { civil, suffix } = ParsedTime::parse(text).ok()?;
    if suffix == Suffix::None {
        local.to_timestamp(civil).ok()
    } else {
        TimeZone::UTC.to_timestamp(civil).ok()
    }
}

/// The form of `$enqueuedTime`. It has a fixed length, so times can be compared as strings.
fn in_utc(time: Timestamp) -> Value {
    format!("{time:.7}").into()
}

fn formatted(time: Timestamp, format: &str, zone: TimeZone) -> Option<String> {
    if format.len() > FORMAT_BYTES_MAX {
        return None;
    }
    strtime::format(format, &time.to_zoned(zone)).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::{Expression, Statement};

    #[test]
    fn values_are_converted() {
        let row = json!({ "t": 1_798_510_101, "none": null, "zone": "Mars/Olympus", "state": "ON", "n": 21.456, "list": [1, { "a": 2 }] });
        for (text, expected) in [
            ("FROM_UNIXTIME(t)", json!("2026-12-29T02:08:21.0000000Z")),
            ("from_unixtime('1798510101500')", json!("2026-12-29T02:08:21.5000000Z")),
            ("FROM_UNIXTIME(1500, 'ms')", json!("1970-01-01T00:00:01.5000000Z")),
            ("TO_UNIXTIME('2026-12-29T03:08:21.9+01:00')", json!(1_798_510_101)),
            ("TO_UNIXTIME(t, 'ms')", json!(1_798_510_101_000_u64)),
            ("TO_UTC('2026-07-01T12:00:00', 'Europe/Berlin')", json!("2026-07-01T10:00:00.0000000Z")),
            ("TO_UTC('2026-01-01 12:00:00', '-05:00')", json!("2026-01-01T17:00:00.0000000Z")),
            ("TO_UTC('2026-07-01T12:00:00Z', 'Europe/Berlin')", json!("2026-07-01T12:00:00.0000000Z")),
            // The clocks show this time twice, and the first counts.
            ("TO_UTC('2026-10-25T02:30:00', 'Europe/Berlin')", json!("2026-10-25T00:30:00.0000000Z")),
            ("FORMAT_TIME(t, '%Y-%m-%d %H:%M', 'America/New_York')", json!("2026-12-28 21:08")),
            ("'temp ' || AS_STRING(ROUND(n, 1))", json!("temp 21.5")),
            ("AS_STRING(list) || AS_STRING(list[1])", json!(r#"[1,{"a":2}]{"a":2}"#)),
            ("ROUND(-2.5)", json!(-3)),
            ("COALESCE(missing, none, 0)", json!(0)),
            ("FROM_BASE64(TO_BASE64('é?'))", json!("é?")),
            ("BASE64_TO_HEX('/wE=') || BASE64_TO_HEX('_wE')", json!("ff01ff01")),
            ("HEX_TO_NUMBER(SUBSTRING(BASE64_TO_HEX('AQDn'), 2, 4)) / 10", json!(23.1)),
            ("CASE state WHEN 'OFF' THEN 0 WHEN 'ON' THEN 1 END", json!(1)),
            ("CASE WHEN n > 30 THEN 'hot' WHEN missing THEN 'odd' ELSE 'fine' END || '!'", json!("fine!")),
        ] {
            let expression = Expression::parse(text).unwrap_or_else(|error| panic!("{text}: {error}"));
            assert_eq!(expression.value(&row).as_deref(), Some(&expected), "{text}");
        }
        for text in [
            "FROM_UNIXTIME(state)",
            "FROM_UNIXTIME(1e30, 's')",
            "TO_UTC(t, zone)",
            "AS_STRING(none)",
            "FROM_BASE64('/wE=')",
            "CASE state WHEN 'OFF' THEN 0 END",
        ] {
            assert_eq!(Expression::parse(text).unwrap().value(&row), None, "{text}");
        }
    }

    #[test]
    fn mistakes_are_refused_with_their_cause() {
        for (text, expected) in [
            ("TO_UTC(t, 'Europe/Bonn')", "the time zone is unknown"),
            ("FROM_UNIXTIME(t, 'days')", "the unit is unknown"),
            ("FORMAT_TIME(t, '%Y-%')", "the format is invalid"),
            ("CASE WHEN a THEN 1", "expected WHEN, ELSE or END"),
            ("CASE a THEN 1 END", "expected WHEN"),
        ] {
            let error = Expression::parse(text).unwrap_err();
            assert!(error.message.starts_with(expected), "{text}: {error}");
        }
        assert!(Statement::parse("SELECT * FROM devices WHERE ROUND(tags.a) = 1").is_err());
    }

    #[test]
    fn a_property_can_still_be_named_case() {
        let row = json!({ "case": 2 });
        for text in ["case = 2", "case IN [2] AND true", "case - 1 = 1"] {
            let expression = Expression::parse(text).unwrap();
            assert!(expression.holds(&row), "{text}");
        }
        let projection = crate::Projection::parse("case when, case AS a, case, case b").unwrap();
        assert_eq!(projection.project(&row, 100).as_deref(), Some(r#"{"when":2,"a":2,"case":2,"b":2}"#));
    }
}
