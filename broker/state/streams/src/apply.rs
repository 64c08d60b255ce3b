//! Applies stream commands one at a time. A command and the state produce new state, rows and a reply.

use std::ops::Range;

use bytes::Bytes;
use fleetline_batch::{BatchError, BatchHeader, Producer};
use fleetline_codec::DecodeError;
use fleetline_state::{KeyKind, StateBatch};
use fleetline_types::streams::group_partitions;
use fleetline_types::{
    Feature, LogId, LogIndex, MemberId, Offset, PartitionId, TimestampMs, mutant, situation,
};

use crate::command::StreamCommand;
use crate::compacted::{CompactStep, RowChanges};
use crate::consumer_group::{ConsumerGroup, Member};
use crate::error::StreamError;
use crate::gap_row;
use crate::group_capacity::{no_room_for, share_room};
use crate::producer::{StoredOnce, Verdict};
use crate::reply::{Claimed, StreamReply};
use crate::state::{CheckpointRow, StreamState, encode_checkpoint};
use crate::stream_index::BatchPlace;

impl StreamState {
    /// Applies one command. `body` is the batch of an append, or the changes of a compaction. Rows that aren't written once per
    /// round go to `out`. A command that can't be done is answered by a refusal and changes nothing.
    ///
    /// # Errors
    /// When the batch is of a later version than this release knows. The replica must stop: a newer
    /// one beside it stores the batch, so a refusal here would give all later records other offsets.
    pub fn apply(
        &mut self,
        id: LogId,
        command: &StreamCommand,
        body: &Bytes,
        out: &mut StateBatch,
    ) -> Result<StreamReply, DecodeError> {
        if let Err(error) = command.check() {
            return Ok(StreamReply::Refused(error));
        }
        let (before, level, rows) = (self.head, self.level, out.ops.len());
        let reply = match command {
            StreamCommand::Append { time } => match BatchHeader::parse(body) {
                Ok(header) => self.append(id.index, *time, &header, body.len() as u32),
                Err(BatchError::Decode(error)) if error.is_newer_format() => return Err(error),
                // The leader has checked the batch: this was never proposed by one.
                Err(error) => Err(StreamError::Invalid(error.to_string())),
            },
            StreamCommand::GroupJoin { group, member, client_name, session_timeout_ms } => {
                let info =
                    Member { client_name: client_name.clone(), session_timeout_ms: *session_timeout_ms };
                self.group_join(id.index, group, *member, info, out)
            }
            StreamCommand::GroupRelease { group, member, released } => {
                let partitions = self.partitions_of(group);
                self.with_group(group, out, |state| {
                    state.release(*member, released, partitions)?;
                    Ok(StreamReply::Assigned(state.assignment(*member)?))
                })
            }
            StreamCommand::GroupRemove { group, members } => {
                let partitions = self.partitions_of(group);
                self.with_group(group, out, |state| {
                    state.remove(members, partitions);
                    Ok(StreamReply::Done)
                })
            }
            StreamCommand::Claim { group, member, epoch } => self.claim(group, *member, *epoch, out),
            StreamCommand::Checkpoint { group, epoch, next } => self.checkpoint(group, *epoch, *next, out),
            StreamCommand::Trim { expected_start, first_kept, first_kept_entry, freed_bytes } => {
                self.trim(*expected_start, *first_kept, *first_kept_entry, *freed_bytes)
            }
            StreamCommand::RaiseLevel { to } => self.raise_level(*to),
            StreamCommand::Mark => Ok(StreamReply::Done),
            StreamCommand::Compact(step) => self.compact(id.index, step, body, out),
            StreamCommand::StartAt { first } => self.start_at(*first, out),
        };
        debug_assert!(
            reply.is_ok() || (self.head, self.level, out.ops.len()) == (before, level, rows),
            "invariant: a refused command changes nothing"
        );
        debug_assert!(
            self.head.start >= before.start
                && self.head.log_start() >= before.log_start()
                && self.head.next >= before.next,
            "invariant: the ends of a stream never go back"
        );
        debug_assert!(
            self.head.log_start() <= self.head.next || before.log_start() > before.next,
            "invariant: the start of a stream doesn't pass its end"
        );
        debug_assert!(
            self.head.next == before.next
                || matches!(reply, Ok(StreamReply::Appended { duplicate: false, .. })),
            "invariant: only a new batch takes offsets"
        );
        debug_assert!(self.level >= level, "invariant: the feature level never goes back");
        debug_assert!(
            self.round.head || (self.head, self.level) == (before, level),
            "invariant: the round stores a changed head"
        );
        Ok(reply.unwrap_or_else(StreamReply::Refused))
    }

