//! A connected client: who it is, what was negotiated with it, and the services that it uses.
//!
//! All parts of a connection borrow it. After CONNECT only its permissions (`gained_permissions`) and the lease on them
//! (`revocation`) change.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;

use fleetline_hub::devices::connections::Registered;
use fleetline_mqtt::{DecodeError, Packet, Version, reason};
use fleetline_topics_service::clients::{Admitted, Rights};
use fleetline_topics_service::{Broker, Topics};
use fleetline_types::TimestampMs;

use super::limits::ConnectionLimits;
use crate::close_reason::{Close, broken};
use crate::context::MqttContext;
use crate::packet_head::topic_of;
use crate::refusal_log::{Event, Subject};

/// An authenticated client.
pub(super) struct Client {
    pub(super) context: Arc<MqttContext>,
    pub(super) topics: Arc<Topics>,
    pub(super) broker: Arc<Broker>,
    pub(super) registered: Registered,
    /// The client ID.
    pub(super) id: Arc<str>,
    pub(super) version: Version,
    pub(super) terms: ConnectionLimits,
    pub(super) address: SocketAddr,
    pub(super) rights: Rights,
    /// Has the latest permissions; `None` if they never change.
    pub(super) admitted: Option<Arc<Admitted>>,
    /// The client has logged in with an authentication method, so it may send AUTH.
    pub(super) has_method: bool,
    /// The client is a bridge that speaks MQTT 3.1.1.
    pub(super) is_bridge: bool,
}

impl Client {
    /// The hub's time.
    #[inline]
    pub(super) fn now(&self) -> TimestampMs {
        TimestampMs(self.context.gateway.hub.now_ms())
    }

    /// The first packet, if all of it is there.
    #[inline]
    pub(super) fn first_packet<'a>(&self, input: &'a [u8]) -> Result<Option<&'a [u8]>, Close> {
        let len = self.terms.dialect.frame_len(input, &self.terms.limits());
        let len = len.map_err(|error| self.malformed(input, &error))?;
        Ok(len.and_then(|len| input.get(..len)))
    }

    /// Decodes a complete packet.
    #[inline]
    pub(super) fn decode<'a>(&self, bytes: &'a [u8]) -> Result<Packet<'a>, Close> {
        let packet = self.terms.dialect.decode(bytes, Some(self.version), &self.terms.limits());
        packet.map_err(|error| self.malformed(bytes, &error))
    }

    /// This client, for the log.
    pub(super) fn subject(&self) -> Subject<'_> {
        let login = self.rights.name().unwrap_or_default();
        Subject { client: &self.id, login, address: self.address }
    }

    /// Logs a refusal of this client, and remembers it for `fleetline mqtt client show`.
    pub(super) fn report(&self, event: Event, topic: &str, reason: &dyn Display) {
        self.context.report(self.subject(), event, topic, reason);
    }

    /// Ends the connection because the packet at the start of `bytes` can't be decoded.
    fn malformed(&self, bytes: &[u8], error: &DecodeError) -> Close {
        let hint =
            if matches!(error, DecodeError::TooLarge { .. }) { " (setting mqtt.maxPacketBytes)" } else { "" };
        self.report(Event::Disconnected, topic_of(bytes).unwrap_or_default(), &format_args!("{error}{hint}"));
        Close::error(error.reason(), "malformed")
    }

    /// Ends the connection after a failed read. WebSocket reports a frame that breaks its rules that way.
    pub(super) fn unreadable(&self, error: std::io::Error) -> Close {
        if error.kind() != std::io::ErrorKind::InvalidData {
            return broken(error);
        }
        self.report(Event::Disconnected, "", &error);
        Close::error(reason::MALFORMED_PACKET, "malformed")
    }
}
