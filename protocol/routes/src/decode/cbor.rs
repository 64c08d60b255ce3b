//! Converts CBOR (RFC 8949) to JSON text.
//!
//! Byte strings become Base64, and `undefined` becomes null. An integer key becomes a string, and a key such as LwM2M's
//! `[3303, 0]` becomes `3303/0`. Big numbers and decimal fractions become numbers with all their digits. String references are
//! resolved, and references to shared values are refused. Every other tag is dropped, and its content stays.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ciborium_ll::{Decoder, Header, simple};

use super::{DEPTH_MAX, DecodeError, JsonWriter, check_size};
use crate::setting::Decode;

const POSITIVE_BIG_NUMBER: u64 = 2;
const NEGATIVE_BIG_NUMBER: u64 = 3;
const DECIMAL_FRACTION: u64 = 4;
const STRING_REFERENCE: u64 = 25;
const SHARED_REFERENCE: u64 = 29;
const STRING_NAMESPACE: u64 = 256;
/// The first byte of a float with single precision.
const SINGLE: u8 = 0xfa;
const BREAK: u8 = 0xff;

/// The JSON of a body that has exactly one data item.
pub(crate) fn to_json(body: &[u8]) -> Result<Vec<u8>, DecodeError> {
    check_size(body)?;
    let (mut reader, mut json) =
        (Reader { body, at: 0, strings: None, referenced: None }, JsonWriter::new(Decode::Cbor));
    reader.item(&mut json, 0)?;
    if reader.at < body.len() {
        return Err(reader.invalid("further bytes follow the value"));
    }
    Ok(json.finish())
}

struct Reader<'a> {
    body: &'a [u8],
    at: usize,
    /// The strings that references can name, each with whether it is a text. `None` outside a namespace.
    strings: Option<Vec<(&'a [u8], bool)>>,
    /// The content for the last header, if that header stands for a reference.
    referenced: Option<&'a [u8]>,
}

impl<'a> Reader<'a> {
    fn invalid(&self, reason: &str) -> DecodeError {
        DecodeError::invalid("CBOR", format!("{reason} at byte {}", self.at))
    }

    /// The next header. For a reference, that is the header of its string.
    fn header(&mut self) -> Result<Header, DecodeError> {
        let header = self.written_header()?;
        if header != Header::Tag(STRING_REFERENCE) {
            return Ok(header);
        }
        let string = match self.written_header()? {
            Header::Positive(index) => {
                self.strings.as_ref().and_then(|strings| strings.get(usize::try_from(index).ok()?))
            }
            _ => None,
        };
        let &(bytes, is_text) = string.ok_or_else(|| self.invalid("a string reference names no string"))?;
        self.referenced = Some(bytes);
        Ok(if is_text { Header::Text(Some(bytes.len())) } else { Header::Bytes(Some(bytes.len())) })
    }

    /// A string gets a number only if it is at least as long as a reference with that number.
    fn remember(&mut self, bytes: &'a [u8], is_text: bool) {
        let Some(strings) = &mut self.strings else { return };
        let reference_bytes = match strings.len() {
            ..24 => 3,
            24..0x100 => 4,
            0x100..0x1_0000 => 5,
            _ => 7,
        };
        if bytes.len() >= reference_bytes {
            strings.push((bytes, is_text));
        }
    }

    fn written_header(&mut self) -> Result<Header, DecodeError> {
        let mut decoder = Decoder::from(&self.body[self.at..]);
        let header = decoder.pull().map_err(|_| self.invalid("a value is malformed or incomplete"))?;
        self.at += decoder.offset();
        Ok(header)
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], DecodeError> {
        let body = self.body;
        let bytes = body[self.at..].get(..length).ok_or_else(|| self.invalid("a string is incomplete"))?;
        self.at += length;
        Ok(bytes)
    }

    /// Whether another part follows. `left` counts the parts, and is `None` if a break ends them.
    fn has_more(&mut self, left: &mut Option<usize>) -> bool {
        match left {
            Some(0) => false,
            Some(count) => {
                *count -= 1;
                true
            }
            None => {
                let is_end = self.body.get(self.at) == Some(&BREAK);
                self.at += usize::from(is_end);
                !is_end
            }
        }
    }

