//! Points in time: RFC 3339 and ISO 8601, HTTP dates, and the forms that .NET writes in the `en-US` locale.

pub mod pattern;
mod reader;

use jiff::SignedDuration;
use jiff::civil::{self, Date, DateTime};
use jiff::fmt::rfc2822::DateTimeParser;
use jiff::fmt::temporal::{Pieces, PiecesOffset};
use jiff::tz::Offset;

use crate::InvalidValue;

const YEAR_1970: DateTime = civil::date(1970, 1, 1).at(0, 0, 0, 0);

/// Parses a time as milliseconds since 1970. A time without an offset is in UTC.
///
/// # Errors
/// Those of [`ParsedTime::parse`], and a time before 1970.
pub fn parse_time(text: &str) -> Result<u64, InvalidValue> {
    let ms = ParsedTime::parse(text)?.since_1970().as_nanos().div_euclid(1_000_000);
    u64::try_from(ms).map_err(|_| InvalidValue::new(text, "a time from 1970 on"))
}

/// Like [`parse_time`], but a time before 1970 becomes 0.
///
/// # Errors
/// Those of [`ParsedTime::parse`].
pub fn parse_time_saturating(text: &str) -> Result<u64, InvalidValue> {
    Ok(u64::try_from(ParsedTime::parse(text)?.since_1970().as_millis()).unwrap_or(0))
}

/// A time with its full precision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParsedTime {
    /// The date and time, in UTC if the text names a zone.
    pub civil: DateTime,
    /// How the text names its zone.
    pub suffix: Suffix,
}

/// How a timestamp names its zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suffix {
    /// It names no zone.
    None,
    /// `Z`, `GMT` or `UTC`.
    Z,
    /// An offset such as `+01:00`.
    Offset,
}

impl ParsedTime {
    /// Parses a time in any known form. A date alone means its midnight.
    ///
    /// # Errors
    /// Any other text, and a date that the calendar doesn't have.
    pub fn parse(text: &str) -> Result<ParsedTime, InvalidValue> {
        let trimmed = text.trim();
        iso_8601(trimmed)
            .or_else(|| reader::common_forms(trimmed))
            .or_else(|| rfc_2822(trimmed))
            .ok_or_else(|| InvalidValue::new(text, "a time such as 2026-01-31T08:00:00Z"))
    }

    /// Parses a time that has the form of a .NET [`pattern`]. A pattern without a date or a year takes them from `today`.
    ///
    /// # Errors
    /// The text doesn't match the pattern.
    pub fn parse_exact(text: &str, pattern: &str, today: Date) -> Result<ParsedTime, InvalidValue> {
        reader::exact(text.trim(), pattern, today)
            .ok_or_else(|| InvalidValue::new(text, "a time in the given format"))
    }

    /// The time since 1970. A time without a zone counts as UTC.
    pub fn since_1970(self) -> SignedDuration {
        self.civil.duration_since(YEAR_1970)
    }
}

/// Messages carry their times in this form, so it is tried first and allocates nothing.
fn iso_8601(text: &str) -> Option<ParsedTime> {
    let pieces = Pieces::parse(text).ok()?;
    let local = pieces.date().to_datetime(pieces.time().unwrap_or(civil::Time::midnight()));
    match pieces.offset() {
        // The name of a zone, as in `[Europe/Berlin]`, is not looked up.
        None if pieces.time_zone_annotation().is_some() => None,
        None => Some(ParsedTime { civil: local, suffix: Suffix::None }),
        Some(PiecesOffset::Zulu) => Some(ParsedTime { civil: local, suffix: Suffix::Z }),
        Some(offset) => {
            let offset = SignedDuration::from_secs(offset.to_numeric_offset().seconds().into());
            Some(ParsedTime { civil: local.checked_sub(offset).ok()?, suffix: Suffix::Offset })
        }
    }
}

fn rfc_2822(text: &str) -> Option<ParsedTime> {
    let instant = DateTimeParser::new().parse_timestamp(text).ok()?;
    Some(ParsedTime { civil: Offset::UTC.to_datetime(instant), suffix: Suffix::Offset })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_forms_name_the_same_time() {
        for text in [
            "2026-11-24T06:15:38Z",
            "2026-11-24T06:15:38",
            "2026-11-24 06:15:38.000",
            "2026-11-24T06:15:38.000000000000000000001Z",
            "2026-11-24T07:15:38+01:00",
            "2026-11-24T07:15:38+01:00[Europe/Berlin]",
            "2026-11-24T01:15:38-0500",
            "2026-11-24T6:15:38Z",
            "20261124T061538Z",
            "11/24/2026 7:15:38 AM +01:00",
            "Tue, 24 Nov 2026 06:15:38 GMT",
            "Tue, 24 Nov 2026 01:15:38 EST",
            "Tuesday, 24-Nov-26 06:15:38 GMT",
            "Tue Nov 24 06:15:38 2026",
        ] {
            assert_eq!(parse_time(text), Ok(1_795_500_938_000), "{text}");
        }
        assert_eq!(parse_time("1970-01-02"), Ok(86_400_000));
        assert_eq!(parse_time("9999-12-31T23:59:59.9999999Z"), Ok(253_402_300_799_999));
    }

    #[test]
    fn invalid_times() {
        for text in [
            "",
            "soon",
            "1812219605",
            "2026-02-29T00:00:00Z",
            "2026-11-24T24:00:00Z",
            "2026-11-24T06:15:38.12x",
            "2026-11-2éT06:15:38",
            "2026-11-24T06:15:38[Europe/Berlin]",
            "0001-01-01T00:00:00Z",
        ] {
            assert!(parse_time(text).is_err(), "{text}");
        }
        assert_eq!(parse_time_saturating("0001-01-01T00:00:00Z"), Ok(0));
    }
}
