//! Decides when a connection has to end: its client is silent, its token expires, or the hub signals its link.

use std::time::Duration;

use fleetline_hub::devices::connections::Link;
use fleetline_mqtt::reason;
use fleetline_topics_service::clients::Admitted;
use tokio::time::Instant;

use super::client::Client;
use crate::close_reason::{Close, REVOKED, taken_over};
use crate::token_expiry::TokenExpiry;

/// How long a connection may handle its remaining input while a new connection waits for its session.
const HANDOVER_TIME: Duration = Duration::from_secs(1);
/// Its input has ended after this much silence. The runtime may not have noticed yet what the socket has received.
const HANDOVER_SILENCE: Duration = Duration::from_millis(5);

/// Why a connection ends whose link has [`Link::LAPSED`]. An outage of the authentication service says nothing about the client,
/// which might not reconnect after "not authorized".
pub(super) fn lapsed(client: &Client) -> Close {
    if client.rights.is_overdue() {
        Close::error(reason::SERVER_BUSY, "auth_service")
    } else {
        Close::error(reason::NOT_AUTHORIZED, REVOKED)
    }
}

/// The deadlines of a connection.
pub(super) struct Lifetime {
    idle_timeout: Duration,
    last_activity: Instant,
    token_expiry: Option<TokenExpiry>,
    /// Set once a new connection waits for the session.
    handover_ends: Option<Instant>,
    /// The link has signaled new permissions, which the event loop has yet to apply.
    pub(super) has_gained: bool,
}

impl Lifetime {
    pub(super) fn new(idle_timeout: Duration, token_expiry: Option<TokenExpiry>) -> Lifetime {
        Lifetime {
            idle_timeout,
            last_activity: Instant::now(),
            token_expiry,
            handover_ends: None,
            has_gained: false,
        }
    }

    /// How long the client may be silent.
    pub(super) fn idle_timeout(&self) -> Duration {
        self.idle_timeout
    }

    /// How long the client has been silent.
    pub(super) fn idle_time(&self) -> Duration {
        self.last_activity.elapsed()
    }

    /// Restarts the idle timeout.
    #[inline]
    pub(super) fn note_activity(&mut self) {
        self.last_activity = Instant::now();
    }

    /// The client has presented a new token.
    pub(super) fn set_token_expiry(&mut self, expiry: Option<TokenExpiry>) {
        self.token_expiry = expiry;
    }

    /// When [`Lifetime::check_deadlines`] has to be called next.
    #[inline]
    pub(super) fn deadline(&self) -> Instant {
        let idle = self.last_activity + self.idle_timeout;
        let next = self.token_expiry.map_or(idle, |expiry| idle.min(expiry.deadline));
        self.handover_ends.map_or(next, |ends| next.min(ends).min(self.last_activity + HANDOVER_SILENCE))
    }

    /// Whether a new connection waits for the session. This connection then ends as soon as it has no more input.
    #[inline]
    pub(super) fn hands_over(&self) -> bool {
        self.handover_ends.is_some()
    }

    /// Fails if a new connection waits for the session, and the packets that the client sent before it have been read.
    pub(super) fn check_handover(&self) -> Result<(), Close> {
        if self.hands_over() && self.idle_time() >= HANDOVER_SILENCE { Err(taken_over()) } else { Ok(()) }
    }

    /// Fails if the token has expired, or the client has been silent for too long.
    pub(super) fn check_deadlines(&mut self, is_reading: bool) -> Result<(), Close> {
        // While the socket isn't read, the client can't show that it is alive.
        if !is_reading {
            self.note_activity();
        }
        if self.token_expiry.is_some_and(|expiry| expiry.deadline <= Instant::now()) {
            return Err(Close::error(reason::MAXIMUM_CONNECT_TIME, "token_expired"));
        }
        if self.idle_time() >= self.idle_timeout {
            Err(Close::error(reason::KEEP_ALIVE_TIMEOUT, "keep_alive"))
        } else {
            Ok(())
        }
    }

    /// Fails if the hub has signaled the connection to end. Returns whether a new connection is waiting for a handover.
    #[inline]
    pub(super) fn check_link(&mut self, client: &Client) -> Result<bool, Close> {
        let link = &client.registered.link;
        if link.is_over() {
            return Err(taken_over());
        }
        let bits = link.take();
        if bits & Link::LAPSED != 0 {
            return Err(lapsed(client));
        }
        self.has_gained |= bits & Admitted::GAINED != 0;
        if bits & Link::CLOCK_STEPPED != 0 {
            self.token_expiry = self.token_expiry.and_then(|expiry| expiry.after_clock_step(&client.context));
        }
        if bits & Link::DISCONNECT != 0 {
            return Err(Close::error(reason::ADMINISTRATIVE_ACTION, "operator"));
        }
        if self.handover_ends.is_some_and(|ends| ends <= Instant::now()) {
            return Err(taken_over());
        }
        if bits & Link::HAND_OVER != 0 {
            self.handover_ends.get_or_insert_with(|| Instant::now() + HANDOVER_TIME);
            self.note_activity();
        }
        match bits & Link::SHUTDOWN {
            0 => Ok(self.hands_over()),
            _ => Err(Close::error(reason::SERVER_SHUTTING_DOWN, "shutdown")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn silence_counts_only_while_the_socket_is_read() {
        let timeout = Duration::from_secs(15);
        let mut lifetime = Lifetime::new(timeout, None);
        tokio::time::advance(timeout).await;
        assert_eq!(lifetime.check_deadlines(false), Ok(()));
        assert_eq!(lifetime.deadline(), Instant::now() + timeout);
        tokio::time::advance(timeout).await;
        assert_eq!(lifetime.check_deadlines(true).unwrap_err().why, "keep_alive");
    }
}
