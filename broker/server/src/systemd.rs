//! Reports the node's state to systemd for a unit with `Type=notify`, as datagrams to `NOTIFY_SOCKET`.
//!
//! Without that variable nothing is sent, and a failed send doesn't stop the node. There is no watchdog, because a node that
//! can't continue exits by itself.

use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::future::pending;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::pin::pin;
use std::time::Duration;

use tokio::time::timeout;

/// How long the node delays `READY=1` until it serves. A node that waits for peers on machines that start later must not
/// block its own machine's boot.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a send may block.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// The service manager's notification socket, if there is one.
pub struct ServiceManager(Option<OsString>);

impl ServiceManager {
    /// Uses the socket that the environment names.
    pub fn of_environment() -> ServiceManager {
        ServiceManager(std::env::var_os("NOTIFY_SOCKET").filter(|place| !place.is_empty()))
    }

    /// Sends `READY=1` when `ready` completes. Never returns, so it can run in a `select!`.
    pub async fn wait_for(&self, ready: impl Future<Output = ()>) -> Infallible {
        self.hold_up(ready).await;
        self.tell("READY=1\nSTATUS=serves");
        pending().await
    }

    /// Waits for `done`, but reports readiness after a limited time.
    pub async fn hold_up<T>(&self, done: impl Future<Output = T>) -> T {
        let mut done = pin!(done);
        if let Ok(done) = timeout(READY_TIMEOUT, &mut done).await {
            return done;
        }
        self.tell("READY=1\nSTATUS=running, but waiting for other nodes of the cluster");
        done.await
    }

    /// Reports that the node is stopping.
    pub fn stopping(&self) {
        self.tell("STOPPING=1\nSTATUS=transferring leadership and closing connections");
    }

    fn tell(&self, state: &str) {
        if let Some(place) = &self.0
            && let Err(error) = send(place, state)
        {
            tracing::warn!(%error, socket = %place.display(), "the service manager could not be notified");
        }
    }
}

/// Sends lines to a socket: a path, or an abstract name that starts with `@`.
fn send(place: &OsStr, lines: &str) -> io::Result<()> {
    let address = match place.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(place)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    socket.send_to_addr(lines.as_bytes(), &address).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A test socket that collects datagrams.
    struct Socket(UnixDatagram);

    impl Socket {
        fn heard(&self) -> Vec<String> {
            let mut buffer = [0; 512];
            let next = || self.0.recv(&mut buffer).ok().map(|length| buffer[..length].to_vec());
            std::iter::from_fn(next).map(|bytes| String::from_utf8(bytes).unwrap()).collect()
        }
    }

    /// A node that waits for its peers reports after 30 seconds that it runs, and later that it serves.
    #[tokio::test(start_paused = true)]
    async fn one_that_waits_for_others_has_started() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("notify");
        let socket = Socket(UnixDatagram::bind(&path).unwrap());
        socket.0.set_nonblocking(true).unwrap();
        let service_manager = ServiceManager(Some(path.into_os_string()));
        let ready = tokio::time::sleep(READY_TIMEOUT * 3);
        let mut notifying = pin!(service_manager.wait_for(ready));
        assert!(timeout(READY_TIMEOUT / 2, &mut notifying).await.is_err());
        assert!(socket.heard().is_empty());
        assert!(timeout(READY_TIMEOUT, &mut notifying).await.is_err());
        assert_eq!(socket.heard(), ["READY=1\nSTATUS=running, but waiting for other nodes of the cluster"]);
        assert!(timeout(READY_TIMEOUT * 3, &mut notifying).await.is_err());
        assert_eq!(socket.heard(), ["READY=1\nSTATUS=serves"]);
    }

    /// systemd may name an abstract socket. A socket that nobody reads doesn't stop the node.
    #[test]
    fn sockets_without_a_file() {
        let name = format!("fleetline-test-{}", std::process::id());
        let socket =
            Socket(UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap());
        socket.0.set_nonblocking(true).unwrap();
        ServiceManager(Some(format!("@{name}").into())).stopping();
        assert!(socket.heard()[0].starts_with("STOPPING=1\n"));
        ServiceManager(Some("/nowhere/notify".into())).stopping();
        ServiceManager(None).stopping();
    }
}
