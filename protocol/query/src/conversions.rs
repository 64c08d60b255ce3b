//! The functions that convert the values of a message: times, numbers, text and Base64. Queries over twins don't have them.
//!
//! A value that can't be converted is undefined, and the evaluation records the cause. No result depends on a clock or on the node's time zone.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use fleetline_values::time::{DateOrder, InvalidTime, Time, TimeReader, is_compact_date};
use fleetline_values::{Decimal, parse_time};
use jiff::Timestamp;
use jiff::fmt::strtime;
use jiff::fmt::temporal::DateTimeParser;
use jiff::tz::TimeZone;
use serde_json::Value;

use crate::Path;
use crate::eval::Evaluation;
use crate::expr::Expr;
use crate::functions::text_bytes;
use crate::number::{from_integer, from_text};
use crate::unconverted::{NO_NUMBER, NO_RESULT, NO_STRING, TOO_LONG};

/// The longest format of `FORMAT_TIME`, in bytes.
const FORMAT_BYTES_MAX: usize = 128;
/// A longer result of `TO_BASE64` or `BASE64_TO_HEX` is undefined, so nested calls can't multiply a large body.
const ENCODED_BYTES_MAX: usize = 1 << 20;
const NO_BASE64: &str = "it is not Base64";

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
            Conversion::FormatTime | Conversion::ToUtc => (2, 3),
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
        let has_invalid_zone = |index| is_invalid(index, |name| parse_time_zone(name).is_some());
        let unknown_zone = ("the time zone", "is unknown: use a name such as 'Europe/Berlin', or '+01:00'");
        match self {
            Conversion::FromUnixtime | Conversion::ToUnixtime => {
                is_invalid(1, |unit| nanos_power(unit).is_some())
                    .then_some(("the unit", "is unknown: use 's', 'ms', 'us' or 'ns'"))
            }
            Conversion::ToUtc => has_invalid_zone(1).then_some(unknown_zone).or_else(|| {
                let is_unknown = arguments.get(2).is_some_and(|order| date_order(order).is_none());
                is_unknown.then_some(("the date order", "is unknown: use 'dayFirst' or 'monthFirst'"))
            }),
            Conversion::FormatTime => {
                is_invalid(1, |format| formatted(Timestamp::UNIX_EPOCH, format, TimeZone::UTC).is_some())
                    .then_some(("the format", "is invalid: use up to 128 bytes such as '%Y-%m-%d %H:%M'"))
                    .or(has_invalid_zone(2).then_some(unknown_zone))
            }
            _ => None,
        }
    }

    /// The result is missing without a failure only if the first argument is missing or null.
    pub(crate) fn call<'a>(
        self,
        arguments: &'a [Expr],
        evaluation: &Evaluation<'a>,
    ) -> Option<Cow<'a, Value>> {
        if self == Conversion::Coalesce {
            return evaluation.first(arguments, |value| !value.is_null());
        }
        let call = Call { arguments, evaluation };
        let value = evaluation.value(arguments.first()?).filter(|value| !value.is_null())?;
        if !evaluation.row.spend(text_bytes(Some(&value))) {
            return None;
        }
        let converted = self.convert(value, &call);
        converted.map_or_else(
            |(at, cause)| evaluation.fail(&arguments[at], cause),
            |value| Some(Cow::Owned(value)),
        )
    }

    fn convert<'a>(self, value: Cow<'a, Value>, call: &Call<'a, '_>) -> Result<Value, Refusal> {
        let Call { arguments, evaluation } = *call;
        let refused = |cause: &'static str| (0, cause);
        let text = |value, cause| evaluation.text_of(&arguments[0], value).ok_or(refused(cause));
        let bytes = |value: &Value| value.as_str().and_then(from_base64).ok_or(refused(NO_BASE64));
        let time = |value, reader: TimeReader| {
            let text = text(value, InvalidTime::Unknown.reason())?;
            read_time(&text, &reader, evaluation).map_err(|error| refused(error.reason()))
        };
        let zone = |at| call.option(at, parse_time_zone, "it is missing, or is not a time zone");
        let unit =
            || call.option(1, nanos_power, "it is missing, or is not one of the units s, ms, us and ns");
        Ok(match self {
            Conversion::AsString if value.is_array() || value.is_object() => {
                let original = evaluation.original(&arguments[0]);
                let json = evaluation
                    .row
                    .spend(0)
                    .then(|| original.map_or_else(|| value.to_string(), |text| text.as_str().to_owned()));
                json.filter(|json| evaluation.row.spend(json.len())).ok_or(refused(TOO_LONG))?.into()
            }
            Conversion::AsString | Conversion::Coalesce => text(value, NO_STRING)?.into(),
            Conversion::Round => {
                let places = |text: &str| i32::try_from(Decimal::parse(text)?.to_integer()?).ok();
                let places =
                    call.option(1, places, "it is missing, or is not a whole number of decimal places")?;
                let text = text(value, NO_NUMBER)?;
                let rounded = Decimal::parse(&text).ok_or(refused(NO_NUMBER))?.rounded(places.unwrap_or(0));
                // A result of so many digits is the same float as the number itself.
                from_text(rounded.as_deref().unwrap_or(&text)).ok_or(refused(NO_RESULT))?
            }
            Conversion::HexToNumber => {
                let cause = "it is not a hexadecimal number of 64 bits";
                let text = text(value, cause)?;
                let digits = text.strip_prefix("0x").or(text.strip_prefix("0X")).unwrap_or(&text);
                u64::from_str_radix(digits, 16).map_err(|_| refused(cause))?.into()
            }
            Conversion::FromBase64 => {
                let text = String::from_utf8(bytes(&value)?);
                text.map_err(|_| refused("its bytes are not UTF-8: use BASE64_TO_HEX"))?.into()
            }
            Conversion::Base64ToHex => {
                let bytes = Some(bytes(&value)?).filter(|bytes| bytes.len() <= ENCODED_BYTES_MAX / 2);
                data_encoding::HEXLOWER.encode(&bytes.ok_or(refused(TOO_LONG))?).into()
            }
            Conversion::ToBase64 => {
                let text =
                    Some(text(value, NO_STRING)?).filter(|text| text.len() <= ENCODED_BYTES_MAX / 4 * 3);
                STANDARD.encode(text.ok_or(refused(TOO_LONG))?.as_bytes()).into()
            }
            Conversion::FromUnixtime => {
                in_utc(unix_time(&text(value, NO_NUMBER)?, unit()?).map_err(refused)?)
            }
            Conversion::ToUnixtime => {
                let nanos = time(value, TimeReader::default())?.unix_nanos();
                from_integer(nanos.div_euclid(10_i128.pow(unit()?.unwrap_or(9)))).ok_or(refused(NO_RESULT))?
            }
            Conversion::ToUtc => in_utc(time(
                value,
                TimeReader { zone: zone(1)?, date_order: arguments.get(2).and_then(date_order) },
            )?),
            Conversion::FormatTime => {
                let instant = TimeZone::UTC.to_timestamp(time(value, TimeReader::default())?.utc);
                let instant = instant.map_err(|_| refused("the time is too late to be formatted"))?;
                let zone = zone(2)?.unwrap_or(TimeZone::UTC);
                call.option(
                    1,
                    |format| formatted(instant, format, zone),
                    "it is missing, or is not a format such as %Y-%m-%d",
                )?
                .into()
            }
        })
    }
}

