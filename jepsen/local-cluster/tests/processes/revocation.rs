//! A node accepts the keys of policies and client certificates only while a majority confirms its settings.

use fleetline_local_cluster::{ClusterOptions, LocalCluster};

use crate::issue::Issue;

/// Node 3 misses a revocation, and no peer runs when it wakes up.
#[test]
fn a_node_that_missed_a_revocation_refuses_the_credential() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 1 }).unwrap();
    cluster.wait_control_voters(3).unwrap();
    let nodes = [0, 1, 2].map(|place| cluster.node(place).addresses());
    let connection_string = |cluster: &LocalCluster, policy: &str| {
        cluster.fleetline(&["connection-string", "--policy", policy]).unwrap().trim().to_owned()
    };
    let owner = connection_string(&cluster, "iothubowner");
    let revoked = connection_string(&cluster, "service");
    let run = |cluster: &LocalCluster, place: usize, caller: &str, words: &[&str]| {
        let https = nodes[place].https.to_string();
        let words = [words, &["--connection-string", caller, "--https", &https]].concat();
        cluster.fleetline(&words).map_err(|error| error.to_string())
    };
    let list = ["device", "list"];
    run(&cluster, 2, &revoked, &list).unwrap();
    let laptop = cluster.context().with_file_name("laptop").display().to_string();
    cluster.fleetline(&["client", "create", "laptop", "--admin", "--folder", &laptop]).unwrap();
    std::fs::write(format!("{laptop}/endpoints"), nodes[2].client.to_string()).unwrap();
    let status = |cluster: &LocalCluster, context: &str| {
        cluster.fleetline(&["cluster", "status", "--context", context])
    };
    status(&cluster, &laptop).unwrap();

    cluster.node(2).pause_and_wait().unwrap();
    cluster
        .wait_status(|status| status["control_leader"].as_u64().is_some_and(|leader| leader != 3))
        .unwrap();
    run(&cluster, 0, &owner, &["hub", "settings", "set", "policies", "--remove", "service"]).unwrap();
    (0..2).for_each(|place| cluster.node(place).pause_and_wait().unwrap());
    cluster.node(2).resume().unwrap();
    // The node may or may not find the revocation among the packets that were sent during the pause. A valid key shows that it
    // needs the lease in both cases.
    let refusal = run(&cluster, 2, &revoked, &list).unwrap_err();
    assert!(
        is_unknown_key(&refusal) || refusal.contains("must confirm this node's credentials"),
        "{refusal}"
    );
    let refusal = run(&cluster, 2, &owner, &list).unwrap_err();
    assert!(refusal.contains("must confirm this node's credentials"), "{refusal}");

    let issue = Issue::on_node(&mut cluster, 2, "settings-unconfirmed");
    issue.advises("start the nodes that are down");
    // The node can't know whether this certificate was revoked.
    let refusal = status(&cluster, &laptop).unwrap_err().to_string();
    assert!(refusal.contains("only on the hub's own machines"), "{refusal}");
    let own = cluster.node(2).folder().join("client").display().to_string();
    let shown = status(&cluster, &own).unwrap();
    assert!(shown.contains("no majority of the control group confirms its settings"), "{shown}");
    // One peer is enough to get the new settings.
    cluster.node(1).resume().unwrap();
    issue.wait_end(&mut cluster);
    run(&cluster, 2, &owner, &["hub", "settings", "show", "limits"]).unwrap();
    let refusal = run(&cluster, 2, &revoked, &list).unwrap_err();
    assert!(is_unknown_key(&refusal), "{refusal}");
}

/// `IotHubUnauthorizedAccess` would mean a valid key without the permission.
fn is_unknown_key(refusal: &str) -> bool {
    refusal.contains("IotHubUnauthorized") && !refusal.contains("IotHubUnauthorizedAccess")
}
