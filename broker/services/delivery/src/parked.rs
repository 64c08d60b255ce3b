//! Parked messages: outputs that an endpoint didn't accept, stored as documents in their source partition.
//!
//! A parked message with a time for its next attempt is being retried. Without that time it is a dead letter. Its key comes from
//! its position in the log, so parking the same output again after a failover replaces the document.
//!
//! Not here: delivering parked messages (`resend`).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_devices::after_restore::documents::Offsets;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_routes::{Output, Scope};
use fleetline_runtime::documents::{Versioned, hub_error};
use fleetline_runtime::{Codec, Table};
use fleetline_types::{PartitionId, mutant};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, Notify};

use crate::failure::printable;
use crate::progress::PartitionProgress;

const CODEC: Codec<Parked> = Codec::json();
/// The key is `<endpoint>/<offset>-<index>`, with leading zeros.
pub(crate) const PARKED: Table<Parked> = Table::new("route/parked/", CODEC);
/// The most parked messages of one endpoint in one partition. A mistake that affects every message then stops the follower, and
/// the messages stay in the log.
pub(crate) const PARKED_MAX: usize = 1000;
/// A document that would be larger doesn't hold its output. This leaves room for a longer reason within a document's 64 KiB.
const DOCUMENT_BYTES_MAX: usize = 60 << 10;
const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// How long a dead letter is kept.
const KEEP_MS: u64 = 14 * 24 * HOUR_MS;
/// The pauses between the retries of a message that causes server errors. They add up to almost a day.
const RETRY_DELAYS_MS: [u64; 10] = [
    10_000,
    30_000,
    MINUTE_MS,
    5 * MINUTE_MS,
    10 * MINUTE_MS,
    30 * MINUTE_MS,
    HOUR_MS,
    3 * HOUR_MS,
    6 * HOUR_MS,
    12 * HOUR_MS,
];

/// Whether a message that has failed is tried again by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retry {
    Later,
    Never,
}

/// The stored form of a parked message.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Parked {
    /// The offset of the source record. A restore converts it, and removes it if the record was lost.
    pub(crate) offset: Option<u64>,
    /// The output's position among the outputs of that record.
    pub(crate) index: u32,
    pub(crate) route: String,
    #[serde(default)]
    scope: Scope,
    /// The device ID, topic or partition key.
    pub(crate) key: String,
    pub(crate) enqueued_ms: u64,
    pub(crate) parked_ms: u64,
    /// The reason and the time of the latest failure.
    pub(crate) reason: String,
    pub(crate) failed_ms: u64,
    /// The attempts since it was parked, including the attempt that parked it.
    pub(crate) attempts: u32,
    /// How many of the scheduled retries it has used.
    pub(crate) retries: usize,
    pub(crate) next_attempt_ms: Option<u64>,
    /// `None` if the output is too large. It can then be resent only while the log has its record.
    pub(crate) output: Option<Output>,
}

impl Parked {
    fn new(output: &Output, reason: &str, retry: Retry, now_ms: u64) -> Parked {
        let mut parked = Parked {
            offset: Some(output.message.offset.0),
            index: output.index,
            route: output.route.to_string(),
            scope: output.scope,
            key: String::from_utf8_lossy(output.message.key()).into_owned(),
            enqueued_ms: output.message.enqueued.0,
            parked_ms: now_ms,
            reason: String::new(),
            failed_ms: now_ms,
            attempts: 0,
            retries: 0,
            next_attempt_ms: None,
            output: Some(output.clone()),
        };
        match &output.defect {
            Some(defect) => parked.fail(defect, Retry::Never, now_ms),
            None => parked.fail(reason, retry, now_ms),
        }
        if CODEC.encode(&parked).len() > DOCUMENT_BYTES_MAX {
            parked.output = None;
        }
        parked
    }

    /// Whether this parked message stands for an output of a new evaluation. The index can't tell, because a changed route or
    /// twin shifts it.
    pub(crate) fn stands_for(&self, output: &Output) -> bool {
        match self.scope {
            Scope::Element(_) => *output.route == *self.route && output.scope == self.scope,
            Scope::Route => *output.route == *self.route,
            Scope::Message => true,
        }
    }

