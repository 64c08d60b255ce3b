//! The section `function-apps` of the hub file.
//!
//! An entry names its archive by its hash. A new archive is uploaded beforehand as a blob that no app refers to. The check starts
//! the app's worker, so an app that can't be loaded is found before anything in the file is written.

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use fleetline_access::Action;
use fleetline_bindings::blob_store::BlobRef;
use fleetline_hub::http::rest::RestError;
use fleetline_runtime::discards::{Consent, Discards};
use fleetline_runtime::resources::{
    Entry, Listing, Plan, ResourceError, ResourceKind, ResourceResult, Resources, Stored, parse,
};
use fleetline_settings::hub_file::apps::FUNCTION_APPS;
use fleetline_settings::hub_file::messaging::STREAMS;
use serde::Deserialize;
use serde_json::{Value, json};

use super::deployer::{Deployer, check_settings, listed_settings};
use super::loading::{Candidate, Loaded, load};
use crate::change::Change;
use crate::config::spec::{FunctionSpec, Trigger};
use crate::error::FunctionsError;
use crate::event_hubs::EventHubs;
use crate::former_rules;
use crate::ids::sha256_hex;
use crate::options::APP_KEYS_MAX;
use crate::storage::APP_BLOBS;
use crate::storage::archive_file::ArchiveFile;
use crate::storage::function_metadata::StoredApp;
use crate::storage::manifest::{self, Keys, Manifest};
use crate::storage::unpacked;

/// An entry.
#[derive(Deserialize)]
struct Wanted {
    source: Source,
    settings: Option<BTreeMap<String, String>>,
    /// The app settings that chose the former rules, which the migration of hub files has taken out of the entry.
    #[serde(default, rename = "$formerRules")]
    former_rules: BTreeMap<String, String>,
    disabled: Option<BTreeSet<String>>,
    #[serde(default)]
    keys: Keys,
    /// The paths of the named keys that `--prune --adopt` removes.
    #[serde(default, rename = "$removed")]
    removed: Vec<Vec<String>>,
}

#[derive(Deserialize)]
struct Source {
    sha256: String,
    id: Option<String>,
    size: Option<u64>,
}

impl Wanted {
    fn read(value: &Value) -> ResourceResult<Wanted> {
        let wanted: Wanted = parse("source", value)?;
        // The hash becomes the name of a directory.
        let hash = &wanted.source.sha256;
        if hash.len() != 64 || !hash.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
            return Err(ResourceError::invalid("source", "sha256 must be 64 lower-case hexadecimal digits"));
        }
        if let Some(settings) = &wanted.settings {
            former_rules::refuse_removed(settings)
                .map_err(|error| ResourceError::invalid("settings", error))?;
        }
        former_rules::check_named(&wanted.former_rules)
            .map_err(|error| ResourceError::invalid("compatibility", error))?;
        Ok(wanted)
    }

    /// The active archive, if the entry has the same source.
    fn deployed(&self, manifest: &Manifest) -> Option<BlobRef> {
        let archive = &manifest.active()?.archive;
        (archive.sha256 == self.source.sha256).then(|| archive.clone())
    }

    /// Whether the entry's settings are written for rules that the `active` version no longer has. Under today's rules they could
    /// move a binding, so only a deployment can apply them.
    fn brings_back_former_rules(&self, manifest: &Manifest, active: Option<&StoredApp>) -> bool {
        !self.former_rules.is_empty()
            && active.is_some_and(|active| active.has_level_6_rules)
            && self.settings.as_ref().is_some_and(|settings| *settings != listed_settings(manifest))
    }

    fn deployment(&self) -> Change {
        Change::HubFile { names_former_rules: !self.former_rules.is_empty() }
    }

    /// Edits the manifest for a new version.
    fn edit_for_deployment(&self, manifest: &mut Manifest) {
        self.edit(manifest);
        let chosen = self.former_rules.iter().filter(|(name, _)| former_rules::is_removed(name));
        manifest.settings.extend(chosen.map(|(name, value)| (name.clone(), value.clone())));
    }

    fn upload(&self) -> Option<BlobRef> {
        Some(BlobRef {
            id: self.source.id.clone()?,
            sha256: self.source.sha256.clone(),
            size: self.source.size?,
        })
    }

    fn edit(&self, manifest: &mut Manifest) {
        if let Some(settings) = &self.settings {
            manifest.settings = former_rules::replace_settings(&manifest.settings, settings);
        }
        if let Some(disabled) = &self.disabled {
            manifest.disabled.clone_from(disabled);
        }
        let keys = &mut manifest.keys;
        for (key, given) in [(&mut keys.master, &self.keys.master), (&mut keys.durable, &self.keys.durable)] {
            if !given.is_empty() {
                key.clone_from(given);
            }
        }
        let is_removed =
            |path: &[&str]| self.removed.iter().any(|removed| removed.iter().eq(path.iter().copied()));
        keys.host.retain(|name, _| !is_removed(&["keys", "host", name.as_str()]));
        for (function, named) in &mut keys.functions {
            named.retain(|name, _| !is_removed(&["keys", "functions", function.as_str(), name.as_str()]));
        }
        keys.host.extend(self.keys.host.clone());
        for (function, given) in &self.keys.functions {
            keys.functions.entry(function.clone()).or_default().extend(given.clone());
        }
    }
}

