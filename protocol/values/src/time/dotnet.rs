//! Times as .NET reads them in the `en-US` locale, where a date such as `07/01/2026` begins with the month.

use jiff::SignedDuration;
use jiff::civil::{self, Date, DateTime};
use jiff::fmt::rfc2822::DateTimeParser;

use super::forms::{self, DateOrder, Suffix, Written};
use crate::InvalidValue;

/// Parses a time in one of Azure's protocols as milliseconds since 1970. A time without an offset is in UTC.
///
/// # Errors
/// Those of [`ParsedTime::parse`], and a time before 1970.
pub fn parse_dotnet_time(text: &str) -> Result<u64, InvalidValue> {
    let since_1970 = ParsedTime::parse(text)?.civil.duration_since(civil::date(1970, 1, 1).at(0, 0, 0, 0));
    let ms = since_1970.as_nanos().div_euclid(1_000_000);
    u64::try_from(ms).map_err(|_| InvalidValue::new(text, "a time from 1970 on"))
}

/// A time in a workflow's expression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParsedTime {
    /// The date and time, in UTC if the text names a zone.
    pub civil: DateTime,
    /// How the text names its zone.
    pub suffix: Suffix,
}

impl ParsedTime {
    /// Parses a written time. A date alone means its midnight.
    ///
    /// # Errors
    /// Any other text, and a date that the calendar doesn't have.
    pub fn parse(text: &str) -> Result<ParsedTime, InvalidValue> {
        let written = forms::parse(text, Some(DateOrder::MonthFirst)).ok().or_else(|| in_us_zone(text));
        written
            .and_then(ParsedTime::of)
            .ok_or_else(|| InvalidValue::new(text, "a time such as 2026-01-31T08:00:00Z"))
    }

    /// Parses a time that has the form of a .NET [`pattern`](super::pattern). A pattern without a date or a year takes them
    /// from `today`.
    ///
    /// # Errors
    /// The text doesn't match the pattern.
    pub fn parse_exact(text: &str, pattern: &str, today: Date) -> Result<ParsedTime, InvalidValue> {
        forms::exact(text.trim(), pattern, today)
            .and_then(ParsedTime::of)
            .ok_or_else(|| InvalidValue::new(text, "a time in the given format"))
    }

    fn of(Written { local, offset, suffix }: Written) -> Option<ParsedTime> {
        Some(ParsedTime { civil: local.checked_sub(offset).ok()?, suffix })
    }
}

/// A time with one of the zones that RFC 2822 names, such as `EST`. The parser gives every unknown name the offset 0.
fn in_us_zone(text: &str) -> Option<Written> {
    let zoned = DateTimeParser::new().parse_zoned(text.trim()).ok()?;
    let offset = SignedDuration::from_secs(zoned.offset().seconds().into());
    (!offset.is_zero()).then(|| Written { local: zoned.datetime(), offset, suffix: Suffix::Offset })
}
