//! The service that connects a node's uploaded files to the cluster. It reports files that have only one copy, and removes
//! what abandoned uploads and missed calls leave behind.
//!
//! Not here: the expiry of the files and blocks themselves ([`ObjectFront::sweep`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_runtime::health::{Finding, issue};
use fleetline_runtime::leader::leader_of;
use fleetline_runtime::{Service, Table};
use fleetline_types::PartitionId;
use tokio::time::{sleep, timeout};

use super::ObjectFront;
use super::directory::Directory;
use super::documents::{BLOCK_LOCATIONS, DOCUMENTS_LEVEL, OPEN_UPLOADS, delete_all};
use super::errors::StorageError;

const SWEEP_INTERVAL: Duration = Duration::from_secs(1800);
/// The shortest time between two health checks of the store.
const HEALTH_PAUSE: Duration = Duration::from_secs(2);
/// How long the next health check waits after that, unless a file changes.
const HEALTH_INTERVAL: Duration = Duration::from_secs(30);

/// Lets every node of a cluster accept and serve every uploaded file.
pub struct UploadService {
    cluster: Arc<dyn Cluster>,
    /// `None` for a store that all nodes are known to share.
    directory: Option<Arc<Directory>>,
    blocks_kept: Duration,
    has_only_copies: AtomicBool,
}

impl UploadService {
    /// The service for a node's `objects`. `is_shared` says that all nodes are known to use the same store. It answers other
    /// nodes from now on.
    pub fn new(cluster: Arc<dyn Cluster>, objects: &Arc<ObjectFront>, is_shared: bool) -> Arc<UploadService> {
        let directory = (!is_shared).then(|| Directory::new(cluster.clone(), objects.clone()));
        if let Some(directory) = &directory {
            objects.directory.get_or_init(|| Arc::downgrade(directory));
        }
        let blocks_kept = objects.limits.blocks_kept;
        Arc::new(UploadService { cluster, directory, blocks_kept, has_only_copies: AtomicBool::new(false) })
    }

    async fn watch_copies(&self) {
        let Some(directory) = &self.directory else { return };
        loop {
            match directory.has_only_copies().await {
                Ok(Some(has_only_copies)) => self.has_only_copies.store(has_only_copies, Ordering::Relaxed),
                Ok(None) => {}
                Err(error) => tracing::debug!(?error, "the copies of uploaded files can't be checked"),
            }
            sleep(HEALTH_PAUSE).await;
            let _ = timeout(HEALTH_INTERVAL, directory.changed.notified()).await;
        }
    }

    async fn sweep_periodically(&self) {
        let devices = self.cluster.devices();
        loop {
            sleep(SWEEP_INTERVAL).await;
            if devices.feature_level() < DOCUMENTS_LEVEL {
                continue;
            }
            for number in 0..devices.partitions() {
                if let Err(error) = self.sweep(&*devices, PartitionId(number)).await {
                    tracing::debug!(partition = number, ?error, "uploads are left for the next sweep");
                }
            }
        }
    }

    async fn sweep(&self, devices: &dyn DeviceHub, partition: PartitionId) -> Result<(), StorageError> {
        if leader_of(devices, partition).is_some_and(|(node, _)| node == self.cluster.node()) {
            let kept_ms = u64::try_from(self.blocks_kept.as_millis()).unwrap_or(u64::MAX);
            let before_ms = devices.now_ms().saturating_sub(kept_ms);
            expire(OPEN_UPLOADS, devices, partition, before_ms).await?;
            expire(BLOCK_LOCATIONS, devices, partition, before_ms).await?;
        }
        match &self.directory {
            Some(directory) => directory.sweep(partition).await,
            None => Ok(()),
        }
    }
}

/// Deletes the documents that were last written before a time.
async fn expire<T: Send + Sync>(
    table: Table<T>,
    devices: &dyn DeviceHub,
    partition: PartitionId,
    before_ms: u64,
) -> Result<(), AskError> {
    let mut scan = table.scan(devices, partition, "");
    while let Some(mut page) = scan.next_page().await? {
        page.retain(|entry| entry.changed_ms < before_ms);
        delete_all(table, devices, partition, &page).await?;
    }
    Ok(())
}

#[async_trait]
impl Service for UploadService {
    async fn run(self: Arc<Self>) {
        futures::future::join(self.watch_copies(), self.sweep_periodically()).await;
    }

    fn health_issues(&self) -> Vec<Finding> {
        if !self.has_only_copies.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let node = self.cluster.node().0;
        let what = format!(
            "uploaded files have only one copy, on node {node}: they are unavailable while it is down, and lost with its disk"
        );
        let todo = "set the option `objects` to a store that all nodes share, and then copy the files there";
        vec![Finding { node: Some(node), ..issue("uploads-one-copy", "", what, todo) }]
    }
}
