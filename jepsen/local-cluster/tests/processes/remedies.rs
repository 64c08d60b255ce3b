//! Causes the health issues that no other test causes, follows their printed remedies, and sees them end.

mod disks;
mod lost_nodes;
mod nodes;
mod replicas;

use std::path::Path;
use std::process::Command;

use fleetline_local_cluster::{ClusterOptions, Layout, LocalCluster, Place, fleetline_binary};
use serde_json::Value;

/// Starts a cluster with one partition. Node N has the data directory `root/nN`, and `variables` gets that directory.
fn start(root: &Path, nodes: usize, variables: impl Fn(&Path) -> Vec<String>) -> LocalCluster {
    let place = |number| {
        let folder = root.join(format!("n{number}"));
        let enter = ["env".to_owned()].into_iter().chain(variables(&folder)).collect();
        Place { enter, ..Place::plain(folder) }
    };
    let layout =
        Layout { places: (1..=nodes).map(place).collect(), ..Layout::plain(fleetline_binary().unwrap()) };
    let cluster = LocalCluster::start_at(&ClusterOptions { nodes, partitions: 1 }, layout).unwrap();
    cluster.write_endpoints().unwrap();
    cluster
}

fn restart(cluster: &mut LocalCluster, place: usize, arguments: &[&str]) {
    cluster.node(place).stop().unwrap();
    cluster.node(place).start(arguments).unwrap();
}

pub fn status(cluster: &LocalCluster) -> Value {
    serde_json::from_str(&cluster.fleetline(&["cluster", "status", "--json"]).unwrap()).unwrap()
}

/// The IDs of the voters of the first partition.
fn voters(cluster: &LocalCluster) -> Vec<u64> {
    serde_json::from_value(status(cluster)["partitions"][0]["voters"].take()).unwrap()
}

/// Waits until every partition has a leader and `replicas` voters, and the replicas are spread evenly over the nodes.
pub fn wait_settled(cluster: &mut LocalCluster, replicas: usize) {
    let nodes = cluster.len() as u64;
    cluster
        .wait_status(|status| {
            let partitions = status["partitions"].as_array().unwrap();
            let voters = |partition: &Value| partition["voters"].as_array().unwrap().clone();
            let all: Vec<Value> = partitions.iter().flat_map(voters).collect();
            let held: Vec<usize> =
                (1..=nodes).map(|id| all.iter().filter(|voter| **voter == id).count()).collect();
            held.iter().max().unwrap() - held.iter().min().unwrap() <= 1
                && partitions.iter().all(|partition| {
                    partition["leader"].is_u64()
                        && partition["learners"][0].is_null()
                        && voters(partition).len() == replicas
                })
        })
        .unwrap();
    cluster.wait_replicated(replicas).unwrap();
}

/// Compiles the libraries that make syncs slow or fail, and that block connections. Returns the variables that load them.
/// `jepsen/run/src/episodes/intercept.rs` and `firewall.c` describe the files that control them.
pub fn fault_libraries(root: &Path) -> impl Fn(&Path) -> Vec<String> + use<> {
    let library = root.join("faults.so");
    let compiled = Command::new("cc")
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .args([
            "../run/src/episodes/intercept.c",
            "tests/processes/remedies/firewall.c",
            "-std=c23",
            "-shared",
            "-fPIC",
            "-o",
        ])
        .arg(&library)
        .status();
    assert!(compiled.unwrap().success());
    move |folder| {
        vec![format!("LD_PRELOAD={}", library.display()), format!("INTERCEPT_FILES={}", folder.display())]
    }
}

/// Returns the variables that give a node a wrong clock. The file `FOLDER.clock` has its offset in seconds, such as `+60`.
fn fake_clocks() -> Option<impl Fn(&Path) -> Vec<String>> {
    let Ok(found) = Command::new("faketime").args(["-m", "-f", "+0", "printenv", "LD_PRELOAD"]).output()
    else {
        eprintln!("skipped: needs the package faketime");
        return None;
    };
    let library = String::from_utf8(found.stdout).unwrap();
    Some(move |folder: &Path| {
        let file = folder.with_extension("clock");
        std::fs::write(&file, "+0").unwrap();
        vec![
            format!("LD_PRELOAD={}", library.trim()),
            format!("FAKETIME_TIMESTAMP_FILE={}", file.display()),
            "FAKETIME_CACHE_DURATION=1".to_owned(),
        ]
    })
}
