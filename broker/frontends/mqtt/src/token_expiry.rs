//! When the token of an open connection expires, for devices and for clients of the broker.
//!
//! Timers run on the monotonic clock, so a connection computes its deadline again at `Link::CLOCK_STEPPED`.

use std::time::Duration;

use tokio::time::Instant;

use crate::context::MqttContext;

/// The expiry of a token, and its deadline for timers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TokenExpiry {
    until_ms: u64,
    pub(crate) deadline: Instant,
}

impl TokenExpiry {
    /// For a token that is accepted until `grace` after `until_secs`. `None` if no timer reaches that far.
    pub(crate) fn new(context: &MqttContext, until_secs: u64, grace: Duration) -> Option<TokenExpiry> {
        let grace_ms = u64::try_from(grace.as_millis()).unwrap_or(u64::MAX);
        TokenExpiry::at(context, until_secs.saturating_mul(1000).saturating_add(grace_ms))
    }

    /// The same expiry, by the current time.
    pub(crate) fn after_clock_step(self, context: &MqttContext) -> Option<TokenExpiry> {
        TokenExpiry::at(context, self.until_ms)
    }

    fn at(context: &MqttContext, until_ms: u64) -> Option<TokenExpiry> {
        let left = until_ms.saturating_sub(context.gateway.hub.credential_time_ms());
        Some(TokenExpiry { until_ms, deadline: Instant::now().checked_add(Duration::from_millis(left))? })
    }
}
