//! Encrypts individual log entries that may contain keys.
//!
//! All commands are encrypted except those that the node exempts: record batches make up nearly the whole log, and
//! are served directly from it. An encrypted entry has the highest bit of its kind set, no head, and the body
//! `seal(length of the head u16 BE | head | body)`. The log's frames, checksums and repairs work below this layer and
//! are not affected.
//!
//! An entry that has a valid checksum but can't be decrypted counts as damaged. Only this layer remembers that, so the log
//! below keeps its bytes until a repair replaces them or retention passes them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_log::{
    Done, GroupLogState, InstallPrefix, LogEntry, LogError, LogStats, NodeLog, Payload, Purpose, VoteRecord,
};
use fleetline_types::{GroupId, LogId, LogIndex, Term};
use parking_lot::Mutex;

use crate::Sealer;

/// Marks the kind of a sealed entry. Kinds are small numbers (`raft/group/src/convert.rs`).
const SEALED: u8 = 0x80;
/// The number of entries that [`try_newest`] looks at.
const TRIED_ENTRIES: usize = 64;

/// A log whose commands can't be read on the disk.
#[derive(Debug)]
pub struct SealedLog {
    log: Arc<dyn NodeLog>,
    sealer: Arc<Sealer>,
    stays_open: fn(GroupId, &LogEntry) -> bool,
    /// The entries whose last read couldn't decrypt them. Some may have left the log since.
    undecryptable: Mutex<BTreeMap<(GroupId, LogIndex), LogId>>,
}

/// Group, index and term of an entry, and its kind.
fn place(group: GroupId, id: LogId, kind: u8) -> [u8; 22] {
    let mut place = [b'L'; 22];
    place[1..5].copy_from_slice(&group.0.to_be_bytes());
    place[5..13].copy_from_slice(&id.index.0.to_be_bytes());
    place[13..21].copy_from_slice(&id.term.0.to_be_bytes());
    place[21] = kind;
    place
}

/// Decrypts a sealed entry.
fn decrypt(sealer: &Sealer, group: GroupId, entry: &LogEntry) -> Option<LogEntry> {
    let id = entry.id;
    let kind = entry.kind & !SEALED;
    let mut body = sealer.open(&place(group, id, kind), &entry.payload.body)?;
    let head_len = u16::from_be_bytes([*body.first()?, *body.get(1)?]);
    let mut head = body.split_to(2 + usize::from(head_len).min(body.len() - 2));
    Some(LogEntry { id, kind, payload: Payload { head: head.split_off(2), body } })
}

/// Whether each of the control group's newest sealed entries can be decrypted. `log` is the log below the encryption.
pub(crate) fn try_newest(sealer: &Sealer, log: &dyn NodeLog) -> impl Iterator<Item = bool> {
    let group = GroupId::CONTROL;
    let end = log.state(group).last.map_or(0, |last| last.index.0 + 1);
    let read = move |index| log.read(group, LogIndex(index)..LogIndex(index + 1), 1).unwrap_or_default();
    let entries = (0..end).rev().take(TRIED_ENTRIES).flat_map(read);
    entries
        .filter(|entry| entry.kind & SEALED != 0)
        .map(move |entry| decrypt(sealer, group, &entry).is_some())
}

impl SealedLog {
    /// Seals what is appended from now on, but for entries that hold no secret: `stays_open` says so of each, and is asked
    /// for every batch.
    pub fn new(
        log: Arc<dyn NodeLog>,
        sealer: Arc<Sealer>,
        stays_open: fn(GroupId, &LogEntry) -> bool,
    ) -> SealedLog {
        SealedLog { log, sealer, stays_open, undecryptable: Mutex::default() }
    }

    fn seal(&self, group: GroupId, entry: LogEntry) -> LogEntry {
        let Payload { head, body } = &entry.payload;
        // The log refuses a head that is too long.
        let Ok(head_len) = u16::try_from(head.len()) else { return entry };
        if entry.payload.is_empty() || (self.stays_open)(group, &entry) {
            return entry;
        }
        let place = place(group, entry.id, entry.kind);
        let body = self.sealer.seal(&place, &[&head_len.to_be_bytes(), head, body]);
        LogEntry { id: entry.id, kind: entry.kind | SEALED, payload: Payload { head: Bytes::new(), body } }
    }

    fn seal_all(&self, group: GroupId, entries: Vec<LogEntry>) -> Vec<LogEntry> {
        entries.into_iter().map(|entry| self.seal(group, entry)).collect()
    }

    /// `None` when it can't be opened: it is damaged as one whose bytes are.
    fn open(&self, group: GroupId, entry: LogEntry) -> Option<LogEntry> {
        if entry.kind & SEALED == 0 {
            return Some(entry);
        }
        let opened = decrypt(&self.sealer, group, &entry);
        let key = (group, entry.id.index);
        if opened.is_some() {
            self.undecryptable.lock().remove(&key);
        } else if self.undecryptable.lock().insert(key, entry.id).is_none() {
            tracing::error!(%group, index = %entry.id.index, "entry is damaged on this disk: it can't be decrypted");
        }
        opened
    }
}

