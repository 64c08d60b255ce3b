//! The limits that the whole service shares: the size of a message, and the number of HTTPS listeners.
//!
//! Not here: the limits of a connection and of session expiry (`broker/frontends/mqtt/src/broker_client/limits.rs`).

use std::sync::Arc;

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_settings::definitions::mqtt::MQTT;
use fleetline_topics::message::LARGE_MESSAGE_BYTES_MAX;

/// HTTPS listeners that a node serves at a time.
pub(crate) const LISTENERS_MAX: usize = 256;

/// The size limit of messages: the setting `mqtt.maxPacketBytes`, as far as a partition can store such messages.
pub(crate) struct MessageSizeLimit {
    devices: Arc<dyn DeviceHub>,
}

impl MessageSizeLimit {
    pub(crate) fn new(devices: Arc<dyn DeviceHub>) -> MessageSizeLimit {
        MessageSizeLimit { devices }
    }

    /// Bytes of a packet from a client, or of a message from a bridge or a request.
    pub(crate) fn packet_bytes_max(&self) -> usize {
        LARGE_MESSAGE_BYTES_MAX.min(self.devices.settings().get(&MQTT).max_packet_bytes as usize)
    }
}
