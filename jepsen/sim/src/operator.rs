//! An operator who removes nodes at the worst moments, and the replica placement that follows these commands. The
//! operator trusts the cluster's responses: a machine is destroyed as soon as its node is removed.
//!
//! Real parts: the control group's state machine (`ControlState`), the check before a node may leave (`removal_check`),
//! the planning of replicas (`placement`), and the steps with which each partition's leader follows the plan
//! (`reconcile`).
//!
//! Not here: the control group itself. Its state has one copy that never fails and is never stale.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use fleetline_cluster::placement::{Observations, control_voters, plan};
use fleetline_cluster::reconcile::{Observed, ReconcileStep, next_step};
use fleetline_cluster::removal_check::{self, Departure, Seen};
use fleetline_cluster::{ControlCommand, ControlReply, ControlState, Member, Placement};
use fleetline_raft_driver::Driver;
use fleetline_raft_group::GroupStatus;
use fleetline_state::StateBatch;
use fleetline_types::{FEATURE_LEVEL, GroupId, NodeId, PartitionId, situation};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Cluster;
use crate::node::Running;
use crate::placement::retire;
use crate::rng::Rng;

/// The timeout of a reconciliation step, after which the group is examined again.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node may take to answer a probe, and a leader to report its voters.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// All partitions must reach their placements within this time after the last fault.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(120);
/// The most partitions that move concurrently.
const MOVES_MAX: usize = 4;

/// Bootstraps the control state, and starts the operator and each partition's reconciliation.
pub(crate) fn start(cluster: &Rc<Cluster>) -> Vec<JoinHandle<()>> {
    let mut tasks = start_without_commands(cluster);
    tasks.push(tokio::task::spawn_local(operate(cluster.clone())));
    tasks
}

/// Like [`start`], but without random commands, such as a drain that costs copies. [`settle`] still removes lost nodes.
pub(crate) fn start_without_commands(cluster: &Rc<Cluster>) -> Vec<JoinHandle<()>> {
    bootstrap(cluster);
    let follow = |partition| tokio::task::spawn_local(follow(cluster.clone(), partition));
    cluster.partitions().map(follow).collect()
}

/// The control group's state for a new cluster.
fn bootstrap(cluster: &Cluster) {
    let options = &cluster.options;
    propose(
        cluster,
        &ControlCommand::Bootstrap {
            cluster: "sim".to_owned(),
            partitions: options.partitions,
            replicas: options.voters as u32,
            authority_pem: String::new(),
            authority_key_pem: String::new(),
        },
    );
    for node in &cluster.nodes {
        let add = ControlCommand::AddNode {
            disk_id: node.id.to_string(),
            client_address: format!("c{}", node.id.0),
            peer_address: format!("p{}", node.id.0),
            zone: String::new(),
            feature_level: FEATURE_LEVEL,
        };
        propose(cluster, &add);
    }
    propose(cluster, &ControlCommand::RaiseFeatureLevel { to: FEATURE_LEVEL });
    let placed = cluster.placement.borrow().clone();
    for (partition, nodes) in placed {
        let replicas = nodes.into_iter().collect();
        propose(cluster, &ControlCommand::SetPlacement { partition, replicas, expected_epoch: 0 });
        propose(cluster, &ControlCommand::PlacementReached { partition, epoch: 1 });
    }
}

/// Applies a command. Returns whether it was accepted.
fn propose(cluster: &Cluster, command: &ControlCommand) -> bool {
    let reply = cluster.control.borrow_mut().apply(command, &mut StateBatch::default());
    let placements = cluster.control.borrow().placements.clone();
    let nodes = |placement: Placement| placement.replicas.into_iter().collect::<BTreeSet<_>>();
    cluster
        .placement
        .borrow_mut()
        .extend(placements.into_iter().map(|(of, placement)| (of, nodes(placement))));
    cluster.note(format!("{command:?}: {reply:?}"));
    !matches!(reply, ControlReply::Refused(_))
}

