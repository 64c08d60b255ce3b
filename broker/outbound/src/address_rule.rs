//! Which addresses a node may connect to on behalf of a hub setting.
//!
//! | address | default | with the option `outbound_networks` |
//! |---|---|---|
//! | the node's own operations and peer ports | refused | refused |
//! | link-local and cloud metadata addresses | refused | allowed if listed |
//! | all others, including private networks and loopback | allowed | allowed if listed |
//!
//! The list is a node option and not a hub setting, so that a user who edits settings can't widen it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use ipnet::IpNet;
use thiserror::Error;
use tokio::net::TcpStream;

use crate::connect::connect_to_any;
use crate::{OutboundError, Pause};

/// Metadata services outside the link-local ranges: Alibaba Cloud, and AWS and Google Cloud over IPv6.
const METADATA_ADDRESSES: [IpAddr; 3] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
];

/// How a hub setting adjusts the rule for its own destinations. No scope goes beyond `outbound_networks`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Scope {
    /// The rule as it is.
    #[default]
    Standard,
    /// Link-local addresses are allowed too.
    WithLinkLocal,
    /// Only public addresses are allowed.
    PublicOnly,
    /// For a host that comes from untrusted data. An address that isn't public must be in a listed network other than
    /// `0.0.0.0/0` and `::/0`, which operators list to allow the internet.
    PublicOrListed,
}

/// Why the rule forbids a destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The node's operations port or peer port.
    #[error("{0} is an internal port of this node")]
    InternalPort(SocketAddr),
    /// Clouds serve a machine's credentials at these addresses.
    #[error(
        "{0} is a link-local or cloud metadata address; list it in the node option outbound_networks to allow it"
    )]
    LinkLocal(IpAddr),
    /// Outside of `outbound_networks`.
    #[error("{0} is not in the node option outbound_networks")]
    NotListed(IpAddr),
    /// Refused by [`Scope::PublicOnly`].
    #[error("{0} is not a public address, and the hub setting allows only public addresses")]
    NotPublic(IpAddr),
    /// Refused by [`Scope::PublicOrListed`].
    #[error(
        "{0} is not a public address, and the host comes from data; list its network in the node option outbound_networks to allow it"
    )]
    NotPublicOrListed(IpAddr),
}

/// The address rule of a node. The default has no list of networks, knows no internal ports, and is never paused.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressRule {
    /// Empty for the default rule.
    networks: Vec<IpNet>,
    internal_listeners: Vec<SocketAddr>,
    pause: Option<Pause>,
}

impl AddressRule {
    /// `networks` is the option `outbound_networks`: addresses and networks, separated by commas. `internal_listeners` are
    /// the addresses that the node's operations port and peer port are bound to.
    ///
    /// # Errors
    /// A text that names the entry that is neither an address nor a network.
    pub fn new(networks: &str, internal_listeners: &[SocketAddr]) -> Result<AddressRule, String> {
        let parse = |entry: &str| {
            let network = entry.parse::<IpNet>().or_else(|_| entry.parse::<IpAddr>().map(IpNet::from));
            network.map_err(|_| format!("{entry:?} is not an IP address or a network such as 10.0.0.0/8"))
        };
        let entries = networks.split(',').map(str::trim).filter(|entry| !entry.is_empty());
        let networks = entries.map(parse).collect::<Result<_, _>>()?;
        Ok(AddressRule { networks, internal_listeners: internal_listeners.to_vec(), pause: None })
    }

    /// The same rule with this pause, which replaces any other pause.
    #[must_use]
    pub fn with_pause(&self, pause: Pause) -> AddressRule {
        AddressRule { pause: Some(pause), ..self.clone() }
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.pause.as_ref().is_some_and(Pause::is_on)
    }

    pub(crate) async fn unpaused(&self) {
        if let Some(pause) = &self.pause {
            pause.ended().await;
        }
    }

    /// Applies the rule to an address.
    ///
    /// # Errors
    /// Why the address is forbidden.
    pub fn check(&self, address: SocketAddr, scope: Scope) -> Result<(), Refusal> {
        self.check_with(address, scope, is_of_this_machine)
    }

    /// The rule as a pure function.
    fn check_with(
        &self,
        address: SocketAddr,
        scope: Scope,
        is_of_this_machine: impl Fn(IpAddr) -> bool,
    ) -> Result<(), Refusal> {
        let ip = destination(address.ip());
        let is_reached = |listener: &SocketAddr| {
            let bound = listener.ip().to_canonical();
            listener.port() == address.port()
                && (bound == ip || (bound.is_unspecified() && (ip.is_loopback() || is_of_this_machine(ip))))
        };
        if self.internal_listeners.iter().any(is_reached) {
            return Err(Refusal::InternalPort(address));
        }
        if self.networks.is_empty() {
            if scope != Scope::WithLinkLocal && is_link_local(ip) {
                return Err(Refusal::LinkLocal(ip));
            }
        } else if !self.networks.iter().any(|network| network.contains(&ip)) {
            return Err(Refusal::NotListed(ip));
        }
        if scope == Scope::PublicOnly && !is_public(ip) {
            return Err(Refusal::NotPublic(ip));
        }
        let names_it = |network: &IpNet| network.prefix_len() > 0 && network.contains(&ip);
        if scope == Scope::PublicOrListed && !is_public(ip) && !self.networks.iter().any(names_it) {
            return Err(Refusal::NotPublicOrListed(ip));
        }
        Ok(())
    }

