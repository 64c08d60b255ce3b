//! Failures of outside services, and nodes that aren't ready, appear in the health reports until their repair.

use std::net::TcpListener;
use std::time::Duration;

use fleetline_local_cluster::{ClusterOptions, LocalCluster, http_get};
use serde_json::json;

use crate::issue::Issue;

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

#[test]
fn a_node_is_reported_while_it_is_not_ready() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 1 }).unwrap();
    let ops = cluster.node(0).addresses().ops;
    let page = |path| http_get(ops, path).unwrap();
    // A node that leads alone would stay ready.
    cluster.wait_status(|status| status["partitions"][0]["voters"][2].is_u64()).unwrap();
    (1..3).for_each(|place| cluster.node(place).kill().unwrap());
    while page("/readyz").0 == 200 {
        std::thread::sleep(Duration::from_millis(200));
    }
    assert!(page("/health").1.contains("node-not-ready"));
    let issue = Issue::on_node(&mut cluster, 0, "node-not-ready");
    issue.advises("resolve the other health issues");

    (1..3).for_each(|place| cluster.node(place).start(&[]).unwrap());
    cluster.node(0).wait_ready().unwrap();
    assert!(!page("/health").1.contains("node-not-ready"));
    issue.wait_end(&mut cluster);
}
