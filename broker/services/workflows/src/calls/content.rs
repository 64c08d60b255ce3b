//! Converts between the values of workflows and the bodies and headers of HTTP, as Logic Apps does.

use bytes::Bytes;
use fleetline_expression::{Object, Value};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Response};
use url::form_urlencoded;

/// The body for a value, and its default content type.
///
/// # Errors
/// The value has the form of binary content, but isn't valid.
pub(crate) fn encode(value: &Value) -> Result<(Bytes, Option<String>), String> {
    if let Some((content_type, bytes)) = value.as_binary() {
        return Ok((bytes.into(), Some(content_type.to_owned())));
    }
    let is_envelope = |key: &str| value.get("$content-type").is_some() && value.get(key).is_some();
    match value {
        Value::Null => Ok((Bytes::new(), None)),
        Value::String(text) => {
            Ok((Bytes::copy_from_slice(text.as_bytes()), Some("text/plain; charset=utf-8".to_owned())))
        }
        _ if is_envelope("$content") => Err("$content is not valid Base64".to_owned()),
        _ if is_envelope("$multipart") => Err("multipart bodies are not supported".to_owned()),
        _ => Ok((value.to_json().into(), Some("application/json; charset=utf-8".to_owned()))),
    }
}

/// The value of a body, or `None` if it is empty. Malformed JSON becomes text, and text that isn't UTF-8 becomes binary.
pub(crate) fn decode(content_type: Option<&str>, body: &[u8]) -> Option<Value> {
    if body.is_empty() {
        return None;
    }
    let content_type = content_type.unwrap_or("application/octet-stream");
    let media_type = content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    let is_json = media_type.ends_with("/json") || media_type.ends_with("+json");
    if is_json && let Ok(value) = Value::from_json(body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body)) {
        return Some(value);
    }
    if (is_json || media_type.starts_with("text/"))
        && let Ok(text) = str::from_utf8(body)
    {
        return Some(text.into());
    }
    let mut binary = Value::binary(content_type, body);
    if media_type == "application/x-www-form-urlencoded" {
        let fields = form_urlencoded::parse(body).map(|(key, value)| {
            Value::object([("key", Value::from(&*key)), ("value", Value::from(&*value))])
        });
        binary.insert("$formdata", fields.collect::<Value>());
    }
    Some(binary)
}

/// Headers as an object. The values of a repeated header are joined by commas.
pub(crate) fn headers_value(headers: &HeaderMap) -> Value {
    let entries = headers.keys().map(|name| {
        let values: Vec<_> =
            headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes())).collect();
        (name.as_str().to_owned(), Value::from(values.join(",")))
    });
    entries.collect::<Object>().into()
}

/// A response as the outputs of a step.
pub(super) fn outputs(response: &Response<Bytes>) -> Value {
    let mut outputs = Value::object([
        ("statusCode", Value::from(response.status().as_u16())),
        ("headers", headers_value(response.headers())),
    ]);
    let content_type = response.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    if let Some(body) = decode(content_type, response.body()) {
        outputs.insert("body", body);
    }
    outputs
}

/// The first of these properties that isn't null. Connectors and their versions have different names for one thing.
pub(super) fn first_of<'a>(object: &'a Value, names: &[&str]) -> &'a Value {
    names.iter().filter_map(|name| object.get(name)).find(|value| !value.is_null()).unwrap_or(&Value::Null)
}

/// A boolean, which designers often write as text.
pub(super) fn to_bool(value: &Value) -> Option<bool> {
    value.as_bool().or_else(|| value.as_str()?.to_ascii_lowercase().parse().ok())
}

/// An argument in the path of a managed connector. Designers encode it once or twice.
pub(super) fn path_argument(segment: &str) -> String {
    let decode =
        |text: &str| String::from_utf8_lossy(&fleetline_types::percent::decode_lenient(text)).into_owned();
    decode(&decode(segment))
}
