//! Deploys, rolls back and configures apps. `removal` deletes them.
//!
//! Each change is one compare-and-set of the app's setting (`storage/app_store.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_bindings::blob_store::BlobRef;
use fleetline_runtime::discards::Consent;
use fleetline_worker::LogLevel;
use futures::StreamExt;

use super::consumer_groups::private_groups;
use super::first_streams::note_first_streams;
use super::loading::{Candidate, load};
use super::removal::Remover;
use super::retention::Retention;
use super::{former_readers, group_reservations, keys, setting_changes};
use crate::change::Change;
use crate::context::Core;
use crate::error::FunctionsError;
use crate::event_hubs::EventHubs;
use crate::former_rules;
use crate::hosting::HostedApps;
use crate::options::{APP_SETTINGS_BYTES_MAX, APP_SETTINGS_MAX};
use crate::storage::APP_BLOBS;
use crate::storage::app_store::AppStore;
use crate::storage::archive::Limits;
use crate::storage::archive_file::ArchiveFile;
use crate::storage::function_metadata::StoredApp;
use crate::storage::manifest::{self, Manifest, Version, check_name};
use crate::storage::unpacked;

/// How often an operation starts again because the app was changed concurrently.
const REINDEX_ATTEMPTS: u32 = 4;

/// A version that has become active.
pub(crate) struct Deployed {
    pub(crate) version: u64,
    /// The enabled functions that can't run, with the reasons.
    pub(crate) broken: BTreeMap<String, String>,
    /// What the operator should know about the change.
    pub(crate) warnings: Vec<String>,
}

/// Stores new versions and configurations of apps, after it has validated them.
pub(crate) struct Deployer {
    pub(crate) core: Arc<Core>,
    pub(crate) store: Arc<AppStore>,
    pub(crate) apps: Arc<HostedApps>,
    pub(crate) remover: Arc<Remover>,
}

impl Deployer {
    /// Stores an archive as the new active version of an app, and adds these settings.
    pub(crate) async fn deploy(
        &self,
        app: &str,
        archive: Bytes,
        added: BTreeMap<String, String>,
    ) -> Result<u64, FunctionsError> {
        let options = &self.core.options;
        let pieces = futures::stream::iter([Ok::<_, FunctionsError>(archive)]).boxed();
        let archive =
            ArchiveFile::receive(&options.scratch, options.archive_bytes_max as u64, pieces).await?;
        Ok(self.deploy_file(app, archive, added, false, Consent::Given).await?.version)
    }

    /// Like [`Deployer::deploy`], for an archive in a file. For `is_forced`, see [`Change::ForcedDeployment`].
    pub(crate) async fn deploy_file(
        &self,
        app: &str,
        archive: ArchiveFile,
        added: BTreeMap<String, String>,
        is_forced: bool,
        consent: Consent,
    ) -> Result<Deployed, FunctionsError> {
        former_rules::refuse_removed(&added)?;
        let change = if is_forced { Change::ForcedDeployment } else { Change::Deployment };
        self.deploy_edited(app, archive, change, consent, &|manifest| manifest.settings.extend(added.clone()))
            .await
    }

    /// Deploys an archive, and applies `edit` to the app's manifest in the same change.
    pub(super) async fn deploy_edited(
        &self,
        app: &str,
        mut archive: ArchiveFile,
        change: Change,
        consent: Consent,
        edit: &(dyn Fn(&mut Manifest) + Sync),
    ) -> Result<Deployed, FunctionsError> {
        check_name(app)?;
        let _deploying = self.store.deploying.lock().await;
        let outcome = self.add_version(app, &mut archive, change, consent, edit).await;
        if matches!(
            outcome,
            Err(FunctionsError::Invalid(_) | FunctionsError::Worker(_) | FunctionsError::Unconfirmed(_))
        ) {
            unpacked::discard(&self.core, &archive.sha256).await;
        }
        outcome
    }

