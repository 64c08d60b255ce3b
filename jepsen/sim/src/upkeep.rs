//! A node's background work besides consensus. It raises feature levels, flushes its state, writes checkpoints, expires silent
//! members, trims streams, and releases log entries.

use std::rc::Rc;
use std::time::Duration;

use fleetline_partition::{Partition, RetentionPolicy};
use fleetline_types::{FEATURE_LEVEL, situation};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::node::Running;
use crate::stream::StreamClients;

/// A retention time that never expires, so that only the byte limit trims. It is longer than any run, and shorter than
/// the errors of wrong clocks.
pub(crate) const FOR_EVER: Duration = Duration::from_secs(12 * 60 * 60);
/// The timeout of each background operation, which is retried in a later round.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);

/// Starts the upkeep of all nodes.
pub(crate) fn start(cluster: &Rc<Cluster>, streams: &[StreamClients]) -> Vec<JoinHandle<()>> {
    let run_node_upkeep =
        |node_index| tokio::task::spawn_local(run_node_upkeep(cluster.clone(), streams.to_vec(), node_index));
    (0..cluster.count()).map(run_node_upkeep).collect()
}

async fn run_node_upkeep(cluster: Rc<Cluster>, streams: Vec<StreamClients>, node_index: u64) {
    let mut rng = cluster.rng(7000 + node_index);
    while !cluster.stop.get() {
        sleep(Duration::from_millis(200 + rng.below(1500))).await;
        let Some(running) = cluster.node(node_index).running() else { continue };
        cluster.node(node_index).record_log_initialized();
        for partition in running.partitions() {
            if partition.group().is_leader() {
                let _done_or_not = timeout(RELEASE_TIMEOUT, partition.follow_level(FEATURE_LEVEL)).await;
            }
            // If this fails, the next round removes the expired members.
            let _done_or_not = timeout(RELEASE_TIMEOUT, partition.expire_members()).await;
        }
        if rng.below(2) > 0 {
            continue;
        }
        // Flushes and releases happen at separate times, as on a real node. So released entries must be covered by an
        // earlier flush.
        if rng.below(2) == 0 {
            // A disk that fails stops the node.
            let _done_or_not = running.driver.flush_state().await;
            running.log.checkpoint_if_due();
        } else if cluster.options.retention_bytes > 0 {
            for clients in &streams {
                retain(&cluster, clients, node_index, &running).await;
            }
        } else if cluster.options.jumps {
            for partition in running.partitions() {
                check_nothing_expires(&cluster, &partition).await;
            }
        }
    }
}

/// Checks that retention by time trims nothing. The retention time hasn't passed, whatever the clocks show.
async fn check_nothing_expires(cluster: &Cluster, partition: &Partition) {
    let policy = RetentionPolicy { time: FOR_EVER, bytes: u64::MAX };
    let start = partition.head().start;
    let _done_or_not = timeout(RELEASE_TIMEOUT, partition.trim(policy)).await;
    if partition.head().start > start {
        cluster
            .watch
            .fail(format!("P1: a clock has trimmed the stream of {} from {start} on", partition.id()));
    }
}

async fn retain(cluster: &Cluster, clients: &StreamClients, node_index: u64, running: &Running) {
    let Some(partition) = running.partition(clients.partition) else { return };
    if partition.group().is_leader() {
        match clients.archive_records(node_index).await {
            Ok(()) => {
                let bytes = if cluster.minimal_retention.get() { 1 } else { cluster.options.retention_bytes };
                let policy = RetentionPolicy { time: FOR_EVER, bytes };
                let start = partition.head().start;
                // After a change of leader, the next leader trims.
                let _done_or_not = timeout(RELEASE_TIMEOUT, partition.trim(policy)).await;
                if partition.head().start > start {
                    situation("a stream is trimmed");
                }
            }
            Err(broken) if broken.starts_with('P') => cluster.watch.fail(broken),
            Err(_) => {}
        }
    }
    match timeout(RELEASE_TIMEOUT, partition.release()).await {
        Ok(Ok(())) => {}
        Ok(Err(_)) => situation("a log isn't released"),
        Err(_) => situation("a log isn't released in time"),
    }
}
