//! [`Backlogs`], the senders whose records wait in a partition's log because the function's budget of dead letters is full.
//!
//! ```text
//! document   fn/w/<app>/<function>/<hash of the plain consumer group>[@<incarnation>]
//! ```
//!
//! A backlog is the part of one sender's records that the checkpoint has passed, but that the function hasn't processed. The document
//! exists only while its partition has a backlog, and only from feature level 6 on.
//!
//! Not here: writing the document and processing the records (`partition/deferred.rs`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use fleetline_devices::after_restore::documents::Offsets;
use fleetline_runtime::discards::{Amount, all_partitions, measure};
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::{Codec, Table};
use fleetline_types::PartitionId;
use prost::Message;
use ring::digest::{SHA256, digest};

use super::consumer_group::GroupNames;
use crate::app::App;
use crate::context::Core;
use crate::ids::sha256_hex;

const CODEC: Codec<Backlogs> = Codec::protobuf();
pub(crate) const BACKLOGS: Table<Backlogs> = Table::new("fn/w/", CODEC);
/// So many backlogs fit into the document.
const SENDERS_MAX: usize = 1000;

/// A hash of a sender, whose name can be long. It is stored, so it never changes.
pub(super) type SenderId = u64;

pub(super) fn sender_id(sender: &[u8]) -> SenderId {
    digest(&SHA256, sender).as_ref()[..8].iter().fold(0, |id, byte| id << 8 | u64::from(*byte))
}

/// The key of a function's document. A function that changes its consumer group leaves its backlogs with its checkpoints.
pub(super) fn key(app: &App, function: &str, names: &GroupNames) -> String {
    let suffix = app.incarnation.map(|number| format!("@{number}")).unwrap_or_default();
    format!("{}/{function}/{}{suffix}", app.name, &sha256_hex(names.plain.as_bytes())[..16])
}

/// The position of a dead letter.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct LetterId {
    #[prost(uint64, tag = "1")]
    pub(super) offset: u64,
    #[prost(uint32, tag = "2")]
    pub(super) index: u32,
}

/// The waiting records of one sender.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct Backlog {
    /// They are in the range `first..end`.
    #[prost(uint64, tag = "1")]
    pub(super) first: u64,
    #[prost(uint64, tag = "2")]
    pub(super) end: u64,
    #[prost(uint64, tag = "3")]
    pub(super) records: u64,
    /// The record at `first` is this sender's, and has failed.
    #[prost(bool, tag = "4")]
    pub(super) has_failed: bool,
    /// The sender's last rejected output, which the budget has taken although it was full.
    #[prost(message, optional, tag = "5")]
    pub(super) letter: Option<LetterId>,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.first >= self.end
    }

    /// Whether it can't continue while the budget is full.
    pub(super) fn is_stopped(&self) -> bool {
        self.has_failed || self.letter.is_some()
    }

    /// Includes a record of its sender. A run that starts at an earlier checkpoint repeats this call.
    pub(super) fn extend(&mut self, offset: u64) {
        if self.is_empty() {
            (self.first, self.end) = (offset, offset);
        }
        if offset >= self.end {
            (self.end, self.records) = (offset + 1, self.records + 1);
        }
    }

    /// Moves its start to `next`, past this many processed records. Returns how many records have turned out to be gone from the log.
    /// Until the end of the range, that is only a lower limit.
    pub(super) fn advance(&mut self, next: u64, processed: u64) -> u64 {
        let next = next.min(self.end);
        if next <= self.first {
            return 0;
        }
        let expected = self.records.saturating_sub(processed);
        let is_first_gone = self.has_failed && processed == 0;
        self.records = expected.saturating_sub(u64::from(is_first_gone)).min(self.end - next);
        (self.first, self.has_failed) = (next, false);
        expected - self.records
    }
}

/// See the module's header.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Backlogs {
    #[prost(btree_map = "fixed64, message", tag = "1")]
    pub(super) by_sender: BTreeMap<u64, Backlog>,
}

impl Backlogs {
    pub(super) fn is_empty(&self) -> bool {
        self.by_sender.is_empty()
    }

    pub(super) fn of(&self, sender: &[u8]) -> Option<&Backlog> {
        if self.is_empty() { None } else { self.by_sender.get(&sender_id(sender)) }
    }

    /// The sender's backlog, which may be new. `None` if too many senders have a backlog.
    pub(super) fn open(&mut self, sender: SenderId) -> Option<&mut Backlog> {
        let has_room = self.by_sender.len() < SENDERS_MAX || self.by_sender.contains_key(&sender);
        has_room.then(|| self.by_sender.entry(sender).or_default())
    }

    /// Removes the backlogs whose senders no longer wait.
    pub(super) fn prune(&mut self) {
        self.by_sender.retain(|_, backlog| !backlog.is_empty() || backlog.letter.is_some());
    }

    /// Empties the backlogs that the checkpoint hasn't passed, because the run will read their records again.
    pub(super) fn start_at(&mut self, checkpoint: u64) {
        for backlog in self.by_sender.values_mut().filter(|backlog| backlog.first >= checkpoint) {
            *backlog = Backlog { letter: backlog.letter, ..Backlog::default() };
        }
    }

