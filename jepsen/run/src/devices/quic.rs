//! The network of the QUIC devices. They are the devices of `connected.rs`, whose client only speaks TCP. So each of its
//! connections goes through a tunnel, which loses packets and changes its address.
//!
//! ```text
//!   device ── TCP ── QUIC client ── relay: 5 % loss, two addresses ── node
//! ```

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fleetline_cli::Hub;
use fleetline_local_cluster::{QuicClient, QuicProfile, Relay};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::client::Resumption;

use super::tls::{GREETED_WITHIN, copy_both};
use crate::network::CLIENTS;
use crate::random::Random;

/// The share of lost packets in each direction.
const LOSS_PERCENT: u64 = 5;
/// The time between two address changes of a connection, in ms.
const MOVE_INTERVAL: std::ops::Range<u64> = 1000..4000;
/// The clients' addresses when the nodes have no network of their own.
const LOOPBACK: [Ipv4Addr; 2] = [Ipv4Addr::LOCALHOST, Ipv4Addr::new(127, 0, 0, 2)];

/// What all QUIC devices have achieved.
#[derive(Debug, Default)]
pub struct QuicCounts {
    /// Their acknowledged messages.
    pub acked: Arc<AtomicU64>,
    /// The address changes after which the node validated the new path and sent MQTT packets on it.
    pub address_changes: AtomicU64,
}

/// Returns a local TCP port that leads to a node's QUIC listener.
pub(super) async fn tunnel(hub: &Hub, node: SocketAddr, counts: Arc<QuicCounts>) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let address = listener.local_addr()?;
    let host = hub.name.clone();
    let mut tls = ClientConfig::clone(&hub.tls);
    // A session can only be resumed on its own node, so each tunnel has its own cache.
    tls.resumption = Resumption::default();
    tokio::spawn(async move {
        let mut seeds = Random::new(address.port().into());
        while let Ok((device, _)) = listener.accept().await {
            let random = Random::new(seeds.below(u64::MAX));
            // After an error, the device sees its connection end.
            tokio::spawn(carry(device, node, host.clone(), tls.clone(), counts.clone(), random));
        }
    });
    Ok(address)
}

/// Carries one connection until either side ends it.
async fn carry(
    device: TcpStream,
    node: SocketAddr,
    host: String,
    tls: ClientConfig,
    counts: Arc<QuicCounts>,
    mut random: Random,
) -> io::Result<()> {
    let sources = if node.ip().is_loopback() { LOOPBACK } else { CLIENTS }.map(IpAddr::V4);
    let mut losses = Random::new(random.below(u64::MAX));
    let relay =
        Relay::udp(node, sources[0], Duration::ZERO, move || losses.below(100) < LOSS_PERCENT).await?;
    let client = QuicClient::new(Ipv4Addr::LOCALHOST.into(), &host, tls, QuicProfile::Defaults)?;
    let (connection, stream) = timeout(GREETED_WITHIN, client.connect(relay.address())).await??;
    let roam = async {
        sleep(Duration::from_millis(random.within(MOVE_INTERVAL))).await;
        loop {
            // A new port of the same address, or another address.
            relay.change_address(sources[random.below(2) as usize]).await?;
            // Otherwise the client doesn't notice, as when a NAT forgets its mapping.
            if random.below(2) == 0 {
                client.rebind()?;
            }
            let before = connection.stats().frame_rx;
            sleep(Duration::from_millis(random.within(MOVE_INTERVAL))).await;
            let after = connection.stats().frame_rx;
            if after.path_challenge > before.path_challenge && after.stream > before.stream {
                counts.address_changes.fetch_add(1, Ordering::Relaxed);
            }
        }
    };
    let ended = tokio::select! {
        () = copy_both(device, stream) => Ok(()),
        failed = roam => failed,
    };
    drop(connection);
    client.wait_closed().await;
    ended
}
