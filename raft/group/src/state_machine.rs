//! Implements openraft's state machine on a [`Machine`] and the state store.
//!
//! Called only by openraft's apply task. A round is the entries of one `apply` call, up to [`ROUND_BYTES_MAX`]. It is
//! written as one batch: the machine's changes and the group's applied row. Replies are sent after the batch is
//! stored, so a proposer can read its own changes.
//!
//! The applied row, value:
//!
//! ```text
//! version u8 = 1 | applied: u8 present, term u64, index u64 | membership set at: u8, term, index | membership
//! ```

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use fleetline_codec::{DecodeError, Reader, Writer};
use fleetline_state::{KeyKind, StateBatch, StateError, StateStore};
use fleetline_types::{GroupId, LogId, LogIndex, Term, mutant, situation};
use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use tokio::sync::watch;

use crate::command::Reply;
use crate::convert::{
    end_of, entry_to_log, expect_version, log_id_from_raft, log_id_to_raft, membership_from_bytes,
    membership_to_bytes,
};
use crate::durable_index::DurableMark;
use crate::error::GroupError;
use crate::log_store::{entry_index, io_error};
use crate::machine::{Machine, Spare};
use crate::snapshots::{AppliedState, SnapshotStore};
use crate::state_writes::StateWrites;
use crate::types::{Entry, LogIdOf, SnapshotHandle, SnapshotMeta, StoredMembership, TypeConfig};

/// A round ends at the entry that reaches this size. Rows grow with entries, and no reply is sent before the round's
/// rows are written. openraft limits the number of entries to 4,096.
const ROUND_BYTES_MAX: usize = 4 << 20;
/// The bytes that [`write_id`] writes.
const ID_BYTES: usize = 17;

type Round = Vec<EntryResponder<TypeConfig>>;

/// A group's state machine, as openraft sees it.
pub struct StateMachine {
    group: GroupId,
    machine: Box<dyn Machine>,
    store: Arc<dyn StateStore>,
    writes: Arc<StateWrites>,
    durable: Arc<DurableMark>,
    snapshots: Arc<SnapshotStore>,
    applied: Option<LogId>,
    membership: StoredMembership,
    published: watch::Sender<Option<LogId>>,
    /// The entries from this index on were applied without a spare copy because they are record batches.
    batches_from: LogIndex,
}

/// The work that the spare copies of a round need before the round is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SpareWork {
    Nothing,
    Write,
    Sync,
}

impl StateMachine {
    /// Loads the state of a group.
    pub(crate) fn open(
        group: GroupId,
        mut machine: Box<dyn Machine>,
        store: Arc<dyn StateStore>,
        writes: Arc<StateWrites>,
        durable: Arc<DurableMark>,
        snapshots: Arc<SnapshotStore>,
        published: watch::Sender<Option<LogId>>,
    ) -> Result<StateMachine, GroupError> {
        machine.load(store.as_ref())?;
        let (applied, membership) = read_applied(store.as_ref(), group)?;
        if let Some(id) = applied {
            machine.published(id);
        }
        published.send_replace(applied);
        let batches_from = end_of(applied);
        Ok(StateMachine {
            group,
            machine,
            store,
            writes,
            durable,
            snapshots,
            applied,
            membership,
            published,
            batches_from,
        })
    }

    /// Copies the entry that was just applied, if the group has only one voter. `is_awaited`: a proposer waits for the reply.
    fn keep_spare(&mut self, entry: &Entry, is_awaited: bool) -> SpareWork {
        let Some(spares) = self.snapshots.spares() else { return SpareWork::Nothing };
        let spare = match &entry.payload {
            EntryPayload::Normal(command) => self.machine.spare(command),
            EntryPayload::Blank | EntryPayload::Membership(_) => Spare::Buffered,
        };
        if spare == Spare::None {
            return SpareWork::Nothing;
        }
        let batches_from = std::mem::replace(&mut self.batches_from, entry_index(entry).next());
        if self.membership.membership().get_joint_config().iter().any(|voters| voters.len() > 1) {
            return SpareWork::Nothing;
        }
        match spares.add(self.group, batches_from, &entry_to_log(entry.clone())) {
            _ if spare == Spare::Durable && is_awaited => SpareWork::Sync,
            true => SpareWork::Write,
            false => SpareWork::Nothing,
        }
    }

