//! [`Letters`], what a leader knows about the dead letters of one owner, and the budget that limits them.
//!
//! A full budget can hold very many small letters, so each letter takes only a few numbers here.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Bound;

use fleetline_hub::cluster::Cluster;
use fleetline_types::PartitionId;

use super::ParkedId;

/// The budget is this fraction of the partition's retention size.
const RETENTION_DIVISOR: u64 = 10;
/// The largest budget. Each new leader reads all letters.
const BUDGET_MAX: u64 = 256 << 20;
/// A smaller document counts as this many bytes, so the budget also limits the number of letters.
pub(super) const COUNTED_BYTES_MIN: u64 = 1 << 10;

/// The bytes of dead letters and copied messages that one owner can have in a partition.
pub(super) fn budget(cluster: &dyn Cluster, partition: PartitionId) -> u64 {
    let settings = cluster.devices().settings();
    let stream = settings.streams().iter().find(|stream| stream.partition_ids().any(|id| id == partition));
    let own_bytes = stream.and_then(|stream| stream.retention.bytes);
    let bytes = own_bytes.or_else(|| cluster.hub().metadata().retention.map(|(_, bytes)| bytes));
    bytes.map_or(BUDGET_MAX, |bytes| (bytes / RETENTION_DIVISOR).clamp(1, BUDGET_MAX))
}

pub(super) fn sender_hash(sender: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(sender)
}

/// A dead letter, or a message that was resent or set aside.
#[derive(Clone, Copy)]
pub(super) struct Letter {
    pub(super) sender_hash: u64,
    /// What it counts toward the budget.
    pub(super) bytes: u32,
    pub(super) is_waiting: bool,
    /// False while its document is being written.
    pub(super) is_stored: bool,
    /// See [`Parked::precedes`](super::Parked::precedes).
    pub(super) precedes_replay: bool,
    /// See [`Parked::is_left_out`](super::Parked::is_left_out).
    pub(super) is_left_out: bool,
}

/// The letters of one owner in one partition.
#[derive(Default)]
pub(super) struct Letters {
    by_id: BTreeMap<ParkedId, Letter>,
    /// The number of letters of each sender.
    by_sender: BTreeMap<u64, u32>,
    bytes: u64,
    waiting: usize,
    before_replay: usize,
    /// The letters from before the replay that their windows have left out.
    left_out: BTreeSet<ParkedId>,
}

impl Letters {
    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The number of letters that wait for an attempt, and the number of the other letters.
    pub(super) fn counts(&self) -> (usize, usize) {
        (self.waiting, self.by_id.len() - self.waiting)
    }

    pub(super) fn get(&self, id: ParkedId) -> Option<&Letter> {
        self.by_id.get(&id)
    }

    pub(super) fn has_sender(&self, sender: &str) -> bool {
        !self.is_empty() && self.by_sender.contains_key(&sender_hash(sender))
    }

    pub(super) fn ids(&self, range: (Bound<ParkedId>, Bound<ParkedId>)) -> impl Iterator<Item = ParkedId> {
        self.by_id.range(range).map(|(id, _)| *id)
    }

    pub(super) fn any_precedes_replay(&self) -> bool {
        self.before_replay > 0
    }

    /// The letters of the record of `output` that a replay can settle.
    pub(super) fn before_replay(&self, output: ParkedId) -> impl Iterator<Item = ParkedId> {
        let record = ParkedId { index: 0, ..output }..=ParkedId { index: u32::MAX, ..output };
        self.by_id.range(record).filter(|(_, letter)| letter.precedes_replay).map(|(id, _)| *id)
    }

    /// The next letter from before the replay that its window has left out.
    pub(super) fn left_out_after(&self, last: Option<ParkedId>) -> Option<ParkedId> {
        self.left_out
            .range((last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
            .next()
            .copied()
    }

    /// Replaces or removes a letter.
    pub(super) fn set(&mut self, id: ParkedId, letter: Option<Letter>) {
        if letter.is_some_and(|letter| letter.precedes_replay && letter.is_left_out) {
            self.left_out.insert(id);
        } else {
            self.left_out.remove(&id);
        }
        let old = match letter {
            Some(letter) => {
                self.bytes += u64::from(letter.bytes);
                self.waiting += usize::from(letter.is_waiting);
                self.before_replay += usize::from(letter.precedes_replay);
                *self.by_sender.entry(letter.sender_hash).or_default() += 1;
                self.by_id.insert(id, letter)
            }
            None => self.by_id.remove(&id),
        };
        let Some(old) = old else { return };
        self.bytes -= u64::from(old.bytes);
        self.waiting -= usize::from(old.is_waiting);
        self.before_replay -= usize::from(old.precedes_replay);
        match self.by_sender.get_mut(&old.sender_hash) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                self.by_sender.remove(&old.sender_hash);
            }
        }
    }
}
