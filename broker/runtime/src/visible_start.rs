//! Remembers where the deleted records of each topic of the device stream end, for Kafka and Event Hubs clients.
//!
//! A topic is the hub's own topic, or a name in `topic-streams`. A consumer's position stays before the records that its topic
//! hides, so retention can pass it although the consumer has missed nothing. Before each trim, the leader therefore stores where
//! each topic's last deleted record ends. That is the topic's start, and also its end while it has no record.
//!
//! ```text
//! partition   … 12 | 13 hidden | 14 hidden …     retention deletes up to 13: the topic still starts and ends at 13
//! ```
//!
//! Invariants:
//! 1. A loss is reported only if it is certain, because the consumer may then skip to the end. A loss can go unreported, because a
//!    trim must also happen when the search or the write fails.
//! 2. A topic's start moves only past such a certain loss, because Spark takes a position before the start for a loss.
//! 3. A topic's end never decreases. So it moves past records that were deleted without a search.
//!
//! A named stream hides no records. But a recovery by release 0.3.0 has renumbered it, and an earlier position is then before the
//! start without any loss. So the leader of such a stream stores the first offset that it deletes.
//!
//! Not here: the last retained record (`visible` in `fleetline_hub`).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_batch::BatchReader;
use fleetline_devices::after_restore::documents::{AfterRestore, DocumentKind, Offsets};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_hub::devices::record_origin::{event_hubs, is_for};
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::stream::{Hub, HubError, StoredBatch};
use fleetline_hub::visible::{is_hub_event, search_backwards};
use fleetline_settings::definitions::topic_streams::TOPIC_STREAMS;
use fleetline_types::{Gaps, Offset, PartitionId};
use prost::Message;
use tokio::time::timeout;

use crate::codec::Codec;
use crate::documents::{Table, hub_error};

/// Each device partition has one document, with the key [`KEY`].
const TRIMS: Table<TrimsRow> = Table::new("kafka/trim/", Codec::protobuf());
const KEY: &str = "ends";
/// The key of a named stream's document. Only its field `from` is set: the first deleted offset since the stream was renumbered.
const FIRST_KEY: &str = "first";
/// How a restore treats these documents.
pub const DOCUMENT: DocumentKind = TRIMS.after_restore(AfterRestore::Rewrite(after_restore));
/// Stands for the hub's own topic, whose name can change.
const HUB_TOPIC: &str = "";
/// A search that runs out of time loses the progress of one step of this many bytes.
const STEP_BYTES: u64 = 16 << 20;
/// How long the search, and then the write, may delay a trim.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// An offset for each topic.
type ByTopic = BTreeMap<String, u64>;

#[derive(Clone, PartialEq, Eq, Message)]
struct TrimsRow {
    /// The ends of the last records that earlier trims have deleted.
    #[prost(btree_map = "string, uint64", tag = "1")]
    deleted: ByTopic,
    /// The ends of the last records of the latest trim, which may not have happened.
    #[prost(btree_map = "string, uint64", tag = "2")]
    planned: ByTopic,
    /// The partition's start before that trim. Release 0.3.0 stored neither this field nor the following fields.
    #[prost(uint64, tag = "3")]
    from: u64,
    /// The partition's start after that trim.
    #[prost(uint64, tag = "4")]
    to: u64,
    /// The offsets before which all deleted records of the topics lie, before that trim.
    #[prost(btree_map = "string, uint64", tag = "5")]
    bounds: ByTopic,
    /// These offsets after that trim.
    #[prost(btree_map = "string, uint64", tag = "6")]
    planned_bounds: ByTopic,
    /// The starts of the topics before their first recorded trim.
    #[prost(btree_map = "string, uint64", tag = "7")]
    first_starts: ByTopic,
}

impl TrimsRow {
    /// The offset after the last record that a topic has certainly lost, in a partition that starts at `start`.
    fn deleted_end(&self, topic: &str, start: Offset) -> Option<u64> {
        let planned = self.planned.get(topic).filter(|end| **end <= start.0);
        planned.max(self.deleted.get(topic)).copied()
    }

    /// The start of a topic before its first recorded trim, in a partition that starts at `start`.
    fn first_start(&self, topic: &str, start: Offset) -> u64 {
        let has_no_history = *self == TrimsRow::default() && start < Gaps::LOWEST_END;
        self.first_starts.get(topic).copied().unwrap_or(if has_no_history { 0 } else { start.0 })
    }

    /// The start of a topic in a partition that starts at `start`, or has been trimmed since.
    fn topic_start(&self, topic: &str, start: Offset) -> u64 {
        self.first_start(topic, start).max(self.deleted_end(topic, start).unwrap_or(0))
    }

    /// The offset before which all deleted records of a topic lie. `start` is as above.
    fn bound(&self, topic: &str, start: Offset) -> u64 {
        let start = start.0.max(self.from);
        let known = if start == self.from {
            self.bounds.get(topic)
        } else {
            self.planned_bounds.get(topic).filter(|_| start == self.to)
        };
        known.copied().unwrap_or(start)
    }

