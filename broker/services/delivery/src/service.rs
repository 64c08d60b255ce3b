//! [`Delivery`], the service. It keeps one [`ActiveEndpoint`] for each endpoint of the setting `routing`, runs their tasks, and
//! answers other nodes.
//!
//! Invariant: a hub that has never stored that setting, and has never had another owner, runs no task in any partition.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_hub::cluster::{Cluster, ServiceId};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::HttpMount;
use fleetline_hub::memory_pool::{Account, Purpose};
use fleetline_routes::FALLBACK_ROUTE;
use fleetline_routes::setting::{ROUTING, Route};
use fleetline_runtime::health::{Description, Finding, Outages};
use fleetline_runtime::leader::{leading_term, supervise, supervise_on, wait_for};
use fleetline_runtime::readers::Readers;
use fleetline_runtime::rpc::{Method, Router};
use fleetline_runtime::{Codec, Service};
use fleetline_types::{PartitionId, Term};
use futures::FutureExt;
use futures::future::BoxFuture;
use metrics::gauge;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::active_endpoint::{ActiveEndpoint, Opener};
use crate::api::ResourceManager;
use crate::destination::{Context, DeliveryOptions};
use crate::limit::{Ask, PACE};
use crate::outbox::{NODE_BYTES_MAX, Outbox};
use crate::owner_kind::OwnerKind;
use crate::owner_name::split_name;
use crate::parked::needed_records::NeededRecords;
use crate::progress::{Progress, Report};
use crate::route_versions::History;
use crate::route_versions::parsed::ParsedRoutes;
use crate::shared_folder::SharedFolder;
use crate::shared_reader::{BACKLOG_READS, SharedReader};
use crate::{cleanup, endpoints, follower, health_issues, partitions};

/// Asks a node for its report of each endpoint.
pub(crate) const REPORTS: Method<(), BTreeMap<String, Report>> =
    Method::new(ServiceId::DELIVERY, 1, Codec::EMPTY, Codec::json());
/// Tells a node to try an endpoint again now, and to read its parked messages again.
pub(crate) const WAKE: Method<String, ()> = Method::new(ServiceId::DELIVERY, 2, Codec::TEXT, Codec::EMPTY);
/// Tells a node to park the oldest message in each partition where an endpoint is failing. It returns those partitions.
pub(crate) const SKIP: Method<String, Vec<u32>> =
    Method::new(ServiceId::DELIVERY, 3, Codec::TEXT, Codec::json());

/// How often backlogs are measured for health issues and gauges.
const MONITOR_INTERVAL: Duration = Duration::from_secs(10);
/// How many tests on stored messages a node runs at once.
const CONCURRENT_TESTS: usize = 2;

/// The tasks of a node, by partition and endpoint name.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum TaskKey {
    Prepare(Arc<str>),
    Follow(PartitionId),
    Clean(PartitionId),
    Record(PartitionId),
    Read(PartitionId),
}

/// A task is replaced when any of its values changes.
#[derive(Clone, PartialEq)]
enum Task {
    Prepare(Arc<ActiveEndpoint>),
    /// Supervises the followers of a partition.
    Follow(Arc<SharedReader>),
    Record(Arc<SharedReader>),
    Read(Arc<SharedReader>),
    /// The last two values change whenever an endpoint or another owner is removed.
    Clean(PartitionId, Term, Arc<[Arc<ActiveEndpoint>]>, u64),
}

/// Delivers the routed messages of the partitions that this node leads, and serves the REST API of routing.
pub struct Delivery {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) devices: Arc<dyn DeviceHub>,
    pub(crate) tests: Semaphore,
    pub(crate) needed_records: NeededRecords,
    options: Arc<DeliveryOptions>,
    opener: Opener,
    memory: Account,
    endpoints: Mutex<BTreeMap<String, Arc<ActiveEndpoint>>>,
    owner_kinds: Mutex<Vec<Arc<OwnerKind>>>,
    /// Those of the partitions that this node leads.
    shared_readers: Mutex<BTreeMap<PartitionId, Arc<SharedReader>>>,
    backlog_reads: Arc<Semaphore>,
    parsed_routes: Arc<ParsedRoutes>,
    history_outages: Arc<Outages>,
    birth_outages: Arc<Outages>,
    full_streams: Mutex<Vec<String>>,
    shared_folder: SharedFolder,
}

impl Delivery {
    /// Constructs the service. It answers other nodes from now on.
    pub fn new(cluster: Arc<dyn Cluster>, options: DeliveryOptions) -> Arc<Delivery> {
        Delivery::with_opener(cluster, options, Arc::new(endpoints::open))
    }

