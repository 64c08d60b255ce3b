//! Reads of a partition's rows. Each read sees one consistent state of the store.

use std::ops::ControlFlow;

use bytes::Bytes;
use fleetline_codec::DecodeError;
use fleetline_state::{KeyKind, StateBatch, StateError, StateStore};
use fleetline_types::{Gaps, GroupId, LogIndex, MemberId, Offset, PartitionId, TimestampMs, mutant};

use crate::command::StreamCommand;
use crate::compacted::{CompactStep, CompactedQuery};
use crate::consumer_group::ConsumerGroup;
use crate::gap_row;
use crate::group_capacity::are_of_one_kind;
use crate::reply::Claimed;
use crate::state::{Head, decode_checkpoint, decode_head, each_row, malformed, text_key};
use crate::stream_index::{BatchPlace, Run};

/// The maximum number of additional index rows per read. The read runs on a thread that other tasks wait for.
const ROWS_READ_MAX: usize = 256;

/// Where retention wants the stream to begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrimPoint {
    /// Where it begins now.
    pub expected_start: Offset,
    /// The first record that stays, or the start of the gap before it. A reader in that gap has lost nothing.
    pub first_kept: Offset,
    /// The entry that holds it.
    pub first_kept_entry: LogIndex,
    /// Bytes of the batches that go.
    pub freed_bytes: u64,
}

/// Reads of one partition.
#[derive(Clone, Copy, Debug)]
pub struct StreamQuery<'a> {
    store: &'a dyn StateStore,
    group: GroupId,
}

impl<'a> StreamQuery<'a> {
    /// Reads of `partition` in `store`.
    pub fn new(store: &'a dyn StateStore, partition: PartitionId) -> StreamQuery<'a> {
        StreamQuery { store, group: GroupId::of_partition(partition) }
    }

    /// The ends of the stream as of the last round in the store.
    pub fn head(&self) -> Result<Head, StateError> {
        // In this order: if a step is stored between the two reads, a step that is planned from the result is refused.
        let compacted = self.compacted().summary()?;
        let head = match self.store.get(self.group, KeyKind::StreamHead, b"")? {
            Some(row) => decode_head(&row).map_err(|error| malformed(KeyKind::StreamHead, &error))?.0,
            None => Head::default(),
        };
        Ok(Head { compacted, ..head })
    }

    /// Reads of the records that compaction has moved into rows.
    pub fn compacted(&self) -> CompactedQuery<'a> {
        CompactedQuery { store: self.store, group: self.group }
    }

    /// The partition's feature level as of the last round in the store.
    pub fn level(&self) -> Result<u32, StateError> {
        match self.store.get(self.group, KeyKind::StreamHead, b"")? {
            Some(row) => Ok(decode_head(&row).map_err(|error| malformed(KeyKind::StreamHead, &error))?.1),
            None => Ok(1),
        }
    }

    /// The offsets that restores and recoveries have left unused.
    pub fn gaps(&self) -> Result<Gaps, StateError> {
        gap_row::read(self.store, self.group)
    }

    fn run(key: &[u8], row: &[u8]) -> Result<Run, StateError> {
        Run::decode(key, row).map_err(|error| malformed(KeyKind::StreamIndex, &error))
    }

    /// The batches from the batch that holds `offset` to the end of its index row. Empty if the store has no such
    /// record.
    pub fn locate(&self, offset: Offset) -> Result<Vec<BatchPlace>, StateError> {
        let key = Run::key(offset);
        let Some((key, row)) = self.store.last_at_or_below(self.group, KeyKind::StreamIndex, &key)? else {
            return Ok(Vec::new());
        };
        let mut places = Self::run(&key, &row)?.0;
        places.retain(|place| place.end() > offset);
        Ok(places)
    }

    /// The batches starting with the batch that holds `offset`, up to about `max_bytes` in total, and at least one.
    /// On a quiet hub each index row has a single batch, so the read continues for up to [`ROWS_READ_MAX`] more rows.
    pub fn locate_up_to(&self, offset: Offset, max_bytes: u64) -> Result<Vec<BatchPlace>, StateError> {
        let mut places = self.locate(offset)?;
        let mut bytes: u64 = places.iter().map(|place| u64::from(place.bytes)).sum();
        let Some(last) = places.last().filter(|_| bytes < max_bytes) else {
            return Ok(places);
        };
        let from = Run::key(last.end());
        for (key, row) in self.store.scan(self.group, KeyKind::StreamIndex, &from, ROWS_READ_MAX)? {
            let run = Self::run(&key, &row)?.0;
            bytes += run.iter().map(|place| u64::from(place.bytes)).sum::<u64>();
            places.extend(run);
            if bytes >= max_bytes {
                break;
            }
        }
        Ok(places)
    }

