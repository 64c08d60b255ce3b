//! Reports the entries of stored settings that can't work as they are written.
//!
//! The hub refuses such an entry when it is written. But an earlier release may have stored it, or its target was deleted later.

use fleetline_health::{Finding, State};
use fleetline_settings::definitions::app_sign_in::{APP_SETTING_PREFIX, APP_SIGN_IN, unknown_app_warning};
use fleetline_settings::definitions::policies::POLICIES;
use fleetline_settings::references::{self, Target};
use fleetline_settings::{SETTINGS, Setting};
use fleetline_types::streams::StreamCatalog;

/// The most entries that an issue names.
const NAMED_MAX: usize = 5;

/// The issues of all settings. `stored` returns the value of a setting by its name, which is empty if it was never stored.
pub(crate) fn findings<B: AsRef<[u8]>>(stored: impl Fn(&str) -> B, streams: &StreamCatalog) -> Vec<Finding> {
    let policies = POLICIES.to_json(stored(POLICIES.name).as_ref());
    let exists = |target, name: &str| match target {
        Target::Stream => streams.get(name).is_some(),
        Target::Policy => policies.get(name).is_some(),
    };
    let mut found = Vec::new();
    for setting in SETTINGS.iter().filter(|setting| !stored(setting.name).as_ref().is_empty()) {
        let value = setting.to_json(stored(setting.name).as_ref());
        let mut defects: Vec<String> = setting.defects(&value).iter().map(ToString::to_string).collect();
        let mut unused = Vec::new();
        for reference in references::all(setting.name, &value) {
            if !exists(reference.target, &reference.name) {
                let list = if reference.carries_messages { &mut defects } else { &mut unused };
                list.push(reference.problem().to_string());
            }
        }
        if setting.name == APP_SIGN_IN.name {
            let apps = value.as_object().into_iter().flat_map(|apps| apps.keys());
            let missing =
                apps.filter(|app| stored(&format!("{APP_SETTING_PREFIX}{app}")).as_ref().is_empty());
            unused.extend(missing.map(|app| unknown_app_warning(app)));
        }
        found.extend(describe("setting-defective", setting, "can't work as written", &defects));
        found.extend(describe(
            "setting-target-missing",
            setting,
            "name something that doesn't exist",
            &unused,
        ));
    }
    found
}

fn describe(id: &str, setting: &Setting, fault: &str, entries: &[String]) -> Option<Finding> {
    if entries.is_empty() {
        return None;
    }
    let name = setting.documented_name();
    let more = match entries.len().saturating_sub(NAMED_MAX) {
        0 => String::new(),
        count => format!("; and {count} more"),
    };
    let named = entries[..entries.len().min(NAMED_MAX)].join("; ");
    let what = format!("entries of the setting {name} {fault}: {named}{more}");
    let todo = format!("correct or remove them with `fleetline hub settings set {name}`");
    Some(Finding { subject: name.to_owned(), ..Finding::new(id, State::Degraded, what, todo) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_defects_and_missing_targets_are_reported() {
        let stored = |name: &str| match name {
            "routing" => {
                r#"{"routes": [{"name": "on", "stream": "gone"}, {"name": "off", "stream": "gone", "isEnabled": false}],
                    "endpoints": {"chat": {"kind": "webhook", "url": "https://a/${site}"}}}"#
            }
            "alarm-rules" => {
                r#"{"hot": {"when": "$item.t > 80", "each": "$body.all"}, "fine": {"silentFor": 60}}"#
            }
            "sign-in" => r#"{"people": {"policies": {"staff": "gone", "admins": "kept"}}}"#,
            "policies" => r#"{"kept": {}}"#,
            "app-sign-in" => r#"{"shop": {}, "shpo": {}}"#,
            "function-app/shop" => "{}",
            _ => "",
        };
        let found = findings(stored, &StreamCatalog::default());
        assert_eq!(found.len(), 5, "{found:?}");
        for (id, subject, named, unnamed) in [
            ("setting-defective", "routing", "the route on", "the route off"),
            ("setting-defective", "routing", "endpoints.chat.url", "site"),
            ("setting-target-missing", "routing", "the route off", "the route on"),
            ("setting-defective", "alarm-rules", "hot.each", "fine"),
            ("setting-target-missing", "oidc", "people.staff", "admins"),
            ("setting-target-missing", "app-sign-in", "shpo", "shop"),
        ] {
            let what = &found.iter().find(|issue| issue.id == id && issue.subject == subject).unwrap().what;
            assert!(what.contains(named) && !what.contains(unnamed), "{what}");
        }
    }
}
