//! A node that has started makes contact with every peer, and nodes exchange their IP addresses.
//!
//! ```text
//!  n3 ── greeting: I listen at 10.0.7.3:4434 ──────────────► n1
//!  n3 ◄─ n1 opens its own connection to n3 ───────────────── n1
//!  n3 ◄─ reply: n2 is up, and I reached it at 10.0.7.2:4434 ─ n1
//! ```
//!
//! `catch_up` calls [`greet_all`] until no live peer is missing. Requests travel only on connections that their sender
//! has opened, so both directions are checked. Addresses go to the transport, which tries them when DNS is stale.
//! They are kept in `addresses.json` for the next start.
//!
//! Invariant: a peer counts as live only if this node or another node hears it, so a dead peer holds nobody up.
//!
//! Release 0.2.0 refuses the greeting, but connects to every member by itself within ten seconds. Release 0.1.0 connects
//! only when it needs to, so only this node's connection to it is checked.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_cluster::ControlState;
use fleetline_raft_driver::{CallError, Driver};
use fleetline_raft_group::Blocking;
use fleetline_raft_transport::Lane;
use fleetline_types::{Feature, GroupId, NodeId};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};

use crate::peer_operation;
use crate::storage::data_dir::DataDir;

/// The file with the address at which each peer was last reached.
const FILE: &str = "addresses.json";
/// How long a peer tries to connect back before it replies.
const CONNECT_BACK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a reply may take.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Greeting {
    /// Where the sender listens. `None` if it listens on all interfaces: the source of its connection tells then.
    listen: Option<SocketAddr>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Reply {
    /// The peers that the replying node hears, and where it last reached them.
    up: BTreeMap<u64, Option<SocketAddr>>,
}

/// The result of greeting one peer.
enum Outcome {
    Replied(Reply),
    /// The peer answers other requests. It has an older release, or is still starting.
    Refused,
    Unreachable,
}

/// Answers the greeting of `from`.
///
/// # Errors
/// When the greeting can't be read.
pub(crate) async fn answer(driver: &Driver, from: NodeId, body: &[u8]) -> Result<Bytes, String> {
    let greeting: Greeting = serde_json::from_slice(body).map_err(|error| error.to_string())?;
    let transport = driver.transport();
    if let Some(address) = greeting.listen {
        transport.suggest_address(from, address);
    }
    // The sender sees for itself whether the connection arrives.
    driver.probe(from, CONNECT_BACK_TIMEOUT).await;
    let reached = transport.reached_addresses().borrow().clone();
    let up = transport.peers().into_iter().filter(|peer| transport.is_up(*peer));
    let reply = Reply { up: up.map(|peer| (peer.0, reached.get(&peer).copied())).collect() };
    serde_json::to_vec(&reply).map(Bytes::from).map_err(|error| error.to_string())
}

async fn greet(driver: &Driver, peer: NodeId, listen: SocketAddr) -> Outcome {
    let greeting = Greeting { listen: Some(listen).filter(|listen| !listen.ip().is_unspecified()) };
    let body = serde_json::to_vec(&greeting).unwrap_or_default().into();
    match driver.call(peer, Lane::Control, GroupId::CONTROL, peer_operation::GREET, body, REPLY_TIMEOUT).await
    {
        Ok(reply) => serde_json::from_slice(&reply).map_or(Outcome::Refused, Outcome::Replied),
        Err(CallError::NotSent { .. }) if driver.transport().is_up(peer) => {
            if driver.probe(peer, REPLY_TIMEOUT).await { Outcome::Refused } else { Outcome::Unreachable }
        }
        Err(_) => Outcome::Unreachable,
    }
}

/// Greets all peers once. `listen` is where this node listens for peers.
///
/// # Errors
/// Names a live member that this node can't reach, or that hasn't connected to this node.
pub(crate) async fn greet_all(
    driver: &Driver,
    state: &ControlState,
    listen: SocketAddr,
) -> Result<(), String> {
    let this = driver.node();
    let transport = driver.transport();
    let members = || state.nodes.iter().filter(|(node, _)| **node != this);
    let peers: BTreeSet<NodeId> = members().map(|(node, _)| *node).chain(transport.peers()).collect();
    let mut pending = peers.clone();
    let mut greetings: FuturesUnordered<_> =
        peers.iter().copied().map(|peer| async move { (peer, greet(driver, peer, listen).await) }).collect();
    let mut reached = BTreeSet::new();
    let mut heard_by_others = BTreeSet::new();
    let mut has_reply = false;
    while let Some((peer, outcome)) = greetings.next().await {
        pending.remove(&peer);
        if !matches!(outcome, Outcome::Unreachable) {
            reached.insert(peer);
        }
        if let Outcome::Replied(reply) = outcome {
            has_reply = true;
            for (node, address) in reply.up.into_iter().filter(|(node, _)| peers.contains(&NodeId(*node))) {
                heard_by_others.insert(NodeId(node));
                if let Some(address) = address {
                    transport.suggest_address(NodeId(node), address);
                }
            }
        }
        // Connecting to a dead machine takes seconds to fail.
        if has_reply && !pending.iter().any(|peer| heard_by_others.contains(peer) || transport.is_up(*peer)) {
            break;
        }
    }
    for (node, member) in members() {
        if !heard_by_others.contains(node) && !transport.is_up(*node) {
            continue;
        }
        if !reached.contains(node) {
            return Err(format!(
                "node {} is running, but can't be reached at {}",
                node.0, member.peer_address
            ));
        }
        if member.feature_level >= Feature::FullMesh.level() && !transport.has_connection_from(*node) {
            return Err(format!("node {} is running, but has not connected to this node yet", node.0));
        }
    }
    Ok(())
}

fn read_addresses(data: &DataDir) -> BTreeMap<u64, SocketAddr> {
    let read =
        data.read_json(FILE).inspect_err(|error| tracing::warn!(%error, "saved peer addresses are ignored"));
    read.ok().flatten().unwrap_or_default()
}

/// Gives the transport the addresses that worked before this start.
pub(crate) fn load_addresses(driver: &Driver, data: &DataDir) {
    for (node, address) in read_addresses(data) {
        driver.transport().suggest_address(NodeId(node), address);
    }
}

/// Saves the address of each peer whenever it changes, for as long as the node runs.
pub(crate) async fn save_addresses(driver: Arc<Driver>, data: DataDir) {
    let mut reached = driver.transport().reached_addresses();
    let mut saved = read_addresses(&data);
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
