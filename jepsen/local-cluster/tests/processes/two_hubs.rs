//! An operator's mistake starts a second hub at the address of a member, and old join tokens stay in a node's options.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use fleetline_local_cluster::{ClusterOptions, Device, LocalCluster, fleetline_binary, http_get};

use crate::issue::{Issue, report};
use crate::trust::rotate_ca;

const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Three nodes and a device. The cluster's context lists only the last node, which no test replaces.
fn start() -> (LocalCluster, Device) {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 1 }).unwrap();
    let device = Device::create(&cluster, "pump").unwrap();
    let last = cluster.node(2).addresses().client;
    std::fs::write(cluster.context().join("endpoints"), format!("{last}\n")).unwrap();
    (cluster, device)
}

/// Runs a command with the context that the node at `place` has written.
fn run_at(cluster: &mut LocalCluster, place: usize, words: &[&str]) -> Result<String, String> {
    let context = cluster.node(place).folder().join("client");
    let words = [&["--context", context.to_str().unwrap()], words].concat();
    cluster.fleetline(&words).map_err(|error| error.to_string())
}

/// Stops a node, and moves its data directory aside. Returns the directory's usual path.
fn move_aside(cluster: &mut LocalCluster, place: usize) -> PathBuf {
    cluster.node(place).kill().unwrap();
    let folder = cluster.node(place).folder().to_owned();
    std::fs::rename(&folder, folder.with_extension("original")).unwrap();
    folder
}

fn start_original(cluster: &mut LocalCluster, place: usize) {
    cluster.node(place).kill().unwrap();
    let folder = cluster.node(place).folder().to_owned();
    std::fs::remove_dir_all(&folder).unwrap();
    std::fs::rename(folder.with_extension("original"), &folder).unwrap();
    cluster.node(place).start(&[]).unwrap();
    cluster.node(place).wait_ready().unwrap();
}

fn restore_in_place(cluster: &mut LocalCluster, place: usize) {
    let backups = cluster.root().join("backups");
    cluster.fleetline(&["backup", "create", backups.to_str().unwrap()]).unwrap();
    let folder = move_aside(cluster, place);
    cluster.fleetline(&["restore", backups.to_str().unwrap(), "--data", folder.to_str().unwrap()]).unwrap();
    cluster.node(place).start(&[]).unwrap();
}

fn acknowledges(cluster: &mut LocalCluster, place: usize, device: &Device) -> bool {
    let link = device.connect(cluster.node(place).addresses(), LOGIN_TIMEOUT);
    link.and_then(|mut link| link.publish("reading")).is_ok()
}

fn assert_held_back(cluster: &mut LocalCluster, place: usize, device: &Device) {
    let (status, reason) = http_get(cluster.node(place).addresses().ops, "/readyz").unwrap();
    assert!(status == 503 && reason.contains("refuses clients"), "{status} {reason}");
    assert!(!acknowledges(cluster, place, device));
    let backups = cluster.root().join("backups-of-the-wrong-hub");
    let refusal = run_at(cluster, place, &["backup", "create", backups.to_str().unwrap()]).unwrap_err();
    assert!(refusal.contains("refuses clients"), "{refusal}");
}

/// The original hub names the address, and reports nothing false about itself.
fn displaced(cluster: &mut LocalCluster, place: usize) -> Issue {
    let issue = Issue::in_cli(cluster, "other-hub-at-address");
    let issues = serde_json::to_string(&report(cluster)).unwrap();
    assert!(issues.contains(&cluster.node(place).addresses().peer.to_string()), "{issues}");
    assert!(!issues.contains("node-away") && !issues.contains("outbound-paused"), "{issues}");
    issue.advises("with its original data directory");
    issue
}

