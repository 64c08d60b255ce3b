//! The errors of REST calls, and the parser of the hub's error responses.

use std::time::Duration;
use std::{fmt, io};

use fleetline_iothub::errors::{ERROR_CODE_HEADER, ErrorCode, read_message};
use fleetline_types::cause::{CAUSE_HEADER, Cause};
use fleetline_values::parse_retry_after;
use http::header::{DATE, RETRY_AFTER};
use http::{HeaderMap, StatusCode};
use serde_json::Value;
use thiserror::Error;

use crate::ErrorKind;

/// The most characters that are kept of a body in an unknown format.
const SHOWN_MAX: usize = 300;
/// The prefix of the message for an unknown outcome. It is shown once, whether or not the hub's message has it.
const UNKNOWN: &str = "outcome unknown";

/// Why a REST call has failed, or may have failed. Decide what to do by [`RestError::kind`].
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum RestError {
    /// The options or the request are wrong. Nothing was sent.
    #[error("{0}")]
    Invalid(String),
    /// No address has accepted a connection. Nothing was sent.
    #[error("no connection to {address}: {reason}")]
    Connect {
        /// The first address that was tried.
        address: String,
        /// The cause.
        reason: String,
    },
    /// The TLS handshake has failed. Nothing was sent.
    #[error("no TLS with {address} for the hub {hub}: {error}")]
    Tls {
        /// The first address that was tried.
        address: String,
        /// The name that the certificate must have.
        hub: String,
        /// The cause.
        error: io::Error,
    },
    /// No response has arrived, and the request had no effect.
    #[error("{0}")]
    NoResponse(String),
    /// No response to a change has arrived. It may have taken effect.
    #[error("outcome unknown: {0}")]
    Unknown(String),
    /// The hub has answered with an error.
    #[error("{}", describe(.0))]
    Response(ErrorResponse),
    /// A successful response has an unexpected form, or the request's body can't be opened.
    #[error("{0}")]
    Unreadable(String),
}

fn describe(response: &ErrorResponse) -> String {
    if response.is_outcome_unknown { format!("{UNKNOWN}: {response}") } else { response.to_string() }
}

impl RestError {
    /// The class of this error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            RestError::Invalid(_) => ErrorKind::Invalid,
            // That is how rustls reports a refused certificate. A node that dies causes other errors.
            RestError::Tls { error, .. } if error.kind() == io::ErrorKind::InvalidData => {
                ErrorKind::Forbidden
            }
            RestError::Connect { .. } | RestError::Tls { .. } | RestError::NoResponse(_) => {
                ErrorKind::Unavailable
            }
            RestError::Unknown(_) => ErrorKind::OutcomeUnknown,
            RestError::Response(response) => response.kind,
            RestError::Unreadable(_) => ErrorKind::Other,
        }
    }

    /// How long the hub has asked to wait before the next attempt.
    pub fn retry_after(&self) -> Option<Duration> {
        if let RestError::Response(response) = self { response.retry_after } else { None }
    }
}

/// A response whose status is not 2xx.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ErrorResponse {
    /// The HTTP status.
    pub status: StatusCode,
    /// The name of IoT Hub's error code, such as `DeviceNotFound`. Empty if the response has none.
    pub code: String,
    /// The hub's explanation, or the start of a body in an unknown format.
    pub message: String,
    /// Whether the body has one of the hub's formats. A proxy's response doesn't.
    pub has_known_format: bool,
    /// Whether a change may have taken effect despite the error.
    pub is_outcome_unknown: bool,
    /// The header `Retry-After`.
    pub retry_after: Option<Duration>,
    kind: ErrorKind,
    cause: Option<String>,
}

