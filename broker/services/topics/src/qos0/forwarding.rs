//! Forwards unstored QoS 0 messages to the subscribers of other nodes.
//!
//! A node has one call in flight to each peer. Messages that arrive meanwhile are batched into the next call. Each request
//! and each response carries its sender's *interest*: the partitions in which it has subscribers, and those in which a
//! subscriber needs the log.
//!
//! Invariants:
//! 1. A subscription is acknowledged only after every reachable node knows that its partition has a subscriber here.
//! 2. A node whose interest is unknown may need the log, so all messages are stored.
//! 3. Before a connection stores a message, it waits until its earlier unstored messages have arrived.
//! 4. A node delivers an unstored message only after the messages that its publisher has stored before.
//!
//! While a subscriber can't keep up, its node reports that it needs the log. Its mailbox has room for the messages in flight.
//!
//! A node that doesn't answer loses the messages in flight, as QoS 0 allows. An unreachable node isn't called.
//!
//! Not here: which messages may bypass the log (`fast_path`), and which subscribers get them (`delivery::tail`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_batch::{BatchBuilder, BatchReader, Compression, Producer, RecordRef};
use fleetline_hub::cluster::Cluster;
use fleetline_runtime::Codec;
use fleetline_runtime::rpc::Method;
use fleetline_topics::Message as Published;
use fleetline_types::{NodeId, Offset, PartitionId, TimestampMs};
use futures::future::join_all;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::delivery::mailbox::{Mailbox, Source};
use crate::delivery::tail::Forwarded;
use crate::delivery::tails::Tails;
use crate::rpc::CallNumber;

/// How long a node may take to answer. After that, new messages are stored.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a node that is slow but reachable may take for messages, before later messages may overtake them.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node holds messages back until it has the earlier stored messages. Then they are dropped.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a node checks whether it has caught up.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long the list of reachable nodes is cached.
const ROUTES_MAX_AGE: Duration = Duration::from_millis(100);
/// How long a node's interest is trusted. A node that was unreachable when it got a subscriber couldn't announce that.
const INTEREST_MAX_AGE: Duration = Duration::from_secs(5);
/// How long a node asks for the log after a subscriber has had no room for a message.
const CONGESTION_TIME: Duration = Duration::from_secs(1);
/// The most batches that wait for one node. A batch has at most [`BATCH_BYTES`], unless it ends with a large message.
const WAITING_MAX: usize = 8;
const BATCH_BYTES: usize = 256 << 10;
/// The partitions that an interest can represent. Messages of further partitions are always stored.
const PARTITIONS_MAX: u32 = u64::BITS;

/// Sends a node messages and this node's interest. The response is that node's interest.
pub(crate) const FORWARD: Method<Call, Interest> =
    CallNumber::ForwardQos0.method(Codec::protobuf(), Codec::protobuf());

/// The partitions whose unstored messages a node wants. Bit n stands for topic partition n.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Interest {
    /// The incarnation of the node's process.
    #[prost(uint64, tag = "1")]
    incarnation: u64,
    /// Increases with each change within an incarnation.
    #[prost(uint64, tag = "2")]
    version: u64,
    /// The partitions in which the node has subscribers.
    #[prost(fixed64, tag = "3")]
    wanted: u64,
    /// The partitions in which a subscriber needs all messages stored.
    #[prost(fixed64, tag = "4")]
    placed: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Call {
    #[prost(message, required, tag = "1")]
    interest: Interest,
    /// The messages; empty if the call only announces the interest.
    #[prost(bytes = "bytes", tag = "2")]
    batch: Bytes,
    /// By partition: subscribers first get the stored messages before this offset.
    #[prost(btree_map = "uint32, uint64", tag = "3")]
    behind: BTreeMap<u32, u64>,
}

fn bit(partition: PartitionId) -> u64 {
    partition.number_of_topics().map_or(0, |number| 1 << (number % PARTITIONS_MAX))
}

