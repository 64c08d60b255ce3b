//! The control group's leader decides where replicas belong: it detects lost nodes, proposes placement changes, fits the
//! retention size to the disks, and raises the feature level.
//!
//! The plan itself is a pure function in `broker/state/cluster`. `reconcile` carries it out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fleetline_cluster::placement::{Observations, PlacementChange, plan};
use fleetline_cluster::retention_size::{SizePlanner, size_for_disks};
use fleetline_cluster::upgrade_delay::{self, Step};
use fleetline_cluster::{ControlCommand, ControlState};
use fleetline_env::Clock;
use fleetline_hub::log_limit::LogLimit;
use fleetline_raft_driver::Driver;
use fleetline_types::{GroupId, NodeId};
use tokio::time::Instant;

use crate::control_group::Control;
use crate::placement::full_streams;
use crate::placement::intervals::{Pace, ticks};
use crate::placement::node_conditions::NodeConditions;
use crate::placement::reconcile::{Reconciler, alive};
use crate::{feature_level, hub_retention};

/// The maximum number of concurrent placement changes: normally, and while partitions are small, as when a new hub gets its
/// second and third node. A cluster with more nodes gets one change for each node.
const MOVES_MAX: (usize, usize) = (4, 64);
/// The number of bytes that concurrent changes may move.
const MOVED_BYTES: u64 = 256 << 20;
/// How long a new seeded hub waits for all of its seeds, before it starts with a majority of them.
const SEEDS_WAIT: Duration = Duration::from_secs(10);
/// The pause between two steps while a seeded hub forms.
const FORMING_STEP: Duration = Duration::from_millis(100);

/// How many partitions may move at once, given the size of the local log, its number of groups, and the number of nodes.
fn moves_max(log_bytes: u64, groups: usize, nodes: usize) -> usize {
    let each = (log_bytes / groups.max(1) as u64).max(1);
    usize::try_from(MOVED_BYTES / each).unwrap_or(MOVES_MAX.1).clamp(MOVES_MAX.0, MOVES_MAX.1).max(nodes)
}

/// Plans while this node leads the control group.
pub(crate) struct Planner {
    pub(crate) driver: Arc<Driver>,
    pub(crate) control: Control,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) reconciler: Arc<Reconciler>,
    pub(crate) conditions: Arc<NodeConditions>,
    pub(crate) dead_after: Duration,
    pub(crate) upgrade_after: Duration,
}

impl Planner {
    /// Runs until the node stops.
    pub(crate) async fn run(self) {
        let mut pace = Pace::new(ticks(Duration::from_secs(1)), self.control.watch());
        let mut seen: BTreeMap<NodeId, Instant> = BTreeMap::new();
        let mut sizes = SizePlanner::default();
        let begun = Instant::now();
        loop {
            if self.control.view().is_forming() {
                tokio::time::sleep(FORMING_STEP).await;
            } else {
                pace.next().await;
            }
            if !self.control.is_leader() {
                seen.clear();
                sizes = SizePlanner::default();
                continue;
            }
            let state = self.control.view();
            if state.is_forming() {
                self.form(&state, begun.elapsed() >= SEEDS_WAIT).await;
                continue;
            }
            self.record_expected_replicas(&state).await;
            let (down, lost) = self.down_and_lost_nodes(&state, &mut seen).await;
            let running = state.nodes.keys().copied().filter(|node| !down.contains(node)).collect();
            let mut observed = Observations { lost, ..self.conditions.space_of(&state, &running).await };
            observed.down.extend(&down);
            self.propose_placement(&state, &observed).await;
            self.reconciler.reconcile_control(&state, &observed.lost, &down).await;
            self.fit_retention(&mut sizes, &observed, begun.elapsed()).await;
            self.follow_upgrade(begun.elapsed()).await;
        }
    }

    /// Takes one step towards the start of a seeded hub. First a majority of the seeds must vote in the control group, and
    /// then the partitions are created on them. So nothing is ever acknowledged with one copy.
    async fn form(&self, state: &ControlState, has_waited: bool) {
        let present = alive(&self.driver, state.nodes.keys().copied()).await;
        let is_complete = present.len() >= state.expected_replicas();
        if !(is_complete || (has_waited && state.is_expected_majority(present.len()))) {
            return;
        }
        let absent = state.nodes.keys().copied().filter(|node| !present.contains(node)).collect();
        self.reconciler.reconcile_control(state, &absent, &absent).await;
        let status = self.driver.group(GroupId::CONTROL).map(|group| group.status());
        if status.is_some_and(|status| !status.joint && state.is_expected_majority(status.voters.len())) {
            self.propose_placement(state, &Observations { lost: absent, ..Observations::default() }).await;
        }
    }

    async fn record_expected_replicas(&self, state: &ControlState) {
        if let Some(command) = state.to_update_expected_replicas()
            && let Err(error) = self.control.propose(&command).await
        {
            tracing::debug!(%error, "recording the expected number of replicas failed and will be retried");
        }
    }

