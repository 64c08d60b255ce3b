//! [`SlowCalls`], the calls of one partition that go on without their callers.
//!
//! Cancelling a request doesn't undo it, so a repeated request would be a duplicate. Whoever has to send one of its outputs next
//! waits for the same call instead.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use fleetline_routes::{Output, Position};
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::failure::Failure;
use crate::parked::sender_of;

type Call = BoxFuture<'static, Result<(), Failure>>;

/// A call that is running, or has ended.
#[derive(Clone)]
pub(super) struct SlowCall {
    pub(super) outcome: Shared<Call>,
    /// The number of its outputs.
    pub(super) count: usize,
    pub(super) started: Instant,
}

impl SlowCall {
    /// `None` while it runs.
    pub(super) fn has_succeeded(&self) -> Option<bool> {
        self.outcome.peek().map(Result::is_ok)
    }
}

/// The calls are cancelled when this is dropped.
#[derive(Default)]
pub(crate) struct SlowCalls {
    /// Each output has its sender, and stays until its owner has learned of the success.
    by_output: Mutex<BTreeMap<Position, (String, SlowCall)>>,
    tasks: Mutex<JoinSet<()>>,
}

impl SlowCalls {
    /// Runs a call to its end.
    pub(super) fn adopt(&self, outputs: &[Output], call: Call, started: Instant) -> SlowCall {
        let call = SlowCall { outcome: call.shared(), count: outputs.len(), started };
        let entry = |output| (Position::before(output), (sender_of(output).into_owned(), call.clone()));
        self.prune(|_, _| true);
        self.by_output.lock().extend(outputs.iter().map(entry));
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(call.outcome.clone().map(drop));
        call
    }

    /// The call of an output, unless that has failed.
    pub(super) fn find(&self, output: Position) -> Option<SlowCall> {
        let call = self.by_output.lock().get(&output)?.1.clone();
        (call.has_succeeded() != Some(false)).then_some(call)
    }

    /// How many of the first outputs have no call.
    pub(super) fn unsent(&self, outputs: &[Output]) -> usize {
        if self.by_output.lock().is_empty() {
            return outputs.len();
        }
        outputs.iter().take_while(|output| self.find(Position::before(output)).is_none()).count()
    }

    /// Forgets those of these outputs whose calls have succeeded, and returns them.
    pub(crate) fn take_delivered(&self, outputs: &[Output]) -> Vec<Output> {
        let mut by_output = self.by_output.lock();
        let mut take = |position: Position| {
            let is_delivered =
                by_output.get(&position).is_some_and(|(_, call)| call.has_succeeded() == Some(true));
            is_delivered && by_output.remove(&position).is_some()
        };
        outputs.iter().filter(|output| take(Position::before(output))).cloned().collect()
    }

    /// Waits for the running calls of these outputs, and returns the outputs whose success nobody has taken.
    pub(crate) async fn finish(&self, outputs: impl RangeBounds<Position>) -> Vec<Position> {
        let calls: Vec<_> =
            self.by_output.lock().range(outputs).map(|(at, (_, call))| (*at, call.clone())).collect();
        let mut delivered = Vec::new();
        for (position, call) in calls {
            delivered.extend(call.outcome.await.ok().map(|()| position));
        }
        delivered
    }

    /// Forgets the failed calls, and the delivered outputs that nobody will ask for. `is_pending` gets an offset and a sender.
    pub(crate) fn prune(&self, is_pending: impl Fn(u64, &str) -> bool) {
        self.by_output.lock().retain(|position, (sender, call)| {
            call.has_succeeded()
                .is_none_or(|has_succeeded| has_succeeded && is_pending(position.offset, sender))
        });
    }
}