/// Waits until the subscribers here have the stored messages before these offsets. Returns the partitions that still lag.
async fn catch_up(tails: &Tails, behind: &BTreeMap<u32, u64>) -> Vec<PartitionId> {
    let lags = |partition: &PartitionId| {
        behind.get(&partition.0).is_some_and(|offset| tails.tail(*partition).is_before(Offset(*offset)))
    };
    let give_up = Instant::now() + CATCH_UP_TIMEOUT;
    let mut lagging: Vec<PartitionId> = tails.partitions().filter(lags).collect();
    while !lagging.is_empty() && Instant::now() < give_up {
        sleep(CATCH_UP_POLL_INTERVAL).await;
        lagging.retain(lags);
    }
    lagging
}

/// This node's interest.
#[derive(Default)]
struct OwnInterest {
    interest: Interest,
    /// The part of `interest` that the other nodes know.
    announced: Interest,
    /// The partitions in which a subscriber couldn't keep up, and until when they need the log.
    congested: Option<(u64, Instant)>,
}

impl OwnInterest {
    fn congested(&self) -> u64 {
        self.congested.filter(|(_, until)| Instant::now() < *until).map_or(0, |(partitions, _)| partitions)
    }

    /// The interest that is sent to other nodes.
    fn current(&self) -> Interest {
        Interest { placed: self.interest.placed | self.congested(), ..self.interest }
    }
}

#[derive(Default)]
struct PeerQueue {
    /// The node's interest, and when it was received.
    interest: Option<(Interest, Instant)>,
    /// Only the last batch can have room.
    batches: VecDeque<BatchBuilder>,
    /// [`Call::behind`] for all of the batches.
    behind: BTreeMap<u32, u64>,
    /// The number of messages that were ever queued.
    queued: u64,
    is_running: bool,
    /// When the last call failed, if it did.
    failed: Option<Instant>,
}

/// The queue of messages for one other node.
struct Peer {
    node: NodeId,
    waiting: Mutex<PeerQueue>,
    /// The number of messages that have arrived or are lost.
    done: watch::Sender<u64>,
}

/// A snapshot of the other nodes' interests.
pub(crate) struct Routes {
    created: Instant,
    /// The partitions whose messages some node needs stored.
    stored: u64,
    wanted: Vec<(u64, Arc<Peer>)>,
}

/// Sends unstored messages to the other nodes, and receives theirs.
pub(crate) struct Forwarder {
    cluster: Arc<dyn Cluster>,
    own: Mutex<OwnInterest>,
    /// Serializes the announcements of this node's interest.
    announcing: tokio::sync::Mutex<()>,
    peers: Mutex<BTreeMap<NodeId, Arc<Peer>>>,
    routes: Mutex<Option<Arc<Routes>>>,
    tasks: Mutex<JoinSet<()>>,
}

impl Forwarder {
    pub(crate) fn new(cluster: Arc<dyn Cluster>, incarnation: u64) -> Arc<Forwarder> {
        let interest = Interest { incarnation, ..Interest::default() };
        Arc::new(Forwarder {
            cluster,
            own: Mutex::new(OwnInterest { interest, announced: interest, congested: None }),
            announcing: tokio::sync::Mutex::default(),
            peers: Mutex::default(),
            routes: Mutex::default(),
            tasks: Mutex::default(),
        })
    }

    pub(crate) fn stop(&self) {
        self.tasks.lock().abort_all();
    }

    /// The routes for a partition's messages; `None` if they have to be stored.
    pub(crate) fn routes_for(self: &Arc<Self>, partition: PartitionId) -> Option<Arc<Routes>> {
        let has_own_bit = partition.number_of_topics().is_some_and(|number| number < PARTITIONS_MAX);
        let routes = self.routes();
        (has_own_bit && routes.stored & bit(partition) == 0).then_some(routes)
    }

