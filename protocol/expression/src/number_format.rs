//! .NET's numeric format strings in the `en-US` locale, for `formatNumber()`.
//!
//! Rounding works on the number's shortest decimal digits, and halves round away from zero.

use crate::error::{Result, quoted};
use crate::value::Value;

const FORMAT_BYTES_MAX: usize = 1024;

/// Formats a value that is a number.
pub(crate) fn format(number: &Value, format: &str) -> Result<String> {
    if format.len() > FORMAT_BYTES_MAX {
        return Err(format!("the format is longer than {FORMAT_BYTES_MAX} bytes").into());
    }
    if matches!(format, "" | "G" | "g" | "G0" | "R" | "r") || !number.as_f64().is_some_and(f64::is_finite) {
        return Ok(number.to_text().into_owned());
    }
    match format.as_bytes() {
        [letter, digits @ ..]
            if letter.is_ascii_alphabetic() && digits.len() <= 2 && digits.iter().all(u8::is_ascii_digit) =>
        {
            standard(number, char::from(*letter), format[1..].parse().ok()).ok_or_else(|| {
                format!("{} is not a format for {}", quoted(format), number.type_name()).into()
            })
        }
        _ => Ok(custom(Digits::of(number), format)),
    }
}

/// A letter and a precision. Most are written as the custom format that they stand for.
fn standard(number: &Value, letter: char, precision: Option<usize>) -> Option<String> {
    let mut digits = Digits::of(number);
    let zeros = |default| "0".repeat(precision.unwrap_or(default));
    let pattern = match letter {
        'C' | 'c' => format!("$#,0.{}", zeros(2)),
        'D' | 'd' => number.to_integer().map(|_| "0".repeat(precision.unwrap_or(1).max(1)))?,
        'E' | 'e' => format!("0.{}{letter}+000", zeros(6)),
        'F' | 'f' => format!("0.{}", zeros(2)),
        'N' | 'n' => format!("#,0.{}", zeros(2)),
        'P' | 'p' => format!("#,0.{}%", zeros(2)),
        'X' => return Some(format!("{:01$X}", number.to_integer()?, precision.unwrap_or(0))),
        'x' => return Some(format!("{:01$x}", number.to_integer()?, precision.unwrap_or(0))),
        'G' | 'g' => {
            let significant = precision.filter(|count| *count > 0)?;
            digits.round(significant as i32);
            let exponent = match letter {
                _ if (-3..=significant as i32).contains(&digits.point) => "",
                'G' => "E+00",
                _ => "e+00",
            };
            format!("0.{}{exponent}", "#".repeat(significant + 3))
        }
        _ => return None,
    };
    Some(custom(digits, &pattern))
}

/// The number `0.DIGITS × 10^point`. The first digit is not 0, and zero has no digits.
#[derive(Clone)]
struct Digits {
    negative: bool,
    digits: Vec<u8>,
    point: i32,
}

impl Digits {
    fn of(number: &Value) -> Self {
        let text =
            if let Value::Float(value) = number { value.to_string() } else { number.to_text().into_owned() };
        let decimals = text.split_once('.').map_or(0, |(_, fraction)| fraction.len());
        let digits: Vec<u8> =
            text.bytes().filter(u8::is_ascii_digit).skip_while(|digit| *digit == b'0').collect();
        Self { negative: text.starts_with('-'), point: digits.len() as i32 - decimals as i32, digits }
    }

    fn at(&self, index: i32) -> char {
        usize::try_from(index)
            .ok()
            .and_then(|index| self.digits.get(index))
            .map_or('0', |digit| char::from(*digit))
    }

    /// Rounds to `count` significant digits, and drops trailing zeros.
    fn round(&mut self, count: i32) {
        let up = self.at(count) >= '5';
        self.digits.truncate(count.max(0) as usize);
        while self.digits.pop_if(|digit| *digit == if up { b'9' } else { b'0' }).is_some() {}
        match self.digits.last_mut() {
            Some(last) => *last += u8::from(up),
            None if up => {
                self.digits.push(b'1');
                self.point += 1;
            }
            None => self.point = 0,
        }
    }
}

enum Part {
    Digit,
    Point,
    Exponent { letter: char, plus: bool, width: usize },
    Literal(char),
}

