//! The app setting that chooses between Azure's rules and the classic rules of release 0.3.0.
//!
//! `loading` records the result in [`StoredApp::has_azure_rules`], which is all that a running app reads. An app without the
//! setting keeps the rules of its stored version. `docs/reference/functions.md` lists the differences.
//!
//! Invariant: the rules change only if the setting gets another value, in a forced deployment, or in a rollback across such a change.

use std::collections::BTreeSet;

use fleetline_types::Feature;
use serde_json::Value as Json;

use crate::config::external_binding::service_of;
use crate::config::spec::FunctionSpec;
use crate::error::FunctionsError;
use crate::external::connection::Settings;
use crate::storage::function_metadata::StoredApp;

/// The name of the setting.
pub(crate) const SETTING: &str = "FLEETLINE_COMPATIBILITY";
/// Azure's rules.
pub(crate) const AZURE: &str = "azure";
/// The classic rules.
const CLASSIC: &str = "classic";
/// The classic rules, until a forced deployment replaces them.
pub(crate) const INHERITED: &str = "inherited";

/// The value of the setting for a version that follows `before`, in a cluster at this feature `level`.
///
/// # Errors
/// The value is unknown, or needs a higher level.
pub(crate) fn value<'a>(
    settings: &'a Settings,
    before: Option<&StoredApp>,
    level: u32,
) -> Result<&'a str, FunctionsError> {
    let (has_rules, needed) = (Feature::FunctionRules.is_enabled_at(level), Feature::FunctionRules.level());
    match settings.get(SETTING).map(String::as_str) {
        None => Ok(before.map_or(if has_rules { AZURE } else { INHERITED }, of_version)),
        Some(AZURE) if !has_rules => Err(FunctionsError::Invalid(format!(
            "{SETTING}={AZURE} needs feature level {needed}; see `fleetline cluster upgrade`"
        ))),
        Some(known @ (AZURE | CLASSIC | INHERITED)) => Ok(known),
        Some(other) => Err(FunctionsError::Invalid(format!(
            "the app setting {SETTING} must be {AZURE}, {CLASSIC} or {INHERITED}, not {other:?}"
        ))),
    }
}

/// The value that a stored version has without the setting.
fn of_version(stored: &StoredApp) -> &'static str {
    if stored.has_azure_rules { AZURE } else { INHERITED }
}

/// The settings as they are listed and exported. They have the setting unless its value is the default.
pub(crate) fn listed(mut settings: Settings, active: Option<&StoredApp>) -> Settings {
    if let Some(value) = active.map(of_version).filter(|value| *value != AZURE) {
        settings.entry(SETTING.to_owned()).or_insert_with(|| value.to_owned());
    }
    settings
}

/// The settings after `given` has replaced `current`. A script that doesn't know the setting must not reset it.
pub(crate) fn replace(current: &Settings, given: &Settings) -> Settings {
    let kept = current.get_key_value(SETTING).filter(|(_, value)| *value != AZURE);
    kept.into_iter().chain(given).map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Describes the bindings in which Azure's rules let a message's body replace the sender or the time.
pub(crate) fn bindings_open_to_bodies(stored: &StoredApp, settings: &Settings) -> Vec<String> {
    external_expressions(stored, settings, built_in_value)
}

/// Describes the bindings with an expression whose value may differ under Azure's rules. Any value can be a time.
pub(crate) fn bindings_that_depend_on_rules(stored: &StoredApp, settings: &Settings) -> Vec<String> {
    external_expressions(stored, settings, |text| {
        expression_names(text).find(|name| !name.eq_ignore_ascii_case("rand-guid"))
    })
}

/// Describes each binding for an external service in whose properties `find` finds an expression.
fn external_expressions(
    stored: &StoredApp,
    settings: &Settings,
    find: fn(&str) -> Option<&str>,
) -> Vec<String> {
    let mut found = Vec::new();
    for spec in FunctionSpec::all(stored.functions(), settings, &BTreeSet::new()) {
        let external = spec.inputs().chain(spec.outputs()).filter(|binding| service_of(binding).is_some());
        for binding in external {
            if let Some(name) = binding.raw.values().filter_map(Json::as_str).find_map(find) {
                found.push(format!("{{{name}}} in function {} (binding {})", spec.name, binding.name));
            }
        }
    }
    found
}

/// The first expression in a text that a property of the body hides under Azure's rules.
fn built_in_value(text: &str) -> Option<&str> {
    expression_names(text).find_map(|name| {
        ["deviceId", "moduleId", "DateTime"].into_iter().find(|known| known.eq_ignore_ascii_case(name))
    })
}

fn expression_names(text: &str) -> impl Iterator<Item = &str> {
    text.split('{').skip(1).filter_map(|rest| rest.split(['}', ':']).next()).map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_built_in_value_is_found() {
        for (text, expected) in [
            ("last/{deviceId}.json", Some("deviceId")),
            ("{rand-guid}/{ MODULEID }", Some("moduleId")),
            ("log/{datetime:yyyy-MM}", Some("DateTime")),
            ("deviceId/{SystemProperties.iothub-connection-device-id}/{deviceIdOfPeer}", None),
        ] {
            assert_eq!(built_in_value(text), expected, "{text}");
        }
    }
}
