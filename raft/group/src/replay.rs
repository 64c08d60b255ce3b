//! Applies entries without consensus, to rebuild the state at a given entry.
//!
//! `broker/node` uses it for a point-in-time restore, which applies the later backup's entries to the earlier
//! backup's rows, and for a forced recovery. The rows must not belong to a running group.

use std::ops::Range;
use std::sync::Arc;

use fleetline_log::{LogEntry, LogError, NodeLog};
use fleetline_state::{KeyKind, StateBatch, StateStore};
use fleetline_types::{GroupId, LogId, LogIndex, Term};
use openraft::EntryPayload;

use crate::command::Command;
use crate::convert::{EntryKind, end_of, entry_from_log, log_id_from_raft};
use crate::error::GroupError;
use crate::forced_recovery::read_patiently;
use crate::machine::Machine;
use crate::spare_entries::GroupSpares;
use crate::state_machine::{encode_applied, read_applied};
use crate::types::StoredMembership;

/// Bytes of entries that are read at a time.
const READ_BYTES: u64 = 1 << 20;
/// The kind that a snapshot gives an entry that no log has any more.
const LOST_KIND: u8 = u8::MAX;

/// A replay of entries onto a group's rows.
pub struct Replay {
    group: GroupId,
    machine: Box<dyn Machine>,
    store: Arc<dyn StateStore>,
    applied: Option<LogId>,
    membership: StoredMembership,
    spares: GroupSpares,
}

impl Replay {
    /// Begins with the rows in `store`, which are `machine`'s.
    ///
    /// # Errors
    /// When they can't be read.
    pub fn begin(
        group: GroupId,
        mut machine: Box<dyn Machine>,
        store: Arc<dyn StateStore>,
    ) -> Result<Replay, GroupError> {
        machine.load(store.as_ref())?;
        let (applied, membership) = read_applied(store.as_ref(), group)?;
        Ok(Replay { group, machine, store, applied, membership, spares: GroupSpares::default() })
    }

    /// Uses the group's spares to tell which lost entries were record batches.
    pub fn with_spares(self, spares: GroupSpares) -> Replay {
        Replay { spares, ..self }
    }

    /// The last entry that the rows know.
    pub fn applied(&self) -> Option<LogId> {
        self.applied
    }

    /// Whether `log` still has all entries after the rows. If not, the effects of the purged entries are lost.
    pub fn is_continued_by(&self, log: &dyn NodeLog) -> bool {
        self.next() >= end_of(log.state(self.group).purged)
    }

    /// Applies the entries of `log` up to `last`, but stops before a damaged entry. Returns whether it reached `last`.
    ///
    /// # Errors
    /// When the log can't be read, or an entry is of a later release.
    pub fn apply_intact(&mut self, log: &dyn NodeLog, last: Option<LogId>) -> Result<bool, GroupError> {
        while self.next() < end_of(last) {
            let entries = self.read_intact(log, self.next()..end_of(last))?;
            if entries.is_empty() {
                return Ok(false);
            }
            self.apply(entries)?;
        }
        Ok(true)
    }

    /// The first entries of `range`. Empty if its first entry is damaged.
    fn read_intact(&self, log: &dyn NodeLog, range: Range<LogIndex>) -> Result<Vec<LogEntry>, GroupError> {
        let mut entries = match read_patiently(log, self.group, range, READ_BYTES) {
            Err(LogError::EntryUnavailable { .. }) => return Ok(Vec::new()),
            entries => entries?,
        };
        if let Some(lost) = entries.iter().position(|entry| self.spares.is_placeholder(entry)) {
            entries.truncate(lost);
        }
        Ok(entries)
    }

