//! Nodes whose names don't resolve, as in a container network with stale DNS, and a client outside that network.

use std::path::Path;
use std::time::Duration;

use fleetline_local_cluster::{ClusterOptions, LocalCluster};

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[test]
fn a_cluster_works_through_one_address() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 3 }).unwrap();
    // After this rolling restart, the nodes find these two only by the addresses that they have exchanged.
    for place in [1, 2] {
        let node = cluster.node(place);
        node.stop().unwrap();
        node.start(&["--advertise", &format!("pod-{place}.invalid"), "--hub-name", "localhost"]).unwrap();
        node.wait_ready().unwrap();
    }
    let entry = format!("localhost:{}", cluster.node(0).addresses().client.port());
    std::fs::write(cluster.context().join("endpoints"), &entry).unwrap();
    cluster.wait_status(|status| status["nodes"][2]["client_address"].to_string().contains("pod-2")).unwrap();
    for partition in ["0", "1", "2"] {
        cluster.fleetline(&["cluster", "transfer-leader", partition, "pod-2"]).unwrap();
    }
    cluster
        .wait_status(|status| {
            status["nodes"][2]["leads"].as_u64() > Some(0) && status["nodes"][2]["alive"] == true
        })
        .unwrap();

    cluster.fleetline(&["stream", "produce", "--count", "300"]).unwrap();
    let reader = cluster.root().join("reader");
    cluster.fleetline(&["client", "create", "reader", "--read", "--folder", text(&reader)]).unwrap();
    assert!(std::fs::read_to_string(reader.join("endpoints")).unwrap().starts_with(&entry));
    let as_reader =
        |words: &[&str]| cluster.fleetline(&[&["--context", text(&reader), "stream"], words].concat());
    let read = as_reader(&["consume", "--group", "g", "--json", "--max", "300"]).unwrap();
    assert_eq!(read.lines().count(), 300);
    as_reader(&["produce", "--count", "300"]).unwrap_err();
    let status: serde_json::Value =
        serde_json::from_str(&cluster.fleetline(&["cluster", "status", "--json"]).unwrap()).unwrap();
    let ends = status["partitions"].as_array().unwrap().iter().map(|one| one["end"].as_u64().unwrap());
    assert!(ends.sum::<u64>() <= 300, "a reader has written: {status}");
    cluster.fleetline(&["backup", "create", text(&cluster.root().join("backups"))]).unwrap();
    cluster.fleetline(&["device", "create", "pump-7"]).unwrap();

    cluster.node(1).kill().unwrap();
    let health = cluster.fleetline(&["cluster", "health"]).unwrap_err().to_string();
    assert!(health.contains("node 2 (pod-1) is down"), "{health}");
    while !cluster.node(0).log().contains("peer is down node=n2 node_name=pod-1") {
        std::thread::sleep(Duration::from_millis(100));
    }
    let shrink = ["cluster", "shrink", "--keep", "1,pod-2", "--fewer-replicas", "--wait", "1s"];
    let refused = cluster.fleetline(&shrink).unwrap_err().to_string();
    assert!(refused.contains("nothing was changed, because node 2 (pod-1) is down"), "{refused}");
}
