//! Checks the replicas of all nodes while a run goes on.

use std::rc::Rc;
use std::time::Duration;

use tokio::time::sleep;

use super::Cluster;
use crate::node::Running;

/// Checks until the faults end that no log has dropped entries whose effects aren't flushed.
pub(crate) async fn check_flushes(cluster: Rc<Cluster>) {
    while !cluster.stop.get() {
        // A log with damaged entries never counts as complete, so damaged disks are skipped.
        for node in cluster.nodes.iter().filter(|node| !node.is_failing() && !node.disk_damaged.get()) {
            let Some(running) = node.running() else { continue };
            for replica in running.partitions() {
                let partition = replica.id();
                if !running.survives_crash(partition) {
                    let node = node.id;
                    cluster.watch.fail(format!("P1: a crash of {node} would lose its state of {partition}"));
                }
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Checks that a replica stops only if its disk has failed. A replica with damaged rows is stopped and rebuilt without
/// a restart of its node.
pub(crate) async fn check_running(cluster: Rc<Cluster>) {
    loop {
        for node in cluster.nodes.iter().filter(|node| !node.is_failing()) {
            let Some(running) = node.running() else { continue };
            Running::end_unreadable(&running, cluster.options.partitions).await;
            for partition in running.partitions() {
                if let Some(why) = partition.group().why_stopped() {
                    let node = node.id;
                    let partition = partition.id();
                    cluster
                        .watch
                        .fail(format!("P17: the replica of {partition} on {node} has stopped: {why}"));
                }
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
}