#[test]
fn a_restored_node_waits_until_the_old_nodes_are_stopped() {
    let (mut cluster, device) = start();
    restore_in_place(&mut cluster, 0);
    let restored = Issue::on_node(&mut cluster, 0, "restored-beside-old-nodes");
    assert_held_back(&mut cluster, 0, &device);
    let original = displaced(&mut cluster, 0);
    assert!(acknowledges(&mut cluster, 2, &device));
    restored.advises("start it with its previous data directory");
    start_original(&mut cluster, 0);
    restored.wait_end(&mut cluster);
    original.wait_end(&mut cluster);

    // The restored node is node 1, so the calls for node 2 fail before the callers authenticate.
    restore_in_place(&mut cluster, 1);
    let restored = Issue::on_node(&mut cluster, 1, "restored-beside-old-nodes");
    assert_held_back(&mut cluster, 1, &device);
    restored.advises("stop all nodes of the original hub");
    [0, 2].into_iter().for_each(|place| cluster.node(place).kill().unwrap());
    restored.wait_end(&mut cluster);
    cluster.node(1).wait_ready().unwrap();
    assert!(acknowledges(&mut cluster, 1, &device));
    run_at(&mut cluster, 1, &["cluster", "resume"]).unwrap();
}

/// A script can resume a restored hub in order to stop the old nodes.
#[test]
fn resuming_beside_old_nodes_warns_a_script_and_stops_them() {
    let (mut cluster, device) = start();
    restore_in_place(&mut cluster, 0);
    let restored = Issue::on_node(&mut cluster, 0, "restored-beside-old-nodes");
    let mut resume = Command::new(fleetline_binary().unwrap());
    resume.args(["cluster", "resume"]).env("FLEETLINE_CONTEXT", cluster.node(0).folder().join("client"));
    let output = resume.output().unwrap();
    let warning = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && warning.contains("stops the old nodes"), "{output:?}");
    (1..3).for_each(|place| drop(cluster.node(place).wait_end().unwrap()));
    restored.wait_end(&mut cluster);
    cluster.node(0).wait_ready().unwrap();
    assert!(acknowledges(&mut cluster, 0, &device));
}

#[test]
fn an_empty_directory_does_not_become_a_second_hub() {
    let (mut cluster, device) = start();
    move_aside(&mut cluster, 0);
    cluster.node(0).start(&["--partitions", "1"]).unwrap();
    let founded = Issue::on_node(&mut cluster, 0, "founded-beside-old-nodes");
    assert_held_back(&mut cluster, 0, &device);
    let original = displaced(&mut cluster, 0);

    founded.advises("To keep the new hub instead, run `fleetline cluster resume`");
    run_at(&mut cluster, 0, &["cluster", "resume"]).unwrap();
    founded.wait_end(&mut cluster);
    let called = Issue::on_node(&mut cluster, 0, "called-by-other-cluster");
    cluster.node(0).wait_ready().unwrap();

    called.advises("start it with the right directory");
    start_original(&mut cluster, 0);
    called.wait_end(&mut cluster);
    original.wait_end(&mut cluster);
}

#[test]
fn an_emptied_node_joins_as_its_own_replacement() {
    let (mut cluster, _) = start();
    let folder = move_aside(&mut cluster, 1);
    cluster.node(1).start(&["--partitions", "1"]).unwrap();
    let founded = Issue::on_node(&mut cluster, 1, "founded-beside-old-nodes");
    let original = displaced(&mut cluster, 1);

    founded.advises("empty the directory, start the node with `--join`");
    cluster.node(1).kill().unwrap();
    std::fs::remove_dir_all(folder).unwrap();
    let token = cluster.join_token().unwrap();
    cluster.node(1).start(&["--join", &token]).unwrap();
    cluster.node(1).wait_ready().unwrap();
    founded.run(&mut cluster, "replace", &[("OLD", "2"), ("NEW", "4")]);
    founded.wait_end(&mut cluster);
    original.wait_end(&mut cluster);
}

/// The cluster keeps no trace of the CA between its first and its current CA.
#[test]
fn a_member_ignores_its_tokens_from_before_ca_rotations() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 1, partitions: 1 }).unwrap();
    let mut tokens = Vec::new();
    for _ in 0..2 {
        tokens.push(run_at(&mut cluster, 0, &["cluster", "token"]).unwrap());
        rotate_ca(&mut cluster, 0);
    }
    for token in tokens {
        cluster.node(0).stop().unwrap();
        cluster.node(0).start(&["--join", token.trim()]).unwrap();
        cluster.node(0).wait_ready().unwrap();
    }
}
