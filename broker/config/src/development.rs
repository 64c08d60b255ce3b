//! The defaults of a development hub, which `fleetline dev` runs.
//!
//! Invariant: a port is outside loopback only in a container image, or if the user has named such an address. Unlike for
//! other nodes, `advertise` opens nothing, because the hub's keys are public.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::derived_defaults::ALL_INTERFACES;
use crate::{FrontListen, Given, NodeConfig, Period};

impl NodeConfig {
    /// Makes this the configuration of a development hub that listens on `bind`. Options in `given` keep their values.
    pub fn use_for_development(&mut self, given: &mut Given, bind: Option<IpAddr>) {
        self.development = true;
        if !given.has("listen") && given.has(ALL_INTERFACES) {
            self.listen.set_ip(Ipv4Addr::UNSPECIFIED.into());
        }
        let address = bind.unwrap_or(self.listen.ip());
        self.listen.set_ip(address);
        given.add("listen");
        // No other node ever connects.
        given.add("peer_listen");
        if address.is_unspecified() && self.advertise.is_empty() {
            self.advertise = "localhost".to_owned();
        }
        for (option, listen, port) in [
            ("http_plain_listen", &mut self.http_plain_listen, 8088),
            ("mqtt_plain_listen", &mut self.mqtt_plain_listen, 1883),
            ("amqp_plain_listen", &mut self.amqp_plain_listen, 5672),
            ("kafka_plain_listen", &mut self.kafka_plain_listen, 9092),
        ] {
            if !given.has(option) {
                *listen = FrontListen::At(SocketAddr::new(address, port));
            }
        }
        let has_plain_mqtt = self.mqtt_plain_listen != FrontListen::Off;
        if has_plain_mqtt && !given.has("mqtt_open") && !given.has("mqtt_open_networks") {
            self.mqtt_open_networks = "0.0.0.0/0, ::/0".to_owned();
        }
        if !given.has("partitions") {
            self.partitions = 4;
        }
        if !given.has("replicas") {
            self.replicas = 1;
        }
        if !given.has("upgrade_after") {
            self.upgrade_after = Period::from_millis(0);
        }
    }

    pub(crate) fn development_errors(&self) -> Vec<String> {
        let options = [
            ("seeds", !self.seeds().is_empty(), "can't join a cluster"),
            ("tls_authority", self.has_own_pki(), "generates its own CA"),
        ];
        let refused = options.into_iter().filter(|(_, is_set, _)| self.development && *is_set);
        refused
            .map(|(option, _, reason)| format!("{option}: a development hub {reason}, use `fleetline serve`"))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(name: &str, value: &str, bind: Option<&str>) -> NodeConfig {
        let (mut config, mut given) =
            NodeConfig::read(None, [(format!("FLEETLINE_{name}"), value.to_owned())]).unwrap();
        config.use_for_development(&mut given, bind.map(|address| address.parse().unwrap()));
        config.follow(&given);
        config.validate().unwrap();
        config
    }

    #[test]
    fn only_an_image_or_an_address_opens_ports_to_the_network() {
        for (name, value, bind, expected) in [
            ("ZONE", "a", None, "127.0.0.1"),
            ("ADVERTISE", "hub.example", None, "127.0.0.1"),
            ("ALL_INTERFACES", "true", None, "0.0.0.0"),
            ("ALL_INTERFACES", "true", Some("127.0.0.1"), "127.0.0.1"),
            ("ZONE", "a", Some("0.0.0.0"), "0.0.0.0"),
        ] {
            let config = load(name, value, bind);
            assert_eq!(config.listen.to_string(), format!("{expected}:4433"));
            assert_eq!(config.amqp_plain_listen.to_string(), format!("{expected}:5672"));
            assert!(config.peer_listen.ip().is_loopback() && config.ops_listen.ip().is_loopback());
        }
    }

    #[test]
    fn options_override_the_defaults() {
        assert_eq!(load("PARTITIONS", "32", None).partitions, 32);
        assert_eq!(load("AMQP_PLAIN_LISTEN", "off", None).amqp_plain_listen, FrontListen::Off);
        assert_eq!(load("MQTT_OPEN", "false", None).mqtt_open_networks, "");
        assert_eq!(load("MQTT_PLAIN_LISTEN", "off", None).mqtt_open_networks, "");
    }

    #[test]
    fn no_variable_makes_a_development_hub() {
        let variable = ("FLEETLINE_DEVELOPMENT".to_owned(), "true".to_owned());
        assert!(!NodeConfig::load(None, [variable]).unwrap().development);
    }
}
