//! An in-memory cache of the expiry times of queued cloud-to-device messages.
//!
//! A queue's row holds the number of messages and the earliest expiry time. Without this cache, removing a message
//! would require reading all the others, including their bodies. A device that drains a long queue would then stall
//! its whole partition.
//!
//! Invariant: a cached value always equals what the rows say. The cache can be dropped at any time without changing
//! any result.

use std::collections::BTreeMap;

/// The number of cached queues. They take about a megabyte when all are full.
const QUEUES_MAX: usize = 1000;

/// The expiry times of one queue, by message number.
pub(crate) type Queue = Vec<(u64, u64)>;

/// The expiries of the queues that were changed last.
#[derive(Debug, Default)]
pub(crate) struct Expiries(BTreeMap<Vec<u8>, Queue>);

impl Expiries {
    /// The cached expiry times of the queue whose rows begin with `prefix`.
    pub(crate) fn of(&self, prefix: &[u8]) -> Option<&Queue> {
        self.0.get(prefix)
    }

    /// Caches a whole queue, in the order of its sequence numbers.
    pub(crate) fn cache_queue(&mut self, prefix: Vec<u8>, queue: Queue) {
        if self.0.len() >= QUEUES_MAX {
            self.0.pop_first();
        }
        self.0.insert(prefix, queue);
    }

    /// Adds a stored message.
    pub(crate) fn stored(&mut self, prefix: &[u8], sequence: u64, expires_ms: u64) {
        let Some(queue) = self.0.get_mut(prefix) else { return };
        match queue.binary_search_by_key(&sequence, |(number, _)| *number) {
            Ok(at) => queue[at].1 = expires_ms,
            Err(at) => queue.insert(at, (sequence, expires_ms)),
        }
    }

    /// Removes a message that has left its queue.
    pub(crate) fn removed(&mut self, prefix: &[u8], sequence: u64) {
        if let Some(queue) = self.0.get_mut(prefix) {
            queue.retain(|(number, _)| *number != sequence);
        }
    }

    /// Forgets a queue.
    pub(crate) fn forget(&mut self, prefix: &[u8]) {
        self.0.remove(prefix);
    }
}
