//! Arithmetic, and conversions between numbers and text.

use std::cmp::Ordering;

use rust_decimal::Decimal;

use super::{Arguments, Function, MANY};
use crate::error::{Error, Result, quoted};
use crate::number_format;
use crate::value::Value;

pub(super) static FUNCTIONS: &[Function] = &[
    Function::new("add", 2..=2, |a| arithmetic(a, i64::checked_add, Decimal::checked_add, |x, y| x + y)),
    Function::new("sub", 2..=2, |a| arithmetic(a, i64::checked_sub, Decimal::checked_sub, |x, y| x - y)),
    Function::new("mul", 2..=2, |a| arithmetic(a, i64::checked_mul, Decimal::checked_mul, |x, y| x * y)),
    Function::new("div", 2..=2, |a| arithmetic(a, i64::checked_div, Decimal::checked_div, |x, y| x / y)),
    Function::new("mod", 2..=2, |a| arithmetic(a, i64::checked_rem, Decimal::checked_rem, |x, y| x % y)),
    Function::new("pow", 2..=2, |a| Ok(number(a, 0)?.powf(number(a, 1)?).into())),
    Function::new("min", 1..=MANY, |a| extreme(a, Ordering::Less)),
    Function::new("max", 1..=MANY, |a| extreme(a, Ordering::Greater)),
    Function::new("rand", 2..=2, rand),
    Function::new("int", 1..=1, |a| {
        to_integer(&a.values[0]).map(Value::Int).ok_or_else(|| cannot_convert(a))
    }),
    Function::new("float", 1..=2, |a| {
        to_float(&a.values[0]).map(Value::Float).ok_or_else(|| cannot_convert(a))
    })
    .locale_at(1),
    Function::new("decimal", 1..=1, |a| {
        to_decimal(&a.values[0]).map(Value::Decimal).ok_or_else(|| cannot_convert(a))
    }),
    Function::new("bool", 1..=1, |a| to_bool(&a.values[0]).map(Value::Bool).ok_or_else(|| cannot_convert(a))),
    Function::new("isInt", 1..=1, |a| Ok(to_integer(&a.values[0]).is_some().into())),
    Function::new("isFloat", 1..=2, |a| a.text(0).map(|_| to_float(&a.values[0]).is_some().into()))
        .locale_at(1),
    Function::new("formatNumber", 2..=3, |a| {
        number(a, 0)?;
        number_format::format(&a.values[0], a.text(1)?).map(Value::from)
    })
    .locale_at(2),
];

fn number(a: &Arguments<'_>, index: usize) -> Result<f64> {
    a.typed(index, "a number", Value::as_f64)
}

/// Two integers give an integer. Otherwise a decimal makes the result a decimal, and a float makes it a float.
fn arithmetic(
    a: &Arguments<'_>,
    integers: fn(i64, i64) -> Option<i64>,
    decimals: fn(Decimal, Decimal) -> Option<Decimal>,
    floats: fn(f64, f64) -> f64,
) -> Result<Value> {
    let (left, right) = (number(a, 0)?, number(a, 1)?);
    let result = match (&a.values[0], &a.values[1]) {
        (Value::Int(x), Value::Int(y)) => integers(*x, *y).map(Value::Int),
        (x @ Value::Decimal(_), y) | (x, y @ Value::Decimal(_)) => {
            x.to_decimal().zip(y.to_decimal()).and_then(|(x, y)| decimals(x, y)).map(Value::Decimal)
        }
        _ => Some(floats(left, right).into()),
    };
    result.ok_or_else(|| a.error(if right == 0.0 { "cannot divide by zero" } else { "overflows" }))
}

fn extreme(a: &Arguments<'_>, wanted: Ordering) -> Result<Value> {
    let values = if let [Value::Array(items)] = a.values { items.as_slice() } else { a.values };
    if let Some(other) = values.iter().find(|value| value.as_f64().is_none()) {
        return Err(a.error(format!("needs numbers or one array of numbers, but got {}", other.type_name())));
    }
    let best =
        values.iter().reduce(|best, value| if value.compare(best) == Some(wanted) { value } else { best });
    let best = best.ok_or_else(|| a.error("got an empty array"))?;
    if values.iter().any(|value| matches!(value, Value::Decimal(_))) {
        best.to_decimal().map(Value::Decimal).ok_or_else(|| a.error("overflows"))
    } else if values.iter().any(|value| matches!(value, Value::Float(_))) {
        Ok(best.as_f64().into())
    } else {
        Ok(best.clone())
    }
}

fn rand(a: &mut Arguments<'_>) -> Result<Value> {
    let (min, max) = (a.integer(0)?, a.integer(1)?);
    if min > max {
        return Err(a.error(format!("got the minimum {min}, which is above the maximum {max}")));
    }
    Ok(min.wrapping_add_unsigned(a.context.random() % max.abs_diff(min).max(1)).into())
}

fn cannot_convert(a: &Arguments<'_>) -> Error {
    a.error(match &a.values[0] {
        Value::String(text) => format!("cannot convert {}", quoted(text)),
        number @ (Value::Float(_) | Value::Decimal(_)) => format!("cannot convert {}", number.to_text()),
        other => format!("cannot convert {}", other.type_name()),
    })
}

/// Rewrites what .NET accepts around a number: white space, commas before the point, and a sign at the end.
fn plain_digits(text: &str) -> Option<String> {
    let text = text.trim();
    let (sign, digits) = match (text.strip_prefix(['+', '-']), text.strip_suffix(['+', '-'])) {
        (Some(digits), _) => (&text[..1], digits),
        (_, Some(digits)) => (&text[digits.len()..], digits),
        _ => ("", text),
    };
    let (whole, rest) = digits.split_at(digits.find(['.', 'e', 'E']).unwrap_or(digits.len()));
    let valid = !digits.starts_with(',') && !digits.contains('_') && !digits.eq_ignore_ascii_case("inf");
    valid.then(|| format!("{sign}{}{rest}", whole.replace(',', "")))
}

fn to_float(value: &Value) -> Option<f64> {
    match value {
        Value::String(text) => plain_digits(text)?.parse().ok(),
        _ => value.as_f64(),
    }
}

fn to_decimal(value: &Value) -> Option<Decimal> {
    match value {
        // The library's parser recurses for each digit, and a decimal has at most 29 of them.
        Value::String(text) => plain_digits(text)
            .filter(|digits| digits.len() <= 100 && !digits.contains(['e', 'E']))?
            .parse()
            .ok(),
        _ => value.to_decimal(),
    }
}

fn to_integer(value: &Value) -> Option<i64> {
    match value {
        Value::String(text) if text.trim_end().ends_with(['+', '-']) => None,
        Value::String(_) => {
            to_decimal(value).map(Value::Decimal).or_else(|| to_float(value).map(Value::Float))?.to_integer()
        }
        _ => value.to_integer(),
    }
}

fn to_bool(value: &Value) -> Option<bool> {
    match value {
        Value::Bool(flag) => Some(*flag),
        Value::String(text) => text.trim().to_ascii_lowercase().parse().ok(),
        _ => value.as_f64().map(|number| number != 0.0),
    }
}
