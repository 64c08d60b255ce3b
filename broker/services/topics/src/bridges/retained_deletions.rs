//! Remembers the deletions of retained messages that retention removes from the log before a bridge has exported them.
//!
//! A deletion exists only in the log. Once it is trimmed, nothing shows that the remote broker retains a deleted value. The hub
//! can't delete every remote value that it lacks, because the remote broker may have values of its own.
//!
//! Each partition has one list for each bridge, with a document for each topic. The partition's leader
//! extends it before a trim, and the bridge removes the deletions that it has exported. A list has the limits of the partition's
//! retained messages, so it has room for the deletion of all of them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use fleetline_devices::Condition;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::grid::guid_of;
use fleetline_hub::stream::HubError;
use fleetline_runtime::documents::Entry;
use fleetline_runtime::page::Page;
use fleetline_runtime::{Codec, Table};
use fleetline_settings::definitions::mqtt::MQTT;
use fleetline_settings::definitions::mqtt_bridges::{MQTT_BRIDGES, MqttBridge};
use fleetline_topics::Message;
use fleetline_topics::message::Outgoing;
use fleetline_types::{Offset, PartitionId, TimestampMs};

use super::context::{BridgeContext, READ_BYTES, importing_client, route};
use super::cursors::stored_position;
use crate::delivery::records::messages;
use crate::document_store::write_in_bulk;
use crate::error::hub_error;

/// The prefix of these documents. The bridge's name, a slash and a hash of the topic follow. As documents of backlogs, they
/// take no room from sessions and logins.
pub(crate) const DELETIONS: &str = "mqtt/backlog/deletion/";
const LISTS: Table<DeletionRow> = Table::new(DELETIONS, Codec::protobuf()).ignoring_undecodable();
const LIST_IS_FULL: &str = "the remote broker keeps a deleted retained message, because the deletions that wait for the bridge \
    have reached maxRetainedMessages or maxRetainedBytes";

/// The last deletion of a topic.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct DeletionRow {
    #[prost(string, tag = "1")]
    pub(super) topic: String,
    #[prost(uint64, tag = "2")]
    pub(super) offset: u64,
}

/// A deletion with the version of its document.
pub(super) type Listed = Entry<DeletionRow>;

fn key_of(name: &str, topic: &str) -> String {
    format!("{name}/{}", guid_of(&[topic]))
}

/// How many more topics a list can take, and how many bytes of topics.
struct Room {
    topics: u64,
    bytes: u64,
}

impl Room {
    async fn of(devices: &dyn DeviceHub, partition: PartitionId, name: &str) -> Result<Room, HubError> {
        let mut room = Room {
            topics: devices.settings().get(&MQTT).max_retained_messages,
            bytes: devices.settings().get(&MQTT).max_retained_bytes,
        };
        let mut scan = LISTS.scan(devices, partition, &format!("{name}/")).unconfirmed();
        while let Some(page) = scan.next_page().await.map_err(hub_error)? {
            for listed in page {
                room.take(&listed.value.topic);
            }
        }
        Ok(room)
    }

    /// Returns false if the topic doesn't fit.
    fn take(&mut self, topic: &str) -> bool {
        let fits = self.topics > 0 && self.bytes >= topic.len() as u64;
        if fits {
            self.topics -= 1;
            self.bytes -= topic.len() as u64;
        }
        fits
    }
}

/// Whether a message deletes its topic's retained message.
pub(super) fn is_deletion(message: &Message) -> bool {
    message.retain() && message.payload().is_empty()
}

/// A message that represents the deletion at this offset.
pub(super) fn deletion(topic: &str, offset: Offset, now: TimestampMs) -> Option<Message> {
    let mut message =
        Message::passing(&Outgoing { topic, qos: 1, retain: true, ..Outgoing::default() }, now)?;
    message.offset = offset;
    Some(message)
}

/// Lists the deletions that bridges have yet to export, among the records that retention is about to delete.
pub(crate) async fn keep(
    context: &BridgeContext,
    partition: PartitionId,
    due: &Range<Offset>,
) -> Result<(), HubError> {
    let devices = &*context.documents.devices;
    if partition.number_of_topics().is_none() {
        return Ok(());
    }
    let settings = devices.settings();
    for (name, setting) in settings.get(&MQTT_BRIDGES) {
        keep_for_bridge(context, name, setting, partition, due).await?;
    }
    Ok(())
}

