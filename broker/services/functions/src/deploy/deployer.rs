//! Deploys, rolls back and configures apps. `removal` deletes them.
//!
//! Each change is one compare-and-set of the app's setting (`storage/app_store.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;

use super::consumer_groups::private_groups;
use super::first_streams::note_first_streams;
use super::keys;
use super::removal::Remover;
use super::validate::{admit_durable, admit_external, check_prefix, private_names, validate};
use crate::app::{host_json, index};
use crate::config::host_json::HostJson;
use crate::context::Core;
use crate::error::FunctionsError;
use crate::hosting::HostedApps;
use crate::options::{APP_SETTINGS_BYTES_MAX, APP_SETTINGS_MAX};
use crate::storage::APP_BLOBS;
use crate::storage::app_store::AppStore;
use crate::storage::archive::Limits;
use crate::storage::archive_file::ArchiveFile;
use crate::storage::manifest::{self, Manifest, Version, check_name};
use crate::storage::unpacked;

/// How often an operation starts again because the app was changed concurrently.
const REINDEX_ATTEMPTS: u32 = 4;

/// Stores new versions and configurations of apps, after it has validated them.
pub(crate) struct Deployer {
    core: Arc<Core>,
    store: Arc<AppStore>,
    apps: Arc<HostedApps>,
    remover: Arc<Remover>,
}