    pub(crate) fn with_opener(
        cluster: Arc<dyn Cluster>,
        options: DeliveryOptions,
        opener: Opener,
    ) -> Arc<Delivery> {
        crate::threads::install();
        let delivery = Arc::new(Delivery {
            devices: cluster.devices(),
            memory: cluster.devices().memory_pool().account(Purpose::Deliveries).share(NODE_BYTES_MAX),
            cluster,
            tests: Semaphore::new(CONCURRENT_TESTS),
            needed_records: NeededRecords::default(),
            options: Arc::new(options),
            opener,
            endpoints: Mutex::default(),
            owner_kinds: Mutex::default(),
            shared_readers: Mutex::default(),
            backlog_reads: Arc::new(Semaphore::new(BACKLOG_READS)),
            parsed_routes: Arc::default(),
            history_outages: Arc::new(Outages::new("route-history-failing", |partition, reason| {
                let what = format!("the routes of partition {partition} can't be recorded: {reason}");
                Description::new(
                    what,
                    "its messages wait; check the partition's replicas and their disk space",
                )
            })),
            birth_outages: Arc::new(Outages::new("route-births-failing", |partition, reason| {
                Description::new(
                    format!(
                        "the Sparkplug birth messages of partition {partition} can't be recorded: {reason}"
                    ),
                    "its Sparkplug routes wait; check the partition's replicas and their disk space",
                )
            })),
            full_streams: Mutex::default(),
            shared_folder: SharedFolder::default(),
        });
        Router::new(ServiceId::DELIVERY, Arc::downgrade(&delivery))
            .on(REPORTS, |delivery: Arc<Delivery>, _, ()| async move { Ok(delivery.reports().await) })
            .on(WAKE, |delivery: Arc<Delivery>, _, name: String| async move {
                delivery.outbox(&name)?.retry_now();
                Ok(())
            })
            .on(SKIP, |delivery: Arc<Delivery>, _, name: String| async move { delivery.skip(&name) })
            .on(PACE, |delivery: Arc<Delivery>, _, (name, ask): (String, Ask)| async move {
                Ok(delivery.outbox(&name)?.progress.limit.pace(&ask))
            })
            .serve(&*delivery.cluster);
        delivery
    }

    /// This service, and the service that answers the same API at the paths of Azure Resource Manager.
    pub fn services(self: &Arc<Self>) -> [Arc<dyn Service>; 2] {
        [self.clone(), Arc::new(ResourceManager(self.clone()))]
    }

    /// Lets the API and the health report treat these owners like endpoints, and deletes the documents of removed owners. Call
    /// this before the service runs.
    pub fn add_owners(&self, owners: Arc<OwnerKind>) {
        self.owner_kinds.lock().push(owners);
    }

    fn owner_kinds(&self) -> Vec<Arc<OwnerKind>> {
        self.owner_kinds.lock().clone()
    }

    /// Whether an owner is of a kind from [`OwnerKind::of_dead_letters`].
    pub(crate) fn has_only_dead_letters(&self, owner: &str) -> bool {
        let kind = split_name(owner).map(|(kind, _)| kind);
        self.owner_kinds.lock().iter().any(|owners| Some(owners.kind) == kind && owners.has_only_dead_letters)
    }

    /// Whether an owner is among [`OwnerNames::stopped`](crate::owner_kind::OwnerNames::stopped).
    pub(crate) fn is_stopped(&self, owner: &str) -> bool {
        let Some((kind, name)) = split_name(owner) else { return false };
        let found = self.owner_kinds().into_iter().find(|owners| owners.kind == kind);
        found.is_some_and(|owners| (owners.existing)().stopped.iter().any(|stopped| stopped == name))
    }

    /// Rises whenever an endpoint or another owner is removed. It is 0 if there has never been any.
    fn owners_version(&self) -> u64 {
        self.devices.settings().version(&ROUTING) + self.other_owners_version()
    }

    fn other_owners_version(&self) -> u64 {
        self.owner_kinds().iter().map(|owners| (owners.existing)().version).sum()
    }

    /// The outboxes of the endpoints, followed by those of other owners.
    pub(crate) fn outboxes(&self) -> Vec<Arc<Outbox>> {
        let mut all: Vec<Arc<Outbox>> =
            self.active().iter().map(|endpoint| endpoint.outbox.clone()).collect();
        all.extend(self.owner_kinds().iter().flat_map(|owners| owners.outboxes()));
        all
    }

