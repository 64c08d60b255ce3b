//! The JSON that the host and a custom handler exchange over HTTP.
//!
//! ```text
//!   POST /FUNCTION   {"Data": {BINDING: value}, "Metadata": {NAME: value}}
//!   2xx              {"Outputs": {BINDING: value}, "ReturnValue": value, "Logs": [text]}
//! ```
//!
//! Handlers depend on the encoding of the Azure Functions host: an object is sent as it is, bytes as base64, a time as
//! text, and any other value as a string that contains its JSON. Called by `broker/services/workers`.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde_json::value::RawValue;
use serde_json::{Map, Value as Json, json};

use crate::convert::ConvertError;
use crate::model::{Binding, FunctionMetadata, HttpMessage, Invocation, InvocationResult, Outcome, Value};

const RETURN: &str = "$return";
/// The trigger metadata that holds a time.
const TIMES: [&str; 4] = ["EnqueuedTimeUtc", "InsertionTime", "ExpirationTime", "NextVisibleTime"];

/// A value in a request.
#[derive(serde::Serialize)]
#[serde(untagged)]
enum Encoded<'a> {
    /// Keeps its text, and so the order of its members and the precision of its numbers.
    Object(&'a RawValue),
    Other(Json),
}

/// The body of the request that runs `invocation`. `now` is the current time in ISO 8601.
#[must_use]
pub fn request(invocation: &Invocation, now: &str) -> Bytes {
    let mut data = BTreeMap::new();
    let mut given = BTreeMap::new();
    let mut metadata = Map::new();
    let mut is_http = false;
    for (name, value) in &invocation.inputs {
        data.insert(name.clone(), encode(value));
        if let Value::Http(message) = value {
            is_http = true;
            metadata.extend(message.params.iter().map(|(name, text)| (name.clone(), quoted(&json!(text)))));
            metadata.insert("Query".to_owned(), object(&message.query));
            let headers = message.headers.iter().map(|(name, value)| (title_case(name), value.as_str()));
            metadata.insert("Headers".to_owned(), headers.collect());
        }
    }
    for (name, value) in &invocation.metadata {
        if is_http || name.to_ascii_lowercase().ends_with("trigger") {
            continue;
        }
        let value = match (TIMES.contains(&name.as_str()), value) {
            (true, Value::Text(time)) => Encoded::Other(json!(time)),
            (true, Value::Json(time)) => Encoded::Other(serde_json::from_slice(time).unwrap_or_default()),
            _ => encode(value),
        };
        given.insert(name.clone(), value);
    }
    let system = json!({ "MethodName": invocation.function, "UtcNow": now, "RandGuid": invocation.id });
    metadata.insert("sys".to_owned(), system);
    if let Some(retry) = invocation.retry.as_ref().filter(|retry| retry.count > 0) {
        let exception = retry.error.as_ref().map(|error| json!({ "Message": error.message }));
        let retry = json!({ "RetryCount": retry.count, "MaxRetryCount": retry.max, "Exception": exception });
        metadata.insert("RetryContext".to_owned(), retry);
    }
    given.extend(metadata.into_iter().map(|(name, value)| (name, Encoded::Other(value))));
    let body = BTreeMap::from([("Data", data), ("Metadata", given)]);
    serde_json::to_vec(&body).expect("all keys are strings").into()
}

fn encode(value: &Value) -> Encoded<'_> {
    if let Value::Json(text) = value
        && text.trim_ascii_start().starts_with(b"{")
        && let Ok(object) = serde_json::from_slice(text)
    {
        return Encoded::Object(object);
    }
    Encoded::Other(match value {
        Value::Null => Json::Null,
        Value::Json(text) => String::from_utf8_lossy(text).into(),
        Value::Bytes(bytes) => BASE64.encode(bytes).into(),
        Value::Http(message) => http_request(message),
        Value::Text(text) => quoted(&json!(text)),
        Value::Int(number) => quoted(&json!(number)),
        Value::Double(number) => quoted(&json!(number)),
        Value::TextList(list) => quoted(&json!(list)),
        Value::BytesList(list) => quoted(&list.iter().map(|bytes| BASE64.encode(bytes)).collect()),
        Value::IntList(list) => quoted(&json!(list)),
        Value::DoubleList(list) => quoted(&json!(list)),
    })
}

