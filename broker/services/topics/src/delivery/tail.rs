//! The tail of one partition: reads new messages once for all subscribers of this node, and puts them into their mailboxes.
//!
//! Invariant: `next` and the filter index change under one lock. So a new subscriber gets exactly the messages from the
//! offset that `join` returns, and a subscriber that has read the log up to `next` itself misses nothing and gets nothing twice.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_batch::{BatchHeader, BatchReader};
use fleetline_hub::memory_pool::MemoryPool;
use fleetline_hub::stream::{Hub, HubError, ReadFrom, ReadReply, StoredBatch};
use fleetline_topics::index::Index;
use fleetline_topics::{Message, message as topic_message};
use fleetline_types::{Gaps, Offset, PartitionId, mutant};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::mailbox::{Delivery, Mailbox, Matched, Pushed, Source};
use super::records::{message_of, topic_of};
use super::slow_subscribers::MailboxWatcher;
use super::topic_index::{IndexBytes, TopicIndex};

/// The approximate size of one read of the log.
const READ_BYTES: u64 = 1 << 20;
/// How long a read waits for new messages.
const IDLE_READ_TIMEOUT: Duration = Duration::from_secs(20);
/// The size limit of the match cache, in topics plus mailboxes.
const MATCH_CACHE_MAX: usize = 64 << 10;
/// A topic in the match cache counts as one more entry for each multiple of this length.
const MATCH_CACHE_TOPIC_BYTES: usize = 128;
/// The delay after a failed read.
const READ_RETRY_DELAY: Duration = Duration::from_millis(100);

/// One subscription of a mailbox.
#[derive(Clone, Debug)]
pub struct Subscriber {
    /// Where its messages go.
    pub mailbox: Arc<Mailbox>,
    /// The subscription's number.
    pub number: u32,
}

impl PartialEq for Subscriber {
    fn eq(&self, other: &Subscriber) -> bool {
        Arc::ptr_eq(&self.mailbox, &other.mailbox) && self.number == other.number
    }
}

#[derive(Default)]
struct State {
    index: Index<Subscriber>,
    /// The match cache: the mailboxes for each recent topic. It is cleared when a subscription starts or ends.
    match_cache: HashMap<Box<str>, Arc<[Recipient]>>,
    /// The size of the match cache, in topics plus mailboxes.
    match_cache_size: usize,
    /// The offset of the next record to distribute; `None` while there is no subscriber.
    next: Option<Offset>,
    /// The partition's gaps, once the tail has read beyond [`Gaps::LOWEST_END`].
    gaps: Option<Gaps>,
    /// No retained message has changed between this offset and `next`.
    retained_unchanged_from: Offset,
    /// The number of subscriptions that need all their messages stored.
    stored_only_subscriptions: usize,
    /// The number of subscriptions whose first partition this is. Their sum counts each subscription once.
    first: usize,
}

impl State {
    /// The mailboxes whose subscriptions match a topic.
    fn recipients_of(&mut self, topic: &str) -> Arc<[Recipient]> {
        if let Some(cached) = self.match_cache.get(topic) {
            return cached.clone();
        }
        let found: Arc<[Recipient]> = matching(&self.index, topic).into();
        if self.match_cache_size > MATCH_CACHE_MAX {
            self.clear_match_cache();
        }
        self.match_cache_size += 1 + topic.len() / MATCH_CACHE_TOPIC_BYTES + found.len();
        self.match_cache.insert(topic.into(), found.clone());
        found
    }

    fn clear_match_cache(&mut self) {
        self.match_cache.clear();
        self.match_cache_size = 0;
    }
}

/// The result of delivering an unstored message from another node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Forwarded {
    Delivered,
    /// The partition has no subscriber here.
    Unwanted,
    /// A subscriber can't keep up, so the next messages should be stored.
    NeedsLog,
}

/// A partition's tail.
pub(crate) struct Tail {
    partition: PartitionId,
    hub: Arc<dyn Hub>,
    pool: MemoryPool,
    state: Mutex<State>,
    subscribed: Notify,
    /// Serves the subscribers that are behind.
    pub(crate) topic_index: TopicIndex,
    slow: MailboxWatcher,
}

impl Tail {
    pub(crate) fn new(
        partition: PartitionId,
        hub: Arc<dyn Hub>,
        index_bytes: &IndexBytes,
        slow: MailboxWatcher,
    ) -> Arc<Tail> {
        let topic_index = TopicIndex::new(partition, hub.clone(), index_bytes.clone());
        Arc::new(Tail {
            partition,
            pool: hub.memory_pool(),
            hub,
            state: Mutex::default(),
            subscribed: Notify::new(),
            topic_index,
            slow,
        })
    }

