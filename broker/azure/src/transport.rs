//! How a request is sent, and what its response means.

use async_trait::async_trait;
use bytes::Bytes;
use http::{Response, StatusCode};
use serde::de::DeserializeOwned;

/// Parts of Azure Storage's error codes that point to the account or the connection string.
const SERVICE_FAULTS: [&str; 8] = [
    "BeingDeleted",
    "Disabled",
    "Authentication",
    "Account",
    "InvalidOperation",
    "InvalidUri",
    "Header",
    "Unsupported",
];
/// How many bytes of a service's error response are quoted.
const QUOTED_BYTES: usize = 300;

/// Why an operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExternalError {
    /// The service is down, busy or misconfigured. The operation may have taken effect, and may succeed later.
    #[error("{0}")]
    Unavailable(String),
    /// The data is at fault, so a repetition would fail too.
    #[error("{0}")]
    Rejected(String),
}

/// Sends requests through the node's outbound client.
#[async_trait]
pub trait Transport: Send + Sync {
    /// The current time as an HTTP date.
    fn http_date(&self) -> String;

    /// Sends a request, and reads the whole response.
    async fn send(&self, head: http::request::Builder, body: Bytes) -> Result<Reply, ExternalError>;
}

/// A response with any status.
pub struct Reply(pub Response<Bytes>);

impl Reply {
    /// Whether the response has this status.
    pub fn is(&self, status: StatusCode) -> bool {
        self.0.status() == status
    }

    /// A header's value, unless it is empty.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.0.headers().get(name)?.to_str().ok().filter(|value| !value.is_empty())
    }

    /// The start of the body, where services put their error codes.
    fn excerpt(&self) -> String {
        let body = self.0.body();
        let text = String::from_utf8_lossy(&body[..body.len().min(QUOTED_BYTES)]);
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    /// The response if it reports success.
    pub fn success(self) -> Result<Reply, ExternalError> {
        let status = self.0.status();
        if status.is_success() {
            return Ok(self);
        }
        let detail = match self.header("x-ms-error-code") {
            Some(code) => code.to_owned(),
            // The body of such a response can quote the signature.
            None if matches!(status.as_u16(), 401 | 403) => "check the key and its permissions".to_owned(),
            None => self.excerpt(),
        };
        let reason = format!("the service answered {status}: {detail}");
        Err(if self.blames_data() {
            ExternalError::Rejected(reason)
        } else {
            ExternalError::Unavailable(reason)
        })
    }

    /// A wrong endpoint answers 400 too, so the data is blamed only by an error in the service's own format.
    fn blames_data(&self) -> bool {
        match (self.0.status().as_u16(), self.header("x-ms-error-code")) {
            (413 | 414 | 431, _) => true,
            // Table Storage answers 501 to a filter that it can't evaluate.
            (400 | 409 | 412 | 422 | 501, Some(code)) => {
                !SERVICE_FAULTS.iter().any(|part| code.contains(part))
            }
            (400 | 409 | 412 | 422 | 501, None) => self.0.body().trim_ascii_start().starts_with(b"{"),
            _ => false,
        }
    }

    /// Like [`Reply::success`], but `None` for a resource that doesn't exist.
    pub fn found(self) -> Result<Option<Reply>, ExternalError> {
        if self.is(StatusCode::NOT_FOUND) { Ok(None) } else { self.success().map(Some) }
    }

    /// Checks the response to the creation of a resource, which another caller may have created first.
    pub fn created(self) -> Result<(), ExternalError> {
        if self.is(StatusCode::CONFLICT) {
            return Ok(());
        }
        // The name was checked before, so the data isn't at fault.
        self.success().map(drop).map_err(|error| ExternalError::Unavailable(error.to_string()))
    }

    /// Parses the body as JSON.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, ExternalError> {
        serde_json::from_slice(self.0.body()).map_err(unreadable)
    }

    /// Parses the body as XML.
    pub fn xml<T: DeserializeOwned>(&self) -> Result<T, ExternalError> {
        let text = std::str::from_utf8(self.0.body()).map_err(unreadable)?;
        quick_xml::de::from_str(text.trim_start_matches('\u{feff}')).map_err(unreadable)
    }
}

fn unreadable(error: impl std::fmt::Display) -> ExternalError {
    ExternalError::Unavailable(format!("the service's response can't be read: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_endpoint_is_not_the_fault_of_the_data() {
        for (status, code, body, is_rejected) in [
            (400, "", "", false),
            (400, "", "<html>The plain HTTP request was sent to HTTPS port", false),
            (400, "InvalidOperation", "", false),
            (403, "AuthorizationFailure", "", false),
            (409, "QueueBeingDeleted", "", false),
            (429, "", "{}", false),
            (400, "PropertyNameInvalid", "", true),
            (400, "", r#"{"code":"BadRequest"}"#, true),
            (413, "", "", true),
            (501, "NotImplemented", "", true),
        ] {
            let head = Response::builder().status(status).header("x-ms-error-code", code);
            let outcome = Reply(head.body(Bytes::from(body)).unwrap()).success();
            assert_eq!(
                matches!(outcome, Err(ExternalError::Rejected(_))),
                is_rejected,
                "{status} {code} {body}"
            );
        }
    }
}
