//! Reads and writes the documents of backlogs, and serves the readers whose offsets the log no longer has.

use std::ops::Range;
use std::sync::Arc;

use fleetline_devices::PutDocument;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::memory_pool::{Account, Purpose};
use fleetline_hub::stream::{Hub, HubError};
use fleetline_topics::Message;
use fleetline_topics::backlog::BacklogUsage;
use fleetline_topics::matching::matches;
use fleetline_topics::message::of_document;
use fleetline_types::{Offset, PartitionId};

use super::rows::{CHECKED, COPIES, Owner, PART_BYTES, QUEUES, Queue, USAGE, copy_key, offset_of_copy};
use crate::delivery::tails::Tails;
use crate::delivery::topic_index::Page;
use crate::document_store::{DocumentStore, write_in_bulk};
use crate::error::hub_error;
use crate::sessions::store::Sessions;

/// The most documents that are read or changed at the same time.
pub(super) const DOCUMENTS_PER_BATCH: usize = 128;
/// The limits of a reader's page. One message may exceed the bytes.
const PAGE_MESSAGES: usize = 16;
const PAGE_BYTES: usize = 256 << 10;
/// The most memory for a group of waiters, on a node with a high memory limit or none.
const MEMORY_MAX: usize = 64 << 20;

/// The backlogs of all topic partitions and device partitions.
pub(crate) struct Backlogs {
    pub(super) hub: Arc<dyn Hub>,
    pub(super) devices: Arc<dyn DeviceHub>,
    pub(super) documents: DocumentStore,
    pub(super) sessions: Sessions,
    pub(super) tails: Arc<Tails>,
    pub(super) memory: Account,
}

impl Backlogs {
    pub(crate) fn new(
        cluster: &dyn Cluster,
        documents: DocumentStore,
        sessions: Sessions,
        tails: Arc<Tails>,
    ) -> Backlogs {
        let devices = cluster.devices();
        let memory = devices.memory_pool().account(Purpose::Backlogs).share(MEMORY_MAX);
        Backlogs { hub: cluster.hub(), devices, documents, sessions, tails, memory }
    }

    /// The owner's next messages among the offsets that the log no longer has, and whether it may have lost messages there.
    pub(crate) async fn read(
        &self,
        owner: &Owner,
        partition: PartitionId,
        gone: Range<Offset>,
    ) -> Result<(Page, bool), HubError> {
        let mut page = Page { messages: Vec::new(), next: gone.end, is_end: false };
        // This read is confirmed, so the leader's later answers include all that preceded the trim.
        let found = QUEUES.get(&*self.devices, partition, &owner.key()).await.map_err(hub_error)?;
        let queue = found.value.unwrap_or_else(|| Queue::new(owner.clone()));
        let now_ms = self.devices.now_ms();
        let mut has_lost = false;
        let mut bytes = 0;
        for queued in &queue.messages {
            if !gone.contains(&Offset(queued.offset)) || queued.has_expired(now_ms) {
                continue;
            }
            if page.messages.len() >= PAGE_MESSAGES || bytes >= PAGE_BYTES {
                page.next = Offset(queued.offset);
                break;
            }
            let message = self.copy(partition, queued.offset).await?;
            has_lost |= message.is_none();
            bytes += message.as_ref().map_or(0, Message::size);
            page.messages.extend(message);
        }
        has_lost |= gone.start.0 < queue.lost_before && queue.lost_before <= page.next.0;
        let checked = CHECKED.get_unconfirmed(&*self.devices, partition, "").await.map_err(hub_error)?.value;
        has_lost |= checked.is_none_or(|checked| gone.start.0 < checked.from || checked.to < page.next.0);
        Ok((page, has_lost))
    }

    /// Reads the message at an offset from the log, or else its copy; `None` if that record is not an MQTT message.
    ///
    /// # Errors
    /// `OffsetGone` if neither exists.
    pub(crate) async fn read_one(
        &self,
        partition: PartitionId,
        at: Offset,
    ) -> Result<Option<Message>, HubError> {
        match self.tails.read_one(partition, at).await {
            Err(gone @ HubError::OffsetGone { .. }) => {
                self.copy(partition, at.0).await?.map(Some).ok_or(gone)
            }
            found => found,
        }
    }

    /// The topic of a partition's first copy that matches a filter.
    pub(crate) async fn find_topic(
        &self,
        partition: PartitionId,
        filter: &str,
    ) -> Result<Option<String>, HubError> {
        let mut scan = COPIES.scan(&*self.devices, partition, "");
        while let Some(parts) = scan.next_page().await.map_err(hub_error)? {
            for part in parts {
                let message = match offset_of_copy(&part.key) {
                    Some(offset) if part.key != copy_key(offset, 0) => None,
                    Some(offset) if part.value.len() >= PART_BYTES => self.copy(partition, offset).await?,
                    _ => of_document(&part.value),
                };
                if let Some(message) = message.filter(|message| matches(filter, message.topic())) {
                    return Ok(Some(message.topic().to_owned()));
                }
            }
        }
        Ok(None)
    }

    async fn copy(&self, partition: PartitionId, offset: u64) -> Result<Option<Message>, HubError> {
        let mut value = Vec::new();
        loop {
            let key = copy_key(offset, value.len() / PART_BYTES);
            // A copy never changes, so only its absence needs a confirmation.
            let mut found =
                COPIES.get_unconfirmed(&*self.devices, partition, &key).await.map_err(hub_error)?;
            if found.value.is_none() {
                found = COPIES.get(&*self.devices, partition, &key).await.map_err(hub_error)?;
            }
            let Some(part) = found.value else { return Ok(None) };
            value.extend_from_slice(&part);
            if part.len() < PART_BYTES {
                return Ok(of_document(&value.into()));
            }
        }
    }

    /// An owner's queue, which is empty if it has no document. The read is unconfirmed.
    pub(super) async fn recent_queue(
        &self,
        owner: &Owner,
        partition: PartitionId,
    ) -> Result<Queue, HubError> {
        let found =
            QUEUES.get_unconfirmed(&*self.devices, partition, &owner.key()).await.map_err(hub_error)?;
        Ok(found.value.unwrap_or_else(|| Queue::new(owner.clone())))
    }

    /// A partition's counters. Reading them doesn't wake the partition.
    pub(super) async fn usage(&self, partition: PartitionId) -> Result<BacklogUsage, HubError> {
        let found = USAGE.get_unconfirmed(&*self.devices, partition, "").await.map_err(hub_error)?;
        Ok(found.value.unwrap_or_default())
    }

    /// Writes or deletes documents in order, with few log entries.
    pub(super) async fn write(
        &self,
        partition: PartitionId,
        writes: Vec<PutDocument>,
    ) -> Result<(), HubError> {
        let refusal = write_in_bulk(&*self.devices, partition, writes).await?.into_iter().flatten().next();
        refusal.map_or(Ok(()), |text| Err(HubError::Internal(text)))
    }
}
