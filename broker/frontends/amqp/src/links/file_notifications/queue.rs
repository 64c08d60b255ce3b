//! The state of one partition's file notifications, and its stored form. This module does no I/O.
//!
//! Invariant: each notification before [`Queue::scanned`] is either completed or pending.

use std::collections::BTreeMap;

use fleetline_runtime::{Codec, Table};
use serde::{Deserialize, Serialize};

/// The document of each partition.
pub(crate) const CHECKPOINT: Table<Checkpoint> =
    Table::new("amqp/files", Codec::json()).ignoring_undecodable();
/// How long a receiver has a notification to itself, as in Azure IoT Hub.
const LOCK_MS: u64 = 60_000;
/// How often a notification is given back before it is given up.
pub(super) const DELIVERIES_MAX: u32 = 10;
/// Pending notifications of a partition. Later notifications wait in the stream. This limits the size of the document.
const PENDING_MAX: usize = 256;

/// The stored form of a [`Queue`]. Without pending notifications, it has only `next`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    /// All notifications before this offset are completed.
    pub(crate) next: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    scanned: Option<u64>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pending: BTreeMap<u64, Lock>,
}

impl Checkpoint {
    /// A checkpoint without pending notifications.
    pub(crate) fn at(next: u64) -> Checkpoint {
        Checkpoint { next, scanned: None, pending: BTreeMap::new() }
    }
}

/// The state of a notification that was delivered and isn't completed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Lock {
    /// The receiver that got it last.
    holder: u64,
    until_ms: u64,
    /// How often it was given back.
    returns: u32,
}

/// The notifications of a partition. Each method that changes it returns whether it did.
#[derive(Clone, Debug, Default)]
pub(super) struct Queue {
    /// The offset at which the search for new notifications continues.
    pub(super) scanned: u64,
    pending: BTreeMap<u64, Lock>,
}

impl Queue {
    pub(super) fn of(stored: Option<&Checkpoint>) -> Queue {
        stored.map_or_else(Queue::default, |stored| Queue {
            scanned: stored.scanned.unwrap_or(stored.next),
            pending: stored.pending.clone(),
        })
    }

    pub(super) fn into_checkpoint(self) -> Checkpoint {
        let scanned = (!self.pending.is_empty()).then_some(self.scanned);
        Checkpoint { next: self.first_uncompleted(), scanned, pending: self.pending }
    }

    /// The offset before which all notifications are completed.
    fn first_uncompleted(&self) -> u64 {
        self.pending.keys().next().copied().unwrap_or(self.scanned)
    }

    pub(super) fn is_full(&self) -> bool {
        self.pending.len() >= PENDING_MAX
    }

    /// Whether the queue is full of notifications whose locks have expired.
    pub(super) fn is_stalled(&self, now_ms: u64) -> bool {
        self.is_full() && self.pending.values().all(|lock| lock.until_ms <= now_ms)
    }

    /// The offsets of the pending notifications that no other receiver has locked.
    pub(super) fn available(&self, receiver: u64, now_ms: u64) -> Vec<u64> {
        let is_available = |lock: &Lock| lock.holder == receiver || lock.until_ms <= now_ms;
        self.pending.iter().filter(|(_, lock)| is_available(lock)).map(|(offset, _)| *offset).collect()
    }

    /// Locks an available notification, or the first notification from [`Queue::scanned`] on.
    pub(super) fn lock(&mut self, offset: u64, receiver: u64, now_ms: u64) -> bool {
        let is_new = offset >= self.scanned && !self.is_full();
        if !is_new && !self.available(receiver, now_ms).contains(&offset) {
            return false;
        }
        self.scanned = self.scanned.max(offset + 1);
        let lock = self.pending.entry(offset).or_default();
        lock.holder = receiver;
        lock.until_ms = now_ms + LOCK_MS;
        true
    }

    /// Notes that there is no new notification before an offset.
    pub(super) fn skip_to(&mut self, offset: u64) -> bool {
        let moves = offset > self.scanned;
        self.scanned = self.scanned.max(offset);
        moves
    }

    /// Completes a notification, also if its lock has expired.
    pub(super) fn complete(&mut self, offset: u64) -> bool {
        self.pending.remove(&offset).is_some()
    }

    /// Unlocks a notification that its receiver has given back. After [`DELIVERIES_MAX`] returns, it is removed.
    pub(super) fn give_back(&mut self, offset: u64, receiver: u64) -> bool {
        let Some(lock) = self.pending.get_mut(&offset).filter(|lock| lock.holder == receiver) else {
            return false;
        };
        lock.until_ms = 0;
        lock.returns += 1;
        if lock.returns >= DELIVERIES_MAX {
            self.pending.remove(&offset);
        }
        true
    }

    pub(super) fn is_pending(&self, offset: u64) -> bool {
        self.pending.contains_key(&offset)
    }

    /// Unlocks all notifications of a receiver.
    pub(super) fn unlock_all(&mut self, receiver: u64) -> bool {
        let mut changed = false;
        for lock in self.pending.values_mut().filter(|lock| lock.holder == receiver && lock.until_ms > 0) {
            lock.until_ms = 0;
            changed = true;
        }
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_pinned() {
        let text = |queue: &Queue| serde_json::to_string(&queue.clone().into_checkpoint()).unwrap();
        let read = |text: &str| Queue::of(Some(&serde_json::from_str::<Checkpoint>(text).unwrap()));
        let mut queue = read(r#"{"next":3}"#);
        assert!(queue.lock(5, 7, 1000));
        let locked = r#"{"next":5,"scanned":6,"pending":{"5":{"holder":7,"untilMs":61000,"returns":0}}}"#;
        assert_eq!(text(&queue), locked);
        let mut queue = read(locked);
        assert!(queue.complete(5));
        assert_eq!(text(&queue), r#"{"next":6}"#);
    }

    #[test]
    fn a_lock_excludes_other_receivers_until_it_expires() {
        let mut queue = Queue::default();
        assert!(queue.lock(5, 1, 0));
        assert!(!queue.lock(5, 2, LOCK_MS - 1));
        assert!(queue.lock(5, 2, LOCK_MS));
        assert!(!queue.give_back(5, 1) && !queue.unlock_all(1));
        assert!(queue.complete(5));
        assert!(!queue.lock(5, 1, 2 * LOCK_MS));
    }

    #[test]
    fn returns_and_pending_notifications_are_limited() {
        let mut queue = Queue::default();
        let full = PENDING_MAX as u64;
        assert!((0..full).all(|offset| queue.lock(offset, 1, 0)));
        assert!(!queue.lock(full, 1, 0));
        assert!(!queue.is_stalled(LOCK_MS - 1) && queue.is_stalled(LOCK_MS));
        for _ in 0..DELIVERIES_MAX {
            assert!(queue.lock(0, 1, 0) && queue.give_back(0, 1));
        }
        assert!(!queue.is_pending(0) && queue.lock(full, 1, 0));
    }
}
