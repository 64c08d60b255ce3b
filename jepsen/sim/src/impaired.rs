//! Directed runs in which one node half works or is removed. [`Impairment`] lists them. They have two checks of `make chaos`:
//!
//! - Availability: each partition acknowledges records within 15 s, at a leader that every running node reaches.
//! - Copies: no remaining node deletes a replica, because no other node could take it.
//!
//! Real parts: the choice of a successor (`leadership`), the transfer, Raft on the impaired node, and what `operator.rs` uses.
//!
//! Not here: a node's measurements and polls. The leaders are told of the fault after the time that those take.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fleetline_cluster::leadership::{Conditions, DiskCondition};
use fleetline_types::{NodeId, PartitionId, Term};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Cluster;
use crate::ledger::{self, LedgerClients};
use crate::node::{RESERVE_BYTES, SimNode};
use crate::operator;
use crate::options::{Impairment, Options};
use crate::report::Report;
use crate::stream::REQUEST_TIMEOUT;
use crate::watch::Watch;

const SERVED_WITHIN: Duration = Duration::from_secs(15);
/// Nodes need up to this long to notice a fault.
const NOTICED_AFTER: Duration = Duration::from_secs(5);
/// A fault has had an effect if it has stopped a partition for this long.
const OUTAGE_MIN: Duration = Duration::from_secs(2);
const FAULT_LASTS: Duration = Duration::from_secs(20);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

/// The report counts a fault only if it has interrupted the service, or has removed a node.
pub(crate) async fn run(options: &Options, watch: &Arc<Watch>, kind: Impairment) -> Result<Report, String> {
    let (cluster, clients) = ledger::start_hub(options, watch).await?;
    let mut rng = cluster.rng(99);
    sleep(Duration::from_millis(5000 + rng.below(3000))).await;
    let node_index = clients[0].leader()?.0;
    let node = cluster.node(node_index);
    let peer = cluster.node(node_index + 1 + rng.below(cluster.count() - 1)).id;
    let disks = cluster.nodes.iter().map(|node| (node.id, DiskCondition::default())).collect();
    let mut conditions = Conditions { disks, ..Conditions::default() };
    let disk = conditions.disks.entry(node.id).or_default();
    match kind {
        Impairment::StalledDisk => {
            node.stalled.store(true, Ordering::Relaxed);
            (disk.current_sync, disk.slowest_sync) = (NOTICED_AFTER, NOTICED_AFTER);
        }
        Impairment::FullDisk => {
            node.leave_free(RESERVE_BYTES)?;
            disk.is_full = true;
        }
        Impairment::CutLink => {
            cluster.network.cut_both(node.id, peer);
            conditions.cut_links.insert((node.id.min(peer), node.id.max(peer)));
        }
        Impairment::Removed => {
            operator::start_without_commands(&cluster);
            cluster.decommissioned.borrow_mut().insert(node.id);
            cluster.die(node_index, true, rng.next());
        }
    }
    let longest_outage = check_availability(&cluster, &clients, &conditions).await?;
    node.stalled.store(false, Ordering::Relaxed);
    node.disk.borrow().set_capacity(None);
    cluster.network.heal_all();
    if kind == Impairment::Removed {
        for partition in cluster.partitions() {
            operator::settle(&cluster, partition).await?;
        }
        sleep(REQUEST_TIMEOUT).await;
    }
    check_copies(&cluster)?;
    ledger::finish(&cluster, &clients).await?;
    let has_effect = kind == Impairment::Removed || longest_outage >= OUTAGE_MIN;
    Ok(LedgerClients::report(&clients, &cluster, has_effect.into()))
}

/// Lets the fault last while the leaders act on `conditions`. Returns the longest outage of a partition.
async fn check_availability(
    cluster: &Cluster,
    clients: &[LedgerClients],
    conditions: &Conditions,
) -> Result<Duration, String> {
    let acknowledged = |clients: &LedgerClients| clients.ledger.borrow().acknowledged_count();
    let begun = Instant::now();
    let mut served: Vec<_> = clients.iter().map(|clients| (begun, acknowledged(clients))).collect();
    let mut handed_over = BTreeSet::new();
    let mut longest = Duration::ZERO;
    while begun.elapsed() < FAULT_LASTS {
        sleep(CHECK_INTERVAL).await;
        for (clients, (served_at, count)) in clients.iter().zip(&mut served) {
            let partition = clients.partition;
            if acknowledged(clients) > *count && is_leader_reached(cluster, partition).await {
                (*served_at, *count) = (Instant::now(), acknowledged(clients));
            }
            longest = longest.max(served_at.elapsed());
            if longest > SERVED_WITHIN {
                return Err(format!("P17: {partition} isn't served at all nodes for {SERVED_WITHIN:?}"));
            }
            if begun.elapsed() >= NOTICED_AFTER {
                step_down(cluster, partition, conditions, &mut handed_over).await;
            }
        }
    }
    Ok(longest)
}

/// Whether each running node could forward a request to the partition's leader.
async fn is_leader_reached(cluster: &Cluster, partition: PartitionId) -> bool {
    let Some(leader) = cluster.leader(partition).map(|node_index| cluster.node(node_index).id) else {
        return false;
    };
    for running in cluster.nodes.iter().filter(|node| node.id != leader).filter_map(SimNode::running) {
        if !running.driver.probe(leader, ANSWER_TIMEOUT).await {
            return false;
        }
    }
    true
}

/// Hands a partition to a better voter, once per term, as its leader's node would.
async fn step_down(
    cluster: &Cluster,
    partition: PartitionId,
    conditions: &Conditions,
    handed_over: &mut BTreeSet<(PartitionId, Term)>,
) {
    let Some(node_index) = cluster.leader(partition) else { return };
    let Some(replica) = cluster.replica(node_index, partition) else { return };
    let status = replica.group().status();
    let voters: Vec<NodeId> = status.voters.into_iter().collect();
    if let Some((successor, _)) = conditions.successors(cluster.node(node_index).id, &voters).first()
        && handed_over.insert((partition, status.term))
    {
        cluster.note(("step down", partition, successor));
        // If the transfer fails, the other voters hold an election.
        let _asked_or_not = timeout(ANSWER_TIMEOUT, replica.group().transfer_leader(*successor)).await;
    }
}

/// Every node began with a replica of each partition, so none of them can be replaced.
fn check_copies(cluster: &Cluster) -> Result<(), String> {
    for node in &cluster.nodes {
        let Some(running) = node.running() else { continue };
        if let Some(partition) = cluster.partitions().find(|id| running.partition(*id).is_none()) {
            return Err(format!("P1: {} has deleted a copy of {partition} that can't be replaced", node.id));
        }
    }
    Ok(())
}