async fn keep_for_bridge(
    context: &BridgeContext,
    name: &str,
    setting: &MqttBridge,
    partition: PartitionId,
    due: &Range<Offset>,
) -> Result<(), HubError> {
    let devices = &*context.documents.devices;
    // In this order, because a backlog is stored before the cursor passes its messages.
    let Some(cursor) = stored_position(devices, partition, name).await? else { return Ok(()) };
    let backlogs = context.owners.backlogs(name, partition).await?;
    let client = importing_client(name);
    let is_unexported = |message: &Message| {
        let is_in_backlog =
            || backlogs.get(message.topic()).is_some_and(|range| range.contains(&message.offset.0));
        is_deletion(message)
            && (message.offset >= cursor || is_in_backlog())
            && !message.is_by(&client)
            && route(&setting.to, message.topic()).is_some()
    };
    let mut at = backlogs.values().map(|range| Offset(range.start)).fold(cursor, Offset::min).max(due.start);
    let mut known_room = None;
    while at < due.end {
        let Page { first, next, batches, .. } =
            Page::read(&*context.cluster.hub(), partition, at, READ_BYTES, Duration::ZERO).await?;
        if next <= at {
            return Err(HubError::Unavailable(format!("record {at}")));
        }
        at = next;
        let found: Vec<Message> = messages(partition, batches, first..next)
            .filter(|message| message.offset < due.end && is_unexported(message))
            .collect();
        if found.is_empty() {
            continue;
        }
        let mut room = match known_room.take() {
            Some(room) => room,
            None => Room::of(devices, partition, name).await?,
        };
        add(context, name, partition, &found, &mut room).await?;
        known_room = Some(room);
    }
    Ok(())
}

/// Lists deletions. Those without room are logged. The bridge stores their loss when it passes their deleted records.
async fn add(
    context: &BridgeContext,
    name: &str,
    partition: PartitionId,
    deletions: &[Message],
    room: &mut Room,
) -> Result<(), HubError> {
    let devices = &*context.documents.devices;
    let mut latest = BTreeMap::new();
    for message in deletions {
        latest.insert(message.topic(), message.offset.0);
    }
    let mut writes = Vec::new();
    for (topic, offset) in latest {
        let key = key_of(name, topic);
        let stored = LISTS.get_unconfirmed(devices, partition, &key).await.map_err(hub_error)?;
        if stored.value.is_some() || room.take(topic) {
            let row = DeletionRow { topic: topic.to_owned(), offset };
            writes.push(LISTS.operation(&key, Condition::upsert(), Some(&row)));
        } else {
            context.owners.outbox(name).dropped(topic, LIST_IS_FULL);
        }
    }
    let refusal = write_in_bulk(devices, partition, writes).await?.into_iter().flatten().next();
    refusal.map_or(Ok(()), |text| Err(HubError::Internal(text)))
}

/// The listed deletion of a topic, as a message.
pub(super) async fn find(
    context: &BridgeContext,
    partition: PartitionId,
    name: &str,
    topic: &str,
) -> Result<Option<Message>, HubError> {
    let key = key_of(name, topic);
    let found = LISTS.get(&*context.documents.devices, partition, &key).await.map_err(hub_error)?;
    Ok(found.value.and_then(|row| deletion(topic, Offset(row.offset), context.now())))
}

/// The first page of a partition's list, or the page that follows a deletion. It is empty at the end of the list.
pub(super) async fn page_after(
    devices: &dyn DeviceHub,
    partition: PartitionId,
    name: &str,
    last: Option<&Listed>,
) -> Result<Vec<Listed>, HubError> {
    let mut scan = LISTS.scan(devices, partition, &format!("{name}/"));
    if let Some(last) = last {
        scan = scan.starting_at(&format!("{}\0", last.key));
    }
    while let Some(page) = scan.next_page().await.map_err(hub_error)? {
        if !page.is_empty() {
            return Ok(page);
        }
    }
    Ok(Vec::new())
}

/// Removes deletions from a partition's list. A topic that was deleted again meanwhile stays listed.
pub(super) async fn forget(
    devices: &dyn DeviceHub,
    partition: PartitionId,
    done: &[Listed],
) -> Result<(), HubError> {
    let mut writes = Vec::with_capacity(done.len());
    for listed in done {
        writes.push(LISTS.operation(&listed.key, Condition::tag(listed.version), None));
    }
    write_in_bulk(devices, partition, writes).await.map(drop)
}

/// Removes a partition's list.
pub(super) async fn forget_all(
    devices: &dyn DeviceHub,
    partition: PartitionId,
    name: &str,
) -> Result<(), HubError> {
    let mut scan = LISTS.scan(devices, partition, &format!("{name}/"));
    while let Some(page) = scan.next_page().await.map_err(hub_error)? {
        forget(devices, partition, &page).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::super::tests::sample;
    use super::*;

    #[test]
    fn the_stored_form_is_pinned() {
        let row = DeletionRow { topic: "x".to_owned(), offset: 7 };
        assert_eq!(row.encode_to_vec(), sample(DELETIONS));
    }
}
