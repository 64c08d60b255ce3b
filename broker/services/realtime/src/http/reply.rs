//! Builds responses.

use bytes::Bytes;
use fleetline_hub::http::mount::Body;
use fleetline_hub::http::reply;
pub(super) use fleetline_hub::http::reply::{empty, with_body};
use http::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use http::{Response, StatusCode};

/// The body of an error response, kept in its extensions for the log.
#[derive(Clone)]
pub(super) struct Reason(pub(super) Bytes);

/// A body of this media type.
pub(super) fn full(status: StatusCode, media_type: &str, body: impl Into<Bytes>) -> Response<Body> {
    let bytes: Bytes = body.into();
    let mut response = with_body(status, reply::full(bytes.clone()));
    if status.is_client_error() || status.is_server_error() {
        response.extensions_mut().insert(Reason(bytes));
    }
    put(&mut response, CONTENT_TYPE, media_type);
    response
}

pub(super) fn json(status: StatusCode, body: impl Into<Bytes>) -> Response<Body> {
    full(status, "application/json", body)
}

pub(super) fn text(status: StatusCode, body: impl Into<Bytes>) -> Response<Body> {
    full(status, "text/plain", body)
}

/// A status by its number; numbers that aren't one are 500.
pub(super) fn status(number: u16) -> StatusCode {
    StatusCode::from_u16(number).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

/// Sets a header; a value that can't be one is left out.
pub(super) fn put(response: &mut Response<Body>, name: HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        response.headers_mut().insert(name, value);
    }
}
