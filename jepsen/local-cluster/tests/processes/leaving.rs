//! No command and no folder of an operator ends a cluster: nodes that leave, that come back, that were emptied, copied or
//! frozen.

use std::path::Path;

use fleetline_local_cluster::{ClusterOptions, LocalCluster, http_get};

fn start(partitions: u32) -> LocalCluster {
    let cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions }).unwrap();
    cluster.write_endpoints().unwrap();
    cluster
}

fn produce(cluster: &LocalCluster, count: usize) {
    let summary = cluster.fleetline(&["stream", "produce", "--count", &count.to_string()]).unwrap();
    assert!(summary.starts_with(&format!("ok {count}  failed 0  unknown 0")), "{summary}");
}

fn read(cluster: &LocalCluster, count: usize) {
    let words = ["stream", "consume", "--from", "earliest", "--json", "--max", &count.to_string()];
    assert_eq!(cluster.fleetline(&words).unwrap().lines().count(), count);
}

/// Starts a node whose folder was removed or is wrong; gives what it says.
fn refuses_to_start(cluster: &mut LocalCluster, place: usize, arguments: &[&str]) -> String {
    cluster.node(place).start(arguments).unwrap();
    cluster.node(place).wait_end().unwrap()
}

/// One of three nodes is lost. Whatever is mixed up then is refused with what to do instead; the right command works.
/// The lost node comes back and learns that it was replaced. At last the leader of the control group goes by the book.
#[test]
fn commands_that_would_end_a_cluster() {
    let mut cluster = start(2);
    produce(&cluster, 200);
    let lost = cluster.place_of(2).unwrap();
    cluster.node(lost).kill().unwrap();
    let refused = |cluster: &LocalCluster, words: &[&str]| {
        let error = cluster.fleetline(&[&["cluster"][..], words].concat()).unwrap_err();
        error.to_string()
    };
    assert!(refused(&cluster, &["replace", "1", "3"]).contains("node 1 answers, so it isn't lost"));
    assert!(refused(&cluster, &["replace", "2", "3"]).contains("Add a new node first"));
    assert!(refused(&cluster, &["decommission", "--force", "3"]).contains("node 3 answers"));
    cluster.add_node().unwrap();
    cluster.write_endpoints().unwrap();
    assert!(refused(&cluster, &["replace", "4", "2"]).contains("`fleetline cluster replace 2 4`"));
    cluster.fleetline(&["cluster", "replace", "2", "4"]).unwrap();
    let without = |id: u64| {
        move |status: &serde_json::Value| {
            let partitions = status["partitions"].as_array().cloned().unwrap_or_default();
            let full = |p: &serde_json::Value| {
                p["voters"]
                    .as_array()
                    .is_some_and(|voters| voters.len() == 3 && !voters.iter().any(|v| *v == id))
            };
            partitions.len() == 2 && partitions.iter().all(full)
        }
    };
    cluster.wait_status(without(2)).unwrap();
    produce(&cluster, 200);

    let output = refuses_to_start(&mut cluster, lost, &[]);
    assert!(output.contains("node 2 was removed from cluster"), "{output}");
    let token = cluster.join_token().unwrap();
    let output = refuses_to_start(&mut cluster, lost, &["--join", &token]);
    assert!(output.contains("start with an empty data directory"), "{output}");
    cluster.forget(lost);

    cluster.add_node().unwrap();
    cluster.write_endpoints().unwrap();
    let status = cluster.fleetline(&["cluster", "status", "--json"]).unwrap();
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    let leader = status["control_leader"].as_u64().unwrap();
    cluster.fleetline(&["cluster", "drain", &leader.to_string()]).unwrap();
    cluster.fleetline(&["cluster", "decommission", &leader.to_string()]).unwrap();
    let place = cluster.place_of(leader).unwrap();
    cluster.node(place).wait_end().unwrap();
    cluster.forget(place);
    cluster.write_endpoints().unwrap();
    cluster.wait_status(without(leader)).unwrap();
    produce(&cluster, 100);
    read(&cluster, 500);
}

