//! Opens TCP connections. A silent address delays the next address only briefly, and keepalives find a peer that has gone.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The delay before the next address of a host name is tried in parallel, as in RFC 8305.
pub const ADDRESS_DELAY: Duration = Duration::from_millis(250);
/// The time limit for each address.
pub(crate) const ADDRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// Keeps an idle connection in the tables of firewalls, and ends it a minute after the peer's last packet.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(30))
    .with_interval(Duration::from_secs(10))
    .with_retries(3);

/// Tries alternatives in order. The next attempt starts after a failure, or in parallel after `delay`.
///
/// # Errors
/// The last error if no attempt succeeds, or `None` if there are no attempts.
pub async fn first_success<T, E, F>(attempts: Vec<F>, delay: Duration) -> Result<T, Option<E>>
where
    F: Future<Output = Result<T, E>>,
{
    let mut left = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut last_error = None;
    loop {
        running.extend(left.next());
        let wait = if left.len() > 0 { delay } else { Duration::MAX };
        match timeout(wait, running.next()).await {
            Ok(Some(Ok(answer))) => return Ok(answer),
            Ok(Some(Err(error))) => last_error = Some(error),
            Ok(None) => return Err(last_error),
            Err(_) => {}
        }
    }
}

/// Connects to the first address that answers.
pub(crate) async fn connect_to_any(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let stream = race(addresses, TcpStream::connect).await?;
    stream.set_nodelay(true)?;
    // Some sandboxes lack these options, and the connection works without them.
    drop(SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE));
    Ok(stream)
}

async fn race<T, F>(addresses: &[SocketAddr], open: impl Fn(SocketAddr) -> F) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    let mut attempts = Vec::new();
    for &address in addresses {
        attempts.push(in_time(address, open(address)));
    }
    let outcome = first_success(attempts, ADDRESS_DELAY).await;
    outcome.map_err(|error| error.unwrap_or_else(|| io::ErrorKind::AddrNotAvailable.into()))
}

async fn in_time<T>(address: SocketAddr, opening: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(ADDRESS_TIMEOUT, opening).await.unwrap_or_else(|_| {
        let text = format!("{address} didn't answer within {} s", ADDRESS_TIMEOUT.as_secs());
        Err(io::Error::new(io::ErrorKind::TimedOut, text))
    })
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use tokio::time::{Instant, sleep};

    use super::*;

    const SILENT: u16 = u16::MAX;
    const REFUSING: u16 = 0;

    /// No socket is opened. An address answers after as many milliseconds as its port says.
    async fn race_ports(ports: &[u16]) -> (Result<u16, io::ErrorKind>, u128) {
        let addresses: Vec<SocketAddr> = ports.iter().map(|&port| ([127, 0, 0, 1], port).into()).collect();
        let open = |address: SocketAddr| async move {
            sleep(Duration::from_millis(address.port().into())).await;
            match address.port() {
                REFUSING => Err(io::ErrorKind::ConnectionRefused.into()),
                port => Ok(port),
            }
        };
        let began = Instant::now();
        (race(&addresses, open).await.map_err(|error| error.kind()), began.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_address_that_answers_is_used() {
        assert_eq!(race_ports(&[100, 1]).await, (Ok(100), 100));
        assert_eq!(race_ports(&[REFUSING, 5]).await, (Ok(5), 5));
        assert_eq!(race_ports(&[SILENT, SILENT, 5]).await, (Ok(5), 505));
        assert_eq!(race_ports(&[8000, REFUSING, SILENT]).await, (Ok(8000), 8000));
        assert_eq!(race_ports(&[SILENT, SILENT]).await, (Err(io::ErrorKind::TimedOut), 10_250));
    }

    #[tokio::test]
    async fn a_connection_sends_keepalives_and_delays_nothing() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = connect_to_any(&[listener.local_addr().unwrap()]).await.unwrap();
        assert!(stream.nodelay().unwrap() && SockRef::from(&stream).keepalive().unwrap());
    }
}
