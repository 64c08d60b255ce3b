//! The level that a partition is known to have, and the queue of the proposals that wait for [`LEVEL_MIN`].
//!
//! Not here: the rise itself (`feature_level`).

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

use fleetline_types::LEVEL_MIN;
use tokio::sync::{Mutex, MutexGuard};
use tokio::task::coop::unconstrained;

#[derive(Default)]
pub(crate) struct LevelGuard {
    /// The partition has at least this level. A level never falls, so the value can't become wrong.
    reached: AtomicU32,
    /// The number of [`Turn`]s.
    waiting: AtomicUsize,
    /// Grants its lock in the order of arrival.
    queue: Mutex<()>,
}

impl LevelGuard {
    /// Whether a proposal needs no [`Turn`].
    pub(crate) fn is_open(&self) -> bool {
        self.has_reached(LEVEL_MIN) && self.waiting.load(Ordering::Acquire) == 0
    }

    pub(crate) fn has_reached(&self, level: u32) -> bool {
        self.reached.load(Ordering::Acquire) >= level
    }

    pub(crate) fn note_reached(&self, level: u32) {
        self.reached.fetch_max(level, Ordering::AcqRel);
    }

    /// Joins the queue, and waits until all earlier turns are dropped.
    pub(crate) async fn turn(&self) -> Turn<'_> {
        self.waiting.fetch_add(1, Ordering::AcqRel);
        let mut turn = Turn { guard: self, _first: None };
        // Tokio could otherwise make the task yield before it has joined the queue.
        turn._first = Some(unconstrained(self.queue.lock()).await);
        turn
    }
}

/// A proposal's place in the queue. Drop it when the group has the proposal.
pub(crate) struct Turn<'a> {
    guard: &'a LevelGuard,
    _first: Option<MutexGuard<'a, ()>>,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.guard.waiting.fetch_sub(1, Ordering::AcqRel);
    }
}
