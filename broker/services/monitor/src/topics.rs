//! Where the alarms of MQTT topics live.
//!
//! Each topic partition has its own monitor. It runs on the leader of a device partition, its *home*, and stores its documents and
//! events there, because the readers of alarm events follow the device stream. A topic stands in for a device under an ID that no
//! device can have.

use fleetline_hub::cluster::Cluster;
use fleetline_topics::partitioning::PARTITIONS_SETTING;
use fleetline_types::PartitionId;

/// No device ID has a slash.
pub(crate) const ID_PREFIX: &str = "mqtt/";
/// Rules skip longer topics, because the ID is the key of events.
pub(crate) const TOPIC_BYTES_MAX: usize = 400;

/// The topic that an ID stands for, or `None` for the ID of a device.
pub(crate) fn topic_of(id: &str) -> Option<&str> {
    id.strip_prefix(ID_PREFIX)
}

/// The topic partitions that have monitors.
pub(crate) fn partitions(cluster: &dyn Cluster) -> impl Iterator<Item = PartitionId> + use<> {
    let setting = cluster.setting(PARTITIONS_SETTING).value;
    let count = str::from_utf8(&setting).ok().and_then(|text| text.parse().ok());
    (0..count.unwrap_or(0)).map(PartitionId::of_topics)
}

/// The device partition that has the documents of this partition's monitor.
pub(crate) fn home_of(partition: PartitionId, device_partitions: u32) -> PartitionId {
    partition.number_of_topics().map_or(partition, |number| PartitionId(number % device_partitions.max(1)))
}
