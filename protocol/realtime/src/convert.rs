//! Values from JSON to MessagePack and back.
//!
//! A backend speaks JSON to the REST API; clients may speak MessagePack. Going there, integers stay
//! integers and everything else a double; coming back, binaries become Base64 and timestamps ISO 8601, as
//! the public libraries write them, and what a double can't say in JSON (infinities) becomes null.
//!
//! Invariants: a text that [`check_json`] accepts is accepted by [`json_to_msgpack`], since the same walk
//! does both. Neither goes deeper than [`DEPTH_MAX`].

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::{SignedDuration, civil};
use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use crate::error::ValueError;
use crate::limits::DEPTH_MAX;
use crate::msgpack_tokens::{Pack, Token, Unpack, UnpackError};

/// Whether no more than `limit` arrays and objects lie inside each other. `text` need not be JSON.
pub(crate) fn is_json_deeper(text: &str, limit: usize) -> bool {
    let mut depth = 0_usize;
    let mut in_string = false;
    let mut escaped = false;
    for byte in text.bytes() {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = in_string,
            b'"' => in_string = !in_string,
            b'[' | b'{' if !in_string => depth += 1,
            b']' | b'}' if !in_string => depth = depth.saturating_sub(1),
            _ => {}
        }
        if depth > limit {
            return true;
        }
    }
    false
}

/// Checks that the text is one JSON value that [`json_to_msgpack`] can write.
pub(crate) fn check_json(text: &str) -> Result<(), ValueError> {
    walk_json(text, None)
}

/// Writes one JSON value as MessagePack.
pub(crate) fn json_to_msgpack(text: &str, out: &mut Pack) -> Result<(), ValueError> {
    walk_json(text, Some(out))
}

fn walk_json(text: &str, out: Option<&mut Pack>) -> Result<(), ValueError> {
    if is_json_deeper(text, DEPTH_MAX) {
        return Err(ValueError::TooDeep { limit: DEPTH_MAX });
    }
    let mut json = serde_json::Deserializer::from_str(text);
    let walked = Walk(out).deserialize(&mut json).and_then(|()| json.end());
    walked.map_err(|error| ValueError::BadJson { detail: error.to_string() })
}

/// Visits a JSON value, and writes it as MessagePack if it has an output.
struct Walk<'p>(Option<&'p mut Pack>);

