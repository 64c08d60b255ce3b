//! Forced recovery: makes one replica the only member of its group after a majority is permanently lost, or after the
//! only replica has lost entries.
//!
//! `broker/node` calls it on the log and state of a stopped node, and only after an operator has given up the other
//! nodes. The replica appends a membership entry that lists only itself:
//!
//! ```text
//! log   … | 41 | 42 |            →   … | 41 | 42 | 43: members {n1} |     vote: n1, in a term above all that are known here
//! ```
//!
//! At its next start the newest membership applies, so the replica elects itself and commits all earlier entries.
//!
//! Invariant: no readable entry is lost, if the recovery starts from [`Remains::including_damage`]. The caller then applies
//! the log with a [`Replay`](crate::Replay), which skips damaged entries, and purges it.
//!
//! If several replicas survive, one continues the group and the others stop voting until they have caught up with it.
//!
//! Not here: keeping the lost nodes from returning. They would win elections with their old majority.

use std::collections::BTreeSet;
use std::ops::Range;

use fleetline_log::{LogEntry, LogError, NodeLog};
use fleetline_state::StateStore;
use fleetline_types::{GroupId, LogId, LogIndex, NodeId, Term, mutant, situation};
use openraft::EntryPayload;

use crate::convert::{
    end_of, entry_from_log, entry_to_log, log_id_to_raft, vote_from_parts, vote_from_record, vote_parts,
    vote_to_record,
};
use crate::error::GroupError;
use crate::log_repair::keep_before_lost_tail;
use crate::log_store::{READ_ERROR_PAUSE, written};
use crate::snapshots::SnapshotStore;
use crate::spare_entries::GroupSpares;
use crate::state_machine::read_applied;
use crate::types::{Entry, Membership};

/// Terms between two lives of a group: none has so many elections.
const LIVES_APART: u64 = 1 << 32;
/// Bytes of entries that are looked through at a time.
const PIECE_BYTES: u64 = 8 << 20;

/// The surviving data of a group on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remains {
    /// Which group.
    pub group: GroupId,
    /// The last entry that can be used. `None`: there is nothing of the group.
    pub last: Option<LogId>,
    /// Entries behind it, which go: one of them is damaged.
    pub unusable: u64,
    /// The voters, as far as this replica knows.
    pub voters: BTreeSet<NodeId>,
    /// The last term in which this replica voted; a higher one, when another survivor has voted later.
    pub voted: Term,
    /// This disk has lost entries that it had acknowledged.
    pub forgotten: bool,
}

/// The state of a replica after [`finish_installation`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Installation {
    /// No snapshot waits any more.
    Finished,
    /// The snapshot is damaged, but the rows and the log belong together. Discard the snapshot.
    Damaged,
    /// The snapshot is damaged, and has replaced only a part of the rows. The replica is unusable.
    Mixed,
}

/// Installs a complete snapshot that the node had received, as its next start would. Call this before looking at a replica,
/// because an interrupted installation leaves a mixture of old and new data.
///
/// # Errors
/// When the disk fails.
pub async fn finish_installation(
    snapshots: &SnapshotStore,
    log: &dyn NodeLog,
    state: &dyn StateStore,
    group: GroupId,
) -> Result<Installation, GroupError> {
    if mutant("a recovery ignores a snapshot that is being installed")
        || snapshots.redo_install().await?.is_none()
    {
        return Ok(Installation::Finished);
    }
    situation("a recovery finds a damaged snapshot");
    if snapshots.dir().is_partly_installed(group).map_err(|error| GroupError::Snapshot(error.to_string()))? {
        return Ok(Installation::Mixed);
    }
    // The new rows start with the applied entry, and the log learns of that entry only after all rows are flushed.
    let (applied, _) = read_applied(state, group)?;
    let is_consistent = applied.is_none_or(|applied| log.log_id(group, applied.index) == Some(applied));
    Ok(if is_consistent { Installation::Damaged } else { Installation::Mixed })
}

