//! [`Limit`], the adaptive limit of one endpoint. Each call of a destination needs a [`Permit`] from it.
//!
//! A call starts when the node's `window` has room. While the receiver throttles, or if the endpoint has a `rate`, the call also
//! needs a start time from the hub's `pacer`. That is the pacer of the lowest connected node. A node that can't ask there uses its
//! own pacer. A receiver that never throttles causes no message between nodes.
//!
//! Not here: which call is repeated, and when. The caller waits for the whole `Retry-After` of its own call.

mod pacer;
mod refusals;
#[cfg(test)]
mod tests;
mod tokens;
mod window;

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use fleetline_hub::cluster::{Cluster, ServiceId};
use fleetline_runtime::Codec;
use fleetline_runtime::rpc::Method;
use fleetline_types::Feature;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use self::pacer::Pacer;
pub(crate) use self::pacer::{Ask, Grant};
use self::refusals::Refusals;
use self::tokens::{TOKENS_MAX, Tokens};
use self::window::{OpenCall, Window};
use crate::failure::Failure;

/// Asks a node's pacer for the start times of an endpoint's calls.
pub(crate) const PACE: Method<(String, Ask), Grant> =
    Method::new(ServiceId::DELIVERY, 4, Codec::json(), Codec::json());
const PACE_TIMEOUT: Duration = Duration::from_secs(2);
/// After a failed request, a node uses its own pacer for this long.
const ALONE_TIME: Duration = Duration::from_secs(10);
/// Refusals set no rate up to this number of failures in a row, and below this share of the calls.
const RARE: (u32, f64) = (7, 1.0 / 3.0);
const RARE_WITH_RETRY_AFTER: (u32, f64) = (1, 0.1);
/// A start time that has passed by this much while nobody waited is not used.
const SLOT_LIFETIME: Duration = Duration::from_millis(50);

/// The kinds of calls. They take turns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Attempt {
    /// These outputs haven't failed before. Only such a call lowers a limit that was found.
    First,
    /// The repeat of a failed call, or a try of another sender. A refusal pauses the other calls.
    Repeat,
    /// A call of a sender that fails while others succeed. It gets every fifth turn, and its failure affects no other call.
    Retry,
}

struct State {
    window: Window,
    tokens: Tokens,
    pacer: Pacer,
    refusals: Refusals,
    /// The failed calls since the latest answer about a message.
    failures: u32,
    /// For each kind of attempt: how many wait, and the turn from which it is due.
    waiting: [usize; 3],
    due: [u64; 3],
    turn: u64,
    next_waiter: u64,
    /// The next request to the pacer, and what it has granted.
    ask: Ask,
    ask_at: Instant,
    is_asking: bool,
    alone_until: Instant,
    epoch: u32,
    slots: VecDeque<Instant>,
    is_throttled: bool,
    last_start: Instant,
    /// The accepted calls of about the second before this time.
    recent: (f64, Instant),
}

impl State {
    fn is_paced(&self) -> bool {
        self.is_throttled || !self.ask.cost.is_zero()
    }

    /// How many waiting calls have room.
    fn wanted(&self, now: Instant) -> usize {
        let [first, repeat, retry] = self.waiting;
        (first + repeat).min(self.window.room(now, false).0) + retry.min(self.window.room(now, true).0)
    }

    /// Starts a call if it is this kind's turn. The error is the time at which that may change by itself.
    fn start(&mut self, now: Instant, attempt: Attempt) -> Result<OpenCall, Option<Instant>> {
        let has_room = |kind: &Attempt| {
            self.waiting[*kind as usize] > 0 && self.window.room(now, *kind == Attempt::Retry).0 > 0
        };
        let kinds = [Attempt::Repeat, Attempt::Retry, Attempt::First].into_iter().filter(has_room);
        let is_next = kinds.min_by_key(|kind| self.due[*kind as usize]) == Some(attempt);
        if !is_next || (self.is_paced() && self.slots.pop_front_if(|at| *at <= now).is_none()) {
            let ask_at = self.is_paced().then_some(self.ask_at);
            let times =
                [self.window.room(now, attempt == Attempt::Retry).1, self.slots.front().copied(), ask_at];
            return Err(times.into_iter().flatten().filter(|at| *at > now).min());
        }
        (self.turn, self.last_start) = (self.turn + 1, now);
        self.due[attempt as usize] = self.turn + if attempt == Attempt::Retry { 4 } else { 0 };
        Ok(self.window.start(now, attempt == Attempt::Retry))
    }