impl Walk<'_> {
    fn element(&mut self) -> Walk<'_> {
        Walk(self.0.as_deref_mut())
    }

    fn write<E>(self, write: impl FnOnce(&mut Pack)) -> Result<(), E> {
        if let Some(out) = self.0 {
            write(out);
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for Walk<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Walk<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        self.write(Pack::nil)
    }

    fn visit_bool<E>(self, value: bool) -> Result<(), E> {
        self.write(|out| out.bool(value))
    }

    fn visit_u64<E>(self, value: u64) -> Result<(), E> {
        self.write(|out| out.uint(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<(), E> {
        self.write(|out| out.int(value))
    }

    fn visit_f64<E>(self, value: f64) -> Result<(), E> {
        self.write(|out| out.float(value))
    }

    fn visit_str<E>(self, text: &str) -> Result<(), E> {
        self.write(|out| out.str(text))
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut elements: A) -> Result<(), A::Error> {
        let at = self.0.as_deref_mut().map_or(0, Pack::open);
        let mut count = 0;
        while elements.next_element_seed(self.element())?.is_some() {
            count += 1;
        }
        self.write(|out| out.close(at, |head| head.array(count)))
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<(), A::Error> {
        let at = self.0.as_deref_mut().map_or(0, Pack::open);
        let mut count = 0;
        while entries.next_key_seed(self.element())?.is_some() {
            entries.next_value_seed(self.element())?;
            count += 1;
        }
        self.write(|out| out.close(at, |head| head.map(count)))
    }
}

/// Writes one value of MessagePack, which has to be all of `bytes`, as JSON.
pub(crate) fn msgpack_to_json(bytes: &[u8], out: &mut Vec<u8>) -> Result<(), ValueError> {
    let mut from = Unpack::new(bytes);
    value_to_json(&mut from, DEPTH_MAX, out)?;
    if from.left() > 0 {
        return Err(ValueError::BadMsgpack { what: "one value" });
    }
    Ok(())
}

fn value_to_json(from: &mut Unpack<'_>, levels: usize, out: &mut Vec<u8>) -> Result<(), ValueError> {
    match from.token()? {
        Token::Nil => out.extend_from_slice(b"null"),
        Token::Bool(value) => write_json(out, &value),
        Token::Uint(value) => write_json(out, &value),
        Token::Int(value) => write_json(out, &value),
        Token::Float(value) => write_json(out, &value),
        Token::Str(text) => write_json(out, text),
        Token::Bin(bytes) => write_json(out, &STANDARD.encode(bytes)),
        Token::Ext(TIMESTAMP, bytes) => write_json(out, &timestamp(bytes)?),
        Token::Ext(kind, _) => return Err(ValueError::Extension { kind }),
        container @ (Token::Array(count) | Token::Map(count)) => {
            let levels = levels.checked_sub(1).ok_or(ValueError::TooDeep { limit: DEPTH_MAX })?;
            let is_map = matches!(container, Token::Map(_));
            out.push(if is_map { b'{' } else { b'[' });
            for index in 0..count {
                if index > 0 {
                    out.push(b',');
                }
                if is_map {
                    key_to_json(from, out)?;
                }
                value_to_json(from, levels, out)?;
            }
            out.push(if is_map { b'}' } else { b']' });
        }
    }
    Ok(())
}

/// Writes the key of a map's entry, and the colon after it. A number becomes a string.
fn key_to_json(from: &mut Unpack<'_>, out: &mut Vec<u8>) -> Result<(), ValueError> {
    match from.token()? {
        Token::Str(key) => write_json(out, key),
        Token::Uint(key) => write_json(out, &key.to_string()),
        Token::Int(key) => write_json(out, &key.to_string()),
        _ => return Err(ValueError::BadKey),
    }
    out.push(b':');
    Ok(())
}

/// Appends a string, number or boolean. Such values always have a form, and memory takes them.
pub(crate) fn write_json<T: serde::Serialize + ?Sized>(out: &mut Vec<u8>, value: &T) {
    let written = serde_json::to_writer(&mut *out, value);
    debug_assert!(written.is_ok(), "strings and numbers have a form in json");
}

/// The extension that MessagePack defines for moments.
const TIMESTAMP: i8 = -1;

/// The three forms of a timestamp (32, 64 and 96 bits) as ISO 8601 with nanoseconds.
fn timestamp(bytes: &[u8]) -> Result<String, ValueError> {
    let bad = ValueError::BadMsgpack { what: "a timestamp" };
    let (secs, nanos) = if let Ok(bytes) = <[u8; 4]>::try_from(bytes) {
        (i64::from(u32::from_be_bytes(bytes)), 0)
    } else if let Ok(bytes) = <[u8; 8]>::try_from(bytes) {
        let both = u64::from_be_bytes(bytes);
        (i64::try_from(both & 0x3_ffff_ffff).map_err(|_| bad.clone())?, both >> 34)
    } else if let Some((nanos, secs)) = bytes.split_first_chunk::<4>() {
        let secs = <[u8; 8]>::try_from(secs).map_err(|_| bad.clone())?;
        (i64::from_be_bytes(secs), u64::from(u32::from_be_bytes(*nanos)))
    } else {
        return Err(bad);
    };
    if nanos > 999_999_999 {
        return Err(bad);
    }
    iso_8601(secs, nanos).ok_or(bad)
}

/// `2026-11-24T06:15:38.123Z`; `None` for years that don't have four digits.
fn iso_8601(secs: i64, nanos: u64) -> Option<String> {
    let since_1970 = SignedDuration::new(secs, i32::try_from(nanos).ok()?);
    let time = civil::date(1970, 1, 1).at(0, 0, 0, 0).checked_add(since_1970).ok()?;
    (time.year() >= 0).then(|| format!("{time}Z"))
}

impl From<UnpackError> for ValueError {
    fn from(error: UnpackError) -> ValueError {
        match error {
            UnpackError::Bad(what) => ValueError::BadMsgpack { what },
            UnpackError::TooDeep => ValueError::TooDeep { limit: DEPTH_MAX },
        }
    }
}
