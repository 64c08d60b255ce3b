//! The partitions of named streams in the in-memory hub. They appear and disappear with each change of the catalog.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use bytes::Bytes;
use fleetline_streams::StreamCommand;
use fleetline_types::streams::{CATALOG_SETTING, NamedStream, StreamCatalog, StreamRetention};
use fleetline_types::{NodeId, Offset, PartitionId, Term};
use parking_lot::Mutex;

use super::MemoryHub;
use super::partition::Partition;
use crate::named_streams::first_offset;

/// The number of streams that an in-memory hub can create during its life.
const STREAMS_MAX: usize = 1024;

/// The partitions of all named streams.
pub(super) struct StreamPartitions {
    /// By stream number. The partitions of a deleted stream stay allocated, because callers hold references to them.
    created: Vec<OnceLock<Vec<Partition>>>,
    /// The leader and term of each partition of an existing stream.
    pub(super) leaders: Mutex<BTreeMap<PartitionId, (Option<NodeId>, Term)>>,
}

impl StreamPartitions {
    pub(super) fn new() -> StreamPartitions {
        let created = std::iter::repeat_with(OnceLock::new).take(STREAMS_MAX).collect();
        StreamPartitions { created, leaders: Mutex::default() }
    }

    /// A partition of an existing stream.
    pub(super) fn get(&self, id: PartitionId) -> Option<&Partition> {
        let stream = self.created.get(id.stream_number()? as usize)?.get()?;
        stream.get(id.index() as usize).filter(|_| self.leaders.lock().contains_key(&id))
    }
}

impl MemoryHub {
    /// Creates the partitions of new streams, led by the first live node, and hides those of deleted streams.
    pub(super) fn follow_catalog(&self, catalog: &StreamCatalog) {
        for stream in catalog.iter() {
            let slot = self.named.created.get(stream.number as usize).expect("a test creates fewer streams");
            slot.get_or_init(|| self.new_partitions(catalog, stream));
        }
        let leader = self.nodes.lock().alive.first().copied();
        let mut leaders = self.named.leaders.lock();
        leaders.retain(|id, _| catalog.of_partition(*id).is_some());
        for id in catalog.partitions() {
            leaders.entry(id).or_insert((leader, Term(1)));
        }
    }

    fn new_partitions(&self, catalog: &StreamCatalog, stream: &NamedStream) -> Vec<Partition> {
        let new = |id| {
            let partition = Partition::new(id, self.count, &self.steps);
            let first = first_offset(catalog, id);
            if first > Offset(0) {
                partition
                    .stream(&StreamCommand::StartAt { first }, Bytes::new())
                    .expect("the partition is empty");
            }
            partition
        };
        stream.partition_ids().map(new).collect()
    }

    /// Compacts all records of a partition, whatever its stream's policy is.
    pub fn compact(&self, partition: PartitionId) {
        self.existing(partition).compact().expect("the partition can be compacted");
    }

    /// Creates a named stream with the hub's retention, as an operator does.
    pub fn create_stream(&self, name: &str, partitions: u32) -> NamedStream {
        let mut catalog = self.control.lock().streams();
        let stream = catalog.add(name, partitions, StreamRetention::default()).expect("the stream is valid");
        self.put(CATALOG_SETTING, catalog.encode());
        stream
    }
}