/// The position of the argument that a conversion refuses, and the cause.
type Refusal = (usize, &'static str);

#[derive(Clone, Copy)]
struct Call<'a, 'e> {
    arguments: &'a [Expr],
    evaluation: &'e Evaluation<'a>,
}

impl Call<'_, '_> {
    /// Parses a further argument, such as a unit. It is `None` if the call omits it. A missing value is refused.
    fn option<T>(
        &self,
        at: usize,
        parse: impl FnOnce(&str) -> Option<T>,
        cause: &'static str,
    ) -> Result<Option<T>, Refusal> {
        let Some(argument) = self.arguments.get(at) else { return Ok(None) };
        let text = self.evaluation.text(argument).filter(|text| self.evaluation.row.spend(text.len()));
        text.and_then(|text| parse(&text)).map(Some).ok_or((at, cause))
    }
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

/// Parses a name such as `Europe/Berlin`, an offset such as `+01:00`, or a POSIX rule.
pub fn parse_time_zone(name: &str) -> Option<TimeZone> {
    DateTimeParser::new().parse_time_zone(name).ok()
}

/// A date order is a constant.
fn date_order(argument: &Expr) -> Option<DateOrder> {
    let Expr::Constant(literal) = argument else { return None };
    match literal.0.as_ref()?.as_str()? {
        "dayFirst" => Some(DateOrder::DayFirst),
        "monthFirst" => Some(DateOrder::MonthFirst),
        _ => None,
    }
}

/// Without the `power` of a unit, the size of the number decides.
fn unix_time(text: &str, power: Option<u32>) -> Result<Time, &'static str> {
    let number = Decimal::parse(text).ok_or(NO_NUMBER)?;
    match power {
        Some(power) => {
            let time = number.times_power_of_ten(power).and_then(Time::from_unix_nanos);
            time.ok_or("in this unit, it is outside the years 1 to 9999")
        }
        None if is_compact_date(text) => Err(InvalidTime::NoUnixTime.reason()),
        None => TimeReader::default().read(text, 0).map_err(InvalidTime::reason),
    }
}

/// The enqueued time decides a local time that the clocks show twice, so a replay gives the same result.
pub(crate) fn read_time(
    text: &str,
    reader: &TimeReader,
    evaluation: &Evaluation<'_>,
) -> Result<Time, InvalidTime> {
    let enqueued_ms =
        || parse_time(evaluation.row.field(&Path(vec!["$enqueuedTime".to_owned()]))?.as_str()?).ok();
    reader.read_with(text, || enqueued_ms().unwrap_or(0))
}

/// The form of `$enqueuedTime`. It has a fixed length, so times can be compared as strings.
fn in_utc(time: Time) -> Value {
    format!("{:.7}Z", time.utc).into()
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
        let row = json!({ "t": 1_798_510_101, "$enqueuedTime": "2026-10-25T01:30:02Z", "none": null, "zone": "Mars/Olympus", "state": "ON", "n": 21.456, "list": [1, { "a": 2 }] });
        for (text, expected) in [
            ("FROM_UNIXTIME(t)", json!("2026-12-29T02:08:21.0000000Z")),
            ("from_unixtime('1798510101500')", json!("2026-12-29T02:08:21.5000000Z")),
            ("FROM_UNIXTIME(1500, 'ms')", json!("1970-01-01T00:00:01.5000000Z")),
            ("TO_UNIXTIME('2026-12-29T03:08:21.9+01:00')", json!(1_798_510_101)),
            ("TO_UNIXTIME(t, 'ms')", json!(1_798_510_101_000_u64)),
            ("TO_UTC('2026-07-01T12:00:00', 'Europe/Berlin')", json!("2026-07-01T10:00:00.0000000Z")),
            ("TO_UTC('2026-01-01 12:00:00', '-05:00')", json!("2026-01-01T17:00:00.0000000Z")),
            ("TO_UTC('2026-07-01T12:00:00Z', 'Europe/Berlin')", json!("2026-07-01T12:00:00.0000000Z")),
            // The clocks show this time twice, and the instant nearer to the enqueued time counts.
            ("TO_UTC('2026-10-25T02:30:00', 'Europe/Berlin')", json!("2026-10-25T01:30:00.0000000Z")),
            (
                "TO_UTC('01.07.2026 12:00', 'Europe/London', 'dayFirst')",
                json!("2026-07-01T11:00:00.0000000Z"),
            ),
            ("TO_UTC('07/01/2026', 'UTC', 'monthFirst')", json!("2026-07-01T00:00:00.0000000Z")),
            ("TO_UTC(20260701, 'Europe/Berlin')", json!("2026-06-30T22:00:00.0000000Z")),
            ("ROUND(1.005, 2)", json!(1.01)),
            ("ROUND('21.54', 1)", json!(21.5)),
            ("ROUND(9007199254740993, 2)", json!(9_007_199_254_740_993_u64)),
            ("ABS('-9007199254740993')", json!(9_007_199_254_740_993_u64)),
            ("'1.5' * 2", json!(3)),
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
            ("TO_UTC(t, 'UTC', 'dmy')", "the date order is unknown"),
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
