//! The interface through which workflow steps act outside their run. `calls` implements it.
//!
//! The engine handles calls of child workflows itself. Retries and polling belong to the interpreter.

use std::sync::Arc;

use fleetline_devices::{DeviceReply, Op};
use fleetline_runs::RunId;
use fleetline_workflow::{Call, Outcome};
use futures::future::BoxFuture;

use super::response_memory::ResponseMemory;
use crate::apps::App;

/// Executes the calls of steps. Both methods run on a compute thread, outside the async runtime, and do no I/O.
pub(crate) trait Caller: Send + Sync + 'static {
    /// Decides how one attempt is made. It has no effect, and is repeated for open calls after a failover.
    fn prepare(self: Arc<Self>, context: &CallContext, call: &Call) -> Prepared;

    /// The outcome of a call whose [`Prepared::Changes`] were applied, possibly under another leader.
    fn changed(&self, call: &Call, replies: &[DeviceReply]) -> Outcome;
}

/// The run that makes a call. Each call has its own context.
#[derive(Clone)]
pub(crate) struct CallContext {
    /// The current version of the run's app, with its connections.
    pub(crate) app: Arc<App>,
    /// The workflow, as `app/name`.
    pub(crate) workflow: Arc<str>,
    /// The run. Its ID includes its partition.
    pub(crate) run: RunId,
    /// The time of the turn.
    pub(crate) now_ms: u64,
    /// Where the call reserves the memory for its response.
    pub(crate) memory: Arc<ResponseMemory>,
}

/// How a call is made.
pub(crate) enum Prepared {
    /// The outcome is already known, for example because the inputs are invalid.
    Done(Outcome),
    /// Changes of devices in the run's own partition. They are applied exactly once, in the turn's log entry.
    Changes(Vec<Op>),
    /// Work that starts after the turn is committed. It needs its own timeout, and is dropped if the step is abandoned.
    Remote {
        /// The destination, which gets at most 64 calls at a time.
        host: String,
        work: BoxFuture<'static, Outcome>,
    },
}
