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

use super::sender_of;
use crate::failure::Failure;

/// A call of a destination. It can outlast its caller.
pub(crate) type Call = BoxFuture<'static, Result<(), Failure>>;

/// A call that is running, or has ended.
#[derive(Clone)]
pub(crate) struct SlowCall {
    pub(crate) outcome: Shared<Call>,
    /// The number of its outputs.
    pub(crate) count: usize,
}

impl SlowCall {
    pub(crate) fn has_succeeded(&self) -> bool {
        matches!(self.outcome.peek(), Some(Ok(())))
    }

    fn has_failed(&self) -> bool {
        matches!(self.outcome.peek(), Some(Err(_)))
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
    /// Runs a call to its end, and keeps its permit until then.
    pub(crate) fn adopt(&self, outputs: &[Output], call: Call, permit: impl Send + 'static) -> SlowCall {
        let call = SlowCall { outcome: call.shared(), count: outputs.len() };
        let entry = |output| (Position::before(output), (sender_of(output).into_owned(), call.clone()));
        self.prune(|_, _| true);
        self.by_output.lock().extend(outputs.iter().map(entry));
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(call.outcome.clone().map(move |_| drop(permit)));
        call
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_output.lock().is_empty()
    }

    /// The call of an output, unless that has failed.
    pub(crate) fn find(&self, output: &Output) -> Option<SlowCall> {
        let by_output = self.by_output.lock();
        by_output
            .get(&Position::before(output))
            .map(|(_, call)| call)
            .filter(|call| !call.has_failed())
            .cloned()
    }

    /// How many of the first outputs have no call.
    pub(crate) fn unsent(&self, outputs: &[Output]) -> usize {
        if self.is_empty() {
            return outputs.len();
        }
        outputs.iter().take_while(|output| self.find(output).is_none()).count()
    }

    /// Forgets an output if its call has succeeded, and returns whether it has.
    pub(crate) fn take_success(&self, output: &Output) -> bool {
        self.find(output).is_some_and(|call| call.has_succeeded())
            && self.by_output.lock().remove(&Position::before(output)).is_some()
    }

    /// Waits for the running calls of these outputs, and returns the outputs whose success nobody has taken.
    pub(crate) async fn finish(&self, outputs: impl RangeBounds<Position>) -> Vec<Position> {
        let calls: Vec<_> = self
            .by_output
            .lock()
            .range(outputs)
            .map(|(position, (_, call))| (*position, call.outcome.clone()))
            .collect();
        let mut delivered = Vec::new();
        for (position, outcome) in calls {
            delivered.extend(outcome.await.ok().map(|()| position));
        }
        delivered
    }

    /// Forgets the failed calls, and the delivered outputs that nobody will ask for. `is_pending` gets an offset and a sender.
    pub(crate) fn prune(&self, is_pending: impl Fn(u64, &str) -> bool) {
        self.by_output.lock().retain(|position, (sender, call)| {
            !call.has_failed() && (!call.has_succeeded() || is_pending(position.offset, sender))
        });
    }
}
