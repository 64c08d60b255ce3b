//! Failures of outside services appear in `cluster health` and `cluster status --check`, and end with their repair.

use std::net::TcpListener;
use std::time::Duration;

use fleetline_local_cluster::{ClusterOptions, LocalCluster};
use serde_json::json;

const ISSUES: [&str; 2] = ["bridge-down", "oidc-unreachable"];

fn wait_for_health(cluster: &LocalCluster, is_expected: impl Fn(&str) -> bool) {
    let health =
        || cluster.fleetline(&["cluster", "health", "--json"]).unwrap_or_else(|error| error.to_string());
    while !is_expected(&health()) {
        std::thread::sleep(Duration::from_millis(500));
    }
}

#[test]
fn a_dead_bridge_and_an_unreachable_provider_are_reported() {
    let cluster = LocalCluster::start(&ClusterOptions { nodes: 1, partitions: 1 }).unwrap();
    // It accepts connections, but never answers.
    let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = frozen.local_addr().unwrap();
    let set = |words: &[&str]| cluster.fleetline(&[&["hub", "settings", "set"], words].concat()).unwrap();
    let bridge = json!({ "address": format!("mqtt://{address}"), "to": [{ "filter": "site/#" }] });
    set(&["mqtt-bridges", &format!("plant={bridge}")]);
    set(&["oidc", &format!("issuer=http://{address}/realm")]);

    wait_for_health(&cluster, |health| ISSUES.iter().all(|id| health.contains(id)));
    let status = cluster.fleetline(&["cluster", "status", "--check"]).unwrap_err().to_string();
    assert!(status.contains("degraded: the MQTT bridge plant is down"), "{status}");

    set(&["mqtt-bridges", "--remove", "plant"]);
    set(&["oidc", "--remove", "issuer"]);
    wait_for_health(&cluster, |health| {
        health.contains("findings") && !ISSUES.iter().any(|id| health.contains(id))
    });
}
