//! Durations and sizes, which are numbers with units.

use std::time::Duration;

use jiff::fmt::temporal::SpanParser;

use crate::InvalidValue;

const NANOS_PER_SECOND: u128 = 1_000_000_000;
/// Digits of a fraction beyond this count are ignored.
const FRACTION_DIGITS_MAX: usize = 18;

/// Parses a duration with units, such as `10s`, `1.5h` or `1h 30min`, or in ISO 8601, such as `PT1H30M`.
///
/// The units are those of `humantime`. In ISO 8601, a month has 30 days and a year 365. The result is at most `u64::MAX` milliseconds.
///
/// # Errors
/// Any other text. A number other than 0 needs a unit, because a wrong guess could shorten a retention.
pub fn parse_duration(text: &str) -> Result<Duration, InvalidValue> {
    let nanos = match text.trim() {
        "0" => Some(0),
        iso if iso.starts_with(['P', 'p', '+']) => iso_nanos(iso),
        terms => sum_of_terms(terms),
    };
    nanos
        .map(|nanos| nanos.min(u128::from(u64::MAX) * 1_000_000))
        .map(|nanos| Duration::new((nanos / NANOS_PER_SECOND) as u64, (nanos % NANOS_PER_SECOND) as u32))
        .ok_or_else(|| InvalidValue::new(text, "a duration such as 500ms, 10s, 1.5h, 7d or PT30S"))
}

/// Parses how long to wait: a duration, or a number of seconds.
///
/// # Errors
/// Those of [`parse_duration`].
pub fn parse_timeout(text: &str) -> Result<Duration, InvalidValue> {
    let seconds = text.trim().parse::<u32>();
    seconds.map(|seconds| Duration::from_secs(seconds.into())).or_else(|_| parse_duration(text))
}

/// Parses a number of bytes with an optional unit in any case. `Ki` and `KiB` are 1024 bytes, and `k` and `kB` are 1000.
/// A larger size than `u64::MAX` becomes that size.
///
/// # Errors
/// Any other text.
pub fn parse_size(text: &str) -> Result<u64, InvalidValue> {
    let bytes = || {
        let (number, unit, rest) = split_term(text.trim());
        let unit = unit.to_ascii_lowercase();
        let prefix = unit.strip_suffix('b').unwrap_or(&unit);
        let power = |prefixes: [&str; 5]| prefixes.iter().position(|known| *known == prefix);
        let binary = power(["", "ki", "mi", "gi", "ti"]).map(|power| 1024_u128.pow(power as u32));
        let decimal = power(["", "k", "m", "g", "t"]).map(|power| 1000_u128.pow(power as u32));
        let bytes = multiply(number, binary.or(decimal).filter(|_| rest.is_empty())?)?;
        Some(u64::try_from(bytes).unwrap_or(u64::MAX))
    };
    bytes().ok_or_else(|| InvalidValue::new(text, "a size such as 512KiB, 64MiB or 1.5GiB"))
}

/// The unit of an integer flag or field, such as `retentionMs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// Bytes.
    Bytes,
    /// Milliseconds.
    Milliseconds,
    /// Seconds.
    Seconds,
    /// Hours.
    Hours,
    /// Days.
    Days,
}

impl Unit {
    /// Parses an integer in this unit, or converts a size or a duration to this unit.
    ///
    /// # Errors
    /// Any other text, and a duration that would have to be rounded.
    pub fn parse(self, text: &str) -> Result<u64, InvalidValue> {
        let (unit_ms, expected): (u128, _) = match self {
            Unit::Bytes => return parse_size(text),
            Unit::Milliseconds => (1, "a whole number of milliseconds"),
            Unit::Seconds => (1000, "a whole number of seconds"),
            Unit::Hours => (3_600_000, "a whole number of hours"),
            Unit::Days => (86_400_000, "a whole number of days"),
        };
        if let Ok(count) = text.trim().parse::<u64>() {
            return Ok(count);
        }
        let ms = parse_duration(text)?.as_millis();
        if ms.is_multiple_of(unit_ms) {
            Ok((ms / unit_ms) as u64)
        } else {
            Err(InvalidValue::new(text, expected))
        }
    }
}

