//! A hub of a release at a supported level is upgraded one node at a time, and can be rolled back until its level rises.

use std::path::Path;
use std::time::Duration;

use fleetline_local_cluster::{Layout, LocalCluster, fleetline_binary, http_get};
use fleetline_types::FEATURE_LEVEL;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::traffic::Traffic;
use super::{NODES, level, old_binary, start_old, start_with, upgrade_status};
use crate::hub_file::{manual_example, write};
use crate::observe::until;
use crate::verify::command::{Verify, all_nodes};

fn restart(cluster: &mut LocalCluster, place: usize, binary: &Path, arguments: &[&str]) {
    cluster.node(place).stop().unwrap();
    start_with(cluster, place, binary, arguments);
    cluster.node(place).wait_ready().unwrap();
    cluster.wait_replicated(NODES).unwrap();
}

/// A cluster of the old release under `fleetline verify` of both releases, so that old clients are tested too.
struct Verified {
    cluster: LocalCluster,
    runs: [Verify; 2],
}

impl Verified {
    fn start() -> Verified {
        let mut cluster = start_old(Layout::plain(old_binary()));
        let options = all_nodes(&mut cluster);
        let old = Verify::start(&cluster, "old", &options);
        cluster.use_binary(&fleetline_binary().unwrap());
        let new = Verify::start(&cluster, "new", &options);
        Verified { cluster, runs: [old, new] }
    }

    fn restart(&mut self, place: usize, binary: &Path) {
        restart(&mut self.cluster, place, binary, &[]);
        self.runs.iter_mut().for_each(Verify::wait_for_progress);
    }

    fn expect_valid(&mut self) {
        self.runs.iter_mut().for_each(Verify::wait_for_progress);
        for run in &mut self.runs {
            run.signal(Signal::TERM);
            run.expect("valid", 0);
        }
    }
}

/// After the rise, the old release refuses to start.
#[test]
#[ignore = "needs the binary of an earlier release: `make upgrade` runs this test"]
fn an_upgrade_is_valid() {
    let (old, new) = (old_binary(), fleetline_binary().unwrap());
    let mut hub = Verified::start();
    let old_level = level(&hub.cluster);
    hub.restart(0, &new);
    assert_only_node_1_is_upgraded(&hub.cluster);
    (1..NODES).for_each(|place| hub.restart(place, &new));
    assert_eq!(level(&hub.cluster), old_level);
    hub.cluster.fleetline(&["cluster", "upgrade", "finish"]).unwrap();
    until("the rise", || level(&hub.cluster) == FEATURE_LEVEL);
    hub.expect_valid();

    if old_level < FEATURE_LEVEL {
        hub.cluster.node(1).stop().unwrap();
        start_with(&mut hub.cluster, 1, &old, &[]);
        let log = hub.cluster.node(1).wait_end().unwrap();
        assert!(log.contains("upgrade this node"), "{log}");
    }
}

/// `cluster upgrade` names each node's release and the next node, and refuses to finish.
fn assert_only_node_1_is_upgraded(cluster: &LocalCluster) {
    let old = std::env::var("FLEETLINE_OLD_RELEASE").expect("FLEETLINE_OLD_RELEASE names the old release");
    let expected = json!([env!("CARGO_PKG_VERSION"), old, old]);
    // The release that a restarted node announces reaches the other nodes a moment later.
    until(&format!("the releases {expected}, and node 2 as the next"), || {
        let shown = upgrade_status(cluster);
        let releases: Value =
            shown["nodes"].as_array().unwrap().iter().map(|node| node["release"].clone()).collect();
        releases == expected && shown["next"] == 2
    });
    let refusal = cluster.fleetline(&["cluster", "upgrade", "finish"]).unwrap_err().to_string();
    assert!(refusal.contains("Upgrade these nodes first: node 2, node 3"), "{refusal}");
}

#[test]
#[ignore = "needs the binary of an earlier release: `make upgrade` runs this test"]
fn a_rollback_before_the_rise_is_valid() {
    let mut hub = Verified::start();
    let old_level = level(&hub.cluster);
    for binary in [fleetline_binary().unwrap(), old_binary()] {
        (0..NODES).for_each(|place| hub.restart(place, &binary));
    }
    assert_eq!(level(&hub.cluster), old_level);
    hub.expect_valid();
}

/// Each run of the hub is much shorter than `upgrade_after`, so the level rises only if the hub remembers when the delay began.
#[test]
#[ignore = "needs the binary of an earlier release: `make upgrade` runs this test"]
fn the_level_rises_although_the_hub_restarts_often() {
    let new = fleetline_binary().unwrap();
    let mut cluster = start_old(Layout::plain(old_binary()));
    let traffic = Traffic::start(&mut cluster);
    let config = write(cluster.root(), "node.toml", "upgrade_after = \"20s\"\n");
    cluster.use_binary(&new);
    until("the rise", || {
        (0..NODES).for_each(|place| cluster.node(place).kill().unwrap());
        (0..NODES).for_each(|place| start_with(&mut cluster, place, &new, &["--config", &config]));
        (0..NODES).for_each(|place| cluster.node(place).wait_ready().unwrap());
        traffic.wait_for_progress(&mut cluster);
        std::thread::sleep(Duration::from_secs(3));
        level(&cluster) == FEATURE_LEVEL
    });
    traffic.check(&cluster);
}

#[test]
#[ignore = "needs the binary of an earlier release: `make upgrade` runs this test"]
fn upgraded_nodes_apply_a_hub_file_before_the_rise() {
    let new = fleetline_binary().unwrap();
    let mut cluster = start_old(Layout::plain(old_binary()));
    let file = write(cluster.root(), "hub.yaml", manual_example(cluster.root()));
    (0..NODES).for_each(|place| restart(&mut cluster, place, &new, &["--apply", &file]));
    cluster.use_binary(&new);
    let plan = cluster.fleetline(&["apply", &file, "--dry-run"]).unwrap();
    assert!(plan.starts_with("0 to create, 0 to update"), "{plan}");
}

/// The other nodes could revoke a key meanwhile, so an upgraded node must not rely on its own settings.
#[test]
#[ignore = "needs the binary of an earlier release: `make upgrade` runs this test"]
fn a_node_that_is_cut_off_during_an_upgrade_refuses_policy_keys() {
    let new = fleetline_binary().unwrap();
    let mut cluster = start_old(Layout::plain(old_binary()));
    restart(&mut cluster, 2, &new, &[]);
    let addresses = cluster.node(2).addresses();
    cluster.use_binary(&new);
    let key = cluster.fleetline(&["connection-string", "--policy", "iothubowner"]).unwrap();
    let https = addresses.https.to_string();
    let show = ["hub", "settings", "show", "limits", "--connection-string", key.trim(), "--https", &https];
    cluster.fleetline(&show).unwrap();

    (0..2).for_each(|place| cluster.node(place).pause().unwrap());
    until("the end of the lease", || {
        http_get(addresses.ops, "/health").unwrap().1.contains("settings-unconfirmed")
    });
    let refusal = cluster.fleetline(&show).unwrap_err().to_string();
    assert!(refusal.contains("must confirm this node's credentials"), "{refusal}");
}
