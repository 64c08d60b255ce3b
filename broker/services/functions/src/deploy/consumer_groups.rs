//! Decides which functions of a new version of an app start in a private consumer group (`stream/consumer_group.rs`).
//!
//! Called by `deployer` before a version or its settings are stored.
//!
//! Invariant: a function that keeps its `consumerGroup` keeps its position in the stream. Only a new pair of function
//! and group name is checked, and it never starts from the checkpoints of another app or of a client.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_runtime::retry::retry;
use fleetline_types::Feature;

use crate::config::spec::FunctionSpec;
use crate::context::Core;
use crate::error::FunctionsError;
use crate::options::REQUEST_RETRIES;
use crate::storage::app_store::AppStore;
use crate::storage::function_metadata::StoredApp;
use crate::storage::manifest::{self, Manifest, Version};
use crate::triggers::stream::GroupNames;

/// The group names of the functions whose bindings have a `consumerGroup`.
fn named_groups(app: &str, stored: &StoredApp, settings: &BTreeMap<String, String>) -> Vec<GroupNames> {
    let specs = stored
        .functions()
        .into_iter()
        .map(|(metadata, _)| FunctionSpec::read(metadata, None, settings, false));
    specs.filter_map(|spec| GroupNames::of(app, &spec)).filter(|names| names.is_named).collect()
}

/// The new value of [`Manifest::private_groups`] when `stored` becomes the active version with these settings.
pub(super) async fn private_groups(
    core: &Core,
    store: &AppStore,
    app: &str,
    stored: &StoredApp,
    settings: &BTreeMap<String, String>,
) -> Result<BTreeSet<String>, FunctionsError> {
    let mut others = manifest::all(core.cluster.as_ref());
    let before = others.remove(app).unwrap_or_default();
    let wanted = named_groups(app, stored, settings);
    if wanted.is_empty() || core.hub.metadata().release.level < Feature::PrivateFunctionGroups.level() {
        return Ok(before.private_groups);
    }
    let mut earlier = Vec::new();
    for version in &before.versions {
        earlier.extend(named_groups_of(store, app, &before, version).await?);
    }
    let mut private = before.private_groups;
    private.retain(|group| earlier.iter().chain(&wanted).any(|names| names.private == *group));
    for names in &wanted {
        if earlier.contains(names) {
            continue;
        }
        let is_shared = names.is_default()
            || wanted.iter().filter(|other| other.plain == names.plain).count() > 1
            || is_named_by(store, &others, &names.plain).await?;
        // A renamed function continues at its predecessor's position.
        let has_predecessor =
            earlier.iter().any(|other| other.plain == names.plain && !private.contains(&other.private));
        if is_shared || !has_predecessor && has_checkpoints(core, stored, &names.plain).await? {
            private.insert(names.private.clone());
        }
    }
    Ok(private)
}

async fn named_groups_of(
    store: &AppStore,
    app: &str,
    manifest: &Manifest,
    version: &Version,
) -> Result<Vec<GroupNames>, FunctionsError> {
    let stored = store.stored(app, version).await?;
    Ok(stored.map(|stored| named_groups(app, &stored, &manifest.settings)).unwrap_or_default())
}

/// Whether a function of one of these apps names the group.
async fn is_named_by(
    store: &AppStore,
    apps: &BTreeMap<String, Manifest>,
    group: &str,
) -> Result<bool, FunctionsError> {
    for (app, manifest) in apps {
        let Some(version) = manifest.active() else { continue };
        if named_groups_of(store, app, manifest, version).await?.iter().any(|names| names.plain == group) {
            return Ok(true);
        }
    }
    Ok(false)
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