/// One of the sections of a custom format, which `;` separates.
#[derive(Default)]
struct Section {
    parts: Vec<Part>,
    /// The placeholders before and after the point, and how many digits are always written there.
    whole: i32,
    whole_min: i32,
    fraction: i32,
    fraction_min: i32,
    grouped: bool,
    /// The power of ten by which `%` and trailing commas scale the number.
    scale: i32,
}

impl Section {
    fn parse(format: &mut std::str::Chars<'_>) -> Self {
        let mut section = Self::default();
        let (mut after_point, mut commas) = (false, 0);
        while let Some(c) = format.next() {
            let rest = format.as_str();
            let unsigned = rest.strip_prefix(['+', '-']).unwrap_or(rest);
            match c {
                ';' => break,
                '0' | '#' if after_point => {
                    section.fraction += 1;
                    if c == '0' {
                        section.fraction_min = section.fraction;
                    }
                    section.parts.push(Part::Digit);
                }
                '0' | '#' => {
                    section.whole += 1;
                    section.whole_min += i32::from(c == '0' || section.whole_min > 0);
                    section.grouped |= std::mem::take(&mut commas) > 0;
                    section.parts.push(Part::Digit);
                }
                '.' => {
                    section.parts.extend((!std::mem::replace(&mut after_point, true)).then_some(Part::Point))
                }
                ',' => commas += i32::from(section.whole > 0 && !after_point),
                '\\' => section.parts.extend(format.next().map(Part::Literal)),
                '\'' | '"' => section.parts.extend(format.take_while(|next| *next != c).map(Part::Literal)),
                'E' | 'e' if unsigned.starts_with('0') => {
                    *format = unsigned.trim_start_matches('0').chars();
                    let width = unsigned.len() - format.as_str().len();
                    section.parts.push(Part::Exponent { letter: c, plus: rest.starts_with('+'), width });
                }
                _ => {
                    section.scale += 2 * i32::from(c == '%') + 3 * i32::from(c == '‰');
                    section.parts.push(Part::Literal(c));
                }
            }
        }
        section.scale -= 3 * commas;
        section
    }

    /// Scales and rounds the number for this section, and returns its exponent.
    fn fit(&self, number: &mut Digits) -> i32 {
        number.point += self.scale;
        if !number.digits.is_empty() && self.parts.iter().any(|part| matches!(part, Part::Exponent { .. })) {
            number.round(self.whole + self.fraction);
            return std::mem::replace(&mut number.point, self.whole) - self.whole;
        }
        number.round(number.point + self.fraction);
        0
    }

    fn write(&self, number: &Digits, exponent: i32, out: &mut String) {
        let decimals = (number.digits.len() as i32 - number.point).max(self.fraction_min);
        // Positions count down: 1 is the units digit, and 0 is the first decimal.
        let mut next = number.point.max(self.whole_min);
        let mut write_down_to = |position: i32, out: &mut String| {
            while next >= position && next > -decimals {
                out.push(number.at(number.point - next));
                out.extend((self.grouped && next > 1 && next % 3 == 1).then_some(','));
                next -= 1;
            }
        };
        let mut placeholder = self.whole;
        for part in &self.parts {
            match *part {
                Part::Digit => {
                    write_down_to(placeholder, out);
                    placeholder -= 1;
                }
                Part::Point => {
                    write_down_to(1, out);
                    out.extend((decimals > 0).then_some('.'));
                }
                Part::Exponent { letter, plus, width } => {
                    out.push(letter);
                    out.extend(if exponent < 0 { Some('-') } else { plus.then_some('+') });
                    out.push_str(&format!("{:0width$}", exponent.abs()));
                }
                Part::Literal(c) => out.push(c),
            }
        }
    }
}

/// The sections are for positive numbers, negative numbers and zero. The first stands in for a missing section.
fn custom(mut number: Digits, format: &str) -> String {
    let mut format = format.chars();
    let [positive, negative, zero] = std::array::from_fn(|_| Section::parse(&mut format));
    let has_own_sign = number.negative && !negative.parts.is_empty();
    let mut section = if has_own_sign { &negative } else { &positive };
    let exponent = section.fit(&mut number);
    let mut out = String::new();
    if number.digits.is_empty() {
        section = if zero.parts.is_empty() { &positive } else { &zero };
    } else if number.negative && !has_own_sign {
        out.push('-');
    }
    section.write(&number, exponent, &mut out);
    out
}
