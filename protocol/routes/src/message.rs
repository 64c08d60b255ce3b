//! [`Message`], a stored record as routes see it, and the names of its system properties.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_batch::RecordView;
use fleetline_batch::limits::PROPERTY_BYTES_MAX;
use fleetline_iothub::bag::internal::MQTT_OPTIONS;
use fleetline_iothub::bag::{KafkaParts, SystemProperty};
use fleetline_topics::message::{self as mqtt, property};
use fleetline_types::utc::format_time;
use fleetline_types::{Offset, PartitionId, TimestampMs};
use serde_json::Value;

use crate::setting::Source;
use crate::stamps;

/// The kind of partition that a message was read from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The device stream, with telemetry and the hub's events.
    Devices,
    /// MQTT topics.
    Topics,
    /// The named stream with this name.
    Stream(Arc<str>),
}

/// A record and its position.
#[derive(Clone, Debug)]
pub struct Message {
    /// The kind of its partition, which decides what the record's system properties mean.
    pub origin: Origin,
    /// Its partition.
    pub partition: PartitionId,
    /// Its offset.
    pub offset: Offset,
    /// When the hub stored it.
    pub enqueued: TimestampMs,
    /// The record.
    pub record: RecordView,
}

/// Where the value of a system property comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SystemField {
    /// A stored property of a record of the device stream or of a named stream.
    Stored(SystemProperty),
    /// A stored property of an MQTT message, by its number.
    Mqtt(u8),
    DeviceId,
    AuthMethod,
    ContentType,
    EnqueuedTime,
    PartitionKey,
    Topic,
    Qos,
    Retain,
}

/// The system properties by their names in conditions and in outputs.
const SYSTEM_FIELDS: [(&str, SystemField); 22] = [
    ("connectionDeviceId", SystemField::DeviceId),
    ("connectionModuleId", SystemField::Stored(SystemProperty::ConnectionModuleId)),
    ("connectionAuthMethod", SystemField::AuthMethod),
    ("connectionDeviceGenerationId", SystemField::Stored(SystemProperty::ConnectionGenerationId)),
    ("enqueuedTime", SystemField::EnqueuedTime),
    ("contentType", SystemField::ContentType),
    ("contentEncoding", SystemField::Stored(SystemProperty::ContentEncoding)),
    ("messageId", SystemField::Stored(SystemProperty::MessageId)),
    ("correlationId", SystemField::Stored(SystemProperty::CorrelationId)),
    ("userId", SystemField::Stored(SystemProperty::UserId)),
    ("to", SystemField::Stored(SystemProperty::To)),
    ("creation-time-utc", SystemField::Stored(SystemProperty::CreationTime)),
    ("dt-dataschema", SystemField::Stored(SystemProperty::ModelId)),
    ("dt-subject", SystemField::Stored(SystemProperty::Component)),
    ("interfaceId", SystemField::Stored(SystemProperty::InterfaceId)),
    ("messageSource", SystemField::Stored(SystemProperty::MessageSource)),
    ("partitionKey", SystemField::PartitionKey),
    ("topic", SystemField::Topic),
    ("clientId", SystemField::Mqtt(property::CLIENT)),
    ("responseTopic", SystemField::Mqtt(property::RESPONSE_TOPIC)),
    ("qos", SystemField::Qos),
    ("retain", SystemField::Retain),
];

impl SystemField {
    /// The field with this name in any case, or with this name for Event Hubs clients, such as `iothub-connection-device-id`.
    pub(crate) fn named(name: &str) -> Option<SystemField> {
        let is_name = |known: &str| known.eq_ignore_ascii_case(name);
        let has_routed_name =
            |field: SystemField| field.property().and_then(SystemProperty::routed_name).is_some_and(is_name);
        let found = SYSTEM_FIELDS.iter().find(|(known, _)| is_name(known));
        found
            .or_else(|| SYSTEM_FIELDS.iter().find(|(_, field)| has_routed_name(*field)))
            .map(|(_, field)| *field)
    }