    /// Opens a TCP connection to the first allowed address of `host` that answers, with keepalives and `TCP_NODELAY`. Each
    /// address has a time limit. This waits while the rule is paused.
    ///
    /// # Errors
    /// The rule forbids all addresses of the host, or the lookup or the connection fails.
    pub async fn connect(&self, host: &str, port: u16) -> Result<TcpStream, OutboundError> {
        let addresses = self.resolve(host, port, Scope::Standard).await?;
        Ok(connect_to_any(&addresses).await?)
    }

    /// The allowed addresses of a host. There is at least one. Connect to these addresses, not to the name. This waits
    /// while the rule is paused.
    ///
    /// # Errors
    /// The rule forbids all addresses of the host, or the lookup fails.
    pub async fn resolve(
        &self,
        host: &str,
        port: u16,
        scope: Scope,
    ) -> Result<Vec<SocketAddr>, OutboundError> {
        self.unpaused().await;
        let mut allowed = Vec::new();
        let mut error = OutboundError::Failed(format!("{host} has no address"));
        for address in tokio::net::lookup_host((host, port)).await? {
            match self.check(address, scope) {
                Ok(()) => allowed.push(address),
                Err(refusal) => error = refusal.into(),
            }
        }
        if allowed.is_empty() { Err(error) } else { Ok(allowed) }
    }

    /// Whether the result of the rule can depend on this port.
    pub(crate) fn is_internal_port(&self, port: u16) -> bool {
        self.internal_listeners.iter().any(|listener| listener.port() == port)
    }

    /// Whether only listed or public addresses are allowed, so that an unknown address must be refused.
    pub(crate) fn is_allowlist(&self, scope: Scope) -> bool {
        !self.networks.is_empty() || matches!(scope, Scope::PublicOnly | Scope::PublicOrListed)
    }
}

/// Where a connection to this address arrives. An IPv6 address can carry an IPv4 address, and the unspecified address
/// means loopback.
pub(crate) fn destination(ip: IpAddr) -> IpAddr {
    let ip = match ip {
        IpAddr::V6(v6) if v6.is_unspecified() || v6.is_loopback() => return Ipv6Addr::LOCALHOST.into(),
        IpAddr::V6(v6) => match v6.segments() {
            // IPv4-compatible, IPv4-mapped (both RFC 4291) and NAT64 (RFC 6052).
            [0, 0, 0, 0, 0, 0 | 0xffff, high, low] | [0x64, 0xff9b, 0, 0, 0, 0, high, low] => {
                Ipv4Addr::from_bits((u32::from(high) << 16) | u32::from(low)).into()
            }
            _ => ip,
        },
        IpAddr::V4(_) => ip,
    };
    if ip.is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { ip }
}

