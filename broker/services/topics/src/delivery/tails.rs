//! The tails of all partitions on this node, and the partitions that a topic filter reaches.

use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::stream::HubError;
use fleetline_topics::partitioning::Reach;
use fleetline_topics::{Message, matching, sparkplug};
use fleetline_types::{Offset, PartitionId, partition_of_key, situation};
use tokio::time::sleep;

use super::records::{DEVICES, device_of};
use super::slow_subscribers::{MailboxWatcher, SlowClient};
use super::tail::Tail;
use super::topic_index::{IndexBytes, Page};
use crate::tasks::Tasks;
use crate::topic_rules::placement::Placement;

/// The delay before reading again from a replica that lags behind the tail.
const REPLICA_LAG_DELAY: Duration = Duration::from_millis(2);

/// The readers of this node.
pub(crate) struct Tails {
    pub(crate) placement: Arc<Placement>,
    /// The tails of the topic partitions.
    tails: Vec<Arc<Tail>>,
    /// The tails of the device partitions.
    device_tails: Vec<Arc<Tail>>,
    slow: MailboxWatcher,
}

impl Tails {
    /// Starts the tails of `count` topic partitions and of all device partitions.
    pub(crate) fn start(
        cluster: &dyn Cluster,
        count: u32,
        placement: Arc<Placement>,
        tasks: &Tasks,
    ) -> Tails {
        let pool = cluster.devices().memory_pool();
        let index_bytes = IndexBytes::new(&pool);
        let slow = MailboxWatcher::default();
        tasks.spawn(slow.clone().sweep(pool));
        let start = |partition| {
            let tail = Tail::new(partition, cluster.hub(), &index_bytes, slow.clone());
            tasks.spawn(tail.clone().run());
            tail
        };
        let tails = (0..count).map(PartitionId::of_topics).map(start).collect();
        let device_tails = (0..cluster.devices().partitions()).map(PartitionId).map(start).collect();
        Tails { placement, tails, device_tails, slow }
    }

    /// All topic partitions.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        (0..self.tails.len() as u32).map(PartitionId::of_topics)
    }

    /// The clients of this node that don't keep up with their messages.
    pub(crate) fn slow_clients(&self) -> Vec<SlowClient> {
        self.slow.list(|partition, at| self.tail(partition).since(at))
    }

    /// The partitions that a filter reaches.
    pub(crate) fn reached(&self, filter: &str) -> Vec<PartitionId> {
        if let Some(rest) = filter.strip_prefix(DEVICES) {
            let count = self.device_tails.len() as u32;
            return match rest.split('/').next().unwrap_or_default() {
                "+" | "#" => (0..count).map(PartitionId).collect(),
                level => vec![partition_of_key(&device_of(level), count)],
            };
        }
        if filter.starts_with(matching::SYSTEM) && !sparkplug::wants_certificates(filter) {
            return Vec::new();
        }
        match self.placement.reach(filter) {
            Reach::One(partition) => vec![partition],
            Reach::All => self.partitions().collect(),
        }
    }

    /// The number of subscriptions at this node. A subscription counts once for each partition that it reaches.
    pub(crate) fn subscriptions(&self) -> usize {
        self.tails.iter().chain(&self.device_tails).map(|tail| tail.subscriptions()).sum()
    }

    /// The number of subscriptions at this node, each counted once.
    pub(crate) fn distinct_subscriptions(&self) -> usize {
        self.tails.iter().chain(&self.device_tails).map(|tail| tail.first_subscriptions()).sum()
    }

    pub(crate) fn tail(&self, partition: PartitionId) -> &Tail {
        match partition.number_of_topics() {
            Some(number) => &self.tails[number as usize],
            None => &self.device_tails[partition.0 as usize],
        }
    }

    /// For a subscriber that is behind: reads the next messages from `at` on that one of its filters may match.
    ///
    /// # Errors
    /// `OffsetGone` if the next message is deleted or lost.
    pub(crate) async fn read<'a>(
        &self,
        partition: PartitionId,
        at: Offset,
        filters: impl Iterator<Item = &'a str>,
    ) -> Result<Page, HubError> {
        let tail = self.tail(partition);
        let page = tail.topic_index.read(at, filters).await?;
        if page.next <= at && (!page.is_end || tail.is_beyond(at)) {
            // The caller will read again at once. Without a pause, it would keep this thread from the replica that it waits
            // for.
            situation("a subscriber waits for the replica of its node");
            sleep(REPLICA_LAG_DELAY).await;
        }
        Ok(page)
    }

    /// Reads the message at an offset; `None` if that record is not an MQTT message.
    ///
    /// # Errors
    /// `OffsetGone` if it is deleted or lost.
    pub(crate) async fn read_one(
        &self,
        partition: PartitionId,
        at: Offset,
    ) -> Result<Option<Message>, HubError> {
        self.tail(partition).topic_index.one(at).await
    }
}
