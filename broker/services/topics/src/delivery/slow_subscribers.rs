//! Finds the clients that don't keep up with their messages, for `GET /hub/mqtt/slow`.
//!
//! A tail reports a mailbox that overflows, and a sweep finds the mailboxes whose messages have waited for more than a
//! second. The list has the clients of all nodes that are still behind or stalled, or have lost messages.
//!
//! Not here: offline sessions, whose backlog is in their documents (`http`).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::memory_pool::MemoryPool;
use fleetline_runtime::Codec;
use fleetline_runtime::rpc::Method;
use fleetline_types::{NodeId, Offset, PartitionId};
use parking_lot::Mutex;
use prost::Message;

use super::mailbox::{Backlog, Mailbox, Swept};
use crate::rpc::CallNumber;

/// The most slow mailboxes that a node remembers. It forgets the oldest first.
const SLOW_MAILBOXES_MAX: usize = 1000;
/// How long a node may take to answer.
const SLOW_CLIENTS_TIMEOUT: Duration = Duration::from_secs(2);

/// The interval between sweeps of the mailboxes that aren't empty.
const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// Asks a node for its slow clients.
pub(crate) const SLOW_CLIENTS: Method<(), SlowClients> =
    CallNumber::SlowClients.method(Codec::EMPTY, Codec::protobuf());

/// A client that is slow.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct SlowClient {
    #[prost(string, tag = "1")]
    pub(crate) client: String,
    /// Messages in its mailbox.
    #[prost(uint64, tag = "2")]
    pub(crate) waiting: u64,
    /// The unread messages in its partitions, whether they match its filters or not.
    #[prost(uint64, tag = "3")]
    pub(crate) behind: u64,
    /// Messages of QoS 0 that its connection has lost.
    #[prost(uint64, tag = "4")]
    pub(crate) dropped: u64,
}

/// The slow clients of a node.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct SlowClients {
    #[prost(message, repeated, tag = "1")]
    pub(crate) clients: Vec<SlowClient>,
}

/// The mailboxes of this node that need attention.
#[derive(Clone, Default)]
pub(crate) struct MailboxWatcher {
    /// The mailboxes that have overflowed or stalled, by their numbers.
    slow: Arc<Mutex<BTreeMap<u64, Weak<Mailbox>>>>,
    /// The mailboxes that the next sweep checks.
    watched: Arc<Mutex<Vec<Weak<Mailbox>>>>,
}

impl MailboxWatcher {
    /// Adds a mailbox to the next sweep, because a message has arrived in its empty queue.
    pub(crate) fn watch(&self, mailbox: &Arc<Mailbox>) {
        if mailbox.needs_watching() {
            self.watched.lock().push(Arc::downgrade(mailbox));
        }
    }

    /// Sweeps for as long as the node runs.
    pub(crate) async fn sweep(self, pool: MemoryPool) {
        loop {
            tokio::time::sleep(SWEEP_EVERY).await;
            let watched = std::mem::take(&mut *self.watched.lock());
            let mut waiting = Vec::new();
            for weak in watched {
                let Some(mailbox) = weak.upgrade() else { continue };
                let swept = mailbox.sweep(&pool);
                if swept == Swept::Stalls {
                    self.add(&mailbox);
                }
                waiting.extend((swept != Swept::Empty).then_some(weak));
                tokio::task::coop::consume_budget().await;
            }
            self.watched.lock().append(&mut waiting);
        }
    }

    /// The slow clients of this node. `records_since` counts the records of a partition from an offset on.
    pub(super) fn list(&self, records_since: impl Fn(PartitionId, Offset) -> u64) -> Vec<SlowClient> {
        let mailboxes: Vec<Arc<Mailbox>> = self.slow.lock().values().filter_map(Weak::upgrade).collect();
        let slow = mailboxes.iter().filter_map(|mailbox| {
            let Backlog { client, waiting, behind, dropped, is_stalled } = mailbox.backlog()?;
            let behind = behind.into_iter().map(|(partition, at)| records_since(partition, at)).sum();
            let is_slow = behind + dropped > 0 || is_stalled;
            is_slow.then(|| SlowClient { client: client.to_string(), waiting, behind, dropped })
        });
        slow.collect()
    }

    pub(crate) fn add(&self, mailbox: &Arc<Mailbox>) {
        let mut slow = self.slow.lock();
        slow.insert(mailbox.number, Arc::downgrade(mailbox));
        if slow.len() > SLOW_MAILBOXES_MAX {
            slow.retain(|_, mailbox| mailbox.strong_count() > 0);
        }
        if slow.len() > SLOW_MAILBOXES_MAX {
            slow.pop_first();
        }
    }
}

/// The slow clients of all nodes, the slowest first, and the nodes that didn't answer.
pub(crate) async fn slow_clients(cluster: &dyn Cluster) -> (Vec<(NodeId, SlowClient)>, Vec<NodeId>) {
    let (mut all, mut missing) = (Vec::new(), Vec::new());
    let nodes = cluster.hub().metadata().nodes.iter().map(|node| node.node).collect();
    for (node, response) in SLOW_CLIENTS.call_each(cluster, nodes, &(), SLOW_CLIENTS_TIMEOUT).await {
        match response {
            Ok(response) => all.extend(response.clients.into_iter().map(|client| (node, client))),
            Err(_) => missing.push(node),
        }
    }
    all.sort_by_key(|(_, slow)| std::cmp::Reverse(slow.waiting + slow.behind + slow.dropped));
    (all, missing)
}

#[cfg(test)]
mod tests {
    use fleetline_hub::devices::connections::Connections;
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};
    use fleetline_topics::message::Outgoing;
    use fleetline_topics::partitioning::PARTITIONS_SETTING;

    use super::*;
    use crate::delivery::tail::Subscriber;
    use crate::service::{Topics, TopicsOptions};

    #[tokio::test(start_paused = true)]
    async fn a_node_that_does_not_answer_is_named() {
        let hub =
            MemoryHub::new(MemoryOptions { nodes: 2, partitions: 1, topics: 1, ..MemoryOptions::default() });
        let topics = Topics::new(hub.node(1), Connections::new(1), TopicsOptions::default());
        assert_eq!(topics.slow().await, (Vec::new(), vec![NodeId(2)]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stuck_subscriber_is_listed_before_its_mailbox_is_full() {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        hub.put(PARTITIONS_SETTING, "1".to_owned());
        let topics = Topics::new(hub.node(1), Connections::new(1), TopicsOptions::default());
        let subscriber = Subscriber { mailbox: Arc::new(Mailbox::of("ear".into())), number: 1 };
        topics.opened().unwrap().subscribe("alarm", &subscriber).await.unwrap();
        let stuck = SlowClient { client: "ear".to_owned(), waiting: 1, behind: 0, dropped: 0 };
        for _ in 0..2 {
            topics.publish("", &Outgoing { topic: "alarm", qos: 1, ..Outgoing::default() }).await.unwrap();
            tokio::time::sleep(3 * SWEEP_EVERY).await;
            assert_eq!(topics.opened().unwrap().tails.slow_clients(), std::slice::from_ref(&stuck));
            subscriber.mailbox.take().unwrap();
            tokio::time::sleep(2 * SWEEP_EVERY).await;
            assert_eq!(topics.opened().unwrap().tails.slow_clients(), []);
        }
    }
}
