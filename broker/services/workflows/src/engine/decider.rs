//! The interface between the engine and the logic of a run.
//!
//! The engine owns storage, timers and limits. An [`Execution`] decides what a run does next. Its methods are called on
//! a compute thread, and must not do I/O. The workflow interpreter and Durable Functions each implement it.
//!
//! Invariants: a run has one turn at a time. The calls, the response and the answer to a signal leave the node only
//! after the turn is committed. An execution can be dropped at any moment, and is then rebuilt from the journal.

use std::any::Any;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_devices::{DeviceReply, Op};
use fleetline_runs::{RunHead, RunId, RunStatus};
use futures::future::BoxFuture;

use super::response_memory::{ResponseAdmission, RunResponses};

/// The result of a [`Work`]. The engine passes it to the execution unchanged, and never stores it.
pub(crate) type Payload = Box<dyn Any + Send>;

/// Creates the executions of runs whose workflow name starts with `$`. Such runs have no plan.
pub(crate) trait Decider: Send + Sync + 'static {
    /// A new run, whose first turn follows. `head` has its ID, workflow and key. An error rejects the start.
    fn start(&self, head: &RunHead, input: Bytes) -> Result<Box<dyn Execution>, String>;

    /// Rebuilds a live run from the events of its turns. Its next turn must return all open calls again. An error fails
    /// the run.
    fn resume(&self, head: &RunHead, turns: &[Bytes]) -> Result<Box<dyn Execution>, String>;
}

/// A run in memory.
pub(crate) trait Execution: Send {
    /// Does everything that is possible without waiting. Timers have no input, and a turn may be taken for no reason.
    fn turn(&mut self, now_ms: u64, inputs: Vec<Input>) -> Decision;

    /// The approximate size in memory, including the data of open calls.
    fn memory_bytes(&self) -> usize;

    /// Replaces the first turn if the run can't proceed yet: records the start, and does nothing else.
    fn hold(&mut self, now_ms: u64) -> Decision {
        self.turn(now_ms, Vec::new())
    }

    /// Whether it holds results of calls that no turn has recorded yet. The engine then keeps the run in memory.
    fn has_unrecorded_results(&self) -> bool {
        false
    }

    /// Another run has named this run in [`Decision::notify`]. A turn follows.
    fn on_notified(&mut self) {}

    /// The run may parse large responses without waiting, while `admission` exists.
    fn admit(&mut self, _admission: &ResponseAdmission) {}
}

/// Something that has happened to a run.
pub(crate) enum Input {
    /// A call has ended.
    Result { id: u64, payload: Payload },
    /// The changes of a call were applied. There is one reply for each change.
    Changed { id: u64, replies: Vec<DeviceReply> },
    /// A message from `Handle::signal`. A turn gets at most one.
    Signal(Bytes),
    /// The run ends as cancelled with this turn, unless the decision has another final status.
    Cancel,
}

/// The result of a turn.
#[derive(Default)]
pub(crate) struct Decision {
    /// The events to append to the journal. They may be empty.
    pub(crate) events: Vec<u8>,
    /// The run's status. `Waiting` is reserved for the engine. `Suspended` changes nothing about timers and calls.
    pub(crate) status: RunStatus,
    /// The time of the run's next timer. Each turn must state it again.
    pub(crate) wake_ms: Option<u64>,
    /// The calls to start. Calls of the last turn are best effort.
    pub(crate) calls: Vec<Work>,
    /// The IDs of earlier calls to abort.
    pub(crate) abandoned: Vec<u64>,
    /// Device changes to commit with this turn, by call ID. At most `CHANGES_MAX` in total.
    pub(crate) changes: Vec<(u64, Vec<Op>)>,
    /// The response for callers that wait.
    pub(crate) response: Option<Bytes>,
    /// The run wasn't waiting for this turn's signal.
    pub(crate) rejects_signal: bool,
    /// Deletes the earlier turns, and aborts their calls.
    pub(crate) restart: bool,
    /// The parent run, which is woken if nobody waits for this response or end. That is best effort.
    pub(crate) notify: Option<RunId>,
    /// Set if the turn has taken a large response.
    pub(crate) admission: Option<ResponseAdmission>,
}

/// A call. The engine doesn't retry it, and sets no timeout.
pub(crate) struct Work {
    /// Unique among the run's open calls.
    pub(crate) id: u64,
    /// The destination, which gets at most 64 calls at a time. With `None`, the call counts towards no limit, and a
    /// planned transfer doesn't wait for it.
    pub(crate) host: Option<String>,
    /// The size of the request.
    pub(crate) bytes: usize,
    /// The call fails or is lost if the run is rebuilt, so the engine keeps the run in memory.
    pub(crate) at_most_once: bool,
    /// A rebuilt run makes the call, so it can be left to the next leader.
    pub(crate) can_wait: bool,
    /// Set if the response may need an admission.
    pub(crate) responses: Option<Arc<RunResponses>>,
    /// Makes the call. It must do nothing until it is polled.
    pub(crate) future: BoxFuture<'static, Payload>,
}
