//! The state of an MQTT client's connection, and the conditions that end it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::devices::connections::{Link, Registered};
use fleetline_mqtt::{Version, reason};
use fleetline_topics_service::clients::Rights;
use fleetline_topics_service::sessions::{Journal, Session};
use fleetline_topics_service::{Broker, Mailbox, Topics};
use fleetline_types::TimestampMs;
use tokio::time::Instant;

use super::inbound::Inbound;
use super::limits::ConnectionLimits;
use super::outbound::Outbound;
use super::shared_subscriptions::Memberships;
use super::subscriptions::{PendingRetained, Subscriptions};
use crate::close::Close;
use crate::context::MqttContext;
use crate::token_expiry::TokenExpiry;

/// The approximate size limit of one write.
pub(super) const OUTPUT_BYTES: usize = 64 << 10;
/// How long a closing connection waits for each of its last steps.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a connection ends whose login was changed or removed.
pub(super) const REVOKED: &str = "settings_changed";

/// A connection with an open session.
pub(crate) struct Connection {
    pub(super) context: Arc<MqttContext>,
    pub(super) topics: Arc<Topics>,
    pub(super) broker: Arc<Broker>,
    pub(super) registered: Registered,
    pub(super) version: Version,
    pub(super) terms: ConnectionLimits,
    pub(super) address: SocketAddr,
    pub(super) rights: Rights,
    pub(super) session: Session,
    pub(super) journal: Journal,
    /// Subscriptions that are new or changed since the journal's last segment.
    pub(super) unjournaled: BTreeSet<u32>,
    /// The session is persistent.
    pub(super) is_persistent: bool,
    /// The session has unsaved changes.
    pub(super) is_changed: bool,
    /// Nothing may be sent before the session is saved.
    pub(super) must_save: bool,
    pub(super) mailbox: Arc<Mailbox>,
    pub(super) subscriptions: Subscriptions,
    /// Retained messages that are still to be sent, by subscription.
    pub(super) retained: BTreeMap<u32, Box<PendingRetained>>,
    /// For how many subscriptions retained messages are looked up at the same time.
    pub(super) prefetch_width: u8,
    pub(super) shared: Memberships,
    pub(super) inbound: Inbound,
    pub(super) outbound: Outbound,
    pub(super) idle_timeout: Duration,
    pub(super) last_received: Instant,
    /// When the client's token expires.
    pub(super) expires: Option<TokenExpiry>,
    /// The client has logged in with an authentication method, so it may send AUTH.
    pub(super) has_method: bool,
    /// The client is a bridge that speaks MQTT 3.1.1.
    pub(super) is_bridge: bool,
    /// After a failed read, the log isn't read again before this time.
    pub(super) paused: Option<Instant>,
    pub(super) saved: Instant,
    pub(super) sys_sent_at: Option<Instant>,
    /// The client has a `$SYS` subscription.
    pub(super) wants_system: bool,
    /// A write was interrupted, perhaps within a packet, so nothing more can be sent.
    pub(super) is_torn: bool,
}

pub(super) fn broken(_: std::io::Error) -> Close {
    Close::error(reason::SUCCESS, "broken")
}

pub(super) fn taken_over() -> Close {
    Close::error(reason::SESSION_TAKEN_OVER, "session_over")
}

impl Connection {
    /// The next save has to write this subscription.
    pub(super) fn changed(&mut self, number: u32) {
        if self.is_persistent {
            self.is_changed = true;
            self.unjournaled.insert(number);
        }
    }

    /// The next save has to end the subscription with this filter.
    pub(super) fn unsubscribed(&mut self, filter: String) {
        if self.is_persistent {
            self.journal.unsubscribed(filter);
        }
    }

    pub(super) fn now(&self) -> TimestampMs {
        TimestampMs(self.context.gateway.hub.now_ms())
    }

    pub(super) fn on_time(&mut self) -> Result<(), Close> {
        self.paused.take_if(|until| *until <= Instant::now());
        // While the socket isn't read, the client can't show that it is alive.
        if !self.inbound.has_room() {
            self.last_received = Instant::now();
        }
        if self.expires.is_some_and(|expires| expires.deadline <= Instant::now()) {
            return Err(Close::error(reason::MAXIMUM_CONNECT_TIME, "token_expired"));
        }
        if self.last_received.elapsed() >= self.idle_timeout {
            Err(Close::error(reason::KEEP_ALIVE_TIMEOUT, "keep_alive"))
        } else {
            Ok(())
        }
    }

    /// Fails if the connection has been told to end. Returns whether a new connection is waiting for a handover.
    pub(super) fn check_link(&mut self) -> Result<bool, Close> {
        if self.registered.link.is_over() {
            return Err(taken_over());
        }
        let bits = self.registered.link.take();
        if bits & Link::LAPSED != 0 {
            return Err(Close::error(reason::NOT_AUTHORIZED, REVOKED));
        }
        if bits & Link::CLOCK_STEPPED != 0 {
            self.expires = self.expires.and_then(|expires| expires.after_clock_step(&self.context));
        }
        if bits & Link::DISCONNECT != 0 {
            return Err(Close::error(reason::ADMINISTRATIVE_ACTION, "operator"));
        }
        match bits & Link::SHUTDOWN {
            0 => Ok(bits & Link::HAND_OVER != 0),
            _ => Err(Close::error(reason::SERVER_SHUTTING_DOWN, "shutdown")),
        }
    }
}
