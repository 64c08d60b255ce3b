//! Brings the members and the leader of each Raft group in line with its placement, one step at a time.
//!
//! Each node reconciles the groups that it leads, and raises their feature level to that of the cluster. The next step is
//! decided by a pure function in `broker/state/cluster`. A step that fails is logged and tried again.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use fleetline_cluster::leadership::{Comparison, Conditions};
use fleetline_cluster::placement::control_voters;
use fleetline_cluster::reconcile::{Observed, ReconcileStep, next_step};
use fleetline_cluster::{ControlCommand, ControlState, Placement};
use fleetline_hub::open_calls::OpenCalls;
use fleetline_partition::Partition;
use fleetline_raft_driver::{Driver, Phase};
use fleetline_raft_group::{Group, GroupStatus};
use fleetline_types::{GroupId, NodeId, PartitionId, Term};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::control_group::Control;
use crate::placement::disk_monitor::SLOW_SYNC;
use crate::placement::intervals::{Pace, ticks};
use crate::placement::leader_transfer::LeaderTransfers;
use crate::placement::learners::Learners;
use crate::placement::node_conditions::NodeConditions;
use crate::replicas::LocalReplicas;

/// How long a peer may take to answer a probe. A frozen peer delays the loop by this much.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Reconciles the groups that this node leads.
pub(crate) struct Reconciler {
    driver: Arc<Driver>,
    control: Control,
    hosting: Arc<LocalReplicas>,
    lasts: Mutex<PreviousLogEnds>,
    newcomers: Arc<Mutex<Learners>>,
    transfers: LeaderTransfers,
    conditions: Arc<NodeConditions>,
}

/// The last log index of each group that this node leads, at the previous check.
#[derive(Debug, Default)]
struct PreviousLogEnds(BTreeMap<GroupId, (Term, Instant, u64)>);

/// An older index is discarded, because a replica that has reached it may have been away since.
const LAST_AGE_MAX: Duration = Duration::from_secs(3);

impl PreviousLogEnds {
    /// The last index at the previous check, if that was recent and in the same term. Otherwise the current last index.
    fn before(&mut self, group: GroupId, term: Term, last: u64, now: Instant) -> u64 {
        let before = self.0.insert(group, (term, now, last));
        let recent = before.filter(|(then, at, _)| *then == term && now - *at <= LAST_AGE_MAX);
        recent.map_or(last, |(_, _, before)| before.min(last))
    }
}

impl Reconciler {
    pub(crate) fn new(
        driver: Arc<Driver>,
        control: Control,
        hosting: Arc<LocalReplicas>,
        newcomers: Arc<Mutex<Learners>>,
        conditions: Arc<NodeConditions>,
        open_calls: Arc<OpenCalls>,
    ) -> Reconciler {
        let transfers = LeaderTransfers::new(driver.clone(), open_calls);
        Reconciler { driver, control, hosting, lasts: Mutex::default(), newcomers, transfers, conditions }
    }

    pub(super) async fn reconcile_control(
        &self,
        state: &ControlState,
        lost: &BTreeSet<NodeId>,
        down: &BTreeSet<NodeId>,
    ) {
        let Some(group) = self.driver.group(GroupId::CONTROL) else {
            return;
        };
        let status = group.status();
        // A recovered node stays the only voter while it holds changes back, because another leader wouldn't hold them.
        if state.nodes.is_empty() || !status.is_leader || self.driver.holds_proposals(GroupId::CONTROL) {
            return;
        }
        let voters = control_voters(state, &status.voters, lost, down);
        let learners: BTreeSet<NodeId> = state
            .nodes
            .keys()
            .copied()
            .filter(|node| !voters.contains(node) && !lost.contains(node))
            .collect();
        // The control group has no preferred leader. The current leader stays if it remains a voter.
        let mut desired: Vec<NodeId> = voters.into_iter().collect();
        desired.sort_by_key(|node| *node != self.driver.node());
        self.do_step(&group, &status, &desired, &learners, &OnceCell::new()).await;
    }

