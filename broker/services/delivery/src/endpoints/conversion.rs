//! Reads the times and numbers in selected values, in one way for all destinations with typed columns (P43).
//!
//! Invariant: with strict rules, a value that can stand for two times is refused.

use fleetline_routes::parse_float;
use fleetline_routes::setting::TimeRules;
use fleetline_values::Decimal;
use fleetline_values::time::ParsedTime;
use jiff::SignedDuration;
use jiff::civil::{DateTime, date};

const YEAR_1970: DateTime = date(1970, 1, 1).at(0, 0, 0, 0);
/// A smaller number is more likely an uptime or a counter than a Unix time.
const YEAR_2000_NANOS: i64 = 946_684_800_000_000_000;

const AMBIGUOUS_DATE: &str = "its date is ambiguous, because it can begin with the day or the month: send ISO 8601, such as 2026-01-31T08:00:00Z";
const NO_UNIX_TIME: &str = "the number is not a Unix time between the years 2000 and 2262: for other years, select FROM_UNIXTIME with a unit";
const NO_TIME: &str = "it is neither a time such as 2026-01-31T08:00:00Z nor a Unix time";

/// The time in UTC that the text of a string or a number stands for. A time without an offset is in UTC.
///
/// # Errors
/// Why the text isn't a time.
pub(super) fn time(text: &str, rules: TimeRules) -> Result<DateTime, &'static str> {
    let text = text.trim();
    let written = || ParsedTime::parse(text).map(|parsed| parsed.civil);
    let Some(number) = Decimal::parse(text) else {
        if rules.is_strict() && begins_with_day_or_month(text) {
            return Err(AMBIGUOUS_DATE);
        }
        return written().map_err(|_| NO_TIME);
    };
    if is_compact_date(text)
        && let Ok(date) = written()
    {
        return Ok(date);
    }
    let nanos = number.to_unix_nanos().filter(|nanos| *nanos >= YEAR_2000_NANOS || !rules.is_strict());
    nanos.and_then(|nanos| YEAR_1970.checked_add(SignedDuration::from_nanos(nanos)).ok()).ok_or(NO_UNIX_TIME)
}

/// The nanoseconds since 1970 of a time in UTC.
pub(super) fn unix_nanos(time: DateTime) -> i128 {
    time.duration_since(YEAR_1970).as_nanos()
}

/// Whether the text has the form of a date such as `20260131`.
pub(super) fn is_compact_date(text: &str) -> bool {
    text.len() == 8 && matches!(text.parse::<u32>(), Ok(19_000_101..=21_991_231))
}

/// Whether the date is like `07/01/2026` or `1.7.26`. `13/01/2026` counts too, so that a format doesn't work only on some days.
fn begins_with_day_or_month(text: &str) -> bool {
    let date = text.trim_start_matches(|c: char| !c.is_ascii_digit());
    let rest = date.trim_start_matches(|c: char| c.is_ascii_digit());
    date.len() - rest.len() <= 2 && matches!(rest.as_bytes(), [b'/' | b'-' | b'.', b'0'..=b'9', ..])
}

/// A whole number of 64 bits in any spelling, such as `1.0`.
pub(super) fn integer(text: &str) -> Option<i64> {
    Decimal::parse(text.trim())?.to_integer()
}

/// A float. A number that is too large doesn't become infinity.
pub(super) fn float(text: &str) -> Option<f64> {
    if is_non_finite(text.trim()) { text.trim().parse().ok() } else { parse_float(text) }
}

/// Whether this is a decoder's text for a float that JSON can't express.
pub(super) fn is_non_finite(text: &str) -> bool {
    matches!(text, "NaN" | "Infinity" | "-Infinity")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str, rules: TimeRules) -> Result<String, &'static str> {
        time(text, rules).map(|time| time.to_string())
    }

    #[test]
    fn all_spellings_of_a_time_are_the_same_time() {
        for rules in [TimeRules::Strict, TimeRules::Lenient] {
            for text in [
                "2026-07-01T02:00:00+02:00",
                "2026-07-01 00:00",
                "2026/7/1",
                "Wed, 01 Jul 2026 00:00:00 GMT",
                "1-Jul-2026",
                "20260701",
                "1782864000",
                " 1782864000000",
            ] {
                assert_eq!(read(text, rules).as_deref(), Ok("2026-07-01T00:00:00"), "{text}");
            }
        }
    }

    #[test]
    fn only_lenient_rules_guess() {
        for (text, cause, guess) in [
            ("07/01/2026", AMBIGUOUS_DATE, Ok("2026-07-01T00:00:00")),
            ("Tue, 11/24/26 8:00", AMBIGUOUS_DATE, Ok("2026-11-24T08:00:00")),
            ("01.07.2026 12:00:00", AMBIGUOUS_DATE, Err(NO_TIME)),
            ("86400", NO_UNIX_TIME, Ok("1970-01-02T00:00:00")),
            ("-1", NO_UNIX_TIME, Err(NO_UNIX_TIME)),
            ("now", NO_TIME, Err(NO_TIME)),
        ] {
            assert_eq!(read(text, TimeRules::Strict), Err(cause), "{text}");
            assert_eq!(read(text, TimeRules::Lenient), guess.map(str::to_owned), "{text}");
        }
    }
}
