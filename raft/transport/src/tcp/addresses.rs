//! Where the peers are. Each handshake carries the sender's addresses, and those that it has learned of other nodes.
//!
//! `handshake` sends and records these announcements once both starts are admitted. `dial` tries a peer's announced
//! address, its fallback, and the address from [`set_peer`](crate::PeerTransport::set_peer). Names and IP addresses are
//! treated alike.
//!
//! Invariants:
//! 1. An address is only a guess. The handshake checks the certificate of the node that answers there.
//! 2. A peer's own announcement always counts, because its start has just been admitted. A third node's report counts only
//!    if it has a higher start number, and the peer is not connected.
//! 3. Start numbers are not stored, so the numbers from before a restore or a recovery are never compared.
//! 4. Once a peer was reached, its fallback is that address until it announces a change. A relay at the advertised address is
//!    therefore not bypassed when it stalls.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use fleetline_types::NodeId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// The most third nodes in one announcement.
const OTHERS_MAX: usize = 128;

/// The addresses of one start of a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contact {
    /// The number of the start. 0 if it is unknown.
    start: u64,
    /// `host:port`. `None` if the peer's address was only suggested.
    advertised: Option<String>,
    /// Where the peer listens.
    listen: SocketAddr,
    /// Where a handshake has succeeded since the other addresses last changed.
    reached: Option<SocketAddr>,
}

/// The addresses in a handshake.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Announcement {
    advertised: String,
    /// The IP address is unspecified if the sender listens on all interfaces.
    listen: SocketAddr,
    others: BTreeMap<u64, Contact>,
}

/// An admitted peer at the other end of a connection.
pub(crate) struct Meeting {
    pub peer: NodeId,
    pub start: u64,
    /// The peer's address on this connection. Its port is ignored.
    pub seen_at: SocketAddr,
    pub is_inbound: bool,
}

/// The addresses of all peers.
#[derive(Debug)]
pub(crate) struct AddressBook {
    /// This node's advertised address, and where it listens.
    own: (String, SocketAddr),
    contacts: watch::Sender<BTreeMap<NodeId, Contact>>,
    reached: watch::Sender<BTreeMap<NodeId, SocketAddr>>,
}

impl AddressBook {
    pub(crate) fn new(advertised: String, listen: SocketAddr) -> AddressBook {
        AddressBook { own: (advertised, listen), contacts: Default::default(), reached: Default::default() }
    }

    /// What this node sends in a handshake.
    pub(crate) fn announcement(&self) -> Announcement {
        let (advertised, listen) = self.own.clone();
        let contacts = self.contacts.borrow();
        let announced = contacts.iter().filter(|(_, contact)| contact.advertised.is_some());
        let others = announced.map(|(node, contact)| (node.0, contact.clone())).take(OTHERS_MAX).collect();
        Announcement { advertised, listen, others }
    }

    /// Records a handshake. Reports count for the nodes that `accepts_report`. Returns the nodes whose contact has changed.
    pub(crate) fn learn(
        &self,
        Meeting { peer, start, mut seen_at, is_inbound }: Meeting,
        Announcement { advertised, listen, others }: Announcement,
        accepts_report: impl Fn(NodeId) -> bool,
    ) -> Vec<NodeId> {
        seen_at.set_port(listen.port());
        let listen = if listen.ip().is_unspecified() { seen_at } else { listen };
        let own = Contact { start, advertised: Some(advertised), listen, reached: None };
        // A running peer can get a new IP address. Only the source of its connections shows that.
        let is_news = |known: &Contact, new: &Contact| {
            is_inbound || known.start != start || known.advertised != new.advertised
        };
        let mut changed = Vec::from_iter(self.update(peer, own, is_news).then_some(peer));
        for (node, report) in others.into_iter().take(OTHERS_MAX) {
            let node = NodeId(node);
            if accepts_report(node) && self.update(node, report, |known, new| new.start > known.start) {
                changed.push(node);
            }
        }
        changed
    }

    fn update(&self, node: NodeId, mut new: Contact, replaces: impl Fn(&Contact, &Contact) -> bool) -> bool {
        self.contacts.send_if_modified(|contacts| {
            if let Some(known) = contacts.get(&node) {
                if (&known.advertised, known.listen) == (&new.advertised, new.listen) {
                    new.reached = known.reached.or(new.reached);
                }
                if *known == new || !replaces(known, &new) {
                    return false;
                }
            }
            contacts.insert(node, new);
            true
        })
    }

