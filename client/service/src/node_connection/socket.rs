//! The UDP socket of one connection.
//!
//! The socket is connected to the node's address, so the kernel reports a closed port and a dead process is noticed at the next
//! packet. quinn ignores that report, so [`Refusals`] watches the socket.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use fleetline_native::connection::CloseCode;
use quinn::{Connection, VarInt};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::Interest;

/// Bytes of the UDP socket's buffers, as far as the kernel allows.
const SOCKET_BUFFER_BYTES: usize = 4 * 1024 * 1024;

/// Watches a connected socket for the kernel's report that the peer's port is closed.
pub(super) struct Refusals {
    socket: tokio::net::UdpSocket,
}

impl Refusals {
    pub(super) fn watch(socket: &std::net::UdpSocket) -> io::Result<Refusals> {
        Ok(Refusals { socket: tokio::net::UdpSocket::from_std(socket.try_clone()?)? })
    }

    /// Waits for such a report. A send may consume a report first, but the next packet causes another.
    pub(super) async fn refused(&self) {
        loop {
            if self.socket.ready(Interest::ERROR).await.is_err() {
                return std::future::pending().await;
            }
            // Other errors (a probe that is too large for the path) are QUIC's daily business.
            if let Ok(Some(error)) = self.socket.take_error()
                && error.kind() == io::ErrorKind::ConnectionRefused
            {
                return;
            }
            let _ = self.socket.try_io(Interest::ERROR, || Err::<(), _>(io::ErrorKind::WouldBlock.into()));
        }
    }

    /// Ends `connection` at the first report.
    pub(super) async fn guard(self, connection: Connection) {
        tokio::select! {
            () = self.refused() => {
                tracing::debug!(remote = %connection.remote_address(), "the node's port is closed");
                connection.close(VarInt::from_u32(CloseCode::Done.code()), b"port is closed");
            }
            _ = connection.closed() => {}
        }
    }
}

/// A UDP socket for one node, with large buffers as far as the kernel allows.
pub(super) fn socket_to(address: SocketAddr) -> io::Result<std::net::UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    // Small buffers lose packets in bulk; QUIC repairs that, so it is no reason to fail.
    let _ = socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES);
    let _ = socket.set_send_buffer_size(SOCKET_BUFFER_BYTES);
    let any: SocketAddr = match address {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    socket.bind(&any.into())?;
    // Elsewhere a connected socket refuses to send to an address that is given.
    if cfg!(target_os = "linux") {
        socket.connect(&address.into())?;
    }
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}
