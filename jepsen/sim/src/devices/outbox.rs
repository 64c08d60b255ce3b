//! A leader's background work: it appends outbox events to the stream, and expires old commands. Every node that
//! considers itself the leader does this, so two nodes may do it concurrently. The log resolves the conflict.

use std::time::Duration;

use fleetline_devices::{ExpireCommands, Op};
use fleetline_hub::devices::outbox::events_batch;
use fleetline_partition::Partition;
use tokio::time::{Instant, sleep, timeout};

use super::{Clients, REQUEST_TIMEOUT};

/// The most events per append. The number is small, so that an outbox needs several appends.
const EVENTS_MAX: u64 = 5;
/// The most events per append when the outbox is drained at the end of a run.
const FINAL_EVENTS_MAX: usize = 100;
/// The outbox must be empty within this time after the last fault.
const OUTBOX_DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs until the run stops.
pub(super) async fn run(clients: Clients, number: u64) {
    let mut rng = clients.rng(2400 + number);
    while !clients.stopped() {
        if let Some(partition) = clients.any_replica(&mut rng) {
            append(&partition, 1 + rng.below(EVENTS_MAX) as usize).await;
        }
        if clients.devices() > 0 && rng.below(10) == 0 {
            let keys = (0..clients.devices()).map(Clients::key).collect();
            clients.change(&mut rng, Op::ExpireCommands(ExpireCommands { keys })).await;
        }
        sleep(Duration::from_millis(1 + rng.below(10))).await;
    }
}

async fn append(partition: &Partition, limit: usize) {
    if !partition.group().is_leader() {
        return;
    }
    let Ok((first, events)) = partition.devices().outbox(limit) else { return };
    if let Some(batch) = events_batch(first, &events) {
        // The next read of the outbox shows whether the batch was stored.
        let _unknown_or_not = timeout(REQUEST_TIMEOUT, partition.append(batch)).await;
    }
}

impl Clients {
    /// Appends all remaining events to the stream. Call it after the faults have ended.
    pub(crate) async fn empty_outbox(&self) -> Result<(), String> {
        let deadline = Instant::now() + OUTBOX_DRAIN_TIMEOUT;
        loop {
            let leader = self.cluster.leader(self.partition).and_then(|node_index| self.replica(node_index));
            if let Some(partition) = leader {
                append(&partition, FINAL_EVENTS_MAX).await;
                let waiting = partition.devices().outbox(1);
                if waiting.as_ref().is_ok_and(|(_, events)| events.is_empty()) {
                    return Ok(());
                }
                if Instant::now() > deadline {
                    let first = waiting.map(|(first, _)| first);
                    let partition = self.partition;
                    return Err(format!("liveness: event {first:?} of {partition} doesn't become a record"));
                }
            }
            sleep(Duration::from_millis(10)).await;
        }
    }
}