    /// Queues a message for the nodes that want its partition, and returns whether there are any. They deliver it after the
    /// stored messages before the offset `behind`.
    pub(crate) fn forward(
        self: &Arc<Self>,
        routes: &Routes,
        partition: PartitionId,
        behind: Offset,
        record: &RecordRef<'_>,
    ) -> bool {
        let wanted = routes.wanted.iter().filter(|(wanted, _)| wanted & bit(partition) != 0);
        wanted.map(|(_, peer)| self.push(peer, partition, behind, record)).count() > 0
    }

    fn push(
        self: &Arc<Self>,
        peer: &Arc<Peer>,
        partition: PartitionId,
        behind: Offset,
        record: &RecordRef<'_>,
    ) {
        let mut waiting = peer.waiting.lock();
        if behind.0 > 0 {
            let highest = waiting.behind.entry(partition.0).or_default();
            *highest = behind.0.max(*highest);
        }
        let mut is_queued = waiting.batches.back_mut().is_some_and(|last| last.push(record).is_ok());
        if !is_queued && waiting.batches.len() < WAITING_MAX {
            let mut next = BatchBuilder::new(BATCH_BYTES).with_large_records().with_long_keys();
            is_queued = next.push(record).is_ok();
            waiting.batches.push_back(next);
        }
        if is_queued {
            waiting.queued += 1
        } else {
            metrics::counter!("fleetline_topics_dropped_total").increment(1)
        }
        self.start(peer, &mut waiting);
    }

    fn start(self: &Arc<Self>, peer: &Arc<Peer>, waiting: &mut PeerQueue) {
        if !std::mem::replace(&mut waiting.is_running, true) {
            let mut tasks = self.tasks.lock();
            while tasks.try_join_next().is_some() {}
            tasks.spawn(self.clone().run(peer.clone()));
        }
    }

    /// Calls a node until its queue is empty. The first call is made even without messages.
    async fn run(self: Arc<Self>, peer: Arc<Peer>) {
        loop {
            let (batch, behind, queued) = {
                let mut waiting = peer.waiting.lock();
                let next = waiting.batches.pop_front();
                let left: u64 = waiting.batches.iter().map(|batch| u64::from(batch.count())).sum();
                let batch = next.and_then(|mut next| next.finish(Producer::default(), Compression::None));
                let behind =
                    if left == 0 { std::mem::take(&mut waiting.behind) } else { waiting.behind.clone() };
                (batch.unwrap_or_default(), behind, waiting.queued - left)
            };
            let count = queued - *peer.done.borrow();
            if !self.call_peer(&peer, batch, behind).await && count > 0 {
                metrics::counter!("fleetline_topics_dropped_total").increment(count);
            }
            peer.done.send_replace(queued);
            let mut waiting = peer.waiting.lock();
            if waiting.batches.is_empty() {
                waiting.is_running = false;
                return;
            }
        }
    }

    /// Sends a node this node's interest and these messages. Returns whether it has answered.
    async fn call_peer(&self, peer: &Peer, batch: Bytes, behind: BTreeMap<u32, u64>) -> bool {
        let limit = if batch.is_empty() { ANNOUNCE_TIMEOUT } else { DELIVERY_TIMEOUT };
        let interest = self.own.lock().current();
        let call = Call { interest, batch, behind };
        let answer = tokio::select! {
            biased;
            answer = FORWARD.call(&*self.cluster, peer.node, &call, limit) => answer.ok(),
            () = self.until_unreachable(peer) => None,
        };

        match answer {
            Some(answer) => self.record_interest(peer, answer),
            None => self.forget_interest(peer),
        }
        answer.is_some()
    }

    /// Runs alongside a call. Once the answer is late, returns as soon as the node is unreachable.
    async fn until_unreachable(&self, peer: &Peer) {
        sleep(ANNOUNCE_TIMEOUT).await;
        self.forget_interest(peer);
        while self.cluster.alive().contains(&peer.node) {
            sleep(ROUTES_MAX_AGE).await;
        }
    }

