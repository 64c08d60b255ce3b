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
        let given = match (self.kind, value) {
            (_, Value::Object(given)) => given,
            (_, Value::String(text)) => {
                if let Some(redact) = self.redact {
                    *text = redact(text);
                }
                return;
            }
            (Kind::List { item, .. }, Value::Array(items)) => {
                return items.iter_mut().for_each(|value| item.remove_secrets(value));
            }
            _ => return,
        };
        match self.kind {
            Kind::Object { properties, .. } => {
                for Property { field, schema } in properties {
                    let Some(value) = field.value_in_mut(given) else { continue };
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

    fn has_redacted_field(&self) -> bool {
        matches!(self.kind, Kind::Object { properties, .. } if properties.iter().any(|property| property.schema.redact.is_some()))
    }

    /// Replaces each string that is the redacted form of its stored string.
    pub(crate) fn restore_redacted(&self, value: &mut Value, stored: &Value) {
        match (self.kind, value, stored) {
            (_, Value::String(text), Value::String(stored)) => {
                if self.redact.is_some_and(|redact| *text == redact(stored)) {
                    stored.clone_into(text);
                }
            }
            // An item may have moved, so its old position merely comes first.
            (Kind::List { item, .. }, Value::Array(items), Value::Array(stored))
                if item.has_redacted_field() =>
            {
                for (index, value) in items.iter_mut().enumerate() {
                    for stored in stored.get(index).into_iter().chain(stored) {
                        item.restore_redacted(value, stored);
                    }
                }
            }
            (Kind::Map { item, .. }, Value::Object(given), _) => {
                for (name, value) in given {
                    item.restore_redacted(value, &stored[name.as_str()]);
                }
            }
            (Kind::Object { properties, .. }, Value::Object(given), Value::Object(stored)) => {
                for Property { field, schema } in properties {
                    if let (Some(value), Some(stored)) = (field.value_in_mut(given), field.value_in(stored)) {
                        schema.restore_redacted(value, stored);
                    }
                }
            }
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
                    let stored =
                        stored.as_object().and_then(|stored| field.value_in(stored)).unwrap_or(&Value::Null);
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
                    if let Some(value) = field.value_in_mut(given) {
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
