//! Lists of CIDR ranges, and the network that counts as one client.
//!
//! Listeners limit connections per [`network_of`], and trust the proxies in a [`Networks`]. The hub's IP rules are in
//! [`crate::ip_filter`].

use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use ipnet::IpNet;

/// The addresses that one client can control: a whole IPv6 /64, or a single IPv4 address.
pub fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() >> 64 << 64)),
        address => address,
    }
}

/// Whether the address is in the network. Either may be IPv4 in its IPv6 form, such as `::ffff:10.1.2.3`.
pub(crate) fn is_in(network: IpNet, address: IpAddr) -> bool {
    let network = match (network.addr().to_canonical(), network.prefix_len().checked_sub(96)) {
        (first @ IpAddr::V4(_), Some(bits)) => IpNet::new(first, bits).unwrap_or(network),
        _ => network,
    };
    network.contains(&address.to_canonical())
}

/// A list of networks, written like `10.0.0.0/8, fd00::/8, 192.0.2.7`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Networks(Vec<IpNet>);

impl Networks {
    /// Whether the address is in one of them.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| is_in(*network, address))
    }
}

impl FromStr for Networks {
    type Err = String;

    fn from_str(text: &str) -> Result<Networks, String> {
        let network = |text: &str| match text.split_once('/') {
            Some((address, bits)) => IpNet::new(address.parse().ok()?, bits.parse().ok()?).ok(),
            None => text.parse::<IpAddr>().ok().map(IpNet::from),
        };
        let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
        let read = parts.map(|part| {
            network(part).ok_or_else(|| format!("\"{part}\" is no address and no network like 10.0.0.0/8"))
        });
        read.collect::<Result<_, _>>().map(Networks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks() {
        let networks: Networks = "10.0.0.0/8, fd00::/8,192.0.2.7,".parse().unwrap();
        for (address, is_in) in [
            ("10.9.8.7", true),
            ("::ffff:10.9.8.7", true),
            ("11.0.0.0", false),
            ("fd12::1", true),
            ("fe80::1", false),
            ("192.0.2.7", true),
            ("192.0.2.8", false),
        ] {
            assert_eq!(networks.contains(address.parse().unwrap()), is_in, "{address}");
        }
        assert!("0.0.0.0/0".parse::<Networks>().unwrap().contains([1, 2, 3, 4].into()));
        assert!("::ffff:10.0.0.1".parse::<Networks>().unwrap().contains([10, 0, 0, 1].into()));
        assert_eq!("".parse(), Ok(Networks::default()));
        for wrong in ["10.0.0.0/33", "10.0.0/8", "host", "::/x", "10.0.0.0/8 10.1.2.3"] {
            assert!(wrong.parse::<Networks>().is_err(), "{wrong}");
        }
    }

    /// All addresses in one prefix count as one caller.
    #[test]
    fn one_caller() {
        let of = |text: &str| network_of(text.parse().unwrap());
        assert_eq!(of("2001:db8:1:2:3::4"), of("2001:db8:1:2:ffff::"));
        assert_ne!(of("2001:db8:1:2::1"), of("2001:db8:1:3::1"));
        assert_ne!(of("10.0.0.1"), of("10.0.0.2"));
        assert_eq!(of("::ffff:10.0.0.1"), of("10.0.0.1"));
    }
}