impl NodeLog for SealedLog {
    fn append(&self, group: GroupId, entries: Vec<LogEntry>, done: Done) -> Result<(), LogError> {
        self.log.append(group, self.seal_all(group, entries), done)
    }

    fn read(
        &self,
        group: GroupId,
        range: Range<LogIndex>,
        max_bytes: u64,
    ) -> Result<Vec<LogEntry>, LogError> {
        let index = range.start;
        let found = self.log.read(group, range, max_bytes)?;
        let was_empty = found.is_empty();
        let opened: Vec<LogEntry> = found.into_iter().map_while(|entry| self.open(group, entry)).collect();
        if opened.is_empty() && !was_empty {
            Err(LogError::EntryUnavailable { group, index })
        } else {
            Ok(opened)
        }
    }

    fn repair(&self, group: GroupId, entry: LogEntry, done: Done) -> Result<(), LogError> {
        let key = (group, entry.id.index);
        if self.undecryptable.lock().get(&key) != Some(&entry.id) {
            return self.log.repair(group, self.seal(group, entry), done);
        }
        self.replace(group, entry, done)
    }

    fn replace(&self, group: GroupId, entry: LogEntry, done: Done) -> Result<(), LogError> {
        let key = (group, entry.id.index);
        self.log.replace(group, self.seal(group, entry), done)?;
        self.undecryptable.lock().remove(&key);
        Ok(())
    }

    fn damaged(&self, group: GroupId, limit: usize) -> Vec<LogId> {
        let mut damaged = self.log.damaged(group, limit);
        let mut undecryptable = self.undecryptable.lock();
        let of_group = (group, LogIndex(0))..=(group, LogIndex(u64::MAX));
        let known: Vec<LogId> = undecryptable.range(of_group).map(|(_, id)| *id).collect();
        for id in known {
            if id.index >= self.log.state(group).first_retained
                && self.log.log_id(group, id.index) == Some(id)
            {
                damaged.push(id);
            } else {
                undecryptable.remove(&(group, id.index));
            }
        }
        damaged.sort_by_key(|id| id.index);
        damaged.dedup_by_key(|id| id.index);
        damaged.truncate(limit);
        damaged
    }

    fn install_entries(&self, group: GroupId, entries: Vec<LogEntry>, done: Done) -> Result<(), LogError> {
        self.log.install_entries(group, self.seal_all(group, entries), done)
    }

    // All that follows is the log's own.

    fn groups(&self) -> Vec<GroupId> {
        self.log.groups()
    }

    fn removed_groups(&self) -> Vec<GroupId> {
        self.log.removed_groups()
    }

    fn state(&self, group: GroupId) -> GroupLogState {
        self.log.state(group)
    }

    fn admit(&self, bytes: u64) -> Result<(), LogError> {
        self.log.admit(bytes)
    }

    fn admit_for(&self, purpose: Purpose, bytes: u64) -> Result<(), LogError> {
        self.log.admit_for(purpose, bytes)
    }

    fn admit_revocation(&self, bytes: u64) -> Result<(), LogError> {
        self.log.admit_revocation(bytes)
    }

    fn save_vote(&self, group: GroupId, vote: VoteRecord, done: Done) -> Result<(), LogError> {
        self.log.save_vote(group, vote, done)
    }

    fn truncate_after(&self, group: GroupId, keep: Option<LogIndex>, done: Done) -> Result<(), LogError> {
        self.log.truncate_after(group, keep, done)
    }

    fn purge(&self, group: GroupId, upto: LogId, done: Done) -> Result<(), LogError> {
        self.log.purge(group, upto, done)
    }

    fn retain_from(&self, group: GroupId, first: LogIndex) -> Result<(), LogError> {
        self.log.retain_from(group, first)
    }

    fn is_in_memory(&self, group: GroupId, index: LogIndex) -> bool {
        self.log.is_in_memory(group, index)
    }

    fn start_of_newest(&self, group: GroupId, bytes: u64) -> LogIndex {
        self.log.start_of_newest(group, bytes)
    }

    fn bytes_in(&self, group: GroupId, range: Range<LogIndex>) -> u64 {
        self.log.bytes_in(group, range)
    }

    fn log_id(&self, group: GroupId, index: LogIndex) -> Option<LogId> {
        self.log.log_id(group, index)
    }

    fn term_starts(&self, group: GroupId) -> Vec<LogId> {
        self.log.term_starts(group)
    }

    fn confirm_damage(&self, group: GroupId, index: LogIndex) -> bool {
        // The inner log finds an entry intact that has a good checksum but can't be decrypted.
        let is_undecryptable = || {
            let found = self.log.read(group, index..LogIndex(index.0 + 1), 1).unwrap_or_default();
            found.into_iter().next().is_some_and(|entry| self.open(group, entry).is_none())
        };
        self.log.confirm_damage(group, index) || is_undecryptable()
    }

