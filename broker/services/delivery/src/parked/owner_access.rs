//! [`ParkedMessages`], through which an owner reads, adds and deletes parked messages by itself.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_routes::{Output, Position};
use fleetline_runtime::documents::hub_error;

use super::store::is_deletion;
use super::{Change, PARKED, Parked, ParkedId, Parking, decode, key_prefix, sender_of};

/// How often an owner tries again while it waits for room in the budget.
const BLOCKED_PAUSE: Duration = Duration::from_secs(10);

/// The waiting messages and dead letters of one owner in one partition.
pub struct ParkedMessages(pub(crate) Arc<Parking>);

impl ParkedMessages {
    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.index.lock().is_empty()
    }

    /// Whether a sender has any.
    pub fn has_sender(&self, sender: &str) -> bool {
        self.0.index.lock().has_any(sender)
    }

    /// Whether a sender's further messages wait in the log. [`Owner::backlog_from`] must then find them again.
    pub fn has_backlog(&self, sender: &str) -> bool {
        self.0.index.lock().backlogs.has(sender)
    }

    /// The topics for which the deletion of a retained message waits, or is a dead letter. It reads all documents.
    ///
    /// # Errors
    /// When the partition doesn't answer.
    pub async fn senders_with_deletions(&self) -> Result<BTreeSet<String>, HubError> {
        // Backlogs are read first, because a message enters its queue before it leaves its backlog.
        let mut senders = self.0.index.lock().backlogs.senders_with_deletions();
        senders.extend(
            self.select(|_, output| is_deletion(output).then(|| sender_of(output).into_owned())).await?,
        );
        Ok(senders)
    }

    /// Whether the budget has room for a further dead letter.
    pub fn has_room(&self) -> bool {
        self.0.update_budget();
        self.0.index.lock().has_room_for_dead()
    }

    /// Whether the budget has room, or each of these outputs is stored already.
    pub fn has_room_for(&self, outputs: &[Output]) -> bool {
        let is_stored = |output: &Output| self.0.index.lock().contains(self.0.id(Position::before(output)));
        self.has_room() || outputs.iter().all(is_stored)
    }

    /// Stores dead letters for an owner that delivers by itself. That owner must keep to the budget.
    ///
    /// # Errors
    /// When the partition doesn't store them. Repeating the call is harmless.
    pub async fn add_dead_letters(&self, outputs: &[Output], reason: &str) -> Result<(), HubError> {
        self.0.park_all(outputs, reason).await
    }

    /// The results of `select` for all stored outputs. It also gets the offset of the output's record, which a restore can change.
    ///
    /// # Errors
    /// When the partition doesn't answer.
    pub async fn select<T>(
        &self,
        select: impl Fn(Option<u64>, &Output) -> Option<T> + Send,
    ) -> Result<Vec<T>, HubError> {
        let mut selected = Vec::new();
        let mut scan =
            PARKED.raw().scan(&*self.0.devices, self.0.progress.partition, &key_prefix(self.0.name()));
        while let Some(page) = scan.next_page().await.map_err(hub_error)? {
            for entry in page {
                // A damaged document must not stop its owner.
                let parked: Option<Parked> = decode(&entry.key, &entry.value).ok();
                selected.extend(parked.and_then(|parked| select(parked.offset, &parked.output?)));
            }
        }
        Ok(selected)
    }

    /// The stored output with this offset and index.
    ///
    /// # Errors
    /// When the partition doesn't answer.
    pub async fn get(&self, offset: u64, index: u32) -> Result<Option<Output>, HubError> {
        let id = ParkedId { partition: self.0.progress.partition, offset, index };
        Ok(self.0.get(id).await?.value.and_then(|parked| parked.output))
    }

    /// Deletes an output that its owner has delivered, also if an operator resends it meanwhile.
    ///
    /// # Errors
    /// When the partition doesn't answer. Repeating the call is harmless.
    pub async fn delete(&self, offset: u64, index: u32) -> Result<(), HubError> {
        let id = ParkedId { partition: self.0.progress.partition, offset, index };
        loop {
            let stored = self.0.get(id).await?;
            let deletion = Change { id, version: stored.version, parked: None };
            if stored.value.is_none() || self.0.change(vec![deletion]).await? {
                return Ok(());
            }
        }
    }

    /// Returns when the budget may have room again. It is safe to cancel this.
    pub async fn wait_for_room(&self) {
        tokio::time::timeout(BLOCKED_PAUSE, self.0.room.notified()).await.unwrap_or_default();
    }

    /// Whether the sender's next message would be stored if it had to wait. If not, it would wait in the log.
    pub fn has_room_in_queue(&self, sender: &str) -> bool {
        self.0.index.lock().has_room_in_queue(sender)
    }
}
