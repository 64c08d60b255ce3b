//! The remedies for lost nodes, which depend on the majority of each group.

use fleetline_local_cluster::{ClusterOptions, Layout, LocalCluster, Place, fleetline_binary};

use super::{voters, wait_settled};
use crate::issue::{Issue, report};

/// Node N is at place N - 1. The rebuild is planned before a node reports a missing leader.
fn start(root: &std::path::Path, nodes: usize, partitions: u32, replicas: usize) -> LocalCluster {
    let enter = ["env", "FLEETLINE_DEAD_AFTER=6s"].map(str::to_owned).to_vec();
    let place = |number| Place { enter: enter.clone(), ..Place::plain(root.join(format!("n{number}"))) };
    let layout =
        Layout { binary: fleetline_binary().unwrap(), places: (1..=nodes).map(place).collect(), replicas };
    let mut cluster = LocalCluster::start_at(&ClusterOptions { nodes, partitions }, layout).unwrap();
    cluster.write_endpoints().unwrap();
    cluster.fleetline(&["device", "create", "pump"]).unwrap();
    wait_settled(&mut cluster, replicas);
    cluster.wait_control_voters(if nodes < 3 { 1 } else { nodes }).unwrap();
    cluster
}

fn kill(cluster: &mut LocalCluster, ids: &[u64]) {
    ids.iter().for_each(|id| cluster.node(*id as usize - 1).kill().unwrap());
}

fn recover_offline(cluster: &mut LocalCluster, issue: &Issue, survivors: &[usize]) {
    survivors.iter().for_each(|place| cluster.node(*place).stop().unwrap());
    let steps: &[&str] = if survivors.len() > 1 { &["--survey", "--with"] } else { &["recover"] };
    for step in steps {
        for place in survivors {
            let data = cluster.node(*place).folder().display().to_string();
            issue.run(cluster, step, &[("DIR", &data), ("ID.json", &format!("{}.json", place + 1))]);
        }
    }
    survivors.iter().for_each(|place| cluster.node(*place).start(&[]).unwrap());
}

/// Checks that all nodes, the CLI and a refused removal name the same recovery. Then runs that recovery.
fn recover_without(cluster: &mut LocalCluster, lost: &[u64], id: &'static str) {
    kill(cluster, lost);
    let survivors: Vec<usize> =
        (0..cluster.len()).filter(|place| !lost.contains(&(*place as u64 + 1))).collect();
    let on_nodes: Vec<Issue> = survivors.iter().map(|place| Issue::on_node(cluster, *place, id)).collect();
    let issue = Issue::in_cli(cluster, id);
    let recovery = issue.remedy.split_once("permanently lost").unwrap().1;
    on_nodes.iter().for_each(|on_node| on_node.advises(recovery));
    let is_online = id == "partition-without-leader";
    let command = if is_online { "`fleetline cluster recover`" } else { "`fleetline recover`" };
    for away in report(cluster).unwrap().iter().filter(|other| other["id"] == "node-away") {
        let remedy = away["todo"].as_str().unwrap();
        assert!(remedy.contains(command) && !remedy.contains("replace"), "{remedy}");
    }
    let removal = ["cluster", "decommission", "--force", "--wait", "1s", &lost[0].to_string()];
    let refusal = cluster.fleetline(&removal).unwrap_err().to_string();
    assert!(refusal.contains(recovery), "{refusal}");

    if is_online {
        issue.run(cluster, "cluster recover", &[]);
    } else {
        recover_offline(cluster, &issue, &survivors);
    }
    issue.wait_end(cluster);
    on_nodes.into_iter().for_each(|on_node| on_node.wait_end(cluster));
    let summary = cluster.fleetline(&["stream", "produce", "--count", "100"]).unwrap();
    assert!(summary.starts_with("ok 100  failed 0  unknown 0"), "{summary}");
}

#[test]
fn two_of_five() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(root.path(), 5, 5, 3);
    let lost = voters(&cluster).split_off(1);
    kill(&mut cluster, &lost);
    let issue = Issue::in_cli(&mut cluster, "partition-without-leader");
    issue.advises(&format!("Start nodes {} and {};", lost[0], lost[1]));
    lost.iter().for_each(|id| cluster.node(*id as usize - 1).start(&[]).unwrap());
    issue.wait_end(&mut cluster);

    wait_settled(&mut cluster, 3);
    let lost = voters(&cluster).split_off(1);
    recover_without(&mut cluster, &lost, "partition-without-leader");
    cluster.fleetline(&["device", "show", "pump"]).unwrap();
}

/// Each node has the only replica of a partition. Node 1 is also the only voter of the control group.
#[test]
fn one_of_two() {
    for (lost, id) in [(2, "partition-without-leader"), (1, "control-without-leader")] {
        let root = tempfile::tempdir().unwrap();
        recover_without(&mut start(root.path(), 2, 2, 1), &[lost], id);
    }
}

#[test]
fn the_only_replica_of_a_partition() {
    let root = tempfile::tempdir().unwrap();
    recover_without(&mut start(root.path(), 3, 3, 1), &[2], "partition-without-leader");
}

#[test]
fn the_control_group_alone() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(root.path(), 3, 1, 1);
    let holder = voters(&cluster)[0];
    let lost: Vec<u64> = (1..=3).filter(|id| *id != holder).collect();
    recover_without(&mut cluster, &lost, "control-without-leader");
    cluster.fleetline(&["device", "show", "pump"]).unwrap();
}

/// Three nodes have no spare node for a rebuild, but four have.
#[test]
fn a_minority() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(root.path(), 3, 1, 3);
    kill(&mut cluster, &[3]);
    let issue = Issue::in_cli(&mut cluster, "node-away");
    issue.advises("restart it");
    assert!(!issue.remedy.contains("rebuilt"), "{}", issue.remedy);
    cluster.node(2).start(&[]).unwrap();
    issue.wait_end(&mut cluster);

    kill(&mut cluster, &[3]);
    let issue = Issue::in_cli(&mut cluster, "node-away");
    issue.advises("add a node (`fleetline cluster token`)");
    cluster.add_node().unwrap();
    issue.run(&mut cluster, "replace", &[("NEW", "4")]);
    issue.wait_end(&mut cluster);
    cluster.forget(2);
    cluster.wait_status(|status| status["partitions"][0]["voters"] == serde_json::json!([1, 2, 4])).unwrap();
    cluster.wait_status(|status| status["control_voters"] == serde_json::json!([1, 2, 4])).unwrap();

    cluster.add_node().unwrap();
    cluster.write_endpoints().unwrap();
    kill(&mut cluster, &[2]);
    let issue = Issue::in_cli(&mut cluster, "node-away");
    cluster.wait_status(|status| status["partitions"][0]["voters"] == serde_json::json!([1, 4, 5])).unwrap();
    let rebuilt = Issue::in_cli(&mut cluster, "node-away");
    rebuilt.run(&mut cluster, "decommission", &[]);
    [issue, rebuilt].into_iter().for_each(|issue| issue.wait_end(&mut cluster));
}