impl Deployer {
    pub(crate) fn new(
        core: Arc<Core>,
        store: Arc<AppStore>,
        apps: Arc<HostedApps>,
        remover: Arc<Remover>,
    ) -> Deployer {
        Deployer { core, store, apps, remover }
    }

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
        self.deploy_file(app, archive, added).await
    }

    /// Like [`Deployer::deploy`], for an archive in a file.
    pub(crate) async fn deploy_file(
        &self,
        app: &str,
        archive: ArchiveFile,
        added: BTreeMap<String, String>,
    ) -> Result<u64, FunctionsError> {
        self.deploy_edited(app, archive, &|manifest| manifest.settings.extend(added.clone())).await
    }

    /// Deploys an archive, and applies `edit` to the app's manifest in the same change.
    pub(super) async fn deploy_edited(
        &self,
        app: &str,
        mut archive: ArchiveFile,
        edit: &(dyn Fn(&mut Manifest) + Sync),
    ) -> Result<u64, FunctionsError> {
        check_name(app)?;
        let _deploying = self.store.deploying.lock().await;
        let outcome = self.add_version(app, &mut archive, edit).await;
        if matches!(outcome, Err(FunctionsError::Invalid(_) | FunctionsError::Worker(_))) {
            unpacked::discard(&self.core, &archive.sha256).await;
        }
        outcome
    }

    async fn add_version(
        &self,
        app: &str,
        archive: &mut ArchiveFile,
        edit: &(dyn Fn(&mut Manifest) + Sync),
    ) -> Result<u64, FunctionsError> {
        let options = &self.core.options;
        let apps = manifest::all(self.core.cluster.as_ref());
        if !apps.contains_key(app) && apps.len() >= options.apps_max {
            return Err(FunctionsError::TooLarge(format!("the limit of {} apps is reached", apps.len())));
        }
        let limits = Limits::new(options).at(self.core.devices.feature_level());
        let folder = unpacked::unpack(&self.core, archive, limits).await?;
        check_prefix(&HostJson::read(&host_json(&folder).await?, options))?;
        let mut edited = apps.get(app).cloned().unwrap_or_default();
        edit(&mut edited);
        let settings = edited.settings;
        check_settings(&settings)?;
        let is_held = match apps.get(app).and_then(Manifest::active) {
            Some(before) => self.store.stored(app, before).await?.is_none_or(|before| before.is_held),
            None => true,
        };
        let (worker, mut stored) = index(&self.core, app, folder, settings.clone(), is_held).await?;
        // The name of a stream that this node doesn't know yet would be taken for a private step of the app.
        self.core.devices.sync_settings().await?;
        validate(
            &mut stored,
            &settings,
            &self.core.event_hub_names(),
            &self.core.topic_streams(),
            &self.core.stream_names(),
        )?;
        admit_external(&mut stored, self.core.devices.feature_level());
        let is_durable = admit_durable(&mut stored, &worker, self.core.devices.feature_level());
        note_first_streams(&self.core, &self.store, app, &mut stored, &settings).await?;
        let private_groups = private_groups(&self.core, &self.store, app, &stored, &settings).await?;
        let devices = self.core.devices.as_ref();
        let metadata = APP_BLOBS.put(devices, &stored.encode()?).await?;
        let blob = match archive.store(devices).await {
            Ok(blob) => blob,
            Err(error) => {
                APP_BLOBS.remove(devices, &metadata).await;
                return Err(error);
            }
        };
        let at_ms = self.core.now_ms();
        let names: Vec<String> = stored.functions().into_iter().map(|(metadata, _)| metadata.name).collect();
        let kept = options.versions_kept.max(1);
        let change = |before: Option<Manifest>| {
            let mut manifest = before.unwrap_or_default();
            let version = manifest.last_version + 1;
            manifest.versions.push(Version {
                version,
                archive: blob.clone(),
                metadata: metadata.clone(),
                worker: worker.clone(),
                at_ms,
            });
            (manifest.active, manifest.last_version) = (version, version);
            manifest.private_groups.clone_from(&private_groups);
            let surplus = manifest.versions.len().saturating_sub(kept);
            manifest.versions.drain(..surplus);
            keys::complete(&self.core, &mut manifest.keys, &names, is_durable);
            edit(&mut manifest);
            check_settings(&manifest.settings)?;
            Ok(Some(manifest))
        };
        let functions = self.remover.functions_before(app).await;
        let after =
            self.store.change(app, change, &[blob.clone(), metadata.clone()]).await?.unwrap_or_default();
        let active = after.active;
        self.remover.forget_left(app, functions, after);
        Ok(active)
    }

    /// Makes an earlier version the active one.
    pub(crate) async fn rollback(&self, app: &str, number: u64) -> Result<(), FunctionsError> {
        self.again(app, Some(number), None).await
    }

    /// Replaces an app's settings. They become the environment of its worker, and `%NAME%` in bindings.
    pub(crate) async fn set_settings(
        &self,
        app: &str,
        settings: BTreeMap<String, String>,
    ) -> Result<(), FunctionsError> {
        check_settings(&settings)?;
        // Nothing would change, and the workers would restart needlessly.
        if self.store.manifest(app)?.settings == settings {
            return Ok(());
        }
        self.again(app, None, Some(settings)).await
    }

    /// Discovers a version's functions again, and activates it with these settings. An argument that is `None` keeps
    /// the current value. If that value changes concurrently, the operation starts again.
    async fn again(
        &self,
        app: &str,
        number: Option<u64>,
        settings: Option<BTreeMap<String, String>>,
    ) -> Result<(), FunctionsError> {
        let _deploying = self.store.deploying.lock().await;
        for _ in 1..REINDEX_ATTEMPTS {
            match self.try_again(app, number, settings.as_ref()).await {
                Err(FunctionsError::Conflict(_)) => {}
                outcome => return outcome,
            }
        }
        self.try_again(app, number, settings.as_ref()).await
    }

    async fn try_again(
        &self,
        app: &str,
        number: Option<u64>,
        settings: Option<&BTreeMap<String, String>>,
    ) -> Result<(), FunctionsError> {
        let found = self.store.manifest(app)?;
        let wanted = number.unwrap_or(found.active);
        let missing = || FunctionsError::NotFound(format!("version {wanted} of app {app}"));
        let version = found.version(wanted).ok_or_else(missing)?.clone();
        let devices = self.core.devices.as_ref();
        let folder = unpacked::fetch(&self.core, app, &version.archive).await?;
        let used = settings.unwrap_or(&found.settings);
        // An app that was deployed before validation and isolation existed keeps running without them.
        let before = self.store.stored(app, &version).await?;
        let is_held = before.as_ref().is_none_or(|before| before.is_held);
        let (worker, mut stored) = index(&self.core, app, folder, used.clone(), is_held).await?;
        if before.as_ref().is_none_or(|before| before.is_validated) {
            let private = before.map(|before| private_names(&before, &found.settings)).unwrap_or_default();
            let streams = &self.core.stream_names() - &private;
            validate(&mut stored, used, &self.core.event_hub_names(), &self.core.topic_streams(), &streams)?;
            admit_external(&mut stored, self.core.devices.feature_level());
        }
        let is_durable = admit_durable(&mut stored, &worker, self.core.devices.feature_level());
        note_first_streams(&self.core, &self.store, app, &mut stored, used).await?;
        let private_groups = private_groups(&self.core, &self.store, app, &stored, used).await?;
        let metadata = APP_BLOBS.put(devices, &stored.encode()?).await?;
        let names: Vec<String> = stored.functions().into_iter().map(|(metadata, _)| metadata.name).collect();
        let change = |before: Option<Manifest>| {
            let mut manifest = before.ok_or_else(missing)?;
            let is_same = (number.is_some() || manifest.active == found.active)
                && (settings.is_some() || manifest.settings == found.settings);
            if !is_same {
                return Err(FunctionsError::Conflict(app.to_owned()));
            }
            let version =
                manifest.versions.iter_mut().find(|version| version.version == wanted).ok_or_else(missing)?;
            (version.metadata, version.worker) = (metadata.clone(), worker.clone());
            manifest.active = wanted;
            manifest.settings = used.clone();
            manifest.private_groups.clone_from(&private_groups);
            keys::complete(&self.core, &mut manifest.keys, &names, is_durable);
            Ok(Some(manifest))
        };
        self.store.change(app, change, std::slice::from_ref(&metadata)).await.map(drop)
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
