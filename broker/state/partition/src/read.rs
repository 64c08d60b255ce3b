//! Reads of committed records, on any replica.
//!
//! A damaged record is fetched from a peer while its readers wait. Readers get an error after a timeout, because the
//! peers may be down. If no replica has the record, readers are told where the stream continues (`lost_records.rs`).

use std::time::Duration;

use fleetline_log::LogError;
use fleetline_native::HubError;
use fleetline_native::model::{ReadFrom, ReadReply, StoredBatch};
use fleetline_streams::{BatchPlace, StreamQuery};
use fleetline_types::{GroupId, LogIndex, Offset, mutant, situation};

use crate::partition::{Partition, log_error, state_error};

/// How long a reader waits for a repair at the least, also one who wouldn't wait for new records.
const REPAIR_WAIT: Duration = Duration::from_secs(2);
/// The log counts an entry's head as well as its batch. Without this allowance, a read would leave out its last batch.
const HEAD_BYTES: u64 = 64;

/// Reads the records from `from` on that compaction has moved into rows. Each is a batch, and offsets between them are unused.
/// Returns `None` if the next record is in the log.
///
/// # Errors
/// `OffsetGone` if `from` is before the start, and `Unavailable` while a snapshot replaces the rows.
pub fn read_compacted(
    query: StreamQuery<'_>,
    from: Offset,
    max_bytes: u64,
) -> Result<Option<ReadReply>, HubError> {
    let records = query.compacted().records(from, max_bytes).map_err(state_error)?;
    let mut records =
        records.ok_or_else(|| HubError::Unavailable("this replica (it is being recovered)".to_owned()))?;
    // After the records, because those that retention has removed meanwhile would look like unused offsets.
    let head = query.head().map_err(state_error)?;
    if from < head.start {
        return Err(HubError::OffsetGone { asked: from, start: head.start });
    }
    let first = records.first().map_or(from, |first| first.offset);
    let run = query.gaps().map_err(state_error)?.first_run(first..Offset(u64::MAX));
    records.retain(|record| record.offset < run.end);
    let Some(next) = records.last().map(|last| last.offset.plus(1)) else { return Ok(None) };
    let batches = records.into_iter().map(|record| StoredBatch {
        base_offset: record.offset,
        enqueued: record.enqueued,
        batch: record.batch,
    });
    Ok(Some(ReadReply {
        batches: batches.collect(),
        next,
        high_watermark: head.next.max(next),
        start: head.start,
    }))
}

impl Partition {
    /// Reads batches of about `max_bytes` in total, starting with the batch that holds `from`. Returns at least one
    /// batch if any exists. Otherwise waits up to `wait` for a batch. A read inside a gap starts after it, and a reply never
    /// spans a gap. In a compacted stream, a batch can start after `from`, and after the end of the previous batch.
    ///
    /// # Errors
    /// `OffsetGone` with the next offset to read, if retention has deleted the record or no replica has it any more;
    /// `OffsetBeyondEnd`; `Damaged` while the record is damaged here, and another replica may have it.
    pub async fn read(&self, from: Offset, max_bytes: u64, wait: Duration) -> Result<ReadReply, HubError> {
        self.parts.group.note_reader();
        self.read_in_background(from, max_bytes, wait).await
    }

    /// Like [`Partition::read`], for a reader that can learn of commits late. The leader sends a follower no extra messages for
    /// such a reader.
    ///
    /// # Errors
    /// Those of [`Partition::read`].
    pub async fn read_in_background(
        &self,
        mut from: Offset,
        max_bytes: u64,
        wait: Duration,
    ) -> Result<ReadReply, HubError> {
        let mut changed = self.parts.published.head.clone();
        let begun = tokio::time::Instant::now();
        let deadline = begun + wait;
        loop {
            let mut damaged = None;
            let head = *changed.borrow_and_update();
            if from < head.start {
                return Err(HubError::OffsetGone { asked: from, start: head.start });
            }
            let gaps = self.gaps();
            if from > gaps.skip(head.next) {
                return Err(HubError::OffsetBeyondEnd { asked: from, end: head.next });
            }
            if from < head.compacted.end {
                let (store, partition) = (self.parts.store.clone(), self.parts.partition);
                let read =
                    move || read_compacted(StreamQuery::new(store.as_ref(), partition), from, max_bytes);
                match self.parts.blocking.run(read).await? {
                    Some(reply) => return Ok(reply),
                    None => from = head.compacted.end,
                }
                continue;
            }
            let run = gaps.first_run(from..head.next);
            let batches = if run.is_empty() {
                Vec::new()
            } else {
                match self.read_batches(run.start, run.end, max_bytes, &mut damaged).await {
                    // The records have left the log during the read.
                    Err(_) if from < self.head().compacted.end => continue,
                    batches => batches?,
                }
            };
            let nothing = if mutant("readers pass over what is damaged") { head.next } else { from };
            let next = batches.last().map_or(nothing, |(place, _)| place.end());
            let now = tokio::time::Instant::now();
            let is_damaged = next == from && !run.is_empty();
            if let Some(entry) = damaged.filter(|_| is_damaged && now < deadline.max(begun + REPAIR_WAIT)) {
                self.repairs.wait(entry).await;
                continue;
            }
            if is_damaged {
                let partition = self.id().0;
                let text = format!("record {from} of partition {partition} is damaged on the node's disk");
                return Err(HubError::Damaged(text));
            }
            if !batches.is_empty() || now >= deadline {
                let batches = batches.into_iter().map(|(_, batch)| batch).collect();
                return Ok(ReadReply { batches, next, high_watermark: head.next, start: head.start });
            }
            if let Ok(Err(_)) = tokio::time::timeout_at(deadline, changed.changed()).await {
                return Err(HubError::Unavailable(format!("partition {}", self.id().0)));
            }
        }
    }

