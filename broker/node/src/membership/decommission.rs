//! Checks that the cluster can do without a node, and then proposes its departure. Changes of the replication factor
//! are checked here too, because they rely on the same nodes.
//!
//! [`fleetline_cluster::removal_check`] decides what is safe. This module finds out which nodes answer and which replicas vote. Each
//! node handles one departure at a time, so that two departures don't each rely on the node that the other removes.
//!
//! Invariant: the check uses a control state that is at least as new as the request.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fleetline_cluster::placement::has_room_to_replace;
use fleetline_cluster::removal_check::{self, Departure, Seen};
use fleetline_cluster::{ControlCommand, ControlState};
use fleetline_hub::stream::HubError;
use fleetline_raft_driver::Driver;
use fleetline_types::{GroupId, NodeId, PartitionId};
use tokio::time::{sleep, timeout};

use crate::control_group::Control;
use crate::placement::node_conditions::NodeConditions;

/// How long a node may take to answer a probe. A node that is wrongly considered dead loses its replicas.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a group's leader may take to report its voters.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a group to elect a leader.
const ELECTION_WAIT: Duration = Duration::from_secs(10);
/// The interval between retries.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How often the replicas are asked again because partitions have moved during the check.
const RECHECKS_MAX: usize = 3;

pub(crate) fn not_fresh(reason: String) -> HubError {
    HubError::Unavailable(format!("the control group ({reason})"))
}

/// Drains, removes, replaces and expels nodes.
pub(crate) struct Decommissioner {
    pub(super) driver: Arc<Driver>,
    pub(super) control: Control,
    /// Held while a departure is checked and proposed.
    in_progress: tokio::sync::Mutex<()>,
}

impl Decommissioner {
    pub(crate) fn new(driver: Arc<Driver>, control: Control) -> Decommissioner {
        Decommissioner { driver, control, in_progress: tokio::sync::Mutex::default() }
    }

    /// Proposes the departure if the other nodes can do without the node.
    ///
    /// # Errors
    /// `Invalid` with advice if they can't, and the errors of a proposal.
    pub(crate) async fn depart(&self, departure: Departure) -> Result<(), HubError> {
        self.depart_without(departure, None).await
    }

    /// Like [`Decommissioner::depart`], but treats `silent` as unreachable.
    ///
    /// # Errors
    /// See [`Decommissioner::depart`].
    pub(crate) async fn depart_without(
        &self,
        departure: Departure,
        silent: Option<NodeId>,
    ) -> Result<(), HubError> {
        let command = match departure {
            Departure::Drain(node) => ControlCommand::Drain { node, fewer_replicas: false },
            Departure::Remove { node, force } => ControlCommand::RemoveNode { node, force },
            Departure::Replace { old, new } => ControlCommand::ReplaceNode { old, new },
        };
        self.check_and_propose(departure, silent, command).await
    }

    /// Replaces a lost node. If its replicas don't all fit on `new`, the lost node is only removed, and the planner then
    /// places the replicas where they fit.
    ///
    /// # Errors
    /// See [`Decommissioner::depart`].
    pub(crate) async fn replace(
        &self,
        old: NodeId,
        new: NodeId,
        conditions: &NodeConditions,
    ) -> Result<(), HubError> {
        let departure = Departure::Replace { old, new };
        let state = self.control.view();
        let seen = conditions.space_of(&state, &[new].into()).await;
        // Only the command that replaces a node refuses a draining successor.
        let is_draining = state.nodes.get(&new).is_some_and(|member| member.draining);
        if is_draining || has_room_to_replace(&state, &seen, old, new) {
            return self.depart(departure).await;
        }
        self.check_and_propose(departure, None, ControlCommand::RemoveNode { node: old, force: true })
            .await?;
        tracing::warn!(%old, %new, "the replacement has too little disk space, and gets only the replicas that fit");
        Ok(())
    }

    /// Proposes a drain that apply refuses if it would cost copies, unless `fewer_replicas` is set.
    ///
    /// # Errors
    /// See [`Decommissioner::depart`].
    pub(crate) async fn drain(&self, node: NodeId, fewer_replicas: bool) -> Result<(), HubError> {
        self.check_and_propose(Departure::Drain(node), None, ControlCommand::Drain { node, fewer_replicas })
            .await
    }

    async fn check_and_propose(
        &self,
        departure: Departure,
        silent: Option<NodeId>,
        command: ControlCommand,
    ) -> Result<(), HubError> {
        let _one_at_a_time = self.in_progress.lock().await;
        let fresh = self.control.refresh().await;
        let state = self.control.view();
        if let Some(node) = departure.nodes().find(|node| !state.nodes.contains_key(node)) {
            // The node may be joining right now, and would then be removed without any check.
            fresh.map_err(not_fresh)?;
            return Err(HubError::NotFound(format!("node {}", node.0)));
        }
        let (state, mut seen) = self.see(state, departure).await;
        seen.alive.retain(|node| Some(*node) != silent);
        removal_check::check(&state, &seen, departure).map_err(HubError::Invalid)?;
        fresh.map_err(not_fresh)?;
        if let Departure::Remove { node: removed, .. } = departure {
            for node in removal_check::drains_to_cancel(&state, removed) {
                self.control.propose(&ControlCommand::SetDraining { node, draining: false }).await?;
                tracing::warn!(%node, %removed, "a drain is cancelled, because too few nodes would be left for its replicas");
            }
        }
        self.control.propose_and_refresh(&command).await.map(drop)
    }

