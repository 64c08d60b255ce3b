//! Points in time. [`TimeReader`] reads the times that people and devices write, and refuses a text with two meanings.
//!
//! [`ParsedTime`] and [`parse_dotnet_time`] read a time as .NET does, for Azure's own languages and protocols.

mod dotnet;
mod forms;
pub mod pattern;
#[cfg(test)]
mod tests;

use jiff::SignedDuration;
use jiff::civil::{self, DateTime};
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};

pub use self::dotnet::{ParsedTime, parse_dotnet_time};
pub use self::forms::{DateOrder, InvalidTime, Suffix};
use crate::{Decimal, InvalidValue};

const YEAR_1970: DateTime = civil::date(1970, 1, 1).at(0, 0, 0, 0);
/// A smaller number is more likely an uptime or a counter than a Unix time.
const YEAR_2000_NANOS: i64 = 946_684_800_000_000_000;
const NANOS_PER_MS: i128 = 1_000_000;
/// A skipped local time is accepted within this distance from its arrival.
const SKIPPED_DISTANCE_MAX: SignedDuration = SignedDuration::from_mins(30);

/// Parses a time as milliseconds since 1970, with the default [`TimeReader`].
///
/// # Errors
/// Those of [`TimeReader::read`], and a time before 1970.
pub fn parse_time(text: &str) -> Result<u64, InvalidValue> {
    in_utc(text)?.unix_ms().ok_or_else(|| InvalidValue::new(text, "a time from 1970 on"))
}

/// Like [`parse_time`], but a time before 1970 becomes 0.
///
/// # Errors
/// Those of [`TimeReader::read`].
pub fn parse_time_saturating(text: &str) -> Result<u64, InvalidValue> {
    Ok(in_utc(text)?.unix_ms().unwrap_or(0))
}

fn in_utc(text: &str) -> Result<Time, InvalidValue> {
    TimeReader::default().read(text, 0).map_err(|error| InvalidValue::new(text, error.expected()))
}

/// Whether the text has the form of a date such as `20260131`.
pub fn is_compact_date(text: &str) -> bool {
    let text = text.trim();
    text.len() == 8 && matches!(text.parse::<u32>(), Ok(19_000_101..=21_991_231))
}

/// A time with its full precision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Time {
    /// The date and time in UTC.
    pub utc: DateTime,
    /// The date and time in the text. For a Unix time, it equals `utc`.
    pub written: DateTime,
    /// Whether the text has an offset, names UTC, or is a Unix time.
    pub has_offset: bool,
}

impl Time {
    /// The time at this many nanoseconds since 1970. Returns `None` outside the years 1 to 9999.
    pub fn from_unix_nanos(nanos: i128) -> Option<Time> {
        let seconds = i64::try_from(nanos / 1_000_000_000).ok()?;
        let since_1970 = SignedDuration::new(seconds, (nanos % 1_000_000_000) as i32);
        let utc = YEAR_1970.checked_add(since_1970).ok().filter(|utc| utc.year() >= 1)?;
        Some(Time { utc, written: utc, has_offset: true })
    }

    /// The nanoseconds since 1970.
    pub fn unix_nanos(self) -> i128 {
        self.utc.duration_since(YEAR_1970).as_nanos()
    }

    /// The milliseconds since 1970, or `None` for an earlier time.
    pub fn unix_ms(self) -> Option<u64> {
        self.unix_nanos().div_euclid(NANOS_PER_MS).try_into().ok()
    }
}

/// The parser of times. Its fields supply what a text doesn't state.
#[derive(Clone, Debug, Default)]
pub struct TimeReader {
    /// The zone of times without an offset. The default is UTC.
    pub zone: Option<TimeZone>,
    /// The meaning of dates such as `07/01/2026`. By default, they are refused.
    pub date_order: Option<DateOrder>,
}

