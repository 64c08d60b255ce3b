//! The log's public interface. `seg_log` implements it on files, and `memory` is the reference model for tests. One
//! contract suite runs on both.

use std::fmt::Debug;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use fleetline_types::{GroupId, LogId, LogIndex, Term};

use crate::LogError;

/// The content of an entry: two slices that are adjacent on disk. The proposer's small head can precede a large body
/// (the batch as received from the socket) without copying either.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Payload {
    /// The command, at most 65,535 bytes.
    pub head: Bytes,
    /// The batch, or nothing.
    pub body: Bytes,
}

impl Payload {
    /// Bytes of both parts.
    pub fn len(&self) -> usize {
        self.head.len() + self.body.len()
    }

    /// Whether both parts are empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// One entry of one group's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The entry's term and index.
    pub id: LogId,
    /// The entry type, which only `raft/group` interprets.
    pub kind: u8,
    /// Its content.
    pub payload: Payload,
}

/// A stored vote: opaque to the log except that the newest one counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoteRecord(pub Bytes);

/// The state of one group's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupLogState {
    /// The newest vote, durable or queued.
    pub vote: Option<VoteRecord>,
    /// The last logically purged entry.
    pub purged: Option<LogId>,
    /// The last entry, durable or queued. Equal to `purged` if no entry follows the purge point.
    pub last: Option<LogId>,
    /// The first entry whose bytes are kept here (it may be below `purged`).
    pub first_retained: LogIndex,
    /// The last entry that is durable here.
    pub durable: Option<LogIndex>,
    /// Set when this disk has demonstrably lost frames that it once acknowledged for this group (a
    /// tail shorter than the durable mark, a vote that can't be read), or was made to forget them by
    /// [`NodeLog::remove_group`]. Such a replica may not vote.
    pub amnesia: bool,
    /// The group was removed from this node, and only votes were stored since. Its other data on this node may be
    /// deleted.
    pub removed: bool,
}

/// Called once, when the request is durable or has failed. Runs on the writer's thread: it must
/// not block.
pub type Done = Box<dyn FnOnce(Result<(), LogError>) + Send>;

/// Replaces the beginning of a group's log by the log part of a snapshot.
#[derive(Clone, Debug)]
pub struct InstallPrefix {
    /// The last entry that the snapshot covers: the new logical purge point.
    pub snapshot_last: LogId,
    /// The first index whose bytes come with the snapshot. Equal to `snapshot_last.index + 1` when
    /// none come.
    pub first_retained: LogIndex,
}

/// Figures of the log, for metrics and status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStats {
    /// Bytes in all segments.
    pub bytes: u64,
    /// Number of segments.
    pub segments: u64,
    /// Write-and-sync rounds since the start.
    pub syncs: u64,
    /// How long one takes: the mean of the last hundred or so.
    pub sync_time: Duration,
    /// Frames written since the start.
    pub frames: u64,
    /// Requests waiting for the writer.
    pub queued: u64,
    /// Bytes waiting for the writer.
    pub queued_bytes: u64,
    /// Entries known as damaged.
    pub damaged: u64,
    /// Free bytes of the file system at the last look.
    pub free_bytes: u64,
}

/// The purpose of a request for space, which determines how much of the disk's reserve must stay free.
///
/// The steps let a full cluster get out by itself: a leader stops taking data long before its followers
/// stop taking entries, so that what it has taken, and a trim behind that, are still committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// New data of users: all of it.
    Data,
    /// Entries that consumers need to keep reading existing data, such as claims and checkpoints. Half of the reserve
    /// must stay free.
    Readers,
    /// Entries that a leader has taken already: an eighth, which is left for votes and truncations.
    Replication,
}

impl Purpose {
    /// The bytes of the reserve that must stay free.
    pub fn part_of(self, reserve_bytes: u64) -> u64 {
        match self {
            Purpose::Data => reserve_bytes,
            Purpose::Readers => reserve_bytes / 2,
            Purpose::Replication => reserve_bytes / 8,
        }
    }
}