    /// The stopped backlogs take turns. This is the next one after that of `last`.
    pub(super) fn next_stopped(&self, last: SenderId) -> Option<SenderId> {
        let stopped = || self.by_sender.iter().filter(|(_, backlog)| backlog.is_stopped()).map(|(id, _)| *id);
        stopped().find(|id| *id > last).or_else(|| stopped().next())
    }

    /// The senders that `is_included` selects, among those with records before `checkpoint`.
    pub(super) fn select(
        &self,
        checkpoint: u64,
        is_included: impl Fn(SenderId, &Backlog) -> bool,
    ) -> BTreeSet<SenderId> {
        let passed = self.by_sender.iter().filter(|(_, backlog)| backlog.first < backlog.end.min(checkpoint));
        passed.filter(|(id, backlog)| is_included(**id, backlog)).map(|(id, _)| *id).collect()
    }

    /// The first record that any backlog needs.
    pub(super) fn first(&self) -> Option<u64> {
        self.by_sender.values().filter(|backlog| !backlog.is_empty()).map(|backlog| backlog.first).min()
    }

    /// The records of the backlogs that start before `offset`.
    pub(super) fn records_before(&self, offset: u64) -> u64 {
        self.by_sender.values().filter(|backlog| backlog.first < offset).map(|backlog| backlog.records).sum()
    }
}

/// The records in the backlogs of a function, in all partitions.
pub(crate) async fn waiting_records(core: &Core, app: &str, function: &str) -> Amount {
    let prefix = format!("{app}/{function}/");
    let prefix = prefix.as_str();
    let in_partition = move |partition| async move {
        let stored = BACKLOGS.scan(&*core.devices, partition, prefix).all().await.map_err(hub_error)?;
        let waiting = stored.iter().map(|entry| entry.value.records_before(u64::MAX)).sum();
        Ok(Amount { waiting, ..Amount::default() })
    };
    let mut partitions = all_partitions(&*core.hub);
    partitions.retain(|partition| partition.number_of_topics().is_none());
    measure(partitions, in_partition).await
}

/// Converts the offsets in a document after a restore. A dead letter keeps its position.
pub(crate) fn after_restore(value: &Bytes, partition: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    let mut backlogs = CODEC.decode(value.clone()).ok()?;
    for backlog in backlogs.by_sender.values_mut().filter(|backlog| !backlog.is_empty()) {
        backlog.has_failed &= offsets.record(partition.0, backlog.first).is_some();
        backlog.first = offsets.position(partition.0, backlog.first);
        // Lost records are counted when the range is read, so it must not be empty.
        backlog.end = offsets.position(partition.0, backlog.end).max(backlog.first + 1);
    }
    Some(CODEC.encode(&backlogs))
}

#[cfg(test)]
mod tests {
    use fleetline_devices::level_limits::DOCUMENT_BYTES_MAX;

    use super::*;
    use crate::ids::hex;

    fn sample() -> Backlogs {
        let letter = Some(LetterId { offset: 4, index: 1 });
        let backlog = Backlog { first: 5, end: 10, records: 3, has_failed: true, letter };
        Backlogs { by_sender: BTreeMap::from([(sender_id(b"abc"), backlog)]) }
    }

    #[test]
    fn the_stored_form_is_pinned() {
        assert_eq!(hex(&CODEC.encode(&sample())), "0a1909eacf018fbf1678ba120e0805100a180320012a0408041001");
    }

    #[test]
    fn the_most_senders_fit_into_the_document() {
        let (mut backlogs, offset) = (Backlogs::default(), 1 << 55);
        let letter = Some(LetterId { offset, index: u32::MAX });
        let mut sender = 1;
        while let Some(backlog) = backlogs.open(sender) {
            *backlog = Backlog { first: offset, end: offset, records: offset, has_failed: true, letter };
            sender += 1;
        }
        assert_eq!(backlogs.by_sender.len(), SENDERS_MAX);
        assert!(backlogs.open(1).is_some() && backlogs.encoded_len() <= DOCUMENT_BYTES_MAX);
    }

    #[test]
    fn a_record_counts_once_and_ends_processed_or_lost() {
        let mut backlog = Backlog::default();
        [5, 7, 5, 7, 9, 20].into_iter().for_each(|offset| backlog.extend(offset));
        backlog.has_failed = true;
        assert_eq!((backlog.first, backlog.end, backlog.records), (5, 21, 4));
        assert_eq!([backlog.advance(5, 0), backlog.advance(8, 0), backlog.advance(10, 1)], [0, 1, 0]);
        assert_eq!(backlog.advance(30, 1), 1);
        assert!(backlog.is_empty() && !backlog.is_stopped());
    }

    #[test]
    fn a_restore_moves_the_ranges() {
        struct Shifted;
        impl Offsets for Shifted {
            fn position(&self, _: u32, offset: u64) -> u64 {
                offset + 100
            }

            fn record(&self, _: u32, offset: u64) -> Option<u64> {
                Some(offset + 100)
            }
        }
        let stored = after_restore(&CODEC.encode(&sample()), PartitionId(0), &Shifted).unwrap();
        let expected = Backlog { first: 105, end: 110, ..*sample().of(b"abc").unwrap() };
        assert_eq!(CODEC.decode(stored).unwrap().of(b"abc"), Some(&expected));
    }
}
