//! [`Failure`], the ways in which a delivery fails. The variant decides whether the batch is repeated or a message is parked.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::stream::HubError;
use fleetline_outbound::OutboundError;
use fleetline_runtime::retry::Retry;
use fleetline_values::parse_retry_after;
use http::{Response, StatusCode};
use tokio::time::Instant;

/// The pauses between the attempts at one message.
pub(crate) const RETRY: Retry = Retry::backoff(Duration::from_millis(250), Duration::from_secs(60));
/// The longest pause that an endpoint can ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60 * 60);
/// An error after this long is a timeout, whichever part of the client has reported it.
const TIMEOUT_MIN: Duration = Duration::from_secs(10);
/// Longer reasons are cut, because they often quote a destination's response.
const REASON_BYTES_MAX: usize = 500;

/// Why a batch wasn't delivered. Callers with `routes/read` see the reasons, so they must not contain secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// Any error that may pass, also with an unknown outcome. The batch is repeated. Whether the endpoint or a sender is at
    /// fault follows from the messages of other senders.
    Endpoint {
        /// What went wrong.
        reason: String,
    },
    /// The endpoint gets too many calls. That lowers its rate, and the whole batch is repeated.
    Overloaded {
        /// What the endpoint has answered.
        reason: String,
        /// The end of the pause that the endpoint has asked for.
        not_before: Option<Instant>,
    },
    /// No answer has come in time. That lowers the number of open calls, and the whole batch is repeated.
    TimedOut(String),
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
        Failure::Endpoint { reason: reason.to_string() }
    }

    /// The endpoint gets too many calls, and may have asked for a pause from now on.
    pub fn throttled(reason: impl Display, retry_after: Option<Duration>) -> Failure {
        let not_before = retry_after.map(|pause| Instant::now() + pause.min(RETRY_AFTER_MAX));
        Failure::Overloaded { reason: reason.to_string(), not_before }
    }

    /// The failure of an HTTP request. 429, 503 and any response with `Retry-After` mean overload.
    pub(crate) fn of_response(reason: String, response: &Response<Bytes>) -> Failure {
        let is_busy =
            matches!(response.status(), StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE);
        match retry_after(response) {
            None if !is_busy => Failure::Endpoint { reason },
            pause => Failure::throttled(reason, pause),
        }
    }

    /// The same failure, at the end of a call that has taken this long.
    pub(crate) fn after(self, time: Duration) -> Failure {
        match self {
            Failure::Endpoint { reason } if time >= TIMEOUT_MIN => Failure::TimedOut(reason),
            other => other,
        }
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
            Failure::Endpoint { reason }
            | Failure::Overloaded { reason, .. }
            | Failure::TimedOut(reason)
            | Failure::Gone(reason)
            | Failure::Suspect(reason)
            | Failure::Refused { reason, .. } => printable(reason),
        }
    }

    pub(crate) fn is_suspect(&self) -> bool {
        matches!(self, Failure::Suspect(_))
    }

    /// Whether the load is the likely cause, rather than a message or its sender.
    pub(crate) fn is_overload(&self) -> bool {
        matches!(self, Failure::Overloaded { .. } | Failure::TimedOut(_))
    }

    /// The end of the pause that the endpoint has asked for.
    pub(crate) fn not_before(&self) -> Option<Instant> {
        if let Failure::Overloaded { not_before, .. } = self { *not_before } else { None }
    }

    /// What is left of that pause.
    pub(crate) fn retry_after(&self) -> Option<Duration> {
        self.not_before().map(|at| at - Instant::now())
    }

    /// The pause before the next attempt.
    pub(crate) fn pause(&self, retry: &mut Retry) -> Duration {
        retry.next_delay().max(self.retry_after().unwrap_or_default())
    }
}

/// The delay that the header `Retry-After` asks for. Discord gives it in milliseconds, and has the seconds in another header.
fn retry_after(response: &Response<Bytes>) -> Option<Duration> {
    let text = |name: &str| response.headers().get(name)?.to_str().ok();
    let pause = |name| parse_retry_after(text(name)?, text("date"), None).ok();
    let asked = pause("retry-after")?;
    Some(pause("x-ratelimit-reset-after").map_or(asked, |reset| reset.min(asked)))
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
    use http::header;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn retry_after_is_one_deadline() {
        let (failure, mut retry) = (Failure::throttled("429", Some(Duration::from_secs(40))), RETRY);
        tokio::time::sleep(Duration::from_secs(30)).await;
        assert_eq!(failure.pause(&mut retry), Duration::from_secs(10));
        assert_eq!(Failure::throttled("429", Some(Duration::MAX)).retry_after(), Some(RETRY_AFTER_MAX));
    }

    #[test]
    fn the_shorter_of_discords_two_headers_applies() {
        for (asked, reset, expected_ms) in [("1382", "1.382", 1382), ("2", "60", 2000), ("0.5", "soon", 500)]
        {
            let response =
                Response::builder().header("retry-after", asked).header("x-ratelimit-reset-after", reset);
            let found = retry_after(&response.body(Bytes::new()).unwrap());
            assert_eq!(found.map(|pause| (pause.as_secs_f64() * 1000.0).round() as u64), Some(expected_ms));
        }
    }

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