    /// Adds a subscription, and returns the offset from which it gets messages. `is_first` says whether this is the first
    /// partition that the filter reaches.
    ///
    /// # Errors
    /// When the partition's leader doesn't answer.
    pub(crate) async fn join(
        &self,
        filter: &str,
        subscriber: Subscriber,
        is_first: bool,
    ) -> Result<Offset, HubError> {
        if let Some(next) = self.join_running(filter, &subscriber, is_first, None) {
            return Ok(next);
        }
        let end = self.end().await?;
        Ok(self.join_running(filter, &subscriber, is_first, Some(end)).unwrap_or(end))
    }

    /// Adds a subscription if the tail is running, or can start at `end`.
    fn join_running(
        &self,
        filter: &str,
        subscriber: &Subscriber,
        is_first: bool,
        end: Option<Offset>,
    ) -> Option<Offset> {
        let mut state = self.state.lock();
        let next = state.next.or(end)?;
        if state.next.is_none() {
            (state.next, state.retained_unchanged_from) = (Some(next), next);
            self.subscribed.notify_one();
        }
        let before = state.index.len();
        state.index.insert(filter, subscriber.clone());
        state.first += usize::from(is_first && state.index.len() > before);
        state.stored_only_subscriptions += usize::from(subscriber.mailbox.needs_offsets());
        state.clear_match_cache();
        Some(next)
    }

    /// The partition's end offset, according to its leader.
    pub(crate) async fn end(&self) -> Result<Offset, HubError> {
        self.hub.resolve(self.partition, ReadFrom::Latest).await
    }

    pub(crate) fn subscriptions(&self) -> usize {
        self.state.lock().index.len()
    }

    /// The number of subscriptions whose first partition this is.
    pub(crate) fn first_subscriptions(&self) -> usize {
        self.state.lock().first
    }

    /// A filter of some subscriber that passes `test`.
    pub(crate) fn find_filter(&self, test: impl Fn(&str) -> bool) -> Option<String> {
        self.state.lock().index.find_filter(test)
    }

    /// Ends a subscription. Returns whether some subscriber still needs all its messages stored.
    pub(crate) fn leave(&self, filter: &str, subscriber: &Subscriber, is_first: bool) -> bool {
        let mut state = self.state.lock();
        if state.index.remove(filter, subscriber) {
            state.stored_only_subscriptions -= usize::from(subscriber.mailbox.needs_offsets());
            state.first = state.first.saturating_sub(usize::from(is_first));
        }
        state.clear_match_cache();
        if state.index.is_empty() {
            state.next = None;
        }
        state.stored_only_subscriptions > 0
    }

    /// The offset of the next record to distribute; `None` while there is no subscriber.
    pub(crate) fn next(&self) -> Option<Offset> {
        self.state.lock().next
    }

    /// Whether the tail has passed this offset.
    pub(crate) fn is_beyond(&self, offset: Offset) -> bool {
        self.state.lock().next.is_some_and(|next| next > offset)
    }

    /// Whether the tail has yet to distribute records before this offset.
    pub(crate) fn is_before(&self, offset: Offset) -> bool {
        self.state.lock().next.is_some_and(|next| next < offset)
    }

    /// The number of records that the tail has distributed from this offset on.
    pub(crate) fn since(&self, offset: Offset) -> u64 {
        let state = self.state.lock();
        state.next.map_or(0, |next| state.gaps.clone().unwrap_or_default().count(offset..next))
    }

    /// Puts a message into a mailbox, and adds the mailbox to `woken` if it must be woken.
    fn put(
        &self,
        (mailbox, subscriptions): &Recipient,
        (message, source): (&Arc<Message>, Source),
        woken: &mut Vec<Arc<Mailbox>>,
    ) {
        let message = message.clone();
        let subscriptions = subscriptions.clone();
        let delivery = Delivery { partition: self.partition, message, subscriptions };
        self.notify(mailbox, mailbox.push(delivery, source, &self.pool), woken);
    }

    fn notify(
        &self,
        mailbox: &Arc<Mailbox>,
        Pushed { wakes, overflows }: Pushed,
        woken: &mut Vec<Arc<Mailbox>>,
    ) {
        if wakes {
            self.slow.watch(mailbox);
            woken.push(mailbox.clone());
        }
        if overflows {
            self.slow.add(mailbox);
        }
    }

