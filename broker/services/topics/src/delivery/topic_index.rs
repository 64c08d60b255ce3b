//! Finds a subscriber's own messages in a partition's log, for subscribers that are behind.
//!
//! A resumed session wants few of the messages that were stored meanwhile. The first reader on this node reads all of them,
//! and indexes their topics (`index_segment`). Later readers go from one of their messages to the next.
//!
//! Each read adds a small segment, and neighbours of similar size are merged. So a search looks at about one segment for 50,000
//! messages, whatever the order in which sessions return.
//!
//! Invariants:
//! 1. Segments don't overlap, and each covers all messages of its offsets.
//! 2. The index only says where to look. The reader still matches each message.
//!
//! Not here: sending messages to a subscriber (`broker/frontends/mqtt`), and live delivery (`tail`).

use std::collections::BTreeMap;
use std::hash::RandomState;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fleetline_hub::memory_pool::output::batch_bytes;
use fleetline_hub::memory_pool::{Account, MemoryPool, Purpose, Reservation};
use fleetline_hub::stream::{Hub, HubError, ReadReply};
use fleetline_topics::Message;
use fleetline_types::{Offset, PartitionId, situation};
use parking_lot::RwLock;
use tokio::sync::Mutex;

use super::batch_cache::{Batch, BatchCache};
use super::index_segment;
use super::index_segment::{SPAN_MAX, Segment};
use super::records::{messages, topic_of};

/// The size limit of a node's indexes. Beyond it, a partition that adds a segment evicts its oldest segments.
const BYTES_MAX: usize = 64 << 20;
/// Bytes that a partition may keep although other partitions have used up the rest.
const OWN_BYTES: usize = 256 << 10;
/// The size of a read of unindexed or densely matching messages, and the size limit of a page.
const READ_BYTES: u64 = 256 << 10;
/// The most messages that one search returns.
const FOUND_MAX: usize = 32;
/// If [`FOUND_MAX`] matches are within this many offsets, reading all messages is cheaper than picking the matches.
const DENSE_SPAN: u64 = 512;

/// The memory of a node's indexes, over all partitions.
#[derive(Clone, Debug)]
pub(crate) struct IndexBytes(Account);

impl IndexBytes {
    pub(crate) fn new(pool: &MemoryPool) -> IndexBytes {
        IndexBytes(pool.account(Purpose::TopicIndex).share(BYTES_MAX))
    }
}

/// The segments of a partition, by their first offsets.
struct Segments {
    all: BTreeMap<u64, Arc<Segment>>,
    memory: Reservation,
}

impl Segments {
    fn is_over_limit(&self) -> bool {
        self.memory.bytes() > OWN_BYTES && !self.memory.account().has_room()
    }

    /// The last segment that begins at or before an offset.
    fn before(&self, offset: u64) -> Option<&Arc<Segment>> {
        self.all.range(..=offset).next_back().map(|(_, segment)| segment)
    }

    fn covering(&self, offset: u64) -> Option<&Arc<Segment>> {
        self.before(offset).filter(|segment| segment.offsets.contains(&offset))
    }

    fn insert(&mut self, segment: Segment) {
        self.memory.grow(segment.bytes());
        metrics::gauge!("fleetline_topics_noted").increment(segment.span() as f64);
        self.all.insert(segment.offsets.start, Arc::new(segment));
    }

    fn remove(&mut self, start: u64) {
        let Some(segment) = self.all.remove(&start) else { return };
        self.memory.shrink(segment.bytes());
        metrics::gauge!("fleetline_topics_noted").decrement(segment.span() as f64);
    }
}

/// The index of one partition's log.
pub(crate) struct TopicIndex {
    partition: PartitionId,
    hub: Arc<dyn Hub>,
    /// A random hash seed, because clients choose the topics.
    seed: RandomState,
    segments: RwLock<Segments>,
    /// The highest known end of the log.
    end: AtomicU64,
    /// Held by the one reader that changes the segments.
    indexing: Mutex<()>,
    cache: parking_lot::Mutex<BatchCache>,
}

