//! [`Retry`], the policy of a retry loop: its delays, its deadline, and its rule for unknown outcomes.
//!
//! The caller writes the loop, and keeps the policy in a variable:
//!
//! ```text
//! let mut retry = Retry::backoff(FIRST_DELAY, LONGEST_DELAY).idempotent().within(TIMEOUT);
//! loop {
//!     match request().await {
//!         Err(error) if retry.may_repeat(&error) => retry.wait().await,
//!         outcome => return outcome,
//!     }
//! }
//! ```
//!
//! All time is tokio's, and random numbers come from the caller, so a simulation can replay every delay. Services import the
//! policy from `fleetline_runtime::retry`.
//!
//! Not here: retry policies that users configure, and periodic tasks (`periodic`).

use std::time::Duration;

use fleetline_native::HubError;
use fleetline_types::Backoff;
use tokio::time::{Instant, Sleep, sleep};

/// Whether the same request may succeed later, because nothing was wrong with the request itself.
pub fn is_transient(error: &HubError) -> bool {
    error.is_retryable() || !error.is_definite()
}

/// When a failed request is repeated. By default, there is no deadline, and an unknown outcome is final.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retry {
    delays: Backoff,
    deadline: Option<Instant>,
    is_idempotent: bool,
}

impl Retry {
    /// Waits for these delays.
    pub const fn new(delays: Backoff) -> Retry {
        Retry { delays, deadline: None, is_idempotent: false }
    }

    /// The delays double from `first` up to `longest`.
    pub const fn backoff(first: Duration, longest: Duration) -> Retry {
        Retry::new(Backoff::new(first, longest))
    }

    /// The delay is constant.
    pub const fn every(delay: Duration) -> Retry {
        Retry::backoff(delay, delay)
    }

    /// Declares that the request may take effect twice, so that it may be repeated after an unknown outcome.
    #[must_use]
    pub const fn idempotent(self) -> Retry {
        Retry { is_idempotent: true, ..self }
    }

    /// Sets the deadline to `timeout` from now. It shortens neither an attempt nor a delay.
    #[must_use]
    pub fn within(self, timeout: Duration) -> Retry {
        Retry { deadline: Some(Instant::now() + timeout), ..self }
    }

    /// Whether the deadline has passed.
    pub fn is_expired(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }

    /// Whether the request should be sent again after this error. A request with an unknown outcome, such as a proposal that
    /// has timed out, may have been applied. So it is repeated only if it is idempotent.
    pub fn may_repeat(&self, error: &HubError) -> bool {
        is_transient(error) && (error.is_definite() || self.is_idempotent) && !self.is_expired()
    }

    /// Takes the next delay, for a caller that does the waiting itself.
    pub fn next_delay(&mut self) -> Duration {
        self.delays.pause()
    }

    /// Waits for the next delay.
    pub fn wait(&mut self) -> Sleep {
        sleep(self.next_delay())
    }

    /// Waits for the next delay, shortened by up to a fifth, so that callers that have failed together don't retry together.
    /// Draw `random` from `DeviceHub::random`, which is seeded in tests and simulations.
    pub fn wait_with_jitter(&mut self, random: u64) -> Sleep {
        let delay = self.next_delay();
        sleep(delay - delay / 5_000 * (random % 1_001) as u32)
    }

    /// Starts again with the first delay. The deadline stays.
    pub fn reset(&mut self) {
        self.delays.reset();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETRY: Retry = Retry::backoff(Duration::from_millis(100), Duration::from_millis(300));

    #[tokio::test(start_paused = true)]
    async fn delays_double_until_the_deadline() {
        let (started, mut retry) = (Instant::now(), RETRY.within(Duration::from_millis(900)));
        let mut attempts_ms = Vec::new();
        while retry.may_repeat(&HubError::Unavailable("it".to_owned())) {
            retry.wait().await;
            attempts_ms.push(started.elapsed().as_millis());
        }
        assert_eq!(attempts_ms, [100, 300, 600, 900]);
        retry.reset();
        assert_eq!((retry.next_delay(), retry.is_expired()), (Duration::from_millis(100), true));
    }

    #[test]
    fn only_an_idempotent_request_is_repeated_after_an_unknown_outcome() {
        for (error, expected) in [
            (HubError::Unavailable("it".to_owned()), (true, true)),
            (HubError::Unknown("timed out".to_owned()), (false, true)),
            (HubError::Internal("broken".to_owned()), (false, true)),
            (HubError::Invalid("too large".to_owned()), (false, false)),
        ] {
            assert_eq!(
                (RETRY.may_repeat(&error), RETRY.idempotent().may_repeat(&error)),
                expected,
                "{error}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn jitter_shortens_a_delay_by_at_most_a_fifth() {
        let mut retry = Retry::every(Duration::from_secs(1));
        for (random, expected_ms) in [(0, 1000), (500, 900), (1000, 800), (1001, 1000)] {
            let started = Instant::now();
            retry.wait_with_jitter(random).await;
            assert_eq!(started.elapsed().as_millis(), expected_ms);
        }
    }
}
