//! Remembers which retained messages are deleted while a bridge is down.
//!
//! A deletion exists only in the log. If the outage outlasts retention, nothing else says that the remote broker has a value too
//! many. The hub can't delete whatever it doesn't have itself, because the remote broker may have values of its own.
//!
//! Each partition has one list for each bridge, from feature level 4 on. The bridge removes it after it has exported the deletions.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_runtime::page::Page;
use fleetline_runtime::{Codec, Table};
use fleetline_settings::definitions::mqtt_bridges::MqttBridge;
use fleetline_topics::Message;
use fleetline_topics::message::Outgoing;
use fleetline_types::{Feature, Offset, PartitionId, TimestampMs};
use futures::future::join_all;
use tokio::time::sleep;

use super::context::{BridgeContext, IDLE_READ_TIMEOUT, READ_BYTES, importing_client, route};
use crate::delivery::records::messages;
use crate::error::TopicsError;

/// The prefix of these documents. The bridge's name follows.
pub(crate) const DELETIONS: &str = "mqtt/bridge-deletions/";
const DELETION_LISTS: Table<DeletionsRow> = Table::new(DELETIONS, Codec::protobuf()).ignoring_undecodable();
/// The size limit of a list, which is below that of a document.
const LIST_BYTES_MAX: usize = 60 << 10;
/// The maximum size of an entry in addition to its topic.
const ENTRY_BYTES: usize = 17;
/// The delay after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone, PartialEq, prost::Message)]
struct DeletionsRow {
    /// The offset of each topic's last deletion.
    #[prost(btree_map = "string, uint64", tag = "1")]
    topics: BTreeMap<String, u64>,
}

impl DeletionsRow {
    /// Adds the deletions that there is room for, and returns the topic of one that is left out.
    fn add<'a>(&mut self, deletions: &'a [Message]) -> Option<&'a str> {
        let mut bytes: usize = self.topics.keys().map(|topic| topic.len() + ENTRY_BYTES).sum();
        let mut left_out = None;
        for deletion in deletions {
            let topic = deletion.topic();
            let more = if self.topics.contains_key(topic) { 0 } else { topic.len() + ENTRY_BYTES };
            if bytes + more > LIST_BYTES_MAX {
                left_out = Some(topic);
            } else {
                bytes += more;
                self.topics.insert(topic.to_owned(), deletion.offset.0);
            }
        }
        left_out
    }
}

/// Whether a message deletes its topic's retained message.
pub(super) fn is_deletion(message: &Message) -> bool {
    message.retain() && message.payload().is_empty()
}

/// A message that stands for the deletion at this offset.
pub(super) fn deletion(topic: &str, offset: Offset, now: TimestampMs) -> Option<Message> {
    let mut message =
        Message::passing(&Outgoing { topic, qos: 1, retain: true, ..Outgoing::default() }, now)?;
    message.offset = offset;
    Some(message)
}

/// Follows the partitions from these positions, and lists the deletions that the bridge has to export.
pub(super) async fn record(
    context: &BridgeContext,
    name: &str,
    setting: &MqttBridge,
    positions: Vec<(PartitionId, Offset)>,
) -> Infallible {
    if context.documents.devices.feature_level() >= Feature::BridgeState.level() {
        let mut followers = Vec::new();
        for (partition, from) in positions {
            if partition.number_of_topics().is_some() {
                followers.push(record_partition(context, name, setting, partition, from));
            }
        }
        join_all(followers).await;
    }
    pending().await
}

async fn record_partition(
    context: &BridgeContext,
    name: &str,
    setting: &MqttBridge,
    partition: PartitionId,
    mut from: Offset,
) {
    let mut has_warned = false;
    loop {
        match record_page(context, name, setting, partition, from).await {
            Ok((next, left_out)) => {
                from = next;
                if let Some(topic) = left_out.filter(|_| !has_warned) {
                    has_warned = true;
                    tracing::warn!(bridge = name, %partition, ?topic, "too many retained messages were deleted while the bridge is down; if the outage outlasts retention, the remote broker keeps some of them");
                }
            }
            Err(error) => {
                tracing::debug!(bridge = name, %partition, %error, "deletions can't be recorded now");
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Returns where the next page begins, and a topic that the list has no room for.
async fn record_page(
    context: &BridgeContext,
    name: &str,
    setting: &MqttBridge,
    partition: PartitionId,
    from: Offset,
) -> Result<(Offset, Option<String>), TopicsError> {
    let hub = context.cluster.hub();
    let Page { first, next, batches, .. } =
        Page::read(&*hub, partition, from, READ_BYTES, IDLE_READ_TIMEOUT).await?;
    let client = importing_client(name);
    let deletions: Vec<Message> = messages(partition, batches, first..next)
        .filter(|message| {
            is_deletion(message) && !message.is_by(&client) && route(&setting.to, message.topic()).is_some()
        })
        .collect();
    let mut left_out = None;
    if !deletions.is_empty() {
        let add = |row: Option<&DeletionsRow>| {
            let mut row = row.cloned().unwrap_or_default();
            left_out = row.add(&deletions).map(str::to_owned);
            Ok::<_, TopicsError>(Some(row))
        };
        DELETION_LISTS.update(&*context.documents.devices, partition, name, add).await?;
    }
    Ok((next, left_out))
}

/// The listed topics of a partition, each with the offset of its deletion.
pub(super) async fn recorded(
    devices: &dyn DeviceHub,
    partition: PartitionId,
    name: &str,
) -> Result<BTreeMap<String, u64>, TopicsError> {
    Ok(DELETION_LISTS.get(devices, partition, name).await?.value.unwrap_or_default().topics)
}

/// Removes a partition's list, if it has one.
pub(super) async fn forget(
    devices: &dyn DeviceHub,
    partition: PartitionId,
    name: &str,
) -> Result<(), TopicsError> {
    DELETION_LISTS.update(devices, partition, name, |_| Ok::<_, TopicsError>(None)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::super::tests::sample;
    use super::*;

    #[test]
    fn a_list_has_a_size_limit() {
        let deletion = |number: u32| {
            let topic = format!("{number:0100}");
            Message::passing(&Outgoing { topic: &topic, retain: true, ..Outgoing::default() }, TimestampMs(1))
        };
        let deletions: Vec<Message> = (0..1000).filter_map(deletion).collect();
        let mut row = DeletionsRow::default();
        assert_eq!(row.add(&deletions), Some(deletions[999].topic()));
        assert_eq!(row.add(&deletions[..10]), None);
        assert!((LIST_BYTES_MAX / 2..=LIST_BYTES_MAX).contains(&row.encoded_len()));
    }

    #[test]
    fn the_stored_form_is_pinned() {
        let row = DeletionsRow { topics: BTreeMap::from([("x".to_owned(), 7)]) };
        assert_eq!(row.encode_to_vec(), sample(DELETIONS));
    }
}