    /// Reconciles the partitions until the node stops. A step that waits, such as a transfer, delays no other partition.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut pace = Pace::new(ticks(Duration::from_millis(500)), self.control.watch());
        let (mut steps, mut busy) = (FuturesUnordered::new(), BTreeSet::new());
        loop {
            let mut next = pin!(pace.next());
            loop {
                tokio::select! {
                    biased;
                    Some(partition) = steps.next() => busy.remove(&partition),
                    () = &mut next => break,
                };
            }
            // Probed once for all partitions, and only if one of them has something to do.
            let live_nodes = Arc::new(OnceCell::new());
            for partition in self.hosting.all() {
                if partition.group().is_leader() && busy.insert(partition.id()) {
                    steps.push(self.reconcile_partition(partition, live_nodes.clone()));
                }
            }
        }
    }

    /// Takes one step, and returns the partition's ID.
    async fn reconcile_partition(
        &self,
        partition: Arc<Partition>,
        live_nodes: Arc<OnceCell<BTreeSet<NodeId>>>,
    ) -> PartitionId {
        let state = self.control.view();
        if let Some(placement) = state.placements.get(&partition.id()) {
            let status = partition.group().status();
            self.do_step(partition.group(), &status, &placement.replicas, &BTreeSet::new(), &live_nodes)
                .await;
            self.report_reached(partition.id(), partition.group(), placement).await;
        }
        if let Err(error) = partition.follow_level(state.settings.feature_level).await {
            tracing::info!(partition = %partition.id(), %error, "raising the group's feature level failed and will be retried");
        }
        if let Err(error) = self.control.start_stream(&partition).await {
            tracing::info!(partition = %partition.id(), %error, "setting the stream's first offset failed and will be retried");
        }
        partition.id()
    }

    async fn do_step(
        &self,
        group: &Group,
        status: &GroupStatus,
        desired: &[NodeId],
        learners: &BTreeSet<NodeId>,
        live_nodes: &OnceCell<BTreeSet<NodeId>>,
    ) {
        // An impaired preferred leader must wait. If this node is impaired instead, `step_down` chooses its successor.
        let this = self.driver.node();
        let keeps_leading = desired.first().is_some_and(|preferred| {
            *preferred == this
                || (desired.contains(&this)
                    && self.conditions.current().compare(this, *preferred, desired) != Comparison::Same)
        });
        let settled = !status.joint
            && status.voters.iter().eq(desired.iter().collect::<BTreeSet<_>>())
            && status.learners == *learners
            && keeps_leading;
        if settled {
            self.note_learners(group.id(), status, BTreeMap::new());
            return;
        }
        let members = self.control.view().nodes.keys().copied().collect::<BTreeSet<_>>();
        // Removed nodes may still vote.
        let all = members.union(&status.voters).copied().collect::<BTreeSet<_>>();
        // Under load some entries are always in flight, so a replica counts as caught up if it has reached the previous
        // check's index.
        let last = status.last.map_or(0, |index| index.0 + 1);
        let last = self.lasts.lock().before(group.id(), status.term, last, Instant::now());
        let behind = status
            .replicas
            .iter()
            .map(|lag| (lag.node, last.saturating_sub(lag.matched.map_or(0, |index| index.0 + 1))));
        let mut observed = Observed {
            leader: self.driver.node(),
            voters: status.voters.clone(),
            joint: status.joint,
            learners: status.learners.clone(),
            behind: behind.collect(),
            alive: live_nodes.get_or_init(|| alive(&self.driver, all.into_iter())).await.clone(),
            silent: BTreeSet::new(),
        };
        let phase =
            |node: &NodeId| if observed.caught_up(*node) { Phase::Joining } else { Phase::CatchingUp };
        let new = desired.iter().filter(|node| status.learners.contains(node));
        self.note_learners(group.id(), status, new.map(|node| (*node, phase(node))).collect());
        let mut step = next_step(desired, learners, &observed);
        if matches!(step, ReconcileStep::ChangeVoters(_) | ReconcileStep::TransferLeader(_)) {
            observed.silent = self.silent(group.id(), &observed.alive).await;
            step = next_step(desired, learners, &observed);
        }
        let done = match &step {
            ReconcileStep::Done | ReconcileStep::Wait => return,
            ReconcileStep::AddLearner(node) => group.add_learner(*node).await,
            ReconcileStep::ChangeVoters(voters) => group.change_voters(voters).await,
            ReconcileStep::RemoveLearners(nodes) => group.remove_learners(nodes).await,
            ReconcileStep::TransferLeader(_) if keeps_leading => return,
            ReconcileStep::TransferLeader(node) => {
                // A leader that stays a voter hands over only to balance the load, and that can wait.
                let is_optional = desired.contains(&this);
                let is_ready =
                    || async move { !is_optional || self.can_balance(group, *node, desired).await };
                if is_ready().await {
                    self.transfers.transfer_after_calls(group, *node, is_ready()).await;
                }
                return;
            }
        };
        match done {
            Ok(()) => tracing::info!(group = %group.id(), ?step, "membership step done"),
            Err(error) => {
                tracing::info!(group = %group.id(), ?step, %error, "a membership step failed and will be retried")
            }
        }
    }

    /// Whether a transfer that only balances the load should be made now.
    async fn can_balance(&self, group: &Group, target: NodeId, voters: &[NodeId]) -> bool {
        self.conditions.refresh_disk(target).await;
        allows_balancing(&self.conditions.current(), self.driver.node(), target, voters)
            && self.transfers.is_ready(group, target).await
    }

    /// Records the phases of the learners that will become voters, except those that are receiving a snapshot.
    fn note_learners(&self, group: GroupId, status: &GroupStatus, mut waiting: BTreeMap<NodeId, Phase>) {
        if !waiting.is_empty() {
            let sent = self.driver.transfers();
            waiting.retain(|node, _| !sent.iter().any(|sent| (sent.group, sent.to) == (group, *node)));
        }
        let ended = self.newcomers.lock().look(group, &status.voters, waiting, Instant::now());
        ended.into_iter().for_each(|(phase, lasted)| phase.has_taken(lasted));
    }

    /// The nodes whose replica of the group refuses to vote. A transfer to such a replica would leave the group without a
    /// leader.
    async fn silent(&self, group: GroupId, nodes: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let asked = nodes.iter().map(|node| async move {
            (!self.driver.votes(*node, group, PROBE_TIMEOUT).await).then_some(*node)
        });
        futures::future::join_all(asked).await.into_iter().flatten().collect()
    }

    /// Tells the control group when a partition's members match its placement. Only then do the nodes that it left count as
    /// empty.
    async fn report_reached(&self, partition: PartitionId, group: &Group, placement: &Placement) {
        let consists = |status: &GroupStatus| {
            let voters: Vec<NodeId> = status.voters.iter().copied().collect();
            !status.joint && status.learners.is_empty() && placement.same_nodes(&voters)
        };
        // The barrier proves that this node leads, and that the membership which it read before is committed.
        if !placement.in_motion() || !consists(&group.status()) || group.read_barrier().await.is_err() {
            return;
        }
        let command = ControlCommand::PlacementReached { partition, epoch: placement.epoch };
        if let Err(error) = self.control.propose(&command).await {
            tracing::debug!(%partition, %error, "reporting a completed placement failed and will be retried");
        }
    }
}

