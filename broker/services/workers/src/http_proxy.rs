//! Rewrites the paths and headers of HTTP requests that are passed to a worker's own server.

use http::{HeaderMap, HeaderName, header};

/// The hop-by-hop headers (RFC 9110 §7.6.1).
const OF_CONNECTION: [HeaderName; 7] = [
    header::CONNECTION,
    HeaderName::from_static("keep-alive"),
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

/// Replaces the headers that describe the caller's connection. A worker would believe the caller's own values.
pub(crate) fn rewrite_headers(headers: &mut HeaderMap) {
    // The functions service has already replaced the caller's value of this header.
    let is_plain = headers.get("x-forwarded-proto").is_some_and(|scheme| scheme == "http");
    remove_hop_by_hop(headers);
    let host = headers.remove(header::HOST);
    replace_header(
        headers,
        "x-forwarded-host",
        host.as_ref().and_then(|host| host.to_str().ok()).unwrap_or_default(),
    );
    replace_header(headers, "x-forwarded-proto", if is_plain { "http" } else { "https" });
}

/// Sets a header, or removes it if the value is empty or invalid.
pub(crate) fn replace_header(headers: &mut HeaderMap, name: &'static str, value: &str) {
    match value.parse().ok().filter(|_| !value.is_empty()) {
        Some(value) => headers.insert(name, value),
        None => headers.remove(name),
    };
}

pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let named = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let named: Vec<String> =
        named.flat_map(|value| value.split(',')).map(|name| name.trim().to_owned()).collect();
    for name in named.iter().map(String::as_str).chain(OF_CONNECTION.iter().map(HeaderName::as_str)) {
        headers.remove(name);
    }
}

/// Splits a request target into the prefix `/apps/APP`, which may be absent, and the target that the app knows.
///
/// Returns `None` if the path has a `.` or `..` segment. The worker might resolve that path to another function than
/// the one whose key the node has checked.
pub(crate) fn split_target(target: &str) -> Option<(String, String)> {
    let (path, query) = target.split_at(target.find('?').unwrap_or(target.len()));
    let decoded = path.to_ascii_lowercase().replace("%2e", ".").replace("%2f", "/").replace("%5c", "/");
    if decoded.split(['/', '\\']).any(|segment| matches!(segment, "." | "..")) {
        return None;
    }
    // The node ignores empty segments when it chooses the function.
    let segments: Vec<&str> = path.split('/').filter(|segment| !segment.is_empty()).collect();
    let (prefix, route) = match segments.as_slice() {
        ["apps", app, route @ ..] => (format!("/apps/{app}"), route),
        route => (String::new(), route),
    };
    let slash = if path.ends_with('/') && !route.is_empty() { "/" } else { "" };
    Some((prefix, format!("/{}{slash}{query}", route.join("/"))))
}

/// The error message for a target that [`split_target`] rejects.
pub(crate) const INVALID_TARGET: &str = "the request's path has a `.` or `..` segment";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_without_tls_keeps_its_scheme() {
        let mut headers = HeaderMap::new();
        replace_header(&mut headers, "x-forwarded-proto", "http");
        rewrite_headers(&mut headers);
        assert_eq!(headers["x-forwarded-proto"], "http");
    }

    #[test]
    fn the_prefix_is_removed_and_dot_segments_are_rejected() {
        for (target, prefix, rest) in [
            ("/apps/a/api/b?c=/../", "/apps/a", "/api/b?c=/../"),
            ("/apps/a?b", "/apps/a", "/?b"),
            ("//apps/a/api//b/", "/apps/a", "/api/b/"),
            ("/api/a.b", "", "/api/a.b"),
        ] {
            assert_eq!(split_target(target), Some((prefix.to_owned(), rest.to_owned())));
        }
        for target in ["/api/a/../b", "/api/a/%2E%2e/b", "/api/a/..%2Fb"] {
            assert_eq!(split_target(target), None, "{target}");
        }
    }
}