fn quoted(value: &Json) -> Json {
    value.to_string().into()
}

fn object(pairs: &[(String, String)]) -> Json {
    pairs.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
}

/// `Content-Type` for `content-type`. Handlers look headers up in a map, by their usual spelling.
fn title_case(name: &str) -> String {
    let previous = std::iter::once('-').chain(name.chars());
    name.chars()
        .zip(previous)
        .map(|(c, previous)| if previous == '-' { c.to_ascii_uppercase() } else { c })
        .collect()
}

fn http_request(message: &HttpMessage) -> Json {
    let mut headers: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (name, value) in &message.headers {
        headers.entry(title_case(name)).or_default().push(value);
    }
    let mut types = headers.get("Content-Type").into_iter().flatten();
    let is_binary =
        types.any(|kind| kind.starts_with("application/octet-stream") || kind.starts_with("multipart/"));
    let mut request = json!({
        "Url": message.url,
        "Method": message.method,
        "Query": object(&message.query),
        "Headers": headers,
        "Params": object(&message.params),
        "Identities": [],
    });
    request["Body"] = match &message.body {
        Some(Value::Bytes(bytes)) if is_binary => BASE64.encode(bytes).into(),
        Some(Value::Bytes(bytes) | Value::Json(bytes)) => String::from_utf8_lossy(bytes).into(),
        Some(Value::Text(text)) => text.as_str().into(),
        _ => return request,
    };
    request
}

/// The members of a JSON object. Their text is passed on unchanged.
#[derive(Default, serde::Deserialize)]
struct Members<'a>(#[serde(borrow)] BTreeMap<String, &'a RawValue>);

impl<'a> Members<'a> {
    /// Finds a member by its name in any case. Null counts as absent.
    fn get(&self, name: &str) -> Option<&'a str> {
        let mut members = self.0.iter().filter(|(_, value)| value.get() != "null");
        members.find(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| (*value).get())
    }

    fn parse<T: serde::Deserialize<'a> + Default>(&self, name: &'static str) -> Result<T, ConvertError> {
        let Some(text) = self.get(name) else { return Ok(T::default()) };
        serde_json::from_str(text)
            .map_err(|error| ConvertError::Field { what: name, found: format!("invalid: {error}") })
    }
}

/// The result and the log lines in the body of a successful response.
pub fn response(
    function: &FunctionMetadata,
    body: &[u8],
) -> Result<(InvocationResult, Vec<String>), ConvertError> {
    let body = if body.trim_ascii().is_empty() { b"{}" } else { body };
    let members: Members = serde_json::from_slice(body)
        .map_err(|error| ConvertError::Json { what: "the handler's response", reason: error.to_string() })?;
    let given: Members = members.parse("Outputs")?;
    let mut outputs = Vec::new();
    for binding in function.bindings.iter().filter(|binding| binding.is_output() && binding.name != RETURN) {
        if let Some(text) = given.get(&binding.name) {
            outputs.push((binding.name.clone(), output(Some(binding), text)?));
        }
    }
    let binding = function.bindings.iter().find(|binding| binding.name == RETURN);
    let returned = members.get("ReturnValue").or_else(|| given.get(RETURN));
    let returned = returned.map(|text| output(binding, text)).transpose()?;
    Ok((InvocationResult { outcome: Outcome::Success, outputs, returned }, members.parse("Logs")?))
}

fn output(binding: Option<&Binding>, json: &str) -> Result<Value, ConvertError> {
    match binding {
        Some(binding) if binding.is("http") => http_response(json),
        // Azure decodes every text that happens to be base64, which corrupts words such as "done".
        Some(binding) if binding.text_is("dataType", "binary") => Ok(match decode(json) {
            Value::Text(text) => {
                BASE64.decode(&text).map_or(Value::Text(text), |bytes| Value::Bytes(bytes.into()))
            }
            other => other,
        }),
        _ => Ok(decode(json)),
    }
}

