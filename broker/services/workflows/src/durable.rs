//! Durable Functions for Python and Node, on the workflow engine.
//!
//! ```text
//!   client ─► api ─► instances ─► engine ─► execution ─► calls ─► orchestrator, activity, HTTP, child instance
//!                                              │ events
//!                                           journal ─► instance ─► replay (for the worker), status (for clients)
//! ```
//!
//! An instance is a run of the workflow `$durable/APP`, and its ID is the run's key. The package in the worker replays
//! the orchestrator against the whole history, and answers with all its actions so far. One such invocation is an
//! *episode*.
//!
//! Invariants:
//! 1. An episode is recorded together with its answer, so a lost worker or leader only costs time.
//! 2. A task starts after the episode that created it is committed. It runs at least once, and one result counts.
//! 3. Tasks are numbered exactly as the packages number them, because a result names only the number.
//!
//! Not here: bindings and authorization (`broker/services/functions`), entities, and rewinding.

mod api;
mod call_http;
mod calls;
mod execution;
mod instance;
mod instances;
mod journal;
mod replay;
mod status;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;
use fleetline_functions::Functions;
use fleetline_hub::cluster::Cluster;
use fleetline_runs::RunHead;

use self::calls::NodeCalls;
use self::execution::Orchestration;
use self::instances::Instances;
pub(crate) use self::instances::{count_live_instances, purge_deleted_app};
pub(crate) use self::status::history;
use crate::engine::{Decider, Execution, Handle};

/// The decider and the management API of Durable Functions on one node.
pub(crate) struct Durable {
    cluster: Arc<dyn Cluster>,
    functions: Arc<Functions>,
    instances: Instances,
    calls: Arc<NodeCalls>,
}

impl Durable {
    /// Also makes `functions` serve the management API.
    pub(crate) fn new(cluster: Arc<dyn Cluster>, functions: Arc<Functions>) -> Arc<Durable> {
        let instances = Instances { engine: Handle::new(cluster.clone()) };
        let calls = Arc::new(NodeCalls::new(&*cluster, functions.clone(), instances.clone()));
        let durable = Arc::new(Durable { cluster, functions, instances, calls });
        durable.functions.serve_durable(Arc::<Durable>::downgrade(&durable));
        durable
    }
}

impl Decider for Durable {
    fn start(&self, head: &RunHead, input: Bytes) -> Result<Box<dyn Execution>, String> {
        let start = serde_json::from_slice(&input).map_err(|error| error.to_string())?;
        Ok(Box::new(Orchestration::start(self.calls.clone(), head, start)))
    }

    fn resume(&self, head: &RunHead, turns: &[Bytes]) -> Result<Box<dyn Execution>, String> {
        Ok(Box::new(Orchestration::resume(self.calls.clone(), head, turns)?))
    }
}
