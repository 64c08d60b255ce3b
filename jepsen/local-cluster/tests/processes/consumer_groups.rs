//! The consumer groups of a named stream, managed with the CLI on a real node.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use fleetline_local_cluster::{ClusterOptions, LocalCluster, fleetline_binary};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

fn on_jobs(cluster: &LocalCluster, line: &str) -> std::io::Result<String> {
    let words: Vec<&str> = ["stream", "--stream", "jobs"].into_iter().chain(line.split(' ')).collect();
    cluster.fleetline(&words)
}

/// The offsets that one run of the group prints.
fn consume(cluster: &LocalCluster, max: usize) -> Vec<u64> {
    let printed = on_jobs(cluster, &format!("consume --group workers --json --max {max}")).unwrap();
    printed.lines().map(|line| line.parse::<Value>().unwrap()["offset"].as_u64().unwrap()).collect()
}

#[test]
fn a_group_continues_after_its_printed_records_until_it_is_reset_or_deleted() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 1, partitions: 1 }).unwrap();
    cluster.fleetline(&["stream", "create", "jobs", "--partitions", "1"]).unwrap();
    on_jobs(&cluster, "produce --count 100").unwrap();
    assert_eq!(consume(&cluster, 2), [0, 1]);
    assert_eq!(consume(&cluster, 0), [0_u64; 0]);
    assert_eq!(consume(&cluster, 2), [2, 3]);

    let member = |output: Stdio| {
        Command::new(fleetline_binary().unwrap())
            .args(["stream", "consume", "--stream", "jobs", "--group", "workers"])
            .env("FLEETLINE_CONTEXT", cluster.context())
            .stdout(output)
            .spawn()
            .unwrap()
    };
    let (reader, closed) = std::io::pipe().unwrap();
    drop(reader);
    assert!(member(closed.into()).wait().unwrap().success());
    assert_eq!(consume(&cluster, 1), [4], "a closed pipe skips nothing");

    let mut running = member(Stdio::piped());
    let mut lines = BufReader::new(running.stdout.take().unwrap()).lines();
    lines.next().unwrap().unwrap();
    let refused = on_jobs(&cluster, "group delete workers --yes").unwrap_err().to_string();
    kill_process(Pid::from_child(&running), Signal::TERM).unwrap();
    assert!(running.wait().unwrap().success() && refused.contains("has members"), "{refused}");

    on_jobs(&cluster, "group reset workers --to offset:50 --partition 0 --yes").unwrap();
    assert_eq!(consume(&cluster, 1), [50]);
    on_jobs(&cluster, "group delete workers --yes").unwrap();
    assert_eq!(on_jobs(&cluster, "groups").unwrap(), "");
    assert_eq!(consume(&cluster, 1), [0]);

    cluster.fleetline(&["hub", "settings", "set", "group-expiry", "idleSeconds=1"]).unwrap();
    while !on_jobs(&cluster, "groups").unwrap().is_empty() {
        cluster.node(0).check_alive().unwrap();
        std::thread::sleep(std::time::Duration::from_millis(200));
    }
}

/// After a restore, new records get very high offsets.
#[test]
fn the_lag_without_a_checkpoint_counts_from_the_first_retained_record() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 1, partitions: 1 }).unwrap();
    cluster.fleetline(&["stream", "create", "jobs", "--partitions", "1"]).unwrap();
    on_jobs(&cluster, "produce --count 3").unwrap();
    let place = cluster.root().join("backups").to_str().unwrap().to_owned();
    cluster.fleetline(&["backup", "create", &place]).unwrap();
    cluster.node(0).kill().unwrap();
    let folder = cluster.node(0).folder().to_owned();
    std::fs::remove_dir_all(&folder).unwrap();
    cluster.fleetline(&["restore", &place, "--data", folder.to_str().unwrap()]).unwrap();
    cluster.node(0).start(&[]).unwrap();
    cluster.node(0).wait_ready().unwrap();

    on_jobs(&cluster, "produce --count 1").unwrap();
    // A start beyond the end is not stored.
    on_jobs(&cluster, "consume --group late --from offset:9000000000000000 --max 0").unwrap();
    let shown = on_jobs(&cluster, "groups late").unwrap();
    let row: Vec<&str> = shown.lines().last().unwrap().split_whitespace().collect();
    assert_eq!((row[2], row[4]), ("-", "4"), "{shown}");
}
