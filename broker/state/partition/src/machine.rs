//! The state machine of a partition's group: stored commands in, stored replies out.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fleetline_batch::BatchHeader;
use fleetline_codec::DecodeError;
use fleetline_devices::{
    Commit, CommitReply, DeviceCommand, DeviceHead, DeviceState, GuardedAppend, OUTBOX_PRODUCER, Once,
    twin_history,
};
use fleetline_raft_group::{Command, Machine, MachineError, Reply, Spare};
use fleetline_runs::{RunCommit, RunState};
use fleetline_state::{KeyKind, StateBatch, StateError, StateStore};
use fleetline_streams::{Head, StreamCommand, StreamError, StreamLimits, StreamReply, StreamState};
use fleetline_types::{Feature, Gaps, GroupId, LogId, LogIndex, Offset, PartitionId, mutant};
use tokio::sync::watch;

use crate::document_quota::{Documents, Quota, Upkeep};
use crate::feature_level::Levels;
use crate::published::{Effects, Published};
use crate::recent_batches::Recent;
use crate::replica_digest::Marks;
use crate::salvage::{Contents, Loss};
use crate::{backlogs, guarded_append, salvage, topics, workflow_runs};

/// Hands a group's commands to `broker/state/streams` and `broker/state/devices`, and publishes the ends of the
/// stream that readers may see: those of a whole round.
pub struct PartitionMachine {
    partition: PartitionId,
    partitions: u32,
    limits: StreamLimits,
    levels: Levels,
    store: Arc<dyn StateStore>,
    state: Option<(StreamState, DeviceState)>,
    runs: RunState,
    /// Of a partition of topics; loaded by the first entry that needs it.
    quota: Option<Quota>,
    /// The number of documents that belong to MQTT backlogs. It is 0 in a partition of topics, whose quota has that number.
    backlog_documents: u64,
    head: watch::Sender<Head>,
    gaps: watch::Sender<Gaps>,
    devices: watch::Sender<DeviceHead>,
    effects: Arc<Effects>,
    /// By entries that aren't published yet.
    groups_changed: bool,
    group_changes: Arc<AtomicU64>,
    /// A mark that isn't published yet.
    marked: bool,
    marks: Arc<Marks>,
    recent: Arc<Recent>,
    loss: Loss,
    /// The level that the partition has at least once a change is lost.
    level_after_loss: u32,
    contents: Contents,
    /// The last device command was conditional.
    was_conditional: bool,
}

impl PartitionMachine {
    /// A machine for `partition` of a hub with `partitions` whose rows are in `store`, and what it
    /// will publish.
    pub fn new(
        partition: PartitionId,
        partitions: u32,
        limits: StreamLimits,
        store: Arc<dyn StateStore>,
    ) -> (PartitionMachine, Published) {
        let (head, head_receiver) = watch::channel(Head::default());
        let (gaps, gaps_receiver) = watch::channel(Gaps::default());
        let (devices, devices_receiver) = watch::channel(DeviceHead::default());
        let effects = Arc::new(Effects::default());
        let group_changes = Arc::new(AtomicU64::new(0));
        let marks = Arc::<Marks>::default();
        let recent = Arc::<Recent>::default();
        let published = Published {
            head: head_receiver,
            gaps: gaps_receiver,
            devices: devices_receiver,
            effects: effects.clone(),
            group_changes: group_changes.clone(),
            marks: marks.clone(),
            recent: recent.clone(),
        };
        let machine = PartitionMachine {
            partition,
            partitions,
            limits,
            levels: Levels::default(),
            runs: RunState::new(store.clone(), partition),
            store,
            state: None,
            quota: None,
            backlog_documents: 0,
            head,
            gaps,
            devices,
            effects,
            groups_changed: false,
            group_changes,
            marked: false,
            marks,
            recent,
            loss: Loss::Nothing,
            level_after_loss: 1,
            contents: Contents::default(),
            was_conditional: false,
        };
        (machine, published)
    }

    /// The same machine with other levels than those of this release, for tests of what rises.
    pub fn with_levels(self, levels: Levels) -> PartitionMachine {
        PartitionMachine { levels, ..self }
    }

    pub(crate) fn with_level_after_loss(self, level_after_loss: u32) -> PartitionMachine {
        PartitionMachine { level_after_loss, ..self }
    }

