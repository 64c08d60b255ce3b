//! A cache of the batches that were recently read for subscribers that are behind.
//!
//! After an outage, thousands of sessions resume at once, and one batch has messages for hundreds of them. With this cache,
//! the batch is read and parsed once. The cache is limited in bytes, and evicts with the second-chance algorithm.
//!
//! Called by `topic_index`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use fleetline_batch::{BatchHeader, BatchIndex};
use fleetline_hub::memory_pool::{MemoryPool, Purpose, Reservation};
use fleetline_hub::stream::{ReadReply, StoredBatch};
use fleetline_topics::Message;
use fleetline_types::{Offset, PartitionId, TimestampMs};

use super::records::{message_of, topic_of};

/// The size limit of one partition's cache. A single batch may exceed it.
const BYTES_MAX: usize = 2 << 20;
/// The approximate memory overhead of a batch, and of each record.
const BATCH_BYTES: usize = 400;
const RECORD_BYTES: usize = 44;

/// A batch whose records can be reached in any order.
pub(crate) struct Batch {
    pub(crate) base: u64,
    pub(crate) end: Offset,
    enqueued: TimestampMs,
    /// `None` if the batch can't be decoded.
    index: Option<BatchIndex>,
    bytes: usize,
    is_recently_used: AtomicBool,
}

impl Batch {
    fn new(stored: StoredBatch, end: Offset) -> Batch {
        // Copy the batch, because it shares its buffer with the other batches of the read. A compressed batch counts with its
        // uncompressed size.
        let content = BatchHeader::parse(&stored.batch).map_or(0, |header| header.raw_len as usize);
        let index = BatchIndex::new(Bytes::copy_from_slice(&stored.batch)).ok();
        let records = index.as_ref().map_or(0, BatchIndex::len);
        let bytes = BATCH_BYTES + content + records * RECORD_BYTES;
        let base = stored.base_offset.0;
        let enqueued = stored.enqueued;
        Batch { base, end, enqueued, index, bytes, is_recently_used: AtomicBool::new(true) }
    }

    /// The distinct keys of its records. In a topic partition, the keys are the topics.
    pub(crate) fn keys(&self) -> &[Bytes] {
        self.index.as_ref().map_or(&[], BatchIndex::devices)
    }

    /// Each record's offset, and the position of its key in [`Batch::keys`].
    pub(crate) fn records(&self) -> impl Iterator<Item = (u64, usize)> {
        (self.base..).zip(self.index.iter().flat_map(BatchIndex::devices_of_records))
    }

    /// The message at an offset; `None` if that record is not an MQTT message.
    pub(crate) fn message(&self, partition: PartitionId, at: Offset) -> Option<Message> {
        let record = self.index.as_ref()?.record(at.0.checked_sub(self.base)? as usize)?;
        let topic = topic_of(partition, &record.device);
        message_of(partition, at, self.enqueued, record, topic)
    }
}

/// The cached batches, by their first offsets.
pub(crate) struct BatchCache {
    batches: BTreeMap<u64, Arc<Batch>>,
    /// The order in which batches are considered for eviction.
    eviction_order: VecDeque<u64>,
    memory: Reservation,
}

impl BatchCache {
    pub(crate) fn new(pool: &MemoryPool) -> BatchCache {
        let memory = pool.account(Purpose::PartitionCache).charge(0);
        BatchCache { batches: BTreeMap::new(), eviction_order: VecDeque::new(), memory }
    }

    /// The batch that contains an offset.
    pub(crate) fn at(&self, offset: Offset) -> Option<Arc<Batch>> {
        let (_, batch) = self.batches.range(..=offset.0).next_back()?;
        let found = batch.end > offset;
        found.then(|| {
            batch.is_recently_used.store(true, Ordering::Relaxed);
            batch.clone()
        })
    }

    /// Adds the batches of a read, and returns them.
    pub(crate) fn put(&mut self, reply: ReadReply) -> Vec<Arc<Batch>> {
        let ends = reply.batches.iter().skip(1).map(|next| next.base_offset).chain([reply.next]);
        let ends: Vec<Offset> = ends.collect();
        let stored = reply.batches.into_iter().zip(ends);
        let before = self.memory.bytes();
        let all: Vec<Arc<Batch>> = stored.map(|(stored, end)| Arc::new(Batch::new(stored, end))).collect();
        for batch in &all {
            self.memory.grow(batch.bytes);
            match self.batches.insert(batch.base, batch.clone()) {
                Some(before) => self.memory.shrink(before.bytes),
                None => self.eviction_order.push_back(batch.base),
            }
        }
        self.evict(reply.start);
        metrics::gauge!("fleetline_topics_read_bytes").increment(self.memory.bytes() as f64 - before as f64);
        all
    }

    fn evict(&mut self, start: Offset) {
        let bytes_max = BYTES_MAX.min(self.memory.account().limit());
        while self.memory.bytes() > bytes_max && self.eviction_order.len() > 1
            || self.eviction_order.front().is_some_and(|base| *base < start.0)
        {
            let Some(base) = self.eviction_order.pop_front() else { return };
            let Some(batch) = self.batches.get(&base) else { continue };
            if batch.end > start && batch.is_recently_used.swap(false, Ordering::Relaxed) {
                self.eviction_order.push_back(base);
                continue;
            }
            self.memory.shrink(batch.bytes);
            self.batches.remove(&base);
        }
    }
}

#[cfg(test)]
mod tests {
    use fleetline_batch::{BatchBuilder, Compression, Producer};
    use fleetline_topics::message::Outgoing;

    use super::*;

    /// Adds one batch for each offset.
    fn read(cache: &mut BatchCache, offsets: std::ops::Range<u64>, payload: &[u8]) {
        for offset in offsets {
            let mut builder = BatchBuilder::default();
            let message = Outgoing { topic: "a", payload, ..Outgoing::default() };
            builder.push(&message.record(TimestampMs(1))).unwrap();
            let batch = builder.finish(Producer::default(), Compression::Lz4).unwrap();
            let stored = StoredBatch { base_offset: Offset(offset), enqueued: TimestampMs(1), batch };
            let next = Offset(offset + 1);
            let start = Offset(0);
            cache.put(ReadReply { batches: vec![stored], next, high_watermark: next, start });
        }
    }

    /// Compressed batches count with their uncompressed size, and small batches with their overhead.
    #[test]
    fn the_cache_is_bounded() {
        for (count, payload) in [(100, vec![7; 60_000]), (20_000, vec![7; 10])] {
            let mut cache = BatchCache::new(&MemoryPool::default());
            read(&mut cache, 0..count, &payload);
            let kept = cache.batches.len();
            assert!(cache.memory.bytes() <= BYTES_MAX && kept * (payload.len() + BATCH_BYTES) <= BYTES_MAX);
            assert!(cache.at(Offset(0)).is_none() && cache.at(Offset(count - 1)).is_some());
            assert_eq!(
                (cache.eviction_order.len(), cache.batches.values().map(|batch| batch.bytes).sum()),
                (kept, cache.memory.bytes())
            );
            // Retention deletes the rest.
            cache.evict(Offset(count));
            assert_eq!((cache.batches.len(), cache.memory.bytes()), (0, 0));
        }
    }
}
