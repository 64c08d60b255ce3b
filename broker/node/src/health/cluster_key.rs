//! Reports a `cluster_key` file that doesn't hold the cluster's CA.
//!
//! A member runs without the key. The mistake would otherwise show only when a node has lost its disk, or when a backup job
//! logs in with the same file.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use fleetline_health::{Finding, State};
use fleetline_raft_group::Blocking;
use parking_lot::Mutex;

use crate::control_group::Control;
use crate::membership::seeds::ClusterKey;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The result of the latest comparison.
#[derive(Default)]
pub(crate) struct ClusterKeyCheck(Mutex<Option<Finding>>);

impl ClusterKeyCheck {
    /// Compares the file with the CA until the node stops. Both can change while the node runs.
    pub(crate) async fn watch(self: Arc<Self>, path: PathBuf, control: Control, node: u64) {
        if path.as_os_str().is_empty() {
            return std::future::pending().await;
        }
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let (file, state) = (path.clone(), control.view());
            let compare = move || ClusterKey::read(&file).map(|key| key.differs_from(&state));
            let what = match Blocking::Pool.run(compare).await {
                Ok(false) => {
                    *self.0.lock() = None;
                    continue;
                }
                Ok(true) => {
                    "doesn't hold this cluster's CA, so no node can join and no backup job can log in with it"
                }
                Err(_) => "is missing or invalid, so this node couldn't start again",
            };
            let what = format!("cluster_key = {} {what}", path.display());
            let todo = "replace the file, or the secret that it comes from, with the output of `fleetline cluster key`";
            let issue = Finding::new("cluster-key-differs", State::Notice, &what, todo);
            if self.0.lock().replace(Finding { node: Some(node), ..issue }).is_none() {
                tracing::warn!("{what}: {todo}");
            }
        }
    }

    /// The health issue, if the key differs.
    pub(crate) fn finding(&self) -> Option<Finding> {
        self.0.lock().clone()
    }
}