    /// Applies the limits of the partition's level to both states.
    fn follow_level(&mut self) -> Result<(), DecodeError> {
        let levels = self.levels;
        let limits = self.limits;
        let partition = self.partition;
        let backlog_documents = self.backlog_documents;
        let (streams, devices) = self.state();
        let level = streams.level();
        known(&levels, level)?;
        streams.set_limits((levels.stream)(limits, level));
        devices.set_level(level);
        let mut device_limits = topics::limits_of(partition, level, (levels.devices)(level));
        device_limits.documents_max = device_limits.documents_max.saturating_add(backlog_documents);
        devices.set_limits(device_limits);
        Ok(())
    }

    /// Applies the limits again, with room for the documents that backlogs have.
    fn follow_backlogs(&mut self, quota: Option<&mut Quota>) -> Result<(), StateError> {
        let documents = backlogs::usage(&self.state().1)?.documents;
        if let Some(quota) = quota {
            quota.backlog_documents = documents;
        } else if self.partition.number_of_topics().is_none() {
            self.backlog_documents = documents;
        }
        let kind = KeyKind::StreamHead as u8;
        self.follow_level().map_err(|error| StateError::Malformed { kind, reason: error.to_string() })?;
        Ok(())
    }

    fn state(&mut self) -> &mut (StreamState, DeviceState) {
        self.state.as_mut().expect("invariant: a group loads its machine before it applies")
    }

    /// The counters of a partition of topics whose level has them.
    fn take_quota(&mut self) -> Result<Option<Quota>, StateError> {
        let partition = self.partition;
        if partition.number_of_topics().is_none()
            || !Feature::TopicQuotas.is_enabled_at(self.state().0.level())
        {
            return Ok(None);
        }
        self.quota.take().map_or_else(|| Quota::load(partition, &self.state().1), Ok).map(Some)
    }

    /// Raises the level, in case a recovery has skipped the entry that raised it. The control group may have lost its level
    /// too. But a leader proposes an entry only at a sufficient level, so the partition had the level that `command` needs.
    fn restore_level(
        &mut self,
        id: LogId,
        command: &Command,
        out: &mut StateBatch,
    ) -> Result<(), MachineError> {
        let Command { head, body } = command;
        let needed = if RunCommit::is_head(head) {
            Feature::Workflows.level()
        } else if Upkeep::is_head(head) {
            Feature::TopicQuotas.level()
        } else if DeviceCommand::is_head(head) {
            DeviceCommand::decode_entry(head, body).map_or(1, |decoded| decoded.level())
        } else if Commit::is_head(head) {
            Commit::decode_entry(head, body).map_or(1, |commit| commit.changes.level())
        } else {
            1
        };
        // The additions of level 2 are applied at any level.
        let to = self.level_after_loss.max(if Feature::Fleet.is_enabled_at(needed) { needed } else { 1 });
        if to > self.state().0.level() {
            let raise =
                Command { head: StreamCommand::RaiseLevel { to }.encode(), body: bytes::Bytes::new() };
            self.apply_stream(id, &raise, out)?;
        }
        Ok(())
    }

