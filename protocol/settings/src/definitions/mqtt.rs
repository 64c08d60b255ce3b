//! The setting `mqtt`: limits and behavior of the MQTT broker. The MQTT front end and the topics service enforce it.

use fleetline_values::Unit;

use crate::{Schema, Setting, setting_enum, setting_struct};

/// Limits and behavior of the MQTT broker.
pub const MQTT: Setting<MqttSettings> = Setting::new(
    "mqtt",
    "limits and behavior of the MQTT broker",
    MqttSettings::SCHEMA,
)
.with_remarks(
    "These values don't apply to IoT Hub devices. A new hub has sharedSubscriptions set to workQueue.",
)
.with_example(
    r#"{
  "maxSubscriptions": 50000,
  "sessionExpirySeconds": 604800,
  "sharedSubscriptions": "workQueue"
}"#,
)
.in_new_hubs(r#"{"sharedSubscriptions":"workQueue"}"#);

setting_struct! {
    /// The value of [`MQTT`].
    #[non_exhaustive]
    pub struct MqttSettings {
        /// The maximum number of subscriptions of one client.
        pub max_subscriptions: u32 = 20_000 => Schema::number(1..=200_000),
        /// The maximum size of a packet from a client, with its topic and properties.
        pub max_packet_bytes: u32 = 2 << 20 => Schema::number(1024..=3 << 20).unit(Unit::Bytes),
        /// The longest keep-alive. With 0, clients can choose any keep-alive.
        pub max_keep_alive_seconds: u16 => Schema::number(0..=65_535).unit(Unit::Seconds),
        /// How long the persistent session of an MQTT 3.1 or 3.1.1 client is kept after its connection ends.
        pub session_expiry_seconds: u32 = 30 * 86_400 => Schema::number(1..=90 * 86_400).unit(Unit::Seconds),
        /// The number of unacknowledged messages with QoS 1 or 2 that an MQTT 5 client may send.
        pub receive_maximum: u16 = 4096 => Schema::number(1..=4096),
        /// Whether to refuse a forbidden publish or subscription with "unspecified error" (0x80) instead of "not
        /// authorized" (0x87).
        pub hide_reasons: bool => Schema::BOOLEAN,
        /// The maximum number of retained messages in one partition.
        pub max_retained_messages: u64 = 1_000_000 => Schema::NUMBER,
        /// The maximum total size of the retained messages in one partition.
        pub max_retained_bytes: u64 = 1 << 30 => Schema::NUMBER.unit(Unit::Bytes),
        /// The maximum number of messages that one partition keeps beyond retention for a session or a shared subscription.
        pub max_queued_messages: u32 = 1000 => Schema::number(0..=20_000),
        /// The maximum total size of the messages that one partition keeps beyond retention.
        pub max_queued_bytes: u64 = 1 << 30 => Schema::NUMBER.unit(Unit::Bytes),
        /// How a shared subscription divides its messages among its members.
        pub shared_subscriptions: ShareMode => ShareMode::SCHEMA,
        /// Whether topics and properties may contain control characters, such as a line break. Some clients disconnect when they
        /// get such a message.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        pub allow_control_characters: bool => Schema::BOOLEAN,
    }
}

setting_enum! {
    /// How a shared subscription divides its messages among its members.
    pub enum ShareMode {
        /// A topic stays with one member while that member has unacknowledged messages of the topic.
        OrderPerTopic,
        /// Each message goes to any member that has room.
        WorkQueue,
    }
}
