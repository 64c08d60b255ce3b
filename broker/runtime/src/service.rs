//! The life cycle of a service, and the list of services that a node holds.
//!
//! A service is constructed from an `Arc<dyn Cluster>`, and registers its [`Router`](crate::rpc::Router) in its
//! constructor. The node then calls [`Service::http_routes`] and [`Service::run`]. At shutdown it waits for
//! [open calls](crate::open_calls), calls [`Service::drain`], closes its client connections, calls [`Service::stop`] and
//! cancels `run`.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use fleetline_hub::http::mount::HttpMount;
use futures::future::join_all;
use tokio::task::JoinSet;

use crate::health::Finding;
use crate::readers::Readers;
use crate::resources::Resources;

/// A feature that runs on every node.
#[async_trait]
pub trait Service: Send + Sync + 'static {
    /// Does the service's background work. It may be cancelled at any `await`.
    async fn run(self: Arc<Self>) {}

    /// Answers the service's requests on the HTTP listeners.
    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        None
    }

    /// The sections of the hub file that the service stores.
    fn resources(self: Arc<Self>) -> Vec<Arc<dyn Resources>> {
        Vec::new()
    }

    /// The service's readers of partitions. Retention by time waits for them.
    fn readers(self: Arc<Self>) -> Vec<Arc<dyn Readers>> {
        Vec::new()
    }

    /// The service's current health issues. This is called often, so it must answer from memory.
    fn health_issues(&self) -> Vec<Finding> {
        Vec::new()
    }

    /// Sets the gauges whose subjects can disappear. This is called for each scrape, so it must answer from memory.
    fn record_metrics(&self) {}

    /// Whether the labels of a metric series name something that the service no longer has. Each scrape asks this for the series
    /// with a label of `broker/telemetry/src/subjects.rs`, and drops them.
    fn is_series_obsolete(&self, _labels: &BTreeMap<&str, &str>) -> bool {
        false
    }

    /// The node begins to shut down: finish the work in progress, and send clients to other nodes.
    async fn drain(&self) {}

    /// All client connections have ended: stop the tasks that served them.
    fn stop(&self) {}
}

/// Answers a scrape for all services. It doesn't keep them alive.
pub struct ServiceMetrics(Vec<Weak<dyn Service>>);

impl ServiceMetrics {
    /// See [`Service::record_metrics`].
    pub fn record(&self) {
        self.0.iter().filter_map(Weak::upgrade).for_each(|service| service.record_metrics());
    }

    /// See [`Service::is_series_obsolete`].
    pub fn is_obsolete(&self, labels: &BTreeMap<&str, &str>) -> bool {
        self.0.iter().filter_map(Weak::upgrade).any(|service| service.is_series_obsolete(labels))
    }
}

/// The services of a node.
#[derive(Clone, Default)]
pub struct Services(Vec<Arc<dyn Service>>);

impl Services {
    /// Adds a service. If two services claim an HTTP path, the service that was added first answers.
    pub fn add(&mut self, service: Arc<dyn Service>) {
        self.0.push(service);
    }

    /// The HTTP routes of all services, in order.
    pub fn http_routes(&self) -> Vec<Arc<dyn HttpMount>> {
        self.0.iter().filter_map(|service| service.clone().http_routes()).collect()
    }

    /// The sections of the hub file that these services store.
    pub fn resources(&self) -> Vec<Arc<dyn Resources>> {
        self.0.iter().flat_map(|service| service.clone().resources()).collect()
    }

    /// The readers of these services.
    pub fn readers(&self) -> Vec<Arc<dyn Readers>> {
        self.0.iter().flat_map(|service| service.clone().readers()).collect()
    }

    /// A function that returns the health issues of all services. It doesn't keep the services alive.
    pub fn health_issues(&self) -> impl Fn() -> Vec<Finding> + Send + Sync + use<> {
        let services: Vec<Weak<dyn Service>> = self.0.iter().map(Arc::downgrade).collect();
        move || {
            services.iter().filter_map(Weak::upgrade).flat_map(|service| service.health_issues()).collect()
        }
    }

    /// The metrics of all services.
    pub fn metrics(&self) -> ServiceMetrics {
        ServiceMetrics(self.0.iter().map(Arc::downgrade).collect())
    }

    /// Runs all services until `tasks` is shut down or dropped.
    pub fn start(&self, tasks: &mut JoinSet<()>) {
        for service in &self.0 {
            tasks.spawn(service.clone().run());
        }
    }

    /// Drains all services concurrently.
    pub async fn drain(&self) {
        join_all(self.0.iter().map(|service| service.drain())).await;
    }

    /// Stops all services.
    pub fn stop(&self) {
        self.0.iter().for_each(|service| service.stop());
    }
}
