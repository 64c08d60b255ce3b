//! Decides which records Event Hubs and Kafka clients see, and finds the last of these records in each partition.
//!
//! The hub's own events are mixed with the other records, and most receivers do not get them. The reported last
//! record must be a record that a receiver can reach. Otherwise a client that compares it with its checkpoint would
//! wait forever. For the same reason, it is never a record that was lost to damage.
//!
//! The search runs backwards from the end. For batches from clients and gateways the header is enough, so the search usually
//! stops at the last batch. Searched ranges are cached.
//!
//! Invariant: the result is exact, so all nodes report the same record. A query that runs out of time fails, and the next query
//! continues its search. Not here: the last record that retention has deleted (`visible_start` in `fleetline_runtime`).

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fleetline_batch::{BatchHeader, BatchReader, RecordView};
use fleetline_devices::{OUTBOX_PRODUCER, endpoints};
use fleetline_types::{Offset, PartitionId};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::devices::record_origin::{event_hubs, is_for};
use crate::stream::{Hub, HubError, ReadFrom, ReadReply, StoredBatch};

/// The bytes that are searched before the progress is cached.
const SEARCH_BYTES: u64 = 16 << 20;
/// How long [`LastEnqueuedCache::find`] searches.
const SEARCH_TIME: Duration = Duration::from_secs(5);
/// Bytes of one read.
const READ_BYTES: u64 = 256 << 10;
/// The maximum number of records that one search step goes back.
const STEP_MAX: u64 = 4096;
/// How long a cached result may be attached to events.
const CACHE_VALIDITY: Duration = Duration::from_secs(1);
/// How often a replica that lags behind the leader is polled.
const ATTEMPTS: usize = 10;
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(100);

/// Whether a record is one of the hub's own events, which most receivers do not get.
pub fn is_hub_event(record: &RecordView) -> bool {
    record.endpoints & endpoints::EVENTS != 0 && record.endpoints & endpoints::TELEMETRY == 0
}

/// Whether a reader gets a record: of the whole stream, or of one event hub.
pub fn is_shown(record: &RecordView, event_hub: Option<&str>, shows_hub_events: bool) -> bool {
    match event_hub {
        Some(name) => event_hubs(record).is_some_and(|hubs| is_for(&hubs, name)),
        None => shows_hub_events || !is_hub_event(record),
    }
}

/// The last record that readers are shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Last {
    /// Its offset.
    pub offset: u64,
    /// When it was enqueued, in milliseconds since 1970.
    pub enqueued_ms: u64,
}

/// The first retained offset, and the last visible record that is retained. Where no record is hidden, a partition that
/// retention has emptied still has its last record.
pub type Found = (Offset, Option<Last>);

/// A searched range. Nothing in `from..to` is visible except `last`, which is then at `from`.
#[derive(Clone, Copy, Debug)]
struct Span {
    from: u64,
    to: u64,
    last: Option<Last>,
    /// When `last` was known not to be lost.
    checked_at: Option<Instant>,
}

/// The searches in one partition for one event hub.
#[derive(Debug, Default)]
struct Known {
    /// In order, with unsearched records between them. Only the first span can have a visible record.
    spans: Vec<Span>,
    /// The latest result, and its time.
    found: Option<(Found, Instant)>,
}

impl Known {
    /// The last span that starts before `end`.
    fn before(&self, end: u64) -> Option<Span> {
        self.spans.iter().rfind(|span| span.from < end).copied()
    }

    fn add(&mut self, new: Span) {
        let mut spans = std::mem::take(&mut self.spans);
        spans.push(new);
        spans.sort_by_key(|span| span.from);
        for span in spans {
            if span.last.is_some() {
                self.spans.clear();
            }
            match self.spans.last_mut() {
                Some(lower) if lower.to >= span.from => lower.to = lower.to.max(span.to),
                _ => self.spans.push(span),
            }
        }
    }

    /// Notes whether a record could be read.
    fn checked(&mut self, last: Last, is_readable: bool) {
        for span in self.spans.iter_mut().filter(|span| span.last == Some(last)) {
            (span.last, span.checked_at) = (is_readable.then_some(last), Some(Instant::now()));
        }
    }
}

type Whose = (PartitionId, Option<Arc<str>>);

/// This node's cache of the partitions' last enqueued records.
#[derive(Debug)]
pub struct LastEnqueuedCache {
    shows_hub_events: bool,
    search_bytes: u64,
    /// By partition and event hub: `None` is the whole stream.
    partitions: Mutex<HashMap<Whose, Known>>,
}

impl LastEnqueuedCache {
    /// An empty cache. `shows_hub_events` is as in [`is_shown`].
    pub fn new(shows_hub_events: bool) -> LastEnqueuedCache {
        LastEnqueuedCache { shows_hub_events, search_bytes: SEARCH_BYTES, partitions: Mutex::default() }
    }

