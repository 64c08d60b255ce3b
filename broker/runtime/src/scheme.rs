//! The scheme that an HTTP client has used, for the URLs that a service gives to that client or to a function.
//!
//! On the port without TLS, a proxy's headers are believed without a check. They change only the URLs of the same request, so
//! the scheme must never decide about access.

use fleetline_hub::http::mount::Unencrypted;
use http::{Extensions, HeaderMap, HeaderValue, Request};

const HEADER: &str = "x-forwarded-proto";

/// `http` or `https`, for a request from the front end.
pub fn of(extensions: &Extensions, headers: &HeaderMap) -> &'static str {
    if extensions.get::<Unencrypted>().is_none() {
        return "https";
    }
    let first = headers.get(HEADER).and_then(|value| value.to_str().ok()?.split(',').next());
    let is_secure = match first {
        Some(scheme) => scheme.trim().eq_ignore_ascii_case("https"),
        // A proxy that names no scheme is assumed to terminate TLS.
        None => headers.contains_key("x-forwarded-for"),
    };
    if is_secure { "https" } else { "http" }
}

/// Records the scheme in `X-Forwarded-Proto`, so that it reaches other nodes and workers. An absent header means `https`.
pub fn record<B>(request: &mut Request<B>) {
    let scheme = of(request.extensions(), request.headers());
    if scheme == "http" || request.headers().contains_key(HEADER) {
        request.headers_mut().insert(HEADER, HeaderValue::from_static(scheme));
    }
}

/// The scheme of a request that has passed [`record`].
pub fn recorded(headers: &HeaderMap) -> &'static str {
    if headers.get(HEADER).is_some_and(|scheme| scheme == "http") { "http" } else { "https" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scheme_follows_the_port_or_the_proxy() {
        for (is_tls, name, value, expected) in [
            (true, "accept", "*/*", "https"),
            (true, HEADER, "http", "https"),
            (false, "accept", "*/*", "http"),
            (false, HEADER, "other", "http"),
            (false, HEADER, "HTTPS, http", "https"),
            (false, "x-forwarded-for", "192.0.2.1", "https"),
        ] {
            let mut request = Request::get("/").header(name, value).body(()).unwrap();
            if !is_tls {
                request.extensions_mut().insert(Unencrypted);
            }
            record(&mut request);
            assert_eq!(recorded(request.headers()), expected, "{name}: {value}");
        }
    }
}
