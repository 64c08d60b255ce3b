//! Booleans, durations and sizes that a request or a file gives as text, such as `"7d"` for `retentionMs`.
//!
//! They are converted before validation, so the hub stores only JSON booleans and integers, which every release reads.

use fleetline_values::{InvalidValue, Unit, parse_bool};
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::schema::{Kind, Property, Schema};

impl Schema {
    /// The value that a text stands for, or `None` if the field is neither a boolean nor an integer with a unit.
    pub(crate) fn parse_text(&self, text: &str) -> Option<Result<Value, InvalidValue>> {
        match self.kind {
            Kind::Boolean => Some(parse_bool(text).map(Value::from)),
            _ => self.unit.map(|unit| unit.parse(text).map(Value::from)),
        }
    }

    /// Applies [`Schema::parse_text`] to each string in a value. An invalid text stays, and validation reports it.
    pub(crate) fn parse_texts(&self, value: &mut Value) {
        if let Some(Ok(parsed)) = value.as_str().and_then(|text| self.parse_text(text)) {
            *value = parsed;
        }
        match (self.kind, value) {
            (Kind::List { item, .. }, Value::Array(items)) => {
                items.iter_mut().for_each(|value| item.parse_texts(value));
            }
            (Kind::Map { item, .. }, Value::Object(entries)) => {
                entries.values_mut().for_each(|value| item.parse_texts(value));
            }
            (Kind::Object { properties, .. }, Value::Object(given)) => {
                for Property { field, schema } in properties {
                    if let Some(value) = field.value_in_mut(given) {
                        schema.parse_texts(value);
                    }
                }
            }
            _ => {}
        }
    }
}

/// For serde's `deserialize_with`: an integer in milliseconds, or a duration as text.
pub fn milliseconds<'de, D: Deserializer<'de>, T: DeserializeOwned>(deserializer: D) -> Result<T, D::Error> {
    field(Schema::NUMBER.unit(Unit::Milliseconds), deserializer)
}

/// For serde's `deserialize_with`: an integer in bytes, or a size as text.
pub fn bytes<'de, D: Deserializer<'de>, T: DeserializeOwned>(deserializer: D) -> Result<T, D::Error> {
    field(Schema::NUMBER.unit(Unit::Bytes), deserializer)
}

/// For serde's `deserialize_with`: a boolean, also as text.
pub fn boolean<'de, D: Deserializer<'de>, T: DeserializeOwned>(deserializer: D) -> Result<T, D::Error> {
    field(Schema::BOOLEAN, deserializer)
}

fn field<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    schema: Schema,
    deserializer: D,
) -> Result<T, D::Error> {
    let value = Value::deserialize(deserializer)?;
    let parsed =
        value.as_str().and_then(|text| schema.parse_text(text)).transpose().map_err(D::Error::custom)?;
    serde_json::from_value(parsed.unwrap_or(value)).map_err(D::Error::custom)
}