    /// Records a failed attempt, and schedules the next attempt or makes this a dead letter.
    pub(crate) fn fail(&mut self, reason: &str, retry: Retry, now_ms: u64) {
        let delay_ms = RETRY_DELAYS_MS.get(self.retries).filter(|_| retry == Retry::Later);
        self.next_attempt_ms = delay_ms.map(|delay_ms| now_ms + delay_ms);
        self.retries += usize::from(delay_ms.is_some());
        self.attempts = self.attempts.saturating_add(1);
        self.reason = printable(reason);
        self.failed_ms = now_ms;
    }

    /// Makes the message due now, with a new schedule of retries.
    pub(crate) fn requeue(&mut self, now_ms: u64) {
        self.next_attempt_ms = Some(now_ms);
        self.retries = 0;
    }

    /// When a dead letter is deleted.
    pub(crate) fn expiry_ms(&self) -> Option<u64> {
        self.next_attempt_ms.is_none().then_some(self.failed_ms + KEEP_MS)
    }

    fn due(&self) -> Due {
        Due {
            at_ms: self.next_attempt_ms.unwrap_or(self.failed_ms + KEEP_MS),
            is_retry: self.next_attempt_ms.is_some(),
        }
    }
}

/// Converts the offset in a document after a restore. The key and the output keep the original offset, so IDs don't change.
pub(crate) fn after_restore(value: &Bytes, partition: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    let mut parked = CODEC.decode(value.clone()).ok()?;
    parked.offset = parked.offset.and_then(|offset| offsets.record(partition.0, offset));
    Some(CODEC.encode(&parked))
}

/// Identifies a parked message of an endpoint. Its text is `<partition>-<offset>-<index>`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ParkedId {
    pub(crate) partition: PartitionId,
    pub(crate) offset: u64,
    index: u32,
}

impl ParkedId {
    pub(crate) fn parse(text: &str) -> Option<ParkedId> {
        let (partition, rest) = text.split_once('-')?;
        ParkedId::in_partition(PartitionId(partition.parse().ok()?), rest)
    }

    /// The ID of the document with this key.
    pub(crate) fn of_key(partition: PartitionId, key: &str) -> Option<ParkedId> {
        ParkedId::in_partition(partition, key.rsplit_once('/')?.1)
    }

    fn in_partition(partition: PartitionId, text: &str) -> Option<ParkedId> {
        let (offset, index) = text.split_once('-')?;
        Some(ParkedId { partition, offset: offset.parse().ok()?, index: index.parse().ok()? })
    }

    /// The key of its document. Keys have the order of the log.
    pub(crate) fn key(self, endpoint: &str) -> String {
        format!("{endpoint}/{:020}-{:07}", self.offset, self.index)
    }
}

impl std::fmt::Display for ParkedId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}-{}", self.partition.0, self.offset, self.index)
    }
}

/// The start of the keys of an endpoint's documents.
pub(crate) fn key_prefix(endpoint: &str) -> String {
    format!("{endpoint}/")
}

/// When a parked message needs attention: for its next attempt, or because it expires.
#[derive(Clone, Copy)]
struct Due {
    at_ms: u64,
    is_retry: bool,
}

/// The keys of all parked messages.
type Index = BTreeMap<String, Due>;

/// The parked messages of one endpoint in a partition that this node leads.
pub(crate) struct Parking {
    devices: Arc<dyn DeviceHub>,
    progress: Arc<PartitionProgress>,
    /// `None` if the documents must be read again. A writer takes the index out, so an error or a cancellation leaves `None`.
    index: Mutex<Option<Index>>,
    /// Signals that a message was parked.
    pub(crate) added: Notify,
}

impl Parking {
    pub(crate) fn new(devices: Arc<dyn DeviceHub>, progress: Arc<PartitionProgress>) -> Arc<Parking> {
        Arc::new(Parking { devices, progress, index: Mutex::new(None), added: Notify::new() })
    }

