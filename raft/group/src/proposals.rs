//! Batches a group's proposals: proposals that arrive while others are in flight are sent together next.
//!
//! A single entry costs its replicas half a millisecond of work, mostly wake-ups, and ten entries together cost
//! little more. The first proposal is therefore sent immediately. Later proposals wait until it is committed, or
//! until they are large enough to be worth their own round. When proposers follow each reply with a new proposal, as
//! gateways do, a round also waits for those proposals ([`Gather`]). Behind a slow commit, proposals wait for at most
//! [`FOLLOW_AFTER`].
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
use crate::state_machine::Raft;
use crate::types::TypeConfig;

/// Waiting proposals are sent immediately once they reach this size.
const FOLLOW_BYTES: usize = 32 << 10;
/// The longest wait for the proposals in flight. With slow disks, waiting for their commit would double each latency.
const FOLLOW_AFTER: Duration = Duration::from_millis(250);

pub(crate) type Outcome = ClientWriteResult<TypeConfig>;

/// The proposals of a group.
pub(crate) struct Proposals {
    raft: Raft,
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
            self.gather(&mut state);
        }
        drop(state);
        self.look();
    }
}

impl State {
    fn is_due(&self) -> bool {
        let is_whole = self.expected.as_ref().is_none_or(|(count, _)| self.waiting.len() >= *count);
        !self.waiting.is_empty()
            && (self.open == 0 && is_whole || self.is_overdue || self.bytes >= FOLLOW_BYTES)
    }
}

impl Proposals {
    /// Of a group that runs.
    pub(crate) fn new(raft: Raft) -> Arc<Proposals> {
        let origin = Instant::now(); // tidy: tokio's clock, which the simulation sets; no entry depends on it
        Arc::new(Proposals { raft, origin, state: Mutex::default() })
    }

    /// Proposes a command, immediately or after the proposals in flight. The reply never arrives if openraft has
    /// stopped.
    pub(crate) fn propose(self: &Arc<Self>, command: Command) -> oneshot::Receiver<Outcome> {
        let (sender, receiver) = oneshot::channel();
        {
            let mut state = self.state.lock();
            state.bytes += command.head.len() + command.body.len();
            state.waiting.push((command, sender));
            if state.open > 0 && !state.has_deadline {
                self.start_deadline(&mut state);
            }
        }
        self.look();
        receiver
    }

    /// Sends whatever is waiting after [`FOLLOW_AFTER`]. The timer outlasts rounds, so that fast rounds don't each pay
    /// for one.
    fn start_deadline(self: &Arc<Self>, state: &mut State) {
        let Ok(runtime) = Handle::try_current() else { return };
        let this = Arc::downgrade(self);
        state.has_deadline = true;
        runtime.spawn(async move {
            sleep(FOLLOW_AFTER).await;
            let Some(this) = this.upgrade() else { return };
            let mut state = this.state.lock();
            state.has_deadline = false;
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

    /// Sends those that wait, if it is their turn.
    fn look(self: &Arc<Self>) {
        if !self.state.lock().is_due() {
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
                if state.is_sending || !state.is_due() {
                    return;
                }
                state.is_sending = true;
                state.open += state.waiting.len();
                state.bytes = 0;
                state.is_overdue = false;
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
