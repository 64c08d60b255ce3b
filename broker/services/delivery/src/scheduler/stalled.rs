//! Reports the messages that the retention size deletes while their sender can't move on.
//!
//! A cursor that moves finds its losses by itself. A stalled cursor could hide them for as long as its sender fails.

use std::collections::BTreeMap;
use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_routes::Position;
use fleetline_types::Offset;
use tokio::time::{Instant, sleep};

use super::Scheduler;
use crate::parked::{Cursor, sender_of};

const INTERVAL: Duration = Duration::from_secs(10);
/// Counting reads the stalled part of the log, so the next pause is this many times as long as the counting.
const PAUSE_FACTOR: u32 = 100;

impl Scheduler {
    /// Never returns.
    pub(super) async fn watch_stalled(&self) {
        let (mut pause, mut counted_until) = (INTERVAL, Offset(0));
        loop {
            sleep(pause).await;
            let started = Instant::now();
            match self.count_stalled_losses(counted_until).await {
                Ok(log_start) => {
                    (pause, counted_until) = (INTERVAL.max(started.elapsed() * PAUSE_FACTOR), log_start);
                }
                Err(error) => tracing::debug!(%error, "counting lost messages failed, and will be retried"),
            }
        }
    }

    /// Returns the offset before which the losses are counted.
    async fn count_stalled_losses(&self, counted_until: Offset) -> Result<Offset, HubError> {
        let (parking, partition) = (&*self.parking, self.parking.progress.partition);
        let mut stalled = parking.index.lock().stalled(partition);
        if stalled.is_empty() {
            return Ok(counted_until);
        }
        let log_start = parking.cluster.hub().partition_info(partition).await?.start;
        stalled.retain(|(cursor, _)| cursor.start.offset < log_start.0);
        if stalled.is_empty() || log_start <= counted_until {
            return Ok(counted_until);
        }
        let cursors: Vec<&Cursor> = stalled.iter().map(|(cursor, _)| cursor).collect();
        let left = self.count_records(&cursors).await?;
        for ((cursor, messages), left) in stalled.iter().zip(left) {
            parking.record_stalled_loss(cursor, log_start, messages.saturating_sub(left)).await?;
        }
        parking.save_backlogs().await.map(|()| log_start)
    }

    /// For each cursor: the number of its records that can still be read.
    async fn count_records(&self, cursors: &[&Cursor]) -> Result<Vec<u64>, HubError> {
        let places: BTreeMap<&str, usize> =
            cursors.iter().enumerate().map(|(at, cursor)| (cursor.sender.as_str(), at)).collect();
        let senders =
            |_: Offset| -> Vec<String> { cursors.iter().map(|cursor| cursor.sender.clone()).collect() };
        let mut next = cursors.iter().map(|cursor| cursor.start.offset).min().unwrap_or(0);
        let end = cursors.iter().map(|cursor| cursor.end).max().unwrap_or(0);
        let mut counts = vec![0; cursors.len()];
        while next < end {
            let page = self.owner.backlog_from(Offset(next), &senders).await?;
            if page.next.0 <= next {
                return Err(HubError::Unavailable(format!("the record {next}")));
            }
            next = page.next.0;
            let mut counted = None;
            for output in &page.outputs {
                let Some(at) = places.get(&*sender_of(output)).copied() else { continue };
                let id = self.parking.id(Position::before(output));
                if id >= cursors[at].start && id.offset < cursors[at].end && counted != Some(id.offset) {
                    counts[at] += 1;
                    counted = Some(id.offset);
                }
            }
            tokio::task::yield_now().await;
        }
        Ok(counts)
    }
}
