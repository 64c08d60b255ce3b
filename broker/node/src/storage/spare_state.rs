//! Restores a state store from its spare copy, if the log continues that copy.
//!
//! Called by `damaged_state` when the stores are opened, for a start and for `fleetline recover`. `spare_keeper` creates the copy.
//!
//! Release 0.3.0 doesn't update the copy, so it may be stale. Invariants:
//! 1. Only a copy of this node of this cluster is used.
//! 2. A group's rows are used only if the log has their last applied entry and all later entries. Whatever changes rows without
//!    an entry, such as a recovery or a snapshot, also purges the log past the earlier rows.
//! 3. The copy is not used at all if that would lose a group that nothing else can rebuild.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use fleetline_env::Disk;
use fleetline_env::real::RealDisk;
use fleetline_log::NodeLog;
use fleetline_raft_group::{stored_applied, stored_voters};
use fleetline_state::rocks::{RocksOptions, RocksState, SpareCopy};
use fleetline_state::{StateBatch, StateError, StateStore};
use fleetline_types::{GroupId, LogId};

use super::data_dir::{DataDir, Identity};
use super::files::{SPARE_STATE, write_atomically};
use super::only_copies;
use crate::error::NodeError;

/// A store up to this size is verified at each start. That takes milliseconds, and its damage then never stops the node later.
const SMALL_STORE_BYTES: u64 = 1 << 20;

/// Identifies the node whose store a spare copy holds.
pub(super) fn owner(data: &DataDir, identity: &Identity) -> String {
    format!("cluster {}, node {}, disk {}\n", identity.cluster, identity.node, data.disk_id())
}

/// The spare copy of a data directory. A new copy leaves `reserve_bytes` of the disk free, and updates leave half of that.
pub(super) fn find(data: &DataDir, identity: Option<&Identity>, reserve_bytes: u64) -> SpareCopy {
    let root = data.path("");
    let room = move || RealDisk.free_bytes(&root).unwrap_or(u64::MAX).saturating_sub(reserve_bytes / 2);
    let owner = identity.map(|identity| owner(data, identity));
    SpareCopy::find(data.path(SPARE_STATE), owner.as_deref(), room).with_room_for_updates(reserve_bytes / 2)
}

/// A spare copy, and the values that are needed to validate it.
pub(super) struct Fallback<'a> {
    pub(super) spare: &'a SpareCopy,
    pub(super) options: &'a RocksOptions,
    pub(super) log: &'a dyn NodeLog,
    pub(super) has_peers: bool,
    /// The groups that were recorded as having no other voter.
    pub(super) recorded: &'a BTreeSet<GroupId>,
}

