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

use std::ops::Range;
use std::sync::Arc;

use fleetline_log::NodeLog;
use fleetline_partition::{PartitionMachine, renew_numbers};
use fleetline_raft_group::{Remains, Replay};
use fleetline_state::memory::MemState;
use fleetline_state::{KeyKind, StateBatch, StateStore};
use fleetline_streams::{StreamLimits, StreamQuery};
use fleetline_types::{GroupId, LogId, LogIndex, Offset, PartitionId};

use crate::after_restore::{Shifts, copy_rows, now_ms};
use crate::data_dir::DataDir;
use crate::error::NodeError;
use crate::node::Storage;

/// Holds the [`Shifts`] of a recovery that hasn't finished.
const JOURNAL: &str = "recovering.json";
/// Bytes of entries or rows that are read at a time.
const READ_BYTES: usize = 1 << 20;

/// Refuses a data folder whose recovery was interrupted.
pub(crate) fn check_finished(data: &DataDir) -> Result<(), NodeError> {
    let journal = data.path(JOURNAL);
    if journal.exists() {
        let advice = "`fleetline recover` was interrupted here: run it again with the same arguments";
        return Err(NodeError::data(&journal, advice));
    }
    Ok(())
}

/// Applies a partition's entries up to `last` to `store`. Gives the offsets of its retained records then; `None` if the
/// state is lost and the log no longer has the entries to rebuild it.
fn apply_log(
    log: &dyn NodeLog,
    store: Arc<dyn StateStore>,
    (partition, partitions): (PartitionId, u32),
    last: Option<LogId>,
) -> Result<Option<Range<Offset>>, NodeError> {
    let group = GroupId::of_partition(partition);
    let machine = PartitionMachine::new(partition, partitions, StreamLimits::default(), store.clone()).0;
    let mut replay = Replay::begin(group, Box::new(machine), store.clone())?;
    let after = |id: Option<LogId>| id.map_or(LogIndex(0), |id| id.index.next());
    if after(replay.applied()) < after(log.state(group).purged) {
        return Ok(None);
    }
    while after(replay.applied()) < after(last) {
        let entries = log.read(group, after(replay.applied())..after(last), READ_BYTES as u64)?;
        if entries.is_empty() {
            return Ok(None);
        }
        replay.apply(entries)?;
    }
    let head = StreamQuery::new(store.as_ref(), partition).head()?;
    Ok(Some(head.start..head.next))
}

/// The offsets that a partition would retain if this node's copy were chosen. Changes nothing: the entries that aren't
/// applied yet are applied to a copy of the rows in memory.
pub(super) fn preview(
    storage: &Storage,
    partitions: u32,
    remains: &Remains,
) -> Result<Option<Range<Offset>>, NodeError> {
    let Some(partition) = remains.group.partition() else { return Ok(None) };
    let (copy, mut snapshot) = (Arc::new(MemState::new()), storage.store.snapshot(remains.group)?);
    loop {
        let mut rows = snapshot.next_rows(READ_BYTES)?;
        if rows.is_empty() {
            return apply_log(storage.log.as_ref(), copy, (partition, partitions), remains.last);
        }
        rows.retain(|(kind, _, _)| *kind != KeyKind::StreamIndex);
        let mut batch = StateBatch::default();
        copy_rows(remains.group, rows, &mut batch);
        copy.write(batch)?;
    }
}

/// The renewal of one data folder.
pub(super) struct Numbers<'a> {
    data: &'a DataDir,
    storage: &'a Storage,
    shifts: Shifts,
}

impl<'a> Numbers<'a> {
    /// Writes the journal with the shifts that the survivors `agreed` on, or continues an existing journal.
    pub(super) fn begin(
        data: &'a DataDir,
        storage: &'a Storage,
        agreed: Shifts,
    ) -> Result<Numbers<'a>, NodeError> {
        let shifts = data.read_json(JOURNAL)?.unwrap_or(agreed);
        data.write_json(JOURNAL, &shifts)?;
        Ok(Numbers { data, storage, shifts })
    }

    /// Renews the partitions that this node has `taken_over`, and its copies of those that it has `given_up`.
    pub(super) async fn renew(
        mut self,
        partitions: u32,
        taken_over: &[PartitionId],
        given_up: &[PartitionId],
    ) -> Result<(), NodeError> {
        let Storage { log, store, snapshots } = self.storage;
        let mut applied = Vec::new();
        for &partition in taken_over {
            let last = log.state(GroupId::of_partition(partition)).last;
            match apply_log(log.as_ref(), store.clone(), (partition, partitions), last)?.zip(last) {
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
            // A snapshot file from before has the old numbers.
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
