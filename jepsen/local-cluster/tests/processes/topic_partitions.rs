//! The partitions of MQTT topics, which real nodes create on demand or at their start.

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

#[test]
fn the_option_creates_64_topic_partitions_and_cannot_change_them() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 1, partitions: 1 }).unwrap();
    cluster.write_endpoints().unwrap();
    let file = cluster.root().join("node.toml");
    for count in [64, 8] {
        std::fs::write(&file, format!("topic_partitions = {count}")).unwrap();
        cluster.node(0).stop().unwrap();
        cluster.node(0).start(&["--config", file.to_str().unwrap()]).unwrap();
        cluster.node(0).wait_ready().unwrap();
        cluster
            .wait_status(|status| status["partitions"].as_array().is_some_and(|all| all.len() == 65))
            .unwrap();
        cluster.fleetline(&["mqtt", "publish", "plant/valve", "open"]).unwrap();
    }
    while !cluster.node(0).log().contains("topic_partitions = 8 changes nothing: the hub has 64") {
        cluster.node(0).check_alive().unwrap();
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
}