impl Fallback<'_> {
    /// Whether all tables of the store should be verified, although no damage was recorded.
    pub(super) fn wants_verification(&self, state: &RocksState) -> bool {
        let is_unreadable = |group| stored_applied(state, group).is_err();
        self.spare.exists()
            && (state.stats().bytes <= SMALL_STORE_BYTES || self.log.groups().into_iter().any(is_unreadable))
    }

    /// Damage of a store whose rows are all readable. `noted` is the damage that the previous process has recorded.
    pub(super) fn hidden_damage(&self, state: &RocksState, noted: Option<String>) -> Option<String> {
        if !self.spare.exists() {
            return None;
        }
        // RocksDB takes some damage in its manifest for an unfinished write, and opens an earlier state.
        let is_behind = |group: &GroupId| {
            let purged = self.log.state(*group).purged.map(|id| id.index);
            stored_applied(state, *group).is_ok_and(|applied| applied.map(|id| id.index) < purged)
        };
        // An emptied directory has lost the record too.
        let may_be_only = |group: &GroupId| self.recorded.is_empty() || self.is_known_as_only(*group);
        noted.filter(|damage| SpareCopy::has_found(damage)).or_else(|| {
            let group = self.log.groups().into_iter().filter(may_be_only).find(is_behind)?;
            Some(format!("it lacks changes of group {group} that the log no longer has"))
        })
    }

    /// Writes a store beside the damaged store, and returns its directory. `None` if there is no usable spare copy. Blocks.
    ///
    /// # Errors
    /// If the copy may be usable, but the store can't be written.
    pub(super) fn restore(&self) -> Result<Option<PathBuf>, NodeError> {
        if !self.spare.exists() {
            return Ok(None);
        }
        let to = self.options.dir.with_extension("restoring");
        let reason = match self.restore_to(&to) {
            Ok(None) => return Ok(Some(to)),
            Ok(Some(group)) => Ok(format!("the log of group {group} doesn't continue it")),
            Err(NodeError::State(StateError::Damaged(damage))) => Ok(damage),
            Err(error) => Err(error),
        };
        // The next attempt deletes what is left.
        drop(fs::remove_dir_all(&to));
        self.spare.distrust();
        let reason = reason.map_err(|error| {
            let text = format!(
                "is damaged, and its spare copy can't be restored ({error}). Nothing was changed. Free as much disk space as \
                 `{SPARE_STATE}` takes, and start the node again"
            );
            NodeError::data(&self.options.dir, text)
        })?;
        tracing::error!(reason, "the spare copy of the state store can't be used");
        Ok(None)
    }

    /// Returns a group that makes the copy unusable, if there is one.
    fn restore_to(&self, to: &Path) -> Result<Option<GroupId>, NodeError> {
        if to.exists() {
            fs::remove_dir_all(to).map_err(|error| NodeError::data(to, error))?;
        }
        fs::DirBuilder::new().mode(0o700).create(to).map_err(|error| NodeError::data(to, error))?;
        self.spare.restore(to)?;
        let state = RocksState::open(&RocksOptions { dir: to.to_owned(), ..self.options.clone() })?;
        state.verify()?;
        let mut stale = StateBatch::default();
        for group in state.groups()?.into_iter().chain(self.log.groups()).collect::<BTreeSet<_>>() {
            let is_only = self.is_known_as_only(group)
                || (self.recorded.is_empty() && stored_voters(&state, group)?.len() == 1);
            if is_continued(self.log, group, stored_applied(&state, group)?, is_only) {
                continue;
            }
            let known = self.log.state(group);
            if is_only && known.purged.is_some() && !known.removed {
                return Ok(Some(group));
            }
            stale.delete_group(group);
        }
        state.write(stale)?;
        state.flush()?;
        if let Ok(record) = fs::read(self.options.dir.join(only_copies::FILE)) {
            write_atomically(&to.join(only_copies::FILE), &record, 0o600)?;
        }
        Ok(None)
    }

    fn is_known_as_only(&self, group: GroupId) -> bool {
        !self.has_peers || self.recorded.contains(&group)
    }
}

/// Whether applying the log to rows that end with the entry `applied` gives the group's state.
fn is_continued(log: &dyn NodeLog, group: GroupId, applied: Option<LogId>, is_only: bool) -> bool {
    let known = log.state(group);
    let Some(applied) = applied else { return known.purged.is_none() };
    if known.removed {
        return false;
    }
    if let Some(purged) = known.purged.filter(|purged| purged.index >= applied.index) {
        return purged == applied;
    }
    match log.log_id(group, applied.index) {
        Some(id) => id == applied,
        // The entry is damaged, or the log has lost its end. The rows of an only copy are then all that is left of it.
        None => is_only && (known.amnesia || known.last.is_some_and(|last| last.index >= applied.index)),
    }
}

#[cfg(test)]
mod tests {
    use fleetline_log::memory::MemLog;
    use fleetline_log::{LogEntry, Payload};

    use super::*;

    const G: GroupId = GroupId(1);

    #[test]
    fn only_rows_that_the_log_continues_are_used() {
        let log = MemLog::new();
        let entry = |index| LogEntry { id: LogId::new(2, index), kind: 0, payload: Payload::default() };
        log.append(G, (0..6).map(entry).collect(), Box::new(|_| ())).unwrap();
        assert!(is_continued(&log, G, None, true));
        log.purge(G, LogId::new(2, 2), Box::new(|_| ())).unwrap();
        assert!(!is_continued(&log, G, None, true));
        for (term, index, expected) in [
            (2, 1, false),
            (2, 2, true),
            (1, 2, false),
            (2, 4, true),
            (1, 4, false),
            (2, 5, true),
            (2, 6, false),
        ] {
            assert_eq!(
                is_continued(&log, G, Some(LogId::new(term, index)), true),
                expected,
                "{term} {index}"
            );
        }

        let beyond_the_end = Some(LogId::new(2, 6));
        log.distrust(G, Box::new(|_| ())).unwrap();
        assert!(is_continued(&log, G, beyond_the_end, true) && !is_continued(&log, G, beyond_the_end, false));
        log.remove_group(G, Box::new(|_| ())).unwrap();
        assert!(!is_continued(&log, G, Some(LogId::new(2, 4)), true));
    }
}
