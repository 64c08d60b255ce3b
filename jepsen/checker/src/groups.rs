//! Accounts for every record that a consumer group is owed: a member gets it, or a `Gap` covers it.
//!
//! `make chaos` records one [`GroupHistory`] for each stream of its group workload. The order of the events is all that
//! counts, so a slow run can't fail. A send with an unknown outcome may be stored or not.
//!
//! A group's start in a partition is offset 0 if it starts at the earliest record. Otherwise it is no later than the first
//! record that was sent after a member was assigned the partition.
//!
//! [`GroupChecker`] applies the same rules step by step, for runs whose history is too long to keep.
//!
//! Not here: checkpoints and the ownership of partitions, which the history checkers cover.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// The history of one group on one stream.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct GroupHistory {
    /// Whether the group starts at the end of each partition instead of offset 0.
    pub starts_at_latest: bool,
    /// The newest bytes of each partition's log that retention must keep, whatever start the hub reports. `u64::MAX` means all.
    pub kept_bytes: u64,
    /// The events, in the order in which they happened.
    pub events: Vec<GroupStep>,
}

/// An event of a [`GroupHistory`]. Partitions are given by their index, and each record has its own `id`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum GroupStep {
    /// A send begins. Without a later `Stored` or `Refused`, its outcome is unknown.
    Sending { id: u64, partition: u32 },
    /// The send was acknowledged.
    Stored { id: u64, offset: u64 },
    /// The send has certainly failed.
    Refused { id: u64 },
    /// The send has added at most so many bytes to the log, including resent copies. Until this event, it has no limit.
    Logged { id: u64, bytes: u64 },
    /// A member owns a partition, and reads from `next` if that is known.
    Assigned { member: u32, partition: u32, next: Option<u64> },
    /// A member was told that it no longer reads a partition.
    Unassigned { member: u32, partition: u32 },
    /// A member got a record.
    Delivered { member: u32, partition: u32, offset: u64, id: u64 },
    /// A member was told that these offsets are gone.
    Gap { member: u32, partition: u32, offsets: Range<u64> },
    /// The group is to read each of these partitions up to the given offset.
    Awaited { ends: BTreeMap<u32, u64> },
    /// The hub reports the first offset that a partition still has. No earlier gap may reach beyond it.
    Retained { partition: u32, start: u64 },
    /// The deletion of the stream begins.
    Deleting,
    /// A member was told that the stream doesn't exist.
    NotFound { member: u32 },
    /// A member has stopped, by leaving or by crashing.
    Ended { member: u32 },
}

/// Why a history doesn't pass.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum GroupFailure {
    #[error("the group skipped the offsets {offsets:?} of partition {partition} without a gap")]
    Skipped { partition: u32, offsets: Range<u64> },
    #[error("a gap covers the offsets {offsets:?} of partition {partition}, which starts at {start}")]
    FalseGap { partition: u32, offsets: Range<u64>, start: u64 },
    #[error("offset {offset} of partition {partition} was deleted before retention was due")]
    DeletedEarly { partition: u32, offset: u64 },
    #[error("offset {offset} of partition {partition} has record {id:#x}, which was not stored there")]
    WrongRecord { partition: u32, offset: u64, id: u64 },
    #[error("member {member} got offset {offset} of partition {partition} instead of {expected}")]
    OutOfOrder { member: u32, partition: u32, offset: u64, expected: u64 },
    #[error("member {member} got offset {offset} of partition {partition}, which it doesn't own")]
    NotOwned { member: u32, partition: u32, offset: u64 },
    #[error("member {member} was told that the stream doesn't exist before it was deleted")]
    FalseDeletion { member: u32 },
    #[error("the group has not reached offset {offset} of partition {partition}")]
    Behind { partition: u32, offset: u64 },
    #[error("member {member} was not told that the stream is deleted")]
    NotNotified { member: u32 },
}

impl GroupFailure {
    /// Whether a guarantee is certainly broken. Otherwise the history may only have ended too early.
    pub fn is_violation(&self) -> bool {
        !matches!(self, GroupFailure::Behind { .. } | GroupFailure::NotNotified { .. })
    }
}

/// The outcomes of the records that a group had to receive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupAccount {
    /// The records that a member got at least once.
    pub delivered: u64,
    /// The other records, which a gap covers.
    pub in_gaps: u64,
}

/// Checks a history, and counts its records.
///
/// # Errors
/// The first violation. If there is none, the first thing that the history leaves unfinished.
pub fn check_group(history: &GroupHistory) -> Result<GroupAccount, GroupFailure> {
    let mut replay = Replay { kept_bytes: history.kept_bytes, ..Replay::default() };
    history.events.iter().try_for_each(|event| replay.apply(event))?;
    replay.finish(history.starts_at_latest)
}

/// Checks a group while it runs, in memory that doesn't grow with the history. The group must start at offset 0, and retention
/// must delete no record before the group has read it.
pub struct GroupChecker {
    replay: Replay,
    /// How many delivered records of each partition are remembered.
    window: u64,
    steps: u64,
}

