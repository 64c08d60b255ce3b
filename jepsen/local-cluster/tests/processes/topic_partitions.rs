//! The partitions of MQTT topics, which real nodes create on demand.

use fleetline_local_cluster::{ClusterOptions, LocalCluster};

#[test]
fn topics_that_are_created_while_a_node_is_down_have_three_voters() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 3 }).unwrap();
    cluster.write_endpoints().unwrap();
    cluster.wait_replicated(3).unwrap();
    cluster.node(2).stop().unwrap();
    cluster.fleetline(&["mqtt", "publish", "plant/valve", "open"]).unwrap();
    cluster
        .wait_status(|status| {
            let has_three =
                |partition: &serde_json::Value| partition["voters"].as_array().map(Vec::len) == Some(3);
            status["partitions"].as_array().is_some_and(|all| all.len() == 6 && all.iter().all(has_three))
        })
        .unwrap();
}
