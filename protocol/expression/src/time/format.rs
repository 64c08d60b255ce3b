//! Writes timestamps in .NET's formats.

use super::pattern::{self, DAYS, MONTHS, Token, push_fraction, push_number};
use super::{Suffix, Time};
use crate::error::Result;

impl Time {
    /// An empty format is the round-trip format `o`.
    pub fn format(self, format: &str) -> Result<String> {
        let mut out = String::with_capacity(32);
        for token in pattern::tokens(pattern::expand(format)?) {
            match token {
                Token::Literal(text) => out.push_str(text),
                Token::Field(letter, count) => self.push_field(&mut out, letter, count),
            }
        }
        Ok(out)
    }

    fn push_field(self, out: &mut String, letter: char, count: usize) {
        let time = self.civil;
        let width = count.min(2);
        let name = |full: &'static str| if count == 3 { &full[..3] } else { full };
        match (letter, count) {
            ('y', ..=2) => push_number(out, time.year() % 100, count),
            ('y', _) => push_number(out, time.year(), count),
            ('M', ..=2) => push_number(out, time.month(), count),
            ('M', _) => out.push_str(name(MONTHS[time.month() as usize - 1])),
            ('d', ..=2) => push_number(out, time.day(), count),
            ('d', _) => out.push_str(name(DAYS[time.weekday().to_sunday_zero_offset() as usize])),
            ('H', _) => push_number(out, time.hour(), width),
            ('h', _) => push_number(out, (time.hour() + 11) % 12 + 1, width),
            ('m', _) => push_number(out, time.minute(), width),
            ('s', _) => push_number(out, time.second(), width),
            ('f' | 'F', _) => push_fraction(out, letter, count, time.subsec_nanosecond() as u64 / 100),
            ('t', _) => out.push_str(&(if time.hour() < 12 { "AM" } else { "PM" })[..width]),
            ('g', _) => out.push_str("A.D."),
            ('K', _) if self.suffix == Suffix::None => {}
            ('K', _) if self.suffix == Suffix::Z => out.push('Z'),
            ('z', ..=2) => out.push_str(&"+00"[..=count]),
            _ => out.push_str("+00:00"),
        }
    }
}
