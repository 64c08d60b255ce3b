//! Counts the records that one of the hub's own readers has yet to process.
//!
//! A reader that keeps up is always a few records behind, and stores its position late. So it gets a moment to pass the records
//! that exist when the measurement starts.

use std::time::Duration;

use fleetline_hub::stream::{Hub, HubError, ReadFrom};
use fleetline_types::{Offset, PartitionId, TimestampMs};
use tokio::time::{Instant, sleep};

use super::amount::{Amount, all_partitions, measure};
use crate::cursor::Start;
use crate::readers::{Reader, Readers};

const CATCH_UP_TIME: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The records before `until` that wait for a reader. `find` returns the reader, if it reads that partition. The count leaves out
/// the records before the reader's position that wait with their sender.
pub async fn backlog<F>(
    hub: &dyn Hub,
    partitions: Vec<PartitionId>,
    until: ReadFrom,
    find: impl Fn(PartitionId) -> F + Sync,
) -> Amount
where
    F: Future<Output = Result<Option<Reader>, HubError>> + Send,
{
    let (find, deadline) = (&find, Instant::now() + CATCH_UP_TIME);
    let in_partition = move |partition| async move {
        let Some(mut reader) = find(partition).await? else { return Ok(Amount::default()) };
        let end = match hub.resolve(partition, until).await {
            // Nothing is skipped on the way back to deleted records, and the move itself refuses an offset beyond the end.
            Err(HubError::OffsetGone { .. } | HubError::OffsetBeyondEnd { .. }) => Offset(0),
            end => end?,
        };
        loop {
            let waiting = hub.count_records(partition, position(hub, partition, &reader).await?..end).await?;
            if waiting == 0 || Instant::now() >= deadline {
                return Ok(Amount { waiting, ..Amount::default() });
            }
            sleep(POLL_INTERVAL).await;
            reader = find(partition).await?.unwrap_or(reader);
        }
    };
    measure(partitions, in_partition).await
}

/// The whole [`backlog`] of the reader with this name, in the partitions that `is_included` selects.
pub async fn backlog_of(
    hub: &dyn Hub,
    readers: &dyn Readers,
    name: &str,
    is_included: fn(PartitionId) -> bool,
) -> Amount {
    let mut partitions = all_partitions(hub);
    partitions.retain(|partition| is_included(*partition));
    let find = move |partition| async move {
        Ok(readers.of_partition(partition).await?.into_iter().find(|reader| reader.name == name))
    };
    backlog(hub, partitions, ReadFrom::Latest, find).await
}

/// The first record that the reader hasn't processed and that still exists.
async fn position(hub: &dyn Hub, partition: PartitionId, reader: &Reader) -> Result<Offset, HubError> {
    let mut checkpoint = None;
    for group in &reader.groups {
        if checkpoint.is_none() {
            checkpoint = hub.checkpoint_read(partition, group).await?.next;
        }
    }
    let info = hub.partition_info(partition).await?;
    let stored = match (checkpoint.or(reader.stored), reader.start) {
        (Some(stored), _) => stored,
        (None, Start::Earliest) => info.start,
        (None, Start::Latest) => info.high_watermark,
        (None, Start::At(time)) => hub.resolve(partition, ReadFrom::Time(time)).await?,
        (None, Start::Within(age)) => {
            let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
            let time = TimestampMs(info.last_enqueued.0.saturating_sub(age_ms));
            hub.resolve(partition, ReadFrom::Time(time)).await?
        }
    };
    Ok(stored.max(reader.processed.unwrap_or_default()).max(info.start))
}
