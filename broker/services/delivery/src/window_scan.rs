//! Finds the records of a window, decides whether the window is closed, and aggregates it from the log.
//!
//! Enqueue times never decrease, so a window is a range of offsets. It also ends where the history of routes has another length,
//! and where the endpoint starts. It closes when a later record exists, or some seconds after its end. Windows by the device's
//! time also read the neighboring records, so they close with the next window.
//!
//! Invariants:
//! 1. The range depends only on the log and the history, so every leader finds the same groups with the same first messages.
//! 2. A window that may lack records has no results. Its other records count as lost.
//!
//! Not here: the aggregates (`protocol/routes`), and turning results into outputs (`route_matching`).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::memory_pool::Purpose;
use fleetline_hub::stream::{HubError, ReadFrom};
use fleetline_hub::viewer::Viewer;
use fleetline_routes::{Aggregation, Inputs, Message, Neighbor, Origin, Rules, Window, WindowCounts};
use fleetline_runtime::page::Page;
use fleetline_types::{Offset, PartitionId, TimestampMs};
use tokio::time::Instant;

use crate::records::{messages_of, turn_for};
use crate::route_versions::reader::{Reader, Span};
use crate::sparkplug_births::BirthSource;
use crate::window_cache::{Pass, Windows};

/// Without a later record, a window closes this long after its end. Records that are being committed arrive meanwhile.
const CLOSE_DELAY_MS: u64 = 5_000;
/// How often an open window is checked before its end, because its length or the clock can change, and after its end.
const OPEN_POLL_MS: u64 = 5_000;
const ENDED_POLL_MS: u64 = 500;
/// Reads begin small, because a window can have a single record, and double up to the larger size.
const FIRST_READ_BYTES: u64 = 16 << 10;
const READ_BYTES_MAX: u64 = 1 << 20;
/// The task yields after this many records. With decoders, it also yields after this time.
const CHUNK_RECORDS: usize = 256;
const DECODE_SLICE: Duration = Duration::from_millis(2);

/// The state of a record's window.
pub(crate) enum Found {
    Closed(Arc<Pass>),
    /// Ask again after this time.
    Open(Duration),
}

/// What a read of a range does with its messages.
#[derive(Clone, Copy)]
enum Phase {
    /// Remembers the groups that begin before the pass, until the memory is full.
    Remember,
    Add,
    /// Removes the results of the groups that didn't fit into the memory.
    Remove,
    /// Adds messages outside the window to the groups that follow the device's time.
    Complete(Neighbor),
}

/// The records that a window reads.
struct Records {
    own: Range<Offset>,
    /// The end of the next window, if a route follows the device's time. Otherwise the end of `own`.
    end: Offset,
    /// When the last of those windows ends.
    end_ms: u64,
    /// Whether a later record exists.
    has_successor: bool,
}

/// The windows of one length in one partition.
pub(crate) struct Scan<'a> {
    pub(crate) windows: &'a Windows,
    /// Finds the rules of each record. Without it, `current` applies.
    pub(crate) reader: Option<&'a Reader>,
    pub(crate) current: &'a Rules,
    pub(crate) births: BirthSource<'a>,
    pub(crate) origin: &'a Origin,
    pub(crate) partition: PartitionId,
    pub(crate) length_ms: u64,
    /// Earlier records are left out of the counts.
    pub(crate) count_from: Offset,
    /// Records are asked for in any order, so a pass should begin at the start of its window.
    pub(crate) is_resend: bool,
    pub(crate) viewer: Viewer,
}

