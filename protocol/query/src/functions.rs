//! The built-in functions: their names, the number of their arguments, and their values.
//!
//! A test of an argument of the wrong type is false. Any other function of such an argument is undefined. Positions and
//! lengths in strings count characters.

use std::borrow::Cow;

use serde_json::Value;

use crate::Comparison;
use crate::compare::compares;
use crate::number::{as_number, from_float, from_integer, integer};
use crate::unconverted::{NO_NUMBER, NO_RESULT, NO_STRING, TOO_LONG};

/// A longer result of `CONCAT` is undefined.
const CONCAT_BYTES_MAX: usize = 64 << 10;
/// Comparing an element counts as at least this many bytes.
const ELEMENT_WORK: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString)]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE", ascii_case_insensitive)]
pub(crate) enum Function {
    Abs,
    ArrayContains,
    ArrayLength,
    AsNumber,
    Ceiling,
    Concat,
    Contains,
    #[strum(serialize = "ENDS_WITH", serialize = "ENDSWITH")]
    EndsWith,
    Exp,
    Floor,
    IndexOf,
    IsArray,
    IsBool,
    IsDefined,
    IsNull,
    IsNumber,
    IsObject,
    IsPrimitive,
    IsString,
    Length,
    Lower,
    Power,
    Sign,
    Sqrt,
    Square,
    #[strum(serialize = "STARTS_WITH", serialize = "STARTSWITH")]
    StartsWith,
    Substring,
    Upper,
}

impl Function {
    /// The function with this name in any case, and the least and the greatest number of its arguments.
    pub(crate) fn named(name: &str) -> Option<(Function, usize, usize)> {
        let function = name.parse::<Function>().ok()?;
        let (least, most) = match function {
            Function::Concat => (2, usize::MAX),
            Function::Substring => (2, 3),
            Function::ArrayContains | Function::IndexOf | Function::Power => (2, 2),
            Function::Contains | Function::EndsWith | Function::StartsWith => (2, 2),
            _ => (1, 1),
        };
        Some((function, least, most))
    }

    /// Whether the basic subset of the language has this function.
    pub(crate) fn is_basic(self) -> bool {
        matches!(self, Function::IsDefined | Function::IsNull | Function::StartsWith)
    }

    /// Whether the argument at this position must be a number.
    pub(crate) fn takes_number(self, at: usize) -> bool {
        use Function::*;
        matches!(self, Abs | Ceiling | Exp | Floor | Power | Sign | Sqrt | Square)
            || (self == Substring && at > 0)
    }

    /// Whether it tells the type of its argument, or whether the argument has a value.
    pub(crate) fn tests_type(self) -> bool {
        use Function::*;
        matches!(self, IsArray | IsBool | IsDefined | IsNull | IsNumber | IsObject | IsPrimitive | IsString)
    }

