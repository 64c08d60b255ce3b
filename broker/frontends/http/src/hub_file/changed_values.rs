//! Builds the entry that a start writes: the hub's own entry, with the values that the file has changed.
//!
//! Invariant: a value that the file hasn't changed keeps the hub's state, unless a changed value can't be written without it.

use std::collections::BTreeSet;

use fleetline_settings::Setting;
use fleetline_settings::hub_file::apps::{FUNCTION_APPS, WORKFLOW_APPS};
use fleetline_settings::hub_file::messaging::MQTT_CLIENTS;
use fleetline_settings::hub_file::registry::{DEVICES, MODULES};
use serde_json::{Map, Value, json};

use super::digests::{Changes, SOURCE, below};
use super::identities::{KEYS, THUMBPRINTS};

const AUTHENTICATION: &str = "authentication";
/// The fields that together make a new version of a workflow app.
const DEPLOYMENT: [&str; 3] = [SOURCE, "parameters", "settings"];

/// `stored` is the entry as an export with secrets has it, and `given` is the file's entry.
pub(super) fn merge(section: &Setting, mut stored: Value, given: &Value, changes: &Changes<'_>) -> Value {
    let is_identity = [DEVICES.name, MODULES.name].contains(&section.name);
    // These fields keep their values if they are omitted, and their stored values could contradict a changed value.
    let kept: &[&str] = match section.name {
        _ if is_identity => &["tags", "desired"],
        name if name == MQTT_CLIENTS.name => &["passwordHash", "byPassword"],
        name if name == FUNCTION_APPS.name => &["disabled", "keys"],
        name if name == WORKFLOW_APPS.name => &["workflows", "keys"],
        _ => &[],
    };
    if let Some(fields) = stored.as_object_mut() {
        fields.retain(|name, _| !kept.contains(&name.as_str()));
    }
    write_changes(&mut stored, given, &[], changes);
    if let (Some(fields), Some(given)) = (stored.as_object_mut(), given.as_object()) {
        if is_identity {
            follow_authentication(fields, given, changes);
        } else if section.name == WORKFLOW_APPS.name {
            complete_deployment(fields, given, changes);
        }
        // The migration of an earlier file adds these.
        let added = given.iter().filter(|(name, _)| name.starts_with('$'));
        fields.extend(added.map(|(name, value)| (name.clone(), value.clone())));
    }
    stored
}

/// Brings the changes at and below `path` from `given` into `target`.
fn write_changes(target: &mut Value, given: &Value, path: &[String], changes: &Changes<'_>) {
    let members = given.as_object().filter(|_| changes.has_members(path));
    let Some(members) = members.filter(|_| !changes_kind(target, given, path, changes)) else {
        given.clone_into(target);
        return;
    };
    if !target.is_object() {
        *target = json!({});
    }
    let Some(fields) = target.as_object_mut() else { return };
    let names: BTreeSet<String> = members.keys().chain(fields.keys()).cloned().collect();
    for name in names {
        let path = below(path, &name);
        match members.get(&name) {
            _ if !changes.at(&path) => {}
            Some(member) => write_changes(fields.entry(name).or_insert(Value::Null), member, &path, changes),
            None => drop(fields.remove(&name)),
        }
    }
}

/// Whether the file gives an endpoint, a connection or an attestation another kind, which has other fields.
fn changes_kind(target: &Value, given: &Value, path: &[String], changes: &Changes<'_>) -> bool {
    let has_free_names =
        path.iter().any(|name| ["attributes", "settings", "labels"].contains(&name.as_str()));
    let differs = |name: &&str| {
        target.get(*name).is_some_and(|old| *old != given[*name]) && changes.at(&below(path, name))
    };
    !has_free_names && ["kind", "type"].iter().any(differs)
}

