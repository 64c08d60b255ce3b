//! The stream that a [`Client`](crate::Client) works on: the device stream, or a named stream.
//!
//! Connections and cached leaders are shared by all scopes of a client. Only this module knows how the kinds of streams
//! differ.

use std::sync::Arc;

use fleetline_types::key_hash::azure_partition;
use fleetline_types::streams::{NamedStream, STREAM_PARTITIONS_MAX};
use fleetline_types::{PartitionId, partition_of_key};

use crate::cluster::Cluster;

/// A stream.
#[derive(Clone, Debug)]
pub(crate) enum Scope {
    Devices,
    Named(Arc<NamedStream>),
}

impl Scope {
    /// The stream's partitions, in order.
    pub(crate) fn partitions(&self, cluster: &Cluster) -> Vec<PartitionId> {
        match self {
            Scope::Devices => (0..cluster.partitions().max(1)).map(PartitionId).collect(),
            Scope::Named(stream) => stream.partition_ids().collect(),
        }
    }

    /// The ID of a partition that the application has given by its ID or by its index in the stream.
    pub(crate) fn resolve(&self, partition: PartitionId) -> PartitionId {
        match self {
            Scope::Named(stream) if partition.0 < STREAM_PARTITIONS_MAX => {
                PartitionId::of_stream(stream.number, partition.0)
            }
            _ => partition,
        }
    }

    /// The partition of a key. Named streams use the hash of Event Hubs clients, so that a key has one partition for both.
    pub(crate) fn partition_of(&self, key: &str, partitions: u32) -> PartitionId {
        match self {
            Scope::Devices => partition_of_key(key.as_bytes(), partitions),
            Scope::Named(stream) => PartitionId::of_stream(stream.number, azure_partition(key, partitions)),
        }
    }

    /// The name of a consumer group at its coordinator. Claims and checkpoints use the plain name.
    pub(crate) fn coordinated_group(&self, group: &str) -> String {
        match self {
            Scope::Devices => group.to_owned(),
            Scope::Named(stream) => stream.group_name(group),
        }
    }
}
