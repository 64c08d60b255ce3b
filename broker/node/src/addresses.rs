//! Host names and `host:port` addresses of nodes.

use fleetline_config::NodeConfig;

/// `host:port`, with brackets around an IPv6 address.
fn address(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// The host part of `host:port`.
pub(crate) fn host_of(address: &str) -> String {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_matches(['[', ']']).to_owned()
}

/// Names and addresses by which devices, services and nodes reach this node.
pub(crate) fn certificate_hosts(config: &NodeConfig) -> Vec<String> {
    let address = std::net::Ipv4Addr::LOCALHOST.to_string();
    // Some SDKs reject a host name without a dot.
    let mut hosts =
        vec![config.host(), config.hub_host(), "localhost".to_owned(), "hub.localhost".to_owned(), address];
    hosts.extend(config.kafka_address().map(|(host, _)| host));
    hosts
}

/// The address at which native clients reach this node.
pub(crate) fn client_address(config: &NodeConfig) -> String {
    address(&config.host(), config.listen.port())
}

/// The address at which other nodes reach this node.
pub(crate) fn peer_address(config: &NodeConfig) -> String {
    address(&config.host(), config.peer_listen.port())
}
