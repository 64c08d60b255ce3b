//! The functions service of a node: connects its parts, and is their public interface. It has no logic of its own.
//!
//! | Part | Job |
//! |---|---|
//! | [`AppStore`] | Reads and changes the apps that are stored in the cluster |
//! | [`Deployer`], [`Remover`] | Deploy, configure and delete apps |
//! | [`Reconciler`] | Starts and stops apps on this node, to match the store |
//! | [`HostedApps`] | Holds the running apps |
//! | [`AppRouter`], [`InternalCalls`], [`DurableInvoker`] | Invoke functions for HTTP clients, workflows and other nodes |
//! | [`StatusReader`] | Collects statistics and logs from all nodes |

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_bindings::delivery::OutputSender;
use fleetline_bindings::mqtt_api::TopicsOut;
use fleetline_bindings::signalr_api::RealtimeOut;
use fleetline_delivery::owners::OwnerKind;
use fleetline_hub::cluster::{Cluster, ServiceCallHandler};
use fleetline_hub::http::mount::HttpMount;
use fleetline_runtime::Service;
use fleetline_runtime::discards::Consent;
use fleetline_runtime::health::Finding;
use fleetline_runtime::readers::Readers;
use fleetline_runtime::resources::Resources;
use fleetline_runtime::rpc::{Router, ServiceId};
use fleetline_types::NodeId;
use fleetline_workers::WorkerKind;
use http::{Request, Response};
use serde_json::Value as Json;

use crate::config::invalid_values;
use crate::context::{Core, Printer};
use crate::deploy::deployer::Deployer;
use crate::deploy::removal::Remover;
use crate::deploy::{keys, local};
use crate::durable::{DurableApi, ManagementUrls};
use crate::error::FunctionsError;
use crate::hosting::{HostedApps, LocalNames, Reconciler, dead_letter_owners};
use crate::http::AppRouter;
use crate::http::internal_calls::InternalCalls;
use crate::http::management::Management;
use crate::logs::KeptLine;
use crate::options::{FunctionsOptions, LocalOptions};
use crate::rpc::{
    CONTROL, DURABLE_CALL, DurableCall, DurableOutcome, DurableReply, FORWARD_EVENT, FORWARD_HTTP, PLATFORMS,
};
use crate::signalr_api::{ClientEvent, ClientReply};
use crate::status::StatusReader;
use crate::storage::app_store::AppStore;
use crate::triggers::durable::DurableInvoker;
use crate::triggers::stream::FunctionReaders;
use crate::triggers::stream::{hand_over, watch_lag};
use crate::triggers::{events, signalr};
use crate::{peer_handler, platforms};

/// The functions service of a node. It hosts the cluster's function apps, and deploys and manages them.
pub struct Functions {
    pub(crate) core: Arc<Core>,
    store: Arc<AppStore>,
    pub(crate) deployer: Arc<Deployer>,
    reconciler: Reconciler,
    apps: Arc<HostedApps>,
    local_names: Arc<LocalNames>,
    pub(crate) http: Arc<AppRouter>,
    calls: InternalCalls,
    durable: DurableInvoker,
    status: Arc<StatusReader>,
    peer_router: Router<Functions>,
}

#[async_trait]
impl Service for Functions {
    async fn run(self: Arc<Self>) {
        Functions::run(self).await;
    }

    fn resources(self: Arc<Self>) -> Vec<Arc<dyn Resources>> {
        vec![self.deployer.clone()]
    }

    fn readers(self: Arc<Self>) -> Vec<Arc<dyn Readers>> {
        vec![Arc::new(FunctionReaders::new(self.core.clone(), self.store.clone(), self.apps.clone()))]
    }

    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self.http.clone())
    }

    fn health_issues(&self) -> Vec<Finding> {
        let mut issues = self.core.outages.issues();
        for app in self.apps.all() {
            issues.extend(app.outdated_bindings().iter().map(|binding| binding.issue(&app.name)));
            issues.extend(invalid_values::issue(&app.name, &app.invalid_values));
        }
        issues
    }

    fn is_series_obsolete(&self, labels: &BTreeMap<&str, &str>) -> bool {
        let Some(app) = labels.get("app") else { return false };
        let Some(app) = self.apps.get(app) else { return true };
        labels.get("function").is_some_and(|name| !app.functions.iter().any(|spec| spec.name == *name))
    }

    async fn drain(&self) {
        Functions::stop(self).await;
    }
}

