//! The number of copies: when the operator changes it, after a forced removal, and when a new partition loses a node.

use std::process::Command;
use std::time::Duration;

use fleetline_client::NodeId;
use fleetline_client::model::ClusterChange;
use fleetline_local_cluster::{ClusterOptions, LocalCluster, SharedJournal, fleetline_binary, http_get};
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::block_in_place;

use crate::account::{SharedAccount, check, connect, produce};
use crate::issue::Issue;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub fn set_factor(cluster: &mut LocalCluster, replicas: usize) {
    request_factor(cluster, replicas);
    cluster.wait_replicated(replicas).unwrap();
}

/// Repeats the command while the previous change is still being completed.
pub fn request_factor(cluster: &LocalCluster, replicas: usize) {
    let text = replicas.to_string();
    while let Err(error) = cluster.fleetline(&["cluster", "replicas", &text, "--fewer-replicas"]) {
        let error = error.to_string();
        assert!(
            ["still moving", "catching up", "answer"].iter().any(|reason| error.contains(reason)),
            "{error}"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn health(cluster: &LocalCluster) -> String {
    cluster.fleetline(&["cluster", "health", "--json"]).unwrap_or_else(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_factor_changes_under_load() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 5, partitions: 2 }).unwrap();
    cluster.write_endpoints().unwrap();
    let client = connect(&cluster.context()).await;
    let (account, journal) = (SharedAccount::default(), SharedJournal::default());
    let (stop, stopped) = watch::channel(false);
    let accounts = (account.clone(), journal.clone());
    let producing = tokio::spawn(produce(client.clone(), "device".to_owned(), 10, accounts, stopped));

    block_in_place(|| {
        let refused = cluster.fleetline(&["cluster", "replicas", "1"]).unwrap_err().to_string();
        assert!(refused.contains("--fewer-replicas"), "{refused}");
        for replicas in [1, 3, 5] {
            set_factor(&mut cluster, replicas);
        }
        let acknowledged = || account.lock().unwrap().acknowledged_count();
        for place in [0, 1] {
            cluster.node(place).kill().unwrap();
        }
        // More than the producer's window, so some were sent after both nodes had died.
        let before = acknowledged();
        while acknowledged() < before + 50 {
            std::thread::sleep(POLL_INTERVAL);
        }
        for place in [0, 1] {
            cluster.node(place).start(&["--partitions", "7", "--replicas", "3"]).unwrap();
        }
        while !cluster.node(0).log().contains("replicas = 3 changes nothing") {
            cluster.node(0).check_alive().unwrap();
            std::thread::sleep(POLL_INTERVAL);
        }
        assert!(cluster.node(0).log().contains("partitions = 7 changes nothing"));
        set_factor(&mut cluster, 3);
        assert_eq!(cluster.fleetline(&["cluster", "replicas"]).unwrap(), "the replication factor is 3\n");
    });

    stop.send_replace(true);
    producing.await.unwrap();
    let account = std::mem::take(&mut *account.lock().unwrap());
    check(&client, &account, &journal, "replication factor").await;
}

#[test]
fn a_forced_removal_keeps_two_copies_until_the_factor_is_lowered() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 2 }).unwrap();
    let place = cluster.place_of(3).unwrap();
    cluster.node(place).kill().unwrap();
    cluster.forget(place);
    cluster.write_endpoints().unwrap();
    while cluster
        .fleetline(&["cluster", "decommission", "--force", "3"])
        .is_err_and(|error| !error.to_string().contains("does not exist"))
    {
        std::thread::sleep(POLL_INTERVAL);
    }
    cluster.wait_replicated(2).unwrap();
    assert!(health(&cluster).contains("too-few-replicas"), "{}", health(&cluster));

    let issue = Issue::in_cli(&mut cluster, "too-few-replicas");
    issue.run(&mut cluster, "--fewer-replicas", &[]);
    cluster.wait_replicated(1).unwrap();
    assert!(!health(&cluster).contains("too-few-replicas"), "{}", health(&cluster));
    issue.wait_end(&mut cluster);
}

/// Each node initializes a third of the new partitions, one after another. Node 3 dies when it has just begun.
#[test]
fn partitions_are_created_without_a_node_that_is_lost_meanwhile() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 1 }).unwrap();
    let (first, lost) = (cluster.place_of(1).unwrap(), cluster.place_of(3).unwrap());
    let partitions = |cluster: &mut LocalCluster, place: usize| {
        let (_, page) = http_get(cluster.node(place).addresses().ops, "/status").unwrap();
        serde_json::from_str::<Value>(&page).unwrap()["partitions"].as_array().unwrap().clone()
    };
    let mut creating = Command::new(fleetline_binary().unwrap())
        .args(["stream", "create", "alarms", "--partitions", "32"])
        .env("FLEETLINE_CONTEXT", cluster.context())
        .spawn()
        .unwrap();
    while partitions(&mut cluster, lost).len() == 1 {
        assert!(creating.try_wait().unwrap().is_none_or(|status| status.success()));
        std::thread::sleep(POLL_INTERVAL / 50);
    }
    cluster.node(lost).kill().unwrap();
    creating.wait().unwrap();

    let is_led = |partition: &&Value| matches!(partition["leader"].as_u64(), Some(1 | 2));
    while partitions(&mut cluster, first).iter().filter(is_led).count() < 33 {
        std::thread::sleep(POLL_INTERVAL);
    }
    cluster.forget(lost);
    cluster.write_endpoints().unwrap();
    let summary = cluster.fleetline(&["stream", "produce", "--stream", "alarms", "--count", "100"]).unwrap();
    assert!(summary.starts_with("ok 100  failed 0  unknown 0"), "{summary}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_two_concurrent_drains_begins() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 4, partitions: 2 }).unwrap();
    cluster.write_endpoints().unwrap();
    block_in_place(|| cluster.wait_replicated(3).unwrap());
    let client = connect(&cluster.context()).await;
    let admin = client.admin();
    // Neither node leads the control group, so no response is lost to a change of its leader.
    let leader = admin.metadata().await.unwrap().control_leader;
    let nodes: Vec<NodeId> = (1..=4).map(NodeId).filter(|node| Some(*node) != leader).collect();
    let drain = |node, fewer_replicas| admin.change(ClusterChange::Drain { node, fewer_replicas });
    let (refused, error) = match tokio::join!(drain(nodes[0], false), drain(nodes[1], false)) {
        (Ok(()), Err(error)) => (nodes[1], error),
        (Err(error), Ok(())) => (nodes[0], error),
        results => panic!("{results:?}"),
    };
    assert!(error.to_string().contains("--fewer-replicas"), "{error}");
    drain(refused, true).await.unwrap();
}
