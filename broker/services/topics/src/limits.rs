//! The limits that the whole service shares: the size of a message, and the number of HTTPS listeners.
//!
//! The size limit is the setting `mqtt.maxPacketBytes`, as far as the cluster can store such messages. Nodes of release 0.2.0
//! can't retain or forward a message that exceeds a batch of the usual size, and can't save a session with a large will. Both
//! are accepted only from feature level 3 on.
//!
//! Not here: the limits of a connection and of session expiry (`broker/frontends/mqtt/src/broker_client/limits.rs`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_settings::definitions::mqtt::MQTT;
use fleetline_topics::message::{LARGE_MESSAGE_BYTES_MAX, MESSAGE_BYTES_MAX};
use fleetline_types::Feature;

/// HTTPS listeners that a node serves at a time.
pub(crate) const LISTENERS_MAX: usize = 256;

/// The size limit of messages.
pub(crate) struct MessageSizeLimit {
    cluster: Arc<dyn Cluster>,
    devices: Arc<dyn DeviceHub>,
    has_large_messages: AtomicBool,
}

impl MessageSizeLimit {
    pub(crate) fn new(cluster: Arc<dyn Cluster>) -> MessageSizeLimit {
        MessageSizeLimit { devices: cluster.devices(), cluster, has_large_messages: AtomicBool::new(false) }
    }

    /// Whether all nodes handle large messages and large wills.
    pub(crate) fn has_large_messages(&self) -> bool {
        // The level never falls, and the cluster's metadata are too costly to build for each connection.
        if !self.has_large_messages.load(Ordering::Relaxed)
            && Feature::LargeMqttMessages.is_enabled_at(self.cluster.hub().metadata().release.level)
        {
            self.has_large_messages.store(true, Ordering::Relaxed);
        }
        self.has_large_messages.load(Ordering::Relaxed)
    }

    /// Bytes of a packet from a client, or of a message from a bridge or a request.
    pub(crate) fn packet_bytes_max(&self) -> usize {
        let storable = if self.has_large_messages() { LARGE_MESSAGE_BYTES_MAX } else { MESSAGE_BYTES_MAX };
        storable.min(self.devices.settings().get(&MQTT).max_packet_bytes as usize)
    }
}
