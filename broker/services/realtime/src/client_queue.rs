//! The limited queue of messages for one client, and the request to close its connection.
//!
//! Fan-out pushes, and the connection's task takes. A push never waits: a client loses its connection if too much arrives while
//! it accepts nothing. The queue of a client that reads is limited by the node's budget (`queue_budget`). The task is woken once
//! when the outbox stops being empty.
//!
//! Invariants: `bytes` is the sum of the weights of `messages`; once `end` is set nothing is added.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::task::Waker;

use parking_lot::Mutex;

use crate::framed_message::Outgoing;

/// The capacity that an empty queue may keep: enough for small bursts, and small compared with the rest of a
/// connection.
const KEPT_CAPACITY: usize = 8;
/// A transport takes no further message beyond this size, because taken messages can't be dropped.
const TAKEN_BYTES_MAX: usize = 64 << 10;

/// Why the connection has to end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The client doesn't read as fast as messages come for it.
    Slow,
    /// A backend said so, perhaps with a reason.
    Ordered(Option<String>),
    /// The node is going down.
    Shutdown,
    /// It has ended already.
    Over,
    /// Its access token has expired, and demands that the connection closes.
    Expired,
    /// It can't continue for this reason, but the client may connect again.
    Retry(&'static str),
}

/// How a push went.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pushed {
    /// It waits for the client.
    Taken,
    /// The client was too slow: the connection ends now.
    Overflowed,
    /// The connection is ending already.
    Ended,
}

#[derive(Debug, Default)]
struct State {
    messages: VecDeque<Outgoing>,
    bytes: usize,
    end: Option<End>,
    waker: Option<Waker>,
}

impl State {
    fn overflow(&mut self) -> Option<Waker> {
        self.end = Some(End::Slow);
        self.messages = VecDeque::new();
        self.bytes = 0;
        self.waker.take()
    }

    /// Frees the memory of an emptied queue, and registers `waker` for the next message.
    fn finish_taking(&mut self, waker: &Waker) {
        if self.messages.is_empty() && self.messages.capacity() > KEPT_CAPACITY {
            self.messages = VecDeque::new();
        }
        remember(&mut self.waker, waker);
    }
}

/// The messages of one client.
#[derive(Debug)]
pub(crate) struct Outbox {
    state: Mutex<State>,
    /// The bytes that have arrived since the client last accepted any.
    unread: AtomicU32,
    unread_max: u32,
    messages_max: u32,
    /// This client's share of the memory that its blocked transport holds.
    blocked: AtomicU32,
}

fn saturated(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

impl Outbox {
    pub(crate) fn new(unread_max: usize, messages_max: usize) -> Outbox {
        Outbox {
            state: Mutex::default(),
            unread: AtomicU32::new(0),
            unread_max: saturated(unread_max),
            messages_max: saturated(messages_max),
            blocked: AtomicU32::new(0),
        }
    }

    /// Records that the client has accepted bytes.
    pub(crate) fn on_written(&self) {
        self.unread.store(0, Relaxed);
    }

    /// Records the memory that the transport has taken and can't write.
    pub(crate) fn set_blocked(&self, bytes: usize) {
        self.blocked.store(saturated(bytes), Relaxed);
    }

    /// Adds messages, in order. They may exceed the limit together, because the client has had no chance to read them.
    pub(crate) fn push(&self, run: &[Outgoing]) -> Pushed {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        if state.end.is_some() {
            return Pushed::Ended;
        }
        let unread = state.bytes.min(self.unread.load(Relaxed) as usize);
        // Without a waker, the connection's task hasn't run since the last push.
        let is_stalled = state.waker.is_some()
            && unread > 0
            && unread + run.first().map_or(0, Outgoing::weight) > self.unread_max as usize;
        if is_stalled || state.messages.len() + run.len() > self.messages_max as usize {
            let waker = state.overflow();
            drop(guard);
            wake(waker);
            return Pushed::Overflowed;
        }
        let weight: usize = run.iter().map(Outgoing::weight).sum();
        state.bytes += weight;
        state.messages.extend(run.iter().cloned());
        self.unread.store(saturated(unread + weight), Relaxed);
        let waker = state.waker.take();
        drop(guard);
        wake(waker);
        Pushed::Taken
    }

    /// Asks the connection to close after the waiting messages. Returns `false` if it is already closing.
    pub(crate) fn end(&self, end: End) -> bool {
        let mut state = self.state.lock();
        let is_first = state.end.is_none();
        state.end.get_or_insert(end);
        let waker = state.waker.take();
        drop(state);
        wake(waker);
        is_first
    }

    /// Wakes the connection's task.
    pub(crate) fn nudge(&self) {
        let waker = self.state.lock().waker.take();
        wake(waker);
    }

    /// Takes up to `count` messages. Without one, `waker` is woken when one comes, or an end.
    pub(crate) fn take(&self, count: usize, waker: &Waker, mut into: impl FnMut(Outgoing)) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let enough = state.bytes.saturating_sub(TAKEN_BYTES_MAX);
        for _ in 0..count {
            let Some(message) = state.messages.pop_front() else { break };
            state.bytes -= message.weight();
            into(message);
            if state.bytes <= enough {
                break;
            }
        }
        state.finish_taking(waker);
    }

    /// Takes messages as long as `pass` accepts them. `waker` is woken when another message comes, or an end.
    pub(crate) fn take_while(&self, waker: &Waker, mut pass: impl FnMut(&Outgoing) -> bool) {
        let mut state = self.state.lock();
        while let Some(message) = state.messages.pop_front_if(|message| pass(message)) {
            state.bytes -= message.weight();
        }
        state.finish_taking(waker);
    }

    /// Takes the first message only if `pass` has taken it.
    pub(crate) fn take_if(&self, mut pass: impl FnMut(&Outgoing) -> bool) -> bool {
        let mut state = self.state.lock();
        let Some(message) = state.messages.pop_front_if(|message| pass(message)) else { return false };
        state.bytes -= message.weight();
        true
    }

    /// The close request, if any, and whether earlier messages are waiting. `waker` is woken when either changes.
    pub(crate) fn ended(&self, waker: &Waker) -> (Option<End>, bool) {
        let mut state = self.state.lock();
        remember(&mut state.waker, waker);
        (state.end.clone(), !state.messages.is_empty())
    }

    /// Drops the waiting messages, and ends the connection as too slow. Returns `false` if it is already closing.
    pub(crate) fn overflow(&self) -> bool {
        let mut state = self.state.lock();
        let is_first = state.end.is_none();
        let waker = state.overflow();
        drop(state);
        wake(waker);
        is_first
    }

    /// This client's share of the memory of the messages that it hasn't accepted.
    pub(crate) fn memory(&self) -> usize {
        let queued: usize = self.state.lock().messages.iter().map(Outgoing::share).sum();
        queued + self.blocked.load(Relaxed) as usize
    }

    /// Bytes that wait.
    pub(crate) fn bytes(&self) -> usize {
        self.state.lock().bytes
    }

    /// The connection is over: nothing is taken any more, and nothing is kept.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.end.get_or_insert(End::Over);
        state.messages = VecDeque::new();
        state.bytes = 0;
        state.waker = None;
    }
}

