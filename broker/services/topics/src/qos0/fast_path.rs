//! Delivers QoS 0 messages directly to their subscribers, without the log.
//!
//! Subscribers of this node get them at once, and subscribers of other nodes through `forwarding`. A message is stored as
//! usual if some reader needs it in the log: `topic-streams`, a bridge, a route, a workflow, an alarm rule, a shared
//! subscription, a subscriber that is behind, or a node whose interest is unknown.
//!
//! Called by the MQTT front end. Invariant: a publisher's messages in one partition reach subscribers in order, whether they
//! are stored or not.

use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_settings::definitions::alarm_rules::ALARM_RULES;
use fleetline_settings::definitions::mqtt_bridges::MQTT_BRIDGES;
use fleetline_settings::definitions::routing::ROUTING;
use fleetline_settings::definitions::topic_streams::TOPIC_STREAMS;
use fleetline_topics::Message;
use fleetline_topics::matching::matches;
use fleetline_topics::message::Outgoing;
use fleetline_types::{Offset, PartitionId, TimestampMs, mutant, situation};

use super::forwarding::Forwarder;
use super::stored_filters::{FilterCache, StoredFilters};
use crate::delivery::mailbox::Mailbox;
use crate::delivery::tails::Tails;

/// For this long after a stored message, a client's messages are stored too. Other nodes may not have the stored message yet,
/// and would hold back the unstored messages.
const STORED_MESSAGE_GRACE: Duration = Duration::from_secs(1);
/// How long a message waits for the leader to report a partition's end offset. Then it is stored.
const END_OFFSET_TIMEOUT: Duration = Duration::from_secs(1);

/// The subscribers that have got unstored messages and must be woken.
#[derive(Debug, Default)]
pub struct PendingWakeups {
    mailboxes: Vec<Arc<Mailbox>>,
    /// The messages that have bypassed the log since the last wake-up.
    passed: u64,
    /// Some messages are in flight to other nodes.
    is_away: bool,
    /// It is kept here because each publisher has one `PendingWakeups`.
    filters: FilterCache,
}

impl PendingWakeups {
    /// Wakes the subscribers, and returns how many messages have bypassed the log since the last call.
    pub(crate) fn flush(&mut self) -> u64 {
        self.mailboxes.drain(..).for_each(|mailbox| mailbox.wake());
        std::mem::take(&mut self.passed)
    }

    /// Whether messages were sent to other nodes since the last call. The next stored message could overtake them, unless the
    /// caller waits for [`FastPath::arrived`].
    pub fn is_away(&mut self) -> bool {
        std::mem::take(&mut self.is_away)
    }
}

/// A client's earlier messages in a partition, which are all stored.
#[derive(Clone, Copy, Debug)]
pub enum EarlierMessages {
    /// The last message was accepted at this time.
    Since(TimestampMs),
    /// They are all before this offset.
    Place(Offset),
}

impl EarlierMessages {
    /// If the clock has gone back, the message counts as old.
    fn is_recent(self, now: TimestampMs) -> bool {
        matches!(self, EarlierMessages::Since(since) if (since.0..since.0 + STORED_MESSAGE_GRACE.as_millis() as u64).contains(&now.0))
    }
}

/// Delivers QoS 0 messages without storing them.
pub struct FastPath {
    cluster: Arc<dyn Cluster>,
    devices: Arc<dyn DeviceHub>,
    tails: Arc<Tails>,
    pub(crate) forwarder: Arc<Forwarder>,
    stored_filters: StoredFilters,
}

impl FastPath {
    pub(crate) fn new(
        cluster: Arc<dyn Cluster>,
        tails: Arc<Tails>,
        forwarder: Arc<Forwarder>,
        stored_filters: StoredFilters,
    ) -> FastPath {
        FastPath { devices: cluster.devices(), cluster, tails, forwarder, stored_filters }
    }

    /// Whether a message would bypass the log, and `before` must first be replaced by the offset from [`FastPath::place`].
    /// Otherwise the message could overtake the client's stored messages at a node that lags.
    pub fn needs_place(
        &self,
        partition: PartitionId,
        before: EarlierMessages,
        topic: &str,
        now: TimestampMs,
    ) -> bool {
        matches!(before, EarlierMessages::Since(_))
            && !before.is_recent(now)
            && self.cluster.end_if_alone(partition).is_none()
            && self.forwarder.routes_for(partition).is_some()
            && !self.has_log_reader(topic, &mut FilterCache::default())
    }

    /// An offset after all acknowledged messages of a partition; `None` if its leader doesn't answer in time.
    pub async fn place(&self, partition: PartitionId) -> Option<Offset> {
        tokio::time::timeout(END_OFFSET_TIMEOUT, self.tails.tail(partition).end()).await.ok()?.ok()
    }