/// Issues random commands, mostly while a node is down, and often several in a row.
async fn operate(cluster: Rc<Cluster>) {
    let mut rng = cluster.rng(8500);
    let mut control = BTreeSet::new();
    while !cluster.stop.get() {
        sleep(Duration::from_millis(100 + rng.below(400))).await;
        place_replicas(&cluster, &mut control);
        give_up_wrong_node(&cluster, &mut rng, &control).await;
        let is_member = |node: NodeId| cluster.control.borrow().nodes.contains_key(&node);
        let is_any_node_down =
            cluster.nodes.iter().any(|node| is_member(node.id) && node.running().is_none());
        if rng.below(if is_any_node_down { 2 } else { 12 }) > 0 {
            continue;
        }
        for _ in 0..=rng.below(3) {
            command(&cluster, &mut rng, &control).await;
        }
    }
}

/// After a machine is lost, the operator mistakes another replica's node for it, because that node is also down.
/// The removal must be refused if the partition needs that node for its majority. Random commands rarely try this.
async fn give_up_wrong_node(cluster: &Cluster, rng: &mut Rng, control: &BTreeSet<NodeId>) {
    let state = cluster.control.borrow().clone();
    let is_lost = |node: &NodeId| is_decommissioned(cluster, *node) && state.nodes.contains_key(node);
    let is_down =
        |node: &NodeId| !is_decommissioned(cluster, *node) && cluster.node(node.0 - 1).running().is_none();
    let weakened = state.placements.values().filter(|placement| placement.replicas.iter().any(is_lost));
    let wrong = weakened.flat_map(|placement| placement.replicas.iter().copied()).find(is_down);
    let asked = (0..cluster.count()).find(|node_index| cluster.node(*node_index).running().is_some());
    if let Some((node, asked)) = wrong.zip(asked)
        && remaining_nodes(cluster, &state) > cluster.options.voters
    {
        situation("the operator mistakes a node that is down for the lost one");
        depart(cluster, rng, control, asked, Departure::Remove { node, force: true }).await;
    }
}

fn is_decommissioned(cluster: &Cluster, node: NodeId) -> bool {
    cluster.decommissioned.borrow().contains(&node)
}

/// Loses a machine permanently, if the cluster can spare it. The control state still lists its node.
pub(crate) fn lose_machine(cluster: &Cluster, node_index: u64) {
    let node = cluster.node(node_index).id;
    let (count, is_settled) = {
        let state = cluster.control.borrow();
        (remaining_nodes(cluster, &state), state.placements.values().all(|placement| !placement.in_motion()))
    };
    if is_settled
        && !is_decommissioned(cluster, node)
        && count > cluster.options.voters
        && cluster.can_spare(node_index)
    {
        situation("a machine is lost for good");
        cluster.decommissioned.borrow_mut().insert(node);
    }
}

/// Nodes that can hold replicas from now on.
fn remaining_nodes(cluster: &Cluster, state: &ControlState) -> u64 {
    let stays = |(node, member): &(&NodeId, &Member)| !member.draining && !is_decommissioned(cluster, **node);
    state.nodes.iter().filter(stays).count() as u64
}

/// The periodic work of the control group's leader: it places replicas, and chooses the group's voters.
fn place_replicas(cluster: &Cluster, control: &mut BTreeSet<NodeId>) {
    let state = cluster.control.borrow().clone();
    let seen = Observations::default();
    *control = control_voters(&state, control, &seen.lost, &seen.down);
    for change in plan(&state, &seen, MOVES_MAX) {
        let partition = change.partition;
        let replicas = change.replicas;
        let expected_epoch = change.expected_epoch;
        propose(cluster, &ControlCommand::SetPlacement { partition, replicas, expected_epoch });
    }
}

/// Issues one random command at a random node.
async fn command(cluster: &Cluster, rng: &mut Rng, control: &BTreeSet<NodeId>) {
    let any = |rng: &mut Rng| NodeId(1 + rng.below(cluster.count()));
    let node = any(rng);
    let departure = match rng.below(6) {
        0 => Departure::Drain(node),
        1 => Departure::Remove { node, force: false },
        2 | 3 => Departure::Remove { node, force: true },
        _ => Departure::Replace { old: node, new: any(rng) },
    };
    let state = cluster.control.borrow().clone();
    let is_drained = state.nodes.get(&node).is_some_and(|member| member.draining);
    // With fewer nodes there would be fewer replicas.
    if remaining_nodes(cluster, &state) > cluster.options.voters
        || is_drained
        || is_decommissioned(cluster, node)
    {
        let asked = rng.below(cluster.count());
        depart(cluster, rng, control, asked, departure).await;
    }
}

