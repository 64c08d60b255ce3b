//! Recovers partitions that have lost their majority, while the control group and the other partitions keep running.
//!
//! ```text
//! plan       the operator's decision is recorded; from then on, the lost nodes are rejected
//! each node  stops its replicas, and reports their last entries
//! each node  once all have stopped: takes over and renumbers the partitions of which it has the best replica
//! settle     once all have taken over: places each partition on its successor, finishes, and removes the lost nodes
//! each node  starts the replicas that it has taken over, and deletes the others; the planner then adds replicas
//! ```
//!
//! The task that starts replicas does a node's steps. Every step can be repeated, and a restarted node continues by itself.
//!
//! Invariants:
//! 1. A node records its stopped replicas on disk before it reports them. They start again only after the same recovery has
//!    finished. So the best replica can't change, and a recovery that replaces an unfinished one finds nothing running.
//! 2. A node acts only on a control state that has every change from before its start. An older state would repeat a step
//!    on a replica that already serves.
//! 3. No replica is deleted before its successor has taken over. Only the successor's history has a voter afterward.

pub(crate) mod plan;
pub(crate) mod settle;

use std::collections::BTreeSet;
use std::sync::Arc;

use fleetline_cluster::ControlState;
use fleetline_devices::after_restore::skip_lost_fences;
use fleetline_env::real::RealClock;
use fleetline_raft_driver::Driver;
use fleetline_raft_group::{Blocking, Remains};
use fleetline_types::{GroupId, PartitionId, Term};
use serde::{Deserialize, Serialize};

use super::renumber::Renumbering;
use super::replica::Replica;
use crate::backup::after_restore::now_ms;
use crate::control_group::Control;
use crate::error::NodeError;
use crate::recovery_record::{Progress, RecoveryRecord, Successor, given_up};
use crate::replicas::LocalReplicas;
use crate::storage::data_dir::DataDir;
use crate::storage::stores::ReplicaStores;

/// Holds the [`StoppedReplicas`].
const FILE: &str = "stopped-replicas.json";

/// The replicas that a recovery has stopped on this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoppedReplicas {
    /// The id of the recovery.
    recovery: u64,
    partitions: BTreeSet<u32>,
    /// This node has done its take-overs, but the control group may not know that yet.
    has_taken_over: bool,
}

impl StoppedReplicas {
    fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        self.partitions.clone().into_iter().map(PartitionId)
    }
}

/// Whether this node takes part in a recovery that it hasn't finished.
pub(super) fn has_stopped_replicas(data: &DataDir) -> bool {
    data.path(FILE).exists()
}

/// Durably ends this node's part in a recovery.
pub(super) fn abandon(data: &DataDir) -> Result<(), NodeError> {
    if !has_stopped_replicas(data) {
        return Ok(());
    }
    let path = data.path(FILE);
    let removed = std::fs::remove_file(&path).and_then(|()| std::fs::File::open(data.path(""))?.sync_all());
    removed.map_err(|error| NodeError::data(&path, error))
}

fn failed(error: impl std::fmt::Display) -> NodeError {
    NodeError::Stopped(error.to_string())
}

/// This node's steps in a recovery of partitions.
#[derive(Clone)]
pub(crate) struct OnlineRecovery {
    pub(crate) driver: Arc<Driver>,
    pub(crate) control: Control,
    pub(crate) hosting: Arc<LocalReplicas>,
    pub(crate) data: DataDir,
    pub(crate) storage: ReplicaStores,
    /// The number of device partitions.
    pub(crate) partitions: u32,
    pub(crate) era: u32,
}

impl OnlineRecovery {
    /// Keeps the replicas stopped that a recovery had stopped before this start. Must precede the start of any partition.
    pub(crate) async fn keep_stopped(&self) -> Result<(), NodeError> {
        if let Some(stopped) = self.data.read_json::<StoppedReplicas>(FILE)? {
            self.hosting.suspend(stopped.partitions()).await;
        }
        Ok(())
    }

    /// Does this node's next step, if one is due. Returns a control state that is at least as new as that of the step.
    pub(crate) async fn follow(&self) -> Arc<ControlState> {
        let state = self.control.view();
        // A lost node may have connected before this node knew the record. It could fill a replica with the abandoned history.
        given_up(&state, self.era).into_iter().for_each(|node| self.driver.transport().remove_peer(node));
        let is_involved =
            self.hosting.has_suspended() || RecoveryRecord::unfinished(&state, self.era).is_some();
        if is_involved
            && self.control.has_caught_up().await
            && let Err(error) = self.step(&self.control.view()).await
        {
            tracing::error!(%error, "a step of the recovery of partitions failed and will be retried");
        }
        self.control.view()
    }

