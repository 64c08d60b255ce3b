//! Opens the TCP ports for MQTT, HTTP, AMQP and Kafka. `frontends` accepts connections on them.

use std::net::SocketAddr;
use std::sync::Arc;

use fleetline_access::networks::Networks;
use fleetline_config::{FrontListen, NodeConfig};
use fleetline_listener::listen::{self, ConnectionLimits};
use tokio::net::TcpListener;

use crate::error::NodeError;
use crate::memory::sizes::Sizes;
use crate::storage::data_dir::FrontPorts;
use crate::storage::file_descriptors::DescriptorLimits;

/// The standard ports of the protocols.
const MQTT_PORT: u16 = 8883;
const MQTT_PLAIN_PORT: u16 = 1883;
const HTTPS_PORT: u16 = 443;
const HTTP_PORT: u16 = 80;
pub(super) const AMQP_PORT: u16 = 5671;
const AMQP_PLAIN_PORT: u16 = 5672;
const KAFKA_PORT: u16 = 9093;
const KAFKA_PLAIN_PORT: u16 = 9092;

/// What the kernel queues for a client that doesn't read, under a small memory limit. Further output waits in the memory pool.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 16 << 10;

/// The open ports of the front ends, before they accept connections.
pub(crate) struct Listeners {
    pub(super) mqtt: Option<TcpListener>,
    pub(super) mqtt_plain: Option<TcpListener>,
    pub(super) amqp: Option<TcpListener>,
    pub(super) amqp_plain: Option<TcpListener>,
    pub(super) kafka: Option<TcpListener>,
    pub(super) kafka_plain: Option<TcpListener>,
    pub(super) https: Option<TcpListener>,
    pub(super) http_plain: Option<TcpListener>,
    /// The limit on the number of connections.
    pub(super) places: Arc<ConnectionLimits>,
    pub(super) proxies: Networks,
    pub(super) mqtt_open_networks: Networks,
    pub(super) strict_transport: bool,
}

/// The trusted load balancers.
pub(crate) fn proxies(config: &NodeConfig) -> Result<Networks, NodeError> {
    let wrong = |error: String| NodeError::Config(format!("proxies = {}: {error}", config.proxies));
    config.proxies.parse().map_err(wrong)
}

impl Listeners {
    /// Opens every port that is configured.
    pub(crate) fn open(config: &NodeConfig) -> Result<Listeners, NodeError> {
        let proxies = proxies(config)?;
        let all = DescriptorLimits::of_clients().min(Sizes::of(config).connections());
        let per_address = match config.connections_per_address {
            0 => all / 2,
            count => count as usize,
        };
        Ok(Listeners {
            places: ConnectionLimits::new(all, per_address, proxies.clone()),
            proxies,
            mqtt_open_networks: mqtt_open_networks(config)?,
            // A configured certificate is assumed to be trusted by browsers. HSTS would make a plain HTTP port unreachable
            // for them.
            strict_transport: !config.front_certificate.as_os_str().is_empty()
                && config.http_plain_listen == FrontListen::Off,
            mqtt: bind(config.mqtt_listen, config, MQTT_PORT, "mqtt_listen")?,
            mqtt_plain: match (config.mqtt_plain_listen, config.mqtt_open) {
                (FrontListen::Off, _) if !config.mqtt_open_networks.is_empty() => {
                    bind(FrontListen::Auto, config, MQTT_PLAIN_PORT, "mqtt_plain_listen")?
                }
                (FrontListen::Off, true) => open_loopback_mqtt(),
                (listen, _) => bind(listen, config, MQTT_PLAIN_PORT, "mqtt_plain_listen")?,
            },
            amqp: bind(config.amqp_listen, config, AMQP_PORT, "amqp_listen")?,
            amqp_plain: bind(config.amqp_plain_listen, config, AMQP_PLAIN_PORT, "amqp_plain_listen")?,
            kafka: bind(config.kafka_listen, config, KAFKA_PORT, "kafka_listen")?,
            kafka_plain: bind(config.kafka_plain_listen, config, KAFKA_PLAIN_PORT, "kafka_plain_listen")?,
            https: bind(config.https_listen, config, HTTPS_PORT, "https_listen")?,
            http_plain: bind(config.http_plain_listen, config, HTTP_PORT, "http_plain_listen")?,
        })
    }

    /// Logs the address of every open port.
    pub(crate) fn log_addresses(&self) {
        let address = |listener: &Option<TcpListener>| {
            listener.as_ref()?.local_addr().ok().map(tracing::field::display)
        };
        tracing::info!(
            mqtt = address(&self.mqtt),
            mqtt_plain = address(&self.mqtt_plain),
            https = address(&self.https),
            http_plain = address(&self.http_plain),
            amqp = address(&self.amqp),
            amqp_plain = address(&self.amqp_plain),
            kafka = address(&self.kafka),
            kafka_plain = address(&self.kafka_plain),
            "listening for devices and services"
        );
    }

    /// The port numbers.
    pub(crate) fn ports(&self) -> FrontPorts {
        let port = |listener: &Option<TcpListener>| Some(listener.as_ref()?.local_addr().ok()?.port());
        FrontPorts {
            mqtt: port(&self.mqtt),
            mqtt_plain: port(&self.mqtt_plain),
            amqp: port(&self.amqp),
            amqp_plain: port(&self.amqp_plain),
            kafka: port(&self.kafka),
            kafka_plain: port(&self.kafka_plain),
            https: port(&self.https),
            http_plain: port(&self.http_plain),
        }
    }
}

