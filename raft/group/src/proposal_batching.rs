//! Batches a group's proposals: proposals that arrive while others are in flight are sent together next.
//!
//! A single entry costs its replicas half a millisecond of work, mostly wake-ups, and ten entries together cost
//! little more. The first proposal is therefore sent immediately. Later proposals wait until it is committed, or
//! until they are large enough to be worth their own round. When proposers follow each reply with a new proposal, as
//! gateways do, a round also waits for those proposals ([`Gather`]). Behind a slow commit, proposals wait for at most
//! [`FOLLOW_AFTER`]. On a busy node, a round with only a few records waits for those of other groups ([`SharedRounds`]).
//!
//! Called by [`crate::Group`]; openraft reports through [`Answer`].
//!
//! Invariants:
//! 1. Proposals reach the log in the order in which they were first polled.
//! 2. Waiting proposals are always sent once those in flight have ended, even if openraft dropped them.
//!
//! Not here: validating commands and interpreting replies.

use std::sync::Arc;
use std::time::Duration;

use fleetline_types::batch_delay::Gather;
use futures::FutureExt;
use openraft::raft::ClientWriteResult;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use crate::command::Command;
use crate::responder::{Answer, Queue, Turn};
use crate::shared_rounds::SharedRounds;
use crate::state_machine::Raft;
use crate::types::TypeConfig;

/// Waiting proposals are sent immediately once they reach this size.
const FOLLOW_BYTES: usize = 32 << 10;
/// The longest wait for the proposals in flight. With slow disks, waiting for their commit would double each latency.
const FOLLOW_AFTER: Duration = Duration::from_millis(250);
/// From this size on, a round doesn't wait for other groups.
const OWN_ROUND_BYTES: usize = 4 << 10;
/// The appends of this many rounds carry the commit of an urgent proposal to the followers.
const RECENT_ROUNDS: u64 = 4;

/// Whether a proposal may wait for a shared round.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Urgency {
    Immediate,
    MayShare,
}

pub(crate) type Outcome = ClientWriteResult<TypeConfig>;

/// The proposals of a group.
pub(crate) struct Proposals {
    raft: Raft,
    shared: Arc<SharedRounds>,
    /// The log lets entries wait for a shared sync. A wait for the previous round would add a second such wait.
    is_batched_by_log: bool,
    /// Times of `state` are counted from here.
    origin: Instant,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// In flight and not committed.
    open: usize,
    waiting: Vec<(Command, oneshot::Sender<Outcome>)>,
    /// Of those that wait.
    bytes: usize,
    is_sending: bool,
    /// One of the waiting proposals is [`Urgency::Immediate`].
    is_urgent: bool,
    /// The shared round of the waiting proposals has begun.
    is_released: bool,
    /// [`SharedRounds`] counts the round in flight. Large and urgent rounds must not make other groups wait. A stuck round counts
    /// until a later proposal has waited for [`FOLLOW_AFTER`].
    is_counted: bool,
    /// The number of the last round with an urgent proposal.
    last_urgent_round: u64,
    /// The group is listed for the next shared round.
    is_deferred: bool,
    /// The timer of [`FOLLOW_AFTER`] is running.
    has_deadline: bool,
    /// That timer has expired while proposals were waiting.
    is_overdue: bool,
    /// Rounds so far; when the last one was sent, and how many proposals it had.
    rounds: u64,
    last: (Duration, usize),
    gather: Gather,
    /// The next round waits for so many, until this task ends that.
    expected: Option<(usize, AbortHandle)>,
}

impl Queue for Proposals {
    fn ended(self: Arc<Self>) {
        let mut state = self.state.lock();
        state.open -= 1;
        if state.open == 0 {
            let is_shared = state.is_counted && self.shared.is_sharing();
            let took = self.origin.elapsed().saturating_sub(state.last.0);
            self.stop_counting(&mut state, Some(took));
            if !is_shared && !self.is_batched_by_log {
                self.gather(&mut state);
            }
        }
        drop(state);
        self.look();
    }

    fn release(self: Arc<Self>) {
        let mut state = self.state.lock();
        state.is_deferred = false;
        state.is_released = !state.waiting.is_empty();
        drop(state);
        self.look();
    }
}

impl Drop for Proposals {
    fn drop(&mut self) {
        self.stop_counting(&mut self.state.lock(), None);
    }
}

impl State {
    /// Whether only a few records wait.
    fn is_small(&self) -> bool {
        !self.is_urgent && self.bytes < OWN_ROUND_BYTES
    }

    fn is_due(&self) -> bool {
        debug_assert!(
            !self.waiting.is_empty()
                || !(self.bytes > 0 || self.is_urgent || self.is_released || self.is_overdue),
            "invariant: a round inherits nothing from the proposals that were sent before it"
        );
        debug_assert!(
            self.open > 0 || !self.is_counted,
            "invariant: only a round in flight makes other groups wait"
        );
        let is_whole = self.expected.as_ref().is_none_or(|(count, _)| self.waiting.len() >= *count);
        !self.waiting.is_empty()
            && (self.open == 0 && is_whole || self.is_overdue || self.bytes >= FOLLOW_BYTES)
    }
}