    pub(crate) fn outbox(&self, name: &str) -> Result<Arc<Outbox>, String> {
        let found = self.outboxes().into_iter().find(|outbox| outbox.name() == name);
        found.ok_or_else(|| format!("there is no endpoint {name:?}"))
    }

    /// The endpoints of the current setting.
    pub(crate) fn active(&self) -> Vec<Arc<ActiveEndpoint>> {
        let mut endpoints = self.endpoints.lock();
        // The setting is read under the lock, so an older version never replaces a newer version.
        let settings = self.devices.settings();
        let routing = settings.get(&ROUTING);
        endpoints.retain(|name, _| routing.endpoints.contains_key(name));
        for (name, definition) in &routing.endpoints {
            let progress = match endpoints.get(name) {
                Some(known) if known.is_defined_by(definition) => continue,
                Some(known) => known.progress.clone(),
                None => Progress::new(name, self.devices.clone()),
            };
            let context =
                Context::new(self.cluster.clone(), name, definition.generation, self.options.clone());
            let (opener, memory) = (self.opener.clone(), self.memory.clone());
            let endpoint = ActiveEndpoint::new(context, routing, definition, opener, progress, memory);
            endpoints.insert(name.clone(), endpoint);
        }
        endpoints.values().cloned().collect()
    }

    pub(crate) fn endpoint(&self, name: &str) -> Result<Arc<ActiveEndpoint>, String> {
        let found = self.active().into_iter().find(|endpoint| *endpoint.name == *name);
        found.ok_or_else(|| format!("there is no endpoint {name:?}"))
    }

    fn skip(&self, name: &str) -> Result<Vec<u32>, String> {
        let outbox = self.outbox(name)?;
        let failing = outbox.progress.partitions().into_iter().filter(|progress| progress.request_skip());
        let partitions = failing.map(|progress| progress.partition.0).collect();
        outbox.wakeups.send_replace(());
        Ok(partitions)
    }

    /// The reports of this node, with backlogs that are measured now.
    async fn reports(&self) -> BTreeMap<String, Report> {
        let outboxes = self.outboxes();
        let followed: Vec<_> = outboxes.iter().flat_map(|outbox| outbox.progress.partitions()).collect();
        health_issues::measure(&*self.cluster, &followed).await;
        outboxes.iter().map(|outbox| (outbox.name().to_owned(), outbox.progress.report())).collect()
    }

    fn wanted_tasks(&self) -> BTreeMap<TaskKey, Task> {
        let mut tasks = BTreeMap::new();
        if self.owners_version() == 0 {
            return tasks;
        }
        let settings = self.devices.settings();
        let endpoints: Arc<[Arc<ActiveEndpoint>]> = self.active().into();
        let others = self.other_owners_version();
        for endpoint in endpoints.iter() {
            tasks.insert(TaskKey::Prepare(endpoint.name.clone()), Task::Prepare(endpoint.clone()));
        }
        let mut readers = self.shared_readers.lock();
        let mut previous = std::mem::take(&mut *readers);
        for (partition, origin) in partitions::all(&*self.cluster) {
            let Some(term) = leading_term(&*self.devices, partition) else { continue };
            tasks.insert(TaskKey::Clean(partition), Task::Clean(partition, term, endpoints.clone(), others));
            if settings.version(&ROUTING) == 0 {
                continue;
            }
            let known = previous.remove(&partition).filter(|known| known.history.term == term);
            let shared = known.unwrap_or_else(|| {
                let parsed = self.parsed_routes.clone();
                let history = History::new(self.cluster.clone(), parsed, partition, origin, term);
                SharedReader::new(self.cluster.clone(), history, self.backlog_reads.clone())
            });
            readers.insert(partition, shared.clone());
            tasks.insert(TaskKey::Record(partition), Task::Record(shared.clone()));
            tasks.insert(TaskKey::Read(partition), Task::Read(shared.clone()));
            tasks.insert(TaskKey::Follow(partition), Task::Follow(shared));
        }
        tasks
    }

    /// The endpoints that follow the partition of a history.
    fn followed_by(&self, history: &History) -> BTreeMap<Arc<str>, Arc<ActiveEndpoint>> {
        let (settings, index) = (self.devices.settings(), history.index());
        let mut following = BTreeMap::new();
        for endpoint in self.active() {
            let is_listed = index.listing(&endpoint.name, endpoint.generation).is_some();
            if is_listed {
                endpoint.mark_started();
            }
            if is_listed || partitions::is_followed(settings.get(&ROUTING), &endpoint.name, &history.origin) {
                following.insert(endpoint.name.clone(), endpoint);
            }
        }
        following
    }