/// Whether `target` is as good a leader as `leader`, and their disks are not both slow. A transfer needs several syncs in a
/// row, and the group accepts no writes meanwhile.
fn allows_balancing(conditions: &Conditions, leader: NodeId, target: NodeId, voters: &[NodeId]) -> bool {
    let is_slow = |node| conditions.disks.get(&node).is_some_and(|disk| disk.slowest_sync >= SLOW_SYNC);
    conditions.compare(leader, target, voters) == Comparison::Same && !(is_slow(leader) && is_slow(target))
}

/// The nodes that answer a probe, including this node. An open connection proves nothing: a frozen process keeps its
/// connections, and would get its leadership back right after losing it.
pub(super) async fn alive(driver: &Driver, nodes: impl Iterator<Item = NodeId>) -> BTreeSet<NodeId> {
    let probes = nodes
        .map(|node| async move { (node, node == driver.node() || driver.probe(node, PROBE_TIMEOUT).await) });
    let answers = futures::future::join_all(probes).await;
    answers.into_iter().filter(|(_, alive)| *alive).map(|(node, _)| node).collect()
}

#[cfg(test)]
mod tests {
    use fleetline_cluster::leadership::DiskCondition;
    use fleetline_log::NodeLog;
    use fleetline_raft_transport::memory::{MemNetwork, MemOptions};

