//! [`Probes`], which shows whether a load balancer checks `/readyz`.
//!
//! A load balancer sends clients to a stopping node until several of its checks have failed. A script that waits for the node's start
//! ends at the first success, and must not delay a stop.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a load balancer may need to notice a failing `/readyz`. By default, HAProxy needs three checks, two seconds apart.
pub(crate) const NOTICE_TIME: Duration = Duration::from_secs(7);
/// A checker with longer intervals wouldn't notice the stop in time.
const INTERVAL_MAX: Duration = Duration::from_secs(5);
/// Checks count as regular after they have gone on for this long.
const DURATION_MIN: Duration = Duration::from_millis(1500);

/// The first and the last of the latest regular checks that have succeeded.
#[derive(Default)]
pub(crate) struct Probes(Mutex<Option<(Instant, Instant)>>);

impl Probes {
    /// Records a successful check.
    pub(crate) fn succeeded(&self) {
        let (mut checks, now) = (self.0.lock(), Instant::now());
        let first = checks.filter(|(_, last)| last.elapsed() <= INTERVAL_MAX).map_or(now, |(first, _)| first);
        *checks = Some((first, now));
    }

    /// Whether something checks this node regularly, and takes it to be ready.
    pub(crate) fn are_regular(&self) -> bool {
        self.0
            .lock()
            .is_some_and(|(first, last)| last - first >= DURATION_MIN && last.elapsed() <= INTERVAL_MAX)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_repeated_and_recent_checks_are_regular() {
        let probes = Probes::default();
        for (seconds, is_regular) in [(0, false), (60, false), (2, true), (2, true), (30, false), (2, true)] {
            advance(Duration::from_secs(seconds)).await;
            probes.succeeded();
            assert_eq!(probes.are_regular(), is_regular, "{seconds}");
        }
        advance(INTERVAL_MAX * 2).await;
        assert!(!probes.are_regular());
    }
}
