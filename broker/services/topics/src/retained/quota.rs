//! Whether a partition has room for a retained message, known before the message is stored. So the publisher can be refused with
//! its protocol's code.
//!
//! A node reads a partition's counters at most once a second while the partition is far from its limits, and spends a share of the
//! free room without asking. Near the limits it asks for each message.
//!
//! The partition enforces the limits itself (`broker/state/partition`). If two publishers race for the last room, both are admitted
//! here, and one message is delivered without being retained.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::log_limit::LogLimit;
use fleetline_runtime::{Codec, Table};
use fleetline_settings::definitions::mqtt::MQTT;
use fleetline_topics::message;
use fleetline_topics::quota::{RetainedLimits, USAGE, Usage};
use fleetline_types::{PartitionId, TimestampMs};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::reader::RETAINED_MESSAGES;

/// How long a partition's counters are cached.
const USAGE_MAX_AGE_MS: u64 = 1000;
/// How long a message waits for the partition's answer. Without an answer it is admitted.
const QUOTA_READ_TIMEOUT: Duration = Duration::from_secs(1);
/// All nodes together spend the free room divided by this number without asking. The rest covers messages in flight.
const PARTS: u64 = 4;

/// A partition's counters, which the partition writes itself.
const QUOTA_USAGE: Table<Bytes> = Table::new(USAGE, Codec::RAW);

static REFUSALS: LogLimit = LogLimit::new();

/// This node's view of one partition's remaining quota.
#[derive(Default)]
struct Room(Mutex<Option<CachedUsage>>);

struct CachedUsage {
    read_ms: u64,
    /// The hub's limits at that time.
    limits: RetainedLimits,
    usage: Usage,
    /// The amount that this node may still admit without asking.
    budget: RetainedLimits,
    /// There was no budget for the message that asked.
    is_tight: bool,
}

impl CachedUsage {
    fn is_fresh(&self, now: TimestampMs, limits: RetainedLimits) -> bool {
        self.limits == limits && (self.read_ms..self.read_ms + USAGE_MAX_AGE_MS).contains(&now.0)
    }
}

/// The retained-message quota of each topic partition, as this node knows it.
pub struct RetainedQuota {
    cluster: Arc<dyn Cluster>,
    devices: Arc<dyn DeviceHub>,
    rooms: Vec<Room>,
}

impl RetainedQuota {
    pub(crate) fn new(cluster: Arc<dyn Cluster>, partitions: u32) -> RetainedQuota {
        let rooms = (0..partitions).map(|_| Room::default()).collect();
        RetainedQuota { devices: cluster.devices(), cluster, rooms }
    }

    /// Reads a document. The outer `None`: the partition doesn't answer in time.
    async fn document(
        &self,
        table: Table<Bytes>,
        partition: PartitionId,
        key: &str,
    ) -> Option<Option<Bytes>> {
        Some(timeout(QUOTA_READ_TIMEOUT, table.get(&*self.devices, partition, key)).await.ok()?.ok()?.value)
    }

    fn retained_limits(&self) -> RetainedLimits {
        let settings = self.devices.settings();
        RetainedLimits {
            messages: settings.get(&MQTT).max_retained_messages,
            bytes: settings.get(&MQTT).max_retained_bytes,
        }
    }

    fn room(&self, partition: PartitionId) -> Option<&Mutex<Option<CachedUsage>>> {
        Some(&self.rooms.get(partition.number_of_topics()? as usize)?.0)
    }

    /// Spends room for a retained message of this [size](message::Outgoing::size). `false` if the partition has to be asked.
    pub fn spend_retained_room(&self, partition: PartitionId, size: usize, now: TimestampMs) -> bool {
        let (Some(room), limits) = (self.room(partition), self.retained_limits()) else { return true };
        let mut room = room.lock();
        let Some(CachedUsage { budget, .. }) = room.as_mut().filter(|cached| cached.is_fresh(now, limits))
        else {
            return false;
        };
        let fits = budget.messages > 0 && budget.bytes >= size as u64;
        budget.messages = budget.messages.saturating_sub(1);
        budget.bytes = budget.bytes.saturating_sub(size as u64);
        fits
    }

    /// Whether the partition is near its limits, and the message replaces a retained one. Such a message is admitted without waiting
    /// for its client's earlier messages.
    pub async fn replaces_retained(&self, partition: PartitionId, topic: &str, size: usize) -> bool {
        let now = TimestampMs(self.devices.now_ms());
        let limits = self.retained_limits();
        let usage = self.room(partition).and_then(|room| {
            let room = room.lock();
            let cached = room.as_ref().filter(|cached| cached.is_tight && cached.is_fresh(now, limits));
            cached.map(|cached| cached.usage.clone())
        });
        let Some(usage) = usage else { return false };
        let replaced = self.retained_size(partition, topic).await.flatten();
        replaced.is_some() && usage.admits(replaced, size as u64)
    }

