//! Starts and finds the partition replicas of this node.
//!
//! This module follows the control state: it passes the peers' addresses to the transport, and starts each partition that is
//! placed on this node. Partitions that are already in the log start first and wait for no other node, so that a cluster
//! recovers from a power failure by itself. `creation` creates the groups of new partitions. `removal` deletes the replicas that
//! have moved away, and `deleted_streams` those of deleted named streams.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fleetline_cluster::ControlState;
use fleetline_env::Clock;
use fleetline_partition::{Partition, PartitionMachine, PartitionParts};
use fleetline_raft_driver::Driver;
use fleetline_raft_group::{Blocking, Machine, SnapshotStore, SpareEntries, is_whole};
use fleetline_raft_transport::PeerAddress;
use fleetline_snapshot::SnapshotDir;
use fleetline_streams::StreamLimits;
use fleetline_types::{GroupId, NodeId, PartitionId};
use parking_lot::RwLock;
use tokio::task::JoinSet;

use crate::error::NodeError;

mod creation;
mod damaged;
mod deleted_streams;
mod lost_log_tail;
mod remote_leaders;
mod removal;
mod suspension;
#[cfg(test)]
pub(crate) mod test_kit;

/// The number of partitions that start concurrently. Each reads its rows and its log.
const STARTING_MAX: usize = 16;

/// Waits until the next partition has started.
async fn started(starting: &mut JoinSet<Result<(), NodeError>>) -> Result<(), NodeError> {
    match starting.join_next().await {
        Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Some(Ok(started)) => started,
        _ => Ok(()),
    }
}

/// Starts and finds the partitions of this node.
pub(crate) struct LocalReplicas {
    driver: Arc<Driver>,
    snapshots: SnapshotDir,
    spares: Arc<SpareEntries>,
    clock: Arc<dyn Clock>,
    partitions: u32,
    catch_up_log_bytes: u64,
    hosted: RwLock<BTreeMap<PartitionId, Arc<Partition>>>,
    /// Replicas that were stopped because their rows are damaged or have diverged.
    unreadable: RwLock<BTreeSet<PartitionId>>,
    /// Partitions that this node leads whose replicas differ without a majority.
    differing: RwLock<BTreeSet<PartitionId>>,
    /// Replicas that a recovery has stopped.
    suspended: RwLock<BTreeSet<PartitionId>>,
    remote_leaders: remote_leaders::RemoteLeaders,
}

impl LocalReplicas {
    pub(crate) fn new(
        driver: Arc<Driver>,
        snapshots: SnapshotDir,
        spares: Arc<SpareEntries>,
        clock: Arc<dyn Clock>,
        partitions: u32,
        catch_up_log_bytes: u64,
    ) -> Arc<LocalReplicas> {
        let (hosted, unreadable, differing, suspended, remote_leaders) = Default::default();
        Arc::new(LocalReplicas {
            driver,
            snapshots,
            spares,
            clock,
            partitions,
            catch_up_log_bytes,
            hosted,
            unreadable,
            differing,
            suspended,
            remote_leaders,
        })
    }

    /// Records whether the replicas of a partition differ without a majority.
    pub(crate) fn note_differing(&self, partition: PartitionId, differs: bool) {
        let mut differing = self.differing.write();
        if differs {
            differing.insert(partition);
        } else {
            differing.remove(&partition);
        }
    }

    /// The partitions whose replicas differ without a majority.
    pub(crate) fn differing(&self) -> BTreeSet<PartitionId> {
        self.differing.read().clone()
    }

    /// The snapshots of a group.
    pub(crate) fn snapshots(&self, group: GroupId) -> Arc<SnapshotStore> {
        let log = self.driver.log().clone();
        let store = self.driver.store().clone();
        let snapshots = SnapshotStore::new(group, self.snapshots.clone(), log, store, Blocking::Pool);
        Arc::new(snapshots.with_spares(self.spares.clone()).with_catch_up_log(self.catch_up_log_bytes))
    }

    /// Deletes the spare copies of flushed changes. A replica that waits for a recovery keeps its spares.
    pub(crate) async fn discard_spares(&self) {
        let (spares, driver) = (self.spares.clone(), self.driver.clone());
        let is_flushed = move |group, index| match driver.group(group) {
            Some(running) => running.flushed() >= Some(index),
            None => driver.log().state(group).last.is_none(),
        };
        Blocking::Pool.run(move || spares.discard(is_flushed)).await;
    }

