//! The options `host_names` and `public_ports`, which say how clients outside a container reach the node.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::NodeConfig;

/// The names of the listen options, without `_listen`.
const LISTENERS: [&str; 8] =
    ["https", "mqtt", "amqp", "kafka", "http_plain", "mqtt_plain", "amqp_plain", "kafka_plain"];

impl NodeConfig {
    /// The names in `host_names`, in lower case. They may be separated by commas, spaces or line breaks.
    pub fn host_names(&self) -> Vec<String> {
        let words = self.host_names.split(|letter: char| letter == ',' || letter.is_whitespace());
        words.filter(|word| !word.is_empty()).map(str::to_ascii_lowercase).collect()
    }

    /// The port that `public_ports` gives a listener, such as `https` or `mqtt_plain`.
    pub fn public_port(&self, listener: &str) -> Option<u16> {
        self.port_entries().filter_map(parse_port).find(|(name, _)| *name == listener).map(|(_, port)| port)
    }

    fn port_entries(&self) -> impl Iterator<Item = &str> {
        self.public_ports.split([',', '\n']).map(str::trim).filter(|entry| !entry.is_empty())
    }

    pub(crate) fn public_address_errors(&self) -> Vec<String> {
        let mut errors = Vec::new();
        for name in self.host_names().iter().filter(|name| !is_host(name)) {
            errors.push(format!(
                "host_names = {name}: name a host or an address, without a port or a wildcard"
            ));
        }
        for name in self.host_names().iter().filter(|name| name.ends_with(".fleetline")) {
            errors.push(format!(
                "host_names = {name}: names that end in .fleetline are reserved for node identities"
            ));
        }
        let mut seen = BTreeSet::new();
        for entry in self.port_entries() {
            match parse_port(entry) {
                Some((name, _)) if seen.insert(name) => {}
                Some((name, _)) => errors.push(format!("public_ports = {entry}: {name} is listed twice")),
                None => errors.push(format!(
                    "public_ports = {entry}: use NAME=PORT, separated by commas, with the names {}",
                    LISTENERS.join(", ")
                )),
            }
        }
        errors
    }
}

fn parse_port(entry: &str) -> Option<(&'static str, u16)> {
    let (name, port) = entry.split_once('=')?;
    let name = LISTENERS.into_iter().find(|known| known.eq_ignore_ascii_case(name.trim()))?;
    Some((name, port.trim().parse().ok().filter(|port| *port != 0)?))
}

fn is_host(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.trim_matches('-') == label
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    name.parse::<IpAddr>().is_ok() || name.split('.').all(is_label)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(host_names: &str, public_ports: &str) -> NodeConfig {
        NodeConfig {
            host_names: host_names.into(),
            public_ports: public_ports.into(),
            ..NodeConfig::default()
        }
    }

    #[test]
    fn lists_as_people_write_them() {
        let config = config("Hub, stack_hub_1\nfd00::1,", "HTTPS = 8443,mqtt_plain=11883,");
        config.validate().unwrap();
        assert_eq!(config.host_names(), ["hub", "stack_hub_1", "fd00::1"]);
        let ports = ["https", "mqtt_plain", "mqtt"].map(|name| config.public_port(name));
        assert_eq!(ports, [Some(8443), Some(11883), None]);
    }

    #[test]
    fn each_wrong_entry_is_an_error() {
        let errors = |config: NodeConfig| config.validate().unwrap_err().0.len();
        assert_eq!(errors(config("hub:443 *.example https://hub a..b -a hub.fleetline", "")), 6);
        assert_eq!(errors(config("", "8443:443, web=1, mqtt=0, amqp=70000, https=1, https=2")), 5);
    }
}
