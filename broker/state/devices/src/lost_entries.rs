//! Decides which conditions count as met after a recovery has skipped lost entries.
//!
//! A node without other replicas repairs damaged changes from spare copies (`fleetline_raft_group::SpareEntries`), so usually
//! only record batches are lost. They change no identity and no twin, and all conditions on these stay exact.
//!
//! If a change has no spare, a later command may expect a version that the lost entry has set. The log also holds commands that
//! were refused, so only versions that the lost entries can explain are accepted. The object then continues from the expected
//! version, and the following conditions are exact again.
//!
//! A lock command names no message: it takes the first unlocked message. After a lost change, that may differ from the
//! message that the receiver got, so lock commands then lock nothing. Their settlements fail, and the messages are
//! delivered again.

use std::collections::BTreeSet;
use std::ops::Range;

use fleetline_types::LogIndex;

use crate::command::{Condition, Op};
use crate::rows::DeviceKey;

/// Whether the outcome of an operation depends on earlier changes in a way that a recovery can't infer from the log. The spare
/// copies of those changes must be durable before the operation is answered.
pub fn is_conditional(op: &Op) -> bool {
    match op {
        Op::PutDevice(_) | Op::DeleteDevice(_) | Op::ImportDevice(_) | Op::FinishUpload(_) => true,
        Op::PatchTwin(patch) => patch.condition.kind == Condition::TAG,
        Op::PatchReported(patch) => patch.if_version != 0,
        Op::PutDocument(put) => put.delete || put.condition.kind != Condition::UPSERT,
        _ => op.items().iter().filter_map(|item| item.op.as_ref()).any(is_conditional),
    }
}

/// Why the operator must check something that was changed after a lost change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub enum Doubt {
    /// A conditional change is applied, although it may have been refused at its time.
    #[display("a change after the damage was applied, but the hub may have refused it")]
    Kept,
    /// A change is refused, although it may have been accepted at its time.
    #[display("a change after the damage was not applied, but the hub may have accepted it")]
    Dropped,
    /// The identity, MQTT client or enrollment is disabled, because its status or its credentials are unknown.
    #[display("it was disabled, because the damage leaves its status or credentials unknown")]
    Disabled,
}

/// The skipped entries. Empty except in a recovery.
#[derive(Clone, Debug, Default)]
pub(crate) struct LostEntries {
    /// The indexes of all of them, in order.
    indexes: Vec<Range<u64>>,
    /// How many may have been changes. `None` if all are known to be batches.
    changes: Option<u64>,
    /// The settlements of cloud-to-device messages since a change was lost.
    settlements: u32,
    /// The identities that were created after the last lost change, which therefore can't have deleted them.
    pub(crate) created: BTreeSet<DeviceKey>,
    /// The items that the operator must check, and why.
    pub(crate) doubts: BTreeSet<(Doubt, String)>,
}

impl LostEntries {
    pub(crate) fn add(&mut self, lost: Range<LogIndex>) {
        *self.changes.get_or_insert(0) += lost.end.0 - lost.start.0;
        self.created.clear();
        self.add_batches(lost);
    }

    /// Treats the version that a refused change would have set like that of a lost change.
    pub(crate) fn add_dropped(&mut self, index: u64) {
        if self.indexes.last().is_none_or(|last| !last.contains(&index)) {
            self.add_batches(LogIndex(index)..LogIndex(index + 1));
        }
    }

    pub(crate) fn note_doubt(&mut self, doubt: Doubt, subject: String) {
        self.doubts.insert((doubt, subject));
    }

    pub(crate) fn add_batches(&mut self, lost: Range<LogIndex>) {
        match self.indexes.last_mut() {
            Some(last) if last.end == lost.start.0 => last.end = lost.end.0,
            _ => self.indexes.push(lost.start.0..lost.end.0),
        }
    }

    /// Whether a change may be lost.
    pub(crate) fn any(&self) -> bool {
        self.changes.is_some()
    }

    /// Counts a settlement, which may fail only because of the loss.
    pub(crate) fn note_settlement(&mut self) {
        self.settlements = self.settlements.saturating_add(self.any().into());
    }

    /// The length at which a queue is certain to have been full. Lost changes and failed settlements may have made room in it.
    pub(crate) fn queue_limit(&self, queue_max: u32) -> u32 {
        if self.any() { queue_max.saturating_mul(2).saturating_add(self.settlements) } else { queue_max }
    }

    /// Whether lost entries may have raised a counter, such as an ETag, from `current` to `expected`.
    pub(crate) fn explain_counter(&self, current: u64, expected: u64) -> bool {
        expected > current && expected - current <= self.changes.unwrap_or(0)
    }

    /// Whether a lost entry has replaced the number of a change, such as a session's epoch, with `expected`.
    pub(crate) fn explain_change(&self, current: u64, expected: u64) -> bool {
        expected > current && self.indexes.iter().any(|lost| lost.contains(&(expected >> 8)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Its notification is dropped if the start of the upload is lost.
    #[test]
    fn the_end_of_an_upload_waits_for_the_spares() {
        assert!(is_conditional(&Op::FinishUpload(crate::command::FinishUpload::default())));
    }

    #[test]
    fn a_lost_batch_explains_no_etag() {
        let mut lost = LostEntries::default();
        lost.add_batches(LogIndex(7)..LogIndex(8));
        assert!(!lost.any() && !lost.explain_counter(1, 2) && lost.explain_change(0, 7 << 8));
    }

    #[test]
    fn only_versions_that_lost_entries_can_have_set_are_explained() {
        let mut lost = LostEntries::default();
        assert!(!lost.explain_counter(1, 2) && !lost.explain_change(0, 7 << 8));
        [7, 8].into_iter().for_each(|index| lost.add(LogIndex(index)..LogIndex(index + 1)));
        assert_eq!(
            [4, 5, 6, 7, 8].map(|expected| lost.explain_counter(5, expected)),
            [false, false, true, true, false]
        );
        assert_eq!([6, 7, 8, 9].map(|index| lost.explain_change(0, index << 8)), [false, true, true, false]);
        assert!(!lost.explain_change(9 << 8, 8 << 8));
    }
}
