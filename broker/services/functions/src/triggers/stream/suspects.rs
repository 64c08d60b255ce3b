//! Remembers the senders of a partition whose last record became a dead letter, so that their next records cost little time.
//!
//! A suspect's record gets no retries, and stays out of the other senders' batches. A witness also counts for the suspect's records
//! that its search has seen, if they fail with the same error. So a sender whose records all fail needs fewer witnesses than it has
//! records, but an outage that begins after a bad record doesn't inherit that record's witnesses.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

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
    /// The [`error_kind`] of the dead letter.
    error: String,
}

/// The part of an error that precedes the values that it quotes. Numbers stay, because they can be status codes.
fn error_kind(reason: &str) -> &str {
    reason.split(['\n', '"', '\'', '`', '(', '[', '{']).next().unwrap_or_default()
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

    /// Records that `reason` belongs to a record, after a search up to `until` in which these witnesses have failed.
    pub(super) fn prove(&mut self, reason: &str, until: u64, failed: BTreeSet<u64>) {
        self.proof = Some(Proof { at: Instant::now(), until, failed, error: error_kind(reason).to_owned() });
    }

    /// Makes the next failed record need witnesses of its own.
    pub(super) fn forget_proof(&mut self) {
        self.proof = None;
    }

    /// Whether this record has already waited behind an earlier dead letter with the same error.
    pub(super) fn has_waited(&self, offset: u64, reason: &str) -> bool {
        self.proof.as_ref().is_some_and(|proof| offset < proof.until && error_kind(reason) == proof.error)
    }

    /// Whether a record that has just failed needs no further witness: it has also failed before the last witness, or it repeats its
    /// sender's error. A recovery since `calm` before the proof shows an outage that comes and goes, and voids the proof.
    pub(super) fn is_proven(
        &self,
        sender: &[u8],
        offset: u64,
        reason: &str,
        results: &RecentResults,
        calm: Duration,
    ) -> bool {
        self.proof.as_ref().is_some_and(|proof| {
            offset < proof.until
                && (proof.failed.contains(&offset)
                    || (self.contains(sender) && error_kind(reason) == proof.error))
                && !results.has_recovered(proof.at.elapsed() + calm)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_proof_covers_only_the_same_error_while_no_outage_comes_and_goes() {
        let (mut suspects, results, calm) =
            (Suspects::default(), RecentResults::default(), Duration::from_secs(30));
        suspects.add(b"a", Crashes::default());
        results.succeeded(Instant::now(), true);
        for is_calm in [false, true] {
            tokio::time::advance(calm * 2 / 3).await;
            suspects.prove("status 400: '12,5' is no number", 9, BTreeSet::new());
            let is_proven = |reason: &str| suspects.is_proven(b"a", 1, reason, &results, calm);
            assert_eq!(is_proven("status 400: '13,5' is no number"), is_calm);
            assert!(!is_proven("status 503: 'db' is down"));
        }
    }
}
