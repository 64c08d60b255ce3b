//! Batches telemetry into the stream, with one open batch per partition.
//!
//! Front ends push records. While a partition's batches are in flight, its next batch fills. One task per partition
//! sends the batches in order, and acknowledges each connection's records once a quorum has stored them. Where it
//! pays, a batch lingers for the records that the previous acknowledgements trigger ([`fleetline_types::batch_delay`]).
//!
//! **Order and duplicates.** The task is an idempotent producer: its batches have sequence numbers, so a repeated
//! batch is stored once. When a batch fails, the task waits for the later batches, and then resends everything that
//! isn't stored, in order.
//!
//! **Fences.** A batch carries the number of the last fence that this gateway has applied. A batch that a newer fence
//! refuses is rebuilt without the records of ended sessions.
//!
//! **Limits.** Each partition has an open batch of [`IngestOptions::batch_bytes`], and a window of batches in flight.
//! When the open batch is full, the front end stops reading its socket until there is room. Devices then share the
//! batches evenly (`fair_queue`).

mod pipeline;
mod rebuild;

use std::sync::Arc;

use fleetline_batch::{PushError, RecordRef};
use fleetline_types::PartitionId;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::connections::{Connections, Link};
use super::hub::DeviceHub;
use pipeline::Pipeline;

/// The limits of the ingest.
#[derive(Clone, Copy, Debug)]
pub struct IngestOptions {
    /// The size of a batch. The largest message with its properties must fit.
    pub batch_bytes: usize,
    /// The maximum number of batches in flight per partition.
    pub window: usize,
    /// The size at which a batch is sent although others are in flight. A batch costs the replicas about as much as a
    /// thousand records.
    pub follow_bytes: usize,
}

impl Default for IngestOptions {
    fn default() -> IngestOptions {
        IngestOptions { batch_bytes: 512 << 10, window: 4, follow_bytes: 64 << 10 }
    }
}

/// The result of pushing a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Pushed {
    /// The record is in flight. The link's `acked` will reach its number.
    Taken,
    /// The batch is full, or the device has reached a rate limit. Wait for [`Ingest::room_for`], and push again.
    Full,
    /// The session has ended.
    Over,
    /// No batch can hold it.
    Refused(PushError),
}

/// The ingest pipelines for the partitions of devices, or for those of MQTT topics.
pub struct Ingest {
    first: PartitionId,
    pipelines: Vec<Arc<Pipeline>>,
}

impl Ingest {
    /// Starts one task per device partition. Dropping the returned set stops them.
    pub fn start(
        hub: &Arc<dyn DeviceHub>,
        connections: &Arc<Connections>,
        options: IngestOptions,
    ) -> (Arc<Ingest>, JoinSet<()>) {
        let (ingest, mut tasks) = Ingest::into(PartitionId(0), hub.partitions(), hub, connections, options);
        tasks.spawn(connections.limiter().clone().follow(hub.clone()));
        (ingest, tasks)
    }

    /// Starts the tasks for `count` partitions from `first` on. MQTT topics use this.
    pub fn into(
        first: PartitionId,
        count: u32,
        hub: &Arc<dyn DeviceHub>,
        connections: &Arc<Connections>,
        options: IngestOptions,
    ) -> (Arc<Ingest>, JoinSet<()>) {
        let mut tasks = JoinSet::new();
        let pipelines = (first.0..first.0 + count).map(|partition| {
            let pipeline = Pipeline::new(PartitionId(partition), hub.clone(), connections.clone(), options);
            tasks.spawn(pipeline.clone().run());
            pipeline
        });
        let ingest = Arc::new(Ingest { first, pipelines: pipelines.collect() });
        (ingest, tasks)
    }

    fn pipeline(&self, partition: PartitionId) -> &Pipeline {
        &self.pipelines[(partition.0 - self.first.0) as usize]
    }

    /// Adds a record to the partition's open batch. `number` counts the link's records from 1.
    pub fn push(
        &self,
        partition: PartitionId,
        link: &Arc<Link>,
        number: u64,
        record: &RecordRef<'_>,
    ) -> Pushed {
        self.pipeline(partition).push(link, number, record)
    }

    /// Whether the partition's open batch waits to be taken.
    pub fn has_waiting(&self, partition: PartitionId) -> bool {
        self.pipeline(partition).has_waiting()
    }

    /// Waits until the partition's open batch has been taken once.
    pub async fn room(&self, partition: PartitionId) {
        self.pipeline(partition).room().await;
    }

    /// Returns a future that completes when a refused record of this link can be pushed again, or `None` if it can be
    /// pushed now.
    pub fn room_for(self: &Arc<Self>, partition: PartitionId, link: &Link) -> Option<BoxFuture<'static, ()>> {
        if let Some(pause) = link.pause() {
            return Some(sleep(pause.time).boxed());
        }
        let ingest = self.clone();
        let mut room = async move { ingest.room(partition).await }.boxed();
        // After its first poll, the future sees every batch that is taken.
        if (&mut room).now_or_never().is_some() || !self.has_waiting(partition) {
            return None;
        }
        Some(room)
    }

    /// Pushes a record as soon as there is room.
    pub async fn push_when_possible(
        &self,
        partition: PartitionId,
        link: &Arc<Link>,
        number: u64,
        record: &RecordRef<'_>,
    ) -> Pushed {
        let pipeline = self.pipeline(partition);
        loop {
            let room = pipeline.room();
            tokio::pin!(room);
            match pipeline.push(link, number, record) {
                Pushed::Full => {}
                pushed => return pushed,
            }
            match link.pause() {
                Some(pause) => sleep(pause.time).await,
                None if pipeline.has_waiting() => room.await,
                None => {}
            }
        }
    }
}
