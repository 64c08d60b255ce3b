//! Host names and `host:port` addresses of nodes.

use std::net::SocketAddr;

use fleetline_config::{FrontListen, NodeConfig};
use fleetline_native::node_name;
use fleetline_types::NodeId;

/// `host:port`, with brackets around an IPv6 address.
fn address(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// The host part of `host:port`.
pub(crate) fn host_of(address: &str) -> String {
    node_name::host(address).to_owned()
}

/// Makes log lines show the name of the node at this address beside its id.
pub(crate) fn name_in_logs(node: NodeId, address: &str) {
    if let Some(name) = node_name::short_name(address) {
        fleetline_telemetry::name_node(node.0, name);
    }
}

/// Names and addresses by which devices, services and nodes reach this node.
pub(crate) fn certificate_hosts(config: &NodeConfig) -> Vec<String> {
    let address = std::net::Ipv4Addr::LOCALHOST.to_string();
    // Some SDKs reject a host name without a dot.
    let mut hosts =
        vec![config.host(), config.hub_host(), "localhost".to_owned(), "hub.localhost".to_owned(), address];
    hosts.extend(config.kafka_address().map(|(host, _)| host));
    hosts.extend(config.host_names());
    hosts
}

/// The address at which native clients reach this node.
pub(crate) fn client_address(config: &NodeConfig) -> String {
    address(&config.host(), config.listen.port())
}

/// The address at which native clients on this machine reach this node, whatever it advertises.
pub(crate) fn local_client_address(config: &NodeConfig) -> String {
    let listen = config.listen;
    if listen.ip().is_unspecified() { address("localhost", listen.port()) } else { listen.to_string() }
}

/// The address of the HTTPS listener, if it has another IP address than [`local_client_address`].
pub(crate) fn separate_https_address(config: &NodeConfig) -> Option<SocketAddr> {
    let FrontListen::At(https) = config.https_listen else { return None };
    (!https.ip().is_unspecified() && https.ip() != config.listen.ip()).then_some(https)
}

/// The address at which other nodes reach this node.
pub(crate) fn peer_address(config: &NodeConfig) -> String {
    address(&config.host(), config.peer_listen.port())
}
