//! Loads a version of an app and checks it, before anything is stored. Every way to change an app goes through here:
//! `deployer`, `declared` and `local`.
//!
//! Invariants:
//! 1. A version that wasn't validated stays so when it gets new settings or is activated again ([`StoredApp::is_validated`]).
//! 2. Only a forced deployment or a rollback replaces a working app with one whose functions can't run.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use fleetline_types::Feature;
use fleetline_workers::AppFolder;

use super::event_hubs::{EventHubs, Order, resolve};
use super::validate::{admit_bindings, admit_durable, admit_external, admit_service_bus, check_prefix};
use crate::app::{host_json, index, worker_settings};
use crate::app_rules::{self, AZURE, INHERITED, SETTING, bindings_open_to_bodies};
use crate::config::host_json::HostJson;
use crate::config::host_overrides;
use crate::config::spec::FunctionSpec;
use crate::context::Core;
use crate::error::FunctionsError;
use crate::external::connection::Settings;
use crate::hosting::keep_old_timers_inactive;
use crate::storage::function_metadata::StoredApp;

/// Why a version is loaded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Deployment,
    /// Functions that can't run are accepted, and all event hubs are resolved as for a new app. See also [`load_deployment`].
    ForcedDeployment,
    Settings,
    Rollback,
}

/// A version to load.
#[derive(Clone)]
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

/// Like [`load`], but a forced deployment replaces inherited rules with Azure's rules. Returns whether it has done so.
///
/// Some pipelines force every deployment. So the rules stay if the app can't be deployed with Azure's rules, if a binding would
/// get another event hub, or if an expression could get another value. An output could then overwrite other data.
pub(super) async fn load_deployment(
    core: &Arc<Core>,
    candidate: Candidate<'_>,
    hubs: EventHubs,
) -> Result<(Loaded, bool), FunctionsError> {
    let Candidate { settings, change, previous, .. } = candidate;
    let level = core.devices.feature_level();
    if change != Change::ForcedDeployment
        || !Feature::FunctionRules.is_enabled_at(level)
        || app_rules::value(settings, previous.map(|(before, _)| before), level)? != INHERITED
    {
        return Ok((load(core, candidate, hubs).await?, false));
    }
    let mut with_azure = settings.clone();
    with_azure.insert(SETTING.to_owned(), AZURE.to_owned());
    let azure = load(core, Candidate { settings: &with_azure, ..candidate.clone() }, hubs.clone()).await;
    let classic = load(core, candidate, hubs).await;
    let obstacle = match azure {
        // The bindings of functions that have failed to load may be unknown.
        Ok(loaded) if loaded.function_names().is_empty() => "it has no functions".to_owned(),
        Ok(mut loaded) => {
            let changed = previous
                .into_iter()
                .chain([(&loaded.stored, settings)])
                .find_map(|(version, settings)| {
                    app_rules::bindings_that_depend_on_rules(version, settings).pop()
                })
                .map(|binding| format!("{binding} could get another value"));
            let moved =
                classic.as_ref().ok().and_then(|classic| moved_binding(&classic.stored, &loaded.stored));
            let Some(obstacle) = changed.or(moved) else {
                loaded.warnings.push(format!(
                    "--force has given the app Azure's rules; to keep its earlier rules, set the app setting {SETTING}=classic"
                ));
                return Ok((loaded, true));
            };
            obstacle
        }
        Err(FunctionsError::Invalid(reason)) => reason,
        Err(error) => return Err(error),
    };
    let mut loaded = classic?;
    loaded.warnings.push(format!(
        "the app keeps its classic rules until you set the app setting {SETTING}={AZURE}, because with Azure's rules {obstacle}"
    ));
    Ok((loaded, false))
}

/// Describes a binding that has different event hubs in two loads of the same version.
fn moved_binding(before: &StoredApp, after: &StoredApp) -> Option<String> {
    let event_hubs = |stored: &StoredApp| {
        let mut found = BTreeMap::new();
        for (function, _) in stored.functions() {
            for binding in &function.bindings {
                let name = binding.text("eventHubName").unwrap_or_default().to_owned();
                found.insert(format!("function {} (binding {})", function.name, binding.name), name);
            }
        }
        found
    };
    let after = event_hubs(after);
    event_hubs(before).into_iter().find_map(|(binding, old)| {
        let new = after.get(&binding).filter(|new| **new != old)?;
        Some(format!("{binding} would use the event hub {new:?}"))
    })
}

