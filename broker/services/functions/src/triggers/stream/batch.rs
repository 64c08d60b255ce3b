//! Reading a partition, and cutting it into batches of records that the function wants.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fleetline_batch::BatchReader;
use fleetline_hub::stream::HubError;
use fleetline_runtime::page::Page;
use fleetline_types::{Offset, PartitionId};
use tokio::time::Instant;

use super::{Stop, StreamFunction};
use crate::bindings::records::{StreamRecord, wanted};

/// The records of one invocation, and the checkpoint that follows them.
#[derive(Debug)]
pub(crate) struct RecordBatch {
    pub(crate) records: Vec<StreamRecord>,
    /// The first offset after these records and after any unwanted records that follow them.
    pub(crate) next: u64,
    /// When the first record was read, at the earliest.
    pub(crate) read_at: Instant,
}

/// The result of reading.
#[derive(Debug)]
pub(crate) enum Filled {
    Batch(RecordBatch),
    /// All records up to here were unwanted or gone; it is time for a checkpoint.
    Skipped(u64),
    Stopped,
}

/// Where a run reads.
pub(crate) struct Cursor {
    partition: PartitionId,
    /// The next position to read.
    position: u64,
    /// Wanted records that were read and not given out yet.
    ready: VecDeque<StreamRecord>,
    /// When `ready` last began to fill.
    read_at: Instant,
    /// The last checkpoint that skipping has led to.
    skipped_from: u64,
    /// When that was.
    skipped_at: Instant,
    /// The first record that hasn't been processed, for measuring the lag.
    shown: Option<Arc<AtomicU64>>,
}

impl Cursor {
    pub(crate) fn new(partition: PartitionId, position: u64) -> Cursor {
        let ready = VecDeque::new();
        let skipped_at = Instant::now();
        Cursor {
            partition,
            position,
            ready,
            read_at: skipped_at,
            skipped_from: position,
            skipped_at,
            shown: None,
        }
    }

    /// Call this only when all batches that were given out are processed.
    fn show_position(&mut self, function: &StreamFunction) {
        let next = self.ready.front().map_or(self.position, |record| record.offset);
        let shown = self.shown.get_or_insert_with(|| function.stats.add_run(self.partition, next));
        shown.store(next, Ordering::Relaxed);
    }

    /// Collects a batch of at most `most` records; waits for the first. The `finished` records ran ahead, and are no loss.
    pub(crate) async fn fill(
        &mut self,
        function: &StreamFunction,
        most: usize,
        finished: &BTreeSet<u64>,
        stop: &mut Stop,
    ) -> Filled {
        let host = &function.app.host;
        let least = if function.trigger.many { host.event_batch_min.min(most) } else { 1 };
        let mut retry = function.core.retry();
        let mut since: Option<Instant> = None;
        loop {
            self.show_position(function);
            if stop.is_set() {
                return Filled::Stopped;
            }
            let waited = since.map_or(Duration::ZERO, |since| since.elapsed());
            let is_due = waited >= host.event_wait && !self.ready.is_empty();
            if self.ready.len() >= least || is_due || self.is_full(function) {
                return Filled::Batch(self.cut(most, function.core.options.batch_bytes));
            }
            if self.must_note_skipped(function) {
                (self.skipped_from, self.skipped_at) = (self.position, Instant::now());
                return Filled::Skipped(self.position);
            }
            let read_wait = function.core.options.read_wait;
            let wait = match (self.ready.is_empty(), self.position > self.skipped_from) {
                (true, false) => read_wait,
                (true, true) => function.core.options.skip_interval.min(read_wait),
                (false, _) => host.event_wait.saturating_sub(waited).min(read_wait),
            };
            if !self.ready.is_empty() && since.is_none() {
                since = Some(Instant::now());
            }
            let reading = Page::read(
                function.core.hub.as_ref(),
                self.partition,
                Offset(self.position),
                function.core.options.read_bytes,
                wait,
            );
            let read = tokio::select! {
                read = reading => read,
                () = stop.stopped() => return Filled::Stopped,
            };
            match async { self.take(function, read?, finished).await }.await {
                Ok(()) => {
                    retry.reset();
                    function.report_progress(self.partition.0);
                }
                Err(error) => {
                    function.report_if_permanent(self.partition.0, &error);
                    tracing::debug!(partition = %self.partition, %error, "reading for a function failed");
                    if !stop.sleep(retry.next_delay()).await {
                        return Filled::Stopped;
                    }
                }
            }
        }
    }

    /// Whether the skipped records are numerous or old enough to justify a checkpoint.
    fn must_note_skipped(&self, function: &StreamFunction) -> bool {
        let skipped = self.position - self.skipped_from;
        let options = &function.core.options;
        self.ready.is_empty()
            && skipped > 0
            && (skipped >= options.skip_checkpoint || self.skipped_at.elapsed() >= options.skip_interval)
    }

    fn is_full(&self, function: &StreamFunction) -> bool {
        let bytes: usize = self.ready.iter().map(StreamRecord::size).sum();
        bytes >= function.core.options.batch_bytes
    }

    /// Takes the front of what is ready.
    fn cut(&mut self, most: usize, bytes_max: usize) -> RecordBatch {
        let mut bytes = 0;
        let mut count = 0;
        for record in self.ready.iter().take(most) {
            bytes += record.size();
            if count > 0 && bytes > bytes_max {
                break;
            }
            count += 1;
        }
        let records: Vec<StreamRecord> = self.ready.drain(..count).collect();
        // Unwanted records between two wanted records belong to the earlier batch.
        let next = self.ready.front().map_or(self.position, |record| record.offset);
        (self.skipped_from, self.skipped_at) = (next, Instant::now());
        RecordBatch { records, next, read_at: self.read_at }
    }

    async fn take(
        &mut self,
        function: &StreamFunction,
        page: Page,
        finished: &BTreeSet<u64>,
    ) -> Result<(), HubError> {
        if self.ready.is_empty() {
            self.read_at = Instant::now();
        }
        if page.skipped > 0 {
            function.report_gap(self.partition, Offset(self.position)..page.first, finished).await?;
            self.position = page.first.0;
        }
        let next = page.next.0;
        self.ready.extend(wanted_records(function, page, self.position)?);
        self.position = next;
        Ok(())
    }
}

/// The records of a page that the function wants, from an offset on.
pub(super) fn wanted_records(
    function: &StreamFunction,
    page: Page,
    from: u64,
) -> Result<Vec<StreamRecord>, HubError> {
    let origin = function.origin();
    let mut found = Vec::new();
    // Unlike `Page::records`, this never skips a batch that can't be decoded.
    for stored in page.batches {
        let damaged =
            |error: fleetline_batch::BatchError| HubError::Internal(format!("a stored batch: {error}"));
        let reader = BatchReader::new(stored.batch).map_err(damaged)?;
        for (offset, view) in (stored.base_offset.0..).zip(reader) {
            let record =
                StreamRecord { offset, enqueued_ms: stored.enqueued.0, view: view.map_err(damaged)? };
            if offset >= from && wanted(&function.trigger, &origin, &record) {
                found.push(record);
            }
        }
    }
    Ok(found)
}
