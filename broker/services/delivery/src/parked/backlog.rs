//! [`Backlog`], the stored form of a cursor: the waiting messages of a sender that are only in the log.
//!
//! The follower extends the end of a backlog, and the scheduler moves its start.
//!
//! Invariants:
//! 1. While a sender has a backlog, the follower adds all its later outputs to it, and no held message after its start is sent.
//! 2. An empty backlog is forgotten only when its document is deleted. The next leader would otherwise extend that document
//!    over messages that were delivered directly.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use fleetline_devices::after_restore::documents::Offsets;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::{Codec, Table};
use fleetline_types::PartitionId;
use serde::{Deserialize, Serialize};

use super::{ParkedId, key_prefix};

const CODEC: Codec<Backlog> = Codec::json();
/// The key is `<owner>/<hash of the sender>`.
pub(crate) const BACKLOGS: Table<Backlog> = Table::new("route/backlog/", CODEC);
/// The most senders that have a backlog.
const BACKLOGS_MAX: usize = 50_000;

/// The outputs of one sender in a range of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Backlog {
    pub(super) sender: String,
    /// The first record, and the first output of that record.
    pub(super) offset: u64,
    index: u32,
    /// The first record after the range.
    pub(super) end: u64,
    /// The sender's records in the range.
    pub(super) messages: u64,
    /// The latest record that it has taken and that deletes the retained message of the sender, which is a topic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    deletion: Option<u64>,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.offset >= self.end
    }

    /// Whether the deletion of a retained message still waits in it.
    fn has_deletion(&self) -> bool {
        self.deletion.is_some_and(|deletion| deletion >= self.offset)
    }

    fn starts_with(&self, part: &Range<ParkedId>) -> bool {
        self.start(part.start.partition) == part.start && !part.is_empty()
    }

    pub(super) fn start(&self, partition: PartitionId) -> ParkedId {
        ParkedId { partition, offset: self.offset, index: self.index }
    }
}

/// The offsets of each stored backlog of an owner, by sender.
pub(crate) async fn stored_ranges(
    devices: &dyn DeviceHub,
    owner: &str,
    partition: PartitionId,
) -> Result<BTreeMap<String, Range<u64>>, HubError> {
    let stored = BACKLOGS.scan(devices, partition, &key_prefix(owner)).all().await.map_err(hub_error)?;
    Ok(stored.into_iter().map(|entry| (entry.value.sender, entry.value.offset..entry.value.end)).collect())
}

/// The messages in the stored backlogs of all owners whose keys start with `prefix`.
pub(crate) async fn waiting_messages(
    devices: &dyn DeviceHub,
    prefix: &str,
    partition: PartitionId,
) -> Result<u64, HubError> {
    let stored = BACKLOGS.scan(devices, partition, prefix).all().await.map_err(hub_error)?;
    Ok(stored.iter().map(|entry| entry.value.messages).sum())
}

/// Converts the offsets in a document after a restore.
pub(crate) fn after_restore(value: &Bytes, partition: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    let mut backlog = CODEC.decode(value.clone()).ok()?;
    if offsets.record(partition.0, backlog.offset).is_none() {
        backlog.index = 0;
    }
    backlog.deletion =
        backlog.deletion.filter(|_| backlog.has_deletion()).map(|at| offsets.position(partition.0, at));
    backlog.offset = offsets.position(partition.0, backlog.offset);
    // Lost records are counted when the range is read, so it must not be empty.
    backlog.end = offsets.position(partition.0, backlog.end).max(backlog.offset + 1);
    Some(CODEC.encode(&backlog))
}

/// The backlogs of one owner in one partition.
#[derive(Default)]
pub(super) struct Backlogs {
    by_sender: BTreeMap<String, Backlog>,
    /// The senders whose documents must be written.
    unsaved: BTreeSet<String>,
    /// The sum over all backlogs.
    messages: u64,
}