/// A changed credential decides the kind of authentication. The credentials of another kind then go.
fn follow_authentication(fields: &mut Map<String, Value>, given: &Map<String, Value>, changes: &Changes<'_>) {
    let is_new = |name: &&str| given.contains_key(*name) && changes.of_field(name);
    let kind = if is_new(&AUTHENTICATION) {
        given[AUTHENTICATION].clone()
    } else if THUMBPRINTS.iter().any(is_new) {
        "selfSigned".into()
    } else if KEYS.iter().any(is_new) {
        "sas".into()
    } else {
        return;
    };
    for (names, used_by) in [(KEYS, "sas"), (THUMBPRINTS, "selfSigned")] {
        fields.retain(|name, _| kind == used_by || !names.contains(&name.as_str()) || is_new(&name.as_str()));
    }
    fields.insert(AUTHENTICATION.to_owned(), kind);
}

/// A new version of a workflow app needs the file's source with all its parameters and settings.
fn complete_deployment(fields: &mut Map<String, Value>, given: &Map<String, Value>, changes: &Changes<'_>) {
    let settings = fields.remove("settings");
    fields.retain(|name, _| !DEPLOYMENT.contains(&name.as_str()));
    if !DEPLOYMENT.iter().any(|name| changes.of_field(name)) {
        return;
    }
    let parts = given.iter().filter(|(name, _)| DEPLOYMENT.contains(&name.as_str()));
    fields.extend(parts.map(|(name, value)| (name.clone(), value.clone())));
    if let (Some(Value::Object(all)), Some(Value::Object(merged))) = (fields.get_mut("settings"), settings) {
        all.extend(merged);
    }
}

#[cfg(test)]
mod tests {
    use fleetline_settings::hub_file::enrollments::ENROLLMENT_GROUPS;

    use super::super::digests::Fingerprint;
    use super::*;

    fn merged(section: &Setting, before: &Value, now: &Value, stored: Value) -> Value {
        let (earlier, fingerprint) = (Fingerprint::of(before, "s").to_stored(), Fingerprint::of(now, "s"));
        merge(section, stored, now, &Changes::Since(&fingerprint, vec![&earlier]))
    }

    #[test]
    fn a_client_keeps_its_new_password_and_its_added_deny_rule() {
        let before = json!({ "password": "old", "publish": ["a"], "subscribe": ["b"] });
        let stored =
            json!({ "passwordHash": "h", "publish": ["a"], "subscribe": ["b"], "denyPublish": ["a/x"] });
        let now = json!({ "password": "old", "publish": ["a", "c"] });
        assert_eq!(
            merged(&MQTT_CLIENTS, &before, &now, stored.clone()),
            json!({ "publish": ["a", "c"], "denyPublish": ["a/x"] })
        );
        let entry = merged(&MQTT_CLIENTS, &before, &json!({ "password": "new" }), stored);
        assert_eq!(entry, json!({ "password": "new", "denyPublish": ["a/x"] }));
    }

    #[test]
    fn another_kind_of_attestation_replaces_the_stored_attestation() {
        let group = |keys: Value| json!({ "attestation": { "type": "symmetricKey", "symmetricKey": keys } });
        let (before, stored) = (group(json!({ "primaryKey": "a" })), group(json!({ "primaryKey": "b" })));
        let now = json!({ "attestation": { "type": "x509", "x509": {} } });
        assert_eq!(merged(&ENROLLMENT_GROUPS, &before, &now, stored.clone()), now);
        let now = group(json!({ "primaryKey": "a", "secondaryKey": "c" }));
        let expected = group(json!({ "primaryKey": "b", "secondaryKey": "c" }));
        assert_eq!(merged(&ENROLLMENT_GROUPS, &before, &now, stored), expected);
    }

    #[test]
    fn new_code_of_an_app_keeps_its_replaced_keys_and_settings() {
        let app = |source: &str, secret: &str| json!({ "source": { "sha256": source }, "settings": { "TOKEN": secret }, "keys": { "master": secret } });
        for section in [&FUNCTION_APPS, &WORKFLOW_APPS] {
            assert_eq!(
                merged(section, &app("1", "old"), &app("2", "old"), app("1", "new")),
                json!({ "source": { "sha256": "2" }, "settings": { "TOKEN": "new" } })
            );
        }
    }
}
