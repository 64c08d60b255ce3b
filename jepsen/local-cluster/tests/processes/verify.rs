//! `fleetline verify` against real nodes: its verdicts under faults and planted bugs, and its cleanup.

pub mod command;
mod proxy;

use std::process::Command;
use std::sync::atomic::Ordering;

use fleetline_checker::hash_bytes;
use fleetline_local_cluster::{ClusterOptions, LocalCluster, fleetline_binary};
use rustix::process::Signal;
use serde_json::{Value, json};

use command::{Verify, all_nodes};
use proxy::Proxy;

fn start(nodes: usize) -> LocalCluster {
    let cluster = LocalCluster::start(&ClusterOptions { nodes, partitions: 2 }).unwrap();
    cluster.write_endpoints().unwrap();
    cluster
}

/// The names of all named streams and devices, sorted.
fn objects(cluster: &LocalCluster) -> Vec<String> {
    let list = |noun, field: &'static str| {
        let text = cluster.fleetline(&[noun, "list", "--json"]).unwrap();
        let documents = serde_json::Deserializer::from_str(&text).into_iter::<Value>().map(Result::unwrap);
        let items: Vec<Value> =
            documents.flat_map(|item| item.as_array().cloned().unwrap_or(vec![item])).collect();
        items.into_iter().map(move |item| item[field].as_str().unwrap().to_owned())
    };
    let mut names: Vec<String> = list("stream", "name").chain(list("device", "deviceId")).collect();
    names.sort();
    names
}

fn restart(cluster: &mut LocalCluster, place: usize) {
    cluster.node(place).start(&[]).unwrap();
    cluster.node(place).wait_ready().unwrap();
}