#[async_trait]
impl ServiceCallHandler for Functions {
    async fn on_call(&self, from: NodeId, body: Bytes) -> Result<Bytes, String> {
        self.peer_router.on_call(from, body).await
    }
}

/// The calls of other nodes.
fn peer_router(this: Weak<Functions>) -> Router<Functions> {
    Router::new(ServiceId::FUNCTIONS, this)
        .on(CONTROL, async |functions, _, call| {
            Ok(peer_handler::answer(&functions.core, &functions.apps, call))
        })
        .on(FORWARD_HTTP, async |functions, _, request| {
            functions.calls.on_forwarded(request).await.map_err(|error| error.to_string())
        })
        .on(FORWARD_EVENT, async |functions, _, event| {
            let Some(app) = functions.apps.get(&event.app) else { return Ok(DurableReply::default()) };
            let (app, _token) = functions.apps.for_request(&app);
            Ok(events::on_forwarded(&app, event).await)
        })
        .on(PLATFORMS, async |functions, _, ()| platforms::of_node(functions.core.clone()).await)
        .on(DURABLE_CALL, async |functions, _, call| Ok(functions.durable.on_forwarded(call).await))
}

impl Functions {
    /// Constructs the service. Call this before the node listens.
    pub fn new(
        cluster: Arc<dyn Cluster>,
        realtime: Arc<dyn RealtimeOut>,
        kinds: Vec<Arc<dyn WorkerKind>>,
        options: FunctionsOptions,
    ) -> Arc<Functions> {
        let apps = Arc::new(HostedApps::default());
        let local_names = Arc::new(LocalNames::read(&options.scratch));
        let dead_letters = dead_letter_owners(cluster.clone(), Arc::downgrade(&apps), local_names.clone());
        let core = Core::new(cluster.clone(), realtime, kinds, options, dead_letters);
        let store = Arc::new(AppStore::new(core.clone()));
        let remover = Arc::new(Remover { core: core.clone(), store: store.clone() });
        let deployer =
            Arc::new(Deployer { core: core.clone(), store: store.clone(), apps: apps.clone(), remover });
        let status = Arc::new(StatusReader { core: core.clone(), store: store.clone(), apps: apps.clone() });
        let management = Management {
            core: core.clone(),
            store: store.clone(),
            apps: apps.clone(),
            deployer: deployer.clone(),
            status: status.clone(),
        };
        let functions = Arc::new_cyclic(|this| Functions {
            reconciler: Reconciler { core: core.clone(), store: store.clone(), apps: apps.clone() },
            http: Arc::new(AppRouter::new(core.clone(), apps.clone(), management)),
            calls: InternalCalls { core: core.clone(), store: store.clone(), apps: apps.clone() },
            durable: DurableInvoker { core: core.clone(), store: store.clone(), apps: apps.clone() },
            peer_router: peer_router(this.clone()),
            core,
            store,
            deployer,
            apps,
            local_names,
            status,
        });
        cluster.serve_service(ServiceId::FUNCTIONS, functions.clone());
        functions
    }

    /// Sets where functions publish MQTT messages. Only the first call has an effect.
    pub fn publish_to(&self, topics: Arc<dyn TopicsOut>) {
        self.core.outputs.publish_to(topics);
    }

    /// The destinations of this node's outputs, which workflows use too.
    pub fn output_sender(&self) -> Arc<OutputSender> {
        self.core.outputs.clone()
    }

