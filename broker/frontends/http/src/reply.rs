//! Builds responses.

use fleetline_hub::http::rest::RestError;
use fleetline_types::percent;
use http::{HeaderName, Response, StatusCode, header};
use serde::Serialize;

use crate::request_header_case::Spellings;

pub(super) use fleetline_hub::http::mount::Body;
use fleetline_hub::http::reply::header_value;
pub(super) use fleetline_hub::http::reply::{JSON, empty, mark_incomplete, no_body, put, text};

/// A response, or an error.
pub(super) type Answer = Result<Response<Body>, RestError>;

/// 200 with JSON.
pub(super) fn json(value: &impl Serialize) -> Answer {
    json_with(StatusCode::OK, value)
}

/// JSON with a status.
pub(super) fn json_with(status: StatusCode, value: &impl Serialize) -> Answer {
    let body = serde_json::to_vec(value).map_err(|error| RestError::internal(error.to_string()))?;
    Ok(text(status, JSON, body))
}

/// Status 200, with `value` as JSON and its ETag.
pub(super) fn json_with_etag(value: &impl Serialize, etag: &str) -> Answer {
    let mut response = json(value)?;
    put_etag(&mut response, etag);
    Ok(response)
}

/// Adds the etag in quotes.
pub(super) fn put_etag(response: &mut Response<Body>, etag: &str) {
    put(response, header::ETAG.as_str(), &format!("\"{etag}\""));
}

/// Adds a header whose name keeps its case. Names that differ only in case become separate headers.
pub(super) fn add_spelled(response: &mut Response<Body>, name: String, value: &str) {
    if let (Ok(header), Some(value)) = (HeaderName::try_from(name.as_str()), header_value(value)) {
        response.headers_mut().append(header, value);
        response.extensions_mut().get_or_insert_default::<Spellings>().0.push(name);
    }
}

/// A property's name as part of a header's name. Characters that are not allowed there are percent-encoded.
pub(super) fn header_name_part(name: &str) -> String {
    let token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$&'*+-.^_`|~".contains(&byte);
    let mut part = String::with_capacity(name.len());
    for byte in name.bytes() {
        if token(byte) { part.push(char::from(byte)) } else { percent::push(&mut part, byte) }
    }
    part
}

#[cfg(test)]
mod tests {
    use super::*;

    /// No name of a property can add a header or end the head.
    #[test]
    fn names_stay_in_their_header() {
        let mut response = empty(StatusCode::OK);
        put(&mut response, &format!("iothub-app-{}", header_name_part("a b:\r\nü")), "1");
        assert!(response.headers().contains_key("iothub-app-a%20b%3a%0d%0a%c3%bc"));
    }
}
