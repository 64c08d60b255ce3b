//! The option `kafka_advertise`: a host with an optional port.

use std::net::{IpAddr, SocketAddr};

use crate::NodeConfig;

impl NodeConfig {
    /// The host and the port in `kafka_advertise`. `None` if the option is empty or invalid.
    pub fn kafka_address(&self) -> Option<(String, Option<u16>)> {
        let text = self.kafka_advertise.as_str();
        let (host, port) = if let Ok(address) = text.parse::<SocketAddr>() {
            (address.ip().to_string(), Some(address.port()))
        } else if let Ok(address) = text.parse::<IpAddr>() {
            (address.to_string(), None)
        } else {
            let (host, port) = match text.split_once(':') {
                Some((host, port)) => (host, Some(port.parse().ok()?)),
                None => (text, None),
            };
            let is_name = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
            (is_name.then(|| host.to_owned())?, port)
        };
        (!host.is_empty() && port != Some(0)).then_some((host, port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(text: &str) -> NodeConfig {
        NodeConfig { kafka_advertise: text.to_owned(), ..NodeConfig::default() }
    }

    #[test]
    fn the_port_is_optional() {
        for (text, host, port) in [
            ("kafka.example.com", "kafka.example.com", None),
            ("kafka.example.com:19093", "kafka.example.com", Some(19093)),
            ("10.0.0.1:9094", "10.0.0.1", Some(9094)),
            ("fd00::1", "fd00::1", None),
            ("[fd00::1]:9094", "fd00::1", Some(9094)),
        ] {
            assert_eq!(config(text).kafka_address(), Some((host.to_owned(), port)), "{text}");
        }
    }

    #[test]
    fn other_forms_are_errors() {
        for text in ["SASL_SSL://host:9093", "host:", "host:0", "host:70000", ":9093", "a, b"] {
            let errors = config(text).validate().unwrap_err().0;
            assert!(errors[0].starts_with("kafka_advertise = "), "{text}: {errors:?}");
        }
    }
}
