//! The known IP addresses of peers, apart from the results of DNS.
//!
//! A node that restarts in a container often gets a new IP address, and DNS caches keep the old one for a while.
//! `accept` records where a peer connects from, `broker/node` passes on what peers report, and `dial` records
//! which address worked. `dial` tries these addresses when a peer's name doesn't lead to the peer.
//!
//! Invariants:
//! 1. An address here is only a guess. The handshake checks the certificate of the node that answers there.
//! 2. A peer that is configured with an IP address is dialed at that address only.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};

use fleetline_types::NodeId;
use tokio::sync::watch;

/// How many reported addresses are kept for each peer.
const SUGGESTED_MAX: usize = 3;

/// Where one peer may be listening.
#[derive(Debug, Default)]
pub(crate) struct Hints {
    /// Reported by the peer or by other nodes, newest first.
    suggested: VecDeque<SocketAddr>,
    /// The source of the peer's latest connection to this node.
    source: Option<IpAddr>,
}

/// The addresses of all peers.
#[derive(Debug, Default)]
pub(crate) struct AddressBook {
    hints: watch::Sender<BTreeMap<NodeId, Hints>>,
    reached: watch::Sender<BTreeMap<NodeId, SocketAddr>>,
}

impl AddressBook {
    /// Records a reported address. Returns whether it is new.
    pub(crate) fn suggest(&self, peer: NodeId, address: SocketAddr) -> bool {
        self.hints.send_if_modified(|hints| {
            let suggested = &mut hints.entry(peer).or_default().suggested;
            let is_new = !suggested.contains(&address);
            if is_new {
                suggested.push_front(address);
                suggested.truncate(SUGGESTED_MAX);
            }
            is_new
        })
    }

    /// Records the source address of an authenticated connection from `peer`.
    pub(crate) fn note_source(&self, peer: NodeId, source: IpAddr) {
        let source = source.to_canonical();
        self.hints
            .send_if_modified(|hints| hints.entry(peer).or_default().source.replace(source) != Some(source));
    }

    /// Records that a handshake with `peer` succeeded at `address`.
    pub(crate) fn note_reached(&self, peer: NodeId, address: SocketAddr) {
        self.reached.send_if_modified(|reached| reached.insert(peer, address) != Some(address));
    }

    pub(crate) fn forget(&self, peer: NodeId) {
        self.hints.send_if_modified(|hints| hints.remove(&peer).is_some());
        self.reached.send_if_modified(|reached| reached.remove(&peer).is_some());
    }

    /// The addresses to try besides those that `configured` resolves to, most promising first.
    pub(crate) fn fallbacks(&self, peer: NodeId, configured: &str) -> Vec<SocketAddr> {
        if configured.parse::<SocketAddr>().is_ok() {
            return Vec::new();
        }
        let port = configured.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
        let mut addresses = Vec::new();
        if let Some(hints) = self.hints.borrow().get(&peer) {
            addresses.extend(hints.source.zip(port).map(SocketAddr::from));
            addresses.extend(&hints.suggested);
        }
        addresses.extend(self.reached.borrow().get(&peer));
        addresses
    }

    /// Changes whenever there is a new address to try.
    pub(crate) fn watch_hints(&self) -> watch::Receiver<BTreeMap<NodeId, Hints>> {
        self.hints.subscribe()
    }

    /// Where each peer was last reached.
    pub(crate) fn watch_reached(&self) -> watch::Receiver<BTreeMap<NodeId, SocketAddr>> {
        self.reached.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fallbacks_are_bounded_and_apply_only_to_names() {
        let book = AddressBook::default();
        let peer = NodeId(2);
        let at = |host: u8| SocketAddr::from(([10, 0, 0, host], 4434));
        book.note_reached(peer, at(1));
        assert_eq!(book.fallbacks(peer, "n2:4434"), [at(1)], "the last good address is kept");
        assert!((2..=5).all(|host| book.suggest(peer, at(host))));
        assert!(!book.suggest(peer, at(4)));
        book.note_source(peer, "::ffff:10.0.0.9".parse().unwrap());
        assert_eq!(book.fallbacks(peer, "n2:4434"), [9, 5, 4, 3, 1].map(at));
        assert_eq!(book.fallbacks(peer, "10.0.0.7:4434"), []);
        assert_eq!(book.fallbacks(NodeId(3), "n3:4434"), []);
        book.forget(peer);
        assert_eq!(book.fallbacks(peer, "n2:4434"), []);
    }
}
