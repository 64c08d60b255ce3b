//! The written forms of a time: ISO 8601, HTTP dates, other common forms, and .NET's patterns.

use jiff::SignedDuration;
use jiff::civil::{self, Date, DateTime};
use jiff::fmt::temporal::{Pieces, PiecesOffset};

use super::pattern::{self, DAYS, MONTHS, Token};

/// The first pattern that matches is used, so a pattern precedes its own prefixes.
const DATES: &[&str] = &[
    "yyyy-M-d",
    "yyyy/M/d",
    "yyyy.M.d",
    "d MMM yyyy",
    "d MMM yy",
    "d-MMM-yyyy",
    "MMM d, yyyy",
    "MMM d yyyy",
    "MMM yyyy",
    "yyyy-M",
];
const DAY_FIRST: &[&str] = &["d/M/yyyy", "d-M-yyyy", "d.M.yyyy", "d/M/yy", "d-M-yy", "d.M.yy"];
/// A date with dots begins with the day almost everywhere.
const MONTH_FIRST: &[&str] = &["M/d/yyyy", "M-d-yyyy", "M/d/yy", "M-d-yy"];

/// The obsolete forms of an HTTP date, which a recipient must accept (RFC 9110 §5.6.7).
const OLD_HTTP_DATES: [&str; 2] = ["dddd, dd-MMM-yy HH:mm:ss 'GMT'", "ddd MMM d HH:mm:ss yyyy"];

/// The meaning of a date such as `07/01/2026`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DateOrder {
    /// It is January 7.
    DayFirst,
    /// It is July 1.
    MonthFirst,
}

/// Why a text isn't read as a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.reason())]
pub enum InvalidTime {
    /// It has no known form, or the calendar doesn't have its date.
    Unknown,
    /// Its date begins with the day or the month. `13/01/2026` counts too, so that a format doesn't work only on some days.
    AmbiguousDate,
    /// It names a zone other than UTC. A name such as `CST` stands for several offsets.
    ZoneName,
    /// It is a number outside the range of Unix times.
    NoUnixTime,
    /// It is a local time that the zone's clocks skip.
    Skipped,
}

impl InvalidTime {
    /// The cause and its remedy, as a clause for a dead letter.
    pub fn reason(self) -> &'static str {
        match self {
            InvalidTime::Unknown => "it is neither a time such as 2026-01-31T08:00:00Z nor a Unix time",
            InvalidTime::AmbiguousDate => {
                "its date is ambiguous, because it can begin with the day or the month: send ISO 8601, \
                 or select TO_UTC(time, zone, 'dayFirst') or 'monthFirst'"
            }
            InvalidTime::ZoneName => {
                "the name of its time zone is ambiguous: send an offset such as +02:00, or select TO_UTC with the zone of that name"
            }
            InvalidTime::NoUnixTime => {
                "the number is not a Unix time between the years 2000 and 2262: for other years, select FROM_UNIXTIME with a unit"
            }
            InvalidTime::Skipped => "the time zone skips this local time, because its clocks are set forward",
        }
    }

    /// A description of a valid time, for a flag or a field.
    pub(super) fn expected(self) -> &'static str {
        match self {
            InvalidTime::AmbiguousDate => "a time that begins with the year, such as 2026-01-31T08:00:00Z",
            InvalidTime::ZoneName => "a time in UTC or with an offset, such as 2026-01-31T09:00:00+01:00",
            _ => "a time such as 2026-01-31T08:00:00Z",
        }
    }
}

/// How a timestamp names its zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suffix {
    /// It names no zone.
    None,
    /// `Z`, `GMT`, `UTC` or `UT`.
    Z,
    /// An offset such as `+01:00`.
    Offset,
}

/// A time as its text states it.
#[derive(Clone, Copy)]
pub(super) struct Written {
    pub(super) local: DateTime,
    /// It is zero if the text has no offset.
    pub(super) offset: SignedDuration,
    pub(super) suffix: Suffix,
}

