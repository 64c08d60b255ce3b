//! The counters of MQTT clients and messages that the `$SYS` topics show.
//!
//! A node asks the other nodes only while it has a `$SYS` subscriber, and at most every few seconds. A node that doesn't
//! answer keeps its last values.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_runtime::Codec;
use fleetline_runtime::rpc::Method;
use fleetline_types::NodeId;
use prost::Message;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::rpc::CallNumber;

/// How long the counters of other nodes are cached.
const COUNTERS_MAX_AGE: Duration = Duration::from_secs(5);
/// How long a node may take to answer.
const COUNTERS_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks a node for its counters.
pub(crate) const COUNTERS: Method<(), Counts> = CallNumber::Counters.method(Codec::EMPTY, Codec::protobuf());

/// The messages of this node's clients since the process started.
#[derive(Debug)]
pub struct Traffic {
    /// Messages from clients.
    pub received: AtomicU64,
    /// Messages to clients.
    pub sent: AtomicU64,
    delivered: metrics::Counter,
    pub(crate) passed: metrics::Counter,
}

impl Default for Traffic {
    fn default() -> Traffic {
        Traffic {
            received: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            delivered: metrics::counter!("fleetline_topics_delivered_total"),
            passed: metrics::counter!("fleetline_topics_passed_total"),
        }
    }
}

impl Traffic {
    /// Counts messages that were received from a client and sent to it.
    pub fn count(&self, received: u64, sent: u64) {
        if received > 0 {
            self.received.fetch_add(received, Ordering::Relaxed);
        }
        if sent > 0 {
            self.sent.fetch_add(sent, Ordering::Relaxed);
            self.delivered.increment(sent);
        }
    }
}

/// A node's counters since its process started.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Counts {
    /// Messages from clients.
    #[prost(uint64, tag = "1")]
    pub received: u64,
    /// Messages to clients.
    #[prost(uint64, tag = "2")]
    pub sent: u64,
    /// Subscriptions.
    #[prost(uint64, tag = "3")]
    pub subscriptions: u64,
    /// MQTT connections.
    #[prost(uint64, tag = "4")]
    pub connected: u64,
    /// Seconds since its process began.
    #[prost(uint64, tag = "5")]
    pub uptime_secs: u64,
}

impl Counts {
    /// The sums of both, and the longer uptime.
    #[must_use]
    pub fn and(self, other: Counts) -> Counts {
        Counts {
            received: self.received + other.received,
            sent: self.sent + other.sent,
            subscriptions: self.subscriptions + other.subscriptions,
            connected: self.connected + other.connected,
            uptime_secs: self.uptime_secs.max(other.uptime_secs),
        }
    }
}

/// The counters of this node and of the other nodes.
pub(crate) struct SysCounters {
    begun: Instant,
    connected: OnceLock<Arc<dyn Fn() -> usize + Send + Sync>>,
    others: Mutex<(Option<Instant>, BTreeMap<NodeId, Counts>)>,
}

impl Default for SysCounters {
    fn default() -> SysCounters {
        SysCounters { begun: Instant::now(), connected: OnceLock::new(), others: Mutex::default() }
    }
}

impl SysCounters {
    /// Sets the source of the number of connections. Only the first call has an effect.
    pub(crate) fn count_connections(&self, connected: Arc<dyn Fn() -> usize + Send + Sync>) {
        self.connected.get_or_init(|| connected);
    }

    /// The counters of this node.
    pub(crate) fn own(&self, traffic: &Traffic, subscriptions: usize) -> Counts {
        Counts {
            received: traffic.received.load(Ordering::Relaxed),
            sent: traffic.sent.load(Ordering::Relaxed),
            subscriptions: subscriptions as u64,
            connected: self.connected.get().map_or(0, |connected| connected()) as u64,
            uptime_secs: self.begun.elapsed().as_secs(),
        }
    }

    /// The counters of the other nodes.
    pub(crate) async fn of_others(&self, cluster: &dyn Cluster) -> BTreeMap<NodeId, Counts> {
        let mut others = self.others.lock().await;
        let (asked, counts) = &mut *others;
        if asked.is_none_or(|asked| asked.elapsed() >= COUNTERS_MAX_AGE) {
            let alive = cluster.alive();
            let responses = COUNTERS.call_others(cluster, &(), COUNTERS_TIMEOUT).await;
            counts.retain(|node, _| alive.contains(node));
            counts.extend(responses.into_iter().filter_map(|(node, response)| Some((node, response.ok()?))));
            *asked = Some(Instant::now());
        }
        counts.clone()
    }
}

#[cfg(test)]
mod tests {
    use fleetline_hub::devices::connections::Connections;
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};

    use super::*;
    use crate::service::{Topics, TopicsOptions};

    /// Each node reports all nodes, including a node that has stopped answering but still counts as alive.
    #[tokio::test(start_paused = true)]
    async fn each_node_reports_the_counters_of_all_nodes() {
        let hub = MemoryHub::new(MemoryOptions { nodes: 2, ..MemoryOptions::default() });
        let [one, other] = [1, 2].map(|node| {
            let topics = Topics::new(hub.node(node), Connections::new(node), TopicsOptions::default());
            topics.count_connections(move || node as usize * 10);
            topics.traffic.received.store(node, Ordering::Relaxed);
            topics
        });
        let all = one.all_counts().await;
        assert_eq!(all.keys().copied().collect::<Vec<_>>(), [NodeId(1), NodeId(2)]);
        let sum = all.into_values().fold(Counts::default(), Counts::and);
        assert_eq!((sum.received, sum.connected), (3, 30));
        // A node's own counters are always current. Those of other nodes are cached.
        one.traffic.received.store(5, Ordering::Relaxed);
        other.traffic.received.store(7, Ordering::Relaxed);
        let received = async || one.all_counts().await.values().map(|counts| counts.received).sum::<u64>();
        assert_eq!(received().await, 7);
        tokio::time::sleep(COUNTERS_MAX_AGE).await;
        assert_eq!(received().await, 12);
        hub.stall(2);
        tokio::time::sleep(COUNTERS_MAX_AGE).await;
        other.traffic.received.store(9, Ordering::Relaxed);
        assert_eq!(received().await, 12);
    }
}
