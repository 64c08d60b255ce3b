//! The newest records of all partitions, merged by time, with an optional text search.
//!
//! A request reads a window at the end of each partition. Records are ordered by [`Position`]. A partition may have
//! older records than its window shows, so the answer stops at the newest start of any such window. The next request
//! continues from there. Paging therefore returns each record exactly once, however unevenly the partitions are filled.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::Duration;

use fleetline_batch::{BatchReader, RecordView};
use fleetline_hub::http::rest::{RestError, RestRequest};
use fleetline_hub::stream::{Hub, HubError, ReadFrom, StoredBatch};
use fleetline_hub::viewer::Viewer;
use fleetline_types::{Offset, PartitionId, TimestampMs};
use futures::StreamExt;
use serde_json::{Value, json};

use super::records;
use crate::console::Console;
use crate::error;
use crate::limits::{SCAN_BYTES_MAX, SCAN_RECORDS_MAX, TELEMETRY_DEFAULT, TELEMETRY_MAX};

/// Partitions that are read at the same time. Each holds up to a batch beyond its share of the bytes.
const PARTITIONS_AT_ONCE: usize = 4;
/// The smallest share of a partition in the bytes of a request.
const WINDOW_BYTES_MIN: u64 = 64 << 10;
/// The most bytes that one read asks for.
const READ_BYTES_MAX: u64 = 1 << 20;

/// The place of a record in the order over all partitions. Enqueue times never decrease within a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{enqueued_ms}.{partition}.{offset}")]
struct Position {
    enqueued_ms: u64,
    partition: u32,
    offset: u64,
}

impl Position {
    fn parse(text: &str) -> Option<Position> {
        let (enqueued_ms, rest) = text.split_once('.')?;
        let (partition, offset) = rest.split_once('.')?;
        Some(Position {
            enqueued_ms: enqueued_ms.parse().ok()?,
            partition: partition.parse().ok()?,
            offset: offset.parse().ok()?,
        })
    }

    /// The position after all records that were enqueued up to and including this time.
    fn after(enqueued_ms: u64) -> Position {
        Position { enqueued_ms, partition: u32::MAX, offset: u64::MAX }
    }

    /// The offset after the last record of `partition` that comes before this position.
    async fn end_in(self, hub: &dyn Hub, partition: PartitionId) -> Result<Offset, HubError> {
        if partition.0 == self.partition {
            return Ok(Offset(self.offset));
        }
        let time = self.enqueued_ms.saturating_add(u64::from(partition.0 < self.partition));
        hub.resolve(partition, ReadFrom::Time(TimestampMs(time))).await
    }
}

/// A request's search criteria, and the limits of its window in each partition.
struct Search<'a> {
    hub: &'a dyn Hub,
    text: &'a [u8],
    /// The whole key of the wanted records, or empty for any key.
    key: &'a [u8],
    viewer: Viewer,
    before: Option<Position>,
    limit: usize,
    window_records: u64,
    window_bytes: u64,
}

/// The result of reading one partition.
#[derive(Default)]
struct Window {
    /// The newest matches, oldest first; at most the request's limit.
    matches: VecDeque<(Position, RecordView)>,
    /// The first record that was read, if the partition has older records.
    cut: Option<Position>,
    scanned: u64,
}

/// `GET newest-records?q=&key=&partition=&until=&before=&limit=`: newest first.
///
/// `key` must equal the record's key. `until` is the latest enqueue time, in milliseconds since 1970.
/// `next` is the value of `before` for the next page, and null at the oldest record. `unavailable` lists the partitions
/// that couldn't be read.
pub(crate) async fn get(console: &Console, call: &RestRequest) -> Result<Value, RestError> {
    let limit = super::limit(call, TELEMETRY_DEFAULT, TELEMETRY_MAX)?;
    let text = records::search_text(call)?;
    let invalid = || RestError::invalid("before must be the `next` value of an earlier answer");
    let before = call.query.form("before").filter(|before| !before.is_empty());
    let before = before.map(|before| Position::parse(before).ok_or_else(invalid)).transpose()?;
    let until = call.query.number::<u64>("until")?.map(Position::after);
    let key = call.query.form("key").unwrap_or_default();
    let partitions: Vec<PartitionId> = match call.query.number::<u64>("partition")? {
        Some(number) => vec![records::partition(console, number)?],
        None => (0..console.devices.partitions()).map(PartitionId).collect(),
    };
    let _permit = console.start_scan()?;
    let count = (partitions.len() as u64).max(1);
    let share = (SCAN_RECORDS_MAX / count).max(1);
    let search = Search {
        hub: console.hub.as_ref(),
        text: text.as_bytes(),
        key: key.as_bytes(),
        viewer: Viewer::of(&call.principal),
        before: before.into_iter().chain(until).min(),
        limit,
        window_records: if text.is_empty() && key.is_empty() { share.min(limit as u64) } else { share },
        window_bytes: (SCAN_BYTES_MAX / count).max(WINDOW_BYTES_MIN),
    };
    Ok(search.run(partitions).await)
}