fn is_link_local(ip: IpAddr) -> bool {
    let is_in_range = match ip {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    is_in_range || METADATA_ADDRESSES.contains(&ip)
}

fn is_public(ip: IpAddr) -> bool {
    let is_private = match ip {
        IpAddr::V4(v4) => {
            // 100.64.0.0/10 is shared by carriers and clouds (RFC 6598).
            let is_shared = v4.octets()[0] == 100 && v4.octets()[1] & 0xc0 == 64;
            v4.is_private() || v4.is_broadcast() || is_shared
        }
        IpAddr::V6(v6) => v6.is_unique_local(),
    };
    !(is_private || ip.is_loopback() || ip.is_multicast() || is_link_local(ip))
}

/// A socket can be bound only to an address of this machine. Nothing is sent.
fn is_of_this_machine(ip: IpAddr) -> bool {
    match UdpSocket::bind((ip, 0)) {
        Ok(_) => true,
        // Any other error, such as a lack of file descriptors, proves nothing.
        Err(error) => error.kind() != std::io::ErrorKind::AddrNotAvailable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The machine of these tests has the address 10.0.0.5. No socket is opened.
    fn check(rule: &AddressRule, address: &str, scope: Scope) -> Result<(), Refusal> {
        rule.check_with(address.parse().unwrap(), scope, |ip| ip == IpAddr::from([10, 0, 0, 5]))
    }

    #[test]
    fn the_default_rule_in_each_scope() {
        for (host, is_allowed, is_public) in [
            ("192.0.2.1", true, true),
            ("[2001:db8::1]", true, true),
            ("[64:ff9b::192.0.2.1]", true, true),
            ("169.254.7.7", false, false),
            ("[::ffff:169.254.7.7]", false, false),
            ("[::169.254.7.7]", false, false),
            ("[64:ff9b::169.254.7.7]", false, false),
            ("[fe80::7]", false, false),
            ("[fd00:ec2::254]", false, false),
            ("100.100.100.200", false, false),
            ("127.0.0.1", true, false),
            ("[::1]", true, false),
            ("[::ffff:127.0.0.1]", true, false),
            ("10.1.2.3", true, false),
            ("172.16.0.1", true, false),
            ("192.168.0.1", true, false),
            ("100.64.0.1", true, false),
            ("0.0.0.0", true, false),
            ("[::]", true, false),
            ("[fd12::1]", true, false),
        ] {
            let allows = |scope| check(&AddressRule::default(), &format!("{host}:80"), scope).is_ok();
            let found = [Scope::Standard, Scope::PublicOnly, Scope::WithLinkLocal].map(allows);
            assert_eq!(found, [is_allowed, is_public, true], "{host}");
        }
    }

    #[test]
    fn internal_ports_are_refused_under_each_of_their_addresses() {
        let listeners = ["127.0.0.1:9090".parse().unwrap(), "0.0.0.0:7000".parse().unwrap()];
        for networks in ["", "0.0.0.0/0, ::/0"] {
            let rule = AddressRule::new(networks, &listeners).unwrap();
            for (address, is_allowed) in [
                ("127.0.0.1:9090", false),
                ("0.0.0.0:9090", false),
                ("[::ffff:127.0.0.1]:9090", false),
                ("127.0.0.1:9091", true),
                ("10.0.0.5:9090", true),
                ("10.0.0.5:7000", false),
                ("127.9.9.9:7000", false),
                ("10.0.0.6:7000", true),
            ] {
                let refusal = Refusal::InternalPort(address.parse().unwrap());
                let expected = if is_allowed { Ok(()) } else { Err(refusal) };
                assert_eq!(check(&rule, address, Scope::WithLinkLocal), expected, "{address}");
            }
        }
    }

    #[test]
    fn a_network_may_have_leading_zeros() {
        let rule = AddressRule::new("010.001.0.0/16", &[]).unwrap();
        assert!(check(&rule, "10.1.2.3:80", Scope::Standard).is_ok());
        assert!(check(&rule, "8.1.2.3:80", Scope::Standard).is_err());
    }

    #[test]
    fn a_list_replaces_the_default_and_no_scope_widens_it() {
        let rule = AddressRule::new("10.1.0.0/16, 169.254.7.7,2001:db8::/32,", &[]).unwrap();
        for (address, is_allowed) in [
            ("10.1.2.3:80", true),
            ("[::ffff:10.1.2.3]:80", true),
            ("169.254.7.7:80", true),
            ("[2001:db8::1]:80", true),
            ("10.2.0.1:80", false),
            ("169.254.7.8:80", false),
            ("127.0.0.1:80", false),
        ] {
            for scope in [Scope::Standard, Scope::WithLinkLocal] {
                assert_eq!(check(&rule, address, scope).is_ok(), is_allowed, "{address}");
            }
        }
        assert_eq!(
            check(&rule, "10.1.2.3:80", Scope::PublicOnly),
            Err(Refusal::NotPublic([10, 1, 2, 3].into()))
        );
        for wrong in ["10.0.0.0/33", "db.example.com", "10.0.0.0/8 10.1.2.3"] {
            assert!(AddressRule::new(wrong, &[]).unwrap_err().contains(wrong));
        }
    }

    #[test]
    fn a_host_from_data_must_be_public_or_in_a_named_network() {
        for (networks, address, is_allowed) in [
            ("", "192.0.2.1:80", true),
            ("", "10.1.2.3:80", false),
            ("", "[::ffff:127.0.0.1]:80", false),
            ("10.1.0.0/16", "192.0.2.1:80", false),
            ("0.0.0.0/0, 10.1.0.0/16", "192.0.2.1:80", true),
            ("0.0.0.0/0, 10.1.0.0/16", "10.1.2.3:80", true),
            ("0.0.0.0/0, 10.1.0.0/16", "10.2.0.1:80", false),
            ("0.0.0.0/0, 10.1.0.0/16", "169.254.7.7:80", false),
        ] {
            let rule = AddressRule::new(networks, &[]).unwrap();
            assert_eq!(
                check(&rule, address, Scope::PublicOrListed).is_ok(),
                is_allowed,
                "{networks}: {address}"
            );
        }
    }

    #[tokio::test]
    async fn connect_checks_the_addresses_of_a_name() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let only_ipv4 = |internal: &[SocketAddr]| AddressRule::new("127.0.0.1", internal).unwrap();
        let stream = only_ipv4(&[]).connect("localhost", address.port()).await.unwrap();
        assert_eq!(stream.peer_addr().unwrap(), address);
        let refused = only_ipv4(&[address]).connect("localhost", address.port()).await;
        assert!(matches!(refused, Err(OutboundError::Refused(_))), "{refused:?}");
    }
}
