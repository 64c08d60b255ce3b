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

/// What has happened to a suspect most recently.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Refused,
    /// It was accepted after a refusal, as any sender is under a shared limit.
    Accepted,
    Blamed,
}

pub(super) struct Refusals {
    /// The time of the latest refusal, by the hash of its sender.
    suspects: HashMap<u64, (Instant, Verdict)>,
    last_refused: Option<u64>,
    /// The accepted calls of other senders since the latest refusal of any of them.
    others_accepted: u32,
    accepted: f64,
    refused: f64,
}

impl Refusals {
    pub(super) fn new() -> Refusals {
        let suspects = HashMap::new();
        Refusals { suspects, last_refused: None, others_accepted: 0, accepted: ASSUMED_CALLS, refused: 0.0 }
    }

    fn verdict(&self, now: Instant, sender: Option<u64>) -> Option<Verdict> {
        self.suspects.get(&sender?).filter(|(at, _)| now < *at + SUSPECT_TIME).map(|(_, verdict)| *verdict)
    }

    /// Whether the receiver refuses this sender for its own sake. `sender` is `None` for a batch of several senders.
    pub(super) fn blames(&self, now: Instant, sender: Option<u64>) -> bool {
        self.verdict(now, sender) == Some(Verdict::Blamed)
    }

    /// The refused share of the latest calls.
    pub(super) fn share(&self) -> f64 {
        self.refused / (self.refused + self.accepted)
    }

    pub(super) fn accepted(&mut self, now: Instant, sender: Option<u64>) {
        self.others_accepted =
            self.others_accepted.saturating_add(self.verdict(now, sender).is_none().into());
        if let Some((_, verdict @ Verdict::Refused)) =
            sender.and_then(|sender| self.suspects.get_mut(&sender))
        {
            *verdict = Verdict::Accepted;
        }
        (self.accepted, self.refused) = (self.accepted * DECAY + 1.0, self.refused * DECAY);
    }

    /// Returns whether the sender is to blame. A sender that waits apart is a suspect already, however long it has paused.
    pub(super) fn refused(&mut self, now: Instant, sender: Option<u64>, waits_apart: bool) -> bool {
        let is_repeated = match self.verdict(now, sender) {
            Some(Verdict::Accepted) => self.last_refused == sender,
            Some(Verdict::Refused | Verdict::Blamed) => true,
            None => waits_apart,
        };
        if !is_repeated && !waits_apart {
            self.others_accepted = 0;
        }
        let is_blamed = is_repeated && self.others_accepted >= OTHERS_MIN;
        if self.suspects.len() >= SUSPECTS_MAX {
            self.suspects.clear();
        }
        let verdict = if is_blamed { Verdict::Blamed } else { Verdict::Refused };
        self.suspects.extend(sender.map(|sender| (sender, (now, verdict))));
        if !is_blamed && !waits_apart {
            (self.accepted, self.refused) = (self.accepted * DECAY, self.refused * DECAY + 1.0);
        }
        if !is_blamed {
            self.last_refused = sender;
        }
        is_blamed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_that_move_between_accepted_senders_blame_nobody() {
        let (mut refusals, now) = (Refusals::new(), Instant::now());
        for sender in [1, 2] {
            assert!(!refusals.refused(now, Some(sender), false));
        }
        for (refused, is_blamed) in [(1, false), (2, false), (2, true)] {
            (1..5).for_each(|sender| refusals.accepted(now, Some(sender)));
            assert_eq!(refusals.refused(now, Some(refused), false), is_blamed);
            assert_eq!(refusals.blames(now, Some(refused)), is_blamed);
        }
    }
}