/// The number of entries that are known to be damaged, and whose changes the state doesn't have.
///
/// # Errors
/// When the state can't be read.
pub fn unapplied_damage(
    log: &dyn NodeLog,
    state: &dyn StateStore,
    group: GroupId,
) -> Result<u64, GroupError> {
    let (applied, _) = read_applied(state, group)?;
    Ok(damaged_after(log, group, applied.max(log.state(group).purged)).count() as u64)
}

fn damaged_after(log: &dyn NodeLog, group: GroupId, whole: Option<LogId>) -> impl Iterator<Item = LogIndex> {
    let damaged = log.damaged(group, usize::MAX).into_iter().map(|id| id.index);
    damaged.filter(move |index| whole.is_none_or(|whole| *index > whole.index))
}

/// Like [`NodeLog::read`], but an entry is unavailable only if its damage is permanent. Blocks until that is known.
pub(crate) fn read_patiently(
    log: &dyn NodeLog,
    group: GroupId,
    range: Range<LogIndex>,
    max_bytes: u64,
) -> Result<Vec<LogEntry>, LogError> {
    loop {
        match log.read(group, range.clone(), max_bytes) {
            Err(LogError::EntryUnavailable { index, .. }) if !log.confirm_damage(group, index) => {
                std::thread::sleep(READ_ERROR_PAUSE)
            }
            read => return read,
        }
    }
}

/// Reads the entries of `range`, which also detects their damage. Returns the last voters that they set.
fn last_voters(
    log: &dyn NodeLog,
    group: GroupId,
    mut range: Range<LogIndex>,
) -> Result<Option<BTreeSet<NodeId>>, GroupError> {
    let mut voters = None;
    while range.start < range.end {
        let entries = match read_patiently(log, group, range.clone(), PIECE_BYTES) {
            Err(LogError::EntryUnavailable { index, .. }) => {
                range.start = index.next();
                continue;
            }
            entries => entries?,
        };
        range.start = entries.last().map_or(range.end, |entry| entry.id.index.next());
        for entry in entries {
            let index = entry.id.index;
            let entry =
                entry_from_log(entry).map_err(|error| GroupError::Raft(format!("entry {index}: {error}")))?;
            if let EntryPayload::Membership(members) = entry.payload {
                voters = Some(members.voter_ids().map(NodeId).collect());
            }
        }
    }
    Ok(voters)
}

impl Remains {
    /// Looks at a group, up to its first damaged entry that isn't applied. Changes nothing.
    ///
    /// # Errors
    /// When log or state can't be read.
    pub fn of(log: &dyn NodeLog, state: &dyn StateStore, group: GroupId) -> Result<Remains, GroupError> {
        let all = Remains::including_damage(log, state, group)?;
        let (applied, membership) = read_applied(state, group)?;
        let whole = applied.max(log.state(group).purged);
        let Some(damaged) = damaged_after(log, group, whole).min() else { return Ok(all) };
        let last = damaged.0.checked_sub(1).and_then(|at| log.log_id(group, LogIndex(at))).or(whole);
        debug_assert!(end_of(last) >= end_of(whole), "invariant: a recovery gives up no applied entry");
        let voters = last_voters(log, group, end_of(whole)..end_of(last))?;
        let voters = voters.unwrap_or_else(|| membership.membership().voter_ids().map(NodeId).collect());
        Ok(Remains { last, unusable: end_of(all.last).0.saturating_sub(end_of(last).0), voters, ..all })
    }

    /// Looks at a group, including its damaged entries and the entries after them. Changes nothing.
    ///
    /// # Errors
    /// When log or state can't be read.
    pub fn including_damage(
        log: &dyn NodeLog,
        state: &dyn StateStore,
        group: GroupId,
    ) -> Result<Remains, GroupError> {
        let (applied, membership) = read_applied(state, group)?;
        let known = log.state(group);
        // The state may have the changes of entries that the log has lost.
        let last = if end_of(applied) > end_of(known.last) && !known.removed { applied } else { known.last };
        let voters = last_voters(log, group, end_of(applied.max(known.purged))..end_of(known.last))?;
        let voters = voters.unwrap_or_else(|| membership.membership().voter_ids().map(NodeId).collect());
        let vote = known.vote.as_ref().map(vote_from_record).transpose();
        let vote = vote.map_err(|error| GroupError::Raft(format!("vote: {error}")))?;
        let voted = vote.map_or(Term(0), |vote| vote_parts(&vote).0);
        Ok(Remains { group, last, unusable: 0, voters, voted, forgotten: known.amnesia })
    }