impl Scan<'_> {
    /// The pass that has the outputs of a message.
    pub(crate) async fn find(&self, message: &Message) -> Result<Found, HubError> {
        let offset = message.offset;
        if let Some(pass) = self.windows.find(offset) {
            return Ok(Found::Closed(pass));
        }
        let window = Window::at(message.enqueued, self.length_ms);
        let times = times_around(window, message.enqueued, self.windows.start_ms);
        // The clock is read first, so that the end of the log is at least as recent.
        let now_ms = self.windows.cluster.devices().now_ms();
        let records = self.records(window, &times, offset).await?;
        let due_ms = records.end_ms.saturating_add(CLOSE_DELAY_MS);
        if !records.has_successor && now_ms < due_ms && self.windows.tested.is_none() {
            let wait_ms = if now_ms < records.end_ms {
                OPEN_POLL_MS.min(records.end_ms - now_ms)
            } else {
                ENDED_POLL_MS
            };
            return Ok(Found::Open(Duration::from_millis(wait_ms)));
        }
        let _turn = self.windows.turns.take(self.is_resend).await;
        if self.is_resend
            && self.windows.find(offset).is_none()
            && self.windows.find(records.own.start).is_none()
        {
            self.compute(window, &times, &records, records.own.start).await?;
        }
        Ok(Found::Closed(match self.windows.find(offset) {
            Some(pass) => pass,
            None => self.compute(window, &times, &records, offset).await?,
        }))
    }

    /// The records of the window that has the record `offset`.
    async fn records(&self, window: Window, times: &Range<u64>, offset: Offset) -> Result<Records, HubError> {
        let (hub, partition) = (self.windows.cluster.hub(), self.partition);
        let log = match self.windows.tested.clone() {
            Some(tested) => tested,
            None => Offset(0)..hub.resolve(partition, ReadFrom::Latest).await?,
        };
        let mut start =
            hub.resolve(partition, ReadFrom::Time(TimestampMs(times.start))).await?.max(log.start);
        let mut end = hub.resolve(partition, ReadFrom::Time(TimestampMs(times.end))).await?.min(log.end);
        let (mut next, mut has_device_time) = (start, false);
        while next < end {
            let span = self.span(next, end).await?;
            let has_length = span.is_exact && span.rules_or(self.current).window_ms() == Some(self.length_ms);
            if !has_length && next > offset {
                end = next;
            } else if !has_length {
                start = span.until;
            }
            has_device_time |= has_length && span.rules_or(self.current).has_device_time();
            next = span.until;
        }
        if !(start..end).contains(&offset) {
            // Retention or a change of routes has overtaken the caller's read.
            return Err(HubError::Unavailable(format!("the window of the record {offset}")));
        }
        let (own, mut end_ms) = (start..end, times.end);
        if has_device_time {
            end_ms = window.end_ms.saturating_add(self.length_ms);
            end = hub.resolve(partition, ReadFrom::Time(TimestampMs(end_ms))).await?.min(log.end);
        }
        let has_successor = hub.count_records(partition, end..log.end).await? > 0;
        Ok(Records { own, end, end_ms, has_successor })
    }

    async fn span(&self, first: Offset, end: Offset) -> Result<Span, HubError> {
        match self.reader {
            Some(reader) => reader.span(first..end).await,
            None => Ok(Span::CURRENT),
        }
    }

    /// Whether retention may have deleted the first records of a window. The times of deleted records aren't known.
    async fn may_lack_start(&self, start_ms: u64, start: Offset) -> Result<bool, HubError> {
        let (hub, partition) = (self.windows.cluster.hub(), self.partition);
        if self.windows.tested.is_some()
            || hub.resolve(partition, ReadFrom::Earliest).await? < start
            || hub.count_records(partition, Offset(0)..start).await? == 0
        {
            return Ok(false);
        }
        if self.windows.follows_loss(start) {
            return Ok(true);
        }
        let Some(retention) = hub.metadata().retention else { return Ok(false) };
        let bytes = hub.partition_info(partition).await?.bytes;
        let age_ms = self.windows.cluster.devices().now_ms().saturating_sub(start_ms);
        Ok(has_reached(retention, age_ms, bytes))
    }

    /// Computes and caches the pass that begins at the record `from`.
    async fn compute(
        &self,
        window: Window,
        times: &Range<u64>,
        records: &Records,
        from: Offset,
    ) -> Result<Arc<Pass>, HubError> {
        let setting = self.windows.setting_version();
        self.windows.passes.increment(1);
        let mut pass = Pass {
            window,
            records: records.own.clone(),
            covered: from..records.own.end,
            results: None,
            counts: WindowCounts::default(),
            counted_from: self.count_from.max(from),
        };
        if !self.may_lack_start(times.start, records.own.start).await?
            && let Some(aggregation) = self.aggregate(window, records, from).await?
        {
            pass.covered.end = aggregation.until().unwrap_or(records.own.end);
            let (results, counts) = aggregation.finish();
            (pass.results, pass.counts) = (Some(results), counts);
        }
        Ok(self.windows.insert(pass, setting))
    }

    /// `None` if a record of the window is gone.
    async fn aggregate(
        &self,
        window: Window,
        records: &Records,
        from: Offset,
    ) -> Result<Option<Aggregation>, HubError> {
        let memory = self.windows.reserve_for_pass();
        let mut aggregation = Aggregation::new(window, memory.bytes());
        let earlier = self.read(Phase::Remember, records.own.start..from, &mut aggregation).await?;
        let Some(unremembered) = earlier else { return Ok(None) };
        for (phase, range) in [(Phase::Add, from..records.own.end), (Phase::Remove, unremembered..from)] {
            if self.read(phase, range, &mut aggregation).await?.is_none() {
                return Ok(None);
            }
        }
        if let Some(start_ms) = aggregation.lookback_start_ms() {
            // The windows before the endpoint's start have had no results.
            let is_started = window.end_ms > self.windows.start_ms;
            let previous_ms = window.start_ms.saturating_sub(self.length_ms);
            let previous_ms = if is_started { previous_ms.max(self.windows.start_ms) } else { previous_ms };
            let previous = self.first_at(previous_ms).await?.min(records.own.start);
            for (neighbor, range) in [
                (Neighbor::Earlier, self.first_at(start_ms).await?..previous),
                (Neighbor::Previous, previous..records.own.start),
                (Neighbor::Next, records.own.end..records.end),
            ] {
                self.read(Phase::Complete(neighbor), range, &mut aggregation).await?;
            }
        }
        Ok(Some(aggregation))
    }

    /// The first record from a time on. A test of routes has only the tested records.
    async fn first_at(&self, time_ms: u64) -> Result<Offset, HubError> {
        let first =
            self.windows.cluster.hub().resolve(self.partition, ReadFrom::Time(TimestampMs(time_ms))).await?;
        Ok(self.windows.tested.as_ref().map_or(first, |tested| first.max(tested.start)))
    }

    /// Passes the messages of a range to the aggregation. Returns the first record that wasn't passed, or `None` if one is gone.
    async fn read(
        &self,
        phase: Phase,
        range: Range<Offset>,
        aggregation: &mut Aggregation,
    ) -> Result<Option<Offset>, HubError> {
        let (hub, devices) = (self.windows.cluster.hub(), self.windows.cluster.devices());
        let bodies = devices.memory_pool().account(Purpose::RouteBodies);
        let inputs = Inputs { parse_bytes_max: devices.memory_pool().parse_limit(), ..Inputs::default() };
        let (mut next, mut read_bytes) = (range.start, FIRST_READ_BYTES);
        while next < range.end {
            let span = self.span(next, range.end).await?;
            let rules = span.rules_or(self.current);
            let mut page = Page::read(&*hub, self.partition, next, read_bytes, Duration::ZERO).await?;
            // The loss of a neighbor is reported with its own window.
            if page.skipped > 0 && !matches!(phase, Phase::Complete(_)) {
                return Ok(None);
            }
            page.next = page.next.min(range.end).min(span.until);
            if page.next <= next {
                return Err(HubError::Unavailable(format!("the record {next}")));
            }
            page.batches.truncate(page.batches.partition_point(|batch| batch.base_offset < page.next));
            let mut decoding_since = rules.decodes().then(Instant::now);
            for (at, message) in messages_of(&page, self.origin, self.viewer).enumerate() {
                if at.is_multiple_of(CHUNK_RECORDS)
                    || decoding_since.is_some_and(|since| since.elapsed() >= DECODE_SLICE)
                {
                    tokio::task::yield_now().await;
                    decoding_since = decoding_since.map(|_| Instant::now());
                }
                self.births.observe(&message);
                if matches!(phase, Phase::Complete(_)) && !aggregation.needs_neighbor(&message) {
                    continue;
                }
                let birth = self.births.needed_by(rules, &message).await?;
                let inputs = Inputs { birth: birth.as_deref(), ..inputs };
                let _turn = turn_for(&bodies, &message).await;
                if let Phase::Complete(neighbor) = phase {
                    aggregation.add_neighbor(rules, &message, inputs, neighbor);
                } else if matches!(phase, Phase::Add) {
                    aggregation.add(rules, &message, inputs, message.offset >= self.count_from);
                } else if !aggregation.exclude(rules, &message, inputs) && matches!(phase, Phase::Remember) {
                    return Ok(Some(message.offset));
                }
            }
            next = page.next;
            read_bytes = READ_BYTES_MAX.min(read_bytes * 2);
        }
        Ok(Some(range.end))
    }
}

/// The times of a window that are on the same side of the endpoint's start as `enqueued`.
fn times_around(window: Window, enqueued: TimestampMs, start_ms: u64) -> Range<u64> {
    if enqueued.0 < start_ms {
        window.start_ms..window.end_ms.min(start_ms)
    } else {
        window.start_ms.max(start_ms)..window.end_ms
    }
}

/// Whether a retention of this time and size can have deleted a record of this age, in a partition of this size.
/// Retention deletes whole segments, so a partition that it has shortened can be well below its limit.
fn has_reached((time_ms, bytes_max): (u64, u64), age_ms: u64, bytes: u64) -> bool {
    age_ms >= time_ms || bytes >= bytes_max / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_window_after_a_quiet_day_is_complete() {
        let retention = (86_400_000, 1 << 30);
        assert!(!has_reached(retention, 65_000, 100));
        assert!(has_reached(retention, 86_400_001, 100));
        assert!(has_reached(retention, 65_000, 900 << 20));
    }
}
