//! Decides which failures of a member's tasks the application must know.
//!
//! The tasks retry every failure, so a member continues when the cause is gone. A missing permission is reported at once.
//! Other refusals and failed TLS handshakes can be those of one node that lags or is misconfigured, so they are reported
//! when they last. An outage is reported only if the options ask for that.

use std::time::Duration;

use fleetline_native::HubError;
use fleetline_types::cause::Cause;
use tokio::time::Instant;

use super::context::Context;
use crate::error::ClientError;

/// How long a failure must last to count as permanent.
const PERMANENT_AFTER: Duration = Duration::from_secs(20);
/// Attempts that are further apart belong to different failures.
const PAUSE_MAX: Duration = Duration::from_secs(15);

/// The failures of one retry loop since its last success.
#[derive(Default)]
pub(super) struct Trouble {
    /// When the first failed attempt began, and when the last ended.
    span: Option<(Instant, Instant)>,
    /// Since when every attempt was refused.
    refused_since: Option<Instant>,
}

impl Trouble {
    /// Notes that an attempt has failed after `took`, and passes a permanent failure to the application.
    pub(super) fn on_error(&mut self, context: &Context, took: Duration, error: ClientError) {
        let now = Instant::now();
        let attempt = (now.checked_sub(took).unwrap_or(now), now);
        if let Some(failure) = self.classify(attempt, error, context.options.outage_timeout) {
            context.ownership.fail(failure);
        }
    }

    fn classify(
        &mut self,
        (began, now): (Instant, Instant),
        error: ClientError,
        outage_timeout: Option<Duration>,
    ) -> Option<ClientError> {
        if self.span.is_some_and(|(_, last)| began > last + PAUSE_MAX) {
            *self = Trouble::default();
        }
        let since = self.span.map_or(began, |(since, _)| since);
        self.span = Some((since, now));
        match &error {
            ClientError::Hub(HubError::Forbidden(_) | HubError::Invalid(_)) => Some(error),
            ClientError::Unreachable { reason, .. } if Cause::GroupLimit.is_in(reason) => Some(error),
            ClientError::Unreachable { what, reason } | ClientError::Unknown { what, reason } => {
                self.refused_since = None;
                if now - since >= PERMANENT_AFTER && Cause::CertificateRefused.is_in(reason) {
                    return Some(HubError::Forbidden(reason.clone()).into());
                }
                // The task repeats its request, so an unknown outcome doesn't concern the application.
                let outage = || ClientError::Unreachable { what, reason: reason.clone() };
                outage_timeout.is_some_and(|timeout| now - since >= timeout).then(outage)
            }
            _ => (now - *self.refused_since.get_or_insert(now) >= PERMANENT_AFTER).then_some(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unreachable(reason: &str) -> ClientError {
        ClientError::Unreachable { what: "claim", reason: reason.to_owned() }
    }

    /// The first second in which a failure is reported, if one attempt fails per second.
    fn reported_at(error: impl Fn(u64) -> ClientError, outage_timeout: Option<Duration>) -> Option<u64> {
        let (start, mut trouble) = (Instant::now(), Trouble::default());
        (0..600).find(|second| {
            let now = start + Duration::from_secs(*second);
            trouble.classify((now, now), error(*second), outage_timeout).is_some()
        })
    }

    #[test]
    fn an_outage_is_a_transient_error() {
        let lost = ClientError::Unknown { what: "heartbeat", reason: "no answer in time".into() };
        let now = Instant::now();
        let reported = Trouble::default().classify((now, now), lost, Some(Duration::ZERO));
        assert!(reported.unwrap().kind().is_transient());
    }

    #[test]
    fn permanent_failures_are_reported_and_outages_are_not() {
        let forbidden = || HubError::Forbidden("expired".into());
        let missing = || ClientError::Hub(HubError::NotFound("partition".into()));
        let down = |_| unreachable("the port is closed");
        let full = |_| unreachable("busy: a partition keeps at most 1000 checkpoints; try again in 1000 ms");
        assert_eq!(reported_at(|_| forbidden().into(), None), Some(0));
        assert_eq!(reported_at(full, None), Some(0));
        assert_eq!(reported_at(|_| missing(), None), Some(20));
        assert_eq!(
            reported_at(|_| unreachable(&quinn::TransportErrorCode::crypto(45).to_string()), None),
            Some(20)
        );
        assert_eq!(reported_at(down, None), None);
        assert_eq!(reported_at(down, Some(Duration::from_secs(90))), Some(90));
        let refused_now_and_then = |second| if second % 100 == 0 { missing() } else { down(second) };
        assert_eq!(reported_at(refused_now_and_then, None), None);
    }
}
