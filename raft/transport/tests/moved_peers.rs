//! Peers are found although their configured address leads somewhere else. `localhost` stands in for a stale name.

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

fn advertising(authority: &Authority, node: u64, address: impl ToString) -> Arc<TcpTransport> {
    authority.start(node, |options| options.advertised = Some(address.to_string())).0
}

fn address_of(node: &TcpTransport) -> PeerAddress {
    PeerAddress { address: node.local_addr().to_string() }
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
    let [one, two] = [1, 2].map(|node| advertising(&authority, node, "localhost"));
    one.set_peer(NodeId(2), name_of(two.local_addr()));
    assert!(reaches(&one, 2, Lane::Control).await);
    // Without a port the lookup fails before any name server is asked.
    one.set_peer(NodeId(2), PeerAddress { address: "localhost".to_owned() });
    assert!(reaches(&one, 2, Lane::Bulk).await);
}

#[tokio::test]
async fn a_peer_that_connects_is_found_where_it_listens() {
    let authority = Authority::new();
    let [one, two] = [1, 2].map(|node| advertising(&authority, node, "\0:1"));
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

#[tokio::test]
async fn two_nodes_that_know_only_a_third_find_each_other() {
    let authority = Authority::new();
    let [one, two, three] = [1, 2, 3].map(|node| start(&authority, node));
    for node in [&two, &three] {
        node.set_peer(NodeId(1), address_of(&one));
        assert!(reaches(node, 1, Lane::Control).await);
    }
    // An outdated IP address doesn't hide the announced address.
    three.set_peer(NodeId(2), address_of(&one));
    assert!(reaches(&three, 2, Lane::Control).await);
    assert!(two.has_connection_from(NodeId(3)) && !two.has_connection_to(NodeId(3)));
    assert!(reaches(&two, 3, Lane::Control).await && reaches(&one, 2, Lane::Control).await);
    assert!(two.reaches_advertised_address(NodeId(3)).await);
}

#[tokio::test]
async fn a_node_that_advertises_the_address_of_another_node_is_found_and_noticed() {
    let authority = Authority::new();
    let [one, three] = [1, 3].map(|node| start(&authority, node));
    let two = advertising(&authority, 2, three.local_addr());
    two.set_peer(NodeId(1), address_of(&one));
    assert!(reaches(&two, 1, Lane::Control).await);
    assert!(reaches(&one, 2, Lane::Control).await);
    assert!(!one.reaches_advertised_address(NodeId(2)).await);
}
