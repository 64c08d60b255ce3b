//! The HTTP responses of the console, and their security headers.

use bytes::Bytes;
use fleetline_access::audit::CallerName;
use fleetline_hub::http::dispatch::HasStatus;
use fleetline_hub::http::reply::{JSON, full, with_body};
use fleetline_hub::http::rest::RestError;
use http::header::{self, HeaderName};
use http::{HeaderValue, Response, StatusCode};
use serde_json::{Value, json};

use crate::error;

/// A complete response.
#[derive(Clone, PartialEq, Eq)]
pub struct Reply {
    /// Its status.
    pub status: StatusCode,
    /// Its own headers. The security headers are added by [`Reply::into_response`].
    pub headers: Vec<(HeaderName, String)>,
    /// Its body.
    pub body: Bytes,
    /// The caller for the audit log, if the request's headers don't identify it.
    pub caller: Option<CallerName>,
}

fleetline_types::debug_without_secrets!(Reply { status, caller });

impl HasStatus for Reply {
    fn status(&self) -> StatusCode {
        self.status
    }
}

impl Reply {
    /// A response without a body.
    pub(crate) fn empty(status: StatusCode) -> Reply {
        Reply { status, headers: Vec::new(), body: Bytes::new(), caller: None }
    }

    /// 200 with JSON that must not be cached.
    pub(crate) fn json(value: &Value) -> Reply {
        Reply::json_with(StatusCode::OK, value)
    }

    /// A status with JSON that must not be cached.
    pub(crate) fn json_with(status: StatusCode, value: &Value) -> Reply {
        let headers =
            vec![(header::CONTENT_TYPE, JSON.to_owned()), (header::CACHE_CONTROL, "no-store".to_owned())];
        Reply { headers, body: value.to_string().into(), ..Reply::empty(status) }
    }

    /// A refusal as `{"error": {"status", "text"}}`.
    pub(crate) fn error(error: RestError) -> Reply {
        let RestError { status, text, retry_after, .. } = error::for_page(error);
        let mut reply =
            Reply::json_with(status, &json!({ "error": { "status": status.as_u16(), "text": text } }));
        if let Some(seconds) = retry_after {
            reply.headers.push((header::RETRY_AFTER, seconds.to_string()));
        }
        if status == StatusCode::UNAUTHORIZED {
            reply.headers.push((header::WWW_AUTHENTICATE, "Bearer".to_owned()));
        }
        reply
    }

    /// Names the caller for the audit log.
    pub(crate) fn by(self, caller: CallerName) -> Reply {
        Reply { caller: Some(caller), ..self }
    }

    /// With one more header.
    pub(crate) fn with(mut self, name: HeaderName, value: impl Into<String>) -> Reply {
        self.headers.push((name, value.into()));
        self
    }

    /// The whole response, with the headers that protect the page. `policy` is the page's CSP.
    pub(crate) fn into_response(self, policy: &str) -> Response<fleetline_hub::http::mount::Body> {
        let mut response = with_body(self.status, full(self.body));
        let headers = response.headers_mut();
        for (name, value) in self.headers {
            if let Ok(value) = HeaderValue::from_str(&value) {
                headers.insert(name, value);
            }
        }
        for (name, value) in protection(policy) {
            if let Ok(value) = HeaderValue::from_str(value) {
                headers.insert(name, value);
            }
        }
        response
    }
}

/// Headers of every answer.
fn protection(policy: &str) -> [(HeaderName, &str); 7] {
    [
        (header::CONTENT_SECURITY_POLICY, policy),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::X_FRAME_OPTIONS, "DENY"),
        (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
        (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
        (
            HeaderName::from_static("permissions-policy"),
            "camera=(), geolocation=(), microphone=(), payment=(), usb=()",
        ),
    ]
}

/// The content security policy. The page may load from its own origin, and may also connect to `connect_sources`.
/// Inline scripts and styles, markup from strings (trusted types) and framing are forbidden.
pub(crate) fn content_policy(connect_sources: &[String]) -> String {
    let is_source =
        |source: &&String| source.bytes().all(|byte| byte.is_ascii_graphic() && !b";,".contains(&byte));
    let more: String = connect_sources.iter().filter(is_source).map(|source| format!(" {source}")).collect();
    format!(
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'{more}; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
         trusted-types 'none'"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The policy allows no inline code and no framing, and an odd source can't end a directive.
    #[test]
    fn page_policy() {
        let policy = content_policy(&["wss://live.example".into(), "x; script-src *".into()]);
        assert!(policy.contains("connect-src 'self' wss://live.example;"), "{policy}");
        assert!(!policy.contains("unsafe") && !policy.contains('*'), "{policy}");
        assert!(policy.contains("frame-ancestors 'none'") && policy.contains("default-src 'none'"));
    }

    /// Every response has the security headers and its own headers.
    #[test]
    fn headers() {
        let response = Reply::error(error::throttled(9)).into_response("default-src 'none'");
        let header = |name: &str| response.headers()[name].to_str().unwrap().to_owned();
        assert_eq!(response.status(), 429);
        assert_eq!(header("retry-after"), "9");
        assert_eq!(header("cache-control"), "no-store");
        assert_eq!(header("x-content-type-options"), "nosniff");
        assert_eq!(header("referrer-policy"), "no-referrer");
        assert_eq!(header("content-security-policy"), "default-src 'none'");
        assert_eq!(header("x-frame-options"), "DENY");
    }
}
