//! Checks that the node option `files_folder` names the same storage on all nodes. Otherwise each node would hold only the files
//! of the partitions that it has led.
//!
//! While an endpoint has a folder, each node of a cluster keeps a marker file there, and looks for the markers of the other
//! running nodes. The service runs [`SharedFolder::watch`]. Deliveries go on whatever the result, because no file is lost.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use fleetline_hub::cluster::Cluster;
use fleetline_routes::setting::{EndpointKind, ROUTING};
use fleetline_runtime::health::{Finding, issue};
use fleetline_types::NodeId;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// The directory of the markers. Tools for data lakes skip names that start with a dot.
const MARKERS: &str = ".fleetline-nodes";
const INTERVAL: Duration = Duration::from_secs(30);
/// How long a marker may be missing. NFS clients cache a missing file for up to a minute.
const GRACE: Duration = Duration::from_secs(120);
/// The first feature level whose nodes write markers.
const MARKING_LEVEL: u32 = 6;

/// The nodes whose markers this node doesn't see, and since when.
#[derive(Default)]
pub(crate) struct SharedFolder(Mutex<BTreeMap<NodeId, Instant>>);

impl SharedFolder {
    /// Checks `root` again and again.
    pub(crate) async fn watch(&self, cluster: &dyn Cluster, root: Option<&Path>) {
        let Some(root) = root else { return std::future::pending().await };
        loop {
            sleep(INTERVAL).await;
            self.check(cluster, root).await;
        }
    }

    async fn check(&self, cluster: &dyn Cluster, root: &Path) {
        let own = cluster.node();
        let levels = cluster.hub().metadata().release.known;
        let mut others = cluster.alive();
        others.retain(|node| {
            *node != own && !levels.iter().any(|(known, level)| *known == *node && *level < MARKING_LEVEL)
        });
        let unseen = if others.is_empty() || !has_folder(cluster) {
            Vec::new()
        } else {
            let markers = root.join(MARKERS);
            let found = tokio::task::spawn_blocking(move || unseen_nodes(&markers, own, others)).await;
            // The endpoint itself reports a directory that can't be written.
            found.ok().and_then(Result::ok).unwrap_or_default()
        };
        let mut known = self.0.lock();
        known.retain(|node, _| unseen.contains(node));
        for node in unseen {
            known.entry(node).or_insert_with(Instant::now);
        }
    }

    pub(crate) fn issue(&self, own: NodeId) -> Option<Finding> {
        let known = self.0.lock();
        let (other, _) = known.iter().find(|(_, since)| since.elapsed() >= GRACE)?;
        let what = format!(
            "node {} and node {} don't share the directory files_folder, so each holds only a part of the routed files",
            own.0, other.0
        );
        let todo = "mount the same storage there on all nodes and move the files into it, or write to a bucket instead";
        Some(issue("files-folder-not-shared", &own.0.to_string(), what, todo))
    }
}

fn has_folder(cluster: &dyn Cluster) -> bool {
    let settings = cluster.devices().settings();
    let mut endpoints = settings.get(&ROUTING).endpoints.values();
    endpoints.any(|endpoint| matches!(&endpoint.kind, EndpointKind::Files(files) if !files.folder.is_empty()))
}

/// Writes the marker of `own` if it is missing, and returns those of `others` that have no marker.
fn unseen_nodes(markers: &Path, own: NodeId, mut others: Vec<NodeId>) -> io::Result<Vec<NodeId>> {
    let marker = |node: NodeId| markers.join(node.0.to_string());
    if !marker(own).try_exists()? {
        fs::create_dir_all(markers)?;
        fs::write(marker(own), "")?;
    }
    others.retain(|node| !marker(*node).exists());
    Ok(others)
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::testkit::memory_hub;

    #[tokio::test(start_paused = true)]
    async fn separate_directories_are_reported_until_they_are_shared() {
        let hub = memory_hub(2, 1);
        let (first, second) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let checks = [SharedFolder::default(), SharedFolder::default()];
        let issues_with = async |roots: [&TempDir; 2]| {
            for _ in 0..2 {
                checks[0].check(&*hub.node(1), roots[0].path()).await;
                checks[1].check(&*hub.node(2), roots[1].path()).await;
                sleep(GRACE).await;
            }
            checks.iter().filter_map(|check| check.issue(NodeId(1))).count()
        };
        assert_eq!(issues_with([&first, &second]).await, 0, "no endpoint has a folder");
        hub.put("routing", r#"{"endpoints": {"lake": {"kind": "files", "folder": "lake"}}}"#);
        assert_eq!(issues_with([&first, &second]).await, 2);
        assert_eq!(issues_with([&first, &first]).await, 0);
    }
}
