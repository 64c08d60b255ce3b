//! The work that a node must finish before it is ready, so that the next node may be stopped.
//!
//! `readiness` repeats [`CatchUp::attempt`] until it succeeds:
//!
//! 1. The node exchanges data with its peers (`peer_contact`).
//! 2. It has taken the place of a node that lost its disk here, if it was started with seeds.
//! 3. In the control group and in each of its partitions, it has applied what the leader had when it was asked, and it
//!    votes if it is meant to.
//!
//! Invariants:
//! 1. Only a leader that a majority has confirmed says how far a replica has to get.
//! 2. A dead peer, a cut link or a partition without a leader delays readiness for a limited time only.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fleetline_cluster::ControlState;
use fleetline_cluster::placement::control_voters;
use fleetline_config::NodeConfig;
use fleetline_raft_driver::Driver;
use fleetline_types::{GroupId, NodeId, PartitionId};
use futures::future::join_all;
use tokio::time::{Instant, timeout};

use crate::control_group::{Control, covers};
use crate::membership::peer_contact::{Links, greet_all};
use crate::replicas::LocalReplicas;

#[cfg(test)]
mod tests;

/// How long a leader may take to answer, and its entries to arrive. A replica that needs longer is given a newer target.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a leader of a partition although most of its voters are reachable.
const ELECTION_WAIT: Duration = Duration::from_secs(30);
/// How long to wait for a link to a peer that works with other nodes, although this node works with most nodes.
const LINK_WAIT: Duration = Duration::from_secs(30);

/// Whether this data directory has ever been connected to a node.
pub(crate) type HasMet = Box<dyn Fn(NodeId) -> bool + Send + Sync>;

/// Why a replica isn't ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NotReady {
    Leader,
    Membership,
    Entries,
    Vote,
}

impl NotReady {
    fn describe(self, group: &str) -> String {
        match self {
            NotReady::Leader => format!("{group} has no leader that this node can reach"),
            NotReady::Membership => format!("this node has not been added to {group} yet"),
            NotReady::Entries => format!("this node's replica of {group} is catching up"),
            NotReady::Vote => format!("this node's replica of {group} does not vote yet"),
        }
    }
}

/// A node's progress towards being ready.
pub(crate) struct CatchUp {
    driver: Arc<Driver>,
    control: Control,
    hosting: Arc<LocalReplicas>,
    has_met: HasMet,
    links: Links,
    /// When a link was first found missing.
    unlinked_since: Option<Instant>,
    begun: Instant,
    /// For how long after the start a predecessor is waited for.
    replacement_wait: Duration,
    has_control_state: bool,
    /// Partitions that have caught up.
    done: BTreeSet<PartitionId>,
    leaderless_since: BTreeMap<PartitionId, Instant>,
}

/// The older members that have the address of `node`. They ran on its machine before, and have lost their disks. A member that
/// `node` has met is no predecessor: the two have swapped their addresses, or one address is wrong.
pub(crate) fn predecessors(
    state: &ControlState,
    node: NodeId,
    has_met: impl Fn(NodeId) -> bool,
) -> Vec<NodeId> {
    let Some(own) = state.nodes.get(&node) else { return Vec::new() };
    let older = state.nodes.range(..node).filter(|(_, member)| member.client_address == own.client_address);
    older.map(|(id, _)| *id).filter(|id| !has_met(*id)).collect()
}

pub(crate) fn is_reachable(driver: &Driver, node: NodeId) -> bool {
    node == driver.node() || driver.transport().is_up(node)
}

pub(crate) fn reaches_majority(driver: &Driver, voters: &BTreeSet<NodeId>) -> bool {
    voters.iter().filter(|voter| is_reachable(driver, **voter)).count() * 2 > voters.len()
}

impl CatchUp {
    pub(crate) fn new(
        driver: Arc<Driver>,
        control: Control,
        hosting: Arc<LocalReplicas>,
        config: &NodeConfig,
        has_met: HasMet,
    ) -> CatchUp {
        // Without a cluster key an operator replaces a lost node. If the cluster refuses the replacement, it moves the lost node's
        // replicas after `dead_after`.
        let replacement_wait = if config.cluster_key.as_os_str().is_empty() {
            Duration::ZERO
        } else {
            config.dead_after.duration().saturating_mul(2)
        };
        CatchUp {
            driver,
            control,
            hosting,
            has_met,
            links: Links::default(),
            unlinked_since: None,
            begun: Instant::now(),
            replacement_wait,
            has_control_state: false,
            done: BTreeSet::new(),
            leaderless_since: BTreeMap::new(),
        }
    }

    /// Forgets all progress, after the node was cut off.
    pub(crate) fn start_over(&mut self) {
        self.has_control_state = false;
        self.unlinked_since = None;
        self.done.clear();
        self.leaderless_since.clear();
    }

