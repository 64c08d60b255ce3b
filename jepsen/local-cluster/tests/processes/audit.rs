//! The audit log survives the loss of the node that has written it.

use fleetline_local_cluster::{ClusterOptions, LocalCluster, http_get};
use serde_json::Value;

/// Creates a device at a node, and returns its ID. On a slow machine, the node may answer before the entry is replicated. It
/// counts that, and then another device is created.
fn create_device(cluster: &mut LocalCluster, node: u64) -> String {
    let place = cluster.place_of(node).unwrap();
    let addresses = cluster.node(place).addresses();
    let late = || {
        let (_, metrics) = http_get(addresses.ops, "/metrics").unwrap();
        let line = metrics.lines().find(|line| line.starts_with("fleetline_audit_replication_late_total"));
        line.unwrap().to_owned()
    };
    let replicated = (0..100).map(|number| format!("device-{node}-{number}")).find(|device| {
        let before = late();
        cluster.fleetline(&["device", "create", device, "--https", &addresses.https.to_string()]).unwrap();
        late() == before
    });
    replicated.expect("no entry was replicated in time")
}

/// The node of each entry about a device.
fn nodes_of(output: &str, device: &str) -> Vec<u64> {
    let parse = |line: &str| serde_json::from_str::<Value>(&line[line.find('{')?..]).ok();
    let entries = output.lines().filter_map(parse).filter(|entry| entry["object"] == device);
    entries.map(|entry| entry["node"].as_u64().unwrap()).collect()
}

#[test]
fn an_entry_survives_the_node_that_served_its_request() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 2 }).unwrap();
    cluster.write_endpoints().unwrap();
    cluster.wait_replicated(3).unwrap();
    cluster.wait_control_voters(3).unwrap();
    let at_survivor = create_device(&mut cluster, 2);
    let at_lost = create_device(&mut cluster, 1);
    let lost = cluster.place_of(1).unwrap();
    cluster.node(lost).kill().unwrap();
    std::fs::remove_dir_all(cluster.node(lost).folder()).unwrap();
    cluster.forget(lost);
    cluster.write_endpoints().unwrap();
    cluster.add_node().unwrap();
    cluster.write_endpoints().unwrap();
    let check = |output: &str| {
        assert_eq!([nodes_of(output, &at_lost), nodes_of(output, &at_survivor)], [[1], [2]], "{output}");
    };

    // The lost node's refused requests aren't replicated, so the command fails while that node is a member.
    let output = cluster.fleetline(&["audit", "--json"]).unwrap_err().to_string();
    assert!(output.contains("node 1 didn't answer"), "{output}");
    check(&output);

    cluster.fleetline(&["cluster", "replace", "1", "4"]).unwrap();
    cluster.wait_status(|status| status["nodes"].as_array().is_some_and(|nodes| nodes.len() == 3)).unwrap();
    check(&cluster.fleetline(&["audit", "--json"]).unwrap());
}