    /// Applies one round. Nothing of it is visible before its batch is written.
    fn apply_round(
        &mut self,
        round: &[EntryResponder<TypeConfig>],
    ) -> Result<(StateBatch, Vec<Reply>, SpareWork), GroupError> {
        let mut batch = StateBatch::default();
        let mut replies = Vec::with_capacity(round.len());
        let mut spare_work = SpareWork::Nothing;
        for (entry, responder) in round {
            let id = log_id_from_raft(&entry.log_id);
            assert!(self.applied.is_none_or(|before| before.index < id.index), "apply went back to {id}");
            replies.push(match &entry.payload {
                EntryPayload::Blank => Reply::default(),
                EntryPayload::Normal(command) => self.machine.apply(id, command, &mut batch)?,
                EntryPayload::Membership(membership) => {
                    if !mutant("a change of members isn't kept with the state") {
                        self.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                    }
                    Reply::default()
                }
            });
            self.applied = Some(id);
            spare_work = spare_work.max(self.keep_spare(entry, responder.is_some()));
        }
        self.machine.end_of_round(&mut batch)?;
        let applied = encode_applied(self.applied, &self.membership);
        if !mutant("a round is written without saying how far it goes") {
            batch.put(self.group, KeyKind::Applied, Bytes::new(), applied);
        }
        Ok((batch, replies, spare_work))
    }

