//! Builds HTTP responses, for the HTTP front end and for the services that it mounts.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use http_body_util::{BodyExt, Empty, Full, StreamBody};
use hyper::body::Frame;
use tokio::time::sleep;

use crate::http::mount::Body;

/// The JSON media type, as Azure IoT Hub spells it.
pub const JSON: &str = "application/json; charset=utf-8";

/// How often the caller of a streaming response is authorized again.
const REAUTHORIZE_INTERVAL: Duration = Duration::from_secs(5);

/// No body.
pub fn no_body() -> Body {
    Empty::new().map_err(|never| match never {}).boxed_unsync()
}

/// A complete body.
pub fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

/// A streaming body. It ends when the caller disconnects, or when `may_still` returns `false` because a token has
/// expired or a permission was revoked.
pub fn lasting(
    pieces: impl Stream<Item = Bytes> + Send + 'static,
    may_still: impl Fn() -> bool + Send + 'static,
) -> Body {
    let over = async move {
        while may_still() {
            sleep(REAUTHORIZE_INTERVAL).await;
        }
    };
    let frames = pieces.take_until(over).map(|piece| Ok::<_, Infallible>(Frame::data(piece)));
    BodyExt::boxed_unsync(BodyExt::map_err(StreamBody::new(frames), |never| match never {}))
}

/// A response without a body.
pub fn empty(status: StatusCode) -> Response<Body> {
    with_body(status, no_body())
}

/// A status with a body.
pub fn with_body(status: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
}

/// A body of this media type.
pub fn text(status: StatusCode, media_type: &str, body: impl Into<Bytes>) -> Response<Body> {
    let mut response = with_body(status, full(body));
    put(&mut response, header::CONTENT_TYPE.as_str(), media_type);
    response
}

/// Sets a header. Invalid characters in the value are escaped. A header with an invalid name is omitted.
pub fn put(response: &mut Response<Body>, name: &str, value: &str) {
    if let (Ok(name), Some(value)) = (HeaderName::from_bytes(name.as_bytes()), header_value(value)) {
        response.headers_mut().insert(name, value);
    }
}

/// Marks a list that lacks rows, if its body has no place for that. The CLI and the console show the causes. Without causes, nothing changes.
pub fn mark_incomplete(response: &mut Response<Body>, causes: impl IntoIterator<Item = String>) {
    let causes: Vec<String> = causes.into_iter().collect();
    if !causes.is_empty() {
        put(response, "x-fleetline-incomplete", &causes.join("; "));
    }
}

/// The text as a header's value. Control characters are percent-encoded: they would end the header.
pub fn header_value(text: &str) -> Option<HeaderValue> {
    let is_bad = |c: char| c.is_ascii_control();
    if !text.contains(is_bad) {
        return HeaderValue::from_bytes(text.as_bytes()).ok();
    }
    let escaped: String =
        text.chars().map(|c| if is_bad(c) { format!("%{:02X}", c as u32) } else { c.to_string() }).collect();
    HeaderValue::from_bytes(escaped.as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    /// A caller who loses access doesn't get the rest of the response, even while the stream is idle.
    #[tokio::test(start_paused = true)]
    async fn lasting_answers_end_with_the_right_to_them() {
        let may = Arc::new(AtomicBool::new(true));
        let asked = may.clone();
        let pieces = futures::stream::iter([Bytes::from_static(b"a")]).chain(futures::stream::pending());
        let mut body = lasting(pieces, move || asked.load(Ordering::Relaxed));
        assert!(body.frame().await.is_some());
        assert!(tokio::time::timeout(Duration::from_secs(60), body.frame()).await.is_err());
        may.store(false, Ordering::Relaxed);
        assert!(body.frame().await.is_none());
    }

    /// No text can add a header or end the head.
    #[test]
    fn values_stay_in_their_header() {
        let mut response = empty(StatusCode::OK);
        put(&mut response, "iothub-app-a", "x\r\nset-cookie: y");
        assert_eq!(response.headers().len(), 1);
        assert_eq!(response.headers()["iothub-app-a"], "x%0D%0Aset-cookie: y");
        put(&mut response, "bad name", "1");
        assert_eq!(response.headers().len(), 1);
    }
}