    async fn fit_retention(&self, sizes: &mut SizePlanner, observed: &Observations, uptime: Duration) {
        let state = self.control.view();
        let follows_disks = hub_retention::chosen(&state).follows_disks();
        let Some(command) = sizes.next_command(&state, follows_disks, &observed.spaces, uptime) else {
            return;
        };
        if let Err(error) = self.control.propose(&command).await {
            tracing::debug!(%error, "fitting the retention size to the disks failed and will be retried");
        } else if let Some(bytes) = size_for_disks(&self.control.view())
            && Some(bytes) != size_for_disks(&state)
        {
            tracing::info!(bytes, "the retention size per partition now follows the disks");
        }
    }

    async fn raise(&self, to: u32) -> Result<(), fleetline_native::HubError> {
        full_streams::adopt_sizes(&self.control, &self.conditions, to).await?;
        feature_level::raise(&self.control, to).await
    }

    /// Raises the feature level, once all nodes have supported it for long enough.
    async fn follow_upgrade(&self, uptime: Duration) {
        static LOG: LogLimit = LogLimit::new();
        let done = match upgrade_delay::next_step(
            &self.control.view(),
            self.clock.wall(),
            uptime,
            self.upgrade_after,
        ) {
            Some(Step::Store(command)) => self.control.propose(&command).await.map(drop),
            Some(Step::Raise(to)) => self.raise(to).await,
            None => Ok(()),
        };
        if let Err(error) = done
            && let Some(suppressed) = LOG.allow(())
        {
            tracing::warn!(%error, suppressed, "a step towards the next feature level failed and will be retried");
        }
    }

    /// The nodes that must get no replicas now, and the nodes that have been unreachable for too long. A new leader starts
    /// these timers again, also for a node in maintenance.
    async fn down_and_lost_nodes(
        &self,
        state: &ControlState,
        seen: &mut BTreeMap<NodeId, Instant>,
    ) -> (BTreeSet<NodeId>, BTreeSet<NodeId>) {
        let now = Instant::now();
        seen.retain(|node, _| state.nodes.contains_key(node));
        let others: Vec<NodeId> =
            state.nodes.keys().copied().filter(|node| *node != self.driver.node()).collect();
        let alive = alive(&self.driver, others.iter().copied()).await;
        for node in &others {
            let last = seen.entry(*node).or_insert(now);
            if alive.contains(node) {
                *last = now;
            }
        }
        let away = |node: &&NodeId| {
            seen.get(*node).is_some_and(|last| now - *last > state.lost_after(**node, self.dead_after))
        };
        // A node behind a one-way firewall would accept replicas, and then couldn't lead them.
        let is_mute = |node: &NodeId| !self.driver.transport().has_connection_from(*node);
        let down = others.iter().copied().filter(|node| !alive.contains(node) || is_mute(node)).collect();
        (down, others.iter().filter(away).copied().collect())
    }

    async fn propose_placement(&self, state: &ControlState, observed: &Observations) {
        let most = moves_max(self.driver.log().stats().bytes, self.driver.groups().len(), state.nodes.len());
        let (first, moves): (Vec<_>, Vec<_>) =
            plan(state, observed, most).into_iter().partition(|change| change.expected_epoch == 0);
        // First placements move no data. Proposed together, they share one disk write.
        futures::future::join_all(first.into_iter().map(|change| self.propose_change(change))).await;
        for change in moves {
            tracing::info!(partition = %change.partition, replicas = ?change.replicas, "placement changes");
            if !self.propose_change(change).await {
                return;
            }
        }
    }

    /// Returns whether the control group has accepted the change.
    async fn propose_change(&self, change: PlacementChange) -> bool {
        let PlacementChange { partition, mut replicas, expected_epoch } = change;
        if expected_epoch == 0 {
            // The first node creates the partition's group, so a node that is down would keep it unusable.
            replicas.sort_by_key(|node| *node != self.driver.node() && !self.driver.transport().is_up(*node));
        }
        let command = ControlCommand::SetPlacement { partition, replicas, expected_epoch };
        let Err(error) = self.control.propose(&command).await else { return true };
        // The node that creates the cluster also places every partition for the first time, and may be faster.
        if expected_epoch != 0 || !matches!(error, fleetline_native::HubError::Invalid(_)) {
            tracing::info!(%error, "the placement change failed and will be planned again");
        }
        false
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    /// The small partitions of a new hub move together. Large partitions move a few at a time.
    #[test]
    fn small_partitions_move_together() {
        let of = |log_bytes| moves_max(log_bytes, 33, 3);
        assert_eq!([of(0), of(1 << 20), of(1 << 30), of(40 << 30)], [64, 64, 8, 4]);
    }

    #[test]
    fn more_nodes_move_more_partitions() {
        assert_eq!([4, 12, 100].map(|nodes| moves_max(40 << 30, 33, nodes)), [4, 12, 100]);
    }
}
