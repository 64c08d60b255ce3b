//! Decides which functions of a new version of an app start in a private consumer group (`stream/consumer_group.rs`).
//!
//! Called by `deployer` in each attempt to store a version or its settings. `removal` asks which groups it must spare.
//!
//! Invariant: a function that keeps its `consumerGroup` keeps its position in the stream. Only a new pair of function
//! and group name is checked, and it never starts from the checkpoints of another app or of a client.
//!
//! A new function with a dash in its name never gets the generated plain name. Other names that two
//! apps can want are reserved (`group_reservations`), so that only one of two simultaneous deployments gets them.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_runtime::retry::retry;

use super::group_reservations::reserve;
use super::version_groups::{groups, groups_of, has_started_in};
use crate::context::Core;
use crate::error::FunctionsError;
use crate::options::REQUEST_RETRIES;
use crate::storage::app_store::AppStore;
use crate::storage::function_metadata::StoredApp;
use crate::storage::manifest::{self, Manifest};
use crate::triggers::stream::{GroupNames, group_of, is_group_of_app, private_prefix};

/// Whether the plain name is generated from a function's name with a dash.
fn is_ambiguous(app: &str, names: &GroupNames) -> bool {
    !names.is_named
        && names.plain.strip_prefix(&group_of(app, "")).is_some_and(|function| function.contains('-'))
}

/// Whether another app, which may be deleted by now, can generate this name. `$fn-a-b-c` fits the apps `a` and `a-b`.
fn can_collide(core: &Core, app: &str, generated: &str) -> bool {
    core.cluster.settings_with(manifest::PREFIX).iter().any(|setting| {
        let other = &setting.name[manifest::PREFIX.len()..];
        other != app && is_group_of_app(other, generated)
    })
}

/// The new value of [`Manifest::private_groups`] when `stored` becomes the active version with these settings. It is
/// valid only for a manifest that replaces `before`, which is version `base` of the app's setting.
pub(super) async fn private_groups(
    core: &Core,
    store: &AppStore,
    app: &str,
    (base, before): (u64, Manifest),
    stored: &StoredApp,
    settings: &BTreeMap<String, String>,
) -> Result<BTreeSet<String>, FunctionsError> {
    let mut others = manifest::all(core.cluster.as_ref());
    others.remove(app);
    let wanted = groups(app, stored, settings);
    let may_be_taken = |names: &GroupNames| {
        names.is_named || is_ambiguous(app, names) || can_collide(core, app, &names.plain)
    };
    // A later app can generate the names of an app with a dash.
    let reserves_all = app.contains('-');
    let to_check: Vec<&GroupNames> =
        wanted.iter().filter(|names| reserves_all || may_be_taken(names)).collect();
    if to_check.is_empty() {
        return Ok(before.private_groups);
    }
    let mut earlier = Vec::new();
    let mut is_whole = true;
    for version in &before.versions {
        let found = groups_of(store, app, &before, version).await?;
        is_whole &= found.is_some();
        earlier.extend(found.unwrap_or_default());
    }
    let mut private = before.private_groups;
    private.retain(|group| !is_whole || earlier.iter().chain(&wanted).any(|names| names.private == *group));
    for names in to_check {
        let is_known = !names.is_named && earlier.iter().any(|other| other.private == names.private);
        if is_known || earlier.contains(names) || private.contains(&names.private) {
            continue;
        }
        // Checkpoints that no other app explains may be the function's own, from a version whose metadata is damaged.
        let mut is_free = !may_be_taken(names)
            || (!is_whole
                && !names.is_named
                && has_checkpoints(core, stored, &names.plain).await?
                && !was_read_by(store, &others, &names.plain).await?);
        if !is_free {
            let is_shared = names.is_default()
                || is_ambiguous(app, names)
                || wanted.iter().filter(|other| other.plain == names.plain).count() > 1
                || is_used_by(store, &others, &names.plain).await?;
            // A renamed function continues at its predecessor's position.
            let has_predecessor = earlier.iter().any(|other| {
                other.is_named && other.plain == names.plain && !private.contains(&other.private)
            });
            // Versions from before the reservations have none, and a rollback can activate them.
            let is_taken = is_shared
                || (!has_predecessor
                    && (has_checkpoints(core, stored, &names.plain).await?
                        || was_read_by(store, &others, &names.plain).await?));
            is_free = !is_taken;
        }
        if !is_free || !reserve(core, store, app, base, &names.plain).await? {
            private.insert(names.private.clone());
        }
    }
    Ok(private)
}

/// Whether a function of one of these apps has this plain name.
async fn is_used_by(
    store: &AppStore,
    apps: &BTreeMap<String, Manifest>,
    group: &str,
) -> Result<bool, FunctionsError> {
    for (app, manifest) in apps {
        let Some(version) = manifest.active() else { continue };
        let used = groups_of(store, app, manifest, version).await?.unwrap_or_default();
        if used.iter().any(|names| names.plain == group) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether a function of a retained version of one of these apps has started in the group with this plain name.
async fn was_read_by(
    store: &AppStore,
    apps: &BTreeMap<String, Manifest>,
    group: &str,
) -> Result<bool, FunctionsError> {
    for (app, manifest) in apps {
        for version in &manifest.versions {
            let used = groups_of(store, app, manifest, version).await?.unwrap_or_default();
            if has_started_in(manifest, &used, group) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Those of these groups that no retained version of any app may read with, according to the cluster's current settings.
pub(super) async fn unused_groups(
    core: &Core,
    store: &AppStore,
    mut unused: BTreeSet<String>,
) -> Result<BTreeSet<String>, FunctionsError> {
    core.devices.latest_settings().await?;
    for (app, manifest) in manifest::all(core.cluster.as_ref()) {
        for version in &manifest.versions {
            let Some(stored) = store.stored(&app, version).await? else {
                unused.retain(|group| !is_group_of_app(&app, group));
                continue;
            };
            for names in groups(&app, &stored, &manifest.settings) {
                unused.remove(&names.plain);
            }
            for (metadata, _) in stored.functions() {
                let (plain, private) = (group_of(&app, &metadata.name), private_prefix(&app, &metadata.name));
                unused.retain(|group| *group != plain && !group.starts_with(&private));
            }
        }
    }
    Ok(unused)
}

/// Whether the group has a checkpoint in the device stream or in a named stream of the app.
async fn has_checkpoints(core: &Core, stored: &StoredApp, group: &str) -> Result<bool, FunctionsError> {
    let mut partitions: Vec<_> = core.partitions().collect();
    for stream in stored.named_streams.iter().filter_map(|name| core.stream(name)) {
        partitions.extend(stream.partition_ids());
    }
    let read = |partition| retry(REQUEST_RETRIES, move || core.hub.checkpoint_read(partition, group));
    let found = futures::future::try_join_all(partitions.into_iter().map(read)).await?;
    Ok(found.iter().any(|checkpoint| checkpoint.next.is_some()))
}
