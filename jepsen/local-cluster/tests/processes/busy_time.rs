//! The counters of busy time, which `fleetline-bench cores` reads.

use fleetline_local_cluster::{ClusterOptions, LocalCluster, http_get};

#[test]
fn a_replicating_node_reports_the_busy_time_of_its_peer_connections() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 1 }).unwrap();
    let (_, metrics) = http_get(cluster.node(0).addresses().ops, "/metrics").unwrap();
    let series = "fleetline_peer_busy_microseconds_total{lane=\"control\"} ";
    let value = metrics.lines().find_map(|line| line.strip_prefix(series));
    assert!(value.is_some_and(|value| value != "0"), "{metrics}");
}
