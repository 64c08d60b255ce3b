//! Reads the body of a message as JSON.
//!
//! A body counts as JSON if its content type says so, or if it has no content type. MQTT 3.1.1 clients can't set one.

use std::borrow::Cow;
use std::cell::OnceCell;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use fleetline_iothub::model::json_text;
use fleetline_query::JsonText;
use serde::de::IgnoredAny;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::budget::{Budget, Exceeded, TEXT, VALUE, Weights};
use crate::decode::{Bounds, DecodeError, cbor, gunzip};
use crate::setting::Decode;
use crate::{Birth, Message, sparkplug};

/// The start of the JSON object that stands for a binary body.
pub(crate) const BINARY_PREFIX: &str = r#"{"base64":""#;

/// Why a body has no fields.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyError {
    #[error("its content type is not JSON")]
    ContentType,
    #[error("it doesn't have the content encoding that it declares")]
    Encoding,
    #[error("it is not JSON in UTF-8: {0}")]
    Syntax(#[from] serde_json::Error),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    Budget(#[from] Exceeded),
}

/// The body of a message for the routes with one value of `decode`. The content type doesn't matter to them.
pub(crate) struct Decoded {
    /// Valid JSON.
    pub(crate) text: Bytes,
    value: OnceCell<Value>,
    original: OnceCell<Option<JsonText>>,
}

impl Decoded {
    pub(crate) fn new(
        format: Decode,
        message: &Message,
        birth: Option<&Birth>,
        budget: &Budget,
    ) -> Result<Decoded, BodyError> {
        let body = &message.record.body;
        let json = Bytes::from(match format {
            Decode::Cbor => cbor::to_json(body)?,
            Decode::Gzip => gunzip(body)?,
            Decode::Sparkplug => {
                sparkplug::to_json(message.topic().unwrap_or_default(), body, birth, budget)?
            }
        });
        let text = json.slice_ref(utf8(&json));
        Bounds::of(format).check_values(&text)?;
        let decoded = Decoded::of_text(text, budget)?;
        let value: Value = serde_json::from_slice(&decoded.text)?;
        Ok(Decoded { value: OnceCell::from(value), ..decoded })
    }

    /// Takes the `text` of an earlier result, and the memory for its value.
    pub(crate) fn of_text(text: Bytes, budget: &Budget) -> Result<Decoded, BodyError> {
        reserve(&text, &VALUE, budget)?;
        Ok(Decoded { text, value: OnceCell::new(), original: OnceCell::new() })
    }

    pub(crate) fn value(&self) -> &Value {
        self.value.get_or_init(|| serde_json::from_slice(&self.text).unwrap_or_default())
    }

    pub(crate) fn original(&self, budget: &Budget) -> Option<&JsonText> {
        self.original.get_or_init(|| parse_original(&self.text, budget)).as_ref()
    }
}

/// Takes the memory for one form of a text. After an error, the text must not be parsed.
pub(crate) fn reserve(json: &[u8], form: &Weights, budget: &Budget) -> Result<(), BodyError> {
    if budget.is_ample_for(json.len()) {
        return Ok(());
    }
    let bytes = json.len() + form.sum(json);
    if !budget.has_room(bytes) {
        // Other texts, such as CSV, have the same result on every node.
        serde_json::from_slice::<IgnoredAny>(json)?;
    }
    Ok(budget.take(bytes)?)
}

/// The JSON as it was written, if its parts fit into the memory.
pub(crate) fn parse_original(text: &Bytes, budget: &Budget) -> Option<JsonText> {
    reserve(text, &TEXT, budget).ok()?;
    JsonText::parse(text)
}

fn may_be_json(message: &Message) -> bool {
    let declared = std::str::from_utf8(message.content_type().unwrap_or_default()).unwrap_or_default();
    let media_type = declared.split(';').next().unwrap_or_default().trim();
    // The ending also covers types such as OPC UA's `application/opcua+uajson`.
    let ending = media_type.as_bytes().last_chunk::<4>();
    media_type.is_empty() || ending.is_some_and(|ending| ending.eq_ignore_ascii_case(b"json"))
}

/// The body without a byte order mark, and without NUL bytes after an object or an array.
///
/// Other bodies keep their NUL bytes, because a binary number such as `31 00` is not the JSON text `1`.
fn utf8(body: &[u8]) -> &[u8] {
    match json_text(body) {
        text @ [.., b'}' | b']'] => text,
        _ => body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body),
    }
}

