//! .NET's `TimeSpan`, which function apps and workflows use.

use std::time::Duration;

use jiff::SignedDuration;

use crate::InvalidValue;

const EXPECTED: &str = "a time span such as 00:00:10 or 1.02:30:00";

/// Parses `[d.]hh:mm[:ss[.fraction]]`, `d:hh:mm:ss[.fraction]`, or a number of days. A field may overflow into the next, as in
/// `00:90:00`.
///
/// # Errors
/// Any other text, and a negative span.
pub fn parse_time_span(text: &str) -> Result<Duration, InvalidValue> {
    Duration::try_from(parse_signed_time_span(text)?).map_err(|_| InvalidValue::new(text, EXPECTED))
}

/// Like [`parse_time_span`], with an optional `-`.
///
/// # Errors
/// Any other text.
pub fn parse_signed_time_span(text: &str) -> Result<SignedDuration, InvalidValue> {
    let span = match text.trim().strip_prefix('-') {
        Some(rest) => positive(rest).map(|span| -span),
        None => positive(text.trim()),
    };
    span.ok_or_else(|| InvalidValue::new(text, EXPECTED))
}

fn positive(text: &str) -> Option<SignedDuration> {
    fn days_and_hours(text: &str) -> (&str, &str) {
        text.split_once('.').unwrap_or(("0", text))
    }
    let ((days, hours), minutes, seconds) = match text.splitn(5, ':').collect::<Vec<_>>()[..] {
        [days] => ((days, "0"), "0", "0"),
        [start, minutes] => (days_and_hours(start), minutes, "0"),
        [start, minutes, seconds] => (days_and_hours(start), minutes, seconds),
        [days, hours, minutes, seconds] => ((days, hours), minutes, seconds),
        _ => return None,
    };
    let (seconds, fraction) = seconds.split_once('.').unwrap_or((seconds, ""));
    let number = |text: &str| text.parse::<u32>().ok().map(i64::from);
    let seconds = ((number(days)? * 24 + number(hours)?) * 60 + number(minutes)?) * 60 + number(seconds)?;
    Some(SignedDuration::new(seconds, number(&format!("{fraction:0<9.9}"))? as i32))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_spans() {
        for (text, ms) in [
            ("00:00:10", 10_000),
            ("00:00:00.500", 500),
            ("1.02:03:04.5", 93_784_500),
            ("1:02:03:04.5", 93_784_500),
            ("24:00:00", 86_400_000),
            ("00:90:00", 5_400_000),
            ("01:30", 5_400_000),
            ("7", 7 * 86_400_000),
        ] {
            assert_eq!(parse_time_span(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "-1", "a:b:c", "00:-1:00", "00:00:00.x", "1:2:3:4:5"] {
            assert!(parse_time_span(text).is_err(), "{text}");
        }
        assert_eq!(parse_signed_time_span("-00:01"), Ok(SignedDuration::from_secs(-60)));
    }
}