    /// Forgets a node's interest. The node doesn't answer, so it may need the log.
    fn forget_interest(&self, peer: &Peer) {
        {
            let mut waiting = peer.waiting.lock();
            (waiting.interest, waiting.failed) = (None, Some(Instant::now()));
        }
        self.forget_routes();
    }

    fn record_interest(&self, peer: &Peer, interest: Interest) {
        let is_new = {
            let mut waiting = peer.waiting.lock();
            waiting.failed = None;
            let known = waiting.interest.map(|(known, _)| known);
            let is_old = known.is_some_and(|known| {
                known.incarnation == interest.incarnation && known.version > interest.version
            });
            if !is_old {
                waiting.interest = Some((interest, Instant::now()));
            }
            !is_old && known != Some(interest)
        };
        if is_new {
            self.forget_routes();
        }
    }

    /// Drops the cached routes. Lock order: the routes before any peer.
    fn forget_routes(&self) {
        *self.routes.lock() = None;
    }

    fn peer(&self, node: NodeId) -> Arc<Peer> {
        let new = || Arc::new(Peer { node, waiting: Mutex::default(), done: watch::Sender::new(0) });
        self.peers.lock().entry(node).or_insert_with(new).clone()
    }

    /// The other reachable nodes.
    fn others(&self) -> Vec<Arc<Peer>> {
        let this = self.cluster.node();
        self.cluster.alive().into_iter().filter(|node| *node != this).map(|node| self.peer(node)).collect()
    }

    fn routes(self: &Arc<Self>) -> Arc<Routes> {
        let now = Instant::now();
        let mut last = self.routes.lock();
        if let Some(routes) = last.as_ref().filter(|routes| now - routes.created < ROUTES_MAX_AGE) {
            return routes.clone();
        }
        let mut stored = 0;
        let mut wanted = Vec::new();
        for peer in self.others() {
            let mut waiting = peer.waiting.lock();
            match waiting.interest {
                Some((interest, received_at)) => {
                    stored |= interest.placed;
                    let is_fresh = now - received_at < INTEREST_MAX_AGE;
                    if !is_fresh && interest.placed != 0 {
                        // No message is sent to that node, so only an extra call can refresh its interest.
                        self.start(&peer, &mut waiting);
                    }
                    wanted.push((if is_fresh { interest.wanted } else { u64::MAX }, peer.clone()));
                }
                None => {
                    stored = u64::MAX;
                    if waiting.failed.is_none_or(|failed| now - failed >= ANNOUNCE_TIMEOUT) {
                        self.start(&peer, &mut waiting);
                    }
                }
            }
        }
        let routes = Arc::new(Routes { created: now, stored, wanted });
        *last = Some(routes.clone());
        routes
    }

    /// Announces new subscribers in these partitions to all nodes. `needs_log`: they need all messages stored.
    pub(crate) async fn announce(&self, partitions: &[PartitionId], needs_log: bool) {
        let wanted = partitions.iter().map(|partition| bit(*partition)).fold(0, |all, one| all | one);
        let stored = if needs_log { wanted } else { 0 };
        let is_announced = |known: &Interest| wanted & !known.wanted == 0 && stored & !known.placed == 0;
        if is_announced(&self.own.lock().announced) {
            return;
        }
        let _announcing = self.announcing.lock().await;
        let interest = {
            let mut own = self.own.lock();
            if is_announced(&own.announced) {
                return;
            }
            own.interest.version += 1;
            own.interest.wanted |= wanted;
            own.interest.placed |= stored;
            own.interest
        };
        let others = self.others();
        join_all(others.iter().map(|peer| self.call_peer(peer, Bytes::new(), BTreeMap::new()))).await;
        let mut own = self.own.lock();
        // A partition that was withdrawn meanwhile has to be announced again.
        own.announced.wanted = interest.wanted & own.interest.wanted;
        own.announced.placed = interest.placed & own.interest.placed;
    }

