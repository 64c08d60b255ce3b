//! [`Source`], one endpoint's view of one partition. An endpoint with its own follower gets its outputs here, and reports here.

use std::sync::Arc;

use fleetline_hub::stream::HubError;
use fleetline_routes::{Output, Position, Rules};
use fleetline_runtime::cursor::Start;
use fleetline_runtime::page::Page;
use fleetline_types::{Offset, PartitionId};
use tokio::time::sleep;

use crate::failure::Unfit;
use crate::parked::{Parking, sender_of};
use crate::progress::PartitionProgress;
use crate::route_matching::{Selection, Selector};
use crate::route_versions::reader::Reader;

/// A partition with the routes of one endpoint.
#[derive(Clone)]
pub(crate) struct Source {
    pub(crate) reader: Arc<Reader>,
    pub(crate) rules: Arc<Rules>,
    /// Whether `rules` are still those of the setting.
    pub(crate) is_current: Arc<dyn Fn() -> bool + Send + Sync>,
    /// Where the endpoint starts if it has no checkpoint.
    pub(crate) start: Start,
    pub(crate) parking: Arc<Parking>,
    pub(crate) progress: Arc<PartitionProgress>,
}

impl Source {
    pub(crate) fn partition(&self) -> PartitionId {
        self.progress.partition
    }

    /// Evaluates the page's records from `from` on. The selection can end before the page does. It waits while the first
    /// record's window is open. The records before `counted` are left out of the counts.
    ///
    /// Fails without a settings lease: the routes may be outdated, and an endpoint with its own follower can't go back.
    pub(crate) async fn select(
        &self,
        page: &Page,
        from: Offset,
        counted: Offset,
    ) -> Result<Selection, HubError> {
        self.progress.set_window(&self.rules);
        self.reader.windows.release(from);
        loop {
            self.reader.devices.leased_settings().await?;
            // The lease may have brought new routes, and the follower is replaced only a moment later.
            if !(self.is_current)() {
                return Err(HubError::Unavailable("the follower for the changed routes".to_owned()));
            }
            let selector = Selector { count_from: counted, ..Selector::of(&self.reader, &self.rules) };
            let mut selection = selector.select(page, from).await?;
            let Some(wait) = selection.wait else {
                selection.next = selection.next.min(page.next);
                if selection.lost > 0 {
                    self.parking.record_loss(from..selection.next).await?;
                }
                return Ok(selection);
            };
            sleep(wait).await;
        }
    }

    /// Parks the outputs that have a defect, that `inspect` rejects or whose senders wait, and returns the other outputs. A sender
    /// begins to wait when its dead letter has no room. Fails if too many senders wait already, so the partition waits.
    pub(crate) async fn park_undeliverable(
        &self,
        mut outputs: Vec<Output>,
        inspect: &(dyn Fn(&Output) -> Result<(), Unfit> + Sync),
    ) -> Result<Vec<Output>, HubError> {
        let mut deliverable = Vec::new();
        loop {
            let mut sorted = self.parking.sort(outputs, |output| match &output.defect {
                Some(defect) => Err(Unfit::Refused(defect.clone())),
                None => inspect(output),
            });
            self.parking.store(&mut sorted).await?;
            deliverable.append(&mut sorted.deliver);
            let Some(first) = sorted.blocked.first() else { return Ok(deliverable) };
            let (sender, position) = (sender_of(first).into_owned(), Position::before(first));
            if self.parking.holds(&sender, position) {
                self.progress.report.lock().is_blocked = true;
                return Err(HubError::Unavailable("room for a dead letter".to_owned()));
            }
            self.parking.hold(&sender, position, None);
            outputs = sorted.blocked;
        }
    }

    pub(crate) fn delivered(&self, messages: u64, bytes: u64) {
        self.progress.endpoint.delivered(messages, bytes);
        self.progress.recovered();
    }

    /// Reports the first record that is neither delivered nor parked.
    pub(crate) fn advanced(&self, next: Offset) {
        self.parking.pass(next);
        if self.progress.advanced(next) {
            self.progress.recovered();
        }
    }
}
