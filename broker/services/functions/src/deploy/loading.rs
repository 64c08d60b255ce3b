//! Loads a version of an app and checks it, before anything is stored. Every way to change an app goes through here:
//! `deployer`, `declared` and `local`.
//!
//! Invariants:
//! 1. A version keeps the rules that it was written for when it gets new settings or is activated again (`former_rules`).
//! 2. Only a forced deployment or a rollback replaces a working app with one whose functions can't run.
//! 3. No change adds an invalid value, and a deployment outside a hub file keeps none.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use fleetline_workers::AppFolder;

use super::validate::{
    admit_bindings, admit_durable, admit_service_bus, check_body_expressions, check_prefix,
};
use crate::app::{host_json, index, worker_settings};
use crate::change::Change;
use crate::config::host_json::HostJson;
use crate::config::spec::FunctionSpec;
use crate::config::{host_overrides, invalid_values};
use crate::context::Core;
use crate::error::FunctionsError;
use crate::event_hubs::{EventHubs, resolve};
use crate::external::connection::Settings;
use crate::former_rules;
use crate::storage::function_metadata::StoredApp;

/// A version to load.
pub(super) struct Candidate<'a> {
    pub(super) app: &'a str,
    pub(super) folder: PathBuf,
    pub(super) settings: &'a Settings,
    pub(super) disabled: &'a BTreeSet<String>,
    pub(super) change: Change,
    /// The active version for a deployment, and otherwise this version as it is stored. Its settings come with it.
    pub(super) previous: Option<(&'a StoredApp, &'a Settings)>,
}

/// A version that may be stored.
pub(super) struct Loaded {
    /// The kind of worker that runs it.
    pub(super) worker: String,
    pub(super) stored: StoredApp,
    /// It has Durable Functions.
    pub(super) is_durable: bool,
    /// The enabled functions that can't run, with the reasons.
    pub(super) broken: BTreeMap<String, String>,
    /// What the operator should know about its bindings.
    pub(super) warnings: Vec<String>,
}

impl Loaded {
    pub(super) fn function_names(&self) -> Vec<String> {
        self.stored.functions().into_iter().map(|(metadata, _)| metadata.name).collect()
    }
}

/// Starts the version's worker once to find its functions, and validates them for a hub with these event hubs.
pub(super) async fn load(
    core: &Arc<Core>,
    candidate: Candidate<'_>,
    hubs: EventHubs,
) -> Result<Loaded, FunctionsError> {
    let Candidate { app, folder, settings, disabled, change, previous } = candidate;
    let is_new = !matches!(change, Change::Settings | Change::Rollback);
    let same_version = previous.map(|(before, _)| before).filter(|_| !is_new);

    let mut host = host_json(&folder).await?;
    host_overrides::apply(&mut host, settings)?;
    let options = HostJson::read(&host, &core.options);
    if same_version
        .is_none_or(|same| HostJson::read(&same.host, &core.options).route_prefix != options.route_prefix)
    {
        check_prefix(&options)?;
    }
    let known = match previous.filter(|_| !matches!(change, Change::Deployment | Change::ForcedDeployment)) {
        Some((before, settings)) => {
            let specs = FunctionSpec::all(before.functions(), settings, disabled);
            invalid_values::find(&specs, settings, &before.host, &core.options)
        }
        None => Vec::new(),
    };
    refuse_invalid(options.invalid, &known)?;
    let environment = worker_settings(app, settings.clone());
    let (worker, mut stored) =
        index(core, app, AppFolder { root: folder, settings: environment, host_json: host }).await?;
    if let Some(same) = same_version {
        stored.keep_marks_of(same);
    }

    let mut warnings = Vec::new();
    if stored.is_validated {
        let specs = FunctionSpec::all(stored.functions(), settings, disabled);
        check_body_expressions(&specs, core.devices.feature_level())?;
        admit_service_bus(&mut stored, &specs, &hubs.streams, &worker);
        admit_bindings(&mut stored, &specs);
        let inherited = if is_new {
            former_rules::inherit(&stored, &specs, settings, &hubs, previous, change)?
        } else {
            None
        };
        if let Some(inherited) = inherited {
            stored = inherited;
        } else {
            let kept =
                previous.filter(|(before, _)| before.is_validated && change != Change::ForcedDeployment);
            let targets = former_rules::kept_targets(&stored, &specs, settings, &hubs, kept);
            warnings = resolve(&mut stored, &specs, settings, &hubs, targets)?;
        }
    }
    if let Some((before, _)) = previous.filter(|_| is_new) {
        former_rules::keep_classic_on_old_nodes(&mut stored, before, core.devices.feature_level());
    }
    let outdated = former_rules::outdated(&stored, settings, &hubs);
    if !outdated.is_empty() {
        // The resolver's advice is for bindings that can be deployed.
        warnings = outdated.iter().map(ToString::to_string).collect();
    }
    let is_durable = admit_durable(&mut stored, &worker);
    let specs = FunctionSpec::all(stored.functions(), settings, disabled);
    refuse_invalid(invalid_values::find(&specs, settings, &stored.host, &core.options), &known)?;
    let enabled = specs.into_iter().filter(|spec| !spec.disabled);
    let broken = enabled.filter_map(|spec| Some((spec.name, spec.trigger.err()?))).collect();
    let loaded = Loaded { worker, stored, is_durable, broken, warnings };
    if let Some((before, settings)) = previous {
        let mut before = before.clone();
        former_rules::keep_inactive(&mut before, settings);
        check_replacement(
            &loaded,
            &FunctionSpec::all(before.functions(), settings, &BTreeSet::new()),
            change,
        )?;
    }
    Ok(loaded)
}

/// Refuses the invalid values that the app doesn't have already.
fn refuse_invalid(mut found: Vec<String>, known: &[String]) -> Result<(), FunctionsError> {
    found.retain(|value| !known.contains(value));
    if found.is_empty() { Ok(()) } else { Err(FunctionsError::Invalid(found.join("; "))) }
}

/// Refuses a change that would replace working functions (`before`) with functions that can't run.
fn check_replacement(loaded: &Loaded, before: &[FunctionSpec], change: Change) -> Result<(), FunctionsError> {
    let working: Vec<&String> =
        before.iter().filter(|spec| spec.trigger.is_ok()).map(|spec| &spec.name).collect();
    let is_deployment = matches!(change, Change::Deployment | Change::HubFile { .. });
    let (outcome, hint) = match change {
        _ if is_deployment && !working.is_empty() => {
            ("the active version stays", "correct or disable them, or deploy with --force")
        }
        Change::Settings if !working.is_empty() => ("the settings stay unchanged", "disable them first"),
        _ => return Ok(()),
    };
    if loaded.function_names().is_empty() {
        return Err(FunctionsError::Invalid(format!("{outcome}, because the app would have no functions")));
    }
    // A function that can't run in the active version either, such as one with an unsupported trigger, loses nothing.
    let is_new = |name: &String| is_deployment && before.iter().all(|spec| spec.name != *name);
    let is_only_broken = loaded.broken.len() == loaded.function_names().len();
    let broken =
        loaded.broken.iter().filter(|(name, _)| is_only_broken || is_new(name) || working.contains(name));
    let reasons: String = broken.map(|(name, reason)| format!("\n  {name}: {reason}")).collect();
    if reasons.is_empty() {
        Ok(())
    } else {
        Err(FunctionsError::Invalid(format!(
            "{outcome}, because some functions can't run:{reasons}\nhint: {hint}"
        )))
    }
}
