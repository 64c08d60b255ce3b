//! Handles a removed node that an orchestrator keeps restarting, and its data.
//!
//! `broker/server` calls this for a node with seeds and an `instance_id`. The instance that was removed stays idle until it
//! is stopped. A later instance moves the old data to `removed/<cluster>-<era>/node-<id>/`, and joins as a new node.
//!
//! Invariants:
//! 1. The old data is deleted only when the same cluster, in the same era, has a confirmed leader for every partition. After
//!    a restore or a recovery it may hold writes that exist nowhere else, so it is kept.
//! 2. Uploaded files and parts of the audit log are not replicated, so they stay where they are.
//! 3. `node.json` is moved after the data, so the next start completes an interrupted move.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use fleetline_config::NodeConfig;
use fleetline_listener::ops::{OpsOptions, OpsServer};
use fleetline_raft_driver::Driver;
use fleetline_raft_group::Blocking;
use fleetline_types::{GroupId, NodeId};

use crate::control_group::Control;
use crate::error::NodeError;
use crate::storage::data_dir::{DataDir, Identity};
use crate::storage::incarnation::History;

/// The files of the old node, apart from `node.json` and `life.json`.
const MOVED: [&str; 14] = [
    "log",
    "state",
    "snapshots",
    crate::storage::files::SPARE_ENTRIES,
    crate::storage::files::SPARE_STATE,
    "certs",
    "disk-id",
    "lives.json",
    "addresses.json",
    "recovered.json",
    "stopped-replicas.json",
    "recovering.json",
    "recovering-committed.json",
    "recovering-damage.json",
];
/// How long a group's leader may take to answer, and the interval between two rounds of such requests.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The data directory of a node that has recorded its removal.
pub struct RemovedNode {
    data: DataDir,
    identity: Identity,
    history: History,
}

impl RemovedNode {
    /// Reads the configured directory. `None` if it is empty or its node doesn't know of a removal.
    ///
    /// # Errors
    /// If the directory can't be used.
    pub fn find(config: &NodeConfig) -> Result<Option<RemovedNode>, NodeError> {
        let data = DataDir::open_with(config)?;
        let history = History::read(&data)?;
        let identity = data.identity()?.filter(|_| history.removed_ms.is_some());
        Ok(identity.map(|identity| RemovedNode { data, identity, history }))
    }

    /// Whether the configured instance is the instance that was removed.
    pub fn is_this_instance(&self, config: &NodeConfig) -> bool {
        self.history.instance == config.instance_id
    }

    /// Serves only the operations port, where `/readyz` gives the reason.
    ///
    /// # Errors
    /// If that port can't be opened.
    pub async fn idle(&self, config: &NodeConfig) -> Result<Infallible, NodeError> {
        let node = self.identity.node;
        let reason = format!(
            "node {node} was decommissioned and is idle. It joins as a new node when it starts with another instance_id, as in \
             a new pod"
        );
        tracing::info!("{reason}");
        let options = OpsOptions {
            listen: config.ops_listen,
            metrics: Arc::new(String::new),
            ready: Arc::new(move || Err(reason.clone())),
            status: Arc::new(move || {
                Box::pin(async move { serde_json::json!({ "node": node, "removed": true }) })
            }),
        };
        let _server = OpsServer::start(options).await.map_err(|error| NodeError::Listen {
            address: format!("{} (operations)", config.ops_listen),
            reason: error.to_string(),
        })?;
        std::future::pending().await
    }

    /// Moves the old node's data out of the way, so that the directory can join a cluster.
    ///
    /// # Errors
    /// If a file can't be moved, for example because it is a mount point.
    pub fn set_aside(self) -> Result<(), NodeError> {
        let Identity { cluster, node, .. } = &self.identity;
        let to = former_data(&self.data, cluster, self.history.era).join(format!("node-{node}"));
        move_node(&self.data.path(""), &to).map_err(|error| {
            NodeError::data(&to, format!("the data of the removed node can't be moved here: {error}"))
        })?;
        tracing::info!(old_data = %to.display(), "node {node} was decommissioned, so this instance joins as a new node");
        Ok(())
    }
}

fn move_node(root: &Path, to: &Path) -> io::Result<()> {
    let if_present = |result: io::Result<()>| match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    };
    DirBuilder::new().recursive(true).mode(0o700).create(to)?;
    // The new node gets its own administrator's certificate, which is revoked if that node is evicted.
    if_present(fs::remove_file(root.join("client/client.key")))?;
    for names in [MOVED.as_slice(), &["node.json"], &["life.json"]] {
        // After an interrupted move, opening the directory has created an empty replacement, which stays.
        for name in names.iter().filter(|name| !to.join(name).exists()) {
            if_present(fs::rename(root.join(name), to.join(name)))?;
        }
        // `to`, its two parents, and the data directory.
        to.ancestors().take(4).try_for_each(|directory| File::open(directory)?.sync_all())?;
    }
    Ok(())
}

/// Where the data of removed nodes of this cluster and era is kept.
pub(crate) fn former_data(data: &DataDir, cluster: &str, era: u32) -> PathBuf {
    data.path("removed").join(format!("{cluster}-{era}"))
}

/// Deletes `former`, if it exists, once the cluster has shown that it has all partitions.
pub(crate) async fn delete_when_replicated(former: PathBuf, driver: Arc<Driver>, control: Control) {
    if !former.exists() {
        return;
    }
    while !has_all_partitions(&driver, &control).await {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    match Blocking::Pool.run(move || fs::remove_dir_all(former)).await {
        Ok(()) => {
            tracing::info!("the cluster has all partitions, so the decommissioned node's data was deleted")
        }
        Err(error) => tracing::warn!(%error, "the decommissioned node's data could not be deleted"),
    }
}

async fn has_all_partitions(driver: &Arc<Driver>, control: &Control) -> bool {
    if control.refresh().await.is_err() {
        return false;
    }
    let state = control.view();
    let nodes: BTreeSet<NodeId> = state.nodes.keys().copied().collect();
    for partition in state.placements.keys() {
        if driver.confirm(GroupId::of_partition(*partition), &nodes, CHECK_INTERVAL).await.is_err() {
            return false;
        }
    }
    nodes.contains(&driver.node())
}