/// One node's log over all its groups.
pub trait NodeLog: Send + Sync + Debug + 'static {
    /// All groups that have usable data in the log, excluding removed groups.
    fn groups(&self) -> Vec<GroupId>;

    /// The groups whose state is [`GroupLogState::removed`]. The default lists none.
    fn removed_groups(&self) -> Vec<GroupId> {
        Vec::new()
    }

    /// The state of `group`. It is empty for an unknown group.
    fn state(&self, group: GroupId) -> GroupLogState;

    /// Appends entries, readable when this returns. `entries` are in order and without a hole
    /// behind the group's last entry.
    ///
    /// # Errors
    /// `Misuse` for a hole, `Poisoned`. Not `DiskFull`: by the time consensus appends it is too
    /// late to refuse; see [`NodeLog::admit`].
    fn append(&self, group: GroupId, entries: Vec<LogEntry>, done: Done) -> Result<(), LogError>;

    /// Whether new user data may be proposed now: the reserve is untouched, the log isn't poisoned, and the queue is
    /// within its limit. Cheap: called per proposal.
    ///
    /// # Errors
    /// `DiskFull` and `Busy`, both to be tried again later; `Poisoned`.
    fn admit(&self, bytes: u64) -> Result<(), LogError> {
        self.admit_for(Purpose::Data, bytes)
    }

    /// As [`NodeLog::admit`], for something that may use a part of the reserve.
    fn admit_for(&self, purpose: Purpose, bytes: u64) -> Result<(), LogError>;

    /// As [`NodeLog::admit`], for an entry that revokes access or stops work. A quarter of the reserve must stay free, so
    /// [`Purpose::Readers`] can't use up its space, and followers still accept the entry.
    fn admit_revocation(&self, bytes: u64) -> Result<(), LogError> {
        self.admit_for(Purpose::Replication, bytes)
    }

    /// Stores a vote.
    fn save_vote(&self, group: GroupId, vote: VoteRecord, done: Done) -> Result<(), LogError>;

    /// Removes all entries after `keep` (all entries behind the purge point when `None`).
    fn truncate_after(&self, group: GroupId, keep: Option<LogIndex>, done: Done) -> Result<(), LogError>;

    /// Moves the logical purge point, and deletes nothing. A point beyond the end of a non-empty log reveals lost
    /// entries. They are marked as damaged and can be repaired.
    fn purge(&self, group: GroupId, upto: LogId, done: Done) -> Result<(), LogError>;

    /// Allows the bytes of entries below `first` to be deleted. Never moves back; a value beyond
    /// `purged + 1` is cut to that.
    fn retain_from(&self, group: GroupId, first: LogIndex) -> Result<(), LogError>;

    /// Reads entries of `range`, in order and without a hole, stopping early (but never before the
    /// first) when `max_bytes` of payload are reached. Ends at the last entry of the log. Reads
    /// below the logical purge point work as long as the bytes are retained.
    ///
    /// # Errors
    /// `Gone` when the range begins before what is retained, `EntryUnavailable` when the *first*
    /// entry asked for is damaged (a later damaged one ends the result).
    fn read(&self, group: GroupId, range: Range<LogIndex>, max_bytes: u64)
    -> Result<Vec<LogEntry>, LogError>;

    /// Whether reads from `index` on don't wait for the disk.
    fn is_in_memory(&self, group: GroupId, index: LogIndex) -> bool {
        let _all_of_it = (group, index);
        true
    }

    /// Where the newest `bytes` of a group's log begin: the entries behind the returned one take less. It may be an
    /// earlier entry of the same segment, never a later one. At most the first retained entry when the log is shorter, or
    /// doesn't know its sizes.
    fn start_of_newest(&self, group: GroupId, bytes: u64) -> LogIndex {
        let _sizes_are_unknown = (group, bytes);
        LogIndex(0)
    }

    /// About how many bytes the retained entries of `range` take in the log. It does no I/O. Damaged entries count as
    /// nothing, and so may entries that are not yet durable. Zero when the log doesn't know its sizes.
    fn bytes_in(&self, group: GroupId, range: Range<LogIndex>) -> u64 {
        let _sizes_are_unknown = (group, range);
        0
    }

    /// The id of the entry at `index`, without reading its bytes. `None` when not in the log.
    fn log_id(&self, group: GroupId, index: LogIndex) -> Option<LogId>;

    /// For each term in the retained log, the first entry of it, in order.
    fn term_starts(&self, group: GroupId) -> Vec<LogId>;

    /// The damaged entries of `group`, oldest first, at most `limit`. Where the term was lost with the
    /// bytes ([`NodeLog::log_id`] is `None`), it is that of the closest entry before.
    fn damaged(&self, group: GroupId, limit: usize) -> Vec<LogId>;

    /// Whether the damage of an unavailable entry is permanent. A read error may pass, so such an entry is read again, and is
    /// available afterwards if that succeeds. Ask before you give the entry up. Blocks.
    fn confirm_damage(&self, group: GroupId, index: LogIndex) -> bool {
        let _all_damage_is_permanent = (group, index);
        true
    }

    /// Restores the bytes of a damaged entry. The id must match the lost entry, if its term is still known. `done`
    /// works as for an append.
    fn repair(&self, group: GroupId, entry: LogEntry, done: Done) -> Result<(), LogError>;

    /// Like [`NodeLog::repair`], but also replaces bytes that have a valid checksum. For damage that only the caller can detect.
    fn replace(&self, group: GroupId, entry: LogEntry, done: Done) -> Result<(), LogError> {
        self.repair(group, entry, done)
    }

    /// Begins to replace everything up to and including `prefix.snapshot_last` by the entries that
    /// follow through [`NodeLog::install_entries`]. The group's vote is kept, and so are entries
    /// behind the snapshot when the log holds `snapshot_last` itself with equal term; otherwise
    /// everything goes. Idempotent: a crash in the middle is repaired by doing it again. Until
    /// they come, the entries below the snapshot read as unavailable.
    fn install_begin(&self, group: GroupId, prefix: InstallPrefix, done: Done) -> Result<(), LogError>;

    /// Consecutive retained entries of the snapshot. The batches may come in any order.
    fn install_entries(&self, group: GroupId, entries: Vec<LogEntry>, done: Done) -> Result<(), LogError>;

    /// Forgets the entries of a group whose removal from this node the control group has committed; their
    /// bytes go with their segments. The vote stays. Entries that this disk had acknowledged are gone, so
    /// a replica that is put here again has amnesia until it is refilled: a former member that knows
    /// nothing of the change must not be elected by it.
    fn remove_group(&self, group: GroupId, done: Done) -> Result<(), LogError>;

    /// Marks a replica as having amnesia, because its leader has shown that this disk once held more entries. That
    /// happens when an old disk image is restored. Does nothing if the replica is already marked.
    fn distrust(&self, group: GroupId, done: Done) -> Result<(), LogError>;

    /// Clears the amnesia mark once peers have refilled this replica.
    fn clear_amnesia(&self, group: GroupId, done: Done) -> Result<(), LogError>;

    /// Whether this start has cut off an unfinished last write. Nothing of that had been acknowledged, unless the disk
    /// has lost what it had confirmed.
    fn was_cut(&self) -> bool {
        false
    }

    /// Whether groups that the log doesn't know may have been here all the same, because the log has lost
    /// its tail. Each of them has amnesia then, new ones too.
    fn doubts_unknown(&self) -> bool {
        false
    }

    /// Ends the amnesia of groups that the log does not know, except those in `doubtful`. The caller must have
    /// learned from the control group, *after* this start, which groups had been placed on any node. Only those
    /// groups can have been on this disk.
    ///
    /// # Errors
    /// `Poisoned`.
    fn trust_unknown_groups(&self, doubtful: &[GroupId], done: Done) -> Result<(), LogError> {
        let _nothing_is_doubted = doubtful;
        done(Ok(()));
        Ok(())
    }

    /// Figures of the moment.
    fn stats(&self) -> LogStats;

    /// Term of the last entry that is at or below `index`, when known.
    fn term_at(&self, group: GroupId, index: LogIndex) -> Option<Term> {
        self.log_id(group, index).map(|id| id.term)
    }
}
