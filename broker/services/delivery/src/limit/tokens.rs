//! [`Tokens`], the budget of one node for the calls that follow failures. It does no I/O and reads no clock.
//!
//! An answer about a message returns a token. So an endpoint that only fails gets [`TOKENS_MAX`] such calls, and then one per second.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

pub(super) const TOKENS_MAX: u32 = 32;

pub(super) struct Tokens {
    pub(super) left: u32,
    next: Instant,
    /// The rank of each waiter, in the order of arrival.
    pub(super) waiters: BTreeMap<u64, u64>,
    /// The highest rank and the longest waiter take turns, so that no rank starves.
    is_turn_of_rank: bool,
}

impl Tokens {
    pub(super) fn new(now: Instant) -> Tokens {
        Tokens { left: TOKENS_MAX, next: now, waiters: BTreeMap::new(), is_turn_of_rank: true }
    }

    pub(super) fn add(&mut self, count: u32) {
        self.left = self.left.saturating_add(count).min(TOKENS_MAX);
    }

    /// Gives a waiter a token if it is next. The error is the time of the next token.
    pub(super) fn take(&mut self, now: Instant, waiter: u64) -> Result<(), Option<Instant>> {
        if now >= self.next {
            self.add(u32::try_from(1 + (now - self.next).as_secs()).unwrap_or(TOKENS_MAX));
            self.next = now + Duration::from_secs(1);
        }
        let chosen = self.waiters.iter().rev().max_by_key(|(_, rank)| self.is_turn_of_rank.then_some(**rank));
        if self.left == 0 || chosen.is_none_or(|(chosen, _)| *chosen != waiter) {
            return Err(Some(self.next));
        }
        self.left -= 1;
        self.is_turn_of_rank = !self.is_turn_of_rank;
        Ok(())
    }
}