impl TimeReader {
    /// Reads a written time, a date such as `20260701`, or a Unix time. A date alone means its midnight.
    ///
    /// `near_ms` is when the text has arrived. If the zone's clocks show a local time twice, the nearer instant counts.
    ///
    /// # Errors
    /// The text isn't a time, or can stand for several times.
    pub fn read(&self, text: &str, near_ms: u64) -> Result<Time, InvalidTime> {
        self.read_with(text, || near_ms)
    }

    /// Like [`TimeReader::read`]. It calls `near_ms` only for a local time that is repeated or skipped.
    ///
    /// # Errors
    /// As [`TimeReader::read`].
    pub fn read_with(&self, text: &str, near_ms: impl FnOnce() -> u64) -> Result<Time, InvalidTime> {
        if let Some(number) = Decimal::parse(text).filter(|_| !is_compact_date(text)) {
            return unix_time(number).ok_or(InvalidTime::NoUnixTime);
        }
        let found = match forms::parse(text, self.date_order) {
            Err(InvalidTime::ZoneName) => return self.with_abbreviation(text).ok_or(InvalidTime::ZoneName),
            found => found?,
        };
        let has_offset = found.suffix != Suffix::None;
        let offset = match &self.zone {
            Some(zone) if !has_offset => local_offset(zone, found.local, near_ms)?,
            _ => found.offset,
        };
        let utc = found.local.checked_sub(offset).map_err(|_| InvalidTime::Unknown)?;
        Ok(Time { utc, written: found.local, has_offset })
    }

    /// A time that ends in the abbreviation which the reader's zone has at that time, such as `CEST` in Berlin.
    fn with_abbreviation(&self, text: &str) -> Option<Time> {
        let (zone, (rest, name)) = (self.zone.as_ref()?, text.trim().rsplit_once(' ')?);
        let local =
            forms::parse(rest, self.date_order).ok().filter(|found| found.suffix == Suffix::None)?.local;
        let instants =
            [zone.to_ambiguous_timestamp(local).earlier(), zone.to_ambiguous_timestamp(local).later()];
        let instant = instants.into_iter().flatten().find(|instant| {
            zone.to_datetime(*instant) == local && zone.to_offset_info(*instant).abbreviation() == name
        })?;
        Some(Time { utc: Offset::UTC.to_datetime(instant), written: local, has_offset: true })
    }
}

/// The size of the number tells whether it has seconds, milliseconds, microseconds or nanoseconds.
fn unix_time(number: Decimal<'_>) -> Option<Time> {
    let power = match number.times_power_of_ten(0)? {
        ..100_000_000_000 => 9,
        100_000_000_000..100_000_000_000_000 => 6,
        100_000_000_000_000..100_000_000_000_000_000 => 3,
        _ => 0,
    };
    let nanos =
        i64::try_from(number.times_power_of_ten(power)?).ok().filter(|nanos| *nanos >= YEAR_2000_NANOS)?;
    Time::from_unix_nanos(nanos.into())
}

fn local_offset(
    zone: &TimeZone,
    local: DateTime,
    near_ms: impl FnOnce() -> u64,
) -> Result<SignedDuration, InvalidTime> {
    let duration = |offset: Offset| SignedDuration::from_secs(offset.seconds().into());
    let (before, after, is_skipped) = match zone.to_ambiguous_timestamp(local).offset() {
        AmbiguousOffset::Unambiguous { offset } => return Ok(duration(offset)),
        AmbiguousOffset::Fold { before, after } => (duration(before), duration(after), false),
        AmbiguousOffset::Gap { before, after } => (duration(before), duration(after), true),
    };
    let near_nanos = i128::from(near_ms()) * NANOS_PER_MS;
    let distance = |offset: SignedDuration| {
        (local.duration_since(YEAR_1970).as_nanos() - offset.as_nanos() - near_nanos).abs()
    };
    let nearer = if distance(before) <= distance(after) { before } else { after };
    // A clock that changes its offset a little late or early shows a skipped time. Only a prompt arrival proves that.
    if is_skipped && distance(nearer) > SKIPPED_DISTANCE_MAX.as_nanos() {
        return Err(InvalidTime::Skipped);
    }
    Ok(nearer)
}
