//! Deploys, rolls back, configures and inspects apps. `removal` deletes them.
//!
//! Each change is one compare-and-set of the app's setting (`storage/manifest.rs`). Blobs are stored before that
//! change and deleted after it, so an app never refers to a missing blob.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use fleetline_bindings::blob_store::BlobRef;
use futures::StreamExt;
use serde_json::{Value as Json, json};

use crate::app::{host_json, index};
use crate::config::host_json::HostJson;
use crate::config::spec::Trigger;
use crate::deploy::validate::{admit_durable, admit_external, check_prefix, judge, private_names};
use crate::durable;
use crate::error::FunctionsError;
use crate::logs::KeptLine;
use crate::options::{APP_KEYS_MAX, APP_SETTINGS_BYTES_MAX, APP_SETTINGS_MAX};
use crate::rpc::{AppNumbers, LogQuery, PeerAnswer, PeerCall};
use crate::service::Functions;
use crate::stats::FunctionNumbers;
use crate::storage::APP_BLOBS;
use crate::storage::archive::Limits;
use crate::storage::archive_file::ArchiveFile;
use crate::storage::function_metadata::StoredApp;
use crate::storage::manifest::{self, Keys, Manifest, Version, check_name};
use crate::storage::unpacked;

/// The size of a key in bytes, as in the Azure Functions host.
const KEY_BYTES: usize = 40;
/// How often an operation starts again because the app was changed concurrently.
const REINDEX_ATTEMPTS: u32 = 4;
/// The name of the key that is created automatically.
pub(crate) const DEFAULT_KEY: &str = "default";

impl Functions {
    /// Stores an archive as a new version of an app, and makes it the active one. The app's worker is
    /// started once on this node to find out what functions there are.
    ///
    /// # Errors
    /// When the archive can't be used, no worker fits or starts, or the cluster doesn't answer.
    pub async fn deploy(self: &Arc<Self>, app: &str, archive: Bytes) -> Result<u64, FunctionsError> {
        self.deploy_with(app, archive, BTreeMap::new()).await
    }