/// `humantime` only names the units, because it refuses some fractions, such as `0.333h`.
fn sum_of_terms(mut text: &str) -> Option<u128> {
    let mut sum: u128 = 0;
    loop {
        let (number, unit, rest) = split_term(text);
        let unit = humantime::parse_duration(&format!("1{unit}")).ok()?;
        sum = sum.checked_add(multiply(number, unit.as_nanos())?)?;
        if rest.is_empty() {
            return Some(sum);
        }
        text = rest;
    }
}

fn iso_nanos(text: &str) -> Option<u128> {
    let span = SpanParser::new().parse_span(text).ok()?;
    let days = i64::from(span.get_years()) * 365
        + i64::from(span.get_months()) * 30
        + i64::from(span.get_weeks()) * 7
        + i64::from(span.get_days());
    let minutes = (days * 24 + i64::from(span.get_hours())) * 60 + span.get_minutes();
    let ms = (minutes * 60 + span.get_seconds()) * 1000 + span.get_milliseconds();
    Some(u128::try_from(ms).ok()? * 1_000_000)
}

/// Splits `1.5 h 10s` into `1.5 `, `h` and ` 10s`.
fn split_term(text: &str) -> (&str, &str, &str) {
    let (number, rest) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let (unit, rest) = rest.split_at(rest.find(|c: char| !c.is_alphabetic()).unwrap_or(rest.len()));
    (number, unit, rest)
}

/// A decimal number times `factor`, rounded down. Its whole part must fit a `u64`, and white space is ignored.
fn multiply(number: &str, factor: u128) -> Option<u128> {
    let number = number.replace(char::is_whitespace, "");
    let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
    if whole.parse::<u64>().is_err()
        || !whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit())
    {
        return None;
    }
    let fraction = &fraction[..fraction.len().min(FRACTION_DIGITS_MAX)];
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    Some(digits.checked_mul(factor)? / 10_u128.pow(fraction.len() as u32))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations() {
        for (text, ms) in [
            ("0", 0),
            (" 500ms ", 500),
            ("1.5 s", 1500),
            ("1.s", 1000),
            ("0.333h", 1_198_800),
            ("1h 30min", 5_400_000),
            ("1h30m", 5_400_000),
            ("2 weeks", 1_209_600_000),
            ("PT7.5S", 7500),
            ("pt1h30m", 5_400_000),
            ("P1MT1M", 2_592_060_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        let huge = ["99999999999999999999d", "P99999999999999D"];
        for text in ["", "5", "ms", "1h 5", "1..5s", "-1s", "1 bit", "P", "-PT1S"].into_iter().chain(huge) {
            let error = parse_duration(text).unwrap_err().to_string();
            assert!(error.starts_with(&format!("`{text}` is not a duration")), "{error}");
        }
        assert_eq!(parse_duration("999999999999999d"), Ok(Duration::from_millis(u64::MAX)));
        assert_eq!(parse_timeout("60"), parse_timeout("1min"));
    }

    #[test]
    fn sizes() {
        for (text, bytes) in [
            ("7", 7),
            ("7 B", 7),
            ("1.5KiB", 1536),
            ("512Mi", 512 << 20),
            ("1 tib", 1 << 40),
            ("64 MB", 64_000_000),
            ("2G", 2_000_000_000),
            ("18446744073709551615", u64::MAX),
            ("99999999999TiB", u64::MAX),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        for text in ["", "MiB", "-1", "1i", "1MiB 2", "1,5GiB", "10s", "99999999999999999999 TiB"] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn integers_take_their_own_unit_or_another_without_rounding() {
        assert_eq!(Unit::Seconds.parse("90"), Ok(90));
        assert_eq!(Unit::Seconds.parse("1.5min"), Ok(90));
        assert_eq!(Unit::Days.parse("2w"), Ok(14));
        assert_eq!(Unit::Days.parse("36h").unwrap_err().to_string(), "`36h` is not a whole number of days");
    }
}
