//! Keeps this node's [`Catalog`] equal to the stored apps. It compares the versions of settings, so it can't miss a change.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::cluster::{Cluster, RawSetting};
use fleetline_hub::http::rest::RestError;
use futures::future::join_all;
use http::StatusCode;
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};

use super::blocking::run_blocking;
use super::deployed::{App, Catalog};
use super::manifest::{APP_SETTING_PREFIX, Manifest, internal, not_found, setting_name};
use super::package::{BLOBS, Package};

/// How long a request waits for this node to load a change.
const LOAD_WAIT: Duration = Duration::from_secs(25);
/// The pause after an app couldn't be loaded.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// How long a request waits for the control group before it uses the settings that this node has.
const REFRESH_WAIT: Duration = Duration::from_secs(5);
/// The time between a change of the apps and the search for packages that interrupted deployments have left.
const SWEEP_DELAY: Duration = Duration::from_secs(2 * 3600);

/// Turns the hub's host name into the scheme, host and port at which clients reach it.
pub type Origin = Box<dyn Fn(&str) -> String + Send + Sync>;

/// The apps of the hub.
pub(crate) struct Apps {
    pub(super) cluster: Arc<dyn Cluster>,
    origin: Origin,
    catalog: watch::Sender<Arc<Catalog>>,
    /// Changes on this node take turns, so that they don't conflict and their checks use at most one core.
    pub(super) editing: Mutex<()>,
}

impl Apps {
    pub(crate) fn new(cluster: Arc<dyn Cluster>, origin: Origin) -> Arc<Apps> {
        Arc::new(Apps {
            cluster,
            origin,
            catalog: watch::Sender::new(Arc::default()),
            editing: Mutex::new(()),
        })
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Arc<Catalog>> {
        self.catalog.subscribe()
    }

    pub(crate) fn catalog(&self) -> Arc<Catalog> {
        self.catalog.borrow().clone()
    }

    /// An app as it was last loaded.
    pub(crate) fn app(&self, name: &str) -> Option<Arc<App>> {
        self.catalog.borrow().apps.get(name).cloned()
    }

    /// Whether this node knows of no later change of the app.
    pub(crate) fn is_current(&self, app: &App) -> bool {
        self.cluster.setting(&setting_name(&app.name)).version == app.revision
    }

    /// Whether the catalog has every app with every change that this node knows of.
    pub(crate) fn are_all_current(&self) -> bool {
        let (stored, catalog) = (self.stored(), self.catalog());
        let is_loaded = |setting: &RawSetting| {
            catalog.apps.get(app_name(setting)).is_some_and(|app| app.revision == setting.version)
        };
        stored.len() == catalog.apps.len() && stored.iter().all(is_loaded)
    }

    /// An app with every change that this node knows of.
    ///
    /// # Errors
    /// 404, or 503 if the app can't be loaded in time.
    pub(crate) async fn current(&self, name: &str) -> Result<Arc<App>, RestError> {
        let setting_name = setting_name(name);
        let name = &setting_name[APP_SETTING_PREFIX.len()..];
        let mut changes = self.watch();
        let loaded = async {
            loop {
                let setting = self.cluster.setting(&setting_name);
                if setting.value.is_empty() {
                    return Err(not_found("workflow app", name));
                }
                if let Some(app) = self.app(name).filter(|app| app.revision == setting.version) {
                    return Ok(app);
                }
                changes.changed().await.map_err(internal)?;
            }
        };
        timeout(LOAD_WAIT, loaded).await.unwrap_or_else(|_| {
            let catalog = self.catalog();
            let cause = catalog.failures.get(name).map_or("it is still being read", String::as_str);
            Err(RestError::unavailable(format!("this node has not loaded the workflow app {name}: {cause}")))
        })
    }

    /// An app with every change that any node has acknowledged. `None` means for certain that there is no such app.
    pub(crate) async fn latest(&self, name: &str) -> Result<Option<Arc<App>>, String> {
        self.cluster.latest_settings().await.map_err(|error| error.to_string())?;
        // The engine asks for one app after the other, so waiting for this app would hold up the others.
        if let Some(cause) = self.catalog().failures.get(name) {
            return Err(format!("this node has not loaded the workflow app {name}: {cause}"));
        }
        match self.current(name).await {
            Err(error) if error.status == StatusCode::NOT_FOUND => Ok(None),
            found => found.map(Some).map_err(|error| error.text),
        }
    }

    /// All apps that can be loaded. The others are health issues.
    pub(crate) async fn all(&self) -> Vec<Arc<App>> {
        self.refresh().await;
        let mut apps = Vec::new();
        for setting in self.stored() {
            let name = app_name(&setting);
            let has_failed = self.catalog().failures.contains_key(name);
            apps.extend(if has_failed { self.app(name) } else { self.current(name).await.ok() });
        }
        apps
    }

    /// Learns of the changes that other nodes have acknowledged, if the control group answers.
    pub(crate) async fn refresh(&self) {
        if !matches!(timeout(REFRESH_WAIT, self.cluster.latest_settings()).await, Ok(Ok(_))) {
            tracing::debug!("the control group did not confirm this node's workflow apps");
        }
    }

    /// The scheme, host and port of signed URLs.
    pub(crate) fn origin(&self) -> String {
        (self.origin)(&self.cluster.devices().settings().host_name)
    }

    /// Follows the stored apps until the node stops.
    pub(crate) async fn run(&self) {
        tokio::join!(self.follow(), self.sweep());
    }

    async fn follow(&self) {
        let mut changes = self.cluster.changes();
        loop {
            self.load_changes().await;
            let is_complete = self.catalog().is_complete;
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                () = sleep(RETRY_PAUSE), if !is_complete => {}
            }
        }
    }