    /// Stores a batch whose order its caller has checked already, whatever its producer: the outbox of
    /// the partition's devices.
    pub fn append_unnumbered(
        &mut self,
        id: LogId,
        command: &StreamCommand,
        header: &BatchHeader,
        bytes: u32,
    ) -> StreamReply {
        let StreamCommand::Append { time } = command else {
            return StreamReply::Refused(StreamError::Invalid("not an append".to_owned()));
        };
        let mut header = *header;
        header.producer = Producer::default();
        self.append(id.index, *time, &header, bytes).unwrap_or_else(StreamReply::Refused)
    }

    /// Notes that a recovery skips lost entries. Checkpoints may pass the end of the stream from now on, so that the changes
    /// which were committed with them are kept. The recovery moves the checkpoints back afterwards.
    pub fn entries_lost(&mut self) {
        self.follows_loss = true;
    }

    /// Stores a batch during a recovery that has skipped lost entries. They may have held earlier batches of its producer, so
    /// a gap in the sequence is no reason to refuse it. A batch that is stored already is still recognized.
    pub fn append_after_loss(
        &mut self,
        id: LogId,
        time: TimestampMs,
        header: &BatchHeader,
        bytes: u32,
    ) -> StreamReply {
        match self.append(id.index, time, header, bytes) {
            Err(StreamError::OutOfSequence { expected, given }) => {
                let mut header = *header;
                // `given` lacks the flag `Producer::RESUME`.
                header.producer.first_sequence = given;
                // A batch that fills an earlier gap must not move the sequence back.
                if given < expected {
                    header.producer = Producer::default();
                }
                self.store_batch(id.index, time, &header, bytes)
            }
            reply => reply.unwrap_or_else(StreamReply::Refused),
        }
    }

    /// Stores the checkpoint of a commit: for the records from `first` to before `next`. Unlike a plain
    /// checkpoint it is refused when `first` isn't the stored one, so that what is committed with it
    /// happens once for each record, and for all of them. Only what retention took may be left out: records
    /// from the checkpoint to before the stream's start.
    pub fn commit_checkpoint(
        &mut self,
        group: &str,
        epoch: u64,
        first: Offset,
        next: Offset,
        out: &mut StateBatch,
    ) -> StreamReply {
        self.check_commit(group, epoch, first, next)
            .and_then(|()| self.checkpoint(group, epoch, next, out))
            .unwrap_or_else(StreamReply::Refused)
    }

    /// Checks the checkpoint of a commit without storing it.
    ///
    /// # Errors
    /// The refusal that [`StreamState::commit_checkpoint`] would return.
    pub fn check_commit(
        &self,
        group: &str,
        epoch: u64,
        first: Offset,
        next: Offset,
    ) -> Result<(), StreamError> {
        StreamCommand::Checkpoint { group: group.to_owned(), epoch, next }.check()?;
        // Of another owner's commit, the epoch is what is wrong.
        let own = self.checkpoints.get(group).filter(|row| row.epoch == epoch);
        match own.and_then(|row| row.next) {
            Some(done) if !self.follows(done, first) && !mutant("records may be committed again") => {
                situation("results come for records that are done");
                Err(StreamError::OutOfSequence { expected: done.0, given: first.0 })
            }
            _ => self.movable_checkpoint(group, epoch, next).map(drop),
        }
    }

