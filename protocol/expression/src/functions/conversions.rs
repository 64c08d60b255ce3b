//! Encodings: JSON, binary content, base64, data URIs, URIs and their parts, and XML escapes.

use std::borrow::Cow;

use base64::Engine;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC};
use url::{Position, Url};

use super::{Arguments, Function, MANY};
use crate::document;
use crate::error::{Result, quoted};
use crate::value::{BASE64, Value, decode_base64};

const OCTET_STREAM: &str = "application/octet-stream";

/// Everything but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

const XML_ENTITIES: [(char, &str); 5] =
    [('&', "&amp;"), ('<', "&lt;"), ('>', "&gt;"), ('"', "&quot;"), ('\'', "&apos;")];

pub(super) static FUNCTIONS: &[Function] = &[
    Function::new("string", 1..=1, |a| Ok(a.values[0].to_text().into())),
    Function::new("json", 1..=1, json),
    Function::new("parse", 1..=1, json),
    Function::new("binary", 1..=1, |a| Ok(Value::binary(OCTET_STREAM, &content(a)?))),
    Function::new("base64", 1..=1, base64),
    Function::new("encodeBase64", 1..=1, base64),
    Function::new("base64ToString", 1..=1, base64_to_string),
    Function::new("decodeBase64", 1..=1, base64_to_string),
    Function::new("base64ToBinary", 1..=1, |a| {
        from_base64(a).and(a.text(0)).map(|text| Value::binary_from_base64(OCTET_STREAM, text))
    }),
    Function::new("base64ToJson", 1..=1, |a| parse_json(&String::from_utf8_lossy(&from_base64(a)?), a)),
    Function::new("dataUri", 1..=1, data_uri),
    Function::new("dataUriToBinary", 1..=1, data_uri_to_binary),
    Function::new("decodeDataUri", 1..=1, data_uri_to_binary),
    Function::new("dataUriToString", 1..=1, data_uri_to_string),
    Function::new("uriComponent", 1..=MANY, uri_component),
    Function::new("encodeUriComponent", 1..=MANY, uri_component),
    Function::new("uriComponentToString", 1..=1, uri_component_to_string),
    Function::new("decodeUriComponent", 1..=1, uri_component_to_string),
    Function::new("uriComponentToBinary", 1..=1, |a| {
        Ok(Value::binary(OCTET_STREAM, &unescape_uri(a.text(0)?)))
    }),
    Function::new("uriScheme", 1..=1, |a| Ok(uri(a)?.scheme().into())),
    Function::new("uriHost", 1..=1, |a| Ok(uri(a)?.host_str().unwrap_or_default().into())),
    Function::new("uriPort", 1..=1, |a| Ok(uri(a)?.port_or_known_default().map_or(-1, i64::from).into())),
    Function::new("uriPath", 1..=1, |a| Ok(uri(a)?.path().into())),
    Function::new("uriQuery", 1..=1, |a| Ok(uri(a)?[Position::AfterPath..Position::AfterQuery].into())),
    Function::new("uriPathAndQuery", 1..=1, |a| {
        Ok(uri(a)?[Position::BeforePath..Position::AfterQuery].into())
    }),
    Function::new("encodeXmlName", 1..=1, encode_xml_name),
    Function::new("decodeXmlName", 1..=1, |a| Ok(unescape(a.text(0)?, xml_name_escape))),
    Function::new("encodeXmlValue", 1..=1, encode_xml_value),
    Function::new("decodeXmlValue", 1..=1, |a| Ok(unescape(a.text(0)?, xml_entity))),
];

/// The bytes of binary content, or of any other value's text.
fn bytes(value: &Value) -> Cow<'_, [u8]> {
    match value {
        Value::String(text) => text.as_bytes().into(),
        _ => value
            .as_binary()
            .map_or_else(|| value.to_text().into_owned().into_bytes(), |(_, bytes)| bytes)
            .into(),
    }
}

fn content<'a>(a: &Arguments<'a>) -> Result<Cow<'a, [u8]>> {
    a.typed(0, "a value", |value| (!value.is_null()).then(|| bytes(value)))
}

fn json(a: &mut Arguments<'_>) -> Result<Value> {
    match a.values[0].as_binary() {
        Some((_, bytes)) => parse_json(&String::from_utf8_lossy(&bytes), a),
        None => parse_json(a.text(0)?, a),
    }
}

fn parse_json(text: &str, a: &mut Arguments<'_>) -> Result<Value> {
    let values = text.bytes().filter(|byte| b",[{".contains(byte)).count();
    a.budget.allocate(text.len() + values * size_of::<Value>())?;
    Value::from_json(text).or_else(|strict| {
        // The lenient parser builds a syntax tree, which takes much more memory than the value.
        a.budget.check_room(values * 256).map_err(|_| strict.clone())?;
        document::parse(text).map(|document| document.value).map_err(|_| a.error(format!("got {strict}")))
    })
}

fn base64(a: &mut Arguments<'_>) -> Result<Value> {
    Ok(BASE64.encode(content(a)?).into())
}

fn from_base64(a: &Arguments<'_>) -> Result<Vec<u8>> {
    let text = a.text(0)?;
    decode_base64(text).ok_or_else(|| a.error(format!("got {}, which is not base64", quoted(text))))
}

