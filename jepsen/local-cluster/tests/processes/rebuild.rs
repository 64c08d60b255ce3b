//! When the replicas of a node that is down are rebuilt: only where there is room, and not during its maintenance.

use fleetline_local_cluster::{ClusterOptions, Layout, LocalCluster, Place, fleetline_binary};
use serde_json::Value;
use tempfile::TempDir;

fn start(nodes: usize, partitions: u32) -> (LocalCluster, TempDir) {
    let root = tempfile::tempdir().unwrap();
    let enter = ["env", "FLEETLINE_DEAD_AFTER=10s"].map(str::to_owned).to_vec();
    let place = |n: usize| Place { enter: enter.clone(), ..Place::plain(root.path().join(format!("n{n}"))) };
    let layout =
        Layout { places: (1..=5).map(place).collect(), ..Layout::plain(fleetline_binary().unwrap()) };
    let cluster = LocalCluster::start_at(&ClusterOptions { nodes, partitions }, layout).unwrap();
    cluster.write_endpoints().unwrap();
    (cluster, root)
}

fn status(cluster: &LocalCluster) -> Value {
    serde_json::from_str(&cluster.fleetline(&["cluster", "status", "--json"]).unwrap()).unwrap()
}

fn voters(status: &Value) -> Vec<Vec<u64>> {
    let partitions = status["partitions"].as_array().unwrap().iter();
    partitions.map(|partition| serde_json::from_value(partition["voters"].clone()).unwrap()).collect()
}

/// The health issues and notices, with their remedies.
fn health(status: &Value) -> String {
    format!("{}{}", status["verdict"], status["notices"])
}

fn wait_for_issue(cluster: &mut LocalCluster, parts: &[&str]) {
    cluster.wait_status(|status| parts.iter().all(|part| health(status).contains(part))).unwrap();
}

fn wait_for_no_issue(cluster: &mut LocalCluster, part: &str) {
    cluster.wait_status(|status| !health(status).contains(part)).unwrap();
}

/// With a reserve above the free space, the node has no room for replicas but still follows the control group.
fn restart_without_room(cluster: &mut LocalCluster, place: usize) {
    let disk = rustix::fs::statvfs(cluster.root()).unwrap();
    let file = cluster.root().join("full.toml");
    std::fs::write(&file, format!("disk_reserve = \"{}MiB\"\n", (disk.f_bavail * disk.f_frsize) >> 19))
        .unwrap();
    cluster.node(place).stop().unwrap();
    cluster.node(place).start(&["--config", file.to_str().unwrap()]).unwrap();
}

#[test]
fn copies_wait_for_space_until_a_remedy_is_followed() {
    const NOTICE: &str = "after the loss of node 1, 2 or 3, partitions would stay at fewer copies";
    const LOST: &str = "the hub stays at fewer copies without node 3";
    let (mut cluster, _root) = start(3, 1);
    let spare = cluster.add_node().unwrap();
    restart_without_room(&mut cluster, spare);
    wait_for_issue(&mut cluster, &[NOTICE, "add disk space"]);
    cluster.node(spare).stop().unwrap();
    cluster.node(spare).start(&[]).unwrap();
    cluster.node(spare).wait_ready().unwrap();
    wait_for_no_issue(&mut cluster, NOTICE);

    restart_without_room(&mut cluster, spare);
    wait_for_issue(&mut cluster, &[NOTICE]);
    cluster.fleetline(&["cluster", "drain", "3"]).unwrap();
    wait_for_issue(&mut cluster, &["the drain of node 3 waits", "`fleetline cluster undrain 3`"]);
    let refused =
        cluster.fleetline(&["cluster", "decommission", "3", "--wait", "2s"]).unwrap_err().to_string();
    assert!(refused.contains("enough disk space"), "{refused}");
    cluster.fleetline(&["cluster", "undrain", "3"]).unwrap();
    wait_for_no_issue(&mut cluster, "the drain");

    cluster.node(2).stop().unwrap();
    wait_for_issue(&mut cluster, &[LOST, "you can start it instead"]);
    let waiting = status(&cluster);
    assert!(voters(&waiting) == [[1, 2, 3]] && !health(&waiting).contains("rebuilt"), "{waiting}");
    cluster.node(2).start(&[]).unwrap();
    wait_for_no_issue(&mut cluster, LOST);

    // A replacement without room gets no replicas either.
    cluster.node(2).wait_ready().unwrap();
    cluster.node(2).stop().unwrap();
    cluster.fleetline(&["cluster", "replace", "3", "4"]).unwrap();
    wait_for_issue(
        &mut cluster,
        &["the hub stays below its replication factor", "`fleetline cluster token`"],
    );
    cluster.add_node().unwrap();
    cluster.wait_status(|status| voters(status) == [[1, 2, 5]]).unwrap();
    wait_for_no_issue(&mut cluster, "stays below");
}

/// The node in maintenance stops first. So when the replicas of a second node are rebuilt, `dead_after` has passed for both.
#[test]
fn a_node_in_maintenance_keeps_its_replicas_while_another_node_is_rebuilt() {
    let (mut cluster, _root) = start(5, 5);
    cluster.wait_control_voters(5).unwrap();
    let is_balanced = |status: &Value| {
        status["nodes"].as_array().unwrap().iter().all(|node| node["replicas"] == 3)
            && status["control_voters"].as_array().is_some_and(|voters| voters.len() == 5)
    };
    cluster.wait_status(is_balanced).unwrap();
    assert!(
        cluster.fleetline(&["cluster", "status"]).unwrap().contains("\n(control voters: 1, 2, 3, 4, 5)\n")
    );
    let settled = status(&cluster);
    let (before, kept) = (voters(&settled), settled["control_leader"].as_u64().unwrap());
    let only_on =
        |node: u64, other: u64| before.iter().position(|ids| ids.contains(&node) && !ids.contains(&other));
    let dead = (1..=5).find(|node| only_on(*node, kept).is_some()).unwrap();
    let (of_kept, of_dead) = (only_on(kept, dead).unwrap(), only_on(dead, kept).unwrap());

    cluster.fleetline(&["cluster", "maintenance", &kept.to_string(), "--wait", "10m"]).unwrap();
    cluster.node(kept as usize - 1).stop().unwrap();
    wait_for_issue(&mut cluster, &["it is in maintenance, so it keeps its replicas"]);
    cluster.node(dead as usize - 1).kill().unwrap();
    let has_left = |status: &Value, partition: usize, node: u64| {
        let voters = voters(status);
        voters.len() == 5 && !voters[partition].contains(&node)
    };
    cluster.wait_status(|status| has_left(status, of_dead, dead)).unwrap();
    let during = status(&cluster);
    assert!(
        !has_left(&during, of_kept, kept) && during["control_voters"] == settled["control_voters"],
        "{during}"
    );

    cluster.fleetline(&["cluster", "maintenance", &kept.to_string(), "--end"]).unwrap();
    cluster.wait_status(|status| has_left(status, of_kept, kept)).unwrap();
}
