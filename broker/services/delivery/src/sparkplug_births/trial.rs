//! [`TrialBirths`], the birth messages for a test of routes. It works on any node, and for routes that aren't stored yet.
//!
//! It takes the birth messages among the tested records. For earlier ones, it reads the recorded versions and the retained copies.

use std::collections::BTreeMap;
use std::sync::Arc;

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_routes::{Birth, Message, Origin};
use fleetline_runtime::documents::hub_error;
use fleetline_topics::message::of_document;
use fleetline_topics::sparkplug::CERTIFICATES;
use fleetline_types::PartitionId;
use parking_lot::Mutex;

use super::Cache;
use super::losses::Losses;
use super::stored::{RETAINED_MESSAGES, SENDERS, birth_in, digest};

/// The size that is counted for an entry without its metrics.
const ENTRY_BYTES: usize = 128;
/// How many birth messages of a sender are kept. A window is read more than once, and can contain rebirths.
const VERSIONS_MAX: usize = 8;

/// A birth message, if it is known, and the offset from which it applies.
type Latest = (Option<Arc<Birth>>, u64);

/// The state of one test for one endpoint.
pub(crate) struct TrialBirths {
    devices: Arc<dyn DeviceHub>,
    /// The latest birth messages of each sender, from the oldest. Each has its size.
    latest: Mutex<Cache<Vec<(Latest, usize)>>>,
    losses: Mutex<BTreeMap<PartitionId, Arc<Losses>>>,
}

impl TrialBirths {
    pub(crate) fn new(devices: Arc<dyn DeviceHub>) -> TrialBirths {
        TrialBirths { devices, latest: Mutex::default(), losses: Mutex::default() }
    }

    pub(super) fn observe(&self, message: &Message) {
        if let Some(topic) = birth_in(&message.record).filter(|_| message.origin == Origin::Topics) {
            let birth = Birth::of_payload(&message.record.body).ok().map(Arc::new);
            self.keep(digest(topic.as_bytes()), (birth, message.offset.0 + 1));
        }
    }

    pub(super) async fn find(&self, topic: &str, message: &Message) -> Result<Option<Arc<Birth>>, HubError> {
        let losses = self.losses_of(message.partition).await?;
        let key = digest(topic.as_bytes());
        let known = self.latest.lock().get(&key).unwrap_or_default();
        let (birth, from) = match known.into_iter().rfind(|((_, from), _)| *from <= message.offset.0) {
            Some((latest, _)) => latest,
            None => {
                let latest = self.read(topic, &key, message).await?;
                self.keep(key, latest.clone());
                latest
            }
        };
        let is_outdated = birth.is_some() && losses.outdate(from, message.offset);
        Ok(if is_outdated { Some(Arc::new(Birth::outdated())) } else { birth })
    }

    /// The later of the retained copy and the recorded version before a message.
    async fn read(&self, topic: &str, key: &str, message: &Message) -> Result<Latest, HubError> {
        let (devices, partition, name) = (&*self.devices, message.partition, [CERTIFICATES, topic].concat());
        let retained = RETAINED_MESSAGES.get(devices, partition, &name).await.map_err(hub_error)?.value;
        let sender = SENDERS.get(devices, partition, key).await.map_err(hub_error)?.value.unwrap_or_default();
        let version = sender.at(message.offset);
        let recorded_from = version.map_or(0, |version| version.from);
        let copy = retained.as_ref().and_then(of_document);
        if let Some(copy) =
            copy.filter(|copy| (recorded_from..=message.offset.0).contains(&(copy.offset.0 + 1)))
        {
            return Ok((Birth::of_payload(copy.payload()).ok().map(Arc::new), copy.offset.0 + 1));
        }
        let Some(version) = version else { return Ok((None, 0)) };
        Ok((version.read(devices, partition, key).await?, version.from))
    }

    async fn losses_of(&self, partition: PartitionId) -> Result<Arc<Losses>, HubError> {
        let known = self.losses.lock().get(&partition).cloned();
        if let Some(losses) = known {
            return Ok(losses);
        }
        let losses = Arc::new(Losses::read(&*self.devices, partition).await?);
        self.losses.lock().insert(partition, losses.clone());
        Ok(losses)
    }

    /// Adds a birth message, unless that or a later one is known.
    fn keep(&self, key: String, latest: Latest) {
        let bytes = ENTRY_BYTES + latest.0.as_ref().map_or(0, |birth| birth.encode().len());
        let mut cache = self.latest.lock();
        let mut versions = cache.get(&key).unwrap_or_default();
        if versions.last().is_some_and(|((_, from), _)| *from >= latest.1) {
            return;
        }
        versions.drain(..versions.len().saturating_sub(VERSIONS_MAX - 1));
        versions.push((latest, bytes));
        let bytes = versions.iter().map(|(_, bytes)| bytes).sum();
        cache.insert(key, versions, bytes);
    }
}
