//! An in-memory partition: the real state machine, with a single replica that never lags.
//!
//! Each command is applied and committed at once, in its own round, on the caller's thread.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_batch::BatchHeader;
use fleetline_devices::{
    Commit, CommitReply, DeviceCommand, DeviceLimits, DeviceQuery, DeviceReply, Effect, GuardedAppend, Once,
};
use fleetline_partition::{
    Levels, PartitionMachine, Published, Survivors, guarded_entry, read_compacted, run_entry, run_result,
    start_after_deletion, stream_error,
};
use fleetline_raft_group::{Command, Machine};
use fleetline_runs::{Committed, Question, RunAnswer, RunCommit, RunQuery};
use fleetline_state::memory::MemState;
use fleetline_state::{KeyKind, StateBatch, StateError, StateStore};
use fleetline_streams::{Head, StreamCommand, StreamLimits, StreamQuery, StreamReply};
use fleetline_types::{FEATURE_LEVEL, Gaps, GroupId, LogId, LogIndex, Offset, PartitionId, TimestampMs};
use futures::FutureExt;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::restore::PartitionBackup;
use crate::stream::{Appended, HubError, ReadReply, StoredBatch};

/// A partition.
pub(super) struct Partition {
    pub(super) id: PartitionId,
    store: Arc<MemState>,
    published: Published,
    log: Mutex<Log>,
    steps: watch::Sender<u64>,
}

struct Log {
    machine: PartitionMachine,
    /// The last entry.
    index: u64,
    /// The bodies of the log entries, including batches.
    bodies: BTreeMap<LogIndex, Bytes>,
    /// The records that reads report as lost to damage.
    lost: Vec<Range<Offset>>,
}

fn broken(error: impl std::fmt::Display) -> HubError {
    HubError::Internal(error.to_string())
}

impl Partition {
    pub(super) fn new(id: PartitionId, partitions: u32, steps: &watch::Sender<u64>) -> Partition {
        let store = Arc::new(MemState::new());
        let (mut machine, published) =
            PartitionMachine::new(id, partitions, StreamLimits::default(), store.clone());
        machine.load(store.as_ref()).expect("an empty store can be read");
        let log = Log { machine, index: 0, bodies: BTreeMap::new(), lost: Vec::new() };
        let partition = Partition { id, store, published, log: Mutex::new(log), steps: steps.clone() };
        let raise = StreamCommand::RaiseLevel { to: FEATURE_LEVEL };
        partition.stream(&raise, Bytes::new()).expect("this release has its own level");
        partition
    }