    /// Like [`Functions::deploy`], with settings that are already present when the worker starts, because an app may
    /// need them to load. Other settings are kept.
    ///
    /// # Errors
    /// As [`Functions::deploy`], and when the settings are invalid or too large.
    pub async fn deploy_with(
        self: &Arc<Self>,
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

    /// Like [`Functions::deploy_with`], for an archive in a file.
    pub(crate) async fn deploy_file(
        self: &Arc<Self>,
        app: &str,
        archive: ArchiveFile,
        added: BTreeMap<String, String>,
    ) -> Result<u64, FunctionsError> {
        self.deploy_edited(app, archive, &|manifest| manifest.settings.extend(added.clone())).await
    }

    /// Deploys an archive, and applies `edit` to the app's manifest in the same change.
    pub(super) async fn deploy_edited(
        self: &Arc<Self>,
        app: &str,
        mut archive: ArchiveFile,
        edit: &(dyn Fn(&mut Manifest) + Sync),
    ) -> Result<u64, FunctionsError> {
        check_name(app)?;
        let _deploying = self.deploying.lock().await;
        let outcome = self.add_version(app, &mut archive, edit).await;
        if matches!(outcome, Err(FunctionsError::Invalid(_) | FunctionsError::Worker(_))) {
            unpacked::discard(&self.core, &archive.sha256).await;
        }
        outcome
    }

    async fn add_version(
        self: &Arc<Self>,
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
            Some(before) => self.stored(app, before).await?.is_none_or(|before| before.is_held),
            None => true,
        };
        let (worker, mut stored) = index(&self.core, app, folder, settings.clone(), is_held).await?;
        // The name of a stream that this node doesn't know yet would be taken for a private step of the app.
        self.core.devices.sync_settings().await?;
        judge(
            &mut stored,
            &settings,
            &self.core.event_hub_names(),
            &self.core.topic_streams(),
            &self.core.stream_names(),
        )?;
        admit_external(&mut stored, self.core.devices.feature_level());
        let is_durable = admit_durable(&mut stored, &worker, self.core.devices.feature_level());
        self.note_first_streams(app, &mut stored, &settings).await?;
        let private_groups = self.private_groups(app, &stored, &settings).await?;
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
            self.complete_keys(&mut manifest.keys, &names, is_durable);
            edit(&mut manifest);
            check_settings(&manifest.settings)?;
            Ok(Some(manifest))
        };
        let functions = self.functions_before(app).await;
        let after = self.change(app, change, &[blob.clone(), metadata.clone()]).await?.unwrap_or_default();
        let active = after.active;
        self.forget_left(app, functions, after);
        Ok(active)
    }

    /// Makes an earlier version the active one.
    ///
    /// # Errors
    /// When it isn't kept any more, its worker doesn't start, or the cluster doesn't answer.
    pub async fn rollback(self: &Arc<Self>, app: &str, number: u64) -> Result<(), FunctionsError> {
        self.again(app, Some(number), None).await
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
        check_settings(&settings)?;
        // Nothing would change, and the workers would restart needlessly.
        if self.manifest(app)?.settings == settings {
            return Ok(());
        }
        self.again(app, None, Some(settings)).await
    }

    /// Discovers a version's functions again, and activates it with these settings. An argument that is `None` keeps
    /// the current value. If that value changes concurrently, the operation starts again.
    async fn again(
        self: &Arc<Self>,
        app: &str,
        number: Option<u64>,
        settings: Option<BTreeMap<String, String>>,
    ) -> Result<(), FunctionsError> {
        let _deploying = self.deploying.lock().await;
        for _ in 1..REINDEX_ATTEMPTS {
            match self.try_again(app, number, settings.as_ref()).await {
                Err(FunctionsError::Conflict(_)) => {}
                outcome => return outcome,
            }
        }
        self.try_again(app, number, settings.as_ref()).await
    }

    async fn try_again(
        self: &Arc<Self>,
        app: &str,
        number: Option<u64>,
        settings: Option<&BTreeMap<String, String>>,
    ) -> Result<(), FunctionsError> {
        let found = self.manifest(app)?;
        let wanted = number.unwrap_or(found.active);
        let missing = || FunctionsError::NotFound(format!("version {wanted} of app {app}"));
        let version = found.version(wanted).ok_or_else(missing)?.clone();
        let devices = self.core.devices.as_ref();
        let folder = unpacked::fetch(&self.core, app, &version.archive).await?;
        let used = settings.unwrap_or(&found.settings);
        // An app that was deployed before validation and isolation existed keeps running without them.
        let before = self.stored(app, &version).await?;
        let is_held = before.as_ref().is_none_or(|before| before.is_held);
        let (worker, mut stored) = index(&self.core, app, folder, used.clone(), is_held).await?;
        if before.as_ref().is_none_or(|before| before.is_judged) {
            let private = before.map(|before| private_names(&before, &found.settings)).unwrap_or_default();
            let streams = &self.core.stream_names() - &private;
            judge(&mut stored, used, &self.core.event_hub_names(), &self.core.topic_streams(), &streams)?;
            admit_external(&mut stored, self.core.devices.feature_level());
        }
        let is_durable = admit_durable(&mut stored, &worker, self.core.devices.feature_level());
        self.note_first_streams(app, &mut stored, used).await?;
        let private_groups = self.private_groups(app, &stored, used).await?;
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
            self.complete_keys(&mut manifest.keys, &names, is_durable);
            Ok(Some(manifest))
        };
        self.change(app, change, std::slice::from_ref(&metadata)).await.map(drop)
    }

    /// The stored metadata of a version's functions; `None` if it is damaged and must be discovered again.
    pub(crate) async fn stored(
        &self,
        app: &str,
        version: &Version,
    ) -> Result<Option<StoredApp>, FunctionsError> {
        let bytes = APP_BLOBS.get(self.core.devices.as_ref(), app, &version.metadata).await;
        match bytes.map_err(FunctionsError::from).and_then(|bytes| StoredApp::decode(app, &bytes)) {
            Ok(stored) => Ok(Some(stored)),
            Err(FunctionsError::Damaged { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Turns a function on or off.
    ///
    /// # Errors
    /// When there is none of this name, or the cluster doesn't answer.
    pub async fn set_enabled(&self, app: &str, function: &str, enabled: bool) -> Result<(), FunctionsError> {
        let name = match self.app(app).and_then(|app| app.function(function).cloned()) {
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
        self.change(app, change, &[]).await.map(drop)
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
        let key = self.new_key();
        if name.is_empty() || name.len() > 64 {
            return Err(FunctionsError::Invalid("a key's name has 1 to 64 bytes".to_owned()));
        }
        let change = |before: Option<Manifest>| {
            let mut manifest = before.ok_or_else(|| FunctionsError::NotFound(format!("app {app}")))?;
            let keys = &mut manifest.keys;
            match (function, name) {
                (Some(function), _) => {
                    let of = keys.functions.entry(function.to_owned()).or_default();
                    of.insert(name.to_owned(), key.clone());
                }
                (None, "_master") => keys.master.clone_from(&key),
                (None, durable::KEY_NAME) if !keys.durable.is_empty() => keys.durable.clone_from(&key),
                (None, _) => drop(keys.host.insert(name.to_owned(), key.clone())),
            }
            if keys.count() > APP_KEYS_MAX {
                Err(FunctionsError::TooLarge(format!("an app has at most {APP_KEYS_MAX} keys")))
            } else {
                Ok(Some(manifest))
            }
        };
        self.change(app, change, &[]).await?;
        Ok(key)
    }

    /// An app's manifest.
    pub(crate) fn manifest(&self, app: &str) -> Result<Manifest, FunctionsError> {
        check_name(app)?;
        let setting = self.core.cluster.setting(&format!("{}{app}", manifest::PREFIX));
        manifest::read(&setting)?.ok_or_else(|| FunctionsError::NotFound(format!("app {app}")))
    }

    /// Changes an app's setting, and deletes the blobs that it no longer refers to. Deletes the `new` blobs if the
    /// change fails.
    pub(crate) async fn change<F>(
        &self,
        app: &str,
        change: F,
        new: &[BlobRef],
    ) -> Result<Option<Manifest>, FunctionsError>
    where
        F: Fn(Option<Manifest>) -> Result<Option<Manifest>, FunctionsError> + Send + Sync,
    {
        let devices = self.core.devices.as_ref();
        match manifest::change(self.core.cluster.as_ref(), app, change).await {
            Ok((before, after)) => {
                let kept = after.as_ref().map(Manifest::blobs).unwrap_or_default();
                let before = before.map(|manifest| manifest.blobs()).unwrap_or_default();
                for blob in before.iter().filter(|blob| !kept.contains(blob)) {
                    APP_BLOBS.remove(devices, blob).await;
                }
                self.wake.notify_one();
                Ok(after)
            }
            Err(error) => {
                // If the outcome is unknown, the setting may refer to the new blobs.
                if !matches!(&error, FunctionsError::Hub(error) if !error.is_definite()) {
                    for blob in new {
                        APP_BLOBS.remove(devices, blob).await;
                    }
                }
                Err(error)
            }
        }
    }

    fn new_key(&self) -> String {
        let mut bytes = [0; KEY_BYTES];
        self.core.devices.random(&mut bytes);
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Generates missing keys, and drops the keys of functions that no longer exist.
    pub(crate) fn complete_keys(&self, keys: &mut Keys, functions: &[String], is_durable: bool) {
        if is_durable && keys.durable.is_empty() {
            keys.durable = self.new_key();
        }
        if keys.master.is_empty() {
            keys.master = self.new_key();
        }
        keys.host.entry(DEFAULT_KEY.to_owned()).or_insert_with(|| self.new_key());
        keys.functions.retain(|function, _| functions.contains(function));
        for function in functions.iter().take(APP_KEYS_MAX / 2) {
            let of = keys.functions.entry(function.clone()).or_default();
            of.entry(DEFAULT_KEY.to_owned()).or_insert_with(|| self.new_key());
        }
    }

    /// A summary of all apps.
    pub fn list(&self) -> Json {
        let of = |(name, manifest): (String, Manifest)| {
            let active = manifest.active();
            json!({
                "name": name,
                "activeVersion": manifest.active,
                "worker": active.map(|version| version.worker.clone()),
                "deployedMs": active.map(|version| version.at_ms),
                "functions": self.app(&name).map_or(0, |app| app.functions.len()),
            })
        };
        let apps = manifest::all(self.core.cluster.as_ref()).into_iter().map(of);
        json!({ "apps": apps.collect::<Vec<_>>() })
    }

    /// The status of all apps, for the console.
    pub async fn status_all(&self) -> Json {
        let names: Vec<String> = manifest::all(self.core.cluster.as_ref()).into_keys().collect();
        let all = futures::future::join_all(names.iter().map(|name| self.status(name))).await;
        json!({ "apps": all.into_iter().filter_map(Result::ok).collect::<Vec<_>>() })
    }

    /// The status of an app: its versions, and its functions' statistics from all nodes.
    ///
    /// # Errors
    /// When the app doesn't exist.
    pub async fn status(&self, app: &str) -> Result<Json, FunctionsError> {
        let manifest = self.manifest(app)?;
        let mut nodes = Vec::new();
        let mut sums: BTreeMap<String, FunctionNumbers> = BTreeMap::new();
        for (node, answer) in self.ask_all(&PeerCall::Numbers(app.to_owned())).await {
            let Some(PeerAnswer::Numbers(numbers)) = answer else {
                nodes.push(json!({ "node": node.0, "worker": "unknown" }));
                continue;
            };
            let AppNumbers { worker, running, cold_starts, functions, .. } = numbers;
            nodes.push(
                json!({ "node": node.0, "worker": worker, "running": running, "coldStarts": cold_starts }),
            );
            for (function, numbers) in functions {
                sums.entry(function).or_default().add(&numbers);
            }
        }
        let versions: Vec<Json> = manifest.versions.iter().map(version_json).collect();
        let hosted = self.app(app);
        let functions: Vec<Json> = match &hosted {
            Some(app) => app.functions.iter().map(|spec| function_json(app, spec, &sums)).collect(),
            None => Vec::new(),
        };
        Ok(json!({
            "name": app,
            "activeVersion": manifest.active,
            "versions": versions,
            "nodes": nodes,
            "functions": functions,
        }))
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
        self.manifest(app)?;
        let (lines, _) = self.logs_behind(app, function, most, &BTreeMap::new()).await;
        Ok(lines)
    }

    /// The log lines after the last seen line of each node, and the new last seen lines.
    pub(crate) async fn logs_behind(
        &self,
        app: &str,
        function: Option<&str>,
        most: usize,
        seen: &BTreeMap<u64, u64>,
    ) -> (Vec<KeptLine>, BTreeMap<u64, u64>) {
        // Each node numbers its lines independently.
        let query =
            LogQuery { app: app.to_owned(), function: function.map(str::to_owned), seen: seen.clone(), most };
        let mut seen = seen.clone();
        let mut lines = Vec::new();
        for (node, answer) in self.ask_all(&PeerCall::Logs(query)).await {
            let Some(PeerAnswer::Logs(found)) = answer else { continue };
            if let Some(last) = found.iter().map(|line| line.number).max() {
                seen.insert(node.0, last);
            }
            lines.extend(found);
        }
        lines.sort_by_key(|line| (line.at_ms, line.node, line.number));
        lines.drain(..lines.len().saturating_sub(most));
        (lines, seen)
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

fn version_json(version: &Version) -> Json {
    json!({
        "version": version.version,
        "sha256": version.archive.sha256,
        "bytes": version.archive.size,
        "worker": version.worker,
        "deployedMs": version.at_ms,
    })
}

fn function_json(
    app: &crate::app::App,
    spec: &crate::config::spec::FunctionSpec,
    sums: &BTreeMap<String, FunctionNumbers>,
) -> Json {
    let numbers = sums.get(&spec.name).cloned().unwrap_or_default();
    let state = match (&spec.trigger, spec.disabled) {
        (_, true) => "disabled",
        (Err(_), false) => "broken",
        (Ok(_), false) => "enabled",
    };
    let url = match spec.active() {
        Some(Trigger::Http(http)) => {
            let parts = [app.host.route_prefix.as_str(), http.route.text()];
            let path: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
            Some(format!("/apps/{}/{}", app.name, path.join("/")))
        }
        _ => None,
    };
    json!({
        "name": spec.name,
        "trigger": spec.trigger_name(),
        "state": state,
        "reason": spec.trigger.as_ref().err(),
        "url": url,
        "invocations": numbers.invocations,
        "failures": numbers.failures,
        "poison": numbers.poison,
        "refusedEffects": numbers.refused_effects,
        "lastError": numbers.last_error,
        "lastErrorMs": (numbers.last_error_ms > 0).then_some(numbers.last_error_ms),
        "p50Ms": numbers.quantile_ms(0.5),
        "p99Ms": numbers.quantile_ms(0.99),
        "lag": numbers.lag,
        "instances": numbers.members,
        "desiredInstances": numbers.desired,
    })
}