    /// Applies the remaining entries of `log` up to `last`, and skips the damaged entries. Returns how many it skipped.
    ///
    /// All changes are stored in one atomic write. The machine knows of the loss only in memory, so a repetition after a crash
    /// couldn't continue in the middle.
    ///
    /// # Errors
    /// Those of [`Replay::apply_intact`].
    pub fn apply_after_loss(&mut self, log: &dyn NodeLog, last: Option<LogId>) -> Result<u64, GroupError> {
        self.report_loss(self.next()..self.next());
        let mut skipped = 0;
        let mut batch = StateBatch::default();
        let mut last_intact = None;
        while self.next() < end_of(last) {
            let entries = self.read_intact(log, self.next()..end_of(last))?;
            if entries.is_empty() {
                self.report_loss(self.next()..self.next().next());
                self.applied = Some(LogId { term: self.term(), index: self.next() });
                skipped += 1;
            } else {
                self.add_to_round(entries, &mut batch)?;
                last_intact = self.applied;
            }
        }
        if let Some(last_intact) = last_intact {
            self.store_round(last_intact, batch)?;
        }
        Ok(skipped)
    }

    /// Returns the first result of `find` for the readable commands up to `last` that aren't applied yet. Changes nothing.
    ///
    /// # Errors
    /// When the log can't be read.
    pub fn find_ahead<T>(
        &self,
        log: &dyn NodeLog,
        last: Option<LogId>,
        find: impl Fn(&Command) -> Option<T>,
    ) -> Result<Option<T>, GroupError> {
        let mut next = self.next();
        while next < end_of(last) {
            let entries = self.read_intact(log, next..end_of(last))?;
            next = entries.last().map_or(next, |entry| entry.id.index).next();
            for entry in entries.into_iter().filter_map(|entry| entry_from_log(entry).ok()) {
                if let EntryPayload::Normal(command) = &entry.payload
                    && let Some(found) = find(command)
                {
                    return Ok(Some(found));
                }
            }
        }
        Ok(None)
    }

    fn report_loss(&mut self, lost: Range<LogIndex>) {
        if self.spares.show_batch(lost.start, self.term()) {
            self.machine.batches_lost(lost);
        } else {
            self.machine.entries_lost(lost);
        }
    }

    fn term(&self) -> Term {
        self.applied.map_or(Term(0), |id| id.term)
    }

    /// Stores the rows as if `count` more entries without any effect had been applied.
    ///
    /// # Errors
    /// When the rows can't be written.
    pub fn skip(&mut self, count: u64) -> Result<(), GroupError> {
        self.applied = self.applied.map(|id| LogId { index: LogIndex(id.index.0 + count), ..id });
        let mut batch = StateBatch::default();
        batch.put(
            self.group,
            KeyKind::Applied,
            bytes::Bytes::new(),
            encode_applied(self.applied, &self.membership),
        );
        Ok(self.store.write(batch)?)
    }

    fn next(&self) -> LogIndex {
        end_of(self.applied)
    }

    /// How many of the next `entries` of a backup have their original effect. The later ones follow a lost entry, or a forced
    /// recovery, which changes rows without an entry. Only a recovery starts a term with a membership.
    pub fn exact_prefix(&self, entries: &[LogEntry]) -> usize {
        let previous = std::iter::once(self.applied).chain(entries.iter().map(|entry| Some(entry.id)));
        let is_exact = |(entry, previous): &(&LogEntry, Option<LogId>)| {
            let starts_term = previous.is_some_and(|previous| previous.term < entry.id.term);
            let is_recovery = starts_term && entry.kind == EntryKind::Membership as u8;
            entry.kind != LOST_KIND && !is_recovery
        };
        entries.iter().zip(previous).take_while(is_exact).count()
    }

    /// Applies the next entries.
    ///
    /// # Errors
    /// When one can't be read or is of a later release.
    pub fn apply(&mut self, entries: Vec<LogEntry>) -> Result<(), GroupError> {
        let Some(last) = entries.last().map(|entry| entry.id) else { return Ok(()) };
        let mut batch = StateBatch::default();
        self.add_to_round(entries, &mut batch)?;
        self.store_round(last, batch)
    }

