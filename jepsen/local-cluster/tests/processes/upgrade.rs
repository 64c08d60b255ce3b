//! A rolling upgrade from an earlier release, with its real binary, while producers and a consumer go on.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use fleetline_client::PartitionId;
use fleetline_local_cluster::{
    ClusterOptions, Layout, LocalCluster, SharedJournal, fleetline_binary, follow, http_get,
};
use fleetline_types::FEATURE_LEVEL;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::account::{SharedAccount, check, connect, produce};

/// Devices that send at the same time, and records of each that wait for an answer.
const DEVICES: usize = 8;
const WINDOW: usize = 400;
/// The duration of the measurement between two restarts.
const TIME_BETWEEN_RESTARTS: Duration = Duration::from_secs(3);

/// One node after the other becomes new, one goes back and comes again, the feature level rises, and from then on the old
/// release is refused. An old release with the current level is still accepted. Nothing acknowledged is lost or doubled.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the binary of an earlier release: `make upgrade` builds it and runs this test"]
async fn from_an_earlier_release() {
    let old =
        PathBuf::from(std::env::var_os("FLEETLINE_OLD_BIN").expect("FLEETLINE_OLD_BIN names the old binary"));
    let old_release =
        std::env::var("FLEETLINE_OLD_RELEASE").expect("FLEETLINE_OLD_RELEASE names the old release");
    let new = fleetline_binary().unwrap();
    let options = ClusterOptions { nodes: 3, partitions: 4 };
    let mut cluster = LocalCluster::start_at(&options, Layout::plain(old.clone())).unwrap();
    cluster.write_endpoints().unwrap();
    let client = connect(&cluster.context()).await;
    let releases = client.admin().releases().await.unwrap();
    let old_level = releases.into_iter().map(|node| node.release.unwrap().level).max().unwrap();
    let level_rises = old_level < FEATURE_LEVEL;
    let account = SharedAccount::default();
    let journal = SharedJournal::default();
    let (stop, stopped) = watch::channel(false);
    let producing: Vec<_> = (0..DEVICES)
        .map(|number| {
            let accounts = (account.clone(), journal.clone());
            tokio::spawn(produce(
                client.clone(),
                format!("device-{number}"),
                WINDOW,
                accounts,
                stopped.clone(),
            ))
        })
        .collect();
    let following: Vec<_> = (0..4)
        .map(|id| tokio::spawn(follow(client.clone(), PartitionId(id), journal.clone(), stopped.clone())))
        .collect();
    let begun = Instant::now();

    let restart = |cluster: &mut LocalCluster, place: usize, binary: &PathBuf| {
        tokio::task::block_in_place(|| {
            std::thread::sleep(TIME_BETWEEN_RESTARTS);
            let before = account.lock().unwrap().acknowledged_count();
            let node = cluster.node(place);
            node.stop().unwrap();
            node.set_binary(binary);
            node.start(&[]).unwrap();
            node.wait_ready().unwrap();
            cluster.wait_replicated(3).unwrap();
            let after = account.lock().unwrap().acknowledged_count();
            eprintln!("node {} restarted, {} records acknowledged meanwhile", place + 1, after - before);
            assert!(after > before, "nothing is taken while one node is away");
        });
    };
    restart(&mut cluster, 0, &new);
    restart(&mut cluster, 1, &new);
    restart(&mut cluster, 1, &old);
    cluster.use_binary(&new);
    tokio::task::block_in_place(|| assert_only_node_1_is_upgraded(&cluster, &old_release));
    restart(&mut cluster, 1, &new);
    restart(&mut cluster, 2, &new);
    let shown = cluster.fleetline(&["cluster", "upgrade"]).unwrap();
    assert_eq!(shown.matches(&format!("knows level {FEATURE_LEVEL}")).count(), 3, "{shown}");
    assert_eq!(shown.contains(&format!("all nodes know level {FEATURE_LEVEL}")), level_rises, "{shown}");
    cluster.fleetline(&["cluster", "upgrade", "finish"]).unwrap();
    while !cluster
        .fleetline(&["cluster", "upgrade"])
        .unwrap()
        .contains(&format!("cluster at level {FEATURE_LEVEL}"))
    {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    if !level_rises {
        restart(&mut cluster, 1, &old);
    }
    tokio::time::sleep(TIME_BETWEEN_RESTARTS).await;

    let seconds = begun.elapsed().as_secs_f64();
    stop.send_replace(true);
    for task in producing {
        task.await.unwrap();
    }
    for task in following {
        task.await.unwrap();
    }
    let account = std::mem::take(&mut *account.lock().unwrap());
    let (acknowledged, _) = check(&client, &account, &journal, "upgrade").await;
    eprintln!("{:.0} records a second, over all", acknowledged as f64 / seconds);
    if level_rises {
        assert_refused(&mut cluster, &old).await;
    }
}

/// The other nodes could be upgraded and revoke a key meanwhile, so an upgraded node must not rely on its own settings.
#[test]
#[ignore = "needs the binary of an earlier release: `make upgrade` builds it and runs this test"]
fn a_node_that_is_cut_off_during_an_upgrade_refuses_policy_keys() {
    let old = std::env::var_os("FLEETLINE_OLD_BIN").expect("FLEETLINE_OLD_BIN names the old binary");
    let new = fleetline_binary().unwrap();
    let options = ClusterOptions { nodes: 3, partitions: 1 };
    let mut cluster = LocalCluster::start_at(&options, Layout::plain(old.into())).unwrap();
    cluster.wait_control_voters(3).unwrap();
    let node = cluster.node(2);
    node.stop().unwrap();
    node.set_binary(&new);
    node.start(&[]).unwrap();
    node.wait_ready().unwrap();
    let addresses = node.addresses();
    cluster.use_binary(&new);
    let key = cluster.fleetline(&["connection-string", "--policy", "iothubowner"]).unwrap();
    let https = addresses.https.to_string();
    let show = ["hub", "settings", "show", "limits", "--connection-string", key.trim(), "--https", &https];
    cluster.fleetline(&show).unwrap();

    (0..2).for_each(|place| cluster.node(place).pause().unwrap());
    while !http_get(addresses.ops, "/health").unwrap().1.contains("settings-unconfirmed") {
        std::thread::sleep(Duration::from_millis(100));
    }
    let refusal = cluster.fleetline(&show).unwrap_err().to_string();
    assert!(refusal.contains("must confirm this node's credentials"), "{refusal}");
}

/// `cluster upgrade` names each node's release and the next node, and refuses to finish.
fn assert_only_node_1_is_upgraded(cluster: &LocalCluster, old_release: &str) {
    let expected = json!([env!("CARGO_PKG_VERSION"), old_release, old_release]);
    let deadline = Instant::now() + Duration::from_secs(60);
    // The feature level that a restarted node announces reaches the other nodes a moment later.
    loop {
        let shown = cluster.fleetline(&["cluster", "upgrade", "--json"]).unwrap();
        let shown: Value = serde_json::from_str(&shown).unwrap();
        let releases: Value =
            shown["nodes"].as_array().unwrap().iter().map(|node| node["release"].clone()).collect();
        if releases == expected
            && shown["next"] == 2
            && shown["nodes"][1]["level"] == shown["nodes"][2]["level"]
        {
            break;
        }
        assert!(
            Instant::now() < deadline,
            "expected the releases {expected}, and node 2 as the next: {shown}"
        );
        std::thread::sleep(Duration::from_millis(100));
    }
    let refusal = cluster.fleetline(&["cluster", "upgrade", "finish"]).unwrap_err().to_string();
    assert!(refusal.contains("Upgrade these nodes first: node 2, node 3"), "{refusal}");
}

async fn assert_refused(cluster: &mut LocalCluster, old: &Path) {
    let node = cluster.node(1);
    node.stop().unwrap();
    node.set_binary(old);
    node.start(&[]).unwrap();
    let refusal = loop {
        match node.check_alive() {
            Ok(()) => tokio::time::sleep(Duration::from_millis(100)).await,
            Err(ended) => break ended.to_string(),
        }
    };
    assert!(refusal.contains("upgrade this node"), "{refusal}");
}
