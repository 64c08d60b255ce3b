//! A handler's TCP port, and its protection. A handler doesn't authenticate its callers, and most handlers listen on
//! all addresses.
//!
//! The node copies the handler's listening socket (`pidfd_getfd`) and attaches a packet filter to it. The filter drops
//! each SYN, except from the loopback port that the node has just bound for its next connection. That keeps out other
//! apps, other users and other machines, and takes no port away from anyone.
//!
//! Most containers forbid copying sockets, and some kernels allow filters only with `CAP_NET_ADMIN`. Handlers then get
//! ports from a fixed range, which Landlock closes to apps. If the node can copy the socket, it also binds the socket to
//! the loopback interface, which keeps out other machines.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;
use std::os::fd::{OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use socket2::{SockFilter, Socket};
use tokio::net::{TcpSocket, TcpStream};

use crate::process_tree;

/// Above the ports that Linux assigns by default, and without registered services.
const RESERVED: Range<u16> = 64_000..64_512;
/// The interval at which a starting handler's port is tried.
const POLL: Duration = Duration::from_millis(5);
/// The time limit of a connection attempt. It is reached if the handler has stopped accepting connections.
const CONNECT_LIMIT: Duration = Duration::from_secs(10);
/// Limits the descriptors that a handler can make the node open.
const SOCKETS_MAX: usize = 256;

/// The ports that this process has given to handlers, which may not have bound them yet.
static TAKEN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// How this node protects the ports of handlers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protection {
    /// Only the node can connect.
    SocketFilter,
    /// Apps and other machines can't connect.
    ReservedOnLoopback,
    /// Apps can't connect.
    Reserved,
}

impl Protection {
    /// Tries to copy a descriptor from a child process that runs as `user`, and then the socket options. This
    /// call blocks.
    pub(crate) fn available(user: Option<(u32, u32)>) -> Self {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "echo; read _"]).env_clear().stdin(Stdio::piped()).stdout(Stdio::piped());
        if let Some((uid, gid)) = user {
            command.uid(uid).gid(gid);
        }
        let copied = command.spawn().and_then(|mut child| {
            // The permissions of a process are final only when its program runs.
            let runs = child.stdout.as_mut().map_or(Ok(()), |out| io::Read::read_exact(out, &mut [0]));
            let copied = runs.and_then(|()| Descriptor::new(Pid::from_child(&child), 0)?.copy());
            child.wait().and(copied)
        });
        match copied.and_then(|_| tcp_socket()) {
            Ok(socket) if admit(std::slice::from_ref(&socket), None).is_ok() => Self::SocketFilter,
            Ok(socket) if bind_to_loopback(&socket).is_ok() => Self::ReservedOnLoopback,
            _ => Self::Reserved,
        }
    }

    /// The ports that must be closed to all apps. The node itself listens on `open`.
    pub(crate) fn reserved(self, open: &[u16]) -> Option<Vec<u16>> {
        (self != Self::SocketFilter).then(|| RESERVED.filter(|port| !open.contains(port)).collect())
    }
}

/// The port of one handler process.
pub(crate) struct Port {
    number: u16,
    protection: Protection,
    /// The handler's sockets that have the filter. Locked while the filter admits a connection.
    listeners: tokio::sync::Mutex<Vec<Descriptor>>,
}

impl Port {
    /// Chooses a free port.
    pub(crate) fn choose(protection: Protection) -> io::Result<Self> {
        // Nodes on the same machine start at different ports.
        let first = getrandom::u32().unwrap_or_default() as usize % RESERVED.len();
        let candidates = RESERVED.cycle().skip(first).take(RESERVED.len());
        let mut taken = TAKEN.lock();
        for candidate in candidates {
            let wanted = if protection == Protection::SocketFilter { 0 } else { candidate };
            if !taken.contains(&wanted)
                && let Ok(number) = free_port(wanted)
                && taken.insert(number)
            {
                return Ok(Self { number, protection, listeners: tokio::sync::Mutex::default() });
            }
        }
        Err(io::Error::new(io::ErrorKind::AddrInUse, "no port is free for the handler"))
    }

    pub(crate) fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.number).into()
    }

    /// Waits until the handler with this process group listens, and then protects the port.
    pub(crate) async fn opened(&mut self, group: i32) -> io::Result<()> {
        while self.connect().await.is_err() {
            tokio::time::sleep(POLL).await;
        }
        if self.protection != Protection::Reserved {
            let (number, protection) = (self.number, self.protection);
            *self.listeners.get_mut() =
                tokio::task::spawn_blocking(move || protect(group, number, protection)).await??;
        }
        Ok(())
    }

    pub(super) async fn connect(&self) -> io::Result<TcpStream> {
        // Without SO_REUSEADDR, nobody else can use this source port.
        let socket = TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        socket.set_nodelay(true)?;
        let source = socket.local_addr()?.port();
        if source == self.number {
            // The handler hasn't bound its port yet, and the socket would connect to itself.
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let turn = self.listeners.lock().await;
        // A lasting copy would keep the port open after the handler has closed it.
        let listeners: Vec<Socket> = turn.iter().filter_map(|listener| listener.copy().ok()).collect();
        admit(&listeners, Some(source))?;
        let connected = tokio::time::timeout(CONNECT_LIMIT, socket.connect(self.address())).await;
        admit(&listeners, None)?;
        connected?
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        TAKEN.lock().remove(&self.number);
    }
}

