//! [`Schedule`], which decides whose waiting messages are handled next. It does no I/O.
//!
//! Invariants:
//! 1. A sender's documents are in at most one job, and so is its cursor.
//! 2. Retries can all hang, so they have their own jobs. No retry waits forever.
//! 3. Reads sweep over the log, so each cursor is served, however far the others are behind.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::parked::{Cursor, Queue};

/// The most queues that are sent at once: those that start with a first attempt, and those that repeat a failed message.
pub(crate) const FIRST_ATTEMPTS_MAX: usize = 20;
pub(crate) const RETRIES_MAX: usize = 12;
/// One of this many retries goes to the queue that has been due for the longest time.
const LONGEST_WAIT_TURN: usize = 4;
/// The most reads of the log whose outputs are in memory.
const ROUNDS_MAX: usize = 3;

/// The jobs of one owner in one partition.
#[derive(Default)]
pub(crate) struct Schedule {
    /// The due queues. The most urgent queue of each list is last.
    first_attempts: Vec<Queue>,
    retries: Vec<Queue>,
    busy_queues: BTreeSet<u64>,
    running_retries: usize,
    started_retries: usize,
    busy_cursors: BTreeSet<String>,
    rounds: usize,
    is_reading: bool,
    /// The next read is for the first cursor from this offset on.
    sweep: u64,
}

impl Schedule {
    /// Replaces the due queues. If a sender has two, the first one counts.
    pub(crate) fn set_due(&mut self, due: Vec<Queue>) {
        let mut senders = self.busy_queues.clone();
        let free = due.into_iter().filter(|queue| senders.insert(queue.sender_hash));
        (self.retries, self.first_attempts) = free.partition(|queue| queue.has_failed);
        self.first_attempts.sort_by_key(|queue| Reverse(queue.due_ms));
        self.retries.sort_by_key(|queue| queue.parked_ms);
    }

    /// Starts a job for a queue whose first message hasn't failed.
    pub(crate) fn start_first_attempt(&mut self) -> Option<Queue> {
        let queue = self
            .first_attempts
            .pop_if(|_| self.busy_queues.len() - self.running_retries < FIRST_ATTEMPTS_MAX)?;
        self.busy_queues.insert(queue.sender_hash);
        Some(queue)
    }

    /// If a retry could start: when the most recent of the due failures began.
    pub(crate) fn newest_failure(&self) -> Option<u64> {
        self.retries.last().filter(|_| self.running_retries < RETRIES_MAX).map(|queue| queue.parked_ms)
    }

    /// Starts the retry that has got a token. A recent failure is the most likely to have ended, so it usually goes first.
    pub(crate) fn start_retry(&mut self) -> Option<Queue> {
        self.started_retries += 1;
        let at = if self.started_retries.is_multiple_of(LONGEST_WAIT_TURN) {
            (0..self.retries.len()).min_by_key(|at| self.retries[*at].due_ms)?
        } else {
            self.retries.len().checked_sub(1)?
        };
        let queue = self.retries.remove(at);
        self.running_retries += 1;
        self.busy_queues.insert(queue.sender_hash);
        Some(queue)
    }

    pub(crate) fn end_queue(&mut self, queue: &Queue) {
        self.running_retries -= usize::from(queue.has_failed);
        self.busy_queues.remove(&queue.sender_hash);
    }

    /// Starts a read of the log. Returns the cursors that it may serve, in the order of the log.
    pub(crate) fn start_read(&mut self, list: impl FnOnce() -> Vec<Cursor>) -> Option<Vec<Cursor>> {
        if self.is_reading || self.rounds >= ROUNDS_MAX {
            return None;
        }
        let mut cursors = list();
        cursors.retain(|cursor| !self.busy_cursors.contains(&cursor.sender));
        if cursors.iter().any(|cursor| cursor.start.offset >= self.sweep) {
            cursors.retain(|cursor| cursor.start.offset >= self.sweep);
        }
        cursors.sort_by_key(|cursor| cursor.start);
        self.is_reading = !cursors.is_empty();
        self.is_reading.then_some(cursors)
    }

    /// Ends the read before the record `next`, and starts a round for these senders. Returns whether it is the only round.
    pub(crate) fn start_round(&mut self, senders: &[String], next: u64) -> bool {
        self.is_reading = false;
        self.sweep = next + 1;
        self.busy_cursors.extend(senders.iter().cloned());
        self.rounds += 1;
        self.rounds == 1
    }

    pub(crate) fn end_round(&mut self, senders: &[String]) {
        self.rounds -= 1;
        for sender in senders {
            self.busy_cursors.remove(sender);
        }
    }
}
