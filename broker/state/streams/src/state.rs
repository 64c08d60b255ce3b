//! The applied state of a partition: its in-memory form, and the rows that it is loaded from.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use fleetline_codec::{DecodeError, Reader, Writer};
use fleetline_state::{KeyKind, StateBatch, StateError, StateStore};
use fleetline_types::{
    Gaps, GroupId, LogIndex, MemberId, Offset, PartitionId, ProducerId, TimestampMs, mutant,
};

use crate::command::optional;
use crate::compacted::{CompactStep, Compacted, CompactedQuery};
use crate::consumer_group::ConsumerGroup;
use crate::gap_row;
use crate::limits::{RUN_BATCHES_MAX, StreamLimits};
use crate::producer::Producers;
use crate::stream_index::{BatchPlace, Run};

/// Rows read at a time when a partition is loaded.
const LOAD_PAGE: usize = 1000;

/// The ends of a partition's stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Head {
    /// First retained record, or the start of the gap before it; `start <= next`.
    pub start: Offset,
    /// One behind the last record.
    pub next: Offset,
    /// When the last record was enqueued.
    pub last_enqueued: TimestampMs,
    /// Bytes of the retained batches in the log.
    pub bytes: u64,
    /// The first entry that the retained stream needs.
    pub first_entry: LogIndex,
    /// The records that compaction has moved out of the log. This field has its own row.
    pub compacted: Compacted,
}

impl Head {
    /// The first offset that is read from the log. Earlier records are rows.
    pub fn log_start(&self) -> Offset {
        self.start.max(self.compacted.end)
    }

    /// Bytes of the records in the log and in rows.
    pub fn stored_bytes(&self) -> u64 {
        self.bytes + self.compacted.bytes
    }

    /// A step for this state that changes nothing.
    pub fn step(&self) -> CompactStep {
        CompactStep {
            expected_start: self.start,
            expected_entry: self.compacted.entry,
            start: self.start,
            end: self.compacted.end,
            first_entry: self.first_entry,
            freed_bytes: 0,
            swept: self.compacted.swept,
            clock_ms: self.compacted.clock_ms,
        }
    }
}

/// The checkpoint of a consumer group in this partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CheckpointRow {
    pub(crate) epoch: u64,
    pub(crate) member: MemberId,
    pub(crate) next: Option<Offset>,
}

/// A partition's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamState {
    pub(crate) group: GroupId,
    pub(crate) partitions: u32,
    pub(crate) limits: StreamLimits,
    /// The partition's feature level, from 1 on.
    pub(crate) level: u32,
    pub(crate) head: Head,
    pub(crate) gaps: Gaps,
    pub(crate) producers: Producers,
    pub(crate) groups: BTreeMap<String, ConsumerGroup>,
    pub(crate) checkpoints: BTreeMap<String, CheckpointRow>,
    pub(crate) round: Round,
    /// A recovery has skipped entries, so the stream is shorter than its readers knew it.
    pub(crate) follows_loss: bool,
}

/// The changes of the current round that are not written yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Round {
    pub(crate) run: Run,
    pub(crate) head: bool,
    pub(crate) producers: BTreeSet<ProducerId>,
}

impl StreamState {
    /// Reads the state of `partition` of a hub with `partitions`.
    ///
    /// # Errors
    /// When a row can't be read.
    pub fn load(
        store: &dyn StateStore,
        partition: PartitionId,
        partitions: u32,
        limits: StreamLimits,
    ) -> Result<StreamState, StateError> {
        let group = GroupId::of_partition(partition);
        let mut state = StreamState {
            group,
            partitions,
            limits,
            level: 1,
            head: Head::default(),
            gaps: gap_row::read(store, group)?,
            producers: Producers::default(),
            groups: BTreeMap::new(),
            checkpoints: BTreeMap::new(),
            round: Round::default(),
            follows_loss: false,
        };
        if let Some(row) = store.get(group, KeyKind::StreamHead, b"")? {
            (state.head, state.level) =
                decode_head(&row).map_err(|error| malformed(KeyKind::StreamHead, &error))?;
        }
        state.head.compacted = CompactedQuery { store, group }.summary()?;
        each_row(store, group, KeyKind::Producer, |key, row| {
            let mut r = Reader::new(key);
            let id = ProducerId(r.u64_be("producer key")?);
            r.finish("producer key")?;
            if mutant("a start forgets the producers") {
                return Ok(());
            }
            state.producers.load(id, row)
        })?;
        each_row(store, group, KeyKind::ConsumerGroup, |key, row| {
            state.groups.insert(text_key(key)?, ConsumerGroup::decode(row)?);
            Ok(())
        })?;
        each_row(store, group, KeyKind::Checkpoint, |key, row| {
            state.checkpoints.insert(text_key(key)?, decode_checkpoint(row)?);
            Ok(())
        })?;
        Ok(state)
    }

    /// The ends of the stream, as of the last applied command.
    pub fn head(&self) -> Head {
        self.head
    }

    /// The offsets that restores and recoveries have left unused.
    pub fn gaps(&self) -> &Gaps {
        &self.gaps
    }

