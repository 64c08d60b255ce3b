//! Encodes an MQTT message as a record of a batch.
//!
//! ```text
//! device      the topic                         endpoints   QoS of the publisher (2 bits), 4 = retain
//! system      what MQTT 5 says beside it, by the numbers of `property`
//! properties  user properties, in order         body        the payload
//! ```
//!
//! Device records use other property numbers. The partition determines which kind a record is.

use bytes::Bytes;
use fleetline_batch::{BatchBuilder, Compression, Producer, PushError, RecordRef, RecordView};
use fleetline_types::{Offset, TimestampMs};

/// Bytes of the longest topic that a partition retains in entries below feature level 4.
pub const TOPIC_BYTES_MAX: usize = 448;
/// Bytes of a topic or filter. A topic of 4 KiB has room for the prefix of a bridge or a shared subscription.
pub const LONG_TOPIC_BYTES_MAX: usize = fleetline_batch::limits::LONG_KEY_BYTES_MAX;
/// Bytes of a message with its topic and properties. It leaves room in the largest batch for the smaller messages that precede it.
pub const LARGE_MESSAGE_BYTES_MAX: usize = 3 << 20;
/// User properties of a message. A record holds one more, which `topic-streams` adds.
pub const USER_PROPERTIES_MAX: usize = fleetline_batch::limits::PROPERTIES_MAX - 1;
/// The name prefix of the documents that hold retained messages. The topic follows.
pub const RETAINED: &str = "mqtt/retained/";

/// The name prefix of deduplication documents. A client id follows. They expire after a day.
pub const ONCE: &str = "mqtt/once/";

/// The fixed part of a message's size.
const OVERHEAD_BYTES: usize = 64;
/// The memory overhead of a message with its own buffer: the struct, its allocations and a queue slot.
const STRUCTURE_BYTES: usize = size_of::<Message>() + 64;

const QOS: u64 = 3;
const RETAIN: u64 = 4;

/// Numbers of system properties. They are never reused.
pub mod property {
    /// The publishing client.
    pub const CLIENT: u8 = 64;
    /// The payload's content type.
    pub const CONTENT_TYPE: u8 = 65;
    /// Where an answer should go.
    pub const RESPONSE_TOPIC: u8 = 66;
    /// By which the asker knows the answer.
    pub const CORRELATION_DATA: u8 = 67;
    /// Seconds that it lives, u32 little-endian.
    pub const EXPIRY: u8 = 68;
    /// One byte: 1 for text.
    pub const PAYLOAD_FORMAT: u8 = 69;
    /// Which of its client's connections has published it, u64 little-endian: later ones have larger numbers. Only of
    /// messages that are retained.
    pub const CONNECTION: u8 = 70;
}

/// A builder for batches of messages. Its batches have the usual size, unless one message alone is larger.
pub fn builder() -> BatchBuilder {
    BatchBuilder::default().with_large_records().with_long_keys()
}

/// A message that is to be stored.
#[derive(Clone, Copy, Debug, Default)]
pub struct Outgoing<'a> {
    /// Its topic.
    pub topic: &'a str,
    /// 0, 1 or 2.
    pub qos: u8,
    /// It is kept for later subscribers.
    pub retain: bool,
    /// The system properties, by the numbers in [`property`].
    pub system: &'a [(u8, &'a [u8])],
    /// User properties.
    pub properties: &'a [(&'a [u8], &'a [u8])],
    /// The payload.
    pub payload: &'a [u8],
}

impl<'a> Outgoing<'a> {
    /// The record that holds it.
    pub fn record(&self, time: TimestampMs) -> RecordRef<'a> {
        RecordRef {
            device: self.topic.as_bytes(),
            time,
            endpoints: u64::from(self.qos) & QOS | if self.retain { RETAIN } else { 0 },
            system: self.system,
            properties: self.properties,
            body: self.payload,
        }
    }

    /// The [`Message::size`] that it will have.
    pub fn size(&self) -> usize {
        let system = self.system.iter().copied();
        let properties = self.properties.iter().copied();
        OVERHEAD_BYTES + self.topic.len() + self.payload.len() + property_bytes(system, properties)
    }

    /// A batch with this message alone.
    ///
    /// # Errors
    /// When no batch can hold it.
    pub fn batch(&self, time: TimestampMs) -> Result<Bytes, PushError> {
        let mut builder = builder();
        builder.push(&self.record(time))?;
        builder.finish(Producer::default(), Compression::None).ok_or(PushError::Full)
    }
}

