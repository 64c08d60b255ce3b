//! Creates the partitions of MQTT topics, which a hub has only once it needs them.
//!
//! They are created with the first client, the first bridge, or the first request that publishes or listens. That caller
//! waits for them, so the nodes place and replicate them without the usual pauses.
//!
//! A node with the option `topic_partitions` creates them at its start, so their number doesn't depend on which node gets the first
//! client. The control group stores the first number that it gets, and all nodes use that number.
//!
//! Every node that sees the partitions appear holds its clients back until each partition has a leader and all its voters.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_topics::partitioning;
use fleetline_types::PartitionId;
use futures::future::join_all;
use tokio::sync::OnceCell;
use tokio::time::{sleep, timeout};

use crate::error::TopicsError;

/// The most topic partitions by default. A hub with fewer device partitions gets as many topic partitions.
const DEFAULT_MAX: u32 = 16;
/// The most topic partitions that the control group places.
const PARTITIONS_MAX: u32 = 64;
/// How long new partitions may take to have all of their replicas.
const REPLICATED_WITHIN: Duration = Duration::from_secs(20);
/// The pause between two checks of that.
const CHECK_EVERY: Duration = Duration::from_millis(20);

/// This node's view of the creation of the partitions.
#[derive(Default)]
pub(crate) struct Creation {
    /// The option `topic_partitions`.
    requested: AtomicU32,
    was_missing: AtomicBool,
    replicated: OnceCell<()>,
}

impl Creation {
    /// Sets the number of partitions to create; 0 for the default.
    pub(crate) fn request(&self, count: u32) {
        self.requested.store(count.min(PARTITIONS_MAX), Ordering::Relaxed);
    }

    pub(crate) fn requested(&self) -> Option<u32> {
        Some(self.requested.load(Ordering::Relaxed)).filter(|count| *count > 0)
    }

    /// Logs a warning if the hub has another number of partitions than was requested.
    pub(crate) fn warn_if_ignored(&self, cluster: &dyn Cluster) {
        if let (Some(requested), Some(count)) = (self.requested(), self.partition_count(cluster))
            && requested != count
        {
            tracing::warn!(
                "topic_partitions = {requested} changes nothing: the hub has {count} topic partitions, and that number is fixed"
            );
        }
    }

    /// The number of topic partitions, if the hub has them.
    pub(crate) fn partition_count(&self, cluster: &dyn Cluster) -> Option<u32> {
        let setting = cluster.setting(partitioning::PARTITIONS_SETTING);
        let count = std::str::from_utf8(&setting.value).ok().and_then(|text| text.parse().ok());
        if count.is_none() {
            self.was_missing.store(true, Ordering::Relaxed);
        }
        count
    }

    /// If this node has seen the partitions appear, waits until they have all their replicas.
    pub(crate) async fn replicated(
        &self,
        cluster: &dyn Cluster,
        partitions: impl Iterator<Item = PartitionId>,
    ) {
        if self.was_missing.load(Ordering::Relaxed) {
            self.replicated.get_or_init(|| Box::pin(wait_for_replicas(cluster, partitions.collect()))).await;
        }
    }

    /// Asks the control group to create the partitions.
    pub(crate) async fn create_partitions(&self, cluster: &dyn Cluster) -> Result<(), TopicsError> {
        let devices = cluster.devices();
        let count = self.requested().unwrap_or_else(|| devices.partitions().clamp(1, DEFAULT_MAX));
        Ok(devices.put_setting(partitioning::PARTITIONS_SETTING, count.to_string().into(), 0).await?)
    }
}

