//! Decides which conditions count as met after a recovery has skipped lost entries.
//!
//! A later command may expect a version that a lost entry has set. The log also holds commands that were refused, so only
//! versions that the lost entries can explain are accepted. The object then continues from the expected version, and the
//! following conditions are judged exactly again.

use std::ops::Range;

use fleetline_types::LogIndex;

/// The indexes of the skipped entries, in order. Empty except in a recovery.
#[derive(Clone, Debug, Default)]
pub(crate) struct LostEntries(Vec<Range<u64>>);

impl LostEntries {
    pub(crate) fn add(&mut self, lost: Range<LogIndex>) {
        match self.0.last_mut() {
            Some(last) if last.end == lost.start.0 => last.end = lost.end.0,
            _ => self.0.push(lost.start.0..lost.end.0),
        }
    }

    pub(crate) fn any(&self) -> bool {
        !self.0.is_empty()
    }

    /// Whether lost entries may have raised a counter, such as an ETag, from `current` to `expected`.
    pub(crate) fn explain_counter(&self, current: u64, expected: u64) -> bool {
        expected > current && expected - current <= self.0.iter().map(|lost| lost.end - lost.start).sum()
    }

    /// Whether a lost entry has replaced the number of a change, such as a session's epoch, with `expected`.
    pub(crate) fn explain_change(&self, current: u64, expected: u64) -> bool {
        expected > current && self.0.iter().any(|lost| lost.contains(&(expected >> 8)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
