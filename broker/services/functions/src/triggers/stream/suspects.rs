//! Remembers the senders of a partition whose last record became a dead letter, so that their next records cost little time.
//!
//! A suspect's record gets no retries, and stays out of the other senders' batches. A witness also counts for the suspect's records
//! that its search has seen. So a sender whose records all fail needs fewer witnesses than it has records.

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;
use tokio::time::Instant;

use crate::app::Crashes;
use crate::recent_results::RecentResults;

/// Beyond this number, all suspects are forgotten. That only costs time.
const SUSPECTS_MAX: usize = 10_000;

/// See the module's header.
#[derive(Default)]
pub(super) struct Suspects {
    /// Each suspect has the crashes of its last record, so that its next record starts in isolation.
    senders: HashMap<Bytes, Crashes>,
    proof: Option<Proof>,
}

/// The result of the last search that has led to a dead letter.
struct Proof {
    at: Instant,
    /// The end of the records that the search has seen.
    until: u64,
    /// The witnesses that failed before another witness succeeded.
    failed: BTreeSet<u64>,
}

impl Suspects {
    pub(super) fn contains(&self, sender: &[u8]) -> bool {
        self.senders.contains_key(sender)
    }

    pub(super) fn crashes_of(&self, sender: &[u8]) -> Option<Crashes> {
        self.senders.get(sender).cloned()
    }

    /// Records that the sender's record has become a dead letter.
    pub(super) fn add(&mut self, sender: &[u8], crashes: Crashes) {
        if self.senders.len() >= SUSPECTS_MAX {
            self.senders.clear();
        }
        // A slice would keep its whole page in memory.
        self.senders.insert(Bytes::copy_from_slice(sender), crashes);
    }

    /// Records that the sender's record has succeeded.
    pub(super) fn remove(&mut self, sender: &[u8]) {
        self.senders.remove(sender);
    }

    /// Records that the function works, after a search up to `until` in which these witnesses have failed.
    pub(super) fn prove(&mut self, until: u64, failed: BTreeSet<u64>) {
        self.proof = Some(Proof { at: Instant::now(), until, failed });
    }

    /// Whether this record has already waited behind an earlier dead letter.
    pub(super) fn has_waited(&self, offset: u64) -> bool {
        self.proof.as_ref().is_some_and(|proof| offset < proof.until)
    }

    /// Whether a record that has just failed needs no witness of its own. A recovery since the proof shows an outage, and voids it.
    pub(super) fn is_proven(&self, sender: &[u8], offset: u64, results: &RecentResults) -> bool {
        self.proof.as_ref().is_some_and(|proof| {
            offset < proof.until
                && (self.contains(sender) || proof.failed.contains(&offset))
                && !results.has_recovered(proof.at.elapsed())
        })
    }
}
