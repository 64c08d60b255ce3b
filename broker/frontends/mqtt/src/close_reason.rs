//! Why a connection ends. The reason is a label of `fleetline_mqtt_refused_total`.

use fleetline_devices::DisconnectReason;
use fleetline_hub::session::End;
use fleetline_hub::socket_io::Broken;
use fleetline_mqtt::reason;

/// Why a connection ends whose login was changed or removed.
pub(crate) const REVOKED: &str = "settings_changed";
/// Why a connection ends whose client has sent DISCONNECT.
const BY_CLIENT: &str = "disconnect";

/// Why a connection ends, with an MQTT 5 reason code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Close {
    /// The reason code of DISCONNECT.
    pub(crate) reason: u8,
    /// The client has sent a normal DISCONNECT, so its will isn't published.
    pub(crate) graceful: bool,
    /// The session expiry interval in the client's DISCONNECT, if it has one.
    pub(crate) expiry_secs: Option<u32>,
    /// The label for the metric.
    pub(crate) why: &'static str,
}

impl Close {
    pub(crate) fn error(reason: u8, why: &'static str) -> Close {
        Close { reason, graceful: false, expiry_secs: None, why }
    }

    /// The client has sent DISCONNECT. `is_persistent`: its CONNECT asked for a persistent session.
    pub(crate) fn by_client(code: u8, expiry_secs: Option<u32>, is_persistent: bool) -> Close {
        if !is_persistent && matches!(expiry_secs, Some(1..)) {
            // MQTT 5, section 3.14.2.2.2: DISCONNECT can't set a session expiry interval if CONNECT had none.
            return Close::error(reason::PROTOCOL_ERROR, "session_expiry");
        }
        // [MQTT-3.14.4-3], [MQTT5-3.1.2-8]: only this reason code cancels the will.
        Close { reason: reason::SUCCESS, graceful: code == reason::SUCCESS, expiry_secs, why: BY_CLIENT }
    }

    /// The reason that a device's session stores. The leader has already stored that of a session that is over.
    pub(crate) fn disconnect_reason(self) -> DisconnectReason {
        match self.reason {
            reason::SUCCESS if self.why == BY_CLIENT => DisconnectReason::ClientDisconnect,
            reason::SUCCESS => DisconnectReason::ConnectionLost,
            reason::KEEP_ALIVE_TIMEOUT => DisconnectReason::KeepAliveTimeout,
            reason::MAXIMUM_CONNECT_TIME => DisconnectReason::TokenExpired,
            reason::NOT_AUTHORIZED => DisconnectReason::Revoked,
            reason::SERVER_SHUTTING_DOWN => DisconnectReason::NodeStopped,
            reason::SESSION_TAKEN_OVER | reason::SERVER_BUSY | reason::UNSPECIFIED_ERROR => {
                DisconnectReason::Unknown
            }
            _ => DisconnectReason::ProtocolError,
        }
    }

    /// Whether the hub ends the connection for a cause that passes, or that another node doesn't have.
    pub(crate) fn is_temporary(self) -> bool {
        [reason::SERVER_SHUTTING_DOWN, reason::SERVER_BUSY, reason::UNSPECIFIED_ERROR].contains(&self.reason)
    }

    /// Whether the client may have crashed. It hasn't if it has disconnected normally, or if the hub ends the connection
    /// because the node stops or was silent, or the credential has lapsed.
    pub(crate) fn may_be_crash(self) -> bool {
        let by_hub = [
            reason::SERVER_SHUTTING_DOWN,
            reason::SERVER_BUSY,
            reason::MAXIMUM_CONNECT_TIME,
            reason::NOT_AUTHORIZED,
        ];
        !self.graceful && !by_hub.contains(&self.reason)
    }
}

impl From<End> for Close {
    fn from(end: End) -> Close {
        match end {
            End::Over => taken_over(),
            End::Refused(_) => Close::error(reason::QUOTA_EXCEEDED, "refused"),
        }
    }
}

impl From<Broken> for Close {
    fn from(broken: Broken) -> Close {
        Close::error(reason::SUCCESS, broken.why())
    }
}

/// The socket has failed.
pub(crate) fn broken(_: std::io::Error) -> Close {
    Close::error(reason::SUCCESS, "broken")
}

/// Another connection has the session.
pub(crate) fn taken_over() -> Close {
    Close::error(reason::SESSION_TAKEN_OVER, "session_over")
}

/// Counts a refusal by its reason.
pub(crate) fn refused(reason: &'static str) {
    metrics::counter!("fleetline_mqtt_refused_total", "reason" => reason).increment(1);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ended_session_suggests_a_crash_only_if_it_was_taken_over() {
        let codes = [reason::SESSION_TAKEN_OVER, reason::SERVER_BUSY, reason::NOT_AUTHORIZED];
        assert_eq!(codes.map(|code| Close::error(code, "session_over").may_be_crash()), [true, false, false]);
    }
}
