//! A member whose key file belongs to another cluster.

use fleetline_local_cluster::{ClusterOptions, LocalCluster};

use crate::issue::Issue;

#[test]
fn a_wrong_key_is_reported_until_it_is_replaced() {
    let (mut cluster, _) = LocalCluster::start_together(&ClusterOptions { nodes: 1, partitions: 1 }).unwrap();
    let path = |name: &str| cluster.root().join(name).display().to_string();
    let (key, context) = (path("cluster.key"), path("of-key"));
    let endpoint = cluster.node(0).addresses().client.to_string();
    let log_in_with_key = |cluster: &LocalCluster| {
        cluster.fleetline(&[
            "cluster",
            "context",
            "--cluster-key",
            &key,
            "--endpoints",
            &endpoint,
            "--out",
            &context,
        ])?;
        cluster.fleetline(&["--context", &context, "cluster", "status"])
    };

    std::fs::write(&key, cluster.fleetline(&["cluster", "prepare"]).unwrap()).unwrap();
    let differs = Issue::in_cli(&mut cluster, "cluster-key-differs");
    cluster.fleetline(&["cluster", "health"]).unwrap();
    let refusal = log_in_with_key(&cluster).unwrap_err().to_string();
    assert!(refusal.contains("has another CA than this context"), "{refusal}");
    assert!(cluster.node(0).log().contains("doesn't hold this cluster's CA"));

    std::fs::write(&key, differs.run(&mut cluster, "cluster key", &[])).unwrap();
    differs.wait_end(&mut cluster);
    log_in_with_key(&cluster).unwrap();

    std::fs::write(&key, "").unwrap();
    let emptied = Issue::in_cli(&mut cluster, "cluster-key-differs");
    std::fs::write(&key, emptied.run(&mut cluster, "cluster key", &[])).unwrap();
    emptied.wait_end(&mut cluster);
}
