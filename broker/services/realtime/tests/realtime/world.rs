//! A cluster in memory whose nodes run the SignalR service.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
use fleetline_hub::memory::{MemoryHub, MemoryNode, MemoryOptions};
use fleetline_iothub::bag::SystemProperty;
use fleetline_realtime::{Realtime, RealtimeOptions};
use fleetline_types::{NodeId, Offset, PartitionId};
use tokio::task::JoinHandle;

pub const PARTITIONS: u32 = 8;
pub const ENDPOINT: &str = "https://hub.test";
/// The consumer group of bridges.
const GROUP: &str = "$bridges";

/// The state that all nodes share.
pub struct World {
    pub hub: Arc<MemoryHub>,
}

impl World {
    /// A world whose partitions are led by node 1.
    pub fn new() -> Arc<World> {
        let options =
            MemoryOptions { partitions: PARTITIONS, nodes: 0, time_flows: false, ..MemoryOptions::default() };
        Arc::new(World { hub: MemoryHub::new(options) })
    }

    /// Starts a node and its SignalR service.
    pub async fn start(&self, node: u64, options: RealtimeOptions) -> Node {
        self.hub.start(node);
        let cluster = self.hub.node(node);
        let service = Realtime::new(cluster.clone(), options);
        let running = tokio::spawn(service.clone().run());
        while service.connection_string().is_none() {
            tokio::task::yield_now().await;
        }
        Node { service, cluster, running }
    }

    /// Starts nodes 1 to `count`; leaders go round.
    pub async fn cluster(count: u64) -> (Arc<World>, Vec<Node>) {
        let world = World::new();
        let mut nodes = Vec::new();
        for node in 1..=count {
            nodes.push(world.start(node, RealtimeOptions::new(ENDPOINT)).await);
        }
        for partition in 0..PARTITIONS {
            world.lead(PartitionId(partition), Some(1 + u64::from(partition) % count));
        }
        (world, nodes)
    }

    /// Makes a node the leader of a partition, in a new term.
    pub fn lead(&self, partition: PartitionId, node: Option<u64>) {
        self.hub.lead(partition, node);
    }

    /// The node is gone: nobody can call it, and it can call nobody.
    pub fn lose(&self, node: u64) {
        self.hub.lose(node);
    }

    /// The node doesn't answer calls any more.
    pub fn stall(&self, node: u64) {
        self.hub.stall(node);
    }

    /// The node answers again.
    pub fn resume(&self, node: u64) {
        self.hub.resume(node);
    }

    /// Cuts or restores the link between two nodes.
    pub fn link(&self, a: u64, b: u64, is_up: bool) {
        self.hub.link(a, b, is_up);
    }

    /// How many calls went from one node to another.
    pub fn calls(&self) -> u64 {
        self.hub.counts.service_calls.load(Ordering::Relaxed)
    }

    /// Puts a setting as an operator does.
    pub fn set(&self, name: &str, value: impl Into<Bytes>) {
        self.hub.put(name, value);
    }

    /// Moves the wall clock.
    pub fn pass(&self, time: Duration) {
        self.hub.advance(time.as_millis() as u64);
    }

    pub fn now_secs(&self) -> u64 {
        self.hub.now_ms() / 1_000
    }

    /// Waits until a node reads a partition's stream.
    pub async fn reads(&self, node: u64, partition: u32) {
        let place = (NodeId(node), PartitionId(partition));
        let mut reading = self.hub.counts.reading.subscribe();
        reading.wait_for(|reading| reading.contains(&place)).await.expect("the world is there");
    }

    /// Waits until it is noted that a partition was read up to here.
    pub async fn noted(&self, partition: u32, next: u64) {
        let mut steps = self.hub.steps.subscribe();
        let noted = || self.hub.streams(PartitionId(partition)).checkpoint(GROUP).expect("rows").next;
        while noted() != Some(Offset(next)) {
            steps.changed().await.expect("the world is there");
        }
    }

    /// Appends one record to a partition's stream.
    /// Of a device, unless it says something else.
    pub fn append(&self, partition: u32, record: &RecordRef<'_>) {
        let mut builder = BatchBuilder::default();
        let stamp = [(SystemProperty::ConnectionAuthMethod.number(), &b"s"[..])];
        let system = if record.system.is_empty() { &stamp } else { record.system };
        builder.push(&RecordRef { system, ..*record }).expect("record");
        let batch = builder.finish(Producer::default(), Compression::None).expect("batch");
        self.hub.store(PartitionId(partition), batch).expect("stored");
    }
}

/// A node of the world.
pub struct Node {
    pub service: Arc<Realtime>,
    pub cluster: Arc<MemoryNode>,
    running: JoinHandle<()>,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.running.abort();
    }
}
