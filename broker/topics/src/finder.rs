//! Where in a partition's log the messages of a topic lie, for subscribers that are behind.
//!
//! Who comes back after an absence wants little of what was stored meanwhile. The first one of this node reads all of it,
//! and the key of each message is noted (`fleetline_topics::place`); the others go from one message of theirs to the next.
//!
//! ```text
//! a block: 256 places of the log     24 bits of a key's hash, 8 bits of the place     in this order, four bytes a message
//! ```
//!
//! Invariants:
//! 1. A block that is here is whole. The log's newest messages are in none: they are read.
//! 2. It only says where to look. Keys may have the same hash, so who reads still matches each message.
//!
//! Not here: what a subscriber gets (`broker/mqtt`), subscribers that are with the tail.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::stream::{Hub, HubError, ReadReply};
use fleetline_topics::{Message, place};
use fleetline_types::{Offset, PartitionId, situation};
use parking_lot::RwLock;
use tokio::sync::Mutex;

use crate::shelf::Shelf;
use crate::tier::{DEVICES, messages};

/// Places of a block.
const BLOCK: u64 = 1 << PLACE_BITS;
const PLACE_BITS: u32 = 8;
/// Blocks of a node at the most, 64 MiB of them: 16 million messages.
const BLOCKS_MAX: usize = 64 << 10;
/// Bytes that are read at a time where much is wanted, or nobody knows yet.
const READ_BYTES: u64 = 256 << 10;
/// From so many messages of a block on much is wanted.
const MANY: usize = 16;

/// The blocks of a node, over all partitions.
#[derive(Clone, Debug, Default)]
pub(crate) struct Blocks(Arc<AtomicUsize>);

/// What is known of a partition's log.
pub(crate) struct Finder {
    partition: PartitionId,
    hub: Arc<dyn Hub>,
    /// Outsiders choose the names.
    seed: RandomState,
    blocks: RwLock<BTreeMap<u64, Box<[u32]>>>,
    all: Blocks,
    /// How far the log goes at least.
    end: AtomicU64,
    /// One reads at a time what isn't known.
    learning: Mutex<()>,
    shelf: parking_lot::Mutex<Shelf>,
}

/// What a subscriber that is behind gets next.
pub struct Page {
    /// Messages that it may want.
    pub messages: Vec<Message>,
    /// Where it goes on.
    pub next: Offset,
    /// Nothing is known to lie there yet.
    pub is_end: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Found {
    /// The next message that may be wanted, and whether many follow.
    Next(Offset, bool),
    /// Nothing before this place, and what follows isn't known.
    Unknown(Offset),
}

impl Finder {
    pub(crate) fn new(partition: PartitionId, hub: Arc<dyn Hub>, all: Blocks) -> Finder {
        Finder {
            partition,
            hub,
            seed: RandomState::new(),
            blocks: RwLock::default(),
            all,
            end: AtomicU64::new(0),
            learning: Mutex::new(()),
            shelf: parking_lot::Mutex::default(),
        }
    }

    /// The next messages from `at` on that one of the filters may match. What lies between matches none.
    ///
    /// # Errors
    /// As the log's.
    pub(crate) async fn read<'a>(
        &self,
        at: Offset,
        filters: impl Iterator<Item = &'a str>,
    ) -> Result<Page, HubError> {
        let Some(keys) = filters.map(|filter| self.key_of_filter(filter)).collect::<Option<Vec<u32>>>()
        else {
            return self.whole(at).await;
        };
        loop {
            let from = match self.find(at, &keys) {
                Found::Next(next, true) => return self.whole(next).await,
                Found::Next(next, false) => match self.at_hand(next, &keys) {
                    page if page.messages.is_empty() => return self.newest(next, &keys, 1).await,
                    page => return Ok(page),
                },
                Found::Unknown(from) => from,
            };
            let number = from.0 / BLOCK;
            let is_whole = (number + 1) * BLOCK <= self.end.load(Ordering::Relaxed);
            if !is_whole || !self.has_room(number) {
                return self.newest(from, &keys, READ_BYTES).await;
            }
            let _alone = self.learning.lock().await;
            // Who was here before may have read it.
            if !self.blocks.read().contains_key(&number) && !self.learn(number).await? {
                return self.whole(from).await;
            }
        }
    }

    /// The message at a place that some node has seen.
    pub(crate) async fn one(&self, at: Offset) -> Result<Option<Message>, HubError> {
        let mut known = self.shelf.lock().at(at);
        if known.is_none() {
            let reply = self.page(at, 1).await?;
            known = self.shelf.lock().put(reply, |topic| self.key_of_record(topic)).into_iter().next();
        }
        let behind = || HubError::Unavailable(format!("record {at}, which this replica is still to get,"));
        Ok(known.ok_or_else(behind)?.message(self.partition, at))
    }

