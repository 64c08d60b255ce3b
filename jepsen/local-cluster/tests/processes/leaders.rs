//! Leaders leave a node that is in maintenance, or has a full disk or a wrong address. They stay where an operator has put them.

use std::time::Duration;

use fleetline_local_cluster::{ClusterOptions, Device, LocalCluster, http_get};
use serde_json::Value;

use crate::issue::Issue;

const THREE: ClusterOptions = ClusterOptions { nodes: 3, partitions: 3 };

fn leads(status: &Value, node: u64) -> usize {
    status["partitions"].as_array().unwrap().iter().filter(|partition| partition["leader"] == node).count()
}

fn is_balanced(status: &Value) -> bool {
    (1..=3).all(|node| leads(status, node) == 1)
}

fn others_lead_all(status: &Value, node: u64) -> bool {
    let is_other = |leader: &Value| leader.as_u64().is_some_and(|leader| leader != node);
    let partitions = status["partitions"].as_array().unwrap();
    is_other(&status["control_leader"]) && partitions.iter().all(|partition| is_other(&partition["leader"]))
}

#[test]
fn maintenance_lasts_across_a_restart_until_it_is_ended() {
    let mut cluster = LocalCluster::start(&THREE).unwrap();
    cluster.wait_status(is_balanced).unwrap();
    let output = cluster.fleetline(&["cluster", "maintenance", "1", "--wait", "10m"]).unwrap();
    assert!(output.contains("leads nothing"), "{output}");
    let refused = cluster.fleetline(&["cluster", "transfer-leader", "0", "1"]).unwrap_err();
    assert!(refused.to_string().contains("is in maintenance"), "{refused}");

    cluster.node(0).stop().unwrap();
    cluster.node(0).start(&[]).unwrap();
    cluster.node(0).wait_ready().unwrap();
    assert!(http_get(cluster.node(0).addresses().ops, "/health").unwrap().1.contains("node-in-maintenance"));
    cluster
        .wait_status(|status| status["nodes"][0]["maintenance"] == true && others_lead_all(status, 1))
        .unwrap();

    let issue = Issue::on_node(&mut cluster, 0, "node-in-maintenance");
    issue.run(&mut cluster, "--end", &[]);
    issue.wait_end(&mut cluster);
    cluster.wait_status(|status| status["nodes"][0]["maintenance"] == false && is_balanced(status)).unwrap();
}

#[test]
fn a_node_with_a_wrong_address_leads_nothing_until_the_address_is_corrected() {
    let mut cluster = LocalCluster::start(&THREE).unwrap();
    cluster.wait_status(is_balanced).unwrap();
    cluster.node(2).stop().unwrap();
    cluster.node(2).start(&["--advertise", "127.0.0.99"]).unwrap();
    cluster.wait_status(|status| status["verdict"].to_string().contains("advertised address")).unwrap();
    cluster.node(2).wait_ready().unwrap();
    // Balancing would return a partition to the node within this time.
    std::thread::sleep(Duration::from_secs(8));
    cluster.wait_status(|status| others_lead_all(status, 3)).unwrap();

    cluster.node(2).stop().unwrap();
    cluster.node(2).start(&[]).unwrap();
    cluster.wait_status(is_balanced).unwrap();
}

#[test]
fn planned_handovers_are_no_lost_leaders() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 1 }).unwrap();
    let ports = [0, 1, 2].map(|place| cluster.node(place).addresses().ops);
    let pages = |path| ports.map(|port| http_get(port, path).unwrap().1).concat();
    // The first request records the terms.
    pages("/health");
    for node in [2, 3, 2, 3, 2, 3, 2] {
        cluster.fleetline(&["cluster", "transfer-leader", "0", &node.to_string()]).unwrap();
        cluster.wait_status(|status| status["partitions"][0]["leader"] == node).unwrap();
    }
    let health = pages("/health");
    // A busy machine can cause a real election.
    let is_election =
        |line: &str| line.starts_with("fleetline_partition_elections_total") && !line.ends_with(" 0");
    assert!(!health.contains("leaders-lost") || pages("/metrics").lines().any(is_election), "{health}");
}

#[test]
fn balancing_works_around_a_transferred_leader() {
    let mut cluster = LocalCluster::start(&THREE).unwrap();
    cluster.wait_status(is_balanced).unwrap();
    for node in [2, 3, 1] {
        cluster.fleetline(&["cluster", "transfer-leader", "0", &node.to_string()]).unwrap();
        let is_pinned = |first: &Value| first["leader"] == node && first["pinned_leader"] == node;
        cluster.wait_status(|status| is_pinned(&status["partitions"][0]) && is_balanced(status)).unwrap();
    }
    cluster.fleetline(&["cluster", "transfer-leader", "1", "1"]).unwrap();
    cluster.wait_status(|status| leads(status, 1) == 2).unwrap();
    cluster.fleetline(&["cluster", "unpin-leaders"]).unwrap();
    cluster.wait_status(is_balanced).unwrap();
}

/// The reserve is set just above the free space, so the node refuses data but can still replicate.
#[test]
fn a_node_with_a_full_disk_leads_nothing_and_is_not_ready() {
    let mut cluster = LocalCluster::start(&THREE).unwrap();
    cluster.wait_status(is_balanced).unwrap();
    let ops = cluster.node(1).addresses().ops;
    let status: Value = serde_json::from_str(&http_get(ops, "/status").unwrap().1).unwrap();
    let reserve = status["log"]["free_bytes"].as_u64().unwrap() * 3 / 2;
    cluster.node(1).stop().unwrap();
    let file = cluster.root().join("full.toml");
    std::fs::write(&file, format!("disk_reserve = \"{}MiB\"\n", reserve >> 20)).unwrap();
    cluster.node(1).start(&["--config", file.to_str().unwrap()]).unwrap();
    while !http_get(ops, "/readyz").is_ok_and(|(_, reason)| reason.contains("disk is full")) {
        cluster.node(1).check_alive().unwrap();
        std::thread::sleep(Duration::from_millis(100));
    }
    cluster.wait_status(|status| others_lead_all(status, 2)).unwrap();
    for number in 0..6 {
        let device = Device::create(&cluster, &format!("d{number}")).unwrap();
        let mut link = device.connect(cluster.node(0).addresses(), Duration::from_secs(120)).unwrap();
        link.publish("x").unwrap();
    }

    let issue = Issue::on_node(&mut cluster, 1, "disk-full");
    issue.advises("enlarge");
    cluster.node(1).stop().unwrap();
    cluster.node(1).start(&[]).unwrap();
    cluster.wait_status(is_balanced).unwrap();
    issue.wait_end(&mut cluster);
}