/// Binds a port for a moment. The socket doesn't listen, so that it is never taken for one of the node's own ports.
fn free_port(wanted: u16) -> io::Result<u16> {
    let socket = tcp_socket()?;
    socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, wanted)).into())?;
    Ok(TcpListener::from(socket).local_addr()?.port())
}

fn tcp_socket() -> io::Result<Socket> {
    Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None)
}

fn bind_to_loopback(socket: &Socket) -> io::Result<()> {
    // Several processes may share the socket, and binding it again needs privileges.
    if socket.device()?.is_some() { Ok(()) } else { socket.bind_device(Some(b"lo")) }
}

/// A file descriptor of another process.
struct Descriptor {
    process: OwnedFd,
    number: RawFd,
}

impl Descriptor {
    fn new(process: Pid, number: RawFd) -> io::Result<Self> {
        Ok(Self { process: pidfd_open(process, PidfdFlags::empty())?, number })
    }

    fn copy(&self) -> io::Result<Socket> {
        Ok(pidfd_getfd(&self.process, self.number, PidfdGetfdFlags::empty())?.into())
    }
}

/// Protects the handler's listening sockets, and returns those that got a filter.
fn protect(group: i32, port: u16, protection: Protection) -> io::Result<Vec<Descriptor>> {
    let (descriptors, listeners) = sockets(group, port, true);
    if listeners.is_empty() {
        return Err(io::Error::other("another process has taken it"));
    }
    if protection != Protection::SocketFilter {
        return listeners.iter().try_for_each(bind_to_loopback).map(|()| Vec::new());
    }
    admit(&listeners, None)?;
    // Ends the connections that the handler accepted before it had the filter. They may have ended already.
    for early in sockets(group, port, false).1 {
        let _ = early.shutdown(std::net::Shutdown::Both);
    }
    Ok(descriptors)
}

/// The listening or the connected sockets with this local port in all processes of a worker, and copies of them.
fn sockets(group: i32, port: u16, is_listener: bool) -> (Vec<Descriptor>, Vec<Socket>) {
    let all = process_tree::processes(Path::new("/proc"));
    let members = all.keys().filter(|id| process_tree::line(&all, **id).any(|(_, stat)| stat.group == group));
    let of_process = |id: i32| {
        fs::read_dir(format!("/proc/{id}/fd")).into_iter().flatten().flatten().filter_map(move |entry| {
            let number = entry.file_name().to_str()?.parse().ok()?;
            let descriptor = Descriptor::new(Pid::from_raw(id)?, number).ok()?;
            let socket = descriptor.copy().ok()?;
            let has_port = socket.local_addr().ok()?.as_socket()?.port() == port;
            (has_port && socket.is_listener().ok()? == is_listener).then_some((descriptor, socket))
        })
    };
    members.copied().flat_map(of_process).take(SOCKETS_MAX).unzip()
}

/// Lets the listeners accept connections only from this port of 127.0.0.1, or from nobody.
fn admit(listeners: &[Socket], source: Option<u16>) -> io::Result<()> {
    // Classic BPF. Offsets count from the TCP header, or from the IP header if `IP` (SKF_NET_OFF) is added.
    const IP: u32 = 0xfff0_0000;
    const SYN: u32 = 0x02;
    let load_word = |offset| SockFilter::new(0x20, 0, 0, offset);
    let load_half = |offset| SockFilter::new(0x28, 0, 0, offset);
    let load_byte = |offset| SockFilter::new(0x30, 0, 0, offset);
    let skip_unless_set = |bits, count| SockFilter::new(0x45, 0, count, bits);
    let skip_unless_equal = |value, count| SockFilter::new(0x15, 0, count, value);
    let keep_bytes = |count| SockFilter::new(0x06, 0, 0, count);
    let program = [
        // Accepted connections inherit the filter, so packets without SYN must pass.
        load_byte(13),
        skip_unless_set(SYN, 6),
        // IPv4 without options, the source address, and the source port.
        load_byte(IP),
        skip_unless_equal(0x45, 5),
        load_word(IP + 12),
        skip_unless_equal(Ipv4Addr::LOCALHOST.to_bits(), 3),
        load_half(0),
        skip_unless_equal(source.map_or(u32::MAX, u32::from), 1),
        keep_bytes(u32::MAX),
        keep_bytes(0),
    ];
    listeners.iter().try_for_each(|listener| listener.attach_filter(&program))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ports_that_need_it_are_reserved() {
        assert_eq!(Protection::SocketFilter.reserved(&[]), None);
        let reserved = Protection::Reserved.reserved(&[64_001]).unwrap();
        assert_eq!(reserved[..2], [64_000, 64_002]);
    }
}