    fn add_to_round(&mut self, entries: Vec<LogEntry>, batch: &mut StateBatch) -> Result<(), GroupError> {
        for entry in entries {
            let (id, index) = (entry.id, entry.id.index);
            debug_assert!(index >= self.next(), "invariant: a replay applies no entry twice");
            let entry =
                entry_from_log(entry).map_err(|error| GroupError::Raft(format!("entry {index}: {error}")))?;
            match &entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(command) => {
                    self.machine.apply(log_id_from_raft(&entry.log_id), command, batch)?;
                }
                EntryPayload::Membership(members) => {
                    self.membership = StoredMembership::new(Some(entry.log_id), members.clone());
                }
            }
            self.applied = Some(id);
        }
        Ok(())
    }

    fn store_round(&mut self, last: LogId, mut batch: StateBatch) -> Result<(), GroupError> {
        self.machine.end_of_round(&mut batch)?;
        let applied = encode_applied(Some(last), &self.membership);
        batch.put(self.group, KeyKind::Applied, bytes::Bytes::new(), applied);
        self.store.write(batch)?;
        self.machine.published(last);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use fleetline_log::Payload;
    use fleetline_log::memory::MemLog;
    use fleetline_state::memory::MemState;

    use super::*;
    use crate::kit::{GROUP, TestMachine};

    fn entry(index: u64, kind: EntryKind, key: &'static str) -> LogEntry {
        let payload = Payload { head: Bytes::from_static(key.as_bytes()), body: Bytes::from_static(b"v") };
        LogEntry { id: LogId::new(2, index), kind: kind as u8, payload }
    }

    /// Rows and the place in the log go on together, over a new beginning as well.
    #[test]
    fn rows_follow_the_entries() {
        let store = Arc::new(MemState::new());
        let begin = || Replay::begin(GROUP, Box::<TestMachine>::default(), store.clone()).unwrap();
        begin().apply(vec![entry(1, EntryKind::Command, "a"), entry(2, EntryKind::Blank, "")]).unwrap();
        let mut again = begin();
        assert_eq!(again.applied(), Some(LogId::new(2, 2)));
        again.apply(vec![entry(3, EntryKind::Command, "b")]).unwrap();
        again.apply(Vec::new()).unwrap();
        let rows = store.scan(GROUP, KeyKind::Setting, b"", 10).unwrap();
        assert_eq!(rows.iter().map(|(key, _)| &key[..]).collect::<Vec<_>>(), [b"a", b"b"]);
        assert_eq!(begin().applied(), Some(LogId::new(2, 3)));
    }

    /// The last entry is unknown, which interrupts the replay.
    #[test]
    fn an_interrupted_replay_stores_nothing_after_the_loss() {
        let (log, store) = (MemLog::new(), Arc::new(MemState::new()));
        let mut entries: Vec<_> = (0..5).map(|index| entry(index, EntryKind::Command, "a")).collect();
        entries[4].kind = 200;
        log.append(GROUP, entries, Box::new(drop)).unwrap();
        log.damage(GROUP, LogIndex(1));
        log.damage(GROUP, LogIndex(3));
        let begin = || Replay::begin(GROUP, Box::<TestMachine>::default(), store.clone()).unwrap();
        let last = Some(LogId::new(2, 4));
        assert!(!begin().apply_intact(&log, last).unwrap());
        assert!(begin().apply_after_loss(&log, last).is_err());
        assert_eq!(begin().applied(), Some(LogId::new(2, 0)));
        assert_eq!(begin().apply_after_loss(&log, Some(LogId::new(2, 2))).unwrap(), 1);
        assert_eq!(begin().applied(), Some(LogId::new(2, 2)));
    }

    #[test]
    fn a_lost_entry_or_a_recovery_ends_the_exact_entries() {
        let replay = Replay::begin(GROUP, Box::<TestMachine>::default(), Arc::new(MemState::new())).unwrap();
        let [blank, membership] = [EntryKind::Blank, EntryKind::Membership].map(|kind| kind as u8);
        for (term, kind, expected) in
            [(3, blank, 2), (2, membership, 2), (3, membership, 1), (2, LOST_KIND, 1)]
        {
            let second = LogEntry { id: LogId::new(term, 1), kind, payload: Payload::default() };
            assert_eq!(replay.exact_prefix(&[entry(0, EntryKind::Membership, ""), second]), expected);
        }
    }
}
