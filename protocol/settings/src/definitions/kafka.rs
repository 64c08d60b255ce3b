//! The setting `kafka`: how Kafka clients create topics. `broker/frontends/kafka` applies it.

use fleetline_types::streams::{STREAM_PARTITIONS_DEFAULT, STREAM_PARTITIONS_MAX};

use crate::{Schema, Setting, setting_struct};

/// The behavior of the Kafka endpoint.
pub const KAFKA: Setting<KafkaSettings> =
    Setting::new("kafka", "the creation of topics by Kafka clients", KafkaSettings::SCHEMA)
        .with_remarks("With autoCreateTopics, a misspelled topic name creates a stream too.")
        .with_example(r#"{ "autoCreateTopics": true, "defaultPartitions": 2 }"#);

setting_struct! {
    /// The value of [`KAFKA`].
    #[non_exhaustive]
    pub struct KafkaSettings {
        /// Whether a missing topic is created when a client asks for it. The client's policy must be allowed to create it.
        pub auto_create_topics: bool => Schema::BOOLEAN,
        /// The number of partitions of a topic whose creator names no number.
        pub default_partitions: u32 = STREAM_PARTITIONS_DEFAULT => Schema::number(1..=STREAM_PARTITIONS_MAX as u64),
    }
}