/// Starts the version's worker once to find its functions, and validates them for a hub with these event hubs.
pub(super) async fn load(
    core: &Arc<Core>,
    candidate: Candidate<'_>,
    mut hubs: EventHubs,
) -> Result<Loaded, FunctionsError> {
    let Candidate { app, folder, settings, disabled, change, previous } = candidate;
    let level = core.devices.feature_level();
    let is_new = matches!(change, Change::Deployment | Change::ForcedDeployment);
    let before = previous.map(|(before, _)| before);
    let same_version = before.filter(|_| !is_new);
    let has_azure_rules = app_rules::value(settings, before, level)? == AZURE;
    let order = Order::of(settings, has_azure_rules)?;
    let is_held = before.is_none_or(|before| before.is_held);

    let mut host = host_json(&folder).await?;
    if has_azure_rules {
        host_overrides::apply(&mut host, settings)?;
    }
    if is_new || has_azure_rules {
        check_prefix(&HostJson::read(&host, &core.options))?;
    }
    let environment = worker_settings(app, is_held, has_azure_rules, settings.clone());
    let (worker, mut stored) =
        index(core, app, AppFolder { root: folder, settings: environment, host_json: host }).await?;
    stored.is_held = is_held;
    stored.has_azure_rules = has_azure_rules;
    stored.has_later_triggers = !has_azure_rules
        && Feature::CompatibilityOptions.is_enabled_at(level)
        && same_version.is_none_or(StoredApp::runs_later_triggers);
    stored.is_validated = same_version.is_none_or(|same| same.is_validated);
    stored.setting_changes = same_version.map(|same| same.setting_changes.clone()).unwrap_or_default();

    let mut warnings = Vec::new();
    if stored.is_validated {
        let specs = FunctionSpec::all(stored.functions(), settings, disabled);
        admit_service_bus(&mut stored, &specs, &hubs.streams, &worker);
        admit_bindings(&mut stored, &specs);
        hubs.is_routed &= has_azure_rules;
        let kept = previous.filter(|(before, settings)| {
            let has_same_rules = before.has_azure_rules == has_azure_rules
                && Order::of(settings, has_azure_rules).ok() == Some(order);
            before.is_validated && has_same_rules && change != Change::ForcedDeployment
        });
        warnings = resolve(&mut stored, &specs, settings, &hubs, order, kept, is_new)?;
        admit_external(&mut stored, level);
    }
    if has_azure_rules && before.is_some_and(|before| !before.has_azure_rules) {
        warnings.extend(bindings_open_to_bodies(&stored, settings).into_iter().map(|binding| {
            format!(
                "a message's body can choose {binding} from now on; write {{SystemProperties.iothub-connection-device-id}} \
                 for the authenticated sender, and {{sys.utcNow}} for the time"
            )
        }));
    }
    keep_old_timers_inactive(&mut stored, settings);
    let is_durable = admit_durable(&mut stored, &worker, level);
    let specs = FunctionSpec::all(stored.functions(), settings, disabled);
    let enabled = specs.into_iter().filter(|spec| !spec.disabled);
    let broken = enabled.filter_map(|spec| Some((spec.name, spec.trigger.err()?))).collect();
    let loaded = Loaded { worker, stored, is_durable, broken, warnings };
    if let Some((before, settings)) = previous {
        check_replacement(
            &loaded,
            &FunctionSpec::all(before.functions(), settings, &BTreeSet::new()),
            change,
        )?;
    }
    Ok(loaded)
}

/// Refuses a change that would replace working functions (`before`) with functions that can't run.
fn check_replacement(loaded: &Loaded, before: &[FunctionSpec], change: Change) -> Result<(), FunctionsError> {
    let working: Vec<&String> =
        before.iter().filter(|spec| spec.trigger.is_ok()).map(|spec| &spec.name).collect();
    let (outcome, hint) = match change {
        Change::Deployment if !working.is_empty() => {
            ("the active version stays", "correct or disable them, or deploy with --force")
        }
        Change::Settings if !working.is_empty() => ("the settings stay unchanged", "disable them first"),
        _ => return Ok(()),
    };
    if loaded.function_names().is_empty() {
        return Err(FunctionsError::Invalid(format!("{outcome}, because the app would have no functions")));
    }
    // A function that can't run in the active version either, such as one with an unsupported trigger, loses nothing.
    let is_new = |name: &String| change == Change::Deployment && before.iter().all(|spec| spec.name != *name);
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
