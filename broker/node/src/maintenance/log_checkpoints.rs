//! Restates all groups in the log at the pace of the state's flushes.
//!
//! Damage before a checkpoint costs only the damaged entries. After the last checkpoint it may hide anything, so the replicas
//! then need their peers, or `fleetline recover` if they have none.

use std::sync::Arc;
use std::time::Duration;

use fleetline_log::SegLog;

/// The longest delay of the first checkpoint. It covers the votes and the first entries of the elections after a start.
const FIRST_DELAY: Duration = Duration::from_secs(3);

/// Runs until the node stops.
pub(crate) async fn run(log: Arc<SegLog>, interval: Duration) {
    tokio::time::sleep(FIRST_DELAY.min(interval)).await;
    loop {
        // The request waits while the log's queue is full.
        let log = log.clone();
        drop(tokio::task::spawn_blocking(move || log.checkpoint_if_due()).await);
        tokio::time::sleep(interval).await;
    }
}

/// Writes the last checkpoint of a node that stops.
pub(crate) async fn write_last(log: &SegLog) {
    let (done, written) = tokio::sync::oneshot::channel();
    log.checkpoint(Box::new(move |result| drop(done.send(result))));
    if let Ok(Err(error)) = written.await {
        tracing::warn!(%error, "the log's last checkpoint was not written");
    }
}
