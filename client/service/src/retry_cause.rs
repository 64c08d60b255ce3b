//! The cause that a retry loop reports when it gives up.
//!
//! Called by the producer's pipeline, consumers and `Cluster::call`. The cause is usually the last error. A refused certificate is
//! kept until a node answers, so that a node which happens to be down doesn't hide it.

use std::fmt;
use std::time::Duration;

use fleetline_types::cause::Cause;
use tokio::time::Instant;

use crate::node_connection::CallError;

/// How long certificates must be refused before a retry loop gives up, even if its timeout is longer. A single refusal proves
/// little, because one node may have a wrong clock.
const REFUSED_FOR_MAX: Duration = Duration::from_secs(30);

/// Why a retry loop has not succeeded so far.
#[derive(Debug, Default)]
pub(crate) struct Obstacle {
    cause: Option<String>,
    /// The first refusal of a certificate since a node last answered.
    refused_since: Option<Instant>,
    is_permanent: bool,
}

impl Obstacle {
    /// Records the error of an attempt.
    pub(crate) fn note(&mut self, error: &CallError) {
        self.is_permanent = false;
        if is_certificate_refusal(error) {
            let since = self.refused_since.get_or_insert_with(Instant::now);
            self.is_permanent = since.elapsed() >= REFUSED_FOR_MAX;
        } else if matches!(error, CallError::Hub(_)) {
            self.refused_since = None;
        } else if self.refused_since.is_some() {
            return;
        }
        self.cause = Some(error.to_string());
    }

    /// Whether further attempts are useless.
    pub(crate) fn is_permanent(&self) -> bool {
        self.is_permanent
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.cause.as_deref().unwrap_or("the node did not answer"))
    }
}

/// Whether the TLS handshake failed, because one side doesn't accept the other side's certificate.
pub(crate) fn is_certificate_refusal(error: &CallError) -> bool {
    matches!(error, CallError::Unreachable(error) if Cause::CertificateRefused.is_in(&error.reason))
}

#[cfg(test)]
mod tests {
    use fleetline_native::HubError;

    use super::*;
    use crate::node_connection::Unreachable;

    fn unreachable(reason: String) -> CallError {
        Unreachable { address: "node:4433".into(), reason }.into()
    }

    fn expired() -> CallError {
        unreachable(format!("{}: certificate expired", quinn::TransportErrorCode::crypto(45)))
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_certificate_is_the_cause_until_a_node_answers() {
        let mut obstacle = Obstacle::default();
        obstacle.note(&expired());
        assert!(!obstacle.is_permanent());
        tokio::time::advance(REFUSED_FOR_MAX).await;
        obstacle.note(&unreachable("the port is closed".into()));
        assert!(!obstacle.is_permanent() && obstacle.to_string().contains("expired"), "{obstacle:?}");
        obstacle.note(&expired());
        assert!(obstacle.is_permanent());

        obstacle.note(&CallError::Hub(HubError::Unavailable("p0".into())));
        assert!(obstacle.to_string().contains("no quorum"), "{obstacle:?}");
        obstacle.note(&expired());
        assert!(!obstacle.is_permanent());
    }
}