    /// The functions as owners of dead letters, for `Delivery::add_owners`.
    pub fn dead_letter_owners(&self) -> Arc<OwnerKind> {
        self.core.dead_letters.clone()
    }

    /// Sets the URL under which clients reach this node, such as `https://hub.example:8443`. Only the first call has an
    /// effect.
    pub fn set_origin(&self, origin: String) {
        drop(self.core.origin.set(origin));
    }

    /// Sets the management API of Durable Functions. Only the first call has an effect.
    pub fn serve_durable(&self, api: Weak<dyn DurableApi>) {
        drop(self.core.durable.api.set(api));
    }

    /// Follows the cluster's apps until it is dropped; apps end with it.
    pub async fn run(self: Arc<Self>) {
        tokio::select! {
            () = self.reconciler.run() => {}
            () = watch_lag(&self.core, &self.apps) => {}
            () = self.hand_over_at_stop() => {}
        }
    }

    /// Has other nodes process the stream functions, from the moment at which this node's triggers end. Never returns.
    async fn hand_over_at_stop(&self) {
        self.core.cluster.open_calls().of_node().paused().await;
        hand_over(self.apps.all()).await;
    }

    /// Runs the app in `folder` under a name, and reloads it when it changes. `print` gets every log line. Settings
    /// come from `local.settings.json`. This runs until it is dropped.
    ///
    /// [`Functions::run`] has to run beside it. A node runs only one app in this way.
    ///
    /// # Errors
    /// When the folder or the name can't be used.
    pub async fn run_local(
        self: Arc<Self>,
        name: &str,
        folder: PathBuf,
        options: LocalOptions,
        print: Printer,
    ) -> Result<(), FunctionsError> {
        local::run(&self.core, &self.store, &self.local_names, name, folder, options, print).await
    }

    /// Stops all apps gracefully, for a node that shuts down.
    pub async fn stop(&self) {
        self.apps.stop().await;
    }

    /// Stores an archive as a new version of an app, and makes it the active one. The app's worker is
    /// started once on this node to find out what functions there are. The settings in `added` are present by then, and other
    /// settings are kept.
    ///
    /// # Errors
    /// When the archive can't be used, no worker fits or starts, or the cluster doesn't answer. Also when a function can't
    /// run and the active version has a function that can, and when the settings are invalid or too large.
    pub async fn deploy(
        self: &Arc<Self>,
        app: &str,
        archive: Bytes,
        added: BTreeMap<String, String>,
    ) -> Result<u64, FunctionsError> {
        self.deployer.deploy(app, archive, added).await
    }

    /// Makes an earlier version the active one.
    ///
    /// # Errors
    /// When it isn't kept any more, its worker doesn't start, or the cluster doesn't answer.
    pub async fn rollback(self: &Arc<Self>, app: &str, number: u64) -> Result<(), FunctionsError> {
        self.deployer.rollback(app, number, Consent::Given).await.map(drop)
    }

    /// Replaces an app's settings. They become the environment of its worker, and `%NAME%` in bindings.
    ///
    /// # Errors
    /// When there are too many, its worker doesn't start with them, or the cluster doesn't answer.
    pub async fn set_settings(
        self: &Arc<Self>,
        app: &str,
        settings: BTreeMap<String, String>,
    ) -> Result<(), FunctionsError> {
        self.deployer.set_settings(app, settings, Consent::Given).await.map(drop)
    }

    /// Turns a function on or off.
    ///
    /// # Errors
    /// When there is none of this name, or the cluster doesn't answer.
    pub async fn set_enabled(&self, app: &str, function: &str, enabled: bool) -> Result<(), FunctionsError> {
        self.deployer.set_enabled(app, function, enabled).await
    }

    /// Generates a key for one function, or without a function for all of them. The name `_master` replaces the master
    /// key, and `durabletask_extension` replaces the key for Durable Functions.
    ///
    /// # Errors
    /// When there are too many, or the cluster doesn't answer.
    pub async fn draw_key(
        &self,
        app: &str,
        function: Option<&str>,
        name: &str,
    ) -> Result<String, FunctionsError> {
        keys::generate(&self.core, &self.store, app, function, name).await
    }