impl Search<'_> {
    async fn run(&self, partitions: Vec<PartitionId>) -> Value {
        let reads: Vec<_> =
            partitions.into_iter().map(|id| async move { (id, self.read_partition(id).await) }).collect();
        let mut windows = futures::stream::iter(reads).buffer_unordered(PARTITIONS_AT_ONCE);
        let mut newest: Vec<(Position, Value)> = Vec::new();
        let mut cut = None;
        let mut scanned = 0;
        let mut unavailable = Vec::new();
        while let Some((partition, window)) = windows.next().await {
            match window {
                Ok(window) => {
                    cut = cut.max(window.cut);
                    scanned += window.scanned;
                    // JSON, because a record would keep its whole batch in memory.
                    let shown = |(at, record): &(Position, RecordView)| {
                        (*at, records::shown(partition, at.offset, record))
                    };
                    newest.extend(window.matches.iter().map(shown));
                    newest.sort_unstable_by_key(|(position, _)| Reverse(*position));
                    newest.truncate(self.limit);
                }
                Err(error) => unavailable.push(json!({ "partition": partition.0, "error": error.text })),
            }
        }
        if newest.len() == self.limit {
            cut = cut.max(newest.last().map(|(position, _)| *position));
        }
        let certain = newest.into_iter().filter(|(position, _)| Some(*position) >= cut);
        json!({
            "records": certain.map(|(_, record)| record).collect::<Vec<_>>(),
            "next": cut.map(|position| position.to_string()),
            "scanned": { "records": scanned },
            "unavailable": unavailable,
        })
    }

    async fn read_partition(&self, partition: PartitionId) -> Result<Window, RestError> {
        let info = self.hub.partition_info(partition).await?;
        let mut end = match self.before {
            Some(before) => before.end_in(self.hub, partition).await?.min(info.high_watermark).0,
            None => info.high_watermark.0,
        };
        let start = info.start.0;
        let gaps = self.hub.gaps(partition, info.high_watermark).await?;
        let back = |end: u64, records: u64| gaps.back(Offset(end), records).0.max(start);
        let mut records = self.window_records;
        let mut from = back(end, records);
        // Each repeat lowers `end`, or keeps it and raises `from`, so the loop ends.
        while from < end {
            match self.read_window(partition, from, end).await? {
                // All these records are gone, but older records may be left.
                Some(window) if window.scanned == 0 => {
                    end = from;
                    records = records.saturating_mul(2);
                    from = back(end, records);
                }
                Some(window) => return Ok(Window { cut: window.cut.filter(|_| from > start), ..window }),
                None => from = back(end, gaps.count(Offset(from)..Offset(end)) / 2),
            }
        }
        Ok(Window::default())
    }

    /// Reads the records from `from` to before `end`. `None` if they exceed the bytes of a window; a single batch never does.
    async fn read_window(
        &self,
        partition: PartitionId,
        from: u64,
        end: u64,
    ) -> Result<Option<Window>, RestError> {
        let mut window = Window::default();
        let mut next = from;
        let mut bytes = 0;
        while next < end {
            if bytes >= self.window_bytes {
                return Ok(None);
            }
            let read_bytes = self.window_bytes.min(READ_BYTES_MAX);
            let reply = match self.hub.read(partition, Offset(next), read_bytes, Duration::ZERO).await {
                Err(HubError::OffsetGone { start, .. }) if start.0 > next => {
                    next = start.0;
                    continue;
                }
                reply => reply?,
            };
            if reply.next.0 <= next {
                return Err(
                    HubError::Unavailable(format!("the newest records of partition {partition}")).into()
                );
            }
            for stored in reply.batches.iter().take_while(|stored| stored.base_offset.0 < end) {
                bytes += stored.batch.len() as u64;
                self.scan(partition, stored, next..end, &mut window)?;
                // A batch has up to a megabyte, so let other tasks run.
                tokio::task::yield_now().await;
            }
            next = reply.next.0;
        }
        Ok(Some(window))
    }

    fn scan(
        &self,
        partition: PartitionId,
        stored: &StoredBatch,
        offsets: std::ops::Range<u64>,
        window: &mut Window,
    ) -> Result<(), RestError> {
        let damaged = |error| error::stored("batch", error);
        let reader = BatchReader::new(stored.batch.clone()).map_err(damaged)?;
        for (offset, record) in (stored.base_offset.0..).zip(reader) {
            let mut record = record.map_err(damaged)?;
            if !offsets.contains(&offset) {
                continue;
            }
            let position = Position { enqueued_ms: stored.enqueued.0, partition: partition.0, offset };
            window.cut.get_or_insert(position);
            window.scanned += 1;
            if !self.key.is_empty() && record.device != self.key {
                continue;
            }
            self.viewer.redact(&mut record);
            if records::contains(&record, self.text) {
                if window.matches.len() == self.limit {
                    window.matches.pop_front();
                }
                window.matches.push_back((position, record));
            }
        }
        Ok(())
    }
}
