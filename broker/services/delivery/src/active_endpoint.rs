//! [`ActiveEndpoint`], one generation of an endpoint on one node. Its followers in all partitions share it.
//!
//! A change of the endpoint or of its routes doesn't restart the followers. They ask for the current [`Plan`] after each read.
//! Its rules apply to new records. A [`Reader`] finds the rules of earlier records.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use fleetline_hub::cluster::Cluster;
use fleetline_hub::memory_pool::Account;
use fleetline_routes::setting::{BUILT_IN, Endpoint, EndpointKind, ROUTING, Routing};
use fleetline_routes::{FALLBACK_ROUTE, Origin, Rules};
use fleetline_runtime::cursor::Start;
use fleetline_runtime::leader::wait_for;
use fleetline_types::TimestampMs;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::destination::{Context, OwnFollower, Sink};
use crate::failure::{Failure, RETRY};
use crate::outbox::Outbox;
use crate::outlet::Outlet;
use crate::pause;
use crate::progress::Progress;
use crate::route_versions::History;
use crate::route_versions::reader::Reader;
use crate::window_cache::{Turns, Windows};

/// Constructs an endpoint.
pub(crate) type Opener = Arc<dyn Fn(Context, &EndpointKind) -> Result<Sink, String> + Send + Sync>;

/// Where the outputs of an endpoint go.
#[derive(Clone)]
pub(crate) enum Target {
    Batches(Arc<Outlet>),
    /// The outlet takes the parked messages.
    Own(Arc<dyn OwnFollower>, Arc<Outlet>),
}

/// The rules and the target of an endpoint that could be opened.
pub(crate) struct Pipeline {
    pub(crate) rules: Arc<Rules>,
    pub(crate) target: Target,
    origins: Vec<Origin>,
}

impl Pipeline {
    /// Whether an enabled route reads this partition, or has read it and may have left a backlog.
    pub(crate) fn reads(&self, reader: &Reader) -> bool {
        reader.is_routed().unwrap_or_else(|| self.origins.contains(&reader.origin))
    }
}

/// One version of an endpoint and its routes.
pub(crate) struct Plan {
    /// The error says why the endpoint can't be used. Its followers then wait.
    pub(crate) pipeline: Result<Pipeline, String>,
    definition: Endpoint,
    /// The rest of the setting, as far as it concerns this endpoint.
    routing: Routing,
}

impl Plan {
    /// The name of the endpoint's kind.
    pub(crate) fn kind(&self) -> &'static str {
        self.definition.kind.name()
    }

    /// An endpoint with a start time waits for its first route, because it would otherwise skip the records since that time.
    fn lacks_routes(&self) -> bool {
        !self.definition.start_time.is_empty()
            && self.pipeline.as_ref().is_ok_and(|pipeline| pipeline.origins.is_empty())
    }
}

/// The inputs of a plan.
struct Planner {
    context: Context,
    opener: Opener,
    progress: Arc<Progress>,
}

impl Planner {
    /// Keeps the target of the previous plan, with its connections, if only routes have changed.
    fn plan(&self, routing: &Routing, definition: &Endpoint, previous: Option<&Arc<Plan>>) -> Arc<Plan> {
        let name = &*self.context.name;
        let names_endpoint = |names: &[String]| names.iter().any(|other| other == name);
        // The fallback route depends on the routes of all endpoints.
        let routes =
            routing.routes.iter().filter(|route| name == BUILT_IN || names_endpoint(&route.endpoint_names));
        let enrichments =
            routing.enrichments.iter().filter(|enrichment| names_endpoint(&enrichment.endpoint_names));
        let relevant = Routing {
            routes: routes.cloned().collect(),
            enrichments: enrichments.cloned().collect(),
            built_in: routing.built_in,
            fallback_route: routing.fallback_route.clone(),
            ..Routing::default()
        };
        let previous = previous.filter(|previous| previous.definition == *definition);
        if let Some(unchanged) = previous.filter(|previous| previous.routing == relevant) {
            return unchanged.clone();
        }
        let exists =
            |route: &str| route == FALLBACK_ROUTE || relevant.routes.iter().any(|other| other.name == route);
        self.progress.retain_routes(exists);
        let target = previous.and_then(|plan| plan.pipeline.as_ref().ok()).map(|kept| kept.target.clone());
        let pipeline = self.pipeline(routing, definition, target);
        Arc::new(Plan { pipeline, definition: definition.clone(), routing: relevant })
    }

