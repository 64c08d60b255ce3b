//! The remedies for nodes that run, but have a bad network, CPU or clock, and for seeds that haven't started.

use std::fs;
use std::time::Duration;

use fleetline_local_cluster::{ClusterOptions, LocalCluster, http_get};
use serde_json::Value;

use super::{fake_clocks, fault_libraries, restart, start};
use crate::issue::Issue;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[test]
fn a_stalled_disk_and_a_cut_link() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(root.path(), 3, fault_libraries(root.path()));
    let delay = root.path().join("n2.delay");
    fs::write(&delay, "86400000").unwrap();
    cluster.fleetline(&["stream", "produce", "--count", "1"]).unwrap();
    let issue = Issue::in_cli(&mut cluster, "disk-stalled");
    issue.advises("check the disk and its load");
    fs::remove_file(delay).unwrap();
    issue.wait_end(&mut cluster);

    let rules = [(1, 2), (2, 1)].map(|(from, to)| {
        let port = cluster.node(to).addresses().peer.port();
        cluster.node(from).folder().with_extension(format!("blocked-{port}"))
    });
    rules.iter().for_each(|rule| fs::write(rule, "").unwrap());
    // The rules stop only new connections.
    restart(&mut cluster, 2, &[]);
    let issue = Issue::in_cli(&mut cluster, "link-cut");
    issue.advises("check the network, firewall and DNS between these two nodes");
    rules.iter().for_each(|rule| fs::remove_file(rule).unwrap());
    issue.wait_end(&mut cluster);
}

/// The leader of the partition as a node knows it, and its term.
fn leader(cluster: &mut LocalCluster, place: usize) -> (Option<u64>, u64) {
    let (_, page) = http_get(cluster.node(place).addresses().ops, "/status").unwrap();
    let partition = &serde_json::from_str::<Value>(&page).unwrap()["partitions"][0];
    (partition["leader"].as_u64(), partition["term"].as_u64().unwrap())
}

/// Each leader gets no CPU until it is replaced.
#[test]
fn leaders_without_cpu() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(root.path(), 3, |_| Vec::new());
    let first_term = (0..3).map(|place| leader(&mut cluster, place).1).max().unwrap();
    while leader(&mut cluster, 0).1 < first_term + 7 {
        let Some(place) = (0..3).find(|place| leader(&mut cluster, *place).0 == Some(*place as u64 + 1))
        else {
            continue;
        };
        cluster.node(place).pause_and_wait().unwrap();
        while leader(&mut cluster, (place + 1) % 3).0.is_none_or(|id| id == place as u64 + 1) {
            std::thread::sleep(POLL_INTERVAL * 10);
        }
        cluster.node(place).resume().unwrap();
    }
    let issue = Issue::in_cli(&mut cluster, "leaders-lost");
    issue.advises("add CPU");
    // A node accepts the other remedy too, which must name every option that has to rise.
    let names = issue.remedy.split('`').skip(1).step_by(2);
    let options: String =
        names.zip(["2s", "3s"]).map(|(name, value)| format!("{name} = \"{value}\"\n")).collect();
    issue.wait_end(&mut cluster);

    let file = root.path().join("slow.toml");
    fs::write(&file, options).unwrap();
    restart(&mut cluster, 0, &["--config", file.to_str().unwrap()]);
    cluster.node(0).wait_ready().unwrap();
}

#[test]
fn a_wrong_clock() {
    let Some(clocks) = fake_clocks() else { return };
    let root = tempfile::tempdir().unwrap();
    let variables = |folder: &_| [clocks(folder), vec!["FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned()]].concat();
    let mut cluster = start(root.path(), 3, variables);
    let clock = root.path().join("n2.clock");
    fs::write(&clock, "+600").unwrap();
    let issue = Issue::on_node(&mut cluster, 1, "clock-off");
    issue.advises("if the clock is wrong, set it");
    fs::write(&clock, "+0").unwrap();
    issue.wait_end(&mut cluster);
}

/// The other seeds die when the first has created the cluster, and before it accepts their requests to join.
#[test]
fn missing_seeds() {
    let (mut cluster, arguments) =
        LocalCluster::start_together(&ClusterOptions { nodes: 3, partitions: 1 }).unwrap();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    for place in 0..3 {
        cluster.node(place).kill().unwrap();
        fs::remove_dir_all(cluster.node(place).folder()).unwrap();
    }
    (0..3).for_each(|place| cluster.node(place).start(&words).unwrap());
    while !cluster.node(0).folder().join("node.json").exists() {
        cluster.node(0).check_alive().unwrap();
        std::thread::sleep(POLL_INTERVAL);
    }
    (1..3).for_each(|place| cluster.node(place).kill().unwrap());

    let issue = Issue::on_node(&mut cluster, 0, "waiting-for-seeds");
    issue.advises("start the other seeds");
    (1..3).for_each(|place| cluster.node(place).start(&words).unwrap());
    issue.wait_end(&mut cluster);
    cluster.node(0).wait_ready().unwrap();
}