    /// Notes that no subscriber here needs a partition's messages stored any more.
    pub(crate) fn clear_needs_log(&self, partition: PartitionId) {
        let mut own = self.own.lock();
        if own.interest.placed & bit(partition) != 0 {
            own.interest.version += 1;
            own.interest.placed &= !bit(partition);
            own.announced.placed &= own.interest.placed;
        }
    }

    /// Delivers another node's messages to the subscribers here, and returns this node's interest.
    pub(crate) async fn on_call(
        &self,
        from: NodeId,
        Call { interest, batch, behind }: Call,
        now: TimestampMs,
        tails: &Tails,
    ) -> Result<Interest, String> {
        self.record_interest(&self.peer(from), interest);
        let lagging = catch_up(tails, &behind).await;
        let mut unwanted = BTreeSet::new();
        let mut congested = 0;
        if !batch.is_empty() {
            let source = Source::new(batch.len());
            let records = BatchReader::new(batch).map_err(|error| error.to_string())?;
            let mut woken: Vec<Arc<Mailbox>> = Vec::new();
            for record in records.map_while(Result::ok) {
                let message = Published::new(Published::NOWHERE, now, record);
                let partition = tails.placement.partition_of(message.topic());
                if lagging.contains(&partition) {
                    metrics::counter!("fleetline_topics_dropped_total").increment(1);
                    continue;
                }
                match tails.tail(partition).deliver_forwarded(message, source, &mut woken) {
                    Forwarded::Delivered => {}
                    Forwarded::Unwanted => drop(unwanted.insert(partition)),
                    Forwarded::NeedsLog => congested |= bit(partition),
                }
            }
            woken.iter().for_each(|mailbox| mailbox.wake());
        }
        let mut own = self.own.lock();
        for partition in unwanted {
            // A new subscriber checks under this lock whether its partition is announced.
            if tails.tail(partition).subscriptions() == 0 && own.interest.wanted & bit(partition) != 0 {
                own.interest.wanted &= !bit(partition);
                own.announced.wanted &= own.interest.wanted;
                own.interest.version += 1;
            }
        }
        if congested != 0 {
            own.congested = Some((own.congested() | congested, Instant::now() + CONGESTION_TIME));
        }
        Ok(own.current())
    }

    /// Waits, for a limited time, until all queued messages have arrived or are lost.
    pub(crate) async fn arrived(&self) {
        let peers: Vec<Arc<Peer>> = self.peers.lock().values().cloned().collect();
        let all = peers.iter().map(|peer| async move {
            let queued = peer.waiting.lock().queued;
            // The sender lives as long as the peer.
            drop(peer.done.subscribe().wait_for(|done| *done >= queued).await);
        });
        // A node that takes longer counts as failed.
        drop(timeout(DELIVERY_TIMEOUT, join_all(all)).await);
    }
}

