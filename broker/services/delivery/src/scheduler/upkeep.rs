//! Keeps the index and the documents current: after an operator's change, after a replay, and after an upgrade.

use std::sync::atomic::Ordering;
use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_runtime::documents::{Versioned, hub_error};
use fleetline_types::{Feature, Offset};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{Scheduler, pause_after};
use crate::parked::{Change, Outline, PARKED, ParkedId, decode, key_prefix};

/// Operators change the documents from any node, and their wake-up can be lost. So the documents are also read again this often.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);
/// If reading them takes long, the interval is this many times as long as the reading.
const RELOAD_FACTOR: u32 = 100;

impl Scheduler {
    /// Never returns. A wake-up ends all pauses.
    pub(super) async fn maintain(&self, mut wakeups: watch::Receiver<()>) {
        let mut next_reload = Instant::now();
        loop {
            let is_woken = tokio::select! {
                biased;
                Ok(()) = wakeups.changed() => true,
                () = sleep(RELOAD_INTERVAL) => false,
            };
            self.parking.maintain();
            let started = Instant::now();
            if self.parking.index.lock().is_empty() || !(is_woken || started >= next_reload) {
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
                parking.refill_queues().await?;
                if !has_added_outputs
                    && parking.lacks_outputs.load(Ordering::Relaxed)
                    && parking.devices.supports(Feature::WholeDeadLetters)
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

    /// Completes the documents that were stored without their large output, as far as the log still has their records.
    async fn add_outputs(&self) -> Result<(), HubError> {
        let (parking, partition) = (&*self.parking, self.parking.progress.partition);
        let mut scan = PARKED.raw().scan(&*parking.devices, partition, &key_prefix(parking.name()));
        let _alone = self.sending.write().await;
        while let Some(page) = scan.next_page().await.map_err(hub_error)? {
            for entry in page {
                let outline: Outline = decode(&entry.key, &entry.value)?;
                if let Some(id) = ParkedId::of_key(partition, &entry.key).filter(|_| outline.output.is_none())
                {
                    self.add_output(id).await?;
                }
            }
        }
        Ok(())
    }

    async fn add_output(&self, id: ParkedId) -> Result<(), HubError> {
        let Versioned { version, value: Some(parked) } = self.parking.get(id).await? else { return Ok(()) };
        let Some(offset) = parked.offset else { return Ok(()) };
        let rebuilt = self.owner.rebuild(Offset(offset), &parked.key, parked.is_held).await?;
        if let Ok([output]) = <[_; 1]>::try_from(parked.outputs(id, &rebuilt.outputs)) {
            let parked = parked.with_output(output);
            if self.parking.fits(&parked) {
                self.parking.change(vec![Change { id, version, parked: Some(parked) }]).await?;
            }
        }
        Ok(())
    }
}
