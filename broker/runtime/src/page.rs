//! One read of a partition's log, which continues after records that retention has deleted or that are lost to damage.
//!
//! The gap that a restore or a recovery leaves belongs to the page that follows it. It counts neither as a loss nor as lag.

use std::time::Duration;

use fleetline_batch::{BatchError, BatchHeader, BatchReader, RecordView, TrustedBatch};
use fleetline_devices::OUTBOX_PRODUCER;
use fleetline_hub::stream::{Hub, HubError, StoredBatch};
use fleetline_types::{Gaps, Offset, PartitionId, TimestampMs};

/// Consecutive records of a partition. A page is empty if no record arrived in time.
#[derive(Clone, Debug)]
pub struct Page {
    /// The partition that was read.
    pub partition: PartitionId,
    /// The requested offset.
    pub asked: Offset,
    /// The offset of the first record, or an offset in the gap before it.
    pub first: Offset,
    /// The offset at which the next page starts.
    pub next: Offset,
    /// The end of the partition, at least `next`.
    pub end: Offset,
    /// The gaps of the partition. They are left out if the requested offset is at the end.
    pub gaps: Gaps,
    /// The number of records between the requested offset and `first`, which are deleted or lost.
    pub skipped: u64,
    /// The number of committed records after this page.
    pub lag: u64,
    /// The stored batches. The first batch may start before `first`.
    pub batches: Vec<StoredBatch>,
}

/// A record with its position in the log.
pub struct Record {
    /// Its offset.
    pub offset: Offset,
    /// When the partition's leader received it.
    pub enqueued: TimestampMs,
    /// Its key, properties and body.
    pub view: RecordView,
}

impl Page {
    /// Reads about `max_bytes` from `from` on. Waits up to `wait` if there is no record yet.
    ///
    /// # Errors
    /// As [`Hub::read`], except that deleted and lost records are reported in [`Page::skipped`].
    pub async fn read(
        hub: &dyn Hub,
        partition: PartitionId,
        from: Offset,
        max_bytes: u64,
        mut wait: Duration,
    ) -> Result<Page, HubError> {
        let mut first = from;
        loop {
            match hub.read(partition, first, max_bytes, wait).await {
                Ok(reply) => {
                    let next = reply.next.max(first);
                    let end = reply.high_watermark.max(next);
                    let gaps = if from < end { hub.gaps(partition, end).await? } else { Gaps::default() };
                    let (skipped, lag) = (gaps.count(from..first), gaps.count(next..end));
                    let batches = reply.batches;
                    return Ok(Page {
                        partition,
                        asked: from,
                        first,
                        next,
                        end,
                        gaps,
                        skipped,
                        lag,
                        batches,
                    });
                }
                Err(HubError::OffsetGone { start, .. }) if start > first => {
                    first = start;
                    // The caller learns of the gap at once, even if no record follows it.
                    wait = Duration::ZERO;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// The number of records from `from` to the end of the partition.
    pub fn lag_from(&self, from: Offset) -> u64 {
        self.gaps.count(from..self.end)
    }

    /// The page's records in order. A batch that can't be decoded is logged and skipped.
    pub fn records(&self) -> impl Iterator<Item = Record> + use<'_> {
        self.records_of(|_| true)
    }

    /// The records that the hub itself has written, such as twin changes. Batches of telemetry are skipped by their
    /// header, without being decompressed.
    pub fn events(&self) -> impl Iterator<Item = Record> + use<'_> {
        self.records_of(|stored| {
            BatchHeader::parse(&stored.batch).is_ok_and(|header| header.producer.id.0 == OUTBOX_PRODUCER)
        })
    }

    /// The last record of each [run](TrustedBatch::last_of_runs) before `end`. The other records cost almost nothing.
    /// The batches are in order, but the records of a batch may not be.
    pub fn last_of_runs(&self, end: Offset) -> impl Iterator<Item = Record> + use<'_> {
        self.batches.iter().flat_map(move |stored| {
            let (base, enqueued) = (stored.base_offset.0, stored.enqueued);
            let places = self.first.0.saturating_sub(base)..self.next.min(end).0.saturating_sub(base);
            let batch = TrustedBatch::new(&stored.batch).inspect_err(|error| self.log_skipped(stored, error));
            let views = batch.map(|batch| batch.last_of_runs(places)).unwrap_or_default();
            views.into_iter().map(move |(place, view)| Record {
                offset: Offset(base + place),
                enqueued,
                view,
            })
        })
    }

    fn log_skipped(&self, stored: &StoredBatch, error: &BatchError) {
        let offset = stored.base_offset;
        tracing::warn!(partition = %self.partition, %offset, %error, "skipping a batch that can't be decoded");
    }

    fn records_of(&self, is_wanted: fn(&&StoredBatch) -> bool) -> impl Iterator<Item = Record> + use<'_> {
        // A chain of iterator adapters would copy each record several times.
        let mut batches = self.batches.iter().filter(is_wanted);
        let mut current: Option<(BatchReader, Offset, TimestampMs)> = None;
        std::iter::from_fn(move || {
            loop {
                if let Some((reader, next, enqueued)) = &mut current
                    && let Some(Ok(view)) = reader.next()
                {
                    let offset = std::mem::replace(next, Offset(next.0 + 1));
                    if (self.first..self.next).contains(&offset) {
                        return Some(Record { offset, enqueued: *enqueued, view });
                    }
                } else {
                    let stored = batches.next()?;
                    let reader = BatchReader::new(stored.batch.clone());
                    let reader = reader.inspect_err(|error| self.log_skipped(stored, error)).ok();
                    current = reader.map(|reader| (reader, stored.base_offset, stored.enqueued));
                }
            }
        })
    }
}