    async fn add_version(
        &self,
        app: &str,
        archive: &mut ArchiveFile,
        change: Change,
        consent: Consent,
        edit: &(dyn Fn(&mut Manifest) + Sync),
    ) -> Result<Deployed, FunctionsError> {
        let options = &self.core.options;
        // This node may not know the active version or a new stream yet.
        self.core.devices.latest_settings().await?;
        let apps = manifest::all(self.core.cluster.as_ref());
        if !apps.contains_key(app) && apps.len() >= options.apps_max {
            return Err(FunctionsError::TooLarge(format!("the limit of {} apps is reached", apps.len())));
        }
        let limits = Limits::new(options);
        let folder = unpacked::unpack(&self.core, archive, limits).await?;
        let found = apps.get(app).cloned().unwrap_or_default();
        let mut edited = found.clone();
        edit(&mut edited);
        let Manifest { settings, disabled, .. } = &edited;
        check_settings(settings)?;
        let before = match found.active() {
            Some(active) => self.store.stored(app, active).await?,
            None => None,
        };
        let previous = before.as_ref().map(|before| (before, &found.settings));
        let candidate = Candidate { app, folder, settings, disabled, change, previous };
        let hubs = EventHubs::current(&self.core);
        let mut loaded = load(&self.core, candidate, hubs).await?;
        former_rules::drop_unused_settings(&loaded.stored, &mut edited.settings);
        let settings = &edited.settings;
        if found.versions.is_empty() {
            self.remover.forget_predecessor(app).await?;
        }
        if found.active().is_some() {
            loaded.stored.setting_changes =
                setting_changes::of_deployment(&self.store, app, &found, settings).await?;
        }
        note_first_streams(&self.core, &self.store, app, &mut loaded.stored, settings).await?;
        loaded.stored.former_readers =
            former_readers::after_change(&self.core, &self.store, app, &found, &loaded.stored, settings)
                .await?;
        consent.check(self.discards_of_change(app, &found, &loaded.stored, settings)).await?;
        let warnings = std::mem::take(&mut loaded.warnings);
        let retention = Retention::plan(&self.core, &self.store, app, &found, &mut loaded).await?;
        let devices = self.core.devices.as_ref();
        let metadata = APP_BLOBS.put(devices, &loaded.stored.encode()?).await?;
        let blob = match archive.store(devices).await {
            Ok(blob) => blob,
            Err(error) => {
                APP_BLOBS.remove(devices, &metadata).await;
                return Err(error);
            }
        };
        let at_ms = self.core.now_ms();
        let names = loaded.function_names();
        let change = |before: Option<Manifest>| {
            // The app was deleted meanwhile, so this version would start with the remains of its data.
            if before.is_none() && !found.versions.is_empty() {
                return Err(FunctionsError::Conflict(app.to_owned()));
            }
            let mut manifest = before.unwrap_or_default();
            let version = manifest.last_version + 1;
            let replaced = (manifest.active < manifest.last_version).then_some(manifest.active);
            retention.apply(&mut manifest)?;
            manifest.versions.push(Version {
                version,
                archive: blob.clone(),
                metadata: metadata.clone(),
                worker: loaded.worker.clone(),
                at_ms,
                replaced,
            });
            (manifest.active, manifest.last_version) = (version, version);
            keys::complete(&self.core, &mut manifest.keys, &names, loaded.is_durable);
            edit(&mut manifest);
            former_rules::drop_unused_settings(&loaded.stored, &mut manifest.settings);
            check_settings(&manifest.settings)?;
            Ok(manifest)
        };
        let functions = self.remover.functions_before(app).await;
        let mut blobs = vec![blob.clone(), metadata.clone()];
        blobs.extend(retention.metadata.values().cloned());
        let after = self.activate(app, &loaded.stored, &change, &blobs).await?;
        let version = after.active;
        self.remover.forget_left(app, functions, after);
        log_warnings(&self.core, app, &warnings);
        Ok(Deployed { version, broken: loaded.broken, warnings })
    }

