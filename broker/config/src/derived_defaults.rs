//! Defaults that depend on other options.
//!
//! - If `advertise` is not this machine, `listen` and `peer_listen` default to all interfaces.
//! - With the variable `FLEETLINE_ALL_INTERFACES`, they do so for any `advertise`, whose default is then `localhost`.
//! - If only some of `heartbeat`, `election_min` and `election_max` are set, the others keep their proportions.
//!
//! The defaults are applied after all sources are read, and before validation.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::{NodeConfig, Period};

/// The variable that container images set, without its prefix. It only changes defaults, so that every option wins over
/// it, also one in a file. A published port reaches the container's own address and never its loopback address.
pub(crate) const ALL_INTERFACES: &str = "all_interfaces";

/// The names of the options that were set explicitly.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Given(BTreeSet<String>);

impl FromIterator<String> for Given {
    fn from_iter<T: IntoIterator<Item = String>>(names: T) -> Given {
        Given(names.into_iter().collect())
    }
}

impl Given {
    /// Records that an option was set.
    pub fn add(&mut self, name: &str) {
        self.0.insert(name.to_owned());
    }

    /// Whether an option was set.
    pub fn has(&self, name: &str) -> bool {
        self.0.contains(name)
    }
}

impl NodeConfig {
    /// Applies the defaults that depend on the given options.
    pub fn follow(&mut self, given: &Given) {
        let in_container = given.has(ALL_INTERFACES).then_some(IpAddr::from(Ipv4Addr::UNSPECIFIED));
        if in_container.is_some() && self.advertise.is_empty() {
            self.advertise = "localhost".to_owned();
        }
        if let Some(all) = self.interfaces().or(in_container) {
            for (name, address) in [("listen", &mut self.listen), ("peer_listen", &mut self.peer_listen)] {
                if !given.has(name) {
                    address.set_ip(all);
                }
            }
        }
        let beat = self.heartbeat.millis();
        let min = self.election_min.millis();
        if !given.has("election_min") {
            self.election_min = Period::from_millis(min.max(beat * 5 / 2));
        } else if !given.has("heartbeat") {
            self.heartbeat = Period::from_millis(beat.min(min * 2 / 5));
        }
        let min = self.election_min.millis();
        if !given.has("election_max") && self.election_max.millis() < min * 3 / 2 {
            self.election_max = Period::from_millis(min * 2);
        }
    }

    /// The address for all interfaces, if the node advertises a name for other machines.
    fn interfaces(&self) -> Option<IpAddr> {
        match self.advertise.parse::<IpAddr>() {
            Ok(address) if address.is_loopback() => None,
            Ok(IpAddr::V6(_)) => Some(Ipv6Addr::UNSPECIFIED.into()),
            Ok(IpAddr::V4(_)) => Some(Ipv4Addr::UNSPECIFIED.into()),
            Err(_) if self.advertise.is_empty() || self.advertise == "localhost" => None,
            Err(_) => Some(Ipv4Addr::UNSPECIFIED.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(pairs: &[(&str, &str)]) -> NodeConfig {
        let env = pairs.iter().map(|(name, value)| (format!("FLEETLINE_{name}"), (*value).to_owned()));
        let config = NodeConfig::load(None, env).unwrap();
        config.validate().unwrap();
        config
    }

    /// A node that advertises a name is reachable under it. An explicit listen address is kept.
    #[test]
    fn advertised_names_are_reachable() {
        let at = |pairs: &[(&str, &str)]| {
            let config = load(pairs);
            [config.listen, config.peer_listen, config.ops_listen].map(|address| address.to_string())
        };
        let local = ["127.0.0.1:4433", "127.0.0.1:4434", "127.0.0.1:4480"];
        assert_eq!(at(&[]), local);
        assert_eq!(at(&[("ADVERTISE", "localhost")]), local);
        assert_eq!(at(&[("ADVERTISE", "127.0.0.1")]), local);
        assert_eq!(at(&[("ADVERTISE", "node-1.example")]), ["0.0.0.0:4433", "0.0.0.0:4434", local[2]]);
        assert_eq!(at(&[("ADVERTISE", "fd00::1")]), ["[::]:4433", "[::]:4434", local[2]]);
        let given = [("ADVERTISE", "10.0.0.1"), ("LISTEN", "127.0.0.1:4433")];
        assert_eq!(at(&given), [local[0], "0.0.0.0:4434", local[2]]);
    }

    /// In a container the node listens on all interfaces, whatever its name is. The operations port stays on loopback.
    #[test]
    fn published_ports_reach_a_container() {
        for (option, listen, host) in [
            (("ZONE", "a"), "0.0.0.0:4433", "localhost"),
            (("ADVERTISE", "localhost"), "0.0.0.0:4433", "localhost"),
            (("ADVERTISE", "127.0.0.1"), "0.0.0.0:4433", "127.0.0.1"),
            (("ADVERTISE", "fd00::1"), "[::]:4433", "fd00::1"),
            (("LISTEN", "127.0.0.1:5000"), "127.0.0.1:5000", "localhost"),
            (("ALL_INTERFACES", "no"), "127.0.0.1:4433", "127.0.0.1"),
        ] {
            let config = load(&[("ALL_INTERFACES", "true"), option]);
            assert_eq!((config.listen.to_string().as_str(), config.host().as_str()), (listen, host));
            assert!(config.ops_listen.ip().is_loopback());
        }
        let wrong = [("FLEETLINE_ALL_INTERFACES".to_owned(), "eth0".to_owned())];
        assert!(NodeConfig::load(None, wrong).unwrap_err().0[0].contains("use true or false"));
    }

    /// A configuration that sets only one timing, chosen for the longer defaults of an earlier release, is still valid.
    #[test]
    fn timings_keep_their_proportions() {
        let defaults = NodeConfig::default();
        let config = load(&[]);
        assert_eq!((config.heartbeat, config.election_min), (defaults.heartbeat, defaults.election_min));
        assert_eq!(config.election_max, defaults.election_max);
        for one in [
            ("HEARTBEAT", "500ms"),
            ("ELECTION_MIN", "1500ms"),
            ("ELECTION_MIN", "100ms"),
            ("ELECTION_MAX", "3s"),
        ] {
            load(&[one]);
        }
        assert_eq!(load(&[("ELECTION_MIN", "100ms")]).heartbeat, Period::from_millis(40));
    }
}
