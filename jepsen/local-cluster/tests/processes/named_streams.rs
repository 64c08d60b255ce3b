//! Named streams on real nodes: replication, creation and deletion while a node is down, and a restore.

use fleetline_local_cluster::{ClusterOptions, LocalCluster};
use serde_json::Value;

fn produce(cluster: &LocalCluster, stream: &str, count: &str) {
    let summary = cluster.fleetline(&["stream", "produce", "--stream", stream, "--count", count]).unwrap();
    assert!(summary.starts_with(&format!("ok {count}  failed 0  unknown 0")), "{summary}");
}

/// Waits until the nodes report this many partitions together.
fn wait_for_partitions(cluster: &mut LocalCluster, count: usize) {
    cluster
        .wait_status(|status| status["partitions"].as_array().is_some_and(|all| all.len() == count))
        .unwrap();
}

#[test]
fn streams_are_replicated_deleted_and_restored() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 1 }).unwrap();
    cluster.write_endpoints().unwrap();
    for name in ["kept", "deleted"] {
        cluster.fleetline(&["stream", "create", name, "--partitions", "2"]).unwrap();
    }
    wait_for_partitions(&mut cluster, 5);
    cluster.wait_replicated(3).unwrap();
    produce(&cluster, "kept", "20");
    produce(&cluster, "deleted", "5");

    cluster.node(2).stop().unwrap();
    cluster.fleetline(&["stream", "delete", "deleted", "--yes"]).unwrap();
    cluster.fleetline(&["stream", "create", "late", "--partitions", "1"]).unwrap();
    produce(&cluster, "late", "3");
    cluster.node(2).start(&[]).unwrap();
    cluster.node(2).wait_ready().unwrap();
    wait_for_partitions(&mut cluster, 4);
    cluster.wait_replicated(3).unwrap();

    let place = cluster.root().join("backups").to_str().unwrap().to_owned();
    let made = cluster.fleetline(&["backup", "create", &place]).unwrap();
    assert!(made.contains("5 groups"), "{made}");
    (0..3).for_each(|place| cluster.node(place).kill().unwrap());
    let folder = cluster.node(0).folder().to_owned();
    std::fs::remove_dir_all(&folder).unwrap();
    cluster.fleetline(&["restore", &place, "--data", folder.to_str().unwrap()]).unwrap();
    cluster.forget(2);
    cluster.forget(1);
    cluster.node(0).start(&[]).unwrap();
    cluster.node(0).wait_ready().unwrap();
    cluster.write_endpoints().unwrap();

    produce(&cluster, "kept", "1");
    let read =
        cluster.fleetline(&["stream", "consume", "--stream", "kept", "--json", "--max", "21"]).unwrap();
    let records: Vec<Value> = read.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(records.len(), 21);
    let missing =
        cluster.fleetline(&["stream", "produce", "--stream", "deleted", "--count", "1"]).unwrap_err();
    assert!(missing.to_string().contains("does not exist"), "{missing}");
}