fn remember(kept: &mut Option<Waker>, waker: &Waker) {
    match kept {
        Some(kept) => kept.clone_from(waker),
        None => *kept = Some(waker.clone()),
    }
}

fn wake(waker: Option<Waker>) {
    if let Some(waker) = waker {
        waker.wake();
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use fleetline_realtime_protocol::{Encoded, Protocol};

    use super::*;
    use crate::limits::{APP_QUEUE_FACTOR, QUEUE_MESSAGES_FACTOR, RealtimeLimits};

    fn message(bytes: usize) -> Outgoing {
        let text = format!("[\"{}\"]", "x".repeat(bytes));
        Outgoing::new(Encoded::invocation("t", Bytes::from(text)).expect("json"))
    }

    fn take(outbox: &Outbox, count: usize) -> usize {
        let mut taken = 0;
        outbox.take(count, Waker::noop(), |_| taken += 1);
        taken
    }

    #[test]
    fn a_slow_client_is_ended_and_keeps_nothing() {
        let outbox = Outbox::new(1_000, 100);
        assert_eq!(outbox.push(&[message(400), message(400)]), Pushed::Taken);
        assert_eq!(outbox.ended(Waker::noop()), (None, true));
        assert_eq!(outbox.push(&[message(400)]), Pushed::Overflowed);
        assert_eq!(outbox.bytes(), 0);
        assert_eq!(outbox.ended(Waker::noop()), (Some(End::Slow), false));
        assert_eq!(outbox.push(&[message(1)]), Pushed::Ended);
    }

    #[test]
    fn a_client_that_reads_may_fall_far_behind() {
        let outbox = Outbox::new(1_000, 100);
        for _ in 0..20 {
            assert_eq!(outbox.push(&[message(600), message(600)]), Pushed::Taken);
            assert_eq!(take(&outbox, 1), 1);
            outbox.on_written();
        }
        assert_eq!(outbox.push(&[message(600)]), Pushed::Taken);
        assert_eq!(outbox.ended(Waker::noop()), (None, true));
        assert_eq!(outbox.push(&[message(600)]), Pushed::Overflowed);
    }

    #[test]
    fn a_client_is_not_blamed_before_its_task_has_run() {
        let outbox = Outbox::new(1_000, 100);
        assert_eq!(take(&outbox, 1), 0);
        assert_eq!([(); 4].map(|()| outbox.push(&[message(600)])), [Pushed::Taken; 4]);
    }

    #[test]
    fn many_small_messages_are_bounded_too() {
        let outbox = Outbox::new(1 << 20, 3);
        assert_eq!(outbox.push(&[message(1), message(1), message(1)]), Pushed::Taken);
        assert_eq!(outbox.push(&[message(1)]), Pushed::Overflowed);
    }

    #[test]
    fn a_long_stream_of_an_app_fits() {
        let limits = RealtimeLimits::default();
        let outbox = Outbox::new(
            limits.queue_bytes_max * APP_QUEUE_FACTOR,
            limits.queue_messages_max * QUEUE_MESSAGES_FACTOR,
        );
        let item = Outgoing::verbatim(Protocol::Json, &[b'x'; 100]);
        assert_eq!(outbox.push(&vec![item; 100_000]), Pushed::Taken);
    }

    #[test]
    fn one_message_over_the_bound_passes() {
        let outbox = Outbox::new(100, 3);
        assert_eq!(outbox.push(&[message(10_000)]), Pushed::Taken);
        assert_eq!(take(&outbox, 9), 1);
        assert_eq!(outbox.bytes(), 0);
    }

    #[test]
    fn what_waits_goes_before_the_end() {
        let outbox = Outbox::new(1_000, 10);
        assert_eq!(outbox.push(&[message(1), message(1)]), Pushed::Taken);
        outbox.end(End::Ordered(None));
        assert_eq!(outbox.ended(Waker::noop()), (Some(End::Ordered(None)), true));
        assert_eq!(take(&outbox, 1), 1);
        assert_eq!(outbox.bytes(), message(1).weight());
        assert!(!outbox.take_if(|_| false));
        assert!(outbox.take_if(|_| true));
        assert_eq!(outbox.bytes(), 0);
        assert_eq!(outbox.ended(Waker::noop()), (Some(End::Ordered(None)), false));
    }
}