pub(super) fn parse(text: &str, order: Option<DateOrder>) -> Result<Written, InvalidTime> {
    let text = text.trim();
    // Messages carry their times in this form, so it is tried first and allocates nothing.
    Pieces::parse(text).map_or_else(|_| common_form(text, order), |pieces| iso_8601(&pieces))
}

fn iso_8601(pieces: &Pieces<'_>) -> Result<Written, InvalidTime> {
    let local = pieces.date().to_datetime(pieces.time().unwrap_or(civil::Time::midnight()));
    let (seconds, suffix) = match pieces.offset() {
        None if pieces.time_zone_annotation().is_some() => return Err(InvalidTime::ZoneName),
        None => (0, Suffix::None),
        Some(PiecesOffset::Zulu) => (0, Suffix::Z),
        Some(offset) => (offset.to_numeric_offset().seconds(), Suffix::Offset),
    };
    Ok(Written { local, offset: SignedDuration::from_secs(seconds.into()), suffix })
}

fn common_form(text: &str, order: Option<DateOrder>) -> Result<Written, InvalidTime> {
    let mut reader = Reader { rest: text, ..Reader::default() };
    reader.any(&["ddd, ", "ddd "]);
    if !reader.any(DATES) {
        if !reader.any(if order == Some(DateOrder::MonthFirst) { MONTH_FIRST } else { DAY_FIRST }) {
            let old = OLD_HTTP_DATES.iter().find_map(|pattern| exact(text, pattern, Date::ZERO));
            return old.ok_or(InvalidTime::Unknown);
        }
        order.ok_or(InvalidTime::AmbiguousDate)?;
    }
    if reader.any(&["TH:m", " H:m", ", H:m"]) {
        reader.any(&[":s.F", ":s,F", ":s"]);
        reader.any(&[" tt", "tt"]);
    }
    let before_zone = reader.rest;
    reader.any(&[" K", "K"]);
    // Mail programs and JavaScript add the zone's name to its offset, in parentheses.
    let has_zone = reader.utc || reader.offset_minutes.is_some();
    if has_zone && reader.rest.starts_with(" (") && reader.rest.ends_with(')') {
        reader.rest = "";
    }
    let is_name = |word: &str| word.starts_with(|c: char| c.is_ascii_alphabetic());
    if !reader.rest.is_empty() && before_zone.strip_prefix(' ').is_some_and(is_name) {
        return Err(InvalidTime::ZoneName);
    }
    reader.finish(Date::ZERO).ok_or(InvalidTime::Unknown)
}

pub(super) fn exact(text: &str, pattern: &str, today: Date) -> Option<Written> {
    Reader { rest: text, ..Reader::default() }.read(pattern)?.finish(today)
}

/// The fields that have been read, and the text after them.
#[derive(Clone, Copy, Default)]
struct Reader<'a> {
    rest: &'a str,
    year: Option<i16>,
    month: Option<i8>,
    day: Option<i8>,
    hour: i8,
    minute: i8,
    second: i8,
    nanosecond: i32,
    afternoon: Option<bool>,
    utc: bool,
    offset_minutes: Option<i64>,
}

