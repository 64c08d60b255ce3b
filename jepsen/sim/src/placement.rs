//! Replica moves. A partition changes to another set of nodes in the same steps as on real nodes, and the removed
//! replicas are deleted.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use fleetline_raft_group::GroupStatus;
use fleetline_types::{GroupId, NodeId, PartitionId, situation};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Cluster;
use crate::node::Running;

/// The timeout of a step, after which the group is examined again.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// A learner that lags by at most this many entries may become a voter.
const BEHIND_MAX: u64 = 16;

/// Starts to move the replicas of all partitions.
pub(crate) fn start(cluster: &Rc<Cluster>) -> Vec<JoinHandle<()>> {
    cluster.partitions().map(|partition| tokio::task::spawn_local(run(cluster.clone(), partition))).collect()
}

async fn run(cluster: Rc<Cluster>, partition: PartitionId) {
    let mut rng = cluster.rng(8000 + u64::from(partition.0));
    while !cluster.stop.get() {
        sleep(Duration::from_millis(500 + rng.below(5000))).await;
        // Replace a replica, or only remove or add a replica.
        let mut nodes = cluster.placement.borrow()[&partition].clone();
        let some = |of: Vec<NodeId>, draw: u64| of.get((draw % of.len().max(1) as u64) as usize).copied();
        let others = cluster.nodes.iter().map(|node| node.id).filter(|node| !nodes.contains(node)).collect();
        let joining = some(others, rng.next());
        if rng.below(4) > 0 && (nodes.len() > 3 || joining.is_some()) {
            let leaving = some(nodes.iter().copied().collect(), rng.next());
            nodes.retain(|node| Some(*node) != leaving);
        }
        let grows = nodes.len() < 3 || rng.below(4) > 0;
        nodes.extend(joining.filter(|_| grows));
        cluster.note(("move", partition, &nodes));
        cluster.placement.borrow_mut().insert(partition, nodes);
        while !cluster.stop.get() && !step(&cluster, partition).await {
            sleep(Duration::from_millis(100 + rng.below(400))).await;
        }
    }
}

/// Moves a partition to its target nodes. Call it after the faults have ended.
pub(crate) async fn settle(cluster: &Cluster, partition: PartitionId) -> Result<(), String> {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !step(cluster, partition).await {
        if Instant::now() > deadline {
            let wanted = cluster.placement.borrow()[&partition].clone();
            let status_now =
                cluster.leader(partition).and_then(|node_index| cluster.replica(node_index, partition));
            let status_now = status_now.map(|replica| replica.group().status());
            return Err(format!(
                "liveness: {partition} doesn't reach the placement {wanted:?}, it is {status_now:?}"
            ));
        }
        sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}

/// Performs one step of a move. Returns whether the partition has reached its target nodes.
async fn step(cluster: &Cluster, partition: PartitionId) -> bool {
    let wanted = cluster.placement.borrow()[&partition].clone();
    let Some(leader) =
        cluster.leader(partition).and_then(|node_index| cluster.replica(node_index, partition))
    else {
        return false;
    };
    let group = leader.group();
    let status = group.status();
    let members: BTreeSet<NodeId> = status.voters.union(&status.learners).copied().collect();
    // Delete removed replicas first, because other replicas may wait for their space on a full disk.
    for node in cluster.nodes.iter().filter(|node| !wanted.contains(&node.id) && !members.contains(&node.id))
    {
        retire(cluster, partition, node.id, &members).await;
    }
    if let Some(joining) = wanted.difference(&members).next() {
        let Some(running) = cluster.node(joining.0 - 1).running() else { return false };
        if let Err(error) = Running::start_replica(&running, partition, cluster.options.partitions).await
            && running.log.is_alive()
            && !cluster.node(joining.0 - 1).is_failing()
        {
            cluster.watch.fail(format!("P17: {joining} can't start a replica of {partition}: {error}"));
        }
        // The outcome may be unknown. The next step examines the group again.
        let _done_or_not = timeout(STEP_TIMEOUT, group.add_learner(*joining)).await;
        return false;
    }
    if status.joint || status.voters != wanted {
        if wanted.difference(&status.voters).all(|node| has_caught_up(&status, *node)) {
            situation("the voters of a partition change");
            let _done_or_not = timeout(STEP_TIMEOUT, group.change_voters(&wanted)).await;
        }
        return false;
    }
    if !status.learners.is_empty() {
        let _done_or_not = timeout(STEP_TIMEOUT, group.remove_learners(&status.learners)).await;
        return false;
    }
    true
}

fn has_caught_up(status: &GroupStatus, node: NodeId) -> bool {
    let last = status.last.map_or(0, |index| index.0);
    let matched = status.replicas.iter().find(|lag| lag.node == node).and_then(|lag| lag.matched);
    matched.is_some_and(|matched| last.saturating_sub(matched.0) <= BEHIND_MAX)
}

/// Stops a replica, and deletes it if its group confirms that it is no longer a member.
pub(crate) async fn retire(
    cluster: &Cluster,
    partition: PartitionId,
    node: NodeId,
    members: &BTreeSet<NodeId>,
) {
    let Some(running) = cluster.node(node.0 - 1).running() else { return };
    let Some(replica) = running.withdraw(partition) else { return };
    let group = GroupId::of_partition(partition);
    running.driver.stop_group(group).await;
    let confirmed = running.driver.confirm(group, members, STEP_TIMEOUT).await;
    let removed = match confirmed {
        Ok(confirmed) if !confirmed.has_member(node) => {
            match timeout(STEP_TIMEOUT, replica.group().remove()).await {
                Ok(removed) => {
                    situation("a replica that has left is deleted");
                    removed.map_err(|error| error.to_string())
                }
                // The node has died, or its disk is stalled. The next start completes the deletion.
                Err(_) => return,
            }
        }
        _ => Running::start_replica(&running, partition, cluster.options.partitions).await,
    };
    if let Err(error) = removed
        && running.log.is_alive()
        && !cluster.node(node.0 - 1).is_failing()
    {
        cluster.watch.fail(format!("P17: {node} can't delete its replica of {partition}: {error}"));
    }
}
