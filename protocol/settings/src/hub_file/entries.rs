//! Divides a section into entries, which a hub file creates, replaces and prunes one by one.
//!
//! An entry is a member of a map or of a keyed list, which is either the section itself or one of its top-level fields. Its name
//! is its path, such as `reader` or `routes.hot`. The other fields together form the entry with the empty name.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use crate::Setting;
use crate::form::join;
use crate::schema::{Kind, Schema};

/// The entries of a section's value by name.
pub fn split(section: &Setting, value: &Value) -> BTreeMap<String, Value> {
    let schema = section.schema();
    if let Some(entries) = schema.entries(value, "") {
        return entries;
    }
    let mut entries = BTreeMap::new();
    let mut plain = Map::new();
    for (name, value) in value.as_object().into_iter().flatten() {
        match schema.property(name).and_then(|field| field.entries(value, name)) {
            Some(found) => entries.extend(found),
            None => drop(plain.insert(name.clone(), value.clone())),
        }
    }
    entries.extend((!plain.is_empty()).then(|| (String::new(), plain.into())));
    entries
}

/// Replaces the named entries of a section's value. `None` removes an entry.
pub fn replace_entries(section: &Setting, value: &mut Value, replacements: &BTreeMap<String, Option<Value>>) {
    let schema = section.schema();
    if schema.replace_entries(value, "", replacements) {
        return;
    }
    let Some(fields) = value.as_object_mut() else { return };
    let plain = replacements.get("");
    fields.retain(|name, value| {
        schema.property(name).is_some_and(|field| field.replace_entries(value, name, replacements))
            || plain.is_none()
    });
    if let Some(Some(Value::Object(plain))) = plain {
        fields.extend(plain.clone());
    }
}

/// `current` with the entries and plain fields of `given`, and without the entries in `removed`.
///
/// The given items of a list come first, so that the index in a validation error is the index in the file.
pub fn merge(section: &Setting, current: &Value, given: &Value, removed: &BTreeSet<String>) -> Value {
    let schema = section.schema();
    if !matches!(schema.kind, Kind::Object { .. }) || !(given.is_object() || given.is_null()) {
        return schema.merged(current, given, "", removed);
    }
    let mut fields = given.as_object().cloned().unwrap_or_default();
    for (name, value) in current.as_object().into_iter().flatten() {
        let field = schema.property(name).unwrap_or(Schema::JSON);
        fields.insert(name.clone(), field.merged(value, &given[name], name, removed));
    }
    fields.into()
}

/// Fields that keep their values if a file omits them. Their defaults would enable a route again, or let SignalR clients
/// bypass their app server. `restrictions` keeps the fields that restrict access.
const KEPT_FIELDS: [&str; 2] = ["isEnabled", "mode"];

/// `given`, with the [`KEPT_FIELDS`] of `current` that it omits.
fn with_kept_fields(given: &Value, current: Option<&Value>) -> Value {
    let mut value = given.clone();
    for field in KEPT_FIELDS {
        if let Some(fields) = value.as_object_mut()
            && let Some(kept) = current.and_then(|current| current.get(field))
        {
            fields.entry(field).or_insert_with(|| kept.clone());
        }
    }
    value
}

/// The remainder of a pruned member of a map. A SignalR hub stays in default mode, which its app server has set.
fn after_pruning(member: &Value) -> Option<Value> {
    (member["mode"] == "default").then(|| json!({ "mode": "default" }))
}

impl Schema {
    fn property(&self, name: &str) -> Option<Schema> {
        let Kind::Object { properties, .. } = self.kind else { return None };
        properties.iter().find(|property| property.field.has_name(name)).map(|property| property.schema)
    }

    fn item_name(&self, item: &Value, path: &str) -> String {
        let key = item.get(self.key.unwrap_or_default()).unwrap_or(item);
        join(path, key.as_str().unwrap_or_default())
    }

    /// `None` if this is neither a map nor a keyed list.
    fn entries(&self, value: &Value, path: &str) -> Option<BTreeMap<String, Value>> {
        if matches!(self.kind, Kind::Map { .. }) {
            let members = value.as_object().into_iter().flatten();
            return Some(members.map(|(name, value)| (join(path, name), value.clone())).collect());
        }
        self.key?;
        let mut groups: BTreeMap<String, Vec<Value>> = BTreeMap::new();
        for item in value.as_array().into_iter().flatten() {
            groups.entry(self.item_name(item, path)).or_default().push(item.clone());
        }
        let entry = |mut items: Vec<Value>| if items.len() == 1 { items.remove(0) } else { items.into() };
        Some(groups.into_iter().map(|(name, items)| (name, entry(items))).collect())
    }

    /// Returns whether this is a map or a keyed list.
    fn replace_entries(
        &self,
        value: &mut Value,
        path: &str,
        replacements: &BTreeMap<String, Option<Value>>,
    ) -> bool {
        let Some(entries) = self.entries(value, path) else { return false };
        let replaced =
            |name: &str, entry: &Value| replacements.get(name).cloned().unwrap_or(Some(entry.clone()));
        match value {
            Value::Object(members) => {
                let member = |(name, entry): (&String, &Value)| {
                    Some((name.clone(), replaced(&join(path, name), entry)?))
                };
                *members = members.iter().filter_map(member).collect();
            }
            Value::Array(items) => {
                let mut seen = BTreeSet::new();
                let names = items.iter().map(|item| self.item_name(item, path));
                let names: Vec<String> = names.filter(|name| seen.insert(name.clone())).collect();
                items.clear();
                for entry in names.iter().filter_map(|name| replaced(name, entries.get(name)?)) {
                    match entry {
                        Value::Array(group) => items.extend(group),
                        item => items.push(item),
                    }
                }
            }
            _ => {}
        }
        true
    }

    fn merged(&self, current: &Value, given: &Value, path: &str, removed: &BTreeSet<String>) -> Value {
        match (self.kind, current, given) {
            (Kind::Map { .. }, Value::Object(current), Value::Object(_) | Value::Null) => {
                let mut members = Map::new();
                for (name, member) in current {
                    let is_pruned = removed.contains(&join(path, name));
                    let rest = if is_pruned { after_pruning(member) } else { Some(member.clone()) };
                    members.extend(rest.map(|rest| (name.clone(), rest)));
                }
                for (name, value) in given.as_object().into_iter().flatten() {
                    members.insert(name.clone(), with_kept_fields(value, current.get(name)));
                }
                members.into()
            }
            (_, Value::Array(current), Value::Array(_) | Value::Null) if self.key.is_some() => {
                let named = self.entries(given, path).unwrap_or_default();
                let stays = |item: &&Value| {
                    let name = self.item_name(item, path);
                    !named.contains_key(&name) && !removed.contains(&name)
                };
                let old: BTreeMap<String, &Value> =
                    current.iter().map(|item| (self.item_name(item, path), item)).collect();
                let new =
                    |item: &Value| with_kept_fields(item, old.get(&self.item_name(item, path)).copied());
                let items = given.as_array().into_iter().flatten().map(new);
                items.chain(current.iter().filter(stays).cloned()).collect()
            }
            (_, _, Value::Null) => current.clone(),
            _ => with_kept_fields(given, Some(current)),
        }
    }
}