    fn count(&mut self, now: Instant, accepted: f64) {
        let decay = (-(now - self.recent.1).as_secs_f64()).exp();
        self.recent = (self.recent.0 * decay + accepted, now);
    }

    fn throttled(&mut self, now: Instant, permit: &Permit, retry_after: Option<Duration>) {
        let is_retry = permit.attempt == Attempt::Retry;
        if self.refusals.refused(now, permit.sender, is_retry) {
            self.ask.was_one_sender = self.is_throttled;
            return;
        }
        let (in_row_max, share_max) = if retry_after.is_some() { RARE_WITH_RETRY_AFTER } else { RARE };
        let is_rare = self.failures <= in_row_max && self.refusals.share() < share_max;
        if is_retry || (!self.is_throttled && is_rare) {
            return;
        }
        self.count(now, 0.0);
        if !self.is_paced() {
            self.ask.accepted = self.recent.0.round() as u32;
        }
        let refusal = self.ask.refusal.get_or_insert_default();
        refusal.retry_after = refusal.retry_after.max(retry_after);
        refusal.epoch = refusal.epoch.max(permit.epoch);
        if permit.attempt == Attempt::First {
            refusal.is_first_attempt = true;
            self.window.halve();
        }
        self.is_throttled = true;
        self.slots.clear();
    }

    /// The request to the pacer, if it is due.
    fn take_ask(&mut self, now: Instant) -> Option<Ask> {
        if !self.is_paced() || self.is_asking {
            return None;
        }
        let wanted = self.wanted(now).saturating_sub(self.slots.len());
        self.is_asking =
            self.ask.refusal.is_some() || !self.ask.refund.is_zero() || (wanted > 0 && now >= self.ask_at);
        let next = Ask { cost: self.ask.cost, ..Ask::default() };
        let waited = now - self.last_start;
        self.is_asking.then(|| Ask { wanted, waited, ..std::mem::replace(&mut self.ask, next) })
    }

    fn granted(&mut self, now: Instant, grant: Grant) {
        (self.is_asking, self.epoch, self.ask_at) = (false, grant.epoch, now + grant.ask_again);
        if self.ask.refusal.is_none() {
            self.is_throttled = grant.epoch != 0;
            self.slots.extend(grant.slots.into_iter().map(|delay| now + delay));
        }
        if !self.is_paced() {
            self.slots.clear();
        }
    }
}

/// The limit of one endpoint, as one node sees it.
pub(crate) struct Limit {
    name: Arc<str>,
    cluster: OnceLock<Weak<dyn Cluster>>,
    state: Mutex<State>,
    /// One call of each kind of attempt competes for the next turn. The others wait here.
    lines: [tokio::sync::Mutex<()>; 3],
    changed: Notify,
    accepted: Notify,
}

/// The right to make one call, at once. Dropping it frees the call's room.
pub(crate) struct Permit {
    limit: Arc<Limit>,
    call: OpenCall,
    attempt: Attempt,
    epoch: u32,
    /// The hash of the sender, if the call has messages of only one sender.
    pub(crate) sender: Option<u64>,
}

/// Undoes a waiter's registration.
struct Waiter<'a, F: Fn(&mut State)>(&'a Limit, F);

impl<F: Fn(&mut State)> Drop for Waiter<'_, F> {
    fn drop(&mut self) {
        self.0.change(&self.1);
    }
}

