//! Applies run commits in two steps, so that the partition can check the cursors and change devices in between.
//!
//! [`RunState::check`] only reads, and finds every reason for a refusal. [`RunState::apply`] can't refuse.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_devices::{DeviceReply, ErrorReply, TwinRow};
use fleetline_state::{StateBatch, StateError, StateStore};
use fleetline_types::{GroupId, PartitionId};
use prost::Message;

use crate::commit::{Committed, Link, Refusal, RunCommit, RunReply, Turn, TurnReplies};
use crate::id::RunId;
use crate::keys;
use crate::rows::{EngineRow, ROW_KIND, RunHead, TurnRow, WorkflowRow, decode};

/// The maximum bytes of the twins in one turn's replies. Further replies have only the twin's version. Apply depends on
/// this limit, so a change needs a new feature level.
const TWIN_BYTES_MAX: usize = 1 << 20;

/// The runs of a partition.
pub struct RunState {
    partition: PartitionId,
    store: Arc<dyn StateStore>,
    /// The changes of the current round, which the store doesn't have yet. Only rows that apply reads are listed.
    overlay: BTreeMap<Bytes, Option<Bytes>>,
}

/// A commit that matches the stored runs.
pub struct Accepted {
    /// The claim as it is after the commit.
    engine: EngineRow,
    /// The stored head of each turn's run.
    before: Vec<Option<RunHead>>,
    /// The runs to delete that have no turn in the commit.
    dropped: Vec<RunHead>,
}

impl Accepted {
    /// The epoch with which the commit's checkpoints must have been claimed.
    pub fn term(&self) -> u64 {
        self.engine.term
    }
}

/// The rows that many runs share. They are written once per commit.
#[derive(Default)]
struct Shared {
    workflows: BTreeMap<String, WorkflowRow>,
    /// The change of each plan's number of users.
    plan_users: BTreeMap<Bytes, i64>,
}

impl Shared {
    fn workflow(&mut self, state: &RunState, name: &str) -> Result<&mut WorkflowRow, StateError> {
        Ok(match self.workflows.entry(name.to_owned()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let stored = state.row(&keys::in_table(keys::WORKFLOW, name))?;
                entry.insert(
                    stored.unwrap_or_else(|| WorkflowRow {
                        workflow: name.to_owned(),
                        ..WorkflowRow::default()
                    }),
                )
            }
        })
    }

    fn use_plan(&mut self, hash: &Bytes, change: i64) {
        if !hash.is_empty() {
            *self.plan_users.entry(hash.clone()).or_default() += change;
        }
    }

    fn set_current_plan(&mut self, state: &RunState, workflow: &str, hash: &Bytes) -> Result<(), StateError> {
        let previous = std::mem::replace(&mut self.workflow(state, workflow)?.plan, hash.clone());
        self.use_plan(&previous, -1);
        self.use_plan(hash, 1);
        Ok(())
    }
}

impl RunState {
    /// The runs of `partition`, whose rows are in `store`.
    pub fn new(store: Arc<dyn StateStore>, partition: PartitionId) -> RunState {
        RunState { partition, store, overlay: BTreeMap::new() }
    }

    /// Call this when the store has the round's changes, or when its rows have been replaced.
    pub fn published(&mut self) {
        self.overlay.clear();
    }

    /// Checks a commit against the stored runs. Breaks with the reply if the commit is refused or is a duplicate.
    ///
    /// # Errors
    /// A row can't be read. The replica must stop.
    pub fn check(&self, commit: &RunCommit) -> Result<ControlFlow<RunReply, Accepted>, StateError> {
        let engine = match next_claim(self.row(&[keys::ENGINE])?.unwrap_or_default(), commit) {
            ControlFlow::Continue(engine) => engine,
            ControlFlow::Break(reply) => return Ok(ControlFlow::Break(reply)),
        };
        let conflict = |text: String| Ok(ControlFlow::Break(Refusal::Conflict(text).into()));
        let mut groups = BTreeSet::new();
        if let Some(cursor) = commit.cursors.iter().find(|cursor| !groups.insert(&cursor.group)) {
            return conflict(format!("the checkpoint of {} is moved twice", cursor.group));
        }
        let mut plans: BTreeSet<&[u8]> = commit.plans.iter().map(|plan| &plan.hash[..]).collect();
        let mut statuses = BTreeMap::new();
        let mut before = Vec::with_capacity(commit.turns.len());
        for turn in &commit.turns {
            let RunHead { id, plan, .. } = &turn.head;
            let stored: Option<RunHead> = self.row(&keys::head(*id))?;
            if let Some(reason) = self.mismatch(turn, stored.as_ref()) {
                return conflict(format!("turn {} of run {id} {reason}", turn.number));
            }
            if statuses.insert(*id, turn.head.status()).is_some() {
                return conflict(format!("run {id} has two turns in one commit"));
            }
            if stored.is_none() && !plan.is_empty() && plans.insert(&plan[..]) && self.plan_users(plan)? == 0
            {
                return conflict(format!("the plan of run {id} is missing"));
            }
            before.push(stored);
        }
        let mut dropped = Vec::new();
        for id in commit.drops.iter().collect::<BTreeSet<_>>() {
            let mut status = statuses.get(id).copied();
            if status.is_none() {
                let stored = self.row::<RunHead>(&keys::head(*id))?.filter(|head| head.id == *id);
                status = stored.as_ref().map(RunHead::status);
                dropped.extend(stored);
            }
            if status.is_some_and(|status| !status.has_ended()) {
                return conflict(format!("run {id} can't be deleted, because it hasn't ended"));
            }
        }
        Ok(ControlFlow::Continue(Accepted { engine, before, dropped }))
    }

