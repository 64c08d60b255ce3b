//! Arithmetic on JSON numbers. Integers stay exact while the result is an integer of 64 bits.

use std::cmp::Ordering;

use fleetline_values::Decimal;
use serde_json::{Number, Value};

/// Every whole floating-point number below this magnitude converts to `i64` exactly.
const WHOLE_MAX: f64 = 9.2e18;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operator {
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
}

pub(crate) fn integer(number: &Number) -> Option<i128> {
    number.as_i64().map(i128::from).or(number.as_u64().map(i128::from))
}

/// A number, or the number in a string.
pub(crate) fn as_number(value: &Value) -> Option<Value> {
    let Value::String(text) = value else { return value.is_number().then(|| value.clone()) };
    from_text(text)
}

/// A whole number of 64 bits is exact. Any other number becomes the nearest float.
pub(crate) fn from_text(text: &str) -> Option<Value> {
    let number = Decimal::parse(text)?;
    number.to_integer().map_or_else(|| from_float(number.to_float()?), from_integer)
}

/// Integers compare exactly. Beside a fraction, both numbers are rounded to 53 bits, which every integer of a twin fits.
pub(crate) fn order(left: &Number, right: &Number) -> Option<Ordering> {
    match (integer(left), integer(right)) {
        (Some(left), Some(right)) => Some(left.cmp(&right)),
        _ => left.as_f64()?.partial_cmp(&right.as_f64()?),
    }
}

/// A whole number is written without a fraction. Infinity and NaN are undefined.
pub(crate) fn from_float(number: f64) -> Option<Value> {
    if number.fract() == 0.0 && number.abs() < WHOLE_MAX {
        return Some(Value::from(number as i64));
    }
    Number::from_f64(number).map(Value::Number)
}

/// An integer beyond 64 bits is rounded.
pub(crate) fn from_integer(number: i128) -> Option<Value> {
    let exact = i64::try_from(number).map(Value::from).or(u64::try_from(number).map(Value::from));
    exact.ok().or_else(|| from_float(number as f64))
}

/// The result is undefined for an operand that isn't a number, and for a division by zero.
pub(crate) fn calculate(left: &Value, operator: Operator, right: &Value) -> Option<Value> {
    let (left, right) = (left.as_number()?, right.as_number()?);
    let exact = integer(left).zip(integer(right)).and_then(|(left, right)| match operator {
        Operator::Add => left.checked_add(right),
        Operator::Subtract => left.checked_sub(right),
        Operator::Multiply => left.checked_mul(right),
        Operator::Divide => (left.checked_rem(right)? == 0).then(|| left / right),
        Operator::Remainder => left.checked_rem(right),
    });
    if let Some(exact) = exact {
        return from_integer(exact);
    }
    let (left, right) = (left.as_f64()?, right.as_f64()?);
    from_float(match operator {
        Operator::Add => left + right,
        Operator::Subtract => left - right,
        Operator::Multiply => left * right,
        Operator::Divide => left / right,
        Operator::Remainder => left % right,
    })
}
