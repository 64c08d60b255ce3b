//! Converts between Kafka records and stored records.
//!
//! The key is the record's `device`, the value is its body, and the headers are its application properties. Three system
//! properties hold what these can't express, as [`KafkaParts`] describes.

use std::borrow::Cow;

use bytes::Bytes;
use fleetline_batch::limits::{BATCH_BYTES_MAX, DEVICE_ID_BYTES_MAX, PROPERTY_BYTES_MAX};
use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef, RecordView};
use fleetline_devices::endpoints;
use fleetline_hub::devices::record_origin::{auth_method, sender};
use fleetline_iothub::bag::internal::{
    KAFKA_EMPTY_KEY, KAFKA_HEADER_REST, KAFKA_KEY, KAFKA_NULL_VALUE, KAFKA_NULLS,
};
use fleetline_iothub::bag::{KafkaParts, SystemProperty, is_stamped_name};
use fleetline_kafka::{BatchWriter, ErrorCode, RecordBatch};
use fleetline_types::TimestampMs;
use fleetline_types::utc::format_time;
use smallvec::SmallVec;

use crate::errors::Refusal;
use crate::known_configs::RecordRules;

/// The timestamp of a record that has none.
const NO_TIMESTAMP: i64 = -1;

/// How a producer's records are stored.
#[derive(Clone, Copy)]
pub(crate) struct Intake {
    /// The time of a record without a timestamp.
    pub(crate) now: TimestampMs,
    /// Whether headers with the names of the hub's stamps are kept. The device stream drops them, as on every other
    /// protocol. Otherwise a producer could pass its records off as a device's.
    pub(crate) keeps_stamps: bool,
    pub(crate) rules: RecordRules,
}

impl Intake {
    /// The stored time of a record with this timestamp.
    fn time(&self, timestamp: i64) -> Result<TimestampMs, Refusal> {
        let RecordRules { keeps_time, ahead_ms_max, behind_ms_max, .. } = self.rules;
        let problem = match u64::try_from(timestamp) {
            Err(_) if timestamp == NO_TIMESTAMP || !keeps_time => return Ok(self.now),
            Err(_) => "is before 1970",
            Ok(time) if ahead_ms_max.is_some_and(|limit| time.saturating_sub(self.now.0) > limit) => {
                "exceeds the topic's message.timestamp.after.max.ms"
            }
            Ok(time) if behind_ms_max.is_some_and(|limit| self.now.0.saturating_sub(time) > limit) => {
                "exceeds the topic's message.timestamp.before.max.ms"
            }
            Ok(time) => return Ok(TimestampMs(time)),
        };
        Err(Refusal::new(ErrorCode::INVALID_TIMESTAMP, format!("the timestamp {timestamp} {problem}")))
    }
}

/// Converts a producer's batch. Returns `None` for a batch without records.
pub(crate) fn to_stored(
    batch: &RecordBatch,
    producer: Producer,
    intake: Intake,
) -> Result<Option<Bytes>, Refusal> {
    let mut builder = BatchBuilder::new(BATCH_BYTES_MAX);
    let mut properties: Vec<(&[u8], &[u8])> = Vec::new();
    for record in batch.records() {
        if intake.rules.needs_keys && record.key.is_none() {
            return Err(Refusal::new(ErrorCode::INVALID_RECORD, "a record of a compacted topic needs a key"));
        }
        let key = record.key.unwrap_or_default();
        let empty_key = if record.key.is_some() && key.is_empty() { KAFKA_EMPTY_KEY } else { 0 };
        let null_value = if record.value.is_none() { KAFKA_NULL_VALUE } else { 0 };
        let mut nulls: SmallVec<u8, 8> = SmallVec::from([empty_key | null_value]);
        properties.clear();
        let mut rests: Vec<Vec<u8>> = Vec::new();
        for (name, value) in record.headers.filter(|(name, _)| intake.keeps_stamps || !is_stamped_name(name))
        {
            if value.is_none() {
                // The builder refuses a record with more than 256 properties.
                nulls.push(properties.len() as u8);
            }
            let mut value = value.unwrap_or_default();
            if let Some((first, rest)) = value.split_at_checked(PROPERTY_BYTES_MAX) {
                let index = [properties.len() as u8];
                rests.extend(
                    rest.chunks(PROPERTY_BYTES_MAX - 1).map(|part| [index.as_slice(), part].concat()),
                );
                value = first;
            }
            properties.push((name.as_bytes(), value));
        }
        let is_long = key.len() > DEVICE_ID_BYTES_MAX;
        let mut system: Vec<(u8, &[u8])> = Vec::new();
        if is_long {
            system.extend(key.chunks(PROPERTY_BYTES_MAX).map(|part| (KAFKA_KEY, part)));
        }
        system.extend(rests.iter().map(|rest| (KAFKA_HEADER_REST, rest.as_slice())));
        if nulls.len() > 1 || nulls[0] != 0 {
            system.push((KAFKA_NULLS, nulls.as_slice()));
        }
        let pushed = builder.push(&RecordRef {
            device: if is_long { &[] } else { key },
            time: intake.time(record.timestamp)?,
            endpoints: endpoints::TELEMETRY,
            system: &system,
            properties: &properties,
            body: record.value.unwrap_or_default(),
        });
        pushed.map_err(|error| Refusal::new(ErrorCode::MESSAGE_TOO_LARGE, builder.describe(error)))?;
    }
    // A producer that compresses expects to save disk space.
    let is_plain = batch.compression() == fleetline_kafka::Compression::None;
    Ok(builder.finish(producer, if is_plain { Compression::None } else { Compression::Lz4 }))
}

