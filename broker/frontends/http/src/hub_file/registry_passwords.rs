//! Treats the container registry passwords of IoT Edge manifests as secrets.
//!
//! `fleetline_hub::twin_secrets` recognizes them, and removes them from an export.

use fleetline_hub::twin_secrets::is_registry_field;
use fleetline_settings::Problem;
use fleetline_settings::hub_file::Change;
use serde_json::{Map, Value, json};

const PASSWORD: &str = "password";

/// Copies the stored passwords to the registries that an entry lists without a password.
pub(super) fn keep(entry: &mut Value, stored: &Value) {
    for (path, password) in find(stored, PASSWORD) {
        if let Some((members, name)) = parent(entry, &path) {
            members.entry(name).or_insert(password);
        }
    }
}

/// Removes the values of the changed fields that contain a password.
pub(super) fn hide(change: &mut Change) {
    for field in &mut change.fields {
        let place = field.place.as_str();
        let has_password = |value: &Value| !find(&json!({ place: value }), PASSWORD).is_empty();
        if field.old.iter().chain(&field.new).any(has_password) {
            (field.old, field.new, field.secret) = (None, None, true);
        }
    }
}

/// A problem for each registry that has a user name but no password.
pub(super) fn missing(entry: &Value) -> Vec<Problem> {
    let registries = |field: &str| -> Vec<String> {
        let paths = find(entry, field).into_iter().map(|(path, _)| path.join("."));
        paths.filter_map(|path| Some(path.rsplit_once('.')?.0.to_owned())).collect()
    };
    let complete = registries(PASSWORD);
    let incomplete = registries("username").into_iter().filter(|place| !complete.contains(place));
    incomplete
        .map(|place| Problem::new(&place, "the registry has no password: add it, or export with --secrets"))
        .collect()
}

/// The paths and values of a field of all registries.
fn find(entry: &Value, field: &str) -> Vec<(Vec<String>, Value)> {
    let mut found = Vec::new();
    collect(entry, field, &mut Vec::new(), &mut found);
    found
}

fn collect<'a>(
    value: &'a Value,
    field: &str,
    path: &mut Vec<&'a str>,
    found: &mut Vec<(Vec<String>, Value)>,
) {
    if let Value::Object(members) = value {
        for (name, member) in members {
            path.push(name);
            collect(member, field, path, found);
            path.pop();
        }
        return;
    }
    if !value.is_null() && is_registry_field(path, field) {
        found.push((path.iter().copied().map(str::to_owned).collect(), value.clone()));
    }
}

/// The object that holds the last name of a path, and that name.
fn parent<'a>(entry: &'a mut Value, path: &'a [String]) -> Option<(&'a mut Map<String, Value>, &'a str)> {
    let (last, above) = path.split_last()?;
    let object = above.iter().try_fold(entry, |value, name| value.get_mut(name))?;
    Some((object.as_object_mut()?, last.as_str()))
}
