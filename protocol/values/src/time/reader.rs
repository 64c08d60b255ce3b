//! Reads timestamps, by a given format or in the forms that are common in the `en-US` locale.

use jiff::SignedDuration;
use jiff::civil::{Date, DateTime};

use super::pattern::{self, DAYS, MONTHS, Token};
use super::{ParsedTime, Suffix};

/// The first pattern that matches is used, so a pattern precedes its own prefixes.
const DATES: &[&str] = &[
    "yyyy-M-d",
    "yyyy/M/d",
    "yyyy.M.d",
    "M/d/yyyy",
    "M-d-yyyy",
    "M/d/yy",
    "d MMM yyyy",
    "d-MMM-yyyy",
    "MMM d, yyyy",
    "MMM d yyyy",
    "MMM yyyy",
    "yyyy-M",
];

/// The obsolete forms of an HTTP date, which a recipient must accept (RFC 9110 §5.6.7).
const OLD_HTTP_DATES: [&str; 2] = ["dddd, dd-MMM-yy HH:mm:ss 'GMT'", "ddd MMM d HH:mm:ss yyyy"];

pub(super) fn common_forms(text: &str) -> Option<ParsedTime> {
    let mut reader = Reader { rest: text, ..Reader::default() };
    reader.any(&["ddd, ", "ddd "]);
    if !reader.any(DATES) {
        return OLD_HTTP_DATES.iter().find_map(|pattern| exact(text, pattern, Date::ZERO));
    }
    if reader.any(&["TH:m", " H:m", ", H:m"]) {
        reader.any(&[":s.F", ":s"]);
        reader.any(&[" tt", "tt"]);
    }
    reader.any(&[" K", "K"]);
    reader.finish(Date::ZERO)
}

pub(super) fn exact(text: &str, pattern: &str, today: Date) -> Option<ParsedTime> {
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
                self.nanosecond = format!("{digits:0<7.7}00").parse().ok()?;
            }
            ('t', _) => self.afternoon = Some(self.word([&"AM"[..width], &"PM"[..width]])? == 1),
            ('g', _) => _ = self.word(["A.D.", "AD"])?,
            _ => self.zone()?,
        }
        Some(())
    }

    fn zone(&mut self) -> Option<()> {
        self.utc |= self.word(["Z", "GMT", "UTC"]).is_some();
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

    fn finish(self, today: Date) -> Option<ParsedTime> {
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
        Some(match self.offset_minutes {
            Some(minutes) => {
                let civil = local.checked_sub(SignedDuration::from_mins(minutes)).ok()?;
                ParsedTime { civil, suffix: Suffix::Offset }
            }
            None => ParsedTime { civil: local, suffix: if self.utc { Suffix::Z } else { Suffix::None } },
        })
    }
}
