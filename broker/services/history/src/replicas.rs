//! This node's replicas, as the index and queries read them. The node implements the interface.

use std::ops::Range;

use async_trait::async_trait;
use fleetline_hub::stream::{HubError, ReadReply};
use fleetline_types::{Gaps, Offset, PartitionId};

/// The replica of a partition of devices or MQTT topics, at one moment.
#[derive(Clone, Debug)]
pub struct Replica {
    /// Its partition.
    pub partition: PartitionId,
    /// The offsets from the first retained record to the end of the applied records.
    pub retained: Range<u64>,
    /// The offsets that restores and recoveries have left unused.
    pub gaps: Gaps,
}

impl Replica {
    /// The number of records in a range of offsets.
    pub(crate) fn count(&self, range: Range<u64>) -> u64 {
        self.gaps.count(Offset(range.start)..Offset(range.end))
    }
}

/// The replicas on this node.
#[async_trait]
pub trait Replicas: Send + Sync + 'static {
    /// The replicas of partitions of devices and MQTT topics. It answers from memory.
    fn list(&self) -> Vec<Replica>;

    /// Reads batches from the local replica. It neither waits for new records nor asks another node.
    ///
    /// # Errors
    /// Those of [`Hub::read`](fleetline_hub::stream::Hub::read).
    async fn read(&self, partition: PartitionId, from: Offset, max_bytes: u64)
    -> Result<ReadReply, HubError>;

    /// Reads the batch of each offset from the local replica, with one reply for each. It stops once it has `max_bytes`, and before
    /// any offset whose record it can't read. Without a replica, the result is empty.
    async fn read_each(&self, partition: PartitionId, offsets: Vec<Offset>, max_bytes: u64)
    -> Vec<ReadReply>;
}
