//! The checker of one partition in runs that may lose records, and whose offsets a recovery may move.
//!
//! Records are known by their numbers, which rise in the order of sending. A record may be missing only if its frame was
//! damaged, if it was only on lost nodes, or if retention has deleted it. `ledger/clients.rs` has the workload.
//!
//! Not here: runs in which nothing may be lost (`account.rs`, `journal.rs`).

mod clients;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use fleetline_types::{Gaps, LogIndex, Offset, PartitionId};

pub(crate) use self::clients::{LedgerClients, finish, start_hub};

/// The length of a label, such as `<0:00000042>`.
const LABEL_BYTES: usize = 12;

/// The text by which a record is found, in an answer and on a disk.
pub(crate) fn label(partition: PartitionId, number: u64) -> String {
    format!("<{}:{number:08}>", partition.0)
}

/// The records whose labels are in these bytes, each with the position of its label.
pub(crate) fn labels(bytes: &[u8]) -> impl Iterator<Item = (usize, PartitionId, u64)> {
    let starts = bytes.windows(LABEL_BYTES).enumerate().filter(|(_, window)| window[0] == b'<');
    starts.filter_map(|(at, window)| {
        let (partition, number) =
            std::str::from_utf8(&window[1..]).ok()?.strip_suffix('>')?.split_once(':')?;
        Some((at, PartitionId(partition.parse().ok()?), number.parse().ok()?))
    })
}

/// The history of the records of one partition.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    sent: u64,
    /// The record number at each offset that a client has observed.
    offsets: BTreeMap<u64, u64>,
    /// The acknowledged records, each with an upper bound on its log index.
    acknowledged: BTreeMap<u64, LogIndex>,
    /// Records that a fault has destroyed.
    destroyed: BTreeSet<u64>,
    /// Records that retention may have deleted, each with an entry that is before the trim.
    expired: BTreeMap<u64, LogIndex>,
    /// Records that the consumer has read.
    consumed: BTreeSet<u64>,
}

impl Ledger {
    pub(crate) fn acknowledged_count(&self) -> u64 {
        self.acknowledged.len() as u64
    }

    pub(crate) fn is_acknowledged(&self, number: u64) -> bool {
        self.acknowledged.contains_key(&number)
    }

    /// A fault has hit the frame of this record.
    pub(crate) fn destroy(&mut self, number: u64) {
        self.destroyed.insert(number);
    }

    /// Only one replica is left. It had all entries up to `had`, and none after `kept`.
    pub(crate) fn lose_others(&mut self, had: Option<LogIndex>, kept: Option<LogIndex>) {
        let later = self.acknowledged.iter().filter(|(_, entry)| Some(**entry) > had);
        self.destroyed.extend(later.map(|(number, _)| *number));
        self.expired.retain(|_, before_trim| Some(*before_trim) < kept);
    }

    /// Records that a client has observed a record at this offset.
    fn record_offset(&mut self, offset: u64, number: u64) -> Result<(), String> {
        match *self.offsets.entry(offset).or_insert(number) {
            known if known == number => Ok(()),
            known => Err(format!("P3: offset {offset} names record {known} and record {number}")),
        }
    }

    fn may_be_missing(&self, number: u64) -> bool {
        self.destroyed.contains(&number) || self.expired.contains_key(&number)
    }

    /// A reader was told that the records at these offsets are lost. A recovery has moved those in its `gaps`.
    fn check_skipped(&self, offsets: Range<u64>, gaps: &Gaps) -> Result<(), String> {
        let is_used = |offset: u64| gaps.skip(Offset(offset)) == Offset(offset);
        match self
            .offsets
            .range(offsets)
            .filter(|(offset, _)| is_used(**offset))
            .find(|(_, number)| !self.may_be_missing(**number))
        {
            Some((offset, number)) => {
                Err(format!("P1: a reader skips the intact record {number} at {offset}"))
            }
            None => Ok(()),
        }
    }

    /// Checks the records of a whole stream, after the consumer has reached its end.
    fn check(&self, readable: &[u64]) -> Result<(), String> {
        if let Some(pair) = readable.windows(2).find(|pair| pair[0] >= pair[1]) {
            return Err(format!("P4: record {} follows record {}", pair[1], pair[0]));
        }
        let is_lost =
            |number: &&u64| readable.binary_search(number).is_err() && !self.may_be_missing(**number);
        let lost: Vec<&u64> = self.acknowledged.keys().filter(is_lost).collect();
        if let (Some(first), Some(last)) = (lost.first(), lost.last()) {
            let count = lost.len();
            return Err(format!(
                "P1: {count} acknowledged records from {first} to {last} are intact, but missing"
            ));
        }
        match readable.iter().find(|number| !self.consumed.contains(number)) {
            Some(number) => Err(format!("P7: the consumer's checkpoint has skipped record {number}")),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_destroyed_and_expired_records_may_be_missing() {
        let mut ledger = Ledger::default();
        for number in 0..5 {
            ledger.record_offset(10 + number, number).unwrap();
            ledger.acknowledged.insert(number, LogIndex(number));
        }
        ledger.consumed.extend(0..5);
        ledger.expired.insert(0, LogIndex(4));
        ledger.destroy(2);
        ledger.check(&[1, 3, 4]).unwrap();
        ledger.check_skipped(12..13, &Gaps::default()).unwrap();
        assert!(
            ledger.check_skipped(12..14, &Gaps::default()).is_err() && ledger.record_offset(12, 3).is_err()
        );
        for wrong in [&[1, 4][..], &[1, 4, 3], &[1, 3, 3, 4], &[1, 3, 4, 5]] {
            assert!(ledger.check(wrong).is_err(), "{wrong:?}");
        }
        // The survivor has neither the last record nor the trim.
        ledger.lose_others(Some(LogIndex(3)), Some(LogIndex(3)));
        assert!(ledger.check(&[0, 1, 3]).is_ok() && ledger.check(&[1, 3]).is_err());
    }
}
