//! The number of copies: when the operator changes it, and after a forced removal.

use std::time::Duration;

use fleetline_local_cluster::{ClusterOptions, LocalCluster, SharedJournal};
use tokio::sync::watch;
use tokio::task::block_in_place;

use crate::account::{SharedAccount, check, connect, produce};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Repeats the command while the previous change is still being completed.
fn set_factor(cluster: &mut LocalCluster, replicas: usize) {
    let text = replicas.to_string();
    while let Err(error) = cluster.fleetline(&["cluster", "replicas", &text, "--fewer-replicas"]) {
        let error = error.to_string();
        assert!(
            ["still moving", "catching up", "answer"].iter().any(|reason| error.contains(reason)),
            "{error}"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
    cluster.wait_replicated(replicas).unwrap();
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

    set_factor(&mut cluster, 1);
    assert!(!health(&cluster).contains("too-few-replicas"), "{}", health(&cluster));
}
