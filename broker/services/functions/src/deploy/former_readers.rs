//! Records the functions that an app has lost and that may still have dead letters. Operators can list and delete those, and they
//! expire as usual. Called by `deployer` before the metadata of a version is stored.
//!
//! Invariant: a name is passed from version to version until its last dead letter is gone.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_hub::stream::HubError;
use futures::future::try_join_all;

use crate::config::spec::FunctionSpec;
use crate::context::Core;
use crate::error::FunctionsError;
use crate::external::connection::Settings;
use crate::ids::dead_letter_owner;
use crate::storage::app_store::AppStore;
use crate::storage::function_metadata::StoredApp;
use crate::storage::manifest::Manifest;

/// How long a name is kept without dead letters. A node that is behind may still run the function, and add some.
const KEEP_MS: u64 = 60 * 60 * 1000;

/// The value of [`StoredApp::former_readers`] when `stored` and its `settings` replace the active version of `manifest`.
pub(super) async fn after_change(
    core: &Core,
    store: &AppStore,
    app: &str,
    manifest: &Manifest,
    stored: &StoredApp,
    settings: &Settings,
) -> Result<BTreeMap<String, u64>, FunctionsError> {
    let Some(active) = manifest.active() else { return Ok(BTreeMap::new()) };
    let before = store.stored(app, active).await?.unwrap_or_default();
    let now_ms = core.now_ms();
    let mut former = before.former_readers.clone();
    former.extend(readers(&before, &manifest.settings).into_iter().map(|name| (name, now_ms)));
    let current = readers(stored, settings);
    former.retain(|name, _| !current.contains(name));
    let pruning = async {
        for (name, since_ms) in former.clone() {
            let is_old = now_ms.saturating_sub(since_ms) >= KEEP_MS;
            if is_old && matches!(has_dead_letters(core, app, &name).await, Ok(false)) {
                former.remove(&name);
            }
        }
    };
    // A partition that doesn't answer must not hold the change up. The remaining names stay.
    tokio::time::timeout(core.options.peer_timeout, pruning).await.unwrap_or_default();
    Ok(former)
}

fn readers(stored: &StoredApp, settings: &Settings) -> BTreeSet<String> {
    let specs = FunctionSpec::all(stored.functions(), settings, &BTreeSet::new());
    specs.into_iter().filter(FunctionSpec::may_have_dead_letters).map(|spec| spec.name).collect()
}

async fn has_dead_letters(core: &Core, app: &str, function: &str) -> Result<bool, HubError> {
    let owner = dead_letter_owner(app, function);
    let mut reads = Vec::new();
    for partition in core.all_partitions() {
        reads.push(core.dead_letters.has_dead_letters(&owner, partition));
    }
    Ok(try_join_all(reads).await?.contains(&true))
}