    /// Stores the manifest that `change` returns, whose active version is `stored`. Chooses the consumer groups in each attempt,
    /// because their reservations are valid only for the manifest that this attempt replaces.
    async fn activate(
        &self,
        app: &str,
        stored: &StoredApp,
        change: &(dyn Fn(Option<Manifest>) -> Result<Manifest, FunctionsError> + Sync),
        new: &[BlobRef],
    ) -> Result<Manifest, FunctionsError> {
        let with_groups = move |base: u64, before: Option<Manifest>| async move {
            let mut after = change(before.clone())?;
            if before.is_none() && base > 0 {
                after.incarnation = Some(base);
            }
            let before = (base, before.unwrap_or_default());
            let private =
                Box::pin(private_groups(&self.core, &self.store, app, before, stored, &after.settings))
                    .await?;
            after.private_groups = private;
            Ok::<_, FunctionsError>(Some(after))
        };
        let after = self.store.change_version(app, with_groups, new).await?;
        // In the background, because the change has succeeded whether or not the reservations' partition answers.
        let (core, store, app) = (self.core.clone(), self.store.clone(), app.to_owned());
        tokio::spawn(async move { group_reservations::release(&core, &store, &app).await });
        Ok(after.unwrap_or_default())
    }

    /// Makes another version the active one, with the settings that came with its deployment. Returns the warnings.
    pub(crate) async fn rollback(
        &self,
        app: &str,
        number: u64,
        consent: Consent,
    ) -> Result<Vec<String>, FunctionsError> {
        self.again(app, Some(number), None, consent).await
    }

    /// An app's settings.
    pub(crate) fn settings(&self, app: &str) -> Result<BTreeMap<String, String>, FunctionsError> {
        Ok(listed_settings(&self.store.visible(app)?))
    }

    /// Replaces an app's settings. They become the environment of its worker, and `%NAME%` in bindings. Returns the warnings.
    pub(crate) async fn set_settings(
        &self,
        app: &str,
        settings: BTreeMap<String, String>,
        consent: Consent,
    ) -> Result<Vec<String>, FunctionsError> {
        check_settings(&settings)?;
        former_rules::refuse_removed(&settings)?;
        // Without a change, the workers would restart needlessly.
        if settings == self.settings(app)? {
            return Ok(Vec::new());
        }
        self.again(app, None, Some(settings), consent).await
    }

    /// Replaces the app's workers on all nodes, as a change of its settings does. Returns the warnings.
    pub(crate) async fn restart(&self, app: &str, consent: Consent) -> Result<Vec<String>, FunctionsError> {
        self.again(app, None, None, consent).await
    }

    /// Discovers a version's functions again, and activates it with these settings. An argument that is `None` keeps
    /// the current value. If that value changes concurrently, the operation starts again.
    async fn again(
        &self,
        app: &str,
        number: Option<u64>,
        settings: Option<BTreeMap<String, String>>,
        consent: Consent,
    ) -> Result<Vec<String>, FunctionsError> {
        let _deploying = self.store.deploying.lock().await;
        for _ in 1..REINDEX_ATTEMPTS {
            match self.try_again(app, number, settings.as_ref(), consent).await {
                Err(FunctionsError::Conflict(_)) => {}
                outcome => return outcome,
            }
        }
        self.try_again(app, number, settings.as_ref(), consent).await
    }