impl Reader<'_> {
    /// Reads the first pattern that matches, or nothing.
    fn any(&mut self, patterns: &[&str]) -> bool {
        let matched = patterns.iter().find_map(|pattern| self.read(pattern));
        *self = matched.unwrap_or(*self);
        matched.is_some()
    }

    fn read(mut self, pattern: &str) -> Option<Self> {
        for token in pattern::tokens(pattern) {
            match token {
                Token::Literal(" ") => self.rest = self.rest.strip_prefix(char::is_whitespace)?.trim_start(),
                Token::Literal(text) => {
                    self.word([text])?;
                    self.utc |= matches!(text, "Z" | "GMT");
                }
                Token::Field(letter, count) => self.field(letter, count)?,
            }
        }
        Some(self)
    }

    fn field(&mut self, letter: char, count: usize) -> Option<()> {
        let width = count.min(2);
        match (letter, count) {
            ('y', ..=2) => self.year = Some((self.number::<i16>(width, 2)? + 50) % 100 + 1950),
            ('y', _) => self.year = Some(self.number(4, 4)?),
            ('M', ..=2) => self.month = Some(self.number(width, 2)?),
            ('M', _) => self.month = Some(self.name(&MONTHS)? as i8 + 1),
            ('d', ..=2) => self.day = Some(self.number(width, 2)?),
            ('d', _) => _ = self.name(&DAYS)?,
            ('H' | 'h', _) => self.hour = self.number(width, 2)?,
            ('m', _) => self.minute = self.number(width, 2)?,
            ('s', _) => self.second = self.number(width, 2)?,
            ('f' | 'F', _) => {
                let digits =
                    if letter == 'f' { self.digits(count, count) } else { self.digits(0, usize::MAX) }?;
                self.nanosecond = format!("{digits:0<9.9}").parse().ok()?;
            }
            ('t', _) => self.afternoon = Some(self.word([&"AM"[..width], &"PM"[..width]])? == 1),
            ('g', _) => _ = self.word(["A.D.", "AD"])?,
            _ => self.zone()?,
        }
        Some(())
    }

    fn zone(&mut self) -> Option<()> {
        self.utc |= self.word(["Z", "GMT", "UTC", "UT"]).is_some();
        if let Some(sign) = self.word(["+", "-"]) {
            let hours = self.number::<i64>(1, 2).filter(|hours| *hours <= 14)?;
            self.word([":"]);
            let minutes = Some(self.number::<i64>(2, 2).unwrap_or(0)).filter(|minutes| *minutes < 60)?;
            self.offset_minutes = Some((hours * 60 + minutes) * [1, -1][sign]);
        }
        Some(())
    }

    /// Skips the first of `words` that is next, in any case, and returns its index.
    fn word<'w>(&mut self, words: impl IntoIterator<Item = &'w str>) -> Option<usize> {
        let is_next =
            |word: &str| self.rest.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word));
        let (index, word) = words.into_iter().enumerate().find(|(_, word)| is_next(word))?;
        self.rest = &self.rest[word.len()..];
        Some(index)
    }

    fn name(&mut self, names: &[&str]) -> Option<usize> {
        self.word(names.iter().copied()).or_else(|| self.word(names.iter().map(|name| &name[..3])))
    }

    fn digits(&mut self, min: usize, max: usize) -> Option<&str> {
        let (digits, rest) =
            self.rest.split_at(self.rest.bytes().take(max).take_while(u8::is_ascii_digit).count());
        if digits.len() < min {
            return None;
        }
        self.rest = rest;
        Some(digits)
    }

    fn number<T: std::str::FromStr>(&mut self, min: usize, max: usize) -> Option<T> {
        self.digits(min, max)?.parse().ok()
    }

    fn finish(self, today: Date) -> Option<Written> {
        let hour = match (self.afternoon, self.hour) {
            (Some(true), ..12) => self.hour + 12,
            (Some(false), 12) => 0,
            (Some(false), 13..) => return None,
            _ => self.hour,
        };
        let (month, day) = match (self.year, self.month, self.day) {
            (None, None, None) => (today.month(), today.day()),
            (_, month, day) => (month.unwrap_or(1), day.unwrap_or(1)),
        };
        let civil = DateTime::new(
            self.year.unwrap_or(today.year()),
            month,
            day,
            hour,
            self.minute,
            self.second,
            self.nanosecond,
        );
        let local = civil.ok().filter(|_| self.rest.is_empty())?;
        let suffix = match self.offset_minutes {
            Some(_) => Suffix::Offset,
            None if self.utc => Suffix::Z,
            None => Suffix::None,
        };
        Some(Written { local, offset: SignedDuration::from_mins(self.offset_minutes.unwrap_or(0)), suffix })
    }
}
