//! A node that has started checks that it works with its peers.
//!
//! ```text
//!  n3 ── greeting ───────────────────────────────► n1
//!  n3 ◄─ n1 opens its own connection to n3 ─────── n1
//!  n3 ◄─ reply: I am linked with n2 ────────────── n1
//! ```
//!
//! `catch_up` calls [`greet_all`] until [`Links::check`] succeeds. Requests travel only on connections that their sender has
//! opened, so two nodes are *linked* when each has a connection to the other.
//!
//! Invariant: a node that is linked with most running nodes doesn't wait for a peer that nobody is linked with. So a dead or
//! unreachable peer holds nobody up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use fleetline_cluster::ControlState;
use fleetline_raft_driver::{CallError, Driver};
use fleetline_raft_transport::Lane;
use fleetline_types::{GroupId, NodeId};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};

use crate::peer_operation;

/// How long a peer tries to connect back before it replies.
const CONNECT_BACK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a reply may take.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The body of a greeting. Nodes of release 0.5.0 expect a JSON object.
const GREETING: Bytes = Bytes::from_static(b"{}");

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Reply {
    /// The peers that the replying node is linked with. The values are unused: nodes of release 0.5.0 send addresses there.
    up: BTreeMap<u64, Option<String>>,
}

/// The result of greeting one peer.
enum Outcome {
    Replied(Reply),
    /// The peer answers other requests, but is still starting.
    Refused,
    Unreachable,
}

/// A running member that this node is not linked with.
struct MissingLink {
    reason: String,
    works_with_others: bool,
}

/// The result of greeting all peers.
#[derive(Default)]
pub(crate) struct Links {
    linked: usize,
    missing: BTreeMap<NodeId, MissingLink>,
}

impl Links {
    /// Whether `node` runs, but is not linked with this node.
    pub(crate) fn lacks(&self, node: NodeId) -> bool {
        self.missing.contains_key(&node)
    }

    /// Checks that this node and its linked peers are most of the running members. With `needs_all`, it must also be linked
    /// with each member that works with other nodes.
    ///
    /// # Errors
    /// Names a member that this node can't reach, or that hasn't connected to this node.
    pub(crate) fn check(&self, needs_all: bool) -> Result<(), String> {
        let is_outnumbered = self.missing.len() > self.linked;
        let needed =
            self.missing.values().find(|link| is_outnumbered || (needs_all && link.works_with_others));
        needed.map_or(Ok(()), |link| Err(link.reason.clone()))
    }
}

/// Answers the greeting of `from`.
///
/// # Errors
/// When the reply can't be encoded.
pub(crate) async fn answer(driver: &Driver, from: NodeId) -> Result<Bytes, String> {
    let transport = driver.transport();
    // The sender sees for itself whether the connection arrives.
    driver.probe(from, CONNECT_BACK_TIMEOUT).await;
    let is_linked =
        |peer: &NodeId| transport.has_connection_to(*peer) && transport.has_connection_from(*peer);
    let up = transport.peers().into_iter().filter(is_linked);
    let reply = Reply { up: up.map(|peer| (peer.0, None)).collect() };
    serde_json::to_vec(&reply).map(Bytes::from).map_err(|error| error.to_string())
}

async fn greet(driver: &Driver, peer: NodeId) -> Outcome {
    match driver
        .call(peer, Lane::Control, GroupId::CONTROL, peer_operation::GREET, GREETING, REPLY_TIMEOUT)
        .await
    {
        Ok(reply) => serde_json::from_slice(&reply).map_or(Outcome::Refused, Outcome::Replied),
        Err(CallError::NotSent { .. }) if driver.transport().is_up(peer) => {
            if driver.probe(peer, REPLY_TIMEOUT).await { Outcome::Refused } else { Outcome::Unreachable }
        }
        Err(_) => Outcome::Unreachable,
    }
}

/// Greets all peers once.
pub(crate) async fn greet_all(driver: &Driver, state: &ControlState) -> Links {
    let this = driver.node();
    let transport = driver.transport();
    let members = || state.nodes.iter().filter(|(node, _)| **node != this);
    let peers: BTreeSet<NodeId> = members().map(|(node, _)| *node).chain(transport.peers()).collect();
    let mut pending = peers.clone();
    let mut greetings: FuturesUnordered<_> =
        peers.iter().copied().map(|peer| async move { (peer, greet(driver, peer).await) }).collect();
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
            heard_by_others.extend(reply.up.into_keys().map(NodeId).filter(|node| peers.contains(node)));
        }
        // Connecting to a dead machine takes seconds to fail.
        if has_reply && !pending.iter().any(|peer| heard_by_others.contains(peer) || transport.is_up(*peer)) {
            break;
        }
    }
    let mut links = Links::default();
    for (node, member) in members() {
        let works_with_others = heard_by_others.contains(node);
        let reason = if !works_with_others && !transport.is_up(*node) {
            continue;
        } else if !reached.contains(node) {
            format!("node {} is running, but can't be reached at {}", node.0, member.peer_address)
        } else if !transport.has_connection_from(*node) {
            format!("node {} is running, but has not connected to this node yet", node.0)
        } else {
            links.linked += 1;
            continue;
        };
        links.missing.insert(*node, MissingLink { reason, works_with_others });
    }
    links
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_unreachable_node_is_held_up() {
        let passes = |linked, missing: &[bool], needs_all| {
            let link = |works: &bool| MissingLink { reason: String::new(), works_with_others: *works };
            let missing = (2..).map(NodeId).zip(missing.iter().map(link)).collect();
            Links { linked, missing }.check(needs_all).is_ok()
        };
        assert!(passes(0, &[], true), "all peers are dead");
        assert!(passes(1, &[false], true), "nobody can call one peer");
        assert!(!passes(0, &[true, true], false), "nobody can call this node");
        assert!(!passes(0, &[false], false), "two nodes need each other");
        assert!(!passes(1, &[true], true) && passes(1, &[true], false), "one link is cut");
        assert!(!passes(1, &[true, true, true], false), "this node reaches one of four");
    }
}
