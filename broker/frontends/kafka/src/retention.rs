//! Remembers whether retention has deleted records that a consumer of the device stream would have got.
//!
//! A consumer's position stays before hidden records, so retention can pass it although the consumer has missed nothing.
//! Before each trim, the leader therefore stores where each topic's last deleted record ends. `fetch` compares a position
//! before the partition's start with that offset.
//!
//! Invariant: a loss is reported only if it is certain, because the consumer may then skip to the end. A loss can go
//! unreported, because a trim must also happen when the search or the write fails.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use fleetline_batch::BatchReader;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_hub::devices::record_origin::{event_hubs, is_for};
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::stream::{HubError, StoredBatch};
use fleetline_hub::visible::{is_hub_event, search_backwards};
use fleetline_runtime::{Codec, Table};
use fleetline_types::{Feature, Offset, PartitionId};
use prost::Message;
use tokio::time::timeout;

use crate::topics::Topic;

/// Each device partition has one document, with the key [`KEY`].
pub(crate) const TRIMS: Table<TrimsRow> = Table::new("kafka/trim/", Codec::protobuf());
pub(crate) const KEY: &str = "ends";
/// Stands for the hub's own topic, whose name can change.
const HUB_TOPIC: &str = "";
/// How many bytes at the end of a trim are searched.
const SEARCH_BYTES: u64 = 64 << 20;
/// How long the search, and then the write, may delay a trim.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// The offset after a record of each topic.
type Ends = BTreeMap<String, u64>;

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct TrimsRow {
    /// The last records that earlier trims have deleted.
    #[prost(btree_map = "string, uint64", tag = "1")]
    pub(crate) deleted: Ends,
    /// The last records of the latest trim, which may not have happened.
    #[prost(btree_map = "string, uint64", tag = "2")]
    pub(crate) planned: Ends,
}

impl TrimsRow {
    /// The offset after a topic's last deleted record, in a partition that starts at `start`.
    fn deleted_end(&self, topic: &str, start: Offset) -> Option<u64> {
        let planned = self.planned.get(topic).filter(|end| **end <= start.0);
        planned.max(self.deleted.get(topic)).copied()
    }
}

/// Records which topics lose records when retention deletes `range`. The partition's leader calls this before each trim.
pub async fn before_trim(cluster: &dyn Cluster, partition: PartitionId, range: Range<Offset>) {
    let devices = cluster.devices();
    if !partition.is_of_devices() || devices.feature_level() < Feature::NamedStreams.level() {
        return;
    }
    let mut topics: Vec<String> = devices.settings().topic_streams.keys().cloned().collect();
    topics.push(HUB_TOPIC.to_owned());
    let mut ends = vec![None; topics.len()];
    let visit = |stored: &StoredBatch| {
        find_ends(stored, &topics, &mut ends);
        !ends.contains(&None)
    };
    let hub = cluster.hub();
    let mut budget = SEARCH_BYTES;
    let search = search_backwards(&hub, partition, range.start.0..range.end.0, &mut budget, visit);
    attempt(partition, search).await;

    let planned: Ends =
        topics.iter().zip(ends).filter_map(|(topic, end)| Some((topic.clone(), end?))).collect();
    if planned.is_empty() {
        return;
    }
    let change = |row: Option<&TrimsRow>| {
        let deleted =
            topics.iter().filter_map(|topic| Some((topic.clone(), row?.deleted_end(topic, range.start)?)));
        Ok::<_, AskError>(Some(TrimsRow { deleted: deleted.collect(), planned: planned.clone() }))
    };
    attempt(partition, TRIMS.update(devices.as_ref(), partition, KEY, change)).await;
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
async fn attempt<T, E: ToString>(partition: PartitionId, step: impl Future<Output = Result<T, E>>) {
    static LOG: LogLimit = LogLimit::new();
    let error = match timeout(STEP_TIMEOUT, step).await {
        Ok(Ok(_)) => return,
        Ok(Err(error)) => error.to_string(),
        Err(elapsed) => elapsed.to_string(),
    };
    if let Some(suppressed) = LOG.allow(partition) {
        tracing::info!(%partition, error, suppressed, "Kafka consumers may not be told of the records that this trim deletes");
    }
}

/// Whether a topic has lost a record in `gone`, which reaches from a consumer's position to the partition's start.
pub(crate) async fn has_lost(
    devices: &dyn DeviceHub,
    topic: &Topic,
    partition: PartitionId,
    gone: Range<Offset>,
) -> Result<bool, HubError> {
    if topic.is_named() {
        return Ok(true);
    }
    let stored = TRIMS.get(devices, partition, KEY).await.map_err(fleetline_runtime::documents::hub_error)?;
    let name = topic.event_hub().map_or(HUB_TOPIC, |name| &**name);
    Ok(stored.value.and_then(|row| row.deleted_end(name, gone.end)).is_some_and(|end| end > gone.start.0))
}
