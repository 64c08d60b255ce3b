//! Accepts MQTT over QUIC, with the IP rules, the connection limits and the handshake limit of the TCP listeners.
//!
//! QUIC differs in three ways:
//! - The source address of a first packet can be forged. It counts against no address until the client has proved it.
//! - A load balancer can't report its client's address, so that address is unknown.
//! - A connection can move to another address. The front end knows only the address at login, so this module applies the IP
//!   rules and the front end's [`MoveRule`] to later addresses.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use fleetline_access::peer::MoveRule;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::PeerInfo;
use fleetline_hub::log_limit::LogLimit;
use quinn::{Connection, ConnectionError, Endpoint, Incoming, RecvStream, SendStream};
use rustls::pki_types::CertificateDer;
use tokio::task::JoinSet;

use super::connection_limits::Permit;
use super::{ConnectionLimits, HANDSHAKES_PER_TURN, Listening, Shared, admit, peer_info, refused};

/// The name of the listener in metrics and logs.
pub const MQTT_QUIC: &str = "mqtt-quic";
/// How long a QUIC peer may take to read the last bytes.
const QUIC_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a connection's address is checked, because quinn doesn't report moves. Revocations take at most 10 seconds.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The two sides of a connection's first bidirectional stream.
type FirstStream = (SendStream, RecvStream);

/// Accepts QUIC connections until `closed` resolves, and refuses later connections. Returns when the last connection has ended.
/// `serve` runs one connection from its first stream on.
///
/// `limits` are shared with other listeners. `listening.tls` isn't used, because the endpoint has its own TLS settings.
pub async fn accept_quic<T, TF>(
    limits: Arc<ConnectionLimits>,
    listening: Listening,
    endpoint: Endpoint,
    closed: impl Future<Output = ()> + Send,
    serve: T,
) where
    T: Fn(Connection, FirstStream, PeerInfo, MoveRule) -> TF + Clone + Send + 'static,
    TF: Future<Output = ()> + Send + 'static,
{
    let shared = Shared::new(listening, limits, None);
    let mut connections = JoinSet::new();
    let mut closed = pin!(closed);
    let mut is_closed = false;
    let mut started = 0;
    while !(is_closed && connections.is_empty()) {
        let incoming = tokio::select! {
            biased;
            () = &mut closed, if !is_closed => {
                is_closed = true;
                continue;
            }
            Some(_) = connections.join_next() => continue,
            incoming = endpoint.accept() => incoming,
        };
        let Some(incoming) = incoming else { return };
        if is_closed {
            incoming.refuse();
            continue;
        }
        let Some((incoming, permit)) = screen(&shared, incoming) else { continue };
        // Boxed, so that the handshake's memory is freed before the connection is served.
        let opening = Box::pin(open(shared.clone(), incoming, permit));
        let (shared, serve) = (shared.clone(), serve.clone());
        connections.spawn(async move {
            let opened = opening.await;
            let Some((connection, stream, peer, _permit)) = opened else { return };
            let (moves, first) = (MoveRule::default(), peer.address.ip());
            let serving = Box::pin(serve(connection.clone(), stream, peer, moves.clone()));
            tokio::select! {
                () = serving => {}
                never = restrict_moves(&shared, &moves, &connection, first) => match never {},
            }
            Box::pin(close(connection)).await;
        });
        started += 1;
        if started % HANDSHAKES_PER_TURN == 0 {
            tokio::task::yield_now().await;
        }
    }
}

/// The address of the client whose packets come from `source`.
fn client_of(shared: &Shared, source: SocketAddr) -> SocketAddr {
    if shared.limits.proxies.contains(source.ip()) { PeerInfo::UNKNOWN } else { source }
}

/// Applies the IP rules and the connection limits. The error is the metric's reason.
fn admit_client(shared: &Shared, client: SocketAddr, is_proved: bool) -> Result<Arc<Permit>, &'static str> {
    let Shared { listening, limits, .. } = shared;
    if limits.refuses_all(listening.name) {
        Err("held_back")
    } else if is_proved && client != PeerInfo::UNKNOWN {
        admit(&listening.hub, limits, client)
    } else if listening.hub.settings().admits(client.ip()) {
        limits.take_any().map(Arc::new)
    } else {
        Err("address")
    }
}

/// Refuses a connection, asks its client to prove its address, or admits it to the handshake.
fn screen(shared: &Shared, incoming: Incoming) -> Option<(Incoming, Arc<Permit>)> {
    let is_proved = incoming.remote_address_validated();
    // So forged addresses can take only half of the handshakes and of the connections.
    if !is_proved && (shared.handshakes.is_crowded() || shared.limits.is_crowded()) {
        drop(incoming.retry());
        return None;
    }
    match admit_client(shared, client_of(shared, incoming.remote_address()), is_proved) {
        Ok(permit) => Some((incoming, permit)),
        Err(reason) => {
            refused(shared.listening.name, reason);
            incoming.refuse();
            None
        }
    }
}

