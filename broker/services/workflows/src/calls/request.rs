//! Builds HTTP requests from the inputs of steps. No error message quotes a URL or a header's value.

use bytes::Bytes;
use fleetline_expression::Value;
use fleetline_types::percent;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, COOKIE};
use http::{HeaderMap, HeaderValue, Method, Request};

use super::content;
use super::outcome::Failure;
use crate::connections::parse_header;

/// These headers describe the connection, so the client sets them. Workflows often pass on all headers of their trigger.
const IGNORED_HEADERS: [&str; 9] = [
    "accept-encoding",
    "connection",
    "content-length",
    "expect",
    "host",
    "keep-alive",
    "te",
    "transfer-encoding",
    "upgrade",
];

/// Sets a header, unless the client sets it.
pub(super) fn set_header(headers: &mut HeaderMap, name: &str, value: &str) -> Result<(), Failure> {
    let (name, value) = parse_header(name, value).map_err(Failure::invalid)?;
    if !IGNORED_HEADERS.contains(&name.as_str()) {
        headers.try_insert(name, value).map_err(|_| Failure::invalid("there are too many headers"))?;
    }
    Ok(())
}

/// The entries of an optional object in the inputs, without null values.
fn entries<'a>(
    inputs: &'a Value,
    name: &str,
) -> Result<impl Iterator<Item = (&'a String, &'a Value)>, Failure> {
    match &inputs[name] {
        object @ (Value::Null | Value::Object(_)) => {
            Ok(object.entries().filter(|(_, value)| !value.is_null()))
        }
        other => Err(Failure::invalid(format!("{name} must be an object, but is {}", other.type_name()))),
    }
}

/// Appends `inputs.queries` to a query. Returns `None` if the result is empty.
pub(super) fn query(start: Option<&str>, inputs: &Value) -> Result<Option<String>, Failure> {
    let mut query = start.unwrap_or_default().to_owned();
    for (name, value) in entries(inputs, "queries")? {
        if !query.is_empty() {
            query.push('&');
        }
        percent::encode_into(&mut query, name);
        query.push('=');
        percent::encode_into(&mut query, &value.to_text());
    }
    Ok(Some(query).filter(|query| !query.is_empty()))
}

/// Adds `inputs.headers` and `inputs.cookie`.
pub(super) fn add_headers(headers: &mut HeaderMap, inputs: &Value) -> Result<(), Failure> {
    for (name, value) in entries(inputs, "headers")? {
        set_header(headers, name, &value.to_text())?;
    }
    match &*inputs["cookie"].to_text() {
        "" => Ok(()),
        cookie => set_header(headers, COOKIE.as_str(), cookie),
    }
}

/// The request for `inputs.method`, `headers`, `cookie` and `body`, still without a URL.
pub(super) fn from_inputs(
    inputs: &Value,
    default_method: Method,
    mut headers: HeaderMap,
) -> Result<Request<Bytes>, Failure> {
    let method = match inputs["method"].to_text().trim() {
        "" => default_method,
        name => name
            .to_ascii_uppercase()
            .parse()
            .map_err(|_| Failure::invalid("method is not a valid HTTP method"))?,
    };
    add_headers(&mut headers, inputs)?;
    with_body(method, headers, &inputs["body"])
}

/// A request with a value as its body, still without a URL.
pub(super) fn with_body(
    method: Method,
    mut headers: HeaderMap,
    body: &Value,
) -> Result<Request<Bytes>, Failure> {
    let (body, content_type) = content::encode(body).map_err(Failure::invalid)?;
    if let Some(content_type) = content_type.filter(|_| !headers.contains_key(CONTENT_TYPE)) {
        set_header(&mut headers, CONTENT_TYPE.as_str(), &content_type)?;
    }
    // Some servers answer 411 without this header.
    if body.is_empty() && [Method::POST, Method::PUT, Method::PATCH].contains(&method) {
        headers.try_insert(CONTENT_LENGTH, HeaderValue::from_static("0")).map_err(Failure::invalid)?;
    }
    let mut request = Request::new(body);
    *request.method_mut() = method;
    *request.headers_mut() = headers;
    Ok(request)
}
