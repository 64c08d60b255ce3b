//! The declared types of parameters, which ARM templates and workflows share.

use super::is_word;
use crate::{Value, document};

/// Whether a parameter of this type is secret.
pub fn is_secure(declared_type: &Value) -> bool {
    is_word(declared_type, "SecureString") || is_word(declared_type, "SecureObject")
}

/// Converts a value to the declared type. The error doesn't quote the value, which may be secret.
pub fn convert(name: &str, value: &Value, declared_type: &Value) -> Result<Value, String> {
    let parsed = || {
        value
            .as_str()
            .map_or(Some(value.clone()), |text| document::parse(text).ok().map(|parsed| parsed.value))
    };
    let converted = match declared_type.to_text().to_ascii_lowercase().trim_start_matches("secure") {
        _ if value.is_null() => Some(Value::Null),
        "string" => Some(if value.as_str().is_some() { value.clone() } else { value.to_json().into() }),
        "int" | "integer" => value.to_integer().map(Value::Int),
        "float" => parsed().and_then(|number| number.as_f64()).map(Value::Float),
        "bool" | "boolean" => value.to_text().trim().to_ascii_lowercase().parse().ok().map(Value::Bool),
        "array" => parsed().filter(|parsed| parsed.as_array().is_some()),
        "object" => parsed().filter(|parsed| parsed.as_object().is_some()),
        _ => Some(value.clone()),
    };
    converted
        .ok_or_else(|| format!("the value of parameter {name} is not of type {}", declared_type.to_text()))
}