impl ErrorResponse {
    /// Parses the response to a read or to a change.
    pub(super) fn read(
        is_change: bool,
        status: StatusCode,
        headers: &HeaderMap,
        body: &[u8],
    ) -> ErrorResponse {
        let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let json: Option<Value> = serde_json::from_slice(body).ok();
        // The functions API uses a plain format, `{"error":"text"}`, and the provisioning API has the text in `message`.
        let text_of = |name: &str| json.as_ref().and_then(|json| json[name].as_str());
        let message = text_of("Message").or(text_of("error")).or(text_of("message"));
        // The workflows API uses the format of Azure Resource Manager.
        let message = message.or_else(|| json.as_ref()?["error"]["message"].as_str());
        let (code, text) = match (message.and_then(read_message), message) {
            (Some(parts), _) => parts,
            (None, Some(message)) => (String::new(), message.to_owned()),
            (None, None) => (String::new(), String::from_utf8_lossy(body).chars().take(SHOWN_MAX).collect()),
        };
        let code =
            if code.is_empty() { header(ERROR_CODE_HEADER).unwrap_or_default().to_owned() } else { code };
        let text = text.trim();
        let retry_after = header(RETRY_AFTER.as_str())
            .and_then(|text| parse_retry_after(text, header(DATE.as_str()), None).ok());
        // When a node dies, whether or not it has acted, nginx answers 502 and Envoy 503.
        let is_from_proxy = message.is_none() && retry_after.is_none();
        let known_code = ErrorCode::from_name(&code);
        let is_lost = status == StatusCode::GATEWAY_TIMEOUT
            // A device got a method call, and then disconnected or gave an invalid answer.
            || known_code == Some(ErrorCode::GenericBadGateway)
            || (is_from_proxy && matches!(status.as_u16(), 502 | 503))
            || Cause::OutcomeUnknown.is_of_response(header(CAUSE_HEADER), text);
        let kind = match (status.as_u16(), known_code) {
            _ if is_lost && is_change => ErrorKind::OutcomeUnknown,
            _ if is_lost => ErrorKind::Unavailable,
            (_, Some(ErrorCode::DeviceNotOnline)) => ErrorKind::DeviceOffline,
            (_, Some(ErrorCode::DeviceMaximumQueueDepthExceeded)) => ErrorKind::DeviceQueueFull,
            (429, _) => ErrorKind::Busy,
            (403, _) if retry_after.is_some() => ErrorKind::Busy,
            (400, _) => ErrorKind::Invalid,
            (401 | 403, _) => ErrorKind::Forbidden,
            (404, _) => ErrorKind::NotFound,
            (409 | 412, _) => ErrorKind::Conflict,
            (413, _) => ErrorKind::TooLarge,
            (503, _) => ErrorKind::Unavailable,
            _ => ErrorKind::Other,
        };
        ErrorResponse {
            status,
            code,
            message: text.strip_prefix(UNKNOWN).unwrap_or(text).trim_start_matches([':', ' ']).to_owned(),
            has_known_format: message.is_some(),
            is_outcome_unknown: is_lost && is_change,
            retry_after,
            kind,
            cause: header(CAUSE_HEADER).map(str::to_owned),
        }
    }

    /// Whether the hub has given this cause.
    pub fn has_cause(&self, cause: Cause) -> bool {
        cause.is_of_response(self.cause.as_deref(), &self.message)
    }
}

impl fmt::Display for ErrorResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = if self.message.is_empty() { "the hub refused" } else { &self.message };
        if self.code.is_empty() {
            write!(f, "{text} (status {})", self.status.as_u16())
        } else {
            write!(f, "{text} ({})", self.code)
        }
    }
}

#[cfg(test)]
mod tests {
    use fleetline_iothub::errors::http_body;

    use super::*;

    #[test]
    fn the_cause_of_an_unknown_outcome_does_not_depend_on_its_text() {
        let headers =
            HeaderMap::from_iter([(CAUSE_HEADER.parse().unwrap(), "outcome-unknown".parse().unwrap())]);
        let body = http_body(ErrorCode::ServerError, "nobody knows", "t");
        let kind = |headers| {
            ErrorResponse::read(true, StatusCode::INTERNAL_SERVER_ERROR, headers, body.as_bytes()).kind
        };
        assert_eq!((kind(&headers), kind(&HeaderMap::new())), (ErrorKind::OutcomeUnknown, ErrorKind::Other));
    }

    #[test]
    fn only_a_change_has_an_unknown_outcome() {
        let unknown = http_body(ErrorCode::ServerError, "outcome unknown: the leader is gone", "t");
        let broken = http_body(ErrorCode::GenericBadGateway, "the device's connection broke", "t");
        for (status, body) in [
            (500, unknown.as_str()),
            (502, &broken),
            (503, &unknown),
            (502, "<html>"),
            (503, "upstream reset"),
            (504, ""),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let kind =
                |is_change| ErrorResponse::read(is_change, status, &HeaderMap::new(), body.as_bytes()).kind;
            assert_eq!(
                (kind(true), kind(false)),
                (ErrorKind::OutcomeUnknown, ErrorKind::Unavailable),
                "{status}"
            );
        }
    }
}