    /// The clock that gives log entries their time.
    pub(crate) fn clock(&self) -> Arc<dyn Clock> {
        self.clock.clone()
    }

    /// Starts a group with this state machine.
    pub(crate) async fn start_group(
        &self,
        group: GroupId,
        machine: Box<dyn Machine>,
    ) -> Result<fleetline_raft_group::Group, NodeError> {
        Ok(self.driver.start_group(group, machine, self.snapshots(group)).await?)
    }

    /// Starts every partition that is in the log, except those with damaged entries or lost state. Those may need peers, so
    /// [`LocalReplicas::follow`] starts them without delaying the others.
    pub(crate) async fn start_stored(self: &Arc<Self>) -> Result<(), NodeError> {
        let log = self.driver.log();
        // Health would ask for a recovery of these entries until their groups have started.
        let (spares, repaired) = (self.spares.clone(), log.clone());
        if let Err(error) = Blocking::Pool.run(move || spares.repair_all(repaired.as_ref())).await {
            tracing::warn!(%error, "damaged log entries can't be repaired from their spare copies yet");
        }
        let store = self.driver.store();
        let whole = log.groups().into_iter().filter(|group| is_whole(log.as_ref(), store.as_ref(), *group));
        let mut starting = JoinSet::new();
        for partition in whole.filter_map(GroupId::partition) {
            if starting.len() >= STARTING_MAX {
                started(&mut starting).await?;
            }
            let this = self.clone();
            starting.spawn(async move { this.start_if_intact(partition).await.map(drop) });
        }
        while !starting.is_empty() {
            started(&mut starting).await?;
        }
        self.finish_removals().await
    }

    /// Like [`LocalReplicas::host`], but returns `None` if the log or state is damaged and no peer can repair it.
    /// [`LocalReplicas::follow`] tries again.
    async fn start_if_intact(&self, partition: PartitionId) -> Result<Option<Arc<Partition>>, NodeError> {
        if self.suspended.read().contains(&partition) || !self.may_start(partition).await? {
            return Ok(None);
        }
        match self.host(partition).await {
            Err(NodeError::Group(error))
                if error.waits_for_peers() || error.waits_for_space() || error.is_damaged_state() =>
            {
                tracing::error!(%partition, %error, "replica can't start yet; if no other node has it, `fleetline cluster health` names the remedy");
                if error.is_damaged_state() {
                    self.unreadable.write().insert(partition);
                }
                Ok(None)
            }
            hosted => hosted.map(Some),
        }
    }

    async fn host(&self, partition: PartitionId) -> Result<Arc<Partition>, NodeError> {
        if let Some(hosted) = self.partition(partition) {
            return Ok(hosted);
        }
        let store = self.driver.store().clone();
        let (machine, published) =
            PartitionMachine::new(partition, self.partitions, StreamLimits::default(), store);
        let group = self.start_group(GroupId::of_partition(partition), Box::new(machine)).await?;
        let hosted = Partition::new(PartitionParts {
            partition,
            partitions: self.partitions,
            group,
            log: self.driver.log().clone(),
            store: self.driver.store().clone(),
            clock: self.clock.clone(),
            published,
            blocking: Blocking::Pool,
        });
        self.hosted.write().insert(partition, hosted.clone());
        Ok(hosted)
    }

    /// The local replica of a partition.
    pub(crate) fn partition(&self, partition: PartitionId) -> Option<Arc<Partition>> {
        self.hosted.read().get(&partition).cloned()
    }

    /// All local replicas.
    pub(crate) fn all(&self) -> Vec<Arc<Partition>> {
        self.hosted.read().values().cloned().collect()
    }

    /// The members of all groups that have a local replica.
    pub(crate) fn members_of_groups(&self) -> BTreeSet<NodeId> {
        let members = self.driver.groups().into_iter().flat_map(|group| {
            let status = group.status();
            status.voters.into_iter().chain(status.learners)
        });
        members.collect()
    }

