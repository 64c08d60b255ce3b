//! Copies one set of a node's audit files into documents, and deletes what the files no longer have.
//!
//! One write is in flight at a time, and the next write takes all lines that have arrived meanwhile. The copy itself says
//! where to continue after a restart, a lost answer or a restore.

use std::convert::Infallible;
use std::error::Error;
use std::time::Duration;

use fleetline_access::audit::Feed;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::AskError;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::store::{self, Log};

/// The pause between two writes for which no request waits.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// The pause after a failed write.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The pause after a failed deletion.
const TRIM_RETRY_DELAY: Duration = Duration::from_secs(10);
/// How long writes must have failed for a warning, and the interval between warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// The ID of the log, and the position of its oldest file.
type Retained = Option<(String, u64)>;

/// Replicates the files until it is cancelled.
pub(super) async fn run(cluster: &dyn Cluster, feed: &Feed) {
    let (retained, changes) = watch::channel(None);
    let shipper = Shipper { cluster, feed, retained, failing_since: None };
    tokio::join!(shipper.run(), keep_trimmed(cluster, changes));
}

struct Shipper<'a> {
    cluster: &'a dyn Cluster,
    feed: &'a Feed,
    retained: watch::Sender<Retained>,
    failing_since: Option<Instant>,
}

impl Shipper<'_> {
    async fn run(mut self) {
        loop {
            let Err(error) = self.ship().await;
            if self.failing_since.get_or_insert_with(Instant::now).elapsed() >= WARNING_INTERVAL {
                self.failing_since = Some(Instant::now());
                tracing::warn!(%error, files = self.feed.name(), "new audit log entries are only on this node");
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Finds the end of the copy, and appends to it until something fails.
    async fn ship(&mut self) -> Result<Infallible, Box<dyn Error + Send + Sync>> {
        let feed = self.feed;
        let devices = self.cluster.devices();
        // Files without lines need no copy.
        feed.next_chunk(0).await?;
        let mut id = feed.id().await?;
        let mut position = 0;
        if let Some(last) = store::last_chunk(&*devices, &id).await? {
            let end = last.end();
            if feed.continues(last).await? {
                position = end;
            } else {
                // The copy has lines that the disk has lost, so it stays as it is.
                id = feed.renew_id().await?;
            }
        }
        let log = Log { node: self.cluster.node().0, set: feed.name().to_owned() };
        store::register(&*devices, &id, &log).await?;
        loop {
            feed.set_replicated(position);
            let chunk = feed.next_chunk(position).await?;
            if !store::append(&*devices, &id, &chunk).await? {
                return Err("an earlier write has arrived late".into());
            }
            self.failing_since = None;
            position = chunk.end();
            let retained = Some((id.clone(), chunk.oldest_retained()));
            if *self.retained.borrow() != retained {
                self.retained.send_replace(retained);
            }
            let is_urgent = chunk.is_large() || (feed.is_awaited() && super::is_awaited(self.cluster));
            if !is_urgent {
                sleep(BATCH_DELAY).await;
            }
        }
    }
}

/// Deletes old chunks and logs after the first write, and whenever the oldest file changes. Writes don't wait for that.
async fn keep_trimmed(cluster: &dyn Cluster, mut changes: watch::Receiver<Retained>) {
    while changes.changed().await.is_ok() {
        let Some((id, position)) = changes.borrow_and_update().clone() else { continue };
        if let Err(error) = trim(cluster, &id, position).await {
            tracing::debug!(%error, "old audit log entries were not deleted");
            sleep(TRIM_RETRY_DELAY).await;
            changes.mark_changed();
        }
    }
}

async fn trim(cluster: &dyn Cluster, id: &str, position: u64) -> Result<(), AskError> {
    let devices = cluster.devices();
    store::delete_before(&*devices, id, position).await?;
    let members: Vec<_> = cluster.hub().metadata().nodes.iter().map(|node| node.node).collect();
    store::delete_former_logs(&*devices, &members).await
}