/// Performs the handshake, and waits for the first stream.
async fn open(
    shared: Arc<Shared>,
    incoming: Incoming,
    permit: Arc<Permit>,
) -> Option<(Connection, FirstStream, PeerInfo, Arc<Permit>)> {
    let client = client_of(&shared, incoming.remote_address());
    let handshake = async {
        let connection = incoming.await?;
        let stream = connection.accept_bi().await?;
        Ok((connection, stream))
    };
    let is_of_tls = |error: &ConnectionError| {
        matches!(error, ConnectionError::TransportError(_) | ConnectionError::ConnectionClosed(_))
    };
    let (connection, stream) = shared.limit_handshake(client, handshake, is_of_tls).await?;
    // The address is proved now, and the client may have moved.
    drop(permit);
    let client = client_of(&shared, connection.remote_address());
    let permit = admit_client(&shared, client, true)
        .inspect_err(|reason| refused(shared.listening.name, reason))
        .ok()?;
    let certificates =
        connection.peer_identity().and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
    let peer = peer_info(&shared.listening.hub, client, certificates.as_deref().map(Vec::as_slice));
    Some((connection, stream, peer, permit))
}

/// Closes a connection that the front end has finished.
async fn close(connection: Connection) {
    static LOG: LogLimit = LogLimit::new();
    let client = connection.remote_address();
    if connection.close_reason() == Some(ConnectionError::TimedOut)
        && let Some(suppressed) = LOG.allow(client.ip())
    {
        tracing::info!(%client, suppressed, "a QUIC connection has reached its idle timeout, which the client sets");
    }
    // Closing at once would discard the last bytes, such as the reason for a refusal.
    drop(tokio::time::timeout(QUIC_CLOSE_TIMEOUT, connection.closed()).await);
    connection.close(0u32.into(), b"");
}

/// Closes the connection when it has left its `first` address for a denied one. The front end then sees a broken stream.
async fn restrict_moves(
    shared: &Shared,
    moves: &MoveRule,
    connection: &Connection,
    first: IpAddr,
) -> Infallible {
    static LOG: LogLimit = LogLimit::new();
    let current = || client_of(shared, connection.remote_address()).ip();
    let client = denied_move(&*shared.listening.hub, moves, first, current).await;
    if let Some(suppressed) = LOG.allow(client) {
        tracing::warn!(%client, %first, suppressed, "closed a QUIC connection that moved to an address which is denied or has other permissions");
    }
    connection.close(0u32.into(), b"this address is denied or has other permissions");
    std::future::pending().await
}

/// Returns the `current` address once it isn't the `first` and the IP rules or `moves` deny it.
async fn denied_move(
    hub: &dyn DeviceHub,
    moves: &MoveRule,
    first: IpAddr,
    current: impl Fn() -> IpAddr,
) -> IpAddr {
    loop {
        tokio::time::sleep(ADDRESS_CHECK_INTERVAL).await;
        let address = current();
        if address != first && !(hub.settings().admits(address) && moves.allows(address)) {
            return address;
        }
    }
}

#[cfg(test)]
mod tests {
    use fleetline_access::ip_filter::{Access, IpRule};
    use fleetline_hub::devices::revocation::REVOCATION_DELAY_MAX;
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};
    use fleetline_hub::settings::HubSettings;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_move_to_a_denied_address_ends_a_connection() {
        let ip_rules = vec![IpRule { mask: "10.66.0.0/16".to_owned(), allow: false }];
        let settings =
            HubSettings { access: Access { ip_rules, ..Access::default() }, ..HubSettings::default() };
        let hub = MemoryHub::new(MemoryOptions { settings, ..MemoryOptions::default() }).node(1);
        let [first, allowed, denied] = [[10, 1, 0, 1], [10, 2, 0, 1], [10, 66, 0, 1u8]].map(IpAddr::from);
        let second_move = Instant::now() + Duration::from_secs(61);
        let current = || if Instant::now() < second_move { allowed } else { denied };
        let moves = MoveRule::default();
        assert_eq!(denied_move(&*hub, &moves, first, current).await, denied);
        assert!(second_move.elapsed() < REVOCATION_DELAY_MAX);
        moves.restrict(move |address| address == first);
        assert_eq!(denied_move(&*hub, &moves, first, || allowed).await, allowed);
    }
}