    fn apply_entry(
        &mut self,
        id: LogId,
        command: &Command,
        quota: Option<&mut Quota>,
        out: &mut StateBatch,
    ) -> Result<Reply, MachineError> {
        let unknown = |reason: String| MachineError::UnknownEntry { id, reason };
        let follows_loss = self.loss != Loss::Nothing;
        match &command.head {
            head if DeviceCommand::is_head(head) => {
                let decoded = DeviceCommand::decode_entry(head, &command.body)
                    .map_err(|error| unknown(error.to_string()))?;
                self.was_conditional = decoded.op.as_ref().is_some_and(fleetline_devices::is_conditional);
                let mut documents = Documents { devices: &mut self.state().1, id, out };
                let of_backlogs = backlogs::names(&decoded);
                let reply = if of_backlogs.is_empty() {
                    topics::change(&mut documents, quota, &decoded)?
                } else {
                    let reply = backlogs::apply(&mut documents, &decoded, &of_backlogs)?;
                    self.follow_backlogs(quota)?;
                    reply
                };
                Ok(Reply(prost::Message::encode_to_vec(&reply).into()))
            }
            head if Commit::is_head(head) => self.apply_commit(id, command, quota, out),
            head if Once::is_head(head) => {
                let (streams, devices) = self.state();
                let mut documents = Documents { devices, id, out };
                let reply = topics::publish_once(streams, &mut documents, quota, command, follows_loss)?;
                if reply.error.is_some() {
                    devices.note_dropped("a message to an MQTT topic");
                }
                Ok(Reply(prost::Message::encode_to_vec(&reply).into()))
            }
            head if GuardedAppend::is_head(head) => {
                let partition = self.partition;
                let (streams, devices) = self.state();
                let mut documents = Documents { devices, id, out };
                let reply =
                    guarded_append::apply(partition, streams, &mut documents, quota, command, follows_loss)?;
                Ok(Reply(prost::Message::encode_to_vec(&reply).into()))
            }
            head if RunCommit::is_head(head) => {
                let (streams, devices) =
                    self.state.as_mut().expect("invariant: a group loads its machine before it applies");
                let mut documents = Documents { devices, id, out };
                let reply = workflow_runs::apply(&mut self.runs, streams, &mut documents, quota, command)?;
                if reply.refusal.is_some() {
                    devices.note_dropped("the workflow runs");
                }
                Ok(Reply(prost::Message::encode_to_vec(&reply).into()))
            }
            head if Upkeep::is_head(head) => {
                let upkeep = Upkeep::decode(head).map_err(|error| unknown(error.to_string()))?;
                let quota =
                    quota.ok_or_else(|| unknown("this partition has no retained limits".to_owned()))?;
                quota.upkeep(&mut Documents { devices: &mut self.state().1, id, out }, upkeep)?;
                Ok(Reply(bytes::Bytes::new()))
            }
            _ => {
                let reply = self.apply_stream(id, command, out)?;
                if self.partition.number_of_topics().is_some() {
                    let mut documents = Documents { devices: &mut self.state().1, id, out };
                    topics::retain(&mut documents, quota, &reply, &command.body)?;
                }
                Ok(Reply(reply.encode()))
            }
        }
    }

    /// The checkpoint decides: when it is refused, nothing else is done.
    fn apply_commit(
        &mut self,
        id: LogId,
        command: &Command,
        quota: Option<&mut Quota>,
        out: &mut StateBatch,
    ) -> Result<Reply, MachineError> {
        let unknown =
            |error: &dyn std::fmt::Display| MachineError::UnknownEntry { id, reason: error.to_string() };
        let commit = Commit::decode_entry(&command.head, &command.body).map_err(|error| unknown(&error))?;
        let (streams, devices) = self.state();
        // Below that level, all documents count against the limit of a commit, even retained messages.
        let quota = quota.filter(|_| Feature::DocumentRoom.is_enabled_at(streams.level()));
        let first = Offset(commit.first);
        let next = Offset(commit.next);
        let stream = if commit.forget {
            streams.forget_checkpoint(&commit.group, commit.epoch, out)
        } else {
            streams.commit_checkpoint(&commit.group, commit.epoch, first, next, out)
        };
        let changes = match stream {
            StreamReply::Refused(_) if !mutant("a refused commit changes devices all the same") => {
                devices.note_dropped(format_args!("consumer group {:?}", commit.group));
                None
            }
            _ => Some(topics::change(&mut Documents { devices, id, out }, quota, &commit.command())?),
        };
        let reply = CommitReply { stream: stream.encode(), changes };
        Ok(Reply(prost::Message::encode_to_vec(&reply).into()))
    }