    fn with_known<T>(&self, whose: &Whose, use_known: impl FnOnce(&mut Known) -> T) -> T {
        use_known(self.partitions.lock().entry(whose.clone()).or_default())
    }

    /// Only the partitions of devices have hub events.
    fn shows_hub_events(&self, partition: PartitionId) -> bool {
        self.shows_hub_events || !partition.is_of_devices()
    }

    /// As [`LastEnqueuedCache::find`], or what was found a moment ago. It searches only briefly.
    ///
    /// # Errors
    /// Those of [`LastEnqueuedCache::find`].
    pub async fn recent(
        &self,
        hub: &Arc<dyn Hub>,
        partition: PartitionId,
        event_hub: Option<&Arc<str>>,
    ) -> Result<Found, HubError> {
        let whose = (partition, event_hub.cloned());
        match self.with_known(&whose, |known| known.found).filter(|(_, at)| at.elapsed() < CACHE_VALIDITY) {
            Some((found, _)) => Ok(found),
            None => self.find_within(hub, &whose, Duration::ZERO).await,
        }
    }

    /// Looks for the last record that readers are shown.
    ///
    /// # Errors
    /// Those of reading, and `Busy` if the search needs more time.
    pub async fn find(
        &self,
        hub: &Arc<dyn Hub>,
        partition: PartitionId,
        event_hub: Option<&Arc<str>>,
    ) -> Result<Found, HubError> {
        self.find_within(hub, &(partition, event_hub.cloned()), SEARCH_TIME).await
    }

    /// The last record that readers are shown among the `retained` records of a replica. It searches only briefly, and asks no
    /// leader.
    ///
    /// # Errors
    /// Those of [`LastEnqueuedCache::find`].
    pub async fn last_among(
        &self,
        hub: &Arc<dyn Hub>,
        partition: PartitionId,
        event_hub: Option<&Arc<str>>,
        retained: Range<u64>,
    ) -> Result<Option<Last>, HubError> {
        self.last_within(hub, &(partition, event_hub.cloned()), retained, Duration::ZERO).await
    }

    async fn find_within(
        &self,
        hub: &Arc<dyn Hub>,
        whose: &Whose,
        time: Duration,
    ) -> Result<Found, HubError> {
        let partition = whose.0;
        let info = hub.partition_info(partition).await?;
        let (start, end) = (info.start.0, info.high_watermark.0);
        let found = if self.shows_hub_events(partition) && whose.1.is_none() {
            let newest = end.checked_sub(1).map(|offset| Last { offset, enqueued_ms: info.last_enqueued.0 });
            if start < end {
                self.with_known(whose, |known| {
                    if known.before(end).is_none_or(|span| span.to < end) {
                        known.add(Span { from: end - 1, to: end, last: newest, checked_at: None });
                    }
                });
                (info.start, self.last_within(hub, whose, start..end, time).await?)
            } else {
                (info.start, newest.filter(|last| last.enqueued_ms > 0))
            }
        } else {
            let last = self.last_within(hub, whose, start..end, time).await?;
            // Retention may have deleted later visible records before the search reached them.
            let start = hub.resolve(partition, ReadFrom::Earliest).await?.max(info.start);
            (start, last.filter(|last| last.offset >= start.0))
        };
        self.with_known(whose, |known| known.found = Some((found, Instant::now())));
        Ok(found)
    }

    /// Goes back through the cached spans, and searches the records between them. It makes at least one search.
    async fn last_within(
        &self,
        hub: &Arc<dyn Hub>,
        whose: &Whose,
        retained: Range<u64>,
        time: Duration,
    ) -> Result<Option<Last>, HubError> {
        let deadline = Instant::now() + time;
        let mut has_searched = false;
        let mut high = retained.end;
        while high > retained.start {
            let span = match self.with_known(whose, |known| known.before(high)) {
                Some(span) if span.to >= high => span,
                _ if has_searched && Instant::now() >= deadline => {
                    let reason =
                        format!("the search for the last record of partition {} continues", whose.0.0);
                    return Err(HubError::Busy { reason, retry_after_ms: 0 });
                }
                lower => {
                    if has_searched {
                        tokio::task::yield_now().await;
                    }
                    has_searched = true;
                    let low = lower.map_or(0, |span| span.to).max(retained.start);
                    let span = self.search(hub, whose, low..high).await?;
                    self.with_known(whose, |known| known.add(span));
                    span
                }
            };
            if let Some(last) = span.last.filter(|last| last.offset >= retained.start) {
                // A record that no recent query has read may have been lost.
                if span.checked_at.is_some_and(|at| at.elapsed() < CACHE_VALIDITY) {
                    return Ok(Some(last));
                }
                let is_readable = !is_gone(hub, whose.0, last.offset).await;
                self.with_known(whose, |known| known.checked(last, is_readable));
                if is_readable {
                    return Ok(Some(last));
                }
            }
            high = span.from;
        }
        Ok(None)
    }

