//! Raises offsets and twin versions in a recovery, above all that the lost nodes may have issued.
//!
//! ```text
//! journal: the committed offsets ──► apply the whole log ──► journal: where each stream moves ──► rewrite rows
//!                                                                          ──► purge the log ──► remove the journal
//! ```
//!
//! The stored state has only committed records, so they keep their offsets. Later entries of the log may have been replaced
//! on the lost nodes, so their records move.
//!
//! The rewrite isn't a log entry. After the purge no replica can catch up from the log, so all others get the rewritten
//! rows as a snapshot. Until then, a survivor that gives way serves reads from its own copy, so it moves that copy too.
//!
//! Invariant: no renumbered replica starts while the journal exists. Every step can be repeated after a crash.

use std::collections::BTreeMap;

use fleetline_env::Clock;
use fleetline_log::NodeLog;
use fleetline_partition::{Replayed, Salvage, Shifts, renew_numbers};
use fleetline_streams::StreamQuery;
use fleetline_streams::after_restore::{MovingRecords, has_moved};
use fleetline_types::{GroupId, LogId, Offset, PartitionId, mutant};

use super::journal::Journal;
use super::offsets::RecoveredOffsets;
use crate::error::NodeError;
use crate::storage::data_dir::DataDir;
use crate::storage::stores::ReplicaStores;

/// Holds the [`Shifts`] of a recovery that hasn't finished.
const JOURNAL: &str = "recovering.json";
/// Holds the offsets at which that recovery has met damaged entries.
const DAMAGE_JOURNAL: &str = "recovering-damage.json";
/// Holds the ends of the streams from before that recovery applied any entry.
const COMMITTED_JOURNAL: &str = "recovering-committed.json";

/// Whether a recovery was started here and has not finished.
pub(super) fn is_interrupted(data: &DataDir) -> bool {
    data.path(JOURNAL).exists()
}

/// Refuses a data directory whose recovery was interrupted.
pub(super) fn check_finished(data: &DataDir) -> Result<(), NodeError> {
    let journal = data.path(JOURNAL);
    if is_interrupted(data) {
        let advice = "`fleetline recover` was interrupted here: run it again with the same arguments";
        return Err(NodeError::data(&journal, advice));
    }
    Ok(())
}

/// The renumbering of one data directory.
pub(super) struct Renumbering<'a, J> {
    journal: &'a J,
    clock: &'a dyn Clock,
    storage: &'a ReplicaStores,
    shifts: Shifts,
    /// By partition: the records before this offset are known to be committed.
    committed: BTreeMap<u32, u64>,
    offsets: RecoveredOffsets,
    /// The readers of the partitions keep running.
    is_online: bool,
}

