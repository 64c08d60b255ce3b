//! Reads the body of a message as JSON.
//!
//! A body counts as JSON if its content type says so, or if it has no content type. MQTT 3.1.1 clients can't set one.

use fleetline_iothub::model::json_text;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::Message;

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

/// The body unchanged, if it is JSON in UTF-8.
pub(crate) fn raw(message: &Message) -> Option<&RawValue> {
    if may_be_json(message) { serde_json::from_slice(utf8(&message.record.body)).ok() } else { None }
}

/// The parsed body, if it is JSON in UTF-8, or in UTF-16 or UTF-32 as its content encoding says.
pub(crate) fn parse(message: &Message) -> Option<Value> {
    if !may_be_json(message) {
        return None;
    }
    let body = &message.record.body[..];
    let has_encoding = |name: &str| {
        message.content_encoding().is_some_and(|encoding| encoding.eq_ignore_ascii_case(name.as_bytes()))
    };
    let text = if has_encoding("utf-16") {
        char::decode_utf16(units(body, 2)?.map(|unit| unit as u16)).collect::<Result<String, _>>().ok()?
    } else if has_encoding("utf-32") {
        units(body, 4)?.map(char::from_u32).collect::<Option<String>>()?
    } else {
        return serde_json::from_slice(utf8(body)).ok();
    };
    serde_json::from_slice(utf8(text.as_bytes())).ok()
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