    /// Passes the batches to `goes_on`, from the batch that holds `from` to before `end`, until it returns `false`. This is one
    /// scan of the index, which has a row for each batch of a quiet stream.
    fn visit_batches(
        &self,
        from: Offset,
        end: Offset,
        mut goes_on: impl FnMut(&BatchPlace) -> bool,
    ) -> Result<(), StateError> {
        let first = self.store.last_at_or_below(self.group, KeyKind::StreamIndex, &Run::key(from))?;
        let Some((first, _)) = first.filter(|_| from < end) else { return Ok(()) };
        self.store.visit(self.group, KeyKind::StreamIndex, &first, &Run::key(end), &mut |key, row| {
            let run = Self::run(key, row)?.0;
            let mut places = run.iter().filter(|place| place.end() > from && place.base_offset < end);
            Ok(if places.all(&mut goes_on) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })
    }

    /// The first record enqueued at or after `time`; the end of the stream when there is none.
    pub fn locate_time(&self, time: TimestampMs) -> Result<Offset, StateError> {
        let head = self.head()?;
        let gaps = self.gaps()?;
        let mut low = head.start;
        let mut high = head.next;
        // Times grow with offsets: find the first batch that isn't before `time`.
        while low < high {
            let middle = Offset(low.0 + (high.0 - low.0) / 2);
            if middle < head.compacted.end {
                let before = self.compacted().at_or_before(middle)?;
                if before.is_none_or(|record| record.enqueued < time) {
                    low = middle.plus(1)
                } else {
                    high = middle
                }
                continue;
            }
            let Some(place) = self.locate(gaps.skip(middle))?.first().copied() else {
                break;
            };
            if place.time < time { low = place.end() } else { high = place.base_offset.clamp(low, middle) }
        }
        Ok(low)
    }

    /// When the last record before `end` was enqueued, if the store has it.
    pub fn enqueued_before(&self, end: Offset) -> Result<Option<TimestampMs>, StateError> {
        let last = Offset(end.0.saturating_sub(1));
        if last < self.compacted().summary()?.end {
            return Ok(self.compacted().at_or_before(last)?.map(|record| record.enqueued));
        }
        Ok(self.locate(last)?.first().map(|place| place.time))
    }

    /// The step after which the log of a stream in the state `head` starts at `end`, which may be inside a batch.
    pub fn step_to(&self, head: &Head, end: Offset) -> Result<CompactStep, StateError> {
        let mut step = CompactStep { end, ..head.step() };
        let gaps = self.gaps()?;
        let mut next = head.log_start();
        while next < head.next {
            let places = self.locate(gaps.skip(next))?;
            if places.is_empty() {
                let reason = format!("the index has no record {next}");
                return Err(StateError::Malformed { kind: KeyKind::StreamIndex as u8, reason });
            }
            for place in places {
                if place.end() > end {
                    return Ok(CompactStep { first_entry: place.entry, ..step });
                }
                step.freed_bytes += u64::from(place.bytes);
                step.first_entry = place.entry.next();
                next = place.end();
            }
        }
        Ok(step)
    }

    /// The command that deletes the records before `start`, which is after the start of `head` and at most at its end.
    pub fn deletion(&self, head: &Head, start: Offset) -> Result<StreamCommand, StateError> {
        if start <= head.compacted.end {
            return Ok(StreamCommand::Compact(CompactStep { start, ..head.step() }));
        }
        let step = self.step_to(head, start)?;
        Ok(if head.start < head.compacted.end {
            StreamCommand::Compact(CompactStep { start, ..step })
        } else {
            StreamCommand::Trim {
                expected_start: head.start,
                first_kept: start,
                first_kept_entry: step.first_entry,
                freed_bytes: step.freed_bytes,
            }
        })
    }

    /// The point up to which retention should trim: whole batches that are older than `before` or exceed `bytes_max`.
    /// The newest batch is kept, unless it is an old batch of a named stream. `None` if there is nothing to trim.
    pub fn trim_point(&self, before: TimestampMs, bytes_max: u64) -> Result<Option<TrimPoint>, StateError> {
        self.trim_point_of(|place| place.time < before, bytes_max, LogIndex(0))
    }

    /// Like [`StreamQuery::trim_point`], for the batches that end at `old` or before it. The batches in log entries before
    /// `expired_before` go too. That includes the newest batch, which would otherwise hold all later entries in the log.
    pub fn trim_point_with_log(
        &self,
        old: Offset,
        bytes_max: u64,
        expired_before: LogIndex,
    ) -> Result<Option<TrimPoint>, StateError> {
        self.trim_point_of(|place| place.end() <= old, bytes_max, expired_before)
    }

    fn trim_point_of(
        &self,
        is_old: impl Fn(&BatchPlace) -> bool,
        bytes_max: u64,
        expired_before: LogIndex,
    ) -> Result<Option<TrimPoint>, StateError> {
        let head = self.head()?;
        // Compaction deletes the rows first.
        if head.start < head.compacted.end {
            return Ok(None);
        }
        let gaps = self.gaps()?;
        let is_named = self.group.partition().and_then(PartitionId::stream_number).is_some();
        let mut point = TrimPoint {
            expected_start: head.start,
            first_kept: head.start,
            first_kept_entry: head.first_entry,
            freed_bytes: 0,
        };
        self.visit_batches(gaps.skip(head.start), head.next, |place| {
            // This is independent of the bytes that an earlier trim has reported as freed.
            let too_much = head.bytes.saturating_sub(point.freed_bytes) > bytes_max;
            let is_newest = place.end() == head.next;
            // Kafka's users empty a topic by lowering its retention time.
            let is_expired = place.entry < expired_before || (is_named && is_old(place));
            let goes = is_expired || (!is_newest && (is_old(place) || too_much));
            point.first_kept_entry = if goes && is_newest { place.entry.next() } else { place.entry };
            if goes {
                point.freed_bytes += u64::from(place.bytes);
                point.first_kept = place.end();
            }
            goes
        })?;
        Ok((point.first_kept > head.start).then_some(point))
    }

    /// Index rows that no retained record needs, as a batch that removes them. Local housekeeping:
    /// rows begin where this replica's rounds ended.
    pub fn sweep(&self) -> Result<Option<StateBatch>, StateError> {
        let key = Run::key(self.head()?.log_start());
        let Some((needed, _)) = self.store.last_at_or_below(self.group, KeyKind::StreamIndex, &key)? else {
            return Ok(None);
        };
        let beyond = || Run::key(self.head().map_or(Offset(0), |head| head.start).plus(1));
        let needed = if mutant("the index row of the first record is swept") { beyond() } else { needed };
        let first = self.store.scan(self.group, KeyKind::StreamIndex, b"", 1)?;
        if first.first().is_none_or(|(key, _)| *key >= needed) {
            return Ok(None);
        }
        let mut batch = StateBatch::default();
        batch.delete_range(self.group, KeyKind::StreamIndex, Bytes::new(), needed);
        Ok(Some(batch))
    }

    /// The consumer groups that this partition coordinates.
    pub fn consumer_groups(&self) -> Result<Vec<(String, ConsumerGroup)>, StateError> {
        let mut groups = Vec::new();
        each_row(self.store, self.group, KeyKind::ConsumerGroup, |key, row| {
            groups.push((text_key(key)?, ConsumerGroup::decode(row)?));
            Ok(())
        })?;
        Ok(groups)
    }

    /// One consumer group.
    pub fn consumer_group(&self, name: &str) -> Result<Option<ConsumerGroup>, StateError> {
        let row = self.store.get(self.group, KeyKind::ConsumerGroup, name.as_bytes())?;
        let decode = |row: Bytes| ConsumerGroup::decode(&row);
        row.map(decode).transpose().map_err(|error: DecodeError| malformed(KeyKind::ConsumerGroup, &error))
    }

    /// The checkpoint of a consumer group in this partition.
    pub fn checkpoint(&self, group: &str) -> Result<Claimed, StateError> {
        let end = self.head()?.next;
        let row = self.store.get(self.group, KeyKind::Checkpoint, group.as_bytes())?;
        let Some(row) = row else {
            return Ok(Claimed { epoch: 0, member: MemberId(0), next: None, end });
        };
        let row = decode_checkpoint(&row).map_err(|error| malformed(KeyKind::Checkpoint, &error))?;
        Ok(Claimed { epoch: row.epoch, member: row.member, next: row.next, end })
    }

    /// The number of checkpoints that count toward the same limit as the checkpoint of `group` would.
    pub fn checkpoints_beside(&self, group: &str) -> Result<usize, StateError> {
        Ok(self.checkpoint_names()?.iter().filter(|name| are_of_one_kind(name, group)).count())
    }

    /// Consumer groups that have claimed this partition.
    pub fn checkpoint_names(&self) -> Result<Vec<String>, StateError> {
        let mut names = Vec::new();
        each_row(self.store, self.group, KeyKind::Checkpoint, |key, _| {
            names.push(text_key(key)?);
            Ok(())
        })?;
        Ok(names)
    }
}