    /// The settings of all apps.
    pub(super) fn stored(&self) -> Vec<RawSetting> {
        let mut settings = self.cluster.settings_with(APP_SETTING_PREFIX);
        settings.retain(|setting| !setting.value.is_empty());
        settings
    }

    async fn load_changes(&self) {
        let stored = self.stored();
        let before = self.catalog();
        let is_loaded = |catalog: &Catalog, setting: &RawSetting| {
            catalog.apps.get(app_name(setting)).is_some_and(|app| app.revision == setting.version)
        };
        let changed: Vec<&RawSetting> =
            stored.iter().filter(|setting| !is_loaded(&before, setting)).collect();
        if before.is_complete && changed.is_empty() && before.apps.len() == stored.len() {
            return;
        }
        self.update(|catalog| {
            let exists = |name: &String| stored.iter().any(|setting| app_name(setting) == name);
            catalog.apps.retain(|name, _| exists(name));
            catalog.failures.retain(|name, _| exists(name));
            catalog.is_complete = changed.is_empty();
        });
        let mut loads = Vec::new();
        for setting in changed {
            loads.push(self.load(setting));
        }
        join_all(loads).await;
        self.update(|catalog| catalog.is_complete = stored.iter().all(|setting| is_loaded(catalog, setting)));
    }

    async fn load(&self, setting: &RawSetting) {
        let name = app_name(setting);
        let compiled = self.compile(setting).await;
        self.update(|catalog| match compiled {
            Ok(app) => {
                catalog.failures.remove(name);
                catalog.apps.insert(name.to_owned(), Arc::new(app));
            }
            Err(error) => {
                if catalog.failures.insert(name.to_owned(), error.text.clone()).is_none() {
                    tracing::warn!(app = name, error = ?error.text, "a workflow app can't be loaded");
                }
            }
        });
    }

    async fn compile(&self, setting: &RawSetting) -> Result<App, RestError> {
        let name = app_name(setting).to_owned();
        let manifest = Manifest::read(setting)?;
        let package = self.package(&name, &manifest).await?;
        let (revision, origin) = (setting.version, self.origin());
        run_blocking(move || App::compile(name, revision, manifest, package, origin))
            .await
            .map_err(internal)?
    }

    /// The package of a manifest's active version.
    pub(super) async fn package(&self, name: &str, manifest: &Manifest) -> Result<Arc<Package>, RestError> {
        let Some(version) = manifest.active() else { return Ok(Arc::default()) };
        if let Some(app) = self.app(name).filter(|app| app.manifest.active() == Some(version)) {
            return Ok(app.package.clone());
        }
        Package::read(&*self.cluster.devices(), name, version).await.map(Arc::new)
    }

    fn update(&self, change: impl FnOnce(&mut Catalog)) {
        self.catalog.send_modify(|catalog| change(Arc::make_mut(catalog)));
    }

    /// Deletes the packages that no manifest names.
    async fn sweep(&self) {
        let mut changes = self.watch();
        changes.mark_changed();
        while changes.changed().await.is_ok() {
            if self.cluster.settings_with(APP_SETTING_PREFIX).is_empty() {
                continue;
            }
            sleep(SWEEP_DELAY).await;
            if self.cluster.latest_settings().await.is_ok()
                && let Some(referenced) = self.referenced_packages()
            {
                BLOBS.remove_orphans(&*self.cluster.devices(), |id| referenced.contains(id)).await;
            }
        }
    }

    fn referenced_packages(&self) -> Option<BTreeSet<String>> {
        let mut ids = BTreeSet::new();
        for setting in self.stored() {
            ids.extend(Manifest::read(&setting).ok()?.versions.into_iter().map(|version| version.package.id));
        }
        Some(ids)
    }
}

fn app_name(setting: &RawSetting) -> &str {
    &setting.name[APP_SETTING_PREFIX.len()..]
}