    /// The row that follows this row when a trim of `range` is planned.
    fn with_trim(&self, range: &Range<Offset>, topics: &[String], searched: &Searched) -> TrimsRow {
        let mut row = TrimsRow::default();
        for (topic, end) in topics.iter().zip(&searched.ends) {
            row.deleted.extend(self.deleted_end(topic, range.start).map(|end| (topic.clone(), end)));
            row.planned.extend(end.map(|end| (topic.clone(), end)));
            let bound = self.bound(topic, range.start);
            let without_record = if searched.from > range.start.0 { searched.from } else { bound };
            row.bounds.insert(topic.clone(), bound);
            row.planned_bounds.insert(topic.clone(), end.unwrap_or(without_record));
            row.first_starts.insert(topic.clone(), self.first_start(topic, range.start));
            (row.from, row.to) = (range.start.0, range.end.0);
        }
        row
    }
}

/// If the whole stream moves, all earlier positions continue at the oldest record.
fn after_restore(_: &Bytes, partition: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    offsets.gap(partition.0).is_none().then(Bytes::new)
}

/// The progress of a search from the end of a trim.
struct Searched {
    /// The records from this offset on have been searched.
    from: u64,
    /// The end of each topic's last record among them.
    ends: Vec<Option<u64>>,
}

/// Records which topics lose records when retention deletes `range`. The partition's leader calls this before each trim.
pub async fn before_trim(cluster: &dyn Cluster, partition: PartitionId, range: Range<Offset>) {
    let devices = cluster.devices();
    if partition.stream_number().is_some() && range.start >= Gaps::LOWEST_END {
        let change = |row: Option<&TrimsRow>| {
            let from = row.map(|row| row.from).filter(|from| *from > 0).unwrap_or(range.start.0);
            Ok::<_, AskError>(Some(TrimsRow { from, ..TrimsRow::default() }))
        };
        attempt(partition, WRITE_TIMEOUT, TRIMS.update(devices.as_ref(), partition, FIRST_KEY, change)).await;
    }
    if !partition.is_of_devices() {
        return;
    }
    let mut topics: Vec<String> = devices.settings().get(&TOPIC_STREAMS).keys().cloned().collect();
    topics.push(HUB_TOPIC.to_owned());
    let mut searched = Searched { from: range.end.0, ends: vec![None; topics.len()] };
    let hub = cluster.hub();
    attempt(partition, SEARCH_TIMEOUT, search(&hub, partition, range.start.0, &topics, &mut searched)).await;

    let change = |row: Option<&TrimsRow>| {
        let row = row.cloned().unwrap_or_default();
        // A former leader can be late.
        let is_outdated = range.start.0 < row.from;
        Ok::<_, AskError>(Some(if is_outdated { row } else { row.with_trim(&range, &topics, &searched) }))
    };
    attempt(partition, WRITE_TIMEOUT, TRIMS.update(devices.as_ref(), partition, KEY, change)).await;
}

/// Searches back to `low`, until each topic has a record. `searched` stays valid if the search fails or is cancelled.
async fn search(
    hub: &Arc<dyn Hub>,
    partition: PartitionId,
    low: u64,
    topics: &[String],
    searched: &mut Searched,
) -> Result<(), HubError> {
    while searched.from > low && searched.ends.contains(&None) {
        let mut ends = searched.ends.clone();
        let visit = |stored: &StoredBatch| {
            find_ends(stored, topics, &mut ends);
            !ends.contains(&None)
        };
        let mut budget = STEP_BYTES;
        let from = search_backwards(hub, partition, low..searched.from, &mut budget, visit).await?;
        *searched = Searched { from, ends };
        tokio::task::yield_now().await;
    }
    Ok(())
}

/// Raises the end of each topic that has a record in the batch.
fn find_ends(stored: &StoredBatch, topics: &[String], ends: &mut [Option<u64>]) {
    let Ok(records) = BatchReader::new(stored.batch.clone()) else { return };
    for (offset, record) in (stored.base_offset.0..).zip(records.map_while(Result::ok)) {
        let hubs = event_hubs(&record);
        for (topic, end) in topics.iter().zip(ends.iter_mut()) {
            let is_shown = match topic.as_str() {
                HUB_TOPIC => !is_hub_event(&record),
                name => hubs.as_ref().is_some_and(|hubs| is_for(hubs, name)),
            };
            if is_shown {
                *end = Some(offset + 1).max(*end);
            }
        }
    }
}

/// Runs a step for a limited time, and logs its failure.
async fn attempt<T, E: ToString>(
    partition: PartitionId,
    limit: Duration,
    step: impl Future<Output = Result<T, E>>,
) {
    static LOG: LogLimit = LogLimit::new();
    let error = match timeout(limit, step).await {
        Ok(Ok(_)) => return,
        Ok(Err(error)) => error.to_string(),
        Err(elapsed) => elapsed.to_string(),
    };
    if let Some(suppressed) = LOG.allow(partition) {
        tracing::info!(%partition, error, suppressed, "Kafka consumers may not be told of the records that this trim deletes");
    }
}