    /// Records a guess for a peer whose announcement this node doesn't know. Returns whether the guess is new.
    pub(crate) fn suggest(&self, peer: NodeId, listen: SocketAddr) -> bool {
        self.contacts.send_if_modified(|contacts| match contacts.get_mut(&peer) {
            Some(known) if known.advertised.is_some() => false,
            Some(known) => std::mem::replace(&mut known.listen, listen) != listen,
            None => {
                contacts.insert(peer, Contact { start: 0, advertised: None, listen, reached: None }).is_none()
            }
        })
    }

    /// Records that a handshake with `peer` succeeded at `address`.
    pub(crate) fn note_reached(&self, peer: NodeId, address: SocketAddr) {
        self.contacts.send_if_modified(|contacts| {
            contacts.get_mut(&peer).is_some_and(|known| known.reached.replace(address) != Some(address))
        });
        self.reached.send_if_modified(|reached| reached.insert(peer, address) != Some(address));
    }

    pub(crate) fn forget(&self, peer: NodeId) {
        self.contacts.send_if_modified(|contacts| contacts.remove(&peer).is_some());
        self.reached.send_if_modified(|reached| reached.remove(&peer).is_some());
    }

    /// The address that the newest known start of `peer` advertises.
    pub(crate) fn advertised(&self, peer: NodeId) -> Option<String> {
        self.contacts.borrow().get(&peer)?.advertised.clone()
    }

    /// The address to try if the advertised address doesn't lead to `peer`.
    pub(crate) fn fallback(&self, peer: NodeId) -> Option<SocketAddr> {
        self.contacts.borrow().get(&peer).map(|contact| contact.reached.unwrap_or(contact.listen))
    }

    /// Changes whenever there may be a new address to try.
    pub(crate) fn watch_contacts(&self) -> watch::Receiver<BTreeMap<NodeId, Contact>> {
        self.contacts.subscribe()
    }

    /// Where this node last reached each peer.
    pub(crate) fn watch_reached(&self) -> watch::Receiver<BTreeMap<NodeId, SocketAddr>> {
        self.reached.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);

    fn at(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 4434))
    }

    /// Node 2 connects from `10.0.0.host`, and listens on all interfaces.
    fn meet(book: &AddressBook, start: u64, name: &str, host: u8) {
        let listen = SocketAddr::from(([0, 0, 0, 0], 4434));
        let announcement = Announcement { advertised: name.to_owned(), listen, others: BTreeMap::new() };
        let meeting = Meeting { peer: PEER, start, seen_at: at(host), is_inbound: true };
        book.learn(meeting, announcement, |_| true);
    }

    /// Node 3 has met node 2, and then connects.
    fn report(book: &AddressBook, start: u64, name: &str, is_accepted: bool) {
        let third = AddressBook::new("n3:4434".to_owned(), at(3));
        meet(&third, start, name, 9);
        let meeting = Meeting { peer: NodeId(3), start: 1, seen_at: at(3), is_inbound: true };
        book.learn(meeting, third.announcement(), |_| is_accepted);
    }

    #[test]
    fn a_report_needs_a_newer_start_and_the_peer_itself_does_not() {
        let book = AddressBook::new("n1:4434".to_owned(), at(100));
        let advertised = || book.advertised(PEER).unwrap();
        meet(&book, 5, "a:1", 1);
        report(&book, 4, "older:1", true);
        report(&book, 5, "clone:1", true);
        report(&book, 6, "refused:1", false);
        assert_eq!(advertised(), "a:1");
        report(&book, 6, "b:1", true);
        assert_eq!((advertised().as_str(), book.fallback(PEER)), ("b:1", Some(at(9))));
        meet(&book, 2, "recovered:1", 1);
        assert_eq!(advertised(), "recovered:1");
    }

    #[test]
    fn the_address_that_worked_is_the_fallback_until_the_peer_moves() {
        let book = AddressBook::new("n1:4434".to_owned(), at(100));
        meet(&book, 1, "a:1", 1);
        assert_eq!(book.fallback(PEER), Some(at(1)));
        book.note_reached(PEER, at(7));
        meet(&book, 2, "a:1", 1);
        assert!(!book.suggest(PEER, at(8)));
        assert_eq!(book.fallback(PEER), Some(at(7)), "a restart in place keeps the relay");
        meet(&book, 3, "a:1", 2);
        assert_eq!(book.fallback(PEER), Some(at(2)));
        book.forget(PEER);
        assert_eq!(book.fallback(PEER), None);
    }
}
