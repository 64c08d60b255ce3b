//! [`Window`], the adaptive number of calls that one node may have open. It does no I/O and reads no clock.
//!
//! The nodes need no exchange for it: they all see the receiver's queue in their response times.

use std::time::Duration;

use tokio::time::Instant;

/// A response within this time is always fast.
const FAST: Duration = Duration::from_secs(1);
/// Up to this response time, the window still grows a little if the time has less than doubled.
const HARMLESS: Duration = Duration::from_secs(5);
/// A new window admits a second call after this time, so that a first call that hangs holds up nobody for long.
const SECOND_CALL_WAIT: Duration = Duration::from_millis(250);
/// A call is overdue when it has taken this many times as long as the slowest recent success.
const OVERDUE_FACTOR: u32 = 4;

#[derive(Clone, Copy, PartialEq)]
pub(super) struct OpenCall {
    started: Instant,
    is_retry: bool,
    /// How many calls were open with it, at its start.
    position: usize,
}

pub(super) struct Window {
    pub(super) size: f64,
    max: usize,
    has_grown: bool,
    /// Whether the receiver has answered calls out of order, which a single worker doesn't do.
    is_parallel: bool,
    open: Vec<OpenCall>,
    /// The start of the newest call that has succeeded. A receiver with one queue has answered all earlier calls.
    newest_success: Option<Instant>,
    /// The response time without a queue.
    base: Duration,
    /// The times of the slowest and the fastest recent success.
    slowest: Duration,
    fastest: Duration,
}

impl Window {
    pub(super) fn new(max: usize) -> Window {
        Window {
            size: 1.0,
            max,
            has_grown: false,
            is_parallel: false,
            open: Vec::new(),
            newest_success: None,
            base: FAST,
            slowest: FAST,
            fastest: FAST,
        }
    }

    pub(super) fn overdue_time(&self) -> Duration {
        FAST.max(self.slowest * OVERDUE_FACTOR)
    }

    pub(super) fn is_much_slower(&self, time: Duration) -> bool {
        time >= self.fastest * OVERDUE_FACTOR
    }

    /// How many calls may start now, and when a full window admits one more. Retries have their own room. Calls that hang for
    /// their senders' sake must not stop the others. So a call that was overtaken by far doesn't count, and one more call may
    /// start while all are overdue.
    pub(super) fn room(&self, now: Instant, is_retry: bool) -> (usize, Option<Instant>) {
        let (size, max) = if is_retry { (self.size / 2.0, self.max) } else { (self.size, self.max * 2) };
        let open = self.open.iter().filter(|call| call.is_retry == is_retry);
        let counted =
            open.clone().filter(|call| self.newest_success.is_none_or(|at| at < call.started + FAST));
        let is_only = !self.has_grown && open.clone().count() == 1;
        let wait = if is_only { SECOND_CALL_WAIT } else { self.overdue_time() };
        let all_overdue = counted.clone().next_back().map(|call| call.started + wait);
        let free = (size as usize).max(1).saturating_sub(counted.count());
        let free = free.max(all_overdue.is_some_and(|at| at <= now).into());
        (free.min(max.saturating_sub(open.count())), all_overdue)
    }

    pub(super) fn start(&mut self, now: Instant, is_retry: bool) -> OpenCall {
        let call = OpenCall { started: now, is_retry, position: self.open.len() + 1 };
        self.open.push(call);
        call
    }

    /// Frees the room of a call. With `may_lower`, a call that was given up when it was overdue counts as a timeout.
    pub(super) fn end(&mut self, now: Instant, call: OpenCall, may_lower: bool) {
        if let Some(at) = self.open.iter().position(|open| *open == call) {
            self.open.remove(at);
        }
        if may_lower && now >= call.started + self.overdue_time() {
            self.timed_out(call);
        }
    }

    /// Halves the window, unless a later call has succeeded.
    pub(super) fn timed_out(&mut self, call: OpenCall) {
        if self.newest_success <= Some(call.started) {
            self.halve();
        }
    }

    /// Adapts to the success of an open call. Only a window that is in use grows, or a burst after a quiet time would fill it.
    pub(super) fn succeeded(&mut self, now: Instant, call: OpenCall, has_waiters: bool) {
        let time = now - call.started;
        self.slowest = time.max(self.slowest / 16 * 15);
        self.fastest = time.min(self.fastest * 2).max(Duration::from_millis(1));
        // With the smallest window, a slower response is no queue of this node: the receiver has become slower.
        self.base = if call.position == 1 && self.size < 2.0 { time } else { time.min(self.base) };
        let is_overtaken = self.newest_success > Some(call.started);
        self.is_parallel |= is_overtaken;
        let is_used = has_waiters || self.open.len() as f64 * 2.0 >= self.size;
        // In a long queue of other nodes, one more call changes the time only a little.
        let tolerance = if self.is_parallel || time <= FAST * 3 { 1.25 } else { 1.03 };
        self.resize(match self.size {
            size if time > FAST.max(self.base) * 2 => size - if is_overtaken { 0.0 } else { 0.5 },
            size if time <= FAST => size * if is_used { 1.5 } else { 1.0 },
            size if time <= self.base.mul_f64(tolerance) => size.max(2.0 * call.position as f64),
            size if time <= HARMLESS && is_used => size + 0.25,
            size if time > HARMLESS * 2 && !self.is_parallel => size.min(2.0),
            size => size,
        });
        self.newest_success = self.newest_success.max(Some(call.started));
    }

    pub(super) fn halve(&mut self) {
        self.resize(self.size / 2.0);
    }

    fn resize(&mut self, size: f64) {
        self.size = size.min(self.max as f64).max(1.0);
        self.has_grown |= self.size >= 2.0;
    }

    /// Starts again for another destination.
    pub(super) fn restart(&mut self, max: usize) {
        *self = Window { open: std::mem::take(&mut self.open), ..Window::new(max) };
    }
}
