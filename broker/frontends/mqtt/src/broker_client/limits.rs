//! The limits of an MQTT client's connection and session: the fixed limits, and those of the setting `mqtt`.
//!
//! The limits of the setting are fixed at CONNECT, because CONNACK tells them to MQTT 5 clients. A changed setting applies to
//! new connections.

use std::time::Duration;

use fleetline_mqtt::{Connect, Dialect, Limits, Sender, Version, reason};
use fleetline_settings::definitions::mqtt::MqttSettings;
use fleetline_topics_service::Topics;

use crate::limits::silence_allowed;

/// The longest session expiry interval, in seconds.
pub(super) const SESSION_EXPIRY_MAX_SECS: u32 = 90 * 24 * 60 * 60;
/// The size limit of a client ID.
pub(super) const CLIENT_ID_BYTES_MAX: usize = 256;
/// The most messages in flight to a client.
pub(super) const WINDOW_MAX: u16 = 1024;
/// The most topic aliases that the hub assigns.
pub(super) const SERVER_ALIASES_MAX: u16 = 64;
/// Topic aliases that a client may use.
pub(super) const ALIASES_MAX: u16 = 32;
/// The approximate size limit of one write.
pub(super) const OUTPUT_BYTES: usize = 64 << 10;
/// How long a closing connection waits for each of its last steps.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a client without a keep-alive may be silent. No connection lasts that long.
const NEVER: Duration = Duration::from_secs(10 * 365 * 86_400);

#[derive(Clone, Copy)]
pub(super) struct ConnectionLimits {
    pub(super) dialect: Dialect,
    pub(super) packet_bytes_max: u32,
    pub(super) receive_maximum: u16,
    /// Seconds; 0 is none.
    pub(super) keep_alive: u16,
    /// Seconds that the session outlives the connection.
    pub(super) session_expiry: u32,
    /// The code for a publish or a subscription that the login has no permission for.
    pub(super) forbidden: u8,
}

impl ConnectionLimits {
    pub(super) fn new(
        settings: &MqttSettings,
        is_confirmed: bool,
        topics: &Topics,
        connect: &Connect<'_>,
        dialect: Dialect,
    ) -> ConnectionLimits {
        let keep_alive = match (connect.keep_alive, settings.max_keep_alive_seconds) {
            (asked, 0) => asked,
            (0, longest) => longest,
            (asked, longest) => asked.min(longest),
        };
        let session_expiry = match connect.version {
            Version::V311 if !connect.clean_start && is_confirmed => settings.session_expiry_seconds,
            // The node may have missed a longer expiry. The next connection corrects this.
            Version::V311 if !connect.clean_start => SESSION_EXPIRY_MAX_SECS,
            Version::V311 | Version::V5 => connect.properties.session_expiry,
        };
        ConnectionLimits {
            dialect,
            packet_bytes_max: u32::try_from(topics.packet_bytes_max()).unwrap_or(u32::MAX),
            receive_maximum: settings.receive_maximum,
            keep_alive,
            session_expiry: session_expiry.min(SESSION_EXPIRY_MAX_SECS),
            forbidden: if settings.hide_reasons { reason::UNSPECIFIED_ERROR } else { reason::NOT_AUTHORIZED },
        }
    }

    /// The limits of the decoder. What can't be stored is refused later, with a code of its own.
    pub(super) fn limits(&self) -> Limits {
        Limits::of_size(self.packet_bytes_max as usize, Sender::Client)
    }

    /// How long the client may be silent.
    pub(super) fn idle_timeout(&self) -> Duration {
        if self.keep_alive == 0 { NEVER } else { silence_allowed(self.keep_alive) }
    }
}
