//! The check after the faults that the replicas of each partition reach the same entry, and have the same rows there.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fleetline_log::NodeLog;
use fleetline_state::KeyKind;
use fleetline_types::{GroupId, PartitionId};
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;

/// All replicas must converge within this time.
const CONVERGENCE: Duration = Duration::from_secs(120);

/// Waits until all replicas of each partition have the same contents, and none has amnesia.
pub(crate) async fn wait(cluster: &Cluster) -> Result<(), String> {
    let deadline = Instant::now() + CONVERGENCE;
    for partition in cluster.partitions() {
        while let Err(divergence) = check(cluster, partition) {
            if Instant::now() > deadline {
                return Err(format!("liveness: two minutes after the last fault {divergence}"));
            }
            sleep(Duration::from_millis(100)).await;
        }
    }
    Ok(())
}

/// Returns an error unless the replicas end at the same entry. If they do, different rows are a violation.
fn check(cluster: &Cluster, partition: PartitionId) -> Result<(), String> {
    let mut ends = BTreeMap::new();
    let group = GroupId::of_partition(partition);
    for node_index in cluster.members(partition) {
        let running = cluster.node(node_index).running().ok_or("a node doesn't run")?;
        let replica = running.partition(partition).ok_or("a node has no replica")?;
        if running.log.state(group).amnesia {
            return Err(format!("{partition} on node {} isn't refilled", node_index + 1));
        }
        ends.insert(node_index, (replica.head(), replica.group().status().applied));
    }
    let first = ends.values().next();
    if ends.values().any(|end| Some(end) != first) {
        return Err(format!("replicas of {partition} end at {ends:?}"));
    }
    let mut node_indexes = ends.keys().copied();
    let one = node_indexes.next().unwrap_or_default();
    for other in node_indexes {
        if let Some(row) = difference(cluster, group, one, other) {
            cluster.watch.fail(format!("P3: nodes {} and {} differ in {row}", one + 1, other + 1));
        }
    }
    Ok(())
}

/// The first row of a group that differs between two nodes. The stream's index is skipped, because its rows depend
/// on each replica's batching.
fn difference(cluster: &Cluster, group: GroupId, one: u64, other: u64) -> Option<String> {
    let rows = |node_index: u64| -> BTreeMap<_, _> {
        let rows = cluster.node(node_index).running().map(|running| running.store.rows());
        let own = rows.unwrap_or_default().into_iter();
        own.filter(|(row, _)| row.group == group && row.kind != KeyKind::StreamIndex).collect()
    };
    let one = rows(one);
    let other = rows(other);
    let keys: BTreeSet<_> = one.keys().chain(other.keys()).collect();
    let differs = keys.into_iter().find(|key| one.get(*key) != other.get(*key));
    differs.map(|key| format!("{key:?}: {:?}, {:?}", one.get(key), other.get(key)))
}
