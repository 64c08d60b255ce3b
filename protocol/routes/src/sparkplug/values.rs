//! Writes a Sparkplug value as JSON. Its data type tells whether an integer is signed, and what bytes mean.

use bytes::Bytes;

use super::wire::{Cell, DataSet, Datum, Property, PropertySet, Row, invalid, parse};
use crate::decode::{DecodeError, JsonWriter};

/// The names of the data types, by their numbers.
const TYPES: [&str; 35] = [
    "Unknown",
    "Int8",
    "Int16",
    "Int32",
    "Int64",
    "UInt8",
    "UInt16",
    "UInt32",
    "UInt64",
    "Float",
    "Double",
    "Boolean",
    "String",
    "DateTime",
    "Text",
    "UUID",
    "DataSet",
    "Bytes",
    "File",
    "Template",
    "PropertySet",
    "PropertySetList",
    "Int8Array",
    "Int16Array",
    "Int32Array",
    "Int64Array",
    "UInt8Array",
    "UInt16Array",
    "UInt32Array",
    "UInt64Array",
    "FloatArray",
    "DoubleArray",
    "BooleanArray",
    "StringArray",
    "DateTimeArray",
];

pub(super) fn type_name(datatype: u32) -> &'static str {
    TYPES.get(datatype as usize).copied().unwrap_or(TYPES[0])
}

/// Whether a value can be misread without its data type.
pub(super) fn needs_type(datum: &Datum) -> bool {
    matches!(datum, Datum::Int(_) | Datum::Long(_) | Datum::Binary(_))
}

pub(super) fn write(json: &mut JsonWriter, datum: Option<Datum>, datatype: u32) -> Result<(), DecodeError> {
    let datatype = type_name(datatype);
    match datum {
        None | Some(Datum::Template(_)) => json.raw("null"),
        // Some encoders send a small Int64 in the field for 32 bits.
        Some(Datum::Int(bits)) => {
            integer(json, bits.into(), if datatype == "Int64" { "Int32" } else { datatype })
        }
        Some(Datum::Long(bits)) => integer(json, bits, datatype),
        Some(Datum::Float(number)) => json.float(number),
        Some(Datum::Double(number)) => json.double(number),
        Some(Datum::Boolean(flag)) => json.value(flag),
        Some(Datum::Text(bytes)) => text(json, &bytes),
        Some(Datum::Binary(bytes)) => match datatype.strip_suffix("Array") {
            Some(element) => array(json, &bytes, element),
            None => json.base64(&bytes),
        },
        Some(Datum::DataSet(bytes)) => data_set(json, parse(bytes)?),
    }
}

/// A text that isn't UTF-8 keeps its bytes, in the form of a binary body.
fn text(json: &mut JsonWriter, bytes: &[u8]) -> Result<(), DecodeError> {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return json.value(text);
    }
    json.raw("{")?;
    json.name("base64")?;
    json.base64(bytes)?;
    json.raw("}")
}

/// Encoders differ in whether they extend the sign of a short integer, so only its own bits count.
fn integer(json: &mut JsonWriter, bits: u64, datatype: &str) -> Result<(), DecodeError> {
    match datatype {
        "Int8" => json.value(bits as i8),
        "Int16" => json.value(bits as i16),
        "Int32" => json.value(bits as i32),
        "Int64" => json.value(bits as i64),
        _ => json.value(bits),
    }
}

fn array(json: &mut JsonWriter, bytes: &[u8], element: &str) -> Result<(), DecodeError> {
    json.raw("[")?;
    match element {
        "Boolean" => booleans(json, bytes)?,
        "String" => {
            for terminated in bytes.split_inclusive(|byte| *byte == 0) {
                json.separate()?;
                text(json, terminated.strip_suffix(&[0]).unwrap_or(terminated))?;
            }
        }
        _ => numbers(json, bytes, element)?,
    }
    json.raw("]")
}

/// A count, and then one bit for each element, from the highest bit of each byte.
fn booleans(json: &mut JsonWriter, bytes: &[u8]) -> Result<(), DecodeError> {
    let incomplete = || invalid("an array of booleans is incomplete");
    let (count, bits) = bytes.split_first_chunk::<4>().ok_or_else(incomplete)?;
    for at in 0..u32::from_le_bytes(*count) as usize {
        let byte = *bits.get(at / 8).ok_or_else(incomplete)?;
        json.separate()?;
        json.value(byte & (0x80_u8 >> (at % 8)) != 0)?;
    }
    Ok(())
}

/// Numbers of a fixed width, in little-endian order.
fn numbers(json: &mut JsonWriter, bytes: &[u8], element: &str) -> Result<(), DecodeError> {
    let width = match element {
        "Int8" | "UInt8" => 1,
        "Int16" | "UInt16" => 2,
        "Int32" | "UInt32" | "Float" => 4,
        _ => 8,
    };
    if !bytes.len().is_multiple_of(width) {
        return Err(invalid(format!("an array of {element} has {} bytes", bytes.len())));
    }
    for chunk in bytes.chunks_exact(width) {
        let bits = chunk.iter().rev().fold(0_u64, |bits, byte| (bits << 8) | u64::from(*byte));
        json.separate()?;
        match element {
            "Float" => json.float(f32::from_bits(bits as u32))?,
            "Double" => json.double(f64::from_bits(bits))?,
            _ => integer(json, bits, element)?,
        }
    }
    Ok(())
}

/// An array with one object for each row.
fn data_set(json: &mut JsonWriter, set: DataSet) -> Result<(), DecodeError> {
    json.raw("[")?;
    for row in set.rows {
        let Row { cells } = parse(row)?;
        if cells.len() > set.columns.len().min(set.types.len()) {
            return Err(invalid("a row of a data set has more values than columns"));
        }
        json.separate()?;
        json.raw("{")?;
        for ((cell, column), datatype) in cells.into_iter().zip(&set.columns).zip(&set.types) {
            json.name(column)?;
            write(json, parse::<Cell>(cell)?.into_datum(), *datatype)?;
        }
        json.raw("}")?;
    }
    json.raw("]")
}

/// An object with the properties of a metric.
pub(super) fn properties(json: &mut JsonWriter, bytes: Bytes) -> Result<(), DecodeError> {
    let PropertySet { keys, values } = parse(bytes)?;
    json.raw("{")?;
    for (key, value) in keys.iter().zip(values) {
        let property: Property = parse(value)?;
        let datatype = property.datatype;
        json.name(key)?;
        write(json, property.into_datum(), datatype)?;
    }
    json.raw("}")
}
