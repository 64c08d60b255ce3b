//! The HTTP header `Retry-After` (RFC 9110 §10.2.3).

use std::time::Duration;

use crate::{InvalidValue, parse_time};

/// Parses `Retry-After` as the time to wait. The seconds can have a fraction, which many servers send.
///
/// A date is compared with `response_date`, the header `Date`, because the server's clock may be wrong. Without that header, it is
/// compared with `now_ms`.
///
/// # Errors
/// The text is neither a number of seconds nor a date that is known to be in the future. The caller then chooses its own delay.
pub fn parse_retry_after(
    text: &str,
    response_date: Option<&str>,
    now_ms: Option<u64>,
) -> Result<Duration, InvalidValue> {
    let until_date = || {
        let now_ms = response_date.and_then(|date| parse_time(date).ok()).or(now_ms)?;
        parse_time(text).ok()?.checked_sub(now_ms).map(Duration::from_millis)
    };
    let number = Some(text.trim()).filter(|text| text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'.')));
    let seconds = number.and_then(|number| Duration::try_from_secs_f64(number.parse().ok()?).ok());
    seconds.or_else(until_date).ok_or_else(|| InvalidValue::new(text, "a number of seconds or a future date"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_can_have_a_fraction() {
        let parse = |text| parse_retry_after(text, None, None).ok();
        assert_eq!(["1.5", "0.25", "2.0"].map(parse), [1500, 250, 2000].map(Duration::from_millis).map(Some));
        assert_eq!(["", ".", "-1.5", "1.2.3", "NaN", "inf", "1e3"].map(parse), [None; 7]);
    }

    #[test]
    fn a_date_counts_from_the_response_or_else_from_now() {
        let date = Some("Thu, 01 Jan 1970 00:00:05 GMT");
        let later = "Thu, 01 Jan 1970 00:00:30 GMT";
        for (text, date, now_ms, seconds) in [
            (" 120", None, None, Some(120)),
            (later, date, Some(20_000), Some(25)),
            (later, None, Some(20_000), Some(10)),
            (later, None, Some(40_000), None),
            (later, None, None, None),
            ("soon", date, None, None),
        ] {
            assert_eq!(
                parse_retry_after(text, date, now_ms).ok(),
                seconds.map(Duration::from_secs),
                "{text}"
            );
        }
    }
}