fn base64_to_string(a: &mut Arguments<'_>) -> Result<Value> {
    Ok(String::from_utf8_lossy(&from_base64(a)?).into())
}

fn data_uri(a: &mut Arguments<'_>) -> Result<Value> {
    let content_type = match &a.values[0] {
        Value::String(_) => "text/plain;charset=utf-8",
        other => other["$content-type"].as_str().unwrap_or("application/json;charset=utf-8"),
    };
    Ok(format!("data:{content_type};base64,{}", BASE64.encode(content(a)?)).into())
}

fn data_uri_to_binary(a: &mut Arguments<'_>) -> Result<Value> {
    let text = a.text(0)?;
    let parts = text
        .split_once(':')
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("data"))
        .and_then(|(_, rest)| rest.split_once(','));
    let (header, data) =
        parts.ok_or_else(|| a.error(format!("got {}, which is not a data URI", quoted(text))))?;
    let (before, last) = header.rsplit_once(';').unwrap_or(("", header));
    let or_plain = |content_type| if str::is_empty(content_type) { "text/plain" } else { content_type };
    Ok(if last.eq_ignore_ascii_case("base64") {
        Value::binary_from_base64(or_plain(before), data)
    } else {
        Value::binary(or_plain(header), &unescape_uri(data))
    })
}

fn data_uri_to_string(a: &mut Arguments<'_>) -> Result<Value> {
    let binary = data_uri_to_binary(a)?;
    let (_, bytes) =
        binary.as_binary().ok_or_else(|| a.error("got a data URI whose content is not base64"))?;
    Ok(String::from_utf8_lossy(&bytes).into())
}

/// Azure documents one argument, but published definitions pass several and expect them to be joined.
fn uri_component(a: &mut Arguments<'_>) -> Result<Value> {
    let bytes = a.values.iter().map(bytes).collect::<Vec<_>>().concat();
    let encoded = percent_encoding::percent_encode(&bytes, ESCAPED);
    a.budget.check_room(encoded.clone().map(str::len).sum())?;
    Ok(encoded.to_string().into())
}

fn unescape_uri(text: &str) -> Vec<u8> {
    percent_encoding::percent_decode_str(&text.replace('+', " ")).collect()
}

fn uri_component_to_string(a: &mut Arguments<'_>) -> Result<Value> {
    Ok(String::from_utf8_lossy(&unescape_uri(a.text(0)?)).into())
}

fn uri(a: &Arguments<'_>) -> Result<Url> {
    let text = a.text(0)?;
    Url::parse(text)
        .map_err(|error| a.error(format!("got {}, which is not an absolute URI: {error}", quoted(text))))
}

fn encode_xml_value(a: &mut Arguments<'_>) -> Result<Value> {
    let text = a.text(0)?;
    a.budget.check_room(text.len() * "&quot;".len())?;
    Ok(XML_ENTITIES
        .iter()
        .fold(text.to_owned(), |text, (character, entity)| text.replace(*character, entity))
        .into())
}

fn encode_xml_name(a: &mut Arguments<'_>) -> Result<Value> {
    let text = a.text(0)?;
    a.budget.check_room(text.len() * "_x0000_".len())?;
    let mut name = String::new();
    for (offset, c) in text.char_indices() {
        let allowed =
            c.is_alphabetic() || "_:".contains(c) || (offset > 0 && (c.is_numeric() || "-.".contains(c)));
        if allowed && xml_name_escape(&text[offset..]).is_none() {
            name.push(c);
        } else {
            name += &format!("_x{:01$X}_", u32::from(c), 4 * c.len_utf16());
        }
    }
    Ok(name.into())
}

/// The character of an escape at the start of a text, and the text after it.
type Escape<'a> = Option<(char, &'a str)>;

fn unescape(mut rest: &str, escape: fn(&str) -> Escape<'_>) -> Value {
    let mut text = String::new();
    while let Some(next) = rest.chars().next() {
        let (character, after) = escape(rest).unwrap_or((next, &rest[next.len_utf8()..]));
        text.push(character);
        rest = after;
    }
    text.into()
}

fn numbered_escape<'a>(text: &'a str, start: &str, radix: u32, end: char) -> Escape<'a> {
    let text = text.strip_prefix(start)?;
    let (digits, rest) = text.split_at(text.chars().take(8).take_while(|c| c.is_digit(radix)).count());
    Some((char::from_u32(u32::from_str_radix(digits, radix).ok()?)?, rest.strip_prefix(end)?))
}

/// `_xHHHH_` or `_xHHHHHHHH_`.
fn xml_name_escape(text: &str) -> Escape<'_> {
    numbered_escape(text, "_x", 16, '_').filter(|(_, rest)| matches!(text.len() - rest.len(), 7 | 11))
}

fn xml_entity(text: &str) -> Escape<'_> {
    let named =
        XML_ENTITIES.iter().find_map(|(character, entity)| Some((*character, text.strip_prefix(entity)?)));
    named.or_else(|| numbered_escape(text, "&#x", 16, ';')).or_else(|| numbered_escape(text, "&#", 10, ';'))
}