    /// The partition's feature level, as of the last applied command.
    pub fn level(&self) -> u32 {
        self.level
    }

    /// Commands from now on go by these bounds: those of the partition's feature level.
    pub fn set_limits(&mut self, limits: StreamLimits) {
        self.limits = limits;
    }

    /// Notes a stored batch for the round's index row.
    pub(crate) fn note_batch(&mut self, place: BatchPlace) {
        self.round.run.0.push(place);
        self.round.head = true;
        if self.head.bytes == 0 {
            self.head.first_entry = place.entry;
        }
        self.head.next = place.end();
        self.head.last_enqueued = place.time;
        self.head.bytes += u64::from(place.bytes);
    }

    /// The batches that the current round has stored.
    pub fn stored_in_round(&self) -> &[BatchPlace] {
        &self.round.run.0
    }

    /// Writes the rows that the round has changed and that no command wrote itself.
    pub fn end_of_round(&mut self, out: &mut StateBatch) {
        let round = std::mem::take(&mut self.round);
        debug_assert!(
            round.run.0.last().is_none_or(|last| round.head && last.end() == self.head.next),
            "invariant: the index and the head are stored together, and end at the same offset"
        );
        for places in round.run.0.chunks(RUN_BATCHES_MAX) {
            out.put(self.group, KeyKind::StreamIndex, Run::key(places[0].base_offset), Run::encode(places));
        }
        for id in round.producers {
            let key = Bytes::copy_from_slice(&id.0.to_be_bytes());
            match self.producers.row(id) {
                Some(row) => out.put(self.group, KeyKind::Producer, key, row),
                None => out.delete(self.group, KeyKind::Producer, key),
            }
        }
        if round.head {
            out.put(self.group, KeyKind::StreamHead, Bytes::new(), encode_head(&self.head, self.level));
        }
    }
}

pub(crate) fn malformed(kind: KeyKind, error: &DecodeError) -> StateError {
    StateError::Malformed { kind: kind as u8, reason: error.to_string() }
}

/// Calls `take` with every row of a kind.
pub(crate) fn each_row(
    store: &dyn StateStore,
    group: GroupId,
    kind: KeyKind,
    mut take: impl FnMut(&[u8], &[u8]) -> Result<(), DecodeError>,
) -> Result<(), StateError> {
    let mut from = Vec::new();
    loop {
        let rows = store.scan(group, kind, &from, LOAD_PAGE)?;
        let Some((last, _)) = rows.last() else {
            return Ok(());
        };
        from = [last.as_ref(), &[0]].concat();
        for (key, row) in &rows {
            take(key, row).map_err(|error| malformed(kind, &error))?;
        }
    }
}

pub(crate) fn text_key(key: &[u8]) -> Result<String, DecodeError> {
    let text = std::str::from_utf8(key);
    text.map(str::to_owned).map_err(|_| DecodeError::Invalid { what: "row key", reason: "not UTF-8" })
}

/// Version 2 says the feature level too. It is written from level 2 on, so that an earlier release that is started
/// on this folder again refuses it instead of going on by its own bounds.
pub(crate) fn encode_head(head: &Head, level: u32) -> Bytes {
    let mut out = Vec::with_capacity(32);
    let mut w = Writer::new(&mut out);
    w.u8(if level > 1 { 2 } else { 1 }).varint(head.start.0).varint(head.next.0).varint(head.last_enqueued.0);
    w.varint(head.bytes).varint(head.first_entry.0);
    if level > 1 {
        w.varint(u64::from(level));
    }
    out.into()
}

/// The ends of a stream, and the partition's feature level.
pub(crate) fn decode_head(row: &[u8]) -> Result<(Head, u32), DecodeError> {
    let mut r = Reader::new(row);
    let version = r.version("head version", "head row", 2)?;
    let head = Head {
        start: Offset(r.varint("start")?),
        next: Offset(r.varint("next")?),
        last_enqueued: TimestampMs(r.varint("last enqueued")?),
        bytes: r.varint("bytes")?,
        first_entry: LogIndex(r.varint("first entry")?),
        compacted: Compacted::default(),
    };
    let level = if version == 1 { 1 } else { r.varint_u32("feature level")? };
    r.finish("head row")?;
    Ok((head, level))
}

pub(crate) fn encode_checkpoint(row: &CheckpointRow) -> Bytes {
    let mut out = Vec::with_capacity(24);
    let mut w = Writer::new(&mut out);
    w.u8(1).varint(row.epoch).varint(row.member.0).flag(row.next.is_some());
    w.varint(row.next.unwrap_or_default().0);
    out.into()
}

pub(crate) fn decode_checkpoint(row: &[u8]) -> Result<CheckpointRow, DecodeError> {
    let mut r = Reader::new(row);
    if r.u8("checkpoint version")? != 1 {
        return Err(DecodeError::Invalid { what: "checkpoint row", reason: "of a later version" });
    }
    let epoch = r.varint("epoch")?;
    let member = MemberId(r.varint("member")?);
    let next = optional(&mut r, "next")?.map(Offset);
    r.finish("checkpoint row")?;
    Ok(CheckpointRow { epoch, member, next })
}
