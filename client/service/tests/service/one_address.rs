//! A client that reaches only a load balancer. The addresses that the nodes advertise drop every packet.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use fleetline_client::model::ClusterChange;
use fleetline_client::{Client, ClientError, HubError, NodeId, PartitionId};
use tokio::net::UdpSocket;
use tokio::time::timeout;

use crate::integration::backlog::NEVER;
use crate::integration::fake::Fault;
use crate::integration::faults::{LONG, small_batches};
use crate::integration::nodes::Nodes;
use crate::integration::produce::{numbers, read_all, send_numbers};

/// Gives each new flow to the next backend.
pub async fn balance(front: Arc<UdpSocket>, backends: Vec<SocketAddr>) {
    let mut flows = BTreeMap::new();
    let mut packet = [0; 2048];
    while let Ok((length, client)) = front.recv_from(&mut packet).await {
        let backend = backends[flows.len() % backends.len()];
        if let Entry::Vacant(flow) = flows.entry(client) {
            let back = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
            back.connect(backend).await.unwrap();
            flow.insert(back.clone());
            let front = front.clone();
            tokio::spawn(async move {
                let mut packet = [0; 2048];
                while let Ok(length) = back.recv(&mut packet).await {
                    drop(front.send_to(&packet[..length], client).await);
                }
            });
        }
        drop(flows[&client].send(&packet[..length]).await);
    }
}

/// Makes all nodes advertise addresses that drop every packet.
async fn hide(nodes: &Nodes) {
    for node in &nodes.nodes {
        let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        nodes.store.set_node(node.id, silent.local_addr().unwrap());
        tokio::spawn(async move { while silent.recv(&mut [0]).await.is_ok() {} });
    }
}

/// Hides all nodes, and connects through a load balancer for the nodes `backends`.
async fn outside(nodes: &Nodes, backends: &[usize], identity: &(String, String)) -> Client {
    hide(nodes).await;
    let front = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
    let mut options = nodes.options(Some(identity));
    options.endpoints = vec![front.local_addr().unwrap().to_string()];
    // No request succeeds if the client waits for a silent address to time out.
    options.connect_timeout = 2 * LONG;
    options.request_timeout = LONG;
    tokio::spawn(balance(front, backends.iter().map(|id| nodes.nodes[id - 1].address).collect()));
    Client::connect(options).await.unwrap()
}

#[tokio::test]
async fn records_are_stored_once_and_in_order_when_the_leader_is_killed() {
    let mut nodes = Nodes::start(3, 1);
    let client = outside(&nodes, &[3], &nodes.authority.client).await;
    let producer = small_batches(&client, LONG);
    nodes.store.script([Fault::StoreThenUnknown, Fault::LoseThenUnknown]);
    send_numbers(&producer, "d", 0..10).await;
    nodes.store.script([Fault::StoreThenHang, Fault::StoreThenHang, Fault::HangThenStore]);
    let before = nodes.store.appends();
    let sending = tokio::spawn(async move { send_numbers(&producer, "d", 10..1000).await });
    nodes.store.wait_appends(|appends| appends >= before + 4).await;
    let killed = tokio::task::spawn_blocking(move || {
        nodes.kill(1);
        nodes.store.set_leader(Some(NodeId(2)));
        nodes.store.release();
        nodes
    });
    let _nodes = killed.await.unwrap();
    sending.await.unwrap();
    assert_eq!(numbers(&read_all(&client, 0, 1000).await), (0..1000).collect::<Vec<_>>());
}

/// The other node can't answer for the connection, and no timeout of the client ends the wait.
#[tokio::test]
async fn calls_continue_when_the_load_balancer_moves_their_flows() {
    let nodes = Nodes::start(2, 1);
    hide(&nodes).await;
    let front = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
    let mut options = nodes.options(Some(&nodes.authority.client));
    options.endpoints = vec![front.local_addr().unwrap().to_string()];
    (options.request_timeout, options.idle_timeout) = (2 * NEVER, 2 * NEVER);
    let first = tokio::spawn(balance(front.clone(), vec![nodes.nodes[0].address]));
    let admin = Client::connect(options).await.unwrap().admin();
    admin.checkpoint(PartitionId(0), "g").await.unwrap();
    first.abort();
    tokio::spawn(balance(front, vec![nodes.nodes[1].address]));
    timeout(NEVER, admin.checkpoint(PartitionId(0), "g")).await.expect("the call stalls").unwrap();
}

#[tokio::test]
async fn a_client_does_not_gain_the_permissions_of_the_forwarding_node() {
    let nodes = Nodes::start(2, 1);
    let drain = ClusterChange::Drain { node: NodeId(2), fewer_replicas: false };
    let client = outside(&nodes, &[2], &nodes.authority.client).await;
    let refused = client.admin().change(drain.clone()).await;
    assert!(matches!(refused, Err(ClientError::Hub(HubError::Forbidden(_)))), "{refused:?}");
    assert_ne!(nodes.directory.lookups.load(Ordering::Relaxed), 0);
    outside(&nodes, &[2], &nodes.authority.admin).await.admin().change(drain.clone()).await.unwrap();
    assert_eq!(nodes.store.changes(), [drain]);
}

/// The leader returns at another address while its advertised address stays the same, as with a cached answer from DNS.
#[tokio::test]
async fn a_node_whose_address_stops_working_is_reached_through_another_node() {
    let mut nodes = Nodes::start(2, 1);
    let mut options = nodes.options(Some(&nodes.authority.client));
    options.endpoints = vec![nodes.nodes[1].address.to_string()];
    let client = Client::connect(options).await.unwrap();
    let producer = small_batches(&client, LONG);
    send_numbers(&producer, "d", 0..10).await;
    let moved = tokio::task::spawn_blocking(move || {
        let advertised = nodes.nodes[0].address;
        nodes.kill(1);
        nodes.launch(NodeId(1), "127.0.0.1:0".parse().unwrap());
        nodes.store.set_node(NodeId(1), advertised);
        nodes
    });
    let _nodes = moved.await.unwrap();
    send_numbers(&producer, "d", 10..20).await;
    assert_eq!(numbers(&read_all(&client, 0, 20).await), (0..20).collect::<Vec<_>>());
}
