//! [`Budget`], which limits the failed calls of one endpoint on one node. It does no I/O and reads no clock.
//!
//! Each call that follows a failure takes a token: a retry, or the try of another message. An answer about the message returns
//! the token. So an endpoint that only fails gets [`TOKENS_MAX`] such calls, and then one call per [`TOKEN_INTERVAL`].

use std::time::Duration;

use fleetline_runtime::retry::Retry;
use tokio::time::Instant;

/// The pauses between the attempts at one message.
pub(crate) const RETRY: Retry = Retry::backoff(Duration::from_millis(250), Duration::from_secs(60));
/// The longest pause that an endpoint can ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60 * 60);
pub(crate) const TOKENS_MAX: u32 = 32;
pub(crate) const TOKEN_INTERVAL: Duration = Duration::from_secs(1);
/// A `Retry-After` may apply to only one sender, so other senders are still tried. It leaves this many tokens, and delays the next
/// token by at most this time.
pub(crate) const SPARE_TOKENS: u32 = 2;
pub(crate) const SHARED_PAUSE_MAX: Duration = Duration::from_secs(3);

/// The pause before the next attempt.
pub(crate) fn pause(retry: &mut Retry, retry_after: Option<Duration>) -> Duration {
    retry.next_delay().max(allowed(retry_after))
}

/// The pause that an endpoint has asked for, within its limit.
pub(crate) fn allowed(retry_after: Option<Duration>) -> Duration {
    retry_after.unwrap_or_default().min(RETRY_AFTER_MAX)
}

/// The failure budget of an endpoint.
pub(crate) struct Budget {
    tokens: u32,
    next_token: Instant,
    /// The failed calls since the latest answer about a message. A `Retry-After` counts as [`TOKENS_MAX`] failures.
    failures: u32,
    /// While no call succeeds: when the next partition may repeat its failed message, and the pauses after that.
    next_repeat: Option<(Instant, Retry)>,
}

impl Budget {
    pub(crate) fn new(now: Instant) -> Budget {
        Budget { tokens: TOKENS_MAX, next_token: now, failures: 0, next_repeat: None }
    }

    /// Whether a success would change nothing.
    pub(crate) fn is_untouched(&self) -> bool {
        self.tokens == TOKENS_MAX && self.failures == 0 && self.next_repeat.is_none()
    }

    /// Whether so many calls have failed that the first attempts of waiting senders need tokens too.
    pub(crate) fn is_failing(&self) -> bool {
        self.failures >= TOKENS_MAX
    }

    pub(crate) fn next_repeat(&self) -> Option<Instant> {
        self.next_repeat.map(|(at, _)| at)
    }

    fn refill(&mut self, now: Instant) {
        if now >= self.next_token {
            let earned = 1 + (now - self.next_token).as_millis() / TOKEN_INTERVAL.as_millis();
            self.tokens = (u128::from(self.tokens) + earned).min(TOKENS_MAX.into()) as u32;
            self.next_token = now + TOKEN_INTERVAL;
        }
    }

    /// Takes a token. The error is the time of the next token.
    pub(crate) fn take(&mut self, now: Instant) -> Result<(), Instant> {
        self.refill(now);
        self.tokens = self.tokens.checked_sub(1).ok_or(self.next_token)?;
        Ok(())
    }

    /// The endpoint has accepted or refused a message.
    pub(crate) fn answered(&mut self, now: Instant, is_accepted: bool) {
        self.tokens = TOKENS_MAX.min(self.tokens + 1);
        self.failures = 0;
        if is_accepted {
            self.next_token = self.next_token.min(now + TOKEN_INTERVAL);
            self.next_repeat = None;
        }
    }

    /// A call has failed in any other way.
    pub(crate) fn failed(&mut self, now: Instant, retry_after: Option<Duration>) {
        self.failures = self.failures.saturating_add(1);
        if retry_after.is_some() {
            self.refill(now);
            self.tokens = self.tokens.min(SPARE_TOKENS);
            self.next_token = self.next_token.max(now + allowed(retry_after).min(SHARED_PAUSE_MAX));
            self.failures = TOKENS_MAX;
        }
    }

    /// A partition has stopped at a failed message. Returns whether it is the first since a success.
    pub(crate) fn stopped(&mut self, now: Instant) -> bool {
        let is_first = self.next_repeat.is_none();
        let (at, retry) = self.next_repeat.get_or_insert((now, RETRY));
        // Attempts that were in flight together count as one failure.
        if *at <= now {
            *at = now + retry.next_delay();
        }
        is_first
    }

    /// The failures of the stopped partitions have turned out to be those of single messages.
    pub(crate) fn resumed(&mut self) {
        self.next_repeat = None;
    }
}