    /// Why the turn can't follow the stored run.
    fn mismatch(&self, turn: &Turn, stored: Option<&RunHead>) -> Option<&'static str> {
        let new = &turn.head;
        if new.id.partition() != self.partition || new.id.started_ms > RunId::TIME_MAX {
            return Some("has an id that doesn't belong to this partition");
        }
        if turn.number != stored.map_or(0, |old| old.turns) {
            return Some("isn't the run's next turn");
        }
        let old = stored?;
        if old.status().has_ended() {
            return Some("comes after the run's end");
        }
        let is_same = old.workflow == new.workflow && old.plan == new.plan && old.key == new.key;
        (!is_same).then_some("changes the run's workflow, plan or key")
    }

    /// Writes the commit that was just accepted. `changed` is the reply to [`RunCommit::device_command`].
    ///
    /// # Errors
    /// A row can't be read. The replica must stop.
    pub fn apply(
        &mut self,
        commit: RunCommit,
        accepted: Accepted,
        changed: DeviceReply,
        out: &mut StateBatch,
    ) -> Result<Committed, StateError> {
        let Accepted { mut engine, before, dropped } = accepted;
        debug_assert!(before.len() == commit.turns.len(), "invariant: every turn of the commit was checked");
        debug_assert!(
            dropped.iter().all(|head| head.status().has_ended()),
            "invariant: only a run that has ended is deleted"
        );
        let drops: BTreeSet<RunId> = commit.drops.into_iter().collect();
        let mut shared = Shared::default();
        // If the command was refused as a whole, each change gets that refusal.
        let refusal = DeviceReply { error: changed.error, ..DeviceReply::default() };
        let mut all_replies = changed.replies.into_iter().chain(std::iter::repeat(refusal));
        let mut turns = Vec::with_capacity(before.len());
        for head in &dropped {
            self.delete_run(head, &mut shared, out)?;
        }
        for (turn, old) in commit.turns.into_iter().zip(before) {
            let replies = shortened(all_replies.by_ref().take(turn.changes.len()));
            if old.is_none() {
                shared.set_current_plan(self, &turn.head.workflow, &turn.head.plan)?;
            }
            if !drops.contains(&turn.head.id) {
                let mut new = self.append_turn(turn, &replies, old.as_ref(), out);
                if new.status().has_ended() {
                    engine.end_number += 1;
                    new.end_number = engine.end_number;
                    new.due_ms = None;
                }
                self.put_run(old.as_ref(), &new, &mut shared, out)?;
            } else if let Some(old) = &old {
                self.delete_run(old, &mut shared, out)?;
            }
            turns.push(TurnReplies { replies });
        }
        for link in commit.links {
            self.link(link, &mut shared, out)?;
        }
        for trigger in commit.triggers {
            shared.workflow(self, &trigger.workflow)?.trigger_state = trigger.state;
        }
        for workflow in &commit.forget {
            shared.workflow(self, workflow)?.trigger_state = Bytes::new();
            shared.set_current_plan(self, workflow, &Bytes::new())?;
        }
        for (name, row) in &shared.workflows {
            self.set(keys::in_table(keys::WORKFLOW, name), (!row.is_unused()).then_some(row), out);
        }
        for (hash, change) in shared.plan_users.iter().filter(|(_, change)| **change != 0) {
            let content = commit.plans.iter().find(|plan| plan.hash == *hash).map(|plan| &plan.content);
            self.count_plan_users(hash, *change, content, out)?;
        }
        self.set(vec![keys::ENGINE], Some(&engine), out);
        Ok(Committed { epoch: engine.epoch, duplicate: false, turns })
    }

    /// Writes a turn to the journal, and returns the run's new head.
    fn append_turn(
        &self,
        turn: Turn,
        replies: &[DeviceReply],
        old: Option<&RunHead>,
        out: &mut StateBatch,
    ) -> RunHead {
        let (first_turn, bytes) = match old {
            Some(old) if turn.restart => {
                self.delete_journal(old, out);
                (old.turns, 0)
            }
            Some(old) => (old.first_turn, old.bytes),
            None => (0, 0),
        };
        let key = keys::turn(turn.head.id, turn.number);
        let row = TurnRow { events: turn.events, replies: replies.iter().map(without_text).collect() }
            .encode_to_vec();
        let bytes = bytes + (key.len() + row.len()) as u64;
        out.put(self.group(), ROW_KIND, key, row);
        let successor = old.and_then(|old| old.successor);
        RunHead { turns: turn.number + 1, first_turn, bytes, end_number: 0, successor, ..turn.head }
    }

    fn link(&mut self, link: Link, shared: &mut Shared, out: &mut StateBatch) -> Result<(), StateError> {
        let stored = self.row::<RunHead>(&keys::head(link.run))?;
        let Some(mut head) = stored.filter(|head| head.id == link.run) else { return Ok(()) };
        let workflow = shared.workflow(self, &head.workflow)?;
        workflow.count(&head, u64::saturating_sub);
        head.successor = Some(link.successor);
        workflow.count(&head, u64::saturating_add);
        self.set(keys::head(head.id), Some(&head), out);
        Ok(())
    }

    fn put_run(
        &mut self,
        old: Option<&RunHead>,
        new: &RunHead,
        shared: &mut Shared,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        debug_assert!(
            old.is_none_or(|old| !old.status().has_ended()),
            "invariant: a run that has ended never changes"
        );
        debug_assert!(
            old.is_none_or(|old| old.workflow == new.workflow && old.plan == new.plan && old.key == new.key),
            "invariant: a run keeps its workflow, plan and key"
        );
        debug_assert!(
            new.turns == old.map_or(0, |old| old.turns) + 1,
            "invariant: the turns of a run have no hole"
        );
        debug_assert!(
            new.status().has_ended() == (new.end_number > 0),
            "invariant: exactly the ended runs have an end number"
        );
        let workflow = shared.workflow(self, &new.workflow)?;
        workflow.count(new, u64::saturating_add);
        if let Some(old) = old {
            workflow.count(old, u64::saturating_sub);
        } else {
            shared.use_plan(&new.plan, 1);
            if !new.key.is_empty() {
                self.set(keys::by_key(&new.workflow, &new.key), Some(&new.id), out);
            }
        }
        self.replace_head(new.id, old, Some(new), out);
        Ok(())
    }

    fn delete_run(
        &mut self,
        old: &RunHead,
        shared: &mut Shared,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        shared.workflow(self, &old.workflow)?.count(old, u64::saturating_sub);
        shared.use_plan(&old.plan, -1);
        if !old.key.is_empty() {
            let key = keys::by_key(&old.workflow, &old.key);
            if self.row::<RunId>(&key)? == Some(old.id) {
                self.set(key, None::<&RunId>, out);
            }
        }
        self.delete_journal(old, out);
        self.replace_head(old.id, Some(old), None, out);
        Ok(())
    }

    /// Deletes row by row, because many range deletions slow down every read of the store.
    fn delete_journal(&self, head: &RunHead, out: &mut StateBatch) {
        for number in head.first_turn..head.turns {
            out.delete(self.group(), ROW_KIND, keys::turn(head.id, number));
        }
    }

    /// Writes or deletes a head, with the index entries that change.
    fn replace_head(
        &mut self,
        id: RunId,
        old: Option<&RunHead>,
        new: Option<&RunHead>,
        out: &mut StateBatch,
    ) {
        let entries = |head: Option<&RunHead>| head.map(keys::index_entries).unwrap_or_default();
        for (removed, added) in entries(old).into_iter().zip(entries(new)).filter(|(old, new)| old != new) {
            if let Some(key) = removed {
                out.delete(self.group(), ROW_KIND, key);
            }
            if let Some(key) = added {
                out.put(self.group(), ROW_KIND, key, Bytes::new());
            }
        }
        self.set(keys::head(id), new, out);
    }

    fn plan_users(&self, hash: &[u8]) -> Result<u64, StateError> {
        Ok(self.row(&keys::in_table(keys::PLAN_USERS, hash))?.unwrap_or(0))
    }

    /// Stores a plan for its first user, and deletes it after its last user.
    fn count_plan_users(
        &mut self,
        hash: &[u8],
        change: i64,
        content: Option<&Bytes>,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        let before = self.plan_users(hash)?;
        let users = before.saturating_add_signed(change);
        debug_assert!(
            users == 0 || before > 0 || content.is_some(),
            "invariant: a plan is stored with its first user"
        );
        if users == 0 {
            out.delete(self.group(), ROW_KIND, keys::in_table(keys::PLAN, hash));
        } else if let Some(content) = content.filter(|_| before == 0) {
            out.put(self.group(), ROW_KIND, keys::in_table(keys::PLAN, hash), content.encode_to_vec());
        }
        self.set(keys::in_table(keys::PLAN_USERS, hash), (users > 0).then_some(&users), out);
        Ok(())
    }

    fn group(&self) -> GroupId {
        GroupId::of_partition(self.partition)
    }

    fn row<M: Message + Default>(&self, key: &[u8]) -> Result<Option<M>, StateError> {
        let row = match self.overlay.get(key) {
            Some(changed) => changed.clone(),
            None => self.store.get(self.group(), ROW_KIND, key)?,
        };
        row.map(|row| decode(&row)).transpose()
    }

    /// Writes or deletes a row that a later commit of the same round may read.
    fn set(&mut self, key: Vec<u8>, row: Option<&impl Message>, out: &mut StateBatch) {
        let key = Bytes::from(key);
        let row = row.map(|row| Bytes::from(row.encode_to_vec()));
        match &row {
            Some(row) => out.put(self.group(), ROW_KIND, key.clone(), row.clone()),
            None => out.delete(self.group(), ROW_KIND, key.clone()),
        }
        self.overlay.insert(key, row);
    }
}