    /// Makes `node`, which owns this log, the only member of the group. If the node has no data of the group, the
    /// group restarts empty. It is safe to repeat after a crash.
    ///
    /// # Errors
    /// When the log can't be written.
    pub async fn take_over(&self, log: &dyn NodeLog, node: NodeId) -> Result<(), GroupError> {
        let group = self.group;
        if self.unusable > 0 {
            written(|done| log.truncate_after(group, self.last.map(|last| last.index), done)).await?;
        }
        self.extend_log_to_state(log, node).await?;
        let term = Term(self.voted.max(self.last.map_or(Term(0), |last| last.term)).0 + 1);
        // As a leader leaves it whose last entry this is.
        written(|done| log.save_vote(group, vote_to_record(&vote_from_parts(term, node, true)), done))
            .await?;
        let index = end_of(self.last);
        let only = BTreeSet::from([node.0]);
        let payload = EntryPayload::Membership(Membership::new_with_defaults(vec![only.clone()], only));
        let entry = Entry { log_id: log_id_to_raft(LogId { term, index }), payload };
        written(|done| log.append(group, vec![entry_to_log(entry)], done)).await?;
        if self.forgotten {
            written(|done| log.clear_amnesia(group, done)).await?;
        }
        Ok(())
    }

    /// Restores the changes in the lost end of an only voter's log from their `spares`, and returns the new remains. Call it
    /// just before [`Remains::take_over`], because the batches between those changes are given up. Blocks.
    ///
    /// # Errors
    /// When log or state can't be read, or the log can't be written.
    pub async fn restore_end(
        &self,
        log: &dyn NodeLog,
        state: &dyn StateStore,
        spares: &GroupSpares,
        node: NodeId,
    ) -> Result<Remains, GroupError> {
        if self.last.is_none() || self.voters != BTreeSet::from([node]) {
            return Ok(self.clone());
        }
        self.extend_log_to_state(log, node).await?;
        if spares.append(log, self.group, true)? == 0 {
            return Ok(self.clone());
        }
        Remains::including_damage(log, state, self.group)
    }

    /// If the state has the changes of entries that the log has lost, makes the log continue after those entries.
    async fn extend_log_to_state(&self, log: &dyn NodeLog, node: NodeId) -> Result<(), GroupError> {
        let group = self.group;
        let stored = log.state(group).last;
        if let Some(last) = self.last.filter(|_| end_of(self.last) > end_of(stored)) {
            if self.voters == BTreeSet::from([node]) {
                keep_before_lost_tail(log, group, Some(last)).await?;
            }
            // The purge marks the lost entries as damaged.
            written(|done| log.purge(group, last, done)).await?;
        }
        Ok(())
    }

    /// Like [`Remains::take_over`], for a group that was restored from a backup. New entries never reuse the id of an
    /// entry that was written after the backup, because a later backup uses ids to check that it continues the
    /// previous backup.
    ///
    /// # Errors
    /// When the log can't be written.
    pub async fn live_again(&self, log: &dyn NodeLog, node: NodeId) -> Result<(), GroupError> {
        let voted = Term(self.last.map_or(0, |last| last.term.0) + LIVES_APART);
        Remains { voted, ..self.clone() }.take_over(log, node).await
    }

    /// Stops this replica from voting until it has caught up with the survivor that continues the group. With its old
    /// membership it could otherwise elect a leader of the abandoned history.
    ///
    /// # Errors
    /// When the log can't be written.
    pub async fn give_way(&self, log: &dyn NodeLog) -> Result<(), GroupError> {
        match self.last {
            None => Ok(()),
            Some(_) => Ok(written(|done| log.distrust(self.group, done)).await?),
        }
    }
}
