//! The HTTP connections of a `RestClient`: reuse, TLS, and failover between the hub's addresses.
//!
//! This module uses hyper directly. reqwest can't connect to one address while it verifies the certificate for another IP
//! address, and it rewrites paths whose ID is `.` or `..`.

use std::time::Duration;

use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;

use super::error::RestError;
use super::options::RestOptions;
use super::request::RequestBody;

/// How long a connection to the only address may take. With several addresses, each gets a quarter.
const CONNECT_MAX: Duration = Duration::from_secs(10);
/// The most connections that are kept for reuse.
const IDLE_MAX: usize = 32;
/// How long an unused connection is trusted. A change has an unknown outcome if a firewall has silently dropped it.
const IDLE_TIME_MAX: Duration = Duration::from_secs(20);
/// The time between TCP keep-alive probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// How long a node's machine may be silent. It also limits a stalled upload, so it is longer than a failover.
#[cfg(target_os = "linux")]
const SILENCE_MAX: Duration = Duration::from_secs(60);

pub(super) struct Connection {
    pub sender: SendRequest<RequestBody>,
    /// The index of its address.
    address: usize,
}

#[derive(Default)]
pub(super) struct Connections {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The index of the address to try first, modulo the number of addresses.
    preferred: usize,
    idle: Vec<(Instant, Connection)>,
}

impl Connections {
    /// An idle connection, or a new connection to the first address that answers.
    pub(super) async fn take(&self, options: &RestOptions) -> Result<Connection, RestError> {
        while let Some((since, mut connection)) = self.pop_idle() {
            if since.elapsed() < IDLE_TIME_MAX && connection.sender.ready().await.is_ok() {
                return Ok(connection);
            }
        }
        if let Some(connect) = &options.in_process {
            return Ok(Connection { sender: start_http(&options.host_name, connect()).await?, address: 0 });
        }
        let error = match self.connect_to_any(options).await {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };
        let Some(wait) = &options.wait_for_start else { return Err(error) };
        if wait().await { self.connect_to_any(options).await } else { Err(error) }
    }

    fn pop_idle(&self) -> Option<(Instant, Connection)> {
        self.state.lock().idle.pop()
    }

    /// Keeps a connection whose response was read to its end.
    pub(super) fn keep(&self, connection: Connection) {
        let mut state = self.state.lock();
        if state.idle.len() < IDLE_MAX {
            state.idle.push((Instant::now(), connection));
        }
    }

    /// Closes a connection that has failed, and the idle connections to its address. The next address becomes the first.
    pub(super) fn avoid(&self, failed: Connection) {
        let mut state = self.state.lock();
        state.idle.retain(|(_, idle)| idle.address != failed.address);
        state.preferred = failed.address + 1;
    }

    /// The error is that of the first address that was tried.
    async fn connect_to_any(&self, options: &RestOptions) -> Result<Connection, RestError> {
        let count = options.addresses.len();
        let limit = if count > 1 { CONNECT_MAX / 4 } else { CONNECT_MAX };
        let preferred = self.state.lock().preferred;
        let mut first = None;
        for step in 0..count {
            let index = (preferred + step) % count;
            let address = &options.addresses[index];
            let late = |_| no_connection(address, format!("no answer within {} s", limit.as_secs_f32()));
            match timeout(limit, connect(options, address)).await.map_err(late).flatten() {
                Ok(sender) => {
                    self.state.lock().preferred = index;
                    return Ok(Connection { sender, address: index });
                }
                Err(error) => first = first.or(Some(error)),
            }
        }
        Err(first.unwrap_or_else(|| RestError::Invalid("the hub has no address".to_owned())))
    }
}

async fn connect(options: &RestOptions, address: &str) -> Result<SendRequest<RequestBody>, RestError> {
    let hub = &options.host_name;
    let name = ServerName::try_from(hub.trim_matches(['[', ']']).to_owned())
        .map_err(|error| RestError::Invalid(format!("hub's name {hub}: {error}")))?;
    let stream = TcpStream::connect(address).await.map_err(|error| match error.kind() {
        std::io::ErrorKind::InvalidInput => RestError::Invalid(format!("{address:?} is not HOST:PORT")),
        _ => no_connection(address, error),
    })?;
    set_socket_options(&stream).map_err(|error| no_connection(address, error))?;
    let stream = TlsConnector::from(options.tls.clone()).connect(name, stream).await;
    let stream =
        stream.map_err(|error| RestError::Tls { address: address.to_owned(), hub: hub.clone(), error })?;
    start_http(address, stream).await
}

/// Detects a machine that has disappeared. A query would otherwise wait for minutes, and a followed response forever.
fn set_socket_options(stream: &TcpStream) -> std::io::Result<()> {
    let socket = SockRef::from(stream);
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(PROBE_INTERVAL).with_interval(PROBE_INTERVAL))?;
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(SILENCE_MAX))?;
    stream.set_nodelay(true)
}

async fn start_http(
    address: &str,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<SendRequest<RequestBody>, RestError> {
    let (sender, connection) =
        handshake(TokioIo::new(stream)).await.map_err(|error| no_connection(address, error))?;
    // A connection error is reported to the request that waits for a response.
    tokio::spawn(async move { drop(connection.await) });
    Ok(sender)
}

fn no_connection(address: &str, reason: impl ToString) -> RestError {
    RestError::Connect { address: address.to_owned(), reason: reason.to_string() }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_kernel_gives_up_on_a_silent_machine() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        set_socket_options(&stream).unwrap();
        let socket = SockRef::from(&stream);
        assert!(socket.keepalive().unwrap());
        assert!(socket.tcp_keepalive_time().unwrap() < SILENCE_MAX);
        assert_eq!(socket.tcp_user_timeout().unwrap(), Some(SILENCE_MAX));
    }
}
