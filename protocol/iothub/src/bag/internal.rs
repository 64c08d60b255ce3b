//! The numbers of system properties that records carry, but that no device or service sees under a name.
//!
//! They continue the numbers of [`SystemProperty`](super::SystemProperty), whose readers skip them. They are written from
//! feature level 3 on. A number is never reused.

/// One byte: how often routes have copied the message to a named stream or an MQTT topic.
pub const HOPS: u8 = 28;
/// The key of a Kafka record that is too long for the record's own key. [`KafkaParts`](super::KafkaParts) defines its form.
pub const KAFKA_KEY: u8 = 29;
/// Which parts of a Kafka record are null. [`KafkaParts`](super::KafkaParts) defines its bytes.
pub const KAFKA_NULLS: u8 = 30;
/// A flag in the first byte of [`KAFKA_NULLS`]: the key is empty, and not null.
pub const KAFKA_EMPTY_KEY: u8 = 1;
/// A flag in the first byte of [`KAFKA_NULLS`]: the value is null, and not empty.
pub const KAFKA_NULL_VALUE: u8 = 2;
/// Two bytes: the QoS and the retain flag of an MQTT message that a route has copied to a named stream. It is written from
/// feature level 4 on.
pub const MQTT_OPTIONS: u8 = 31;
/// The rest of a Kafka header's value that is too long for a property. [`KafkaParts`](super::KafkaParts) defines its bytes. It is written
/// from feature level 4 on.
pub const KAFKA_HEADER_REST: u8 = 32;