    fn bytes(&mut self, length: Option<usize>, is_text: bool) -> Result<Cow<'a, [u8]>, DecodeError> {
        if let Some(bytes) = self.referenced.take() {
            return Ok(Cow::Borrowed(bytes));
        }
        if let Some(length) = length {
            let bytes = self.take(length)?;
            self.remember(bytes, is_text);
            return Ok(Cow::Borrowed(bytes));
        }
        let mut joined = Vec::new();
        while self.has_more(&mut None) {
            match (self.written_header()?, is_text) {
                (Header::Text(Some(length)), true) | (Header::Bytes(Some(length)), false) => {
                    joined.extend_from_slice(self.take(length)?);
                }
                _ => return Err(self.invalid("a string has a chunk of another type")),
            }
        }
        Ok(Cow::Owned(joined))
    }

    fn text(&mut self, length: Option<usize>) -> Result<Cow<'a, str>, DecodeError> {
        let text = match self.bytes(length, true)? {
            Cow::Borrowed(bytes) => std::str::from_utf8(bytes).ok().map(Cow::Borrowed),
            Cow::Owned(bytes) => String::from_utf8(bytes).ok().map(Cow::Owned),
        };
        text.ok_or_else(|| self.invalid("a text is not UTF-8"))
    }

    /// The integer or big number that begins with this header.
    fn integer(&mut self, header: Header) -> Result<i128, DecodeError> {
        let (magnitude, is_negative) = match header {
            Header::Positive(number) => (i128::from(number), false),
            Header::Negative(number) => (i128::from(number), true),
            Header::Tag(tag @ (POSITIVE_BIG_NUMBER | NEGATIVE_BIG_NUMBER)) => {
                let Header::Bytes(length) = self.header()? else {
                    return Err(self.invalid("a big number is not a byte string"));
                };
                if self.referenced.is_some_and(|bytes| bytes.len() > size_of::<i128>()) {
                    return Err(self.invalid("a number has more than 127 bits"));
                }
                let push = |number: i128, byte: &u8| number.checked_mul(256)?.checked_add(i128::from(*byte));
                let number = self.bytes(length, false)?.iter().try_fold(0, push);
                (
                    number.ok_or_else(|| self.invalid("a number has more than 127 bits"))?,
                    tag == NEGATIVE_BIG_NUMBER,
                )
            }
            _ => return Err(self.invalid("a key or a part of a number has an unsupported type")),
        };
        Ok(if is_negative { -1 - magnitude } else { magnitude })
    }

    fn decimal_fraction(&mut self) -> Result<String, DecodeError> {
        if self.header()? != Header::Array(Some(2)) {
            return Err(self.invalid("a decimal fraction is not a pair"));
        }
        let header = self.header()?;
        let exponent = self.integer(header)?;
        let header = self.header()?;
        Ok(format!("{}e{exponent}", self.integer(header)?))
    }

    fn key(&mut self) -> Result<Cow<'a, str>, DecodeError> {
        match self.header()? {
            Header::Text(length) => self.text(length),
            Header::Bytes(length) => Ok(STANDARD.encode(self.bytes(length, false)?).into()),
            Header::Array(mut left) => {
                let mut path = String::new();
                while self.has_more(&mut left) {
                    let header = self.header()?;
                    path.extend([if path.is_empty() { "" } else { "/" }, &self.integer(header)?.to_string()]);
                }
                Ok(path.into())
            }
            other => Ok(self.integer(other)?.to_string().into()),
        }
    }

    /// `depth` counts the arrays, maps and tags around the item.
    fn item(&mut self, json: &mut JsonWriter, depth: usize) -> Result<(), DecodeError> {
        let is_single = self.body.get(self.at) == Some(&SINGLE);
        match self.header()? {
            header @ (Header::Positive(_)
            | Header::Negative(_)
            | Header::Tag(POSITIVE_BIG_NUMBER | NEGATIVE_BIG_NUMBER)) => json.value(self.integer(header)?),
            Header::Tag(DECIMAL_FRACTION) => json.raw(&self.decimal_fraction()?),
            Header::Float(number) if is_single => json.float(number as f32),
            Header::Float(number) => json.double(number),
            Header::Simple(simple::FALSE) => json.raw("false"),
            Header::Simple(simple::TRUE) => json.raw("true"),
            Header::Simple(simple::NULL | simple::UNDEFINED) => json.raw("null"),
            Header::Simple(_) | Header::Break => Err(self.invalid("a break or an unknown simple value ends")),
            Header::Bytes(length) => json.base64(&self.bytes(length, false)?),
            Header::Text(length) => json.value(self.text(length)?),
            Header::Tag(_) | Header::Array(_) | Header::Map(_) if depth == DEPTH_MAX => {
                Err(DecodeError::TooDeep)
            }
            Header::Tag(SHARED_REFERENCE) => {
                Err(self.invalid("an unsupported reference to a shared value (tag 29) is"))
            }
            Header::Tag(STRING_NAMESPACE) => {
                let outer = self.strings.replace(Vec::new());
                self.item(json, depth + 1)?;
                self.strings = outer;
                Ok(())
            }
            Header::Tag(_) => self.item(json, depth + 1),
            Header::Array(mut left) => {
                json.raw("[")?;
                while self.has_more(&mut left) {
                    json.separate()?;
                    self.item(json, depth + 1)?;
                }
                json.raw("]")
            }
            Header::Map(mut left) => {
                json.raw("{")?;
                while self.has_more(&mut left) {
                    json.name(&self.key()?)?;
                    self.item(json, depth + 1)?;
                }
                json.raw("}")
            }
        }
    }
}