    /// The corresponding property of the IoT Hub protocol.
    pub(crate) fn property(self) -> Option<SystemProperty> {
        match self {
            SystemField::Stored(property) => Some(property),
            SystemField::DeviceId => Some(SystemProperty::ConnectionDeviceId),
            SystemField::AuthMethod => Some(SystemProperty::ConnectionAuthMethod),
            SystemField::ContentType => Some(SystemProperty::ContentType),
            SystemField::EnqueuedTime => Some(SystemProperty::EnqueuedTime),
            _ => None,
        }
    }
}

impl Message {
    /// The ID of the device that the message is from or about, and the ID of its module or an empty string.
    pub fn sender(&self) -> Option<(String, String)> {
        let module = self.stored(SystemProperty::ConnectionModuleId).unwrap_or_default();
        Some((text(&self.device()?), text(module)))
    }

    /// The device ID, topic or partition key. Messages with the same key are delivered in order.
    pub fn key(&self) -> &Bytes {
        &self.record.device
    }

    /// The topic of an MQTT message, or of its copy in a named stream.
    pub fn topic(&self) -> Option<&str> {
        let topic = match () {
            () if self.is_mqtt() => &self.key()[..],
            () if self.is_mqtt_or_copy() => fleetline_topics::stream_copy::topic(&self.record),
            () => return None,
        };
        std::str::from_utf8(topic).ok()
    }

    /// The system properties under the names that Azure IoT Hub writes to storage, such as `connectionDeviceId`.
    pub fn system(&self) -> Vec<(&'static str, String)> {
        let entry =
            |&(name, field): &(&'static str, SystemField)| Some((name, into_text(self.system_value(field)?)));
        SYSTEM_FIELDS.iter().filter_map(entry).collect()
    }

    /// The first application property with this name in any case.
    pub fn property(&self, name: &str) -> Option<Cow<'_, str>> {
        let mut properties = self.record.property_slices().enumerate();
        let (index, (_, value)) =
            properties.find(|(_, (known, _))| known.eq_ignore_ascii_case(name.as_bytes()))?;
        Some(header_text(self.header(index, value)))
    }