#[cfg(test)]
mod tests {
    use fleetline_hub::devices::connections::Connections;
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};
    use fleetline_topics::message::Outgoing;
    use fleetline_topics::partitioning::PARTITIONS_SETTING;

    use super::*;
    use crate::delivery::tail::Subscriber;
    use crate::qos0::fast_path::{EarlierMessages, FastPath, PendingWakeups};
    use crate::service::{Topics, TopicsOptions};

    const TOPIC: &str = "site/1";

    /// Two nodes with topics.
    fn hub() -> (Arc<MemoryHub>, [Arc<Topics>; 2]) {
        let options = MemoryOptions { partitions: 1, topics: 1, nodes: 2, ..MemoryOptions::default() };
        let hub = MemoryHub::new(options);
        hub.put(PARTITIONS_SETTING, "1".to_owned());
        let nodes =
            [1, 2].map(|node| Topics::new(hub.node(node), Connections::new(node), TopicsOptions::default()));
        (hub, nodes)
    }

    fn qos0(topics: &Topics) -> &FastPath {
        &topics.opened().unwrap().qos0
    }

    fn pass_behind(topics: &Topics, before: Option<EarlierMessages>) -> bool {
        let message = Outgoing { topic: TOPIC, ..Outgoing::default() };
        let mut woken = PendingWakeups::default();
        qos0(topics).pass(
            PartitionId::of_topics(0),
            &mut before.clone(),
            &message,
            TimestampMs(5000),
            &mut woken,
        )
    }

    fn pass(topics: &Topics) -> bool {
        pass_behind(topics, None)
    }

    async fn subscribe(topics: &Topics, mailbox: Mailbox) -> Subscriber {
        let subscriber = Subscriber { mailbox: Arc::new(mailbox), number: 1 };
        topics.opened().unwrap().subscribe("site/#", &subscriber).await.unwrap();
        subscriber
    }

    /// The number of messages that have arrived.
    async fn count_arrived(from: &Topics, to: &Subscriber) -> usize {
        qos0(from).arrived().await;
        std::iter::from_fn(|| to.mailbox.take()).count()
    }

    /// A subscriber at another node gets all messages after its subscription, also if it is the first subscriber there.
    #[tokio::test(start_paused = true)]
    async fn messages_reach_other_nodes() {
        let (_hub, [one, other]) = hub();
        for _ in 0..3 {
            let subscriber = subscribe(&other, Mailbox::default()).await;
            assert!(pass(&one) && pass(&one));
            assert_eq!(count_arrived(&one, &subscriber).await, 2);
            other.opened().unwrap().unsubscribe("site/#", &subscriber);
            // The response says that the partition has no subscriber any more.
            assert!(pass(&one));
            assert_eq!(count_arrived(&one, &subscriber).await, 0);
            assert!(qos0(&one).forwarder.routes().wanted.iter().all(|(wanted, _)| *wanted == 0));
        }
    }

    /// Messages are stored for a share at another node, for a silent node, and right after the client's stored messages.
    #[tokio::test(start_paused = true)]
    async fn a_message_is_stored_if_another_node_may_need_the_log() {
        let (hub, [one, other]) = hub();
        assert!(!pass(&one), "the peer's interest is unknown");
        qos0(&one).arrived().await;
        tokio::time::sleep(ROUTES_MAX_AGE).await;
        assert!(pass(&one));
        assert!(!pass_behind(&one, Some(EarlierMessages::Since(TimestampMs(4500)))));
        assert!(pass_behind(&one, Some(EarlierMessages::Since(TimestampMs(4000)))));
        assert!(pass_behind(&one, Some(EarlierMessages::Since(TimestampMs(9000)))), "the clock went back");
        let share = subscribe(&other, Mailbox::stored_only()).await;
        assert!(!pass(&one));
        other.opened().unwrap().unsubscribe("site/#", &share);
        tokio::time::sleep(INTEREST_MAX_AGE).await;
        assert!(!pass(&one), "the peer's interest is still being refreshed");
        tokio::time::sleep(ROUTES_MAX_AGE).await;
        assert!(pass(&one));
        hub.stall(2);
        assert!(pass(&one), "the message for the stalled peer isn't stored");
        tokio::time::sleep(2 * ANNOUNCE_TIMEOUT).await;
        assert!(!pass(&one));
    }

    /// A node whose tail lags holds a message back until it has the earlier stored message. The publisher waits too.
    #[tokio::test(start_paused = true)]
    async fn unstored_messages_do_not_overtake_at_a_lagging_node() {
        let (hub, [one, other]) = hub();
        hub.reads.held.send_replace(true);
        let subscriber = subscribe(&other, Mailbox::default()).await;
        one.publish("", &Outgoing { topic: TOPIC, ..Outgoing::default() }).await.unwrap();
        let partition = PartitionId::of_topics(0);
        let stored = EarlierMessages::Since(TimestampMs(1));
        assert!(qos0(&one).needs_place(partition, stored, TOPIC, TimestampMs(5000)));
        assert!(pass_behind(&one, qos0(&one).place(partition).await.map(EarlierMessages::Place)));
        assert!(timeout(4 * ANNOUNCE_TIMEOUT, qos0(&one).arrived()).await.is_err());
        assert!(subscriber.mailbox.take().is_none());
        hub.reads.held.send_replace(false);
        qos0(&one).arrived().await;
        let received = std::iter::from_fn(|| subscriber.mailbox.take()).map(|next| next.message.is_stored());
        assert_eq!(received.collect::<Vec<_>>(), [true, false]);
    }

    /// The message in flight waits for its place in the log, and later messages are stored until the subscriber has caught up.
    #[tokio::test(start_paused = true)]
    async fn a_subscriber_that_is_behind_loses_nothing() {
        let (_hub, [one, other]) = hub();
        let partition = PartitionId::of_topics(0);
        let subscriber = subscribe(&other, Mailbox::default()).await;
        subscriber.mailbox.read_from(partition, Offset(0));
        one.publish("", &Outgoing { topic: TOPIC, ..Outgoing::default() }).await.unwrap();
        assert!(pass_behind(&one, Some(EarlierMessages::Place(Offset(1)))));
        assert_eq!(count_arrived(&one, &subscriber).await, 0);
        assert!(!pass(&one));
        assert_eq!(subscriber.mailbox.first_deferred(partition), Some(Offset(1)));
        assert!(other.opened().unwrap().rejoin(partition, &subscriber.mailbox, Offset(1)));
        assert_eq!(count_arrived(&one, &subscriber).await, 1);
        sleep(INTEREST_MAX_AGE).await;
        assert!(!pass(&one), "the peer's interest is still being refreshed");
        sleep(ROUTES_MAX_AGE).await;
        assert!(pass(&one));
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_may_exceed_the_usual_size_of_a_mailbox() {
        let (_hub, [one, other]) = hub();
        let subscriber = subscribe(&other, Mailbox::default()).await;
        let forwarder = &qos0(&one).forwarder;
        let message = Outgoing { topic: TOPIC, payload: &[0; 1000], ..Outgoing::default() };
        for _ in 0..1000 {
            let record = message.record(TimestampMs(1));
            forwarder.forward(&forwarder.routes(), PartitionId::of_topics(0), Offset(0), &record);
        }
        assert_eq!(count_arrived(&one, &subscriber).await, 1000);
    }

    /// A message that exceeds the usual batch size arrives too, and in order.
    #[tokio::test(start_paused = true)]
    async fn large_messages_arrive() {
        let (_hub, [one, other]) = hub();
        let subscriber = subscribe(&other, Mailbox::default()).await;
        let forwarder = &qos0(&one).forwarder;
        for length in [1, 2 * BATCH_BYTES, 2] {
            let payload = vec![0; length];
            let message = Outgoing { topic: TOPIC, payload: &payload, ..Outgoing::default() };
            assert!(forwarder.forward(
                &forwarder.routes(),
                PartitionId::of_topics(0),
                Offset(0),
                &message.record(TimestampMs(1))
            ));
            qos0(&one).arrived().await;
            assert_eq!(subscriber.mailbox.take().map(|next| next.message.payload().len()), Some(length));
        }
    }

    /// The queue for a stalled node is limited.
    #[tokio::test(start_paused = true)]
    async fn a_slow_node_loses_messages() {
        let (hub, [one, other]) = hub();
        let subscriber = subscribe(&other, Mailbox::default()).await;
        hub.stall(2);
        let payload = vec![0; 100_000];
        let forwarder = &qos0(&one).forwarder;
        let message = Outgoing { topic: TOPIC, payload: &payload, ..Outgoing::default() };
        for _ in 0..100 {
            forwarder.forward(
                &forwarder.routes(),
                PartitionId::of_topics(0),
                Offset(0),
                &message.record(TimestampMs(1)),
            );
        }
        assert!(forwarder.peer(NodeId(2)).waiting.lock().queued < 30);
        assert_eq!(count_arrived(&one, &subscriber).await, 0);
    }
}
