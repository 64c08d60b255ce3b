//! Converts between the hub's offsets and those of the history, which count the records of a partition from 0.
//!
//! ```text
//! hub      first … first+80 | gap of a recovery | N  N+1 …
//! history      0 …       80 |                     81 82  …
//! ```
//!
//! So a record that a recovery has moved keeps its offset in the history, and the offset of a lost record names another record.
//! Only gaps that the hub has recorded are left out. Any other jump reaches the checks.

use std::ops::Range;

use fleetline_client::{Client, Offset, PartitionId, RecordCounter};
use fleetline_types::Gaps;
use parking_lot::Mutex;

use super::Context;
use crate::event::{Event, StreamEvent, Workload};

/// The start of consecutive offsets.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Run {
    hub: u64,
    history: u64,
}

impl Run {
    fn in_history(self, offset: u64) -> u64 {
        self.history + offset.saturating_sub(self.hub)
    }

    fn in_hub(self, offset: u64) -> u64 {
        self.hub + offset.saturating_sub(self.history)
    }
}

/// The offsets of one partition of the run's stream.
pub struct Offsets {
    first: Run,
    /// The runs after recoveries, in order.
    later: Mutex<Vec<Run>>,
}

impl Offsets {
    /// `first` is the offset of the first record. It isn't 0 on a hub that was restored or recovered before the run.
    pub fn new(first: u64) -> Offsets {
        Offsets { first: Run { hub: first, history: 0 }, later: Mutex::default() }
    }

    fn last_run(&self, matches: impl Fn(&Run) -> bool) -> Run {
        self.later.lock().iter().copied().rfind(matches).unwrap_or(self.first)
    }

    pub fn in_history(&self, offset: u64) -> u64 {
        self.last_run(|run| run.hub <= offset).in_history(offset)
    }

    pub fn in_hub(&self, offset: u64) -> u64 {
        self.last_run(|run| run.history <= offset).in_hub(offset)
    }
}

impl Context {
    pub(super) fn offsets(&self, partition: u8) -> &Offsets {
        &self.start.offsets[usize::from(partition)]
    }

    /// Records an event of the run's stream, whose offsets are those of the hub.
    pub(super) async fn record_stream(&self, partition: u8, mut event: StreamEvent) -> Option<u64> {
        for offset in event.offsets_mut() {
            self.note_recovery(partition, *offset).await;
            *offset = self.offsets(partition).in_history(*offset);
        }
        self.journal.record(Event::Stream(partition, event))
    }

    /// If `offset` is beyond all records that were sent, asks the hub whether a recovery explains that.
    async fn note_recovery(&self, partition: u8, offset: u64) {
        let offsets = self.offsets(partition);
        let run = offsets.last_run(|_| true);
        let sent = self.journal.view(|checks| checks.partitions[usize::from(partition)].sent());
        if run.in_history(offset) <= sent {
            return;
        }
        let (stream, id) = (&self.start.stream, PartitionId(partition.into()));
        let kept = self.kept_until(Workload::Stream, stream, id, run.hub..run.in_hub(sent + 1)).await;
        let before_gap = run.in_history(kept);
        let before_offset = run.history + self.count(Workload::Stream, stream, id, run.hub..offset).await;
        let mut later = offsets.later.lock();
        // Another client may have found the gap meanwhile.
        if before_gap <= sent.min(before_offset) && *later.last().unwrap_or(&offsets.first) == run {
            self.journal.record(Event::Stream(partition, StreamEvent::Recovered { offset: before_gap }));
            later.push(Run { hub: offset - (before_offset - before_gap), history: before_gap });
        }
    }

    /// The first of these consecutive offsets that a recovery has given up. Without one, it is at least their end.
    pub(super) async fn kept_until(
        &self,
        workload: Workload,
        stream: &Client,
        partition: PartitionId,
        offsets: Range<u64>,
    ) -> u64 {
        // The counter doesn't ask for gaps below this offset, at which the earliest gap ends.
        let end = offsets.end.max(Gaps::LOWEST_END.0);
        offsets.start + self.count(workload, stream, partition, offsets.start..end).await
    }

    /// The number of these offsets that are in no gap.
    async fn count(
        &self,
        workload: Workload,
        stream: &Client,
        partition: PartitionId,
        offsets: Range<u64>,
    ) -> u64 {
        let counter = RecordCounter::new(&stream.admin());
        loop {
            match counter.count(partition, Offset(offsets.start)..Offset(offsets.end)).await {
                Ok(count) => return count,
                Err(error) => self.back_off(workload, error.to_string()).await,
            }
        }
    }
}