    /// The parts of a Kafka record that the key, the body and the properties can't express.
    pub fn kafka_parts(&self) -> KafkaParts<'_> {
        KafkaParts::new(self.record.system_slices())
    }

    /// The application properties with their whole values.
    pub(crate) fn headers(&self) -> impl Iterator<Item = (&[u8], Option<Cow<'_, [u8]>>)> {
        self.record
            .property_slices()
            .enumerate()
            .map(|(index, (name, value))| (name, self.header(index, value)))
    }

    fn header<'v>(&self, index: usize, stored: &'v [u8]) -> Option<Cow<'v, [u8]>> {
        if stored.is_empty() || stored.len() == PROPERTY_BYTES_MAX {
            self.kafka_parts().header(index, stored)
        } else {
            Some(Cow::Borrowed(stored))
        }
    }

    /// The source of the routes that read the message. Function outputs, file notifications and the copies of MQTT topics
    /// in the device stream have none, so a function behind a route can't feed itself.
    pub fn source(&self) -> Option<Source> {
        match self.origin {
            Origin::Topics => Some(Source::Topics),
            Origin::Stream(_) => Some(Source::Stream),
            Origin::Devices => match self.stored(SystemProperty::MessageSource) {
                None | Some(b"Telemetry") => Some(Source::DeviceMessages),
                Some(b"twinChangeEvents") => Some(Source::TwinChangeEvents),
                Some(b"deviceLifecycleEvents") => Some(Source::DeviceLifecycleEvents),
                Some(b"deviceConnectionStateEvents") => Some(Source::DeviceConnectionStateEvents),
                Some(source) if source == stamps::ALARM_SOURCE.as_bytes() => Some(Source::AlarmEvents),
                Some(_) => None,
            },
        }
    }

    pub(crate) fn content_type(&self) -> Option<&[u8]> {
        self.numbered(if self.is_mqtt() {
            property::CONTENT_TYPE
        } else {
            SystemProperty::ContentType.number()
        })
    }

    /// A system property, unless the message is from an MQTT topic.
    pub(crate) fn device_property(&self, property: SystemProperty) -> Option<&[u8]> {
        self.stored(property).filter(|_| !self.is_mqtt())
    }

    pub(crate) fn content_encoding(&self) -> Option<&[u8]> {
        self.stored(SystemProperty::ContentEncoding)
    }

    pub(crate) fn device(&self) -> Option<Bytes> {
        if self.is_mqtt() { None } else { stamps::sender(&self.record) }
    }

    pub(crate) fn system_value(&self, field: SystemField) -> Option<Value> {
        Some(match field {
            SystemField::Stored(property) => text(self.stored(property)?).into(),
            SystemField::Mqtt(number) => text(self.mqtt_property(number)?).into(),
            SystemField::DeviceId => text(&self.device()?).into(),
            SystemField::AuthMethod => {
                let is_module = self.stored(SystemProperty::ConnectionModuleId).is_some();
                stamps::auth_method(&text(self.stored(SystemProperty::ConnectionAuthMethod)?), is_module)
                    .into()
            }
            SystemField::ContentType => text(self.content_type()?).into(),
            SystemField::EnqueuedTime => format_time(self.enqueued.0).into(),
            SystemField::PartitionKey => {
                if self.is_mqtt() || self.device().is_some() {
                    return None;
                }
                text(&self.kafka_parts().key(self.key()).filter(|key| !key.is_empty())?).into()
            }
            SystemField::Topic => self.topic()?.into(),
            SystemField::Qos => self.mqtt_options()?.0.into(),
            SystemField::Retain => self.mqtt_options()?.1.into(),
        })
    }

    /// The QoS and the retain flag of an MQTT message, or of its copy in a named stream.
    pub fn mqtt_options(&self) -> Option<(u8, bool)> {
        if self.is_mqtt() {
            let message = mqtt::Message::new(self.offset, self.enqueued, self.record.clone());
            return Some((message.qos(), message.retain()));
        }
        let &[qos, retain] = self.mqtt_property(MQTT_OPTIONS)? else { return None };
        Some((qos, retain != 0))
    }

    fn mqtt_property(&self, number: u8) -> Option<&[u8]> {
        if self.is_mqtt_or_copy() { self.numbered(number) } else { None }
    }

    fn is_mqtt_or_copy(&self) -> bool {
        match self.origin {
            Origin::Topics => true,
            Origin::Stream(_) => {
                self.stored(SystemProperty::MessageSource) == Some(stamps::TOPICS_SOURCE.as_bytes())
            }
            Origin::Devices => false,
        }
    }

    fn is_mqtt(&self) -> bool {
        self.origin == Origin::Topics
    }

    /// The numbers of MQTT's properties are different ones, so an MQTT message has none of these properties.
    fn stored(&self, property: SystemProperty) -> Option<&[u8]> {
        self.numbered(property.number())
    }

    fn numbered(&self, number: u8) -> Option<&[u8]> {
        self.record.system_slices().find(|(id, _)| *id == number).map(|(_, value)| value)
    }
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The value of a header as text. Null is an empty text.
pub(crate) fn header_text(value: Option<Cow<'_, [u8]>>) -> Cow<'_, str> {
    match value.unwrap_or_default() {
        Cow::Borrowed(bytes) => String::from_utf8_lossy(bytes),
        Cow::Owned(bytes) => Cow::Owned(text(&bytes)),
    }
}

/// A string without its quotes, or the JSON of any other value.
pub(crate) fn into_text(value: Value) -> String {
    match value {
        Value::String(text) => text,
        other => other.to_string(),
    }
}
