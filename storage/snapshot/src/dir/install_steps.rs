//! Installs a snapshot on a disk that has no room for a second copy of it.
//!
//! The replica's old rows and log are deleted first. Then the file is installed from its end, section by section, and
//! cut after each section. So the file shrinks while the log and the state store grow.
//!
//! Invariants:
//! 1. A section is durable in the log and the state store before the file's name says so, and the name is durable before
//!    the file is cut. After a crash the installation continues with what the name says is left.
//! 2. The applied row comes with the last step. To a release that doesn't know the name, the replica's state is lost.
//! 3. No step begins without room for it, because the log can't refuse a write.

use fleetline_log::{InstallPrefix, NodeLog};
use fleetline_state::{StateBatch, StateStore};
use fleetline_types::{mutant, situation};

use crate::dir::pending::{Cut, PendingFile, Section};
use crate::format::CHUNK_BYTES;
use crate::install::{Pending, put_rows};
use crate::verify::{Chunk, chunk_at};
use crate::{SnapshotDir, SnapshotError};

/// Files are cut at multiples of this. A cut inside a block of an encrypted file would rewrite the rest of the block.
pub(crate) const CUT_ALIGNMENT: u64 = 64 << 10;

/// The size of a step for a file of this size. A step has at least one frame.
pub(crate) fn step_bytes(file_bytes: u64) -> u64 {
    file_bytes / 16
}

/// The free space that the installation of a snapshot needs, besides its file.
pub(crate) fn step_room(file_bytes: u64) -> u64 {
    (2 * step_bytes(file_bytes)).max(2 * CHUNK_BYTES as u64).min(file_bytes)
}

/// Installs all that is left of `pending`. The caller removes the file.
pub(crate) fn install(
    dir: &SnapshotDir,
    mut pending: PendingFile,
    log: &dyn NodeLog,
    state: &dyn StateStore,
) -> Result<(), SnapshotError> {
    situation("a snapshot is installed in steps");
    let group = pending.meta.group;
    match pending.cut {
        None => clear(&pending, log, state)?,
        Some(cut) => {
            check_installed(&pending, cut, log, state)?;
            shorten(&pending, cut)?;
        }
    }
    while let Some(section) = pending.sections.pop() {
        let _room = dir.room_for_step(group, section.cost)?;
        write_section(&pending, &section, log, state)?;
        if pending.sections.is_empty() {
            break;
        }
        let cut =
            Cut { end: section.bytes.start, rows: pending.cut.map_or(0, |cut| cut.rows) + section.rows };
        let path = dir.path(group, &Cut::kind(Some(cut)));
        dir.give_name(&pending.path, &path)?;
        pending.path = path;
        pending.cut = Some(cut);
        shorten(&pending, cut)?;
    }
    Ok(())
}

/// Deletes the replica's old rows and log.
fn clear(pending: &PendingFile, log: &dyn NodeLog, state: &dyn StateStore) -> Result<(), SnapshotError> {
    let meta = &pending.meta;
    let mut batch = StateBatch::default();
    batch.delete_group(meta.group);
    state.write(batch)?;
    state.flush()?;
    let mut requests = Pending::new();
    let prefix = InstallPrefix { snapshot_last: meta.last, first_retained: meta.first_retained };
    log.install_begin(meta.group, prefix, requests.done())?;
    requests.wait_until(0)
}

/// Checks that the earlier steps are still there. A damaged log or state store may have been replaced since.
fn check_installed(
    pending: &PendingFile,
    cut: Cut,
    log: &dyn NodeLog,
    state: &dyn StateStore,
) -> Result<(), SnapshotError> {
    let meta = &pending.meta;
    let mut view = state.snapshot(meta.group)?;
    let mut rows = 0;
    while rows < cut.rows {
        match view.next_rows(CHUNK_BYTES)?.len() {
            0 => break,
            count => rows += count as u64,
        }
    }
    let log = log.state(meta.group);
    if rows < cut.rows || log.purged != Some(meta.last) || log.first_retained != meta.first_retained {
        return Err(SnapshotError::damaged(&pending.path, cut.end, "the part that was installed is lost"));
    }
    Ok(())
}

fn write_section(
    pending: &PendingFile,
    section: &Section,
    log: &dyn NodeLog,
    state: &dyn StateStore,
) -> Result<(), SnapshotError> {
    let mut requests = Pending::new();
    let mut at = section.bytes.start;
    while at < section.bytes.end {
        let (chunk, next) = chunk_at(&pending.path, pending.file.as_ref(), at, section.bytes.end)?;
        match chunk {
            Chunk::Rows(rows) => put_rows(pending.meta.group, rows, state)?,
            Chunk::Entries(entries) => requests.add(log, &pending.meta, entries)?,
            Chunk::End => {}
        }
        at = next;
    }
    if section.rows > 0 && !mutant("a snapshot is cut before its rows are flushed") {
        state.flush()?;
    }
    requests.wait_until(0)
}

/// Frees the installed part of the file.
fn shorten(pending: &PendingFile, cut: Cut) -> Result<(), SnapshotError> {
    let io = |error| SnapshotError::io(&pending.path, &error);
    let len = cut.end.next_multiple_of(CUT_ALIGNMENT);
    if len < pending.file.len().map_err(io)? {
        pending.file.set_len(len).map_err(io)?;
        // Some file systems free the blocks only when the change is durable.
        pending.file.sync_data().map_err(io)?;
    }
    Ok(())
}
