//! A short campaign with real processes, on whatever this machine can do; what it can't is told.

mod common;

use std::env;

use common::{jepsen, path};

/// Leaders are killed and frozen, the network breaks, power fails: nothing is lost, and the verdict says so in
/// one line of JSON. A fault that the kernel doesn't allow is named with the reason, and the others count.
#[test]
fn a_short_campaign_is_valid() {
    for (tool, package) in
        [("ip", "iproute2"), ("nft", "nftables"), ("mkfs.ext4", "e2fsprogs"), ("perl", "perl")]
    {
        assert!(
            env::split_paths(&path()).any(|dir| dir.join(tool).is_file()),
            "install the package {package}"
        );
    }
    let report = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let output = jepsen()
        .args(["run", "--rounds", "4", "--seed", "5", "--rate", "20000", "--calm", "1"])
        .args(["--nemesis", "kill,pause,partition,power-all", "--no-time-limits"])
        .arg("--report")
        .arg(report.path())
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let line: serde_json::Value = serde_json::from_str(text.lines().last().unwrap_or_default()).unwrap();
    assert!(output.status.success() && line["verdict"] == "valid", "{line:#}");
    assert!(line["acked"].as_u64() >= Some(10_000) && line["lost"] == 0, "{line:#}");
    for count in ["acked", "address_changes"] {
        assert!(line["quic"][count].as_u64() >= Some(1), "{line:#}");
    }
    let faults = line["faults"].as_object().unwrap().len();
    let not_run = line["not_run"].as_array().unwrap().len();
    assert!(faults >= 2 && faults + not_run >= 4, "{line:#}");
    if not_run > 0 {
        eprintln!("skipped: these faults can't run on this machine: {}", line["not_run"]);
    }
    for file in ["report.html", "summary.json"] {
        assert!(report.path().join(file).metadata().unwrap().len() > 1000, "{file}");
    }
}

/// The power fails soon after the nodes have unpacked the app.
#[test]
fn a_function_runs_after_a_power_cut() {
    let report = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let output = jepsen()
        .args(["run", "--rounds", "1", "--rate", "5000", "--functions"])
        .args(["--nemesis", "power-all", "--no-time-limits", "--report"])
        .arg(report.path())
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let line: serde_json::Value = serde_json::from_str(text.lines().last().unwrap_or_default()).unwrap();
    if line["not_run"].as_array().is_some_and(|faults| !faults.is_empty()) {
        return eprintln!("skipped: this machine can't cut the power of a node: {}", line["not_run"]);
    }
    assert!(output.status.success() && line["verdict"] == "valid", "{line:#}");
    assert_eq!(line["faults"]["power-all"], 1, "{line:#}");
    // The verdict alone would also be valid if only a node that unpacks the app after the cut could start it.
    let starts = ["n1.log", "n2.log", "n3.log"].map(|file| {
        std::fs::read_to_string(report.path().join(file)).unwrap().matches("a component is ready").count()
    });
    assert!(starts.iter().any(|count| *count >= 2), "no node has started the app again: {starts:?}");
}

/// Messages of QoS 2 come once and in order, though nodes are killed meanwhile.
#[test]
fn messages_come_once() {
    let output = jepsen().args(["once", "--messages", "30000", "--every", "2"]).output().unwrap();
    let line: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(output.status.success() && line["verdict"] == "valid", "{line:#}");
    assert!(line["came_once_in_order"].as_u64() >= Some(30_000), "{line:#}");
    assert!(line["killed_nodes"].as_u64() >= Some(1), "{line:#}");
}

/// The streaming checker follows a partition through a killed node and retention, and reads every replica.
#[test]
fn a_short_endurance_campaign_is_valid() {
    let report = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let output = jepsen()
        .args(["endurance", "--messages", "250000", "--rate", "40000", "--partitions", "1"])
        .args(["--retention-mib", "4", "--nemesis", "kill", "--calm", "3", "--seed", "5"])
        .arg("--report")
        .arg(report.path())
        .output()
        .unwrap();
    let line: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(output.status.success() && line["verdict"] == "valid", "{line:#}");
    let count = |name: &str| line[name].as_u64().unwrap();
    assert!(count("acked") >= 250_000 && count("read_twice") >= count("acked"), "{line:#}");
    assert!(count("deleted_by_retention") > 0 && count("replicas_read") == 3, "{line:#}");
    assert!(line["faults"]["kill"].as_u64() >= Some(1), "{line:#}");
}

/// Each message of a fleet with odd devices is delivered or a dead letter, while twins, routes and leaders change.
#[test]
fn a_mixed_fleet_is_accounted_for() {
    assert!(fleetline_local_cluster::LocalPostgres::programs().is_some(), "install the package postgresql");
    let output = jepsen()
        .args(["routes", "--mixed-fleet", "--devices", "120", "--seconds", "8", "--every", "5"])
        .arg("--no-time-limits")
        .output()
        .unwrap();
    let line: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(output.status.success() && line["verdict"] == "valid", "{line:#}");
    let count = |name: &str| line["mixed"][name].as_u64().unwrap();
    assert!(count("dead_letters") > 0 && line["killed_leaders"].as_u64() >= Some(1), "{line:#}");
    assert_eq!(count("delivered") + count("dead_letters"), count("acknowledged"), "{line:#}");
}

/// Each incident has exactly one alarm, although leaders are killed and the whole hub is down for a minute.
#[test]
fn alarms_equal_those_of_the_model() {
    let output = jepsen().args(["fleet", "--only", "alarms", "--devices", "300"]).output().unwrap();
    let line: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    if line["verdict"] == "unknown" {
        eprintln!("skipped: this machine is too slow for a verdict: {line}");
        return;
    }
    assert!(output.status.success() && line["verdict"] == "valid", "{line:#}");
    let count = |name: &str| line["alarms"][name].as_u64().unwrap();
    assert!(count("incidents") >= 100 && count("killed_leaders") >= 2, "{line:#}");
}