    /// Delivers a message now. Returns `false` if it has to be stored. Subscribers must get the messages of `before` first,
    /// and this call may refine `before` to an offset.
    pub fn pass(
        &self,
        partition: PartitionId,
        before: &mut Option<EarlierMessages>,
        message: &Outgoing<'_>,
        now: TimestampMs,
        woken: &mut PendingWakeups,
    ) -> bool {
        let end = self.cluster.end_if_alone(partition);
        let after_offset = match (end, *before) {
            (_, Some(EarlierMessages::Place(offset))) => offset,
            (Some(end), _) => {
                *before = Some(EarlierMessages::Place(end));
                end
            }
            (None, Some(before)) if before.is_recent(now) => return false,
            (None, _) => Offset(0),
        };
        let routes = if end.is_none() { self.forwarder.routes_for(partition) } else { None };
        if self.has_log_reader(message.topic, &mut woken.filters) || end.is_none() && routes.is_none() {
            return false;
        }
        let passing = || Message::passing(message, now);
        let passes = self.tails.tail(partition).deliver_unstored(
            message.topic,
            after_offset,
            passing,
            &mut woken.mailboxes,
        );
        if passes {
            woken.passed += 1
        } else {
            situation("a message of QoS 0 can't pass the log")
        }
        if let Some(routes) = routes.filter(|_| passes) {
            woken.is_away |= self.forwarder.forward(&routes, partition, after_offset, &message.record(now));
        }
        passes
    }

    /// Waits, for a limited time, until the unstored messages have arrived at the other nodes.
    pub async fn arrived(&self) {
        self.forwarder.arrived().await;
    }

    /// Whether a topic's messages are forwarded to an event hub, another broker, a workflow, an alarm rule or the endpoint of a route.
    fn has_log_reader(&self, topic: &str, cache: &mut FilterCache) -> bool {
        let settings = self.devices.settings();
        let mut streams = settings.get(&TOPIC_STREAMS).values().flatten();
        let mut bridged = settings.get(&MQTT_BRIDGES).values().flat_map(|bridge| &bridge.to);
        streams.any(|filter| matches(filter, topic))
            || cache.current(&self.stored_filters).iter().any(|filter| matches(filter, topic))
            || bridged.any(|route| matches(&route.filter, topic))
            || settings
                .get(&ALARM_RULES)
                .values()
                .any(|rule| !rule.topic.is_empty() && matches(&rule.topic, topic))
            || (settings.get(&ROUTING).topic_filters().any(|filter| matches(filter, topic))
                && !mutant("a routed QoS 0 message bypasses the log"))
    }
}

#[cfg(test)]
mod tests {
    use fleetline_hub::devices::connections::Connections;
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};
    use fleetline_topics::partitioning::PARTITIONS_SETTING;

    use super::*;
    use crate::delivery::tail::Subscriber;
    use crate::service::{Topics, TopicsOptions};

    /// Whether a message bypasses the log, and how many unstored messages the subscriber has got.
    async fn passes(nodes: u64, prepare: impl FnOnce(&MemoryHub, &Mailbox, PartitionId)) -> (bool, usize) {
        let hub =
            MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, nodes, ..MemoryOptions::default() });
        hub.put(PARTITIONS_SETTING, "1".to_owned());
        let topics = Topics::new(hub.node(1), Connections::new(1), TopicsOptions::default());
        let open = topics.opened().unwrap();
        let partition = PartitionId::of_topics(0);
        let subscriber = Subscriber { mailbox: Arc::default(), number: 1 };
        open.subscribe("site/#", &subscriber).await.unwrap();
        prepare(&hub, &subscriber.mailbox, partition);
        let message = Outgoing { topic: "site/1", ..Outgoing::default() };
        let mut woken = PendingWakeups::default();
        let passes = open.qos0.pass(partition, &mut None, &message, TimestampMs(1), &mut woken);
        woken.wake(&topics);
        let received = std::iter::from_fn(|| subscriber.mailbox.take());
        (passes, received.inspect(|next| assert!(!next.message.is_stored())).count())
    }

    /// A message is stored for a node of unknown interest, an event hub, a bridge, a route, or a subscriber that is behind.
    #[tokio::test]
    async fn a_message_is_stored_if_a_reader_needs_the_log() {
        assert_eq!(passes(1, |_, _, _| {}).await, (true, 1));
        assert_eq!(passes(2, |_, _, _| {}).await, (false, 0));
        assert_eq!(
            passes(1, |_, mailbox, partition| mailbox.read_from(partition, Offset(0))).await,
            (false, 0)
        );
        let stream = |filter: &str| format!(r##"{{"all":["{filter}"]}}"##);
        assert_eq!(passes(1, |hub, _, _| hub.put("topic-streams", stream("site/+"))).await, (false, 0));
        assert_eq!(passes(1, |hub, _, _| hub.put("topic-streams", stream("other"))).await, (true, 1));
        let bridge = r##"{"b":{"address":"mqtt://127.0.0.1:1","to":[{"filter":"#"}]}}"##;
        assert_eq!(passes(1, |hub, _, _| hub.put("mqtt-bridges", bridge.to_owned())).await, (false, 0));
        for (filter, is_enabled, expected) in
            [("site/+", true, (false, 0)), ("site/+", false, (true, 1)), ("x", true, (true, 1))]
        {
            let routing = format!(
                r#"{{"routes":[{{"name":"r","source":"Topics","filter":"{filter}","isEnabled":{is_enabled}}}]}}"#
            );
            assert_eq!(
                passes(1, |hub, _, _| hub.put("routing", routing)).await,
                expected,
                "{filter} {is_enabled}"
            );
        }
    }
}
