//! Records as the application sees them: borrowed when sent, slices of their batch when received.

use bytes::Bytes;
use fleetline_iothub::bag::{KafkaParts, SystemProperty};
use fleetline_types::{Offset, TimestampMs};

use crate::batch_format::{Opened, RawRecords};

/// A record to send. Borrowed: it is copied once, into the batch that it joins.
#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    pub(crate) device: &'a str,
    pub(crate) body: &'a [u8],
    pub(crate) time: Option<TimestampMs>,
    pub(crate) properties: &'a [(&'a [u8], &'a [u8])],
}

impl<'a> Record<'a> {
    /// A record of a device, or with any key on a named stream. That text decides the partition.
    pub fn new(device: &'a str, body: &'a (impl AsRef<[u8]> + ?Sized)) -> Record<'a> {
        Record { device, body: body.as_ref(), time: None, properties: &[] }
    }

    /// With the time of its creation; without it, the time at which it is accepted.
    pub fn at(mut self, time: TimestampMs) -> Record<'a> {
        self.time = Some(time);
        self
    }

    /// With application properties: names and values.
    pub fn with_properties(mut self, properties: &'a [(&'a [u8], &'a [u8])]) -> Record<'a> {
        self.properties = properties;
        self
    }
}

/// A record as it was read. Its bytes are slices of the batch that it came in: keeping one record
/// keeps its batch in memory.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "applications build or destructure it")]
pub struct ReceivedRecord {
    /// Its place in the partition.
    pub offset: Offset,
    /// The device's id, as bytes.
    pub device: Bytes,
    /// When the sender says it was made.
    pub time: TimestampMs,
    /// When the partition's leader took it.
    pub enqueued: TimestampMs,
    /// System properties: stable numbers and values. [`ReceivedRecord::system_property`] reads them by name.
    pub system: Vec<(u8, Bytes)>,
    /// Application properties: names and values.
    pub properties: Vec<(Bytes, Bytes)>,
    /// Its content.
    pub body: Bytes,
}

/// Each method returns `None` for a value that is missing or is not UTF-8.
impl ReceivedRecord {
    /// The device's ID, or the key in a named stream.
    pub fn device_id(&self) -> Option<&str> {
        str::from_utf8(&self.device).ok()
    }

    /// An application property.
    pub fn property(&self, name: &str) -> Option<&str> {
        let (_, value) = self.properties.iter().find(|(found, _)| &found[..] == name.as_bytes())?;
        str::from_utf8(value).ok()
    }

    /// A system property by its name in IoT Hub, such as `content-encoding` or `iothub-connection-module-id`.
    pub fn system_property(&self, name: &str) -> Option<&str> {
        self.system_text(*SystemProperty::ALL.iter().find(|property| property.routed_name() == Some(name))?)
    }

    /// The sender's ID of the message.
    pub fn message_id(&self) -> Option<&str> {
        self.system_text(SystemProperty::MessageId)
    }

    /// The media type of the body.
    pub fn content_type(&self) -> Option<&str> {
        self.system_text(SystemProperty::ContentType)
    }

    /// `Telemetry`, or the source of one of the hub's own events, such as `twinChangeEvents`.
    pub fn source(&self) -> &str {
        self.system_text(SystemProperty::MessageSource).unwrap_or("Telemetry")
    }

    fn system_text(&self, property: SystemProperty) -> Option<&str> {
        let (_, value) = self.system.iter().find(|(number, _)| *number == property.number())?;
        str::from_utf8(value).ok()
    }
}

/// The records of a batch, in order.
pub struct Records {
    raw: RawRecords,
    next: Offset,
    /// The offset at which the next piece of the batch begins.
    cut: Option<Offset>,
    enqueued: TimestampMs,
}

impl Records {
    pub(crate) fn new(batch: &Opened, first: Offset, cut: Option<Offset>, enqueued: TimestampMs) -> Records {
        Records { raw: batch.records(), next: first, cut, enqueued }
    }

    /// The offset of the first record that has not been returned.
    pub(crate) fn next_offset(&self) -> Offset {
        self.next
    }
}

impl Iterator for Records {
    type Item = Result<ReceivedRecord, String>;

    fn next(&mut self) -> Option<Self::Item> {
        if Some(self.next) == self.cut {
            return None;
        }
        let raw = match self.raw.next()? {
            Ok(raw) => raw,
            Err(error) => return Some(Err(error)),
        };
        let offset = self.next;
        self.next = offset.plus(1);
        let properties = KafkaParts::new(raw.system_slices()).whole_properties(raw.properties()).collect();
        Some(Ok(ReceivedRecord {
            offset,
            system: raw.system().collect(),
            properties,
            device: raw.device,
            time: raw.time,
            enqueued: self.enqueued,
            body: raw.body,
        }))
    }
}
