//! Starts, replaces and stops the apps of this node, so that they match the cluster's settings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::periodic;
use fleetline_worker::LogLevel;

use super::hosted_apps::HostedApps;
use crate::app::{App, Source};
use crate::context::Core;
use crate::error::FunctionsError;
use crate::former_rules;
use crate::options::DRAINING_MAX;
use crate::storage::app_store::{AppStore, LocalApp};
use crate::storage::manifest::{self, Manifest};
use crate::storage::unpacked;
use crate::triggers::stream::GroupNames;

/// How often the service stops idle workers and retries apps that failed to load.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

/// Stops all apps when the service's task is cancelled.
struct Ending<'a>(&'a HostedApps);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Decides which revision of which app runs on this node.
pub(crate) struct Reconciler {
    pub(crate) core: Arc<Core>,
    pub(crate) store: Arc<AppStore>,
    pub(crate) apps: Arc<HostedApps>,
}

impl Reconciler {
    /// Follows the cluster's apps until it is dropped; apps end with it.
    pub(crate) async fn run(&self) {
        let mut changes = self.core.cluster.changes();
        let _all = Ending(&self.apps);
        let (mut seen, mut waiting) = (None, BTreeSet::new());
        loop {
            changes.mark_unchanged();
            let now = self.versions();
            if seen.as_ref() != Some(&now) {
                seen = self.reconcile(&mut waiting).await.then_some(now);
            }
            self.apps.all().iter().for_each(|app| app.rest());
            tokio::select! {
                () = periodic::tick(MAINTENANCE_INTERVAL) => {}
                _ = changes.changed() => {}
                () = self.store.changed() => {}
            }
        }
    }

    /// The versions of all apps. Nothing is reloaded while they stay the same.
    fn versions(&self) -> (Vec<(String, u64)>, String) {
        let settings = self.core.cluster.settings_with(manifest::PREFIX);
        let local = self.store.local().map(|local| local.revision.clone());
        let versions = settings.into_iter().map(|setting| (setting.name, setting.version));
        (versions.collect(), local.unwrap_or_default())
    }

    /// Starts and stops apps to match the settings. Returns whether all apps could be loaded. `waiting` has the apps
    /// whose next revision waits for older revisions to end.
    async fn reconcile(&self, waiting: &mut BTreeSet<String>) -> bool {
        let has_waited = std::mem::take(waiting);
        let mut is_complete = true;
        let mut wanted = manifest::all(self.core.cluster.as_ref());
        wanted.retain(|_, manifest| manifest.active().is_some());
        let local = self.store.local();
        if let Some(local) = &local {
            wanted.insert(local.name.clone(), local.manifest.clone());
        }
        self.apps.retain(|name| wanted.contains_key(name));
        for (name, manifest) in &wanted {
            let here = self.apps.get(name);
            let revision = match &local {
                Some(local) if local.name == *name => local.revision.clone(),
                _ => manifest.revision(),
            };
            if let Some(app) = here.filter(|app| app.revision == revision) {
                if local.as_ref().is_some_and(|local| local.name == *name) {
                    *app.keys.write() = manifest.keys.clone();
                } else {
                    app.refresh_keys();
                }
                continue;
            }
            if self.apps.revision_count(name) > DRAINING_MAX {
                if !has_waited.contains(name) {
                    let text = format!(
                        "the change waits, because {DRAINING_MAX} earlier workers are still finishing invocations"
                    );
                    self.core.say(name, "", LogLevel::Warning, text);
                }
                waiting.insert(name.clone());
                is_complete = false;
                continue;
            }
            match self.load(name, manifest, revision, local.as_deref()).await {
                Ok(app) => self.host(app),
                Err(error) => {
                    is_complete = false;
                    self.core.say(name, "", LogLevel::Error, format!("the app can't be loaded now: {error}"));
                }
            }
        }
        let functions: BTreeSet<(String, String)> = self
            .apps
            .all()
            .iter()
            .flat_map(|app| app.functions.iter().map(|spec| (app.name.clone(), spec.name.clone())))
            .collect();
        self.core.keep_only(|app, function| match function {
            Some(function) => functions.contains(&(app.to_owned(), function.to_owned())),
            None => wanted.contains_key(app),
        });
        self.clean(&wanted).await && is_complete
    }

    async fn load(
        &self,
        name: &str,
        manifest: &Manifest,
        revision: String,
        local: Option<&LocalApp>,
    ) -> Result<Arc<App>, FunctionsError> {
        let version = manifest
            .active()
            .ok_or_else(|| FunctionsError::NotFound(format!("an active version of app {name}")))?;
        let (source, mut stored) = match local {
            Some(local) if local.name == name => (Source::Folder(local.folder.clone()), local.stored.clone()),
            _ => (Source::Stored(version.archive.clone()), self.store.read(name, version).await?),
        };
        let outdated = former_rules::migrate(&self.core, &self.store, name, manifest, &mut stored).await?;
        let app = App::new(self.core.clone(), name, revision, manifest, version, source, stored);
        app.outdated.get_or_init(|| outdated);
        Ok(app)
    }

    fn host(&self, app: Arc<App>) {
        let name = app.name.clone();
        tracing::info!(
            app = name,
            version = app.version,
            functions = app.functions.len(),
            "function app is hosted"
        );
        let previous = self.apps.get(&name);
        for spec in &app.functions {
            // Also registers the function's metrics, before its first invocation.
            let stats = self.core.stats(&name, &spec.name);
            // The last error of another version, or of a function that couldn't run, doesn't describe this function.
            let is_same = previous.as_ref().is_some_and(|previous| {
                previous.version == app.version
                    && previous.function(&spec.name).is_some_and(|before| before.trigger.is_ok())
            });
            if !is_same {
                stats.clear_error();
            }
            if let Err(error) = &spec.trigger {
                self.core.say(&name, &spec.name, LogLevel::Error, format!("the function can't run: {error}"));
                stats.note_error(self.core.now_ms(), error);
            }
        }
        let groups = app.functions.iter().filter_map(|spec| GroupNames::of(&name, spec));
        let plain = groups.filter(|names| !app.private_groups.contains(&names.private));
        self.core.plain_groups.set(&name, plain.map(|names| names.plain).collect());
        self.apps.start(app);
    }

    /// Removes unpacked folders of archives that no app names. Returns `false` if a replaced revision still runs from one.
    async fn clean(&self, wanted: &BTreeMap<String, Manifest>) -> bool {
        let Ok(_guard) = self.store.deploying.try_lock() else { return true };
        let named: BTreeSet<&str> = wanted
            .values()
            .flat_map(|manifest| manifest.versions.iter().map(|version| version.archive.sha256.as_str()))
            .collect();
        let folder = self.core.options.scratch.join("apps");
        let Ok(mut entries) = tokio::fs::read_dir(&folder).await else { return true };
        let mut is_clean = true;
        while let Ok(Some(entry)) = entries.next_entry().await {
            let name = entry.file_name().to_string_lossy().into_owned();
            // A directory that is being unpacked starts with a dot, and its creator deletes it.
            if name.starts_with('.') || named.contains(name.as_str()) {
                continue;
            }
            if self.apps.uses_archive(&name) {
                is_clean = false;
            } else {
                unpacked::discard(&self.core, &name).await;
            }
        }
        is_clean
    }
}
