//! Accepts MQTT over QUIC.
//!
//! A QUIC connection can move to another address. The front end knows only the address at login, so this module applies the IP
//! rules and the front end's [`MoveRule`] to later addresses.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use fleetline_access::peer::MoveRule;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::PeerInfo;
use fleetline_hub::log_limit::LogLimit;
use rustls::pki_types::CertificateDer;
use tokio::task::JoinSet;

use super::{ConnectionLimits, HANDSHAKES_MAX, peer_info, refused};

/// Shorter than for TCP, because QUIC handshakes are not dropped for newer ones.
const QUIC_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a QUIC peer may take to read the last bytes.
const QUIC_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a connection's address is checked, because quinn doesn't report moves. Revocations take at most 10 seconds.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Accepts MQTT over QUIC: each connection's first bidirectional stream is one MQTT connection. `limits` are shared with other
/// listeners.
pub async fn accept_movable_quic<T, TF>(
    limits: Arc<ConnectionLimits>,
    hub: Arc<dyn DeviceHub>,
    endpoint: quinn::Endpoint,
    serve: T,
) where
    T: Fn(tokio::io::Join<quinn::RecvStream, quinn::SendStream>, PeerInfo, MoveRule) -> TF
        + Clone
        + Send
        + 'static,
    TF: Future<Output = ()> + Send + 'static,
{
    let mut connections = JoinSet::new();
    while let Some(incoming) = endpoint.accept().await {
        while connections.try_join_next().is_some() {}
        if !hub.settings().admits(incoming.remote_address().ip()) {
            refused("mqtt-quic", "address");
            incoming.refuse();
            continue;
        }
        if limits.refuses_all("mqtt-quic") {
            refused("mqtt-quic", "held_back");
            incoming.refuse();
            continue;
        }
        // Under load the client must first prove its address, so that a spoofed address costs no state and no permit.
        let is_proved = incoming.remote_address_validated();
        if !is_proved && (endpoint.open_connections() > HANDSHAKES_MAX || limits.is_crowded()) {
            drop(incoming.retry());
            continue;
        }
        let hub = hub.clone();
        let limits = limits.clone();
        let serve = serve.clone();
        connections.spawn(async move {
            let opened = tokio::time::timeout(QUIC_HANDSHAKE_TIMEOUT, async {
                let connection = incoming.await.map_err(|_| "handshake")?;
                let permit = limits.take(connection.remote_address().ip())?;
                let stream = connection.accept_bi().await.map_err(|_| "handshake")?;
                // The client may have moved meanwhile.
                let address = connection.remote_address();
                if hub.settings().admits(address.ip()) {
                    Ok((connection, address, stream, permit))
                } else {
                    Err("address")
                }
            });
            let (connection, address, (send, receive), _permit) =
                match opened.await.unwrap_or(Err("handshake")) {
                    Ok(opened) => opened,
                    Err(reason) => return refused("mqtt-quic", reason),
                };
            let certificates = connection
                .peer_identity()
                .and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
            let peer = peer_info(&hub, address, certificates.as_deref().map(Vec::as_slice));
            let moves = MoveRule::default();
            let serving = Box::pin(serve(tokio::io::join(receive, send), peer, moves.clone()));
            tokio::select! {
                () = serving => {}
                never = restrict_moves(&*hub, &moves, &connection, address.ip()) => match never {},
            }
            // Closing at once would discard the last bytes, such as the reason for a refusal.
            drop(tokio::time::timeout(QUIC_CLOSE_TIMEOUT, connection.closed()).await);
            connection.close(0u32.into(), b"");
        });
    }
}

/// Closes the connection when it has left its `first` address for a denied one. The front end then sees a broken stream.
async fn restrict_moves(
    hub: &dyn DeviceHub,
    moves: &MoveRule,
    connection: &quinn::Connection,
    first: IpAddr,
) -> Infallible {
    static LOG: LogLimit = LogLimit::new();
    let client = denied_move(hub, moves, first, || connection.remote_address().ip()).await;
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
