//! The numbers of system properties that records carry, but that no device or service sees under a name.
//!
//! They continue the numbers of [`SystemProperty`](super::SystemProperty), whose readers skip them. They are written from
//! feature level 3 on. A number is never reused.

/// One byte: how often routes have copied the message to a named stream or an MQTT topic.
pub const HOPS: u8 = 28;
/// The parts of a Kafka record that the record's key, body and properties can't express. The Kafka front end defines its
/// bytes.
pub const KAFKA: u8 = 29;
