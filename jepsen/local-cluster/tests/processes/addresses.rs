//! Nodes with wrong addresses, and clusters that move.

use fleetline_local_cluster::{ClusterOptions, LocalCluster, NodeAddresses, http_get};
use serde_json::Value;

fn lists(status: &Value, place: usize, addresses: NodeAddresses) -> bool {
    let node = &status["nodes"][place];
    node["alive"] == true
        && node["client_address"] == addresses.client.to_string()
        && node["peer_address"] == addresses.peer.to_string()
}

#[test]
fn a_wrong_advertised_address_is_reported_and_can_be_corrected() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 1 }).unwrap();
    let addresses = cluster.node(2).addresses();
    cluster.node(2).stop().unwrap();
    cluster.node(2).start(&["--advertise", "127.0.0.99"]).unwrap();
    let named = format!("advertised address 127.0.0.99:{}", addresses.peer.port());
    cluster.wait_status(|status| status["verdict"].to_string().contains(&named)).unwrap();
    let (_, health) = http_get(addresses.ops, "/health").unwrap();
    assert!(health.contains("address-unreachable") && health.contains("options advertise"), "{health}");

    cluster.node(2).stop().unwrap();
    cluster.node(2).start(&[]).unwrap();
    cluster.node(2).wait_ready().unwrap();
    cluster.wait_status(|status| lists(status, 2, addresses) && status["state"] == "available").unwrap();
}

/// The cluster was formed with tokens. Its only seed is node 1, and node 3 takes the addresses of node 2.
#[test]
fn a_cluster_moves_with_one_seed() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 1 }).unwrap();
    let moved = [NodeAddresses::free().unwrap(), NodeAddresses::free().unwrap(), cluster.node(1).addresses()];
    for (place, addresses) in moved.into_iter().enumerate() {
        cluster.node(place).stop().unwrap();
        cluster.node(place).set_addresses(addresses);
    }
    for place in 0..3 {
        cluster.node(place).start(&["--seeds", &moved[0].client.to_string()]).unwrap();
    }
    (0..3).for_each(|place| cluster.node(place).wait_ready().unwrap());
    cluster.renew_context(1).unwrap();
    cluster.wait_status(|status| (0..3).all(|place| lists(status, place, moved[place]))).unwrap();
    cluster.fleetline(&["stream", "produce", "--count", "3"]).unwrap();
}
