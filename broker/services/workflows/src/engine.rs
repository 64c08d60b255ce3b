//! The engine, which executes the runs of the partitions that this node leads.
//!
//! ```text
//! request, tick, record ─► start ─► run ─► turn ─► commits ─► one log entry: journal, cursor, device changes
//!                                    ▲                              │ committed
//!                                    └── result, timer, signal ◄── calls
//! ```
//!
//! Invariants:
//! 1. The partition's rows are the only truth. After a refused commit, the engine drops its memory and claims again.
//! 2. Nothing leaves the node before the turn that causes it is committed.
//! 3. A run that only waits uses no memory. A run with an open call is stored as due, so a new leader finds it.
//! 4. While calls are paused for a planned stop or transfer, runs go on, but store their new calls as unsent.
//! 5. A partition without runs and triggers gets no log entry, and a node without them starts no thread.
//!
//! Not here: the meaning of a definition (`fleetline_workflow`), calls (`calls`), and the rows (`fleetline_runs`).

mod alarm_notes;
mod caller;
mod child_runs;
mod commits;
mod compute;
mod decider;
mod deletion;
mod failures;
mod handle;
mod interpreter;
mod last_run;
mod leader;
mod limits;
mod messages;
mod partition;
mod plan_cache;
mod planted_bugs;
mod requests;
mod resources;
mod response_memory;
mod resubmit;
mod retention;
mod run;
mod start;
mod stored;
mod stream_progress;
mod takeover;
#[cfg(test)]
mod tests;
mod time_slice;
mod timers;
mod triggers;
mod turn;

use std::sync::Arc;

use fleetline_hub::cluster::Cluster;
use fleetline_runtime::health::Finding;
use fleetline_runtime::leader::while_leading;
use fleetline_runtime::readers::Readers;
use fleetline_runtime::rpc::{Router, ServiceId};
use tokio::sync::watch;

pub(crate) use self::caller::{CallContext, Caller, Prepared};
use self::compute::Compute;
pub(crate) use self::decider::{Decider, Decision, Execution, Input, Payload, Work};
pub(crate) use self::handle::{Handle, Journal, Response, Resubmission, RunPage, Start};
use self::leader::Leaders;
use self::limits::Limits;
pub(crate) use self::limits::{is_large_run, run_bytes_max};
pub(crate) use self::messages::EngineError;
use self::resources::Resources;
#[cfg(test)]
pub(crate) use self::response_memory::RunResponses;
pub(crate) use self::response_memory::{NoMemory, ResponseMemory, parsed_bytes};
pub(crate) use self::stored::loaded_bytes;
pub(crate) use self::takeover::predecessor;
pub(crate) use self::triggers::readers::reader_in;
use crate::apps::Apps;

/// The engine of one node.
pub(crate) struct Engine {
    resources: Arc<Resources>,
    leaders: Arc<Leaders>,
    topic_filters: watch::Sender<Arc<[String]>>,
}

impl Engine {
    /// Creates the engine, and answers calls from other nodes. With 0 `threads`, it uses a quarter of the cores.
    pub(crate) fn new(
        cluster: Arc<dyn Cluster>,
        apps: Arc<Apps>,
        caller: Arc<dyn Caller>,
        durable: Arc<dyn Decider>,
        threads: usize,
    ) -> Arc<Engine> {
        Engine::with(Resources::new(cluster, apps, caller, durable, Compute::new(threads), Limits::DEFAULT))
    }

    fn with(resources: Arc<Resources>) -> Arc<Engine> {
        let leaders = Arc::new(Leaders::new(resources.clone()));
        Router::new(ServiceId::WORKFLOWS, Arc::downgrade(&leaders))
            .on(messages::REQUEST, |leaders, _, request| leaders.answer(request))
            .serve(&*resources.cluster);
        Arc::new(Engine { resources, leaders, topic_filters: watch::Sender::default() })
    }

    /// Executes runs until this future is dropped.
    pub(crate) async fn run(&self) {
        let partitions = || self.resources.handle.partitions();
        let lead = |partition, term| self.leaders.clone().lead(partition, term);
        tokio::select! {
            biased;
            () = self.publish_topic_filters() => {}
            () = triggers::named_streams::run(&self.resources) => {}
            () = last_run::watch(&self.resources, || self.leaders.claimed()) => {}
            () = while_leading(&*self.resources.cluster, partitions, lead) => {}
        }
    }

    /// The filters of the MQTT topics that triggers read.
    pub(crate) fn topic_filters(&self) -> watch::Receiver<Arc<[String]>> {
        self.topic_filters.subscribe()
    }

    async fn publish_topic_filters(&self) {
        let mut catalog = self.resources.apps.watch();
        loop {
            // An app that isn't loaded yet may read any topic.
            let is_complete = catalog.borrow_and_update().is_complete;
            let filters = if is_complete {
                triggers::records::topic_filters(&self.resources)
            } else {
                vec!["#".to_owned()]
            };
            self.topic_filters.send_replace(filters.into());
            partition::changed(&mut catalog).await;
        }
    }

    /// The workflows for which retention waits.
    pub(crate) fn readers(&self) -> Arc<dyn Readers> {
        self.resources.clone()
    }

    /// The health issues of the workflows and partitions on this node.
    pub(crate) fn health_issues(&self) -> Vec<Finding> {
        self.resources.failures.issues()
    }
}
