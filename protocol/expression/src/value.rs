//! The values of the workflow language: JSON with ordered objects, and with integers apart from floats.
//!
//! Clones share their contents, so a value can be far larger than its memory. Call [`Value::check_size`] before you write
//! out a value that was assembled from others.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Index;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::{GeneralPurpose, PAD};
use rust_decimal::Decimal;

use crate::error::Result;

/// The deepest nesting of function calls in an expression, and of arrays and objects in a value.
pub const DEPTH_MAX: usize = 64;

pub(crate) const BASE64: GeneralPurpose =
    GeneralPurpose::new(&base64::alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));

/// The properties of an object, in their order.
pub type Object = indexmap::IndexMap<String, Value>;

/// A value of the workflow language. `==` compares types too; the language's own comparison is [`Value::equals`].
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Value {
    #[default]
    Null,
    Bool(bool),
    Int(i64),
    Float(f64),
    /// Exists only during an evaluation. In the result it is a float.
    Decimal(Decimal),
    String(Arc<str>),
    Array(Arc<Vec<Value>>),
    Object(Arc<Object>),
}

impl Value {
    /// An object with these properties.
    pub fn object<K: Into<String>>(entries: impl IntoIterator<Item = (K, Value)>) -> Self {
        Self::Object(Arc::new(entries.into_iter().map(|(key, value)| (key.into(), value)).collect()))
    }

    /// Binary content, which the language represents as an object with `$content-type` and `$content`.
    pub fn binary(content_type: &str, content: &[u8]) -> Self {
        Self::binary_from_base64(content_type, &BASE64.encode(content))
    }

    pub(crate) fn binary_from_base64(content_type: &str, content: &str) -> Self {
        Self::object([("$content-type", content_type.into()), ("$content", content.into())])
    }

    /// The property with exactly this name, or else the first whose name differs only in case.
    pub fn get(&self, name: &str) -> Option<&Value> {
        let object = self.as_object()?;
        Some(&object[position(object, name)?])
    }

    /// Sets the property with exactly this name. A value of another type becomes an object first.
    pub fn insert(&mut self, name: impl Into<String>, value: impl Into<Value>) {
        match self.as_object_mut() {
            Some(object) => drop(object.insert(name.into(), value.into())),
            None => *self = Self::object([(name, value.into())]),
        }
    }

    /// Removes the property that [`Value::get`] finds.
    pub fn remove(&mut self, name: &str) -> Option<Value> {
        let index = position(self.as_object()?, name)?;
        self.as_object_mut()?.shift_remove_index(index).map(|(_, value)| value)
    }

    pub fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    pub fn as_bool(&self) -> Option<bool> {
        if let Self::Bool(value) = self { Some(*value) } else { None }
    }

    pub fn as_i64(&self) -> Option<i64> {
        if let Self::Int(value) = self { Some(*value) } else { None }
    }

    /// A number of any type as the nearest float.
    pub fn as_f64(&self) -> Option<f64> {
        match self {
            Self::Int(value) => Some(*value as f64),
            Self::Float(value) => Some(*value),
            Self::Decimal(value) => value.to_string().parse().ok(),
            _ => None,
        }
    }

    pub fn as_str(&self) -> Option<&str> {
        if let Self::String(text) = self { Some(text) } else { None }
    }

    pub fn as_array(&self) -> Option<&[Value]> {
        if let Self::Array(items) = self { Some(items) } else { None }
    }

    pub fn as_object(&self) -> Option<&Object> {
        if let Self::Object(object) = self { Some(object) } else { None }
    }

    /// The elements, copied first if a clone shares them.
    pub fn as_array_mut(&mut self) -> Option<&mut Vec<Value>> {
        if let Self::Array(items) = self { Some(Arc::make_mut(items)) } else { None }
    }

    /// The properties, copied first if a clone shares them.
    pub fn as_object_mut(&mut self) -> Option<&mut Object> {
        if let Self::Object(object) = self { Some(Arc::make_mut(object)) } else { None }
    }

    /// The elements of an array. Other types have none.
    pub fn items(&self) -> &[Value] {
        self.as_array().unwrap_or_default()
    }

    /// The properties of an object. Other types have none.
    pub fn entries(&self) -> impl Iterator<Item = (&String, &Value)> {
        self.as_object().into_iter().flatten()
    }

