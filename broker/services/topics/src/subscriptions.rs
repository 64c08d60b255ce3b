//! Starts and ends subscriptions at the tails of the partitions that their filters reach.
//!
//! Filters that start together share the requests to each partition's leader, so the number of read barriers doesn't depend on
//! the number of filters.

use std::collections::BTreeMap;
use std::sync::Arc;

use fleetline_hub::stream::HubError;
use fleetline_types::{Offset, PartitionId, mutant};
use futures::future::join_all;
use tokio::task::coop::consume_budget;

use crate::delivery::mailbox::Mailbox;
use crate::delivery::tail::Subscriber;
use crate::delivery::tails::Tails;
use crate::qos0::forwarding::Forwarder;
use crate::topic_rules::placement::changing;

/// A subscription's start offset in each partition. After an error the subscription may have started in some
/// partitions, so the caller has to unsubscribe.
pub type Joined = Result<Vec<(PartitionId, Offset)>, HubError>;

/// Starts and ends the subscriptions of this node.
#[derive(Clone)]
pub struct Subscriptions {
    tails: Arc<Tails>,
    forwarder: Arc<Forwarder>,
}

impl Subscriptions {
    pub(crate) fn new(tails: Arc<Tails>, forwarder: Arc<Forwarder>) -> Subscriptions {
        Subscriptions { tails, forwarder }
    }

    /// Starts a subscription, and returns the offset from which it gets the messages of each partition.
    ///
    /// # Errors
    /// When a partition doesn't answer. The subscription may have started in other partitions, so unsubscribe.
    pub(crate) async fn subscribe(&self, filter: &str, subscriber: &Subscriber) -> Joined {
        self.subscribe_all(&subscriber.mailbox, &[(subscriber.number, filter)]).await.swap_remove(0)
    }

    /// Ends a subscription.
    pub(crate) fn unsubscribe(&self, filter: &str, subscriber: &Subscriber) {
        self.leave(self.tails.reached(filter), filter, subscriber);
    }

    /// Leaves the tails of all partitions that the filter reaches.
    fn leave(&self, reached: Vec<PartitionId>, filter: &str, subscriber: &Subscriber) {
        for (index, partition) in reached.into_iter().enumerate() {
            if !self.tails.tail(partition).leave(filter, subscriber, index == 0) {
                self.forwarder.clear_needs_log(partition);
            }
        }
    }

    /// Starts many subscriptions of one mailbox, each with its number. Returns a result for each, in order.
    pub async fn subscribe_all(&self, mailbox: &Arc<Mailbox>, filters: &[(u32, &str)]) -> Vec<Joined> {
        let mut by_partition: BTreeMap<PartitionId, Vec<usize>> = BTreeMap::new();
        let reached: Vec<Vec<PartitionId>> =
            filters.iter().map(|(_, filter)| self.tails.reached(filter)).collect();
        for (at, partitions) in reached.iter().enumerate() {
            for partition in partitions {
                by_partition.entry(*partition).or_default().push(at);
            }
        }
        let joins = by_partition
            .iter()
            .map(|(partition, wanted)| self.join(*partition, mailbox, filters, &reached, wanted));
        let outcomes = join_all(joins).await;
        let (mut joined, mut partitions): (Vec<Joined>, _) =
            (vec![Ok(Vec::new()); filters.len()], Vec::new());
        for ((partition, wanted), outcome) in by_partition.into_iter().zip(outcomes) {
            match outcome {
                Ok(offsets) => {
                    partitions.push(partition);
                    for (at, from) in wanted.into_iter().zip(offsets) {
                        if let Ok(starts) = &mut joined[at] {
                            starts.push((partition, from));
                        }
                    }
                }
                Err(error) => wanted.into_iter().for_each(|at| joined[at] = Err(error.clone())),
            }
        }
        // A topic rule may be changing, or have changed meanwhile. A change that begins later finds the subscription and is refused.
        for ((&(number, filter), reached), outcome) in filters.iter().zip(reached).zip(&mut joined) {
            if self.tails.placement.moves_filter(filter) || self.tails.reached(filter) != reached {
                let subscriber = Subscriber { mailbox: mailbox.clone(), number };
                self.leave(reached, filter, &subscriber);
                *outcome = Err(changing());
            }
        }
        self.forwarder.announce(&partitions, mailbox.needs_offsets()).await;
        joined
    }

    /// Like [`Subscriptions::subscribe_all`], for new subscriptions, which must not get messages that were acknowledged
    /// before. The tails of this node may still deliver such messages, so the caller drops those before the returned offsets.
    pub async fn subscribe_all_anew(&self, mailbox: &Arc<Mailbox>, filters: &[(u32, &str)]) -> Vec<Joined> {
        let mut joined = self.subscribe_all(mailbox, filters).await;
        let mut ends: BTreeMap<PartitionId, Offset> = BTreeMap::new();
        ends.extend(joined.iter().flatten().flatten().map(|(partition, _)| (*partition, Offset(0))));
        let answers = join_all(ends.keys().map(|partition| self.tails.tail(*partition).end())).await;
        for (end, answer) in ends.values_mut().zip(answers) {
            // Without a leader the subscription gets a few earlier messages too.
            *end = answer.unwrap_or(Offset(0));
        }
        for (partition, from) in joined.iter_mut().flatten().flatten() {
            *from = ends[&*partition].max(*from);
        }
        joined
    }

    /// Joins one partition's tail with the filters whose indexes are `wanted`. Only the first filter can need the leader.
    async fn join(
        &self,
        partition: PartitionId,
        mailbox: &Arc<Mailbox>,
        filters: &[(u32, &str)],
        reached: &[Vec<PartitionId>],
        wanted: &[usize],
    ) -> Result<Vec<Offset>, HubError> {
        let mut offsets = Vec::with_capacity(wanted.len());
        for at in wanted {
            let (number, filter) = filters[*at];
            let from = self
                .tails
                .tail(partition)
                .join(
                    filter,
                    Subscriber { mailbox: mailbox.clone(), number },
                    reached[*at].first() == Some(&partition),
                )
                .await?;
            offsets.push(Offset(from.0 + u64::from(mutant("a subscription begins one message too late"))));
            consume_budget().await;
        }
        Ok(offsets)
    }
}

#[cfg(test)]
mod tests {
    use fleetline_hub::devices::connections::Connections;
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};
    use fleetline_topics::partitioning::PARTITIONS_SETTING;

    use super::*;
    use crate::service::{Topics, TopicsOptions};

    #[tokio::test(start_paused = true)]
    async fn a_subscription_counts_once_however_many_partitions_it_reaches() {
        let hub = MemoryHub::new(MemoryOptions { topics: 4, ..MemoryOptions::default() });
        hub.put(PARTITIONS_SETTING, "4".to_owned());
        let topics = Topics::new(hub.node(1), Connections::new(1), TopicsOptions::default());
        let broker = topics.opened().unwrap();
        let subscriber = Subscriber { mailbox: Arc::default(), number: 1 };
        for filter in ["#", "+/state", "site/7/state"] {
            broker.subscribe(filter, &subscriber).await.unwrap();
        }
        assert_eq!(topics.own_counts().subscriptions, 3);
        for _ in 0..2 {
            broker.unsubscribe("#", &subscriber);
            assert_eq!(topics.own_counts().subscriptions, 2);
        }
    }
}
