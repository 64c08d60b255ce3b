//! Applies the log of a stopped node.
//!
//! After a crash the stored state can be far behind the log. A recovery keeps every readable entry, so it must decide by the
//! state that these entries lead to. `fleetline_partition::Salvage` applies the entries of partitions.

use std::ops::Range;
use std::sync::Arc;

use fleetline_cluster::ControlState;
use fleetline_log::NodeLog;
use fleetline_partition::{Replayed, Salvage};
use fleetline_raft_group::{Remains, Replay};
use fleetline_state::memory::MemState;
use fleetline_state::{KeyKind, StateBatch, StateStore};
use fleetline_types::{GroupId, LogId, Offset};

use crate::backup::after_restore::copy_rows;
use crate::control_group::ControlMachine;
use crate::error::NodeError;
use crate::storage::stores::Storage;

/// Bytes of rows that are read at a time.
const READ_BYTES: usize = 1 << 20;

/// Applies the readable entries of the control group up to `last` to `store`. `false` if the state is lost and the log no
/// longer has the entries to rebuild it.
pub(super) fn apply_control(
    log: &dyn NodeLog,
    store: Arc<dyn StateStore>,
    last: Option<LogId>,
) -> Result<bool, NodeError> {
    let mut replay = Replay::begin(GroupId::CONTROL, Box::new(ControlMachine::new().0), store)?;
    if !replay.is_continued_by(log) {
        return Ok(false);
    }
    if !replay.apply_intact(log, last)? {
        replay.apply_after_loss(log, last)?;
    }
    Ok(true)
}

/// Moves the applied control state `count` indexes ahead of its log.
pub(super) fn skip_control_indexes(store: Arc<dyn StateStore>, count: u64) -> Result<(), NodeError> {
    Ok(Replay::begin(GroupId::CONTROL, Box::new(ControlMachine::new().0), store)?.skip(count)?)
}

/// A copy in memory of the rows that applying entries needs.
fn copy_of(store: &dyn StateStore, group: GroupId) -> Result<Arc<MemState>, NodeError> {
    let copy = Arc::new(MemState::new());
    let mut snapshot = store.snapshot(group)?;
    loop {
        let mut rows = snapshot.next_rows(READ_BYTES)?;
        if rows.is_empty() {
            return Ok(copy);
        }
        rows.retain(|(kind, _, _)| *kind != KeyKind::StreamIndex);
        let mut batch = StateBatch::default();
        copy_rows(group, rows, &mut batch);
        copy.write(batch)?;
    }
}

/// The offsets that a partition would retain if this node's copy were chosen. Changes nothing.
pub(super) fn preview_partition(
    storage: &Storage,
    partitions: u32,
    cluster_level: u32,
    remains: &Remains,
) -> Result<Option<Range<Offset>>, NodeError> {
    let Some(partition) = remains.group.partition() else { return Ok(None) };
    let store = copy_of(storage.store.as_ref(), remains.group)?;
    let spares = storage.spares.of_group(remains.group);
    let salvage = Salvage {
        log: storage.log.as_ref(),
        store,
        partition,
        partitions,
        last: remains.last,
        spares,
        cluster_level,
    };
    Ok(match salvage.apply_intact()? {
        Replayed::Completely(retained) => Some(retained),
        Replayed::UpToDamage(offset) => Some(salvage.apply_after_loss(offset)?),
        Replayed::StateLost => None,
    })
}

/// The control state after all readable entries, as far as it can be rebuilt. Changes nothing.
pub(super) fn preview_control(storage: &Storage, control: &Remains) -> Result<ControlState, NodeError> {
    if control.last.is_none() {
        return Ok(ControlState::default());
    }
    let copy = copy_of(storage.store.as_ref(), GroupId::CONTROL)?;
    apply_control(storage.log.as_ref(), copy.clone(), control.last)?;
    Ok(ControlState::load(copy.as_ref())?)
}