    /// Updates the transport and the replicas to match the control state.
    pub(crate) async fn follow(
        &self,
        state: &ControlState,
        known: &mut BTreeSet<NodeId>,
    ) -> Result<(), NodeError> {
        let this = self.driver.node();
        for (node, member) in state.nodes.iter().filter(|(node, _)| **node != this) {
            crate::addresses::name_in_logs(*node, &member.peer_address);
            let address = PeerAddress { address: member.peer_address.clone() };
            self.driver.transport().set_peer(*node, address);
            known.insert(*node);
        }
        // A removed node is still needed while it votes.
        let members = self.members_of_groups();
        let gone: Vec<NodeId> = known
            .iter()
            .copied()
            .filter(|node| !state.nodes.contains_key(node) && !members.contains(node))
            .collect();
        for node in gone {
            tracing::info!(%node, "node was removed from the cluster");
            self.driver.transport().remove_peer(node);
            known.remove(&node);
        }
        self.write_first_entries(state).await?;
        for (partition, placement) in &state.placements {
            if !placement.replicas.contains(&this) {
                continue;
            }
            let makes = self.initializes(placement);
            if makes && self.is_doubtful(*partition) {
                continue;
            }
            let Some(hosted) = self.start_if_intact(*partition).await? else { continue };
            if makes {
                // All replicas vote from the start, so that even the first write needs a majority.
                hosted.group().initialize(&placement.replicas.iter().copied().collect()).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use fleetline_cluster::Placement;
    use fleetline_raft_transport::memory::{MemNetwork, MemOptions};

    use super::*;

    /// All stored partitions start, even if there are more than can start concurrently.
    #[tokio::test]
    async fn all_that_is_stored_starts() {
        let hosting = test_kit::start(&MemNetwork::new(MemOptions::default()), 1).await.0;
        let placement = Placement { replicas: vec![NodeId(1)], leaving: Vec::new(), epoch: 1, reached: 0 };
        let partitions: Vec<PartitionId> = (0..2 * STARTING_MAX as u32 + 1).map(PartitionId).collect();
        let placements = partitions.iter().map(|partition| (*partition, placement.clone())).collect();
        let state = ControlState { placements, ..ControlState::default() };
        hosting.follow(&state, &mut BTreeSet::new()).await.unwrap();
        for partition in &partitions {
            hosting.driver.stop_group(GroupId::of_partition(*partition)).await;
        }
        hosting.hosted.write().clear();

        hosting.start_stored().await.unwrap();
        let started: Vec<PartitionId> = hosting.all().iter().map(|partition| partition.id()).collect();
        assert_eq!(started, partitions);
    }

    #[tokio::test]
    async fn a_partition_that_its_spares_repair_starts_with_the_others() {
        let (hosting, log) = test_kit::start(&MemNetwork::new(MemOptions::default()), 1).await;
        let placement = Placement { replicas: vec![NodeId(1)], leaving: Vec::new(), epoch: 1, reached: 0 };
        let state =
            ControlState { placements: [(PartitionId(0), placement)].into(), ..ControlState::default() };
        hosting.follow(&state, &mut BTreeSet::new()).await.unwrap();
        let group = hosting.partition(PartitionId(0)).unwrap().group().clone();
        let index = fleetline_types::LogIndex(1);
        group.applied().wait_for(|applied| applied.is_some_and(|id| id.index >= index)).await.unwrap();
        hosting.discard_spares().await;
        hosting.driver.stop_group(group.id()).await;
        hosting.hosted.write().clear();

        log.damage(group.id(), index);
        hosting.start_stored().await.unwrap();
        assert!(hosting.partition(PartitionId(0)).is_some());
    }

    #[tokio::test]
    async fn a_new_stream_needs_a_majority_of_its_replicas() {
        check_needs_majority(PartitionId::of_stream(0, 0)).await;
    }

    #[tokio::test]
    async fn a_new_topic_partition_needs_a_majority_of_its_replicas() {
        check_needs_majority(PartitionId::of_topics(0)).await;
    }

    /// The first node can't commit alone. With one of the two other nodes it can.
    async fn check_needs_majority(partition: PartitionId) {
        let network = MemNetwork::new(MemOptions::default());
        let one = test_kit::start(&network, 1).await.0;
        let two = test_kit::start(&network, 2).await.0;
        let replicas = [1, 2, 3].map(NodeId);
        let placement = Placement { replicas: replicas.to_vec(), leaving: Vec::new(), epoch: 1, reached: 0 };
        let state = ControlState { placements: [(partition, placement)].into(), ..ControlState::default() };
        one.follow(&state, &mut BTreeSet::new()).await.unwrap();
        let group = one.partition(partition).unwrap().group().clone();
        assert!(group.read_barrier().await.is_err());

        two.follow(&state, &mut BTreeSet::new()).await.unwrap();
        let mut applied = two.partition(partition).unwrap().group().applied();
        applied.wait_for(Option::is_some).await.unwrap();
        assert_eq!(group.status().voters, BTreeSet::from(replicas));
    }
}