    async fn try_again(
        &self,
        app: &str,
        number: Option<u64>,
        settings: Option<&BTreeMap<String, String>>,
        consent: Consent,
    ) -> Result<Vec<String>, FunctionsError> {
        let found = self.store.manifest(app)?;
        let wanted = number.unwrap_or(found.active);
        let missing = || FunctionsError::NotFound(format!("version {wanted} of app {app}"));
        let version = found.version(wanted).ok_or_else(missing)?.clone();
        let devices = self.core.devices.as_ref();
        let folder = unpacked::fetch(&self.core, app, &version.archive).await?;
        let (change, mut used) = match settings {
            Some(settings) => (Change::Settings, former_rules::replace_settings(&found.settings, settings)),
            None => {
                (Change::Rollback, setting_changes::for_rollback(&self.store, app, &found, wanted).await?)
            }
        };
        check_settings(&used)?;
        let before = self.store.stored(app, &version).await?;
        let settings_before = if change == Change::Rollback { &used } else { &found.settings };
        let previous = before.as_ref().map(|before| (before, settings_before));
        let candidate =
            Candidate { app, folder, settings: &used, disabled: &found.disabled, change, previous };
        let hubs = EventHubs::current(&self.core);
        let mut loaded = load(&self.core, candidate, hubs).await?;
        former_rules::drop_unused_settings(&loaded.stored, &mut used);
        note_first_streams(&self.core, &self.store, app, &mut loaded.stored, &used).await?;
        loaded.stored.former_readers =
            former_readers::after_change(&self.core, &self.store, app, &found, &loaded.stored, &used).await?;
        consent.check(self.discards_of_change(app, &found, &loaded.stored, &used)).await?;
        let warnings = std::mem::take(&mut loaded.warnings);
        let metadata = APP_BLOBS.put(devices, &loaded.stored.encode()?).await?;
        let names = loaded.function_names();
        let change = |before: Option<Manifest>| {
            let mut manifest = before.ok_or_else(missing)?;
            let is_same = manifest.active == found.active
                && (settings.is_some() || manifest.settings == found.settings);
            if !is_same {
                return Err(FunctionsError::Conflict(app.to_owned()));
            }
            let version =
                manifest.versions.iter_mut().find(|version| version.version == wanted).ok_or_else(missing)?;
            (version.metadata, version.worker) = (metadata.clone(), loaded.worker.clone());
            manifest.active = wanted;
            manifest.settings = used.clone();
            keys::complete(&self.core, &mut manifest.keys, &names, loaded.is_durable);
            Ok(manifest)
        };
        self.activate(app, &loaded.stored, &change, std::slice::from_ref(&metadata)).await?;
        if number.is_some() {
            let restored = setting_changes::between(&found.settings, &used).into_keys();
            for name in restored.filter(|name| !former_rules::is_removed(name)) {
                let text = format!("the rollback to version {wanted} has restored the setting {name}");
                self.core.say(app, "", LogLevel::Information, text);
            }
        }
        log_warnings(&self.core, app, &warnings);
        Ok(warnings)
    }

    /// Turns a function on or off.
    pub(crate) async fn set_enabled(
        &self,
        app: &str,
        function: &str,
        enabled: bool,
    ) -> Result<(), FunctionsError> {
        let name = match self.apps.get(app).and_then(|app| app.function(function).cloned()) {
            Some(spec) => spec.name.clone(),
            None => return Err(FunctionsError::NotFound(format!("function {function} of app {app}"))),
        };
        let change = |before: Option<Manifest>| {
            let mut manifest = before.ok_or_else(|| FunctionsError::NotFound(format!("app {app}")))?;
            if enabled {
                manifest.disabled.remove(&name);
            } else {
                manifest.disabled.insert(name.clone());
            }
            Ok(Some(manifest))
        };
        self.store.change(app, change, &[]).await.map(drop)
    }
}

/// Logs the warnings of a change that has taken effect. The node's log gets them too, because the app's log is only in memory.
fn log_warnings(core: &Core, app: &str, warnings: &[String]) {
    for warning in warnings {
        tracing::warn!(app, ?warning, "a change of a function app needs attention");
        core.say(app, "", LogLevel::Warning, warning.as_str());
    }
}

/// The settings of an app that its owner can see and change.
pub(super) fn listed_settings(manifest: &Manifest) -> BTreeMap<String, String> {
    let mut settings = manifest.settings.clone();
    settings.retain(|name, _| !former_rules::is_removed(name));
    settings
}

pub(super) fn check_settings(settings: &BTreeMap<String, String>) -> Result<(), FunctionsError> {
    let bytes: usize = settings.iter().map(|(name, value)| name.len() + value.len()).sum();
    if settings.len() > APP_SETTINGS_MAX || bytes > APP_SETTINGS_BYTES_MAX {
        return Err(FunctionsError::TooLarge(format!(
            "{} settings of {bytes} bytes, the limit is {APP_SETTINGS_MAX} settings of {APP_SETTINGS_BYTES_MAX} bytes",
            settings.len()
        )));
    }
    // The settings become environment variables.
    let is_bad = |(name, value): (&String, &String)| {
        name.is_empty() || name.contains(['=', '\0']) || value.contains('\0')
    };
    if settings.iter().any(is_bad) {
        Err(FunctionsError::Invalid("a setting's name is empty or has = in it".to_owned()))
    } else {
        Ok(())
    }
}