    /// Deletes the checkpoint of a group that no longer reads this partition. Requires the epoch of the last claim,
    /// so that a newer owner keeps its checkpoint. Deleting a missing checkpoint succeeds.
    pub fn forget_checkpoint(&mut self, group: &str, epoch: u64, out: &mut StateBatch) -> StreamReply {
        match self.checkpoints.get(group) {
            Some(row) if row.epoch != epoch => {
                return StreamReply::Refused(fenced(group, row.epoch, epoch));
            }
            Some(_) => {
                self.checkpoints.remove(group);
                out.delete(self.group, KeyKind::Checkpoint, group.as_bytes().to_vec());
            }
            None => {}
        }
        StreamReply::Done
    }

    /// Whether no retained record lies between a checkpoint and what is committed next.
    fn follows(&self, done: Offset, first: Offset) -> bool {
        done <= first && self.gaps.count(done.max(self.head.start)..first) == 0
    }

    fn append(
        &mut self,
        entry: LogIndex,
        time: TimestampMs,
        header: &BatchHeader,
        bytes: u32,
    ) -> Result<StreamReply, StreamError> {
        let mut header = *header;
        let resumes = Feature::KafkaExtensions.is_enabled_at(self.level)
            && header.producer.first_sequence & Producer::RESUME != 0;
        if resumes {
            header.producer.first_sequence &= !Producer::RESUME;
        }
        if (!resumes || self.producers.knows(header.producer.id))
            && let Verdict::Again(stored) = self.producers.check_sequence(header.producer, header.count)?
        {
            let base_offset = stored.base_offset;
            let enqueued = stored.time;
            return Ok(StreamReply::Appended { base_offset, enqueued, duplicate: true });
        }
        Ok(self.store_batch(entry, time, &header, bytes))
    }

    fn store_batch(
        &mut self,
        entry: LogIndex,
        time: TimestampMs,
        header: &BatchHeader,
        bytes: u32,
    ) -> StreamReply {
        let last = if mutant("time may go back in the stream") { time } else { self.head.last_enqueued };
        if time < last {
            situation("a leader's clock is behind the stream");
        }
        let enqueued = time.max(last);
        let base_offset = self.gaps.skip(self.head.next);
        let count = header.count;
        self.note_batch(BatchPlace { base_offset, count, entry, bytes, time: enqueued });
        let stored = StoredOnce {
            first_sequence: header.producer.first_sequence,
            count: header.count,
            base_offset,
            time: enqueued,
        };
        let forgotten = self.producers.stored(header.producer, stored, entry, &self.limits);
        self.round.producers.extend(forgotten);
        if header.producer.id.0 != 0 {
            self.round.producers.insert(header.producer.id);
        }
        StreamReply::Appended { base_offset, enqueued, duplicate: false }
    }

    fn group_join(
        &mut self,
        at: LogIndex,
        group: &str,
        member: Option<MemberId>,
        info: Member,
        out: &mut StateBatch,
    ) -> Result<StreamReply, StreamError> {
        if !self.groups.contains_key(group) {
            self.make_room_for_group(group, out)?;
            self.groups.insert(group.to_owned(), ConsumerGroup::new(at));
        }
        let partitions = self.partitions_of(group);
        let limits = self.limits;
        self.with_group(group, out, |state| {
            let id = state.join(at, member, info, partitions, &limits)?;
            Ok(StreamReply::Assigned(state.assignment(id)?))
        })
    }

    /// The partitions that a consumer group shares among its members.
    ///
    /// A group of a named stream has their number in its name. So a replica needs nothing but its own log to apply entries.
    fn partitions_of(&self, group: &str) -> Range<u32> {
        let Some(number) = self.group.partition().and_then(PartitionId::stream_number) else {
            return 0..self.partitions;
        };
        let first = PartitionId::of_stream(number, 0).0;
        first..first + group_partitions(group).unwrap_or(0)
    }

