//! The values inside an entry that stay if a file omits them, and the way to remove each of them.
//!
//! These are the properties of twins, the passwords of MQTT clients, the named keys of function apps, the connections of workflow
//! apps, and the plain fields of hub settings. `leftovers` decides whether a value is named or removed.
//!
//! Not here: keys and thumbprints (`credentials`), on/off states, retention, compatibility switches and restrictions such as IP
//! rules. Resetting them could lose data or grant access.

use fleetline_runtime::ownership::listings::Paths;
use fleetline_settings::Setting;
use fleetline_settings::hub_file::apps::{FUNCTION_APPS, WORKFLOW_APPS};
use fleetline_settings::hub_file::is_setting;
use fleetline_settings::hub_file::messaging::MQTT_CLIENTS;
use fleetline_settings::hub_file::registry::{DEVICES, MODULES};
use serde_json::{Value, json};

const PASSWORD: &str = "password";
/// The field that tells an app's service the paths to remove. It is not part of the schema, so files don't have it.
pub(super) const REMOVED: &str = "$removed";

pub(super) fn is_app(section: &Setting) -> bool {
    [FUNCTION_APPS.name, WORKFLOW_APPS.name].contains(&section.name)
}

/// The values that an entry of a file lists. For a hub setting, the entry is that of its plain fields.
pub(super) fn listed(section: &Setting, entry: &Value) -> Paths {
    let mut paths = Paths::new();
    if is_setting(section) {
        for (name, value) in entry.as_object().into_iter().flatten() {
            let is_kept = section.compatibility_switches().contains(name) || section.is_restriction(name);
            if !value.is_null() && !default_of(section, name, value).is_null() && !is_kept {
                paths.insert(vec![name.clone()]);
            }
        }
    } else if section.name == MQTT_CLIENTS.name {
        if entry[PASSWORD].is_string() || entry["passwordHash"].is_string() || entry["byPassword"] == true {
            paths.insert(vec![PASSWORD.to_owned()]);
        }
    } else if [DEVICES.name, MODULES.name].contains(&section.name) {
        for part in ["tags", "desired"] {
            add_leaves(&entry[part], vec![part.to_owned()], &mut paths);
        }
    } else if section.name == FUNCTION_APPS.name {
        for part in ["host", "functions"] {
            add_leaves(&entry["keys"][part], vec!["keys".to_owned(), part.to_owned()], &mut paths);
        }
        paths.retain(|path| path.last().is_some_and(|name| name != "default"));
    } else if section.name == WORKFLOW_APPS.name {
        let names = entry["connections"].as_object().into_iter().flat_map(|connections| connections.keys());
        paths.extend(names.map(|name| vec!["connections".to_owned(), name.clone()]));
    }
    paths
}

/// The default of a setting's field that has this value, or null. The setting `signalr` declares no defaults, but its lists
/// are empty at first.
fn default_of(section: &Setting, name: &str, value: &Value) -> Value {
    match &section.to_json(b"")[name] {
        Value::Null if value.is_array() => json!([]),
        default => default.clone(),
    }
}

fn add_leaves(value: &Value, path: Vec<String>, paths: &mut Paths) {
    match value {
        Value::Null => {}
        Value::Object(members) => {
            for (name, member) in members {
                let mut below = path.clone();
                below.push(name.clone());
                add_leaves(member, below, paths);
            }
        }
        _ => drop(paths.insert(path)),
    }
}

fn at<'a>(value: &'a Value, path: &[String]) -> Option<&'a Value> {
    path.iter().try_fold(value, |value, name| value.get(name))
}

/// Whether the hub has this value, and the file's entry neither sets nor removes it.
pub(super) fn stays(section: &Setting, entry: &Value, stored: &Value, path: &[String]) -> bool {
    if is_setting(section) {
        // An earlier release has also listed restrictions.
        !section.is_restriction(&path[0])
            && at(entry, path).is_none_or(Value::is_null)
            && at(stored, path).is_some_and(|value| *value != default_of(section, &path[0], value))
    } else if section.name == MQTT_CLIENTS.name {
        stored["passwordHash"].is_string()
            && listed(section, entry).is_empty()
            && entry["byPassword"] != false
    } else {
        let is_replaced = |end: usize| at(entry, &path[..end]).is_some_and(|value| !value.is_object());
        at(stored, path).is_some() && at(entry, path).is_none() && !(2..path.len()).any(is_replaced)
    }
}

