//! Nodes that all start with the same arguments.

use std::time::Duration;

use fleetline_local_cluster::{ClusterOptions, LocalCluster, NodeProcess, http_get};
use serde_json::Value;

use crate::trust::rotate_ca;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

fn wait_for_log(node: &mut NodeProcess, text: &str, count: usize) {
    while node.log().matches(text).count() < count {
        node.check_alive().unwrap();
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Three empty nodes become one cluster, whichever starts first. One that comes back without its disk, with the same
/// arguments, finds the others and takes its own place again, also after the cluster's CA was replaced.
#[test]
fn nodes_that_start_the_same_way() {
    let (mut cluster, arguments) =
        LocalCluster::start_together(&ClusterOptions { nodes: 3, partitions: 2 }).unwrap();
    cluster.fleetline(&["device", "create", "pump-7"]).unwrap();
    let nodes = |status: &serde_json::Value| -> Vec<u64> {
        let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
        nodes.iter().filter_map(|node| node["node"].as_u64()).collect()
    };
    cluster.wait_status(|status| nodes(status) == [1, 2, 3]).unwrap();

    // The first seed, which would begin a cluster if the others were as empty.
    let place = cluster.place_of(1).unwrap();
    rotate_ca(&mut cluster, (place + 1) % 3);
    let key = cluster.fleetline(&["cluster", "key"]).unwrap();
    let key_file = cluster.root().join("cluster.key");
    let first = cluster.node(place);
    first.kill().unwrap();
    std::fs::remove_dir_all(first.folder()).unwrap();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();

    // With the former key it waits and says why. SIGTERM ends the wait, and so does a new key in the file.
    let advice = "`fleetline cluster key` prints the current key";
    first.start(&words).unwrap();
    wait_for_log(first, advice, 1);
    first.stop().unwrap();
    assert!(first.log().contains("stopped before the node had started"), "{}", first.log());
    let earlier = first.log().matches(advice).count();
    first.start(&words).unwrap();
    wait_for_log(first, advice, earlier + 1);
    std::fs::write(key_file, key).unwrap();

    first.wait_ready().unwrap();
    let status: Value = serde_json::from_str(&http_get(first.addresses().ops, "/status").unwrap().1).unwrap();
    let partitions = status["partitions"].as_array().unwrap();
    let voters = partitions.iter().map(|partition| &partition["voters"]).chain([&status["control_voters"]]);
    let votes: Vec<bool> = voters.map(|voters| voters.as_array().unwrap().contains(&4.into())).collect();
    assert_eq!(votes, [true; 3], "a ready node votes in all groups: {status}");
    cluster.wait_status(|status| nodes(status) == [2, 3, 4]).unwrap();
    cluster.wait_replicated(3).unwrap();
    cluster.fleetline(&["device", "show", "pump-7"]).unwrap();
}

/// The third seed dies while the first creates the cluster. The other two start without it, and both vote.
#[test]
fn the_first_seed_is_never_ready_alone() {
    let (mut cluster, arguments) =
        LocalCluster::start_together(&ClusterOptions { nodes: 3, partitions: 2 }).unwrap();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    for place in 0..3 {
        cluster.node(place).kill().unwrap();
        std::fs::remove_dir_all(cluster.node(place).folder()).unwrap();
    }
    (0..3).for_each(|place| cluster.node(place).start(&words).unwrap());
    while !cluster.node(0).folder().join("node.json").exists() {
        cluster.node(0).check_alive().unwrap();
        std::thread::sleep(POLL_INTERVAL / 10);
    }
    cluster.node(2).kill().unwrap();

    let first = cluster.node(0);
    first.wait_ready().unwrap();
    let page = |path| http_get(first.addresses().ops, path).unwrap().1;
    let status: Value = serde_json::from_str(&page("/status")).unwrap();
    let partitions = status["partitions"].as_array().unwrap();
    let voters = partitions.iter().map(|partition| &partition["voters"]).chain([&status["control_voters"]]);
    let are_several: Vec<bool> = voters.map(|voters| voters.as_array().unwrap().len() > 1).collect();
    assert_eq!(are_several, [true; 3], "{status}");
    while !["too-few-replicas", "node-away"].iter().any(|id| page("/health").contains(id)) {
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// In a new installation, nodes dial each other before all of them listen. Only the loss of a peer is a warning.
#[test]
fn a_peer_that_has_not_started_yet_causes_no_warning() {
    const UNREACHED: &str = "peer can't be reached";
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 1, partitions: 1 }).unwrap();
    cluster.add_node().unwrap();
    cluster.node(1).kill().unwrap();
    let node = cluster.node(0);
    wait_for_log(node, &format!("WARN {UNREACHED}"), 1);
    node.kill().unwrap();

    let earlier = node.log().matches(UNREACHED).count();
    node.start(&[]).unwrap();
    wait_for_log(node, UNREACHED, earlier + 1);
    let log = node.log();
    let first = log.lines().filter(|line| line.contains(UNREACHED)).nth(earlier).unwrap();
    assert!(first.contains(" INFO "), "{first}");
}
