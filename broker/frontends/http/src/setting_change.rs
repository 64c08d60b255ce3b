//! The checks of a setting's new value that depend on the hub. The REST route and the hub file share them.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bytes::Bytes;
use fleetline_access::ip_filter::Access;
use fleetline_access::peer::PeerInfo;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::settings::HubSettings;
use fleetline_settings::definitions::access::ACCESS;
use fleetline_settings::definitions::alarm_rules::{ALARM_RULES, AlarmRule};
use fleetline_settings::definitions::app_sign_in::APP_SIGN_IN;
use fleetline_settings::definitions::routing::{self, ROUTING};
use fleetline_settings::definitions::topic_streams::TOPIC_STREAMS;
use fleetline_settings::{Problem, Setting};
use serde::Deserialize;
use serde_json::{Map, Value, json};

/// The complete form of a valid `value`, with which `caller` replaces the setting's value in `settings`. Store it with [`to_store`],
/// and only if the setting still has its version in `settings`.
pub(crate) fn prepare(
    hub: &dyn DeviceHub,
    settings: &HubSettings,
    caller: SocketAddr,
    setting: &Setting,
    value: Value,
) -> Result<Value, String> {
    let current = settings.json(setting);
    let mut value = setting.to_stored(value, &current);
    if setting.name == ROUTING.name {
        routing::stamp(&mut value, &current, hub.now_ms());
        routing::stamp_created(&mut value, &current, settings.version(setting));
    }
    to_store(hub, settings, setting, &value)?;
    if setting.name == ACCESS.name {
        check_caller_stays_allowed(caller, &value)?;
    }
    if setting.name == TOPIC_STREAMS.name {
        check_no_stream_is_hidden(settings, &value, &current)?;
    }
    Ok(value)
}

/// An error for each app that `value` would make public by dropping its sign-in. `is_deleted` names the apps that go too.
pub(crate) fn published_apps(
    settings: &HubSettings,
    setting: &Setting,
    value: &Value,
    is_deleted: impl Fn(&str) -> bool,
) -> Vec<Problem> {
    if setting.name != APP_SIGN_IN.name {
        return Vec::new();
    }
    let text = "without this entry, the app would be open to everyone. To lock everyone out, set allow to []. To make the app \
                public, first set required to false";
    let removed =
        settings.get(&APP_SIGN_IN).iter().filter(|(app, rule)| rule.required && value.get(*app).is_none());
    let published = removed.filter(|(app, _)| settings.has_app_with_sign_in(app) && !is_deleted(app));
    published.map(|(app, _)| Problem::new(app, text)).collect()
}

/// The warnings about the alarm rules that a change adds or edits. Other settings have none.
pub(crate) fn rule_warnings(setting: &Setting, current: &Value, value: &Value) -> Vec<String> {
    if setting.name != ALARM_RULES.name {
        return Vec::new();
    }
    let [old, new] =
        [current, value].map(|rules| BTreeMap::<String, AlarmRule>::deserialize(rules).unwrap_or_default());
    let mut warnings = Vec::new();
    for (name, rule) in new.iter().filter(|(name, rule)| old.get(*name) != Some(rule)) {
        warnings.extend(rule.warnings().iter().map(|warning| format!("{}.{name}.{warning}", setting.name)));
    }
    warnings
}

/// The bytes that replace the setting's value in `settings` with a value from [`prepare`].
pub(crate) fn to_store(
    hub: &dyn DeviceHub,
    settings: &HubSettings,
    setting: &Setting,
    value: &Value,
) -> Result<Bytes, String> {
    let level = hub.feature_level();
    settings.to_store(setting, &at_level(level, setting, value), level)
}

/// `value` without the fields that need a higher feature level and have their default. Readers fill these in again.
fn at_level(level: u32, setting: &Setting, value: &Value) -> Value {
    let is_allowed = |value: Value| setting.unmet_level(&value, level).is_none();
    let mut value = value.clone();
    if let Some(fields) = value.as_object_mut()
        && is_allowed(json!({}))
    {
        let defaults = setting.to_json(b"");
        fields
            .retain(|name, field| defaults.get(name) != Some(&*field) || is_allowed(json!({ name: field })));
    }
    value
}

fn check_caller_stays_allowed(caller: SocketAddr, access: &Value) -> Result<(), String> {
    let access = Access::deserialize(access).map_err(|error| error.to_string())?;
    if caller == PeerInfo::IN_PROCESS || access.admits(caller.ip()) {
        Ok(())
    } else {
        Err("these IP rules would block the address that this request comes from".to_owned())
    }
}

/// Clients would get the copied topics under the name, and could no longer reach the named stream.
fn check_no_stream_is_hidden(
    settings: &HubSettings,
    event_hubs: &Value,
    current: &Value,
) -> Result<(), String> {
    let mut names = event_hubs.as_object().into_iter().flat_map(Map::keys);
    match names.find(|name| current.get(name.as_str()).is_none() && settings.streams().get(name).is_some()) {
        Some(name) => Err(format!("{name:?} is the name of a named stream: choose another name")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use fleetline_settings::LevelRequirement;
    use fleetline_settings::definitions::group_expiry::GROUP_EXPIRY;
    use fleetline_types::FEATURE_LEVEL;

    use super::*;

    #[test]
    fn a_field_of_a_higher_level_is_refused_unless_it_has_its_default() {
        let setting = GROUP_EXPIRY.untyped().needs_level(LevelRequirement {
            level: FEATURE_LEVEL,
            feature: "idle times",
            applies_to: |value| !value["idleSeconds"].is_null(),
        });
        let stored = |level, seconds: u64| {
            let value = at_level(level, &setting, &json!({ "idleSeconds": seconds }));
            HubSettings::default().to_store(&setting, &value, level).map(|_| value)
        };
        assert_eq!(stored(FEATURE_LEVEL - 1, 0), Ok(json!({})));
        assert!(stored(FEATURE_LEVEL - 1, 60).unwrap_err().starts_with("idle times need feature level"));
        assert_eq!(stored(FEATURE_LEVEL, 60), Ok(json!({ "idleSeconds": 60 })));
    }
}