/// Parses the option, and logs who can use the topics without a password.
fn mqtt_open_networks(config: &NodeConfig) -> Result<Networks, NodeError> {
    let text = &config.mqtt_open_networks;
    let networks =
        text.parse().map_err(|error| NodeError::Config(format!("mqtt_open_networks = {text}: {error}")))?;
    if !text.is_empty() && !config.development {
        tracing::warn!(
            networks = text,
            "MQTT clients in these networks can use all topics without a password"
        );
    } else if text.is_empty() && config.mqtt_open && !config.listen.ip().is_loopback() {
        tracing::warn!(
            "mqtt_open applies only to loopback; for clients outside a container, set mqtt_open_networks"
        );
    }
    Ok(networks)
}

/// Opens MQTT without TLS for programs on this machine.
fn open_loopback_mqtt() -> Option<TcpListener> {
    let address = SocketAddr::from((std::net::Ipv4Addr::LOCALHOST, MQTT_PLAIN_PORT));
    let listener = listen::bind(address);
    listener.inspect_err(|error| tracing::warn!(%address, %error, "mqtt without tls is off")).ok()
}

/// Opens a port whose connections inherit socket buffers that fit the memory limit.
fn bind_sized(address: SocketAddr, config: &NodeConfig) -> std::io::Result<TcpListener> {
    let listener = listen::bind(address)?;
    if let Some(bytes) = Sizes::of(config).socket_buffer() {
        let socket = socket2::SockRef::from(&listener);
        socket.set_recv_buffer_size(bytes)?;
        socket.set_send_buffer_size(bytes)?;
        #[cfg(target_os = "linux")]
        socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    }
    Ok(listener)
}

/// Opens the port of a front end. `None` if it is disabled.
fn bind(
    listen: FrontListen,
    config: &NodeConfig,
    port: u16,
    key: &'static str,
) -> Result<Option<TcpListener>, NodeError> {
    match listen {
        FrontListen::Off => Ok(None),
        FrontListen::At(address) => match bind_sized(address, config) {
            Ok(listener) => Ok(Some(listener)),
            Err(error) => Err(NodeError::listen(format!("{address} ({key})"), error)),
        },
        FrontListen::Auto => {
            let address = SocketAddr::new(config.listen.ip(), port);
            let listener = if configured_addresses(config).any(|other| overlaps(address, other)) {
                Err(std::io::Error::other("another option of this node has that port"))
            } else {
                bind_sized(address, config)
            };
            match listener {
                Ok(listener) => Ok(Some(listener)),
                Err(error) => {
                    let flag = key.replace('_', "-");
                    tracing::warn!(%address, reason = %error, "{key} is off, because its default port can't be opened; choose a port with --{flag}");
                    Ok(None)
                }
            }
        }
    }
}

/// Checks that the configured ports can be opened.
pub(super) fn ports_are_free(config: &NodeConfig) -> Result<(), NodeError> {
    std::net::UdpSocket::bind(config.listen).map_err(|error| NodeError::listen(config.listen, error))?;
    for address in configured_addresses(config) {
        std::net::TcpListener::bind(address).map_err(|error| NodeError::listen(address, error))?;
    }
    Ok(())
}

/// The TCP addresses that the options name. They take precedence over the default ports of `auto`.
fn configured_addresses(config: &NodeConfig) -> impl Iterator<Item = SocketAddr> + use<> {
    let frontends = [
        config.mqtt_listen,
        config.mqtt_plain_listen,
        config.https_listen,
        config.http_plain_listen,
        config.amqp_listen,
        config.amqp_plain_listen,
        config.kafka_listen,
        config.kafka_plain_listen,
    ];
    let frontends = frontends.into_iter().filter_map(|front| match front {
        FrontListen::At(address) => Some(address),
        FrontListen::Auto | FrontListen::Off => None,
    });
    [config.peer_listen, config.ops_listen].into_iter().chain(frontends)
}

/// Whether a listener on one address can keep a listener off the other address.
fn overlaps(a: SocketAddr, b: SocketAddr) -> bool {
    a.port() == b.port() && (a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn under_a_small_limit_connections_queue_little_in_the_kernel() {
        let config =
            NodeConfig { memory_limit: fleetline_config::ByteSize(256 << 20), ..NodeConfig::default() };
        let listener = bind_sized("127.0.0.1:0".parse().unwrap(), &config).unwrap();
        let _client = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (socket, _) = listener.accept().await.unwrap();
        assert_eq!(socket2::SockRef::from(&socket).tcp_notsent_lowat().unwrap(), UNSENT_BYTES_MAX);
    }

    #[tokio::test]
    async fn a_default_port_yields_to_a_configured_address() {
        // Linux lets a listener take the port of a socket that is only bound, but gives that port to no other program.
        let reserved = tokio::net::TcpSocket::new_v4().unwrap();
        reserved.set_reuseaddr(true).unwrap();
        reserved.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = reserved.local_addr().unwrap();
        let everywhere = SocketAddr::from(([0, 0, 0, 0], address.port()));
        let opens = |config: NodeConfig| {
            bind(FrontListen::Auto, &config, address.port(), "kafka_listen").unwrap().is_some()
        };
        assert!(!opens(NodeConfig { ops_listen: address, ..NodeConfig::default() }));
        assert!(!opens(NodeConfig { https_listen: FrontListen::At(everywhere), ..NodeConfig::default() }));
        assert!(opens(NodeConfig::default()));
    }
}
