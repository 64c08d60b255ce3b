//! Gives the transport its first guesses of where the peers are. From the first handshake on, nodes tell each other.
//!
//! - At the start: the members' addresses in `node.json`, and the IP addresses that last worked, for when DNS is stale.
//! - While a peer is missing: the nodes that answer at the seeds. A seed names a client port, so it is asked for its peer port.
//!
//! `raft/transport/src/tcp/addresses.rs` has the rules.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fleetline_config::NodeConfig;
use fleetline_native_frontend::remote_metadata;
use fleetline_raft_driver::Driver;
use fleetline_raft_group::Blocking;
use fleetline_raft_transport::PeerAddress;
use fleetline_runtime::retry::Retry;
use fleetline_types::NodeId;
use futures::future::join_all;
use tokio::time::timeout;

use super::staggered_attempts::{at_any_address, resolve};
use crate::addresses::{host_of, name_in_logs};
use crate::pki::certificates::Certificates;
use crate::storage::data_dir::{DataDir, Identity};

/// The file with the address at which each peer was last reached.
const FILE: &str = "addresses.json";
/// How long a seed may take to answer.
const SEED_TIMEOUT: Duration = Duration::from_secs(5);
/// The delays between the rounds of requests to the seeds.
const SEED_RETRY: Retry = Retry::backoff(Duration::from_secs(1), Duration::from_secs(8));

fn read(data: &DataDir) -> BTreeMap<u64, SocketAddr> {
    let read =
        data.read_json(FILE).inspect_err(|error| tracing::warn!(%error, "saved peer addresses are ignored"));
    read.ok().flatten().unwrap_or_default()
}

/// Gives the transport the addresses from before this start.
pub(crate) fn load(driver: &Driver, data: &DataDir, identity: &Identity) {
    let saved = read(data);
    for (peer, address) in identity.peers.iter().filter(|(peer, _)| **peer != identity.node) {
        name_in_logs(NodeId(*peer), address);
        driver.transport().set_peer(NodeId(*peer), PeerAddress { address: address.clone() });
        if let Some(address) = saved.get(peer) {
            driver.transport().suggest_address(NodeId(*peer), *address);
        }
    }
}

/// Saves the address of each peer whenever it changes, for as long as the node runs.
pub(crate) async fn save(driver: Arc<Driver>, data: DataDir) {
    let mut reached = driver.transport().reached_addresses();
    let mut saved = read(&data);
    loop {
        let mut addresses = saved.clone();
        addresses.extend(reached.borrow_and_update().iter().map(|(node, address)| (node.0, *address)));
        let peers = driver.transport().peers();
        addresses.retain(|node, _| peers.contains(&NodeId(*node)));
        if addresses != saved {
            let data = data.clone();
            let content = addresses.clone();
            match Blocking::Pool.run(move || data.write_json(FILE, &content)).await {
                Ok(()) => saved = addresses,
                Err(error) => tracing::warn!(%error, "the addresses of peers were not saved"),
            }
        }
        if reached.changed().await.is_err() {
            return;
        }
    }
}

/// Looks for missing peers at the seeds.
pub(crate) struct SeedSearch {
    pub(crate) driver: Arc<Driver>,
    pub(crate) config: NodeConfig,
    pub(crate) identity: Identity,
    pub(crate) era: u32,
    pub(crate) certificates: Arc<Certificates>,
}

impl SeedSearch {
    /// Runs until the node stops.
    pub(crate) async fn run(self) {
        let (seeds, transport) = (self.config.seeds(), self.driver.transport());
        let mut retry = SEED_RETRY;
        while !seeds.is_empty() {
            retry.wait().await;
            if transport.peers().into_iter().all(|peer| transport.is_up(peer)) {
                retry.reset();
                continue;
            }
            let answers = join_all(seeds.iter().map(|seed| timeout(SEED_TIMEOUT, self.ask(seed)))).await;
            for (seed, answer) in seeds.iter().zip(answers) {
                if let Err(reason) = answer.unwrap_or_else(|_| Err("no answer".to_owned())) {
                    tracing::debug!(seed, reason, "no peer was found at a seed");
                }
            }
        }
    }

    async fn ask(&self, seed: &str) -> Result<(), String> {
        let tls = self.certificates.live().peer_client().map_err(|error| error.to_string())?;
        // The cluster's CA puts `localhost` into every node's certificate, which may still lack the seed's name.
        let host = if self.config.has_own_pki() { host_of(seed) } else { "localhost".to_owned() };
        let (tls, host) = (&tls, &host);
        let fetch = |address| async move {
            let metadata = remote_metadata::fetch(tls, address, host).await;
            metadata.map(|metadata| (address, metadata)).map_err(|error| error.to_string())
        };
        let (mut found_at, metadata) = at_any_address(resolve(seed).await?, fetch).await?;
        if (&metadata.cluster, metadata.era) != (&self.identity.cluster, self.era) {
            return Err("the node there belongs to another hub".to_owned());
        }
        let (node, transport) = (metadata.node, self.driver.transport());
        if node == self.driver.node() || transport.is_up(node) {
            return Ok(());
        }
        // After a crash, a node may list no members until it has a leader. Its port has probably not changed.
        let listed = metadata.nodes.iter().find(|info| info.node == node).map(|info| &info.peer_address);
        let address = listed.or(self.identity.peers.get(&node.0));
        let port = address.and_then(|address| address.rsplit_once(':')?.1.parse().ok());
        found_at.set_port(port.ok_or("its peer port is unknown")?);
        transport
            .set_peer(node, PeerAddress { address: listed.cloned().unwrap_or_else(|| found_at.to_string()) });
        transport.suggest_address(node, found_at);
        Ok(())
    }
}
