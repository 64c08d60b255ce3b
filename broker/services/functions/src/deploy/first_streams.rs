//! Records which named stream each trigger was first deployed on, so that `fromEnd` applies only to that stream.
//!
//! A later stream of the same name is read from its first record, whenever the function finds it. Called by `deployer`
//! before the metadata of a version is stored.

use std::collections::BTreeMap;

use fleetline_bindings::placement::event_hub;

use crate::config::spec::{FunctionSpec, Trigger};
use crate::context::Core;
use crate::error::FunctionsError;
use crate::storage::app_store::AppStore;
use crate::storage::function_metadata::StoredApp;
use crate::storage::manifest::{self, Manifest};
use crate::triggers::stream::GroupNames;

/// Fills [`StoredApp::first_streams`]. A trigger that the active version has too keeps its entry.
pub(super) async fn note_first_streams(
    core: &Core,
    store: &AppStore,
    app: &str,
    stored: &mut StoredApp,
    settings: &BTreeMap<String, String>,
) -> Result<(), FunctionsError> {
    if stored.named_streams.is_empty() {
        return Ok(());
    }
    let apps = manifest::all(core.cluster.as_ref());
    let before = match apps.get(app).and_then(Manifest::active) {
        Some(active) => store.stored(app, active).await?.unwrap_or_default().first_streams,
        None => BTreeMap::new(),
    };
    let own = core.hub_name();
    let entry = |(metadata, _)| {
        let spec = FunctionSpec::read(metadata, None, settings, false);
        let Ok(Trigger::Stream(trigger)) = &spec.trigger else { return None };
        let name = event_hub(&trigger.hub_name, &own)?;
        let key = GroupNames::of(app, &spec)?.on_stream(&name);
        let number = before.get(&key).copied().or_else(|| Some(core.stream(&name)?.number))?;
        Some((key, number))
    };
    stored.first_streams = stored.functions().into_iter().filter_map(entry).collect();
    Ok(())
}