    /// Asks the partition whether it has room for a retained message. A refusal is logged and counted. The answer is exact for a
    /// publisher whose earlier messages are stored.
    pub async fn has_retained_room(
        &self,
        partition: PartitionId,
        topic: &str,
        size: usize,
        client: &str,
    ) -> bool {
        let limits = self.retained_limits();
        let size = size as u64;
        let stored = self.document(QUOTA_USAGE, partition, "").await.flatten();
        let mut usage = stored.and_then(|value| Usage::decode(&value)).unwrap_or_default();
        // The partition follows a changed setting a moment later.
        usage.limits.messages = usage.limits.messages.min(limits.messages);
        usage.limits.bytes = usage.limits.bytes.min(limits.bytes);
        let parts = PARTS * self.cluster.alive().len().max(1) as u64;
        let budget = RetainedLimits {
            messages: usage.limits.messages.saturating_sub(usage.messages + 1) / parts,
            bytes: usage.limits.bytes.saturating_sub(usage.bytes + size) / parts,
        };
        if let Some(room) = self.room(partition) {
            let read_ms = self.devices.now_ms();
            let is_tight = budget.messages == 0 || budget.bytes < size;
            *room.lock() = Some(CachedUsage { read_ms, limits, usage: usage.clone(), budget, is_tight });
        }
        if usage.admits(None, size)
            || self.retained_size(partition, topic).await.is_none_or(|replaced| usage.admits(replaced, size))
        {
            return true;
        }
        metrics::counter!("fleetline_topics_not_retained_total").increment(1);
        if let Some(suppressed) = REFUSALS.allow((client, partition)) {
            let Usage { messages, bytes, .. } = usage;
            tracing::warn!(
                ?client,
                ?topic,
                %partition,
                messages,
                bytes,
                suppressed,
                "a retained message is refused: the partition has reached maxRetainedMessages or maxRetainedBytes"
            );
        }
        false
    }

    /// The size of a topic's retained message, if it has one. The outer `None`: the partition doesn't answer.
    async fn retained_size(&self, partition: PartitionId, topic: &str) -> Option<Option<u64>> {
        let value = self.document(RETAINED_MESSAGES, partition, topic).await?;
        Some(value.as_ref().and_then(message::of_document).map(|message| message.size() as u64))
    }
}

#[cfg(test)]
mod tests {
    use fleetline_hub::devices::connections::Connections;
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};
    use fleetline_topics::message::Outgoing;
    use fleetline_topics::partitioning::PARTITIONS_SETTING;

    use super::*;
    use crate::service::{Topics, TopicsOptions};

    /// The hub in memory keeps no counters, so the test writes them.
    #[tokio::test(start_paused = true)]
    async fn only_new_topics_are_refused_and_only_at_the_limit() {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        hub.put(PARTITIONS_SETTING, "1".to_owned());
        let topics = Topics::new(hub.node(1), Connections::new(1), TopicsOptions::default());
        let partition = PartitionId::of_topics(0);
        let now = TimestampMs(hub.now_ms());
        let old = Outgoing { topic: "old", retain: true, payload: b"on", ..Outgoing::default() };
        topics.publish("", &old).await.unwrap();
        let usage = Usage { messages: 9, uncounted_from: None, ..Usage::default() };
        QUOTA_USAGE.upsert(&*topics.devices, partition, "", &usage.encode()).await.unwrap();
        let quota = &topics.opened().unwrap().retained_quota;

        hub.put("mqtt", r#"{"maxRetainedMessages":50}"#);
        assert!(!quota.spend_retained_room(partition, 70, now));
        assert!(quota.has_retained_room(partition, "new", 70, "pump").await);
        assert_eq!((0..50).filter(|_| quota.spend_retained_room(partition, 70, now)).count(), 10);

        assert!(quota.has_retained_room(partition, "new", 70, "pump").await);
        hub.put("mqtt", r#"{"maxRetainedMessages":9}"#);
        assert!(!quota.spend_retained_room(partition, 70, now), "a lower limit counts at once");
        assert!(!quota.has_retained_room(partition, "new", 70, "pump").await);
        assert!(quota.has_retained_room(partition, "old", 700, "pump").await);
        assert!(quota.replaces_retained(partition, "old", 700).await);
        assert!(!quota.replaces_retained(partition, "new", 70).await);
    }
}
