//! Raises offsets and twin versions in a recovery, above all that the lost nodes may have issued.
//!
//! ```text
//! apply the whole log ──► journal: where each stream moves ──► rewrite rows ──► purge the log ──► remove the journal
//! ```
//!
//! The rewrite isn't a log entry. After the purge no replica can catch up from the log, so all others get the rewritten
//! rows as a snapshot. Until then, a survivor that gives way serves reads from its own copy, so it moves that copy too.
//!
//! Invariant: the node doesn't start while the journal exists. Every step can be repeated after a crash.

use fleetline_log::NodeLog;
use fleetline_partition::renew_numbers;
use fleetline_types::{GroupId, LogId, PartitionId};

use super::replay::apply_partition;
use crate::backup::after_restore::{Shifts, now_ms};
use crate::error::NodeError;
use crate::storage::data_dir::DataDir;
use crate::storage::stores::Storage;

/// Holds the [`Shifts`] of a recovery that hasn't finished.
const JOURNAL: &str = "recovering.json";

/// Refuses a data directory whose recovery was interrupted.
pub(crate) fn check_finished(data: &DataDir) -> Result<(), NodeError> {
    let journal = data.path(JOURNAL);
    if journal.exists() {
        let advice = "`fleetline recover` was interrupted here: run it again with the same arguments";
        return Err(NodeError::data(&journal, advice));
    }
    Ok(())
}

/// The renumbering of one data directory.
pub(super) struct Renumbering<'a> {
    data: &'a DataDir,
    storage: &'a Storage,
    shifts: Shifts,
}

impl<'a> Renumbering<'a> {
    /// Writes the journal with the shifts that the survivors `agreed` on, or continues an existing journal.
    pub(super) fn begin(
        data: &'a DataDir,
        storage: &'a Storage,
        agreed: Shifts,
    ) -> Result<Renumbering<'a>, NodeError> {
        let shifts = data.read_json(JOURNAL)?.unwrap_or(agreed);
        data.write_json(JOURNAL, &shifts)?;
        Ok(Renumbering { data, storage, shifts })
    }

    /// Renumbers the partitions that this node has `taken_over`, and its copies of those that it has `given_up`.
    pub(super) async fn renew(
        mut self,
        partitions: u32,
        taken_over: &[PartitionId],
        given_up: &[PartitionId],
    ) -> Result<(), NodeError> {
        let Storage { log, store, snapshots, .. } = self.storage;
        let mut applied = Vec::new();
        for &partition in taken_over {
            let last = log.state(GroupId::of_partition(partition)).last;
            match apply_partition(log.as_ref(), store.clone(), (partition, partitions), last)?.zip(last) {
                Some((retained, last)) => {
                    self.shifts.choose(partition, retained, now_ms());
                    applied.push((partition, last));
                }
                None => {
                    tracing::error!(%partition, "the partition's state is lost, and its log can't rebuild it")
                }
            }
        }
        self.data.write_json(JOURNAL, &self.shifts)?;
        for partition in applied.iter().map(|(partition, _)| partition).chain(given_up) {
            if let Some(shift) = self.shifts.get(*partition) {
                renew_numbers(store.as_ref(), *partition, shift, now_ms())?;
                self.shifts.renew_documents(store.as_ref(), *partition)?;
            }
        }
        store.flush()?;
        for (partition, last) in applied {
            let group = GroupId::of_partition(partition);
            // An older snapshot file has the old numbers.
            snapshots
                .remove_group(group)
                .map_err(|error| NodeError::data(&self.data.path("snapshots"), error))?;
            purge(log.as_ref(), group, last).await?;
        }
        self.shifts.wait_for_clock().await;
        let journal = self.data.path(JOURNAL);
        std::fs::remove_file(&journal).map_err(|error| NodeError::data(&journal, error))
    }
}

/// Hides the entries up to `last` from Raft. Readers of the stream still get them.
async fn purge(log: &dyn NodeLog, group: GroupId, last: LogId) -> Result<(), NodeError> {
    let (done, purged) = tokio::sync::oneshot::channel();
    log.purge(group, last, Box::new(move |result| drop(done.send(result))))?;
    Ok(purged.await.map_err(|_| NodeError::Stopped("the log has stopped".to_owned()))??)
}
