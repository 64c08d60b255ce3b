//! Measures how far a reader is behind in a partition.
//!
//! A lag is measured from the reader's position and the partition, never from what the reader has seen last. So it also grows
//! while the reader is blocked or doesn't run. [`LagWatch`] measures a service's readers regularly.
//!
//! Cost: nothing is read from the log for a reader that has caught up. Otherwise one batch is read, for its time.

mod watch;

use std::ops::Range;
use std::time::Duration;

use fleetline_hub::stream::{Hub, HubError};
use fleetline_types::streams::StreamCatalog;
use fleetline_types::{Gaps, Offset, PartitionId, TimestampMs};

pub use self::watch::{LagWatch, Reader};
use crate::page::Page;

/// The most partitions that a health issue names.
const NAMED_MAX: usize = 8;

/// The records that a reader hasn't processed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lag {
    /// The records that can still be read.
    pub waiting: u64,
    /// The records before those, which retention has deleted or that are lost to damage.
    pub deleted: u64,
    /// When the first waiting record was enqueued.
    pub oldest: Option<TimestampMs>,
}

impl Lag {
    /// The lag of a reader that continues at `next`.
    ///
    /// # Errors
    /// Those of [`Page::read`].
    pub async fn after(hub: &dyn Hub, partition: PartitionId, next: Offset) -> Result<Lag, HubError> {
        let page = Page::read(hub, partition, next, 1, Duration::ZERO).await?;
        let oldest = page.batches.first().map(|batch| batch.enqueued);
        Ok(Lag { oldest, ..Lag::count(&page.gaps, next, page.first..page.end) })
    }

    /// Like [`Lag::after`], up to a known end. If the first record can't be read, all records count as waiting, without a time.
    ///
    /// # Errors
    /// Those of [`Hub::gaps`].
    pub async fn within(
        hub: &dyn Hub,
        partition: PartitionId,
        unread: Range<Offset>,
    ) -> Result<Lag, HubError> {
        let records = hub.count_records(partition, unread.clone()).await?;
        if records == 0 {
            return Ok(Lag::default());
        }
        let Lag { deleted, oldest, .. } = Lag::after(hub, partition, unread.start).await.unwrap_or_default();
        let waiting = records.saturating_sub(deleted);
        Ok(Lag { waiting, deleted: records - waiting, oldest: oldest.filter(|_| waiting > 0) })
    }

    /// The lag in a partition whose `readable` offsets are known. It has no time.
    pub fn count(gaps: &Gaps, next: Offset, readable: Range<Offset>) -> Lag {
        let first = next.max(readable.start);
        Lag { waiting: gaps.count(first..readable.end), deleted: gaps.count(next..first), oldest: None }
    }

    /// All records after the reader's position.
    pub fn records(&self) -> u64 {
        self.waiting + self.deleted
    }

    /// How long the first waiting record has waited, in milliseconds.
    pub fn age_ms(&self, now_ms: u64) -> Option<u64> {
        self.oldest.map(|oldest| now_ms.saturating_sub(oldest.0))
    }
}

/// The lag in several partitions.
impl std::iter::Sum for Lag {
    fn sum<I: Iterator<Item = Lag>>(lags: I) -> Lag {
        lags.fold(Lag::default(), |sum, lag| Lag {
            waiting: sum.waiting + lag.waiting,
            deleted: sum.deleted + lag.deleted,
            oldest: sum.oldest.into_iter().chain(lag.oldest).min(),
        })
    }
}

/// Names partitions for an operator, such as "partition 0, partition 3 of the stream orders".
pub fn name_partitions(streams: &StreamCatalog, partitions: &[PartitionId]) -> String {
    let name = |id: &PartitionId| match streams.of_partition(*id) {
        Some(stream) => format!("partition {} of the stream {}", id.index(), stream.name),
        None if id.stream_number().is_some() => format!("partition {} of a deleted stream", id.index()),
        None if id.number_of_topics().is_some() => format!("topic partition {}", id.index()),
        None => format!("partition {}", id.index()),
    };
    let names = partitions.iter().take(NAMED_MAX).map(name).collect::<Vec<_>>().join(", ");
    match partitions.len().saturating_sub(NAMED_MAX) {
        0 => names,
        more => format!("{names} and {more} more"),
    }
}
