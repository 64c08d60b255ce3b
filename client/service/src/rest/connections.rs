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
use crate::first_success::first_success;

/// How long a connection to one address may take.
const CONNECT_MAX: Duration = Duration::from_secs(10);
/// How long an address is tried before the next address is tried as well.
const HEAD_START: Duration = Duration::from_secs(1);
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

/// An address that owes an answer. If this is dropped, the address is avoided, also when the caller's own timeout has ended the wait.
/// Its node may be the only one that is frozen, or cut off from the others.
pub(super) struct Unanswered<'a> {
    connections: &'a Connections,
    address: usize,
}

impl Unanswered<'_> {
    pub(super) fn answered(self) {
        std::mem::forget(self);
    }
}

/// Closes the idle connections to the address. The next address becomes the first.
impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        let mut state = self.connections.state.lock();
        state.idle.retain(|(_, idle)| idle.address != self.address);
        state.preferred = self.address + 1;
    }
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

    /// Call this before a request is sent.
    pub(super) fn expect_answer(&self, connection: &Connection) -> Unanswered<'_> {
        Unanswered { connections: self, address: connection.address }
    }

    /// The error is that of the first address that was tried.
    async fn connect_to_any(&self, options: &RestOptions) -> Result<Connection, RestError> {
        let count = options.addresses.len();
        let no_address = || RestError::Invalid("the hub has no address".to_owned());
        let first = self.state.lock().preferred.checked_rem(count).ok_or_else(no_address)?;
        let attempt = |step: usize| async move {
            let index = (first + step) % count;
            let address = &options.addresses[index];
            let late = |_| no_connection(address, format!("no answer within {} s", CONNECT_MAX.as_secs()));
            let sender = timeout(CONNECT_MAX, connect(options, address)).await.map_err(late).flatten();
            sender.map(|sender| Connection { sender, address: index }).map_err(|error| (step, error))
        };
        let unanswered = Unanswered { connections: self, address: first };
        let result = first_success((0..count).map(attempt).collect(), HEAD_START).await;
        unanswered.answered();
        let connection = result.map_err(|errors| {
            errors.into_iter().min_by_key(|(step, _)| *step).map_or_else(no_address, |(_, error)| error)
        })?;
        self.state.lock().preferred = connection.address;
        Ok(connection)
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
