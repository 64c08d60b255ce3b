//! [`Refusals`], which tells whether a 429 or 503 says something about the endpoint's rate. It does no I/O and reads no clock.
//!
//! A rate limit refuses any sender, and refuses many calls while the hub doesn't slow down. So two kinds of refusals are no evidence:
//! those that stay with the same senders while other senders are accepted, and a few among many successes.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

/// A sender is a suspect for this time after its latest refusal.
const SUSPECT_TIME: Duration = Duration::from_secs(60);
/// Beyond this number, all suspects are forgotten.
const SUSPECTS_MAX: usize = 4096;
/// So many accepted calls of other senders, without a new suspect, put the blame on the suspects.
const OTHERS_MIN: u32 = 2;
/// The share of refusals is that of about the latest 30 calls.
const DECAY: f64 = 0.97;
/// A new endpoint starts with these accepted calls, so that a single refusal is rare.
const ASSUMED_CALLS: f64 = 3.0;

pub(super) struct Refusals {
    /// The time of the latest refusal, by the hash of its sender.
    suspects: HashMap<u64, Instant>,
    /// The accepted calls of other senders since the latest refusal of any of them.
    others_accepted: u32,
    accepted: f64,
    refused: f64,
}

impl Refusals {
    pub(super) fn new() -> Refusals {
        Refusals { suspects: HashMap::new(), others_accepted: 0, accepted: ASSUMED_CALLS, refused: 0.0 }
    }

    fn is_suspect(&self, now: Instant, sender: Option<u64>) -> bool {
        sender.and_then(|sender| self.suspects.get(&sender)).is_some_and(|at| now < *at + SUSPECT_TIME)
    }

    /// Whether the receiver refuses this sender for its own sake. `sender` is `None` for a batch of several senders.
    pub(super) fn blames(&self, now: Instant, sender: Option<u64>) -> bool {
        self.others_accepted >= OTHERS_MIN && self.is_suspect(now, sender)
    }

    /// Whether less than a third of the latest calls were refused.
    pub(super) fn are_rare(&self) -> bool {
        self.refused * 2.0 < self.accepted
    }

    pub(super) fn accepted(&mut self, now: Instant, sender: Option<u64>) {
        self.others_accepted = self.others_accepted.saturating_add((!self.is_suspect(now, sender)).into());
        (self.accepted, self.refused) = (self.accepted * DECAY + 1.0, self.refused * DECAY);
    }

    /// Returns whether the sender is to blame. A sender that waits apart is a suspect already, however long it has paused.
    pub(super) fn refused(&mut self, now: Instant, sender: Option<u64>, waits_apart: bool) -> bool {
        if !waits_apart && !self.is_suspect(now, sender) {
            self.others_accepted = 0;
        }
        if self.suspects.len() >= SUSPECTS_MAX {
            self.suspects.clear();
        }
        self.suspects.extend(sender.map(|sender| (sender, now)));
        let is_blamed = self.blames(now, sender);
        if !is_blamed && !waits_apart {
            (self.accepted, self.refused) = (self.accepted * DECAY, self.refused * DECAY + 1.0);
        }
        is_blamed
    }
}
