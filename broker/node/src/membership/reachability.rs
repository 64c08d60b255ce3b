//! Refuses a join if the options show that members on other machines could never connect to the new node.
//!
//! Any other wrong address is found after the join, by `advertised_address`. Peers then use the node's listen address.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use fleetline_config::NodeConfig;
use fleetline_native::node_name;
use futures::future::join_all;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::staggered_attempts::resolve;
use crate::addresses::peer_address;
use crate::error::NodeError;

/// The limit for a DNS lookup, and for a connection to this machine.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks that the nodes at the addresses `members` can connect to a node with this configuration.
///
/// # Errors
/// If a member is on another machine, and this node advertises a loopback address or listens only there.
pub async fn check_reachable(config: &NodeConfig, members: &[String]) -> Result<(), NodeError> {
    let address = peer_address(config);
    let has_no_name = is_only_local(&address);
    if !has_no_name && !config.peer_listen.ip().is_loopback() {
        return Ok(());
    }
    let elsewhere = join_all(members.iter().map(|member| is_elsewhere(member))).await;
    let Some((member, _)) = members.iter().zip(elsewhere).find(|(_, is_elsewhere)| *is_elsewhere) else {
        return Ok(());
    };
    let set_advertise =
        "the option advertise (--advertise, FLEETLINE_ADVERTISE) to a name or an IP address of this machine";
    let (cause, remedy) = if has_no_name {
        (format!("it would advertise {}", config.host()), format!("Set {set_advertise}"))
    } else if is_relayed(&address).await {
        return Ok(());
    } else {
        let remedy = if config.advertise.is_empty() {
            format!("Set {set_advertise}")
        } else {
            format!("Set the option peer_listen to an address that leads to {address}, or remove that option")
        };
        (format!("peer_listen is {}", config.peer_listen), remedy)
    };
    Err(NodeError::Join(format!(
        "the node at {member} is on another machine, and couldn't reach this node, because {cause}. {remedy}, and start the \
         node again. The cluster is unchanged"
    )))
}

/// Whether `HOST:PORT` leads every machine to itself. A host name doesn't count even if it resolves to loopback here, because
/// Debian lists the machine's own name like that in `/etc/hosts`.
pub(super) fn is_only_local(address: &str) -> bool {
    node_name::short_name(address).is_none()
        || node_name::host(address).parse().is_ok_and(|ip: IpAddr| ip.is_unspecified())
}

/// `false` also if the name doesn't resolve.
async fn is_elsewhere(address: &str) -> bool {
    let Ok(Ok(targets)) = timeout(PROBE_TIMEOUT, resolve(address)).await else { return false };
    !targets.is_empty() && !targets.into_iter().any(is_this_machine)
}

/// The kernel sends to an address of this machine from that same address. No packet is sent.
fn is_this_machine(target: SocketAddr) -> bool {
    let any = if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let source =
        UdpSocket::bind(any).and_then(|socket| socket.connect(target).and_then(|()| socket.local_addr()));
    target.ip().is_loopback()
        || target.ip().is_unspecified()
        || source.is_ok_and(|source| source.ip() == target.ip())
}

/// Whether a proxy or a tunnel accepts connections for the node, which doesn't listen yet.
async fn is_relayed(address: &str) -> bool {
    matches!(timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An address for documentation. The check sends nothing to a member.
    const ELSEWHERE: &str = "203.0.113.7:4433";

    async fn check(advertise: &str, peer_listen: &str, members: &[&str]) -> Result<(), String> {
        let peer_listen = peer_listen.parse().unwrap();
        let config = NodeConfig { advertise: advertise.to_owned(), peer_listen, ..NodeConfig::default() };
        let members: Vec<String> = members.iter().map(ToString::to_string).collect();
        check_reachable(&config, &members).await.map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn a_loopback_address_is_refused_only_if_a_member_is_elsewhere() {
        for advertise in ["", "localhost", "127.0.0.2", "::1", "0.0.0.0"] {
            for peer_listen in ["127.0.0.1:4434", "0.0.0.0:4434"] {
                let error = check(advertise, peer_listen, &["127.0.0.1:4433", ELSEWHERE]).await.unwrap_err();
                assert!(error.contains(ELSEWHERE) && error.contains("Set the option advertise"), "{error}");
                check(advertise, peer_listen, &["127.0.0.9:4433", "localhost:4433"]).await.unwrap();
            }
        }
        check("node-2.example", "0.0.0.0:4434", &[ELSEWHERE]).await.unwrap();
    }

    #[tokio::test]
    async fn a_loopback_listener_needs_a_relay() {
        // This host is 127.0.0.1 for the resolver, but doesn't look like a loopback address.
        let host = "2130706433";
        let relay = tokio::net::TcpSocket::new_v4().unwrap();
        relay.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let peer_listen = format!("127.0.0.2:{}", relay.local_addr().unwrap().port());
        let error = check(host, &peer_listen, &[ELSEWHERE]).await.unwrap_err();
        assert!(error.contains("Set the option peer_listen"), "{error}");
        let _listening = relay.listen(1).unwrap();
        check(host, &peer_listen, &[ELSEWHERE]).await.unwrap();
    }
}