    /// For a call without a value: the position of the argument that is at fault, if a single argument is, and the cause.
    /// Returns `None` if an argument is missing or null.
    pub(crate) fn refusal(
        self,
        arguments: &[Option<Cow<'_, Value>>],
    ) -> Option<(Option<usize>, &'static str)> {
        let values = arguments.iter().map(|argument| argument.as_deref().filter(|value| !value.is_null()));
        let values: Vec<&Value> = values.collect::<Option<_>>()?;
        let is_no_string = |at: &usize| !self.takes_number(*at) && !values[*at].is_string();
        Some(match (self, (0..values.len()).find(is_no_string)) {
            (Function::AsNumber, _) => (Some(0), NO_NUMBER),
            (Function::ArrayLength, _) => (Some(0), "it is not an array"),
            (_, Some(at)) => (Some(at), NO_STRING),
            (Function::Concat, None) => (None, TOO_LONG),
            (_, None) => (None, NO_RESULT),
        })
    }

    /// The bytes that a call processes.
    pub(crate) fn work(self, arguments: &[Option<Cow<'_, Value>>]) -> usize {
        use Function::*;
        let value = |index: usize| arguments.get(index)?.as_deref();
        match self {
            AsNumber | Concat | Contains | IndexOf | Length | Lower | Substring | Upper => {
                arguments.iter().map(|argument| text_bytes(argument.as_deref())).sum()
            }
            EndsWith | StartsWith => text_bytes(value(0)).min(text_bytes(value(1))),
            ArrayContains => {
                let elements = value(0).and_then(Value::as_array).map_or(0, Vec::len);
                elements.saturating_mul(ELEMENT_WORK.max(text_bytes(value(1))))
            }
            Abs | ArrayLength | Ceiling | Exp | Floor | IsArray | IsBool | IsDefined | IsNull | IsNumber
            | IsObject | IsPrimitive | IsString | Power | Sign | Sqrt | Square => 0,
        }
    }

    pub(crate) fn call(self, arguments: &[Option<Cow<'_, Value>>]) -> Option<Value> {
        let value = |index: usize| arguments.get(index)?.as_deref();
        let text = |index| value(index)?.as_str();
        let number = |index| value(index)?.as_f64();
        // A float would round an integer of more than 53 bits.
        let whole = || integer(value(0)?.as_number()?);
        let is = |test: fn(&Value) -> bool| Some(value(0).is_some_and(test).into());
        let texts = |test: fn(&str, &str) -> bool| {
            Some(text(0).zip(text(1)).is_some_and(|(text, part)| test(text, part)).into())
        };
        match self {
            Function::IsArray => is(Value::is_array),
            Function::IsBool => is(Value::is_boolean),
            Function::IsDefined => is(|_| true),
            Function::IsNull => is(Value::is_null),
            Function::IsNumber => is(Value::is_number),
            Function::IsObject => is(Value::is_object),
            Function::IsPrimitive => is(|value| !value.is_array() && !value.is_object()),
            Function::IsString => is(Value::is_string),
            Function::Contains => texts(|text, part| text.contains(part)),
            Function::EndsWith => texts(|text, part| text.ends_with(part)),
            Function::StartsWith => texts(|text, part| text.starts_with(part)),
            Function::ArrayContains => {
                let mut elements = value(0).and_then(Value::as_array).into_iter().flatten();
                Some(elements.any(|element| compares(Some(element), Comparison::Equal, value(1))).into())
            }
            Function::ArrayLength => Some(value(0)?.as_array()?.len().into()),
            Function::AsNumber => as_number(value(0)?),
            Function::Abs if whole().is_some() => from_integer(whole()?.abs()),
            Function::Ceiling | Function::Floor if whole().is_some() => from_integer(whole()?),
            Function::Abs => from_float(number(0)?.abs()),
            Function::Ceiling => from_float(number(0)?.ceil()),
            Function::Exp => from_float(number(0)?.exp()),
            Function::Floor => from_float(number(0)?.floor()),
            Function::Power => from_float(number(0)?.powf(number(1)?)),
            Function::Sign => Some((number(0)?.partial_cmp(&0.0)? as i8).into()),
            Function::Sqrt => from_float(number(0)?.sqrt()),
            Function::Square => from_float(number(0)?.powi(2)),
            Function::Concat => concat((0..arguments.len()).map(text)),
            Function::IndexOf => Some(index_of(text(0)?, text(1)?)),
            Function::Length => Some(text(0)?.chars().count().into()),
            Function::Lower => Some(text(0)?.to_lowercase().into()),
            Function::Upper => Some(text(0)?.to_uppercase().into()),
            Function::Substring => {
                // The conversion turns a negative number into 0.
                let length = if arguments.len() > 2 { number(2)? as usize } else { usize::MAX };
                Some(text(0)?.chars().skip(number(1)? as usize).take(length).collect::<String>().into())
            }
        }
    }
}

/// The length of a string, or else 0.
pub(crate) fn text_bytes(value: Option<&Value>) -> usize {
    value.and_then(Value::as_str).map_or(0, str::len)
}

fn concat<'a>(parts: impl Iterator<Item = Option<&'a str>>) -> Option<Value> {
    let mut joined = String::new();
    for part in parts {
        joined.push_str(part?);
        if joined.len() > CONCAT_BYTES_MAX {
            return None;
        }
    }
    Some(joined.into())
}

fn index_of(text: &str, part: &str) -> Value {
    text.find(part).map_or(Value::from(-1), |at| text[..at].chars().count().into())
}