    /// Checks all conditions once.
    ///
    /// # Errors
    /// A description of what the node still waits for.
    pub(crate) async fn attempt(&mut self) -> Result<(), String> {
        let in_control_group = |lack: NotReady| lack.describe("the control group");
        if !self.has_control_state {
            // The leader may need the greeting to find this node. The result isn't used yet, because the member list may be
            // stale.
            let greeted = greet_all(&self.driver, &self.control.view()).await.check(true);
            let applied = self.apply_all(GroupId::CONTROL).await;
            applied.map_err(|lack| greeted.err().unwrap_or_else(|| in_control_group(lack)))?;
            self.has_control_state = true;
        }
        let this = self.driver.node();
        let state = self.control.view();
        self.links = greet_all(&self.driver, &state).await;
        if self.links.check(true).is_err() {
            self.links.check(self.unlinked_since.get_or_insert_with(Instant::now).elapsed() < LINK_WAIT)?;
        }
        if state.is_forming() {
            return Err("the new cluster waits for a majority of its seeds".to_owned());
        }
        let is_placed =
            (0..state.settings.partitions).all(|id| state.placements.contains_key(&PartitionId(id)));
        if !is_placed || !state.nodes.contains_key(&this) {
            return Err("the cluster is still being set up".to_owned());
        }
        if let Some(old) = predecessors(&state, this, &self.has_met).first()
            && self.begun.elapsed() < self.replacement_wait
        {
            return Err(format!("this node has not replaced node {} yet, which lost its disk here", old.0));
        }
        self.check_partitions(&state).await?;
        let voters =
            control_voters(&state, &self.voters(GroupId::CONTROL), &BTreeSet::new(), &BTreeSet::new());
        self.check_vote(GroupId::CONTROL, &voters).map_err(in_control_group)
    }

    async fn check_partitions(&mut self, state: &ControlState) -> Result<(), String> {
        let open: Vec<(PartitionId, BTreeSet<NodeId>)> = state
            .placements
            .iter()
            .filter(|(id, placement)| placement.holds(self.driver.node()) && !self.done.contains(id))
            .map(|(id, placement)| (*id, placement.replicas.iter().copied().collect()))
            .collect();
        let checks: Vec<_> = open.iter().map(|(id, placed)| self.check_partition(*id, placed)).collect();
        let results = join_all(checks).await;
        let mut waiting = Vec::new();
        for ((id, placed), result) in open.into_iter().zip(results) {
            if result != Err(NotReady::Leader) {
                self.leaderless_since.remove(&id);
            }
            match result {
                Ok(()) => drop(self.done.insert(id)),
                Err(NotReady::Leader) if !self.expects_leader(id, placed) => {}
                Err(lack) => waiting.push(lack.describe(&format!("partition {}", id.0))),
            }
        }
        match waiting.as_slice() {
            [] => Ok(()),
            [only] => Err(only.clone()),
            [first, ..] => Err(format!("{first}; {} partitions are not ready in all", waiting.len())),
        }
    }

    async fn check_partition(
        &self,
        partition: PartitionId,
        placed: &BTreeSet<NodeId>,
    ) -> Result<(), NotReady> {
        let group = GroupId::of_partition(partition);
        match self.apply_all(group).await {
            // The partition has moved away from this node.
            Err(NotReady::Membership) if !placed.contains(&self.driver.node()) => Ok(()),
            Err(lack) => Err(lack),
            Ok(()) => self.check_vote(group, placed),
        }
    }

    /// Whether a partition without a leader may get one soon.
    fn expects_leader(&mut self, partition: PartitionId, placed: BTreeSet<NodeId>) -> bool {
        let voters = self.voters(GroupId::of_partition(partition));
        let since = *self.leaderless_since.entry(partition).or_insert_with(Instant::now);
        since.elapsed() < ELECTION_WAIT
            && reaches_majority(&self.driver, if voters.is_empty() { &placed } else { &voters })
    }

    /// Asks the group's leader how far its log goes, and waits until the replica on this node has applied that much.
    async fn apply_all(&self, group: GroupId) -> Result<(), NotReady> {
        let peers = self.driver.transport().peers().into_iter();
        let peers = peers.filter(|peer| is_reachable(&self.driver, *peer)).collect();
        let confirmed =
            self.driver.confirm(group, &peers, CATCH_UP_TIMEOUT).await.map_err(|_| NotReady::Leader)?;
        if !confirmed.has_member(self.driver.node()) {
            return Err(NotReady::Membership);
        }
        let mut applied = self.driver.group(group).ok_or(NotReady::Entries)?.applied();
        let arrived =
            timeout(CATCH_UP_TIMEOUT, applied.wait_for(|applied| covers(*applied, confirmed.last))).await;
        if matches!(arrived, Ok(Ok(_))) { Ok(()) } else { Err(NotReady::Entries) }
    }

    /// Checks that this node votes in a group that it has caught up with, if it is among the `intended` voters.
    fn check_vote(&self, group: GroupId, intended: &BTreeSet<NodeId>) -> Result<(), NotReady> {
        let this = self.driver.node();
        let voters = self.voters(group);
        if voters.contains(&this) {
            // A replica whose disk has lost entries refuses to vote until it is refilled.
            return if self.driver.log().state(group).amnesia { Err(NotReady::Vote) } else { Ok(()) };
        }
        let is_up = |node: &NodeId| is_reachable(&self.driver, *node) && !self.links.lacks(*node);
        // New voters are promoted together, so a dead one keeps this node from being promoted.
        let is_blocked = !intended.difference(&voters).all(is_up);
        // A new cluster has no records to protect, and its promotions follow within a second.
        let is_new_cluster = || {
            voters.iter().all(is_up)
                && self.hosting.all().iter().all(|partition| partition.info().high_watermark.0 == 0)
        };
        if !intended.contains(&this) || is_blocked || is_new_cluster() { Ok(()) } else { Err(NotReady::Vote) }
    }

    /// The group's voters, as the replica on this node knows them.
    fn voters(&self, group: GroupId) -> BTreeSet<NodeId> {
        self.driver.group(group).map(|group| group.status().voters).unwrap_or_default()
    }
}