async fn read(devices: &dyn DeviceHub, partition: PartitionId, key: &str) -> Result<TrimsRow, HubError> {
    Ok(TRIMS.get(devices, partition, key).await.map_err(hub_error)?.value.unwrap_or_default())
}

/// Whether a topic has lost a record in `gone`, which reaches from a consumer's position to the partition's start. `event_hub`
/// is the topic's name in `topic-streams`, or `None` for the hub's own topic and for a named stream.
///
/// # Errors
/// When the partition's leader doesn't answer.
pub async fn has_lost(
    hub: &dyn Hub,
    devices: &dyn DeviceHub,
    partition: PartitionId,
    event_hub: Option<&str>,
    gone: Range<Offset>,
) -> Result<bool, HubError> {
    if !partition.is_of_devices() {
        // A renumbering moves the gaps too.
        let first_gap = hub.gaps(partition, gone.end).await?.iter().next();
        if first_gap.map_or(gone.end, |gap| gap.start) < Gaps::LOWEST_END {
            return Ok(true);
        }
        let first_deleted = read(devices, partition, FIRST_KEY).await?.from;
        return Ok((1..=gone.start.0).contains(&first_deleted));
    }
    let end = read(devices, partition, KEY).await?.deleted_end(event_hub.unwrap_or(HUB_TOPIC), gone.end);
    Ok(end.is_some_and(|end| end > gone.start.0))
}

/// The start of a topic in a partition that starts at `start`. `event_hub` is as in [`has_lost`].
///
/// # Errors
/// When the partition's leader doesn't answer.
pub async fn topic_start(
    devices: &dyn DeviceHub,
    partition: PartitionId,
    event_hub: Option<&str>,
    start: Offset,
) -> Result<Offset, HubError> {
    if !partition.is_of_devices() || start.0 == 0 {
        return Ok(start);
    }
    Ok(Offset(read(devices, partition, KEY).await?.topic_start(event_hub.unwrap_or(HUB_TOPIC), start)))
}

/// The end of a topic that has no retained record. The arguments are those of [`topic_start`].
///
/// # Errors
/// When the partition's leader doesn't answer.
pub async fn empty_topic_end(
    devices: &dyn DeviceHub,
    partition: PartitionId,
    event_hub: Option<&str>,
    start: Offset,
) -> Result<Offset, HubError> {
    if !partition.is_of_devices() || start.0 == 0 {
        return Ok(start);
    }
    Ok(Offset(read(devices, partition, KEY).await?.bound(event_hub.unwrap_or(HUB_TOPIC), start)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPICS: [&str; 2] = ["t", HUB_TOPIC];

    /// Plans a trim whose search has gone back to `searched_from`.
    fn plan(row: &TrimsRow, range: Range<u64>, searched_from: u64, ends: [Option<u64>; 2]) -> TrimsRow {
        let searched = Searched { from: searched_from, ends: ends.to_vec() };
        row.with_trim(&(Offset(range.start)..Offset(range.end)), &TOPICS.map(str::to_owned), &searched)
    }

    #[test]
    fn the_stored_forms_are_pinned() {
        let first = TrimsRow::decode(&b"\x12\x02\x10\x03"[..]).unwrap();
        let ends: &[u8] = b"\x0a\x02\x10\x03\x12\x05\x0a\x01t\x10\x04";
        let bounds = b"\x2a\x02\x10\x03\x2a\x05\x0a\x01t\x10\x03";
        let planned_bounds = b"\x32\x02\x10\x03\x32\x05\x0a\x01t\x10\x04";
        let first_starts = b"\x3a\x02\x10\x03\x3a\x05\x0a\x01t\x10\x03";
        let whole =
            [ends, &b"\x18\x03\x20\x05"[..], &bounds[..], &planned_bounds[..], &first_starts[..]].concat();
        assert_eq!(plan(&first, 3..5, 3, [Some(4), None]).encode_to_vec(), whole);
    }

    #[test]
    fn an_end_passes_hidden_records_only_if_they_were_not_searched() {
        let ends = |row: &TrimsRow, start: u64| TOPICS.map(|topic| row.bound(topic, Offset(start)));
        let row = plan(&TrimsRow::default(), 0..10, 0, [None, Some(7)]);
        assert_eq!((ends(&row, 0), ends(&row, 10)), ([0, 0], [0, 7]));
        // The search has run out of time.
        let row = plan(&row, 10..20, 15, [None, Some(17)]);
        assert_eq!((ends(&row, 0), ends(&row, 10), ends(&row, 20)), ([0, 7], [0, 7], [15, 17]));
        // The trim to 30 has not been recorded.
        assert_eq!(ends(&row, 30), [30, 30]);
        let row = plan(&row, 30..40, 30, [None, None]);
        assert_eq!(ends(&row, 40), [30, 30]);
        assert_eq!(TOPICS.map(|topic| row.deleted_end(topic, Offset(40))), [None, Some(17)]);
        assert_eq!(TOPICS.map(|topic| row.topic_start(topic, Offset(40))), [0, 17]);
        assert_eq!(row.topic_start("new", Offset(40)), 40);
    }
}