    /// Deletes an app: its versions, settings and keys, and its functions' timers, state, checkpoints and
    /// orchestration instances.
    ///
    /// # Errors
    /// When the app doesn't exist, or the cluster doesn't answer.
    pub async fn delete(self: &Arc<Self>, app: &str) -> Result<(), FunctionsError> {
        self.deployer.remover.delete(app).await
    }

    /// A summary of all apps.
    pub fn list(&self) -> Json {
        self.status.list()
    }

    /// The status of all apps, for the console.
    pub async fn status_all(&self) -> Json {
        self.status.status_all().await
    }

    /// The status of an app: its versions, and its functions' statistics from all nodes.
    ///
    /// # Errors
    /// When the app doesn't exist.
    pub async fn status(&self, app: &str) -> Result<Json, FunctionsError> {
        self.status.status(app).await
    }

    /// The last lines of an app, of all nodes.
    ///
    /// # Errors
    /// When there is no such app.
    pub async fn logs(
        &self,
        app: &str,
        function: Option<&str>,
        most: usize,
    ) -> Result<Vec<KeptLine>, FunctionsError> {
        self.status.logs(app, function, most).await
    }

    /// Handles a SignalR client's connect, disconnect or method call. Returns the reply for the client, or `None` if
    /// no function has this trigger.
    pub async fn on_client_event(&self, event: ClientEvent) -> Option<ClientReply> {
        signalr::on_client_event(&self.apps, event).await
    }

    /// Whether a function has a trigger for such events. The SignalR hub asks before it builds an event.
    pub fn wants_client_event(&self, hub: &str, category: &str, event: &str) -> bool {
        signalr::wants_client_event(&self.apps, hub, category, event)
    }

    /// The URLs of an app's management API, under `origin` or else the hub's own address. `None` if the app has never had
    /// Durable Functions.
    pub fn management_urls(&self, app: &str, origin: Option<&str>) -> Option<ManagementUrls> {
        self.durable.management_urls(app, origin)
    }

    /// The names of an app's enabled orchestrators.
    pub fn orchestrators(&self, app: &str) -> Vec<String> {
        self.durable.orchestrators(app)
    }

    /// Invokes an orchestrator or an activity, and delivers its output bindings.
    pub async fn call_durable(&self, call: &DurableCall) -> DurableOutcome {
        self.durable.invoke(call).await
    }

    /// Whether an app has an enabled function of this name with an HTTP trigger.
    pub fn has_http_function(&self, app: &str, function: &str) -> bool {
        self.calls.has_function(app, function)
    }

    /// Like [`Functions::has_http_function`], but also true for a disabled function, and while this node is still loading
    /// the app's active version.
    pub fn may_have_http_function(&self, app: &str, function: &str) -> bool {
        let hosted = self.apps.get(app);
        let spec = hosted.as_ref().and_then(|hosted| hosted.function(function));
        if spec.is_some_and(|spec| matches!(spec.trigger, Ok(crate::config::spec::Trigger::Http(_)))) {
            return true;
        }
        let manifest = self.store.manifest(app);
        manifest.is_ok_and(|manifest| hosted.is_none_or(|hosted| hosted.version != manifest.active))
    }

    /// The apps that have an enabled function of this name with an HTTP trigger.
    pub fn apps_with_http_function(&self, function: &str) -> Vec<String> {
        self.calls.apps_with_function(function)
    }

    /// Calls a function without a key, whatever its route and its methods are. It gets the request's path and query
    /// unchanged.
    ///
    /// A failure is the response that an HTTP client would get: 404 for an unknown function, 429 or 503 if the function
    /// didn't run, and 500 or 504 if it failed.
    pub async fn call_http_function(
        &self,
        app: &str,
        function: &str,
        request: Request<Bytes>,
    ) -> Response<Bytes> {
        self.calls.call_by_name(app, function, request).await
    }
}
