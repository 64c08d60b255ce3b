//! Timestamps and time zones, as .NET reads and writes them in the `en-US` locale.
//!
//! The public functions use milliseconds since 1970. Nothing here reads a clock.

mod format;
mod pattern;
pub(crate) mod span;

use fleetline_values::time::{ParsedTime, Suffix};
use jiff::civil::{Date, DateTime, date};
use jiff::tz::{AmbiguousTimestamp, TimeZone};
use jiff::{SignedDuration, Span, Timestamp};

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

/// Parses a timestamp. One without a zone is a local time of `zone`. If that occurs twice, the first time counts.
pub fn parse_ms_in(text: &str, zone: &TimeZone) -> Result<i64> {
    Time::parse(text)?.convert_with(zone, &TimeZone::UTC, AmbiguousTimestamp::compatible).map(Time::unix_ms)
}

/// Writes a time as `2026-01-31T08:00:00.0000000Z`. Times outside the years 1 to 9999 become the nearest time inside.
pub fn format_ms(ms: i64) -> String {
    let civil = YEAR_1970.saturating_add(SignedDuration::from_millis(ms)).max(YEAR_1);
    format!("{civil:.7}Z")
}

/// Writes a timestamp in a .NET format, such as `yyyy-MM-dd`. One with an offset is converted to UTC.
pub fn reformat(text: &str, format: &str) -> Result<String> {
    Time::parse(text)?.format(format)
}

/// Adds a number of units from `Second` to `Year`.
pub fn add_ms(ms: i64, count: i64, unit: &str) -> Result<i64> {
    Time::from_unix_ticks(ms.saturating_mul(TICKS_PER_MS))?.add(count, unit).map(Time::unix_ms)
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
    /// Results keep the form of their input. A time with an offset has been converted to UTC, and is written with `+00:00`.
    pub suffix: Suffix,
}

impl Time {
    fn new(civil: Result<DateTime, jiff::Error>, suffix: Suffix) -> Result<Self> {
        Ok(Self { civil: civil.ok().filter(|civil| *civil >= YEAR_1).ok_or(OUT_OF_RANGE)?, suffix })
    }

    /// Drops the digits below a tick.
    fn from_parsed(ParsedTime { civil, suffix }: ParsedTime) -> Option<Self> {
        let below_tick = SignedDuration::new(0, civil.subsec_nanosecond() % 100);
        Self::new(civil.checked_sub(below_tick), suffix).ok()
    }

    pub fn parse(text: &str) -> Result<Self> {
        ParsedTime::parse(text).ok().and_then(Self::from_parsed).ok_or_else(|| {
            format!(
                "{} is not a valid timestamp such as 2026-01-31T08:00:00Z or 01/31/2026 08:00:00",
                quoted(text)
            )
            .into()
        })
    }

    /// A format without a date or a year takes them from `today`.
    pub fn parse_exact(text: &str, format: &str, today: Date) -> Result<Self> {
        let parsed = ParsedTime::parse_exact(text, pattern::expand(format)?, today);
        parsed.ok().and_then(Self::from_parsed).ok_or_else(|| {
            format!("{} is not a valid timestamp in the format {}", quoted(text), quoted(format)).into()
        })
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
    ///
    /// A local time that occurs twice is in standard time, as in .NET. That is its second occurrence.
    pub fn convert(self, from: &TimeZone, to: &TimeZone) -> Result<Self> {
        self.convert_with(from, to, AmbiguousTimestamp::later)
    }

    fn convert_with(
        self,
        from: &TimeZone,
        to: &TimeZone,
        choose: fn(AmbiguousTimestamp) -> Result<Timestamp, jiff::Error>,
    ) -> Result<Self> {
        let instant = if self.suffix == Suffix::None {
            choose(from.to_ambiguous_timestamp(self.civil))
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
