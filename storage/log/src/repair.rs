//! Stores repaired entries, and the entries that arrive with a snapshot.
//!
//! Both put an entry where the log knows (or, for a snapshot, expects) one, and never move the end
//! of the log. Called under the group's lock by `seg_log.rs`.
//!
//! Not here: finding damage (`reader.rs`, `recovery.rs`), fetching from peers (`raft/driver`).

use std::sync::atomic::AtomicU64;

use fleetline_types::situation;

use crate::entry_locations::Loc;
use crate::frame::FrameKind;
use crate::group_state::CellState;
use crate::shared::Work;
use crate::{LogEntry, LogError};

/// Stores the entry if it is the lost entry. Does nothing if the stored bytes are intact.
pub(crate) fn repair(state: &mut CellState, entry: LogEntry) -> Result<Option<Work>, LogError> {
    let index = entry.id.index.0;
    let Some(loc) = state.index.loc(index) else {
        return Err(LogError::Misuse(format!("repair of entry {index}, which the log doesn't hold")));
    };
    if !state.index.meta.fits(entry.id) {
        let found = entry.id;
        return Err(LogError::Misuse(format!(
            "repair with entry {found}, which isn't the one that was lost"
        )));
    }
    if loc.on_disk() {
        return Ok(None);
    }
    if loc == Loc::MISSING {
        situation("a damaged entry is repaired");
        state.index.meta.set_term(index, entry.id.term.0);
        state.overlay(&entry);
    }
    Ok(Some(Work::Entries(FrameKind::Repair, vec![entry])))
}

/// Like [`repair`], but gives up the stored bytes even if they are intact. Their segment can be deleted only after the new
/// bytes are durable, because the announcement of a deletion is queued after them.
pub(crate) fn replace(
    state: &mut CellState,
    entry: LogEntry,
    cache_bytes: &AtomicU64,
) -> Result<Option<Work>, LogError> {
    let index = entry.id.index.0;
    if state.index.meta.id_at(index) == Some(entry.id) && state.index.loc(index).is_some_and(Loc::on_disk) {
        state.evict(index, cache_bytes);
        state.index.set_loc(entry.id, Loc::MISSING);
    }
    repair(state, entry)
}

/// Takes in entries below the purge point, between what `install_begin` announced.
pub(crate) fn install(state: &mut CellState, entries: Vec<LogEntry>) -> Result<Option<Work>, LogError> {
    let meta = &state.index.meta;
    for entry in &entries {
        let index = entry.id.index.0;
        let other = meta.id_at(index).is_some_and(|id| id != entry.id);
        if index < meta.first || index >= meta.floor() || other {
            let found = entry.id;
            return Err(LogError::Misuse(format!(
                "entry {found} isn't part of the snapshot being installed"
            )));
        }
    }
    for entry in &entries {
        state.index.meta.set_term(entry.id.index.0, entry.id.term.0);
        state.overlay(entry);
    }
    Ok((!entries.is_empty()).then_some(Work::Entries(FrameKind::InstallEntry, entries)))
}