impl Backlogs {
    pub(super) fn is_empty(&self) -> bool {
        self.by_sender.is_empty()
    }

    pub(super) fn has(&self, sender: &str) -> bool {
        self.by_sender.contains_key(sender)
    }

    /// Whether no further sender can get a backlog.
    pub(super) fn is_full(&self) -> bool {
        self.by_sender.len() >= BACKLOGS_MAX
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Backlog> {
        self.by_sender.values()
    }

    pub(super) fn senders_with_deletions(&self) -> BTreeSet<String> {
        self.all().filter(|backlog| backlog.has_deletion()).map(|backlog| backlog.sender.clone()).collect()
    }

    pub(super) fn messages(&self) -> u64 {
        self.messages
    }

    pub(super) fn start_of(&self, sender: &str, partition: PartitionId) -> Option<ParkedId> {
        self.by_sender.get(sender).map(|backlog| backlog.start(partition))
    }

    /// Whether the sender has a backlog that starts at this output or earlier.
    pub(super) fn covers(&self, sender: &str, id: ParkedId) -> bool {
        self.by_sender.get(sender).is_some_and(|backlog| backlog.start(id.partition) <= id)
    }

    /// Makes the sender's backlog include an output. Returns false if too many senders have a backlog.
    pub(super) fn add(&mut self, sender: &str, id: ParkedId) -> bool {
        let ParkedId { partition, offset, index } = id;
        let is_full = self.is_full();
        match self.by_sender.get_mut(sender) {
            None if is_full => return false,
            None => {
                let backlog = Backlog {
                    sender: sender.to_owned(),
                    offset,
                    index,
                    end: offset + 1,
                    messages: 1,
                    deletion: None,
                };
                self.by_sender.insert(sender.to_owned(), backlog);
            }
            Some(backlog) if offset >= backlog.end => {
                backlog.end = offset + 1;
                backlog.messages += 1;
            }
            // A replay reads earlier records.
            Some(backlog) if id < backlog.start(partition) => {
                backlog.offset = offset;
                backlog.index = index;
                backlog.messages += 1;
            }
            Some(_) => return true,
        }
        self.messages += 1;
        if !self.unsaved.contains(sender) {
            self.unsaved.insert(sender.to_owned());
        }
        true
    }

    /// Records that an output in the sender's backlog deletes a retained message.
    pub(super) fn note_deletion(&mut self, sender: &str, offset: u64) {
        if let Some(backlog) = self.by_sender.get_mut(sender)
            && backlog.deletion < Some(offset)
        {
            backlog.deletion = Some(offset);
            self.unsaved.insert(sender.to_owned());
        }
    }

    /// What [`Backlogs::remove`] would return.
    pub(super) fn missing(&self, sender: &str, part: Range<ParkedId>, messages: u64) -> u64 {
        let backlog = self.by_sender.get(sender).filter(|backlog| backlog.starts_with(&part));
        backlog.map_or(0, |backlog| {
            backlog
                .messages
                .saturating_sub(messages)
                .saturating_sub(backlog.end.saturating_sub(part.end.offset))
        })
    }

    /// Removes the outputs in `part`, among which `messages` records were found. Returns the number of messages that have turned
    /// out to be gone from the log.
    pub(super) fn remove(&mut self, sender: &str, part: Range<ParkedId>, messages: u64) -> u64 {
        let Some(backlog) = self.by_sender.get_mut(sender) else { return 0 };
        if !backlog.starts_with(&part) {
            return 0;
        }
        backlog.offset = part.end.offset;
        backlog.index = part.end.index;
        self.messages -= backlog.messages;
        let expected = backlog.messages.saturating_sub(messages);
        backlog.messages = expected.min(backlog.end.saturating_sub(backlog.offset));
        self.messages += backlog.messages;
        let lost = expected - backlog.messages;
        // Passing the records of other senders isn't worth a write.
        if messages > 0 || backlog.index != part.start.index || lost > 0 || backlog.is_empty() {
            self.unsaved.insert(sender.to_owned());
        }
        lost
    }

    /// Stops expecting messages that are known to be gone from the log.
    pub(super) fn forget_lost(&mut self, sender: &str, lost: u64) {
        let Some(backlog) = self.by_sender.get_mut(sender) else { return };
        let lost = lost.min(backlog.messages);
        backlog.messages -= lost;
        self.messages -= lost;
        self.unsaved.insert(sender.to_owned());
    }

    pub(super) fn unsaved(&self) -> Vec<Backlog> {
        self.unsaved.iter().filter_map(|sender| self.by_sender.get(sender).cloned()).collect()
    }

    /// Records that a document was written, or was deleted because its backlog is empty.
    pub(super) fn saved(&mut self, backlog: &Backlog) {
        if self.by_sender.get(&backlog.sender) == Some(backlog) {
            self.unsaved.remove(&backlog.sender);
            if backlog.is_empty() {
                self.by_sender.remove(&backlog.sender);
            }
        }
    }

    /// Takes over what an earlier leader has stored. Changes of this leader stay.
    pub(super) fn load(&mut self, stored: impl Iterator<Item = Backlog>) {
        let stored = stored.map(|backlog| (backlog.sender.clone(), backlog)).collect();
        for (sender, known) in std::mem::replace(&mut self.by_sender, stored) {
            let is_current = self.by_sender.get(&sender).is_some_and(|stored| stored.end <= known.end);
            if is_current || self.unsaved.contains(&sender) {
                self.by_sender.insert(sender, known);
            }
        }
        self.messages = self.all().map(|backlog| backlog.messages).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(offset: u64, index: u32) -> ParkedId {
        ParkedId { partition: PartitionId(0), offset, index }
    }

    #[test]
    fn a_backlog_ends_when_its_document_is_deleted() {
        let mut backlogs = Backlogs::default();
        for (offset, index) in [(5, 1), (5, 2), (7, 0), (5, 1), (9, 0)] {
            assert!(backlogs.add("d", id(offset, index)));
        }
        assert_eq!(backlogs.messages(), 3);
        assert_eq!([id(5, 0), id(5, 1), id(20, 0)].map(|id| backlogs.covers("d", id)), [false, true, true]);

        let written = backlogs.unsaved();
        assert_eq!(backlogs.missing("d", id(5, 1)..id(10, 0), 1), 2);
        assert_eq!(backlogs.remove("d", id(5, 1)..id(10, 0), 1), 2);
        backlogs.saved(&written[0]);
        assert!(backlogs.covers("d", id(10, 0)));
        let deleted = backlogs.unsaved();
        backlogs.saved(&deleted[0]);
        assert!(backlogs.is_empty());
    }

    #[test]
    fn a_deletion_is_stored_and_waits_until_it_leaves_the_backlog() {
        let mut backlogs = Backlogs::default();
        assert!([5, 7, 9].into_iter().all(|offset| backlogs.add("d", id(offset, 0))));
        assert!(!backlogs.by_sender["d"].has_deletion());
        backlogs.note_deletion("d", 7);
        assert!(CODEC.decode(CODEC.encode(&backlogs.unsaved()[0])).unwrap().has_deletion());
        for (start, until, waits) in [(5, 7, true), (7, 8, false)] {
            backlogs.remove("d", id(start, 0)..id(until, 0), 1);
            assert_eq!(backlogs.by_sender["d"].has_deletion(), waits);
        }
    }

    #[test]
    fn a_replay_during_a_read_keeps_its_messages() {
        let mut backlogs = Backlogs::default();
        assert!(backlogs.add("d", id(5, 0)) && backlogs.add("d", id(2, 0)));
        assert_eq!(backlogs.remove("d", id(5, 0)..id(6, 0), 1), 0);
        assert!(backlogs.covers("d", id(2, 0)));
    }
}