    fn start(self: &Arc<Self>, task: Task) -> BoxFuture<'static, ()> {
        match task {
            Task::Prepare(endpoint) => async move { endpoint.keep_prepared().await }.boxed(),
            Task::Follow(shared) => {
                let delivery = self.clone();
                async move {
                    let (changes, wanted) =
                        (shared.history.changes.subscribe(), || delivery.followed_by(&shared.history));
                    supervise_on(&*delivery.cluster, changes, wanted, |_, endpoint| {
                        follower::run(endpoint.clone(), shared.clone())
                    })
                    .await;
                }
                .boxed()
            }
            Task::Read(shared) => async move { shared.run().await }.boxed(),
            Task::Record(shared) => {
                let history = shared.history.clone();
                let (outages, birth_outages) = (self.history_outages.clone(), self.birth_outages.clone());
                async move {
                    let births = async {
                        if let Some(births) = &history.births {
                            births.run(&birth_outages).await;
                        }
                    };
                    tokio::join!(biased; history.run(&outages), births);
                }
                .boxed()
            }
            Task::Clean(partition, term, ..) => {
                cleanup::run(self.cluster.clone(), self.owner_kinds(), partition, term).boxed()
            }
        }
    }

    /// Keeps the inputs of health issues and gauges current, once the hub has endpoints, other owners or named streams.
    async fn monitor(&self) {
        let is_needed = || {
            let settings = self.devices.settings();
            (self.owners_version() > 0 || !settings.streams().is_empty()).then_some(())
        };
        wait_for(&*self.cluster, is_needed).await;
        loop {
            let reports = self.reports().await;
            for (name, report) in &reports {
                health_issues::set_gauges(name, report, self.devices.now_ms());
            }
            health_issues::set_budget_gauges(reports.values());
            gauge!("fleetline_routing_memory_bytes").set(self.memory.used() as f64);
            gauge!("fleetline_routing_memory_bytes_max").set(self.memory.limit() as f64);
            let full_streams = health_issues::full_streams(&*self.cluster).await;
            *self.full_streams.lock() = full_streams;
            tokio::time::sleep(MONITOR_INTERVAL).await;
        }
    }
}

#[async_trait]
impl Service for Delivery {
    async fn run(self: Arc<Self>) {
        let tasks = supervise(&*self.cluster, || self.wanted_tasks(), |_, task| self.start(task.clone()));
        tokio::select! {
            biased;
            () = tasks => {}
            () = self.monitor() => {}
            () = self.shared_folder.watch(&*self.cluster, self.options.files_folder.as_deref()) => {}
        }
    }

    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }

    fn readers(self: Arc<Self>) -> Vec<Arc<dyn Readers>> {
        vec![self]
    }

    fn is_series_obsolete(&self, labels: &BTreeMap<&str, &str>) -> bool {
        let Some(&owner) = labels.get("endpoint") else { return false };
        if let Some((kind, name)) = split_name(owner) {
            let found = self.owner_kinds().into_iter().find(|owners| owners.kind == kind);
            return found.is_some_and(|owners| !(owners.existing)().names.iter().any(|other| other == name));
        }
        let settings = self.devices.settings();
        let routing = settings.get(&ROUTING);
        let has_route = |name: &str| {
            let is_own =
                |route: &Route| route.name == name && route.endpoint_names.iter().any(|other| other == owner);
            name == FALLBACK_ROUTE || routing.routes.iter().any(is_own)
        };
        !routing.endpoints.contains_key(owner) || labels.get("route").is_some_and(|name| !has_route(name))
    }

    fn health_issues(&self) -> Vec<Finding> {
        let now_ms = self.devices.now_ms();
        let endpoints = self.active();
        let settings = self.devices.settings();
        let mut found = self.history_outages.issues();
        found.extend(self.birth_outages.issues());
        found.extend(self.shared_folder.issue(self.cluster.node()));
        for outbox in self.outboxes() {
            found.extend(outbox.progress.outages.issues());
            found.extend(health_issues::of_endpoint(
                outbox.name(),
                &outbox.progress.report(),
                settings.streams(),
                now_ms,
            ));
        }
        for endpoint in &endpoints {
            if endpoint.is_paused_by_operator() {
                found.push(health_issues::paused_by_operator(&endpoint.name));
            }
        }
        let paused = endpoints.iter().filter(|endpoint| endpoint.is_paused_by_restore());
        let paused: Vec<&str> = paused.map(|endpoint| &*endpoint.name).collect();
        if !paused.is_empty() {
            found.push(health_issues::paused(&paused));
        }
        found.extend(self.full_streams.lock().iter().map(|name| health_issues::stream_full(name)));
        found
    }
}
