//! The names by which operators know nodes. Node ids follow the order of joining, so they differ from the numbers of pods
//! or machines. A name comes from the node's advertised host, and is not stored anywhere else.

use std::net::IpAddr;

use fleetline_types::NodeId;

use crate::model::{Metadata, NodeInfo};

/// The host part of `host:port`, without the brackets of an IPv6 address.
pub fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

/// The name of the node at `host:port`: the first label of its host name, or its IP address. `None` for a loopback host,
/// which doesn't tell nodes apart.
pub fn short_name(address: &str) -> Option<&str> {
    let host = host(address);
    match host.parse::<IpAddr>() {
        Ok(ip) => (!ip.is_loopback()).then_some(host),
        Err(_) => host.split('.').next().filter(|label| !["", "localhost"].contains(label)),
    }
}

impl NodeInfo {
    /// Whether `name` is this node's short name, host, or client address.
    pub fn is_named(&self, name: &str) -> bool {
        let address = self.client_address.as_str();
        [address, host(address)]
            .into_iter()
            .chain(short_name(address))
            .any(|own| own.eq_ignore_ascii_case(name))
    }
}

impl Metadata {
    /// A node's id and name for messages, such as `3 (hub-1)`.
    pub fn label(&self, node: NodeId) -> String {
        let info = self.nodes.iter().find(|info| info.node == node);
        match info.and_then(|info| short_name(&info.client_address)) {
            Some(name) => format!("{} ({name})", node.0),
            None => node.0.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_names() {
        for (address, name) in [
            ("hub-1.hub-nodes.iot.svc:4433", Some("hub-1")),
            ("10.0.0.7:4433", Some("10.0.0.7")),
            ("[fd00::7]:4433", Some("fd00::7")),
            ("127.0.0.1:4433", None),
            ("localhost:4433", None),
            ("", None),
        ] {
            assert_eq!(short_name(address), name, "{address}");
        }
    }
}