    fn apply_stream(
        &mut self,
        id: LogId,
        command: &Command,
        out: &mut StateBatch,
    ) -> Result<StreamReply, MachineError> {
        let unknown =
            |error: &dyn std::fmt::Display| MachineError::UnknownEntry { id, reason: error.to_string() };
        let decoded = StreamCommand::decode(&command.head).map_err(|error| unknown(&error))?;
        if let StreamCommand::RaiseLevel { to } = decoded {
            known(&self.levels, to).map_err(|error| unknown(&error))?;
            let before = self.state().0.level();
            let reply =
                self.state().0.apply(id, &decoded, &command.body, out).map_err(|error| unknown(&error))?;
            self.follow_level().map_err(|error| unknown(&error))?;
            if !Feature::Fleet.is_enabled_at(before)
                && Feature::Fleet.is_enabled_at(to)
                && self.partition.number_of_topics().is_none()
            {
                self.state().1.reindex(0, out)?;
            }
            return Ok(reply);
        }
        self.marked |= matches!(decoded, StreamCommand::Mark);
        self.groups_changed |= matches!(
            decoded,
            StreamCommand::GroupJoin { .. }
                | StreamCommand::GroupRelease { .. }
                | StreamCommand::GroupRemove { .. }
        );
        let state = self.state.as_mut().expect("invariant: a group loads its machine before it applies");
        if let Some(reply) =
            salvage::apply(state, self.loss, &mut self.contents, id, &decoded, &command.body)?
        {
            return Ok(reply);
        }
        let (streams, devices) = self.state();
        let header = match decoded {
            StreamCommand::Append { .. } => BatchHeader::parse(&command.body).ok(),
            _ => None,
        };
        let Some(header) = header else {
            return streams.apply(id, &decoded, &command.body, out).map_err(|error| unknown(&error));
        };
        if !devices.batch_passes(header.fence, &command.body)? {
            let current = u64::from(devices.head().fence);
            let given = u64::from(header.fence);
            return Ok(StreamReply::Refused(StreamError::Fenced {
                what: "a device".to_owned(),
                current,
                given,
            }));
        }
        if header.producer.id.0 != OUTBOX_PRODUCER {
            return streams.apply(id, &decoded, &command.body, out).map_err(|error| unknown(&error));
        }
        let first = header.producer.first_sequence;
        let count = u64::from(header.count);
        if devices.outbox_fits(first, count).is_err() {
            let expected = devices.head().outbox_done;
            return Ok(StreamReply::Refused(StreamError::OutOfSequence { expected, given: first }));
        }
        let reply = streams.append_unnumbered(id, &decoded, &header, command.body.len() as u32);
        debug_assert!(
            matches!(reply, StreamReply::Appended { duplicate: false, .. }),
            "invariant: the next events of the outbox become new records"
        );
        if matches!(reply, StreamReply::Appended { .. })
            && devices.outbox_appended(first, count, out).is_err()
        {
            unreachable!("invariant: what fits the outbox leaves it");
        }
        Ok(reply)
    }
}

/// Refuses a level of a later release.
fn known(levels: &Levels, level: u32) -> Result<(), DecodeError> {
    if level > levels.newest {
        Err(DecodeError::UnknownVersion { what: "feature level", found: level, highest: levels.newest })
    } else {
        Ok(())
    }
}

impl Machine for PartitionMachine {
    fn load(&mut self, store: &dyn StateStore) -> Result<(), MachineError> {
        let streams = StreamState::load(store, self.partition, self.partitions, self.limits)?;
        let devices = DeviceState::load(self.store.clone(), self.partition)?;
        self.gaps.send_replace(streams.gaps().clone());
        self.state = Some((streams, devices));
        self.runs.published();
        self.quota = None;
        self.groups_changed = true;
        self.recent.forget();
        self.follow_backlogs(None)?;
        Ok(())
    }

    fn apply(&mut self, id: LogId, command: &Command, out: &mut StateBatch) -> Result<Reply, MachineError> {
        if self.loss == Loss::Changes {
            self.restore_level(id, command, out)?;
        }
        let mut quota = self.take_quota()?;
        let (streams, devices) = self.state();
        let before = streams.head();
        twin_history::set_stream(devices, before.start, before.next);
        let reply = self.apply_entry(id, command, quota.as_mut(), out)?;
        let (streams, devices) = self.state();
        if streams.head().start != before.start {
            twin_history::trim(devices, streams.head().start, out)?;
        }
        if let Some(quota) = &mut quota {
            quota.store(&mut Documents { devices: &mut self.state().1, id, out })?;
        }
        self.quota = quota;
        Ok(reply)
    }

    fn ends_round(&self, command: &Command) -> bool {
        StreamCommand::is_mark(&command.head)
    }

    fn entries_lost(&mut self, lost: Range<LogIndex>) {
        self.loss = Loss::Changes;
        self.state().0.entries_lost();
        self.state().1.entries_lost(lost);
    }

    fn batches_lost(&mut self, lost: Range<LogIndex>) {
        self.loss = self.loss.max(Loss::Batches);
        self.state().0.entries_lost();
        self.state().1.batches_lost(lost);
    }

    fn spare(&self, command: &Command) -> Spare {
        match &command.head {
            head if StreamCommand::is_append(head) || Once::is_head(head) || GuardedAppend::is_head(head) => {
                Spare::None
            }
            // The log keeps the same records until the step is flushed.
            head if StreamCommand::is_compact(head) && !command.body.is_empty() => Spare::None,
            head if DeviceCommand::is_head(head) && self.was_conditional => Spare::Durable,
            // The commits of runs are numbered, so each depends on all earlier commits.
            head if RunCommit::is_head(head) => Spare::Durable,
            _ => Spare::Buffered,
        }
    }