    /// Changes the replication factor if `set` is given, and returns the factor.
    ///
    /// # Errors
    /// `Invalid` with advice if the change isn't safe, and the errors of a proposal.
    pub(crate) async fn replication_factor(
        &self,
        set: Option<u32>,
        fewer_replicas: bool,
    ) -> Result<u32, HubError> {
        let _one_at_a_time = self.in_progress.lock().await;
        self.control.refresh().await.map_err(not_fresh)?;
        let state = self.control.view();
        let current = state.settings.replicas;
        let Some(replicas) = set.filter(|replicas| *replicas != current) else { return Ok(current) };
        let alive = self.answering(&state).await;
        state.check_replication_factor(replicas, fewer_replicas, &alive).map_err(HubError::Invalid)?;
        self.control.propose_and_refresh(&ControlCommand::SetReplicas { replicas }).await?;
        Ok(replicas)
    }

    /// Returns the observations, and the control state that they belong to.
    async fn see(&self, mut state: Arc<ControlState>, departure: Departure) -> (Arc<ControlState>, Seen) {
        let control = self.driver.group(GroupId::CONTROL).map(|group| group.status().voters);
        let leaves = match departure {
            Departure::Drain(_) | Departure::Remove { force: false, .. } => None,
            Departure::Remove { node, force: true } | Departure::Replace { old: node, .. } => Some(node),
        };
        let (alive, moving) = tokio::join!(self.answering(&state), self.moving(&state, leaves));
        let mut seen = Seen { alive, control: control.unwrap_or_default(), moving, ..Seen::default() };
        seen.silent = self.silent(&state, &seen, leaves).await;
        // Probing a lost node takes seconds. A replica that has moved away meanwhile is deleted, and looks unable to vote.
        for _ in 0..RECHECKS_MAX {
            if seen.silent.is_empty() || self.control.refresh().await.is_err() {
                break;
            }
            let newer = self.control.view();
            if newer.placements == state.placements {
                break;
            }
            state = newer;
            seen.moving = self.moving(&state, leaves).await;
            seen.silent = self.silent(&state, &seen, leaves).await;
        }
        (state, seen)
    }

    /// The non-voting replicas on reachable nodes, in all groups whose majority matters when `leaves` departs.
    async fn silent(
        &self,
        state: &ControlState,
        seen: &Seen,
        leaves: Option<NodeId>,
    ) -> BTreeSet<(GroupId, NodeId)> {
        let held =
            state.placements.iter().filter(|(_, placed)| leaves.is_some_and(|node| placed.holds(node)));
        let voters = held.flat_map(|(partition, placed)| {
            let group = GroupId::of_partition(*partition);
            let moving = seen.moving.get(partition).cloned();
            let voters = moving.unwrap_or_else(|| placed.replicas.iter().copied().collect());
            voters.into_iter().map(move |node| (group, node))
        });
        let control = seen.control.iter().map(|node| (GroupId::CONTROL, *node));
        let asked = control.chain(voters).filter(|(_, node)| seen.alive.contains(node));
        let asked = asked.map(|(group, node)| async move {
            (!self.driver.votes(node, group, PROBE_TIMEOUT).await).then_some((group, node))
        });
        futures::future::join_all(asked).await.into_iter().flatten().collect()
    }

    /// The nodes that answer a probe now. An open connection proves nothing.
    pub(crate) async fn answering(&self, state: &ControlState) -> BTreeSet<NodeId> {
        let asked = state.nodes.keys().copied().map(|node| async move {
            let answered = async {
                // A connection that has just failed waits before it reconnects.
                while node != self.driver.node() && !self.driver.probe(node, PROBE_TIMEOUT).await {
                    sleep(RETRY_INTERVAL).await;
                }
            };
            timeout(PROBE_TIMEOUT, answered).await.is_ok().then_some(node)
        });
        futures::future::join_all(asked).await.into_iter().flatten().collect()
    }

    /// The voters of the moving partitions that `leaves` may belong to.
    async fn moving(
        &self,
        state: &ControlState,
        leaves: Option<NodeId>,
    ) -> BTreeMap<PartitionId, BTreeSet<NodeId>> {
        let Some(leaves) = leaves else { return BTreeMap::new() };
        let nodes: BTreeSet<NodeId> = state.nodes.keys().copied().collect();
        let moving =
            state.placements.iter().filter(|(_, placement)| placement.in_motion() && placement.holds(leaves));
        let asked = moving.map(|(partition, _)| {
            let partition = *partition;
            let nodes = &nodes;
            async move {
                let group = GroupId::of_partition(partition);
                // The lost node may have been the leader, so the others need time for an election.
                let confirmed = async {
                    loop {
                        match self.driver.confirm(group, nodes, REQUEST_TIMEOUT).await {
                            Ok(confirmed) => return confirmed,
                            Err(_) => sleep(RETRY_INTERVAL).await,
                        }
                    }
                };
                let confirmed = timeout(ELECTION_WAIT, confirmed).await.ok()?;
                let voters: BTreeSet<NodeId> = confirmed.config.voter_ids().map(NodeId).collect();
                Some((partition, voters))
            }
        });
        futures::future::join_all(asked).await.into_iter().flatten().collect()
    }
}