impl GroupChecker {
    /// A checker that remembers the last `window` delivered records of each partition. If an older record is delivered again,
    /// only its order is checked.
    pub fn new(window: u64) -> GroupChecker {
        GroupChecker {
            replay: Replay { kept_bytes: u64::MAX, ..Replay::default() },
            window: window.max(1),
            steps: 0,
        }
    }

    /// Takes the next step.
    ///
    /// # Errors
    /// A violation. Skipped offsets are reported up to `window` steps later, or by [`GroupChecker::finish`].
    pub fn apply(&mut self, step: &GroupStep) -> Result<(), GroupFailure> {
        self.replay.apply(step)?;
        self.steps += 1;
        if self.steps.is_multiple_of(self.window) { self.replay.forget(self.window) } else { Ok(()) }
    }

    /// Lets a member that has passed `offset` continue there, because a recovery has moved the records from there on.
    pub fn rewind(&mut self, member: u32, partition: u32, offset: u64) {
        if let Some(Some(next)) = self.replay.owned.get_mut(&(member, partition)) {
            *next = offset.min(*next);
        }
    }

    /// The offset after the last record of a partition that a member has got.
    pub fn position(&self, partition: u32) -> u64 {
        self.replay.partitions.get(&partition).map_or(0, Partition::position)
    }

    /// How many sends are remembered.
    pub fn remembered(&self) -> usize {
        self.replay.sends.len()
    }

    /// The result if the history ends here.
    ///
    /// # Errors
    /// As [`check_group`].
    pub fn finish(&self) -> Result<GroupAccount, GroupFailure> {
        self.replay.finish(false)
    }
}

#[derive(Default)]
struct Replay {
    sends: BTreeMap<u64, Sent>,
    partitions: BTreeMap<u32, Partition>,
    /// The next offset of each member in each partition that it owns, if it is known.
    owned: BTreeMap<(u32, u32), Option<u64>>,
    /// The members that have owned a partition, and have neither stopped nor learned of the deletion.
    running: BTreeSet<u32>,
    is_deleting: bool,
    kept_bytes: u64,
}

struct Sent {
    partition: u32,
    /// Whether the group had been assigned the partition when the send began.
    is_owed: bool,
    is_refused: bool,
    /// Where the record was acknowledged or delivered.
    offset: Option<u64>,
    /// The most that it can take in the log.
    bytes: u64,
}

#[derive(Default)]
struct Partition {
    was_assigned: bool,
    /// The lowest offset that is known to be at or after the group's start.
    first_owed: Option<u64>,
    /// The ID of the record at each offset that was acknowledged or delivered.
    records: BTreeMap<u64, u64>,
    delivered: BTreeSet<u64>,
    gaps: Vec<Range<u64>>,
    /// The position that the group is to reach.
    awaited: u64,
    /// All records before this offset were delivered, and are no longer in `records` and `delivered`.
    forgotten: u64,
}

impl Replay {
    fn finish(&self, starts_at_latest: bool) -> Result<GroupAccount, GroupFailure> {
        let mut account = GroupAccount::default();
        for (index, partition) in &self.partitions {
            account.delivered += partition.forgotten + partition.delivered.len() as u64;
            account.in_gaps += partition.account(*index, starts_at_latest)?;
        }
        for (index, partition) in &self.partitions {
            if partition.position() < partition.awaited {
                return Err(GroupFailure::Behind { partition: *index, offset: partition.awaited });
            }
        }
        match self.running.first().filter(|_| self.is_deleting) {
            Some(member) => Err(GroupFailure::NotNotified { member: *member }),
            None => Ok(account),
        }
    }

    /// Accounts for the delivered records, and forgets all but the last `window` of each partition.
    fn forget(&mut self, window: u64) -> Result<(), GroupFailure> {
        for (index, partition) in &mut self.partitions {
            partition.account(*index, false)?;
            partition.forgotten = partition.position().saturating_sub(window);
            partition.records = partition.records.split_off(&partition.forgotten);
            partition.delivered = partition.delivered.split_off(&partition.forgotten);
        }
        // The delivery of a refused record is a violation whether or not its send is remembered.
        self.sends.retain(|_, sent| {
            let forgotten = self.partitions.get(&sent.partition).map_or(0, |partition| partition.forgotten);
            !sent.is_refused && sent.offset.is_none_or(|offset| offset >= forgotten)
        });
        Ok(())
    }