/// The claim after this commit, or the reply if it isn't the commit's turn.
fn next_claim(stored: EngineRow, commit: &RunCommit) -> ControlFlow<RunReply, EngineRow> {
    let EngineRow { epoch, number, .. } = stored;
    if let Some(term) = commit.claim_term {
        if term < stored.term {
            return ControlFlow::Break(Refusal::Fenced(stored.term).into());
        }
        return ControlFlow::Continue(EngineRow { term, epoch: epoch + 1, number: 0, ..stored });
    }
    if commit.epoch != epoch || epoch == 0 {
        ControlFlow::Break(Refusal::Fenced(epoch).into())
    } else if commit.number == number + 1 {
        ControlFlow::Continue(EngineRow { number: commit.number, ..stored })
    } else if (1..=number).contains(&commit.number) {
        ControlFlow::Break(Committed { epoch, duplicate: true, turns: Vec::new() }.into())
    } else {
        ControlFlow::Break(Refusal::OutOfSequence(number + 1).into())
    }
}

/// Keeps the parts of one turn's replies that a step can show. A command is reduced to its sequence number.
fn shortened(replies: impl Iterator<Item = DeviceReply>) -> Vec<DeviceReply> {
    let mut twin_bytes = 0;
    let shorten = |reply: DeviceReply| {
        let twin = reply.twin.map(|twin| {
            let twin = TwinRow { recent: Vec::new(), ..twin };
            twin_bytes += twin.encoded_len();
            if twin_bytes <= TWIN_BYTES_MAX {
                twin
            } else {
                TwinRow { version: twin.version, reports: twin.reports, ..TwinRow::default() }
            }
        });
        let number = reply.command.map_or(reply.number, |command| command.sequence);
        DeviceReply { error: reply.error, number, twin, ..DeviceReply::default() }
    };
    replies.map(shorten).collect()
}

/// Releases word their errors differently, but their replicas must store the same rows.
fn without_text(reply: &DeviceReply) -> DeviceReply {
    let error = reply.error.as_ref().map(|error| ErrorReply { code: error.code, text: String::new() });
    DeviceReply { error, ..reply.clone() }
}

/// Removes the engine's claim after a restore or a recovery, so that the leader of any term can claim. May be repeated.
///
/// # Errors
/// The row can't be read.
pub fn reset_claim(
    store: &dyn StateStore,
    partition: PartitionId,
    out: &mut StateBatch,
) -> Result<(), StateError> {
    let group = GroupId::of_partition(partition);
    if let Some(row) = store.get(group, ROW_KIND, &[keys::ENGINE])? {
        let EngineRow { end_number, .. } = decode(&row)?;
        out.put(
            group,
            ROW_KIND,
            vec![keys::ENGINE],
            EngineRow { end_number, ..EngineRow::default() }.encode_to_vec(),
        );
    }
    Ok(())
}