/// Drains, removes or replaces a node, if the node at the index `asked` allows it.
async fn depart(
    cluster: &Cluster,
    rng: &mut Rng,
    control: &BTreeSet<NodeId>,
    asked: u64,
    departure: Departure,
) {
    let Some(seen) = view_from(cluster, asked, control).await else { return };
    // The state may have changed during the probes.
    let state = cluster.control.borrow().clone();
    if let Err(why) = removal_check::check(&state, &seen, departure) {
        situation("a node may not be taken away now");
        return cluster.note(why);
    }
    // Apply refuses a command that names no node.
    let given_up = match departure {
        Departure::Remove { node, force: true } => Some(node),
        Departure::Replace { old, new } if old != new && state.nodes.contains_key(&new) => Some(old),
        _ => None,
    };
    if let Some(node) = given_up.filter(|node| state.nodes.contains_key(node) && seen.alive.contains(node)) {
        cluster.watch.fail(format!("P16: {node} responds, but may be removed as if it were lost"));
    }
    let (command, goes) = match departure {
        Departure::Drain(node) => (ControlCommand::SetDraining { node, draining: true }, None),
        Departure::Remove { node, force } => (ControlCommand::RemoveNode { node, force }, Some(node)),
        Departure::Replace { old, new } => (ControlCommand::ReplaceNode { old, new }, Some(old)),
    };
    if propose(cluster, &command)
        && let Some(node) = goes
    {
        situation("a node is taken away for good");
        cluster.decommissioned.borrow_mut().insert(node);
        cluster.die(node.0 - 1, true, rng.next());
    }
}

/// The view of the node that receives the command: the nodes that respond to it, and the voters of the moving groups.
async fn view_from(cluster: &Cluster, asked: u64, control: &BTreeSet<NodeId>) -> Option<Seen> {
    let driver = cluster.node(asked).running()?.driver.clone();
    let members: BTreeSet<NodeId> = cluster.control.borrow().nodes.keys().copied().collect();
    let alive = responsive_nodes(&driver, &members).await;
    let in_motion =
        |(partition, placement): (&PartitionId, &Placement)| placement.in_motion().then_some(*partition);
    let moving: Vec<PartitionId> = cluster.control.borrow().placements.iter().filter_map(in_motion).collect();
    let mut voters = BTreeMap::new();
    for partition in moving {
        let confirmed = driver.confirm(GroupId::of_partition(partition), &members, PROBE_TIMEOUT).await;
        voters.extend(
            confirmed.ok().map(|confirmed| (partition, confirmed.config.voter_ids().map(NodeId).collect())),
        );
    }
    Some(Seen { alive, control: control.clone(), moving: voters, ..Seen::default() })
}

async fn follow(cluster: Rc<Cluster>, partition: PartitionId) {
    let mut rng = cluster.rng(8600 + u64::from(partition.0));
    while !cluster.stop.get() {
        sleep(Duration::from_millis(100 + rng.below(400))).await;
        step(&cluster, partition).await;
    }
}

/// Moves a partition to its target nodes. Call it after the faults have ended.
pub(crate) async fn settle(cluster: &Cluster, partition: PartitionId) -> Result<(), String> {
    let deadline = Instant::now() + PLACEMENT_TIMEOUT;
    let mut control = BTreeSet::new();
    let mut rng = cluster.rng(8700 + u64::from(partition.0));
    loop {
        place_replicas(cluster, &mut control);
        let is_lost = |node: &NodeId| is_decommissioned(cluster, *node);
        let lost = cluster.control.borrow().nodes.keys().copied().find(is_lost);
        if let Some(node) = lost {
            let asked = rng.below(cluster.count());
            depart(cluster, &mut rng, &control, asked, Departure::Remove { node, force: true }).await;
        }
        step(cluster, partition).await;
        let placement = cluster.control.borrow().placements[&partition].clone();
        if lost.is_none()
            && !placement.in_motion()
            && plan(&cluster.control.borrow(), &Observations::default(), MOVES_MAX).is_empty()
        {
            return Ok(());
        }
        if Instant::now() > deadline {
            let status_now =
                cluster.leader(partition).and_then(|node_index| cluster.replica(node_index, partition));
            let status_now = status_now.map(|replica| replica.group().status());
            return Err(format!(
                "liveness: {partition} doesn't reach the placement {placement:?}, it is {status_now:?}"
            ));
        }
        sleep(Duration::from_millis(200)).await;
    }
}

