//! The functions service of a node: follows the cluster's apps, and hosts each of them.
//!
//! ```text
//!  settings function-app/* ─► reconcile ─► App + supervisor per app
//!                                            ├ scaler per stream function ─► member ─► runs
//!                                            ├ listener per queue or blob function
//!                                            └ timer per timer function
//!  HTTP mount, realtime events, calls of other nodes ─► App
//! ```
//!
//! A new revision of an app answers HTTP requests at once. Its stream triggers and timers start when those of the old
//! revision have stopped, so that they never run in two revisions on one node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_bindings::delivery::OutputSender;
use fleetline_bindings::mqtt_api::TopicsOut;
use fleetline_bindings::signalr_api::RealtimeOut;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::http::mount::HttpMount;
use fleetline_runtime::health::Finding;
use fleetline_runtime::resources::Resources;
use fleetline_runtime::rpc::{Router, ServiceId};
use fleetline_runtime::{Service, outbound};
use fleetline_worker::LogLevel;
use fleetline_workers::WorkerKind;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};
use tokio::task::{JoinHandle, JoinSet};

use crate::app::{App, AppParts, Source};
use crate::config::external_binding::service_of;
use crate::config::spec::Trigger;
use crate::context::Core;
use crate::error::FunctionsError;
use crate::options::FunctionsOptions;
use crate::storage::APP_BLOBS;
use crate::storage::function_metadata::StoredApp;
use crate::storage::manifest::{self, Keys, Manifest};
use crate::storage::unpacked;
use crate::triggers::stream::{GroupNames, ScalingOrders, Stop, StreamFunction, scale};
use crate::triggers::{blob, queue, timer};

/// How often the service stops idle workers and retries apps that failed to load.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

/// An app that is hosted here.
pub(crate) struct Hosted {
    app: Arc<App>,
    stop: watch::Sender<bool>,
    task: Option<JoinHandle<()>>,
}

impl Drop for Hosted {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

impl Hosted {
    fn new(app: Arc<App>, orders: Arc<ScalingOrders>, previous: Option<Hosted>) -> Hosted {
        let (sender, stop) = Stop::new();
        let task = tokio::spawn(supervise(app.clone(), orders, stop, previous));
        Hosted { app, stop: sender, task: Some(task) }
    }

    /// Stops the app gracefully.
    async fn retire(mut self) {
        self.stop.send_replace(true);
        if let Some(task) = self.task.take() {
            drop(task.await);
        }
    }
}

/// Runs an app's stream triggers, storage triggers and timers.
async fn supervise(app: Arc<App>, orders: Arc<ScalingOrders>, mut stop: Stop, previous: Option<Hosted>) {
    if let Some(previous) = previous {
        previous.retire().await;
    }
    // After a restore, users' code runs only on request until the operator allows more.
    tokio::select! {
        biased;
        () = outbound::allowed(app.core.cluster.as_ref()) => {}
        () = stop.stopped() => return app.stop().await,
    }
    let mut tasks = JoinSet::new();
    for spec in &app.functions {
        if let Some(function) = StreamFunction::new(&app, spec) {
            tasks.spawn(scale(function, orders.clone(), stop.clone()));
        }
        if let Some(Trigger::Queue(_) | Trigger::Blob(_)) = spec.active() {
            tasks.spawn(queue::run(app.clone(), spec.clone(), stop.clone()));
        }
        if let Some(Trigger::Blob(_)) = spec.active() {
            tasks.spawn(blob::watch(app.clone(), spec.clone(), stop.clone()));
        }
        if let Some(Trigger::Timer(timer)) = spec.active() {
            tasks.spawn(timer::run(app.clone(), spec.clone(), timer.as_ref().clone(), stop.clone()));
        }
    }
    stop.stopped().await;
    // Group members have their own grace period, and then need a moment to leave.
    let grace = app.core.options.revoke_grace + Duration::from_secs(5);
    let all = async {
        while let Some(ended) = tasks.join_next().await {
            if let Err(error) = ended
                && error.is_panic()
            {
                tracing::error!(%error, app = app.name, "a part of a function app failed");
            }
        }
    };
    drop(tokio::time::timeout(grace, all).await);
    tasks.shutdown().await;
    app.core.outages.forget_app(&app.name);
    app.stop().await;
}

/// Keeps the queue and blob triggers of an app from an earlier release inactive. An upgrade must not make an app take
/// messages from a queue that another system may be reading.
fn keep_old_triggers_inactive(stored: &mut StoredApp) {
    if stored.has_external_bindings {
        return;
    }
    for (function, error) in stored.functions() {
        if error.is_none() && function.trigger().and_then(service_of).is_some() {
            let reason =
                "the app was deployed before queue and blob triggers were supported; deploy it again";
            stored.leave_out(&function.name, reason.to_owned());
        }
    }
}

/// An app that is developed on this machine.
#[derive(Clone)]
pub(crate) struct LocalApp {
    pub(crate) name: String,
    pub(crate) manifest: Manifest,
    pub(crate) folder: PathBuf,
    pub(crate) stored: StoredApp,
    /// Changes with its files.
    pub(crate) revision: String,
}

/// Stops all apps when the service's task is cancelled.
struct Ending<'a>(&'a Functions);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        self.0.hosted.write().clear();
    }
}