    /// Returns a subscriber that has read the log up to `next` to live delivery. `false`: it is still behind.
    pub(crate) fn rejoin(&self, mailbox: &Mailbox, next: Offset) -> bool {
        let state = self.state.lock();
        let has_caught_up = state.next.is_none_or(|tail| tail <= next);
        if has_caught_up {
            let missed = u64::from(mutant("who was behind comes back one message too late"));
            mailbox.live_from(self.partition, Offset(next.0 + missed));
        }
        has_caught_up
    }

    /// Delivers an unstored message, and adds the mailboxes to wake to `woken`. Returns `false` if the message has to be
    /// stored: a subscriber needs it in the log, or the tail hasn't reached the offset `after_offset`.
    pub(crate) fn deliver_unstored(
        &self,
        topic: &str,
        after_offset: Offset,
        message: impl FnOnce() -> Option<Message>,
        woken: &mut Vec<Arc<Mailbox>>,
    ) -> bool {
        let mut state = self.state.lock();
        let Some(next) = state.next else { return true };
        let is_in_order = next >= after_offset || mutant("a message that isn't stored overtakes stored ones");
        if !is_in_order {
            return false;
        }
        let recipients = state.recipients_of(topic);
        if recipients.is_empty() {
            return true;
        }
        if !recipients.iter().all(|(mailbox, _)| mailbox.accepts_unstored(self.partition, &self.pool)) {
            return false;
        }
        let Some(message) = message().map(Arc::new) else { return false };
        recipients.iter().for_each(|recipient| self.put(recipient, (&message, Source::OWN), woken));
        true
    }

    /// Delivers an unstored message from another node, and adds the mailboxes to wake to `woken`.
    pub(crate) fn deliver_forwarded(
        &self,
        message: Message,
        source: Source,
        woken: &mut Vec<Arc<Mailbox>>,
    ) -> Forwarded {
        let mut state = self.state.lock();
        let Some(next) = state.next else { return Forwarded::Unwanted };
        let recipients = state.recipients_of(message.topic());
        if recipients.is_empty() {
            return Forwarded::Delivered;
        }
        let message = Arc::new(message);
        let mut copy = None;
        for recipient @ (mailbox, subscriptions) in recipients.iter() {
            if mailbox.accepts_unstored(self.partition, &self.pool) {
                self.put(recipient, (&message, source), woken);
                continue;
            }
            let message = copy.get_or_insert_with(|| Arc::new(message.compact())).clone();
            let delivery =
                Delivery { partition: self.partition, message, subscriptions: subscriptions.clone() };
            self.notify(mailbox, mailbox.defer(delivery, next, &self.pool), woken);
        }
        if copy.is_some() { Forwarded::NeedsLog } else { Forwarded::Delivered }
    }

    /// The offset of the first message that the subscriber hasn't taken.
    pub(crate) fn position(&self, mailbox: &Mailbox) -> Option<Offset> {
        let state = self.state.lock();
        mailbox.first(self.partition).or(state.next)
    }

    /// The offset after the newest known change of a retained message, and the offset up to which the tail knows the log.
    /// `None` while there is no subscriber.
    pub(crate) fn retained_before(&self) -> Option<(Offset, Offset)> {
        let state = self.state.lock();
        Some((state.retained_unchanged_from, state.next?))
    }

