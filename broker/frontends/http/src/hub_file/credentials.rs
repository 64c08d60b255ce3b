//! The keys and thumbprints that stay valid if a file omits them, and the error for a short key.
//!
//! `leftovers` names them, but never removes them. A generated replacement would lock out everybody who uses the entry.

use fleetline_iothub::sas::KEY_BYTES_MIN;
use fleetline_runtime::ownership::listings::Paths;
use fleetline_settings::definitions::policies::POLICIES;
use fleetline_settings::hub_file::enrollments::{ENROLLMENT_GROUPS, ENROLLMENTS};
use fleetline_settings::hub_file::registry::{DEVICES, MODULES};
use fleetline_settings::{Problem, Setting};
use serde_json::Value;

use super::identities::{KEYS, THUMBPRINTS};

/// The error for a new key that is too short.
pub(super) fn short_key_problem(place: &str) -> Problem {
    let text = format!(
        "a new key must have at least {KEY_BYTES_MIN} bytes: generate one with `openssl rand -base64 32`, or accept it with \
         `fleetline apply --allow-short-keys`, the node option apply_allow_short_keys or the request's field allowShortKeys"
    );
    Problem::new(place, text)
}

fn is_identity(section: &Setting) -> bool {
    [DEVICES.name, MODULES.name].contains(&section.name)
}

fn is_enrollment(section: &Setting) -> bool {
    [ENROLLMENTS.name, ENROLLMENT_GROUPS.name].contains(&section.name)
}

/// The credentials that an entry has.
pub(super) fn listed(section: &Setting, entry: &Value) -> Paths {
    let parents: &[&str] = if is_enrollment(section) {
        &["attestation", "symmetricKey"]
    } else if is_identity(section) || section.name == POLICIES.name {
        &[]
    } else {
        return Paths::new();
    };
    let holder = parents.iter().fold(entry, |value, name| &value[*name]);
    let fields = KEYS.into_iter().chain(THUMBPRINTS).filter(|field| holder[*field].is_string());
    fields.map(|field| parents.iter().copied().chain([field]).map(str::to_owned).collect()).collect()
}

/// Whether the stored credential at `path` is still valid after the file's entry is applied.
pub(super) fn stays(section: &Setting, entry: &Value, path: &[String]) -> bool {
    let given = listed(section, entry);
    if given.contains(path) {
        return false;
    }
    if is_enrollment(section) {
        return entry["attestation"]["type"] == "symmetricKey";
    }
    let is_key = |path: &[String]| path.iter().any(|name| KEYS.contains(&name.as_str()));
    match entry["authentication"].as_str() {
        Some(kind) => kind == "sas" && is_key(path),
        None => given.iter().all(|other| is_key(other) && is_key(path)),
    }
}

/// Whether the entry omits its keys in the way that an export without secrets does.
pub(super) fn is_like_export(section: &Setting, entry: &Value) -> bool {
    listed(section, entry).is_empty() && (!is_identity(section) || entry["authentication"].is_string())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_dropped_credential_stays_unless_the_entry_replaces_it() {
        let group = |keys: Value| json!({ "attestation": { "type": "symmetricKey", "symmetricKey": keys } });
        let (key, thumbprint) = (json!({ "primaryKey": "a" }), json!({ "primaryThumbprint": "a" }));
        let both = group(json!({ "primaryKey": "a", "secondaryKey": "b" }));
        for (section, before, now, expected) in [
            (&ENROLLMENT_GROUPS, &both, group(key.clone()), "attestation.symmetricKey.secondaryKey"),
            (&ENROLLMENTS, &both, json!({ "attestation": { "type": "x509" } }), ""),
            (&MODULES, &key, json!({ "secondaryKey": "b" }), "primaryKey"),
            (&DEVICES, &key, thumbprint.clone(), ""),
            (&DEVICES, &key, json!({ "authentication": "certificateAuthority" }), ""),
            (&DEVICES, &thumbprint, Value::Null, "primaryThumbprint"),
            (&DEVICES, &thumbprint, json!({ "secondaryThumbprint": "b" }), ""),
            (&DEVICES, &thumbprint, json!({ "authentication": "sas" }), ""),
        ] {
            let kept = listed(section, before).into_iter().filter(|path| stays(section, &now, path));
            assert_eq!(kept.flatten().collect::<Vec<_>>().join("."), expected, "{now}");
        }
    }
}