    /// Applies a round that is durable in this node's log, and answers it.
    async fn apply_and_answer(&mut self, round: Round) -> Result<(), io::Error> {
        let Some(last) = round.last().map(|(entry, _)| entry_index(entry)) else {
            return Ok(());
        };
        if !mutant("entries are applied before they are on disk here") {
            self.durable.wait(last).await.map_err(io_error)?;
        }
        let group = self.group;
        let stops = |error: GroupError| {
            tracing::error!(%group, %error, "replica stops");
            io_error(error)
        };
        let (batch, replies, spare_work) = self.apply_round(&round).map_err(stops)?;
        let written = self.writes.write(group, &self.store, self.snapshots.blocking(), batch).await;
        written.map_err(|error| stops(error.into()))?;
        self.publish();
        if let Some(spares) = self.snapshots.spares().filter(|_| spare_work != SpareWork::Nothing).cloned() {
            self.snapshots.blocking().run(move || spares.write(spare_work == SpareWork::Sync)).await;
        }
        for ((_, responder), reply) in round.into_iter().zip(replies) {
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        Ok(())
    }

    fn publish(&mut self) {
        if let Some(id) = self.applied {
            self.machine.published(id);
            self.published.send_replace(Some(id));
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotHandle;
    type SnapshotBuilder = AppliedState;

    async fn applied_state(&mut self) -> Result<(Option<LogIdOf>, StoredMembership), io::Error> {
        Ok((self.applied.map(log_id_to_raft), self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut round = Round::with_capacity(entries.size_hint().0);
        let mut bytes = 0;
        loop {
            let item = match poll_fn(|cx| Poll::Ready(entries.poll_next_unpin(cx))).await {
                Poll::Ready(item) => item,
                // Otherwise every group that replays its log would hold a whole round while it waits for the disk.
                Poll::Pending => {
                    self.apply_and_answer(std::mem::take(&mut round)).await?;
                    bytes = 0;
                    entries.next().await
                }
            };
            let Some(item) = item else { break };
            let (entry, responder) = item?;
            bytes += command_bytes(&entry);
            let ends =
                matches!(&entry.payload, EntryPayload::Normal(command) if self.machine.ends_round(command));
            round.push((entry, responder));
            if ends || bytes >= ROUND_BYTES_MAX {
                self.apply_and_answer(std::mem::take(&mut round)).await?;
                bytes = 0;
            }
        }
        self.apply_and_answer(round).await
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<Self::SnapshotBuilder> {
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        AppliedState { group: self.group, applied: self.applied, membership: self.membership.clone() }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotHandle,
    ) -> Result<(), io::Error> {
        if snapshot == SnapshotHandle::Received {
            self.snapshots.install().await.map_err(io_error)?;
            if !mutant("the machine goes on as before when a snapshot is installed") {
                self.machine.load(self.store.as_ref()).map_err(io_error)?;
            }
            situation("a snapshot is installed");
        }
        let (applied, membership) = read_applied(self.store.as_ref(), self.group).map_err(io_error)?;
        self.applied = applied;
        self.batches_from = end_of(applied);
        self.membership = membership;
        let covers = meta.last_log_id.as_ref().map(log_id_from_raft);
        if applied < covers {
            let text =
                format!("snapshot of group {} covers {covers:?}, its state only {applied:?}", self.group);
            return Err(io_error(text));
        }
        if let Some(id) = covers {
            self.durable.installed(id.index);
        }
        self.publish();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<crate::NetworkSnapshot>, io::Error> {
        Ok(self.snapshots.current(self.applied, &self.membership))
    }
}

fn command_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(command) => command.head.len() + command.body.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

pub(crate) fn write_id(out: &mut Vec<u8>, id: Option<LogId>) {
    let present = id.is_some();
    let id = id.unwrap_or_default();
    Writer::new(out).flag(present).u64(id.term.0).u64(id.index.0);
}

pub(crate) fn read_id(reader: &mut Reader<'_>) -> Result<Option<LogId>, DecodeError> {
    let present = reader.flag("log id present")?;
    let id = LogId { term: Term(reader.u64("term")?), index: LogIndex(reader.u64("index")?) };
    Ok(present.then_some(id))
}

pub(crate) fn encode_applied(applied: Option<LogId>, membership: &StoredMembership) -> Bytes {
    let members = membership_to_bytes(membership.membership());
    let mut out = Vec::with_capacity(1 + 2 * ID_BYTES + members.len());
    out.push(1);
    write_id(&mut out, applied);
    write_id(&mut out, membership.log_id().as_ref().map(log_id_from_raft));
    out.extend_from_slice(&members);
    out.into()
}

/// Decodes an applied row.
pub(crate) fn decode_applied(row: &[u8]) -> Result<(Option<LogId>, StoredMembership), StateError> {
    let kind = KeyKind::Applied as u8;
    decode_row(row).map_err(|error| StateError::Malformed { kind, reason: error.to_string() })
}

fn decode_row(row: &[u8]) -> Result<(Option<LogId>, StoredMembership), DecodeError> {
    let mut reader = Reader::new(row);
    expect_version(&mut reader, "applied row")?;
    let applied = read_id(&mut reader)?;
    let set_at = read_id(&mut reader)?;
    let membership = membership_from_bytes(reader.rest())?;
    Ok((applied, StoredMembership::new(set_at.map(log_id_to_raft), membership)))
}

/// Reads a group's applied row; nothing for a group without one.
pub(crate) fn read_applied(
    store: &dyn StateStore,
    group: GroupId,
) -> Result<(Option<LogId>, StoredMembership), GroupError> {
    let Some(row) = store.get(group, KeyKind::Applied, b"")? else {
        return Ok((None, StoredMembership::default()));
    };
    Ok(decode_applied(&row)?)
}

/// openraft with our types.
pub type Raft = openraft::Raft<TypeConfig, StateMachine>;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use fleetline_log::memory::MemLog;

    use super::*;
    use crate::command::Command;
    use crate::kit::{TestMachine, state_machine};
    use crate::types::Membership;

    /// A round ends when it is large, not only when openraft has no more; none is empty, all is applied.
    #[tokio::test]
    async fn rounds_are_bounded_by_bytes() {
        let machine = TestMachine::default();
        let mut state = state_machine(Arc::new(MemLog::new()), machine.clone());
        let body = Bytes::from(vec![7; ROUND_BYTES_MAX / 4]);
        let command = |bytes: Bytes| EntryPayload::Normal(Command { head: Bytes::new(), body: bytes });
        let large = (1..=9).map(|index| (index, command(body.clone())));
        let small = (10..=12).map(|index| (index, command(Bytes::from_static(b"x"))));
        let entries = large.chain(small).map(|(index, payload)| {
            Ok((Entry { log_id: log_id_to_raft(LogId::new(1, index)), payload }, None))
        });
        state.apply(futures::stream::iter(entries)).await.unwrap();
        let ends: Vec<u64> = machine.rounds.lock().iter().map(|id| id.index.0).collect();
        assert_eq!(ends, [4, 8, 12]);
    }

    #[tokio::test]
    async fn a_round_ends_when_the_next_entry_has_to_be_read() {
        let machine = TestMachine::default();
        let mut state = state_machine(Arc::new(MemLog::new()), machine.clone());
        let entries = futures::stream::iter(1..=5).then(|index| async move {
            if index == 3 {
                tokio::task::yield_now().await;
            }
            Ok((Entry { log_id: log_id_to_raft(LogId::new(1, index)), payload: EntryPayload::Blank }, None))
        });
        state.apply(Box::pin(entries)).await.unwrap();
        assert_eq!(*machine.rounds.lock(), [LogId::new(1, 2), LogId::new(1, 5)]);
    }

    /// The applied row comes back as it was written, with and without ids.
    #[test]
    fn applied_row_round_trip() {
        let membership = Membership::new_with_defaults(vec![BTreeSet::from([1, 2, 3])], BTreeSet::from([4]));
        for id in [None, Some(LogId::new(4, 99))] {
            let stored = StoredMembership::new(id.map(log_id_to_raft), membership.clone());
            let row = encode_applied(id, &stored);
            assert_eq!(decode_applied(&row).unwrap(), (id, stored));
        }
    }
}
