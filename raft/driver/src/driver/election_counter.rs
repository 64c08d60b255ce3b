//! Counts the elections that a replica starts because its group has lost its leader. A planned handover doesn't count.

use std::sync::atomic::{AtomicU64, Ordering};

use fleetline_types::Term;

#[derive(Default)]
pub(crate) struct Elections {
    /// The latest term that is counted, or that belongs to a handover.
    term: AtomicU64,
    count: AtomicU64,
}

impl Elections {
    /// Notes that the leader of `term` has asked this replica to take over.
    pub(crate) fn expect_handover(&self, term: Term) {
        self.term.fetch_max(term.0.saturating_add(1), Ordering::Relaxed);
    }

    /// Notes that this replica asks a peer for its vote in `term`.
    pub(crate) fn note_campaign(&self, term: Term) {
        if self.term.fetch_max(term.0, Ordering::Relaxed) < term.0 {
            self.count.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }
}