    /// A whole number as definitions write it: `5`, `5.0` or `"5"`.
    pub fn to_integer(&self) -> Option<i64> {
        match self {
            Self::Int(value) => Some(*value),
            Self::Float(value) if value.fract() == 0.0 => i64::try_from(*value as i128).ok(),
            Self::Decimal(value) if value.is_integer() => i64::try_from(*value).ok(),
            Self::String(text) => text.trim().parse().ok(),
            _ => None,
        }
    }

    /// A number of any type as a decimal, if it fits. Floats keep 15 digits, as in .NET.
    pub(crate) fn to_decimal(&self) -> Option<Decimal> {
        match self {
            Self::Int(value) => Some((*value).into()),
            Self::Float(value) => format!("{value:.14e}").parse::<f64>().ok()?.to_string().parse().ok(),
            Self::Decimal(value) => Some(*value),
            _ => None,
        }
    }

    /// The content type and the bytes of binary content.
    pub fn as_binary(&self) -> Option<(&str, Vec<u8>)> {
        let object = self.as_object()?;
        Some((object.get("$content-type")?.as_str()?, decode_base64(object.get("$content")?.as_str()?)?))
    }

    /// The text that `string()` and `@{…}` produce.
    pub fn to_text(&self) -> Cow<'_, str> {
        match self {
            Self::Null => "".into(),
            Self::Bool(true) => "True".into(),
            Self::Bool(false) => "False".into(),
            Self::Int(value) => value.to_string().into(),
            Self::Float(value) => float_text(*value).into(),
            Self::Decimal(value) => value.to_string().into(),
            Self::String(text) => Cow::Borrowed(text),
            Self::Array(_) | Self::Object(_) => match self.as_binary() {
                Some((_, bytes)) => String::from_utf8_lossy(&bytes).into_owned().into(),
                None => self.to_json().into(),
            },
        }
    }

    /// The type with its article, for messages.
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Bool(_) => "a boolean",
            Self::Int(_) => "an integer",
            Self::Float(_) => "a float",
            Self::Decimal(_) => "a decimal",
            Self::String(_) => "a string",
            Self::Array(_) => "an array",
            Self::Object(_) => "an object",
        }
    }

    /// The language's `equals()`: by content, and a boolean also equals its number and its text.
    pub fn equals(&self, other: &Value) -> bool {
        match (self, other) {
            (Self::Bool(flag), Self::Int(number)) | (Self::Int(number), Self::Bool(flag)) => {
                i64::from(*flag) == *number
            }
            (Self::Bool(_), Self::String(_)) | (Self::String(_), Self::Bool(_)) => {
                self.to_text() == other.to_text()
            }
            _ => self.same_content(other),
        }
    }

    /// Equality that ignores only the types of numbers and the order of properties.
    pub(crate) fn same_content(&self, other: &Value) -> bool {
        match (self, other) {
            (Self::Array(a), Self::Array(b)) => {
                a.len() == b.len() && a.iter().zip(b.iter()).all(|(a, b)| a.same_content(b))
            }
            (Self::Object(a), Self::Object(b)) => {
                a.len() == b.len() && a.iter().all(|(key, a)| b.get(key).is_some_and(|b| a.same_content(b)))
            }
            (Self::Null | Self::Bool(_) | Self::String(_), _) => self == other,
            _ => self.compare(other) == Some(Ordering::Equal),
        }
    }

    /// The order of two numbers or two strings. Nothing else has an order.
    pub(crate) fn compare(&self, other: &Value) -> Option<Ordering> {
        match (self, other) {
            (Self::String(a), Self::String(b)) => Some(a.encode_utf16().cmp(b.encode_utf16())),
            (Self::Int(a), Self::Int(b)) => Some(a.cmp(b)),
            (Self::Int(_) | Self::Decimal(_), Self::Int(_) | Self::Decimal(_)) => {
                Some(self.to_decimal()?.cmp(&other.to_decimal()?))
            }
            _ => self.as_f64()?.partial_cmp(&other.as_f64()?),
        }
    }

    /// About the length of the JSON text, in bytes.
    pub fn size(&self) -> usize {
        let mut size = 0;
        self.measure(&mut size, usize::MAX, usize::MAX);
        size
    }

    /// Returns [`Value::size`]. Fails as soon as it exceeds `max_bytes`, or the nesting exceeds [`DEPTH_MAX`].
    pub fn check_size(&self, max_bytes: usize) -> Result<usize> {
        let mut size = 0;
        if self.measure(&mut size, max_bytes, DEPTH_MAX) {
            Ok(size)
        } else if size > max_bytes {
            Err(format!("the value is larger than the limit of {max_bytes} bytes").into())
        } else {
            Err(format!("the value is nested more than {DEPTH_MAX} levels deep").into())
        }
    }

    /// Adds to `size`, and returns false at a limit.
    fn measure(&self, size: &mut usize, max_bytes: usize, levels: usize) -> bool {
        *size += match self {
            Self::Null | Self::Bool(_) => 4,
            Self::Int(value) => value.unsigned_abs().max(1).ilog10() as usize + 1,
            Self::Float(_) | Self::Decimal(_) => 8,
            Self::String(text) => text.len() + 2,
            Self::Array(items) => items.len().max(1) + 1,
            Self::Object(object) => object.keys().map(|key| key.len() + 4).sum::<usize>().max(1) + 1,
        };
        match self {
            _ if *size > max_bytes => false,
            Self::Array(items) => {
                levels > 0 && items.iter().all(|item| item.measure(size, max_bytes, levels - 1))
            }
            Self::Object(object) => {
                levels > 0 && object.values().all(|item| item.measure(size, max_bytes, levels - 1))
            }
            _ => true,
        }
    }
}

