//! Marks the parts of a value that can't be evaluated, so that the other parts stay usable.
//!
//! Invariant: a marker is only moved between arrays and objects. No value is computed from it.

use crate::Value;

/// A marker is a string with this prefix, followed by the cause.
const PREFIX: &str = "\0unknown: ";

/// The functions that don't look at the values inside the arrays and objects that they get.
const STRUCTURAL: &str =
    "array coalesce concat createarray createobject empty first flatten last length skip take tryget union";

pub(super) fn marker(causes: &[String]) -> Value {
    format!("{PREFIX}{}", causes.join(", and ")).into()
}

/// Why the value, or else its first part that is unknown, could not be evaluated. See [`Scope::partial`](super::Scope::partial).
pub fn unknown_cause(value: &Value) -> Option<&str> {
    match value {
        Value::String(text) => text.strip_prefix(PREFIX),
        _ => value.items().iter().chain(value.entries().map(|(_, part)| part)).find_map(unknown_cause),
    }
}

/// Fails if the value itself is a marker.
pub(super) fn require_known(value: Value) -> Result<Value, Vec<String>> {
    match value.as_str().and_then(|text| text.strip_prefix(PREFIX)) {
        Some(cause) => Err(vec![cause.to_owned()]),
        None => Ok(value),
    }
}

/// Fails if the result of a function depends on a marker inside its arguments. `name` is in lower case.
pub(super) fn check_arguments(name: &str, arguments: &[Value]) -> Result<(), Vec<String>> {
    let is_structural = STRUCTURAL.split(' ').any(|known| known == name)
        || matches!((name, arguments), ("contains", [Value::Object(_), _]));
    if is_structural {
        return Ok(());
    }
    arguments.iter().find_map(unknown_cause).map_or(Ok(()), |cause| Err(vec![cause.to_owned()]))
}
