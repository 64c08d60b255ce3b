//! Reads the records of one key in a range of offsets, oldest or newest first.
//!
//! The index names the batches to read, and the reader compares each record's key. The log can only be read forward, so the
//! newest records come first by reading growing chunks from the end.
//!
//! The messages of other keys push a key's batches out of the log's cache, and each read then waits for another thread. So the
//! batches that the index names, its *hits*, are read in groups. Each batch is still read and verified as a whole.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use fleetline_batch::{BatchHeader, BatchIndex, RecordView};
use fleetline_hub::stream::{Hub, HubError, StoredBatch};
use fleetline_hub::visible::is_hub_event;
use fleetline_runtime::page::Page;
use fleetline_types::{Gaps, Offset, PartitionId};
use tokio::time::Instant;

use crate::index::catalog::Catalog;
use crate::index::span::is_from_outbox;
use crate::order::{Order, overlap};
use crate::replicas::Replicas;

/// How long a read waits for a replica that lags behind the leader.
const CATCH_UP_TIME: Duration = Duration::from_millis(100);
const CATCH_UP_ATTEMPTS: usize = 20;
/// Each read counts as this many further bytes, because small reads take time too.
const READ_COST_BYTES: u64 = 512;
/// A chunk that exceeds its intended size by this factor is dropped, and read again in smaller chunks.
const CHUNK_EXCESS_MAX: u64 = 16;
/// A step decodes no further batch once its records keep the bytes of this many reads in memory.
const DECODED_READS: u64 = 16;
/// The most hits in a group.
const GROUP_HITS_MAX: usize = 128;
/// A group ends once it has the bytes of this many reads.
const GROUP_READS: u64 = 4;
/// After a slower group, groups start small again, because a query checks its time limit only between them.
const GROUP_TIME_MAX: Duration = Duration::from_millis(250);

/// A record of the key.
pub(crate) struct Record {
    pub(crate) offset: u64,
    pub(crate) enqueued_ms: u64,
    /// The hub has written the record, so the record's own time is reliable.
    pub(crate) is_from_hub: bool,
    pub(crate) view: RecordView,
}

/// The records to read.
pub(crate) struct Target<'a> {
    pub(crate) partition: PartitionId,
    /// A device ID or a topic.
    pub(crate) name: &'a str,
    /// Whether to read the hub's events instead of messages.
    pub(crate) is_events: bool,
    pub(crate) order: Order,
    pub(crate) gaps: Gaps,
    /// The bytes of one read.
    pub(crate) read_bytes: u64,
}

/// Reads the records of a [`Target`].
pub(crate) struct Reader<'a> {
    hub: &'a dyn Hub,
    replicas: &'a dyn Replicas,
    catalog: &'a Catalog,
    target: Target<'a>,
    /// The offsets whose records haven't been returned.
    pub(crate) rest: Range<u64>,
    /// The bytes read so far.
    bytes: u64,
    /// The part of `bytes` from ranges without an index.
    pub(crate) scanned_bytes: u64,
    /// Whether a read has passed over records that retention has deleted, or that are lost to damage.
    pub(crate) has_skipped: bool,
    /// No record in `rest` comes before this enqueue time, in the reader's order.
    pub(crate) reached_ms: Option<u64>,
    /// The range of the current plan, and its remaining reads in the reader's order.
    covered: Option<Range<u64>>,
    reads: VecDeque<Range<u64>>,
    is_scanning: bool,
    /// The average size of the records in the last read.
    record_bytes: u64,
    /// The records of the next chunk, when reading backwards.
    chunk_records: u64,
    /// The hits of the next group. Groups start small, because many queries want only the newest record.
    group_hits: usize,
}

/// Reads at least one batch from an offset before the leader's end, unless the records there are gone.
pub(crate) async fn read_page(
    hub: &dyn Hub,
    partition: PartitionId,
    from: u64,
    max_bytes: u64,
) -> Result<Page, HubError> {
    for _ in 0..CATCH_UP_ATTEMPTS {
        let page = Page::read(hub, partition, Offset(from), max_bytes, CATCH_UP_TIME).await?;
        if page.next.0 > from {
            return Ok(page);
        }
    }
    Err(HubError::Unavailable(format!("partition {} from record {from} on", partition.0)))
}