fn failed(error: FunctionsError) -> ResourceError {
    match error {
        FunctionsError::Damaged { .. } | FunctionsError::Worker(_) => ResourceError::invalid("source", error),
        error => RestError::from(error).into(),
    }
}

fn describe(manifest: &Manifest, sha256: &str) -> Value {
    let Manifest { keys, disabled, .. } = manifest;
    json!({ "source": { "sha256": sha256 }, "settings": listed_settings(manifest), "keys": keys, "disabled": disabled })
}

fn has_function(stored: &StoredApp, name: &str) -> bool {
    stored.functions().into_iter().any(|(metadata, _)| metadata.name == name)
}

fn http_functions(stored: &StoredApp, manifest: &Manifest) -> Vec<String> {
    let specs = FunctionSpec::all(stored.functions(), &manifest.settings, &BTreeSet::new()).into_iter();
    specs.filter(|spec| matches!(spec.trigger, Ok(Trigger::Http(_)))).map(|spec| spec.name).collect()
}

impl Deployer {
    /// An app with the functions of its active version. The manifest forgets disabled functions that no longer exist.
    async fn find(&self, app: &str) -> ResourceResult<Option<(Manifest, Option<StoredApp>)>> {
        let mut manifest = match self.store.manifest(app) {
            Err(FunctionsError::NotFound(_)) => return Ok(None),
            found => found.map_err(failed)?,
        };
        let Some(version) = manifest.active() else { return Ok(None) };
        let stored = self.store.stored(app, version).await.map_err(failed)?;
        manifest.disabled.retain(|name| stored.as_ref().is_none_or(|stored| has_function(stored, name)));
        Ok(Some((manifest, stored)))
    }

    /// Loads an archive as a deployment would, in the hub as it will be.
    async fn load(
        &self,
        app: &str,
        archive: &BlobRef,
        manifest: &Manifest,
        change: Change,
        previous: Option<(&StoredApp, &BTreeMap<String, String>)>,
        plan: &Plan,
    ) -> Result<Loaded, FunctionsError> {
        let core = &self.core;
        let _deploying = self.store.deploying.lock().await;
        let folder = unpacked::fetch(core, app, archive).await?;
        let mut hubs = EventHubs::with_settings(core, &plan.settings);
        hubs.streams.extend(plan.names(&STREAMS).map(|name| name.to_ascii_lowercase()));
        hubs.streams.retain(|name| !plan.prunes(&STREAMS, name));
        let Manifest { settings, disabled, .. } = manifest;
        load(core, Candidate { app, folder, settings, disabled, change, previous }, hubs).await
    }

    /// Applies an entry. With an archive, it deploys a new version. The plan has checked what that discards.
    async fn apply(&self, app: &str, wanted: &Wanted, upload: Option<BlobRef>) -> Result<(), FunctionsError> {
        let core = &self.core;
        let conflict = || FunctionsError::Conflict(app.to_owned());
        if let Some(upload) = upload {
            let archive = ArchiveFile::download(&*core.devices, app, &upload, &core.options.scratch).await?;
            self.deploy_edited(app, archive, wanted.deployment(), Consent::Given, &|manifest| {
                wanted.edit_for_deployment(manifest)
            })
            .await?;
            if !manifest::all(&*core.cluster)
                .values()
                .flat_map(Manifest::blobs)
                .any(|blob| blob.id == upload.id)
            {
                APP_BLOBS.remove(&*core.devices, &upload).await;
            }
            return Ok(());
        }
        if let Some(settings) = &wanted.settings {
            // A function that the file disables needn't be able to run with the new settings.
            if let Some(disabled) = wanted.disabled.as_ref().filter(|disabled| !disabled.is_empty()) {
                let disable = |before: Option<Manifest>| {
                    let mut manifest = before.ok_or_else(conflict)?;
                    manifest.disabled.extend(disabled.iter().cloned());
                    Ok(Some(manifest))
                };
                self.store.change(app, disable, &[]).await?;
            }
            self.set_settings(app, settings.clone(), Consent::Given).await?;
        }
        let change = |before: Option<Manifest>| {
            let mut manifest = before.ok_or_else(conflict)?;
            wanted.edit(&mut manifest);
            Ok(Some(manifest))
        };
        self.store.change(app, change, &[]).await.map(drop)
    }
}

#[async_trait]
impl Resources for Deployer {
    fn kind(&self) -> ResourceKind {
        ResourceKind::new(
            &FUNCTION_APPS,
            &[Action::WriteFunctions],
            &[Action::WriteFunctions],
            Action::WriteFunctions,
        )
    }

