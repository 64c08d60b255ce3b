//! [`Schedule`], which decides whose waiting messages are handled next. It does no I/O.
//!
//! Invariants:
//! 1. A sender's documents are in at most one job, and so is its cursor.
//! 2. Retries can all hang, so they get only a part of the jobs.
//! 3. Reads sweep over the log, so each cursor is served, however far the others are behind.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::parked::{Cursor, Queue};

/// The most senders whose documents are sent at once, and how many of them may repeat a failed message.
pub(crate) const QUEUES_MAX: usize = 32;
pub(crate) const RETRIES_MAX: usize = 12;
/// The most reads of the log whose outputs are in memory.
const ROUNDS_MAX: usize = 3;

/// The jobs of one owner in one partition.
#[derive(Default)]
pub(crate) struct Schedule {
    /// The most urgent queue is last.
    due: Vec<Queue>,
    busy_queues: BTreeSet<Arc<str>>,
    retries: usize,
    busy_cursors: BTreeSet<String>,
    rounds: usize,
    is_reading: bool,
    /// The next read is for the first cursor from this offset on.
    sweep: u64,
}

impl Schedule {
    /// Replaces the due queues. Those with the fewest retries go first, so that senders that always fail don't delay the others.
    pub(crate) fn set_due(&mut self, mut due: Vec<Queue>) {
        due.retain(|queue| !self.busy_queues.contains(&queue.sender));
        due.sort_by_key(|queue| std::cmp::Reverse((queue.retries, queue.due_ms)));
        self.due = due;
    }

    /// Starts a job for a due queue.
    pub(crate) fn start_queue(&mut self) -> Option<Queue> {
        if self.busy_queues.len() >= QUEUES_MAX {
            return None;
        }
        let at = self.due.iter().rposition(|queue| !queue.is_retry() || self.retries < RETRIES_MAX)?;
        let queue = self.due.remove(at);
        self.retries += usize::from(queue.is_retry());
        self.busy_queues.insert(queue.sender.clone());
        Some(queue)
    }

    pub(crate) fn end_queue(&mut self, queue: &Queue) {
        self.retries -= usize::from(queue.is_retry());
        self.busy_queues.remove(&queue.sender);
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
