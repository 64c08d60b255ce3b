//! The limits that all MQTT connections share, and those of devices. `broker_client::limits` has those of MQTT clients.

use std::time::Duration;

use fleetline_hub::session::CommandCursor;
use fleetline_mqtt::Limits;

/// Bytes of an MQTT client's CONNECT: room for the largest will and the largest password that the protocol allows.
pub(crate) const LARGE_CONNECT_BYTES_MAX: usize = 256 << 10;
/// CONNECT packets beyond `connect_bytes_max` that a node reads at a time. Further packets wait.
pub(crate) const LARGE_CONNECTS_MAX: usize = 256;

/// How long a connection with this keep-alive may be silent ([MQTT-3.1.2-24]).
pub(crate) const fn silence_allowed(keep_alive_secs: u16) -> Duration {
    Duration::from_millis(keep_alive_secs as u64 * 1500)
}

/// The limits of the MQTT front end. Those of established connections apply to devices; MQTT clients have the setting `mqtt`.
#[derive(Clone, Debug)]
pub struct MqttLimits {
    /// The limits of packets.
    pub packets: Limits,
    /// The size limit of CONNECT.
    pub connect_bytes_max: usize,
    /// How long CONNECT may take after the TLS and WebSocket handshakes. An NB-IoT or 2G link needs much of this time.
    pub connect_timeout: Duration,
    /// How long CONNECT may take, however many connections are waiting.
    pub connect_grace: Duration,
    /// The most connections that may be waiting for their CONNECT beyond `connect_grace`.
    pub late_connects_max: usize,
    /// The most connections at a time.
    pub connections_max: usize,
    /// The longest that a connection may be silent, whatever its keep-alive says.
    pub silence_max: Duration,
    /// PUBLISHes of one connection that wait for their acknowledgement.
    pub in_flight_max: usize,
    /// Messages to a device that wait for its acknowledgement.
    pub deliveries_max: usize,
    /// The most bytes that may wait for a slow reader. Beyond them, its socket isn't read.
    pub output_bytes_max: usize,
    /// How long a connection stays open after its token has expired.
    pub expiry_grace: Duration,
}

impl Default for MqttLimits {
    fn default() -> MqttLimits {
        MqttLimits {
            packets: Limits::default(),
            connect_bytes_max: 8 << 10,
            connect_timeout: Duration::from_secs(30),
            connect_grace: Duration::from_secs(10),
            late_connects_max: 1024,
            connections_max: 1_000_000,
            silence_max: Duration::from_secs(1767),
            in_flight_max: 4096,
            deliveries_max: CommandCursor::WINDOW,
            output_bytes_max: 512 << 10,
            expiry_grace: Duration::ZERO,
        }
    }
}
