//! Peers are found although their name leads somewhere else. `localhost` stands in for a stale name.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use fleetline_raft_transport::tcp::{Listen, TcpTransport};
use fleetline_raft_transport::{Lane, PeerAddress, PeerTransport};
use fleetline_types::NodeId;

use crate::integration::common::{Authority, ECHO, message};

fn start(authority: &Authority, node: u64) -> Arc<TcpTransport> {
    authority.start(node, |_| {}).0
}

fn name_of(address: SocketAddr) -> PeerAddress {
    PeerAddress { address: format!("localhost:{}", address.port()) }
}

async fn reaches(from: &TcpTransport, to: u64, lane: Lane) -> bool {
    match from.send(NodeId(to), lane, message(ECHO, 1, &[])).await {
        Ok(answer) => answer.await.is_ok(),
        Err(_) => false,
    }
}

#[tokio::test]
async fn a_reported_address_is_used_when_the_name_leads_to_another_node() {
    let authority = Authority::new();
    let [one, two, three] = [1, 2, 3].map(|node| start(&authority, node));
    one.set_peer(NodeId(2), name_of(three.local_addr()));
    assert!(!reaches(&one, 2, Lane::Control).await);
    one.suggest_address(NodeId(2), two.local_addr());
    assert!(reaches(&one, 2, Lane::Control).await);
    assert_eq!(one.reached_addresses().borrow().get(&NodeId(2)), Some(&two.local_addr()));
    assert!(two.has_connection_from(NodeId(1)) && !one.has_connection_from(NodeId(2)));
}

#[tokio::test]
async fn the_last_good_address_is_used_when_the_lookup_fails() {
    let authority = Authority::new();
    let [one, two] = [1, 2].map(|node| start(&authority, node));
    one.set_peer(NodeId(2), name_of(two.local_addr()));
    assert!(reaches(&one, 2, Lane::Control).await);
    // Without a port the lookup fails before any name server is asked.
    one.set_peer(NodeId(2), PeerAddress { address: "localhost".to_owned() });
    assert!(reaches(&one, 2, Lane::Bulk).await);
}

#[tokio::test]
async fn a_peer_is_found_at_the_address_that_it_connects_from() {
    let authority = Authority::new();
    let [one, two] = [1, 2].map(|node| start(&authority, node));
    // A name with a NUL byte has no address, and no name server is asked about it.
    one.set_peer(NodeId(2), PeerAddress { address: format!("\0:{}", two.local_addr().port()) });
    assert!(!reaches(&one, 2, Lane::Control).await);
    two.set_peer(NodeId(1), name_of(one.local_addr()));
    assert!(reaches(&two, 1, Lane::Control).await);
    assert!(reaches(&one, 2, Lane::Control).await);
}

#[tokio::test]
async fn an_address_that_accepts_and_stays_silent_does_not_hide_the_peer() {
    let authority = Authority::new();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let one = authority.start(1, |options| options.connect_timeout = Duration::from_secs(1)).0;
    one.set_peer(NodeId(2), name_of(silent.local_addr().unwrap()));
    one.suggest_address(NodeId(2), listener.local_addr().unwrap());
    let _two = authority.start(2, |options| options.listen = Listen::Bound(listener));
    assert!(!reaches(&one, 2, Lane::Control).await, "the name is tried first");
    while !reaches(&one, 2, Lane::Control).await {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