impl Limit {
    pub(crate) fn new(name: &str) -> Arc<Limit> {
        let now = Instant::now();
        let state = Mutex::new(State {
            window: Window::new(1),
            tokens: Tokens::new(now),
            pacer: Pacer::new(now),
            refusals: Refusals::new(),
            failures: 0,
            waiting: [0; 3],
            due: [0; 3],
            turn: 0,
            next_waiter: 0,
            ask: Ask::default(),
            ask_at: now,
            is_asking: false,
            alone_until: now,
            epoch: 0,
            slots: VecDeque::new(),
            is_throttled: false,
            last_start: now,
            recent: (0.0, now),
        });
        let (cluster, lines, changed, accepted) = Default::default();
        Arc::new(Limit { name: name.into(), cluster, state, lines, changed, accepted })
    }

    /// Shares the pace with the other nodes of this cluster.
    pub(crate) fn attach(&self, cluster: &Arc<dyn Cluster>) {
        self.cluster.get_or_init(|| Arc::downgrade(cluster));
    }

    /// Starts low for a new destination. `batch_time` is the time of a full batch at the endpoint's `rate`, or zero.
    pub(crate) fn configure(&self, open_max: usize, batch_time: Duration) {
        self.change(|state| {
            state.window.restart(open_max.max(1));
            state.ask.cost = batch_time;
        });
    }

    /// Forgets all failures, and the rate that they have caused.
    pub(crate) fn reset(&self) {
        self.change(|state| {
            state.tokens.add(TOKENS_MAX);
            state.slots.clear();
            (state.pacer, state.failures, state.epoch) = (Pacer::new(Instant::now()), 0, 0);
            (state.is_throttled, state.ask.refusal, state.refusals) = (false, None, Refusals::new());
        });
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.changed.notify_waiters();
        result
    }

    /// Repeats an attempt after each change, and at the time that its error names.
    async fn until<T>(&self, attempt: impl Fn(&mut State, Instant) -> Result<T, Option<Instant>>) -> T {
        loop {
            let changed = self.changed.notified();
            let outcome = attempt(&mut self.state.lock(), Instant::now());
            match outcome {
                Ok(result) => return result,
                Err(Some(at)) => timeout_at(at, changed).await.unwrap_or_default(),
                Err(None) => changed.await,
            }
        }
    }

    /// Waits until a call may start. It is safe to cancel this.
    pub(crate) async fn admit(self: &Arc<Self>, attempt: Attempt) -> Permit {
        self.change(|state| {
            if state.waiting == [0; 3] {
                state.slots.retain(|at| at.elapsed() <= SLOT_LIFETIME);
            }
            state.waiting[attempt as usize] += 1;
        });
        let _waiter = Waiter(self, |state| state.waiting[attempt as usize] -= 1);
        let _first = self.lines[attempt as usize].lock().await;
        let start = |state: &mut State, now| {
            let started = state.start(now, attempt).inspect_err(|_| self.ask_if_due(state, now));
            started.map(|call| Permit {
                limit: self.clone(),
                call,
                attempt,
                epoch: state.epoch,
                sender: None,
            })
        };
        self.until(start).await
    }

    /// Waits for a token, which a call needs after a failure. It is safe to cancel this.
    pub(crate) async fn token(&self, rank: u64) {
        let waiter = self.change(|state| {
            state.next_waiter += 1;
            state.tokens.waiters.insert(state.next_waiter, rank);
            state.next_waiter
        });
        let _waiter = Waiter(self, |state| _ = state.tokens.waiters.remove(&waiter));
        self.until(|state, now| state.tokens.take(now, waiter)).await;
    }

