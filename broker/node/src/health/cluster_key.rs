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
            // A file can be unreadable for a moment while it is replaced.
            let Ok(differs) = Blocking::Pool.run(compare).await else { continue };
            let what = format!(
                "cluster_key = {} doesn't hold this cluster's CA, so no node can join and no backup job can log in with it",
                path.display()
            );
            let todo = "replace the file, or the secret that it comes from, with the output of `fleetline cluster key`";
            let issue = differs.then(|| Finding {
                node: Some(node),
                ..Finding::new("cluster-key-differs", State::Notice, &what, todo)
            });
            let before = std::mem::replace(&mut *self.0.lock(), issue);
            if differs && before.is_none() {
                tracing::warn!("{what}: {todo}");
            }
        }
    }

    /// The health issue, if the key differs.
    pub(crate) fn finding(&self) -> Option<Finding> {
        self.0.lock().clone()
    }
}