    fn install_begin(&self, group: GroupId, prefix: InstallPrefix, done: Done) -> Result<(), LogError> {
        self.log.install_begin(group, prefix, done)
    }

    fn remove_group(&self, group: GroupId, done: Done) -> Result<(), LogError> {
        self.log.remove_group(group, done)
    }

    fn distrust(&self, group: GroupId, done: Done) -> Result<(), LogError> {
        self.log.distrust(group, done)
    }

    fn clear_amnesia(&self, group: GroupId, done: Done) -> Result<(), LogError> {
        self.log.clear_amnesia(group, done)
    }

    fn was_cut(&self) -> bool {
        self.log.was_cut()
    }

    fn doubts_unknown(&self) -> bool {
        self.log.doubts_unknown()
    }

    fn trust_unknown_groups(&self, doubtful: &[GroupId], done: Done) -> Result<(), LogError> {
        self.log.trust_unknown_groups(doubtful, done)
    }

    fn stats(&self) -> LogStats {
        self.log.stats()
    }

    fn term_at(&self, group: GroupId, index: LogIndex) -> Option<Term> {
        self.log.term_at(group, index)
    }
}

#[cfg(test)]
mod tests {
    use fleetline_env::memory::SeededEntropy;
    use fleetline_log::memory::MemLog;

    use super::*;

    const G: GroupId = GroupId(3);

    fn entry(index: u64, head: &'static [u8], body: &'static [u8]) -> LogEntry {
        let payload = Payload { head: Bytes::from_static(head), body: Bytes::from_static(body) };
        LogEntry { id: LogId::new(1, index), kind: 2, payload }
    }

    /// Commands are sealed, records aren't; all come back as they were, also those from before.
    #[test]
    fn entries() {
        let below: Arc<dyn NodeLog> = Arc::new(MemLog::new());
        let all = [
            entry(0, b"before", b""),
            entry(1, b"policy key", b""),
            entry(2, b"", b"device key"),
            entry(3, b"append", b"a batch"),
            entry(4, b"", b""),
        ];
        below.append(G, all[..1].to_vec(), Box::new(|done| done.unwrap())).unwrap();
        let over = |secret| {
            let sealer = Arc::new(Sealer::new([secret; 32], Arc::new(SeededEntropy::new(1))));
            SealedLog::new(below.clone(), sealer, |_, entry| entry.payload.head == "append")
        };
        let log = over(1);
        log.append(G, all[1..].to_vec(), Box::new(|done| done.unwrap())).unwrap();
        let range = LogIndex(0)..LogIndex(5);
        assert_eq!(log.read(G, range.clone(), u64::MAX).unwrap(), all);
        let stored = below.read(G, range, u64::MAX).unwrap();
        let is_plain: Vec<bool> = stored.iter().zip(&all).map(|(stored, entry)| stored == entry).collect();
        assert_eq!(is_plain, [true, false, false, true, true]);
        let holds = |text: &[u8]| {
            stored.iter().any(|entry| entry.payload.body.windows(text.len()).any(|part| part == text))
        };
        assert!(!holds(b"policy key") && !holds(b"device key") && holds(b"a batch"));
        // With another secret it is as damaged.
        let read = over(2).read(G, LogIndex(1)..LogIndex(5), u64::MAX);
        assert_eq!(read, Err(LogError::EntryUnavailable { group: G, index: LogIndex(1) }));
    }

    #[test]
    fn an_undecryptable_entry_is_lost_but_a_read_error_may_pass() {
        let below = Arc::new(MemLog::new());
        let over = |secret| {
            let sealer = Arc::new(Sealer::new([secret; 32], Arc::new(SeededEntropy::new(1))));
            SealedLog::new(below.clone(), sealer, |_, entry| entry.payload.head == "append")
        };
        let log = over(1);
        let append =
            |log: &SealedLog, entry| log.append(G, vec![entry], Box::new(|done| done.unwrap())).unwrap();
        append(&log, entry(0, b"intact", b""));
        append(&over(2), entry(1, b"undecryptable", b""));
        append(&log, entry(2, b"append", b"not sealed"));
        append(&log, entry(3, b"unreadable", b""));
        below.damage(G, LogIndex(3));
        // The inner log confirms nothing.
        below.set_outage(true);
        let confirmed = [0, 1, 2, 3, 4].map(|index| log.confirm_damage(G, LogIndex(index)));
        assert_eq!(confirmed, [false, true, false, false, false]);
        below.set_outage(false);
        assert!(log.confirm_damage(G, LogIndex(3)));

        let damaged = |limit| log.damaged(G, limit).iter().map(|id| id.index.0).collect::<Vec<_>>();
        assert_eq!((damaged(9), damaged(1)), (vec![1, 3], vec![1]));
        assert_eq!(below.damaged(G, 9), [LogId::new(1, 3)], "the inner log keeps the undecryptable entry");
        log.truncate_after(G, Some(LogIndex(0)), Box::new(|done| done.unwrap())).unwrap();
        assert!(damaged(9).is_empty());
    }
}