    fn apply(&mut self, event: &GroupStep) -> Result<(), GroupFailure> {
        match *event {
            GroupStep::Sending { id, partition } => {
                let is_owed = self.partition(partition).was_assigned;
                let sent = Sent { partition, is_owed, is_refused: false, offset: None, bytes: u64::MAX };
                self.sends.insert(id, sent);
            }
            GroupStep::Logged { id, bytes } => {
                self.sends.entry(id).and_modify(|sent| sent.bytes = bytes);
            }
            GroupStep::Stored { id, offset } => {
                let Some(&Sent { partition, is_owed, .. }) = self.sends.get(&id) else { return Ok(()) };
                self.place(partition, offset, id)?;
                if is_owed {
                    self.partition(partition).owe(offset);
                }
            }
            GroupStep::Refused { id } => {
                let Some(sent) = self.sends.get_mut(&id) else { return Ok(()) };
                sent.is_refused = true;
                if let Some(offset) = sent.offset {
                    return Err(GroupFailure::WrongRecord { partition: sent.partition, offset, id });
                }
            }
            GroupStep::Assigned { member, partition, next } => {
                self.running.insert(member);
                self.owned.insert((member, partition), next);
                let partition = self.partition(partition);
                partition.was_assigned = true;
                next.into_iter().for_each(|next| partition.owe(next));
            }
            GroupStep::Unassigned { member, partition } => {
                self.owned.remove(&(member, partition));
            }
            GroupStep::Delivered { member, partition, offset, id } => {
                self.advance(member, partition, offset..offset + 1)?;
                if offset >= self.partition(partition).forgotten {
                    self.place(partition, offset, id)?;
                    self.partition(partition).delivered.insert(offset);
                }
            }
            GroupStep::Gap { member, partition, ref offsets } => {
                self.check_start(partition, offsets.end)?;
                self.advance(member, partition, offsets.clone())?;
                self.partition(partition).gaps.push(offsets.clone());
            }
            GroupStep::Awaited { ref ends } => {
                ends.iter().for_each(|(partition, end)| self.partition(*partition).awaited = *end);
            }
            GroupStep::Retained { partition, start } => {
                self.check_start(partition, start)?;
                if let Some(gap) = self.partition(partition).gaps.iter().find(|gap| gap.end > start) {
                    return Err(GroupFailure::FalseGap { partition, offsets: gap.clone(), start });
                }
            }
            GroupStep::Deleting => self.is_deleting = true,
            GroupStep::NotFound { member } if !self.is_deleting => {
                return Err(GroupFailure::FalseDeletion { member });
            }
            GroupStep::NotFound { member } | GroupStep::Ended { member } => {
                self.running.remove(&member);
            }
        }
        Ok(())
    }

    fn partition(&mut self, index: u32) -> &mut Partition {
        self.partitions.entry(index).or_default()
    }

    /// A record may be deleted only if it and the sends that may follow it exceed the bytes that retention must keep.
    fn check_start(&self, partition: u32, start: u64) -> Result<(), GroupFailure> {
        let Some(offset) = start.checked_sub(1) else { return Ok(()) };
        let sends = self.sends.values().filter(|sent| sent.partition == partition);
        let newer = sends.filter(|sent| sent.offset.is_none_or(|own| own >= offset));
        let bytes = newer.map(|sent| sent.bytes).fold(0, u64::saturating_add);
        if bytes > self.kept_bytes { Ok(()) } else { Err(GroupFailure::DeletedEarly { partition, offset }) }
    }

    /// Notes where a record is. A record has one place, and a place has one record.
    fn place(&mut self, partition: u32, offset: u64, id: u64) -> Result<(), GroupFailure> {
        let fits = self.sends.get_mut(&id).is_some_and(|sent| {
            sent.partition == partition && !sent.is_refused && *sent.offset.get_or_insert(offset) == offset
        });
        if fits && *self.partition(partition).records.entry(offset).or_insert(id) == id {
            Ok(())
        } else {
            Err(GroupFailure::WrongRecord { partition, offset, id })
        }
    }

    /// Moves a member over offsets, which must continue what it has read since it was assigned the partition.
    fn advance(&mut self, member: u32, partition: u32, offsets: Range<u64>) -> Result<(), GroupFailure> {
        let offset = offsets.start;
        let next = self.owned.get_mut(&(member, partition));
        let next = next.ok_or(GroupFailure::NotOwned { member, partition, offset })?;
        if let Some(expected) = next.replace(offsets.end).filter(|expected| *expected != offset) {
            return Err(GroupFailure::OutOfOrder { member, partition, offset, expected });
        }
        self.partition(partition).owe(offset);
        Ok(())
    }
}

impl Partition {
    fn owe(&mut self, offset: u64) {
        self.first_owed = Some(self.first_owed.map_or(offset, |first| first.min(offset)));
    }

    /// The offset after the last one that was delivered or reported as gone.
    fn position(&self) -> u64 {
        let delivered = self.delivered.last().map(|offset| offset + 1);
        self.gaps.iter().map(|gap| gap.end).chain(delivered).max().unwrap_or_default()
    }

    /// Accounts for each offset from the group's start to its position. Returns how many only a gap covers.
    fn account(&self, partition: u32, starts_at_latest: bool) -> Result<u64, GroupFailure> {
        let mut covered: Vec<Range<u64>> = self.delivered.iter().map(|offset| *offset..offset + 1).collect();
        covered.extend(self.gaps.iter().cloned());
        covered.sort_by_key(|range| range.start);
        let first = self.first_owed.filter(|_| starts_at_latest).unwrap_or(self.forgotten);
        let mut next = first;
        for range in covered {
            if range.start > next {
                return Err(GroupFailure::Skipped { partition, offsets: next..range.start });
            }
            next = next.max(range.end);
        }
        Ok(next - first - self.delivered.len() as u64)
    }
}