/// Waits until each topic partition has a leader, and as many voters as the partitions of devices.
async fn wait_for_replicas(cluster: &dyn Cluster, partitions: Vec<PartitionId>) {
    let hub = &cluster.hub();
    let voters =
        |partition| async move { hub.partition_info(partition).await.map_or(0, |info| info.voters.len()) };
    let waits = partitions.into_iter().map(|partition| async move {
        while voters(partition).await < voters(PartitionId(0)).await.max(1) {
            sleep(CHECK_EVERY).await;
        }
    });
    if timeout(REPLICATED_WITHIN, join_all(waits)).await.is_err() {
        tracing::warn!("MQTT topics are served before their partitions have all replicas");
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use fleetline_hub::devices::connections::Connections;
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};
    use fleetline_runtime::retry::is_transient;
    use fleetline_topics::message::Outgoing;
    use fleetline_types::TimestampMs;

    use super::*;
    use crate::delivery::tail::Subscriber;
    use crate::qos0::fast_path::PendingWakeups;
    use crate::service::{Topics, TopicsOptions};

    /// Time is paused, so all tasks have finished their work after this long.
    const SETTLE: Duration = Duration::from_secs(60);

    /// A hub of two nodes that has no topic partitions yet.
    fn new_hub(partitions: u32) -> Arc<MemoryHub> {
        MemoryHub::new(MemoryOptions { partitions, topics: 64, nodes: 2, ..MemoryOptions::default() })
    }

    fn start(hub: &Arc<MemoryHub>, node: u64, requested: u32) -> Arc<Topics> {
        let topics = Topics::new(hub.node(node), Connections::new(node), TopicsOptions::default());
        topics.request_partitions(requested);
        topics
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_node_decides_the_number_of_partitions() {
        for (devices, requested, expected) in [(3, 0, 3), (32, 0, 16), (32, 2, 2), (1, 16, 16)] {
            let hub = new_hub(devices);
            for topics in [start(&hub, 1, requested), start(&hub, 2, 64)] {
                assert_eq!(topics.ensure().await.unwrap().partitions().count(), expected);
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn requested_partitions_are_created_without_a_client() {
        let topics = start(&new_hub(1), 1, 17);
        tokio::spawn(topics.clone().run());
        sleep(SETTLE).await;
        assert_eq!(topics.opened().unwrap().partitions().count(), 17);
    }

    #[tokio::test(start_paused = true)]
    async fn messages_of_64_partitions_reach_a_subscriber_at_another_node() {
        let hub = new_hub(1);
        let (one, other) = (start(&hub, 1, 64), start(&hub, 2, 0));
        let broker = one.ensure().await.unwrap();
        let names = (0..2000).map(|number| format!("site/{number}"));
        let sent: BTreeMap<PartitionId, String> =
            names.map(|topic| (broker.partition_of(&topic), topic)).collect();
        assert_eq!(sent.len(), 64);
        let subscriber = Subscriber { mailbox: Arc::default(), number: 1 };
        other.ensure().await.unwrap().subscribe("site/#", &subscriber).await.unwrap();

        for qos in [0, 1] {
            for (partition, topic) in &sent {
                let message = Outgoing { topic, qos, ..Outgoing::default() };
                if qos == 0 {
                    let mut woken = PendingWakeups::default();
                    assert!(broker.qos0.pass(*partition, &mut None, &message, TimestampMs(1), &mut woken));
                } else {
                    one.publish("", &message).await.unwrap();
                }
            }
            sleep(Duration::from_secs(1)).await;
            let mut received = Vec::new();
            while let Some(next) = subscriber.mailbox.take() {
                assert_eq!(next.message.is_stored(), qos == 1);
                received.push((next.partition, next.message.topic().to_owned()));
            }
            received.sort();
            assert_eq!(received, Vec::from_iter(sent.clone()), "QoS {qos}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_has_missed_the_topic_partitions_lets_publishers_retry() {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        let node = hub.node(1);
        let topics = Topics::new(node.clone(), Connections::new(1), TopicsOptions::default());
        let message = Outgoing { topic: "alarm", qos: 1, ..Outgoing::default() };
        assert!(matches!(topics.publish("", &message).await, Err(TopicsError::Refused(_))));

        node.fall_behind();
        node.set_refresh_failing(true);
        hub.put(partitioning::PARTITIONS_SETTING, "1".to_owned());
        let error = topics.publish("", &message).await.unwrap_err();
        assert!(matches!(&error, TopicsError::Hub(cause) if is_transient(cause)), "{error}");

        node.set_refresh_failing(false);
        topics.publish("", &message).await.unwrap();
    }
}