    /// Messages of these keys from a known one on, as long as somebody has read their batches.
    fn at_hand(&self, mut next: Offset, keys: &[u32]) -> Page {
        let mut messages = Vec::new();
        loop {
            let known = self.shelf.lock().at(next);
            let Some(batch) = known else { return self.up_to(messages, next) };
            messages.extend(batch.message(self.partition, next));
            match self.find(Offset(next.0 + 1), keys) {
                Found::Next(more, false) if messages.len() < MANY => next = more,
                _ => return self.up_to(messages, Offset(next.0 + 1)),
            }
        }
    }

    /// Everything from there on, as far as it is read at a time.
    async fn whole(&self, at: Offset) -> Result<Page, HubError> {
        let reply = self.page(at, READ_BYTES).await?;
        let (next, is_end) = (reply.next, reply.next >= reply.high_watermark);
        Ok(Page { messages: messages(self.partition, reply.batches, at..next).collect(), next, is_end })
    }

    /// Looks through batches one by one, as far as somebody has read them or they come with the first that is read now.
    async fn newest(&self, at: Offset, keys: &[u32], bytes: u64) -> Result<Page, HubError> {
        let mut next = at;
        let mut known = self.shelf.lock().at(at);
        if known.is_none() {
            let reply = self.page(at, bytes).await?;
            if reply.batches.is_empty() {
                let is_end = reply.next >= reply.high_watermark;
                return Ok(Page { messages: Vec::new(), next: reply.next, is_end });
            }
            known = self.shelf.lock().put(reply, |topic| self.key_of_record(topic)).into_iter().next();
        }
        while let Some(batch) = known {
            if let Some(found) = batch.next(next, keys) {
                let messages = batch.message(self.partition, found).into_iter().collect();
                return Ok(self.up_to(messages, Offset(found.0 + 1)));
            }
            next = batch.end.max(next);
            known = self.shelf.lock().at(next);
        }
        Ok(self.up_to(Vec::new(), next))
    }

    fn up_to(&self, messages: Vec<Message>, next: Offset) -> Page {
        // Newer ones may have come since: then the tail is farther, and the subscriber looks again.
        Page { messages, next, is_end: next.0 >= self.end.load(Ordering::Relaxed) }
    }

    /// Whether a block would be kept: newer ones take the place of older ones.
    fn has_room(&self, number: u64) -> bool {
        self.all.0.load(Ordering::Relaxed) < BLOCKS_MAX
            || self.blocks.read().first_key_value().is_some_and(|(oldest, _)| *oldest < number)
    }

    async fn page(&self, at: Offset, bytes: u64) -> Result<ReadReply, HubError> {
        let reply = self.hub.read(self.partition, at, bytes, Duration::ZERO).await?;
        self.end.fetch_max(reply.high_watermark.0, Ordering::Relaxed);
        Ok(reply)
    }

    /// Notes a block, and those behind it that come with it. Gives whether it is here then: not when its beginning has gone,
    /// and when others have the room.
    async fn learn(&self, first: u64) -> Result<bool, HubError> {
        let mut learned: BTreeMap<u64, Vec<u32>> = BTreeMap::new();
        let (mut next, mut start) = (Offset(first * BLOCK), Offset(0));
        // A page has as many batches as it has, and a block may need several.
        while next.0 < (first + 1) * BLOCK {
            let reply = match self.page(next, READ_BYTES).await {
                Err(HubError::OffsetGone { .. }) => return Ok(false),
                reply => reply?,
            };
            if reply.next <= next {
                return Ok(false);
            }
            let (from, until) = (next, reply.next);
            (next, start) = (until, reply.start);
            for batch in self.shelf.lock().put(reply, |topic| self.key_of_record(topic)) {
                for (place, key) in batch.keys().filter(|(place, _)| *place >= from.0) {
                    learned.entry(place / BLOCK).or_default().push(key | (place % BLOCK) as u32);
                }
            }
        }
        let whole = next.0 / BLOCK;
        let learned = (first..whole).map(|number| (number, learned.remove(&number).unwrap_or_default()));
        situation("it is noted where messages of topics lie");
        let mut blocks = self.blocks.write();
        self.all.0.fetch_sub(blocks.len(), Ordering::Relaxed);
        for (number, mut block) in learned {
            block.sort_unstable();
            blocks.insert(number, block.into());
        }
        // What is gone, and the oldest when there are too many: everybody who comes back reads the newest.
        let gone = start.0 / BLOCK;
        let others = self.all.0.load(Ordering::Relaxed);
        while blocks.first_key_value().is_some_and(|(number, _)| *number < gone)
            || !blocks.is_empty() && others + blocks.len() > BLOCKS_MAX
        {
            blocks.pop_first();
        }
        let count = self.all.0.fetch_add(blocks.len(), Ordering::Relaxed) + blocks.len();
        metrics::gauge!("fleetline_topics_noted").set((count as u64 * BLOCK) as f64);
        Ok(blocks.contains_key(&first))
    }