    /// Waits for the next success on this node, from this call on.
    pub(crate) fn accepted(&self) -> impl Future<Output = ()> + '_ {
        self.accepted.notified()
    }

    /// Whether so many calls have failed in a row that first attempts of waiting senders need tokens too.
    pub(crate) fn is_failing(&self) -> bool {
        self.state.lock().failures >= TOKENS_MAX
    }

    /// Whether the receiver keeps throttling the sender with this hash while it accepts other senders.
    pub(crate) fn blames(&self, sender: Option<u64>) -> bool {
        self.state.lock().refusals.blames(Instant::now(), sender)
    }

    /// After this time, a call is much slower than usual.
    pub(crate) fn overdue_time(&self) -> Duration {
        self.state.lock().window.overdue_time()
    }

    /// Whether other calls have just been much faster than this time.
    pub(crate) fn is_much_slower(&self, time: Duration) -> bool {
        self.state.lock().window.is_much_slower(time)
    }

    /// The open calls that this node allows, and the calls per second that its pacer allows.
    pub(crate) fn current(&self) -> (u64, Option<f64>) {
        let state = self.state.lock();
        (state.window.size as u64, state.pacer.rate)
    }

    /// Answers a node, which may be this node.
    pub(crate) fn pace(&self, ask: &Ask) -> Grant {
        self.state.lock().pacer.ask(Instant::now(), ask)
    }

    fn ask_if_due(self: &Arc<Self>, state: &mut State, now: Instant) {
        let Some(ask) = state.take_ask(now) else { return };
        let (limit, may_call) = (self.clone(), now >= state.alone_until);
        tokio::spawn(async move {
            let request = (limit.name.to_string(), ask);
            let grant = if may_call { limit.ask_other_node(&request).await } else { None };
            let grant = grant.unwrap_or_else(|| limit.pace(&request.1));
            limit.change(|state| {
                state.granted(Instant::now(), grant);
                limit.ask_if_due(state, Instant::now());
            });
        });
    }

    async fn ask_other_node(&self, request: &(String, Ask)) -> Option<Grant> {
        let cluster = self.cluster.get()?.upgrade()?;
        let is_shared = cluster.devices().supports(Feature::SharedEndpointRates);
        let node = cluster.alive().into_iter().min().filter(|node| is_shared && *node != cluster.node())?;
        let grant = PACE.call(&*cluster, node, request, PACE_TIMEOUT).await.ok();
        let (mut state, now) = (self.state.lock(), Instant::now());
        match grant {
            Some(_) => state.pacer = Pacer::new(now),
            None => state.alone_until = now + ALONE_TIME,
        }
        grant
    }
}

impl Permit {
    /// Returns this share of a full batch to the endpoint's `rate`.
    pub(crate) fn refund(&self, share: f64) {
        let mut state = self.limit.state.lock();
        let refund = state.ask.cost.mul_f64(share);
        state.ask.refund += refund;
        self.limit.ask_if_due(&mut state, Instant::now());
    }

    /// Adapts the limit to the outcome of the call.
    pub(crate) fn finish(self, outcome: &Result<(), Failure>) {
        let (mut state, now) = (self.limit.state.lock(), Instant::now());
        let is_answered = matches!(outcome, Ok(()) | Err(Failure::Refused { .. }));
        state.failures = if is_answered { 0 } else { state.failures.saturating_add(1) };
        if is_answered {
            // A call that waits for its start time needs no larger window.
            let has_waiters =
                state.waiting != [0; 3] && (!state.is_paced() || state.slots.len() >= state.wanted(now));
            state.window.succeeded(now, self.call, has_waiters);
            state.tokens.add(1);
            state.count(now, 1.0);
            state.refusals.accepted(now, self.sender);
            // A call from before the first refusal doesn't show that the receiver accepts calls again.
            let counts = if state.is_throttled { self.epoch != 0 } else { state.is_paced() };
            state.ask.accepted += u32::from(counts);
        }
        match outcome {
            Ok(()) => self.limit.accepted.notify_waiters(),
            Err(failure @ Failure::Overloaded { .. }) => {
                state.throttled(now, &self, failure.retry_after());
                self.limit.ask_if_due(&mut state, now);
            }
            Err(Failure::TimedOut(_)) if self.attempt == Attempt::First => state.window.timed_out(self.call),
            Err(_) => {}
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.limit
            .change(|state| state.window.end(Instant::now(), self.call, self.attempt == Attempt::First));
    }
}
