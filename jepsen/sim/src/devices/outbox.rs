//! A leader's background work: events of the outbox become records, and commands that are too old end. Here every node
//! that believes that it leads does it, at once if two do; the log decides.

use std::time::Duration;

use fleetline_devices::{ExpireCommands, Op};
use fleetline_hub::devices::outbox::events_batch;
use fleetline_partition::Partition;
use tokio::time::{Instant, sleep, timeout};

use super::{Clients, REQUEST_TIMEOUT};

/// Events in one append: few, so that an outbox takes several.
const EVENTS_MAX: u64 = 5;
/// In the end.
const FINAL_EVENTS_MAX: usize = 100;
/// In so long an outbox is empty, once faults are over.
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
        // Whether it was stored shows in the outbox.
        let _unknown_or_not = timeout(REQUEST_TIMEOUT, partition.append(batch)).await;
    }
}

impl Clients {
    /// All events become records, now that faults are over.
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
