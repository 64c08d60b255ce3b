//! Scaling down and up again on the same volumes, as the Helm chart does it.

use std::fs;
use std::time::Duration;

use fleetline_local_cluster::{ClusterOptions, LocalCluster, NodeProcess, http_get};

fn wait_until(node: &mut NodeProcess, condition: impl Fn(&NodeProcess) -> bool) {
    while !condition(node) {
        node.check_alive().unwrap();
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn is_idle(node: &NodeProcess) -> bool {
    matches!(http_get(node.addresses().ops, "/readyz"), Ok((503, reason)) if reason.contains("is idle"))
}

fn start_pod(node: &mut NodeProcess, arguments: &[String], uid: &str) {
    let config = node.folder().with_extension("toml");
    fs::write(&config, format!("instance_id = {uid:?}")).unwrap();
    let words = arguments.iter().map(String::as_str).chain(["--config", config.to_str().unwrap()]);
    node.start(&words.collect::<Vec<_>>()).unwrap();
}

#[test]
fn removed_pods_stay_idle_and_later_pods_join_again() {
    let (mut cluster, arguments) =
        LocalCluster::start_together(&ClusterOptions { nodes: 3, partitions: 2 }).unwrap();
    let keep = format!("{},{}", cluster.node(0).addresses().client, cluster.node(1).addresses().client);
    // The hook has only the cluster key.
    let key = cluster.root().join("cluster.key").display().to_string();
    let context = cluster.context().display().to_string();
    fs::remove_dir_all(&context).unwrap();
    cluster.fleetline(&["cluster", "prepare", "--out", &key]).unwrap();
    cluster
        .fleetline(&["cluster", "context", "--cluster-key", &key, "--endpoints", &keep, "--out", &context])
        .unwrap();
    cluster.fleetline(&["stream", "produce", "--count", "100"]).unwrap();

    // A node without an instance_id is removed while it is down, so its volume doesn't know of the removal.
    let old = (2..=3).find(|id| cluster.place_of(*id) == Some(2)).unwrap();
    cluster.node(2).stop().unwrap();
    cluster.fleetline(&["cluster", "decommission", &old.to_string(), "--force"]).unwrap();
    let volume = cluster.node(2).folder().to_owned();
    fs::write(volume.join("objects/upload"), "the only copy").unwrap();
    start_pod(cluster.node(2), &arguments, "first");
    let history = volume.join("life.json");
    wait_until(cluster.node(2), |_| fs::read_to_string(&history).is_ok_and(|text| text.contains("first")));
    assert_eq!(cluster.place_of(4), Some(2));
    wait_until(cluster.node(2), |_| fs::read_dir(volume.join("removed")).unwrap().count() == 0);
    cluster.wait_replicated(3).unwrap();

    let shrink = ["cluster", "shrink", "--keep", &keep, "--fewer-replicas"];
    let refused = cluster.fleetline(&shrink[..4]).unwrap_err().to_string();
    assert!(refused.contains("nothing was changed"), "{refused}");
    assert!(cluster.fleetline(&shrink).unwrap().contains("node 4 is removed"));
    let pod = cluster.node(2);
    wait_until(pod, is_idle);
    pod.kill().unwrap();
    start_pod(pod, &arguments, "first");
    wait_until(pod, is_idle);
    pod.stop().unwrap();
    assert_eq!(cluster.fleetline(&shrink).unwrap(), "no node has to leave\n");

    // Data of another era, as after a restore, is kept.
    let mut life: serde_json::Value = serde_json::from_slice(&fs::read(&history).unwrap()).unwrap();
    life["era"] = 7.into();
    fs::write(&history, life.to_string()).unwrap();
    start_pod(cluster.node(2), &arguments, "second");
    cluster.node(2).wait_ready().unwrap();
    assert_eq!(cluster.place_of(5), Some(2));
    cluster.wait_replicated(3).unwrap();
    let read = cluster.fleetline(&["stream", "consume", "--json", "--max", "100"]).unwrap();
    assert_eq!(read.lines().count(), 100);
    let kept = fs::read_dir(volume.join("removed")).unwrap().next().unwrap().unwrap().path();
    assert!(kept.join("node-4/log/high_water").exists());
    assert!(volume.join("objects/upload").exists());
}
