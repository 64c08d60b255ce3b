//! Decides which unknown fields of a line the import may ignore. `parse` calls it.
//!
//! Azure IoT Hub ignores unknown fields, and its tools add some. But a misspelled or misplaced field is refused, and so is a field that
//! resembles a credential or a status. No message contains a value.

use std::collections::BTreeMap;

use fleetline_hub::devices::identities::InvalidField;
use fleetline_iothub::access_fields::{is_same_name, name_suggests_access, value_suggests_access};
use fleetline_query::shown;
use serde_json::Value;
use serde_json::value::RawValue;

/// The paths of the fields that have a meaning.
const KNOWN: [&str; 27] = [
    "id",
    "moduleId",
    "eTag",
    "etag",
    "importMode",
    "status",
    "statusReason",
    "authentication",
    "authentication.type",
    "authentication.symmetricKey",
    "authentication.symmetricKey.primaryKey",
    "authentication.symmetricKey.secondaryKey",
    "authentication.x509Thumbprint",
    "authentication.x509Thumbprint.primaryThumbprint",
    "authentication.x509Thumbprint.secondaryThumbprint",
    "twinETag",
    "twinEtag",
    "tags",
    "properties",
    "properties.desired",
    "properties.reported",
    "capabilities",
    "capabilities.iotEdge",
    "deviceScope",
    "parentScopes",
    "modelId",
    "managedBy",
];

type Fields<'a> = BTreeMap<String, &'a RawValue>;

/// The paths of a line's unknown fields.
///
/// # Errors
/// The first unknown field that must not be ignored.
pub(super) fn ignorable(fields: &Fields<'_>) -> Result<Vec<String>, InvalidField> {
    let mut found = Vec::new();
    visit("", fields, &mut found)?;
    Ok(found)
}

fn visit(parent: &'static str, fields: &Fields<'_>, found: &mut Vec<String>) -> Result<(), InvalidField> {
    for (name, raw) in fields {
        let path = if parent.is_empty() { name.clone() } else { format!("{parent}.{name}") };
        if let Some(known) = KNOWN.into_iter().find(|known| *known == path && !name.contains('.')) {
            let is_parent =
                |other: &&str| other.strip_prefix(known).is_some_and(|rest| rest.starts_with('.'));
            if KNOWN.iter().any(is_parent)
                && let Ok(members) = serde_json::from_str::<Fields<'_>>(raw.get())
            {
                visit(known, &members, found)?;
            }
            continue;
        }
        // A value that is nested too deeply to be parsed is not empty.
        let value = serde_json::from_str(raw.get()).unwrap_or(Value::Bool(true));
        if !is_empty(&value)
            && let Some(remedy) = remedy(parent, name, &value)
        {
            let text = format!("the field \"{}\" is unknown: {remedy}, or remove it", shown(&path));
            return Err(InvalidField::new(parent.split('.').next().unwrap_or_default(), text));
        }
        found.push(path);
    }
    Ok(())
}

/// What to write instead of an unknown field. `None` if the field can be ignored.
fn remedy(parent: &str, name: &str, value: &Value) -> Option<String> {
    let is_meant = |known: &&str| {
        let last = known.rsplit('.').next().unwrap_or_default();
        // A line's own `type` is more likely a kind of device.
        is_same_name(known, name) || (is_same_name(last, name) && (last != "type" || !parent.is_empty()))
    };
    if let Some(known) = KNOWN.into_iter().find(is_meant) {
        Some(format!("write it as {}", nested(known)))
    } else if parent == "properties" {
        Some(format!("put it into {}", nested("properties.desired")))
    } else if name.starts_with("tags.") || name.starts_with("properties.") {
        Some("write nested objects instead of a name with dots".to_owned())
    } else if parent.starts_with("authentication") || suggests_access(name, value) {
        Some(format!(
            "write a key as {}, a thumbprint as {} and a status as {}",
            nested("authentication.symmetricKey.primaryKey"),
            nested("authentication.x509Thumbprint.primaryThumbprint"),
            nested("status")
        ))
    } else {
        None
    }
}

/// A path as JSON, such as `{"a":{"b":…}}`.
fn nested(path: &str) -> String {
    path.rsplit('.').fold("…".to_owned(), |inner, name| format!("{{\"{name}\":{inner}}}"))
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.iter().all(is_empty),
        Value::Object(members) => members.values().all(is_empty),
        Value::Bool(_) | Value::Number(_) => false,
    }
}

fn suggests_access(name: &str, value: &Value) -> bool {
    name_suggests_access(name)
        || match value {
            Value::String(text) => value_suggests_access(text),
            Value::Array(items) => items.iter().any(|item| suggests_access("", item)),
            Value::Object(members) => members.iter().any(|(name, member)| suggests_access(name, member)),
            _ => false,
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(line: &str) -> Result<Vec<String>, String> {
        ignorable(&serde_json::from_str(line).unwrap()).map_err(|invalid| invalid.text)
    }

    #[test]
    fn a_misspelled_or_misplaced_field_is_refused_with_its_remedy() {
        let key = r#"{"authentication":{"symmetricKey":{"primaryKey":…}}}"#;
        for (line, field, remedy) in [
            (r#"{"authentication":{"primaryKey":"hunter2"}}"#, "authentication.primaryKey", key),
            (r#"{"authentication":{"symmetricKey":{"PrimaryKey":"hunter2"}}}"#, "PrimaryKey", key),
            (r#"{"authentication":{"symmetricKey":{"first":"hunter2"}}}"#, "first", key),
            (r#"{"authentication.symmetricKey.primaryKey":"hunter2"}"#, "primaryKey", key),
            (r#"{"login":{"psk":"hunter2"}}"#, "login", key),
            (r#"{"Status":"disabled"}"#, "Status", r#"write it as {"status":…}"#),
            (r#"{"stauts":"disabled"}"#, "stauts", r#"{"status":…}"#),
            (r#"{"enabled":false}"#, "enabled", r#"{"status":…}"#),
            (
                r#"{"properties":{"Desired":{"a":1}}}"#,
                "properties.Desired",
                r#"{"properties":{"desired":…}}"#,
            ),
            (r#"{"desired":{"a":1}}"#, "desired", r#"{"properties":{"desired":…}}"#),
            (r#"{"tags.site":"b"}"#, "tags.site", "nested objects"),
        ] {
            let error = checked(line).unwrap_err();
            assert!(error.contains(&format!("{field}\" is unknown")) && error.contains(remedy), "{error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn other_fields_are_ignored() {
        let line = r#"{"id":"d","type":"pump","connectionState":"Connected","statusUpdatedTime":"2027-01-01",
            "x509Thumbprint":{"primaryThumbprint":null},"capabilities":{"more":1},"tags":{"key":"a"}}"#;
        let expected =
            ["capabilities.more", "connectionState", "statusUpdatedTime", "type", "x509Thumbprint"];
        assert_eq!(checked(line).unwrap(), expected);
    }
}