    /// Searches the end of `range`, back to its last visible record or for a limited number of bytes.
    async fn search(&self, hub: &Arc<dyn Hub>, whose: &Whose, range: Range<u64>) -> Result<Span, HubError> {
        let (partition, event_hub) = (whose.0, whose.1.as_deref());
        let shows_hub_events = self.shows_hub_events(partition);
        let mut last = None;
        let visit = |stored: &StoredBatch| {
            last = last_shown(stored, event_hub, shows_hub_events).or(last);
            last.is_some()
        };
        let mut budget = self.search_bytes;
        let reached = search_backwards(hub, partition, range.clone(), &mut budget, visit).await?;
        let from = last.map_or(reached.max(range.start), |last| last.offset);
        Ok(Span { from, to: range.end, last, checked_at: Some(Instant::now()) })
    }
}

/// Visits the batches of `range` in growing steps from its end, and in ascending order within a step. The search ends
/// after the step in which `visit` returns true or `budget` bytes have been read. Returns the lowest offset reached.
///
/// # Errors
/// Those of reading.
pub async fn search_backwards(
    hub: &Arc<dyn Hub>,
    partition: PartitionId,
    range: Range<u64>,
    budget: &mut u64,
    mut visit: impl FnMut(&StoredBatch) -> bool,
) -> Result<u64, HubError> {
    let gaps = hub.gaps(partition, Offset(range.end)).await?;
    let low = range.start;
    let mut high = gaps.rewind(Offset(range.end)).0;
    let mut is_found = false;
    let mut step = 1;
    while !is_found && high > low && *budget > 0 {
        let begin = high.saturating_sub(step).max(low);
        let mut next = begin;
        let mut first = begin;
        while next < high {
            let reply = match read(hub, partition, next).await {
                // Retention was faster, or these records are lost.
                Err(HubError::OffsetGone { start, .. }) if start.0 > next => {
                    next = start.0;
                    continue;
                }
                reply => reply?,
            };
            for stored in &reply.batches {
                first = first.min(stored.base_offset.0);
                *budget = budget.saturating_sub(stored.batch.len() as u64);
                is_found |= stored.base_offset.0 < high && visit(stored);
            }
            next = reply.next.0;
        }
        high = gaps.rewind(Offset(first)).0;
        step = (step * 8).min(STEP_MAX);
    }
    Ok(high)
}

/// Whether a record is certainly gone. After a recovery, its offset can be in a gap.
async fn is_gone(hub: &Arc<dyn Hub>, partition: PartitionId, offset: u64) -> bool {
    match hub.read(partition, Offset(offset), 1, Duration::ZERO).await {
        Ok(reply) => reply.batches.first().is_some_and(|first| first.base_offset.0 > offset),
        Err(error) => matches!(error, HubError::OffsetGone { .. }),
    }
}

/// Reads records that the leader has reported to exist.
async fn read(hub: &Arc<dyn Hub>, partition: PartitionId, from: u64) -> Result<ReadReply, HubError> {
    for _ in 0..ATTEMPTS {
        match hub.read(partition, Offset(from), READ_BYTES, CATCH_UP_INTERVAL).await {
            Ok(reply) if reply.next.0 <= from => {}
            Err(HubError::OffsetBeyondEnd { .. }) => tokio::time::sleep(CATCH_UP_INTERVAL).await,
            reply => return reply,
        }
    }
    Err(HubError::Unavailable(format!("partition {} after record {from}", partition.0)))
}

/// The last record of a batch that readers are shown.
fn last_shown(stored: &StoredBatch, event_hub: Option<&str>, shows_hub_events: bool) -> Option<Last> {
    let header = BatchHeader::parse(&stored.batch).ok()?;
    let index = if header.producer.id.0 == OUTBOX_PRODUCER || event_hub.is_some() {
        // Batches of the hub's own events may also contain events from functions.
        BatchReader::new(stored.batch.clone()).ok()?.map_while(Result::ok).enumerate().fold(
            None,
            |last, (index, record)| {
                if is_shown(&record, event_hub, shows_hub_events) { Some(index as u64) } else { last }
            },
        )?
    } else {
        u64::from(header.count) - 1
    };
    Some(Last { offset: stored.base_offset.0 + index, enqueued_ms: stored.enqueued.0 })
}

#[cfg(test)]
#[cfg(feature = "testkit")]
mod tests {
    use fleetline_devices::{DeviceCommand, Emit, EventRow, Op, Request, endpoints};

