//! Turns the records of a partition into MQTT messages. Device telemetry appears below `$hub/devices/`.

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;
use fleetline_batch::{BatchReader, RecordView};
use fleetline_devices::endpoints;
use fleetline_hub::devices::record_origin;
use fleetline_hub::stream::StoredBatch;
use fleetline_topics::Message;
use fleetline_types::{Offset, PartitionId, TimestampMs};

/// The prefix of the topics of device telemetry. Only a filter that starts with it matches them.
pub(crate) const DEVICES: &str = "$hub/devices/";
/// The flags of device telemetry: QoS 1, and not retained.
const TELEMETRY_FLAGS: u64 = 1;

/// The topic level of a device. A topic must not contain wildcards ([MQTT-3.3.2-2]), but a device ID may. Their escapes begin with
/// `~`, which no device ID contains, so all other IDs are their own levels.
fn level_of(device: &[u8]) -> Cow<'_, [u8]> {
    if !device.iter().any(|byte| matches!(byte, b'#' | b'+')) {
        return device.into();
    }
    String::from_utf8_lossy(device).replace('#', "~23").replace('+', "~2B").into_bytes().into()
}

/// The ID of the device that has this topic level.
pub(crate) fn device_of(level: &str) -> Vec<u8> {
    level.replace("~23", "#").replace("~2B", "+").into_bytes()
}

/// The topic of a partition's records that have this key.
pub(crate) fn topic_of(partition: PartitionId, key: &Bytes) -> Bytes {
    match partition.number_of_topics() {
        Some(_) => key.clone(),
        None => [DEVICES.as_bytes(), &level_of(key)[..], b"/messages"].concat().into(),
    }
}

/// The message in a record; `None` for a record of a device partition that is not telemetry.
pub(crate) fn message_of(
    partition: PartitionId,
    offset: Offset,
    enqueued: TimestampMs,
    mut record: RecordView,
    topic: Bytes,
) -> Option<Message> {
    if partition.number_of_topics().is_some() {
        return Some(Message::new(offset, enqueued, record));
    }
    if record.endpoints & endpoints::TELEMETRY == 0 || record_origin::sender(&record).is_none() {
        return None;
    }
    (record.device, record.endpoints) = (topic, TELEMETRY_FLAGS);
    Some(Message::new(offset, enqueued, record))
}

/// The messages in these batches whose offsets are in the given range.
pub fn messages(
    partition: PartitionId,
    batches: Vec<StoredBatch>,
    offsets: Range<Offset>,
) -> impl Iterator<Item = Message> {
    let readable = batches.into_iter().filter_map(|stored| {
        Some((stored.base_offset, stored.enqueued, BatchReader::new(stored.batch).ok()?))
    });
    readable.flat_map(move |(base, enqueued, records)| {
        let records = (base.0..).zip(records.map_while(Result::ok));
        let start = offsets.start.0;
        let end = offsets.end.0;
        let wanted = records.skip_while(move |(offset, _)| *offset < start);
        wanted.take_while(move |(offset, _)| *offset < end).filter_map(move |(offset, record)| {
            let topic = topic_of(partition, &record.device);
            message_of(partition, Offset(offset), enqueued, record, topic)
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_device_has_its_own_topic_without_wildcards() {
        for (device, level) in [
            ("plain", "plain"),
            ("pump#7", "pump~237"),
            ("a+b", "a~2Bb"),
            ("a%2Bb", "a%2Bb"),
            ("50%25", "50%25"),
        ] {
            let topic = topic_of(PartitionId(0), &Bytes::from_static(device.as_bytes()));
            assert_eq!(topic, format!("$hub/devices/{level}/messages"));
            assert_eq!(device_of(level), device.as_bytes());
        }
        assert!(fleetline_iothub::names::check_device_id("a~2Bb").is_err());
    }

    #[test]
    fn an_alarm_event_is_not_delivered_as_telemetry() {
        use fleetline_hub::alarm_events::{AlarmChange, sample_record};
        let event = sample_record(AlarmChange::Raised, "d").unwrap();
        let topic = Bytes::from_static(b"$hub/devices/d/messages");
        assert!(message_of(PartitionId(0), Offset(0), TimestampMs(0), event, topic).is_none());
    }
}
