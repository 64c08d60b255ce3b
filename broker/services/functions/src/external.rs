//! REST clients for the services that bindings use: Azure Storage, Cosmos DB and Event Grid.
//!
//! Called by `bindings` and by the queue and blob triggers.
//!
//! Invariants:
//! 1. Every request passes the node's address rule, and none is sent while outbound activity is paused.
//! 2. An error says whether the data is at fault ([`ExternalError`]). Only such an error may make a record poison.
//! 3. No error contains a key or a signature.
//!
//! Not here: retries, and the properties of bindings.

pub(crate) mod blobs;
pub(crate) mod connection;
pub(crate) mod cosmos;
pub(crate) mod event_grid;
pub(crate) mod input_budget;
pub(crate) mod outages;
pub(crate) mod queues;
mod storage_request;
pub(crate) mod tables;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::cluster::Cluster;
use fleetline_runtime::outbound::{self, HttpClient, HttpOptions, OutboundError, Scope};
use http::{Response, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use serde::de::DeserializeOwned;

/// The largest blob or query result that a function gets.
pub(crate) const INPUT_BYTES_MAX: usize = 32 << 20;
/// The largest row or document that the services store.
pub(crate) const ITEM_BYTES_MAX: usize = 2 << 20;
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
/// The concurrent requests of one invocation, or of one scan of a container.
pub(crate) const REQUESTS_AT_ONCE: usize = 16;
/// How many bytes of a service's error response are quoted.
const QUOTED_BYTES: usize = 300;
const HTTP_OPTIONS: HttpOptions = HttpOptions {
    timeout: Duration::from_secs(60),
    response_bytes_max: INPUT_BYTES_MAX,
    idle_connections_per_host: 4 * REQUESTS_AT_ONCE,
};
/// All but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Why an operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ExternalError {
    /// The service is down, busy or misconfigured. The operation may have taken effect, and may succeed later.
    #[error("{0}")]
    Unavailable(String),
    /// The data is at fault, so a repetition would fail too.
    #[error("{0}")]
    Rejected(String),
}

/// The client that all apps of a node share.
pub(crate) struct External {
    cluster: Arc<dyn Cluster>,
    http: HttpClient,
    partition_keys: cosmos::PartitionKeys,
}

impl External {
    pub(crate) fn new(cluster: Arc<dyn Cluster>) -> External {
        let http = HttpClient::new(cluster.address_rule(), HTTP_OPTIONS).failing_while_paused();
        External { cluster, http, partition_keys: cosmos::PartitionKeys::default() }
    }

    /// Whether every request fails, because outbound activity is paused. That is no failure of a function or a service.
    pub(crate) fn is_paused(&self) -> bool {
        outbound::is_paused(self.cluster.as_ref())
    }

    /// Fails while outbound activity is paused.
    pub(crate) fn check_allowed(&self) -> Result<(), ExternalError> {
        if self.is_paused() {
            Err(ExternalError::Unavailable(OutboundError::Paused.to_string()))
        } else {
            Ok(())
        }
    }

    fn http_date(&self) -> String {
        fleetline_types::utc::format_http_date(self.cluster.devices().now_ms())
    }

    async fn send(&self, head: http::request::Builder, body: Bytes) -> Result<Reply, ExternalError> {
        let request = head.body(body).map_err(|error| ExternalError::Rejected(error.to_string()))?;
        self.http.send(request, Scope::Standard).await.map(Reply).map_err(|error| match error {
            OutboundError::TooLarge(_) | OutboundError::InvalidUrl => {
                ExternalError::Rejected(error.to_string())
            }
            _ => ExternalError::Unavailable(error.to_string()),
        })
    }
}

/// A response with any status.
struct Reply(Response<Bytes>);

impl Reply {
    fn is(&self, status: StatusCode) -> bool {
        self.0.status() == status
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.0.headers().get(name)?.to_str().ok().filter(|value| !value.is_empty())
    }

    /// The start of the body, where services put their error codes.
    fn excerpt(&self) -> String {
        let body = self.0.body();
        let text = String::from_utf8_lossy(&body[..body.len().min(QUOTED_BYTES)]);
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    /// The response if it reports success.
    fn success(self) -> Result<Reply, ExternalError> {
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
    fn found(self) -> Result<Option<Reply>, ExternalError> {
        if self.is(StatusCode::NOT_FOUND) { Ok(None) } else { self.success().map(Some) }
    }

    /// Checks the response to the creation of a resource, which another caller may have created first.
    fn created(self) -> Result<(), ExternalError> {
        if self.is(StatusCode::CONFLICT) {
            return Ok(());
        }
        // The name was checked before, so the data isn't at fault.
        self.success().map(drop).map_err(|error| ExternalError::Unavailable(error.to_string()))
    }

    fn json<T: DeserializeOwned>(&self) -> Result<T, ExternalError> {
        serde_json::from_slice(self.0.body()).map_err(unreadable)
    }

    fn xml<T: DeserializeOwned>(&self) -> Result<T, ExternalError> {
        let text = std::str::from_utf8(self.0.body()).map_err(unreadable)?;
        quick_xml::de::from_str(text.trim_start_matches('\u{feff}')).map_err(unreadable)
    }

    /// Adds this page to the size of a query's result.
    fn count_into(&self, bytes: &mut usize) -> Result<(), ExternalError> {
        *bytes += self.0.body().len();
        if *bytes > INPUT_BYTES_MAX {
            return Err(ExternalError::Rejected(format!(
                "the result is larger than {INPUT_BYTES_MAX} bytes"
            )));
        }
        Ok(())
    }
}

fn unreadable(error: impl std::fmt::Display) -> ExternalError {
    ExternalError::Unavailable(format!("the service's response can't be read: {error}"))
}

/// The text as a path segment or a query value.
pub(crate) fn escaped(text: &str) -> PercentEncode<'_> {
    utf8_percent_encode(text, ESCAPED)
}

/// Converts an HTTP date to the format that functions get.
fn iso_date(http_date: &str) -> String {
    let time = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(http_date);
    // A message that never expires has a date beyond the parser's range.
    time.map_or_else(|_| "9999-12-31T23:59:59Z".to_owned(), |time| time.to_string())
}

/// Checks the name of a blob container or a queue.
fn check_name(what: &str, name: &str) -> Result<(), String> {
    let is_word =
        |word: &str| !word.is_empty() && word.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9'));
    if (3..=63).contains(&name.len()) && name.split('-').all(is_word) {
        return Ok(());
    }
    Err(format!(
        "{name:?} is not a valid {what} name: use 3 to 63 lower-case letters, digits and single dashes"
    ))
}

/// Whether Azure refuses a URL with this character, even if it is escaped. Its answer would look like an outage.
fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{fdd0}'..='\u{fdef}' | '\u{fff0}'..='\u{ffff}')
        || u32::from(c) & 0xfffe == 0xfffe
}

/// Whether a text can be a key of a table row, or an ID in Cosmos DB.
fn is_key(text: &str) -> bool {
    text.len() <= 1024 && !text.contains(|c: char| is_unprintable(c) || matches!(c, '/' | '\\' | '#' | '?'))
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
