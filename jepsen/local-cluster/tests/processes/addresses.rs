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
    let peer = cluster.node(0).addresses().ops;
    cluster.wait_status(|_| http_get(peer, "/health").unwrap().1.contains(&named)).unwrap();

    cluster.node(2).stop().unwrap();
    cluster.node(2).start(&[]).unwrap();
    cluster.node(2).wait_ready().unwrap();
    cluster.wait_status(|status| lists(status, 2, addresses) && status["state"] == "available").unwrap();
}

#[test]
fn local_commands_reach_a_node_whose_name_does_not_resolve() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 1, partitions: 1 }).unwrap();
    let node = cluster.node(0);
    node.stop().unwrap();
    let mut addresses = node.addresses();
    addresses.client.set_ip([127, 0, 0, 2].into());
    addresses.https.set_ip([127, 0, 0, 3].into());
    node.set_addresses(addresses);
    node.start(&["--advertise", "hub.invalid", "--hub-name", "hub.invalid"]).unwrap();
    node.wait_ready().unwrap();
    let context = node.folder().join("client").display().to_string();
    let backups = cluster.root().join("backups").display().to_string();
    for words in [&["cluster", "health"][..], &["device", "create", "pump"], &["backup", "create", &backups]]
    {
        cluster.fleetline(&[&["--context", &context], words].concat()).unwrap();
    }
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
