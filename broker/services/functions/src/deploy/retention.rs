//! Decides which versions of an app stay when a deployment exceeds the option `versions_kept`. Called by `deployer`.
//!
//! Invariants:
//! 1. Failed deployments don't displace the last working version, or the version that the last rollback returned to.
//! 2. A rollback across a dropped version still undoes that version's settings, because the next version takes its changes over.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_bindings::blob_store::BlobRef;

use super::loading::Loaded;
use super::setting_changes;
use crate::config::spec::FunctionSpec;
use crate::context::Core;
use crate::error::FunctionsError;
use crate::storage::APP_BLOBS;
use crate::storage::app_store::AppStore;
use crate::storage::manifest::Manifest;

/// The plan for one deployment.
pub(super) struct Retention<'a> {
    app: &'a str,
    /// The manifest that the plan was made for.
    found: &'a Manifest,
    /// The number of versions that stay beside the new version.
    room: usize,
    /// The version that works better than the new version.
    working: Option<u64>,
    /// The new metadata of the versions that take over the setting changes of dropped versions.
    pub(super) metadata: BTreeMap<u64, BlobRef>,
}

impl<'a> Retention<'a> {
    /// Plans the deployment of `new`, which may take over setting changes too.
    pub(super) async fn plan(
        core: &Core,
        store: &AppStore,
        app: &'a str,
        found: &'a Manifest,
        new: &mut Loaded,
    ) -> Result<Retention<'a>, FunctionsError> {
        let room = core.options.versions_kept.saturating_sub(1);
        let mut plan = Retention { app, found, room, working: None, metadata: BTreeMap::new() };
        if found.versions.len() <= room {
            return Ok(plan);
        }
        plan.working = last_working(store, app, found, new).await?;
        let kept = plan.kept(found);
        let Some(oldest) = kept.first().copied() else { return Ok(plan) };
        let mut dropped = BTreeMap::new();
        for version in &found.versions {
            let is_kept = kept.contains(&version.version);
            if version.version <= oldest || (is_kept && dropped.is_empty()) {
                continue;
            }
            let Some(mut stored) = store.stored(app, version).await? else { continue };
            setting_changes::prepend(std::mem::take(&mut dropped), &mut stored.setting_changes);
            if is_kept {
                let blob = APP_BLOBS.put(core.devices.as_ref(), &stored.encode()?).await?;
                plan.metadata.insert(version.version, blob);
            } else {
                dropped = stored.setting_changes;
            }
        }
        setting_changes::prepend(dropped, &mut new.stored.setting_changes);
        Ok(plan)
    }

    /// Makes room for the new version. Fails if a concurrent change has invalidated the plan.
    pub(super) fn apply(&self, manifest: &mut Manifest) -> Result<(), FunctionsError> {
        let kept = self.kept(manifest);
        let is_as_planned = manifest.versions == self.found.versions && kept == self.kept(self.found);
        let leaves_gap =
            manifest.versions.iter().rev().take(kept.len()).any(|version| !kept.contains(&version.version));
        if leaves_gap && !is_as_planned {
            return Err(FunctionsError::Conflict(self.app.to_owned()));
        }
        manifest.versions.retain(|version| kept.contains(&version.version));
        for version in &mut manifest.versions {
            if let Some(blob) = self.metadata.get(&version.version).filter(|_| is_as_planned) {
                version.metadata = blob.clone();
            }
        }
        Ok(())
    }

    /// The numbers of the versions that stay.
    fn kept(&self, manifest: &Manifest) -> BTreeSet<u64> {
        let returned_to = manifest.versions.iter().rev().find_map(|version| version.replaced);
        let needed = [self.working, Some(manifest.active), returned_to];
        let mut numbers: Vec<u64> = manifest.versions.iter().rev().map(|version| version.version).collect();
        // The sort is stable, so the other versions follow from the newest to the oldest.
        numbers
            .sort_by_key(|number| needed.iter().position(|one| *one == Some(*number)).unwrap_or(usize::MAX));
        numbers.into_iter().take(self.room).collect()
    }
}

/// The latest of the versions with the fewest functions that can't run, unless that is the new version.
async fn last_working(
    store: &AppStore,
    app: &str,
    manifest: &Manifest,
    new: &Loaded,
) -> Result<Option<u64>, FunctionsError> {
    let mut fewest = if new.function_names().is_empty() { usize::MAX } else { new.broken.len() };
    let mut working = None;
    for version in manifest.versions.iter().rev() {
        if fewest == 0 {
            break;
        }
        let Some(stored) = store.stored(app, version).await? else { continue };
        let settings = setting_changes::for_rollback(store, app, manifest, version.version).await?;
        let specs = FunctionSpec::all(stored.functions(), &settings, &manifest.disabled);
        let broken = specs.iter().filter(|spec| !spec.disabled && spec.trigger.is_err()).count();
        if !specs.is_empty() && broken < fewest {
            (fewest, working) = (broken, Some(version.version));
        }
    }
    Ok(working)
}
