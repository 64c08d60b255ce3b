//! The writer's input queue, limited in bytes.
//!
//! A sender reserves room first (and waits for it, holding no lock), then changes the group's state
//! and pushes under the group's lock, which never waits. So the order of changes is the order in
//! the queue, and the writer can take group locks while senders wait for room.
//!
//! All hand-written synchronization is here. `src/tests/loom_models.rs` compiles this file a second time, with loom's types as
//! `super::locks`. So it must import nothing else from the crate, and its unit test is in `src/tests.rs`.
//!
//! Not here: what a request is; fairness between senders.

use std::collections::VecDeque;

use super::locks::{Condvar, Mutex};

/// A queue of requests with a limit on their bytes.
#[derive(Debug)]
pub(crate) struct ByteQueue<T> {
    state: Mutex<State<T>>,
    /// Signalled when something was pushed, or the queue closed.
    work: Condvar,
    /// Signalled when bytes became free, or the queue closed.
    room: Condvar,
    bytes_max: u64,
    /// Whether a sender waits for room; a single-threaded user can't.
    blocking: bool,
}

#[derive(Debug)]
struct State<T> {
    items: VecDeque<(T, u64)>,
    /// Reserved and queued bytes.
    bytes: u64,
    closed: bool,
}

impl<T> ByteQueue<T> {
    pub(crate) fn new(bytes_max: u64, blocking: bool) -> Self {
        let state = State { items: VecDeque::new(), bytes: 0, closed: false };
        let work = Condvar::new();
        let room = Condvar::new();
        ByteQueue { state: Mutex::new(state), work, room, bytes_max, blocking }
    }

    /// Waits until `bytes` fit, or the queue is empty (so that a request larger than the limit still goes through), or
    /// it is closed.
    pub(crate) fn reserve(&self, bytes: u64) {
        let mut state = self.state.lock();
        while self.blocking && !state.closed && state.bytes > 0 && state.bytes + bytes > self.bytes_max {
            state = self.room.wait(state);
        }
        state.bytes += bytes;
    }

    /// Gives a reservation back.
    pub(crate) fn cancel(&self, bytes: u64) {
        self.state.lock().bytes -= bytes;
        self.room.notify_all();
    }

    /// Queues an item for which `bytes` were reserved; gives it back when the queue is closed.
    pub(crate) fn push(&self, item: T, bytes: u64) -> Result<(), T> {
        let mut state = self.state.lock();
        if state.closed {
            state.bytes -= bytes;
            return Err(item);
        }
        state.items.push_back((item, bytes));
        drop(state);
        self.work.notify_one();
        Ok(())
    }

    /// Takes the first item and what waits behind it, up to `round_bytes`. Waits for the first
    /// one when `wait`; empty means closed and drained, or nothing there.
    pub(crate) fn take(&self, round_bytes: u64, wait: bool) -> Vec<T> {
        let mut state = self.state.lock();
        while wait && state.items.is_empty() && !state.closed {
            state = self.work.wait(state);
        }
        let mut round = Vec::new();
        let mut taken = 0;
        while let Some((_, bytes)) = state.items.front() {
            if !round.is_empty() && taken + bytes > round_bytes {
                break;
            }
            taken += bytes;
            round.extend(state.items.pop_front().map(|(item, _)| item));
        }
        state.bytes -= taken;
        drop(state);
        if taken > 0 {
            self.room.notify_all();
        }
        round
    }

    /// Refuses new requests. Queued requests can still be taken.
    pub(crate) fn close(&self) {
        self.state.lock().closed = true;
        self.work.notify_all();
        self.room.notify_all();
    }

    /// Requests and bytes that wait.
    pub(crate) fn waiting(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.items.len() as u64, state.bytes)
    }

    pub(crate) fn bytes_max(&self) -> u64 {
        self.bytes_max
    }
}
