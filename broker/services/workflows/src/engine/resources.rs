//! The state that the partitions of one node's engine share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::outbound;
use fleetline_runtime::health::Outages;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::caller::Caller;
use super::compute::Compute;
use super::decider::Decider;
use super::failures::Failures;
use super::handle::Handle;
use super::limits::{CallLimits, Limits, Memory};
use super::messages::EngineError;
use super::plans::Plans;
use super::planted::Bug;
use crate::apps::{App, Apps, Workflow};

/// How long a stall is reported after it was last seen.
const STALL_REPORT_TIME: Duration = Duration::from_secs(60);

pub(super) struct Resources {
    pub(super) cluster: Arc<dyn Cluster>,
    pub(super) devices: Arc<dyn DeviceHub>,
    pub(super) handle: Handle,
    pub(super) apps: Arc<Apps>,
    pub(super) caller: Arc<dyn Caller>,
    pub(super) decider: Arc<dyn Decider>,
    pub(super) compute: Compute,
    pub(super) limits: Limits,
    pub(super) memory: Arc<Memory>,
    pub(super) calls: Arc<CallLimits>,
    pub(super) plans: Plans,
    pub(super) failures: Failures,
    /// The workflows whose runs or triggers fail.
    pub(super) outages: Outages,
    stalls: Mutex<BTreeMap<String, (String, Instant)>>,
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
        Arc::new(Resources {
            devices: cluster.devices(),
            handle: Handle::new(cluster.clone()),
            memory: Memory::new(limits.memory_bytes, metrics::gauge!("fleetline_workflow_memory_bytes")),
            calls: CallLimits::new(),
            plans: Plans::default(),
            failures: Failures::default(),
            outages: Outages::new(),
            stalls: Mutex::default(),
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

    /// All enabled workflows that this node knows.
    pub(super) fn enabled(&self) -> Vec<Deployed> {
        let catalog = self.apps.catalog();
        let all =
            catalog.apps.values().flat_map(|app| app.workflows.values().map(move |workflow| (app, workflow)));
        all.filter(|(_, workflow)| workflow.state.enabled)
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

    /// Reports that a workflow can't keep up. The beginning of each stall is logged.
    pub(super) fn report_stall(&self, workflow: &str, reason: &str) {
        let previous = self.stalls.lock().insert(workflow.to_owned(), (reason.to_owned(), Instant::now()));
        if previous.is_none_or(|(_, seen)| seen.elapsed() >= STALL_REPORT_TIME) {
            tracing::warn!(workflow, reason, "a workflow can't start all of its runs");
        }
    }

    /// Reports a failed run. Its error can quote a message's content, so it stays in the run's history.
    pub(super) fn report_failed_run(&self, workflow: &str) {
        static LOG: LogLimit = LogLimit::new();
        self.outages.failed(workflow, "its runs fail");
        if let Some(suppressed) = LOG.allow(workflow) {
            tracing::warn!(workflow, suppressed, "a workflow run has failed; see `fleetline workflows runs`");
        }
    }

    pub(super) fn stalled(&self) -> Vec<(String, String)> {
        let mut stalls = self.stalls.lock();
        stalls.retain(|_, (_, seen)| seen.elapsed() < STALL_REPORT_TIME);
        stalls.iter().map(|(workflow, (reason, _))| (workflow.clone(), reason.clone())).collect()
    }
}