    fn pipeline(
        &self,
        routing: &Routing,
        definition: &Endpoint,
        kept: Option<Target>,
    ) -> Result<Pipeline, String> {
        let Context { name, hub_name, .. } = &self.context;
        let rules = Rules::new(routing, name, hub_name).map_err(|error| error.to_string())?;
        let target = match kept {
            Some(target) => target,
            None => match (self.opener)(self.context.clone(), &definition.kind)? {
                Sink::Own(follower) => {
                    let destination = Arc::clone(&follower);
                    Target::Own(follower, Arc::new(Outlet::new(destination, 0, self.progress.clone())))
                }
                Sink::Batches(destination) => Target::Batches(Arc::new(Outlet::new(
                    destination,
                    definition.rate,
                    self.progress.clone(),
                ))),
            },
        };
        Ok(Pipeline { origins: rules.origins(), rules: Arc::new(rules), target })
    }
}

/// One generation of an endpoint on this node.
pub(crate) struct ActiveEndpoint {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) name: Arc<str>,
    pub(crate) generation: u64,
    pub(crate) created_version: Option<u64>,
    /// Where a partition without a checkpoint starts.
    pub(crate) start: Start,
    pub(crate) progress: Arc<Progress>,
    pub(crate) outbox: Arc<Outbox>,
    /// Whether a partition's history lists the endpoint, which then no longer waits for its first route.
    has_started: AtomicBool,
    window_turns: Arc<Turns>,
    planner: Planner,
    /// The plan, and the version of the setting that it was checked against.
    plan: Mutex<(Arc<Plan>, u64)>,
}

/// Tasks are restarted when their endpoint is another instance.
impl PartialEq for ActiveEndpoint {
    fn eq(&self, other: &ActiveEndpoint) -> bool {
        std::ptr::eq(self, other)
    }
}

impl ActiveEndpoint {
    pub(crate) fn new(
        context: Context,
        routing: &Routing,
        definition: &Endpoint,
        opener: Opener,
        progress: Arc<Progress>,
        node_memory: Account,
    ) -> Arc<ActiveEndpoint> {
        let planner = Planner { context: context.clone(), opener, progress: progress.clone() };
        Arc::new(ActiveEndpoint {
            outbox: Outbox::new(context.cluster.clone(), progress.clone(), &node_memory),
            cluster: context.cluster,
            name: context.name,
            generation: context.generation,
            created_version: definition.created_version,
            start: Start::At(TimestampMs(definition.start_ms)),
            progress,
            has_started: AtomicBool::new(false),
            window_turns: Turns::shared(),
            plan: Mutex::new((planner.plan(routing, definition, None), 0)),
            planner,
        })
    }

    /// The current plan. An endpoint that was deleted or replayed keeps its last plan until its tasks are cancelled.
    pub(crate) fn plan(&self) -> Arc<Plan> {
        let settings = self.cluster.devices().settings();
        let version = settings.version(&ROUTING);
        let mut cached = self.plan.lock();
        if version > cached.1 {
            let routing = settings.get(&ROUTING);
            cached.1 = version;
            let definition = routing.endpoints.get(&*self.name);
            if let Some(definition) = definition.filter(|found| self.is_defined_by(found)) {
                let plan = self.planner.plan(routing, definition, Some(&cached.0));
                if !Arc::ptr_eq(&plan, &cached.0) {
                    cached.0 = plan;
                    self.outbox.retry_now();
                }
            }
        }
        cached.0.clone()
    }

