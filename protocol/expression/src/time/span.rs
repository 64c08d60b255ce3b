//! .NET's time spans, such as `1.02:03:04.5`, in ticks of 100 ns.

use fleetline_values::parse_signed_time_span;

use super::TICKS_PER_SECOND;
use super::pattern::{self, Token, push_fraction, push_number};
use crate::error::{Result, quoted};

pub(crate) fn parse(text: &str) -> Result<i64> {
    let span = parse_signed_time_span(text).ok();
    let ticks = span.and_then(|span| i64::try_from(span.as_nanos() / 100).ok());
    ticks.ok_or_else(|| format!("{} is not a time span such as 1.02:30:00", quoted(text)).into())
}

pub(crate) fn format(ticks: i64, format: &str) -> Result<String> {
    let (seconds, fraction) =
        ((ticks / TICKS_PER_SECOND).unsigned_abs(), (ticks % TICKS_PER_SECOND).unsigned_abs());
    let days = seconds / 86_400;
    let when = |present: bool, text: &'static str| if present { text } else { "" };
    let sign = when(ticks < 0, "-");
    let pattern = match format {
        "" | "c" | "t" | "T" => {
            [sign, when(days > 0, "d."), "hh:mm:ss", when(fraction > 0, ".fffffff")].concat()
        }
        "g" => [sign, when(days > 0, "d:"), "h:mm:ss.FFFFFFF"].concat(),
        "G" => [sign, "d:hh:mm:ss.fffffff"].concat(),
        _ => pattern::custom(format)?.to_owned(),
    };
    let mut out = String::new();
    for token in pattern::tokens(&pattern) {
        match token {
            Token::Literal(text) => out.push_str(text),
            Token::Field('d', count) => push_number(&mut out, days, count),
            Token::Field('h', count) => push_number(&mut out, seconds / 3600 % 24, count),
            Token::Field('m', count) => push_number(&mut out, seconds / 60 % 60, count),
            Token::Field('s', count) => push_number(&mut out, seconds % 60, count),
            Token::Field(letter @ ('f' | 'F'), count) => push_fraction(&mut out, letter, count, fraction),
            Token::Field(letter, _) => {
                return Err(format!("a time span has the fields d, h, m, s and f, but not {letter}").into());
            }
        }
    }
    Ok(out)
}
