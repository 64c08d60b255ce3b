//! Opaque values: arguments, results and stream items, kept as the received bytes.
//!
//! A value knows its protocol and is well-formed in it; it is usually a slice of the frame that it came in.
//! Only a value that has to go out in the other protocol is converted (`convert.rs`).

use std::fmt;

use bytes::Bytes;
use serde_json::value::RawValue;

use crate::convert;
use crate::error::ValueError;
use crate::limits::DEPTH_MAX;
use crate::msgpack_tokens::{Pack, Unpack};
use crate::protocol::Protocol;

/// One JSON text or one item of MessagePack. Equal when the bytes are.
#[derive(Clone, PartialEq, Eq)]
pub struct Value {
    protocol: Protocol,
    raw: Bytes,
}

impl Value {
    /// A JSON text. Refuses what can't be written as MessagePack (broken surrogates, numbers without a
    /// value), so that converting it can't fail.
    pub fn json(text: Bytes) -> Result<Value, ValueError> {
        convert::check_json(utf8(&text)?)?;
        Ok(Value::trusted(Protocol::Json, text))
    }

    /// One item of MessagePack.
    pub fn msgpack(bytes: Bytes) -> Result<Value, ValueError> {
        let mut from = Unpack::new(&bytes);
        from.value(DEPTH_MAX)?;
        if from.left() > 0 {
            return Err(ValueError::BadMsgpack { what: "one value" });
        }
        Ok(Value::trusted(Protocol::MessagePack, bytes))
    }

    /// A value of bytes that a decoder has found well-formed.
    pub(crate) fn trusted(protocol: Protocol, raw: Bytes) -> Value {
        Value { protocol, raw }
    }

    /// The protocol in which the bytes are encoded.
    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// The bytes, as they came.
    pub fn raw(&self) -> &Bytes {
        &self.raw
    }

    /// The value as JSON text; a cheap copy if it is that already.
    pub fn to_json(&self) -> Result<Bytes, ValueError> {
        if self.protocol == Protocol::Json {
            return Ok(self.raw.clone());
        }
        let mut out = Vec::with_capacity(self.raw.len() * 2);
        convert::msgpack_to_json(&self.raw, &mut out)?;
        Ok(out.into())
    }

    /// The value as MessagePack; a cheap copy if it is that already.
    pub fn to_msgpack(&self) -> Result<Bytes, ValueError> {
        if self.protocol == Protocol::MessagePack {
            return Ok(self.raw.clone());
        }
        let mut out = Pack::default();
        convert::json_to_msgpack(utf8(&self.raw)?, &mut out)?;
        Ok(out.into_vec().into())
    }

    /// The value in a protocol.
    pub fn to(&self, protocol: Protocol) -> Result<Bytes, ValueError> {
        match protocol {
            Protocol::Json => self.to_json(),
            Protocol::MessagePack => self.to_msgpack(),
        }
    }

    /// Its elements. An error when it isn't an array.
    pub fn elements(&self) -> Result<Vec<Value>, ValueError> {
        let protocol = self.protocol;
        let raw = &self.raw;
        match protocol {
            Protocol::Json => {
                let elements = json_elements(utf8(raw)?)?;
                let slice = |element: &&RawValue| raw.slice_ref(element.get().as_bytes());
                Ok(elements.iter().map(|element| Value::trusted(protocol, slice(element))).collect())
            }
            Protocol::MessagePack => {
                let mut from = Unpack::new(raw);
                let count = from.array()?;
                let value = |_| Ok(Value::trusted(protocol, raw.slice_ref(from.value(DEPTH_MAX)?)));
                (0..count).map(value).collect()
            }
        }
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.protocol {
            Protocol::Json => write!(f, "Json({})", String::from_utf8_lossy(&self.raw)),
            Protocol::MessagePack => write!(f, "MessagePack({:02x?})", &self.raw[..]),
        }
    }
}

/// The arguments of an invocation: a [`Value`] that is an array.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Arguments {
    array: Value,
    count: usize,
}

impl Arguments {
    /// Arguments as a JSON array. See [`Value::json`].
    pub fn json(text: Bytes) -> Result<Arguments, ValueError> {
        let array = Value::json(text)?;
        let count = json_elements(utf8(&array.raw)?).map(|elements| elements.len())?;
        Ok(Arguments { array, count })
    }

    /// Arguments as an array of MessagePack.
    pub fn msgpack(bytes: Bytes) -> Result<Arguments, ValueError> {
        let array = Value::msgpack(bytes)?;
        let count = Unpack::new(&array.raw).array()?;
        Ok(Arguments { array, count })
    }

    /// No arguments.
    pub fn none() -> Arguments {
        Arguments::trusted(Value::trusted(Protocol::Json, Bytes::from_static(b"[]")), 0)
    }

    /// Arguments of an array that a decoder has found well-formed and counted.
    pub(crate) fn trusted(array: Value, count: usize) -> Arguments {
        Arguments { array, count }
    }

    /// All of them, as one array.
    pub fn array(&self) -> &Value {
        &self.array
    }

    /// How many there are.
    pub fn count(&self) -> usize {
        self.count
    }

    /// These, and more behind them, in the protocol of these.
    pub fn with(&self, more: impl IntoIterator<Item = Value>) -> Result<Arguments, ValueError> {
        let mut all = List::new(self.array.protocol);
        for value in self.values()?.into_iter().chain(more) {
            all.push(&value)?;
        }
        Ok(Arguments { count: all.count(), array: all.into_array() })
    }

    /// Each of them.
    pub fn values(&self) -> Result<Vec<Value>, ValueError> {
        self.array.elements()
    }
}

/// Values that come one after the other and shall become an array. Keeps their bytes, not what they came in.
#[derive(Debug)]
pub struct List {
    protocol: Protocol,
    count: usize,
    body: Vec<u8>,
}

impl List {
    /// An empty list whose array will be in this protocol.
    pub fn new(protocol: Protocol) -> List {
        List { protocol, count: 0, body: Vec::new() }
    }

    /// Adds a value.
    pub fn push(&mut self, value: &Value) -> Result<(), ValueError> {
        let bytes = value.to(self.protocol)?;
        if self.protocol == Protocol::Json && self.count > 0 {
            self.body.push(b',');
        }
        self.body.extend_from_slice(&bytes);
        self.count += 1;
        Ok(())
    }

    /// How many values there are.
    pub fn count(&self) -> usize {
        self.count
    }

    /// The array.
    pub fn into_array(self) -> Value {
        let raw = match self.protocol {
            Protocol::Json => [&b"["[..], &self.body[..], &b"]"[..]].concat(),
            Protocol::MessagePack => {
                let mut out = Pack::default();
                out.array(self.count);
                out.raw(&self.body);
                out.into_vec()
            }
        };
        Value::trusted(self.protocol, raw.into())
    }
}

/// The elements of a JSON array.
fn json_elements(text: &str) -> Result<Vec<&RawValue>, ValueError> {
    if !text.trim_start().starts_with('[') {
        return Err(ValueError::NotArray);
    }
    serde_json::from_str(text).map_err(|error| ValueError::BadJson { detail: error.to_string() })
}

fn utf8(bytes: &[u8]) -> Result<&str, ValueError> {
    std::str::from_utf8(bytes).map_err(|error| ValueError::BadJson { detail: error.to_string() })
}
