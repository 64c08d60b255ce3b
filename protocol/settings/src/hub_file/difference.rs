//! The form in which a section is exported, and the difference between two values of a section.
//!
//! Invariant: a difference contains no value that the section's declaration marks as secret.

use std::collections::BTreeSet;

use serde_json::Value;

use super::entries::split;
use super::report::{Change, ChangeAction, FieldChange};
use crate::Setting;
use crate::form::join;
use crate::schema::{Kind, Property, Schema};
use crate::trusted_ca;

/// A section's value without the fields that the hub sets, and without the defaults inside its entries.
pub fn exported(section: &Setting, value: &Value, with_secrets: bool) -> Value {
    let mut value = if with_secrets { value.clone() } else { section.without_keys(value) };
    shorten(&section.schema(), &mut value, true);
    value
}

/// The entries that differ between two values of a section.
pub fn difference(section: &Setting, old: &Value, new: &Value) -> Vec<Change> {
    let [old, old_public, new, new_public, short, short_public] = [
        old,
        &section.without_keys(old),
        new,
        &section.without_keys(new),
        &exported(section, new, true),
        &exported(section, new, false),
    ]
    .map(|value| split(section, value));
    let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let change = |name: &String| {
        let before = Side { whole: old.get(name), public: old_public.get(name) };
        let mut fields = Vec::new();
        let action = if !new.contains_key(name) {
            ChangeAction::Delete
        } else if before.whole.is_some() || name.is_empty() {
            compare("", before, Side { whole: new.get(name), public: new_public.get(name) }, &mut fields);
            ChangeAction::Update
        } else {
            compare("", before, Side { whole: short.get(name), public: short_public.get(name) }, &mut fields);
            ChangeAction::Create
        };
        Change { section: section.documented_name().to_owned(), name: name.clone(), action, fields }
    };
    names.into_iter().filter(|name| old.get(*name) != new.get(*name)).map(change).collect()
}

impl Change {
    /// The change for the audit log. Each line starts with its path, so that it can be found alone. Without `shows_values`, only
    /// booleans and a device's status are shown.
    pub fn audit_lines(&self, shows_values: bool) -> Vec<String> {
        let within =
            |path: &str, name: &str| if name.is_empty() { path.to_owned() } else { join(path, name) };
        let path = within(&self.section, &self.name);
        let mut lines = match self.action {
            ChangeAction::Create => vec![format!("{path} is created")],
            ChangeAction::Update => Vec::new(),
            ChangeAction::Delete => vec![format!("{path} is deleted")],
        };
        for FieldChange { place, old, new, secret } in &self.fields {
            let is_plain = place == "status" || old.iter().chain(new).all(Value::is_boolean);
            let path = within(&path, place);
            let [old, new] = [old, new].map(|side| side.as_ref().map(|value| for_auditor(&path, value)));
            let values = match (&old, &new) {
                _ if *secret || is_free_text(place) || !(shows_values || is_plain) || old == new => {
                    "changed".to_owned()
                }
                (Some(old), Some(new)) => format!("{} -> {}", shortened(old), shortened(new)),
                (Some(old), None) => format!("{} -> removed", shortened(old)),
                (None, new) => shortened(new.as_ref().unwrap_or(&Value::Null)),
            };
            lines.push(format!("{path}: {values}"));
        }
        lines
    }
}

fn is_within(path: &str, names: &[&str]) -> bool {
    path.split('.').any(|part| names.contains(&part))
}

/// Whether users put API keys there: the headers, the fields and the templates of a request.
fn is_free_text(path: &str) -> bool {
    is_within(path, &["headers", "fields", "urlSuffix", "body"])
}

/// The value at `path` without its free text, and without the end of a URL after its host.
fn for_auditor(path: &str, value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(|item| for_auditor(path, item)).collect(),
        Value::Object(members) => members
            .iter()
            .map(|(name, member)| (name.clone(), for_auditor(&join(path, name), member)))
            .collect(),
        Value::String(_) if is_free_text(path) => "…".into(),
        Value::String(text) if !is_within(path, &["issuer", "audiences"]) => match text.split_once("://") {
            Some((scheme, rest)) => {
                let authority = rest.split(['/', '?', '#', ' ']).next().unwrap_or_default();
                let host = authority.rsplit('@').next().unwrap_or_default();
                format!("{scheme}://{host}{}", if host == rest { "" } else { "/…" }).into()
            }
            None => value.clone(),
        },
        _ => value.clone(),
    }
}