    /// Beyond the limit, the first group without members (by name) is forgotten.
    fn make_room_for_group(&mut self, new: &str, out: &mut StateBatch) -> Result<(), StreamError> {
        let mut others = self.groups.iter().filter(|(name, _)| share_room(self.level, name, new));
        if others.clone().count() < self.limits.groups_max {
            return Ok(());
        }
        let empty = others.find(|(_, group)| group.members().next().is_none());
        let name = empty.map(|(name, _)| name.clone()).ok_or_else(|| {
            StreamError::Limit(format!(
                "a partition coordinates at most {} consumer groups",
                self.limits.groups_max
            ))
        })?;
        self.groups.remove(&name);
        out.delete(self.group, KeyKind::ConsumerGroup, name.into_bytes());
        Ok(())
    }

    /// Changes a consumer group and writes its row if it did change.
    fn with_group(
        &mut self,
        name: &str,
        out: &mut StateBatch,
        change: impl FnOnce(&mut ConsumerGroup) -> Result<StreamReply, StreamError>,
    ) -> Result<StreamReply, StreamError> {
        let group = self
            .groups
            .get_mut(name)
            .ok_or_else(|| StreamError::NotFound(format!("consumer group {name}")))?;
        let before = group.clone();
        let reply = change(group);
        debug_assert!(
            matches!(group.generation().checked_sub(before.generation()), Some(0 | 1)),
            "invariant: an entry adds at most one generation, and removes none"
        );
        if *group != before {
            out.put(self.group, KeyKind::ConsumerGroup, name.as_bytes().to_vec(), group.encode());
        }
        reply
    }

    fn claim(
        &mut self,
        group: &str,
        member: MemberId,
        epoch: u64,
        out: &mut StateBatch,
    ) -> Result<StreamReply, StreamError> {
        let known = self.checkpoints.get(group).copied();
        let others = self.checkpoints.keys().filter(|name| share_room(self.level, name, group));
        if known.is_none() && others.count() >= self.limits.groups_max {
            return Err(no_room_for(group, self.limits.groups_max));
        }
        let row = known.unwrap_or_default();
        let same = known.is_some() && row.epoch == epoch && row.member == member;
        if same {
            situation("a claim comes again");
        }
        if known.is_some() && epoch <= row.epoch && !same && !mutant("a lower epoch may claim") {
            situation("a claim is older than the owner's");
            return Err(fenced(group, row.epoch, epoch));
        }
        let row = CheckpointRow { epoch, member, next: row.next };
        self.put_checkpoint(group, row, out);
        Ok(StreamReply::Claimed(Claimed { epoch, member, next: row.next, end: self.head.next }))
    }

    /// The group's checkpoint, if the owner of `epoch` may move it to `next`.
    fn movable_checkpoint(
        &self,
        group: &str,
        epoch: u64,
        next: Offset,
    ) -> Result<CheckpointRow, StreamError> {
        let row = self.checkpoints.get(group).copied();
        let row = row.ok_or_else(|| StreamError::NotFound(format!("claim of consumer group {group}")))?;
        if epoch != row.epoch && !mutant("an owner that was replaced may store checkpoints") {
            situation("a checkpoint comes of an old epoch");
            return Err(fenced(group, row.epoch, epoch));
        }
        if next > self.gaps.skip(self.head.next) && !self.follows_loss {
            let text = format!("checkpoint {next} is beyond the end of the stream, {}", self.head.next);
            return Err(StreamError::Invalid(text));
        }
        Ok(row)
    }

    fn checkpoint(
        &mut self,
        group: &str,
        epoch: u64,
        next: Offset,
        out: &mut StateBatch,
    ) -> Result<StreamReply, StreamError> {
        let row = self.movable_checkpoint(group, epoch, next)?;
        if row.next.is_none_or(|before| before < next) || mutant("a checkpoint may go back") {
            self.put_checkpoint(group, CheckpointRow { next: Some(next), ..row }, out);
        } else {
            situation("a checkpoint is no further than the last");
        }
        Ok(StreamReply::Done)
    }

    fn put_checkpoint(&mut self, group: &str, row: CheckpointRow, out: &mut StateBatch) {
        self.checkpoints.insert(group.to_owned(), row);
        if !mutant("a checkpoint isn't written") {
            out.put(self.group, KeyKind::Checkpoint, group.as_bytes().to_vec(), encode_checkpoint(&row));
        }
    }

