//! [`Workflows`], which joins the parts of this crate into a service of the node, and reports their health.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use fleetline_functions::Functions;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::http::mount::HttpMount;
use fleetline_runtime::Service;
use fleetline_runtime::health::{Finding, issue};
use fleetline_runtime::readers::Readers;
use fleetline_runtime::resources::Resources;

use crate::apps::{Apps, Origin};
use crate::calls::Connectors;
use crate::durable::Durable;
use crate::engine::{Engine, Handle};
use crate::rest::Api;

/// The options of [`Workflows`].
#[non_exhaustive]
pub struct WorkflowsOptions {
    /// The start of signed URLs.
    pub origin: Origin,
    /// The number of threads that compute turns. 0 means a quarter of the cores.
    pub threads: usize,
}

impl WorkflowsOptions {
    /// The default options.
    pub fn new(origin: Origin) -> WorkflowsOptions {
        WorkflowsOptions { origin, threads: 0 }
    }
}

/// The workflows service of one node.
pub struct Workflows {
    api: Arc<Api>,
    engine: Arc<Engine>,
    connectors: Arc<Connectors>,
}

impl Workflows {
    /// Constructs the service. It answers other nodes from now on.
    pub fn new(
        cluster: Arc<dyn Cluster>,
        functions: Arc<Functions>,
        options: WorkflowsOptions,
    ) -> Arc<Workflows> {
        let apps = Apps::new(cluster.clone(), options.origin);
        let runs = Handle::new(cluster.clone());
        let connectors = Arc::new(Connectors::new(cluster.clone(), functions.clone()));
        let durable = Durable::new(cluster.clone(), functions.clone());
        let engine = Engine::new(cluster.clone(), apps.clone(), connectors.clone(), durable, options.threads);
        Arc::new(Workflows { api: Arc::new(Api::new(cluster, apps, runs, functions)), engine, connectors })
    }

    /// The filters of the MQTT topics that triggers read. Such messages must be stored even at QoS 0.
    pub fn topic_filters(&self) -> tokio::sync::watch::Receiver<Arc<[String]>> {
        self.engine.topic_filters()
    }
}

#[async_trait]
impl Service for Workflows {
    async fn run(self: Arc<Self>) {
        tokio::join!(self.api.apps.run(), self.engine.run());
    }

    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self.api.clone())
    }

    fn resources(self: Arc<Self>) -> Vec<Arc<dyn Resources>> {
        vec![self.api.clone()]
    }

    fn readers(self: Arc<Self>) -> Vec<Arc<dyn Readers>> {
        vec![self.engine.readers()]
    }

    fn is_series_obsolete(&self, labels: &BTreeMap<&str, &str>) -> bool {
        let Some((app, name)) = labels.get("workflow").and_then(|id| id.split_once('/')) else {
            return false;
        };
        let catalog = self.api.apps.catalog();
        catalog.is_complete && catalog.apps.get(app).is_none_or(|app| app.workflow(name).is_none())
    }

    fn health_issues(&self) -> Vec<Finding> {
        let mut issues = Vec::new();
        for (app, cause) in &self.api.apps.catalog().failures {
            let what = format!("the workflow app {app} can't be loaded: {cause}");
            let todo =
                "if all partitions are available, deploy the app again with `fleetline workflows deploy`";
            issues.push(issue("workflow-app-not-loaded", app, what, todo));
        }
        issues.extend(crate::apps::access_issues(&self.api.apps.catalog()));
        issues.extend(self.engine.health_issues());
        issues.extend(self.connectors.health_issues());
        issues
    }
}