/// One reconciliation step, as on real nodes: start the placed replicas, delete the removed replicas, and let the
/// leader change the membership.
async fn step(cluster: &Cluster, partition: PartitionId) {
    let placement = cluster.control.borrow().placements[&partition].clone();
    for node in &placement.replicas {
        let Some(running) = cluster.node(node.0 - 1).running() else { continue };
        if let Err(error) = Running::start_replica(&running, partition, cluster.options.partitions).await
            && running.log.is_alive()
            && !cluster.node(node.0 - 1).is_failing()
        {
            cluster.watch.fail(format!("P17: {node} can't start a replica of {partition}: {error}"));
        }
    }
    if !placement.in_motion() {
        let members = placement.replicas.iter().copied().collect();
        for node in cluster.nodes.iter().filter(|node| !placement.holds(node.id)) {
            retire(cluster, partition, node.id, &members).await;
        }
    }
    let Some(leader) = cluster.leader(partition) else { return };
    let Some(replica) = cluster.replica(leader, partition) else { return };
    let group = replica.group();
    let status = replica.group().status();
    let observed = observe(cluster, leader, &status).await;
    // An unfinished step is examined again later.
    let _done_or_not = match next_step(&placement.replicas, &BTreeSet::new(), &observed) {
        ReconcileStep::Done | ReconcileStep::Wait => Ok(Ok(())),
        ReconcileStep::AddLearner(node) => timeout(STEP_TIMEOUT, group.add_learner(node)).await,
        ReconcileStep::ChangeVoters(voters) => timeout(STEP_TIMEOUT, group.change_voters(&voters)).await,
        ReconcileStep::RemoveLearners(nodes) => timeout(STEP_TIMEOUT, group.remove_learners(&nodes)).await,
        ReconcileStep::TransferLeader(node) => timeout(STEP_TIMEOUT, group.transfer_leader(node)).await,
    };
    let status = group.status();
    let voters: Vec<NodeId> = status.voters.iter().copied().collect();
    let matches_placement = !status.joint && status.learners.is_empty() && placement.same_nodes(&voters);
    if placement.in_motion()
        && matches_placement
        && matches!(timeout(STEP_TIMEOUT, group.read_barrier()).await, Ok(Ok(())))
    {
        situation("a partition has come to its new nodes");
        propose(cluster, &ControlCommand::PlacementReached { partition, epoch: placement.epoch });
    }
}

/// The nodes that answer a probe from `driver`, and the driver's own node.
async fn responsive_nodes(driver: &Arc<Driver>, nodes: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let mut probes = Vec::new();
    for node in nodes.iter().copied().filter(|node| *node != driver.node()) {
        let driver = driver.clone();
        probes.push(tokio::spawn(async move { driver.probe(node, PROBE_TIMEOUT).await.then_some(node) }));
    }
    let mut alive = BTreeSet::from([driver.node()]);
    for probe in probes {
        alive.extend(probe.await.ok().flatten());
    }
    alive
}

/// A group as its leader sees it.
async fn observe(cluster: &Cluster, leader: u64, status: &GroupStatus) -> Observed {
    let this = cluster.node(leader);
    let members: BTreeSet<NodeId> = cluster.control.borrow().nodes.keys().copied().collect();
    let asked = members.union(&status.voters).copied().collect();
    let alive = match this.running() {
        Some(running) => responsive_nodes(&running.driver, &asked).await,
        None => BTreeSet::new(),
    };
    let last = status.last.map_or(0, |index| index.0 + 1);
    let lag = |matched: Option<_>| {
        last.saturating_sub(matched.map_or(0, |index: fleetline_types::LogIndex| index.0 + 1))
    };
    Observed {
        leader: this.id,
        voters: status.voters.clone(),
        joint: status.joint,
        learners: status.learners.clone(),
        behind: status.replicas.iter().map(|replica| (replica.node, lag(replica.matched))).collect(),
        alive,
        ..Observed::default()
    }
}