/// The functions service of a node; see the module's header.
pub struct Functions {
    pub(crate) core: Arc<Core>,
    pub(crate) orders: Arc<ScalingOrders>,
    pub(crate) router: Router<Functions>,
    hosted: RwLock<BTreeMap<String, Hosted>>,
    /// An app that is developed on this machine.
    local: Mutex<Option<LocalApp>>,
    pub(crate) wake: Notify,
    /// Held while something is deployed: folders that no app names yet are left alone.
    pub(crate) deploying: tokio::sync::Mutex<()>,
}

#[async_trait]
impl Service for Functions {
    async fn run(self: Arc<Self>) {
        Functions::run(self).await;
    }

    fn resources(self: Arc<Self>) -> Vec<Arc<dyn Resources>> {
        vec![self.declared()]
    }

    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }

    fn health_issues(&self) -> Vec<Finding> {
        self.core.outages.issues()
    }

    async fn drain(&self) {
        Functions::stop(self).await;
    }
}

impl Functions {
    /// Constructs the service. Call this before the node listens.
    pub fn new(
        cluster: Arc<dyn Cluster>,
        realtime: Arc<dyn RealtimeOut>,
        kinds: Vec<Arc<dyn WorkerKind>>,
        options: FunctionsOptions,
    ) -> Arc<Functions> {
        let functions = Arc::new_cyclic(|this| Functions {
            core: Core::new(cluster.clone(), realtime, kinds, options),
            orders: Arc::default(),
            router: Functions::router(this.clone()),
            hosted: RwLock::default(),
            local: Mutex::default(),
            wake: Notify::new(),
            deploying: tokio::sync::Mutex::default(),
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

    /// Sets the URL under which clients reach this node, such as `https://hub.example:8443`. Only the first call has an
    /// effect.
    pub fn set_origin(&self, origin: String) {
        drop(self.core.origin.set(origin));
    }

    /// Follows the cluster's apps until it is dropped; apps end with it.
    pub async fn run(self: Arc<Self>) {
        let mut changes = self.core.cluster.changes();
        let _all = Ending(&self);
        let mut seen = None;
        loop {
            changes.mark_unchanged();
            let now = self.versions();
            if seen.as_ref() != Some(&now) {
                seen = self.reconcile().await.then_some(now);
            }
            let apps: Vec<Arc<App>> = self.apps();
            futures::future::join_all(apps.iter().map(|app| app.rest())).await;
            tokio::select! {
                () = tokio::time::sleep(MAINTENANCE_INTERVAL) => {}
                _ = changes.changed() => {}
                () = self.wake.notified() => {}
            }
        }
    }

    /// Stops all apps gracefully, for a node that shuts down.
    pub async fn stop(&self) {
        let all = std::mem::take(&mut *self.hosted.write());
        futures::future::join_all(all.into_values().map(Hosted::retire)).await;
    }

    pub(crate) fn apps(&self) -> Vec<Arc<App>> {
        self.hosted.read().values().map(|hosted| hosted.app.clone()).collect()
    }

    /// Whether any app satisfies the predicate.
    pub(crate) fn any_app(&self, is_so: impl Fn(&App) -> bool) -> bool {
        self.hosted.read().values().any(|hosted| is_so(&hosted.app))
    }

    /// The app of this name, as it runs here.
    pub(crate) fn app(&self, name: &str) -> Option<Arc<App>> {
        self.hosted.read().get(name).map(|hosted| hosted.app.clone())
    }

    /// Gives a deployed app the keys of its current setting, even while its next revision is still loading. Returns `false`
    /// if the app was deleted.
    pub(crate) fn refresh_keys(&self, app: &App) -> bool {
        let mut version = app.keys_version.lock();
        let setting = self.core.cluster.setting(&format!("{}{}", manifest::PREFIX, app.name));
        if setting.version != *version {
            let Ok(Some(manifest)) = manifest::read(&setting) else { return false };
            *app.keys.write() = manifest.keys;
            *version = setting.version;
        }
        true
    }

    /// The versions of all apps. Nothing is reloaded while they stay the same.
    fn versions(&self) -> (Vec<(String, u64)>, String) {
        let settings = self.core.cluster.settings_with(manifest::PREFIX);
        let local = self.local.lock().as_ref().map(|local| local.revision.clone());
        let versions = settings.into_iter().map(|setting| (setting.name, setting.version));
        (versions.collect(), local.unwrap_or_default())
    }

    /// Starts and stops apps to match the settings. Returns whether all apps could be loaded.
    async fn reconcile(self: &Arc<Self>) -> bool {
        let mut is_complete = true;
        let mut wanted = manifest::all(self.core.cluster.as_ref());
        wanted.retain(|_, manifest| manifest.active().is_some());
        let local = self.local.lock().clone();
        if let Some(local) = &local {
            wanted.insert(local.name.clone(), local.manifest.clone());
        }
        let gone: Vec<String> =
            self.hosted.read().keys().filter(|name| !wanted.contains_key(*name)).cloned().collect();
        for name in gone {
            let Some(hosted) = self.hosted.write().remove(&name) else { continue };
            // Use a task, so that an app that stops slowly doesn't delay the others.
            tokio::spawn(hosted.retire());
        }
        for (name, manifest) in &wanted {
            let here = self.app(name);
            let revision = match &local {
                Some(local) if local.name == *name => local.revision.clone(),
                _ => manifest.revision(),
            };
            if let Some(app) = here.filter(|app| app.revision == revision) {
                if local.as_ref().is_some_and(|local| local.name == *name) {
                    *app.keys.write() = manifest.keys.clone();
                } else {
                    self.refresh_keys(&app);
                }
                continue;
            }
            match self.parts(name, manifest, &revision, &local).await {
                Ok(parts) => self.host(parts),
                Err(error) => {
                    is_complete = false;
                    tracing::warn!(app = name, %error, "function app can't be loaded now");
                    self.core.say(name, "", LogLevel::Error, format!("the app can't be loaded now: {error}"));
                }
            }
        }
        let functions: BTreeSet<(String, String)> = self
            .apps()
            .iter()
            .flat_map(|app| app.functions.iter().map(|spec| (app.name.clone(), spec.name.clone())))
            .collect();
        self.core.keep_only(|app, function| match function {
            Some(function) => functions.contains(&(app.to_owned(), function.to_owned())),
            None => wanted.contains_key(app),
        });
        self.clean(&wanted).await;
        is_complete
    }

    async fn parts(
        &self,
        name: &str,
        manifest: &Manifest,
        revision: &str,
        local: &Option<LocalApp>,
    ) -> Result<AppParts, FunctionsError> {
        let version = manifest
            .active()
            .ok_or_else(|| FunctionsError::NotFound(format!("an active version of app {name}")))?;
        let (source, mut stored) = match local {
            Some(local) if local.name == name => (Source::Folder(local.folder.clone()), local.stored.clone()),
            _ => {
                let bytes = APP_BLOBS.get(self.core.devices.as_ref(), name, &version.metadata).await?;
                (Source::Stored(version.archive.clone()), StoredApp::decode(name, &bytes)?)
            }
        };
        keep_old_triggers_inactive(&mut stored);
        Ok(AppParts {
            name: name.to_owned(),
            revision: revision.to_owned(),
            version: version.version,
            kind: version.worker.clone(),
            source,
            settings: manifest.settings.clone(),
            stored,
            disabled: manifest.disabled.clone(),
            private_groups: manifest.private_groups.clone(),
            keys: manifest.keys.clone(),
        })
    }

    fn host(&self, parts: AppParts) {
        let name = parts.name.clone();
        let app = App::new(self.core.clone(), parts);
        tracing::info!(
            app = name,
            version = app.version,
            functions = app.functions.len(),
            "function app is hosted"
        );
        for spec in &app.functions {
            // Also registers the function's metrics, before its first invocation.
            let stats = self.core.stats(&name, &spec.name);
            if let Err(error) = &spec.trigger {
                self.core.say(&name, &spec.name, LogLevel::Error, format!("the function can't run: {error}"));
                stats.note_error(self.core.now_ms(), error);
            }
        }
        let groups = app.functions.iter().filter_map(|spec| GroupNames::of(&name, spec));
        let plain = groups.filter(|names| !app.private_groups.contains(&names.private));
        self.core.plain_groups.set(&name, plain.map(|names| names.plain).collect());
        let mut all = self.hosted.write();
        let previous = all.remove(&name);
        all.insert(name, Hosted::new(app, self.orders.clone(), previous));
    }

    /// Hosts an app from a local directory, as if it were deployed.
    pub(crate) fn set_local(&self, local: LocalApp) {
        *self.local.lock() = Some(local);
        self.wake.notify_one();
    }

    /// Keys of the app that is developed here.
    pub(crate) fn local_keys(&self) -> Option<Keys> {
        self.local.lock().as_ref().map(|local| local.manifest.keys.clone())
    }

    /// Removes unpacked folders of archives that no app names.
    async fn clean(&self, wanted: &BTreeMap<String, Manifest>) {
        let Ok(_guard) = self.deploying.try_lock() else { return };
        let named: BTreeSet<&str> = wanted
            .values()
            .flat_map(|manifest| manifest.versions.iter().map(|version| version.archive.sha256.as_str()))
            .collect();
        let folder = self.core.options.scratch.join("apps");
        let Ok(mut entries) = tokio::fs::read_dir(&folder).await else { return };
        while let Ok(Some(entry)) = entries.next_entry().await {
            let name = entry.file_name().to_string_lossy().into_owned();
            // A directory that is being unpacked starts with a dot, and its creator deletes it.
            if name.starts_with('.') || named.contains(name.as_str()) {
                continue;
            }
            unpacked::discard(&self.core, &name).await;
        }
    }
}