/// Changes a file's entry so that applying it removes these values, for which [`stays`] holds.
pub(super) fn remove(section: &Setting, entry: &mut Value, stored: &Value, paths: &Paths) {
    if is_app(section) {
        put(entry, &[REMOVED.to_owned()], json!(paths));
        return;
    }
    let given = entry.clone();
    for path in paths {
        if is_setting(section) {
            put(entry, path, default_of(section, &path[0], &stored[&path[0]]));
        } else if section.name == MQTT_CLIENTS.name {
            put(entry, &["byPassword".to_owned()], false.into());
        } else {
            // An object that would be left empty goes too.
            let is_emptied = |parent: &&[String]| {
                let mut leaves = Paths::new();
                add_leaves(at(stored, parent).unwrap_or(&Value::Null), parent.to_vec(), &mut leaves);
                at(&given, parent).is_none() && leaves.is_subset(paths)
            };
            let parent = (2..path.len()).map(|end| &path[..end]).find(is_emptied);
            put(entry, parent.unwrap_or(path.as_slice()), Value::Null);
        }
    }
}

/// An invalid entry stays as it is, so that its error is reported.
fn put(target: &mut Value, path: &[String], value: Value) {
    let Some((name, rest)) = path.split_first() else {
        *target = value;
        return;
    };
    if target.is_null() {
        *target = json!({});
    }
    if let Some(members) = target.as_object_mut() {
        put(members.entry(name.as_str()).or_insert(Value::Null), rest, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The entry that removes what `before` has listed and `now` drops.
    fn removal(section: &Setting, before: Value, mut now: Value, stored: Value) -> Value {
        let mut paths = listed(section, &before);
        paths.retain(|path| stays(section, &now, &stored, path));
        remove(section, &mut now, &stored, &paths);
        now
    }

    #[test]
    fn only_the_dropped_properties_of_a_twin_are_removed() {
        let before =
            json!({ "desired": { "all": { "a": 1 }, "part": { "a": 1 }, "flat": { "a": 1 }, "gone": 1 } });
        let stored =
            json!({ "desired": { "all": { "a": 1 }, "part": { "a": 1, "b": 2 }, "flat": { "a": 1 } } });
        assert_eq!(
            removal(&DEVICES, before, json!({ "desired": { "flat": 5 } }), stored),
            json!({ "desired": { "all": null, "part": { "a": null }, "flat": 5 } })
        );
    }

    #[test]
    fn a_password_is_removed_unless_its_hash_replaces_it() {
        let after =
            |now| removal(&MQTT_CLIENTS, json!({ "password": "p" }), now, json!({ "passwordHash": "h" }));
        assert_eq!(
            after(json!({ "byAuthority": true })),
            json!({ "byAuthority": true, "byPassword": false })
        );
        assert_eq!(after(json!({ "passwordHash": "h" })), json!({ "passwordHash": "h" }));
    }

    #[test]
    fn the_named_keys_that_a_function_app_drops_are_removed() {
        let app = json!({ "keys": {
            "master": "m", "host": { "default": "d", "own": "o", "partner": "p" },
            "functions": { "order": { "default": "d", "shop": "s" } },
        } });
        let entry = removal(&FUNCTION_APPS, app.clone(), json!({ "keys": { "host": { "own": "o" } } }), app);
        assert_eq!(
            entry[REMOVED],
            json!([["keys", "functions", "order", "shop"], ["keys", "host", "partner"]])
        );
    }

    #[test]
    fn the_dropped_lists_of_signalr_are_emptied() {
        let section = fleetline_settings::hub_file::section("signalr").unwrap();
        let value = json!({ "connectionSecret": "s", "upstreams": [{ "UrlTemplate": "https://a.test" }], "endpoints": [] });
        assert_eq!(removal(section, value.clone(), Value::Null, value), json!({ "upstreams": [] }));
    }

    #[test]
    fn a_restriction_is_never_reset() {
        let section = fleetline_settings::hub_file::section("access").unwrap();
        let value =
            json!({ "ipRules": [{ "mask": "::1", "allow": true }], "tls13Only": true, "hostNames": ["a"] });
        assert!(!stays(section, &Value::Null, &value, &["ipRules".to_owned()]));
        assert_eq!(removal(section, value.clone(), Value::Null, value), json!({ "hostNames": [] }));
    }

    #[test]
    fn a_compatibility_switch_is_never_reset() {
        let section = fleetline_settings::hub_file::section("event-hubs").unwrap();
        let value = json!({ "partitionKeyHash": "azure", "amqpHeaders": true });
        assert_eq!(removal(section, value.clone(), Value::Null, value), json!({ "amqpHeaders": false }));
    }
}