#[test]
fn a_busy_cluster_is_valid_through_a_kill_and_a_freeze() {
    let mut cluster = start(3);
    cluster.fleetline(&["stream", "produce", "--count", "20000"]).unwrap();
    let options = all_nodes(&mut cluster);
    let mut run = Verify::start(&cluster, "a", &options);
    let context = cluster.context();
    std::thread::scope(|scope| {
        let faults = scope.spawn(|| {
            cluster.node(1).kill().unwrap();
            run.wait_for_progress();
            restart(&mut cluster, 1);
            run.wait_for_progress();
            cluster.node(2).pause_and_wait().unwrap();
            run.wait_for("history.jsonl", &[r#""outcome":"unknown""#.to_owned()]);
            run.wait_for_progress();
            cluster.node(2).resume().unwrap();
            run.signal(Signal::TERM);
            run.expect("valid", 0)
        });
        while !faults.is_finished() {
            let mut produce = Command::new(fleetline_binary().unwrap());
            produce
                .args(["stream", "produce", "--count", "500", "--context"])
                .arg(&context)
                .output()
                .unwrap();
        }
        let summary = faults.join().unwrap();
        assert_ne!(summary["pauses"], json!([]));
        assert_eq!(summary["notes"], json!([]));
    });
    assert_eq!(objects(&cluster), [""; 0]);
}

#[test]
fn an_older_backup_is_invalid_and_a_later_run_is_valid() {
    let mut cluster = start(1);
    let mut run = Verify::start(&cluster, "a", "");
    let backups = cluster.root().join("backups").display().to_string();
    cluster.fleetline(&["backup", "create", &backups]).unwrap();
    run.wait_for_progress();
    cluster.node(0).kill().unwrap();
    let data = cluster.node(0).folder().to_owned();
    std::fs::remove_dir_all(&data).unwrap();
    cluster.fleetline(&["restore", &backups, "--data", data.to_str().unwrap()]).unwrap();
    restart(&mut cluster, 0);
    run.expect_invalid("restored from a backup");
    // The offsets of a new stream don't start at 0 now.
    let mut later = Verify::start(&cluster, "a", "");
    later.signal(Signal::INT);
    later.expect("valid", 0);
    assert_eq!(objects(&cluster), [""; 0]);
}

/// The node doesn't know that it has gone back, so only the records show it.
#[test]
fn a_disk_that_loses_acknowledged_records_is_invalid() {
    let mut cluster = start(1);
    let mut run = Verify::start(&cluster, "a", "--no-devices");
    let (data, copy) = (cluster.node(0).folder().to_owned(), cluster.root().join("copy"));
    cluster.node(0).stop().unwrap();
    assert!(Command::new("cp").arg("-a").args([&data, &copy]).status().unwrap().success());
    restart(&mut cluster, 0);
    run.wait_for_progress();
    run.wait_for_progress();
    cluster.node(0).kill().unwrap();
    run.signal(Signal::INT);
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&copy, &data).unwrap();
    restart(&mut cluster, 0);
    run.expect_invalid("stream: partition");
}

#[test]
fn planted_bugs_are_invalid() {
    let mut cluster = start(3);
    let proxy = Proxy::start(&mut cluster);
    let mut control = Verify::start(&cluster, "a", &proxy.options);
    control.signal(Signal::INT);
    control.expect("valid", 0);
    for (bug, reason) in [
        (&proxy.bugs.lose_message, "was acknowledged, but is not in the device stream"),
        (&proxy.bugs.stale_twin, "is not linearizable"),
    ] {
        let mut run = Verify::start(&cluster, "a", &proxy.options);
        bug.store(true, Ordering::Relaxed);
        run.expect_invalid(reason);
    }
}

#[test]
fn a_deleted_stream_or_device_is_invalid() {
    let cluster = start(1);
    for (noun, suffix) in [("stream", ""), ("device", "-device-1"), ("device", "-twin-1")] {
        let mut run = Verify::start(&cluster, "a", "");
        let name = run.name() + suffix;
        cluster.fleetline(&[noun, "delete", &name, "--yes"]).unwrap();
        run.expect_invalid(&format!("{noun} {name} no longer exists"));
        assert_eq!(objects(&cluster), [""; 0]);
    }
}

#[test]
fn a_run_that_ends_during_an_outage_is_unknown() {
    let mut cluster = start(1);
    let mut run = Verify::start(&cluster, "a", "");
    cluster.node(0).pause_and_wait().unwrap();
    run.wait_for("stderr", &["(paused for".to_owned()]);
    for step in ["reading everything", "the report and the history"] {
        run.signal(Signal::INT);
        while !run.read("stderr").contains(step) {
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
    }
    cluster.node(0).resume().unwrap();
    assert_ne!(run.expect("unknown", 3)["pauses"], json!([]));
    assert_eq!(objects(&cluster), [""; 0]);
}

/// The hub's users change the run's twin and use the ID of its device.
#[test]
fn other_writers_do_not_disturb_a_run() {
    let cluster = start(1);
    let mut run = Verify::start(&cluster, "a", "");
    cluster
        .fleetline(&["device", "twin", &(run.name() + "-twin-0"), "--desired", r#"{"interval":5}"#])
        .unwrap();
    cluster.fleetline(&["device", "simulate", &(run.name() + "-device-0"), "--count", "1"]).unwrap();
    run.wait_for_progress();
    run.signal(Signal::INT);
    let summary = run.expect("valid", 0);
    assert!(summary["notes"][0].as_str().unwrap().contains("has changed the run's twins"), "{summary:#}");
}

#[test]
fn only_the_objects_of_ended_runs_are_removed() {
    let cluster = start(1);
    let old = "fleetline-verify-1700000000-0123abcd";
    let checksum = hash_bytes(old.as_bytes()) as u16;
    let (abandoned, of_user) = (format!("{old}{checksum:04x}"), format!("{old}{:04x}", !checksum));
    for name in [&abandoned, &of_user] {
        cluster.fleetline(&["stream", "create", name, "--partitions", "1"]).unwrap();
        cluster.fleetline(&["device", "create", &format!("{name}-device-0")]).unwrap();
    }
    let count = |name: &str| objects(&cluster).iter().filter(|object| object.starts_with(name)).count();
    let mut killed = Verify::start(&cluster, "a", "");
    assert_eq!((count(&abandoned), count(&of_user)), (0, 2));
    let mut same_machine = Verify::start(&cluster, "a", "--no-devices");
    killed.signal(Signal::KILL);
    killed.wait();
    // From another machine, the killed run looks like a run that is cut off.
    let mut other_machine = Verify::start(&cluster, "b", "--no-devices");
    assert_eq!(count(&killed.name()), 7);
    let mut later = Verify::start(&cluster, "a", "");
    assert_eq!(count(&killed.name()), 0);
    assert!(later.read("stderr").contains("reach the hub's routes"));
    for run in [&mut same_machine, &mut other_machine, &mut later] {
        run.signal(Signal::INT);
        run.expect("valid", 0);
    }
    assert_eq!(objects(&cluster), [of_user.clone(), format!("{of_user}-device-0")]);
    let error = cluster.fleetline(&["verify", "check", killed.folder.to_str().unwrap()]).unwrap_err();
    assert!(error.to_string().contains("verdict: unknown"), "{error}");
}

#[test]
fn a_missing_permission_is_reported_before_anything_is_created() {
    let cluster = start(1);
    let mut run = Verify::spawn(&cluster, "a", "--policy service");
    assert_eq!(run.wait(), Some(1));
    let output = run.read("stderr");
    assert!(
        output.contains("no permission to create and delete streams") && !output.contains("creating"),
        "{output}"
    );
}