    use super::*;
    use crate::replicas::test_kit::{driver_of, start};

    /// The preferred leader comes back with a disk that has lost entries, and catches up. It can't take the leadership yet,
    /// so the current leader continues until the replica votes again.
    #[tokio::test]
    async fn leadership_waits_for_a_vote() {
        let network = MemNetwork::new(MemOptions::default());
        let (one, _) = start(&network, 1).await;
        let (two, log) = start(&network, 2).await;
        let partition = PartitionId(0);
        let both = BTreeSet::from([NodeId(1), NodeId(2)]);
        let placed = |replicas: Vec<NodeId>, epoch| {
            let placement = Placement { replicas, leaving: Vec::new(), epoch, reached: epoch - 1 };
            ControlState { placements: [(partition, placement)].into(), ..ControlState::default() }
        };
        one.follow(&placed(vec![NodeId(1)], 1), &mut BTreeSet::new()).await.unwrap();
        two.follow(&placed(vec![NodeId(2), NodeId(1)], 2), &mut BTreeSet::new()).await.unwrap();
        let leader = one.partition(partition).unwrap().group().clone();
        leader.applied().wait_for(|applied| leader.is_leader() && applied.is_some()).await.unwrap();
        leader.add_learner(NodeId(2)).await.unwrap();
        leader.change_voters(&both).await.unwrap();
        let control = Control::start(driver_of(&one), &one).await.unwrap().0;
        let conditions = NodeConditions::new(driver_of(&one), control.clone(), None);
        let reconciler = Reconciler::new(
            driver_of(&one),
            control,
            one,
            Arc::default(),
            conditions.clone(),
            Arc::default(),
        );
        let none = BTreeSet::new();
        let desired = [NodeId(2), NodeId(1)];
        // The preferred leader has not reported a working disk.
        for _ in 0..3 {
            reconciler.do_step(&leader, &leader.status(), &desired, &none, &OnceCell::new()).await;
            leader.read_barrier().await.unwrap();
        }
        conditions.assume_healthy(&desired);
        log.set_amnesia(leader.id());
        for _ in 0..3 {
            reconciler.do_step(&leader, &leader.status(), &desired, &none, &OnceCell::new()).await;
            leader.read_barrier().await.unwrap();
        }
        log.clear_amnesia(leader.id(), Box::new(|_| ())).unwrap();
        let successor = two.partition(partition).unwrap().group().clone();
        while !successor.is_leader() {
            reconciler.do_step(&leader, &leader.status(), &desired, &none, &OnceCell::new()).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    #[test]
    fn balancing_waits_while_both_disks_are_slow() {
        let voters = [NodeId(1), NodeId(2)];
        for (millis, expected) in
            [([0, 0], true), ([500, 500], true), ([1000, 0], true), ([1000, 750], false), ([0, 2000], false)]
        {
            let disks = millis
                .map(|ms| DiskCondition { slowest_sync: Duration::from_millis(ms), ..Default::default() });
            let conditions =
                Conditions { disks: voters.into_iter().zip(disks).collect(), ..Default::default() };
            assert_eq!(allows_balancing(&conditions, voters[0], voters[1], &voters), expected, "{millis:?}");
        }
    }

    /// Under constant load a follower is always a few entries behind. It has caught up when it has reached the leader's
    /// index from the previous check. After a pause or a new term, only the current index counts.
    #[test]
    fn a_follower_is_compared_with_the_previous_log_end() {
        let mut lasts = PreviousLogEnds::default();
        let start = Instant::now();
        let at = |millis: u64| start + Duration::from_millis(millis);
        let group = GroupId(1);
        let table =
            [(1, 100, 0, 100), (1, 5_000, 500, 100), (1, 9_000, 1_000, 5_000), (1, 9_500, 9_000, 9_500)];
        for (term, last, millis, expected) in table.into_iter().chain([(2, 9_700, 9_500, 9_700)]) {
            assert_eq!(lasts.before(group, Term(term), last, at(millis)), expected, "{millis} ms");
        }
        assert_eq!(lasts.before(group, Term(2), 9_600, at(10_000)), 9_600);
    }
}