    /// Stores an output. An output with a defect always becomes a dead letter, with that defect as its reason.
    ///
    /// # Errors
    /// [`HubError::Busy`] if the partition has too many parked messages.
    pub(crate) async fn park(&self, output: &Output, reason: &str, retry: Retry) -> Result<(), HubError> {
        let partition = self.progress.partition;
        let id = ParkedId { partition, offset: output.message.offset.0, index: output.index };
        let key = id.key(&self.progress.endpoint.name);
        let mut slot = self.index.lock().await;
        let mut index = match slot.take() {
            // An operator may have made room.
            Some(index) if index.len() < PARKED_MAX => index,
            _ => self.load().await?,
        };
        let is_full = index.len() >= PARKED_MAX && !index.contains_key(&key);
        self.progress.report.lock().is_blocked = is_full;
        if is_full {
            *slot = Some(self.reported(index));
            let reason = format!("the partition has {PARKED_MAX} parked messages");
            return Err(HubError::Busy { reason, retry_after_ms: 10_000 });
        }
        let parked = Parked::new(output, reason, retry, self.devices.now_ms());
        if !mutant("a refused message isn't parked") {
            PARKED.upsert(&*self.devices, partition, &key, &parked).await.map_err(hub_error)?;
        }
        self.progress.endpoint.parked(&id.to_string(), &parked.reason);
        index.insert(key, parked.due());
        *slot = Some(self.reported(index));
        self.added.notify_one();
        Ok(())
    }

    /// The key of the message that needs attention first, and the time for that.
    pub(crate) async fn next_due(&self) -> Result<Option<(String, u64)>, HubError> {
        let mut slot = self.index.lock().await;
        let index = match slot.take() {
            Some(index) => index,
            None => self.load().await?,
        };
        let first = index.iter().min_by_key(|(_, due)| due.at_ms).map(|(key, due)| (key.clone(), due.at_ms));
        *slot = Some(self.reported(index));
        Ok(first)
    }

    /// Makes the next call read the documents again, because another node may have changed them.
    pub(crate) async fn invalidate(&self) {
        *self.index.lock().await = None;
    }

    pub(crate) async fn get(&self, key: &str) -> Result<Versioned<Parked>, HubError> {
        PARKED.get(&*self.devices, self.progress.partition, key).await.map_err(hub_error)
    }

    /// Replaces or deletes a document, unless somebody else has changed it since it had this version.
    pub(crate) async fn replace(
        &self,
        key: &str,
        version: u64,
        parked: Option<&Parked>,
    ) -> Result<(), HubError> {
        let mut slot = self.index.lock().await;
        let index = slot.take();
        let put = PARKED.put(&*self.devices, self.progress.partition, key, version, parked);
        let is_written = put.await.map_err(hub_error)?.version().is_some();
        if let Some(mut index) = index.filter(|_| is_written) {
            match parked {
                Some(parked) => index.insert(key.to_owned(), parked.due()),
                None => index.remove(key),
            };
            *slot = Some(self.reported(index));
        }
        Ok(())
    }

    async fn load(&self) -> Result<Index, HubError> {
        let prefix = key_prefix(&self.progress.endpoint.name);
        let mut scan = PARKED.scan(&*self.devices, self.progress.partition, &prefix);
        let mut index = Index::new();
        while let Some(page) = scan.next_page().await.map_err(hub_error)? {
            index.extend(page.into_iter().map(|entry| (entry.key, entry.value.due())));
        }
        Ok(index)
    }

    /// Puts the counts of an index into the partition's report.
    fn reported(&self, index: Index) -> Index {
        let retrying = index.values().filter(|due| due.is_retry).count();
        let mut report = self.progress.report.lock();
        report.retrying = retrying as u64;
        report.dead_letters = (index.len() - retrying) as u64;
        index
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testkit::output;

    #[test]
    fn retries_end_within_a_day() {
        let mut parked = Parked::new(&output(0, "d", "{}"), "500", Retry::Later, 0);
        while let Some(at_ms) = parked.next_attempt_ms {
            parked.fail("500", Retry::Later, at_ms);
        }
        assert_eq!((parked.attempts, parked.failed_ms / HOUR_MS), (11, 22));
        assert_eq!(parked.expiry_ms(), Some(parked.failed_ms + KEEP_MS));
    }

    #[test]
    fn ids_and_keys() {
        let id = ParkedId::parse("3-1207-2").unwrap();
        assert_eq!(id.key("db"), "db/00000000000000001207-0000002");
        assert_eq!(ParkedId::of_key(PartitionId(3), &id.key("db")).unwrap().to_string(), "3-1207-2");
        for wrong in ["", "3", "3-1207", "3-1207-2-1", "a-b-c", "-1-2-3"] {
            assert_eq!(ParkedId::parse(wrong), None, "{wrong}");
        }
    }
}