/// Where a stored record is, and how a consumer gets it.
#[derive(Clone, Copy)]
pub(crate) struct Delivery {
    pub(crate) offset: u64,
    pub(crate) enqueued: TimestampMs,
    /// Whether the record's timestamp is its producer's. Otherwise it is the enqueued time.
    pub(crate) keeps_time: bool,
    /// Whether the headers of a device's record are AMQP-encoded.
    pub(crate) amqp_headers: bool,
}

type Headers<'a> = SmallVec<(Cow<'a, str>, Option<Cow<'a, [u8]>>), 8>;

/// Adds a stored record to a Kafka batch. Returns `false` if the batch doesn't take it.
pub(crate) fn push(writer: &mut BatchWriter, record: &RecordView, delivery: Delivery) -> bool {
    let parts = KafkaParts::new(record.system_slices());
    let sender = if parts.has_other_properties { sender(record) } else { None };
    let amqp = delivery.amqp_headers && sender.is_some();
    let mut headers = Headers::new();
    for (index, (name, value)) in record.property_slices().enumerate() {
        let value = parts.header(index, value).map(|value| header_value(value, amqp));
        headers.push((String::from_utf8_lossy(name), value));
    }
    if parts.has_other_properties {
        add_system_headers(&mut headers, record, sender.as_deref(), delivery);
    }
    let time = if delivery.keeps_time { record.time } else { delivery.enqueued };
    let headers = headers.iter().map(|(name, value)| (&**name, value.as_deref()));
    let (key, value) = (parts.key(&record.device), parts.value(&record.body));
    writer.push(delivery.offset as i64, time.0 as i64, key.as_deref(), value, headers)
}

/// Adds the system properties under the names that Event Hubs readers know.
fn add_system_headers<'a>(
    headers: &mut Headers<'a>,
    record: &'a RecordView,
    sender: Option<&'a [u8]>,
    delivery: Delivery,
) {
    use SystemProperty::{
        ConnectionAuthMethod, ConnectionDeviceId, ConnectionModuleId, ContentEncoding, ContentType,
        EnqueuedTime, MessageId, MessageSource, To, UserId,
    };
    let amqp = delivery.amqp_headers && sender.is_some();
    let has =
        |property: SystemProperty| record.system_slices().any(|(number, _)| number == property.number());
    let mut add = |property: SystemProperty, value: Cow<'a, [u8]>| {
        if let Some(name) = property.routed_name() {
            headers.push((Cow::Borrowed(name), Some(value)));
        }
    };
    for (number, value) in record.system_slices() {
        match SystemProperty::from_number(number) {
            None | Some(ConnectionDeviceId) => {}
            Some(ConnectionAuthMethod) => {
                let method = auth_method(&String::from_utf8_lossy(value), has(ConnectionModuleId));
                add(ConnectionAuthMethod, header_value(Cow::Owned(method.into_bytes()), amqp));
            }
            // Azure Event Hubs never encodes these.
            Some(property @ (MessageId | UserId | To | ContentType | ContentEncoding)) => {
                add(property, Cow::Borrowed(value));
            }
            Some(property) => add(property, header_value(Cow::Borrowed(value), amqp)),
        }
    }
    let Some(sender) = sender else { return };
    add(ConnectionDeviceId, header_value(Cow::Borrowed(sender), amqp));
    if !has(MessageSource) {
        add(MessageSource, header_value(Cow::Borrowed(b"Telemetry".as_slice()), amqp));
    }
    if !has(EnqueuedTime) {
        let mut time = Vec::new();
        if amqp {
            fleetline_amqp::Writer::new(&mut time).timestamp(delivery.enqueued.0 as i64);
        } else {
            time = format_time(delivery.enqueued.0).into_bytes();
        }
        add(EnqueuedTime, Cow::Owned(time));
    }
}

/// A text as it is, or as an AMQP string.
fn header_value(text: Cow<'_, [u8]>, amqp: bool) -> Cow<'_, [u8]> {
    if !amqp {
        return text;
    }
    let mut encoded = Vec::with_capacity(text.len() + 5);
    fleetline_amqp::Writer::new(&mut encoded).string(&String::from_utf8_lossy(&text));
    Cow::Owned(encoded)
}