    use super::*;
    use crate::devices::outbox::events_batch;
    use crate::memory::{MemoryHub, MemoryOptions};

    fn store_hub_event(hub: &MemoryHub) {
        let event = EventRow { endpoints: endpoints::EVENTS, ..EventRow::default() };
        let emit = DeviceCommand::new(Op::Emit(Emit { event }));
        hub.answer(PartitionId(0), Request::Change(emit)).unwrap();
        let (first, events) = hub.devices(PartitionId(0)).outbox(1).unwrap();
        hub.store(PartitionId(0), events_batch(first, &events).unwrap()).unwrap();
    }

    fn store_telemetry(hub: &MemoryHub) {
        hub.store_records(
            PartitionId(0),
            &[EventRow { endpoints: endpoints::TELEMETRY, ..EventRow::default() }],
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_search_continues_with_the_next_query_and_never_guesses() {
        let hub = MemoryHub::new(MemoryOptions::default());
        let node: Arc<dyn Hub> = hub.node(1);
        let ends = LastEnqueuedCache { search_bytes: 1, ..LastEnqueuedCache::new(false) };
        let query = async |end: u64| {
            let found = ends.last_among(&node, PartitionId(0), None, 0..end).await;
            found.map(|last| last.map(|last| last.offset))
        };
        store_telemetry(&hub);
        assert_eq!(query(1).await, Ok(Some(0)));
        (0..10).for_each(|_| store_hub_event(&hub));
        // Each query searches one batch. A hub event arrives in between.
        for end in [11, 11, 11, 12, 12, 12, 12, 12, 12, 12] {
            if hub.records_in(PartitionId(0)).len() < end {
                store_hub_event(&hub);
            }
            assert!(matches!(query(end as u64).await, Err(HubError::Busy { .. })));
        }
        assert_eq!(query(12).await, Ok(Some(0)));

        let fresh = LastEnqueuedCache { search_bytes: 1, ..LastEnqueuedCache::new(false) };
        assert_eq!(fresh.find(&node, PartitionId(0), None).await.unwrap().1.unwrap().offset, 0);
    }

    /// Only the record of the trim knows which deleted record was the last.
    #[tokio::test]
    async fn a_cached_record_is_not_reported_after_its_deletion() {
        let hub = MemoryHub::new(MemoryOptions::default());
        let node: Arc<dyn Hub> = hub.node(1);
        let ends = LastEnqueuedCache::new(false);
        store_telemetry(&hub);
        assert_eq!(ends.find(&node, PartitionId(0), None).await.unwrap().1.unwrap().offset, 0);
        (0..2).for_each(|_| store_telemetry(&hub));
        store_hub_event(&hub);
        hub.trim(0, 3);
        assert_eq!(ends.find(&node, PartitionId(0), None).await, Ok((Offset(3), None)));
    }

    /// Other nodes keep running, with their caches, while a partition's only replica is recovered.
    #[tokio::test(start_paused = true)]
    async fn a_cached_record_is_not_reported_from_inside_a_gap() {
        let original = MemoryHub::new(MemoryOptions::default());
        store_telemetry(&original);
        let backup = original.back_up(PartitionId(0));
        store_telemetry(&original);
        let ends = LastEnqueuedCache::new(false);
        let node: Arc<dyn Hub> = original.node(1);
        assert_eq!(ends.last_among(&node, PartitionId(0), None, 0..2).await.unwrap().unwrap().offset, 1);

        let hub = original.restore(&[backup], &[]).unwrap();
        hub.start(1);
        hub.lead(PartitionId(0), Some(1));
        store_hub_event(&hub);
        tokio::time::sleep(CACHE_VALIDITY).await;
        let node: Arc<dyn Hub> = hub.node(1);
        assert_eq!(ends.find(&node, PartitionId(0), None).await.unwrap().1.unwrap().offset, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_record_is_never_a_lost_record() {
        for shows_hub_events in [false, true] {
            let hub = MemoryHub::new(MemoryOptions::default());
            for _ in 0..4 {
                let record = EventRow { endpoints: endpoints::TELEMETRY, ..EventRow::default() };
                hub.store_records(PartitionId(0), &[record]);
            }
            let node: Arc<dyn Hub> = hub.node(1);
            let ends = LastEnqueuedCache::new(shows_hub_events);
            for (lost, expected) in [(1..2, Some(3)), (3..4, Some(2)), (2..3, Some(0)), (0..1, None)] {
                hub.lose_records(0, lost);
                tokio::time::sleep(CACHE_VALIDITY).await;
                let (start, last) = ends.find(&node, PartitionId(0), None).await.unwrap();
                assert_eq!((start, last.map(|last| last.offset)), (Offset(0), expected));
            }
        }
    }
}
