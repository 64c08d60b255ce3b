//! Upgrades of three nodes from an earlier release, with its real binary. `packaging/upgrade.sh` runs the module that fits the
//! release, and names the binary in `FLEETLINE_OLD_BIN`.

mod full_stop;
mod rolling;
mod traffic;

use std::path::{Path, PathBuf};

use fleetline_local_cluster::{ClusterOptions, Layout, LocalCluster};
use serde_json::Value;

const NODES: usize = 3;

fn old_binary() -> PathBuf {
    std::env::var_os("FLEETLINE_OLD_BIN").expect("FLEETLINE_OLD_BIN names the old binary").into()
}

fn start_old(layout: Layout) -> LocalCluster {
    let cluster = LocalCluster::start_at(&ClusterOptions { nodes: NODES, partitions: 2 }, layout).unwrap();
    cluster.write_endpoints().unwrap();
    cluster
}

/// Starts a stopped node with this binary, and doesn't wait.
fn start_with(cluster: &mut LocalCluster, place: usize, binary: &Path, arguments: &[&str]) {
    cluster.node(place).set_binary(binary);
    cluster.node(place).start(arguments).unwrap();
}

/// The output of `fleetline cluster upgrade`.
fn upgrade_status(cluster: &LocalCluster) -> Value {
    cluster.fleetline(&["cluster", "upgrade", "--json"]).unwrap().parse().unwrap()
}

fn level(cluster: &LocalCluster) -> u32 {
    serde_json::from_value(upgrade_status(cluster)["level"].take()).unwrap()
}