/// The next messages for a subscriber that is behind.
pub struct Page {
    /// The messages that may match its filters.
    pub messages: Vec<Message>,
    /// The offset to read next.
    pub next: Offset,
    /// `next` is the end of the log, as far as this node knows.
    pub is_end: bool,
}

enum Found {
    /// The next messages that may be wanted, in order, and the offset up to which there are no others.
    Messages(Vec<u64>, Offset),
    /// No message before this offset matches, and the log isn't indexed from this offset on.
    Unindexed(Offset),
}

impl TopicIndex {
    pub(crate) fn new(partition: PartitionId, hub: Arc<dyn Hub>, node: IndexBytes) -> TopicIndex {
        TopicIndex {
            partition,
            cache: parking_lot::Mutex::new(BatchCache::new(&hub.memory_pool())),
            hub,
            seed: RandomState::new(),
            segments: RwLock::new(Segments { all: BTreeMap::new(), memory: node.0.charge(0) }),
            end: AtomicU64::new(0),
            indexing: Mutex::new(()),
        }
    }

    /// The next messages from `at` on that one of the filters may match. The skipped messages match no filter.
    ///
    /// # Errors
    /// As [`Hub::read`].
    pub(crate) async fn read<'a>(
        &self,
        mut at: Offset,
        filters: impl Iterator<Item = &'a str>,
    ) -> Result<Page, HubError> {
        let filters: Vec<Vec<u32>> =
            filters.map(|filter| index_segment::terms(&self.seed, filter.as_bytes())).collect();
        if filters.iter().any(Vec::is_empty) {
            return self.read_unfiltered(at).await;
        }
        loop {
            at = match self.find(at, &filters) {
                Found::Messages(found, _)
                    if found.get(FOUND_MAX - 1).is_some_and(|last| last - found[0] < DENSE_SPAN) =>
                {
                    return self.read_unfiltered(Offset(found[0])).await;
                }
                Found::Messages(found, next) => return self.pick(&found, next).await,
                Found::Unindexed(from) => from,
            };
            // Readers at the end of the log don't wait for each other to learn that.
            let is_at_end = at.0 >= self.end.load(Ordering::Relaxed);
            let newest = if is_at_end { Some(self.page(at, READ_BYTES).await?) } else { None };
            if newest.as_ref().is_some_and(|reply| reply.batches.is_empty()) || !self.has_room(at) {
                return match newest {
                    Some(reply) => Ok(self.page_of(at, reply)),
                    None => self.read_unfiltered(at).await,
                };
            }
            let _indexing = self.indexing.lock().await;
            if self.segments.read().covering(at.0).is_some() {
                continue;
            }
            let reply = match newest {
                Some(reply) => reply,
                None => self.page(at, READ_BYTES).await?,
            };
            // No segment can cover an offset in the gap that a restore has left.
            if reply.batches.first().is_none_or(|first| first.base_offset > at) {
                return Ok(self.page_of(at, reply));
            }
            self.index(at.0, reply);
        }
    }

    /// The message at an offset that is known to be committed.
    pub(crate) async fn one(&self, at: Offset) -> Result<Option<Message>, HubError> {
        let behind = || HubError::Unavailable(format!("record {at}, which this replica doesn't have yet,"));
        Ok(self.batch(at).await?.ok_or_else(behind)?.message(self.partition, at))
    }

    /// The batch that holds an offset; `None` if this replica doesn't have it yet.
    async fn batch(&self, at: Offset) -> Result<Option<Arc<Batch>>, HubError> {
        let cached = self.cache.lock().at(at);
        if cached.is_some() {
            return Ok(cached);
        }
        let reply = self.page(at, 1).await?;
        Ok(self.cache.lock().put(reply).into_iter().next())
    }

    /// Compact copies of the messages at these offsets. Only the first may cost a read of the log.
    async fn pick(&self, offsets: &[u64], next: Offset) -> Result<Page, HubError> {
        let mut batch = self.batch(Offset(offsets[0])).await?;
        let mut messages = Vec::new();
        let (mut bytes, bytes_max) = (0, self.page_bytes());
        for offset in offsets.iter().copied().map(Offset) {
            batch = batch.filter(|batch| offset < batch.end).or_else(|| self.cache.lock().at(offset));
            let Some(batch) = batch.as_ref().filter(|_| bytes < bytes_max) else {
                return Ok(Page { messages, next: offset, is_end: false });
            };
            if let Some(message) = batch.message(self.partition, offset) {
                bytes += message.size() as u64;
                messages.push(message.compact());
            }
        }
        // Newer messages may have arrived since. Then the tail is further on, and the subscriber reads again.
        Ok(Page { messages, next, is_end: next.0 >= self.end.load(Ordering::Relaxed) })
    }

    /// All messages of one read from `at` on.
    async fn read_unfiltered(&self, at: Offset) -> Result<Page, HubError> {
        Ok(self.page_of(at, self.page(at, self.page_bytes()).await?))
    }

    /// The size limit of a page. A subscriber would discard what its connection may not send.
    fn page_bytes(&self) -> u64 {
        READ_BYTES.min(batch_bytes(&self.hub.memory_pool()) as u64)
    }

    fn page_of(&self, at: Offset, reply: ReadReply) -> Page {
        let next = reply.next;
        let is_end = reply.next >= reply.high_watermark;
        Page { messages: messages(self.partition, reply.batches, at..next).collect(), next, is_end }
    }

    async fn page(&self, at: Offset, bytes: u64) -> Result<ReadReply, HubError> {
        let reply = self.hub.read(self.partition, at, bytes, Duration::ZERO).await?;
        self.end.fetch_max(reply.high_watermark.0, Ordering::Relaxed);
        Ok(reply)
    }

    /// Whether a segment at this offset is worth building. Newer segments replace older segments, because every reader
    /// needs the newest.
    fn has_room(&self, at: Offset) -> bool {
        let segments = self.segments.read();
        !segments.is_over_limit() || segments.before(at.0).is_some()
    }

    /// Adds a segment that covers `at`, which no segment covers yet. `reply` was read from there.
    fn index(&self, at: u64, reply: ReadReply) {
        let log_start = reply.start.0;
        let read_end = reply.next.0;
        let batches = self.cache.lock().put(reply);
        let offsets = {
            let segments = self.segments.read();
            // The first batch may begin before `at`. The next reader would otherwise read it again.
            let start = batches.first().map_or(at, |batch| batch.base).max(at.saturating_sub(SPAN_MAX / 2));
            let start = start.max(segments.before(at).map_or(0, |before| before.offsets.end));
            let next = segments.all.range(at..).next().map_or(u64::MAX, |(next, _)| *next);
            start..read_end.min(next).min(start + SPAN_MAX)
        };
        let mut rows = Vec::new();
        for batch in &batches {
            let topics = batch.keys().iter().map(|key| topic_of(self.partition, key));
            let terms: Vec<Vec<u32>> = topics.map(|topic| index_segment::terms(&self.seed, &topic)).collect();
            for (offset, key) in batch.records().filter(|(offset, _)| offsets.contains(offset)) {
                rows.extend(terms.get(key).into_iter().flatten().map(|term| (*term, offset)));
            }
        }
        let (segment, replaced) = self.merge(Segment::new(offsets, rows.into_iter()));
        situation("it is noted where messages of topics lie");
        let mut segments = self.segments.write();
        let new = segment.offsets.start;
        replaced.into_iter().for_each(|start| segments.remove(start));
        segments.insert(segment);
        while let Some(oldest) = segments.all.values().next().map(|oldest| oldest.offsets.clone())
            && oldest.start < new
            && (oldest.end <= log_start || segments.is_over_limit())
        {
            segments.remove(oldest.start);
        }
    }

    /// Merges a new segment with neighbours that aren't much larger. Also returns the first offsets of those neighbours.
    fn merge(&self, mut segment: Segment) -> (Segment, Vec<u64>) {
        let segments = self.segments.read();
        let mut replaced = Vec::new();
        loop {
            let limit = (2 * segment.span()).min(SPAN_MAX - segment.span());
            let before = segment.offsets.start.checked_sub(1).and_then(|last| segments.covering(last));
            let fits = |other: &&Arc<Segment>| other.span() <= limit;
            let (other, merged) =
                match (before.filter(fits), segments.all.get(&segment.offsets.end).filter(fits)) {
                    (Some(before), _) => (before, before.merged(&segment)),
                    (None, Some(after)) => (after, segment.merged(after)),
                    (None, None) => return (segment, replaced),
                };
            replaced.push(other.offsets.start);
            segment = merged;
        }
    }

    fn find(&self, at: Offset, filters: &[Vec<u32>]) -> Found {
        let segments = self.segments.read();
        let mut from = at.0;
        let mut found = Vec::new();
        while let Some(segment) = segments.covering(from) {
            filters.iter().for_each(|terms| segment.find(terms, from, FOUND_MAX, &mut found));
            from = segment.offsets.end;
            if !found.is_empty() {
                found.sort_unstable();
                found.dedup();
                found.truncate(FOUND_MAX);
                let next = found.get(FOUND_MAX - 1).map_or(from, |last| last + 1);
                return Found::Messages(found, Offset(next));
            }
        }
        Found::Unindexed(Offset(from))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use fleetline_batch::{BatchBuilder, Compression, Producer};
    use fleetline_devices::{EventRow, SystemPropertyRow, endpoints};
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};
    use fleetline_iothub::bag::SystemProperty;
    use fleetline_topics::matching::matches;
    use fleetline_topics::message::Outgoing;
    use fleetline_types::TimestampMs;

    use super::*;

    const COUNT: u64 = 6000;

    /// Three hundred machines take turns, and now and then one machine sends a burst.
    fn topic(offset: u64) -> String {
        match offset / 100 % 9 {
            7 => "site/1/state".to_owned(),
            _ => format!("site/{}/{}", offset * 7 % 300, ["temp", "state"][offset as usize % 2]),
        }
    }

    fn store(hub: &MemoryHub, partition: PartitionId) {
        let mut next = 0;
        while next < COUNT {
            let mut builder = BatchBuilder::default();
            // A quiet hub has a batch for each message.
            let end = COUNT.min(next + 1 + if next < 1000 { 0 } else { next * 13 % 90 });
            for offset in next..end {
                let topic = topic(offset);
                let message = Outgoing { topic: &topic, payload: &[7; 40], ..Outgoing::default() };
                builder.push(&message.record(TimestampMs(1))).unwrap();
            }
            next = end;
            hub.store(partition, builder.finish(Producer::default(), Compression::None).unwrap()).unwrap();
        }
    }

    /// The offsets that a subscriber with these filters gets from `at` on.
    async fn all(topic_index: &TopicIndex, mut at: Offset, filters: &[&str]) -> Vec<u64> {
        let mut found = Vec::new();
        loop {
            let reply = topic_index.read(at, filters.iter().copied()).await.unwrap();
            let wanted = reply
                .messages
                .iter()
                .filter(|message| filters.iter().any(|filter| matches(filter, message.topic())));
            found.extend(wanted.map(|message| message.offset.0));
            at = reply.next;
            if reply.is_end {
                return found;
            }
        }
    }

    /// Each read finds exactly the matching messages, from any offset, with and without an index. With an index, it reads a
    /// small part of the log.
    #[tokio::test]
    async fn reads_find_exactly_the_matching_messages() {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        let partition = PartitionId::of_topics(0);
        store(&hub, partition);
        let topic_index = TopicIndex::new(partition, hub.node(1), IndexBytes::new(&MemoryPool::default()));
        let wanted: [&[&str]; 6] = [
            &["site/18/temp"],
            &["site/17/#", "site/3/+"],
            &["site/1/state"],
            &["site/+/temp"],
            &["site/299/temp", "#"],
            &["nobody/says/this"],
        ];
        for start in [0, 1, 255, 256, 3000, COUNT - 1, COUNT] {
            for filters in wanted {
                let is_wanted = |offset: &u64| filters.iter().any(|filter| matches(filter, &topic(*offset)));
                let expected: Vec<u64> = (start..COUNT).filter(is_wanted).collect();
                assert_eq!(
                    all(&topic_index, Offset(start), filters).await,
                    expected,
                    "{filters:?} from {start}"
                );
            }
        }
        let read = || hub.counts.bytes_read.load(Relaxed);
        let before = read();
        assert_eq!(all(&topic_index, Offset(0), &["#"]).await.len() as u64, COUNT);
        let full_scan = read() - before;
        let before = read();
        assert!(all(&topic_index, Offset(0), &["site/18/temp"]).await.len() > 10);
        assert!((read() - before) * 3 < full_scan, "{} of {full_scan} bytes", read() - before);
    }

    #[tokio::test]
    async fn a_subscriber_of_telemetry_crosses_the_gap_of_a_restore() {
        let partition = PartitionId(0);
        let stamp =
            SystemPropertyRow { id: SystemProperty::ConnectionDeviceId.number().into(), value: "d".into() };
        let record = EventRow { device: "d".into(), system: vec![stamp], ..EventRow::default() };
        let telemetry = [EventRow { endpoints: endpoints::TELEMETRY, ..record }];
        let original = MemoryHub::new(MemoryOptions::default());
        original.store_records(partition, &telemetry);
        let hub = original.restore(&[original.back_up(partition)], &[]).unwrap();
        hub.start(1);
        hub.store_records(partition, &telemetry);
        let last = hub.streams(partition).head().unwrap().next.0 - 1;
        let topic_index = TopicIndex::new(partition, hub.node(1), IndexBytes::new(&MemoryPool::default()));
        assert_eq!(all(&topic_index, Offset(0), &["$hub/devices/d/messages"]).await, [0, last]);
    }

    /// Retention may delete the beginning of an indexed range.
    #[tokio::test]
    async fn reads_continue_after_retention_deletes_indexed_messages() {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        let partition = PartitionId::of_topics(0);
        store(&hub, partition);
        let topic_index = TopicIndex::new(partition, hub.node(1), IndexBytes::new(&MemoryPool::default()));
        let expected = all(&topic_index, Offset(0), &["site/17/#"]).await;
        hub.trim(1, 3000);
        let fresh = TopicIndex::new(partition, hub.node(1), IndexBytes::new(&MemoryPool::default()));
        let gone = fresh.read(Offset(0), ["site/17/#"].into_iter()).await.err();
        let Some(HubError::OffsetGone { start, .. }) = gone else { panic!("{gone:?}") };
        let left: Vec<u64> = expected.iter().copied().filter(|offset| *offset >= start.0).collect();
        assert!(left.len() > 5 && left.len() < expected.len());
        for topic_index in [&topic_index, &fresh] {
            assert_eq!(all(topic_index, start, &["site/17/#"]).await, left);
        }
    }

    /// An index may have been made before or after the loss.
    #[tokio::test]
    async fn lost_messages_hide_no_others() {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        let partition = PartitionId::of_topics(0);
        store(&hub, partition);
        let earlier = TopicIndex::new(partition, hub.node(1), IndexBytes::new(&MemoryPool::default()));
        let mut expected = all(&earlier, Offset(0), &["site/17/#"]).await;
        *earlier.cache.lock() = BatchCache::new(&MemoryPool::default());
        hub.lose_records(1, 400..900);
        expected.retain(|offset| !(400..900).contains(offset));
        let later = TopicIndex::new(partition, hub.node(1), IndexBytes::new(&MemoryPool::default()));
        for topic_index in [&earlier, &later, &later] {
            let mut at = Offset(0);
            let mut found = Vec::new();
            while at.0 < COUNT {
                at = match topic_index.read(at, ["site/17/#"].into_iter()).await {
                    Ok(page) => {
                        let own =
                            page.messages.iter().filter(|message| matches("site/17/#", message.topic()));
                        found.extend(own.map(|message| message.offset.0));
                        page.next
                    }
                    Err(HubError::OffsetGone { start, .. }) => start,
                    Err(error) => panic!("{error}"),
                };
            }
            assert_eq!(found, expected);
        }
    }

    /// Each of `devices` machines below one prefix gets a command in the middle of its data.
    fn store_plant(hub: &MemoryHub, partition: PartitionId, devices: u64, rounds: u64) {
        for round in 0..rounds {
            let mut builder = BatchBuilder::default();
            for device in 0..devices {
                let kind = if round == rounds / 2 { "cmd" } else { "data" };
                let topic = format!("acme/plant1/hall/dev{device}/{kind}");
                builder
                    .push(&Outgoing { topic: &topic, ..Outgoing::default() }.record(TimestampMs(1)))
                    .unwrap();
            }
            hub.store(partition, builder.finish(Producer::default(), Compression::None).unwrap()).unwrap();
        }
    }

    /// Sessions return in the worst order for the index, the newest first.
    #[tokio::test]
    async fn sessions_below_one_prefix_look_only_at_their_own_messages() {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        let partition = PartitionId::of_topics(0);
        store_plant(&hub, partition, 100, 100);
        let topic_index = TopicIndex::new(partition, hub.node(1), IndexBytes::new(&MemoryPool::default()));
        for device in (0..100).rev() {
            let found =
                all(&topic_index, Offset(device * 100), &[&format!("acme/plant1/hall/dev{device}/cmd")])
                    .await;
            assert_eq!(found, Vec::from_iter((device <= 50).then_some(5000 + device)));
        }
        assert!(topic_index.segments.read().all.len() <= 7, "small segments are merged");
        for filter in ["acme/plant1/hall/dev7/cmd", "+/+/+/dev7/cmd"] {
            let page = topic_index.read(Offset(0), [filter].into_iter()).await.unwrap();
            assert_eq!(Vec::from_iter(page.messages.iter().map(|message| message.offset.0)), [5007]);
        }
    }

    /// Beyond the limit the oldest segments are forgotten, and their messages are still found.
    #[tokio::test]
    async fn the_index_is_bounded() {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        let partition = PartitionId::of_topics(0);
        store_plant(&hub, partition, 20_000, 7);
        let node = IndexBytes::new(&MemoryPool::default());
        let _other_partitions = node.0.charge(BYTES_MAX);
        let topic_index = TopicIndex::new(partition, hub.node(1), node.clone());
        let expected = Vec::from_iter((0..7).map(|round| round * 20_000 + 7));
        for _ in 0..2 {
            assert_eq!(all(&topic_index, Offset(0), &["acme/plant1/hall/dev7/#"]).await, expected);
            let segments = topic_index.segments.read();
            assert!(segments.covering(0).is_none() && segments.covering(139_999).is_some());
            // A partition may exceed its share by one segment, which has less than 400 KiB here.
            assert!(segments.memory.bytes() < OWN_BYTES + (400 << 10));
            assert_eq!(node.0.used(), BYTES_MAX + segments.memory.bytes());
        }
    }
}