/// A stored message.
#[derive(Clone, Debug)]
pub struct Message {
    /// Its place in the partition.
    pub offset: Offset,
    /// When it was stored.
    pub enqueued: TimestampMs,
    /// Seconds that it lives; found once for all who get it.
    expiry: Option<u32>,
    /// Found once too.
    size: usize,
    record: RecordView,
}

impl Message {
    /// The place of a message that isn't stored: behind all others.
    pub const NOWHERE: Offset = Offset(u64::MAX);

    /// A message that goes to its subscribers at once, and isn't stored.
    pub fn passing(outgoing: &Outgoing<'_>, now: TimestampMs) -> Option<Message> {
        Some(Message::new(Message::NOWHERE, now, outgoing.record(now).alone()?))
    }

    /// Whether the message is stored in the log.
    pub fn is_stored(&self) -> bool {
        self.offset != Message::NOWHERE
    }

    /// The message of a record.
    pub fn new(offset: Offset, enqueued: TimestampMs, record: RecordView) -> Message {
        let expiry = value_of(&record, property::EXPIRY);
        let expiry = expiry.and_then(|value| Some(u32::from_le_bytes(value.try_into().ok()?)));
        let properties = property_bytes(record.system_slices(), record.property_slices());
        let size = OVERHEAD_BYTES + record.device.len() + record.body.len() + properties;
        Message { offset, enqueued, expiry, size, record }
    }

    /// Its topic.
    pub fn topic(&self) -> &str {
        // The topic was valid UTF-8 when it was stored.
        std::str::from_utf8(&self.record.device).unwrap_or_default()
    }

    /// The QoS that it was published with.
    pub fn qos(&self) -> u8 {
        (self.record.endpoints & QOS).min(2) as u8
    }

    /// Whether it was to be kept.
    pub fn retain(&self) -> bool {
        self.record.endpoints & RETAIN != 0
    }

    /// The payload.
    pub fn payload(&self) -> &Bytes {
        &self.record.body
    }

    /// The system properties.
    pub fn system(&self) -> impl Iterator<Item = (u8, Bytes)> + use<> {
        self.record.system()
    }

    /// User properties.
    pub fn properties(&self) -> impl Iterator<Item = (Bytes, Bytes)> + use<> {
        self.record.properties()
    }

    /// The record that holds it.
    pub fn record(&self) -> &RecordView {
        &self.record
    }

    /// The message as bytes that [`of_document`] reads; `None` if it is larger than any batch.
    pub fn document(&self) -> Option<Bytes> {
        alone(&self.record, self.offset, self.enqueued)
    }

    /// The bytes of its topic, payload and properties, plus 64. The limit for retained messages counts these, so the formula is
    /// part of feature level 3.
    pub fn size(&self) -> usize {
        self.size
    }

    /// About as many bytes as a [compact](Message::compact) copy takes in memory.
    pub fn memory(&self) -> usize {
        self.size + STRUCTURE_BYTES
    }

    /// A copy with a buffer of its own. A message that was read from the log keeps its whole batch alive, and often the batches
    /// that were read with it. Queues that may hold a message for long hold such a copy.
    pub fn compact(&self) -> Message {
        let (system, properties): (Vec<_>, Vec<_>) =
            (self.record.system_slices().collect(), self.record.property_slices().collect());
        let copy = borrowed(&self.record, self.record.time, &system, &properties).alone();
        // A record that was read from a batch is always within the limits of a record.
        Message { record: copy.unwrap_or_else(|| self.record.clone()), ..*self }
    }

    /// When it expires; `None`: never.
    pub fn expires(&self) -> Option<TimestampMs> {
        Some(TimestampMs(self.enqueued.0.saturating_add(u64::from(self.expiry?) * 1000)))
    }

