//! The service that connects a node's uploaded files to the cluster. It reports files that have only one copy or don't
//! expire, and removes what abandoned uploads and missed calls leave behind.
//!
//! Not here: the expiry of the files and blocks themselves ([`ObjectFront::sweep`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_runtime::health::{Finding, State, issue};
use fleetline_runtime::leader::leader_of;
use fleetline_runtime::rpc::{Router, ServiceId};
use fleetline_runtime::{Service, Table};
use fleetline_types::PartitionId;
use tokio::time::{Instant, sleep, timeout};

use super::ObjectFront;
use super::directory::Directory;
use super::documents::{BLOCK_LOCATIONS, FILE_LOCATIONS, OPEN_UPLOADS, delete_all};
use super::errors::StorageError;
use super::expiry::Undeleted;
use super::joins::PROGRESS;

const SWEEP_INTERVAL: Duration = Duration::from_secs(1800);
/// The file locations that a partition keeps. Other services need the rest of its 20 million documents.
const LOCATIONS_MAX: usize = 1_000_000;
/// How long a node with a cloud store leaves the file locations to nodes that haven't changed to that store yet.
const STORE_CHANGE_TIME: Duration = Duration::from_secs(6 * 60 * 60);
/// The shortest time between two health checks of the store.
const HEALTH_PAUSE: Duration = Duration::from_secs(2);
/// How long the next health check waits after that, unless a file changes.
const HEALTH_INTERVAL: Duration = Duration::from_secs(30);

/// Lets every node of a cluster accept and serve every uploaded file.
pub struct UploadService {
    cluster: Arc<dyn Cluster>,
    /// `None` for a store that all nodes are known to share.
    directory: Option<Arc<Directory>>,
    objects: Arc<ObjectFront>,
    has_only_copies: AtomicBool,
}

impl UploadService {
    /// The service for a node's `objects`. `is_shared` says that all nodes are known to use the same store. It answers other
    /// nodes from now on.
    pub fn new(cluster: Arc<dyn Cluster>, objects: &Arc<ObjectFront>, is_shared: bool) -> Arc<UploadService> {
        let directory = (!is_shared).then(|| Directory::new(cluster.clone(), objects.clone()));
        if let Some(directory) = &directory {
            objects.directory.get_or_init(|| Arc::downgrade(directory));
        } else {
            Router::new(ServiceId::UPLOADS, Arc::downgrade(objects))
                .on(PROGRESS, |objects, _, key: String| async move { Ok(objects.joins.progress(&key)) })
                .serve(&*cluster);
        }
        objects.cluster.get_or_init(|| Arc::downgrade(&cluster));
        let objects = objects.clone();
        Arc::new(UploadService { cluster, directory, objects, has_only_copies: AtomicBool::new(false) })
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

    async fn sweep_files(&self) {
        let Some(directory) = &self.directory else { return };
        self.sweep_periodically(|partition| directory.sweep(partition)).await;
    }

    /// Runs apart from the sweep of the files, which is slow while a node doesn't answer.
    async fn sweep_documents(&self) {
        let started = Instant::now();
        self.sweep_periodically(|partition| self.expire_documents(partition, started)).await;
    }

    async fn sweep_periodically<F>(&self, sweep: impl Fn(PartitionId) -> F)
    where
        F: Future<Output = Result<(), StorageError>>,
    {
        let devices = self.cluster.devices();
        loop {
            sleep(SWEEP_INTERVAL).await;
            for number in 0..devices.partitions() {
                if let Err(error) = sweep(PartitionId(number)).await {
                    tracing::debug!(partition = number, ?error, "uploads are left for the next sweep");
                }
            }
        }
    }

    async fn expire_documents(&self, partition: PartitionId, started: Instant) -> Result<(), StorageError> {
        let devices = self.cluster.devices();
        if leader_of(&*devices, partition).is_none_or(|(node, _)| node != self.cluster.node()) {
            return Ok(());
        }
        let kept_ms = u64::try_from(self.objects.limits.blocks_kept.as_millis()).unwrap_or(u64::MAX);
        let before_ms = devices.now_ms().saturating_sub(kept_ms);
        expire(OPEN_UPLOADS, &*devices, partition, before_ms).await?;
        expire(BLOCK_LOCATIONS, &*devices, partition, before_ms).await?;
        let is_unused = self.directory.is_none() && started.elapsed() > STORE_CHANGE_TIME;
        Ok(limit_locations(&*devices, partition, if is_unused { 0 } else { LOCATIONS_MAX }).await?)
    }
}

/// Deletes the oldest file locations beyond `count_max`. Readers find those files by asking all nodes.
async fn limit_locations(
    devices: &dyn DeviceHub,
    partition: PartitionId,
    count_max: usize,
) -> Result<(), AskError> {
    let mut times_ms = Vec::new();
    let mut scan = FILE_LOCATIONS.scan(devices, partition, "");
    while let Some(page) = scan.next_page().await? {
        times_ms.extend(page.iter().map(|entry| entry.changed_ms));
    }
    match latest_excess(&mut times_ms, count_max) {
        Some(time_ms) => expire(FILE_LOCATIONS, devices, partition, time_ms + 1).await,
        None => Ok(()),
    }
}

/// The latest time that isn't among the `count_max` latest times.
fn latest_excess(times_ms: &mut [u64], count_max: usize) -> Option<u64> {
    let index = times_ms.len().checked_sub(count_max + 1)?;
    Some(*times_ms.select_nth_unstable(index).1)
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
        futures::future::join3(self.watch_copies(), self.sweep_files(), self.sweep_documents()).await;
    }

    fn health_issues(&self) -> Vec<Finding> {
        let node = self.cluster.node().0;
        let mut issues = Vec::new();
        if self.has_only_copies.load(Ordering::Relaxed) {
            let what = format!(
                "uploaded files have only one copy, on node {node}: they are unavailable while it is down, and lost with its disk"
            );
            let todo =
                "set the option `objects` to a store that all nodes share, and then copy the files there";
            issues.push(Finding { node: Some(node), ..issue("uploads-one-copy", "", what, todo) });
        }
        if let Some(Undeleted { count, first }) = self.objects.undeleted.lock().clone() {
            let what = format!(
                "the store refuses to delete {count} of the expired files and blocks of uploads, such as {first}"
            );
            let todo = "remove the snapshots, leases or holds of these objects, or let the key delete; the node's log has the error";
            // A legal hold is deliberate, and can last for years.
            let found = issue("uploads-not-deleted", "", what, todo);
            issues.push(Finding { node: Some(node), state: State::Notice, ..found });
        }
        issues
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_locations_exceed_the_limit() {
        let excess = |count_max| latest_excess(&mut [30, 10, 20], count_max);
        assert_eq!([0, 1, 2, 3].map(excess), [Some(30), Some(20), Some(10), None]);
    }
}