    /// Reads the log whenever there are subscribers. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            let Some(from) = self.state.lock().next else {
                self.subscribed.notified().await;
                continue;
            };
            if from >= Gaps::LOWEST_END && self.state.lock().gaps.is_none() {
                let gaps = self.hub.gaps(self.partition, from).await.ok();
                self.state.lock().gaps = gaps;
            }
            match self.hub.read(self.partition, from, READ_BYTES, IDLE_READ_TIMEOUT).await {
                Ok(reply) => self.distribute(from, reply),
                Err(HubError::OffsetGone { start, .. }) => {
                    tracing::warn!(partition = %self.partition, %from, %start, "messages were deleted by retention or lost to disk damage before this node read them, so its subscribers get only what their backlogs keep");
                    self.skip_deleted(from, start);
                }
                Err(error) => {
                    tracing::debug!(partition = %self.partition, %error, "a topic partition can't be read now");
                    tokio::time::sleep(READ_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Skips offsets that the log no longer has. Each subscriber reads them itself, because its backlog may have the messages.
    fn skip_deleted(&self, from: Offset, to: Offset) {
        let mut state = self.state.lock();
        if state.next != Some(from) {
            return;
        }
        (state.next, state.retained_unchanged_from) = (Some(to), to);
        let mut mailboxes: Vec<Arc<Mailbox>> =
            state.index.values().into_iter().map(|subscriber| subscriber.mailbox.clone()).collect();
        mailboxes.sort_by_key(|mailbox| mailbox.number);
        mailboxes.dedup_by_key(|mailbox| mailbox.number);
        mailboxes.iter().for_each(|mailbox| mailbox.fall_behind(self.partition, from));
        drop(state);
        mailboxes.iter().for_each(|mailbox| mailbox.wake());
    }

    /// Puts the messages of a read into the matching mailboxes.
    fn distribute(&self, from: Offset, reply: ReadReply) {
        let mut state = self.state.lock();
        // All subscribers have left during the read, and new subscribers may have restarted the tail.
        if state.next != Some(from) {
            return;
        }
        let mut woken: Vec<Arc<Mailbox>> = Vec::new();
        // Batches that are read together may share one buffer.
        let source = Source::new(reply.batches.iter().map(unpacked_bytes).sum());
        for stored in reply.batches {
            let Ok(records) = BatchReader::new(stored.batch) else { continue };
            // A client's records are adjacent, so consecutive records often have the same topic.
            let mut last: Option<(*const u8, Bytes, Arc<[Recipient]>)> = None;
            for (offset, record) in (stored.base_offset.0..).zip(records.map_while(Result::ok)) {
                if offset < from.0 {
                    continue;
                }
                if topic_message::is_retained(&record) {
                    state.retained_unchanged_from = Offset(offset + 1);
                }
                let key_ptr = record.device.as_ptr();
                last.take_if(|(last_key_ptr, ..)| *last_key_ptr != key_ptr);
                let (_, topic, recipients) = last.get_or_insert_with(|| {
                    let topic = topic_of(self.partition, &record.device);
                    let recipients = state.recipients_of(std::str::from_utf8(&topic).unwrap_or_default());
                    (key_ptr, topic, recipients)
                });
                if recipients.is_empty() {
                    continue;
                }
                let message =
                    message_of(self.partition, Offset(offset), stored.enqueued, record, topic.clone());
                let Some(message) = message.map(Arc::new) else { continue };
                recipients.iter().for_each(|recipient| self.put(recipient, (&message, source), &mut woken));
            }
        }
        state.next = Some(reply.next.max(from));
        drop(state);
        woken.iter().for_each(|mailbox| mailbox.wake());
    }
}

/// The memory of a batch while its records are read.
fn unpacked_bytes(stored: &StoredBatch) -> usize {
    BatchHeader::parse(&stored.batch).map_or(0, |header| header.raw_len as usize).max(stored.batch.len())
}

/// A mailbox, and its subscriptions that match a topic.
type Recipient = (Arc<Mailbox>, Matched);

/// The mailboxes whose subscriptions match a topic.
fn matching(index: &Index<Subscriber>, topic: &str) -> Vec<Recipient> {
    let mut found = Vec::new();
    index.matching(topic, &mut found);
    found.sort_by_key(|subscriber| (subscriber.mailbox.number, subscriber.number));
    let by_mailbox = found.chunk_by(|one, other| Arc::ptr_eq(&one.mailbox, &other.mailbox));
    let matched = |all: &[&Subscriber]| match all {
        [one] => Matched::One(one.number),
        all => Matched::Several(all.iter().map(|subscriber| subscriber.number).collect()),
    };
    by_mailbox.map(|all| (all[0].mailbox.clone(), matched(all))).collect()
}

#[cfg(test)]
mod tests {
    use fleetline_hub::devices::connections::Connections;
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};
    use fleetline_topics::partitioning::PARTITIONS_SETTING;
    use tokio::time::Instant;

    use super::*;
    use crate::service::{Topics, TopicsOptions};

    /// A tail starts at the leader's end of the log. A subscriber that can't rejoin it yet reads repeatedly, and must pause
    /// so that the local replica can catch up.
    #[tokio::test(start_paused = true)]
    async fn a_read_pauses_while_the_local_replica_lags() {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        hub.put(PARTITIONS_SETTING, "1".to_owned());
        let topics = Topics::new(hub.node(1), Connections::new(1), TopicsOptions::default());
        let open = topics.opened().unwrap();
        let partition = PartitionId::of_topics(0);
        open.subscribe("a", &Subscriber { mailbox: Arc::default(), number: 1 }).await.unwrap();
        let waits = async || {
            let started = Instant::now();
            open.read(partition, Offset(0), ["a"].into_iter()).await.unwrap();
            !started.elapsed().is_zero()
        };
        assert!(!waits().await);
        open.tails.tail(partition).skip_deleted(Offset(0), Offset(1));
        assert!(waits().await);
        assert!(
            open.read_one(partition, Offset(0)).await.is_err(),
            "a record that isn't replicated yet is an error"
        );
    }
}