impl Proposals {
    /// Of a group that runs.
    pub(crate) fn new(raft: Raft, shared: Arc<SharedRounds>, is_batched_by_log: bool) -> Arc<Proposals> {
        let origin = Instant::now(); // tidy: tokio's clock, which the simulation sets; no entry depends on it
        Arc::new(Proposals { raft, shared, is_batched_by_log, origin, state: Mutex::default() })
    }

    /// Proposes a command, immediately or after the proposals in flight. The reply never arrives if openraft has
    /// stopped.
    pub(crate) fn propose(
        self: &Arc<Self>,
        command: Command,
        urgency: Urgency,
    ) -> oneshot::Receiver<Outcome> {
        let (sender, receiver) = oneshot::channel();
        let is_idle = {
            let mut state = self.state.lock();
            state.is_urgent |= urgency == Urgency::Immediate;
            state.bytes += command.head.len() + command.body.len();
            state.waiting.push((command, sender));
            if state.open > 0 && !state.has_deadline && !self.is_batched_by_log {
                self.start_deadline(&mut state);
            }
            state.open == 0
        };
        self.look();
        if is_idle && urgency == Urgency::MayShare {
            self.shared.note_returned();
        }
        receiver
    }

    /// Sends whatever is waiting after [`FOLLOW_AFTER`]. The timer outlasts rounds, so that fast rounds don't each pay
    /// for one.
    fn start_deadline(self: &Arc<Self>, state: &mut State) {
        let Ok(runtime) = Handle::try_current() else { return };
        let this = Arc::downgrade(self);
        let round = state.rounds;
        state.has_deadline = true;
        runtime.spawn(async move {
            sleep(FOLLOW_AFTER).await;
            let Some(this) = this.upgrade() else { return };
            let mut state = this.state.lock();
            state.has_deadline = false;
            if state.rounds == round {
                this.stop_counting(&mut state, None);
            }
            state.is_overdue = !state.waiting.is_empty();
            drop(state);
            this.look();
        });
    }

    /// Called when all proposals in flight are committed. The next round may wait for the same number of new
    /// proposals.
    fn gather(self: &Arc<Self>, state: &mut State) {
        let now = self.origin.elapsed();
        let (sent, count) = state.last;
        let expected = state.waiting.len() + count;
        let Some(delay) = state.gather.next_delay(now, now.saturating_sub(sent), expected) else { return };
        let Ok(runtime) = Handle::try_current() else { return };
        let this = Arc::downgrade(self);
        let round = state.rounds;
        let timer = runtime.spawn(async move {
            sleep(delay).await;
            let Some(this) = this.upgrade() else { return };
            let mut state = this.state.lock();
            if state.rounds == round {
                state.expected = None;
                state.gather.in_vain(this.origin.elapsed());
                drop(state);
                this.look();
            }
        });
        state.expected = Some((expected, timer.abort_handle()));
    }

    fn stop_counting(&self, state: &mut State, took: Option<Duration>) {
        if std::mem::take(&mut state.is_counted) {
            self.shared.note_ended(took);
        }
    }

    /// Whether the last [`RECENT_ROUNDS`] had only records.
    pub(crate) fn has_only_records(&self) -> bool {
        let state = self.state.lock();
        state.rounds - state.last_urgent_round >= RECENT_ROUNDS
    }

    /// Whether the waiting proposals may be sent now. If they must wait for a shared round, the group is listed for it.
    fn may_send(self: &Arc<Self>, state: &mut State) -> bool {
        if self.is_batched_by_log {
            return !state.waiting.is_empty();
        }
        if !state.is_due() {
            return false;
        }
        if !state.is_small() || state.is_released || state.open > 0 {
            return true;
        }
        state.is_deferred = state.is_deferred || self.shared.defer(Arc::<Self>::downgrade(self));
        !state.is_deferred
    }

    /// Sends those that wait, if it is their turn.
    fn look(self: &Arc<Self>) {
        if !self.may_send(&mut self.state.lock()) {
            return;
        }
        let mut sending = Box::pin(self.clone().send());
        // openraft nearly always has room: then they are there when this returns.
        if tokio::task::unconstrained(sending.as_mut()).now_or_never().is_none()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(sending);
        }
    }

    /// One sends at a time: so their order stays.
    async fn send(self: Arc<Self>) {
        let queue: Arc<dyn Queue> = self.clone();
        loop {
            let round = {
                let mut state = self.state.lock();
                if state.is_sending || !self.may_send(&mut state) {
                    return;
                }
                state.is_sending = true;
                self.stop_counting(&mut state, None);
                if state.open == 0 && state.is_small() {
                    state.is_counted = true;
                    self.shared.note_sent(state.waiting.len());
                }
                if state.is_urgent {
                    state.last_urgent_round = state.rounds + 1;
                }
                state.open += state.waiting.len();
                state.bytes = 0;
                (state.is_overdue, state.is_urgent, state.is_released) = (false, false, false);
                state.rounds += 1;
                state.last = (self.origin.elapsed(), state.waiting.len());
                if let Some((_, timer)) = state.expected.take() {
                    timer.abort();
                }
                std::mem::take(&mut state.waiting)
            };
            for (command, sender) in round {
                let answer = Answer { sender, turn: Some(Turn(Arc::downgrade(&queue))) };
                if let Err(error) = self.raft.client_write_ff(command, Some(answer)).await {
                    tracing::debug!(%error, "a proposal comes too late");
                }
            }
            self.state.lock().is_sending = false;
        }
    }
}
