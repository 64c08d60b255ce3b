//! Removes the secrets from a setting for display, and restores them when the setting is written back without them.

use serde_json::{Map, Value};

use crate::form::join;
use crate::schema::{Kind, Property, Schema};

impl Schema {
    pub(crate) fn is_secret(&self) -> bool {
        self.is_concealed || matches!(self.kind, Kind::Secret { .. })
    }

    /// Whether this is an object that is invalid without a secret.
    pub(crate) fn requires_secret(&self) -> bool {
        let Kind::Object { properties, .. } = self.kind else { return false };
        let mut required =
            properties.iter().map(|property| property.schema).filter(|schema| schema.is_required);
        required.any(|schema| schema.is_secret() || schema.requires_secret())
    }

    pub(crate) fn remove_secrets(&self, value: &mut Value) {
        let Value::Object(given) = value else { return };
        match self.kind {
            Kind::Object { properties, .. } => {
                for Property { field, schema } in properties {
                    let Some(value) = given.get_mut(field.name) else { continue };
                    schema.remove_secrets(value);
                    let had_only_secrets =
                        schema.requires_secret() && value.as_object().is_some_and(Map::is_empty);
                    if schema.is_secret() || had_only_secrets {
                        given.remove(field.name);
                    }
                }
            }
            Kind::Map { item, .. } => given.values_mut().for_each(|value| item.remove_secrets(value)),
            _ => {}
        }
    }

    /// Copies omitted secrets from `stored`. A required secret that isn't stored comes from `generate`, which gets its path.
    pub(crate) fn restore_secrets(
        &self,
        value: &mut Value,
        stored: &Value,
        path: &str,
        generate: &mut dyn FnMut(String) -> String,
    ) {
        let Value::Object(given) = value else { return };
        match self.kind {
            Kind::Object { properties, .. } => {
                for Property { field, schema } in properties {
                    let path = join(path, field.name);
                    let stored = &stored[field.name];
                    let missing = match (given.contains_key(field.name), schema.kind) {
                        (false, Kind::Secret { .. }) if stored.is_string() => Some(stored.clone()),
                        (false, Kind::Secret { .. }) if schema.is_required => {
                            Some(generate(path.clone()).into())
                        }
                        (false, _) if schema.is_required && schema.requires_secret() => {
                            Some(Map::new().into())
                        }
                        _ => None,
                    };
                    given.extend(missing.map(|value| (field.name.to_owned(), value)));
                    if let Some(value) = given.get_mut(field.name) {
                        schema.restore_secrets(value, stored, &path, generate);
                    }
                }
            }
            Kind::Map { item, .. } => {
                for (name, value) in given {
                    item.restore_secrets(value, &stored[name.as_str()], &join(path, name), generate);
                }
            }
            _ => {}
        }
    }
}