    async fn step(&self, state: &ControlState) -> Result<(), NodeError> {
        let this = self.driver.node().0;
        let Some(record) = RecoveryRecord::of(state, self.era) else {
            return Ok(());
        };
        let stopped = self.data.read_json::<StoppedReplicas>(FILE)?.filter(|file| file.recovery == record.id);
        match (record.survivors.get(&this), stopped) {
            (Some(_), Some(stopped)) if record.is_finished => self.resume(&record, &stopped, state).await,
            (Some(Progress::Running), _) => self.stop_and_report(&record).await,
            (Some(Progress::Stopped), Some(stopped)) if record.all_have(Progress::Stopped) => {
                if !stopped.has_taken_over {
                    self.take_over(&record, stopped, state).await?;
                }
                let done =
                    |stored: &mut RecoveryRecord| stored.survivors.extend([(this, Progress::TakenOver)]);
                record.update(&self.control, done).await.map_err(failed)
            }
            _ => Ok(()),
        }
    }

    async fn stop_and_report(&self, record: &RecoveryRecord) -> Result<(), NodeError> {
        let partitions = record.partitions.keys().copied().collect();
        let stopped = StoppedReplicas { recovery: record.id, partitions, has_taken_over: false };
        self.hosting.suspend(stopped.partitions()).await;
        tracing::warn!(partitions = ?stopped.partitions, lost = ?record.lost, "replicas are stopped for a recovery");
        let (this, node) = (self.clone(), self.driver.node().0);
        let look = move || {
            // A restart then finds all committed records, which keep their offsets, and rejects the lost nodes at once.
            this.storage.store.flush()?;
            this.data.write_json(FILE, &stopped)?;
            let describe = |partition: PartitionId| {
                let intact = Replica::look(&this.storage, GroupId::of_partition(partition))?.intact;
                let last = intact.last.map(|last| (last.term.0, last.index.0));
                Ok((partition.0, Successor { node, last, voted: intact.voted.0 }))
            };
            stopped.partitions().map(describe).collect::<Result<Vec<_>, NodeError>>()
        };
        let replicas = Blocking::Pool.run(look).await?;
        let report = |stored: &mut RecoveryRecord| {
            // An earlier report may have arrived after all.
            if stored.survivors.get(&node) == Some(&Progress::Running) {
                stored.survivors.insert(node, Progress::Stopped);
                for (partition, replica) in &replicas {
                    stored.partitions.entry(*partition).and_modify(|best| best.consider(*replica));
                }
            }
        };
        record.update(&self.control, report).await.map_err(failed)
    }

    async fn take_over(
        &self,
        record: &RecoveryRecord,
        stopped: StoppedReplicas,
        state: &ControlState,
    ) -> Result<(), NodeError> {
        let partitions = Vec::from_iter(record.continued_by(self.driver.node(), state));
        let voted = record.partitions.values().map(|best| best.voted).max().unwrap_or_default();
        let (this, level) = (self.clone(), state.settings.feature_level);
        let runtime = tokio::runtime::Handle::current();
        let work = move || {
            runtime.block_on(this.continue_alone(&partitions, Term(voted), level))?;
            this.data.write_json(FILE, &StoppedReplicas { has_taken_over: true, ..stopped })
        };
        Blocking::Pool.run(work).await
    }

    /// Makes this node the only member of these partitions, in a term above `voted`. Blocks.
    async fn continue_alone(
        &self,
        partitions: &[PartitionId],
        voted: Term,
        level: u32,
    ) -> Result<(), NodeError> {
        let (storage, clock) = (&self.storage, RealClock::new());
        let numbers = Renumbering::begin_online(&self.data, &clock, storage)?;
        for partition in partitions {
            let replica = Replica::look(storage, GroupId::of_partition(*partition))?;
            replica.remove_unusable(storage).await?;
            // The lost nodes may have reached later terms, but none as high as the time.
            let voted = voted.max(replica.remains.voted).max(Term(now_ms()));
            Remains { voted, ..replica.remains }.take_over(storage.log.as_ref(), self.driver.node()).await?;
        }
        numbers.renew(self.partitions, level, partitions, &[]).await?;
        for partition in partitions.iter().filter(|partition| partition.is_of_devices()) {
            skip_lost_fences(storage.store.as_ref(), GroupId::of_partition(*partition))?;
        }
        Ok(storage.store.flush()?)
    }

    /// A replica that only stopped voting would serve reads with the old offsets, so the other replicas are deleted. A node
    /// without a replica records the deletion too, and therefore never creates the partition a second time.
    async fn resume(
        &self,
        record: &RecoveryRecord,
        stopped: &StoppedReplicas,
        state: &ControlState,
    ) -> Result<(), NodeError> {
        let taken_over = record.continued_by(self.driver.node(), state);
        let others = stopped.partitions().filter(|partition| !taken_over.contains(partition));
        let delete = |partition| async move {
            self.hosting.snapshots(GroupId::of_partition(partition)).start_anew().await
        };
        futures::future::try_join_all(others.map(delete)).await?;
        let this = self.clone();
        let end = move || {
            // A restart must not find the placements from before the recovery.
            this.storage.store.flush()?;
            abandon(&this.data)
        };
        Blocking::Pool.run(end).await?;
        tracing::warn!(?taken_over, "the recovery of partitions has finished");
        self.hosting.resume(&taken_over).await
    }
}
