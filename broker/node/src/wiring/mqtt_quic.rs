//! The endpoint of MQTT over QUIC, as the node's options describe it.

use std::net::SocketAddr;
use std::time::Duration;

use fleetline_config::NodeConfig;
use fleetline_mqtt_frontend::QuicSettings;
use fleetline_native_frontend::limits::QuicLimits;
use fleetline_native_frontend::{EndpointOptions, StartError, open_endpoint};

use crate::memory::sizes::Sizes;

const ALPN: &[u8] = b"mqtt";

/// The settings of the endpoint.
pub(crate) struct MqttQuic {
    pub(super) settings: QuicSettings,
    limits: QuicLimits,
    reset_key: Vec<u8>,
}

impl MqttQuic {
    /// `None` if MQTT over QUIC is off. `reset_secret` is the key of the native endpoint.
    pub(super) fn of(config: &NodeConfig, reset_secret: &[u8]) -> Option<MqttQuic> {
        let sizes = Sizes::of(config);
        let ping_interval =
            Some(Duration::from_millis(config.mqtt_quic_ping.millis())).filter(|time| !time.is_zero());
        config.mqtt_quic.then(|| MqttQuic {
            settings: QuicSettings { window: sizes.mqtt_quic_window(), ping_interval },
            limits: sizes.native(),
            reset_key: [reset_secret, ALPN].concat(),
        })
    }

    pub(super) fn open(
        &self,
        listen: SocketAddr,
        tls: &rustls::ServerConfig,
    ) -> Result<quinn::Endpoint, StartError> {
        let MqttQuic { settings, limits, reset_key } = self;
        open_endpoint(EndpointOptions {
            listen,
            tls,
            alpn: ALPN,
            reset_key,
            limits,
            transport: settings.transport(),
        })
    }
}