impl<'a, J: Journal> Renumbering<'a, J> {
    /// Writes the journal with the shifts that the survivors `agreed` on, or continues an existing journal. `others_continue`
    /// says that the partitions which aren't renumbered keep running on other nodes.
    pub(super) fn begin(
        journal: &'a J,
        clock: &'a dyn Clock,
        storage: &'a ReplicaStores,
        agreed: Shifts,
        others_continue: bool,
    ) -> Result<Renumbering<'a, J>, NodeError> {
        let (shifts, damaged_at, committed) = match journal.read(JOURNAL)? {
            Some(shifts) => (
                shifts,
                journal.read(DAMAGE_JOURNAL)?.unwrap_or_default(),
                journal.read(COMMITTED_JOURNAL)?.unwrap_or_default(),
            ),
            None => (agreed, BTreeMap::new(), BTreeMap::new()),
        };
        journal.write(COMMITTED_JOURNAL, &committed)?;
        journal.write(DAMAGE_JOURNAL, &damaged_at)?;
        journal.write(JOURNAL, &shifts)?;
        Ok(Renumbering {
            journal,
            clock,
            storage,
            shifts,
            committed,
            offsets: RecoveredOffsets { damaged_at, others_continue },
            is_online: false,
        })
    }

    /// Like [`Renumbering::begin`], on a running node.
    pub(super) fn begin_online(
        journal: &'a J,
        clock: &'a dyn Clock,
        storage: &'a ReplicaStores,
    ) -> Result<Renumbering<'a, J>, NodeError> {
        Ok(Renumbering {
            is_online: true,
            ..Renumbering::begin(journal, clock, storage, Shifts::default(), true)?
        })
    }

    /// Records the stored ends of the streams, unless an interrupted run has done that. Call it before any entry is applied.
    fn note_committed(&mut self, partitions: &[PartitionId]) -> Result<(), NodeError> {
        for partition in partitions {
            let end = StreamQuery::new(self.storage.store.as_ref(), *partition).head()?.next;
            self.committed.entry(partition.0).or_insert(end.0);
        }
        self.journal.write(COMMITTED_JOURNAL, &self.committed)
    }

    /// Applies all readable entries of a partition. Returns `false` if its state can't be rebuilt.
    fn apply(&mut self, salvage: &Salvage<'_>) -> Result<bool, NodeError> {
        let partition = salvage.partition;
        // After the move, only this run's take-over is left to apply. The moved checkpoints must not be taken for checkpoints
        // after the damage.
        let moved =
            self.shifts.get(partition).map(|shift| has_moved(salvage.store.as_ref(), partition, shift));
        let is_moved = moved.transpose()? == Some(true);
        if is_moved && mutant("a repeated recovery purges an entry that it hasn't applied") {
            return Ok(true);
        }
        let damaged_at = match self.offsets.damaged_at.get(&partition.0).filter(|_| !is_moved) {
            Some(offset) => Offset(*offset),
            None => match salvage.apply_intact()? {
                Replayed::Completely(_) => return Ok(true),
                Replayed::StateLost => return Ok(false),
                Replayed::UpToDamage(offset) => {
                    self.storage.store.flush()?;
                    self.offsets.damaged_at.entry(partition.0).or_insert(offset.0);
                    self.journal.write(DAMAGE_JOURNAL, &self.offsets.damaged_at)?;
                    offset
                }
            },
        };
        salvage.apply_after_loss(damaged_at)?;
        Ok(true)
    }

    /// Renumbers the partitions that this node has `taken_over`, and its copies of those that it has `given_up`.
    pub(super) async fn renew(
        mut self,
        partitions: u32,
        cluster_level: u32,
        taken_over: &[PartitionId],
        given_up: &[PartitionId],
    ) -> Result<(), NodeError> {
        let ReplicaStores { log, store, snapshots, .. } = self.storage;
        self.note_committed(taken_over)?;
        let mut applied = Vec::new();
        for &partition in taken_over {
            let group = GroupId::of_partition(partition);
            let (last, spares) = (log.state(group).last, self.storage.spares.of_group(group));
            let salvage = Salvage {
                log: log.as_ref(),
                store: store.clone(),
                partition,
                partitions,
                last,
                spares,
                cluster_level,
            };
            let is_applied = self.apply(&salvage)?;
            match last.filter(|_| is_applied) {
                Some(last) => {
                    let committed = Offset(self.committed[&partition.0]);
                    let moving = if self.is_online {
                        MovingRecords::after_committed(store.as_ref(), partition, committed)?
                    } else {
                        MovingRecords::find(store.as_ref(), partition, committed)?
                    };
                    self.shifts.choose(partition, &moving, self.clock.wall().0);
                    applied.push((partition, last));
                }
                None => {
                    tracing::error!(%partition, "the partition's state is lost, and its log can't rebuild it")
                }
            }
        }
        self.journal.write(JOURNAL, &self.shifts)?;
        for partition in applied.iter().map(|(partition, _)| partition).chain(given_up) {
            if let Some(shift) = self.shifts.get(*partition) {
                renew_numbers(store.as_ref(), *partition, shift, self.clock.wall().0)?;
                self.offsets.renew_documents(store.as_ref(), *partition, &self.shifts)?;
            }
        }
        store.flush()?;
        for (partition, last) in applied {
            let group = GroupId::of_partition(partition);
            // An older snapshot file has the old numbers.
            snapshots
                .remove_group(group)
                .map_err(|error| NodeError::data(&self.journal.path("snapshots"), error))?;
            purge(log.as_ref(), group, last).await?;
        }
        tokio::time::sleep(self.shifts.time_to_pass(self.clock.wall().0)).await;
        [JOURNAL, DAMAGE_JOURNAL, COMMITTED_JOURNAL]
            .into_iter()
            .try_for_each(|name| self.journal.remove(name))
    }
}

/// Hides the entries up to `last` from Raft. Readers of the stream still get them.
pub(super) async fn purge(log: &dyn NodeLog, group: GroupId, last: LogId) -> Result<(), NodeError> {
    let (done, purged) = tokio::sync::oneshot::channel();
    log.purge(group, last, Box::new(move |result| drop(done.send(result))))?;
    Ok(purged.await.map_err(|_| NodeError::Stopped("the log has stopped".to_owned()))??)
}