fn empty(folder: &Path) {
    for name in ["log", "state"] {
        std::fs::remove_dir_all(folder.join(name)).unwrap();
    }
}

/// The node that made the cluster comes back first, with its log and state emptied: it makes no second cluster, and is
/// refilled when the others are there. Its folder doesn't join another cluster either.
#[test]
fn an_emptied_folder() {
    let mut cluster = start(1);
    produce(&cluster, 50);
    (0..3).for_each(|place| cluster.node(place).stop().unwrap());
    let first = cluster.place_of(1).unwrap();
    empty(cluster.node(first).folder());
    cluster.node(first).start(&[]).unwrap();
    let ops = cluster.node(first).addresses().ops;
    // The node is up, and has decided what to do about the control group.
    let reason = loop {
        match http_get(ops, "/readyz") {
            Ok((503, reason)) => break reason,
            Ok(other) => panic!("{other:?}"),
            Err(_) => cluster.node(first).check_alive().unwrap(),
        }
    };
    assert!(reason.contains("control group has no leader"), "{reason}");
    for place in (0..3).filter(|place| *place != first) {
        cluster.node(place).start(&[]).unwrap();
    }
    (0..3).for_each(|place| cluster.node(place).wait_ready().unwrap());
    cluster.wait_replicated(3).unwrap();
    produce(&cluster, 50);
    read(&cluster, 100);

    let other = LocalCluster::start(&ClusterOptions { nodes: 1, partitions: 1 }).unwrap();
    cluster.node(first).stop().unwrap();
    let output = refuses_to_start(&mut cluster, first, &["--join", &other.join_token().unwrap()]);
    assert!(output.contains("and the token to another cluster"), "{output}");
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to)
        } else {
            std::fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// A node is put back to an old copy of its folder: peers know a later start, also after they were restarted. It stops,
/// and comes back as one that has forgotten; what it had acknowledged since is still there.
#[test]
fn an_old_copy_of_a_folder() {
    let mut cluster = start(1);
    let place = cluster.place_of(3).unwrap();
    cluster.node(place).stop().unwrap();
    let folder = cluster.node(place).folder().to_owned();
    let kept = cluster.root().join("kept");
    copy(&folder, &kept);
    cluster.node(place).start(&[]).unwrap();
    cluster.node(place).wait_ready().unwrap();
    produce(&cluster, 100);
    (0..3).for_each(|place| cluster.node(place).stop().unwrap());
    std::fs::remove_dir_all(&folder).unwrap();
    copy(&kept, &folder);
    for other in (0..3).filter(|other| *other != place) {
        cluster.node(other).start(&[]).unwrap();
    }
    let output = refuses_to_start(&mut cluster, place, &[]);
    assert!(output.contains("this data directory is an old copy"), "{output}");
    cluster.node(place).start(&[]).unwrap();
    (0..3).for_each(|place| cluster.node(place).wait_ready().unwrap());
    produce(&cluster, 50);
    read(&cluster, 150);
}

/// A leader freezes: another one leads, and keeps the lead, and writes go on while the first one is frozen.
#[test]
fn a_frozen_leader() {
    let mut cluster = start(1);
    produce(&cluster, 50);
    let leader = |status: &serde_json::Value| status["partitions"][0]["leader"].as_u64();
    let status = cluster.fleetline(&["cluster", "status", "--json"]).unwrap();
    let frozen = leader(&serde_json::from_str(&status).unwrap()).unwrap();
    let place = cluster.place_of(frozen).unwrap();
    cluster.node(place).pause_and_wait().unwrap();
    for _ in 0..5 {
        produce(&cluster, 50);
    }
    cluster.wait_status(|status| leader(status).is_some_and(|leader| leader != frozen)).unwrap();
    cluster.node(place).resume().unwrap();
    cluster
        .wait_status(|status| {
            status["nodes"].as_array().is_some_and(|all| all.iter().all(|n| n["alive"] == true))
        })
        .unwrap();
    read(&cluster, 300);
}