    /// The caller has checked that it knows the level, and sets the limits that belong to it.
    fn raise_level(&mut self, to: u32) -> Result<StreamReply, StreamError> {
        if to < self.level {
            return Err(StreamError::Invalid(format!(
                "the feature level is {} and cannot be lowered",
                self.level
            )));
        }
        self.round.head |= to > self.level;
        self.level = to;
        Ok(StreamReply::Done)
    }

    fn start_at(&mut self, first: Offset, out: &mut StateBatch) -> Result<StreamReply, StreamError> {
        if !Feature::StableOffsets.is_enabled_at(self.level) {
            return Err(StreamError::Invalid(format!(
                "a stream has no gaps at feature level {}",
                self.level
            )));
        }
        if self.head.next == Offset(0) {
            self.gaps = self.gaps.with(Offset(0)..first);
            out.put(self.group, KeyKind::StreamHead, gap_row::KEY.to_vec(), gap_row::encode(&self.gaps));
        }
        Ok(StreamReply::Done)
    }

    /// Index rows below the new start stay until [`crate::StreamQuery::sweep`]: where rows begin
    /// depends on where rounds ended, which differs between replicas.
    fn trim(
        &mut self,
        expected_start: Offset,
        first_kept: Offset,
        first_kept_entry: LogIndex,
        freed_bytes: u64,
    ) -> Result<StreamReply, StreamError> {
        if expected_start != self.head.start {
            situation("a trim comes twice");
            return Err(StreamError::Invalid(format!(
                "stream starts at {}, not {expected_start}",
                self.head.start
            )));
        }
        if self.head.start < self.head.compacted.end {
            return Err(StreamError::Invalid(
                "the stream has been compacted since the trim was planned".to_owned(),
            ));
        }
        let keeps_some = first_kept < self.head.next && freed_bytes < self.head.bytes;
        let empties = Feature::EmptyTrim.is_enabled_at(self.level)
            && first_kept == self.head.next
            && freed_bytes == self.head.bytes;
        if first_kept <= self.head.start || !(keeps_some || empties) {
            let text =
                format!("trim to {first_kept} of a stream from {} to {}", self.head.start, self.head.next);
            return Err(StreamError::Invalid(text));
        }
        self.head.start = first_kept;
        self.head.first_entry = first_kept_entry;
        self.head.bytes -= freed_bytes;
        self.round.head = true;
        Ok(StreamReply::Done)
    }

    fn compact(
        &mut self,
        entry: LogIndex,
        step: &CompactStep,
        body: &[u8],
        out: &mut StateBatch,
    ) -> Result<StreamReply, StreamError> {
        let head = &mut self.head;
        if (step.expected_start, step.expected_entry) != (head.start, head.compacted.entry) {
            return Err(StreamError::Invalid(
                "the stream has changed since its compaction was planned".to_owned(),
            ));
        }
        let leaves_log = step.end > head.log_start();
        let is_valid = Feature::Compaction.is_enabled_at(self.level)
            && (head.start..=head.start.max(step.end)).contains(&step.start)
            && if leaves_log {
                step.end <= head.next && step.freed_bytes <= head.bytes
            } else {
                step.end == head.compacted.end
            };
        if !is_valid {
            let text = format!("compaction to {} of a stream from {} to {}", step.end, head.start, head.next);
            return Err(StreamError::Invalid(text));
        }
        let changes = RowChanges::decode(body).map_err(|error| StreamError::Invalid(error.to_string()))?;
        if leaves_log {
            head.first_entry = step.first_entry;
            head.bytes -= step.freed_bytes;
        }
        head.start = step.start;
        let summary = &mut head.compacted;
        (summary.end, summary.swept, summary.clock_ms, summary.entry) =
            (step.end, step.swept, step.clock_ms, entry);
        changes.store(self.group, summary, out);
        self.round.head = true;
        Ok(StreamReply::Done)
    }
}

fn fenced(group: &str, current: u64, given: u64) -> StreamError {
    StreamError::Fenced { what: format!("owner in consumer group {group}"), current, given }
}