    /// Whether the setting still has this generation of the endpoint.
    pub(crate) fn is_current(&self) -> bool {
        let settings = self.cluster.devices().settings();
        let definition = settings.get(&ROUTING).endpoints.get(&*self.name);
        definition.is_some_and(|definition| self.is_defined_by(definition))
    }

    /// Generations come from the clocks of nodes, so a recreated endpoint can have the generation of its predecessor.
    pub(crate) fn is_defined_by(&self, definition: &Endpoint) -> bool {
        definition.generation == self.generation && definition.created_version == self.created_version
    }

    /// Waits until this is no longer the current plan.
    pub(crate) async fn replaced(&self, plan: &Arc<Plan>) {
        wait_for(&*self.cluster, || (!Arc::ptr_eq(plan, &self.plan())).then_some(())).await;
    }

    /// The endpoint's view of one partition.
    pub(crate) fn reader(&self, history: Arc<History>) -> Arc<Reader> {
        let start_ms = if let Start::At(start) = self.start { start.0 } else { 0 };
        Arc::new(Reader {
            devices: self.cluster.devices(),
            origin: history.origin.clone(),
            history,
            endpoint: self.name.clone(),
            generation: self.generation,
            hub_name: self.planner.context.hub_name.clone(),
            parsed: Mutex::new(None),
            windows: Windows::new(self.cluster.clone(), &self.name, start_ms, self.window_turns.clone()),
        })
    }

    /// Notes that the endpoint has had its first route. It may have a backlog, also if it has no route now.
    pub(crate) fn mark_started(&self) {
        if !self.has_started.swap(true, Ordering::Relaxed) && self.plan().lacks_routes() {
            self.outbox.wakeups.send_replace(());
        }
    }

    /// Whether the endpoint is outside the hub, and waits for an operator after a restore.
    pub(crate) fn is_paused_by_restore(&self) -> bool {
        pause::holds_back(&*self.cluster, &self.name) && self.plan().definition.kind.is_external()
    }

    pub(crate) fn is_paused_by_operator(&self) -> bool {
        self.plan().definition.paused
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused_by_operator() || self.is_paused_by_restore()
    }

    /// The current plan, if messages may be read for it.
    pub(crate) fn usable_plan(&self) -> Option<Arc<Plan>> {
        let has_started = |plan: &Plan| !plan.lacks_routes() || self.has_started.load(Ordering::Relaxed);
        Some(self.plan()).filter(|plan| plan.pipeline.is_ok() && has_started(plan) && !self.is_paused())
    }

    /// Waits for [`ActiveEndpoint::usable_plan`].
    pub(crate) async fn ready(&self) -> Arc<Plan> {
        let mut wakeups = self.outbox.wakeups.subscribe();
        loop {
            tokio::select! {
                biased;
                plan = wait_for(&*self.cluster, || self.usable_plan()) => return plan,
                _ = wakeups.changed() => {}
            }
        }
    }

    /// Prepares the destination after each change, and reports an endpoint that can't be opened. Never returns.
    pub(crate) async fn keep_prepared(&self) {
        loop {
            if self.is_paused() {
                self.progress.set_up(&Ok(()));
            }
            let plan = wait_for(&*self.cluster, || (!self.is_paused()).then(|| self.plan())).await;
            tokio::select! {
                biased;
                () = self.replaced(&plan) => {}
                () = self.prepare(&plan) => self.replaced(&plan).await,
            }
        }
    }

    async fn prepare(&self, plan: &Plan) {
        let outlet = match &plan.pipeline {
            Ok(Pipeline { target: Target::Batches(outlet), .. }) => outlet,
            Ok(_) => return self.progress.set_up(&Ok(())),
            Err(reason) => return self.progress.set_up(&Err(Failure::endpoint(reason))),
        };
        let mut wakeups = self.outbox.wakeups.subscribe();
        let mut retry = RETRY;
        loop {
            let outcome = outlet.destination.prepare().await;
            self.progress.set_up(&outcome);
            let Err(failure) = outcome else { return };
            tokio::select! {
                biased;
                _ = wakeups.changed() => {}
                () = sleep(failure.pause(&mut retry)) => {}
            }
        }
    }
}