fn decode(json: &str) -> Value {
    serde_json::from_str(json)
        .map_or_else(|_| Value::Json(Bytes::copy_from_slice(json.as_bytes())), Value::Text)
}

/// Reads `{"statusCode" or "status", "headers", "body"}`. Any other value is the body itself.
fn http_response(json: &str) -> Result<Value, ConvertError> {
    let members: Members = serde_json::from_str(json).unwrap_or_default();
    let status = members.get("statusCode").or_else(|| members.get("status"));
    let body = members.get("body");
    if status.or(body).or(members.get("headers")).is_none() {
        return Ok(decode(json));
    }
    let status = status.unwrap_or("200").trim_matches('"');
    let status =
        status.parse().map_err(|_| ConvertError::Status { found: status.chars().take(40).collect() })?;
    let mut headers = Vec::new();
    for (name, value) in members.parse::<Map<String, Json>>("headers")? {
        for value in value.as_array().map_or(std::slice::from_ref(&value), Vec::as_slice) {
            headers.push((name.clone(), value.as_str().map_or_else(|| value.to_string(), str::to_owned)));
        }
    }
    let message =
        HttpMessage { status: Some(status), headers, body: body.map(decode), ..HttpMessage::default() };
    Ok(Value::Http(Box::new(message)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::convert::function_json;

    #[test]
    fn values_have_the_encoding_of_azure() {
        for (value, expected) in [
            (Value::Text("a".into()), json!("\"a\"")),
            (Value::Int(1), json!("1")),
            (Value::json(&json!({"a": 1})), json!({"a": 1})),
            (Value::json(&json!([{"a": 1}])), json!("[{\"a\":1}]")),
            (Value::TextList(vec!["a".into()]), json!("[\"a\"]")),
            (Value::Bytes(vec![255].into()), json!("/w==")),
        ] {
            assert_eq!(json!(encode(&value)), expected);
        }
        let exact = r#"{"b":123456789012345678901234567890,"a":1.10}"#;
        assert_eq!(serde_json::to_string(&encode(&Value::Json(exact.into()))).unwrap(), exact);
    }

    fn read(body: &str) -> Result<(InvocationResult, Vec<String>), ConvertError> {
        let definition = br#"{"bindings": [
            {"name": "text", "type": "queue", "direction": "out"},
            {"name": "bytes", "type": "blob", "direction": "out", "dataType": "binary"},
            {"name": "$return", "type": "http", "direction": "out"}]}"#;
        response(&function_json("f", "", definition).unwrap().unwrap(), body.as_bytes())
    }

    #[test]
    fn outputs_are_read_by_their_bindings() {
        let body = r#"{"outputs": {"text": "done", "bytes": "/w=="}, "Logs": ["a"],
                       "ReturnValue": {"statusCode": "201", "headers": {"a": ["1", 2]}}}"#;
        let (result, logs) = read(body).unwrap();
        let values: Vec<_> = result.outputs.into_iter().map(|(_, value)| value).collect();
        assert_eq!(values, [Value::Text("done".into()), Value::Bytes(vec![255].into())]);
        let headers = vec![("a".into(), "1".into()), ("a".into(), "2".into())];
        let expected = HttpMessage { status: Some(201), headers, ..HttpMessage::default() };
        assert_eq!(result.returned, Some(Value::Http(Box::new(expected))));
        assert_eq!(logs, ["a"]);
    }

    #[test]
    fn members_are_optional_but_must_be_valid() {
        for body in ["", "{}", r#"{"Outputs": null, "Logs": null, "ReturnValue": null}"#] {
            assert_eq!(read(body).unwrap().0.returned, None, "{body}");
        }
        for body in ["ok", "[]", r#"{"Outputs": 1}"#, r#"{"ReturnValue": {"status": "fine"}}"#] {
            assert!(read(body).is_err(), "{body}");
        }
    }
}
