//! Replaces port 0 in a node's options with a free port, before the node starts.
//!
//! A node gives its addresses to its cluster, to the context directory and to the outbound address rule before it opens them.
//! So the ports are chosen first, and stay reserved until the node listens.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::ops::RangeInclusive;

use fleetline_cli::CliError;
use fleetline_config::{FrontListen, NodeConfig};
use tokio::net::TcpSocket;

/// By default, Linux assigns none of these ports to other sockets. A UDP port can't be reserved for a later socket.
const UDP_PORTS: RangeInclusive<u16> = 61_000..=65_535;

/// Chooses the ports. Keep the returned sockets until the node has started.
pub fn reserve(config: &mut NodeConfig) -> Result<Vec<TcpSocket>, CliError> {
    let failed = |address: SocketAddr| {
        move |error: io::Error| CliError::Failed(format!("can't listen on {address}: {error}"))
    };
    let mut reserved = Vec::new();
    if config.listen.port() == 0 {
        reserved.push(reserve_udp(&mut config.listen).map_err(failed(config.listen))?);
    }
    let mut addresses = vec![&mut config.peer_listen, &mut config.ops_listen];
    // `functions start` prints this address.
    if let FrontListen::At(address) = &mut config.http_plain_listen {
        addresses.push(address);
    }
    for address in addresses.into_iter().filter(|address| address.port() == 0) {
        reserved.push(reserve_tcp(address).map_err(failed(*address))?);
    }
    Ok(reserved)
}

fn socket_for(address: SocketAddr) -> io::Result<TcpSocket> {
    if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }
}

/// Linux lets a listener take the port of a socket that is only bound, but assigns that port to no other socket.
fn reserve_tcp(address: &mut SocketAddr) -> io::Result<TcpSocket> {
    let socket = socket_for(*address)?;
    socket.set_reuseaddr(true)?;
    socket.bind(*address)?;
    *address = socket.local_addr()?;
    Ok(socket)
}

/// The TCP port with the same number serves as a lock between nodes that start at the same time.
fn reserve_udp(address: &mut SocketAddr) -> io::Result<TcpSocket> {
    let mut candidate = *address;
    for port in UDP_PORTS {
        candidate.set_port(port);
        let lock = socket_for(candidate)?;
        match lock.bind(candidate).and_then(|()| UdpSocket::bind(candidate)) {
            Ok(_) => {
                *address = candidate;
                return Ok(lock);
            }
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            Err(error) => return Err(error),
        }
    }
    Err(io::ErrorKind::AddrInUse.into())
}
