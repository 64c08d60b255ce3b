//! The setting `event-hubs`, and the mapping from a partition key to its partition.
//!
//! Everything that appends events with a partition key uses [`KeyHash::partition`]: Event Hubs producers, outputs of functions and
//! `topic-streams`. Messages of devices don't: they go to the partition that holds the device.

use fleetline_types::key_hash::azure_partition;
use fleetline_types::{PartitionId, partition_of_key};

use crate::{Schema, Setting, setting_enum, setting_struct};

/// The behavior of the Event Hubs endpoint.
pub const EVENT_HUBS: Setting<EventHubsSettings> = Setting::new(
    "event-hubs",
    "partition keys of events, and headers for Kafka consumers",
    EventHubsSettings::SCHEMA,
)
.with_remarks(
    "A new hub has partitionKeyHash set to azure. A change moves most keys to another partition, so let \
             consumers catch up first if the order within a key matters.",
)
.with_example(r#"{ "partitionKeyHash": "azure" }"#)
.in_new_hubs(r#"{"partitionKeyHash":"azure"}"#);

setting_struct! {
    /// The value of [`EVENT_HUBS`].
    #[non_exhaustive]
    pub struct EventHubsSettings {
        /// How a partition key selects a partition.
        pub partition_key_hash: KeyHash => KeyHash::SCHEMA,
        /// Whether Kafka consumers get the headers of device messages AMQP-encoded, as from Azure Event Hubs, instead of as
        /// UTF-8 text.
        pub amqp_headers: bool => Schema::BOOLEAN,
    }
}

setting_enum! {
    /// How a partition key selects a partition.
    pub enum KeyHash {
        /// The hash that places devices.
        DeviceId,
        /// The hash of Azure Event Hubs, which the buffered producers of its SDKs also compute.
        Azure,
    }
}

impl KeyHash {
    /// The partition of `key` among `partitions`.
    pub fn partition(self, key: &str, partitions: u32) -> PartitionId {
        match self {
            KeyHash::DeviceId => partition_of_key(key.as_bytes(), partitions),
            KeyHash::Azure => PartitionId(azure_partition(key, partitions)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The partitions that the buffered producer of Azure.Messaging.EventHubs 5.12.2 selects.
    #[test]
    fn keys_go_where_buffered_producers_send_them() {
        let numbers = [[0, 3, 10, 13], [1, 6, 7, 8], [9, 12, 16, 29], [2, 4, 5, 14]];
        for (partition, numbers) in (0..).zip(numbers) {
            for number in numbers {
                assert_eq!(KeyHash::Azure.partition(&format!("machine-{number}"), 4), PartitionId(partition));
            }
        }
    }

    #[test]
    fn only_new_hubs_hash_like_azure() {
        let hash = |stored: &str| EVENT_HUBS.decode(stored.as_bytes()).unwrap().partition_key_hash;
        assert_eq!(hash(EVENT_HUBS.initial_value().unwrap()), KeyHash::Azure);
        assert_eq!(hash(""), KeyHash::DeviceId);
    }
}