    fn find(&self, at: Offset, keys: &[u32]) -> Found {
        let blocks = self.blocks.read();
        let (mut from, mut number) = (at, at.0 / BLOCK);
        for (known, block) in blocks.range(number..) {
            if *known != number {
                break;
            }
            let place = (from.0 % BLOCK) as u32;
            let of_key = |key: &u32| {
                let rest = &block[block.partition_point(|row| *row < (key | place))..];
                let count =
                    rest.iter().take(MANY).take_while(|row| **row >> PLACE_BITS == key >> PLACE_BITS).count();
                (count > 0).then(|| (rest[0] % BLOCK as u32, count))
            };
            let found = keys.iter().filter_map(of_key).reduce(|all, one| (all.0.min(one.0), all.1 + one.1));
            if let Some((next, count)) = found {
                return Found::Next(Offset(number * BLOCK + u64::from(next)), count >= MANY);
            }
            number += 1;
            from = Offset(number * BLOCK);
        }
        Found::Unknown(from)
    }

    fn hash(&self, key: &[u8]) -> u32 {
        self.seed.hash_one(key) as u32 & !(BLOCK as u32 - 1)
    }

    fn key_of_record(&self, device: &Bytes) -> u32 {
        match self.partition.number_of_topics() {
            Some(_) => self.hash(place::key_of(&String::from_utf8_lossy(device)).as_bytes()),
            None => self.hash(device),
        }
    }

    fn key_of_filter(&self, filter: &str) -> Option<u32> {
        match filter.strip_prefix(DEVICES) {
            Some(rest) => {
                let device = rest.split('/').next().filter(|device| !matches!(*device, "+" | "#"))?;
                Some(self.hash(device.as_bytes()))
            }
            None => Some(self.hash(place::key_of_filter(filter)?.as_bytes())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use fleetline_batch::{BatchBuilder, Compression, Producer};
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};
    use fleetline_topics::matching::matches;
    use fleetline_topics::message::Outgoing;
    use fleetline_types::TimestampMs;

    use super::*;

    const COUNT: u64 = 6000;

    /// Three hundred machines take turns, now and then one says much, and batches are of all sizes.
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
            // A quiet hub has a batch for each, and reads give few of them at a time.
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

    /// What a subscriber with these filters gets from `at` on.
    async fn all(finder: &Finder, mut at: Offset, filters: &[&str]) -> Vec<u64> {
        let mut found = Vec::new();
        loop {
            let reply = finder.read(at, filters.iter().copied()).await.unwrap();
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

    /// Whatever is asked for, from wherever, before and after others have looked: exactly what matches. Those who come later
    /// read a small part of the log.
    #[tokio::test]
    async fn nothing_is_missed() {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        let partition = PartitionId::of_topics(0);
        store(&hub, partition);
        let finder = Finder::new(partition, hub.node(1), Blocks::default());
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
                assert_eq!(all(&finder, Offset(start), filters).await, expected, "{filters:?} from {start}");
            }
        }
        let read = || hub.counts.bytes_read.load(Relaxed);
        let before = read();
        assert_eq!(all(&finder, Offset(0), &["#"]).await.len() as u64, COUNT);
        let (whole, before) = (read() - before, read());
        assert!(all(&finder, Offset(0), &["site/18/temp"]).await.len() > 10);
        assert!((read() - before) * 3 < whole, "{} of {whole} bytes", read() - before);
    }

    /// Retention may take the beginning of a block, and what was noted of it.
    #[tokio::test]
    async fn a_log_loses_its_beginning() {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        let partition = PartitionId::of_topics(0);
        store(&hub, partition);
        let finder = Finder::new(partition, hub.node(1), Blocks::default());
        let expected = all(&finder, Offset(0), &["site/17/#"]).await;
        hub.trim(1, 3000);
        let fresh = Finder::new(partition, hub.node(1), Blocks::default());
        let gone = fresh.read(Offset(0), ["site/17/#"].into_iter()).await.err();
        let Some(HubError::OffsetGone { start, .. }) = gone else { panic!("{gone:?}") };
        let left: Vec<u64> = expected.iter().copied().filter(|offset| *offset >= start.0).collect();
        assert!(left.len() > 5 && left.len() < expected.len());
        for finder in [&finder, &fresh] {
            assert_eq!(all(finder, start, &["site/17/#"]).await, left);
        }
    }

    /// Beyond the bound the oldest are forgotten, and still found.
    #[tokio::test]
    async fn blocks_are_bounded() {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        let partition = PartitionId::of_topics(0);
        store(&hub, partition);
        let blocks = Blocks::default();
        blocks.0.store(BLOCKS_MAX - 3, Relaxed);
        let finder = Finder::new(partition, hub.node(1), blocks.clone());
        let first = all(&finder, Offset(0), &["site/17/#"]).await;
        assert_eq!((blocks.0.load(Relaxed), finder.blocks.read().len()), (BLOCKS_MAX, 3));
        assert_eq!(all(&finder, Offset(0), &["site/17/#"]).await, first);
    }
}