impl<'a> Reader<'a> {
    pub(crate) fn new(
        hub: &'a dyn Hub,
        replicas: &'a dyn Replicas,
        catalog: &'a Catalog,
        target: Target<'a>,
        range: Range<u64>,
    ) -> Reader<'a> {
        Reader {
            hub,
            replicas,
            catalog,
            target,
            rest: range,
            bytes: 0,
            scanned_bytes: 0,
            has_skipped: false,
            reached_ms: None,
            covered: None,
            reads: VecDeque::new(),
            is_scanning: false,
            record_bytes: 256,
            chunk_records: 1,
            group_hits: 1,
        }
    }

    /// Does a limited amount of work, and returns the records that it has found. Call it until `rest` is empty.
    pub(crate) async fn step(&mut self) -> Result<Vec<Record>, HubError> {
        // A read from memory never yields.
        tokio::task::yield_now().await;
        let Target { partition, name, is_events, order, .. } = self.target;
        if self.covered.is_none() {
            let hash = self.catalog.folder.hasher.hash(name.as_bytes(), is_events);
            let mut plan = self.catalog.plan(partition, hash, &self.rest, order).await;
            if order == Order::Newest {
                plan.reads.reverse();
            }
            self.is_scanning = plan.is_scan;
            (self.covered, self.reads) = (Some(plan.covered), plan.reads.into());
        }
        let next = self.reads.front().map(|read| overlap(read, &self.rest));
        let records = match (self.read_hits().await, next, order) {
            (Some(records), _, _) => records,
            (None, None, _) => Vec::new(),
            (None, Some(range), Order::Oldest) => self.read_forward(range).await?,
            (None, Some(range), Order::Newest) => self.read_backward(range).await?,
        };
        while self.reads.front().is_some_and(|read| overlap(read, &self.rest).is_empty()) {
            self.reads.pop_front();
        }
        if self.reads.is_empty()
            && let Some(covered) = self.covered.take()
        {
            self.rest = order.after(&self.rest, &covered);
        }
        Ok(records)
    }

    /// Reads the next group of hits. Returns `None` if the next read must go through the hub, which handles ranges, deleted and
    /// damaged records, a replica that has moved, and a lack of memory.
    async fn read_hits(&mut self) -> Option<Vec<Record>> {
        let Target { partition, read_bytes, .. } = self.target;
        let offsets: Vec<Offset> = self
            .reads
            .iter()
            .take(self.group_hits)
            .map_while(|read| (read.end == read.start + 1).then_some(Offset(read.start)))
            .collect();
        if self.is_scanning || offsets.is_empty() || self.hub.memory_pool().is_under_pressure() {
            return None;
        }
        let begun = Instant::now();
        let replies = self.replicas.read_each(partition, offsets, read_bytes * GROUP_READS).await;
        self.group_hits =
            if begun.elapsed() > GROUP_TIME_MAX { 1 } else { (self.group_hits * 4).min(GROUP_HITS_MAX) };
        let last = replies.last()?;
        let done = last.batches.first()?.base_offset.0..last.next.0;
        let batches: Vec<StoredBatch> = replies.into_iter().flat_map(|reply| reply.batches).collect();
        let bytes: u64 = batches.iter().map(|stored| stored.batch.len() as u64).sum();
        self.bytes += bytes;
        metrics::counter!("fleetline_history_read_bytes_total").increment(bytes);
        Some(self.decode(&batches, done))
    }

    async fn read_forward(&mut self, range: Range<u64>) -> Result<Vec<Record>, HubError> {
        let page = self.read(range).await?;
        Ok(self.decode(&page.batches, page.asked.0..page.next.0))
    }

    async fn read_backward(&mut self, range: Range<u64>) -> Result<Vec<Record>, HubError> {
        let start = self.target.gaps.back(Offset(range.end), self.chunk_records).0.max(range.start);
        let bytes_max = self.bytes + self.target.read_bytes * CHUNK_EXCESS_MAX;
        let mut batches: Vec<StoredBatch> = Vec::new();
        let mut next = start;
        while next < range.end {
            if self.bytes > bytes_max && self.chunk_records > 1 {
                self.chunk_records = 1;
                return Ok(Vec::new());
            }
            let page = self.read(next..range.end).await?;
            next = page.next.0;
            batches.extend(page.batches);
        }
        let first = batches.first().map_or(start, |stored| stored.base_offset.0.min(start));
        batches.reverse();
        self.chunk_records = (self.target.read_bytes / self.record_bytes).clamp(1, self.chunk_records * 8);
        Ok(self.decode(&batches, first..range.end))
    }

    /// Returns the wanted records of batches that are in the reader's order, and moves `rest` past `done`.
    ///
    /// A record keeps its uncompressed batch in memory, which can be 255 times the stored size. So this can stop after any batch,
    /// and leave the other batches in `rest`.
    fn decode(&mut self, batches: &[StoredBatch], done: Range<u64>) -> Vec<Record> {
        let Target { order, read_bytes, .. } = self.target;
        let mut records: Vec<Record> = Vec::new();
        let mut kept_bytes: u64 = 0;
        for stored in batches {
            if kept_bytes >= read_bytes * DECODED_READS {
                return records;
            }
            let first = records.len();
            self.collect(stored, &mut records);
            if order == Order::Newest {
                records[first..].reverse();
            }
            let added = &records[first..];
            if let Some(last) = added.last() {
                self.rest = order.after(&self.rest, &(last.offset..last.offset + 1));
                let raw_bytes = BatchHeader::parse(&stored.batch).map_or(0, |header| header.raw_len);
                kept_bytes += u64::from(raw_bytes) + size_of_val(added) as u64;
            }
            self.reached_ms = Some(stored.enqueued.0);
        }
        self.rest = order.after(&self.rest, &done);
        records
    }

    /// Reads the first batches of a range, and few batches after it.
    async fn read(&mut self, range: Range<u64>) -> Result<Page, HubError> {
        let estimate = (range.end - range.start - 1).saturating_mul(self.record_bytes);
        let max_bytes = estimate.clamp(1, self.target.read_bytes);
        let page = read_page(self.hub, self.target.partition, range.start, max_bytes).await?;
        let bytes: u64 = page.batches.iter().map(|stored| stored.batch.len() as u64).sum();
        if let Some(first) = page.batches.first() {
            self.record_bytes = (bytes / page.next.0.saturating_sub(first.base_offset.0).max(1)).max(1);
        }
        self.bytes += bytes + READ_COST_BYTES;
        if self.is_scanning {
            self.scanned_bytes += bytes + READ_COST_BYTES;
        }
        self.has_skipped |= page.skipped > 0;
        metrics::counter!("fleetline_history_read_bytes_total").increment(bytes);
        Ok(page)
    }

    /// Appends the wanted records of a batch. Other records aren't decoded.
    fn collect(&self, stored: &StoredBatch, records: &mut Vec<Record>) {
        let Target { partition, name, is_events, .. } = self.target;
        let is_from_hub = is_from_outbox(partition, stored);
        if is_events && !is_from_hub {
            return;
        }
        let Ok(batch) = BatchIndex::new(stored.batch.clone()) else { return };
        for (place, device) in batch.devices_of_records().enumerate() {
            let offset = stored.base_offset.0 + place as u64;
            if batch.devices().get(device).is_some_and(|key| &key[..] == name.as_bytes())
                && self.rest.contains(&offset)
                && let Some(view) = batch.record(place)
                && (is_from_hub && is_hub_event(&view)) == is_events
            {
                records.push(Record { offset, enqueued_ms: stored.enqueued.0, is_from_hub, view });
            }
        }
    }
}
