//! Measures the size of the state store in the background, for the metrics and the status.
//!
//! RocksDB answers under a lock that it also holds during some syncs. On a slow disk, asking it directly would block a thread
//! of the runtime for each health report, and with them the whole node.

use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::periodic;
use fleetline_state::StateStats;
use parking_lot::Mutex;

const INTERVAL: Duration = Duration::from_secs(1);

/// The last measurement.
#[derive(Default)]
pub(crate) struct StateSize(Mutex<StateStats>);

impl StateSize {
    /// Never waits for the disk.
    pub(crate) fn last(&self) -> StateStats {
        *self.0.lock()
    }

    /// Measures until the node stops. `measure` may block.
    pub(crate) async fn watch(self: Arc<Self>, measure: impl Fn() -> StateStats + Clone + Send + 'static) {
        loop {
            if let Ok(stats) = tokio::task::spawn_blocking(measure.clone()).await {
                *self.0.lock() = stats;
            }
            periodic::tick(INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_blocked_store_does_not_block_the_runtime() {
        let (release, blocked) = std::sync::mpsc::channel();
        let blocked = Arc::new(Mutex::new(blocked));
        let size = Arc::<StateSize>::default();
        tokio::spawn(size.clone().watch(move || blocked.lock().recv().unwrap_or_default()));
        tokio::task::yield_now().await;
        assert_eq!(size.last().bytes, 0);
        release.send(StateStats { bytes: 7, unflushed_bytes: 0 }).unwrap();
        while size.last().bytes != 7 {
            tokio::task::yield_now().await;
        }
    }
}