/// A value's JSON, cut so that a long old value doesn't displace the new value.
fn shortened(value: &Value) -> String {
    const BYTES_MAX: usize = 1500;
    let text = value.to_string();
    if text.len() <= BYTES_MAX {
        text
    } else {
        format!("{}…", &text[..text.floor_char_boundary(BYTES_MAX)])
    }
}

/// A value with and without its secrets.
#[derive(Clone, Copy)]
struct Side<'a> {
    whole: Option<&'a Value>,
    public: Option<&'a Value>,
}

impl Side<'_> {
    fn member(self, name: &str) -> Self {
        Side {
            whole: self.whole.and_then(|value| value.get(name)),
            public: self.public.and_then(|value| value.get(name)),
        }
    }
}

fn compare(place: &str, old: Side<'_>, new: Side<'_>, out: &mut Vec<FieldChange>) {
    if old.whole == new.whole {
        return;
    }
    let present = || old.whole.into_iter().chain(new.whole);
    if present().all(Value::is_object) {
        let names: BTreeSet<&String> =
            present().filter_map(Value::as_object).flat_map(|map| map.keys()).collect();
        for name in names {
            compare(&join(place, name), old.member(name), new.member(name), out);
        }
        return;
    }
    // A removal shows no secret, and must not look like a new value.
    let secret = new.whole.is_some() && (old.whole != old.public || new.whole != new.public);
    let [old, new] = [old, new].map(|side| side.public.filter(|_| !secret).map(readable));
    out.push(FieldChange { place: place.to_owned(), old, new, secret });
}

/// The value, or a summary if it consists of certificates or revocation lists.
fn readable(value: &Value) -> Value {
    value.as_str().and_then(trusted_ca::summary).map_or_else(|| value.clone(), Value::from)
}

/// An omitted top-level field would keep its value instead of getting its default, so it stays.
fn shorten(schema: &Schema, value: &mut Value, is_top: bool) {
    match (schema.kind, value) {
        (Kind::List { item, .. }, Value::Array(items)) => {
            items.iter_mut().for_each(|value| shorten(item, value, false));
        }
        (Kind::Map { item, .. }, Value::Object(entries)) => {
            entries.values_mut().for_each(|value| shorten(item, value, false));
        }
        (Kind::Object { properties, defaults }, Value::Object(fields)) => {
            let defaults = defaults();
            for Property { field, schema } in properties {
                let Some(value) = fields.get_mut(field.name) else { continue };
                let is_default = !is_top && !schema.is_required && defaults.get(field.name) == Some(&*value);
                if is_default || schema.is_read_only {
                    fields.remove(field.name);
                } else {
                    shorten(schema, value, false);
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::definitions::routing::ROUTING;

    #[test]
    fn a_certificate_is_shown_by_its_subject_and_expiry() {
        let authorities = json!({ "plant": { "pem": include_str!("../../tests/authority.pem") } });
        let changes = difference(crate::find("authorities").unwrap(), &json!({}), &authorities);
        let line = changes[0].audit_lines(true).concat();
        assert!(line.contains("CN=") && line.contains("expires 2") && !line.contains("BEGIN"), "{line}");
    }

    #[test]
    fn the_audit_log_gets_no_free_text_that_can_hold_a_key() {
        let routing = |key: &str| {
            let headers = json!({ "X-Api-Key": key });
            let hook = json!({ "kind": "webhook", "url": "https://a/", "urlSuffix": format!("?k={key}"), "headers": headers,
                "body": format!("{{\"routing_key\": \"{key}\"}}") });
            json!({ "endpoints": { "hook": hook } })
        };
        for (old, new) in
            [(json!({}), routing("KEY1")), (routing("KEY1"), routing("KEY2")), (routing("KEY2"), json!({}))]
        {
            let changes = difference(&ROUTING.untyped(), &old, &new);
            let lines = changes.iter().flat_map(|change| change.audit_lines(true)).collect::<String>();
            assert!(lines.contains("endpoints") && !lines.contains("KEY"), "{lines}");
        }
        let urls = json!(["https://user:KEY@host:1/KEY", "https://host?KEY", "https://host", "plant-*"]);
        assert_eq!(
            for_auditor("a", &urls),
            json!(["https://host:1/…", "https://host/…", "https://host", "plant-*"])
        );
    }
}
