//! Functions on strings. Positions and lengths count UTF-16 code units, as in .NET.

use super::{Arguments, Function, MANY};
use crate::error::{Result, quoted};
use crate::value::{Value, upper_case};

pub(super) static FUNCTIONS: &[Function] = &[
    Function::new("concat", 1..=MANY, |a| Ok(a.values.iter().map(Value::to_text).collect::<String>().into())),
    Function::new("substring", 2..=3, substring),
    Function::new("slice", 2..=3, slice),
    Function::new("replace", 3..=3, replace),
    Function::new("split", 2..=2, split),
    Function::new("trim", 1..=1, |a| Ok(a.text(0)?.trim().into())),
    Function::new("trimByteOrderMark", 1..=1, trim_byte_order_mark),
    Function::new("toLower", 1..=1, |a| Ok(a.text(0)?.chars().map(lower_case).collect::<String>().into())),
    Function::new("toUpper", 1..=1, |a| Ok(upper(a, 0)?.into())),
    Function::new("startsWith", 2..=2, |a| Ok(upper(a, 0)?.starts_with(&upper(a, 1)?).into())),
    Function::new("endsWith", 2..=2, |a| Ok(upper(a, 0)?.ends_with(&upper(a, 1)?).into())),
    Function::new("indexOf", 2..=2, |a| search(a, |text, part| text.find(part))),
    Function::new("lastIndexOf", 2..=2, last_index_of),
    Function::new("nthIndexOf", 3..=3, nth_index_of),
    Function::new("utf8Length", 1..=1, |a| Ok(a.text(0)?.len().into())),
    Function::new("utf16Length", 1..=1, |a| Ok(length(a.text(0)?).into())),
    Function::new("guid", 0..=1, guid),
];

pub(super) fn length(text: &str) -> usize {
    if text.is_ascii() { text.len() } else { text.encode_utf16().count() }
}

/// Up to `count` code units from `start`. Half of a surrogate pair becomes U+FFFD.
pub(super) fn part(text: &str, start: usize, count: usize) -> Value {
    if text.is_ascii() {
        return text[start.min(text.len())..start.saturating_add(count).min(text.len())].into();
    }
    String::from_utf16_lossy(&text.encode_utf16().skip(start).take(count).collect::<Vec<_>>()).into()
}

fn lower_case(letter: char) -> char {
    let mut lower = letter.to_lowercase();
    if lower.len() == 1 { lower.next().unwrap_or(letter) } else { letter }
}

fn upper(a: &Arguments<'_>, index: usize) -> Result<String> {
    Ok(a.text(index)?.chars().map(upper_case).collect())
}

fn substring(a: &mut Arguments<'_>) -> Result<Value> {
    let (text, start) = (a.text(0)?, a.count(1)?);
    let length = length(text);
    let count = a.optional(2, Arguments::count)?.unwrap_or(length.saturating_sub(start));
    if start.saturating_add(count) > length {
        return Err(a.error(format!(
            "cannot take {count} characters at index {start} from a string of length {length}"
        )));
    }
    Ok(part(text, start, count))
}

fn slice(a: &mut Arguments<'_>) -> Result<Value> {
    let text = a.text(0)?;
    let length = length(text) as i64;
    let position = |index: i64| (if index < 0 { index + length } else { index }).clamp(0, length) as usize;
    let (start, end) =
        (position(a.integer(1)?), position(a.optional(2, Arguments::integer)?.unwrap_or(length)));
    Ok(part(text, start, end.saturating_sub(start)))
}

fn replace(a: &mut Arguments<'_>) -> Result<Value> {
    let (text, old, new) = (a.text(0)?, a.text(1)?, a.text(2)?);
    if old.is_empty() {
        return Err(a.error("cannot replace an empty string"));
    }
    a.budget.check_room(text.matches(old).count().saturating_mul(new.len()))?;
    Ok(text.replace(old, new).into())
}

fn split(a: &mut Arguments<'_>) -> Result<Value> {
    let (text, separator) = (a.text(0)?, a.text(1)?);
    if separator.is_empty() {
        return Ok(vec![a.values[0].clone()].into());
    }
    a.budget.allocate(text.len())?;
    a.budget.check_room(text.matches(separator).count() * size_of::<Value>())?;
    Ok(text.split(separator).map(Value::from).collect())
}

fn trim_byte_order_mark(a: &mut Arguments<'_>) -> Result<Value> {
    Ok(match a.values[0].as_binary() {
        Some((content_type, bytes)) => {
            Value::binary(content_type, bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&bytes))
        }
        None => a.text(0)?.trim_start_matches('\u{feff}').into(),
    })
}

/// Searches without case. `find` returns a byte offset.
fn search(a: &Arguments<'_>, find: impl FnOnce(&str, &str) -> Option<usize>) -> Result<Value> {
    let text = upper(a, 0)?;
    Ok(find(&text, &upper(a, 1)?).map_or(Value::Int(-1), |offset| length(&text[..offset]).into()))
}

fn last_index_of(a: &mut Arguments<'_>) -> Result<Value> {
    if a.text(1)?.is_empty() {
        return Ok(length(a.text(0)?).saturating_sub(1).into());
    }
    search(a, |text, part| text.rfind(part))
}

/// A negative occurrence counts from the end.
fn nth_index_of(a: &mut Arguments<'_>) -> Result<Value> {
    let occurrence = a.integer(2)?;
    let skipped = (occurrence.unsigned_abs() as usize)
        .checked_sub(1)
        .ok_or_else(|| a.error("counts occurrences from 1"))?;
    search(a, |text, part| {
        let found = if occurrence > 0 {
            text.match_indices(part).nth(skipped)
        } else {
            text.rmatch_indices(part).nth(skipped)
        };
        found.map(|(offset, _)| offset)
    })
}

/// A version 4 UUID, in one of .NET's formats.
fn guid(a: &mut Arguments<'_>) -> Result<Value> {
    let high = (a.context.random() & !0xf000) | 0x4000;
    let low = (a.context.random() >> 2) | (1 << 63);
    let hex = format!("{high:016x}{low:016x}");
    let groups = [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]];
    let text = match a.optional(0, Arguments::text)?.unwrap_or_default() {
        "" | "D" | "d" => groups.join("-"),
        "N" | "n" => groups.concat(),
        "B" | "b" => format!("{{{}}}", groups.join("-")),
        "P" | "p" => format!("({})", groups.join("-")),
        "X" | "x" => {
            let bytes = low.to_be_bytes().map(|byte| format!("{byte:#04x}"));
            format!("{{0x{},{{{}}}}}", groups[..3].join(",0x"), bytes.join(","))
        }
        other => return Err(a.error(format!("has the formats N, D, B, P and X, but not {}", quoted(other)))),
    };
    Ok(text.into())
}