    async fn list(&self, _from: &str) -> ResourceResult<Listing> {
        let mut listing = Listing::default();
        for app in manifest::all(&*self.core.cluster).into_keys() {
            let Some((manifest, stored)) = self.find(&app).await? else { continue };
            let Some(version) = manifest.active() else { continue };
            let mut entry = describe(&manifest, &version.archive.sha256);
            if let Some(stored) = stored {
                former_rules::name_in_export(
                    &mut entry,
                    &stored,
                    &manifest.settings,
                    &EventHubs::current(&self.core),
                );
            }
            listing.entries.push((app, entry));
        }
        Ok(listing)
    }

    async fn read(&self, name: &str) -> ResourceResult<Option<Stored>> {
        let Some((manifest, _)) = self.find(name).await? else { return Ok(None) };
        // Only a file can choose a master key, so an app that was deployed again by hand has another key.
        let identity = sha256_hex(manifest.keys.master.as_bytes());
        Ok(manifest
            .active()
            .map(|version| Stored { value: describe(&manifest, &version.archive.sha256), identity }))
    }

    async fn check(&self, entry: Entry<'_>, plan: &Plan) -> ResourceResult<Value> {
        let wanted = Wanted::read(entry.value)?;
        let (before, mut stored) = self.find(entry.name).await?.unwrap_or_default();
        let mut manifest = before.clone();
        wanted.edit(&mut manifest);
        check_settings(&manifest.settings).map_err(|error| ResourceError::invalid("settings", error))?;
        if manifest.keys != before.keys && manifest.keys.count() > APP_KEYS_MAX {
            return Err(ResourceError::invalid("keys", format!("an app has at most {APP_KEYS_MAX} keys")));
        }
        let deployed = wanted.deployed(&before);
        let after = describe(&manifest, &wanted.source.sha256);
        if deployed.is_none() || after["settings"] != entry.before()["settings"] {
            let active = stored.take();
            let previous = active.as_ref().map(|active| (active, &before.settings));
            let change = if deployed.is_some() && !wanted.brings_back_former_rules(&before, active.as_ref()) {
                Change::Settings
            } else {
                wanted.edit_for_deployment(&mut manifest);
                wanted.deployment()
            };
            if let Some(archive) = deployed.or_else(|| wanted.upload()) {
                let loading = self.load(entry.name, &archive, &manifest, change, previous, plan);
                let loaded = loading.await.map_err(failed)?;
                plan.warn(&FUNCTION_APPS, entry.name, loaded.warnings);
                if plan.consent == Consent::Missing {
                    let discards =
                        self.discards_of_change(entry.name, &before, &loaded.stored, &manifest.settings);
                    plan.note_discards(&FUNCTION_APPS, entry.name, discards.await);
                }
                stored = Some(loaded.stored);
            }
        }
        if let Some(stored) = stored {
            if let Some(name) = wanted.disabled.iter().flatten().find(|name| !has_function(&stored, name)) {
                return Err(ResourceError::invalid("disabled", format!("the app has no function {name:?}")));
            }
            plan.offers
                .lock()
                .insert((FUNCTION_APPS.name, entry.name.to_owned()), http_functions(&stored, &manifest));
        }
        Ok(after)
    }

    async fn write(&self, entry: Entry<'_>) -> ResourceResult<()> {
        let wanted = Wanted::read(entry.value)?;
        let upload = if entry.before()["source"]["sha256"] == wanted.source.sha256 {
            let (manifest, active) = self.find(entry.name).await?.unwrap_or_default();
            wanted.deployed(&manifest).filter(|_| wanted.brings_back_former_rules(&manifest, active.as_ref()))
        } else {
            Some(wanted.upload().ok_or_else(|| failed(FunctionsError::Conflict(entry.name.to_owned())))?)
        };
        self.apply(entry.name, &wanted, upload).await.map_err(failed)
    }

    async fn discards_of_deletion(&self, name: &str) -> ResourceResult<Discards> {
        Ok(self.discards_of_app(name).await)
    }

    async fn delete(&self, name: &str, _current: &Stored) -> ResourceResult<()> {
        self.remover.delete(name).await.map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_removed_keys_go() {
        let keys = json!({ "host": { "own": "o", "partner": "p" }, "functions": { "order": { "own": "a", "shop": "s" } } });
        let mut manifest = Manifest { keys: serde_json::from_value(keys).unwrap(), ..Manifest::default() };
        let removed = json!([["keys", "host", "partner"], ["keys", "functions", "order", "shop"]]);
        let entry = json!({ "source": { "sha256": "0".repeat(64) }, "$removed": removed });
        Wanted::read(&entry).unwrap().edit(&mut manifest);
        let expected =
            json!({ "master": "", "host": { "own": "o" }, "functions": { "order": { "own": "a" } } });
        assert_eq!(json!(manifest.keys), expected);
    }
}
