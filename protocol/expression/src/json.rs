//! Values as strict JSON, directly and through serde. `document` reads the JSON that people write.

use std::fmt;

use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::error::Result;
use crate::value::{Object, Value};

impl Value {
    /// Parses JSON, which may start with a byte order mark.
    pub fn from_json(text: impl AsRef<[u8]>) -> Result<Value> {
        let text = text.as_ref();
        serde_json::from_slice(text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text))
            .map_err(|error| format!("invalid JSON: {error}").into())
    }

    /// Compact JSON, with numbers as Logic Apps writes them.
    pub fn to_json(&self) -> String {
        let mut out = Vec::new();
        self.write_json(&mut out);
        String::from_utf8(out).expect("only whole strings were written")
    }

    /// The same value for libraries that need `serde_json`. The order of properties is lost.
    pub fn to_serde(&self) -> serde_json::Value {
        serde_json::to_value(self).expect("all keys are strings")
    }

    fn write_json(&self, out: &mut Vec<u8>) {
        match self {
            Self::Array(items) => {
                out.push(b'[');
                for (index, item) in items.iter().enumerate() {
                    out.extend((index > 0).then_some(b','));
                    item.write_json(out);
                }
                out.push(b']');
            }
            Self::Object(object) => {
                out.push(b'{');
                for (index, (key, value)) in object.iter().enumerate() {
                    out.extend((index > 0).then_some(b','));
                    write_scalar(key, out);
                    out.push(b':');
                    value.write_json(out);
                }
                out.push(b'}');
            }
            Self::Float(value) if !value.is_finite() => write_scalar(&self.to_text(), out),
            Self::Float(_) | Self::Decimal(_) => {
                let text = self.to_text();
                out.extend(text.as_bytes());
                if !text.contains(['.', 'E']) {
                    out.extend(b".0");
                }
            }
            _ => write_scalar(self, out),
        }
    }

    /// Whether this is a number that changes when it is written as JSON and read again.
    pub(crate) fn is_beyond_json(&self) -> bool {
        matches!(self, Self::Decimal(_)) || matches!(self, Self::Float(value) if !value.is_finite())
    }

    /// Replaces such numbers by what they are read as, so that a run sees the same value before and after a restart.
    pub(crate) fn to_plain_json(&self) -> Value {
        match self {
            Self::Decimal(_) => self.as_f64().into(),
            Self::Float(value) if !value.is_finite() => self.to_text().into(),
            Self::Array(items) => items.iter().map(Self::to_plain_json).collect(),
            Self::Object(object) => {
                Self::object(object.iter().map(|(key, value)| (key, value.to_plain_json())))
            }
            _ => self.clone(),
        }
    }
}

fn write_scalar(value: &impl Serialize, out: &mut Vec<u8>) {
    serde_json::to_writer(out, value).expect("writing a scalar to memory cannot fail");
}

/// An object in which the last of two equal keys counts, at its own position.
pub(crate) fn object_from_entries(entries: Vec<(String, Value)>) -> Value {
    let mut object = Object::with_capacity(entries.len());
    for (key, value) in entries.into_iter().rev() {
        object.entry(key).or_insert(value);
    }
    object.reverse();
    object.into()
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_json())
    }
}

impl From<&serde_json::Value> for Value {
    fn from(value: &serde_json::Value) -> Self {
        Self::deserialize(value).expect("the visitor accepts every JSON type")
    }
}

impl From<serde_json::Value> for Value {
    fn from(value: serde_json::Value) -> Self {
        Self::from(&value)
    }
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Null => serializer.serialize_unit(),
            Self::Bool(value) => serializer.serialize_bool(*value),
            Self::Int(value) => serializer.serialize_i64(*value),
            Self::Float(value) if value.is_finite() => serializer.serialize_f64(*value),
            Self::Float(_) | Self::Decimal(_) => self.to_plain_json().serialize(serializer),
            Self::String(text) => serializer.serialize_str(text),
            Self::Array(items) => serializer.collect_seq(items.iter()),
            Self::Object(object) => serializer.collect_map(object.iter()),
        }
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ValueVisitor)
    }
}

struct ValueVisitor;

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| items.next_element::<Value>().transpose()).collect()
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| map.next_entry().transpose()).collect::<Result<_, _>>().map(object_from_entries)
    }
}
