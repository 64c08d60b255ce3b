//! Compares JSON values, in the way of twin queries or in the way of routes and alarm rules.

use std::cmp::Ordering;
use std::mem::discriminant;

use serde_json::Value;

use crate::number::{from_text, order};
use crate::{Comparison, Literal};

/// A comparison takes no longer string for a number, so its work stays small.
const NUMBER_BYTES_MAX: usize = 128;

/// Compares the values of a message. A number in a string is compared with a number by its value, and a value is unequal to
/// every value of another type. Returns `None` if the comparison has no meaning for these values.
pub(crate) fn compare_in_message(left: &Value, comparison: Comparison, right: &Value) -> Option<bool> {
    let number = |text: &str| if text.len() <= NUMBER_BYTES_MAX { from_text(text) } else { None };
    let of = |left: &Value, right: &Value| compares(Some(left), comparison, Some(right));
    let result = match (left, right) {
        (Value::Number(_), Value::String(text)) => number(text).map(|right| of(left, &right)),
        (Value::String(text), Value::Number(_)) => number(text).map(|left| of(&left, right)),
        (Value::Number(_), Value::Number(_))
        | (Value::String(_), Value::String(_))
        | (Value::Bool(_), Value::Bool(_)) => Some(of(left, right)),
        _ => of(left, right).then_some(true),
    };
    let is_other_type = discriminant(left) != discriminant(right);
    result.or((is_other_type && comparison == Comparison::NotEqual).then_some(true))
}

/// Whether a value of a message equals one of the others.
pub(crate) fn is_among<'a>(value: &Value, mut others: impl Iterator<Item = &'a Value>) -> bool {
    others.any(|other| compare_in_message(value, Comparison::Equal, other) == Some(true))
}

pub(crate) fn is_in(value: Option<&Value>, list: &[Literal], negated: bool) -> bool {
    let is = |comparison| move |literal: &Literal| compares(value, comparison, literal.0.as_ref());
    let primitive = value.is_some_and(|value| !value.is_object() && !value.is_array());
    primitive && negated != list.iter().any(is(Comparison::Equal))
}

/// Comparisons with what isn't there are false, and types aren't converted.
pub(crate) fn compares(left: Option<&Value>, comparison: Comparison, right: Option<&Value>) -> bool {
    let (Some(left), Some(right)) = (left, right) else { return false };
    let equal = match (left, right) {
        (Value::Number(left), Value::Number(right)) => return ordered(order(left, right), comparison),
        (Value::String(left), Value::String(right)) => return ordered(Some(left.cmp(right)), comparison),
        (Value::Bool(left), Value::Bool(right)) => left == right,
        (Value::Null, Value::Null) => true,
        (Value::Null, _) | (_, Value::Null) => false,
        _ => return false,
    };
    match comparison {
        Comparison::Equal => equal,
        Comparison::NotEqual => !equal,
        _ => false,
    }
}

fn ordered(ordering: Option<Ordering>, comparison: Comparison) -> bool {
    ordering.is_some_and(|ordering| match comparison {
        Comparison::Equal => ordering.is_eq(),
        Comparison::NotEqual => ordering.is_ne(),
        Comparison::Less => ordering.is_lt(),
        Comparison::LessOrEqual => ordering.is_le(),
        Comparison::Greater => ordering.is_gt(),
        Comparison::GreaterOrEqual => ordering.is_ge(),
    })
}