    /// Whether this client has published it.
    pub fn is_by(&self, client: &str) -> bool {
        value_of(&self.record, property::CLIENT) == Some(client.as_bytes())
    }

    /// The publishing client and its connection, if recorded.
    pub fn origin(&self) -> Option<Origin> {
        origin(&self.record)
    }

    /// The remaining lifetime in seconds, or `None` if the message never expires.
    pub fn lives(&self, now: TimestampMs) -> Option<u32> {
        self.lives_by(|| now)
    }

    /// The same by a clock, which is read only for a message that expires.
    pub fn lives_by(&self, now: impl FnOnce() -> TimestampMs) -> Option<u32> {
        let seconds = self.expiry?;
        let passed = now().0.saturating_sub(self.enqueued.0) / 1000;
        Some(u64::from(seconds).saturating_sub(passed) as u32)
    }
}

fn property_bytes<'a>(
    system: impl Iterator<Item = (u8, &'a [u8])>,
    properties: impl Iterator<Item = (&'a [u8], &'a [u8])>,
) -> usize {
    // Two bytes for each hold its number or its lengths.
    let system: usize = system.map(|(_, value)| 2 + value.len()).sum();
    system + properties.map(|(name, value)| 2 + name.len() + value.len()).sum::<usize>()
}

fn value_of(record: &RecordView, wanted: u8) -> Option<&[u8]> {
    record.system_slices().find(|(id, _)| *id == wanted).map(|(_, value)| value)
}

/// A client and the number of its connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The client id.
    pub client: Bytes,
    /// Later connections have larger ones.
    pub connection: u64,
}

/// The client and the connection that published a record, if recorded.
pub fn origin(record: &RecordView) -> Option<Origin> {
    let value = |wanted| record.system().find(|(id, _)| *id == wanted).map(|(_, value)| value);
    let connection = u64::from_le_bytes(value(property::CONNECTION)?.as_ref().try_into().ok()?);
    Some(Origin { client: value(property::CLIENT)?, connection })
}

/// A batch of one message, which this connection of its client has published.
pub fn by_connection(batch: &Bytes, connection: u64) -> Option<Bytes> {
    let record = fleetline_batch::BatchReader::new(batch.clone()).ok()?.next()?.ok()?;
    let number = connection.to_le_bytes();
    let mut system: Vec<_> = record.system_slices().filter(|(id, _)| *id != property::CONNECTION).collect();
    system.push((property::CONNECTION, &number));
    let mut builder = builder();
    push(&record, record.time, &system, &mut builder).ok()?;
    builder.finish(Producer::default(), Compression::None)
}

/// Puts a record of one batch into another.
///
/// # Errors
/// When it has no room there.
pub fn copy(record: &RecordView, builder: &mut BatchBuilder) -> Result<(), PushError> {
    copy_as_of(record, record.time, builder)
}

fn copy_as_of(record: &RecordView, time: TimestampMs, builder: &mut BatchBuilder) -> Result<(), PushError> {
    push(record, time, &record.system_slices().collect::<Vec<_>>(), builder)
}

fn push(
    record: &RecordView,
    time: TimestampMs,
    system: &[(u8, &[u8])],
    builder: &mut BatchBuilder,
) -> Result<(), PushError> {
    let properties: Vec<_> = record.property_slices().collect();
    builder.push(&borrowed(record, time, system, &properties))
}

fn borrowed<'a>(
    record: &'a RecordView,
    time: TimestampMs,
    system: &'a [(u8, &'a [u8])],
    properties: &'a [(&'a [u8], &'a [u8])],
) -> RecordRef<'a> {
    RecordRef {
        device: &record.device,
        time,
        endpoints: record.endpoints,
        system,
        properties,
        body: &record.body,
    }
}

/// The document for a retained message: a single-record batch whose sequence number is the message's offset. `None`
/// means that the retained message is deleted.
pub fn retained(record: &RecordView, offset: Offset, enqueued: TimestampMs) -> Option<Bytes> {
    if record.body.is_empty() { None } else { alone(record, offset, enqueued) }
}