/// Whether a JSON text has an escape such as `\ud800` without its other half. That is no character, and strict parsers
/// refuse the whole text.
fn has_unpaired_surrogate(json: &[u8]) -> bool {
    if !json.contains(&b'\\') {
        return false;
    }
    let unit = |text: &[u8]| {
        let digits = text.strip_prefix(b"\\u")?.get(..4)?;
        u16::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
    };
    let mut rest = json;
    while let Some(at) = rest.iter().position(|byte| *byte == b'\\') {
        let length = match unit(&rest[at..]) {
            Some(0xd800..=0xdbff) if matches!(unit(&rest[at + 6..]), Some(0xdc00..=0xdfff)) => 12,
            Some(0xd800..=0xdfff) => return true,
            _ => 2,
        };
        rest = rest.get(at + length..).unwrap_or_default();
    }
    false
}

/// The body unchanged, if it is JSON in UTF-8.
pub(crate) fn raw(message: &Message) -> Option<&RawValue> {
    let text = utf8(&message.record.body);
    if may_be_json(message) && !has_unpaired_surrogate(text) {
        serde_json::from_slice(text).ok()
    } else {
        None
    }
}

/// The parsed body, if it is JSON in UTF-8, or in UTF-16 or UTF-32 as its content encoding says.
pub(crate) fn parse(message: &Message, budget: &Budget) -> Result<Value, BodyError> {
    let text = decode(message)?;
    reserve(&text, &VALUE, budget)?;
    Ok(serde_json::from_slice(&text)?)
}

/// Whether this is the body's JSON, without the white space around it.
pub(crate) fn has_text(message: &Message, json: &str) -> bool {
    decode(message).is_ok_and(|text| text.trim_ascii() == json.as_bytes() && !has_unpaired_surrogate(&text))
}

/// Whether the body is JSON. It isn't taken apart.
pub(crate) fn is_json(message: &Message) -> bool {
    text(message).is_some_and(|text| serde_json::from_slice::<&RawValue>(&text).is_ok())
}

/// The body in UTF-8, if it may be JSON.
pub(crate) fn text(message: &Message) -> Option<Bytes> {
    let text = match decode(message).ok()? {
        Cow::Borrowed(part) => message.record.body.slice_ref(part),
        Cow::Owned(converted) => Bytes::from(converted),
    };
    (!has_unpaired_surrogate(&text)).then_some(text)
}

/// The value of `select` for a whole body that isn't JSON: a string for a text, and `{"base64":"…"}` for other bytes.
pub(crate) fn wrapped(message: &Message) -> Option<JsonText> {
    let body = &message.record.body[..];
    let json = match std::str::from_utf8(body) {
        Ok(text) => Value::from(text).to_string(),
        Err(_) => format!("{BINARY_PREFIX}{}\"}}", STANDARD.encode(body)),
    };
    JsonText::parse(&Bytes::from(json))
}

/// The bytes that the JSON parser gets.
fn decode(message: &Message) -> Result<Cow<'_, [u8]>, BodyError> {
    if !may_be_json(message) {
        return Err(BodyError::ContentType);
    }
    let body = &message.record.body[..];
    let has_encoding = |name: &str| {
        message.content_encoding().is_some_and(|encoding| encoding.eq_ignore_ascii_case(name.as_bytes()))
    };
    let text = if has_encoding("utf-16") {
        let characters = units(body, 2).map(|units| char::decode_utf16(units.map(|unit| unit as u16)));
        characters.and_then(|characters| characters.collect::<Result<String, _>>().ok())
    } else if has_encoding("utf-32") {
        units(body, 4).and_then(|units| units.map(char::from_u32).collect::<Option<String>>())
    } else {
        return Ok(Cow::Borrowed(utf8(body)));
    };
    Ok(Cow::Owned(utf8(text.ok_or(BodyError::Encoding)?.as_bytes()).to_vec()))
}

/// The code units of a text. JSON begins with an ASCII character or a byte order mark, which gives the byte order.
fn units(body: &[u8], width: usize) -> Option<impl Iterator<Item = u32>> {
    let is_big_endian = matches!(body.first(), Some(0 | 0xfe));
    let push = |unit: u32, byte: &u8| (unit << 8) | u32::from(*byte);
    let unit = move |bytes: &[u8]| {
        if is_big_endian { bytes.iter().fold(0, push) } else { bytes.iter().rev().fold(0, push) }
    };
    body.len().is_multiple_of(width).then(|| body.chunks_exact(width).map(unit))
}
