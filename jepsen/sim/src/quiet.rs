//! A last phase in which no device sends, while a workflow keeps storing its ticks. These entries hold no records, and
//! every replica must still free them. Otherwise a schedule would fill the disk.

use std::time::Duration;

use fleetline_log::NodeLog;
use fleetline_partition::RetentionPolicy;
use fleetline_runs::{RunCommit, TriggerState};
use fleetline_types::{GroupId, LogIndex, PartitionId};
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;

/// Together, the ticks are about twice as large as the end of a log that never expires.
const TICKS: usize = 32;
const TICK_BYTES: usize = 4 << 10;
const POLICY: RetentionPolicy = RetentionPolicy { time: Duration::from_secs(12 * 3600), bytes: 1 };
const TIME_LIMIT: Duration = Duration::from_secs(120);
const PAUSE: Duration = Duration::from_millis(200);

/// `members` are the node indexes of the partition's replicas.
pub(crate) async fn run(cluster: &Cluster, partition: PartitionId, members: &[u64]) -> Result<(), String> {
    let first_tick = timeout(TIME_LIMIT, store_ticks(cluster, partition))
        .await
        .map_err(|_| format!("liveness: {partition} doesn't store the ticks of a workflow"))?;
    let freed = async {
        loop {
            let mut is_freed = true;
            for node_index in members {
                is_freed &= retain(cluster, *node_index, partition).await > Some(first_tick);
            }
            if is_freed {
                return;
            }
            sleep(PAUSE).await;
        }
    };
    timeout(TIME_LIMIT, freed).await.map_err(|_| {
        format!("P19: a replica of the quiet partition {partition} keeps the expired entry {first_tick}")
    })?;
    let mut replicas = members.iter().filter_map(|node_index| cluster.replica(*node_index, partition));
    if replicas.any(|replica| replica.head().first_entry > first_tick) {
        return Err(format!("vacuous: the trim of {partition} alone has freed the ticks"));
    }
    Ok(())
}

/// Returns the entry of the first tick.
async fn store_ticks(cluster: &Cluster, partition: PartitionId) -> LogIndex {
    let mut entries = Vec::new();
    while entries.len() < TICKS {
        match tick(cluster, partition).await {
            Some(entry) => entries.push(entry),
            None => sleep(PAUSE).await,
        }
    }
    entries[0]
}

/// Returns `None` while the leader changes.
async fn tick(cluster: &Cluster, partition: PartitionId) -> Option<LogIndex> {
    let leader = cluster.replica(cluster.leader(partition)?, partition)?;
    let epoch = leader.commit_runs(&RunCommit::claim(leader.group().leader().1)).await.ok()?.epoch;
    let triggers = vec![TriggerState { workflow: "app/tick".to_owned(), state: vec![1; TICK_BYTES].into() }];
    leader.commit_runs(&RunCommit { epoch, number: 1, triggers, ..RunCommit::default() }).await.ok()?;
    leader.group().applied().borrow().map(|id| id.index)
}

/// Applies retention to one replica, and returns the first entry that its log keeps.
async fn retain(cluster: &Cluster, node_index: u64, partition: PartitionId) -> Option<LogIndex> {
    let running = cluster.node(node_index).running()?;
    let replica = running.partition(partition)?;
    replica.trim(POLICY).await.ok()?;
    running.driver.flush_state().await.ok()?;
    replica.release().await.ok()?;
    Some(running.log.state(GroupId::of_partition(partition)).first_retained)
}