fn alone(record: &RecordView, offset: Offset, enqueued: TimestampMs) -> Option<Bytes> {
    let mut builder = builder();
    // It comes out of a batch, so another one holds it.
    copy_as_of(record, enqueued, &mut builder).ok()?;
    let producer = Producer { first_sequence: offset.0, ..Producer::default() };
    builder.finish(producer, Compression::None)
}

/// Whether a record changes what is retained.
pub fn is_retained(record: &RecordView) -> bool {
    record.endpoints & RETAIN != 0
}

/// Whether a record of the batch does.
pub fn has_retained(batch: &fleetline_batch::BatchReader) -> bool {
    batch.has(|endpoints, _| endpoints & RETAIN != 0)
}

/// The message of a document, retained or not; `None` for bytes that are none.
pub fn of_document(value: &Bytes) -> Option<Message> {
    let mut reader = fleetline_batch::BatchReader::new(value.clone()).ok()?;
    let offset = Offset(reader.header().producer.first_sequence);
    let record = reader.next()?.ok()?;
    Some(Message::new(offset, record.time, record))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compact_copy_has_everything_and_releases_the_batch() {
        let user: [(&[u8], &[u8]); 1] = [(b"unit", &[b'C'; 1000])];
        let system: [(u8, &[u8]); 1] = [(property::EXPIRY, &[10, 0, 0, 0])];
        let outgoing =
            Outgoing { topic: "a", qos: 1, retain: true, system: &system, properties: &user, payload: b"on" };
        let batch = outgoing.batch(TimestampMs(5)).unwrap();
        let message = of_document(&batch).unwrap();
        let copy = message.compact();
        let document = message.document();
        assert_eq!((message.size(), outgoing.size()), (1079, 1079));
        assert!(!batch.is_unique());
        drop(message);
        assert!(batch.is_unique());
        assert_eq!(
            (copy.document(), copy.size(), copy.expires()),
            (document, 1079, Some(TimestampMs(10_005)))
        );
    }

    /// A retained message comes back with everything, and with its own place and time.
    #[test]
    fn round_trip() {
        let user: [(&[u8], &[u8]); 2] = [(b"a", b"1"), (b"a", b"2")];
        let system: [(u8, &[u8]); 2] = [(property::CLIENT, b"pump"), (property::EXPIRY, &[10, 0, 0, 0])];
        let outgoing = Outgoing {
            topic: "site/17",
            qos: 1,
            retain: true,
            system: &system,
            properties: &user,
            payload: b"\xff\0on",
        };
        let batch = outgoing.batch(TimestampMs(5)).unwrap();
        let record = fleetline_batch::BatchReader::new(batch).unwrap().next().unwrap().unwrap();
        assert!(is_retained(&record));
        let message = of_document(&retained(&record, Offset(7), TimestampMs(9_000)).unwrap()).unwrap();
        assert_eq!((message.offset, message.enqueued), (Offset(7), TimestampMs(9_000)));
        assert_eq!((message.topic(), message.qos(), message.retain()), ("site/17", 1, true));
        assert_eq!(message.payload().as_ref(), b"\xff\0on");
        assert!(message.is_by("pump") && !message.is_by("other"));
        assert_eq!(message.lives(TimestampMs(12_500)), Some(7));
        assert_eq!(message.lives(TimestampMs(60_000)), Some(0));
        assert_eq!(message.properties().count(), 2);
        let empty = Outgoing { payload: b"", ..outgoing }.batch(TimestampMs(5)).unwrap();
        let record = fleetline_batch::BatchReader::new(empty).unwrap().next().unwrap().unwrap();
        assert!(retained(&record, Offset(8), TimestampMs(9_000)).is_none());
        let will = by_connection(&outgoing.batch(TimestampMs(5)).unwrap(), 77).unwrap();
        let record = fleetline_batch::BatchReader::new(will).unwrap().next().unwrap().unwrap();
        let expected = Origin { client: Bytes::from_static(b"pump"), connection: 77 };
        assert_eq!((origin(&record), record.system().count()), (Some(expected), 3));
    }
}
