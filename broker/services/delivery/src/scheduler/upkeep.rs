//! Keeps the index and the documents current: after an operator's change, after a replay, and after an upgrade.

use std::time::Duration;

use fleetline_types::Feature;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{Scheduler, pause_after};

/// Operators change the documents from any node, and their wake-up can be lost. So the documents are also read again this often.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);
/// If reading them takes long, the interval is this many times as long as the reading.
const RELOAD_FACTOR: u32 = 100;

impl Scheduler {
    /// Returns when nothing is parked any more. A wake-up ends all pauses.
    pub(super) async fn reload(&self, wakeups: &mut watch::Receiver<()>) {
        let mut next_reload = Instant::now();
        loop {
            let is_woken = tokio::select! {
                biased;
                Ok(()) = wakeups.changed() => true,
                () = sleep(RELOAD_INTERVAL) => false,
            };
            self.parking.maintain();
            let started = Instant::now();
            if self.parking.index.lock().is_empty() {
                return;
            } else if !is_woken && started < next_reload {
                continue;
            }
            match self.parking.load().await {
                Ok(()) => next_reload = started + started.elapsed() * RELOAD_FACTOR,
                Err(error) => {
                    next_reload = started;
                    tracing::debug!(%error, "reading parked messages failed, and will be retried");
                }
            }
            if is_woken {
                self.parking.index.lock().end_pauses();
                self.parking.changed.notify_one();
            }
        }
    }

    /// Never returns.
    pub(super) async fn do_chores(&self) {
        let parking = &*self.parking;
        let mut has_added_outputs = false;
        loop {
            parking.chores.notified().await;
            let chores = async {
                parking.settle().await?;
                let lacks_outputs = !parking.index.lock().without_output.is_empty();
                if lacks_outputs && !has_added_outputs && parking.devices.supports(Feature::WholeDeadLetters)
                {
                    self.add_outputs().await?;
                    has_added_outputs = true;
                }
                let has_aggregated =
                    |offset, route: String| async move { self.owner.has_aggregated(offset, &route).await };
                parking.settle_left_out(has_aggregated).await
            };
            if let error @ Err(_) = chores.await {
                pause_after(error).await;
                parking.chores.notify_one();
            }
        }
    }
}
