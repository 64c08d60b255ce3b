//! Timestamps, durations and time zones, as .NET reads and writes them in the `en-US` locale.
//!
//! The public functions use milliseconds since 1970. Nothing here reads a clock.

mod format;
mod parse;
mod pattern;
pub(crate) mod span;

use jiff::civil::{DateTime, date};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Span};

use crate::error::{Result, quoted, suggestion};

/// A tick is 100 ns, the precision of timestamps in the language.
pub const TICKS_PER_MS: i64 = 10_000;
const TICKS_PER_SECOND: i64 = 1000 * TICKS_PER_MS;
const YEAR_1: DateTime = date(1, 1, 1).at(0, 0, 0, 0);
const YEAR_1970: DateTime = date(1970, 1, 1).at(0, 0, 0, 0);
const OUT_OF_RANGE: &str = "the time is outside the years 1 to 9999";

/// Parses a timestamp. One without a zone is in UTC.
pub fn parse_ms(text: &str) -> Result<i64> {
    Time::parse(text).map(Time::unix_ms)
}

/// Like [`parse_ms`], in ticks since 1970.
pub fn parse_ticks(text: &str) -> Result<i64> {
    Ok((Time::parse(text)?.civil.duration_since(YEAR_1970).as_nanos() / 100) as i64)
}

/// Parses a timestamp. One without a zone is a local time of `zone`.
pub fn parse_ms_in(text: &str, zone: &TimeZone) -> Result<i64> {
    Time::parse(text)?.convert(zone, &TimeZone::UTC).map(Time::unix_ms)
}

/// Writes a time as `2026-01-31T08:00:00.0000000Z`. Times outside the years 1 to 9999 become the nearest time inside.
pub fn format_ms(ms: i64) -> String {
    let civil = YEAR_1970.saturating_add(SignedDuration::from_millis(ms)).max(YEAR_1);
    format!("{civil:.7}Z")
}

/// Adds a number of units from `Second` to `Year`.
pub fn add_ms(ms: i64, count: i64, unit: &str) -> Result<i64> {
    Time::from_unix_ticks(ms.saturating_mul(TICKS_PER_MS))?.add(count, unit).map(Time::unix_ms)
}

/// Parses an ISO 8601 duration such as `PT1H30M`. A month has 30 days, and a year 365.
pub fn duration_ms(text: &str) -> Result<u64> {
    let total = || {
        let span = jiff::fmt::temporal::SpanParser::new()
            .parse_span(text.trim())
            .ok()
            .filter(|span| !span.is_negative())?;
        let days = i64::from(span.get_years()) * 365
            + i64::from(span.get_months()) * 30
            + i64::from(span.get_weeks()) * 7
            + i64::from(span.get_days());
        let minutes = (days * 24 + i64::from(span.get_hours())) * 60 + span.get_minutes();
        u64::try_from((minutes * 60 + span.get_seconds()) * 1000 + span.get_milliseconds()).ok()
    };
    total().ok_or_else(|| {
        format!("{} is not an ISO 8601 duration such as PT30S, PT1H or P2D", quoted(text)).into()
    })
}

/// The time zone with this Windows name (`Pacific Standard Time`) or IANA name (`America/Los_Angeles`), in any case.
pub fn zone(name: &str) -> Result<TimeZone> {
    let name = name.trim();
    if name.eq_ignore_ascii_case("UTC") {
        return Ok(TimeZone::UTC);
    }
    let iana = windows_zones()
        .find(|(windows, _)| windows.eq_ignore_ascii_case(name))
        .map_or(name, |(_, iana)| iana);
    TimeZone::get(iana).map_err(|_| {
        format!(
            "there is no time zone {}{}",
            quoted(name),
            suggestion(name, windows_zones().map(|(windows, _)| windows))
        )
        .into()
    })
}

fn windows_zones() -> impl Iterator<Item = (&'static str, &'static str)> {
    include_str!("time/windows_zones.txt").lines().filter_map(|line| line.split_once('='))
}

/// A date and time in the years 1 to 9999.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Time {
    pub civil: DateTime,
    pub suffix: Suffix,
}

/// How a timestamp names its zone. Results keep the form of their input.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Suffix {
    None,
    Z,
    /// The input had an offset. It has been converted to UTC, and is written with `+00:00`.
    Offset,
}

impl Time {
    fn new(civil: Result<DateTime, jiff::Error>, suffix: Suffix) -> Result<Self> {
        Ok(Self { civil: civil.ok().filter(|civil| *civil >= YEAR_1).ok_or(OUT_OF_RANGE)?, suffix })
    }

    pub fn from_unix_ticks(ticks: i64) -> Result<Self> {
        let since_1970 =
            SignedDuration::new(ticks / TICKS_PER_SECOND, (ticks % TICKS_PER_SECOND * 100) as i32);
        Self::new(YEAR_1970.checked_add(since_1970), Suffix::Z)
    }

    fn unix_ms(self) -> i64 {
        self.civil.duration_since(YEAR_1970).as_millis() as i64
    }

    /// Units of 100 ns since the year 1.
    pub fn ticks(self) -> i64 {
        (self.civil.duration_since(YEAR_1).as_nanos() / 100) as i64
    }

    pub fn add(self, count: i64, unit: &str) -> Result<Self> {
        let span = match unit.trim().to_ascii_lowercase().trim_end_matches('s') {
            "second" => Span::new().try_seconds(count),
            "minute" => Span::new().try_minutes(count),
            "hour" => Span::new().try_hours(count),
            "day" => Span::new().try_days(count),
            "week" => Span::new().try_weeks(count),
            "month" => Span::new().try_months(count),
            "year" => Span::new().try_years(count),
            _ => {
                return Err(format!(
                    "{} is not a time unit; use Second, Minute, Hour, Day, Week, Month or Year",
                    quoted(unit)
                )
                .into());
            }
        };
        Self::new(span.and_then(|span| self.civil.checked_add(span)), self.suffix)
    }

    /// The local time in `to`. `from` applies only to a time without a zone of its own.
    pub fn convert(self, from: &TimeZone, to: &TimeZone) -> Result<Self> {
        let instant = if self.suffix == Suffix::None {
            from.to_timestamp(self.civil)
        } else {
            TimeZone::UTC.to_timestamp(self.civil)
        };
        Self::new(
            instant.map(|instant| to.to_datetime(instant)),
            if *to == TimeZone::UTC { Suffix::Z } else { Suffix::None },
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_windows_zone_has_rules() {
        assert!(windows_zones().count() > 130);
        for (name, _) in windows_zones() {
            zone(name).unwrap();
        }
    }
}