    pub(super) fn devices(&self) -> DeviceQuery<'_> {
        DeviceQuery::new(self.store.as_ref(), self.id)
    }

    pub(super) fn streams(&self) -> StreamQuery<'_> {
        StreamQuery::new(self.store.as_ref(), self.id)
    }

    /// The ends of the stream.
    pub(super) fn head(&self) -> Head {
        *self.published.head.borrow()
    }

    pub(super) fn gaps(&self) -> Gaps {
        self.published.gaps.borrow().clone()
    }

    /// The last entry.
    pub(super) fn applied(&self) -> u64 {
        self.log.lock().index
    }

    /// Takes the effects of the applied commands, which the leader must perform.
    pub(super) fn effects(&self) -> Vec<Effect> {
        let effects = self.published.effects.take().now_or_never().unwrap_or_default();
        self.published.effects.performed(effects.len());
        effects
    }

    fn apply(&self, head: Bytes, body: Bytes) -> Result<Bytes, HubError> {
        let mut log = self.log.lock();
        log.index += 1;
        let id = LogId::new(1, log.index);
        let mut rows = StateBatch::default();
        log.bodies.insert(id.index, body.clone());
        let reply = log.machine.apply(id, &Command { head, body }, &mut rows).map_err(broken)?;
        log.machine.end_of_round(&mut rows).map_err(broken)?;
        self.store.write(rows).map_err(broken)?;
        log.machine.published(id);
        drop(log);
        self.steps.send_modify(|steps| *steps += 1);
        Ok(reply.0)
    }

    /// Applies a stream command.
    pub(super) fn stream(&self, command: &StreamCommand, body: Bytes) -> Result<StreamReply, HubError> {
        command.check().map_err(stream_error)?;
        match StreamReply::decode(&self.apply(command.encode(), body)?).map_err(broken)? {
            StreamReply::Refused(error) => Err(stream_error(error)),
            reply => Ok(reply),
        }
    }

    /// Appends a batch; gives the partition's fence too.
    pub(super) fn append(&self, batch: Bytes, now_ms: u64) -> Result<(Appended, u32), HubError> {
        BatchHeader::verify(&batch).map_err(|error| HubError::Invalid(error.to_string()))?;
        match self.stream(&StreamCommand::Append { time: TimestampMs(now_ms) }, batch)? {
            StreamReply::Appended { base_offset, enqueued, duplicate } => {
                Ok((Appended { base_offset, enqueued, duplicate }, self.published.devices.borrow().fence))
            }
            reply => Err(broken(format!("{reply:?}"))),
        }
    }

    /// Changes devices; a refusal is in the reply.
    pub(super) fn change(&self, command: DeviceCommand, now_ms: u64) -> Result<DeviceReply, HubError> {
        let mut command = DeviceCommand { now_ms, ..command };
        if let Err(error) = command.check_for(self.id) {
            return Ok(error.reply());
        }
        let short_keys = fleetline_devices::ShortKeys::find(&command, self.devices()).map_err(broken)?;
        if let Err(error) = short_keys.remove_from(&mut command) {
            return Ok(error.reply());
        }
        let (head, body) = command.encode_entry();
        Ok(short_keys.add_refusals(DeviceReply::decode(self.apply(head, body)?).map_err(broken)?))
    }

    /// Publishes the messages that weren't already published under their names.
    pub(super) fn publish_once(
        &self,
        once: Once,
        batch: Bytes,
        now_ms: u64,
    ) -> Result<DeviceReply, HubError> {
        let head = Once { now_ms, ..once }.encode_head();
        DeviceReply::decode(self.apply(head, batch)?).map_err(broken)
    }

    /// Appends a batch if its guard's change succeeds; a refusal is in the reply.
    pub(super) fn append_guarded(&self, append: GuardedAppend, now_ms: u64) -> Result<DeviceReply, HubError> {
        let Command { head, body } = guarded_entry(GuardedAppend { now_ms, ..append })?;
        DeviceReply::decode(self.apply(head, body)?).map_err(broken)
    }

    /// Commits records of a function with the changes that it makes.
    pub(super) fn commit(&self, commit: Commit, now_ms: u64) -> Result<DeviceReply, HubError> {
        let commit = Commit { now_ms, ..commit };
        commit.check().map_err(|error| HubError::Invalid(error.to_string()))?;
        let (head, body) = commit.encode_entry();
        let reply = CommitReply::decode(self.apply(head, body)?).map_err(broken)?;
        match StreamReply::decode(&reply.stream).map_err(broken)? {
            StreamReply::Refused(error) => Err(stream_error(error)),
            _ => Ok(reply.changes.unwrap_or_default()),
        }
    }

    pub(super) fn commit_runs(&self, commit: &RunCommit, now_ms: u64) -> Result<Committed, HubError> {
        let Command { head, body } = run_entry(commit, now_ms)?;
        run_result(commit, &self.apply(head, body)?)
    }

    pub(super) fn ask_runs(&self, question: &Question) -> Result<RunAnswer, HubError> {
        RunQuery::new(self.store.as_ref(), self.id).answer(question).map_err(broken)
    }

    pub(super) fn check_runs(&self) -> Result<(), HubError> {
        fleetline_runs::check_rows(self.store.as_ref(), self.id).map_err(broken)
    }

    /// Reads as every replica does: whole batches, at least one when there is one.
    pub(super) async fn read(
        &self,
        mut from: Offset,
        max_bytes: u64,
        wait: Duration,
    ) -> Result<ReadReply, HubError> {
        let mut changed = self.published.head.clone();
        let deadline = Instant::now() + wait;
        loop {
            let Head { start, next: end, compacted, .. } = *changed.borrow_and_update();
            if from < start {
                return Err(HubError::OffsetGone { asked: from, start });
            }
            let gaps = self.gaps();
            if from > gaps.skip(end) {
                return Err(HubError::OffsetBeyondEnd { asked: from, end });
            }
            if from < compacted.end {
                match read_compacted(self.streams(), from, max_bytes)? {
                    Some(reply) => return Ok(reply),
                    None => from = compacted.end,
                }
            }
            let run = gaps.first_run(from..end);
            let batches = self.batches(run.start, self.readable_end(run.start, run.end)?, max_bytes)?;
            if !batches.is_empty() || Instant::now() >= deadline {
                let next = batches.last().map_or(from, |(next, _)| *next);
                let batches = batches.into_iter().map(|(_, batch)| batch).collect();
                return Ok(ReadReply { batches, next, high_watermark: end, start });
            }
            drop(timeout_at(deadline, changed.changed()).await);
        }
    }

    /// Where a read from `from` must stop: at the next lost record, or at `end`. Fails if `from` itself is lost.
    fn readable_end(&self, from: Offset, end: Offset) -> Result<Offset, HubError> {
        let log = self.log.lock();
        match log.lost.iter().filter(|lost| lost.end > from).min_by_key(|lost| lost.start) {
            Some(lost) if lost.start <= from => Err(HubError::OffsetGone { asked: from, start: lost.end }),
            Some(lost) => Ok(lost.start.min(end)),
            None => Ok(end),
        }
    }

    /// Makes reads report these records as lost. They must be whole batches.
    pub(super) fn lose(&self, records: Range<Offset>) {
        let is_boundary = |offset: Offset| {
            offset == self.head().next
                || self
                    .streams()
                    .locate(offset)
                    .is_ok_and(|places| places.first().is_some_and(|place| place.base_offset == offset))
        };
        assert!(is_boundary(records.start) && is_boundary(records.end), "{records:?} are not whole batches");
        self.log.lock().lost.push(records);
    }

    /// Batches in `from..end`, each with where it ends.
    fn batches(
        &self,
        from: Offset,
        end: Offset,
        max_bytes: u64,
    ) -> Result<Vec<(Offset, StoredBatch)>, HubError> {
        if from >= end {
            return Ok(Vec::new());
        }
        let mut bytes = 0;
        let places = self.streams().locate_up_to(from, max_bytes).map_err(broken)?;
        let wanted = places.into_iter().filter(|place| place.end() <= end).take_while(|place| {
            let fits = bytes == 0 || bytes + u64::from(place.bytes) <= max_bytes;
            bytes += u64::from(place.bytes);
            fits
        });
        let log = self.log.lock();
        let stored = wanted.map(|place| {
            let batch = log.bodies.get(&place.entry).cloned();
            let batch = batch.ok_or_else(|| broken(format!("entry {} has no batch", place.entry)))?;
            Ok((place.end(), StoredBatch { base_offset: place.base_offset, enqueued: place.time, batch }))
        });
        stored.collect()
    }

    /// All batches from one offset to another, however many.
    pub(super) fn all(&self, mut from: Offset, end: Offset) -> Result<Vec<Bytes>, HubError> {
        let mut all = Vec::new();
        let gaps = self.gaps();
        while gaps.skip(from) < end {
            for (next, stored) in self.batches(gaps.skip(from), end, u64::MAX)? {
                from = next;
                all.push(stored.batch);
            }
        }
        Ok(all)
    }

    /// Deletes the batches before the batch that holds `first_kept`, as retention would.
    pub(super) fn trim(&self, first_kept: Offset) -> Result<(), HubError> {
        let head = self.head();
        let kept = self.streams().locate(first_kept).map_err(broken)?;
        let kept = kept.first().ok_or_else(|| HubError::NotFound(format!("record {first_kept}")))?;
        let freed = self.all(head.start, kept.base_offset)?;
        let command = StreamCommand::Trim {
            expected_start: head.start,
            first_kept: self.gaps().rewind(kept.base_offset),
            first_kept_entry: kept.entry,
            freed_bytes: freed.iter().map(|batch| batch.len() as u64).sum(),
        };
        self.stream(&command, Bytes::new()).map(drop)
    }

    /// Deletes the records before an offset, or all records. Returns the start.
    pub(super) fn delete_records(&self, before: Option<Offset>) -> Result<Offset, HubError> {
        let head = self.head();
        let start = start_after_deletion(&head, &self.gaps(), before)?;
        if start > head.start {
            self.stream(&self.streams().deletion(&head, start).map_err(broken)?, Bytes::new())?;
        }
        Ok(start)
    }

    /// Compacts all records.
    pub(super) fn compact(&self) -> Result<(), HubError> {
        while self.head().log_start() < self.head().next {
            let head = self.head();
            let mut survivors = Survivors::new(head);
            for (_, stored) in self.batches(self.gaps().skip(head.log_start()), head.next, u64::MAX)? {
                survivors.take(stored)?;
            }
            let (step, changes) = survivors.finish(self.streams())?;
            self.stream(&StreamCommand::Compact(step), changes.encode())?;
        }
        Ok(())
    }

    pub(super) fn back_up(&self) -> PartitionBackup {
        let log = self.log.lock();
        PartitionBackup {
            is_renumbered: false,
            id: self.id,
            rows: self.store.rows(),
            committed: self.head().next,
            last_entry: log.index,
            bodies: log.bodies.clone(),
        }
    }

    /// Fills an empty partition with the log of a backup, and with the rows that `write` stores.
    pub(super) fn restore(
        &self,
        backup: &PartitionBackup,
        write: impl FnOnce(&dyn StateStore) -> Result<(), StateError>,
    ) -> Result<(), HubError> {
        let mut log = self.log.lock();
        write(self.store.as_ref()).map_err(broken)?;
        log.index = backup.last_entry;
        log.bodies = backup.bodies.clone();
        log.machine.load(self.store.as_ref()).map_err(broken)?;
        log.machine.published(LogId::new(1, backup.last_entry));
        Ok(())
    }

    /// Lowers the limit of documents to zero.
    pub(super) fn exhaust_documents(&self) -> Result<(), HubError> {
        let devices = |level| DeviceLimits { documents_max: 0, ..DeviceLimits::at(level) };
        let levels = Levels { devices, ..Levels::default() };
        let (placeholder, _) = PartitionMachine::new(self.id, 1, StreamLimits::default(), self.store.clone());
        let mut log = self.log.lock();
        log.machine = std::mem::replace(&mut log.machine, placeholder).with_levels(levels);
        log.machine.load(self.store.as_ref()).map_err(broken)
    }

    /// Forgets all producers, as a partition does with long-idle producers.
    pub(super) fn forget_producers(&self) -> Result<(), HubError> {
        let mut log = self.log.lock();
        let mut rows = StateBatch::default();
        rows.delete_range(GroupId::of_partition(self.id), KeyKind::Producer, Bytes::new(), vec![0xff; 9]);
        self.store.write(rows).map_err(broken)?;
        log.machine.load(self.store.as_ref()).map_err(broken)
    }
}