/// The index of the property that [`Value::get`] finds.
pub(crate) fn position(object: &Object, name: &str) -> Option<usize> {
    let similar = |key: &String| key.chars().map(upper_case).eq(name.chars().map(upper_case));
    object.get_index_of(name).or_else(|| object.keys().position(similar))
}

/// Upper case as in .NET's invariant culture: one character for one, and the dotless i stays.
pub(crate) fn upper_case(letter: char) -> char {
    if letter.is_ascii() || letter == 'ı' {
        return letter.to_ascii_uppercase();
    }
    let mut upper = letter.to_uppercase();
    if upper.len() == 1 { upper.next().unwrap_or(letter) } else { letter }
}

/// Decodes padded base64, in which white space is allowed.
pub(crate) fn decode_base64(text: &str) -> Option<Vec<u8>> {
    BASE64.decode(text).or_else(|_| BASE64.decode(text.split_ascii_whitespace().collect::<String>())).ok()
}

/// The shortest digits that read back, in .NET's notation.
fn float_text(value: f64) -> String {
    if value == 0.0 || (1e-4..1e15).contains(&value.abs()) {
        return value.to_string();
    }
    let scientific = format!("{value:e}");
    let Some((mantissa, exponent)) = scientific.split_once('e') else {
        return scientific.replace("inf", "Infinity");
    };
    let exponent: i32 = exponent.parse().unwrap_or_default();
    let digits = mantissa.bytes().filter(u8::is_ascii_digit).count() as i32;
    if (0..digits).contains(&exponent) { value.to_string() } else { format!("{mantissa}E{exponent:+03}") }
}

/// Like [`Value::get`], with null for a missing property.
impl Index<&str> for Value {
    type Output = Value;

    fn index(&self, name: &str) -> &Value {
        self.get(name).unwrap_or(&Value::Null)
    }
}

/// An element, or null.
impl Index<usize> for Value {
    type Output = Value;

    fn index(&self, index: usize) -> &Value {
        self.items().get(index).unwrap_or(&Value::Null)
    }
}

macro_rules! from {
    ($($source:ty => |$value:ident| $result:expr,)*) => {$(
        impl From<$source> for Value {
            fn from($value: $source) -> Self {
                $result
            }
        }
    )*};
}

from! {
    bool => |value| Self::Bool(value),
    i64 => |value| Self::Int(value),
    i32 => |value| Self::Int(value.into()),
    u16 => |value| Self::Int(value.into()),
    u32 => |value| Self::Int(value.into()),
    u64 => |value| i64::try_from(value).map_or(Self::Float(value as f64), Self::Int),
    usize => |value| Self::from(value as u64),
    f64 => |value| Self::Float(value),
    &str => |text| Self::String(text.into()),
    String => |text| Self::String(text.into()),
    &String => |text| Self::String(text.as_str().into()),
    Cow<'_, str> => |text| Self::String(text.into()),
    Vec<Value> => |items| Self::Array(Arc::new(items)),
    Object => |object| Self::Object(Arc::new(object)),
    &Value => |value| value.clone(),
}

impl<T: Into<Value>> From<Option<T>> for Value {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Into::into)
    }
}

impl FromIterator<Value> for Value {
    fn from_iter<I: IntoIterator<Item = Value>>(items: I) -> Self {
        Self::Array(Arc::new(items.into_iter().collect()))
    }
}
