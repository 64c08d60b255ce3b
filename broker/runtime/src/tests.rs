//! Tests of the runtime on the in-memory hub, with tokio's paused clock.

mod audit;
mod commit;
mod consumer_groups;
mod discards;
mod documents;
mod example;
mod follower;
mod holds;
mod lag;
mod leader;
mod outbound;
mod page;
mod rpc;
mod trouble;

use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::{EventRow, endpoints};
use fleetline_hub::memory::{MemoryHub, MemoryOptions};
use fleetline_types::PartitionId;

const PARTITION: PartitionId = PartitionId(0);

/// Three nodes, two partitions of devices and one of topics. Node 1 leads all partitions.
fn hub() -> Arc<MemoryHub> {
    MemoryHub::new(MemoryOptions { nodes: 3, partitions: 2, topics: 1, ..MemoryOptions::default() })
}

/// Stores one batch with a record for each body.
fn append(hub: &MemoryHub, device: &str, bodies: &[&'static str]) {
    let record = |body: &&'static str| EventRow {
        device: device.into(),
        endpoints: endpoints::TELEMETRY,
        body: (*body).into(),
        ..EventRow::default()
    };
    hub.store_records(PARTITION, &bodies.iter().map(record).collect::<Vec<_>>());
}

/// Lets ten seconds pass on the paused clock, which moves only when all tasks wait.
async fn settle() {
    tokio::time::sleep(Duration::from_secs(10)).await;
}
