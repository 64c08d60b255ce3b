//! [`Failure`], the ways in which a delivery fails. The variant decides whether the batch is repeated or a message is parked.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::stream::HubError;
use fleetline_outbound::OutboundError;
use fleetline_values::parse_retry_after;
use http::{HeaderName, Response, header};

/// Longer reasons are cut, because they often quote a destination's response.
const REASON_BYTES_MAX: usize = 500;

/// Why a batch wasn't delivered. Callers with `routes/read` see the reasons, so they must not contain secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// Any error that may pass, also with an unknown outcome. The batch is repeated, but not before `retry_after`. Whether the
    /// endpoint or a sender is at fault follows from the messages of other senders.
    Endpoint {
        /// What went wrong.
        reason: String,
        /// The pause that the endpoint has asked for.
        retry_after: Option<Duration>,
    },
    /// The endpoint says that it no longer exists. The batch is repeated, and the endpoint's health is `dead`.
    Gone(String),
    /// A server error. It is handled like [`Failure::Endpoint`], but later messages of the same sender may overtake the message.
    /// A destination that stores positions must not return this.
    Suspect(String),
    /// An output will never be accepted. Neither that output nor a later output was stored. A larger batch is only split,
    /// and the output becomes a dead letter when it is refused alone.
    Refused {
        /// Why it is refused.
        reason: String,
        /// Its position in the batch.
        index: Option<usize>,
    },
}

/// Why an output needs no call of its destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unfit {
    /// It has nothing to store. It is counted and skipped.
    Empty,
    /// It becomes a dead letter with this reason.
    Refused(String),
}

impl Failure {
    /// A failure of the endpoint.
    pub fn endpoint(reason: impl Display) -> Failure {
        Failure::Endpoint { reason: reason.to_string(), retry_after: None }
    }

    /// The refusal of an unknown output of the batch.
    pub fn refused(reason: impl Display) -> Failure {
        Failure::Refused { reason: reason.to_string(), index: None }
    }

    /// The refusal of the output at this position in the batch.
    pub fn refused_at(index: usize, reason: impl Display) -> Failure {
        Failure::Refused { reason: reason.to_string(), index: Some(index) }
    }

    /// The reason, as it is shown and stored.
    pub(crate) fn reason(&self) -> String {
        match self {
            Failure::Endpoint { reason, .. }
            | Failure::Gone(reason)
            | Failure::Suspect(reason)
            | Failure::Refused { reason, .. } => printable(reason),
        }
    }

    pub(crate) fn is_suspect(&self) -> bool {
        matches!(self, Failure::Suspect(_))
    }

    /// How long the endpoint has asked to be left alone.
    pub(crate) fn retry_after(&self) -> Option<Duration> {
        match self {
            Failure::Endpoint { retry_after, .. } => *retry_after,
            _ => None,
        }
    }
}

/// The delay that the header `Retry-After` asks for.
pub(crate) fn retry_after(response: &Response<Bytes>) -> Option<Duration> {
    let text = |name: HeaderName| response.headers().get(name)?.to_str().ok();
    parse_retry_after(text(header::RETRY_AFTER)?, text(header::DATE), None).ok()
}

/// The start of a text, on one line and without control characters.
pub(crate) fn printable(text: &str) -> String {
    text[..text.floor_char_boundary(REASON_BYTES_MAX)].replace(char::is_control, " ")
}

impl From<HubError> for Failure {
    fn from(error: HubError) -> Failure {
        Failure::endpoint(error)
    }
}

impl From<AskError> for Failure {
    fn from(error: AskError) -> Failure {
        Failure::endpoint(error)
    }
}

impl From<OutboundError> for Failure {
    fn from(error: OutboundError) -> Failure {
        Failure::endpoint(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_a_number_or_a_date() {
        for (value, expected_s) in [
            ("120", Some(120)),
            ("Tue, 24 Nov 2026 06:17:08 GMT", Some(90)),
            ("Tue, 24 Nov 2026 06:15:00 GMT", None),
            ("soon", None),
        ] {
            let response = Response::builder()
                .header(header::DATE, "Tue, 24 Nov 2026 06:15:38 GMT")
                .header(header::RETRY_AFTER, value);
            let found = retry_after(&response.body(Bytes::new()).unwrap());
            assert_eq!(found, expected_s.map(Duration::from_secs), "{value}");
        }
    }

    #[test]
    fn a_reason_is_short_and_printable() {
        assert_eq!(Failure::refused("bad\r\n\u{1b}[2J").reason(), "bad   [2J");
        assert_eq!(Failure::endpoint("€".repeat(200)).reason(), "€".repeat(166));
    }
}