    fn end_of_round(&mut self, out: &mut StateBatch) -> Result<(), MachineError> {
        let recent = self.recent.clone();
        // Before the rows are stored, because a recovery that is repeated doesn't apply these entries again.
        for (doubt, subject) in self.state().1.take_doubts() {
            tracing::warn!(partition = %self.partition, "check {subject}: {doubt}");
        }
        let (streams, devices) = self.state();
        // Readers never read beyond the head, which is published only once the round is stored.
        recent.add(streams.stored_in_round().iter().copied());
        streams.end_of_round(out);
        devices.end_of_round(out);
        Ok(())
    }

    fn published(&mut self, id: LogId) {
        self.runs.published();
        if std::mem::take(&mut self.marked) {
            match self.store.snapshot(GroupId::of_partition(self.partition)) {
                Ok(rows) => self.marks.keep(id, rows),
                Err(error) => {
                    tracing::warn!(partition = %self.partition, %error, "could not take a view of the rows for replica comparison")
                }
            }
        }
        if std::mem::take(&mut self.groups_changed) {
            self.group_changes.fetch_add(1, Ordering::AcqRel);
        }
        let (streams, devices) = self.state();
        debug_assert!(streams.stored_in_round().is_empty(), "invariant: readers see only whole rounds");
        let head = streams.head();
        let gaps = streams.gaps().clone();
        let devices_head = devices.head();
        let discards = devices.take_discards();
        let effects = devices.published();
        if *self.gaps.borrow() != gaps {
            self.gaps.send_replace(gaps);
        }
        self.head.send_if_modified(|seen| std::mem::replace(seen, head) != head);
        self.devices.send_if_modified(|seen| std::mem::replace(seen, devices_head) != devices_head);
        self.effects.put(effects);
        self.effects.put_discards(discards);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use fleetline_state::memory::MemState;
    use fleetline_types::{MemberId, TimestampMs};

    use super::*;
    use crate::consumer_groups::joining;

    /// Functions and workflows commit their results together with a checkpoint.
    #[test]
    fn a_commit_beyond_lost_records_is_kept() {
        let store = Arc::new(MemState::new());
        let mut machine = PartitionMachine::new(PartitionId(0), 1, StreamLimits::default(), store.clone()).0;
        machine.load(store.as_ref()).unwrap();
        let claim = StreamCommand::Claim { group: "g".into(), member: MemberId(1), epoch: 1 };
        let claim = Command { head: claim.encode(), body: bytes::Bytes::new() };
        machine.apply(LogId::new(1, 1), &claim, &mut StateBatch::default()).unwrap();
        let is_accepted = |machine: &mut PartitionMachine| {
            machine.state().0.check_commit("g", 1, Offset(0), Offset(2)).is_ok()
        };
        assert!(!is_accepted(&mut machine));
        machine.batches_lost(LogIndex(2)..LogIndex(3));
        assert!(is_accepted(&mut machine));
    }

    /// Those who know the consumer groups are told when one may have changed, and not by each entry.
    #[test]
    fn changes_of_consumer_groups_are_reported() {
        let store = Arc::new(MemState::new());
        let (mut machine, published) =
            PartitionMachine::new(PartitionId(0), 1, StreamLimits::default(), store.clone());
        machine.load(store.as_ref()).unwrap();
        let mut index = 0;
        let mut changes = |command: StreamCommand| {
            index += 1;
            let id = LogId::new(1, index);
            let mut out = StateBatch::default();
            let command = Command { head: command.encode(), body: bytes::Bytes::new() };
            machine.apply(id, &command, &mut out).unwrap();
            machine.end_of_round(&mut out).unwrap();
            store.write(out).unwrap();
            machine.published(id);
            published.group_changes.load(Ordering::Acquire)
        };
        let joined = changes(joining("g", None, "c", Duration::from_secs(10)));
        let claim = StreamCommand::Claim { group: "g".into(), member: MemberId(1), epoch: 1 };
        assert_eq!(
            (changes(claim), changes(StreamCommand::Append { time: TimestampMs(1) })),
            (joined, joined)
        );
        assert_eq!(
            changes(StreamCommand::GroupRemove { group: "g".into(), members: vec![MemberId(1)] }),
            joined + 1
        );
    }
}
