//! The state that all handlers share, and the lookup of the app, workflow or run that a path names.

use std::sync::Arc;

use fleetline_access::{Action, Resource};
use fleetline_functions::Functions;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::http::rest::{RestError, RestRequest};
use fleetline_runs::{RunHead, RunId};
use http::StatusCode;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::apps::{App, Apps, Workflow, internal, not_found};
use crate::engine::Handle;

/// The journals that a node reads or simulates at a time for this API. Each can have 16 MiB.
const JOURNALS_MAX: usize = 4;

pub(crate) struct Api {
    pub(super) cluster: Arc<dyn Cluster>,
    pub(crate) apps: Arc<Apps>,
    pub(super) runs: Handle,
    pub(super) functions: Arc<Functions>,
    journals: Arc<Semaphore>,
}

impl Api {
    pub(crate) fn new(
        cluster: Arc<dyn Cluster>,
        apps: Arc<Apps>,
        runs: Handle,
        functions: Arc<Functions>,
    ) -> Api {
        Api { cluster, apps, runs, functions, journals: Arc::new(Semaphore::new(JOURNALS_MAX)) }
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.cluster.devices().now_ms()
    }

    /// The time for signed URLs.
    pub(super) fn credential_time_ms(&self) -> u64 {
        self.cluster.devices().credential_time_ms()
    }

    /// Waits until there is room for another journal in memory.
    pub(super) async fn journal_permit(&self) -> Result<OwnedSemaphorePermit, RestError> {
        self.journals.clone().acquire_owned().await.map_err(internal)
    }

    /// The app of the path, with the changes that other nodes have made.
    pub(super) async fn app(&self, request: &RestRequest) -> Result<Arc<App>, RestError> {
        self.apps.refresh().await;
        self.apps.current(request.params.get("app")).await
    }

    /// The workflow of the path, and its app.
    pub(super) async fn workflow(
        &self,
        request: &RestRequest,
    ) -> Result<(Arc<App>, Arc<Workflow>), RestError> {
        let app = self.app(request).await?;
        let workflow = workflow_in(&app, request)?;
        Ok((app, workflow))
    }

    /// Whether the `accessControl` of the workflow `APP/NAME` lets the caller's address read the data of runs.
    pub(super) async fn shows_contents_to(&self, request: &RestRequest, workflow: &str) -> bool {
        let Some((app, name)) = workflow.split_once('/') else { return true };
        match self.apps.current(app).await {
            Ok(app) => app
                .workflow(name)
                .is_none_or(|found| found.access.contents.allows(request.peer().address.ip())),
            Err(error) => error.status == StatusCode::NOT_FOUND,
        }
    }

    /// The run of the path. If the path names a workflow, the run must belong to it.
    pub(super) async fn run(&self, request: &RestRequest) -> Result<RunHead, RestError> {
        let head = self.runs.head(run_id(request.params.get("run"))?).await?;
        let named = request.params.find("workflow").map(|name| [request.params.get("app"), name].join("/"));
        match named {
            Some(id) if !id.eq_ignore_ascii_case(&head.workflow) => {
                Err(not_found("run", format_args!("{} of {id}", head.id)))
            }
            _ => Ok(head),
        }
    }
}

pub(super) fn workflow_in(app: &App, request: &RestRequest) -> Result<Arc<Workflow>, RestError> {
    let name = request.params.get("workflow");
    app.workflow(name).cloned().ok_or_else(|| not_found("workflow", format_args!("{}/{name}", app.name)))
}

pub(super) fn run_id(text: &str) -> Result<RunId, RestError> {
    RunId::parse(text).ok_or_else(|| not_found("run", text))
}

/// Whether the caller may see definitions and the data of runs.
pub(super) fn may_read_content(request: &RestRequest) -> bool {
    request.principal.may(Action::ReadWorkflowContent, Resource::Hub)
}
