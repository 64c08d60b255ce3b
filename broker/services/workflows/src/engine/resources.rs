//! The state that the partitions of one node's engine share.

use std::sync::Arc;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::memory_pool::{MemoryPool, Purpose};
use fleetline_hub::outbound;

use super::caller::Caller;
use super::compute::Compute;
use super::decider::Decider;
use super::failures::Failures;
use super::handle::Handle;
use super::limits::{CallLimits, Limits, Memory};
use super::messages::EngineError;
use super::plan_cache::Plans;
use super::planted_bugs::Bug;
use super::stream_progress::StreamProgress;
use crate::apps::{App, Apps, Workflow};

pub(super) struct Resources {
    pub(super) cluster: Arc<dyn Cluster>,
    pub(super) devices: Arc<dyn DeviceHub>,
    pub(super) handle: Handle,
    pub(super) apps: Arc<Apps>,
    pub(super) caller: Arc<dyn Caller>,
    pub(super) decider: Arc<dyn Decider>,
    pub(super) compute: Compute,
    pub(super) limits: Limits,
    pub(super) pool: MemoryPool,
    pub(super) memory: Arc<Memory>,
    pub(super) calls: Arc<CallLimits>,
    pub(super) plans: Plans,
    pub(super) failures: Failures,
    pub(super) stream_progress: StreamProgress,
}

/// A deployed workflow with its app.
#[derive(Clone)]
pub(super) struct Deployed {
    pub(super) app: Arc<App>,
    pub(super) workflow: Arc<Workflow>,
}

impl Deployed {
    /// Changes when the workflow is deleted and created again.
    pub(super) fn incarnation(&self) -> u32 {
        self.workflow.state.incarnation
    }

    fn find(app: Arc<App>, id: &str) -> Option<Deployed> {
        let workflow = app.workflows.values().find(|workflow| workflow.id == id)?.clone();
        Some(Deployed { app, workflow })
    }
}

fn app_name(workflow: &str) -> &str {
    workflow.split_once('/').map_or(workflow, |(app, _)| app)
}

impl Resources {
    pub(super) fn new(
        cluster: Arc<dyn Cluster>,
        apps: Arc<Apps>,
        caller: Arc<dyn Caller>,
        decider: Arc<dyn Decider>,
        compute: Compute,
        limits: Limits,
    ) -> Arc<Resources> {
        let pool = cluster.devices().memory_pool();
        let runs = pool.account(Purpose::WorkflowRuns).share(limits.memory_bytes);
        Arc::new(Resources {
            devices: cluster.devices(),
            handle: Handle::new(cluster.clone()),
            memory: Memory::new(runs, metrics::gauge!("fleetline_workflow_memory_bytes")),
            calls: CallLimits::new(&pool),
            pool,
            plans: Plans::default(),
            failures: Failures::new(),
            stream_progress: StreamProgress::default(),
            cluster,
            apps,
            caller,
            decider,
            compute,
            limits,
        })
    }

    /// A workflow as this node knows it, which may be out of date.
    pub(super) fn known(&self, workflow: &str) -> Option<Deployed> {
        Deployed::find(self.apps.app(app_name(workflow))?, workflow)
    }

    /// A workflow as the control group confirms it. Only this `None` means that the workflow was deleted.
    pub(super) async fn confirmed(&self, workflow: &str) -> Result<Option<Deployed>, EngineError> {
        let app = self.apps.latest(app_name(workflow)).await;
        let app = app.map_err(EngineError::Unavailable)?;
        Ok(app.and_then(|app| Deployed::find(app, workflow)))
    }

    /// The enabled workflows that this node knows, and the disabled workflows whose records wait.
    pub(super) fn with_positions(&self) -> Vec<Deployed> {
        let catalog = self.apps.catalog();
        let all =
            catalog.apps.values().flat_map(|app| app.workflows.values().map(move |workflow| (app, workflow)));
        all.filter(|(_, workflow)| workflow.state.has_positions())
            .map(|(app, workflow)| Deployed { app: app.clone(), workflow: workflow.clone() })
            .collect()
    }

    /// Whether the hub is paused after a restore.
    pub(super) fn is_paused(&self) -> bool {
        outbound::is_paused(&*self.cluster) && !Bug::RestoredRunContinues.is_planted()
    }

    pub(super) async fn unpaused(&self) {
        if self.is_paused() {
            outbound::allowed(&*self.cluster).await;
        }
    }

    pub(super) fn random(&self) -> u64 {
        let mut bytes = [0; 8];
        self.devices.random(&mut bytes);
        u64::from_le_bytes(bytes)
    }
}
