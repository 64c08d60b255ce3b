//! The protobuf messages of Sparkplug B, with the fields that routes read.
//!
//! Invariant: a nested message stays in bytes until it is needed. A payload with a million empty metrics would otherwise take a
//! hundred times its size.

use bytes::Bytes;
use prost::Message;

use crate::decode::DecodeError;

#[derive(Clone, Message)]
pub(super) struct Payload {
    #[prost(uint64, optional, tag = "1")]
    pub(super) timestamp: Option<u64>,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(super) metrics: Vec<Bytes>,
    #[prost(uint64, optional, tag = "3")]
    pub(super) seq: Option<u64>,
    #[prost(string, optional, tag = "4")]
    pub(super) uuid: Option<String>,
    #[prost(bytes = "bytes", optional, tag = "5")]
    pub(super) body: Option<Bytes>,
}

#[derive(Clone, Message)]
pub(super) struct Metric {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(uint64, optional, tag = "2")]
    pub(super) alias: Option<u64>,
    #[prost(uint64, optional, tag = "3")]
    pub(super) timestamp: Option<u64>,
    #[prost(uint32, tag = "4")]
    pub(super) datatype: u32,
    #[prost(bool, tag = "5")]
    pub(super) is_historical: bool,
    #[prost(bool, tag = "6")]
    pub(super) is_transient: bool,
    #[prost(bool, tag = "7")]
    pub(super) is_null: bool,
    #[prost(bytes = "bytes", optional, tag = "9")]
    pub(super) properties: Option<Bytes>,
    #[prost(oneof = "Datum", tags = "10, 11, 12, 13, 14, 15, 16, 17, 18")]
    pub(super) value: Option<Datum>,
}

/// The value of a metric.
#[derive(Clone, prost::Oneof)]
pub(super) enum Datum {
    #[prost(uint32, tag = "10")]
    Int(u32),
    #[prost(uint64, tag = "11")]
    Long(u64),
    #[prost(float, tag = "12")]
    Float(f32),
    #[prost(double, tag = "13")]
    Double(f64),
    #[prost(bool, tag = "14")]
    Boolean(bool),
    /// The schema says `string`. But some senders write Latin-1, and one such value must not invalidate the payload.
    #[prost(bytes = "bytes", tag = "15")]
    Text(Bytes),
    #[prost(bytes = "bytes", tag = "16")]
    Binary(Bytes),
    #[prost(bytes = "bytes", tag = "17")]
    DataSet(Bytes),
    #[prost(bytes = "bytes", tag = "18")]
    Template(Bytes),
}

#[derive(Clone, Message)]
pub(super) struct Template {
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(super) metrics: Vec<Bytes>,
    #[prost(bool, tag = "5")]
    pub(super) is_definition: bool,
}

#[derive(Clone, Message)]
pub(super) struct DataSet {
    #[prost(string, repeated, tag = "2")]
    pub(super) columns: Vec<String>,
    #[prost(uint32, repeated, tag = "3")]
    pub(super) types: Vec<u32>,
    #[prost(bytes = "bytes", repeated, tag = "4")]
    pub(super) rows: Vec<Bytes>,
}

#[derive(Clone, Message)]
pub(super) struct Row {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub(super) cells: Vec<Bytes>,
}

#[derive(Clone, Message)]
pub(super) struct PropertySet {
    #[prost(string, repeated, tag = "1")]
    pub(super) keys: Vec<String>,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(super) values: Vec<Bytes>,
}

/// A value in a row of a data set.
#[derive(Clone, Message)]
pub(super) struct Cell {
    #[prost(uint32, optional, tag = "1")]
    pub(super) int: Option<u32>,
    #[prost(uint64, optional, tag = "2")]
    pub(super) long: Option<u64>,
    #[prost(float, optional, tag = "3")]
    pub(super) float: Option<f32>,
    #[prost(double, optional, tag = "4")]
    pub(super) double: Option<f64>,
    #[prost(bool, optional, tag = "5")]
    pub(super) boolean: Option<bool>,
    #[prost(bytes = "bytes", optional, tag = "6")]
    pub(super) text: Option<Bytes>,
}

/// A property of a metric. Nested property sets are not read.
#[derive(Clone, Message)]
pub(super) struct Property {
    #[prost(uint32, tag = "1")]
    pub(super) datatype: u32,
    #[prost(uint32, optional, tag = "3")]
    pub(super) int: Option<u32>,
    #[prost(uint64, optional, tag = "4")]
    pub(super) long: Option<u64>,
    #[prost(float, optional, tag = "5")]
    pub(super) float: Option<f32>,
    #[prost(double, optional, tag = "6")]
    pub(super) double: Option<f64>,
    #[prost(bool, optional, tag = "7")]
    pub(super) boolean: Option<bool>,
    #[prost(bytes = "bytes", optional, tag = "8")]
    pub(super) text: Option<Bytes>,
}

impl Cell {
    pub(super) fn into_datum(self) -> Option<Datum> {
        let integer = self.int.map(Datum::Int).or(self.long.map(Datum::Long));
        let number = integer.or(self.float.map(Datum::Float)).or(self.double.map(Datum::Double));
        number.or(self.boolean.map(Datum::Boolean)).or(self.text.map(Datum::Text))
    }
}

impl Property {
    pub(super) fn into_datum(self) -> Option<Datum> {
        let Property { int, long, float, double, boolean, text, .. } = self;
        Cell { int, long, float, double, boolean, text }.into_datum()
    }
}

pub(super) fn invalid(reason: impl ToString) -> DecodeError {
    DecodeError::invalid("Sparkplug B", reason)
}

pub(super) fn parse<T: Message + Default>(bytes: Bytes) -> Result<T, DecodeError> {
    T::decode(bytes).map_err(invalid)
}
