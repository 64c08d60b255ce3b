//! .NET's date and time format strings, which formatting and parsing share.

pub(super) use fleetline_values::time::pattern::{DAYS, MONTHS, Token, tokens};

use crate::error::{Result, quoted};

/// A pattern's output can be several times as long as the pattern.
const PATTERN_BYTES_MAX: usize = 1024;

/// The pattern that a format stands for: a single letter is a standard format, and anything longer is a pattern.
pub(super) fn expand(format: &str) -> Result<&str> {
    Ok(match format {
        "" | "o" | "O" => "yyyy-MM-ddTHH:mm:ss.fffffffK",
        "s" => "yyyy-MM-ddTHH:mm:ss",
        "u" => "yyyy-MM-dd HH:mm:ssZ",
        "r" | "R" => "ddd, dd MMM yyyy HH:mm:ss 'GMT'",
        "d" => "M/d/yyyy",
        "D" => "dddd, MMMM d, yyyy",
        "t" => "h:mm tt",
        "T" => "h:mm:ss tt",
        "g" => "M/d/yyyy h:mm tt",
        "G" => "M/d/yyyy h:mm:ss tt",
        "f" => "dddd, MMMM d, yyyy h:mm tt",
        "F" | "U" => "dddd, MMMM d, yyyy h:mm:ss tt",
        "m" | "M" => "MMMM d",
        "y" | "Y" => "MMMM yyyy",
        _ => return custom(format),
    })
}

/// Checks a format that is not one of the standard formats.
pub(super) fn custom(format: &str) -> Result<&str> {
    if format.len() == 1 {
        Err(format!("{} is not a standard format; write % before a single field", quoted(format)).into())
    } else if format.len() > PATTERN_BYTES_MAX {
        Err(format!("the format is longer than {PATTERN_BYTES_MAX} bytes").into())
    } else if tokens(format).any(|token| matches!(token, Token::Field('f' | 'F', 8..))) {
        Err("a format can have at most 7 digits for fractions of a second".into())
    } else {
        Ok(format)
    }
}

/// Appends the first `count` of the 7 digits of `ticks`. `F` drops trailing zeros, and the point if nothing is left.
pub(super) fn push_fraction(out: &mut String, letter: char, count: usize, ticks: u64) {
    let digits = format!("{ticks:07}");
    let digits = if letter == 'F' { digits[..count].trim_end_matches('0') } else { &digits[..count] };
    if digits.is_empty() && out.ends_with('.') {
        out.pop();
    }
    out.push_str(digits);
}

pub(super) fn push_number(out: &mut String, number: impl std::fmt::Display, width: usize) {
    use std::fmt::Write;
    write!(out, "{number:0width$}").expect("writing to a string cannot fail");
}
