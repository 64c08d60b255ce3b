//! Cluster operations, under load and with the real command line: drain, remove, transfer, replace, stop.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use fleetline_client::PartitionId;
use fleetline_local_cluster::{
    ClusterOptions, LocalCluster, SharedJournal, fleetline_binary, follow, http_get,
};
use tokio::sync::watch;

use crate::account::{SharedAccount, check, connect, produce};

/// A node is added, one is drained and removed, one is lost and replaced, leadership is moved, a node is
/// stopped in good order: producers go on all the while and nothing is lost.
#[tokio::test(flavor = "multi_thread")]
async fn membership_changes_under_load() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 4 }).unwrap();
    let client = connect(&cluster.context()).await;
    let account = SharedAccount::default();
    let journal = SharedJournal::default();
    let (stop, stopped) = watch::channel(false);
    let accounts = (account.clone(), journal.clone());
    let producing =
        tokio::spawn(produce(client.clone(), "device".to_owned(), 100, accounts, stopped.clone()));
    let followers: Vec<_> = (0..4)
        .map(PartitionId)
        .map(|partition| tokio::spawn(follow(client.clone(), partition, journal.clone(), stopped.clone())))
        .collect();

    cluster.fleetline(&["cluster", "transfer-leader", "0", "3"]).unwrap();
    wait(&mut cluster, |status| status["partitions"][0]["leader"] == 3);

    let added = cluster.add_node().unwrap();
    cluster.fleetline(&["cluster", "drain", "2"]).unwrap();
    wait(&mut cluster, |status| voters_without(status, 2));
    assert!(
        cluster.fleetline(&["cluster", "decommission", "3"]).is_err(),
        "a node with replicas isn't removed"
    );
    cluster.fleetline(&["cluster", "decommission", "2"]).unwrap();
    let removed = cluster.place_of(2).unwrap();
    let output = tokio::task::block_in_place(|| cluster.node(removed).wait_end()).unwrap();
    assert!(output.contains("node 2 was removed from cluster"), "{output}");
    cluster.forget(removed);
    wait(&mut cluster, |status| node(status, 2).is_null());

    // Node 3 is lost for good; a new one takes its place.
    let lost = cluster.place_of(3).unwrap();
    cluster.node(lost).kill().unwrap();
    cluster.forget(lost);
    cluster.add_node().unwrap();
    replace(&cluster, "3", "5").await;
    wait(&mut cluster, |status| voters_without(status, 3) && all_replicated(status, 3));

    let place = added.min(cluster.len() - 1);
    cluster.node(place).stop().unwrap();
    cluster.node(place).start(&[]).unwrap();
    cluster.node(place).wait_ready().unwrap();
    let ops = cluster.node(place).addresses().ops;
    let (code, metrics) = http_get(ops, "/metrics").unwrap();
    assert!(code == 200 && metrics.contains("fleetline_partition_end_offset"), "{metrics}");
    let polls = metrics.lines().find_map(|line| line.strip_prefix("fleetline_task_polls_total ")).unwrap();
    assert_eq!(polls != "0", cfg!(tokio_unstable), "{polls} task polls");

    cluster.write_endpoints().unwrap();
    tokio::task::block_in_place(|| restart_in_turn(&mut cluster));
    // Problems and replica moves are reported.
    assert!(cluster.fleetline(&["cluster", "moves", "--json"]).unwrap().starts_with('['));
    // Replicas that were filled from others have the same rows.
    let compared = cluster.fleetline(&["cluster", "compare"]).unwrap();
    assert_eq!(compared.trim(), "all replicas are equal");
    let health = cluster.fleetline(&["cluster", "health"]);
    let health = health.unwrap_or_else(|found| found.to_string());
    assert!(health.contains("available: ") || health.contains("the hub is degraded"), "{health}");

    tokio::time::sleep(Duration::from_millis(100)).await;
    stop.send_replace(true);
    producing.await.unwrap();
    for follower in followers {
        follower.await.unwrap();
    }
    let account = std::mem::take(&mut *account.lock().unwrap());
    assert!(check(&client, &account, &journal, "operations").await.0 > 0);
}

/// The command returns before the node stops, as `reboot` does. The turn lasts until the node is back and ready.
fn restart_in_turn(cluster: &mut LocalCluster) {
    let marker = cluster.root().join("ran");
    let mut turn = Command::new(fleetline_binary().unwrap())
        .args(["cluster", "rolling-restart", "1", "--wait", "10m", "--", "touch", marker.to_str().unwrap()])
        .env("FLEETLINE_CONTEXT", cluster.context())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut log_lines = BufReader::new(turn.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(log_lines.any(|line| line.contains("node 1 has not restarted yet")));
    assert!(marker.exists());
    let second =
        cluster.fleetline(&["cluster", "rolling-restart", "4", "--wait", "1s", "--", "true"]).unwrap_err();
    assert!(second.to_string().contains("another node holds the restart lock"), "{second}");

    let place = cluster.place_of(1).unwrap();
    cluster.node(place).stop().unwrap();
    cluster.node(place).start(&[]).unwrap();
    let rest: Vec<String> = log_lines.collect();
    assert!(turn.wait().unwrap().success(), "{rest:?}");
    assert_eq!(http_get(cluster.node(place).addresses().ops, "/readyz").unwrap().0, 200, "{rest:?}");
}

/// As an operator does who is told to try again in a while: a replica that comes back to a node is filled first.
async fn replace(cluster: &LocalCluster, lost: &str, new: &str) {
    for _ in 0..60 {
        match cluster.fleetline(&["cluster", "replace", lost, new]) {
            Err(error) if error.to_string().contains("try again later") => {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            done => return drop(done.unwrap()),
        }
    }
    panic!("node {lost} was never replaced");
}

fn wait(cluster: &mut LocalCluster, check: impl Fn(&serde_json::Value) -> bool) {
    tokio::task::block_in_place(|| cluster.wait_status(check)).unwrap();
}

fn node(status: &serde_json::Value, id: u64) -> serde_json::Value {
    let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
    nodes.into_iter().find(|node| node["node"] == id).unwrap_or_default()
}

fn partitions(status: &serde_json::Value) -> Vec<serde_json::Value> {
    status["partitions"].as_array().cloned().unwrap_or_default()
}

fn voters_without(status: &serde_json::Value, id: u64) -> bool {
    let partitions = partitions(status);
    let votes = |p: &serde_json::Value| p["voters"].as_array().is_some_and(|v| v.iter().any(|n| *n == id));
    !partitions.is_empty() && !partitions.iter().any(votes)
}

fn all_replicated(status: &serde_json::Value, count: usize) -> bool {
    partitions(status).iter().all(|p| {
        p["voters"].as_array().is_some_and(|v| v.len() == count)
            && p["learners"].as_array().is_some_and(Vec::is_empty)
            && !p["leader"].is_null()
    })
}