    /// Reads the batch of each offset, in their order and in one call on another thread. Waking that thread costs more than reading
    /// a small batch from the page cache.
    ///
    /// It stops once it has `max_bytes`, and before any offset whose record it can't read from the log. [`Partition::read`] tells
    /// the reason, and repairs damage.
    pub async fn read_each(&self, offsets: Vec<Offset>, max_bytes: u64) -> Vec<ReadReply> {
        let (head, gaps, partition) = (self.head(), self.gaps(), self.parts.partition);
        let (store, log) = (self.parts.store.clone(), self.parts.log.clone());
        let mut bytes = 0;
        let read = move |offset: Offset| {
            if bytes >= max_bytes || !(head.log_start()..head.next).contains(&offset) {
                return None;
            }
            let run = gaps.first_run(offset..head.next);
            let place = *StreamQuery::new(store.as_ref(), partition).locate(offset).ok()?.first()?;
            if run.start != offset || place.base_offset > offset || place.end() > run.end {
                return None;
            }
            let group = GroupId::of_partition(partition);
            let entry = log.read(group, place.entry..place.entry.next(), u64::MAX).ok()?.pop()?;
            bytes += u64::from(place.bytes);
            let stored = StoredBatch {
                base_offset: place.base_offset,
                enqueued: place.time,
                batch: entry.payload.body,
            };
            Some(ReadReply {
                batches: vec![stored],
                next: place.end(),
                high_watermark: head.next,
                start: head.start,
            })
        };
        self.parts.blocking.run(move || offsets.into_iter().map_while(read).collect()).await
    }

    /// The batches in `from..end`. The result is empty only while an entry is `damaged` on this node.
    async fn read_batches(
        &self,
        from: Offset,
        end: Offset,
        max_bytes: u64,
        damaged: &mut Option<LogIndex>,
    ) -> Result<Vec<(BatchPlace, StoredBatch)>, HubError> {
        let mut places = match self.parts.published.recent.locate(from, max_bytes) {
            Some(places) => places,
            None => self.query().locate_up_to(from, max_bytes).map_err(state_error)?,
        };
        places.retain(|place| place.end() <= end);
        let mut bytes = 0;
        let wanted = places.iter().take_while(|place| {
            let fits = bytes == 0 || bytes + u64::from(place.bytes) <= max_bytes;
            bytes += u64::from(place.bytes);
            fits
        });
        let count = wanted.count();
        places.truncate(count);
        let (Some(first), Some(last)) = (places.first(), places.last()) else {
            let text = format!("index of partition {} has no record {from}", self.id().0);
            return Err(HubError::Internal(text));
        };
        let first = first.entry;
        let last = last.entry;
        let entries = self.read_entries(first, last, bytes + HEAD_BYTES * count as u64).await;
        if entries.is_err()
            && self.head().log_start() <= from
            && let Some(start) = self.end_of_loss(from, end).await
        {
            return Err(HubError::OffsetGone { asked: from, start });
        }
        let entries = match entries {
            Ok(entries) => entries,
            Err(LogError::EntryUnavailable { index, .. }) => {
                self.repairs.begin(&self.parts.group, index, places.iter().map(|place| place.entry));
                *damaged = Some(index);
                return Ok(Vec::new());
            }
            Err(LogError::Gone { .. }) => {
                let start = self.head().start;
                if start > from {
                    return Err(HubError::OffsetGone { asked: from, start });
                }
                situation("a reader meets a replica that has made room for its refill");
                // Its log went to make room for a snapshot, and with that its start will move.
                let text = format!("this replica of partition {} (it is being recovered)", self.id().0);
                return Err(HubError::Unavailable(text));
            }
            Err(error) => return Err(log_error(error)),
        };
        // Entries between two batches (duplicates, other commands) aren't in the index.
        let mut entries = entries.into_iter().peekable();
        let mut batches = Vec::with_capacity(places.len());
        for place in places {
            while entries.peek().is_some_and(|entry| entry.id.index < place.entry) {
                entries.next();
            }
            let Some(entry) = entries.next_if(|entry| entry.id.index == place.entry) else {
                break;
            };
            let stored = StoredBatch {
                base_offset: place.base_offset,
                enqueued: place.time,
                batch: entry.payload.body,
            };
            batches.push((place, stored));
        }
        Ok(batches)
    }

    async fn read_entries(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes: u64,
    ) -> Result<Vec<fleetline_log::LogEntry>, LogError> {
        let log = self.parts.log.clone();
        let group = GroupId::of_partition(self.parts.partition);
        let read = move || log.read(group, first..last.next(), bytes.max(1));
        // The newest entries are in the log's cache: reading them there needs no other thread.
        if self.parts.log.is_in_memory(group, first) { read() } else { self.parts.blocking.run(read).await }
    }

    /// Turns a starting place into an offset.
    ///
    /// # Errors
    /// `OffsetGone`, `OffsetBeyondEnd`.
    pub fn resolve(&self, from: ReadFrom) -> Result<Offset, HubError> {
        let head = self.head();
        match from {
            ReadFrom::Earliest => Ok(head.start),
            ReadFrom::Latest => Ok(head.next),
            ReadFrom::Time(time) => self.query().locate_time(time).map_err(state_error),
            ReadFrom::Offset(asked) if asked < head.start => {
                Err(HubError::OffsetGone { asked, start: head.start })
            }
            ReadFrom::Offset(asked) if asked > self.gaps().skip(head.next) => {
                Err(HubError::OffsetBeyondEnd { asked, end: head.next })
            }
            ReadFrom::Offset(asked) => Ok(asked),
        }
    }
}
